//! The sorted rows of one Top-N partition. Most partitions have a single row, which is stored inline, without
//! an allocation. A few rows are stored in a sorted vector, and more than that in a tree.
//!
//! Retractions find rows by their content hash. Methods take these hashes as `contents`, indexed by slot,
//! which is empty for insert-only input.

use std::collections::{BTreeMap, BTreeSet};

use super::position::{MIN_NUMBER, Position};

/// A stored row: its position and its slot.
#[derive(Debug, Clone)]
pub(super) struct RankEntry<P> {
    pub(super) position: P,
    pub(super) slot: u32,
}

/// A 128-bit hash of all columns, without the alignment of `u128`, which would enlarge index entries.
pub(super) type ContentHash = [u64; 2];

/// Approximate size of a row's entry in an index by content, plus the stale entry that its removal may leave
/// in a [heap](super::rest).
pub(super) const INDEX_BYTES: usize = 96;

/// Maximum number of tied rows that a retraction scans. If there are more, the rows are indexed by content.
const MAX_SCANNED_TIES: usize = 16;

/// Maximum number of rows in a sorted vector.
pub(super) const MAX_FEW_ROWS: usize = 16;

/// Several rows, ordered by their position. Every operation takes logarithmic amortized time.
#[derive(Debug)]
pub(super) struct RankTree<P> {
    slots: BTreeMap<P, u32>,
    /// An index of all rows by content and sequence number. It is built once a retraction has scanned many
    /// ties.
    by_content: Option<BTreeSet<(ContentHash, i64)>>,
}

impl<P: Position> RankTree<P> {
    fn insert(&mut self, entry: RankEntry<P>, contents: &[ContentHash]) {
        if let Some(index) = &mut self.by_content {
            index.insert((contents[entry.slot as usize], entry.position.number()));
        }
        self.slots.insert(entry.position, entry.slot);
    }

    /// Removes a row that was taken out of `slots` from the content index, and returns it as an entry.
    fn unindex(&mut self, removed: Option<(P, u32)>, contents: &[ContentHash]) -> Option<RankEntry<P>> {
        let (position, slot) = removed?;
        if let Some(index) = &mut self.by_content {
            index.remove(&(contents[slot as usize], position.number()));
        }
        Some(RankEntry { position, slot })
    }

    /// The sequence number of the first row with this content. `first_tie` precedes the rows with its sort key.
    fn first_number(&mut self, first_tie: &P, content: ContentHash, contents: &[ContentHash]) -> Option<i64> {
        if self.by_content.is_none() {
            let mut ties =
                self.slots.range(first_tie..).take_while(|(position, _)| position.ties_with(first_tie));
            let mut scanned =
                ties.by_ref().take(MAX_SCANNED_TIES).inspect(|_| streamkeeper_sql_expr::work::count(1));
            if let Some((position, _)) = scanned.find(|(_, slot)| contents[**slot as usize] == content) {
                return Some(position.number());
            }
            ties.next()?;

            streamkeeper_sql_expr::work::count(self.slots.len());
            let entries =
                self.slots.iter().map(|(position, slot)| (contents[*slot as usize], position.number()));
            self.by_content = Some(entries.collect());
        }
        // The content hash covers the sort key, so a lookup by content alone finds the equal row.
        let equal = self.by_content.as_ref()?.range((content, MIN_NUMBER)..).next();
        equal.filter(|(other, _)| *other == content).map(|(_, number)| *number)
    }
}

/// Rows ordered by their position.
#[derive(Debug, Default)]
pub(super) enum RankedRows<P> {
    #[default]
    Empty,
    One(RankEntry<P>),
    /// A sorted vector. This variant and `Tree` may have fewer rows after some were removed.
    Few(Vec<RankEntry<P>>),
    Tree(Box<RankTree<P>>),
}

impl<P: Position> RankedRows<P> {
    /// The rows, unless they are in a tree.
    #[inline]
    fn flat_entries(&self) -> &[RankEntry<P>] {
        match self {
            Self::One(entry) => std::slice::from_ref(entry),
            Self::Few(entries) => entries,
            Self::Empty | Self::Tree(_) => &[],
        }
    }

    #[inline]
    pub(super) fn len(&self) -> usize {
        match self {
            Self::Tree(tree) => tree.slots.len(),
            _ => self.flat_entries().len(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    #[inline]
    pub(super) fn insert(&mut self, entry: RankEntry<P>, contents: &[ContentHash]) {
        match self {
            Self::Empty => *self = Self::One(entry),
            _ => self.insert_among_others(entry, contents),
        }
    }

    /// Makes room for the first `count` rows in one allocation.
    pub(super) fn reserve_if_empty(&mut self, count: usize) {
        if count > 1 && matches!(self, Self::Empty) {
            *self = Self::Few(Vec::with_capacity(count.min(MAX_FEW_ROWS)));
        }
    }

    fn insert_among_others(&mut self, entry: RankEntry<P>, contents: &[ContentHash]) {
        match self {
            Self::Empty | Self::One(_) => {
                let mut entries = Vec::with_capacity(2);
                entries.extend(self.take_one());
                *self = Self::Few(entries);
                self.insert_among_others(entry, contents);
            }
            Self::Few(entries) if entries.len() < MAX_FEW_ROWS => {
                if entries.len() == entries.capacity() {
                    entries.reserve_exact(entries.len().min(MAX_FEW_ROWS / 4));
                }
                entries.insert(count_before(entries, &entry.position), entry);
            }
            Self::Few(entries) => {
                let slots =
                    entries.drain(..).chain([entry]).map(|entry| (entry.position, entry.slot)).collect();
                *self = Self::Tree(Box::new(RankTree { slots, by_content: None }));
            }
            Self::Tree(tree) => tree.insert(entry, contents),
        }
    }

    /// The position of the last row.
    #[inline]
    pub(super) fn last(&self) -> Option<&P> {
        match self {
            Self::Tree(tree) => tree.slots.last_key_value().map(|(position, _)| position),
            _ => self.flat_entries().last().map(|entry| &entry.position),
        }
    }

    pub(super) fn pop_first(&mut self, contents: &[ContentHash]) -> Option<RankEntry<P>> {
        match self {
            Self::Tree(tree) => {
                let first = tree.slots.pop_first();
                tree.unindex(first, contents)
            }
            Self::Few(entries) => (!entries.is_empty()).then(|| entries.remove(0)),
            _ => self.take_one(),
        }
    }

    #[inline]
    pub(super) fn pop_last(&mut self, contents: &[ContentHash]) -> Option<RankEntry<P>> {
        match self {
            Self::Tree(tree) => {
                let last = tree.slots.pop_last();
                tree.unindex(last, contents)
            }
            Self::Few(entries) => entries.pop(),
            _ => self.take_one(),
        }
    }

    /// Retains the rows for whose slot `keep` returns `true`.
    pub(super) fn retain(&mut self, keep: impl Fn(u32) -> bool) {
        match self {
            Self::One(entry) if !keep(entry.slot) => *self = Self::Empty,
            Self::Empty | Self::One(_) => {}
            Self::Few(entries) => entries.retain(|entry| keep(entry.slot)),
            Self::Tree(tree) => {
                tree.slots.retain(|_, slot| keep(*slot));
                tree.by_content = None;
            }
        }
    }

    #[inline]
    fn take_one(&mut self) -> Option<RankEntry<P>> {
        match std::mem::replace(self, Self::Empty) {
            Self::One(entry) => Some(entry),
            _ => None,
        }
    }

    /// Replaces the contents of `slots` with the slots of the rows at or after `position`.
    #[inline]
    pub(super) fn slots_from(&self, position: &P, slots: &mut Vec<u32>) {
        slots.clear();
        if let Self::Tree(tree) = self {
            return slots.extend(tree.slots.range(position..).map(|(_, slot)| *slot));
        }
        let entries = self.flat_entries();
        slots.extend(entries[count_before(entries, position)..].iter().map(|entry| entry.slot));
    }

    /// Removes the first row with this content. `first_tie` has the row's sort key and [`MIN_NUMBER`].
    pub(super) fn remove(
        &mut self,
        first_tie: &P,
        content: ContentHash,
        contents: &[ContentHash],
    ) -> Option<RankEntry<P>> {
        if let Self::Tree(tree) = self {
            let number = tree.first_number(first_tie, content, contents)?;
            let removed = tree.slots.remove_entry(&first_tie.with_number(number));
            return tree.unindex(removed, contents);
        }

        let is_equal = |entry: &RankEntry<P>| {
            entry.position.ties_with(first_tie) && contents[entry.slot as usize] == content
        };
        let index = self.flat_entries().iter().position(is_equal)?;
        match self {
            Self::Few(entries) => Some(entries.remove(index)),
            _ => self.take_one(),
        }
    }

    /// The position and the slot of each row, in order.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&P, u32)> {
        let tree = match self {
            Self::Tree(tree) => Some(tree.slots.iter().map(|(position, slot)| (position, *slot))),
            _ => None,
        };
        self.flat_entries()
            .iter()
            .map(|entry| (&entry.position, entry.slot))
            .chain(tree.into_iter().flatten())
    }

    pub(super) fn slots(&self) -> impl Iterator<Item = u32> {
        self.iter().map(|(_, slot)| slot)
    }

    pub(super) fn slots_mut(&mut self) -> impl Iterator<Item = &mut u32> {
        let (flat, tree) = match self {
            Self::Empty => (&mut [][..], None),
            Self::One(entry) => (std::slice::from_mut(entry), None),
            Self::Few(entries) => (&mut entries[..], None),
            Self::Tree(tree) => (&mut [][..], Some(tree.slots.values_mut())),
        };
        flat.iter_mut().map(|entry| &mut entry.slot).chain(tree.into_iter().flatten())
    }
}

/// The number of sorted entries that precede a position.
#[inline]
fn count_before<P: Position>(entries: &[RankEntry<P>], position: &P) -> usize {
    entries.partition_point(|entry| entry.position < *position)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use arrow::array::{ArrayRef, RecordBatch, StringArray};
    use proptest::prelude::*;
    use streamkeeper_sql_expr::spec::SortKey;

    use super::super::position::{EncodedPosition, IntegerPosition};
    use super::*;
    use crate::keys::EncodedSortKey;

    #[test]
    fn sort_key_and_ranked_rows_types_have_compact_inline_sizes() {
        assert_eq!(size_of::<EncodedSortKey>(), 24);
        assert_eq!(size_of::<RankedRows<IntegerPosition<2>>>(), 32);
        assert_eq!(size_of::<RankedRows<EncodedPosition>>(), 40);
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
        fn ranked_rows_behave_like_a_btree_map(steps in prop::collection::vec((0u8..9, 0u64..24, any::<bool>()), 0..160)) {
            // Two sort keys, one boxed and one inline, each with many ties. The content determines the key.
            let texts: ArrayRef = Arc::new(StringArray::from(vec!["a".repeat(30), "b".into()]));
            let order = [SortKey { column: 0, descending: false, nulls_first: false }];
            let keys = EncodedPosition::sort_keys(&order, &RecordBatch::try_from_iter([("key", texts)]).unwrap()).unwrap();
            let contents: Vec<ContentHash> = steps.iter().map(|(_, value, is_short)| [*value, u64::from(*is_short)]).collect();

            let mut ranked = RankedRows::Empty;
            let mut tree = BTreeMap::new();
            let as_pair = |found: Option<RankEntry<EncodedPosition>>| found.map(|entry| (entry.position, entry.slot));
            for (slot, (action, _, is_short)) in (0u32..).zip(steps) {
                let position = EncodedPosition::new(&keys, usize::from(is_short), i64::from(slot));
                match action {
                    0 | 1 | 4..=6 => {
                        tree.insert(position.clone(), slot);
                        ranked.insert(RankEntry { position, slot }, &contents);
                    }
                    2 => prop_assert_eq!(as_pair(ranked.pop_first(&contents)), tree.pop_first()),
                    3 => prop_assert_eq!(as_pair(ranked.pop_last(&contents)), tree.pop_last()),
                    _ => {
                        // Rows with the same sort key may differ in content, so find the expected row by its
                        // content.
                        let content = contents[slot as usize];
                        let target = tree.iter().find(|(_, slot)| contents[**slot as usize] == content);
                        let expected = target.map(|(position, _)| position.clone()).and_then(|position| tree.remove_entry(&position));
                        prop_assert_eq!(as_pair(ranked.remove(&position.with_number(MIN_NUMBER), content, &contents)), expected);
                    }
                }
                prop_assert_eq!(ranked.len(), tree.len());
                prop_assert_eq!(ranked.is_empty(), tree.is_empty());
                prop_assert!(ranked.slots().eq(tree.values().copied()));
                prop_assert_eq!(ranked.last(), tree.keys().next_back());

                let middle = EncodedPosition::new(&keys, 0, 40);
                let mut slots = vec![0];
                ranked.slots_from(&middle, &mut slots);
                prop_assert!(slots.iter().eq(tree.range(middle..).map(|(_, slot)| slot)));
            }
        }
    }
}
