//! Row history that lets a shard serve the latest complete checkpoint while later ones are in progress.
//!
//! An epoch is the period between two barriers. The rows visible in an epoch are the current and the replaced
//! rows that were written in or before it. A new key therefore costs nothing here, and a frequently updated
//! key costs one row per epoch.
//!
//! Earlier checkpoints are retained for a while, so that a query can read the version that a derived table
//! reflects, and so that a subscriber receives each version in turn. A table with
//! [resumable subscribers](super::resumable) retains them for longer, together with their changed keys.
//!
//! When memory is short, the earlier checkpoints are dropped, and then the replaced rows
//! [spill](super::spilled_version).
//!
//! Invariant: for each key, at most one row, current, replaced or spilled, is visible in a retained epoch.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use arrow::array::{ArrayRef, BooleanArray, RecordBatch};
use arrow::compute::filter_record_batch;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::backend::store::ChunkReader;
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::spill::memory::{MemoryShare, StateMemory};
use streamkeeper_queryable::versions::InputVersions;

use super::replaced_index::ReplacedRowIndex;
use super::rows::{Epoch, EpochChanges, counts_and_epochs};
use super::spilled_version::{FoundRows, SpilledVersion};

/// Maximum number of pending barriers. Only one checkpoint is in flight at a time; the others are savepoints,
/// have failed, or are about to be confirmed.
const MAX_PENDING_BARRIERS: usize = 4;

/// How long a superseded version is retained. It must outlast the checkpoint intervals of derived tables.
const VERSION_RETENTION: Duration = Duration::from_secs(30);

/// How long a superseded version is retained for resumable followers, and how long they may stay away.
const RESUME_RETENTION: Duration = Duration::from_secs(300);

/// How long a reader may take to request a version after it has listed the versions.
const LISTING_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of retained versions. A plain table can have hundreds per second.
const MAX_VERSIONS: usize = 1024;

/// For this long after a lookup, replaced rows are indexed as they arrive, so that lookups find no backlog.
const EAGER_INDEX_PERIOD: Duration = Duration::from_secs(10);

/// A shard may use the state memory divided by this for earlier versions, clamped to
/// [`RETENTION_BYTES_BOUNDS`].
const RETENTION_MEMORY_DIVISOR: usize = 16;
const RETENTION_BYTES_BOUNDS: (usize, usize) = (8 << 20, 256 << 20);

/// All shards together may use the state memory divided by this for their logs of changed keys, which cannot
/// spill. Each shard's part is clamped to [`KEY_LOG_BYTES_BOUNDS`].
const KEY_LOG_MEMORY_DIVISOR: usize = 4;
const KEY_LOG_BYTES_BOUNDS: (usize, usize) = (4 << 20, 64 << 20);

/// One spill writes the newest batch and this much more, so that it outruns the input with short pauses. A
/// history of at most this size stays in memory.
const SPILL_STEP_BYTES: usize = 1 << 20;

/// The end of an epoch.
#[derive(Debug, Clone)]
pub(super) struct Barrier {
    pub(super) epoch: Epoch,
    pub(super) checkpoint: CheckpointId,
    pub(super) received_at: Instant,
    /// The table's row count at the end of the epoch.
    pub(super) rows: u64,
    /// Whether the job has read all its input.
    pub(super) is_final: bool,
    pub(super) inputs: InputVersions,
}

/// The next update to send to a follower, which is a subscriber to the table's changes.
pub(super) enum FollowerStep {
    UpToDate,
    /// A version, and the keys that have changed in it.
    Changes(Barrier, Vec<RecordBatch>),
    /// The changed keys have been evicted, so the follower must reread the table.
    ChangesEvicted,
}

struct Follower {
    /// The last epoch that the follower has received.
    position: Epoch,
    /// Whether the follower may return after a disconnect, and ask for a version that it has received.
    is_resumable: bool,
}

/// Batches with the epoch in which they arrived, oldest first.
#[derive(Default)]
struct EpochLog {
    batches: VecDeque<(Epoch, RecordBatch)>,
    bytes: usize,
}

impl EpochLog {
    fn push(&mut self, epoch: Epoch, batch: RecordBatch) {
        if batch.num_rows() > 0 {
            self.bytes += batch.get_array_memory_size();
            self.batches.push_back((epoch, batch));
        }
    }

    /// The position of the first batch after an epoch.
    fn end_of_epoch(&self, epoch: Epoch) -> usize {
        self.batches.partition_point(|(arrived_in, _)| *arrived_in <= epoch)
    }

    fn batches_of_epoch(&self, epoch: Epoch) -> impl ExactSizeIterator<Item = &RecordBatch> {
        self.batches.range(self.end_of_epoch(epoch - 1)..self.end_of_epoch(epoch)).map(|(_, batch)| batch)
    }

    fn pop_newest(&mut self) -> Option<(Epoch, RecordBatch)> {
        let (epoch, batch) = self.batches.pop_back()?;
        self.bytes -= batch.get_array_memory_size();
        Some((epoch, batch))
    }

    /// Drops the batches up to and including epoch `last`.
    fn drop_through(&mut self, last: Epoch) {
        while self.batches.front().is_some_and(|(epoch, _)| *epoch <= last) {
            self.bytes -= self.batches.pop_front().map_or(0, |(_, batch)| batch.get_array_memory_size());
        }
    }
}

/// The replaced rows and changed keys of a shard, by epoch.
pub(super) struct RowVersions {
    /// The key columns of the rows.
    key: Vec<usize>,
    memory: MemoryShare,
    budget: Arc<StateMemory>,
    /// The retained versions, oldest first. Readers see the last one by default.
    completed: VecDeque<Barrier>,
    /// Earlier versions are dropped while the replaced rows exceed this size.
    retention_bytes: usize,
    /// When a reader last listed the versions. That reader may still request one of them.
    listed_at: Option<Instant>,
    pending: VecDeque<Barrier>,
    replaced_rows: EpochLog,
    index: ReplacedRowIndex,
    /// When the index was last used.
    last_lookup: Option<Instant>,
    /// The rows that have left `replaced_rows`, by the epoch of each completed or pending version.
    spilled: BTreeMap<Epoch, SpilledVersion>,
    changed_keys: EpochLog,
    /// Maximum size of `changed_keys`. A subscriber that misses evicted keys rereads all rows.
    key_log_bytes: usize,
    /// The last epoch whose changed keys have been evicted or dropped.
    evicted_through: Epoch,
    /// The followers, by id.
    followers: BTreeMap<u64, Follower>,
    /// When a resumable follower last disconnected.
    resumable_left_at: Option<Instant>,
}

impl RowVersions {
    pub(super) fn new(key: Vec<usize>, context: &OperatorContext) -> Self {
        let retention_bytes = context.memory.limit() / RETENTION_MEMORY_DIVISOR;
        let key_log_bytes = context.memory.limit() / KEY_LOG_MEMORY_DIVISOR / context.parallelism;
        Self {
            key,
            memory: MemoryShare::new(context.memory.clone()),
            budget: context.memory.clone(),
            completed: VecDeque::new(),
            retention_bytes: retention_bytes.clamp(RETENTION_BYTES_BOUNDS.0, RETENTION_BYTES_BOUNDS.1),
            listed_at: None,
            pending: VecDeque::new(),
            replaced_rows: EpochLog::default(),
            index: ReplacedRowIndex::default(),
            last_lookup: None,
            spilled: BTreeMap::new(),
            changed_keys: EpochLog::default(),
            key_log_bytes: key_log_bytes.clamp(KEY_LOG_BYTES_BOUNDS.0, KEY_LOG_BYTES_BOUNDS.1),
            evicted_through: 0,
            followers: BTreeMap::new(),
            resumable_left_at: None,
        }
    }

    pub(super) fn memory(&self) -> &MemoryShare {
        &self.memory
    }

    /// The latest completed version.
    pub(super) fn latest_version(&self) -> Option<&Barrier> {
        self.completed.back()
    }

    /// The retained versions, newest first.
    pub(super) fn versions(&self) -> impl Iterator<Item = &Barrier> {
        self.completed.iter().rev()
    }

    /// The ascending epochs of the retained and the pending versions.
    pub(super) fn readable_epochs(&self) -> Vec<Epoch> {
        self.completed.iter().chain(&self.pending).map(|barrier| barrier.epoch).collect()
    }

    /// Retains versions for a reader that is about to choose among them.
    pub(super) fn on_listed(&mut self) {
        self.listed_at = Some(Instant::now());
    }

    /// Whether a resumable follower is connected, or may still return.
    fn may_be_resumed(&self) -> bool {
        self.followers.values().any(|follower| follower.is_resumable)
            || self.resumable_left_at.is_some_and(|at| at.elapsed() < RESUME_RETENTION)
    }

    /// Drops the earlier versions that no reader can ask for, or that exceed a limit.
    fn trim(&mut self) {
        let may_be_resumed = self.may_be_resumed();
        let retention = if may_be_resumed { RESUME_RETENTION } else { VERSION_RETENTION };
        let may_be_requested = may_be_resumed
            || !self.followers.is_empty()
            || self.latest_version().is_some_and(|latest| !latest.inputs.is_empty())
            || self.listed_at.is_some_and(|at| at.elapsed() < LISTING_TIMEOUT);
        while let Some(next) = self.completed.get(1) {
            let is_within_limits = next.received_at.elapsed() < retention
                && self.completed.len() <= MAX_VERSIONS
                && self.replaced_rows.bytes <= self.retention_bytes;
            if may_be_requested && is_within_limits {
                break;
            }
            self.drop_oldest_version();
        }
    }

    fn drop_oldest_version(&mut self) {
        debug_assert!(self.completed.len() > 1, "the latest version stays readable");
        self.spilled.remove(&self.completed[0].epoch);
        self.completed.pop_front();
        self.replaced_rows.drop_through(self.completed[0].epoch);
        self.index.drop_through(self.completed[0].epoch);
    }

    /// Evicts the changed keys of the oldest epoch that has any.
    fn evict_oldest_keys(&mut self) {
        if let Some((oldest, _)) = self.changed_keys.batches.front() {
            self.evicted_through = *oldest;
            self.changed_keys.drop_through(self.evicted_through);
        }
    }

    /// Charges the history to the memory budget. Returns whether it must shrink.
    fn charge_memory(&mut self) -> bool {
        let bytes = self.replaced_rows.bytes + self.changed_keys.bytes + self.index.memory_bytes();
        self.memory.is_too_large(bytes) && bytes > SPILL_STEP_BYTES.min(self.budget.limit())
    }

    /// Shrinks a history that exceeds its share of the memory.
    pub(super) fn make_room(&mut self) -> OperatorResult<()> {
        let mut has_spilled = false;
        while self.charge_memory() && !has_spilled {
            if self.changed_keys.bytes > self.memory.part() / 2 {
                self.evict_oldest_keys();
            } else if self.completed.len() > 1 {
                self.drop_oldest_version();
            } else {
                self.spill_newest_rows()?;
                has_spilled = true;
            }
        }
        Ok(())
    }

    /// Moves some replaced rows to the versions that need them. No later version does.
    fn spill_newest_rows(&mut self) -> OperatorResult<()> {
        let Some(newest) = self.replaced_rows.pop_newest() else { return Ok(()) };
        let schema = newest.1.schema();
        let remaining_bytes = self.replaced_rows.bytes.saturating_sub(SPILL_STEP_BYTES);
        let mut batches = vec![newest];
        while self.replaced_rows.bytes > remaining_bytes {
            batches.extend(self.replaced_rows.pop_newest());
        }
        for (epoch, _) in &batches {
            self.index.truncate(*epoch, self.replaced_rows.batches_of_epoch(*epoch).len());
        }

        for &Barrier { epoch, .. } in self.completed.iter().chain(&self.pending) {
            let version = match self.spilled.entry(epoch) {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(entry) => {
                    entry.insert(SpilledVersion::new(epoch, schema.clone(), self.budget.clone())?)
                }
            };
            version.add(&batches, &self.key)?;
        }
        Ok(())
    }

    /// Drops the oldest pending versions, which will never be published.
    fn abandon_pending(&mut self, count: usize) {
        for barrier in self.pending.drain(..count) {
            self.spilled.remove(&barrier.epoch);
        }
    }

    pub(super) fn record_changes(&mut self, epoch: Epoch, changed: EpochChanges) -> OperatorResult<()> {
        self.replaced_rows.push(epoch, changed.replaced);
        if self.replaced_rows.bytes > self.retention_bytes {
            self.trim();
        }
        if epoch > self.evicted_through {
            self.changed_keys.push(epoch, changed.keys);
        }
        while self.changed_keys.bytes > self.key_log_bytes {
            self.evict_oldest_keys();
        }
        if self.last_lookup.is_some_and(|at| at.elapsed() < EAGER_INDEX_PERIOD) {
            self.index.extend(epoch, self.replaced_rows.batches_of_epoch(epoch), &self.key)?;
        }
        self.make_room()
    }

    pub(super) fn on_barrier(&mut self, barrier: Barrier) -> OperatorResult<()> {
        self.pending.push_back(barrier);
        if self.pending.len() <= MAX_PENDING_BARRIERS {
            return Ok(());
        }
        // Checkpoints keep failing, so drop the oldest pending version and the replaced rows that only it
        // needs.
        self.abandon_pending(1);
        self.index = ReplacedRowIndex::default();
        let epochs = self.readable_epochs();
        for (replaced_in, rows) in std::mem::take(&mut self.replaced_rows).batches {
            let is_needed =
                |written: &Epoch| Some(epochs.iter().any(|epoch| (*written..replaced_in).contains(epoch)));
            let needed: BooleanArray = counts_and_epochs(&rows).1.values().iter().map(is_needed).collect();
            self.replaced_rows.push(replaced_in, filter_record_batch(&rows, &needed)?);
        }
        Ok(())
    }

    /// Publishes a checkpoint's version to readers. Returns `false` if the checkpoint is not pending.
    pub(super) fn publish_checkpoint(&mut self, checkpoint: CheckpointId) -> bool {
        let Some(at) = self.pending.iter().position(|barrier| barrier.checkpoint == checkpoint) else {
            return false;
        };
        let epoch = self.pending[at].epoch;
        self.abandon_pending(at);
        self.completed.extend(self.pending.pop_front());
        if self.completed.len() == 1 {
            self.replaced_rows.drop_through(epoch);
            self.index.drop_through(epoch);
        }
        self.trim();
        self.drop_unneeded_keys(epoch);
        self.charge_memory();
        true
    }

    /// Drops the changed keys that no present or returning follower needs.
    fn drop_unneeded_keys(&mut self, latest: Epoch) {
        let oldest_start =
            if self.may_be_resumed() { self.completed.front().map(|oldest| oldest.epoch) } else { None };
        let positions = self.followers.values().map(|follower| follower.position);
        let unneeded_through = positions.chain(oldest_start).fold(latest, Epoch::min);

        self.changed_keys.drop_through(unneeded_through);
        // A follower can still start at an earlier version, and must then not take the missing keys as unchanged.
        self.evicted_through = self.evicted_through.max(unneeded_through);
    }

    /// A snapshot of the rows that were replaced after the retained `epoch`. Includes rows that were also
    /// written after `epoch`, which the caller must filter out.
    pub(super) fn replaced(&self, epoch: Epoch) -> ChunkReader<RecordBatch> {
        let later = self.replaced_rows.batches.range(self.replaced_rows.end_of_epoch(epoch)..);
        let in_memory = Vec::from_iter(later.map(|(_, rows)| rows.clone()));
        let on_disk = self.spilled.get(&epoch).map(SpilledVersion::snapshot);
        Box::new(move |visit| {
            in_memory.into_iter().try_for_each(&mut *visit)?;
            on_disk.map_or(Ok(()), |read| read(visit))
        })
    }

    /// The spilled rows that distinct keys have in a retained epoch, or `None` if it has spilled nothing.
    pub(super) fn find_spilled_rows(
        &self,
        epoch: Epoch,
        keys: &RecordBatch,
    ) -> OperatorResult<Option<FoundRows>> {
        self.spilled.get(&epoch).map(|version| version.find(keys)).transpose()
    }

    /// For each key, the replaced row in memory that is visible in a retained epoch.
    pub(super) fn find_replaced_rows(
        &mut self,
        epoch: Epoch,
        keys: &[ArrayRef],
        count: usize,
    ) -> OperatorResult<Vec<Option<(&RecordBatch, usize)>>> {
        self.last_lookup = Some(Instant::now());
        let mut indexed = epoch;
        while let Some((next, _)) = self.replaced_rows.batches.get(self.replaced_rows.end_of_epoch(indexed)) {
            indexed = *next;
            self.index.extend(indexed, self.replaced_rows.batches_of_epoch(indexed), &self.key)?;
        }
        self.index.find(epoch, keys, count)
    }

    /// Registers a follower at the retained epoch `position`, and returns its id.
    pub(super) fn add_follower(&mut self, position: Epoch, is_resumable: bool) -> u64 {
        let id = self.followers.last_key_value().map_or(0, |(last, _)| last + 1);
        self.followers.insert(id, Follower { position, is_resumable });
        id
    }

    /// Advances a follower to the next version. If the follower's version is no longer retained, it advances
    /// to the latest version.
    pub(super) fn advance(&mut self, follower: u64) -> FollowerStep {
        let Some(Follower { position, .. }) = self.followers.get_mut(&follower) else {
            return FollowerStep::ChangesEvicted;
        };
        let from = *position;
        let next = match self.completed.iter().position(|barrier| barrier.epoch == from) {
            Some(at) => self.completed.get(at + 1),
            None => self.completed.back(),
        };
        let Some(next) = next else { return FollowerStep::UpToDate };
        if from < self.evicted_through {
            return FollowerStep::ChangesEvicted;
        }
        *position = next.epoch;
        let keys = &self.changed_keys;
        let changed = keys.batches.range(keys.end_of_epoch(from)..keys.end_of_epoch(next.epoch));
        FollowerStep::Changes(next.clone(), changed.map(|(_, keys)| keys.clone()).collect())
    }

    pub(super) fn remove_follower(&mut self, follower: u64) {
        if self.followers.remove(&follower).is_some_and(|follower| follower.is_resumable) {
            self.resumable_left_at = Some(Instant::now());
        }
    }
}
