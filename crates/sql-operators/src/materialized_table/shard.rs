//! One subtask's shard of a materialized table, shared between the task and its readers.
//!
//! Readers run on their own threads. They hold the lock only to look up keys or to take a snapshot, never
//! while waiting, so a slow reader cannot block the stream.
//!
//! Invariant: if any thread leaves the rows partially updated, they are neither read nor checkpointed, and
//! the task fails.

mod handle;
mod index_reads;

use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

use arrow::array::{Array, ArrayRef, Int64Array, RecordBatch};
use arrow::compute::interleave;
use parking_lot::Mutex;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::base::fencing::Lease;
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::graph::serving::JobProgress;
use streamkeeper_dataflow::transport::channel::Signal;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_queryable::versions::{InputVersions, Provenance, ShardDetails};
use streamkeeper_queryable::{ExpectedSchema, ShardError, ShardHeader, Version};
use streamkeeper_sql_expr::shape::Shape;

pub(super) use self::handle::ShardHandle;
use super::change_counter::ChangeCounter;
use super::indexes::Indexes;
use super::plain::{PreparedWrite, Sequences, WriteQueue};
use super::row_versions::{Barrier, RowVersions};
use super::rows::{Epoch, TableRows, counts_and_epochs};
use crate::keyed::KeyedOperator;

/// How long after a lookup the writer expects further lookups.
const LOOKUP_ACTIVITY_PERIOD: Duration = Duration::from_secs(10);

/// The state that the shard's lock protects.
pub(super) struct ShardState {
    pub(super) rows: KeyedOperator<TableRows>,
    pub(super) history: RowVersions,
    indexes: Indexes,
    /// The write lock and the recent writes. Empty unless this is a plain table.
    pub(super) writes: WriteQueue,
    pub(super) sequences: Sequences,
    pub(super) prepared: Option<Arc<PreparedWrite>>,
}

impl ShardState {
    /// Restores a subtask's rows. No version is visible yet.
    pub(super) fn open(shape: &Shape, context: &OperatorContext) -> OperatorResult<Self> {
        let rows =
            KeyedOperator::open_and_restore(&shape.columns, shape.kept_by(), shape.key.is_empty(), context)?;
        Ok(Self {
            rows,
            history: RowVersions::new(shape.kept_by(), context),
            indexes: Indexes::new(context.memory.clone()),
            writes: WriteQueue::default(),
            sequences: Sequences::default(),
            prepared: None,
        })
    }

    /// Applies rows with their counts in the current epoch.
    pub(super) fn apply(&mut self, rows: RecordBatch) -> OperatorResult<()> {
        self.rows.tiers.state.tracks_rows = !self.indexes.is_empty();
        for piece in self.rows.split(rows)? {
            self.rows.on_piece(0, piece, &mut Vec::new())?;
            let rows = &mut self.rows.tiers.state;
            if let Some(changed) = rows.last_batch_changes.take() {
                self.history.record_changes(rows.epoch, changed)?;
                self.indexes.on_write(rows.epoch, rows.last_batch_rows.take());
            }
        }
        Ok(())
    }

    /// Ends the current epoch, which becomes visible when the checkpoint completes.
    pub(super) fn end_epoch(
        &mut self,
        checkpoint: CheckpointId,
        is_final: bool,
        inputs: InputVersions,
    ) -> OperatorResult<()> {
        let rows = &mut self.rows.tiers.state;
        let epoch = rows.epoch;
        let total = u64::try_from(rows.total_count).unwrap_or(0);
        rows.epoch += 1;
        self.history.on_barrier(Barrier {
            epoch,
            checkpoint,
            received_at: Instant::now(),
            rows: total,
            is_final,
            inputs,
        })?;
        self.trim_indexes();
        Ok(())
    }

    /// Frees the parts of the indexes that only dropped versions needed.
    pub(super) fn trim_indexes(&mut self) {
        if !self.indexes.is_empty() {
            let row_count = self.rows.tiers.state.total_count.unsigned_abs();
            self.indexes.trim(&self.history.readable_epochs(), row_count);
        }
    }

    /// Makes the current epoch visible at once, as the version `checkpoint`.
    pub(super) fn publish(&mut self, checkpoint: CheckpointId) -> OperatorResult<()> {
        self.end_epoch(checkpoint, false, InputVersions::new())?;
        self.history.publish_checkpoint(checkpoint);
        Ok(())
    }
}

/// The mechanism that makes applied writes durable and visible.
#[derive(Clone)]
pub(super) enum Committer {
    /// The job's next checkpoint commits the writes. Setting this flag makes the job's source request that
    /// checkpoint.
    Checkpoint(Arc<AtomicBool>),
    /// Writes are visible at once and never durable: the table lasts only as long as this process.
    Immediate,
}

/// One subtask's part of a materialized table.
pub(super) struct Shard {
    pub(super) shape: Shape,
    /// Makes writes durable and visible. Set if this is a plain table.
    committer: Option<Committer>,
    /// The schema of all columns, against which the schema in a request is checked.
    columns: ExpectedSchema,
    key: Vec<usize>,
    chain_id: String,
    attempt: u32,
    lease: Lease,
    parallelism: usize,
    max_parallelism: u16,
    /// A turnstile that a thread holds while it waits for the state lock, so that a busy writer and the
    /// readers cannot starve each other.
    turnstile: Mutex<()>,
    /// This lock has poisoning, because a reader that panics can leave the state incomplete.
    state: std::sync::Mutex<OperatorResult<ShardState>>,
    task_signal: Arc<Signal>,
    /// Notified when the visible version changes.
    follower_wakeups: ChangeCounter,
    /// Notified when the visible version or the write queue changes.
    pub(super) writer_wakeups: ChangeCounter,
    snapshot_count: AtomicUsize,
    last_lookup: Mutex<Option<Instant>>,
    /// The progress of the job's tasks in this process, and when they were last idle.
    progress: Mutex<(JobProgress, Option<Instant>)>,
}

impl Shard {
    pub(super) fn new(
        shape: &Shape,
        state: ShardState,
        committer: Option<Committer>,
        context: &OperatorContext,
    ) -> Self {
        Self {
            shape: shape.clone(),
            committer,
            columns: shape.wanted(&(0..shape.columns.len()).collect::<Vec<_>>()),
            key: shape.kept_by(),
            chain_id: context.lineage.clone(),
            attempt: context.attempt,
            lease: context.lease.clone(),
            parallelism: context.parallelism,
            max_parallelism: context.max_parallelism,
            turnstile: Mutex::default(),
            state: std::sync::Mutex::new(Ok(state)),
            task_signal: context.waker.clone(),
            follower_wakeups: ChangeCounter::default(),
            writer_wakeups: ChangeCounter::default(),
            snapshot_count: AtomicUsize::new(0),
            last_lookup: Mutex::default(),
            progress: Mutex::default(),
        }
    }

    /// Runs a closure on the locked state. If it fails, the state is discarded.
    pub(super) fn with_state<T>(
        &self,
        work: impl FnOnce(&mut ShardState) -> OperatorResult<T>,
    ) -> OperatorResult<T> {
        let turnstile = self.turnstile.lock();
        let mut state = self
            .state
            .lock()
            .map_err(|_| OperatorError::recoverable("a reader of the table has panicked"))?;
        drop(turnstile);
        let result = work(state.as_mut().map_err(|error| error.clone())?);
        if let Err(error) = &result {
            *state = Err(error.clone());
            self.task_signal.notify();
        }
        result
    }

    /// Whether a reader has looked up keys within [`LOOKUP_ACTIVITY_PERIOD`].
    pub(super) fn has_recent_lookups(&self) -> bool {
        let last_lookup = self.last_lookup.lock();
        last_lookup.is_some_and(|at| at.elapsed() < LOOKUP_ACTIVITY_PERIOD)
    }

    /// Frees the state when the subtask ends, even if readers still hold the shard.
    pub(super) fn close(&self) {
        let closed = Err(OperatorError::recoverable("its job is restarting or has terminated"));
        let rows = std::mem::replace(&mut *self.state.lock().unwrap_or_else(PoisonError::into_inner), closed);
        self.notify_published();
        drop(rows);
    }

    /// Wakes the threads that wait for the visible version to change.
    pub(super) fn notify_published(&self) {
        self.follower_wakeups.notify();
        self.writer_wakeups.notify();
    }

    pub(super) fn wake_task(&self) {
        self.task_signal.notify();
    }

    /// The positions of the requested columns, followed by those of count and epoch.
    fn column_positions(&self, wanted: &ExpectedSchema) -> Result<Vec<usize>, ShardError> {
        let ExpectedSchema { columns, key, .. } = &self.columns;
        let altered = |what: String| {
            ShardError::Unfit(
                SqlState::FeatureNotSupported
                    .error(format!("it has been altered, and {what}: run the statement again")),
            )
        };
        if !wanted.key.is_empty() && wanted.key != *key {
            return Err(altered(format!("its key is no longer ({})", wanted.key.join(", "))));
        }
        let position = |name: &String| {
            columns
                .iter()
                .position(|column| column == name)
                .ok_or_else(|| altered(format!("has no column {name}")))
        };
        wanted.columns.iter().map(position).chain([Ok(columns.len()), Ok(columns.len() + 1)]).collect()
    }

    fn progress(&self) -> (JobProgress, Option<Instant>) {
        *self.progress.lock()
    }

    fn version(&self, barrier: &Barrier) -> Version {
        Version { attempt: self.attempt, checkpoint: barrier.checkpoint }
    }

    /// The version of a barrier, and the versions of the table's inputs. A suspended table reports no inputs,
    /// because it does not follow them. Queries therefore do not wait for it to catch up.
    fn provenance(&self, barrier: &Barrier) -> Provenance {
        let inputs = if self.progress().0.is_suspended { Vec::new() } else { barrier.inputs.clone() };
        Provenance { version: self.version(barrier), inputs }
    }

    /// Whether a successor may have newer rows. To cover a version, it must be called after that version was chosen.
    pub(super) fn is_unleased(&self) -> bool {
        !self.lease.covers_reads()
    }

    fn header(&self, state: &ShardState, barrier: &Barrier) -> ShardHeader {
        let is_unleased = self.is_unleased();
        // While the job is idle, its latest checkpoint is current however old it is.
        let age = match self.progress() {
            (JobProgress { is_idle: true, .. }, _) if !is_unleased => Duration::ZERO,
            (_, idle_until) => {
                idle_until.map_or(barrier.received_at, |until| until.max(barrier.received_at)).elapsed()
            }
        };
        ShardHeader {
            version: self.version(barrier),
            parallelism: self.parallelism,
            max_parallelism: self.max_parallelism,
            rows: barrier.rows,
            bytes: state.rows.total_bytes(),
            age_ms: age.as_millis() as u64,
            is_final: barrier.is_final,
            is_unleased,
        }
    }

    fn details(&self, history: &RowVersions) -> ShardDetails {
        let caught_up_at = self.progress().0.caught_up_at;
        ShardDetails {
            chain_id: self.chain_id.clone(),
            is_caught_up: history
                .latest_version()
                .zip(caught_up_at)
                .is_some_and(|(latest, at)| latest.checkpoint >= at),
            versions: history.versions().map(|barrier| self.provenance(barrier)).collect(),
        }
    }

    /// Looks up distinct `keys` as of the retained `read_epoch`, and returns one row with a count per key.
    /// `columns` is the result of [`Self::column_positions`].
    fn look_up(
        &self,
        state: &mut ShardState,
        read_epoch: Epoch,
        keys: &RecordBatch,
        columns: &[usize],
    ) -> OperatorResult<RecordBatch> {
        let count = keys.num_rows();
        let current = state.rows.find_in_pieces(keys)?;
        let epochs = counts_and_epochs(&current).1;
        let is_visible = |row: usize| epochs.is_valid(row) && epochs.value(row) <= read_epoch;

        // A key that has changed since `read_epoch` is read from the history of replaced rows.
        let spilled;
        let mut sources = vec![&current];
        let mut positions: Vec<(usize, usize)> = (0..count).map(|row| (0, row)).collect();
        if !(0..count).all(is_visible) {
            spilled = state.history.find_spilled_rows(read_epoch, keys)?;
            if let Some(found) = &spilled {
                for (at, row) in found.key_indices.iter().enumerate() {
                    positions[*row] = (sources.len(), at);
                }
                sources.push(&found.rows);
            }
            for (row, replaced) in
                state.history.find_replaced_rows(read_epoch, keys.columns(), count)?.into_iter().enumerate()
            {
                let Some((rows, at)) = replaced else { continue };
                if !sources.last().is_some_and(|last| std::ptr::eq(*last, rows)) {
                    sources.push(rows);
                }
                positions[row] = (sources.len() - 1, at);
            }
        }

        let count_of = |(source, row): &(usize, usize)| match *source > 0 || is_visible(*row) {
            true => counts_and_epochs(sources[*source]).0.value(*row).max(0),
            false => 0,
        };
        let column = |at: &usize| -> OperatorResult<ArrayRef> {
            Ok(match self.key.iter().position(|key| key == at) {
                // Key columns come from the request, so that they are also set for a key without a row.
                Some(key) => keys.column(key).clone(),
                None if sources.len() == 1 => current.column(*at).clone(),
                None => interleave(
                    &sources.iter().map(|rows| rows.column(*at).as_ref()).collect::<Vec<_>>(),
                    &positions,
                )?,
            })
        };

        let columns_with_count = &columns[..columns.len() - 1];
        let wanted = &columns[..columns.len() - 2];
        let mut arrays = wanted.iter().map(column).collect::<OperatorResult<Vec<_>>>()?;
        arrays.push(Arc::new(Int64Array::from_iter_values(positions.iter().map(count_of))));
        Ok(RecordBatch::try_new(Arc::new(current.schema().project(columns_with_count)?), arrays)?)
    }

    /// Whether `keys` is a single key that is unknown at `read_epoch`, as in the check before a row's INSERT.
    fn is_unknown_key(
        &self,
        state: &mut ShardState,
        read_epoch: Epoch,
        keys: &RecordBatch,
    ) -> OperatorResult<bool> {
        if keys.num_rows() != 1 || state.rows.has_entry(keys.columns())? {
            return Ok(false);
        }
        if state.history.find_spilled_rows(read_epoch, keys)?.is_some_and(|found| found.rows.num_rows() > 0) {
            return Ok(false);
        }
        let replaced = state.history.find_replaced_rows(read_epoch, keys.columns(), 1)?;
        Ok(replaced.iter().all(Option::is_none))
    }
}

pub(super) fn transient_error(error: OperatorError) -> ShardError {
    ShardError::Passing(error.into())
}
