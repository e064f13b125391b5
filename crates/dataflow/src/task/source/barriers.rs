//! A source task's barriers: defers them for the reader, and captures the reader's state at them.

use std::collections::BTreeSet;
use std::time::Duration;

use super::{SourceTask, encode_split};
use crate::base::error::{OperatorError, OperatorResult};
use crate::base::ids::CheckpointId;
use crate::base::monotonic;
use crate::data::batch::Batch;
use crate::data::element::{Barrier, BarrierKind};
use crate::snapshot::state::SnapshotFn;
use crate::task::idle_position::CheckpointedPosition;
use crate::task::shared::ArrivedBarrier;
use crate::task::{BACKLOG, SPLITS, TaskEvent};

/// How often a task that defers a barrier restarts the checkpoint's timeout.
const DEFERRAL_REPORT_INTERVAL: Duration = Duration::from_millis(250);

impl<S: Batch, B: Batch> SourceTask<S, B> {
    /// Forwards the pending barriers, unless the reader defers them.
    pub(super) fn check_deferred(&mut self) -> OperatorResult<()> {
        // A paused task reads on for a barrier only to finish a transaction that it has begun.
        let would_tear = self.has_read && self.reader.is_in_transaction();
        if self.deferred_barriers.is_empty()
            || (self.paused && !would_tear)
            || self.shared.is_barrier_urgent()
            || !self.reader.defers_checkpoint()
        {
            return self.pass_deferred();
        }
        let now = monotonic::now();
        if *self.report_deferral_at.get_or_insert(now + DEFERRAL_REPORT_INTERVAL) <= now {
            self.report_deferral_at = Some(now + DEFERRAL_REPORT_INTERVAL);
            // Report restore progress to reset the checkpoint's timeout: the checkpoint is delayed, not
            // stuck.
            self.shared.report(TaskEvent::Restoring);
            if !std::mem::replace(&mut self.has_published_deferral, true) {
                self.shared.metrics.set_defers_checkpoint(true);
            }
        }
        Ok(())
    }

    pub(super) fn pass_deferred(&mut self) -> OperatorResult<()> {
        self.report_deferral_at = None;
        if std::mem::take(&mut self.has_published_deferral) {
            self.shared.metrics.set_defers_checkpoint(false);
        }
        std::mem::take(&mut self.deferred_barriers)
            .into_iter()
            .try_for_each(|barrier| self.on_trigger(barrier))
    }

    /// Drops the pending barriers of aborted checkpoints. After an aborted stop, reading resumes unless the
    /// job was drained.
    pub(super) fn on_aborted(&mut self, checkpoint: CheckpointId) -> OperatorResult<()> {
        self.early_barriers.retain(|barrier| barrier.checkpoint > checkpoint);
        self.deferred_barriers.retain(|barrier| barrier.checkpoint > checkpoint);
        if self.shared.abort_barriers(checkpoint) {
            self.is_paused_for_rescale = false;
        }
        match self.stop_barrier.take_if(|barrier| barrier.checkpoint <= checkpoint) {
            Some(Barrier { kind: BarrierKind::Stop { drain: true }, .. }) if !self.shared.finished => {
                Err(OperatorError::recoverable(
                    "the savepoint was aborted while the job was being drained: event time cannot go \
                     back from the maximum watermark",
                ))
            }
            _ => Ok(()),
        }
    }

    fn on_trigger(&mut self, barrier: Barrier) -> OperatorResult<()> {
        let mut splits = self.reader.snapshot()?;
        self.reader.on_checkpoint(barrier.checkpoint);
        let tables = self.reader.snapshot_tables()?;
        if self.catch_up.is_some() {
            self.checkpointed_position = Some(CheckpointedPosition::new(&splits, &tables, monotonic::now()));
        }

        for split in &mut splits {
            split.watermark = self.splits.watermark_of(&split.id).unwrap_or(split.watermark);
        }
        self.shared.progress.input_time = self.input_time();
        let is_torn = self.reader.is_in_transaction();
        let was_busy = self.catch_up.as_mut().is_none_or(|tracker| tracker.on_barrier(monotonic::now()));
        let has_backlog = was_busy || is_torn;
        let writes_backlog = self.records_backlog && has_backlog && !self.shared.finished;
        let write: SnapshotFn = Box::new(move |writer| {
            if writes_backlog {
                writer.list(BACKLOG.0, BACKLOG.1, Vec::new());
            }
            for split in &splits {
                writer.list(SPLITS.0, SPLITS.1, encode_split(split)?);
            }
            Ok(())
        });

        let mut state = vec![(self.uid.clone(), write)];
        state.extend(self.reader.snapshot_state());
        for (uid, split) in tables {
            let write: SnapshotFn = Box::new(move |writer| {
                writer.list(SPLITS.0, SPLITS.1, encode_split(&split)?);
                Ok(())
            });
            state.push((uid, write));
        }

        if let BarrierKind::Stop { drain } = barrier.kind {
            self.stop_barrier = Some(barrier.clone());
            if drain && let Some(last) = self.splits.finish() {
                self.shared.on_watermark(last)?;
            }
        }
        self.is_paused_for_rescale = barrier.kind == BarrierKind::Rescale;

        // This boundary replaces one that the barrier may skip.
        self.request_frequent_cut();

        self.shared.has_backlog = has_backlog && !self.paused && !self.shared.finished;
        self.shared.on_barrier(ArrivedBarrier {
            barrier,
            alignment_duration: Duration::ZERO,
            is_torn,
            state,
            // A rescale reuses nothing here, because source readers are recreated from their splits.
            reusable_uids: BTreeSet::new(),
        })
    }
}
