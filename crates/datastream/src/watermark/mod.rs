//! Event time: timestamp assignment and watermark generation.
//!
//! A [`WatermarkStrategy`] defines both. Directly after a source it runs inside the source: each split has a
//! generator, and a reader's watermark is the minimum of its splits. Elsewhere it is an operator that ignores
//! upstream watermarks. Invariant: whether a record is late depends only on the preceding records, not on
//! batching. Watermarks never depend on the wall clock, never decrease, and are checkpointed.
mod generator;
mod operator;

use std::marker::PhantomData;
use std::time::Duration;

use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::source::{self, WatermarkAlignment, WatermarkCut};
use streamkeeper_dataflow::base::time::{MIN_WATERMARK, Timestamp};
use streamkeeper_dataflow::data::batch::Records;

pub use generator::{BoundedOutOfOrderness, NoWatermarks, WatermarkGenerator, WatermarkOutput};
pub use operator::{AssignLogic, AssignTimestampsAndWatermarks};

use crate::Data;

/// Extracts the event time from a record.
pub trait TimestampAssigner<T>: Clone + Send + Sync + 'static {
    /// Returns the event time of `record`, in milliseconds. `previous` is its current timestamp, or
    /// [`Timestamp::MIN`] if it has none.
    fn extract_timestamp(&self, record: &T, previous: Timestamp) -> Timestamp;
}

impl<T, F: Fn(&T, Timestamp) -> Timestamp + Clone + Send + Sync + 'static> TimestampAssigner<T> for F {
    #[inline]
    fn extract_timestamp(&self, record: &T, previous: Timestamp) -> Timestamp {
        self(record, previous)
    }
}

/// A timestamp assigner that keeps the timestamps that the source assigned.
#[derive(Debug, Clone, Copy)]
pub struct RecordTimestamps;

impl<T> TimestampAssigner<T> for RecordTimestamps {
    #[inline]
    fn extract_timestamp(&self, _: &T, previous: Timestamp) -> Timestamp {
        previous
    }
}

/// Defines how timestamps are assigned to records, and how watermarks are generated.
///
/// ```
/// use std::time::Duration;
/// use streamkeeper_datastream::{StreamExecutionEnvironment, WatermarkStrategy};
///
/// let env = StreamExecutionEnvironment::new();
/// let strategy = WatermarkStrategy::for_bounded_out_of_orderness(Duration::from_secs(5))
///     .with_timestamp_assigner(|(time_ms, _): &(i64, String), _| *time_ms)
///     .with_idleness(Duration::from_secs(60));
/// let words = env
///     .from_collection([(1_000, "to".to_owned()), (2_000, "be".to_owned())])
///     .assign_timestamps_and_watermarks(strategy)
///     .map(|(_, word)| word)
///     .collect();
/// env.execute("words")?;
/// assert_eq!(words.take(), ["to", "be"]);
/// # Ok::<(), streamkeeper_datastream::Error>(())
/// ```
#[must_use = "a watermark strategy has no effect until it is passed to `assign_timestamps_and_watermarks`"]
pub struct WatermarkStrategy<T, G = NoWatermarks, A = RecordTimestamps> {
    generator: G,
    assigner: A,
    idleness: Option<Duration>,
    alignment: Option<WatermarkAlignment>,
    records: PhantomData<fn(T)>,
}

impl<T, G: Clone, A: Clone> Clone for WatermarkStrategy<T, G, A> {
    fn clone(&self) -> Self {
        Self {
            generator: self.generator.clone(),
            assigner: self.assigner.clone(),
            idleness: self.idleness,
            alignment: self.alignment.clone(),
            records: PhantomData,
        }
    }
}

impl<T> WatermarkStrategy<T> {
    /// Creates a strategy for timestamps that ascend within each split. The watermark is just below the
    /// latest timestamp.
    pub fn for_monotonous_timestamps() -> WatermarkStrategy<T, BoundedOutOfOrderness> {
        Self::for_bounded_out_of_orderness(Duration::ZERO)
    }

    /// Creates a strategy for records that are at most `delay` out of order. The watermark trails the maximum
    /// timestamp by `delay` plus one millisecond.
    pub fn for_bounded_out_of_orderness(delay: Duration) -> WatermarkStrategy<T, BoundedOutOfOrderness> {
        Self::with_generator(BoundedOutOfOrderness::new(delay))
    }

    /// Creates a strategy that emits no watermarks before the end of the input.
    pub fn no_watermarks() -> Self {
        Self::with_generator(NoWatermarks)
    }

    /// Creates a strategy with a custom generator, which is cloned for each split.
    ///
    /// ```
    /// use streamkeeper_datastream::{WatermarkGenerator, WatermarkOutput, WatermarkStrategy};
    ///
    /// /// Emits a watermark after each record whose `last` flag is set.
    /// #[derive(Clone)]
    /// struct Punctuated;
    ///
    /// impl WatermarkGenerator<(i64, bool)> for Punctuated {
    ///     fn on_event(&mut self, (_, last): &(i64, bool), time_ms: i64, output: &mut WatermarkOutput) {
    ///         if *last {
    ///             output.emit_watermark(time_ms);
    ///         }
    ///     }
    /// }
    ///
    /// let strategy = WatermarkStrategy::for_generator(Punctuated).with_timestamp_assigner(|(time_ms, _), _| *time_ms);
    /// # let _ = strategy;
    /// ```
    pub fn for_generator<G: WatermarkGenerator<T>>(generator: G) -> WatermarkStrategy<T, G> {
        Self::with_generator(generator)
    }

    fn with_generator<G>(generator: G) -> WatermarkStrategy<T, G> {
        WatermarkStrategy {
            generator,
            assigner: RecordTimestamps,
            idleness: None,
            alignment: None,
            records: PhantomData,
        }
    }
}

impl<T, G, A> WatermarkStrategy<T, G, A> {
    /// Sets the function that extracts a record's event time, in milliseconds. Its second argument is the
    /// record's current timestamp, or [`Timestamp::MIN`] if it has none.
    pub fn with_timestamp_assigner<F>(self, assigner: F) -> WatermarkStrategy<T, G, F>
    where
        F: Fn(&T, Timestamp) -> Timestamp + Clone + Send + Sync + 'static,
    {
        WatermarkStrategy {
            generator: self.generator,
            assigner,
            idleness: self.idleness,
            alignment: self.alignment.clone(),
            records: PhantomData,
        }
    }

    /// Marks a split or an operator's input as idle after `timeout` without records. An idle input does not
    /// hold back the watermark, so its next records may be late.
    pub fn with_idleness(mut self, timeout: Duration) -> Self {
        self.idleness = Some(timeout);
        self
    }

    /// Aligns the watermarks of the sources in `group`: a reader pauses while it is more than `max_drift`
    /// ahead of the group's minimum. Readers report their watermark at most once per `update_interval`. Every
    /// reader is part of the minimum from the job's start, so a reader without data holds the others back,
    /// unless it is idle ([`WatermarkStrategy::with_idleness`]) or finished.
    pub fn with_watermark_alignment(
        mut self,
        group: &str,
        max_drift: Duration,
        update_interval: Duration,
    ) -> Self {
        self.alignment = Some(WatermarkAlignment { group: group.to_owned(), max_drift, update_interval });
        self
    }

    /// Validates the strategy. `at_source` is whether it runs inside a source.
    pub(crate) fn check(&self, at_source: bool) -> Result<(), String> {
        if self.idleness == Some(Duration::ZERO) {
            return Err("with_idleness: the timeout must be greater than zero".into());
        }
        if self.alignment.is_some() && !at_source {
            return Err(
                "with_watermark_alignment: only sources can be aligned; assign the strategy directly \
                        after the source"
                    .into(),
            );
        }
        Ok(())
    }
}

impl<T: Data, G: WatermarkGenerator<T>, A: TimestampAssigner<T>> source::WatermarkStrategy<Records<T>>
    for WatermarkStrategy<T, G, A>
{
    fn generator(&self, restored: Timestamp) -> Box<dyn source::WatermarkGenerator<Records<T>>> {
        let mut generator = self.generator.clone();
        let mut output = WatermarkOutput::default();
        if restored > MIN_WATERMARK {
            generator.restore(restored);
            output.emit_watermark(restored);
        }
        Box::new(SplitGenerator { generator, assigner: self.assigner.clone(), output })
    }

    fn idle_timeout(&self) -> Option<Duration> {
        self.idleness
    }

    fn alignment(&self) -> Option<WatermarkAlignment> {
        self.alignment.clone()
    }
}

/// Whether this watermark may make a record with this event time late. A record without an event time is
/// never late.
#[inline]
fn may_be_late(timestamp: Timestamp, watermark: Timestamp) -> bool {
    timestamp <= watermark && timestamp > Timestamp::MIN
}

/// Runs the watermark generator of one split over whole batches.
struct SplitGenerator<G, A> {
    generator: G,
    assigner: A,
    output: WatermarkOutput,
}

impl<T: Data, G: WatermarkGenerator<T>, A: TimestampAssigner<T>> source::WatermarkGenerator<Records<T>>
    for SplitGenerator<G, A>
{
    fn on_batch(&mut self, batch: &mut Records<T>) -> OperatorResult<Option<Timestamp>> {
        self.on_records(batch, &mut Vec::new())
    }

    fn on_records(
        &mut self,
        batch: &mut Records<T>,
        cuts: &mut Vec<WatermarkCut>,
    ) -> OperatorResult<Option<Timestamp>> {
        let mut last_emitted = self.output.watermark();
        for (row, (value, timestamp)) in batch.values.iter().zip(&mut batch.timestamps).enumerate() {
            *timestamp = self.assigner.extract_timestamp(value, *timestamp);
            let watermark = self.output.watermark();
            if watermark > last_emitted && may_be_late(*timestamp, watermark) {
                cuts.push(WatermarkCut { row, watermark });
                last_emitted = watermark;
            }
            self.generator.on_event(value, *timestamp, &mut self.output);
            self.generator.on_periodic_emit(&mut self.output);
        }
        Ok(Some(self.output.watermark()).filter(|watermark| *watermark > MIN_WATERMARK))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn split_generator_resumes_from_its_checkpoint() {
        let strategy: &dyn source::WatermarkStrategy<Records<i64>> =
            &WatermarkStrategy::<i64>::for_bounded_out_of_orderness(Duration::from_millis(5))
                .with_timestamp_assigner(|n, previous| n + previous);
        let mut generator = strategy.generator(MIN_WATERMARK);
        let mut batch = Records::new(vec![100, 90], vec![1, 2]);
        assert_eq!(generator.on_batch(&mut batch).expect("the batch is processed"), Some(95));
        assert_eq!(batch.timestamps, [101, 92]);
        let mut restored = strategy.generator(95);
        let mut late = Records::new(vec![50], vec![0]);
        assert_eq!(restored.on_batch(&mut late).expect("the batch is processed"), Some(95));
        let none: &dyn source::WatermarkStrategy<Records<i64>> = &WatermarkStrategy::<i64>::no_watermarks();
        assert_eq!(none.generator(MIN_WATERMARK).on_batch(&mut late).expect("the batch is processed"), None);
    }
}
