//! Window contents (a reduced record, an accumulator, or all records), and how results are computed from
//! them.
//!
//! Invariant: the contents are `None` before the first record, and after a purge.

use streamkeeper_dataflow::base::time::Timestamp;

use super::{
    Evictor, PassThrough, ProcessWindowFunction, TimestampedValue, Window, WindowContext, WindowStates,
};
use crate::Data;
use crate::aggregate::AggregateFunction;
use crate::collector::Collector;
use crate::error::Result;
use crate::process::TaskInfo;

/// Accumulates the records of a window.
pub trait Gather<T>: Clone + Send + Sync + 'static {
    /// The stored contents of a window.
    type Contents: Data;
    /// The input type of the window function.
    type View: Data;

    /// Adds a record.
    fn add(&mut self, contents: &mut Option<Self::Contents>, value: T, timestamp: Timestamp);

    /// Returns the contents of a window whose records were all evicted: an empty accumulator, or `None` if
    /// there is no such value.
    fn empty(&self) -> Option<Self::Contents> {
        None
    }

    /// Merges the contents of two windows. `a` belongs to the earlier window.
    fn merge(&mut self, a: Self::Contents, b: Self::Contents) -> Self::Contents;

    /// Calls `with` with the window function's input, unless a reduced or aggregated window is empty. Clears
    /// the contents unless `keep` is set.
    ///
    /// # Errors
    /// Returns the error of `with`.
    fn view(
        &mut self,
        contents: &mut Option<Self::Contents>,
        keep: bool,
        with: impl FnOnce(&[Self::View]) -> Result,
    ) -> Result;

    /// Returns the window's single reduced or aggregated value, and clears the contents unless `keep` is set.
    /// Returns `None` for an empty window, or if the window buffers all its records.
    fn take(&mut self, contents: &mut Option<Self::Contents>, keep: bool) -> Option<Self::View>;
}

/// Clones the contents if `keep` is set, or else moves them out.
#[inline]
fn clone_or_take<C: Clone>(contents: &mut Option<C>, keep: bool) -> Option<C> {
    if keep { contents.clone() } else { contents.take() }
}

/// Accumulates a window with a reduce function.
#[derive(Clone)]
pub struct Reduced<F>(pub(crate) F);

impl<T: Data, F: FnMut(T, T) -> T + Clone + Send + Sync + 'static> Gather<T> for Reduced<F> {
    type Contents = T;
    type View = T;

    #[inline]
    fn add(&mut self, contents: &mut Option<T>, value: T, _: Timestamp) {
        *contents = Some(match contents.take() {
            Some(so_far) => (self.0)(so_far, value),
            None => value,
        });
    }

    fn merge(&mut self, a: T, b: T) -> T {
        (self.0)(a, b)
    }

    fn view(&mut self, contents: &mut Option<T>, keep: bool, with: impl FnOnce(&[T]) -> Result) -> Result {
        contents.as_ref().map_or(Ok(()), |value| with(std::slice::from_ref(value)))?;
        if !keep {
            *contents = None;
        }
        Ok(())
    }

    #[inline]
    fn take(&mut self, contents: &mut Option<T>, keep: bool) -> Option<T> {
        clone_or_take(contents, keep)
    }
}

/// Accumulates a window with an aggregate function.
#[derive(Clone)]
pub struct Aggregated<A>(pub(crate) A);

impl<A: AggregateFunction> Gather<A::In> for Aggregated<A> {
    type Contents = A::Accumulator;
    type View = A::Out;

    #[inline]
    fn add(&mut self, contents: &mut Option<A::Accumulator>, value: A::In, _: Timestamp) {
        self.0.add(value, contents.get_or_insert_with(|| self.0.create_accumulator()));
    }

    fn empty(&self) -> Option<A::Accumulator> {
        Some(self.0.create_accumulator())
    }

    fn merge(&mut self, a: A::Accumulator, b: A::Accumulator) -> A::Accumulator {
        self.0.merge(a, b)
    }

    fn view(
        &mut self,
        contents: &mut Option<A::Accumulator>,
        keep: bool,
        with: impl FnOnce(&[A::Out]) -> Result,
    ) -> Result {
        self.take(contents, keep).map_or(Ok(()), |result| with(&[result]))
    }

    #[inline]
    fn take(&mut self, contents: &mut Option<A::Accumulator>, keep: bool) -> Option<A::Out> {
        let result = contents.as_ref().map(|accumulator| self.0.result(accumulator));
        if !keep {
            *contents = None;
        }
        result
    }
}

/// Buffers all records of a window, in arrival order.
#[derive(Debug, Clone, Copy)]
pub struct Listed;

impl<T: Data> Gather<T> for Listed {
    type Contents = Vec<T>;
    type View = T;

    #[inline]
    fn add(&mut self, contents: &mut Option<Vec<T>>, value: T, _: Timestamp) {
        contents.get_or_insert_default().push(value);
    }

    fn merge(&mut self, mut a: Vec<T>, b: Vec<T>) -> Vec<T> {
        a.extend(b);
        a
    }

    fn view(
        &mut self,
        contents: &mut Option<Vec<T>>,
        keep: bool,
        with: impl FnOnce(&[T]) -> Result,
    ) -> Result {
        with(contents.as_deref().unwrap_or_default())?;
        if !keep {
            *contents = None;
        }
        Ok(())
    }

    fn take(&mut self, _: &mut Option<Vec<T>>, _: bool) -> Option<T> {
        None
    }
}

/// Accumulates the records of a window, and computes the results when it fires.
pub trait WindowFold<K, W, T>: Clone + Send + Sync + 'static {
    /// The stored contents of a window.
    type Contents: Data;
    /// The type of the output records.
    type Out: Data;

    /// Called once in each subtask.
    ///
    /// # Errors
    /// Returns the error of the window function.
    fn open(&mut self, info: &TaskInfo) -> Result {
        let _ = info;
        Ok(())
    }

    /// Declares the states of the window function.
    ///
    /// # Errors
    /// Returns the error of the window function.
    fn declare_state(&mut self, states: &mut WindowStates<'_, K, W>) -> Result {
        let _ = states;
        Ok(())
    }

    /// Adds a record.
    fn add(&mut self, contents: &mut Option<Self::Contents>, value: T, timestamp: Timestamp);

    /// Returns the contents of a window whose records were all evicted: an empty accumulator, or `None` if
    /// there is no such value.
    fn empty(&self) -> Option<Self::Contents> {
        None
    }

    /// Merges the contents of two windows. `a` belongs to the earlier window.
    fn merge(&mut self, a: Self::Contents, b: Self::Contents) -> Self::Contents;

    /// Emits the window's results. Clears the contents unless `keep` is set.
    ///
    /// # Errors
    /// Returns the error of the window function.
    fn fire(
        &mut self,
        key: &K,
        context: &mut WindowContext<'_, W>,
        contents: &mut Option<Self::Contents>,
        keep: bool,
        out: &mut Collector<Self::Out>,
    ) -> Result;
}

/// A window fold that accumulates with `G`, and emits with the function `F`.
#[derive(Debug, Clone, Copy)]
pub struct Folded<G, F> {
    pub(crate) gather: G,
    pub(crate) function: F,
}

impl<K, W, T, G: Gather<T>> WindowFold<K, W, T> for Folded<G, PassThrough> {
    type Contents = G::Contents;
    type Out = G::View;

    #[inline]
    fn add(&mut self, contents: &mut Option<G::Contents>, value: T, timestamp: Timestamp) {
        self.gather.add(contents, value, timestamp);
    }

    fn empty(&self) -> Option<G::Contents> {
        self.gather.empty()
    }

    fn merge(&mut self, a: G::Contents, b: G::Contents) -> G::Contents {
        self.gather.merge(a, b)
    }

    #[inline]
    fn fire(
        &mut self,
        _: &K,
        _: &mut WindowContext<'_, W>,
        contents: &mut Option<G::Contents>,
        keep: bool,
        out: &mut Collector<G::View>,
    ) -> Result {
        if let Some(value) = self.gather.take(contents, keep) {
            out.collect(value);
        }
        Ok(())
    }
}

/// Adapts a [`ProcessWindowFunction`] for use in a window fold.
#[derive(Debug, Clone, Copy)]
pub struct Processed<F>(pub(crate) F);

impl<K, W, T, G, F> WindowFold<K, W, T> for Folded<G, Processed<F>>
where
    G: Gather<T>,
    F: ProcessWindowFunction<K, W, G::View>,
{
    type Contents = G::Contents;
    type Out = F::Out;

    fn open(&mut self, info: &TaskInfo) -> Result {
        self.function.0.open(info)
    }

    fn declare_state(&mut self, states: &mut WindowStates<'_, K, W>) -> Result {
        self.function.0.declare_state(states)
    }

    #[inline]
    fn add(&mut self, contents: &mut Option<G::Contents>, value: T, timestamp: Timestamp) {
        self.gather.add(contents, value, timestamp);
    }

    fn empty(&self) -> Option<G::Contents> {
        self.gather.empty()
    }

    fn merge(&mut self, a: G::Contents, b: G::Contents) -> G::Contents {
        self.gather.merge(a, b)
    }

    fn fire(
        &mut self,
        key: &K,
        context: &mut WindowContext<'_, W>,
        contents: &mut Option<G::Contents>,
        keep: bool,
        out: &mut Collector<F::Out>,
    ) -> Result {
        let function = &mut self.function.0;
        self.gather.view(contents, keep, |elements| function.process(key, context, elements, out))
    }
}

/// A window fold with an evictor: it buffers all records, and applies `fold` when the window fires.
#[derive(Debug, Clone, Copy)]
pub struct Evicted<E, F> {
    pub(crate) evictor: E,
    pub(crate) fold: F,
}

impl<K, W, T, E, F> WindowFold<K, W, T> for Evicted<E, F>
where
    W: Window,
    T: Data,
    E: Evictor<T, W>,
    F: WindowFold<K, W, T>,
{
    type Contents = Vec<TimestampedValue<T>>;
    type Out = F::Out;

    fn open(&mut self, info: &TaskInfo) -> Result {
        self.fold.open(info)
    }

    fn declare_state(&mut self, states: &mut WindowStates<'_, K, W>) -> Result {
        self.fold.declare_state(states)
    }

    fn add(&mut self, contents: &mut Option<Self::Contents>, value: T, timestamp: Timestamp) {
        contents.get_or_insert_default().push(TimestampedValue { value, timestamp });
    }

    fn merge(&mut self, mut a: Self::Contents, b: Self::Contents) -> Self::Contents {
        a.extend(b);
        a
    }

    fn fire(
        &mut self,
        key: &K,
        context: &mut WindowContext<'_, W>,
        contents: &mut Option<Self::Contents>,
        keep: bool,
        out: &mut Collector<F::Out>,
    ) -> Result {
        let mut elements = contents.take().unwrap_or_default();
        self.evictor.evict_before(&mut elements, context.window);

        let mut folded = self.fold.empty();
        for element in &elements {
            self.fold.add(&mut folded, element.value.clone(), element.timestamp);
        }
        self.fold.fire(key, context, &mut folded, false, out)?;

        self.evictor.evict_after(&mut elements, context.window);
        *contents = if keep && !elements.is_empty() { Some(elements) } else { None };
        Ok(())
    }
}

/// A type-level option for an evictor: [`NoEvictor`] or [`Evict`].
pub trait Eviction<T, W>: Clone + Send + Sync + 'static {
    /// The window fold `F` with the evictor, if any, added.
    type Fold<K: 'static, F: WindowFold<K, W, T>>: WindowFold<K, W, T, Out = F::Out>;

    /// Wraps `fold` with the evictor, if there is one.
    fn fold<K: 'static, F: WindowFold<K, W, T>>(self, fold: F) -> Self::Fold<K, F>;
}

/// Marks a windowed stream without an evictor.
#[derive(Debug, Clone, Copy)]
pub struct NoEvictor;

impl<T, W> Eviction<T, W> for NoEvictor {
    type Fold<K: 'static, F: WindowFold<K, W, T>> = F;

    fn fold<K: 'static, F: WindowFold<K, W, T>>(self, fold: F) -> F {
        fold
    }
}

/// Marks a windowed stream with the evictor `E`.
#[derive(Debug, Clone, Copy)]
pub struct Evict<E>(pub(crate) E);

impl<T: Data, W: Window, E: Evictor<T, W>> Eviction<T, W> for Evict<E> {
    type Fold<K: 'static, F: WindowFold<K, W, T>> = Evicted<E, F>;

    fn fold<K: 'static, F: WindowFold<K, W, T>>(self, fold: F) -> Evicted<E, F> {
        Evicted { evictor: self.0, fold }
    }
}
