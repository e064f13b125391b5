//! Spills keyed state: when memory is full, idle keys are moved to local disk, and reloaded when their next
//! row arrives.
//!
//! Each spill writes the colder half of the keys as a run that is sorted by *spill key*: the key group
//! followed by 48 bits of the key's hash ([`place`]). Reloading takes a key's rows out of their run.
//!
//! ```text
//! event                       in memory    on disk
//! rows for a, b, c, d, a, c   a b c d
//! memory is full              a c          run 1: b d
//! rows for b, e, a, b         a b c e      run 1: d                 b is reloaded, e is new
//! memory is full              a b          run 1: d   run 2: c e
//! ```
//!
//! Different keys can share a spill key, so a reload may return more keys than were requested.
//!
//! Invariant: while all keys fit in memory, the only overhead is counting bytes once per batch.

use std::sync::Arc;
use std::time::{Duration, Instant};

use arrow::array::{ArrayRef, RecordBatch, UInt32Array};
use arrow::buffer::BooleanBuffer;
use arrow::compute::take;
use arrow::datatypes::SchemaRef;
use arrow::row::{RowConverter, SortField};
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::batch::Rows as _;
use streamkeeper_dataflow::key_group::KeptKeyGroups;
use streamkeeper_dataflow::notice;
use streamkeeper_dataflow::renumbering::Renumbering;
use streamkeeper_dataflow::spill::memory::{MemoryShare, StateMemory};
use streamkeeper_dataflow::spill::wide::WideKeyBudget;
use streamkeeper_dataflow::spill::{RowBytes, Snapshot, SpilledRows, place};
use streamkeeper_dataflow::store::{CapturedState, ChunkReader, SpillDecoder, captured_spilled};
use streamkeeper_dataflow::time::Timestamp;

use super::last_access::{AccessMetadata, LastAccess};
use super::spilled_timers::SpilledTimers;
use super::{CHUNK_ROWS, KeyedLogic, KeyedStateDescriptor, rows_of};
use crate::keys::{NO_GROUP, hash_columns, key_columns};

/// Delay before a failed spill is retried. The keys stay in memory meanwhile.
const SPILL_RETRY_DELAY: Duration = streamkeeper_dataflow::spill::RETRY_INTERVAL;

/// If a spill freed little memory, the next attempt is delayed by this multiple of the time that it took.
const SPILL_BACKOFF_FACTOR: u32 = 8;

/// Reloaded rows are passed to the operator once they reach this total size.
const RELOAD_CHUNK_BYTES: usize = 4 << 20;

/// Rows are decoded to columns in chunks of about this size.
const DECODE_CHUNK_BYTES: usize = 4 << 20;

/// Lower bound on the estimated size of a checkpoint's copy, as a fraction of the in-memory state. The
/// remainder is indexes.
const MIN_COPY_FRACTION: f64 = 0.5;

/// Approximate scratch memory per key that is needed to spill half of the keys: their ids and hashes, or the
/// access metadata of those that stay. A checkpoint may hold its copy at the same time.
const SPILL_SCRATCH_BYTES_PER_KEY: usize = 16;

/// Keys that are unchanged since the last checkpoint are spilled separately if they make up at least this
/// fraction (1/n), so that the next checkpoint can skip their file.
const UNCHANGED_KEYS_DIVISOR: usize = 8;

/// The disk tier of an operator's keyed state, and the policy that decides when to spill.
pub(super) struct ColdState {
    share: MemoryShare,
    spilled: SpilledRows,
    timers: SpilledTimers,
    format: Arc<ColdRowFormat>,
    max_parallelism: u16,
    /// The fraction of the state's memory that is row data, measured at the last spill.
    row_data_fraction: f64,
    /// Spilling backs off until this time, after an attempt failed or freed little memory.
    next_spill_at: Option<Instant>,
    /// Rows whose TTL ended by this time have expired. It advances only with a sweep, after which the next
    /// checkpoint is full.
    expired_until: Timestamp,
}

/// The encoding of a spilled row: its expiry time, if there is a TTL; the index of its state, if there are
/// several; and the row.
struct ColdRowFormat {
    states: Vec<(SchemaRef, RowConverter)>,
    has_ttl: bool,
}

impl ColdRowFormat {
    fn read(&self, state: usize, rows: &RowBytes) -> OperatorResult<RecordBatch> {
        let (schema, converter) = &self.states[state];
        let parser = converter.parser();
        let columns = converter.convert_rows(rows.iter().map(|row| parser.parse(row)))?;
        Ok(RecordBatch::try_new(schema.clone(), columns)?)
    }

    /// Replaces the contents of `into` with the header of a row.
    fn write_header(&self, state: usize, expires_at: Timestamp, into: &mut Vec<u8>) {
        into.clear();
        if self.has_ttl {
            into.extend_from_slice(&expires_at.to_le_bytes());
        }
        if self.states.len() > 1 {
            into.push(state as u8);
        }
    }

    fn parse<'a>(&self, row: &'a [u8]) -> ColdRow<'a> {
        let (expires_at, row) = match row.split_first_chunk::<8>() {
            Some((expires_at, rest)) if self.has_ttl => (Timestamp::from_le_bytes(*expires_at), rest),
            _ => (Timestamp::MAX, row),
        };
        let (state_index, data) = match row.split_first() {
            Some((index, rest)) if self.states.len() > 1 => (usize::from(*index), rest),
            _ => (0, row),
        };
        ColdRow { expires_at, state_index, data }
    }
}

/// A spilled row with its header parsed.
struct ColdRow<'a> {
    expires_at: Timestamp,
    state_index: usize,
    /// The columns, in Arrow's row format.
    data: &'a [u8],
}

/// The keys of the rows in a batch whose state is not in memory.
struct MissingKeys {
    keys: Vec<ArrayRef>,
    spill_keys: Vec<u64>,
}

/// Rows of one state that were reloaded from disk.
#[derive(Default)]
struct ReloadedRows {
    rows: RowBytes,
    metadata: Vec<AccessMetadata>,
}

impl ColdState {
    /// Returns `None` if a column type has no row encoding, so that the states cannot be spilled.
    pub(super) fn new(
        share: MemoryShare,
        max_parallelism: u16,
        states: &[KeyedStateDescriptor],
        has_ttl: bool,
    ) -> Option<Self> {
        let converter = |descriptor: &KeyedStateDescriptor| {
            let fields = descriptor.schema.fields().iter();
            let fields = fields.map(|field| SortField::new(field.data_type().clone())).collect();
            Some((descriptor.schema.clone(), RowConverter::new(fields).ok()?))
        };
        let states = states.iter().map(converter).collect::<Option<_>>()?;

        Some(Self {
            spilled: SpilledRows::new(share.memory().directory(), has_ttl),
            timers: SpilledTimers::new(share.memory().directory()),
            share,
            format: Arc::new(ColdRowFormat { states, has_ttl }),
            max_parallelism,
            row_data_fraction: MIN_COPY_FRACTION,
            next_spill_at: None,
            expired_until: Timestamp::MIN,
        })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.spilled.is_empty()
    }

    pub(super) fn share(&self) -> &MemoryShare {
        &self.share
    }

    pub(super) fn memory(&self) -> usize {
        self.share.memory().limit()
    }

    /// Reloads the spilled state of the keys in a batch.
    pub(super) fn reload_keys(
        &mut self,
        state: &mut impl KeyedLogic,
        states: &[KeyedStateDescriptor],
        access: &mut LastAccess,
        keys: &[ArrayRef],
        rows: usize,
    ) -> OperatorResult<()> {
        if self.is_empty() {
            return Ok(());
        }

        let missing = self.find_missing(state, keys, rows)?;
        if missing.spill_keys.is_empty() {
            return Ok(());
        }

        let mut wanted = missing.spill_keys.clone();
        wanted.sort_unstable();
        wanted.dedup();
        let found =
            self.reload_with(state, states, access, |spilled, each| spilled.take_latest(&wanted, each))?;
        if found.is_empty() {
            return Ok(());
        }

        // After a hash collision, the reloaded rows can belong to other keys. Search the older runs for the
        // keys that are still missing.
        let mut ids = Vec::new();
        state.table().lookup(&missing.keys, missing.spill_keys.len(), &mut ids)?;
        let is_missing = BooleanBuffer::collect_bool(ids.len(), |row| ids[row] == NO_GROUP);
        let mut collisions: Vec<u64> = is_missing.set_indices().map(|row| missing.spill_keys[row]).collect();
        collisions.retain(|spill_key| found.binary_search(spill_key).is_ok());
        if collisions.is_empty() {
            return Ok(());
        }

        collisions.sort_unstable();
        collisions.dedup();
        self.reload_with(state, states, access, |spilled, each| spilled.take(&collisions, each))
    }

    /// Selects the rows whose keys are not in memory.
    fn find_missing(
        &self,
        state: &impl KeyedLogic,
        keys: &[ArrayRef],
        rows: usize,
    ) -> OperatorResult<MissingKeys> {
        let mut ids = Vec::new();
        state.table().lookup(keys, rows, &mut ids)?;
        let is_missing = BooleanBuffer::collect_bool(rows, |row| ids[row] == NO_GROUP);
        let missing = UInt32Array::from(is_missing.set_indices().map(|row| row as u32).collect::<Vec<_>>());
        let keys = keys.iter().map(|key| take(key, &missing, None)).collect::<Result<Vec<_>, _>>()?;

        let mut spill_keys = Vec::new();
        hash_columns(&keys, missing.len(), &mut spill_keys)?;
        spill_keys.iter_mut().for_each(|hash| *hash = place(*hash, self.max_parallelism));
        Ok(MissingKeys { keys, spill_keys })
    }

    /// Reloads some of the keys that have a timer due by `now`. Returns `false` once there are none left.
    pub(super) fn reload_due_keys(
        &mut self,
        state: &mut impl KeyedLogic,
        states: &[KeyedStateDescriptor],
        access: &mut LastAccess,
        now: Timestamp,
    ) -> OperatorResult<bool> {
        // Wide rows are reloaded a few at a time, so that earlier ones are emitted and freed first.
        let row_bytes = self.spilled.disk_bytes() / self.spilled.rows().max(1);
        let spill_keys = self.timers.take(now, RELOAD_CHUNK_BYTES.div_ceil(row_bytes.max(1) as usize))?;
        if spill_keys.is_empty() {
            return Ok(false);
        }

        self.make_room(state, states, access, spill_keys.len())?;
        self.reload_with(state, states, access, |spilled, each| spilled.take(&spill_keys, each))?;
        Ok(true)
    }

    /// Adds the rows that `take` removes from disk to the operator's state, unless they have expired.
    fn reload_with<T>(
        &mut self,
        state: &mut impl KeyedLogic,
        states: &[KeyedStateDescriptor],
        access: &mut LastAccess,
        take: impl FnOnce(&mut SpilledRows, &mut dyn FnMut(&[u8])) -> OperatorResult<T>,
    ) -> OperatorResult<T> {
        let format = &self.format;
        let now = self.expired_until;
        let mut buffers: Vec<ReloadedRows> = states.iter().map(|_| ReloadedRows::default()).collect();
        let mut flush_result = Ok(());
        let result = take(&mut self.spilled, &mut |row| {
            let ColdRow { expires_at, state_index, data } = format.parse(row);
            if expires_at <= now || flush_result.is_err() {
                return;
            }
            let buffer = &mut buffers[state_index];
            buffer.rows.push(data);
            buffer.metadata.push(access.reloaded_metadata(expires_at));
            if buffer.rows.bytes() >= RELOAD_CHUNK_BYTES {
                flush_result =
                    add_reloaded(state, states, access, format, state_index, std::mem::take(buffer));
            }
        })?;
        flush_result?;

        for (state_index, buffer) in buffers.into_iter().enumerate() {
            if !buffer.rows.is_empty() {
                add_reloaded(state, states, access, format, state_index, buffer)?;
            }
        }
        Ok(result)
    }

    /// Makes room for `more` rows.
    ///
    /// # Errors
    /// When spilling does not free enough, and the process is nearly out of memory.
    pub(super) fn make_room(
        &mut self,
        state: &mut impl KeyedLogic,
        states: &[KeyedStateDescriptor],
        access: &mut LastAccess,
        more: usize,
    ) -> OperatorResult<()> {
        self.spill_if_needed(state, states, access, more)?;
        self.share.check_growth(state.bytes(more).saturating_sub(state.bytes(0)))
    }

    /// Fails if there is no memory for a copy of this size.
    pub(super) fn check_room(&self, bytes: usize) -> OperatorResult<()> {
        self.share.check(bytes)
    }

    fn is_backing_off(&self) -> bool {
        self.next_spill_at.is_some_and(|until| Instant::now() < until)
    }

    /// Spills state if `more` rows would exceed the budget. Some state stays in memory under any budget.
    fn spill_if_needed(
        &mut self,
        state: &mut impl KeyedLogic,
        states: &[KeyedStateDescriptor],
        access: &mut LastAccess,
        more: usize,
    ) -> OperatorResult<()> {
        let is_too_large = self.share.is_too_large(self.required_bytes(state, access, more));
        let memory = self.share.memory();
        access.is_under_pressure = memory.used() > memory.limit() / 4;

        // Most of the usage may be the index of the spilled keys, which spilling more would not reduce.
        let is_too_small_to_spill =
            || !self.is_empty() && bytes_with_scratch(state, more) <= self.share.part() / 4;
        if !is_too_large || !state.is_settled() || is_too_small_to_spill() || self.is_backing_off() {
            return Ok(());
        }

        // `bytes_before` excludes the index of the spilled keys, because merging runs grows that index
        // regardless of how many keys were spilled.
        let bytes_before = state.bytes(more);
        let started = Instant::now();
        let is_first_spill = self.is_empty() && state.wide_keys().is_empty();
        let budget = WideKeyBudget { directory: memory.directory(), bytes: self.share.part() };
        let has_spilled = match state.split(&budget) {
            Ok(false) => self.spill_coldest_keys(state, states, access, more),
            result => result,
        };

        let has_freed_enough = match has_spilled {
            // A recoverable spill failure does not fail the job, because the process may still have enough
            // memory.
            Err(error) if error.is_recoverable() => {
                notice::warn(format_args!("{error}. The state stays in memory until spilling succeeds"));
                self.next_spill_at = Some(Instant::now() + SPILL_RETRY_DELAY);
                return Ok(());
            }
            Ok(true) => {
                if is_first_spill {
                    warn_about_spilling(self.share.memory());
                }
                state.compact()?;
                let has_room = self.shrink(state, states, access, more)?;
                self.spilled.merge();
                has_room || state.bytes(more) <= bytes_before / 8 * 7
            }
            result => result?,
        };
        if !has_freed_enough {
            self.next_spill_at = Some(Instant::now() + SPILL_BACKOFF_FACTOR * started.elapsed());
        }
        Ok(())
    }

    /// Spills the colder half of the keys that may leave memory. Returns whether any were spilled.
    fn spill_coldest_keys(
        &mut self,
        state: &mut impl KeyedLogic,
        states: &[KeyedStateDescriptor],
        access: &mut LastAccess,
        more: usize,
    ) -> OperatorResult<bool> {
        if states[0].keys.is_empty() || state.rows_kept() <= 2 * more {
            return Ok(false);
        }

        let mut ids = state.table().ids();
        let wide = wide_keys(state);
        ids.retain(|id| !state.is_bound(*id) && wide.binary_search(id).is_err());
        let coldest = access.coldest(ids);
        if coldest.is_empty() {
            return Ok(false);
        }

        let kept = state.rows_kept();
        let bytes = state.bytes(0);
        for ids in partition_by_change(coldest, access) {
            let row_bytes = self.write_run(state, states, access, &ids)?;
            self.row_data_fraction =
                (row_bytes * kept as f64 / bytes.max(1) as f64).clamp(MIN_COPY_FRACTION, 1.0);
            access.evict(state, &ids)?;
        }
        state.table_mut().compact();
        Ok(true)
    }

    /// Charges the state's current size to the memory budget, without spilling.
    pub(super) fn charge(&mut self, state: &impl KeyedLogic, access: &LastAccess) {
        self.share.is_too_large(self.required_bytes(state, access, 0));
    }

    /// Spills all keys as one run, for a state that has no bound keys and is too small to be worth halving.
    /// It does nothing where that is not possible now.
    pub(super) fn spill_all(
        &mut self,
        state: &mut impl KeyedLogic,
        states: &[KeyedStateDescriptor],
        access: &mut LastAccess,
    ) -> OperatorResult<()> {
        let ids = state.table().ids();
        if self.is_backing_off()
            || ids.is_empty()
            || states[0].keys.is_empty()
            || !state.wide_keys().is_empty()
        {
            return Ok(());
        }

        if self.is_empty() {
            warn_about_spilling(self.share.memory());
        }
        match self.write_run(state, states, access, &ids) {
            // `make_room` will retry the spill and report the failure.
            Err(error) if error.is_recoverable() => return Ok(()),
            written => written?,
        };

        access.evict(state, &ids)?;
        state.table_mut().compact();
        self.shrink(state, states, access, 0)?;
        self.spilled.merge();
        Ok(())
    }

    /// Rebuilds the tables if they are sparse or the state is still over budget, because removing keys does
    /// not reduce their capacity. Returns whether the state is within budget now.
    fn shrink(
        &mut self,
        state: &mut impl KeyedLogic,
        states: &[KeyedStateDescriptor],
        access: &mut LastAccess,
        more: usize,
    ) -> OperatorResult<bool> {
        // Also shrink a mostly empty key table, which would otherwise leave room for fewer keys after each
        // spill.
        let is_sparse = state.table().len() < state.table().capacity() / 3;
        if !self.share.is_too_large(self.required_bytes(state, access, more)) && !is_sparse {
            return Ok(true);
        }

        access.collect_tombstones(state.table_mut())?;
        if state.wide_keys().is_empty() {
            rebuild(state, states, access)?;
        } else {
            // Renumber the keys in place, because a wide key cannot be rebuilt from its in-memory rows alone.
            let all = KeptKeyGroups::new(0..self.max_parallelism, self.max_parallelism);
            let keys = state.table_mut().retain(&all)?;
            state.table_mut().track_tombstones(access.turn > 0);
            access.renumber(&keys);
            state.renumber(&keys)?;
        }
        Ok(!self.share.is_too_large(self.required_bytes(state, access, more)))
    }

    /// The bytes to charge to the budget, including the copy that a checkpoint makes of the in-memory rows.
    fn required_bytes(&self, state: &impl KeyedLogic, access: &LastAccess, more: usize) -> usize {
        let copy = (state.bytes(0) as f64 * self.row_data_fraction) as usize;
        bytes_with_scratch(state, more) + copy + access.bytes() + self.spilled.bytes() + self.timers.bytes()
    }

    /// Writes the rows of these keys as one run. Returns the average columnar size of a row, in bytes.
    fn write_run(
        &mut self,
        state: &impl KeyedLogic,
        states: &[KeyedStateDescriptor],
        access: &LastAccess,
        ids: &[u32],
    ) -> OperatorResult<f64> {
        let mut spill_keys = Vec::with_capacity(ids.len());
        let mut hashes = Vec::new();
        for ids in ids.chunks(CHUNK_ROWS) {
            hash_columns(&state.table().key_columns(ids)?, ids.len(), &mut hashes)?;
            spill_keys.extend(
                hashes.iter().map(|hash| place(*hash, self.max_parallelism)).zip(ids.iter().copied()),
            );
        }
        spill_keys.sort_unstable();
        self.timers.add(spill_keys.iter().map(|(spill_key, id)| (state.due(*id), *spill_key)))?;

        let format = &self.format;
        let rows = spill_keys.len() as u64 * state.rows_kept() as u64 / state.table().len().max(1) as u64;
        let turn = ids.iter().map(|id| access.turn_of(*id)).max().unwrap_or(access.turn);
        let mut rows_seen = 0;
        let mut bytes_seen = 0;
        self.spilled.add_unmerged(self.share.part(), rows, turn, |out| {
            let mut bytes = Vec::new();
            for spill_keys in spill_keys.chunks(keys_per_chunk(state)) {
                let ids: Vec<u32> = spill_keys.iter().map(|(_, id)| *id).collect();
                let encode_state = |(state_index, descriptor)| {
                    let (rows, owners) = rows_of(state, state_index, descriptor, &ids)?;
                    rows_seen += owners.len();
                    bytes_seen += rows.num_bytes();
                    OperatorResult::Ok((
                        format.states[state_index].1.convert_columns(rows.columns())?,
                        owners,
                    ))
                };
                let rows = states.iter().enumerate().map(encode_state).collect::<OperatorResult<Vec<_>>>()?;

                // Interleave the states, so that all rows of a key are adjacent in the run.
                let mut next = vec![0; rows.len()];
                for (owner, (spill_key, id)) in spill_keys.iter().enumerate() {
                    for (state_index, (rows, owners)) in rows.iter().enumerate() {
                        while owners.get(next[state_index]) == Some(&(owner as u32)) {
                            format.write_header(
                                state_index,
                                access.ttls.spilled_expiry(state, state_index, *id),
                                &mut bytes,
                            );
                            bytes.extend_from_slice(rows.row(next[state_index]).data());
                            out.push(*spill_key, &bytes)?;
                            next[state_index] += 1;
                        }
                    }
                }
            }
            Ok(())
        })?;
        Ok(bytes_seen as f64 / rows_seen.max(1) as f64)
    }

    /// Drops the spilled keys outside the `kept` key groups.
    pub(super) fn retain(&mut self, kept: &KeptKeyGroups) -> OperatorResult<()> {
        self.spilled.retain(kept.groups())
    }

    /// Drops the rows whose TTL has ended by `now`. This also applies to rows that are spilled later.
    pub(super) fn expire(&mut self, now: Timestamp) {
        self.expired_until = now;
        self.spilled.expire(now);
    }

    /// Records that the latest checkpoint contains all changes up to this turn.
    pub(super) fn mark_checkpointed(&mut self, turn: Option<u32>) {
        self.spilled.saved(turn);
    }

    /// Captures the spilled rows for a checkpoint: all runs, or those with changes after turn `since`.
    pub(super) fn captured(
        &self,
        states: &[KeyedStateDescriptor],
        since: Option<u32>,
    ) -> Option<CapturedState> {
        let rows = self.spilled.snapshot(since);
        if rows.is_empty() {
            return None;
        }
        let names =
            states.iter().map(|descriptor| (descriptor.name, descriptor.fingerprint.clone())).collect();
        Some(captured_spilled(names, rows, self.capture()))
    }

    /// The expiry times of the rows that [`ColdState::captured`] returns.
    pub(super) fn expiries(&self, since: Option<u32>) -> Expiries {
        Expiries { rows: self.spilled.snapshot(since), capture: self.capture() }
    }

    fn capture(&self) -> SpillCapture {
        SpillCapture { format: self.format.clone(), now: self.expired_until }
    }

    /// The number of rows that [`ColdState::captured`] returns for this turn.
    pub(super) fn row_count_since(&self, since: u32) -> u64 {
        self.spilled.rows_since(since)
    }

    /// Returns the number of spilled rows, and the size of their files in bytes.
    pub(super) fn size(&self) -> (u64, u64) {
        (self.spilled.rows(), self.spilled.disk_bytes())
    }

    /// Reads a snapshot of the spilled rows in chunks, without splitting a key. There must be only one state.
    pub(super) fn rows(&self) -> ChunkReader<RecordBatch> {
        self.rows_since(None)
    }

    /// As [`ColdState::rows`], but only from the files that were written after a turn.
    pub(super) fn rows_since(&self, since: Option<u32>) -> ChunkReader<RecordBatch> {
        let rows = self.spilled.snapshot(since);
        let format = self.format.clone();
        Box::new(move |each| {
            let mut chunk = RowBytes::default();
            let mut last = None;
            rows.read(|spill_key, row| {
                if (chunk.len() >= CHUNK_ROWS || chunk.bytes() >= DECODE_CHUNK_BYTES)
                    && last != Some(spill_key)
                {
                    each(format.read(0, &chunk)?)?;
                    chunk.clear();
                }
                last = Some(spill_key);
                chunk.push(format.parse(row).data);
                Ok(())
            })?;
            if chunk.is_empty() { Ok(()) } else { each(format.read(0, &chunk)?) }
        })
    }
}

/// Decodes spilled rows for a checkpoint that is taken at `now`.
struct SpillCapture {
    format: Arc<ColdRowFormat>,
    now: Timestamp,
}

impl SpillDecoder for SpillCapture {
    type Batch = RecordBatch;

    fn state_of<'a>(&self, row: &'a [u8]) -> Option<(usize, &'a [u8])> {
        let row = self.format.parse(row);
        (row.expires_at > self.now).then_some((row.state_index, row.data))
    }

    fn decode(&self, state: usize, rows: &RowBytes) -> OperatorResult<RecordBatch> {
        self.format.read(state, rows)
    }
}

/// A snapshot of the expiry times of spilled rows, to be read on another thread.
pub(super) struct Expiries {
    rows: Snapshot,
    capture: SpillCapture,
}

impl Expiries {
    /// Calls `each` with the spill key, state index and expiry time of each live row, in spill key order.
    pub(super) fn read(
        self,
        mut each: impl FnMut(u64, usize, Timestamp) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        self.rows.read(|spill_key, row| {
            let ColdRow { expires_at, state_index, .. } = self.capture.format.parse(row);
            if expires_at > self.capture.now { each(spill_key, state_index, expires_at) } else { Ok(()) }
        })
    }
}

/// Warns the user that state no longer fits in memory.
pub(crate) fn warn_about_spilling(memory: &StateMemory) {
    let limit = memory.limit() >> 20;
    let directory = memory.directory().display();
    notice::warn(format_args!(
        "state exceeds the memory limit of {limit} MiB: idle keys are spilled to {directory}, and \
         are slower to access. If more memory is available, raise taskmanager.memory.managed.size, \
         or set state.backend.type to hashmap"
    ));
}

/// The state's size with `more` new keys, plus the scratch memory that spilling needs.
fn bytes_with_scratch(state: &impl KeyedLogic, more: usize) -> usize {
    state.bytes(more) + state.table().capacity_with(more) * SPILL_SCRATCH_BYTES_PER_KEY
}

/// Groups keys into runs: those that are unchanged since the last checkpoint, and the others.
fn partition_by_change(mut ids: Vec<u32>, access: &LastAccess) -> impl Iterator<Item = Vec<u32>> + use<> {
    let is_unchanged = |id: &u32| access.turn_of(*id) < access.turn;
    let mut unchanged = Vec::new();
    if ids.iter().filter(|id| is_unchanged(id)).count() >= ids.len() / UNCHANGED_KEYS_DIVISOR {
        unchanged.extend(ids.extract_if(.., |id| is_unchanged(id)));
    }
    ids.shrink_to_fit();
    [unchanged, ids].into_iter().filter(|ids| !ids.is_empty())
}

/// [`KeyedLogic::wide_keys`], sorted and deduplicated.
pub(super) fn wide_keys(state: &impl KeyedLogic) -> Vec<u32> {
    let mut keys = state.wide_keys();
    keys.sort_unstable();
    keys.dedup();
    keys
}

/// The number of average keys whose rows fill one chunk.
pub(super) fn keys_per_chunk(state: &impl KeyedLogic) -> usize {
    let keys = state.table().len();
    let by_rows = CHUNK_ROWS * keys / state.rows_kept().max(1);
    let by_bytes = DECODE_CHUNK_BYTES * keys / state.bytes(0).max(1);
    by_rows.min(by_bytes).clamp(1, CHUNK_ROWS)
}

/// Decodes reloaded rows and adds them to the operator's state.
fn add_reloaded(
    state: &mut impl KeyedLogic,
    states: &[KeyedStateDescriptor],
    access: &mut LastAccess,
    format: &ColdRowFormat,
    state_index: usize,
    reloaded: ReloadedRows,
) -> OperatorResult<()> {
    let rows = format.read(state_index, &reloaded.rows)?;
    add_with_metadata(state, states, access, state_index, rows, &reloaded.metadata)
}

/// Adds rows to a state, and restores the access metadata of their keys, which is given per row.
fn add_with_metadata(
    state: &mut impl KeyedLogic,
    states: &[KeyedStateDescriptor],
    access: &mut LastAccess,
    state_index: usize,
    rows: RecordBatch,
    metadata: &[AccessMetadata],
) -> OperatorResult<()> {
    let keys = key_columns(&rows, &states[state_index].keys)?;
    let count = rows.num_rows();
    state.add(state_index, rows)?;

    let mut ids = Vec::new();
    state.table().lookup(&keys, count, &mut ids)?;
    access.restore_metadata(state_index, &ids, metadata);
    Ok(())
}

/// Exports and reimports the operator's in-memory state, to free the unused capacity of its tables.
fn rebuild(
    state: &mut impl KeyedLogic,
    states: &[KeyedStateDescriptor],
    access: &mut LastAccess,
) -> OperatorResult<()> {
    let ids = state.table().ids();
    let mut exported = Vec::new();
    // Export in chunks, because a string column is limited to 2 GiB.
    for ids in ids.chunks(keys_per_chunk(state)) {
        for (state_index, descriptor) in states.iter().enumerate() {
            let (rows, owners) = rows_of(state, state_index, descriptor, ids)?;
            let metadata: Vec<_> =
                owners.iter().map(|owner| access.metadata_of(state_index, ids[*owner as usize])).collect();
            exported.push((state_index, rows, metadata));
        }
    }

    state.clear()?;
    state.table_mut().track_tombstones(access.turn > 0);
    for (state_index, rows, metadata) in exported {
        add_with_metadata(state, states, access, state_index, rows, &metadata)?;
    }
    access.renumber(&Renumbering::new(std::iter::repeat_n(true, state.table().capacity())));
    state.settle()
}
