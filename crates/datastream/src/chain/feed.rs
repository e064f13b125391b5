//! Feeds the records of a batch into an operator chain.
//!
//! Invariant: records are pushed in order, and the first error stops the batch.

use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::data::batch::{Either, Records, Rows};

use super::Push;

/// A batch whose records can be pushed into an operator chain.
pub trait Feed: Rows {
    /// The type of the records.
    type Item: 'static;

    /// Pushes all records into `chain`, in order.
    ///
    /// # Errors
    /// Returns the error of an operator that fails.
    fn feed<P: Push<Self::Item>>(self, chain: &mut P) -> OperatorResult<()>;
}

impl<T: 'static> Feed for Records<T> {
    type Item = T;

    #[inline]
    fn feed<P: Push<T>>(self, chain: &mut P) -> OperatorResult<()> {
        chain.push_all(self.values.into_iter(), self.timestamps)
    }
}

impl<A: 'static, B: 'static> Feed for Either<Records<A>, Records<B>> {
    type Item = Either<A, B>;

    #[inline]
    fn feed<P: Push<Either<A, B>>>(self, chain: &mut P) -> OperatorResult<()> {
        match self {
            Self::First(batch) => {
                chain.push_all(batch.values.into_iter().map(Either::First), batch.timestamps)
            }
            Self::Second(batch) => {
                chain.push_all(batch.values.into_iter().map(Either::Second), batch.timestamps)
            }
        }
    }
}
