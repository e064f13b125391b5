//! Applies the policy for [bad rows](crate::api::bad_rows) between a task's steps, at barriers and at the end.

use super::TaskCore;
use crate::api::bad_rows::DEAD_LETTERS_METRIC;
use crate::base::error::{OperatorError, OperatorResult};
use crate::data::batch::Batch;
use crate::data::element::BarrierKind;
use crate::processing::pacing::queue::QueuedRows;
use crate::snapshot::acknowledgement::SnapshotStatus;

impl<I: QueuedRows, O: Batch> TaskCore<I, O> {
    pub(super) fn check_bad_rows(&mut self) -> OperatorResult<()> {
        self.errors.check(&*self.clock, self.is_fenced()).map_err(|error| self.with_replay_remedy(error))?;
        self.emit_dead_letters()
    }

    /// Returns whether the task declines the checkpoint. It must follow the snapshots, in which sinks flush.
    pub(super) fn settle_bad_rows(
        &mut self,
        kind: BarrierKind,
        status: &mut SnapshotStatus,
    ) -> OperatorResult<bool> {
        let settled = match kind {
            BarrierKind::Final | BarrierKind::Stop { drain: true } => self.errors.on_end(),
            BarrierKind::Savepoint | BarrierKind::Stop { .. } => self.errors.on_barrier(true),
            _ if self.is_fenced() => Ok(()),
            _ => self.errors.on_barrier(false),
        };
        settled.map_err(|error| self.with_replay_remedy(error))?;
        self.emit_dead_letters()?;

        status.has_skipped_rows = self.errors.may_have_skipped_rows;
        let is_declined = self.errors.has_pending() || self.declines_checkpoint();
        if is_declined && self.is_fenced() {
            // The correction can arrive only after the fence has moved, for which the master needs all snapshots.
            status.is_declined_at_fence = true;
            return Ok(false);
        }
        Ok(is_declined)
    }

    pub(super) fn finish_bad_rows(&mut self) -> OperatorResult<()> {
        // The errors of a shared monitor wait for the final barrier, because other subtasks still have input.
        if !self.errors.is_shared {
            self.errors.on_end()?;
        }
        self.emit_dead_letters()
    }

    fn emit_dead_letters(&mut self) -> OperatorResult<()> {
        let Some(output) = &self.dead_letters else { return Ok(()) };
        for letters in self.errors.take_dead_letters(&*self.clock)? {
            if self.finished {
                return Err(OperatorError::fatal(
                    "a row was rejected after the dead-letter table was closed; this is a bug, please report it",
                ));
            }
            self.metrics.own.counter(DEAD_LETTERS_METRIC).add(letters.num_rows() as u64);
            output.emit(letters);
        }
        Ok(())
    }

    /// Adds a remedy to an error whose correction may have gone to another process.
    fn with_replay_remedy(&self, error: OperatorError) -> OperatorError {
        if !self.errors.is_shared {
            return error;
        }
        error.map_message(|error| {
            format!(
                "{error}. The job has restored in-flight rows: if this row is already corrected, restore the \
             checkpoint with parallelism 1"
            )
        })
    }
}
