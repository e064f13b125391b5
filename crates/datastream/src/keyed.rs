//! Keyed streams, and their rolling aggregations.

use std::marker::PhantomData;
use std::rc::Rc;

use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::snapshot::state::SnapshotFn;

use crate::Data;
use crate::aggregate::AggregateFunction;
use crate::chain::{Logic, Push, Stage};
use crate::env::Topology;
use crate::key::{Key, KeySelector};
use crate::pipeline::Then;
use crate::process::{KeyedProcess, KeyedProcessFunction};
use crate::state::{LOOKUP_BATCH_KEYS, Values};
use crate::stream::DataStream;
use crate::task_input::FromPorts;

/// A stream that is partitioned by key. Its operators can use keyed state and timers. Created by
/// [`DataStream::key_by`].
#[must_use = "this adds no operator to the job until a function is applied, and the result ends in a sink"]
pub struct KeyedStream<T: Data, S: KeySelector<T>> {
    pub(crate) topology: Rc<Topology>,
    pub(crate) from: FromPorts<T>,
    pub(crate) selector: S,
}

impl<T: Data, S: KeySelector<T>> Clone for KeyedStream<T, S> {
    fn clone(&self) -> Self {
        Self { topology: self.topology.clone(), from: self.from.clone(), selector: self.selector.clone() }
    }
}

/// The pipeline of a task that starts with a keyed operator.
pub type Keyed<T, G> = Then<FromPorts<T>, G>;

impl<T: Data, S: KeySelector<T>> KeyedStream<T, S>
where
    S::Key: Sync,
{
    /// Appends the first operator of the task that receives the keyed records.
    pub(crate) fn then<G: Stage<T>>(self, kind: &'static str, stage: G) -> DataStream<G::Out, Keyed<T, G>> {
        DataStream::new(self.topology, self.from).then(kind, stage)
    }

    /// A rolling reduce: combines each record with the previous result for its key, and emits the new result.
    ///
    /// ```
    /// # use streamkeeper_datastream::StreamExecutionEnvironment;
    /// let env = StreamExecutionEnvironment::new();
    /// let sums = env.from_collection([("a", 1), ("b", 5), ("a", 2)].map(|(k, v)| (k.to_owned(), v)))
    ///     .key_by_ref(|(key, _)| key.as_str())
    ///     .reduce(|(key, a), (_, b)| (key, a + b))
    ///     .collect();
    /// env.execute("sums")?;
    /// assert_eq!(sums.take(), [("a".to_owned(), 1), ("b".to_owned(), 5), ("a".to_owned(), 3)]);
    /// # Ok::<(), streamkeeper_datastream::Error>(())
    /// ```
    pub fn reduce<F>(self, function: F) -> DataStream<T, Keyed<T, Rolling<Reduce<F>, S>>>
    where
        F: FnMut(T, T) -> T + Clone + Send + Sync + 'static,
    {
        let selector = self.selector.clone();
        self.then("Keyed Reduce", Rolling { fold: Reduce(function), selector })
    }

    /// A rolling aggregation: adds each record to its key's accumulator, and emits the key and the new
    /// result.
    #[expect(clippy::type_complexity, reason = "it is not written down by hand")]
    pub fn aggregate<A>(self, function: A) -> DataStream<(S::Key, A::Out), Keyed<T, Rolling<Aggregate<A>, S>>>
    where
        A: AggregateFunction<In = T>,
    {
        let selector = self.selector.clone();
        self.then("Keyed Aggregation", Rolling { fold: Aggregate(function), selector })
    }

    /// Applies a [`KeyedProcessFunction`], which can use keyed state and timers.
    pub fn process<F>(self, function: F) -> DataStream<F::Out, Keyed<T, KeyedProcess<F, S>>>
    where
        F: KeyedProcessFunction<S::Key, T>,
    {
        let selector = self.selector.clone();
        self.then("KeyedProcess", KeyedProcess { function, selector })
    }
}

/// The per-record update of a rolling aggregation.
pub trait Fold<K, T>: Clone + Send + Sync + 'static {
    /// The value stored for each key.
    type Value: Data;
    /// The type emitted after each record.
    type Out: Data;

    /// Returns the initial value of a key.
    fn empty(&self) -> Self::Value;

    /// Adds `record` to the value, and returns the output.
    fn fold(&mut self, key: &K, value: &mut Self::Value, record: T) -> Self::Out;
}

/// The fold of a reduce function.
#[derive(Clone)]
pub struct Reduce<F>(F);

impl<K, T: Data, F> Fold<K, T> for Reduce<F>
where
    F: FnMut(T, T) -> T + Clone + Send + Sync + 'static,
{
    /// The result so far. It is an `Option`, so that it can be moved out while it is reduced.
    type Value = Option<T>;
    type Out = T;

    fn empty(&self) -> Option<T> {
        None
    }

    #[inline]
    fn fold(&mut self, _: &K, value: &mut Option<T>, record: T) -> T {
        let reduced = match value.take() {
            Some(so_far) => (self.0)(so_far, record),
            None => record,
        };
        value.insert(reduced).clone()
    }
}

/// The fold of an [`AggregateFunction`].
#[derive(Clone)]
pub struct Aggregate<A>(A);

impl<K: Key, T: Data, A: AggregateFunction<In = T>> Fold<K, T> for Aggregate<A> {
    type Value = A::Accumulator;
    type Out = (K, A::Out);

    fn empty(&self) -> A::Accumulator {
        self.0.create_accumulator()
    }

    #[inline]
    fn fold(&mut self, key: &K, accumulator: &mut A::Accumulator, record: T) -> (K, A::Out) {
        self.0.add(record, accumulator);
        (key.clone(), self.0.result(accumulator))
    }
}

/// The stage of a rolling fold.
#[derive(Clone)]
pub struct Rolling<G, S> {
    fold: G,
    selector: S,
}

/// The operator instance of a rolling fold.
pub struct RollingLogic<T, G: Fold<S::Key, T>, S: KeySelector<T>> {
    fold: G,
    selector: S,
    values: Option<Values<S::Key, G::Value>>,
    records: PhantomData<fn(T)>,
}

impl<T: Data, S: KeySelector<T>, G: Fold<S::Key, T>> Stage<T> for Rolling<G, S>
where
    S::Key: Sync,
{
    type Out = G::Out;
    type Logic = RollingLogic<T, G, S>;

    fn logic(&self) -> Self::Logic {
        RollingLogic {
            fold: self.fold.clone(),
            selector: self.selector.clone(),
            values: None,
            records: PhantomData,
        }
    }
}

impl<T: Data, S: KeySelector<T>, G: Fold<S::Key, T>> Logic<T> for RollingLogic<T, G, S>
where
    S::Key: Sync,
{
    type Out = G::Out;

    fn open(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        self.values = Some(Values::open(None, context)?);
        Ok(())
    }

    fn reassign(&mut self, before: Self, context: &OperatorContext) -> OperatorResult<()> {
        self.values = Some(Values::open(before.values, context)?);
        Ok(())
    }

    fn element<N: Push<G::Out>>(
        &mut self,
        value: T,
        timestamp: Timestamp,
        next: &mut N,
    ) -> OperatorResult<()> {
        self.elements(std::iter::once(value), vec![timestamp], next)
    }

    fn elements<N: Push<G::Out>>(
        &mut self,
        values: impl Iterator<Item = T>,
        timestamps: Vec<Timestamp>,
        next: &mut N,
    ) -> OperatorResult<()> {
        let Self { fold, selector, values: Some(state), .. } = self else { return Ok(()) };
        let records: Vec<T> = values.collect();
        state.prepare(&records, selector)?;

        let mut records = records.into_iter();
        for timestamps in timestamps.chunks(LOOKUP_BATCH_KEYS) {
            state.read_ahead(&records.as_slice()[..timestamps.len().min(records.len())], selector);
            for (timestamp, record) in timestamps.iter().zip(&mut records) {
                let (key, value) = selector.with(&record, |key| state.entry(key, || fold.empty()));
                next.push(fold.fold(key, value, record), *timestamp)?;
            }
        }
        Ok(())
    }

    fn next_processing_time(&self) -> Option<Timestamp> {
        self.values.as_ref()?.next_maintenance()
    }

    fn processing_time<N: Push<G::Out>>(&mut self, now_ms: Timestamp, _: &mut N) -> OperatorResult<()> {
        self.values.as_mut().map_or(Ok(()), |values| values.continue_maintenance(now_ms))
    }

    fn snapshot(&mut self, _: CheckpointId) -> OperatorResult<Option<SnapshotFn>> {
        self.values.as_mut().map(Values::snapshot).transpose()
    }
}
