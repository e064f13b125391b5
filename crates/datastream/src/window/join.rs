//! Window joins and co-groups: the records of two streams that share a key and a window.
//!
//! The streams are tagged, unioned and keyed, and then pass through one window operator.

use std::marker::PhantomData;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use streamkeeper_dataflow::base::time::Timestamp;

use super::fold::{Eviction, NoEvictor};
use super::{Evict, Evictor, Trigger, WindowAssigner, WindowContext, WindowFold, WindowedStream, Windows};
use crate::Data;
use crate::collector::Collector;
use crate::error::Result;
use crate::key::{Key, KeySelector};
use crate::keyed::Keyed;
use crate::pipeline::Pipeline;
use crate::side_output::OutputTag;
use crate::stream::DataStream;

/// A record of either input of a window join, as its assigner, trigger and evictor see it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Tagged<A, B> {
    /// A record of the stream on which `join` or `co_group` was called.
    First(A),
    /// A record of the other stream.
    Second(B),
}

/// The key selector for the tagged union of both streams.
#[derive(Clone)]
pub struct UnionKey<F, G> {
    first: F,
    second: G,
}

impl<A, B, K, F, G> KeySelector<Tagged<A, B>> for UnionKey<F, G>
where
    K: Key,
    F: Fn(&A) -> K + Clone + Send + Sync + 'static,
    G: Fn(&B) -> K + Clone + Send + Sync + 'static,
{
    type Key = K;
    type Borrowed = K;

    #[inline]
    fn with<R>(&self, value: &Tagged<A, B>, with: impl FnOnce(&K) -> R) -> R {
        match value {
            Tagged::First(value) => with(&(self.first)(value)),
            Tagged::Second(value) => with(&(self.second)(value)),
        }
    }
}

/// Marks a builder for a window join.
#[derive(Debug, Clone, Copy)]
pub struct Join;

/// Marks a builder for a window co-group.
#[derive(Debug, Clone, Copy)]
pub struct CoGroup;

/// A window join or co-group that still needs its keys. `H` marks which of the two it is.
#[must_use = "this adds no operator to the job until a function is applied, and the result ends in a sink"]
pub struct TwoStreams<A: Data, B: Data, H> {
    first: DataStream<A>,
    second: DataStream<B>,
    kind: PhantomData<H>,
}

/// A window join that still needs its keys. Created by [`DataStream::join`].
pub type JoinedStreams<A, B> = TwoStreams<A, B, Join>;

/// A window co-group that still needs its keys. Created by [`DataStream::co_group`].
pub type CoGroupedStreams<A, B> = TwoStreams<A, B, CoGroup>;

/// A window join or co-group that has the key of its first stream.
#[must_use = "this adds no operator to the job until a function is applied, and the result ends in a sink"]
pub struct Where<A: Data, B: Data, F, H> {
    streams: TwoStreams<A, B, H>,
    key: F,
}

/// A window join or co-group that has both keys, and still needs its window assigner.
#[must_use = "this adds no operator to the job until a function is applied, and the result ends in a sink"]
pub struct EqualTo<A: Data, B: Data, F, G, H> {
    streams: TwoStreams<A, B, H>,
    keys: UnionKey<F, G>,
}

impl<T: Data, P: Pipeline<Out = T>> DataStream<T, P> {
    /// Starts a window join, which pairs the records of two streams that share a key and a window.
    ///
    /// ```
    /// # use streamkeeper_datastream::{StreamExecutionEnvironment, window::{CountTrigger, GlobalWindows}};
    /// let env = StreamExecutionEnvironment::new();
    /// let prices = env.from_collection([("apple", 3), ("pear", 2)].map(|(name, n)| (name.to_owned(), n)));
    /// let colours = env.from_collection([("apple", "red")].map(|(name, colour)| (name.to_owned(), colour.to_owned())));
    /// let joined = prices
    ///     .join(colours)
    ///     .where_(|(name, _)| name.clone())
    ///     .equal_to(|(name, _)| name.clone())
    ///     .window(GlobalWindows)
    ///     .trigger(CountTrigger::of(2))
    ///     .apply(|(name, price), (_, colour)| (name.clone(), *price, colour.clone()))
    ///     .collect();
    /// env.execute("join")?;
    /// assert_eq!(joined.take(), [("apple".to_owned(), 3, "red".to_owned())]);
    /// # Ok::<(), streamkeeper_datastream::Error>(())
    /// ```
    pub fn join<B: Data, Q: Pipeline<Out = B>>(self, other: DataStream<B, Q>) -> JoinedStreams<T, B> {
        TwoStreams { first: self.shared(), second: other.shared(), kind: PhantomData }
    }

    /// Starts a window co-group, which groups the records of two streams by key and window, even if one side
    /// is empty.
    ///
    /// ```
    /// # use streamkeeper_datastream::{StreamExecutionEnvironment, window::{CountTrigger, GlobalWindows}};
    /// let env = StreamExecutionEnvironment::new();
    /// let orders = env.from_collection([(1, 10), (1, 20)]);
    /// let payments = env.from_collection([(1, 30)]);
    /// let balances = orders
    ///     .co_group(payments)
    ///     .where_(|(customer, _)| *customer)
    ///     .equal_to(|(customer, _)| *customer)
    ///     .window(GlobalWindows)
    ///     .trigger(CountTrigger::of(3))
    ///     .apply(|orders, payments, out| {
    ///         let sum = |amounts: &[(i64, i64)]| amounts.iter().map(|(_, amount)| amount).sum::<i64>();
    ///         out.collect(sum(payments) - sum(orders));
    ///     })
    ///     .collect();
    /// env.execute("co-group")?;
    /// assert_eq!(balances.take(), [0]);
    /// # Ok::<(), streamkeeper_datastream::Error>(())
    /// ```
    pub fn co_group<B: Data, Q: Pipeline<Out = B>>(self, other: DataStream<B, Q>) -> CoGroupedStreams<T, B> {
        TwoStreams { first: self.shared(), second: other.shared(), kind: PhantomData }
    }
}

impl<A: Data, B: Data, H> TwoStreams<A, B, H> {
    /// Sets the key selector of the first stream.
    pub fn where_<K: Key, F>(self, key: F) -> Where<A, B, F, H>
    where
        F: Fn(&A) -> K + Clone + Send + Sync + 'static,
    {
        Where { streams: self, key }
    }
}

impl<A: Data, B: Data, F, H> Where<A, B, F, H> {
    /// Sets the key selector of the second stream.
    pub fn equal_to<K: Key, G>(self, key: G) -> EqualTo<A, B, F, G, H>
    where
        F: Fn(&A) -> K,
        G: Fn(&B) -> K + Clone + Send + Sync + 'static,
    {
        EqualTo { streams: self.streams, keys: UnionKey { first: self.key, second: key } }
    }
}

impl<A: Data, B: Data, K, F, G, H> EqualTo<A, B, F, G, H>
where
    K: Key + Sync,
    F: Fn(&A) -> K + Clone + Send + Sync + 'static,
    G: Fn(&B) -> K + Clone + Send + Sync + 'static,
{
    /// Sets the window assigner for both streams.
    pub fn window<W>(
        self,
        assigner: W,
    ) -> WithWindow<A, B, UnionKey<F, G>, W, W::DefaultTrigger, NoEvictor, H>
    where
        W: WindowAssigner<Tagged<A, B>>,
    {
        let TwoStreams { first, second, .. } = self.streams;
        let both = first.map(Tagged::First).union(second.map(Tagged::Second));
        let windowed = both.key_by_selector(self.keys).window(assigner);
        WithWindow { windowed, kind: PhantomData }
    }
}

/// A window join or co-group that still needs its function. It has the same settings as [`WindowedStream`].
#[must_use = "this adds no operator to the job until a function is applied, and the result ends in a sink"]
pub struct WithWindow<A: Data, B: Data, S: KeySelector<Tagged<A, B>>, W, G, E, H> {
    windowed: WindowedStream<Tagged<A, B>, S, W, G, E>,
    kind: PhantomData<H>,
}

impl<A, B, S, W, G, E, H> WithWindow<A, B, S, W, G, E, H>
where
    A: Data,
    B: Data,
    S: KeySelector<Tagged<A, B>>,
    S::Key: Sync,
    W: WindowAssigner<Tagged<A, B>>,
{
    /// Replaces the assigner's default trigger, like [`WindowedStream::trigger`].
    pub fn trigger<X>(self, trigger: X) -> WithWindow<A, B, S, W, X, E, H>
    where
        X: Trigger<Tagged<A, B>, W::Window>,
    {
        WithWindow { windowed: self.windowed.trigger(trigger), kind: PhantomData }
    }

    /// Sets an evictor, like [`WindowedStream::evictor`].
    pub fn evictor<X>(self, evictor: X) -> WithWindow<A, B, S, W, G, Evict<X>, H>
    where
        X: Evictor<Tagged<A, B>, W::Window>,
    {
        WithWindow { windowed: self.windowed.evictor(evictor), kind: PhantomData }
    }

    /// Sets how long a window accepts late records, like [`WindowedStream::allowed_lateness`].
    pub fn allowed_lateness(self, lateness: Duration) -> Self {
        Self { windowed: self.windowed.allowed_lateness(lateness), ..self }
    }

    /// Sends late records to a side output, like [`WindowedStream::side_output_late_data`].
    pub fn side_output_late_data(self, tag: &OutputTag<Tagged<A, B>>) -> Self {
        Self { windowed: self.windowed.side_output_late_data(tag), ..self }
    }
}

/// The output stream of a window join or co-group with the function `F`.
type JoinOutput<A, B, S, W, G, E, F, O> = DataStream<
    O,
    Keyed<
        Tagged<A, B>,
        Windows<
            Tagged<A, B>,
            S,
            W,
            G,
            <E as Eviction<Tagged<A, B>, <W as WindowAssigner<Tagged<A, B>>>::Window>>::Fold<
                <S as KeySelector<Tagged<A, B>>>::Key,
                Both<F, O>,
            >,
        >,
    >,
>;

impl<A, B, S, W, G, E> WithWindow<A, B, S, W, G, E, Join>
where
    A: Data,
    B: Data,
    S: KeySelector<Tagged<A, B>>,
    S::Key: Sync,
    W: WindowAssigner<Tagged<A, B>>,
    G: Trigger<Tagged<A, B>, W::Window>,
    E: Eviction<Tagged<A, B>, W::Window>,
{
    /// Maps each pair of records that share a key and a window to one record. This is an inner join:
    /// unmatched records emit nothing.
    pub fn apply<O, F>(self, function: F) -> JoinOutput<A, B, S, W, G, E, Pairs<F>, O>
    where
        O: Data,
        F: FnMut(&A, &B) -> O + Clone + Send + Sync + 'static,
    {
        self.windowed.fold("Window Join", Both { function: Pairs(function), out: PhantomData })
    }

    /// Maps each pair of records that share a key and a window to zero or more records, like Flink's
    /// `FlatJoinFunction`.
    pub fn apply_with<O, F>(self, function: F) -> JoinOutput<A, B, S, W, G, E, PairsWith<F>, O>
    where
        O: Data,
        F: FnMut(&A, &B, &mut Collector<O>) + Clone + Send + Sync + 'static,
    {
        self.windowed.fold("Window Join", Both { function: PairsWith(function), out: PhantomData })
    }
}

impl<A, B, S, W, G, E> WithWindow<A, B, S, W, G, E, CoGroup>
where
    A: Data,
    B: Data,
    S: KeySelector<Tagged<A, B>>,
    S::Key: Sync,
    W: WindowAssigner<Tagged<A, B>>,
    G: Trigger<Tagged<A, B>, W::Window>,
    E: Eviction<Tagged<A, B>, W::Window>,
{
    /// Calls a closure for each key and window, with the records of the first stream and those of the second.
    pub fn apply<O, F>(self, function: F) -> JoinOutput<A, B, S, W, G, E, Groups<F>, O>
    where
        O: Data,
        F: FnMut(&[A], &[B], &mut Collector<O>) + Clone + Send + Sync + 'static,
    {
        self.windowed.fold("Window CoGroup", Both { function: Groups(function), out: PhantomData })
    }
}

/// Computes the results of a window join or co-group from the records of both streams.
pub trait BothFn<A, B, O>: Clone + Send + Sync + 'static {
    /// Called once for each key and window.
    fn call(&mut self, first: &[A], second: &[B], out: &mut Collector<O>);
}

/// Adapts a closure that maps each joined pair to one record.
#[derive(Debug, Clone, Copy)]
pub struct Pairs<F>(F);

impl<A, B, O, F: FnMut(&A, &B) -> O + Clone + Send + Sync + 'static> BothFn<A, B, O> for Pairs<F> {
    fn call(&mut self, first: &[A], second: &[B], out: &mut Collector<O>) {
        for a in first {
            second.iter().for_each(|b| out.collect((self.0)(a, b)));
        }
    }
}

/// Adapts a closure that emits any number of records for each joined pair.
#[derive(Debug, Clone, Copy)]
pub struct PairsWith<F>(F);

impl<A, B, O, F> BothFn<A, B, O> for PairsWith<F>
where
    F: FnMut(&A, &B, &mut Collector<O>) + Clone + Send + Sync + 'static,
{
    fn call(&mut self, first: &[A], second: &[B], out: &mut Collector<O>) {
        for a in first {
            second.iter().for_each(|b| (self.0)(a, b, out));
        }
    }
}

/// Adapts a co-group closure.
#[derive(Debug, Clone, Copy)]
pub struct Groups<F>(F);

impl<A, B, O, F> BothFn<A, B, O> for Groups<F>
where
    F: FnMut(&[A], &[B], &mut Collector<O>) + Clone + Send + Sync + 'static,
{
    fn call(&mut self, first: &[A], second: &[B], out: &mut Collector<O>) {
        (self.0)(first, second, out);
    }
}

/// The window fold of a join or co-group. It buffers the records of each stream in arrival order.
pub struct Both<F, O> {
    function: F,
    out: PhantomData<fn() -> O>,
}

impl<F: Clone, O> Clone for Both<F, O> {
    fn clone(&self) -> Self {
        Self { function: self.function.clone(), out: PhantomData }
    }
}

impl<K, W, A, B, O, F> WindowFold<K, W, Tagged<A, B>> for Both<F, O>
where
    A: Data,
    B: Data,
    O: Data,
    F: BothFn<A, B, O>,
{
    type Contents = (Vec<A>, Vec<B>);
    type Out = O;

    #[inline]
    fn add(&mut self, contents: &mut Option<Self::Contents>, value: Tagged<A, B>, _: Timestamp) {
        let (first, second) = contents.get_or_insert_default();
        match value {
            Tagged::First(value) => first.push(value),
            Tagged::Second(value) => second.push(value),
        }
    }

    fn merge(&mut self, mut a: Self::Contents, b: Self::Contents) -> Self::Contents {
        a.0.extend(b.0);
        a.1.extend(b.1);
        a
    }

    fn fire(
        &mut self,
        _: &K,
        _: &mut WindowContext<'_, W>,
        contents: &mut Option<Self::Contents>,
        keep: bool,
        out: &mut Collector<O>,
    ) -> Result {
        let (first, second) = contents.as_ref().map_or((&[][..], &[][..]), |(a, b)| (a, b));
        self.function.call(first, second, out);
        if !keep {
            *contents = None;
        }
        Ok(())
    }
}
