//! Runs a [`KeyedLogic`] as an operator, with checkpoints, restore, rescaling, state TTL and spilling.
//!
//! Invariant: the state of a key is in memory whenever the logic receives a row or a due watermark for it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use arrow::array::RecordBatch;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::{Operator, OperatorContext, Output};
use streamkeeper_dataflow::backend::store::{CapturedState, KeyedShare, KeyedStore};
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::time::{MAX_WATERMARK, MIN_WATERMARK, Timestamp};
use streamkeeper_dataflow::data::key_group::KeptKeyGroups;
use streamkeeper_dataflow::snapshot::state::{RestoredState, SnapshotFn};
use streamkeeper_dataflow::spill::backlog::WriteBacklog;
use streamkeeper_dataflow::spill::memory::MemoryShare;

use super::lazy_restore::LazyRestore;
use super::pieces::copy_piece;
use super::runs::StoredRuns;
use super::{KeyedLogic, LastAccess, TieredState};
use crate::join::StoredKeys;
use crate::keys::key_columns;
use crate::unmatched::UnmatchedRetractions;

/// How often an idle operator checks whether its restored runs are downloaded, so that it can load them.
const DOWNLOAD_POLL_INTERVAL_MS: Timestamp = 100;

/// An operator with keyed state.
pub struct KeyedOperator<S> {
    pub(crate) tiers: TieredState<S>,
    share: KeyedShare,
    /// Whether the final results have been emitted.
    has_ended: bool,
    /// Whether [`Operator::finish`] was called, after which no row changes the state.
    is_finished: bool,
    /// Whether the next snapshot may list runs.
    may_list_runs: bool,
    /// Whether the latest snapshot was allowed to list runs, or else whether runs are restored or expected.
    pub(crate) uses_runs: bool,
    /// Whether rows are written through although no runs are expected: the first checkpoint will store them in
    /// a local directory, even if it is the only one.
    appends_before_first_checkpoint: bool,
    /// Whether restored runs are imported row by row, even if they could be adopted.
    pub(crate) rewrites_restored_runs: bool,
    /// When an idle operator loads the next restored keys.
    next_warm_up_at: Timestamp,
    backlog: Option<WriteBacklog>,
    last_batch_rows: usize,
    /// Whether a batch has arrived since the last timer. Batches advance the backlog themselves.
    has_recent_batch: bool,
    lazy_restore: Option<LazyRestore>,
    pub(super) unmatched: UnmatchedRetractions,
    /// The key layout of a join, which can restore rows that were stored under other keys. `None` for other
    /// operators.
    pub(crate) stored_keys: Option<Arc<StoredKeys>>,
}

impl<S: KeyedLogic> KeyedOperator<S> {
    /// Loads the state that a lazy restore has not read yet.
    pub(crate) fn complete_restore(&mut self) -> OperatorResult<()> {
        self.restore_slices(|lazy_restore| Ok(std::iter::from_fn(|| lazy_restore.take_next()).collect()))
    }

    pub(crate) fn from_logic(state: S) -> Self {
        Self {
            tiers: TieredState::new(state),
            share: KeyedShare::default(),
            has_ended: false,
            is_finished: false,
            may_list_runs: false,
            uses_runs: false,
            appends_before_first_checkpoint: false,
            rewrites_restored_runs: false,
            next_warm_up_at: Timestamp::MIN,
            backlog: None,
            last_batch_rows: 0,
            has_recent_batch: false,
            lazy_restore: None,
            unmatched: UnmatchedRetractions::default(),
            stored_keys: None,
        }
    }

    /// Sets one TTL for all states, or one for each state. Zero disables a TTL.
    #[must_use]
    pub(crate) fn with_state_ttls<const N: usize>(mut self, ttl: [Duration; N]) -> Self {
        self.tiers.access = LastAccess::new(&ttl);
        self.unmatched.is_explained_by_ttl = self.tiers.access.ttls.is_enabled();
        self
    }

    /// Processes a batch, or one of its [pieces](super::pieces).
    pub(crate) fn on_piece(
        &mut self,
        input: usize,
        batch: RecordBatch,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        if self.lazy_restore.is_some() {
            let keys = key_columns(&batch, self.tiers.state.key_columns(input))?;
            self.restore_slices(|lazy_restore| lazy_restore.take_slices_for_keys(&keys, batch.num_rows()))?;
        }

        let row_count = batch.num_rows();
        self.tiers.access.allows_appends = self.uses_runs || self.appends_before_first_checkpoint;
        self.tiers.on_batch(input, batch, out)?;
        self.unmatched.report(self.tiers.state.take_unmatched_retractions())?;

        self.last_batch_rows = row_count;
        self.has_recent_batch = true;
        if let Some(cold) = &mut self.tiers.cold {
            self.uses_runs |= cold.limit_pending_appends(&mut self.tiers.access)?;
        }
        if self.advance_backlog()? {
            return Ok(());
        }
        match &mut self.tiers {
            TieredState { state, states, access, cold: Some(cold), .. } if self.uses_runs => {
                cold.write_early(state, states, access, row_count)
            }
            _ => Ok(()),
        }
    }

    /// The time of the next TTL sweep, which drops expired state. Sweeps wait for a lazy restore to end.
    fn next_sweep(&self) -> Option<Timestamp> {
        if self.lazy_restore.is_some() {
            return None;
        }
        self.tiers.access.ttls.next_sweep()
    }

    /// Takes a step of the TTL sweep. Spilled keys expire without being read.
    fn sweep(&mut self, now: Timestamp) -> OperatorResult<()> {
        let step_keys = self.tiers.keys_per_step(self.last_batch_rows);
        let TieredState { state, access, cold, .. } = &mut self.tiers;
        let expired = access.ttls.sweep(state, now, step_keys);
        access.changes.mark_changed(&expired);

        let Some(cold) = cold else { return Ok(()) };
        cold.expire(now);
        cold.limit_tombstones(state, access)
    }

    /// Reports the backlog of changed keys, and writes a step of it if a checkpoint is due. Returns whether
    /// it did.
    fn advance_backlog(&mut self) -> OperatorResult<bool> {
        let Some(backlog) = &mut self.backlog else { return Ok(false) };
        if !backlog.should_write(self.tiers.backlog_steps(self.last_batch_rows) as usize) {
            return Ok(false);
        }
        self.tiers.write_backlog_step(self.last_batch_rows)?;
        Ok(true)
    }

    /// Adds the runs of the subtask's new key groups.
    fn restore_runs(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        // A reset of event time also applies to the times that operators store with their keys.
        let resets_event_time = context.restored.resumed_watermark(MAX_WATERMARK) != MAX_WATERMARK;
        for runs in StoredRuns::find(&context.restored)? {
            self.uses_runs = true;
            if self.tiers.can_adopt(&runs) && !self.rewrites_restored_runs && !resets_event_time {
                self.tiers.adopt_runs(&runs)?;
            } else {
                runs.read(&context.memory, |frames| self.tiers.restore(frames))?;
            }
        }
        Ok(())
    }

    /// Emits the final results of all keys, in memory and spilled, and drops their state.
    fn emit_final_results(&mut self, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        let Self { tiers, share, .. } = self;
        if !tiers.state.waits_for_end() || std::mem::replace(&mut self.has_ended, true) {
            return Ok(());
        }

        let spilled = tiers.spilled_rows_reader()?;
        tiers.cold = None;
        let state = &mut tiers.state;
        state.give(share, out)?;
        state.clear()?;
        if let Some(spilled) = spilled {
            spilled(&mut |rows| {
                state.add(0, rows)?;
                state.give(share, out)?;
                state.clear()
            })?;
        }
        Ok(())
    }

    /// Restores the slices that `take` selects, if a lazy restore is in progress.
    fn restore_slices(
        &mut self,
        take: impl FnOnce(&mut LazyRestore) -> OperatorResult<Vec<RestoredState>>,
    ) -> OperatorResult<()> {
        let Some(lazy_restore) = &mut self.lazy_restore else { return Ok(()) };
        take(lazy_restore)?.iter().try_for_each(|slice| self.tiers.restore(slice))?;
        self.lazy_restore.take_if(|lazy_restore| lazy_restore.has_ended());
        Ok(())
    }
}

impl<S: KeyedLogic> KeyedStore for KeyedOperator<S> {
    fn share(&mut self) -> &mut KeyedShare {
        &mut self.share
    }

    fn restore(&mut self, restored: &RestoredState) -> OperatorResult<()> {
        if self.tiers.state.is_passive() && self.tiers.has_keys() {
            self.lazy_restore =
                LazyRestore::new(restored, self.share.max_parallelism(), self.tiers.memory_limit());
        }
        match self.lazy_restore {
            // Restore an empty slice, so that incompatible state is rejected immediately.
            Some(_) => self.tiers.restore(&restored.of(&(0..0))),
            None => self.tiers.restore(restored),
        }
    }

    fn retain(&mut self, kept: &KeptKeyGroups) -> OperatorResult<()> {
        self.tiers.retain(kept)
    }

    fn capture(&mut self) -> OperatorResult<Vec<CapturedState>> {
        self.backlog.iter_mut().for_each(WriteBacklog::on_barrier);

        // The only checkpoint of a bounded job often omits keyed state, and a full capture copies nothing.
        let is_only_checkpoint = self.is_finished && !self.uses_runs;
        self.appends_before_first_checkpoint = false;
        self.uses_runs = std::mem::take(&mut self.may_list_runs);
        if self.uses_runs && !is_only_checkpoint {
            self.tiers.capture_runs(self.tiers.states[0].name)
        } else {
            self.tiers.capture_full(self.is_finished)
        }
    }

    fn watermark(&mut self) -> Option<&mut Timestamp> {
        self.tiers.state.watermark()
    }
}

impl<S: KeyedLogic> Operator<RecordBatch, RecordBatch> for KeyedOperator<S> {
    fn open(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        self.unmatched.open(context);
        self.uses_runs = context.expects_checkpoints();
        self.appends_before_first_checkpoint = context.restored.uploader().can_stage();
        self.backlog = Some(context.write_backlog());
        self.tiers.open(context, MemoryShare::new(context.memory.clone()))?;
        if let Some(keys) = self.stored_keys.clone().filter(|keys| keys.differ_from_checkpoint(context)) {
            KeyedShare::open(self, &context.without_state())?;
            return self.tiers.restore_rekeyed(&keys, context);
        }
        KeyedShare::open(self, context)?;
        self.restore_runs(context)
    }

    fn is_reassignable(&self) -> bool {
        true
    }

    fn reassign(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        if let Some(cold) = &mut self.tiers.cold {
            cold.reassign(context);
        }
        self.unmatched.open(context);
        self.backlog = Some(context.write_backlog());
        self.tiers.state.adopt(context);
        self.tiers.access.ttls.open(&context.clock);
        KeyedShare::reassign(self, context)?;
        self.restore_runs(context)
    }

    fn on_batch(
        &mut self,
        input: usize,
        batch: RecordBatch,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let keys = || key_columns(&batch, self.tiers.state.key_columns(input));
        let Some(pieces) = self.tiers.pieces_of(&batch, keys)? else {
            return self.on_piece(input, batch, out);
        };
        pieces.into_iter().try_for_each(|rows| self.on_piece(input, copy_piece(&batch, rows)?, out))
    }

    fn on_watermark(
        &mut self,
        watermark: Timestamp,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<Timestamp> {
        if self.tiers.state.waits_for_end() {
            if watermark < MAX_WATERMARK {
                return Ok(MIN_WATERMARK);
            }
            self.emit_final_results(out)?;
        }

        let previous = self.tiers.state.watermark().copied();
        self.tiers.state.on_watermark(watermark, &mut self.tiers.access, out)?;
        while self.tiers.reload_due_keys(watermark)? {
            // Replay the same watermark advance for reloaded keys as for in-memory keys, so that their rows
            // do not count as late.
            if let Some((current, previous)) = self.tiers.state.watermark().zip(previous) {
                *current = previous;
            }
            self.tiers.state.on_watermark(watermark, &mut self.tiers.access, out)?;
        }
        Ok(self.tiers.state.forwards(watermark))
    }

    fn on_input_watermark(&mut self, input: usize, watermark: Timestamp) {
        self.tiers.state.on_input_watermark(input, watermark);
    }

    fn next_processing_time(&self) -> Option<Timestamp> {
        let lazy_restore = self.lazy_restore.as_ref().map(LazyRestore::next_slice_at);
        let warm_up = self.tiers.can_warm_up().then_some(self.next_warm_up_at);
        let backlog = self.backlog.as_ref().is_some_and(WriteBacklog::is_awaited).then_some(Timestamp::MIN);
        [self.next_sweep(), self.tiers.state.next_processing_time(), lazy_restore, warm_up, backlog]
            .into_iter()
            .flatten()
            .min()
    }

    fn on_processing_time(
        &mut self,
        now: Timestamp,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let started = Instant::now();
        self.restore_slices(|lazy_restore| Ok(Vec::from_iter(lazy_restore.take_next())))?;
        if let Some(lazy_restore) = &mut self.lazy_restore {
            lazy_restore.schedule_next(now, started.elapsed());
        }
        if self.next_warm_up_at <= now {
            // Leave half of the time to the input.
            let delay_ms = if self.tiers.warm_up()? {
                2 * started.elapsed().as_millis() as i64
            } else {
                DOWNLOAD_POLL_INTERVAL_MS
            };
            self.next_warm_up_at = now.saturating_add(delay_ms);
        }

        if !std::mem::take(&mut self.has_recent_batch) {
            self.advance_backlog()?;
        }
        if self.next_sweep().is_some_and(|due| due <= now) {
            self.sweep(now)?;
        }
        self.tiers.state.on_processing_time(now, &mut self.tiers.access, out)
    }

    fn finish(&mut self, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        self.is_finished = true;
        self.backlog = None;
        self.emit_final_results(out)?;
        self.tiers.state.finish(&mut self.tiers.access, out)
    }

    fn builds_on(&mut self, _checkpoint: CheckpointId) {
        self.may_list_runs = true;
    }

    fn snapshot(&mut self, _checkpoint: CheckpointId) -> OperatorResult<Option<SnapshotFn>> {
        self.complete_restore()?;

        // Spill now if memory is short: other operators may need it, even if this operator receives no rows.
        self.tiers.make_room(0)?;
        KeyedShare::snapshot(self)
    }
}
