//! The journals of large keys. A row's label is its position among all rows that were stored for its key.

use streamkeeper_dataflow::OperatorResult;

use super::KeyedRows;
use crate::keyed::{ChangedRows, JournalSize, Journals, PatchKind, Patches, StoredEntries};

impl KeyedRows {
    fn start_journal(&mut self, key: u32, state: usize, stored: &StoredEntries) {
        let removed = stored.removed_positions.get(state).map_or(&[][..], Vec::as_slice);
        let mut gaps = removed.iter().peekable();
        let positions = (0..).filter(|position| gaps.next_if_eq(&position).is_none());

        let slots: Vec<u32> = self.slots_of_key(key).collect();
        let next_position = (slots.len() + removed.len()) as u32;
        self.journals.start(key, slots.into_iter().zip(positions), next_position);
    }

    /// Records that the number or the write time of a row has changed. A patch cannot change a stored row in
    /// place, so it replaces all rows that this store has of the key.
    #[inline]
    pub(super) fn record_update(&mut self, key: u32, slot: u32) {
        if !self.journals.is_stored(key, slot) {
            return;
        }
        for slot in Vec::from_iter(self.slots_of_key(key)) {
            self.journals.record_removal(key, slot);
            self.journals.record_addition(key, slot);
        }
    }
}

impl Journals for KeyedRows {
    fn start(&mut self, id: u32, stored: &StoredEntries) {
        self.start_journal(id, 0, stored);
    }

    fn end(&mut self, id: u32) {
        self.journals.end(id);
    }

    fn size(&self, _state: usize, id: u32) -> Option<JournalSize> {
        self.journals.size(id, || self.rows.average_row_bytes())
    }

    fn take(&mut self, _state: usize, ids: &[u32]) -> OperatorResult<Patches> {
        let ChangedRows { slots, owners, removed } = self.journals.take(ids);
        Ok(Patches { kind: PatchKind::RowsByPosition, columns: self.stored_rows(&slots)?, owners, removed })
    }
}

impl Journals for [KeyedRows; 2] {
    fn start(&mut self, id: u32, stored: &StoredEntries) {
        for (state, side) in self.iter_mut().enumerate() {
            side.start_journal(id, state, stored);
        }
    }

    fn end(&mut self, id: u32) {
        self.iter_mut().for_each(|side| side.end(id));
    }

    fn size(&self, state: usize, id: u32) -> Option<JournalSize> {
        self[state].size(state, id)
    }

    fn take(&mut self, state: usize, ids: &[u32]) -> OperatorResult<Patches> {
        self[state].take(state, ids)
    }
}
