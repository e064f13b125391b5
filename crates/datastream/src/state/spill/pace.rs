//! Shares a task's time between its input and maintenance that takes many steps.
//!
//! A step costs as much as thousands of records, so a step per batch would nearly stop a stream of small batches.
//! Instead, the records earn the steps that outrun them, and a timer adds more in up to half of the time.

use std::sync::Arc;

use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::base::time::{Clock, Timestamp};

/// Decides when a store takes its next step.
pub(crate) struct Pace {
    clock: Arc<dyn Clock>,
    /// The records and timers that were processed since the last step.
    record_count: usize,
    next_step_at: Timestamp,
}

/// The monotonic time at which a step of the timer began.
pub(crate) struct StepStart(i64);

impl Pace {
    pub(crate) fn new(context: &OperatorContext) -> Self {
        Self { clock: Arc::clone(&context.clock), record_count: 0, next_step_at: Timestamp::MIN }
    }

    /// Counts a batch. Returns whether there have been `records_per_step` records since the last step.
    #[inline]
    pub(crate) fn count_records(&mut self, record_count: usize, records_per_step: usize) -> bool {
        self.record_count += record_count;
        self.record_count >= records_per_step
    }

    /// Returns the number of records for which a step must make up, and resets it.
    pub(crate) fn take_records(&mut self) -> usize {
        std::mem::take(&mut self.record_count)
    }

    /// The processing time from which the timer may take its next step.
    pub(crate) fn next_step_at(&self) -> Timestamp {
        self.next_step_at
    }

    /// Begins a step of the timer, if one is due.
    pub(crate) fn begin_timer_step(&self, now_ms: Timestamp) -> Option<StepStart> {
        (self.next_step_at <= now_ms).then(|| StepStart(self.clock.steady_ms()))
    }

    /// Leaves as much time to the input as the step has taken.
    pub(crate) fn end_timer_step(&mut self, StepStart(started_ms): StepStart) {
        let elapsed_ms = self.clock.steady_ms() - started_ms;
        self.next_step_at = if elapsed_ms > 0 { self.clock.now_ms() + elapsed_ms } else { Timestamp::MIN };
    }
}
