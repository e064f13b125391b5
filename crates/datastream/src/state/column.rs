//! A value for each slot of a state backend, stored by segment.

use streamkeeper_dataflow::spill::memory::vector_bytes;

use super::spill::{Slot, SlotMoves};

/// The values by segment and index. It may lack the last segments, and a segment's last slots.
pub(super) struct Column<T>(Vec<Vec<T>>);

impl<T> Default for Column<T> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<T: Default> Column<T> {
    #[inline]
    pub(super) fn get(&self, slot: Slot) -> Option<&T> {
        self.0.get(slot.segment())?.get(slot.index() as usize)
    }

    #[inline]
    pub(super) fn get_mut(&mut self, slot: Slot) -> Option<&mut T> {
        self.0.get_mut(slot.segment())?.get_mut(slot.index() as usize)
    }

    #[inline]
    pub(super) fn get_or_default(&mut self, slot: Slot) -> &mut T {
        if self.get(slot).is_none() {
            self.extend_to(slot);
        }
        &mut self.0[slot.segment()][slot.index() as usize]
    }

    #[inline(never)]
    fn extend_to(&mut self, slot: Slot) {
        self.segment_mut(slot.segment()).resize_with(slot.index() as usize + 1, T::default);
    }

    fn segment_mut(&mut self, segment: usize) -> &mut Vec<T> {
        if self.0.len() <= segment {
            self.0.resize_with(segment + 1, Vec::new);
        }
        &mut self.0[segment]
    }

    /// Moves the values of a divided segment to their new slots, and drops those that have none.
    pub(super) fn divide(&mut self, segment: usize, new_segment: usize, moves: &SlotMoves) {
        let Some(values) = self.0.get_mut(segment) else { return };
        let moved = moves.apply(values);
        if !moved.is_empty() {
            *self.segment_mut(new_segment) = moved;
        }
    }

    /// The size of a segment with `slot_count` slots.
    pub(super) fn memory_bytes(&self, segment: usize, slot_count: usize) -> usize {
        self.0.get(segment).map_or(0, |values| vector_bytes(values, slot_count))
    }
}
