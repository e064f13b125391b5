//! Interval join: pairs of records with the same key whose event times are close.
//!
//! Invariant: a record is buffered until the watermark shows that no match can arrive, and no longer.

use std::collections::BTreeMap;

use serde::de::DeserializeOwned;
use streamkeeper_dataflow::base::time::{MIN_WATERMARK, Timestamp};
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use crate::Data;
use crate::co_process::KeyedCoProcessFunction;
use crate::collector::Collector;
use crate::connect::{Connect, KeyedConnectedStreams, KeyedTwo};
use crate::error::Result;
use crate::key::{Key, KeySelector};
use crate::keyed::KeyedStream;
use crate::process::{Config, KeyedContext, LiveConfig, OpenContext, TaskInfo, TimeDomain};
use crate::side_output::{OutputTag, Sides};
use crate::state::ValueState;
use crate::stream::DataStream;

impl<L: Data, S1: KeySelector<L>> KeyedStream<L, S1> {
    /// Starts an interval join, which pairs each record with the records of `other` that have the same key
    /// and a nearby event time. Set the interval with [`IntervalJoin::between`].
    pub fn interval_join<R, S2>(self, other: KeyedStream<R, S2>) -> IntervalJoin<L, R, S1, S2>
    where
        R: Data,
        S2: KeySelector<R, Key = S1::Key>,
    {
        IntervalJoin(other.after(self))
    }
}

/// An interval join that still needs its time bounds.
#[must_use = "this adds no operator to the job until a function is applied, and the result ends in a sink"]
pub struct IntervalJoin<L: Data, R: Data, S1, S2>(KeyedConnectedStreams<L, R, S1, S2>);

impl<L: Data, R: Data, S1, S2> IntervalJoin<L, R, S1, S2> {
    /// Joins records for which `left + lower_ms <= right <= left + upper_ms` in event time. Both bounds may
    /// be negative.
    ///
    /// ```
    /// # use streamkeeper_datastream::{
    /// #     Collector, ProcessContext, ProcessFunction, Result, StreamExecutionEnvironment,
    /// # };
    /// /// Uses each record's value as its event time.
    /// #[derive(Clone)]
    /// struct Times;
    ///
    /// impl ProcessFunction<i64> for Times {
    ///     type Out = i64;
    ///
    ///     fn process_element(&mut self, n: i64, _: &mut ProcessContext<'_>, out: &mut Collector<i64>) -> Result {
    ///         out.collect_with_timestamp(n, n);
    ///         Ok(())
    ///     }
    /// }
    ///
    /// let env = StreamExecutionEnvironment::new();
    /// let clicks = env.from_collection([100, 200]).process(Times).key_by(|_| 0);
    /// let orders = env.from_collection([105, 150, 200]).process(Times).key_by(|_| 0);
    /// let pairs = clicks.interval_join(orders).between(0, 10).apply(|click, order| (*click, *order)).collect();
    /// env.execute("clicks and orders")?;
    /// let mut pairs = pairs.take();
    /// pairs.sort();
    /// assert_eq!(pairs, [(100, 105), (200, 200)]);
    /// # Ok::<(), streamkeeper_datastream::Error>(())
    /// ```
    pub fn between(self, lower_ms: i64, upper_ms: i64) -> IntervalJoined<L, R, S1, S2> {
        let late_output = (None, None);
        IntervalJoined { streams: self.0, lower_ms, upper_ms, late_output }
    }
}

/// An interval join with time bounds, which still needs its join function.
///
/// A record that is behind the watermark is late. It is dropped, or sent to a side output
/// ([`DataStream::side_output`]).
#[must_use = "this adds no operator to the job until a function is applied, and the result ends in a sink"]
pub struct IntervalJoined<L: Data, R: Data, S1, S2> {
    streams: KeyedConnectedStreams<L, R, S1, S2>,
    lower_ms: i64,
    upper_ms: i64,
    late_output: (Option<OutputTag<L>>, Option<OutputTag<R>>),
}

impl<L: Data, R: Data, S1, S2> IntervalJoined<L, R, S1, S2> {
    /// Makes the lower bound exclusive.
    pub fn lower_bound_exclusive(mut self) -> Self {
        self.lower_ms = self.lower_ms.saturating_add(1);
        self
    }

    /// Makes the upper bound exclusive.
    pub fn upper_bound_exclusive(mut self) -> Self {
        self.upper_ms = self.upper_ms.saturating_sub(1);
        self
    }

    /// Emits late records of the left stream to a side output.
    pub fn side_output_left_late_data(mut self, tag: &OutputTag<L>) -> Self {
        self.late_output.0 = Some(tag.clone());
        self
    }

    /// Emits late records of the right stream to a side output.
    pub fn side_output_right_late_data(mut self, tag: &OutputTag<R>) -> Self {
        self.late_output.1 = Some(tag.clone());
        self
    }
}

impl<L, R, S1, S2> IntervalJoined<L, R, S1, S2>
where
    L: Data,
    R: Data,
    S1: KeySelector<L>,
    S1::Key: Sync,
    S2: KeySelector<R, Key = S1::Key>,
{
    /// Maps each joined pair to a record, with the later of the two timestamps.
    #[expect(clippy::type_complexity, reason = "it is not written down by hand")]
    pub fn apply<O, F>(self, function: F) -> DataStream<O, KeyedTwo<L, R, Join<Apply<F>, L, R>, S1, S2>>
    where
        O: Data,
        F: FnMut(&L, &R) -> O + Clone + Send + Sync + 'static,
    {
        self.process(Apply(function))
    }

    /// Applies a [`ProcessJoinFunction`] to each joined pair. Its output has the later of the two timestamps.
    #[expect(clippy::type_complexity, reason = "it is not written down by hand")]
    pub fn process<F>(self, function: F) -> DataStream<F::Out, KeyedTwo<L, R, Join<F, L, R>, S1, S2>>
    where
        F: ProcessJoinFunction<L, R>,
    {
        let Self { streams, lower_ms, upper_ms, late_output } = self;
        if lower_ms > upper_ms {
            streams.topology.reject(format!(
                "an interval join needs a lower bound <= its upper bound, but {lower_ms} ms > {upper_ms} ms (an exclusive bound narrows the \
                 interval by one millisecond)"
            ));
        }
        streams.operator("Interval Join", Join { function, lower_ms, upper_ms, late_output })
    }
}

/// Processes the pairs of an interval join.
///
/// ```
/// use streamkeeper_datastream::{
///     Collector, JoinContext, ProcessContext, ProcessFunction, ProcessJoinFunction, Result,
///     StreamExecutionEnvironment,
/// };
///
/// /// Uses each record's value as its event time.
/// #[derive(Clone)]
/// struct Times;
///
/// impl ProcessFunction<i64> for Times {
///     type Out = i64;
///
///     fn process_element(&mut self, n: i64, _: &mut ProcessContext<'_>, out: &mut Collector<i64>) -> Result {
///         out.collect_with_timestamp(n, n);
///         Ok(())
///     }
/// }
///
/// /// Emits the delay between a click and each of its orders.
/// #[derive(Clone)]
/// struct Delays;
///
/// impl ProcessJoinFunction<i64, i64> for Delays {
///     type Out = i64;
///
///     fn process_element(
///         &mut self,
///         _click: &i64,
///         _order: &i64,
///         context: &mut JoinContext<'_>,
///         out: &mut Collector<i64>,
///     ) -> Result {
///         out.collect(context.right_timestamp() - context.left_timestamp());
///         Ok(())
///     }
/// }
///
/// let env = StreamExecutionEnvironment::new();
/// let clicks = env.from_collection([100, 200]).process(Times).key_by(|_| 0);
/// let orders = env.from_collection([107, 150, 203]).process(Times).key_by(|_| 0);
/// let delays = clicks.interval_join(orders).between(0, 10).process(Delays).collect();
/// env.execute("delays of orders")?;
/// let mut delays = delays.take();
/// delays.sort();
/// assert_eq!(delays, [3, 7]);
/// # Ok::<(), streamkeeper_datastream::Error>(())
/// ```
pub trait ProcessJoinFunction<L, R>: Clone + Send + Sync + 'static {
    /// The type of the output records.
    type Out: Data;

    /// Called once in each subtask, before the first pair.
    ///
    /// # Errors
    /// Any error fails the task.
    fn open(&mut self, info: &TaskInfo) -> Result {
        let _ = info;
        Ok(())
    }

    /// Processes a pair.
    ///
    /// # Errors
    /// Any error fails the task.
    fn process_element(
        &mut self,
        left: &L,
        right: &R,
        context: &mut JoinContext<'_>,
        out: &mut Collector<Self::Out>,
    ) -> Result;
}

/// The context of a [`ProcessJoinFunction`] while it processes a pair.
pub struct JoinContext<'a> {
    left: Timestamp,
    right: Timestamp,
    sides: &'a mut Sides,
    config: &'a mut LiveConfig,
}

impl JoinContext<'_> {
    /// Returns the event time of the left record, in milliseconds.
    pub fn left_timestamp(&self) -> Timestamp {
        self.left
    }

    /// Returns the event time of the right record, in milliseconds.
    pub fn right_timestamp(&self) -> Timestamp {
        self.right
    }

    /// Returns the event time of the pair, which is the later of the two.
    pub fn timestamp(&self) -> Timestamp {
        self.left.max(self.right)
    }

    /// Returns the current revision of a live configuration document, like
    /// [`ProcessContext::config`](crate::ProcessContext::config).
    ///
    /// # Errors
    /// Fails if the document cannot be deserialized as a `T`.
    pub fn config<T: DeserializeOwned + 'static>(
        &mut self,
        document: &str,
    ) -> OperatorResult<Option<Config<T>>> {
        self.config.get(document)
    }

    /// Emits a record to a side output, with the event time of the pair.
    pub fn output<X: Data>(&mut self, tag: &OutputTag<X>, value: X) {
        let timestamp = self.timestamp();
        self.sides.output(tag, value, timestamp);
    }
}

/// Adapts a closure to a [`ProcessJoinFunction`].
#[derive(Clone)]
pub struct Apply<F>(F);

impl<L, R, O, F> ProcessJoinFunction<L, R> for Apply<F>
where
    O: Data,
    F: FnMut(&L, &R) -> O + Clone + Send + Sync + 'static,
{
    type Out = O;

    #[inline]
    fn process_element(
        &mut self,
        left: &L,
        right: &R,
        _: &mut JoinContext<'_>,
        out: &mut Collector<O>,
    ) -> Result {
        out.collect((self.0)(left, right));
        Ok(())
    }
}

/// The interval join, implemented as a keyed two-input process function.
#[derive(Clone)]
pub struct Join<F, L: Data, R: Data> {
    function: F,
    lower_ms: i64,
    upper_ms: i64,
    late_output: (Option<OutputTag<L>>, Option<OutputTag<R>>),
}

/// The records of one side that can still be matched, by event time.
type Buffer<T> = BTreeMap<Timestamp, Vec<T>>;

/// Returns the record with its event time, or `None` if the record is late. A late record is emitted to
/// `late_output`, if set.
fn accept_unless_late<K: Key, T: Data>(
    value: T,
    context: &mut KeyedContext<'_, K>,
    late_output: Option<&OutputTag<T>>,
) -> Result<Option<(T, Timestamp)>> {
    let Some(timestamp) = context.timestamp() else {
        return Err(Box::new(OperatorError::fatal(
            "a record has no event time, which an interval join requires; call assign_timestamps_and_watermarks before the join",
        )));
    };
    let watermark = context.current_watermark();
    if watermark == MIN_WATERMARK || timestamp >= watermark {
        return Ok(Some((value, timestamp)));
    }
    if let Some(tag) = late_output {
        context.output(tag, value);
    }
    Ok(None)
}

/// Calls `on_match` for each record of `buffer` whose event time is in `from..=to`.
fn for_each_in_range<T: Data>(
    buffer: &ValueState<Buffer<T>>,
    (from, to): (Timestamp, Timestamp),
    mut on_match: impl FnMut(&T, Timestamp) -> Result,
) -> Result {
    let Some(buffer) = buffer.get() else { return Ok(()) };
    for (timestamp, values) in buffer.range(from..=to) {
        values.iter().try_for_each(|value| on_match(value, *timestamp))?;
    }
    Ok(())
}

/// Evicts the records that can no longer match after `watermark`.
fn evict_expired<T: Data>(buffer: &ValueState<Buffer<T>>, watermark: Timestamp, retention_ms: i64) {
    let is_empty = buffer.get_mut().is_some_and(|mut buffer| {
        while let Some(first) = buffer.first_entry() {
            if first.key().saturating_add(retention_ms) > watermark {
                break;
            }
            first.remove();
        }
        buffer.is_empty()
    });
    if is_empty {
        buffer.clear();
    }
}

impl<F, L: Data, R: Data> Join<F, L, R> {
    /// Returns how long left and right records can still match after their own event time, in milliseconds.
    fn retention_ms(&self) -> (i64, i64) {
        (self.upper_ms.max(0), self.lower_ms.saturating_neg().max(0))
    }
}

impl<K, F, L, R> KeyedCoProcessFunction<K, L, R> for Join<F, L, R>
where
    K: Key + Sync,
    L: Data,
    R: Data,
    F: ProcessJoinFunction<L, R>,
{
    type Out = F::Out;
    type State = (ValueState<Buffer<L>>, ValueState<Buffer<R>>);

    fn open(&mut self, context: &mut OpenContext<'_, K>) -> Result<Self::State> {
        self.function.open(context.task_info())?;
        Ok((context.value_state("left")?, context.value_state("right")?))
    }

    fn process_element1(
        &mut self,
        left: L,
        (lefts, rights): &mut Self::State,
        context: &mut KeyedContext<'_, K>,
        out: &mut Collector<F::Out>,
    ) -> Result {
        let Some((left, event_time)) = accept_unless_late(left, context, self.late_output.0.as_ref())? else {
            return Ok(());
        };

        let range = (event_time.saturating_add(self.lower_ms), event_time.saturating_add(self.upper_ms));
        for_each_in_range(rights, range, |right, right_time| {
            let mut pair = JoinContext {
                left: event_time,
                right: right_time,
                sides: context.process.sides,
                config: context.process.config,
            };
            out.set_timestamp(pair.timestamp());
            self.function.process_element(&left, right, &mut pair, out)
        })?;

        lefts.get_or_insert_with(Buffer::new).entry(event_time).or_default().push(left);
        context.register_event_time_timer(event_time.saturating_add(self.retention_ms().0));
        Ok(())
    }

    fn process_element2(
        &mut self,
        right: R,
        (lefts, rights): &mut Self::State,
        context: &mut KeyedContext<'_, K>,
        out: &mut Collector<F::Out>,
    ) -> Result {
        let Some((right, event_time)) = accept_unless_late(right, context, self.late_output.1.as_ref())?
        else {
            return Ok(());
        };

        let range = (event_time.saturating_sub(self.upper_ms), event_time.saturating_sub(self.lower_ms));
        for_each_in_range(lefts, range, |left, left_time| {
            let mut pair = JoinContext {
                left: left_time,
                right: event_time,
                sides: context.process.sides,
                config: context.process.config,
            };
            out.set_timestamp(pair.timestamp());
            self.function.process_element(left, &right, &mut pair, out)
        })?;

        rights.get_or_insert_with(Buffer::new).entry(event_time).or_default().push(right);
        context.register_event_time_timer(event_time.saturating_add(self.retention_ms().1));
        Ok(())
    }

    fn on_timer(
        &mut self,
        time_ms: Timestamp,
        _: TimeDomain,
        (lefts, rights): &mut Self::State,
        _: &mut KeyedContext<'_, K>,
        _: &mut Collector<F::Out>,
    ) -> Result {
        let (left_ms, right_ms) = self.retention_ms();
        evict_expired(lefts, time_ms, left_ms);
        evict_expired(rights, time_ms, right_ms);
        Ok(())
    }
}
