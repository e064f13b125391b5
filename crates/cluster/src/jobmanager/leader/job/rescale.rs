//! A job's rescale state: its current and requested parallelism, and slots that should move. Performs no I/O.
//!
//! `dispatcher/rescale.rs` drives it.

use streamkeeper_dataflow::base::ids::WorkerId;

/// Delay before a rescale is retried after its checkpoint failed.
const RETRY_DELAY_MS: u64 = 1_000;

/// The state of a job's rescale or rebalance.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Rescale {
    /// The current parallelism; 0 before the job has started.
    pub(crate) current_parallelism: u32,
    /// The requested parallelism, not counting an upgrade's; 0 if there is none.
    pub(crate) requested_parallelism: u32,
    /// A parallelism that could not be planned, and is not retried.
    rejected_parallelism: u32,
    /// The TaskManagers to move the slots to. If empty, the job pauses and its next master chooses them.
    pub(crate) target_slots: Option<Vec<WorkerId>>,
    /// The required and the available number of slots, if too few are available.
    pub(crate) slot_shortage: Option<(u32, usize)>,
    pub(crate) step: RescaleStep,
}

/// The current step of a rescale.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum RescaleStep {
    #[default]
    Idle,
    /// A checkpoint is in progress for a rescale to this parallelism; 0 for a rebalance.
    Checkpoint(u32),
    /// The checkpoint is complete, and the next master plans this parallelism.
    Planned(u32),
    /// The checkpoint failed, and the rescale backs off until this time.
    Retry(u64),
}

impl Rescale {
    /// Sets the requested parallelism. A changed request clears an earlier rejection.
    pub(crate) fn set_requested(&mut self, wanted: u32) {
        if self.requested_parallelism != wanted {
            self.requested_parallelism = wanted;
            self.rejected_parallelism = 0;
        }
    }

    /// The parallelism to rescale to now, if any; 0 for a rebalance at the current parallelism.
    pub(crate) fn due_parallelism(&self, wanted: u32, now_ms: u64) -> Option<u32> {
        let is_due = match self.step {
            RescaleStep::Idle => true,
            RescaleStep::Retry(at) => at <= now_ms,
            RescaleStep::Checkpoint(_) | RescaleStep::Planned(_) => false,
        };
        if !is_due || self.current_parallelism == 0 {
            return None;
        }
        let is_change =
            wanted != 0 && wanted != self.current_parallelism && wanted != self.rejected_parallelism;
        if is_change { Some(wanted) } else { self.target_slots.as_ref().map(|_| 0) }
    }

    /// Describes the slots that the rescale is waiting for.
    pub(crate) fn describe_slot_shortage(&self) -> Option<String> {
        let (wanted, available) = self.slot_shortage?;
        Some(format!(
            "the rescale to parallelism {wanted} is waiting for {wanted} slots: {available} are \
             available, so the job keeps running at {}; start more TaskManagers, or stop other jobs",
            self.current_parallelism
        ))
    }

    /// Whether a rescale is in progress.
    pub(crate) fn is_busy(&self) -> bool {
        matches!(self.step, RescaleStep::Checkpoint(_) | RescaleStep::Planned(_))
    }

    /// Schedules a retry after a failed checkpoint.
    pub(crate) fn schedule_retry(&mut self, now_ms: u64) {
        self.step = RescaleStep::Retry(now_ms + RETRY_DELAY_MS);
    }

    /// Abandons the rescale in progress, so that it starts over.
    pub(crate) fn interrupt(&mut self) {
        if self.is_busy() {
            self.step = RescaleStep::Idle;
        }
        self.target_slots = None;
    }

    /// Records the parallelism at which a master has started.
    pub(crate) fn on_started(&mut self, parallelism: u32) {
        if let RescaleStep::Planned(tried) = self.step {
            self.rejected_parallelism = if tried == parallelism { 0 } else { tried };
        }
        self.current_parallelism = parallelism;
        self.step = RescaleStep::Idle;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rescale_is_retried_after_a_failed_checkpoint_but_not_after_failed_planning() {
        let mut rescale = Rescale { current_parallelism: 2, ..Rescale::default() };
        assert_eq!(rescale.due_parallelism(4, 0), Some(4));

        rescale.step = RescaleStep::Checkpoint(4);
        rescale.target_slots = Some(Vec::new());
        assert_eq!(rescale.due_parallelism(4, 0), None);
        rescale.schedule_retry(10);
        assert_eq!(
            (rescale.due_parallelism(4, 9 + RETRY_DELAY_MS), rescale.due_parallelism(4, 10 + RETRY_DELAY_MS)),
            (None, Some(4))
        );

        rescale.step = RescaleStep::Planned(4);
        rescale.on_started(2);
        assert_eq!(
            rescale.due_parallelism(4, 99),
            Some(0),
            "slots should move even if the rescale cannot be planned"
        );
        rescale.target_slots = None;
        assert_eq!((rescale.due_parallelism(4, 99), rescale.rejected_parallelism), (None, 4));

        rescale.step = RescaleStep::Planned(3);
        rescale.on_started(3);
        assert_eq!(
            (rescale.current_parallelism, rescale.rejected_parallelism, rescale.due_parallelism(4, 99)),
            (3, 0, Some(4))
        );
    }
}
