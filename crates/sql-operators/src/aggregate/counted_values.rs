//! The encoded values of one group, in order, each with its count.
//!
//! Many groups have a single value, such as the latest result of an upstream aggregation. It is stored
//! inline, which saves a tree node and a cache miss per access.

use std::collections::btree_map::{BTreeMap, Entry};

use streamkeeper_dataflow::time::Timestamp;

use crate::keys::EncodedSortKey;

/// How a value's write time is stored: as a [`Timestamp`] under a state TTL, and otherwise as `()`, which
/// takes no memory.
pub(super) trait WriteTime: Copy + Default + Send {
    fn from_timestamp(time: Timestamp) -> Self;
    fn timestamp(self) -> Timestamp;
}

impl WriteTime for () {
    fn from_timestamp(_time: Timestamp) -> Self {}

    fn timestamp(self) -> Timestamp {
        Timestamp::MAX
    }
}

impl WriteTime for Timestamp {
    fn from_timestamp(time: Timestamp) -> Self {
        time
    }

    fn timestamp(self) -> Timestamp {
        self
    }
}

/// A sorted multiset whose counts may be negative.
#[derive(Default)]
pub(super) struct CountedValues<T> {
    /// Set only while `several` is empty.
    single: Option<(EncodedSortKey, (i64, T))>,
    several: BTreeMap<EncodedSortKey, (i64, T)>,
}

impl<T: WriteTime> CountedValues<T> {
    /// Adds to the count of a value, and removes the value if that makes it zero. Returns the change of
    /// [`len`](Self::len).
    pub(super) fn add(&mut self, value: &[u8], count: i64, time: Timestamp) -> isize {
        let value = EncodedSortKey::from(value);
        let time = T::from_timestamp(time);
        match self.single.take() {
            None if self.several.is_empty() => {
                *self = Self { single: Some((value, (count, time))), several: BTreeMap::new() };
                return 1;
            }
            Some((only, (total, _))) if only == value => {
                self.single = (total + count != 0).then_some((only, (total + count, time)));
                return -isize::from(self.single.is_none());
            }
            other => self.several.extend(other),
        }
        match self.several.entry(value) {
            Entry::Occupied(entry) if entry.get().0 + count == 0 => {
                entry.remove();
                -1
            }
            Entry::Occupied(mut entry) => {
                entry.insert((entry.get().0 + count, time));
                0
            }
            Entry::Vacant(entry) => {
                entry.insert((count, time));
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
        let single = self.single.iter().map(|(value, (count, _))| (&value[..], *count));
        single.chain(self.several.iter().map(|(value, (count, _))| (&value[..], *count)))
    }

    /// The write times, in the order of [`iter`](Self::iter).
    pub(super) fn write_times(&self) -> impl Iterator<Item = T> {
        let single = self.single.iter().map(|(_, entry)| entry);
        single.chain(self.several.values()).map(|(_, time)| *time)
    }

    /// Retains the values for which `keep` holds. It may change their write times.
    pub(super) fn retain(&mut self, mut keep: impl FnMut(&[u8], &mut T) -> bool) {
        self.single.take_if(|(value, (_, time))| !keep(value, time));
        self.several.retain(|value, (_, time)| keep(value, time));
    }
}
