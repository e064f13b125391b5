//! The sorted rows of one Top-N partition. Most partitions have a single row, which is stored inline, without
//! an allocation. A few rows are a sorted vector, and only more are a tree.

use std::collections::{BTreeMap, BTreeSet};

use crate::keys::EncodedSortKey;

/// A row's position: its sort key, and a sequence number that breaks ties.
pub(super) type RankPosition = (EncodedSortKey, i64);

/// A stored row: its slot and its content hash.
#[derive(Debug, Clone, Copy)]
pub(super) struct RankEntry {
    pub(super) slot: u32,
    /// A hash of all columns, if the input has retractions.
    pub(super) content: ContentHash,
}

/// A 128-bit content hash, without the alignment of `u128`, which would enlarge each partition.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ContentHash([u64; 2]);

impl From<u128> for ContentHash {
    fn from(hash: u128) -> Self {
        Self([(hash >> 64) as u64, hash as u64])
    }
}

/// Approximate size of a row's tree entry.
pub(super) const TREE_BYTES: usize = size_of::<(RankPosition, RankEntry)>() * 3 / 2;

/// Approximate size of a row's entry in the index by content.
pub(super) const INDEX_BYTES: usize = size_of::<(ContentHash, i64)>() * 3 / 2;

/// A retraction scans this many rows with its sort key. If there are more, the rows are indexed by content.
const MAX_SCANNED_TIES: usize = 16;

/// Maximum number of rows in a sorted vector.
const MAX_FEW_ROWS: usize = 16;

/// Several rows, ordered by their position. Every operation takes logarithmic amortized time.
#[derive(Debug, Default)]
pub(super) struct RankTree {
    rows: BTreeMap<RankPosition, RankEntry>,
    /// The content and the sequence number of every row, once a retraction has met many ties.
    by_content: Option<BTreeSet<(ContentHash, i64)>>,
}

impl RankTree {
    fn insert(&mut self, position: RankPosition, entry: RankEntry) {
        if let Some(index) = &mut self.by_content {
            index.insert((entry.content, position.1));
        }
        self.rows.insert(position, entry);
    }

    /// Completes the removal of a row from `rows`.
    fn unindex(&mut self, removed: Option<(RankPosition, RankEntry)>) -> Option<(RankPosition, RankEntry)> {
        if let (Some(index), Some(((_, number), entry))) = (&mut self.by_content, &removed) {
            index.remove(&(entry.content, *number));
        }
        removed
    }

    fn remove(&mut self, order: &[u8], content: ContentHash) -> Option<(RankPosition, RankEntry)> {
        let number = self.first_number(order, content)?;
        let removed = self.rows.remove_entry(&(order.into(), number));
        self.unindex(removed)
    }

    /// The sequence number of the first row with this sort key and content.
    fn first_number(&mut self, order: &[u8], content: ContentHash) -> Option<i64> {
        if self.by_content.is_none() {
            let mut ties =
                self.rows.range((order.into(), i64::MIN)..).take_while(|(position, _)| *position.0 == *order);
            let mut scanned = ties.by_ref().take(MAX_SCANNED_TIES).inspect(|_| crate::work::count(1));
            if let Some((position, _)) = scanned.find(|(_, entry)| entry.content == content) {
                return Some(position.1);
            }
            ties.next()?;
            crate::work::count(self.rows.len());
            self.by_content =
                Some(self.rows.iter().map(|(position, entry)| (entry.content, position.1)).collect());
        }
        // The content includes the sort key.
        let equal = self.by_content.as_ref()?.range((content, i64::MIN)..).next();
        equal.filter(|(other, _)| *other == content).map(|(_, number)| *number)
    }
}

/// Rows ordered by their position.
#[derive(Debug, Default)]
pub(super) enum RankedRows {
    #[default]
    Empty,
    One(RankPosition, RankEntry),
    /// A sorted vector. This variant and `Tree` may have fewer rows after some were removed.
    Few(Vec<(RankPosition, RankEntry)>),
    Tree(RankTree),
}

impl RankedRows {
    pub(super) fn len(&self) -> usize {
        match self {
            RankedRows::Empty => 0,
            RankedRows::One(..) => 1,
            RankedRows::Few(rows) => rows.len(),
            RankedRows::Tree(tree) => tree.rows.len(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(super) fn insert(&mut self, position: RankPosition, entry: RankEntry) {
        match self {
            RankedRows::Empty => *self = RankedRows::One(position, entry),
            RankedRows::One(..) => {
                let mut rows = Vec::with_capacity(2);
                rows.extend(self.take_one());
                *self = RankedRows::Few(rows);
                self.insert(position, entry);
            }
            RankedRows::Few(rows) if rows.len() < MAX_FEW_ROWS => {
                if rows.len() == rows.capacity() {
                    rows.reserve_exact(rows.len().div_ceil(2));
                }
                rows.insert(rows.partition_point(|(other, _)| *other < position), (position, entry));
            }
            RankedRows::Few(rows) => {
                let rows = rows.drain(..).chain([(position, entry)]).collect();
                *self = RankedRows::Tree(RankTree { rows, by_content: None });
            }
            RankedRows::Tree(tree) => tree.insert(position, entry),
        }
    }

    /// The position of the last row.
    pub(super) fn last(&self) -> Option<&RankPosition> {
        match self {
            RankedRows::Empty => None,
            RankedRows::One(position, _) => Some(position),
            RankedRows::Few(rows) => rows.last().map(|(position, _)| position),
            RankedRows::Tree(tree) => tree.rows.last_key_value().map(|(position, _)| position),
        }
    }

    pub(super) fn pop_first(&mut self) -> Option<(RankPosition, RankEntry)> {
        match self {
            RankedRows::Tree(tree) => {
                let first = tree.rows.pop_first();
                tree.unindex(first)
            }
            RankedRows::Few(rows) => (!rows.is_empty()).then(|| rows.remove(0)),
            _ => self.take_one(),
        }
    }

    pub(super) fn pop_last(&mut self) -> Option<(RankPosition, RankEntry)> {
        match self {
            RankedRows::Tree(tree) => {
                let last = tree.rows.pop_last();
                tree.unindex(last)
            }
            RankedRows::Few(rows) => rows.pop(),
            _ => self.take_one(),
        }
    }

    /// Retains the rows for whose slot `keep` holds.
    pub(super) fn retain(&mut self, keep: impl Fn(u32) -> bool) {
        match self {
            RankedRows::One(_, entry) if !keep(entry.slot) => *self = RankedRows::Empty,
            RankedRows::Empty | RankedRows::One(..) => {}
            RankedRows::Few(rows) => rows.retain(|(_, entry)| keep(entry.slot)),
            RankedRows::Tree(tree) => {
                tree.rows.retain(|_, entry| keep(entry.slot));
                tree.by_content = None;
            }
        }
    }

    fn take_one(&mut self) -> Option<(RankPosition, RankEntry)> {
        match std::mem::take(self) {
            RankedRows::One(position, entry) => Some((position, entry)),
            _ => None,
        }
    }

    /// Replaces `slots` by those of the rows from a position on.
    pub(super) fn slots_from(&self, position: &RankPosition, slots: &mut Vec<u32>) {
        slots.clear();
        match self {
            RankedRows::Tree(tree) => slots.extend(tree.rows.range(position..).map(|(_, entry)| entry.slot)),
            _ => slots
                .extend(self.iter().skip_while(|(other, _)| *other < position).map(|(_, entry)| entry.slot)),
        }
    }

    /// Removes the first row with this sort key and content.
    pub(super) fn remove(&mut self, order: &[u8], content: ContentHash) -> Option<(RankPosition, RankEntry)> {
        match self {
            RankedRows::Empty => None,
            RankedRows::One(position, entry) => {
                if &position.0[..] == order && entry.content == content {
                    self.take_one()
                } else {
                    None
                }
            }
            RankedRows::Few(rows) => {
                let at = rows
                    .iter()
                    .position(|(position, entry)| entry.content == content && *position.0 == *order)?;
                Some(rows.remove(at))
            }
            RankedRows::Tree(tree) => tree.remove(order, content),
        }
    }

    fn iter(&self) -> impl Iterator<Item = (&RankPosition, &RankEntry)> + Clone {
        let (one, few, more) = match self {
            RankedRows::Empty => (None, &[][..], None),
            RankedRows::One(position, entry) => (Some((position, entry)), &[][..], None),
            RankedRows::Few(rows) => (None, &rows[..], None),
            RankedRows::Tree(tree) => (None, &[][..], Some(tree.rows.iter())),
        };
        one.into_iter()
            .chain(few.iter().map(|(position, entry)| (position, entry)))
            .chain(more.into_iter().flatten())
    }

    pub(super) fn values(&self) -> impl Iterator<Item = &RankEntry> {
        self.iter().map(|(_, entry)| entry)
    }

    pub(super) fn positions(&self) -> impl Iterator<Item = &RankPosition> + Clone {
        self.iter().map(|(position, _)| position)
    }

    pub(super) fn values_mut(&mut self) -> impl Iterator<Item = &mut RankEntry> {
        let (one, few, more) = match self {
            RankedRows::Empty => (None, &mut [][..], None),
            RankedRows::One(_, entry) => (Some(entry), &mut [][..], None),
            RankedRows::Few(rows) => (None, &mut rows[..], None),
            RankedRows::Tree(tree) => (None, &mut [][..], Some(tree.rows.values_mut())),
        };
        one.into_iter().chain(few.iter_mut().map(|(_, entry)| entry)).chain(more.into_iter().flatten())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// A position, with its row's slot and content.
    type Entry = ((Vec<u8>, i64), (u32, u8));

    #[test]
    fn a_partition_of_one_row_is_small() {
        assert_eq!(size_of::<EncodedSortKey>(), 24);
        assert!(size_of::<RankedRows>() <= 64);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(48))]

        #[test]
        fn sort_keys_compare_as_their_bytes(
            common in 0usize..24,
            ends in prop::array::uniform2(prop::collection::vec(0u8..2, 0..4)),
        ) {
            let [a, b] = ends.map(|end| [vec![1; common], end].concat());
            prop_assert_eq!(EncodedSortKey::from(&a[..]).cmp(&EncodedSortKey::from(&b[..])), a.cmp(&b));
        }

        #[test]
        fn ranked_rows_behave_like_a_btree_map(steps in prop::collection::vec((0u8..9, 0u8..24, any::<bool>()), 0..160)) {
            let (mut ranked, mut tree) = (RankedRows::default(), BTreeMap::<(Vec<u8>, i64), (u32, u8)>::new());
            let plain = |found: Option<(RankPosition, RankEntry)>| found.map(|((order, number), entry)| ((order.to_vec(), number), entry.slot));
            let of_tree = |found: Option<Entry>| found.map(|(position, (slot, _))| (position, slot));
            for (slot, (action, value, is_long)) in (0u32..).zip(steps) {
                // Two sort keys, one inline and one boxed, each with many ties. The content determines the
                // key.
                let (order, value) = if is_long { (vec![1; 30], value + 100) } else { (vec![2], value) };
                let number = i64::from(slot);
                match action {
                    0 | 1 | 4..=6 => {
                        let content = ContentHash::from(u128::from(value));
                        ranked.insert((order[..].into(), number), RankEntry { slot, content });
                        tree.insert((order, number), (slot, value));
                    }
                    2 => prop_assert_eq!(plain(ranked.pop_first()), of_tree(tree.pop_first())),
                    3 => prop_assert_eq!(plain(ranked.pop_last()), of_tree(tree.pop_last())),
                    _ => {
                        // Rows that compare equal may differ.
                        let is_target = |(position, row): &(&(Vec<u8>, i64), &(u32, u8))| position.0 == order && row.1 == value;
                        let position = tree.iter().find(is_target).map(|(position, _)| position.clone());
                        let expected = of_tree(position.and_then(|position| tree.remove_entry(&position)));
                        prop_assert_eq!(plain(ranked.remove(&order, ContentHash::from(u128::from(value)))), expected);
                    }
                }
                prop_assert_eq!(ranked.len(), tree.len());
                prop_assert_eq!(ranked.is_empty(), tree.is_empty());
                prop_assert_eq!(ranked.values().map(|entry| entry.slot).collect::<Vec<_>>(), tree.values().map(|(slot, _)| *slot).collect::<Vec<_>>());
                prop_assert_eq!(ranked.last().map(|(order, number)| (order.to_vec(), *number)), tree.last_key_value().map(|(position, _)| position.clone()));
                let middle = (vec![1u8; 9], 0);
                let expected_slots: Vec<u32> = tree.range(middle..).map(|(_, (slot, _))| *slot).collect();
                let mut slots = vec![0];
                ranked.slots_from(&([1u8; 9][..].into(), 0), &mut slots);
                prop_assert_eq!(slots, expected_slots);
            }
        }
    }
}
