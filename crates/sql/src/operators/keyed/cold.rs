//! Spills keyed state: when memory is full, idle keys are moved to local disk, and reloaded when their next
//! row arrives.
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
use streamkeeper_dataflow::spill::{RowBytes, Snapshot, SpilledRows, is_among, place};
use streamkeeper_dataflow::store::{CapturedState, ChunkReader, SpillDecoder, captured_spilled};
use streamkeeper_dataflow::time::Timestamp;

use super::last_access::{AccessMetadata, LastAccess};
use super::spilled_timers::SpilledTimers;
use super::{CHUNK_ROWS, KeyedLogic, KeyedStateDescriptor, rows_of};
use crate::operators::keys::{NO_GROUP, hash_columns, key_columns};

/// Delay before a failed spill is retried. The keys stay in memory meanwhile.
const SPILL_RETRY_DELAY: Duration = streamkeeper_dataflow::spill::RETRY_INTERVAL;

/// If a spill freed little memory, the next attempt is delayed by this multiple of the time that it took.
const SPILL_BACKOFF_FACTOR: u32 = 8;

/// Reloaded rows are passed to the operator once they reach this total size.
const FETCHED_BYTES: usize = 4 << 20;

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

pub(super) struct ColdState {
    share: MemoryShare,
    spilled: SpilledRows,
    due: SpilledTimers,
    format: Arc<ColdRowFormat>,
    max_parallelism: u16,
    /// What part of the memory of the state its rows have, by those that were put away last.
    copied: f64,
    /// No keys are put away before: the disk may have room again by then, or more keys may be free to go.
    rests_until: Option<Instant>,
    /// Rows whose TTL ended by this time are gone. It moves only with a sweep, after which a checkpoint is
    /// full.
    expired_until: Timestamp,
}

/// The encoding of a spilled row: its expiry time, if there is a TTL; the index of its state, if there are
/// several; and the row.
struct ColdRowFormat {
    states: Vec<(SchemaRef, RowConverter)>,
    has_ends: bool,
}

impl ColdRowFormat {
    fn read(&self, state: usize, rows: &RowBytes) -> OperatorResult<RecordBatch> {
        let (schema, converter) = &self.states[state];
        let parser = converter.parser();
        let columns = converter.convert_rows(rows.iter().map(|row| parser.parse(row)))?;
        Ok(RecordBatch::try_new(schema.clone(), columns)?)
    }

    fn begin(&self, state: usize, end: Timestamp, into: &mut Vec<u8>) {
        into.clear();
        if self.has_ends {
            into.extend_from_slice(&end.to_le_bytes());
        }
        if self.states.len() > 1 {
            into.push(state as u8);
        }
    }

    /// The end of a row, its state, and the row itself.
    fn parts<'a>(&self, row: &'a [u8]) -> (Timestamp, usize, &'a [u8]) {
        let (end, row) = match row.split_first_chunk::<8>().filter(|_| self.has_ends) {
            Some((end, row)) => (Timestamp::from_le_bytes(*end), row),
            None => (Timestamp::MAX, row),
        };
        match row.split_first().filter(|_| self.states.len() > 1) {
            Some((state, row)) => (end, usize::from(*state), row),
            None => (end, 0, row),
        }
    }
}

/// Rows of one state that were reloaded from disk.
#[derive(Default)]
struct ReloadedRows {
    rows: RowBytes,
    marks: Vec<AccessMetadata>,
}

impl ColdState {
    /// For the rows of these states. `has_ends`: they have a time to live. `None`: they have no form on disk.
    pub(super) fn new(
        share: MemoryShare,
        max_parallelism: u16,
        states: &[KeyedStateDescriptor],
        has_ends: bool,
    ) -> Option<Self> {
        let converter = |declared: &KeyedStateDescriptor| {
            let fields = declared.schema.fields().iter();
            let fields = fields.map(|field| SortField::new(field.data_type().clone())).collect();
            Some((declared.schema.clone(), RowConverter::new(fields).ok()?))
        };
        let states = states.iter().map(converter).collect::<Option<_>>()?;
        Some(Self {
            spilled: SpilledRows::new(share.memory().directory(), has_ends),
            due: SpilledTimers::new(share.memory().directory()),
            share,
            format: Arc::new(ColdRowFormat { states, has_ends }),
            max_parallelism,
            copied: MIN_COPY_FRACTION,
            rests_until: None,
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

    /// Brings back what there is of the keys of some rows.
    pub(super) fn fetch(
        &mut self,
        state: &mut impl KeyedLogic,
        states: &[KeyedStateDescriptor],
        used: &mut LastAccess,
        keys: &[ArrayRef],
        rows: usize,
    ) -> OperatorResult<()> {
        if self.is_empty() {
            return Ok(());
        }
        let (missing, places) = self.missing(state, keys, rows)?;
        if places.is_empty() {
            return Ok(());
        }
        let found = self.bring(state, states, used, |spilled, each| spilled.take_latest(&places, each))?;
        if found.is_empty() {
            return Ok(());
        }
        // What has come may be of other keys with the same places.
        let keys = keys.iter().map(|key| take(key, &missing, None)).collect::<Result<Vec<_>, _>>()?;
        let mut shared = self.missing(state, &keys, missing.len())?.1;
        let mut is_found = is_among(&found);
        shared.retain(|place| is_found(*place));
        self.bring(state, states, used, |spilled, each| spilled.take(&shared, each))
    }

    /// Which of some rows have keys that are not in memory, and the places of these in their order.
    fn missing(
        &self,
        state: &impl KeyedLogic,
        keys: &[ArrayRef],
        rows: usize,
    ) -> OperatorResult<(UInt32Array, Vec<u64>)> {
        let (mut ids, mut hashes) = (Vec::new(), Vec::new());
        state.table().lookup(keys, rows, &mut ids)?;
        hash_columns(keys, rows, &mut hashes)?;
        let is_missing = BooleanBuffer::collect_bool(rows, |row| ids[row] == NO_GROUP);
        let missing: Vec<u32> = is_missing.set_indices().map(|row| row as u32).collect();
        let mut places: Vec<u64> =
            missing.iter().map(|row| place(hashes[*row as usize], self.max_parallelism)).collect();
        places.sort_unstable();
        places.dedup();
        Ok((missing.into(), places))
    }

    /// Brings back keys of which something is due by `now`; false: there are none. There may be more.
    pub(super) fn wake(
        &mut self,
        state: &mut impl KeyedLogic,
        states: &[KeyedStateDescriptor],
        used: &mut LastAccess,
        now: Timestamp,
    ) -> OperatorResult<bool> {
        // Wide rows come back a few at a time, so that those before them are emitted and freed first.
        let row_bytes = self.spilled.disk_bytes() / self.spilled.rows().max(1);
        let places = self.due.take(now, FETCHED_BYTES.div_ceil(row_bytes.max(1) as usize))?;
        if places.is_empty() {
            return Ok(false);
        }
        self.make_room(state, states, used, places.len())?;
        self.bring(state, states, used, |spilled, each| spilled.take(&places, each))?;
        Ok(true)
    }

    /// Brings back the rows that `take` takes out.
    fn bring<T>(
        &mut self,
        state: &mut impl KeyedLogic,
        states: &[KeyedStateDescriptor],
        used: &mut LastAccess,
        take: impl FnOnce(&mut SpilledRows, &mut dyn FnMut(&[u8])) -> OperatorResult<T>,
    ) -> OperatorResult<T> {
        let (format, now) = (&self.format, self.expired_until);
        let mut found: Vec<ReloadedRows> = states.iter().map(|_| ReloadedRows::default()).collect();
        let mut taken = Ok(());
        let answer = take(&mut self.spilled, &mut |row| {
            let (end, at, row) = format.parts(row);
            if end <= now || taken.is_err() {
                return;
            }
            let found = &mut found[at];
            found.rows.push(row);
            found.marks.push(used.returning(end));
            if found.rows.bytes() >= FETCHED_BYTES {
                taken = add(state, states, used, format, at, std::mem::take(found));
            }
        })?;
        taken?;
        let mut found = found.into_iter().enumerate().filter(|(_, found)| !found.rows.is_empty());
        found.try_for_each(|(at, found)| add(state, states, used, format, at, found))?;
        Ok(answer)
    }

    /// Makes room for `more` rows.
    ///
    /// # Errors
    /// When that cannot be done, and the memory of the process is nearly gone.
    pub(super) fn make_room(
        &mut self,
        state: &mut impl KeyedLogic,
        states: &[KeyedStateDescriptor],
        used: &mut LastAccess,
        more: usize,
    ) -> OperatorResult<()> {
        self.give_back(state, states, used, more)?;
        self.share.check_growth(state.bytes(more).saturating_sub(state.bytes(0)))
    }

    /// Fails if memory has no room for a copy of so many bytes.
    pub(super) fn check_room(&self, bytes: usize) -> OperatorResult<()> {
        self.share.check(bytes)
    }

    /// Puts state on disk if there is no room for `more` rows. Some stays, however little room there is.
    fn give_back(
        &mut self,
        state: &mut impl KeyedLogic,
        states: &[KeyedStateDescriptor],
        used: &mut LastAccess,
        more: usize,
    ) -> OperatorResult<()> {
        let is_too_large = self.share.is_too_large(self.needs(state, used, more));
        let memory = self.share.memory();
        used.is_tight = memory.used() > memory.limit() / 4;
        // Most of it may be what finds those that were put away.
        let is_little = || !self.is_empty() && with_sorting(state, more) <= self.share.part() / 4;
        let rests = || self.rests_until.is_some_and(|until| Instant::now() < until);
        if !is_too_large || !state.is_settled() || is_little() || rests() {
            return Ok(());
        }
        // Without what finds the keys on disk: that grows by a merge, however many keys have gone.
        let before = state.bytes(more);
        let (begun, is_first) = (Instant::now(), self.is_empty() && state.wide_keys().is_empty());
        let put_away =
            match state.split(&WideKeyBudget { directory: memory.directory(), bytes: self.share.part() }) {
                Ok(false) => self.put_keys_away(state, states, used, more),
                split => split,
            };
        let is_relieved = match put_away {
            // There may be room in memory still.
            Err(error) if error.is_recoverable() => {
                notice::warn(format_args!("{error}. The state stays in memory until spilling succeeds"));
                self.rests_until = Some(Instant::now() + SPILL_RETRY_DELAY);
                return Ok(());
            }
            Ok(true) => {
                if is_first {
                    tell_of_disk(self.share.memory());
                }
                state.compact()?;
                let has_room = self.shrink(state, states, used, more)?;
                self.spilled.merge();
                has_room || state.bytes(more) <= before / 8 * 7
            }
            put_away => put_away?,
        };
        if !is_relieved {
            self.rests_until = Some(Instant::now() + SPILL_BACKOFF_FACTOR * begun.elapsed());
        }
        Ok(())
    }

    /// Puts half of the keys away, first those that were not used of late; false: none can go.
    fn put_keys_away(
        &mut self,
        state: &mut impl KeyedLogic,
        states: &[KeyedStateDescriptor],
        used: &mut LastAccess,
        more: usize,
    ) -> OperatorResult<bool> {
        if states[0].keys.is_empty() || state.rows_kept() <= 2 * more {
            return Ok(false);
        }
        let (mut ids, wide) = (state.table().ids(), wide_keys(state));
        ids.retain(|id| !state.is_bound(*id) && wide.binary_search(id).is_err());
        let first = used.coldest(ids);
        if first.is_empty() {
            return Ok(false);
        }
        let (kept, bytes) = (state.rows_kept(), state.bytes(0));
        for ids in by_change(first, used) {
            let row_bytes = self.put_away(state, states, used, &ids)?;
            self.copied = (row_bytes * kept as f64 / bytes.max(1) as f64).clamp(MIN_COPY_FRACTION, 1.0);
            used.forget_quietly(state, &ids)?;
        }
        state.table_mut().compact();
        Ok(true)
    }

    /// Charges what the state takes now, without spilling any of it.
    pub(super) fn charge(&mut self, state: &impl KeyedLogic, used: &LastAccess) {
        self.share.is_too_large(self.needs(state, used, 0));
    }

    /// Spills all keys as one run, for a state that has no bound keys and is too small to be worth halving.
    /// It does nothing where that is not possible now.
    pub(super) fn spill_all(
        &mut self,
        state: &mut impl KeyedLogic,
        states: &[KeyedStateDescriptor],
        used: &mut LastAccess,
    ) -> OperatorResult<()> {
        let (ids, rests) =
            (state.table().ids(), self.rests_until.is_some_and(|until| Instant::now() < until));
        if rests || ids.is_empty() || states[0].keys.is_empty() || !state.wide_keys().is_empty() {
            return Ok(());
        }
        if self.is_empty() {
            tell_of_disk(self.share.memory());
        }
        match self.put_away(state, states, used, &ids) {
            // `make_room` tries again, and reports the failure.
            Err(error) if error.is_recoverable() => return Ok(()),
            written => written?,
        };
        used.forget_quietly(state, &ids)?;
        state.table_mut().compact();
        self.shrink(state, states, used, 0)?;
        self.spilled.merge();
        Ok(())
    }

    /// Tables do not shrink: if others need what they have grown to, they are made anew for the keys that stay. The answer is whether there is room now.
    fn shrink(
        &mut self,
        state: &mut impl KeyedLogic,
        states: &[KeyedStateDescriptor],
        used: &mut LastAccess,
        more: usize,
    ) -> OperatorResult<bool> {
        // Else ever fewer keys would have room beside tables that are mostly empty.
        let is_sparse = state.table().len() < state.table().capacity() / 3;
        if !self.share.is_too_large(self.needs(state, used, more)) && !is_sparse {
            return Ok(true);
        }
        used.note_gone(state.table_mut())?;
        if state.wide_keys().is_empty() {
            rebuild(state, states, used)?;
        } else {
            // A wide key cannot be made of the rows in memory.
            let all = KeptKeyGroups::new(0..self.max_parallelism, self.max_parallelism);
            let keys = state.table_mut().retain(&all)?;
            state.table_mut().remember_gone(used.turn > 0);
            used.renumber(&keys);
            state.renumber(&keys)?;
        }
        Ok(!self.share.is_too_large(self.needs(state, used, more)))
    }

    /// With room for the copy that a checkpoint takes of what is in memory.
    fn needs(&self, state: &impl KeyedLogic, used: &LastAccess, more: usize) -> usize {
        let copy = (state.bytes(0) as f64 * self.copied) as usize;
        with_sorting(state, more) + copy + used.bytes() + self.spilled.bytes() + self.due.bytes()
    }

    /// Writes the rows of some keys. The answer is how many bytes one of them has in columns, on average.
    fn put_away(
        &mut self,
        state: &impl KeyedLogic,
        states: &[KeyedStateDescriptor],
        used: &LastAccess,
        ids: &[u32],
    ) -> OperatorResult<f64> {
        let (mut places, mut hashes) = (Vec::with_capacity(ids.len()), Vec::new());
        for ids in ids.chunks(CHUNK_ROWS) {
            hash_columns(&state.table().key_columns(ids)?, ids.len(), &mut hashes)?;
            places.extend(
                hashes.iter().map(|hash| place(*hash, self.max_parallelism)).zip(ids.iter().copied()),
            );
        }
        places.sort_unstable();
        self.due.add(places.iter().map(|(place, id)| (state.due(*id), *place)))?;
        let format = &self.format;
        let rows = places.len() as u64 * state.rows_kept() as u64 / state.table().len().max(1) as u64;
        let turn = ids.iter().map(|id| used.turn_of(*id)).max().unwrap_or(used.turn);
        let (mut rows_seen, mut bytes_seen) = (0, 0);
        self.spilled.add_unmerged(self.share.part(), rows, turn, |out| {
            let mut bytes = Vec::new();
            for places in places.chunks(keys_at_once(state)) {
                let ids: Vec<u32> = places.iter().map(|(_, id)| *id).collect();
                let of_state = |(at, declared)| {
                    let (rows, owners) = rows_of(state, at, declared, &ids)?;
                    (rows_seen, bytes_seen) = (rows_seen + owners.len(), bytes_seen + rows.num_bytes());
                    OperatorResult::Ok((format.states[at].1.convert_columns(rows.columns())?, owners))
                };
                let rows = states.iter().enumerate().map(of_state).collect::<OperatorResult<Vec<_>>>()?;
                let mut next = vec![0; rows.len()];
                for (owner, (place, id)) in places.iter().enumerate() {
                    for (at, (rows, owners)) in rows.iter().enumerate() {
                        while owners.get(next[at]) == Some(&(owner as u32)) {
                            format.begin(at, used.ttls.spilled_expiry(state, at, *id), &mut bytes);
                            bytes.extend_from_slice(rows.row(next[at]).data());
                            out.push(*place, &bytes)?;
                            next[at] += 1;
                        }
                    }
                }
            }
            Ok(())
        })?;
        Ok(bytes_seen as f64 / rows_seen.max(1) as f64)
    }

    /// Keeps the keys of some key groups.
    pub(super) fn retain(&mut self, kept: &KeptKeyGroups) -> OperatorResult<()> {
        self.spilled.retain(kept.groups())
    }

    /// Drops the rows whose TTL has ended by `now`, and those spilled later that have.
    pub(super) fn expire(&mut self, now: Timestamp) {
        self.expired_until = now;
        self.spilled.expire(now);
    }

    /// The latest checkpoint has all that was written up to this turn.
    pub(super) fn saved(&mut self, turn: Option<u32>) {
        self.spilled.saved(turn);
    }

    /// What a checkpoint is to have of the keys that are here: all, or those that were put away behind a turn.
    pub(super) fn captured(
        &self,
        states: &[KeyedStateDescriptor],
        since: Option<u32>,
    ) -> Option<CapturedState> {
        let rows = self.spilled.snapshot(since);
        if rows.is_empty() {
            return None;
        }
        let names = states.iter().map(|declared| (declared.name, declared.fingerprint.clone())).collect();
        Some(captured_spilled(names, rows, self.capture()))
    }

    /// The expiry times of the rows that [`ColdState::captured`] returns.
    pub(super) fn expiries(&self, since: Option<u32>) -> Expiries {
        Expiries { rows: self.spilled.snapshot(since), capture: self.capture() }
    }

    fn capture(&self) -> SpillCapture {
        SpillCapture { format: self.format.clone(), now: self.expired_until }
    }

    /// How many rows are here, and the bytes of their files.
    pub(super) fn size(&self) -> (u64, u64) {
        (self.spilled.rows(), self.spilled.disk_bytes())
    }

    /// The rows that the only state has here now, in parts; those of a key are in one part.
    pub(super) fn rows(&self) -> ChunkReader<RecordBatch> {
        self.rows_since(None)
    }

    /// As [`ColdState::rows`], but only from the files that were written after a turn.
    pub(super) fn rows_since(&self, since: Option<u32>) -> ChunkReader<RecordBatch> {
        let (rows, format) = (self.spilled.snapshot(since), self.format.clone());
        Box::new(move |each| {
            let (mut held, mut last) = (RowBytes::default(), None);
            rows.read(|place, row| {
                if (held.len() >= CHUNK_ROWS || held.bytes() >= DECODE_CHUNK_BYTES) && last != Some(place) {
                    each(format.read(0, &held)?)?;
                    held.clear();
                }
                last = Some(place);
                held.push(format.parts(row).2);
                Ok(())
            })?;
            if held.is_empty() { Ok(()) } else { each(format.read(0, &held)?) }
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
        let (end, state, row) = self.format.parts(row);
        (end > self.now).then_some((state, row))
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
    /// Calls `each` with the place, the state and the expiry time of each row, in the order of places.
    pub(super) fn read(
        self,
        mut each: impl FnMut(u64, usize, Timestamp) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        self.rows.read(|place, row| {
            let (end, state, _) = self.capture.format.parts(row);
            if end > self.capture.now { each(place, state, end) } else { Ok(()) }
        })
    }
}

/// Some state has no room in memory.
pub(crate) fn tell_of_disk(memory: &StateMemory) {
    let (limit, directory) = (memory.limit() >> 20, memory.directory().display());
    notice::warn(format_args!(
        "state exceeds the memory limit of {limit} MiB: idle keys are spilled to {directory}, and \
         are slower to access. If more memory is available, raise taskmanager.memory.managed.size, \
         or set state.backend.type to hashmap"
    ));
}

/// How much memory state takes with `more` keys, and with room to put some away.
fn with_sorting(state: &impl KeyedLogic, more: usize) -> usize {
    state.bytes(more) + state.table().capacity_with(more) * SPILL_SCRATCH_BYTES_PER_KEY
}

/// Keys that are put away together: those that were not used since the last checkpoint, and the others.
fn by_change(mut ids: Vec<u32>, used: &LastAccess) -> impl Iterator<Item = Vec<u32>> + use<> {
    let is_unchanged = |id: &u32| used.turn_of(*id) < used.turn;
    let mut unchanged = Vec::new();
    if ids.iter().filter(|id| is_unchanged(id)).count() >= ids.len() / UNCHANGED_KEYS_DIVISOR {
        unchanged.extend(ids.extract_if(.., |id| is_unchanged(id)));
    }
    ids.shrink_to_fit();
    [unchanged, ids].into_iter().filter(|ids| !ids.is_empty())
}

/// [`KeyedLogic::wide_keys`] in their order, each once.
pub(super) fn wide_keys(state: &impl KeyedLogic) -> Vec<u32> {
    let mut keys = state.wide_keys();
    keys.sort_unstable();
    keys.dedup();
    keys
}

/// So many that their rows are not much more than a piece.
pub(super) fn keys_at_once(state: &impl KeyedLogic) -> usize {
    let keys = state.table().len();
    let by_rows = CHUNK_ROWS * keys / state.rows_kept().max(1);
    let by_bytes = DECODE_CHUNK_BYTES * keys / state.bytes(0).max(1);
    by_rows.min(by_bytes).clamp(1, CHUNK_ROWS)
}

/// Gives rows back to the operator.
fn add(
    state: &mut impl KeyedLogic,
    states: &[KeyedStateDescriptor],
    used: &mut LastAccess,
    format: &ColdRowFormat,
    at: usize,
    found: ReloadedRows,
) -> OperatorResult<()> {
    come_back(state, states, used, (at, format.read(at, &found.rows)?, found.marks))
}

/// Adds rows whose keys have these marks.
fn come_back(
    state: &mut impl KeyedLogic,
    states: &[KeyedStateDescriptor],
    used: &mut LastAccess,
    (at, rows, marks): (usize, RecordBatch, Vec<AccessMetadata>),
) -> OperatorResult<()> {
    let (keys, count) = (key_columns(&rows, &states[at].keys)?, rows.num_rows());
    state.add(at, rows)?;
    let mut ids = Vec::new();
    state.table().lookup(&keys, count, &mut ids)?;
    used.come_back(at, &ids, &marks);
    Ok(())
}

/// Makes the tables of an operator anew, so that they take no more room than they need.
fn rebuild(
    state: &mut impl KeyedLogic,
    states: &[KeyedStateDescriptor],
    used: &mut LastAccess,
) -> OperatorResult<()> {
    let ids = state.table().ids();
    let mut stays = Vec::new();
    // In parts, since a column of texts has room for 2 GiB.
    for ids in ids.chunks(keys_at_once(state)) {
        for (at, declared) in states.iter().enumerate() {
            let (rows, owners) = rows_of(state, at, declared, ids)?;
            let marks = owners.iter().map(|owner| used.mark(at, ids[*owner as usize])).collect();
            stays.push((at, rows, marks));
        }
    }
    state.clear()?;
    state.table_mut().remember_gone(used.turn > 0);
    stays.into_iter().try_for_each(|rows| come_back(state, states, used, rows))?;
    used.renumber(&Renumbering::new(std::iter::repeat_n(true, state.table().capacity())));
    state.settle()
}
