//! Finds the state slot of a record's key, for operators with one or two inputs.

use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::data::batch::Either;

use crate::key::{Key, KeyHash, KeySelector};
use crate::state::{KeySlot, Keys};

/// Looks up a record's key in a state backend.
pub trait CurrentKey<T>: Clone + Send + Sync + 'static {
    /// The owned key, as stored in state.
    type Key: Key;

    /// Returns the slot of the key of `value`, and inserts the key if it is missing.
    ///
    /// # Errors
    /// Fails if the subtask does not own the key group.
    fn find(&self, value: &T, keys: &mut Keys<Self::Key>) -> OperatorResult<KeySlot>;

    /// Returns the hash of the key of `value`.
    fn hash_of(&self, value: &T) -> u64;
}

impl<T, S: KeySelector<T>> CurrentKey<T> for S
where
    S::Key: Sync,
{
    type Key = S::Key;

    #[inline]
    fn find(&self, value: &T, keys: &mut Keys<S::Key>) -> OperatorResult<KeySlot> {
        self.with(value, |key| keys.find(key))
    }

    #[inline]
    fn hash_of(&self, value: &T) -> u64 {
        self.with(value, KeyHash::key_hash)
    }
}

/// The key selectors of two inputs with the same key type.
#[derive(Clone)]
pub struct BothKeys<S1, S2>(pub(crate) S1, pub(crate) S2);

impl<A, B, S1, S2> CurrentKey<Either<A, B>> for BothKeys<S1, S2>
where
    S1: CurrentKey<A>,
    S2: CurrentKey<B, Key = S1::Key>,
{
    type Key = S1::Key;

    #[inline]
    fn find(&self, value: &Either<A, B>, keys: &mut Keys<S1::Key>) -> OperatorResult<KeySlot> {
        match value {
            Either::First(value) => self.0.find(value, keys),
            Either::Second(value) => self.1.find(value, keys),
        }
    }

    #[inline]
    fn hash_of(&self, value: &Either<A, B>) -> u64 {
        match value {
            Either::First(value) => self.0.hash_of(value),
            Either::Second(value) => self.1.hash_of(value),
        }
    }
}
