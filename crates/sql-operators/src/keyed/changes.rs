//! Tracks how each key in memory relates to its record in the [runs](super::cold).
//!
//! Invariant: an id without an entry belongs to a key that is changed and has no record. State that was never
//! written therefore needs no tracking.

use streamkeeper_dataflow::base::read_ahead::{from_here, places, read_ahead};
use streamkeeper_dataflow::base::renumbering::Renumbering;
use streamkeeper_dataflow::base::time::Timestamp;

use super::write_through::AppendedRow;
use crate::keys::{GroupTable, NO_GROUP};

/// The runs have the key's current state.
const UNCHANGED: u8 = 1;
/// The key was written ahead of the next checkpoint.
const WRITTEN_EARLY: u8 = 2;
const WRITTEN: u8 = UNCHANGED | WRITTEN_EARLY;
/// The runs have a record of the key, so its removal needs a tombstone.
const STORED: u8 = 4;
/// The record has pages.
const PAGED: u8 = 8;

/// The unit in which appends are counted. A record thus grows by at most 256 KiB before its key gets pages.
const APPEND_UNIT_BYTES: usize = 4;

#[derive(Default)]
pub(super) struct KeyChanges {
    /// The flags of each key id.
    flags: Vec<u8>,
    /// The timer in each key's record. The vector stays empty for an operator without timers.
    stored_timers: Vec<Timestamp>,
    /// The size of the [appends](super::write_through) in each key's record, in units of [`APPEND_UNIT_BYTES`].
    appended_units: Vec<u16>,
    /// The number of ids that are [written](Self::is_written).
    written_count: usize,
    unchanged_count: usize,
    /// The id at which the search for changed keys continues.
    cursor: u32,
    /// An estimate of the input rows whose changes are not written yet.
    pub(super) unwritten_rows: usize,
}

impl KeyChanges {
    fn flags_of(&self, id: u32) -> u8 {
        if (id as usize) < self.flags.len() { self.flags[id as usize] } else { 0 }
    }

    fn set(&mut self, id: u32, flags: u8, timer: Timestamp) {
        self.written_count += usize::from(flags & WRITTEN != 0);
        self.written_count -= usize::from(self.is_written(id));
        self.unchanged_count += usize::from(flags & UNCHANGED);
        self.unchanged_count -= usize::from(!self.is_changed(id));
        set_sparse(&mut self.flags, id, flags, 0);
        set_sparse(&mut self.stored_timers, id, timer, Timestamp::MAX);
    }

    /// Whether any key may have been written or loaded.
    pub(super) fn is_tracking(&self) -> bool {
        !self.flags.is_empty()
    }

    pub(super) fn is_changed(&self, id: u32) -> bool {
        self.flags_of(id) & UNCHANGED == 0
    }

    pub(super) fn is_stored(&self, id: u32) -> bool {
        self.flags_of(id) & STORED != 0
    }

    pub(super) fn is_paged(&self, id: u32) -> bool {
        self.flags_of(id) & PAGED != 0
    }

    pub(super) fn is_written_early(&self, id: u32) -> bool {
        self.flags_of(id) & WRITTEN_EARLY != 0
    }

    /// Whether a key is unchanged, or was already written ahead of the next checkpoint.
    fn is_written(&self, id: u32) -> bool {
        self.flags_of(id) & WRITTEN != 0
    }

    pub(super) fn written_count(&self) -> usize {
        self.written_count
    }

    /// The number of changed keys, less the removed keys that are still marked as unchanged.
    pub(super) fn changed_count(&self, table: &GroupTable) -> usize {
        table.len().saturating_sub(self.unchanged_count)
    }

    pub(super) fn stored_timer(&self, id: u32) -> Timestamp {
        if (id as usize) < self.stored_timers.len() {
            self.stored_timers[id as usize]
        } else {
            Timestamp::MAX
        }
    }

    pub(super) fn mark_changed(&mut self, ids: &[u32]) {
        if !self.is_tracking() {
            return;
        }
        let mut newly_changed = 0;
        let mut newly_unwritten = 0;
        for id in ids {
            if let Some(flags) = self.flags.get_mut(*id as usize) {
                newly_changed += usize::from(*flags & UNCHANGED);
                newly_unwritten += usize::from(*flags & WRITTEN == UNCHANGED);
                *flags &= !UNCHANGED;
            }
        }
        self.unchanged_count -= newly_changed;
        self.written_count -= newly_unwritten;
    }

    /// Like [`Self::mark_changed`], for rows of about `row_bytes` that only add to their keys. Returns the rows
    /// that the caller must append instead, whose keys are unchanged afterwards unless they outgrow their records.
    pub(super) fn mark_appended(
        &mut self,
        ids: &[u32],
        row_bytes: usize,
        is_new: impl Fn(u32) -> bool,
    ) -> Vec<AppendedRow> {
        let row_units = append_units(row_bytes);
        let id_end = ids.iter().filter(|id| **id != NO_GROUP).max().map_or(0, |id| *id as usize + 1);
        self.flags.resize(self.flags.len().max(id_end), 0);
        self.appended_units.resize(self.appended_units.len().max(id_end), 0);

        let mut appended = Vec::with_capacity(ids.len());
        for (row, &id) in ids.iter().enumerate() {
            if let Some(upcoming) = from_here(ids, row) {
                read_ahead(&self.flags, places(upcoming));
                read_ahead(&self.appended_units, places(upcoming));
            }
            if id == NO_GROUP {
                continue;
            }

            let starts_record = self.flags[id as usize] == 0 && is_new(id);
            if starts_record {
                self.mark_stored(id, Timestamp::MAX, false);
            }
            if self.flags[id as usize] & !WRITTEN_EARLY == UNCHANGED | STORED
                && self.stored_timer(id) == Timestamp::MAX
                && let Some(units) = self.appended_units[id as usize].checked_add(row_units)
            {
                self.appended_units[id as usize] = units;
                appended.push(AppendedRow { id, row: row as u32, starts_record });
            } else {
                self.mark_changed(&[id]);
            }
        }
        appended
    }

    /// Records the size of the appends in a loaded record.
    pub(super) fn set_appended_bytes(&mut self, id: u32, bytes: usize) {
        set_sparse(&mut self.appended_units, id, append_units(bytes), 0);
    }

    /// Records that the runs have a key's current state, with this timer.
    pub(super) fn mark_stored(&mut self, id: u32, timer: Timestamp, has_pages: bool) {
        self.set(id, UNCHANGED | STORED | if has_pages { PAGED } else { 0 }, timer);
        self.set_appended_bytes(id, 0);
    }

    /// Records that a key has neither rows nor a record.
    pub(super) fn mark_empty(&mut self, id: u32) {
        self.set(id, UNCHANGED, Timestamp::MAX);
    }

    pub(super) fn mark_written_early(&mut self, ids: &[u32]) {
        for &id in ids {
            self.set(id, self.flags_of(id) | WRITTEN_EARLY, self.stored_timer(id));
        }
    }

    /// Prepares an id for another key.
    pub(super) fn reset(&mut self, id: u32) {
        self.set(id, 0, Timestamp::MAX);
    }

    /// Copies the entry of a key from before its table was rebuilt.
    pub(super) fn copy_from(&mut self, old: &Self, old_id: u32, id: u32) {
        self.set(id, old.flags_of(old_id), old.stored_timer(old_id));
        let units = old.appended_units.get(old_id as usize).copied().unwrap_or(0);
        set_sparse(&mut self.appended_units, id, units, 0);
    }

    /// Returns the changed keys, and allows each key to be written early again.
    pub(super) fn begin_checkpoint(&mut self, table: &GroupTable) -> Vec<u32> {
        self.flags.iter_mut().for_each(|flags| *flags &= !WRITTEN_EARLY);
        self.written_count = self.unchanged_count;
        self.cursor = 0;
        self.unwritten_rows = 0;
        self.next_changed(table, usize::MAX)
    }

    /// Returns up to `limit` changed keys. Successive calls go round the table.
    pub(super) fn next_changed(&mut self, table: &GroupTable, limit: usize) -> Vec<u32> {
        self.next_without(UNCHANGED, table, limit)
    }

    /// Like [`Self::next_changed`], but skips the keys that were already written early.
    pub(super) fn next_unwritten(&mut self, table: &GroupTable, limit: usize) -> Vec<u32> {
        self.next_without(WRITTEN, table, limit)
    }

    fn next_without(&mut self, mask: u8, table: &GroupTable, limit: usize) -> Vec<u32> {
        let mut ids = Vec::new();
        for mut range in [self.cursor..u32::MAX, 0..self.cursor] {
            if ids.len() < limit {
                table.take_unflagged_ids(&mut range, &self.flags, mask, limit - ids.len(), &mut ids);
                self.cursor = range.start;
            }
        }
        ids
    }

    pub(super) fn renumber(&mut self, keys: &Renumbering) {
        keys.apply(&mut self.flags);
        keys.apply(&mut self.stored_timers);
        keys.apply(&mut self.appended_units);
        self.written_count = self.flags.iter().filter(|flags| **flags & WRITTEN != 0).count();
        self.unchanged_count = self.flags.iter().filter(|flags| **flags & UNCHANGED != 0).count();
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.flags.capacity()
            + self.stored_timers.capacity() * size_of::<Timestamp>()
            + self.appended_units.capacity() * size_of::<u16>()
    }
}

fn append_units(bytes: usize) -> u16 {
    u16::try_from(bytes.div_ceil(APPEND_UNIT_BYTES)).unwrap_or(u16::MAX)
}

/// Sets an element of a vector whose missing elements stand for `default`.
fn set_sparse<T: Copy + PartialEq>(values: &mut Vec<T>, id: u32, value: T, default: T) {
    if let Some(element) = values.get_mut(id as usize) {
        *element = value;
    } else if value != default {
        values.resize(id as usize, default);
        values.push(value);
    }
}
