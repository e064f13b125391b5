//! The sorted rows of one Top-N partition. Most partitions have a single row, which is stored inline, without
//! a tree or an allocation.

use std::collections::BTreeMap;
use std::ops::Deref;

/// A row's position: its sort key, and a sequence number that breaks ties.
pub(super) type RankPosition = (EncodedSortKey, i64);

/// A row's sort key, as order-preserving bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum EncodedSortKey {
    /// That of one or two numbers or times.
    Short(u8, [u8; INLINE_KEY_BYTES]),
    Long(Box<[u8]>),
}

/// Maximum length of an inline sort key: as much as fits without enlarging the enum.
const INLINE_KEY_BYTES: usize = 22;

impl From<&[u8]> for EncodedSortKey {
    fn from(bytes: &[u8]) -> Self {
        let mut short = [0; INLINE_KEY_BYTES];
        match short.get_mut(..bytes.len()) {
            Some(into) => {
                into.copy_from_slice(bytes);
                EncodedSortKey::Short(bytes.len() as u8, short)
            }
            None => EncodedSortKey::Long(bytes.into()),
        }
    }
}

impl Deref for EncodedSortKey {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            EncodedSortKey::Short(length, bytes) => &bytes[..usize::from(*length)],
            EncodedSortKey::Long(bytes) => bytes,
        }
    }
}

impl PartialOrd for EncodedSortKey {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for EncodedSortKey {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self[..].cmp(&other[..])
    }
}

/// A stored row: its slot and its content hash.
#[derive(Debug, Clone, Copy)]
pub(super) struct RankEntry {
    pub(super) slot: u32,
    /// A hash of all columns, where rows can be taken back.
    pub(super) content: ContentHash,
}

/// A 128-bit content hash, without the alignment of `u128`, which would enlarge each partition.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct ContentHash([u64; 2]);

impl From<u128> for ContentHash {
    fn from(hash: u128) -> Self {
        Self([(hash >> 64) as u64, hash as u64])
    }
}

/// Approximate size of a row's tree entry.
pub(super) const TREE_BYTES: usize = size_of::<(RankPosition, RankEntry)>() * 3 / 2;

/// Rows ordered by their position.
#[derive(Debug, Default)]
pub(super) enum RankedRows {
    #[default]
    Empty,
    One(RankPosition, RankEntry),
    /// Maybe of fewer than two, after some have gone.
    More(BTreeMap<RankPosition, RankEntry>),
}

impl RankedRows {
    pub(super) fn len(&self) -> usize {
        match self {
            RankedRows::Empty => 0,
            RankedRows::One(..) => 1,
            RankedRows::More(rows) => rows.len(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(super) fn insert(&mut self, place: RankPosition, kept: RankEntry) {
        *self = match std::mem::take(self) {
            RankedRows::Empty => RankedRows::One(place, kept),
            RankedRows::One(other, its) => RankedRows::More(BTreeMap::from([(other, its), (place, kept)])),
            RankedRows::More(mut rows) => {
                rows.insert(place, kept);
                RankedRows::More(rows)
            }
        };
    }

    /// The place of the last row.
    pub(super) fn last(&self) -> Option<&RankPosition> {
        match self {
            RankedRows::Empty => None,
            RankedRows::One(place, _) => Some(place),
            RankedRows::More(rows) => rows.last_key_value().map(|(place, _)| place),
        }
    }

    pub(super) fn pop_first(&mut self) -> Option<(RankPosition, RankEntry)> {
        match self {
            RankedRows::More(rows) => rows.pop_first(),
            _ => self.take_one(),
        }
    }

    pub(super) fn pop_last(&mut self) -> Option<(RankPosition, RankEntry)> {
        match self {
            RankedRows::More(rows) => rows.pop_last(),
            _ => self.take_one(),
        }
    }

    fn take_one(&mut self) -> Option<(RankPosition, RankEntry)> {
        match std::mem::take(self) {
            RankedRows::One(place, kept) => Some((place, kept)),
            _ => None,
        }
    }

    /// The slots of the rows from a place on.
    pub(super) fn from(&self, place: &RankPosition) -> Vec<u32> {
        match self {
            RankedRows::Empty => Vec::new(),
            RankedRows::One(only, kept) => (only >= place).then_some(kept.slot).into_iter().collect(),
            RankedRows::More(rows) => rows.range(place..).map(|(_, kept)| kept.slot).collect(),
        }
    }

    /// Takes out the first row with this order and content.
    pub(super) fn remove(&mut self, order: &[u8], content: ContentHash) -> Option<(RankPosition, RankEntry)> {
        match self {
            RankedRows::Empty => None,
            RankedRows::One(place, kept) => {
                if &place.0[..] == order && kept.content == content {
                    self.take_one()
                } else {
                    None
                }
            }
            RankedRows::More(rows) => {
                let equal = (order.into(), i64::MIN)..=(order.into(), i64::MAX);
                let place = rows.range(equal).find(|(_, kept)| kept.content == content)?.0.clone();
                rows.remove_entry(&place)
            }
        }
    }

    pub(super) fn values(&self) -> impl Iterator<Item = &RankEntry> {
        let (one, more) = match self {
            RankedRows::Empty => (None, None),
            RankedRows::One(_, kept) => (Some(kept), None),
            RankedRows::More(rows) => (None, Some(rows.values())),
        };
        one.into_iter().chain(more.into_iter().flatten())
    }

    pub(super) fn places(&self) -> impl Iterator<Item = &RankPosition> + Clone {
        let (one, more) = match self {
            RankedRows::Empty => (None, None),
            RankedRows::One(place, _) => (Some(place), None),
            RankedRows::More(rows) => (None, Some(rows.keys())),
        };
        one.into_iter().chain(more.into_iter().flatten())
    }

    pub(super) fn values_mut(&mut self) -> impl Iterator<Item = &mut RankEntry> {
        let (one, more) = match self {
            RankedRows::Empty => (None, None),
            RankedRows::One(_, kept) => (Some(kept), None),
            RankedRows::More(rows) => (None, Some(rows.values_mut())),
        };
        one.into_iter().chain(more.into_iter().flatten())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// A place, and the slot and the content there.
    type Entry = ((Vec<u8>, i64), (u32, u8));

    #[test]
    fn a_partition_of_one_row_is_small() {
        assert_eq!(size_of::<EncodedSortKey>(), 24);
        assert!(size_of::<RankedRows>() <= 64);
    }

    proptest! {
        /// Whatever is done, it answers like a tree.
        #[test]
        fn it_is_a_tree(steps in prop::collection::vec((0u8..5, 0u8..4, 0usize..30), 0..40)) {
            let (mut ranked, mut tree) = (RankedRows::default(), BTreeMap::<(Vec<u8>, i64), (u32, u8)>::new());
            let plain = |found: Option<(RankPosition, RankEntry)>| found.map(|((order, number), kept)| ((order.to_vec(), number), kept.slot));
            let of_tree = |found: Option<Entry>| found.map(|(place, (slot, _))| (place, slot));
            for (slot, (what, value, length)) in (0u32..).zip(steps) {
                let order = vec![value; length];
                let number = i64::from(slot);
                match what {
                    0 | 1 => {
                        let content = ContentHash::from(u128::from(value));
                        ranked.insert((order[..].into(), number), RankEntry { slot, content });
                        tree.insert((order, number), (slot, value));
                    }
                    2 => prop_assert_eq!(plain(ranked.pop_first()), of_tree(tree.pop_first())),
                    3 => prop_assert_eq!(plain(ranked.pop_last()), of_tree(tree.pop_last())),
                    _ => {
                        // Rows that compare equal may differ.
                        let is_it = |(place, row): &(&(Vec<u8>, i64), &(u32, u8))| place.0 == order && row.1 == value;
                        let place = tree.iter().find(is_it).map(|(place, _)| place.clone());
                        let expected = of_tree(place.and_then(|place| tree.remove_entry(&place)));
                        prop_assert_eq!(plain(ranked.remove(&order, ContentHash::from(u128::from(value)))), expected);
                    }
                }
                prop_assert_eq!(ranked.len(), tree.len());
                prop_assert_eq!(ranked.is_empty(), tree.is_empty());
                prop_assert_eq!(ranked.values().map(|kept| kept.slot).collect::<Vec<_>>(), tree.values().map(|(slot, _)| *slot).collect::<Vec<_>>());
                prop_assert_eq!(ranked.last().map(|(order, number)| (order.to_vec(), *number)), tree.last_key_value().map(|(place, _)| place.clone()));
                let middle = (vec![1u8; 9], 0);
                let behind: Vec<u32> = tree.range(middle..).map(|(_, (slot, _))| *slot).collect();
                prop_assert_eq!(ranked.from(&([1u8; 9][..].into(), 0)), behind);
            }
        }
    }
}
