//! The encoded values of one group, in order, each with its count.
//!
//! Many groups have a single value, such as the latest result of an upstream aggregation. It is stored
//! inline, which saves an allocation and a cache miss per access.

use streamkeeper_dataflow::base::read_ahead::{from_here, places, read_ahead_by};
use streamkeeper_dataflow::base::time::Timestamp;

use crate::keys::EncodedSortKey;
use crate::sorted_map::SortedMap;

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
    /// The only value, stored inline. Set only while `several` is empty.
    single: Option<(EncodedSortKey, (i64, T))>,
    several: SortedMap<EncodedSortKey, (i64, T)>,
}

impl<T: WriteTime> CountedValues<T> {
    /// Adds `count` to the count of a value. A value whose count becomes zero is removed. Returns the change
    /// of [`len`](Self::len).
    pub(super) fn add(&mut self, value: &[u8], count: i64, time: Timestamp) -> isize {
        let value = EncodedSortKey::from(value);
        let time = T::from_timestamp(time);
        match self.single.take() {
            None if self.several.is_empty() => {
                *self = Self { single: Some((value, (count, time))), several: SortedMap::default() };
                return 1;
            }
            Some((only_value, (total, _))) if only_value == value => {
                self.single = (total + count != 0).then_some((only_value, (total + count, time)));
                return -isize::from(self.single.is_none());
            }
            Some((other, entry)) => self.several.insert(other, entry),
            None => {}
        }

        let len_before = self.several.len();
        self.several.update(value, |entry| match entry {
            Some((total, _)) if total + count == 0 => None,
            Some((total, _)) => Some((total + count, time)),
            None => Some((count, time)),
        });
        self.several.len() as isize - len_before as isize
    }

    /// Prefetches the value sets of the upcoming `groups`, starting at `index`. Call it for every index of a
    /// loop; it prefetches only at regular intervals.
    #[inline]
    pub(super) fn prefetch(sets: &[Self], groups: &[u32], index: usize) {
        if let Some(groups) = from_here(groups, index) {
            read_ahead_by(sets, places(groups), |values| (values.single.is_some(), values.several.is_tree()));
            read_ahead_by(sets, places(groups), |values| values.several.prefetch());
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
        let single = self.single.iter().map(|(_, (_, time))| *time);
        single.chain(self.several.iter().map(|(_, (_, time))| *time))
    }

    /// Retains the values for which `keep` holds. It may change their write times.
    pub(super) fn retain(&mut self, mut keep: impl FnMut(&[u8], &mut T) -> bool) {
        self.single.take_if(|(value, (_, time))| !keep(value, time));
        self.several.retain(|value, (_, time)| keep(value, time));
    }
}
