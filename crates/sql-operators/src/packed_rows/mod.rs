//! Row storage for operators that replace their rows often, such as deduplication and Top-N.
//!
//! Retaining Arrow batches would retain their dead rows too, and reading a row would miss the cache once per
//! column. Here each row is [one byte string](layout) in a [slab], and a new row takes the place of a dead
//! one.
//!
//! The rows of a batch are first *staged*: they get slots, but stay in the batch. Only those that are still
//! live at [`PackedRows::commit`] are copied.
//!
//! Invariants: a slot identifies one row until that row is removed, even across compaction. No row is staged
//! between two batches. Holes that take a third of the slab start a compaction.

mod layout;
mod slab;
mod snapshot;
#[cfg(test)]
pub(crate) mod tests;

use arrow::array::ArrayRef;
use streamkeeper_dataflow::base::renumbering::Renumbering;
use streamkeeper_dataflow::spill::memory::vector_bytes;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::gather::{NO_ROW, take_rows};
use streamkeeper_types::schema::Field;

use self::layout::RowLayout;
use self::slab::{Location, Slab};
use crate::write_times::WriteTimes;

/// Holes up to this total size never cause a compaction on their own.
const TOLERATED_HOLE_BYTES: usize = 256 << 10;

/// A slab up to this size is compacted in one step.
const MIN_COMPACTION_STEP_BYTES: usize = 16 << 20;

/// With more slots, visiting all of them is a long pause, so the slab is [evacuated](Slab::evacuate) instead.
const MAX_VISITED_SLOTS: usize = 1 << 20;
const EVACUATION_STEP_BYTES: usize = 2 << 20;

/// New rows cannot reuse the old holes during an evacuation, so it must outrun them.
const EVACUATED_BYTES_PER_NEW_BYTE: usize = 4;

/// Stores rows as byte strings, and addresses them by stable slots.
pub(crate) struct PackedRows {
    layout: RowLayout,
    slab: Slab,
    /// The size of the holes after the last compaction or check for one.
    checked_hole_bytes: usize,
    /// The size of the slab after the last step of an evacuation.
    bytes_after_step: usize,
    /// The location of each slot's row.
    locations: Vec<Location>,
    free_slots: Vec<u32>,
    /// The columns of the current batch, and the slots that were allocated for its rows.
    staged_columns: Vec<ArrayRef>,
    staged_slots: Vec<u32>,
    /// The write time of each row. Set if rows expire individually.
    pub(crate) write_times: Option<WriteTimes>,
}

impl PackedRows {
    /// An empty store for rows with these columns.
    pub(crate) fn new(columns: &[Field]) -> Self {
        Self {
            layout: RowLayout::new(columns.iter().map(|column| column.data_type.to_arrow()).collect()),
            slab: Slab::default(),
            checked_hole_bytes: 0,
            bytes_after_step: 0,
            locations: Vec::new(),
            free_slots: Vec::new(),
            staged_columns: Vec::new(),
            staged_slots: Vec::new(),
            write_times: None,
        }
    }

    /// The number of live rows.
    pub(crate) fn len(&self) -> usize {
        self.locations.len() - self.free_slots.len()
    }

    /// One past the highest allocated slot.
    pub(crate) fn capacity(&self) -> usize {
        self.locations.len()
    }

    /// The approximate memory of the store, in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        let slots = vector_bytes(&self.locations, 0) + vector_bytes(&self.free_slots, 0);
        self.slab.memory_bytes() + slots + self.write_times.as_ref().map_or(0, WriteTimes::memory_bytes)
    }

    pub(crate) fn average_row_bytes(&self) -> usize {
        self.slab.memory_bytes().saturating_sub(self.slab.hole_bytes()) / self.len().max(1)
    }

    /// Allocates slots for the given `rows` of a batch, without copying them. [`PackedRows::commit`] must
    /// follow.
    pub(crate) fn stage(&mut self, columns: &[ArrayRef], rows: &[u32]) -> OperatorResult<Vec<u32>> {
        debug_assert!(self.staged_slots.is_empty(), "the previous batch was committed");
        self.layout.check_types(columns)?;
        if self.locations.len() + rows.len() >= NO_ROW as usize {
            return Err(OperatorError::fatal(
                "an operator holds more than 4 billion rows in one subtask; raise the parallelism",
            ));
        }

        let reused = self.free_slots.len().min(rows.len());
        let mut slots = Vec::with_capacity(rows.len());
        slots.extend(self.free_slots.drain(self.free_slots.len() - reused..));
        for (slot, row) in slots.iter().zip(rows) {
            self.locations[*slot as usize] = Location::Staged { row: *row };
        }
        slots.extend((self.locations.len() as u32..).take(rows.len() - reused));
        self.locations.extend(rows[reused..].iter().map(|row| Location::Staged { row: *row }));

        if let Some(times) = &mut self.write_times {
            times.set_to_now(&slots, self.locations.len());
        }
        self.staged_columns = columns.to_vec();
        self.staged_slots = slots.clone();
        Ok(slots)
    }

    /// Copies the staged rows that were not removed, and releases their batch.
    pub(crate) fn commit(&mut self) -> OperatorResult<()> {
        let slots = std::mem::take(&mut self.staged_slots);
        self.pack(&slots)?;
        self.staged_columns.clear();
        self.compact_if_sparse();
        Ok(())
    }

    /// Packs the rows in `slots` that are still staged. A slot may be repeated.
    fn pack(&mut self, slots: &[u32]) -> OperatorResult<()> {
        let mut packed_slots = Vec::with_capacity(slots.len());
        let mut rows = Vec::with_capacity(slots.len());
        for slot in slots {
            let location = &mut self.locations[*slot as usize];
            if let Location::Staged { row } = *location {
                *location = Location::Free;
                packed_slots.push(*slot);
                rows.push(row);
            }
        }
        if rows.is_empty() {
            return Ok(());
        }

        let locations = self.layout.pack(&self.staged_columns, &rows, &mut self.slab)?;
        for (slot, location) in packed_slots.into_iter().zip(locations) {
            self.locations[slot as usize] = location;
        }
        Ok(())
    }

    /// The columns of committed rows.
    pub(crate) fn gather(&self, slots: &[u32]) -> OperatorResult<Vec<ArrayRef>> {
        streamkeeper_sql_expr::work::count(slots.len());
        // Read the locations in a separate pass without branches, so that the cache misses overlap.
        let locations: Vec<Location> = slots.iter().map(|slot| self.locations[*slot as usize]).collect();
        let rows: Vec<&[u8]> = locations.into_iter().map(|location| self.slab.get(location)).collect();
        self.layout.unpack(&rows, 0..self.layout.width())
    }

    /// Like [`PackedRows::gather`], but rows may be staged. If all rows are staged, they are taken directly
    /// from their batch.
    pub(crate) fn gather_with_staged(&mut self, slots: &[u32]) -> OperatorResult<Vec<ArrayRef>> {
        let staged_row = |slot: &u32| match self.locations[*slot as usize] {
            Location::Staged { row } => Some(row),
            _ => None,
        };
        let rows: Vec<u32> = slots.iter().map_while(staged_row).collect();
        if !rows.is_empty() && rows.len() == slots.len() {
            streamkeeper_sql_expr::work::count(slots.len());
            return take_rows(&self.staged_columns, &rows);
        }

        self.pack(slots)?;
        self.gather(slots)
    }

    /// Removes live rows, and frees their slots for reuse.
    pub(crate) fn remove_all(&mut self, slots: &[u32]) {
        let take = |slot: &u32| std::mem::replace(&mut self.locations[*slot as usize], Location::Free);
        for location in slots.iter().map(take).collect::<Vec<_>>() {
            debug_assert!(!matches!(location, Location::Free), "a row is removed once");
            self.slab.release(location);
        }
        self.free_slots.extend_from_slice(slots);

        if let Some(times) = &mut self.write_times {
            for slot in slots {
                times.unindex(*slot);
            }
        }
    }

    /// Compacts a part of the slab if holes take a third of it. The part suffices to free the new holes.
    pub(crate) fn compact_if_sparse(&mut self) {
        let hole_bytes = self.slab.hole_bytes();
        if self.is_compacting()
            || hole_bytes > self.slab.memory_bytes() / 3 + self.locations.len() + TOLERATED_HOLE_BYTES
        {
            let new_hole_bytes = hole_bytes.saturating_sub(self.checked_hole_bytes);
            self.compact_up_to(MIN_COMPACTION_STEP_BYTES.max(3 * new_hole_bytes));
        }
        self.checked_hole_bytes = self.slab.hole_bytes();
    }

    /// Frees a part of the memory of removed rows, unless that memory is less than an eighth of the slab.
    pub(crate) fn compact(&mut self) {
        self.compact_up_to(MIN_COMPACTION_STEP_BYTES);
    }

    /// Whether [`Self::compact`] has further steps to take, even if the last one freed nothing.
    pub(crate) fn is_compacting(&self) -> bool {
        self.slab.is_evacuating()
    }

    fn has_many_holes(&self) -> bool {
        self.slab.hole_bytes() > self.slab.memory_bytes() / 8
    }

    fn compact_up_to(&mut self, max_bytes: usize) {
        if !self.is_compacting() && !self.has_many_holes() {
            return;
        }
        if self.locations.len() > MAX_VISITED_SLOTS {
            let growth = if self.is_compacting() {
                self.slab.memory_bytes().saturating_sub(self.bytes_after_step)
            } else {
                0
            };
            self.slab.evacuate(
                &mut self.locations,
                EVACUATION_STEP_BYTES.max(EVACUATED_BYTES_PER_NEW_BYTE * growth),
            );
            self.bytes_after_step = self.slab.memory_bytes();
        } else {
            self.slab.compact(&mut self.locations, max_bytes);
        }
        self.checked_hole_bytes = self.slab.hole_bytes();
    }

    /// Retains only the rows in `slots`, and updates those slots in place. Returns the mapping from old to
    /// new slots.
    pub(crate) fn retain(&mut self, slots: Vec<&mut u32>) -> Renumbering {
        if self.is_compacting() {
            self.slab.evacuate(&mut self.locations, usize::MAX);
        }

        let mut is_retained = vec![false; self.capacity()];
        slots.iter().for_each(|slot| is_retained[**slot as usize] = true);
        for (location, is_retained) in self.locations.iter().zip(&is_retained) {
            if !is_retained {
                self.slab.release(*location);
            }
        }

        let renumbering = Renumbering::new(is_retained);
        slots.into_iter().for_each(|slot| *slot = renumbering.get(*slot).unwrap_or(NO_ROW));
        renumbering.apply(&mut self.locations);
        self.free_slots = Vec::new();
        if let Some(times) = &mut self.write_times {
            times.renumber(&renumbering);
        }
        if self.has_many_holes() {
            self.slab.compact(&mut self.locations, usize::MAX);
        }
        self.checked_hole_bytes = self.slab.hole_bytes();
        renumbering
    }
}
