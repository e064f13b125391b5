//! Makes an upsert sink without transactions converge after a failure, with a write-ahead undo log.
//!
//! A replay does not always repeat the changes that were computed before a crash: batches and the inputs of a
//! join interleave differently, and a source can skip changes. A row that was written after the last checkpoint
//! could then stay in the sink forever. The operator therefore logs how to undo a change before it emits it. A
//! restore turns the log into *repairs*, which return each key to its row in the checkpoint.
//!
//! Repairs are correct at any time, but the replay overwrites most of their keys. They wait for it, so that
//! the sink's readers do not see rows disappear and return.
//!
//! Invariant: the sink, with the emitted changes and the pending repairs, has the result of the input so far.
//! With [`UndoScope::Inserts`], that holds once the replay has caught up.
//!
//! - [`log`]: appends to the undo log
//! - [`restore`]: reads the repairs from the log and the checkpoint
//! - [`state`]: the pending repairs of each key

mod log;
mod restore;
mod spec;
mod state;

use std::sync::Arc;

use arrow::array::RecordBatch;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::{Operator, OperatorContext, Output};
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::time::{Clock, SystemClock, Timestamp};
use streamkeeper_dataflow::snapshot::state::SnapshotFn;

use self::log::{LogWriter, changes_for_sink};
pub use self::spec::{UndoScope, WriteAheadSpec};
use self::state::{ALWAYS_DUE, PendingRepairs};
use super::account::{Footprint, SqlOperator};
use super::keyed::{KeyedOperator, KeyedStorage};
use super::quiet_timer::QuietTimer;

/// The number of keys that are repaired between two reads of the input, so that a barrier never waits long.
const KEYS_PER_STEP: usize = 2048;

/// How long repairs wait for the first row of the replay.
const REPLAY_START_TIMEOUT_MS: Timestamp = 5_000;

/// The replay counts as complete when it has overwritten no pending repair for this long.
const REPLAY_QUIET_MS: Timestamp = 3_000;

/// A batch with this many rows indicates a backlog, so it also counts as part of the replay. A busy stream looks
/// the same, so that applies only for [`MAX_BACKLOG_WAIT_MS`] after the restore.
const BACKLOG_BATCH_ROWS: usize = 1024;
const MAX_BACKLOG_WAIT_MS: Timestamp = 60_000;

/// Logs the changes of an upsert sink, and repairs the sink after a restore.
pub struct WriteAhead {
    spec: WriteAheadSpec,
    scope: Option<UndoScope>,
    log: Option<LogWriter>,
    /// `None` once the sink is repaired. Its checkpoints are never incremental, because it is short-lived.
    repairs: Option<KeyedOperator<PendingRepairs>>,
    /// Runs while the repairs wait for the replay.
    replay_timer: QuietTimer,
    /// When the operator was opened, in monotonic time.
    opened_ms: Timestamp,
    /// Whether the sink is replacing its contents with a new snapshot. Nothing is logged until the first
    /// barrier, because a replay would replace all rows.
    is_in_resnapshot: bool,
    clock: Arc<dyn Clock>,
}

impl WriteAhead {
    /// Creates the operator. Without a `scope`, it only makes the restored repairs. A job without periodic
    /// checkpoints must not have one, because its log would grow forever.
    pub fn new(spec: WriteAheadSpec, scope: Option<UndoScope>) -> Self {
        Self {
            spec,
            scope,
            log: None,
            repairs: None,
            replay_timer: QuietTimer::default(),
            opened_ms: 0,
            is_in_resnapshot: false,
            clock: Arc::new(SystemClock),
        }
    }

    /// Sets whether the sink replaces its contents at the first barrier when the job starts without a
    /// checkpoint.
    #[must_use]
    pub fn with_resnapshot(self, is_in_resnapshot: bool) -> Self {
        Self { is_in_resnapshot, ..self }
    }

    fn is_waiting_for_replay(&self) -> bool {
        self.replay_timer.next_tick().is_some()
    }

    fn drop_empty_repairs(&mut self) {
        self.repairs
            .take_if(|repairs| repairs.tiers.state.table().is_empty() && repairs.tiers.is_in_memory());
    }

    /// Emits the repairs of some keys. They need no record: a restore would make them again.
    fn repair_step(&mut self, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        let Some(KeyedOperator { tiers, .. }) = &mut self.repairs else { return Ok(()) };
        if tiers.state.table().is_empty() && !tiers.reload_due_keys(ALWAYS_DUE)? {
            self.repairs = None;
            return Ok(());
        }
        tiers.state.emit_next(KEYS_PER_STEP, out)
    }
}

impl SqlOperator for WriteAhead {
    fn footprint(&self) -> Footprint<'_> {
        match &self.repairs {
            Some(repairs) => repairs.footprint(),
            None => Footprint::Resident(self.log.as_ref().map_or(0, LogWriter::memory_bytes)),
        }
    }
}

impl Operator<RecordBatch, RecordBatch> for WriteAhead {
    fn open(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        self.clock = Arc::clone(&context.clock);
        self.is_in_resnapshot &= context.is_fresh_start();
        let undoes_earlier_attempts = !context.is_fresh_start()
            || (self.scope.is_some() && self.spec.rereads_input && !self.is_in_resnapshot);

        let mut repairs = KeyedOperator::from_logic(PendingRepairs::new(self.spec.clone()));
        repairs.open(&context.without_state())?;
        if let Some(log) = context.open_undo_log(&self.spec.target)? {
            if undoes_earlier_attempts {
                restore::read_log(&mut repairs.tiers, &*log, context)?;
            }
            if let Some(scope) = self.scope {
                self.log = Some(LogWriter::new(self.spec.clone(), scope, log, Arc::clone(&self.clock))?);
            }
        }
        restore::read_checkpoint(&mut repairs.tiers, &context.restored)?;

        self.opened_ms = self.clock.steady_ms();
        self.repairs = Some(repairs);
        self.drop_empty_repairs();
        self.replay_timer = QuietTimer::start(self.clock.now_ms(), REPLAY_START_TIMEOUT_MS);
        Ok(())
    }

    fn on_batch(
        &mut self,
        input: usize,
        batch: RecordBatch,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        if let Some(repairs) = &mut self.repairs {
            repairs.on_batch(input, batch.clone(), out)?;
            let has_backlog = batch.num_rows() >= BACKLOG_BATCH_ROWS
                && self.clock.steady_ms() - self.opened_ms < MAX_BACKLOG_WAIT_MS;
            if std::mem::take(&mut repairs.tiers.state.is_replay_advancing) || has_backlog {
                self.replay_timer = QuietTimer::start(self.clock.now_ms(), REPLAY_QUIET_MS);
            }
            self.drop_empty_repairs();
        }

        match &mut self.log {
            Some(log) if !self.is_in_resnapshot => log.write(batch, out),
            _ => out.emit(changes_for_sink(&self.spec, batch)?),
        }
    }

    fn next_processing_time(&self) -> Option<Timestamp> {
        let repair_at =
            self.repairs.as_ref().map(|_| self.replay_timer.next_tick().unwrap_or(Timestamp::MIN));
        let append_at = self.log.as_ref().and_then(LogWriter::append_at);
        repair_at.into_iter().chain(append_at).min()
    }

    fn on_processing_time(
        &mut self,
        now: Timestamp,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        if let Some(log) = self.log.as_mut().filter(|log| log.append_at().is_some_and(|due| due <= now)) {
            log.emit_oldest(out)?;
        }
        if !self.is_waiting_for_replay() || self.replay_timer.expires(now) {
            self.repair_step(out)?;
        }
        Ok(())
    }

    fn flush(&mut self, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        self.log.as_mut().map_or(Ok(()), |log| log.flush(out))
    }

    fn snapshot(&mut self, checkpoint: CheckpointId) -> OperatorResult<Option<SnapshotFn>> {
        self.is_in_resnapshot = false;
        if let Some(log) = &mut self.log {
            log.on_barrier(checkpoint)?;
        }
        self.repairs.as_mut().map_or(Ok(None), |repairs| repairs.snapshot(checkpoint))
    }

    fn on_checkpoint_complete(&mut self, _: CheckpointId) -> OperatorResult<()> {
        if let Some(log) = &mut self.log {
            log.on_checkpoint_complete();
        }
        Ok(())
    }

    fn before_stop(&mut self, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        self.finish(out)
    }

    fn finish(&mut self, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        while self.repairs.is_some() {
            self.repair_step(out)?;
        }
        self.flush(out)
    }
}
