//! The rows that a Top-N stores, with the content hashes by which retractions find them, and their format in
//! checkpoints and spill files: the input columns, a sequence number, and the write time if rows expire.
//!
//! Invariant: insert-only input has no content hashes.

use std::sync::Arc;

use arrow::array::{ArrayRef, Int32Array, RecordBatch};
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::base::renumbering::Renumbering;
use streamkeeper_dataflow::spill::memory::vector_bytes;
use streamkeeper_sql_expr::expr::equality::in_order;

use super::RankSpec;
use super::ranked::ContentHash;
use crate::join::content::ContentHasher;
use crate::join::row_store::split_extra;
use crate::keyed::{KeyedStateDescriptor, RowJournals};
use crate::packed_rows::PackedRows;
use crate::write_times::{WriteTimes, stored_write_times, timed_fingerprint, timed_schema};

const STATE_NAME: &str = "rank";

/// The rows of all partitions.
pub(super) struct StoredRows {
    pub(super) packed: PackedRows,
    /// The content hash of each row, by slot.
    pub(super) contents: Vec<ContentHash>,
    /// Computes content hashes. Set if the input has retractions.
    hasher: Option<ContentHasher>,
    /// The number of unmatched retractions that the operator has not reported yet.
    pub(super) unmatched_retractions: u64,
    pub(super) journals: RowJournals,
}

/// Rows from a checkpoint or a spill file that were added to [`StoredRows`].
pub(super) struct LoadedRows {
    pub(super) rows: RecordBatch,
    pub(super) slots: Vec<u32>,
    pub(super) sequence_numbers: Vec<i32>,
}

impl StoredRows {
    pub(super) fn new(spec: &RankSpec) -> Self {
        Self {
            packed: PackedRows::new(&spec.input),
            contents: Vec::new(),
            hasher: spec.input_changelog.then(ContentHasher::new),
            unmatched_retractions: 0,
            journals: RowJournals::default(),
        }
    }

    /// Removes all rows, and frees their memory.
    pub(super) fn clear(&mut self, spec: &RankSpec) {
        let write_times = self.packed.write_times.as_ref().map(WriteTimes::empty_with_same_clock);
        self.packed = PackedRows::new(&spec.input);
        self.packed.write_times = write_times;
        self.contents = Vec::new();
        self.journals = RowJournals::default();
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.packed.memory_bytes() + vector_bytes(&self.contents, 0) + self.journals.memory_bytes()
    }

    pub(super) fn descriptor(&self, spec: &RankSpec) -> KeyedStateDescriptor {
        let mut descriptor =
            KeyedStateDescriptor::for_numbered_rows(STATE_NAME, &spec.input, &spec.partition);
        if self.packed.write_times.is_some() {
            descriptor.fingerprint = timed_fingerprint(&descriptor.fingerprint);
            descriptor.schema = timed_schema(&descriptor.schema);
        }
        descriptor
    }

    /// The content hash of each row. The result is empty for insert-only input.
    pub(super) fn content_hashes(&self, rows: &RecordBatch) -> OperatorResult<Vec<ContentHash>> {
        let Some(hasher) = &self.hasher else { return Ok(Vec::new()) };
        let columns = rows.columns().iter().map(in_order).collect::<Result<Vec<_>, _>>()?;
        let contents = hasher.hash_rows(&columns, rows.num_rows())?;
        Ok(contents.into_iter().map(|content| [content as u64, (content >> 64) as u64]).collect())
    }

    /// Sets the content hashes of new rows of a changelog, by slot, so that retractions can find them.
    pub(super) fn set_contents(&mut self, contents: impl Iterator<Item = (u32, ContentHash)>) {
        self.contents.resize(self.packed.capacity(), ContentHash::default());
        contents.for_each(|(slot, content)| self.contents[slot as usize] = content);
    }

    /// Indexes the write time of a row by its content, so that a duplicate renews it.
    #[inline]
    pub(super) fn register_write(&mut self, slot: u32) {
        if let Some(times) = &mut self.packed.write_times {
            times.index(slot, u128::from(self.contents[slot as usize][0]));
        }
    }

    /// The rows in these slots, in the stored format.
    pub(super) fn export(&self, slots: &[u32], sequence_numbers: Vec<i32>) -> OperatorResult<Vec<ArrayRef>> {
        let mut columns = self.packed.gather(slots)?;
        columns.extend(self.extra_columns(slots, sequence_numbers));
        Ok(columns)
    }

    /// The stored columns that follow those of the input.
    pub(super) fn extra_columns(&self, slots: &[u32], sequence_numbers: Vec<i32>) -> Vec<ArrayRef> {
        let mut columns: Vec<ArrayRef> = vec![Arc::new(Int32Array::from(sequence_numbers))];
        if let Some(times) = &self.packed.write_times {
            columns.push(Arc::new(times.column(slots)));
        }
        columns
    }

    /// Adds rows in the stored format. `width` is the number of input columns.
    pub(super) fn load(&mut self, mut stored: RecordBatch, width: usize) -> OperatorResult<LoadedRows> {
        let stored_times = stored_write_times(&stored, width).cloned();
        if stored_times.is_some() {
            stored.remove_column(stored.num_columns() - 1);
        }
        let (rows, sequence_numbers) = split_extra(&stored)?;

        let slots = self.packed.stage(rows.columns(), &Vec::from_iter(0..rows.num_rows() as u32))?;
        self.packed.commit()?;
        if let (Some(times), Some(stored_times)) = (&mut self.packed.write_times, stored_times) {
            slots.iter().zip(stored_times.values()).for_each(|(slot, time)| times.set(*slot, *time));
        }
        if self.hasher.is_some() {
            self.set_contents(slots.iter().copied().zip(self.content_hashes(&rows)?));
            slots.iter().for_each(|slot| self.register_write(*slot));
        }
        Ok(LoadedRows { rows, slots, sequence_numbers })
    }

    /// Retains only the rows in `slots`, and updates those slots in place.
    pub(super) fn retain(&mut self, keys: &Renumbering, slots: Vec<&mut u32>) {
        let slots = self.packed.retain(slots);
        slots.apply(&mut self.contents);
        self.journals.renumber(keys, &slots);
    }
}
