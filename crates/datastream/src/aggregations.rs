//! Flink's `sum`, `min`, `max`, `minBy` and `maxBy`, implemented as reduce functions.

use std::ops::AddAssign;

use crate::Data;
use crate::chain::Stage;
use crate::key::KeySelector;
use crate::keyed::{Keyed, KeyedStream};
use crate::stream::DataStream;
use crate::window::{Eviction, Trigger, WindowAssigner, WindowedStream};

/// Returns a reduce function that adds `b`'s field to `a`'s, and retains `a`'s other fields.
fn sum_field<T: 'static, N: AddAssign + Clone + 'static>(
    field: impl Fn(&mut T) -> &mut N + Clone + Send + Sync + 'static,
) -> impl FnMut(T, T) -> T + Clone + Send + Sync + 'static {
    move |mut a, mut b| {
        let addend = field(&mut b).clone();
        *field(&mut a) += addend;
        a
    }
}

/// Returns a reduce function that stores in `a` the field value that `is_better` prefers.
fn select_field<T: 'static, N: Clone + 'static>(
    field: impl Fn(&mut T) -> &mut N + Clone + Send + Sync + 'static,
    is_better: fn(&N, &N) -> bool,
) -> impl FnMut(T, T) -> T + Clone + Send + Sync + 'static {
    move |mut a, mut b| {
        let other = field(&mut b).clone();
        let current = field(&mut a);
        if is_better(&other, current) {
            *current = other;
        }
        a
    }
}

/// Returns a reduce function that selects the record that `is_better` prefers, or the first on a tie.
fn select_record<T: 'static, N: 'static>(
    value: impl Fn(&T) -> N + Clone + Send + Sync + 'static,
    is_better: fn(&N, &N) -> bool,
) -> impl FnMut(T, T) -> T + Clone + Send + Sync + 'static {
    move |a, b| if is_better(&value(&b), &value(&a)) { b } else { a }
}

/// Generates the aggregations for keyed and for windowed streams, which both have a `reduce`.
macro_rules! aggregations {
    () => {
        /// Sums a field. All other fields keep the values of the first record.
        ///
        /// ```
        /// # use streamkeeper_datastream::StreamExecutionEnvironment;
        /// let env = StreamExecutionEnvironment::new();
        /// let sums = env.from_collection([("a", 1), ("b", 5), ("a", 2)].map(|(k, v)| (k.to_owned(), v)))
        ///     .key_by_ref(|(key, _)| key.as_str())
        ///     .sum(|(_, n)| n)
        ///     .collect();
        /// env.execute("sums")?;
        /// assert_eq!(sums.take(), [("a".to_owned(), 1), ("b".to_owned(), 5), ("a".to_owned(), 3)]);
        /// # Ok::<(), streamkeeper_datastream::Error>(())
        /// ```
        pub fn sum<N, F>(self, field: F) -> DataStream<T, Keyed<T, impl Stage<T, Out = T>>>
        where
            N: AddAssign + Clone + 'static,
            F: Fn(&mut T) -> &mut N + Clone + Send + Sync + 'static,
        {
            self.reduce(sum_field(field))
        }

        /// Computes the minimum of a field. All other fields keep the values of the first record;
        /// [`Self::min_by`] returns the whole record instead.
        pub fn min<N, F>(self, field: F) -> DataStream<T, Keyed<T, impl Stage<T, Out = T>>>
        where
            N: PartialOrd + Clone + 'static,
            F: Fn(&mut T) -> &mut N + Clone + Send + Sync + 'static,
        {
            self.reduce(select_field(field, |other, current| other < current))
        }

        /// Computes the maximum of a field. All other fields keep the values of the first record;
        /// [`Self::max_by`] returns the whole record instead.
        pub fn max<N, F>(self, field: F) -> DataStream<T, Keyed<T, impl Stage<T, Out = T>>>
        where
            N: PartialOrd + Clone + 'static,
            F: Fn(&mut T) -> &mut N + Clone + Send + Sync + 'static,
        {
            self.reduce(select_field(field, |other, current| other > current))
        }

        /// Selects the record with the minimum value. On a tie, the first record wins.
        pub fn min_by<N, F>(self, value: F) -> DataStream<T, Keyed<T, impl Stage<T, Out = T>>>
        where
            N: PartialOrd + 'static,
            F: Fn(&T) -> N + Clone + Send + Sync + 'static,
        {
            self.reduce(select_record(value, |other, current| other < current))
        }

        /// Selects the record with the maximum value. On a tie, the first record wins.
        pub fn max_by<N, F>(self, value: F) -> DataStream<T, Keyed<T, impl Stage<T, Out = T>>>
        where
            N: PartialOrd + 'static,
            F: Fn(&T) -> N + Clone + Send + Sync + 'static,
        {
            self.reduce(select_record(value, |other, current| other > current))
        }
    };
}

impl<T: Data, S: KeySelector<T>> KeyedStream<T, S>
where
    S::Key: Sync,
{
    aggregations!();
}

impl<T, S, A, G, E> WindowedStream<T, S, A, G, E>
where
    T: Data,
    S: KeySelector<T>,
    S::Key: Sync,
    A: WindowAssigner<T>,
    G: Trigger<T, A::Window>,
    E: Eviction<T, A::Window>,
{
    aggregations!();
}
