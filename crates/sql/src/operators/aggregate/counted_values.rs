//! The encoded values of one group, in order, each with its count.
//!
//! Many groups have a single value, such as the latest result of an upstream aggregation. It is stored inline,
//! which saves a tree node and a cache miss per access.

use std::collections::btree_map::{BTreeMap, Entry};

use crate::operators::keys::EncodedSortKey;

/// A sorted multiset whose counts may be negative.
#[derive(Default)]
pub(super) struct CountedValues {
    /// Set only while `several` is empty.
    single: Option<(EncodedSortKey, i64)>,
    several: BTreeMap<EncodedSortKey, i64>,
}

impl CountedValues {
    /// Adds to the count of a value, and removes the value if that makes it zero. Returns the change of
    /// [`len`](Self::len).
    pub(super) fn add(&mut self, value: &[u8], count: i64) -> isize {
        let value = EncodedSortKey::from(value);
        match self.single.take() {
            None if self.several.is_empty() => {
                *self = Self { single: Some((value, count)), several: BTreeMap::new() };
                return 1;
            }
            Some((only, total)) if only == value => {
                self.single = Some((only, total + count)).filter(|(_, total)| *total != 0);
                return -isize::from(self.single.is_none());
            }
            other => self.several.extend(other),
        }
        match self.several.entry(value) {
            Entry::Occupied(entry) if *entry.get() + count == 0 => {
                entry.remove();
                -1
            }
            Entry::Occupied(entry) => {
                *entry.into_mut() += count;
                0
            }
            Entry::Vacant(entry) => {
                entry.insert(count);
                1
            }
        }
    }

    /// The number of distinct values.
    pub(super) fn len(&self) -> usize {
        usize::from(self.single.is_some()) + self.several.len()
    }

    /// The values in ascending order.
    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = (&[u8], i64)> {
        let single = self.single.iter().map(|(value, count)| (&value[..], *count));
        single.chain(self.several.iter().map(|(value, count)| (&value[..], *count)))
    }

    pub(super) fn retain(&mut self, mut keep: impl FnMut(&[u8]) -> bool) {
        self.single.take_if(|(value, _)| !keep(value));
        self.several.retain(|value, _| keep(value));
    }
}
