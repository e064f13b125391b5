//! Counts a group's values in a vector that is sorted only when it is full, or when it is read.
//!
//! A batch query or a window evaluates each group once, and sorting is many times faster than inserting into
//! a tree. The caller moves the values of a large group to a tree if it evaluates the group repeatedly.
//!
//! Invariant: a buffer grows only after equal values were merged, so its size depends on the number of
//! distinct values, and not on the number of rows.

use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::base::renumbering::Renumbering;
use streamkeeper_dataflow::spill::memory::vector_bytes;

use super::{BOX_OVERHEAD_BYTES, growth};
use crate::keys::EncodedSortKey;

/// A buffer with up to this many distinct values is scanned for each result, instead of becoming a tree.
const MAX_SCANNED_VALUES: usize = 16;

/// The minimum number of values that can be appended between two sorts of a full buffer.
const MIN_FREE_ENTRIES: usize = 4;

/// Reports the memory that a value owns beyond its own size.
pub(super) trait HeapBytes {
    fn heap_bytes(&self) -> usize;
}

impl HeapBytes for i64 {
    fn heap_bytes(&self) -> usize {
        0
    }
}

impl HeapBytes for EncodedSortKey {
    fn heap_bytes(&self) -> usize {
        match self {
            Self::Short(..) => 0,
            Self::Long(bytes) => bytes.len() + BOX_OVERHEAD_BYTES,
        }
    }
}

/// Values with their counts, which may be negative.
pub(super) struct CountBuffer<V> {
    entries: Vec<(V, i64)>,
    /// The heap memory of the values in `entries`.
    value_bytes: usize,
    is_sorted: bool,
    was_evaluated: bool,
}

impl<V> Default for CountBuffer<V> {
    fn default() -> Self {
        Self { entries: Vec::new(), value_bytes: 0, is_sorted: true, was_evaluated: false }
    }
}

impl<V> HeapBytes for CountBuffer<V> {
    fn heap_bytes(&self) -> usize {
        self.entries.capacity() * size_of::<(V, i64)>() + self.value_bytes
    }
}

impl<V: Ord + HeapBytes> CountBuffer<V> {
    #[inline]
    pub(super) fn add(&mut self, value: V, count: i64) -> OperatorResult<()> {
        if self.entries.len() == self.entries.capacity() {
            self.sort()?;
            let free_entries = self.entries.len().max(MIN_FREE_ENTRIES);
            growth::reserve_exact(&mut self.entries, free_entries)?;
        }
        self.value_bytes += value.heap_bytes();
        self.entries.push((value, count));
        self.is_sorted = false;
        Ok(())
    }

    /// Sorts the values, merges equal ones, and drops those whose count is zero.
    pub(super) fn sort(&mut self) -> OperatorResult<()> {
        if self.is_sorted {
            return Ok(());
        }

        // The stable sort needs a scratch buffer, but it does not sort the sorted prefix again.
        let _reservation = growth::reserve_doubling(size_of_val(self.entries.as_slice()) / 2)?;
        self.entries.sort_by(|a, b| a.0.cmp(&b.0));
        self.entries.dedup_by(|next, first| {
            let is_equal = next.0 == first.0;
            if is_equal {
                first.1 += next.1;
            }
            is_equal
        });
        self.entries.retain(|(_, count)| *count != 0);
        self.value_bytes = self.entries.iter().map(|(value, _)| value.heap_bytes()).sum();
        self.is_sorted = true;
        Ok(())
    }

    /// Sorts the values for a result. Returns whether the caller should move them to a tree, because they are
    /// many and this is not their first result.
    pub(super) fn sort_for_result(&mut self) -> OperatorResult<bool> {
        self.sort()?;
        let was_evaluated = std::mem::replace(&mut self.was_evaluated, true);
        Ok(was_evaluated && self.entries.len() > MAX_SCANNED_VALUES)
    }

    /// The values and their counts. After a sort, they are distinct and ascending.
    pub(super) fn entries(&self) -> &[(V, i64)] {
        &self.entries
    }

    /// Empties the buffer, and returns its entries.
    pub(super) fn take(&mut self) -> Vec<(V, i64)> {
        std::mem::take(self).entries
    }
}

/// The state of each group, with the total of their heap memory.
#[derive(Default)]
pub(super) struct MeasuredGroups<G> {
    groups: Vec<G>,
    heap_bytes: usize,
}

impl<G: Default + HeapBytes> MeasuredGroups<G> {
    pub(super) fn get(&self, group: u32) -> &G {
        &self.groups[group as usize]
    }

    #[inline]
    pub(super) fn modify<R>(&mut self, group: u32, change: impl FnOnce(&mut G) -> R) -> R {
        let state = &mut self.groups[group as usize];
        self.heap_bytes -= state.heap_bytes();
        let result = change(state);
        self.heap_bytes += state.heap_bytes();
        result
    }

    pub(super) fn grow(&mut self, groups: usize) {
        if groups > self.groups.len() {
            self.groups.resize_with(groups, G::default);
        }
    }

    pub(super) fn reset(&mut self, group: u32) {
        self.modify(group, |state| *state = G::default());
    }

    pub(super) fn renumber(&mut self, groups: &Renumbering) {
        groups.apply(&mut self.groups);
        self.heap_bytes = self.groups.iter().map(G::heap_bytes).sum();
    }

    pub(super) fn memory_bytes(&self, groups: usize) -> usize {
        vector_bytes(&self.groups, groups) + self.heap_bytes
    }
}
