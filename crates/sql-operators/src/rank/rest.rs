//! The rows of a Top-N partition that are beyond its last rank.
//!
//! Most of these rows are retracted before they are ever promoted, so keeping them sorted would be wasted
//! work. More than a few rows form a binary heap, which only knows its first row. A retraction finds its row
//! in a hash table, and only marks it as removed. Insertion and retraction take constant time on average, and
//! amortized logarithmic time at worst.
//!
//! Invariant: rows leave in the same order as from [`RankedRows`]. The `contents` parameters hold the content
//! hash of each slot, and are empty for insert-only input.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::hint::black_box;

use hashbrown::HashTable;
use hashbrown::hash_table::Entry;
use streamkeeper_sql_expr::gather::NO_ROW;

use super::position::Position;
use super::ranked::{ContentHash, MAX_FEW_ROWS, RankEntry, RankedRows};

/// The rows beyond the last rank. Only the first of them must be found quickly.
pub(super) enum RestRows<P> {
    Few(RankedRows<P>),
    Many(Box<RankHeap<P>>),
}

impl<P: Position> RestRows<P> {
    pub(super) const EMPTY: Self = Self::Few(RankedRows::Empty);

    pub(super) fn is_empty(&self) -> bool {
        self.first().is_none()
    }

    /// The position of the first row.
    pub(super) fn first(&self) -> Option<&P> {
        match self {
            Self::Few(rows) => rows.iter().next().map(|(position, _)| position),
            Self::Many(heap) => heap.positions.peek().map(|Reverse((position, _))| position),
        }
    }

    #[inline]
    pub(super) fn insert(&mut self, entry: RankEntry<P>, contents: &[ContentHash]) {
        match self {
            Self::Few(rows) if rows.len() < MAX_FEW_ROWS => rows.insert(entry, contents),
            Self::Few(rows) => {
                let mut heap = RankHeap::new();
                for entry in std::iter::from_fn(|| rows.pop_first(contents)).chain([entry]) {
                    heap.insert(entry, contents);
                }
                *self = Self::Many(Box::new(heap));
            }
            Self::Many(heap) => heap.insert(entry, contents),
        }
    }

    pub(super) fn pop_first(&mut self, contents: &[ContentHash]) -> Option<RankEntry<P>> {
        let first = match self {
            Self::Few(rows) => rows.pop_first(contents),
            Self::Many(heap) => heap.pop_first(contents),
        };
        self.shrink(contents);
        first
    }

    /// Removes the first row with this content, and returns its slot. `first_tie` is as for
    /// [`RankedRows::remove`].
    #[inline]
    pub(super) fn remove(
        &mut self,
        first_tie: &P,
        content: ContentHash,
        contents: &[ContentHash],
    ) -> Option<u32> {
        let removed = match self {
            Self::Few(rows) => rows.remove(first_tie, content, contents).map(|entry| entry.slot),
            Self::Many(heap) => heap.remove(content),
        };
        self.shrink(contents);
        removed
    }

    /// Prefetches the index entry that inserting or removing a row with this content reads first.
    #[inline]
    pub(super) fn prefetch(&self, content: ContentHash) {
        if let Self::Many(heap) = self {
            black_box(
                heap.first_by_content
                    .find(content[0], |_| true)
                    .map(|first| heap.slots[first.handle as usize]),
            );
        }
    }

    /// Frees the memory of removed rows, once they are the large majority.
    #[inline]
    fn shrink(&mut self, contents: &[ContentHash]) {
        match self {
            Self::Few(rows) if rows.is_empty() => *rows = RankedRows::Empty,
            Self::Many(heap) if heap.slots.len() > 4 * heap.len => self.retain(|_| true, contents),
            _ => {}
        }
    }

    /// Retains the rows for whose slot `keep` returns `true`.
    pub(super) fn retain(&mut self, keep: impl Fn(u32) -> bool, contents: &[ContentHash]) {
        let RankHeap { positions, slots, .. } = match self {
            Self::Few(rows) => return rows.retain(keep),
            Self::Many(heap) => std::mem::replace(heap.as_mut(), RankHeap::new()),
        };

        *self = Self::EMPTY;
        for Reverse((position, handle)) in positions {
            let slot = slots[handle as usize];
            if slot != NO_ROW && keep(slot) {
                self.insert(RankEntry { position, slot }, contents);
            }
        }
    }

    /// The position and the slot of each row, in order.
    pub(super) fn sorted(&self) -> impl Iterator<Item = (&P, u32)> {
        let mut many = Vec::new();
        let few = match self {
            Self::Few(rows) => Some(rows.iter()),
            Self::Many(heap) => {
                let rows = heap
                    .positions
                    .iter()
                    .map(|Reverse((position, handle))| (position, heap.slots[*handle as usize]));
                many.extend(rows.filter(|(_, slot)| *slot != NO_ROW));
                many.sort_unstable();
                None
            }
        };
        few.into_iter().flatten().chain(many)
    }

    /// The slots, in any order.
    pub(super) fn slots(&self) -> impl Iterator<Item = u32> {
        let (few, many) = match self {
            Self::Few(rows) => (Some(rows.slots()), &[][..]),
            Self::Many(heap) => (None, &heap.slots[..]),
        };
        few.into_iter().flatten().chain(many.iter().copied().filter(|slot| *slot != NO_ROW))
    }

    pub(super) fn slots_mut(&mut self) -> impl Iterator<Item = &mut u32> {
        let (few, many) = match self {
            Self::Few(rows) => (Some(rows.slots_mut()), &mut [][..]),
            Self::Many(heap) => (None, &mut heap.slots[..]),
        };
        few.into_iter().flatten().chain(many.iter_mut().filter(|slot| **slot != NO_ROW))
    }
}

/// A min-heap from which any row can be removed. Each row has a *handle*, which is reused once the row has
/// left `positions`.
pub(super) struct RankHeap<P> {
    /// The position and the handle of each row. Up to half of the entries may belong to removed rows. The top
    /// entry is always live.
    positions: BinaryHeap<Reverse<(P, u32)>>,
    /// By handle: the row's slot, or [`NO_ROW`] if it was removed.
    slots: Vec<u32>,
    free_handles: Vec<u32>,
    /// The number of rows that were not removed.
    len: usize,
    /// The first row with each content. Empty for insert-only input.
    first_by_content: HashTable<IndexedRow>,
    /// The handles of all other rows, by their content and sequence number.
    duplicates: BTreeMap<(ContentHash, i64), u32>,
}

struct IndexedRow {
    content: ContentHash,
    number: i64,
    handle: u32,
}

impl<P: Position> RankHeap<P> {
    fn new() -> Self {
        Self {
            positions: BinaryHeap::new(),
            slots: Vec::new(),
            free_handles: Vec::new(),
            len: 0,
            first_by_content: HashTable::new(),
            duplicates: BTreeMap::new(),
        }
    }

    #[inline]
    fn insert(&mut self, RankEntry { position, slot }: RankEntry<P>, contents: &[ContentHash]) {
        let handle = self.free_handles.pop().unwrap_or_else(|| {
            self.slots.push(NO_ROW);
            self.slots.len() as u32 - 1
        });
        self.slots[handle as usize] = slot;
        self.len += 1;

        // Push first: the heap reads its new entry back, which would wait for the hash table's cache miss.
        let number = position.number();
        self.positions.push(Reverse((position, handle)));
        if let Some(content) = contents.get(slot as usize) {
            self.index(IndexedRow { content: *content, number, handle });
        }
    }

    #[inline]
    fn index(&mut self, row: IndexedRow) {
        match self.first_by_content.entry(
            row.content[0],
            |other| other.content == row.content,
            |other| other.content[0],
        ) {
            Entry::Vacant(entry) => {
                entry.insert(row);
            }
            Entry::Occupied(entry) => {
                // Rows with equal content have the same sort key, so their numbers alone determine their
                // order.
                let first = entry.into_mut();
                let later = if row.number < first.number { std::mem::replace(first, row) } else { row };
                self.duplicates.insert((later.content, later.number), later.handle);
            }
        }
    }

    /// Removes the first row with this content from the index, and returns its handle.
    #[inline]
    fn unindex_first(&mut self, content: ContentHash) -> Option<u32> {
        let entry = self.first_by_content.find_entry(content[0], |other| other.content == content).ok()?;
        let next = self.duplicates.range((content, i64::MIN)..).next();
        let Some((&(_, number), &handle)) = next.filter(|((other, _), _)| *other == content) else {
            return Some(entry.remove().0.handle);
        };

        self.duplicates.remove(&(content, number));
        Some(std::mem::replace(entry.into_mut(), IndexedRow { content, number, handle }).handle)
    }

    #[inline]
    fn remove(&mut self, content: ContentHash) -> Option<u32> {
        self.unindex_first(content).map(|handle| self.mark_removed(handle))
    }

    fn pop_first(&mut self, contents: &[ContentHash]) -> Option<RankEntry<P>> {
        let Reverse((position, handle)) = self.positions.pop()?;
        self.free_handles.push(handle);
        let slot = self.mark_removed(handle);

        if let Some(content) = contents.get(slot as usize)
            && self.duplicates.remove(&(*content, position.number())).is_none()
        {
            self.unindex_first(*content);
        }
        Some(RankEntry { position, slot })
    }

    /// Marks a row as removed, and returns its slot. Removed rows are dropped from `positions` if they reach
    /// the top or make up more than half of it.
    #[inline]
    fn mark_removed(&mut self, handle: u32) -> u32 {
        let slot = std::mem::replace(&mut self.slots[handle as usize], NO_ROW);
        self.len -= 1;

        if self.positions.len() > 2 * self.len {
            self.drop_removed();
        }
        while let Some(&Reverse((_, first))) = self.positions.peek()
            && self.slots[first as usize] == NO_ROW
        {
            self.positions.pop();
            self.free_handles.push(first);
        }
        slot
    }

    #[cold]
    fn drop_removed(&mut self) {
        streamkeeper_sql_expr::work::count(self.positions.len());
        self.positions.retain(|Reverse((_, handle))| {
            let is_removed = self.slots[*handle as usize] == NO_ROW;
            if is_removed {
                self.free_handles.push(*handle);
            }
            !is_removed
        });
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use arrow::array::{ArrayRef, Int64Array, RecordBatch};
    use streamkeeper_sql_expr::spec::SortKey;

    use super::super::position::{IntegerPosition, MIN_NUMBER};
    use super::*;
    use crate::packed_rows::tests::Random;

    const STEP_COUNT: u32 = 1200;

    #[test]
    fn heap_yields_rows_in_the_same_order_as_a_sorted_collection() {
        let values: ArrayRef = Arc::new(Int64Array::from_iter_values(0..40));
        let order = [SortKey { column: 0, descending: false, nulls_first: false }];
        let keys =
            IntegerPosition::<2>::sort_keys(&order, &RecordBatch::try_from_iter([("key", values)]).unwrap());
        let keys = keys.unwrap();
        let as_pair =
            |found: Option<RankEntry<IntegerPosition<2>>>| found.map(|entry| (entry.position, entry.slot));

        for seed in streamkeeper_test_rounds::seeds(20, 2000) {
            let random = &mut Random::new(seed);
            let content_count = random.pick(&[2, 30, 500]);
            let drawn: Vec<usize> = (0..STEP_COUNT).map(|_| random.below(content_count)).collect();
            let is_changelog = random.below(4) > 0;
            let all_contents: Vec<ContentHash> =
                drawn.iter().map(|drawn| [*drawn as u64 % 7, *drawn as u64]).collect();
            let contents = if is_changelog { &all_contents[..] } else { &[] };

            let mut rest = RestRows::EMPTY;
            let mut sorted = RankedRows::Empty;
            for slot in 0..STEP_COUNT {
                let number = random.pick(&[1, -1]) * i64::from(slot);
                let position = IntegerPosition::new(&keys, drawn[slot as usize] % keys.len(), number);
                // Phases of growth and of decline alternate.
                if random.below(10) < [8, 2][slot as usize / 300 % 2] {
                    rest.insert(RankEntry { position, slot }, contents);
                    sorted.insert(RankEntry { position, slot }, contents);
                } else if random.below(100) == 0 {
                    rest.retain(|other| other % 5 != slot % 5, contents);
                    sorted.retain(|other| other % 5 != slot % 5);
                } else if is_changelog && random.below(3) > 0 {
                    let first_tie = position.with_number(MIN_NUMBER);
                    let content = contents[slot as usize];
                    let expected = sorted.remove(&first_tie, content, contents).map(|entry| entry.slot);
                    assert_eq!(rest.remove(&first_tie, content, contents), expected, "seed {seed}");
                } else {
                    assert_eq!(
                        as_pair(rest.pop_first(contents)),
                        as_pair(sorted.pop_first(contents)),
                        "seed {seed}"
                    );
                }

                assert_eq!(rest.slots().count(), sorted.len(), "seed {seed}");
                assert!(slot % 16 > 0 || rest.sorted().eq(sorted.iter()), "seed {seed}");
            }
        }
    }
}
