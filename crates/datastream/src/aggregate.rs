//! Aggregation with an accumulator: Flink's `AggregateFunction`.

use crate::Data;

/// An incremental aggregation: adds records to an accumulator, and computes a result from the accumulator.
///
/// ```
/// use streamkeeper_datastream::AggregateFunction;
///
/// #[derive(Clone)]
/// struct Average;
///
/// impl AggregateFunction for Average {
///     type In = f64;
///     type Accumulator = (f64, u64);
///     type Out = f64;
///
///     fn create_accumulator(&self) -> (f64, u64) {
///         (0.0, 0)
///     }
///     fn add(&self, value: f64, (sum, count): &mut (f64, u64)) {
///         *sum += value;
///         *count += 1;
///     }
///     fn result(&self, (sum, count): &(f64, u64)) -> f64 {
///         sum / *count as f64
///     }
///     fn merge(&self, a: (f64, u64), b: (f64, u64)) -> (f64, u64) {
///         (a.0 + b.0, a.1 + b.1)
///     }
/// }
/// ```
pub trait AggregateFunction: Clone + Send + Sync + 'static {
    /// The type of the input records.
    type In;
    /// The intermediate aggregate, which is stored in state.
    type Accumulator: Data;
    /// The type of the result.
    type Out: Data;

    /// Creates an empty accumulator.
    fn create_accumulator(&self) -> Self::Accumulator;

    /// Adds a record to the accumulator.
    fn add(&self, value: Self::In, accumulator: &mut Self::Accumulator);

    /// Computes the result from the accumulator.
    fn result(&self, accumulator: &Self::Accumulator) -> Self::Out;

    /// Merges two accumulators. Called when windows merge, as session windows do.
    fn merge(&self, a: Self::Accumulator, b: Self::Accumulator) -> Self::Accumulator;
}
