//! Watermark generators.

use std::time::Duration;

use streamkeeper_dataflow::base::time::{MIN_WATERMARK, Timestamp};

/// The output to which a [`WatermarkGenerator`] emits watermarks.
#[derive(Debug)]
pub struct WatermarkOutput(Timestamp);

impl Default for WatermarkOutput {
    fn default() -> Self {
        Self(MIN_WATERMARK)
    }
}

impl WatermarkOutput {
    /// Emits a watermark: no more records with a timestamp at or below `watermark` (in milliseconds) are
    /// expected. The watermark is forwarded after the current batch, or before the first record of that batch
    /// whose timestamp is at or below it. A watermark below an earlier one is ignored.
    #[inline]
    pub fn emit_watermark(&mut self, watermark: Timestamp) {
        self.0 = self.0.max(watermark);
    }

    /// Returns the largest watermark emitted so far.
    pub(crate) fn watermark(&self) -> Timestamp {
        self.0
    }
}

/// Generates watermarks from the timestamps of records. Each split, or each subtask of an operator, has its
/// own clone.
///
/// Unlike in Flink, [`WatermarkGenerator::on_periodic_emit`] is called after each record and not by a timer,
/// so watermarks are deterministic.
pub trait WatermarkGenerator<T>: Clone + Send + Sync + 'static {
    /// Called for each record, with its timestamp.
    fn on_event(&mut self, event: &T, timestamp: Timestamp, output: &mut WatermarkOutput);

    /// Called after each record, to emit the current watermark.
    fn on_periodic_emit(&mut self, output: &mut WatermarkOutput) {
        let _ = output;
    }

    /// Resumes from a watermark, when the job is restored or a reader starts its next split. No other
    /// generator state is restored.
    fn restore(&mut self, watermark: Timestamp) {
        let _ = watermark;
    }
}

/// A generator whose watermark trails the maximum timestamp by a fixed delay plus one millisecond.
#[derive(Debug, Clone)]
pub struct BoundedOutOfOrderness {
    delay_ms: i64,
    largest: Timestamp,
}

impl BoundedOutOfOrderness {
    /// Creates a generator for records that are at most `delay` out of order.
    pub fn new(delay: Duration) -> Self {
        Self { delay_ms: i64::try_from(delay.as_millis()).unwrap_or(i64::MAX), largest: Timestamp::MIN }
    }
}

impl<T> WatermarkGenerator<T> for BoundedOutOfOrderness {
    #[inline]
    fn on_event(&mut self, _: &T, timestamp: Timestamp, _: &mut WatermarkOutput) {
        self.largest = self.largest.max(timestamp);
    }

    fn on_periodic_emit(&mut self, output: &mut WatermarkOutput) {
        output.emit_watermark(self.largest.saturating_sub(self.delay_ms).saturating_sub(1));
    }

    fn restore(&mut self, watermark: Timestamp) {
        self.largest = watermark.saturating_add(self.delay_ms).saturating_add(1);
    }
}

/// A generator that emits no watermarks.
#[derive(Debug, Clone, Copy)]
pub struct NoWatermarks;

impl<T> WatermarkGenerator<T> for NoWatermarks {
    #[inline]
    fn on_event(&mut self, _: &T, _: Timestamp, _: &mut WatermarkOutput) {}
}
