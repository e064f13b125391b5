//! The journals of large partitions. A row's label is the absolute value of its stored sequence number.
//!
//! Invariant: the number of a patch's row orders it among its ties as its arrival does.

use streamkeeper_dataflow::OperatorResult;

use super::RankState;
use crate::keyed::{ChangedRows, JournalSize, Journals, PatchKind, Patches, StoredEntries};

impl Journals for RankState {
    fn start(&mut self, id: u32, _stored: &StoredEntries) {
        let listed = self.partitions.list_rows(&[id], &mut Vec::new());
        let labels = listed.sequence_numbers.iter().map(|number| number.unsigned_abs());

        // A key that was restored in several parts can repeat a number.
        let mut sorted = Vec::from_iter(labels.clone());
        sorted.sort_unstable();
        if sorted.is_sorted_by(|label, next| label < next) {
            self.stored.journals.start(id, listed.slots.into_iter().zip(labels), 0);
        } else {
            self.end(id);
        }
    }

    fn end(&mut self, id: u32) {
        self.stored.journals.end(id);
    }

    fn size(&self, _state: usize, id: u32) -> Option<JournalSize> {
        self.stored.journals.size(id, || self.stored.packed.average_row_bytes())
    }

    fn take(&mut self, _state: usize, ids: &[u32]) -> OperatorResult<Patches> {
        let ChangedRows { slots, owners, removed } = self.stored.journals.take(ids);
        let sign = if self.spec.newest_first { -1 } else { 1 };
        let numbers = slots.iter().map(|slot| sign * self.stored.journals.label(*slot) as i32);

        let columns = self.stored.export(&slots, numbers.collect())?;
        Ok(Patches { kind: PatchKind::RowsByNumber, columns, owners, removed })
    }
}
