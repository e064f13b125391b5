//! Divides the input of a [reader that can pause](crate::api::source::SourceReader::can_pause) into the steps of its
//! [`Tick`].
//!
//! A reader with its own connection follows the tick there instead, which also saves its requests.

use std::time::{Duration, Instant};

use crate::base::tick::Tick;
use crate::data::batch::Rows;

/// A buffer can be limited in bytes, in rows or in batches, so all three count towards the size of a step.
const BYTES_PER_ROW: usize = 64;
const BYTES_PER_BATCH: usize = 1 << 10;

pub(super) struct Steps {
    tick: Tick,
    /// The size of the current step. It is 0 before its first batch.
    step_bytes: usize,
    paused_until: Option<Instant>,
}

impl Steps {
    pub(super) fn new(latency_budget: Duration) -> Self {
        Self { tick: Tick::new(latency_budget), step_bytes: 0, paused_until: None }
    }

    pub(super) fn on_batch(&mut self, batch: &impl Rows) {
        self.step_bytes += batch.num_bytes() + batch.num_rows() * BYTES_PER_ROW + BYTES_PER_BATCH;
    }

    /// Ends the current step, because the reader has run dry.
    pub(super) fn on_dry(&mut self, can_pause: bool, now: Instant) {
        let step_bytes = std::mem::take(&mut self.step_bytes);
        if can_pause && step_bytes > 0 {
            self.paused_until = Some(now + self.tick.pause_after_step(step_bytes));
        }
    }

    /// The end of the current pause, if there is one.
    pub(super) fn paused_until(&mut self, now: impl FnOnce() -> Instant) -> Option<Instant> {
        self.paused_until.take_if(|end| *end <= now());
        self.paused_until
    }
}
