//! Keys, key selectors and the stable key hash.
//!
//! Invariant: a key has the same hash as the same value in SQL (`dataflow::key_group` defines the canonical
//! bytes), so both APIs send it to the same subtask.

use std::borrow::Borrow;
use std::hash::Hash;
use std::sync::Arc;

use streamkeeper_dataflow::OperatorError;
use streamkeeper_dataflow::data::batch::Records;
use streamkeeper_dataflow::data::key_group::{self, fold, hash_bytes, hash_i64, hash_i128};

use crate::Data;

/// A type with a hash that is stable across processes and releases. The hash decides the key group. Structs
/// and enums can use `#[derive(KeyHash)]`.
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot be a key",
    label = "not a key",
    note = "keys are integers, `bool`, `char`, `String`, `Vec<u8>`, `Option`s and tuples of those, and types with `#[derive(KeyHash)]`",
    note = "to borrow the key from the record, such as a `&str`, use `key_by_ref`"
)]
pub trait KeyHash: Eq + Ord + Hash {
    /// Returns the stable hash, as defined in `dataflow::key_group`.
    fn key_hash(&self) -> u64;
}

/// A type that can be the key of a stream: it has a stable hash, and can be stored in state.
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot be a key",
    label = "not a key",
    note = "keys are integers, `bool`, `char`, `String`, `Vec<u8>`, `Option`s and tuples of those, and types with `#[derive(KeyHash)]`",
    note = "to borrow the key from the record, such as a `&str`, use `key_by_ref`"
)]
pub trait Key: KeyHash + Data {}

impl<K: KeyHash + Data> Key for K {}

macro_rules! integers {
    ($($t:ty),*) => {$(
        impl KeyHash for $t {
            #[inline]
            fn key_hash(&self) -> u64 {
                hash_i64(i64::from(*self))
            }
        }
    )*};
}
integers!(i8, i16, i32, i64, u8, u16, u32, bool);

impl KeyHash for u64 {
    #[inline]
    fn key_hash(&self) -> u64 {
        hash_i64(*self as i64)
    }
}

impl KeyHash for usize {
    #[inline]
    fn key_hash(&self) -> u64 {
        hash_i64(*self as i64)
    }
}

impl KeyHash for i128 {
    #[inline]
    fn key_hash(&self) -> u64 {
        hash_i128(*self)
    }
}

impl KeyHash for char {
    #[inline]
    fn key_hash(&self) -> u64 {
        hash_i64(i64::from(u32::from(*self)))
    }
}

impl KeyHash for () {
    #[inline]
    fn key_hash(&self) -> u64 {
        0
    }
}

impl KeyHash for str {
    #[inline]
    fn key_hash(&self) -> u64 {
        hash_bytes(self.as_bytes())
    }
}

impl KeyHash for String {
    #[inline]
    fn key_hash(&self) -> u64 {
        hash_bytes(self.as_bytes())
    }
}

impl KeyHash for [u8] {
    #[inline]
    fn key_hash(&self) -> u64 {
        hash_bytes(self)
    }
}

impl KeyHash for Vec<u8> {
    #[inline]
    fn key_hash(&self) -> u64 {
        hash_bytes(self)
    }
}

impl<K: KeyHash> KeyHash for Option<K> {
    #[inline]
    fn key_hash(&self) -> u64 {
        self.as_ref().map_or(0, KeyHash::key_hash)
    }
}

macro_rules! tuples {
    ($($name:ident)+) => {
        impl<$($name: KeyHash),+> KeyHash for ($($name,)+) {
            #[inline]
            #[expect(non_snake_case, reason = "a type and its value share a name")]
            fn key_hash(&self) -> u64 {
                let ($($name,)+) = self;
                let hash = 0;
                $(let hash = fold(hash, $name.key_hash());)+
                hash
            }
        }
    };
}
tuples!(A);
tuples!(A B);
tuples!(A B C);
tuples!(A B C D);
tuples!(A B C D E);
tuples!(A B C D E F);

/// Extracts the key from a record.
pub trait KeySelector<T>: Clone + Send + Sync + 'static {
    /// The owned key, as stored in state.
    type Key: Key + Borrow<Self::Borrowed>;
    /// The borrowed key, as used for lookups.
    type Borrowed: ?Sized + KeyHash + ToOwned<Owned = Self::Key>;

    /// Calls `with` with the key of `value`.
    fn with<R>(&self, value: &T, with: impl FnOnce(&Self::Borrowed) -> R) -> R;
}

/// A key selector whose closure returns an owned key.
#[derive(Clone)]
pub struct KeyFn<F>(pub(crate) F);

impl<T, K: Key, F> KeySelector<T> for KeyFn<F>
where
    F: Fn(&T) -> K + Clone + Send + Sync + 'static,
{
    type Key = K;
    type Borrowed = K;

    #[inline]
    fn with<R>(&self, value: &T, with: impl FnOnce(&K) -> R) -> R {
        with(&(self.0)(value))
    }
}

/// A key selector whose closure returns a reference into the record.
pub struct KeyRef<F, Q: ?Sized>(pub(crate) F, pub(crate) std::marker::PhantomData<fn() -> Box<Q>>);

impl<F: Clone, Q: ?Sized> Clone for KeyRef<F, Q> {
    fn clone(&self) -> Self {
        Self(self.0.clone(), self.1)
    }
}

impl<T, Q, F> KeySelector<T> for KeyRef<F, Q>
where
    Q: ?Sized + KeyHash + ToOwned + 'static,
    Q::Owned: Key,
    F: Fn(&T) -> &Q + Clone + Send + Sync + 'static,
{
    type Key = Q::Owned;
    type Borrowed = Q;

    #[inline]
    fn with<R>(&self, value: &T, with: impl FnOnce(&Q) -> R) -> R {
        with((self.0)(value))
    }
}

/// Hashes the keys of a batch, for the exchange.
struct HashKeys<S>(S);

impl<T: 'static, S: KeySelector<T>> key_group::KeySelector<Records<T>> for HashKeys<S> {
    fn hash(&self, batch: &Records<T>, hashes: &mut Vec<u64>) -> Result<(), OperatorError> {
        hashes.clear();
        hashes.extend(batch.values.iter().map(|value| self.0.with(value, KeyHash::key_hash)));
        Ok(())
    }
}

/// Creates the key hasher of a hash exchange, which partitions records by the keys of `selector`.
pub(crate) fn exchange<T: 'static, S: KeySelector<T>>(
    selector: &S,
) -> Arc<dyn key_group::KeySelector<Records<T>>> {
    Arc::new(HashKeys(selector.clone()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_hashes_match_sql_and_are_stable() {
        assert_eq!(7i32.key_hash(), hash_i64(7));
        assert_eq!(true.key_hash(), hash_i64(1));
        assert_eq!("EWR".key_hash(), hash_bytes(b"EWR"));
        assert_eq!(String::from("EWR").key_hash(), "EWR".key_hash());
        assert_eq!(None::<i64>.key_hash(), 0);
        assert_eq!(("a".to_owned(), 2u8).key_hash(), fold(fold(0, hash_bytes(b"a")), hash_i64(2)));
    }
}
