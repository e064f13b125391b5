//! The heap backend: one value per key.
//!
//! Invariant: a checkpoint stores the state by key group, so that a rescale moves whole key groups. In memory
//! there is one table. It is split into key groups when a snapshot is written, off the task's thread.

#![allow(deprecated, reason = "it implements a deprecated type for released programs")]

use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::hash::{BuildHasher, Hash};

use foldhash::fast::RandomState;
use hashbrown::HashTable;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::base::error::{OperatorError, OperatorResult};
use crate::snapshot::state::{RestoredState, SnapshotFn};

/// Values by key, for the key groups that one subtask owns.
#[derive(Debug, Clone)]
#[deprecated(note = "use the keyed state and timers of the DataStream API")]
pub struct KeyedState<K, V> {
    entries: HashTable<(K, V)>,
    hasher: RandomState,
}

impl<K, V> Default for KeyedState<K, V> {
    fn default() -> Self {
        Self { entries: HashTable::new(), hasher: RandomState::default() }
    }
}

impl<K, V> KeyedState<K, V>
where
    K: Eq + Hash + Clone + Send + Serialize + DeserializeOwned + 'static,
    V: Clone + Send + Serialize + DeserializeOwned + 'static,
{
    /// Restores the state `name` from a checkpoint.
    ///
    /// # Errors
    /// When the state was written under another fingerprint, or is corrupt.
    pub fn restore(name: &str, fingerprint: &str, restored: &RestoredState) -> OperatorResult<Self> {
        let mut state = Self::default();
        state.adopt(name, fingerprint, restored)?;
        Ok(state)
    }

    /// Merges in the checkpointed entries of the state `name`, for keys that have no value yet.
    ///
    /// # Errors
    /// As for [`KeyedState::restore`].
    pub fn adopt(&mut self, name: &str, fingerprint: &str, restored: &RestoredState) -> OperatorResult<()> {
        for frame in restored.keyed(name, fingerprint)? {
            let entries: Vec<(K, V)> = postcard::from_bytes(&frame?.1).map_err(|e| {
                OperatorError::fatal(format!("state `{name}` in the checkpoint is corrupt: {e}"))
            })?;
            for (key, value) in entries {
                self.entry(&key, || value);
            }
        }
        Ok(())
    }

    /// Keeps the keys for which `keep` is true.
    pub fn retain(&mut self, mut keep: impl FnMut(&K) -> bool) {
        self.entries.retain(|(key, _)| keep(key));
        if self.entries.len() < self.entries.capacity() / 2 {
            let hasher = &self.hasher;
            self.entries.shrink_to_fit(|(key, _)| hasher.hash_one(key));
        }
    }

    /// Returns the stored key and its value. A missing key is inserted with the result of `make`.
    #[inline]
    pub fn entry<Q>(&mut self, key: &Q, make: impl FnOnce() -> V) -> (&K, &mut V)
    where
        K: Borrow<Q>,
        Q: ?Sized + Eq + Hash + ToOwned<Owned = K>,
    {
        let hasher = &self.hasher;
        let found = self.entries.entry(
            hasher.hash_one(key),
            |(stored_key, _)| stored_key.borrow() == key,
            |(stored_key, _)| hasher.hash_one(stored_key.borrow()),
        );
        let (key, value) = found.or_insert_with(|| (key.to_owned(), make())).into_mut();
        (key, value)
    }

    /// Number of keys.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Whether the state has no keys.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Captures the state. The returned function writes it as the keyed state `name`, one frame per key
    /// group. `key_group` maps a key to its key group.
    pub fn snapshot(
        &self,
        name: &'static str,
        fingerprint: String,
        key_group: impl Fn(&K) -> u16 + Send + 'static,
    ) -> SnapshotFn {
        let captured = self.entries.clone();
        Box::new(move |writer| {
            let mut groups: BTreeMap<u16, Vec<&(K, V)>> = BTreeMap::new();
            for entry in &captured {
                groups.entry(key_group(&entry.0)).or_default().push(entry);
            }
            for (key_group, entries) in groups {
                let bytes = postcard::to_allocvec(&entries)
                    .map_err(|e| OperatorError::fatal(format!("cannot encode state `{name}`: {e}")))?;
                writer.keyed_rows(name, &fingerprint, key_group, entries.len(), bytes);
            }
            Ok(())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data::key_group::{KeptKeyGroups, hash_i64, key_group, range_of};
    use crate::snapshot::state::StateWriter;

    #[test]
    fn whole_key_groups_move_when_the_parallelism_changes() {
        let mut state = KeyedState::<i64, i64>::default();
        let group = |key: &i64| key_group(hash_i64(*key), 128);
        for key in 0..1000 {
            state.entry(&key, || key * 2);
        }

        let write = state.snapshot("counts", "i64".into(), group);
        *state.entry(&5, || 0).1 = -1;
        let mut writer = StateWriter::new("op");
        write(&mut writer).expect("the values are serializable");
        let segments = writer.into_segments();

        let mut seen = 0;
        for subtask in 0..3 {
            let range = range_of(subtask, 3, 128);
            let restored = RestoredState::share(&segments, subtask, 3, |group| range.contains(&group))
                .expect("the fingerprints match");
            let mut part =
                KeyedState::<i64, i64>::restore("counts", "i64", &restored).expect("the state is restored");
            seen += part.len();
            for key in (0..1000).filter(|key| range.contains(&group(key))) {
                let (stored_key, value) = part.entry(&key, || -1);
                assert_eq!((*stored_key, *value), (key, key * 2));
            }
            assert!(KeyedState::<i64, i64>::restore("counts", "other", &restored).is_err());
        }
        assert_eq!(seen, 1000);
    }

    #[test]
    fn retained_and_adopted_keys_form_the_complete_state() {
        let group = |key: &i64| key_group(hash_i64(*key), 128);
        let mut state = KeyedState::<i64, i64>::default();
        for key in 0..1000 {
            state.entry(&key, || key * 2);
        }
        let mut writer = StateWriter::new("op");
        state.snapshot("counts", "i64".into(), group)(&mut writer).expect("the values are serializable");

        let kept = KeptKeyGroups::new(10..40, 128);
        state.retain(|key| kept.keeps(hash_i64(*key)));
        assert!((0..1000).filter(|key| (10..40).contains(&group(key))).count() == state.len());
        assert!(state.entries.capacity() < 600);

        let restored =
            RestoredState::share(&writer.into_segments(), 0, 1, |group| !(10..40).contains(&group));
        state
            .adopt("counts", "i64", &restored.expect("the fingerprints match"))
            .expect("the state is restored");
        assert_eq!(state.len(), 1000);
        assert!((0..1000).all(|key| *state.entry(&key, || -1).1 == key * 2));
    }
}
