//! Holds a sink's changes until a transaction boundary, and then emits their net effect.
//!
//! The changes of one transaction reach a join or an aggregation one by one, so its output passes through rows that
//! no state of the database explains. At a boundary, all those rows have been retracted.
//!
//! Invariants: the operator only removes changes, and never reorders them. A keyed sink gets the last change of
//! every key, which a replay relies on. No change waits past a barrier, so there is no checkpointed state.

use arrow::array::{BooleanArray, RecordBatch};
use arrow::compute::filter_record_batch;
use streamkeeper_dataflow::batch::Rows;
use streamkeeper_dataflow::operator::{Operator, OperatorContext, Output};
use streamkeeper_dataflow::{OperatorResult, notice};

use super::account::{Footprint, SqlOperator};
use super::change_buffer::{is_retraction, split_kinds};
use super::keys::{GroupTable, key_columns};

/// The changes are released before their boundary if they take more memory than this.
const MAX_BUFFERED_BYTES: usize = 64 << 20;

/// They are also released if they exceed this fraction (1/n) of the subtask's part of the state memory.
const MEMORY_DIVISOR: usize = 8;

/// Which changes a sink does not need.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Netting {
    /// All but the last change of each key.
    Upserts,
    /// The rows that a later change of their key replaces. Retractions stay, because they locate stored rows.
    KeyedRows,
    /// Each row that is retracted, and its retraction. The key must consist of all columns.
    Pairs,
}

impl Netting {
    /// Whether each change is needed, given the id of its key and its row kind.
    fn needed_changes(self, ids: &[u32], kinds: &[i8]) -> Vec<bool> {
        let mut is_needed = vec![true; ids.len()];
        // A stack of the removable changes of each key, linked through `previous`.
        let mut latest: Vec<Option<usize>> = vec![None; ids.iter().max().map_or(0, |max| *max as usize + 1)];
        let mut previous = vec![None; ids.len()];

        for (change, (id, kind)) in ids.iter().zip(kinds).enumerate() {
            let latest = &mut latest[*id as usize];
            let retracts = is_retraction(*kind);
            if let Some(replaced) = *latest
                && (retracts || self != Self::Pairs)
            {
                is_needed[replaced] = false;
                is_needed[change] = self != Self::Pairs;
                *latest = previous[replaced];
            }
            if !retracts || self == Self::Upserts {
                previous[change] = latest.replace(change);
            }
        }
        is_needed
    }
}

/// Buffers a changelog until it is flushed. All changes of a key must reach the same subtask.
pub struct TransactionBuffer {
    key: Vec<usize>,
    netting: Netting,
    batches: Vec<RecordBatch>,
    bytes: usize,
    max_bytes: usize,
    has_warned: bool,
}

impl TransactionBuffer {
    pub fn new(key: Vec<usize>, netting: Netting) -> Self {
        Self { key, netting, batches: Vec::new(), bytes: 0, max_bytes: MAX_BUFFERED_BYTES, has_warned: false }
    }
}

impl SqlOperator for TransactionBuffer {
    fn footprint(&self) -> Footprint<'_> {
        Footprint::Resident(self.bytes)
    }
}

impl Operator<RecordBatch, RecordBatch> for TransactionBuffer {
    fn open(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        self.max_bytes =
            MAX_BUFFERED_BYTES.min(context.memory.limit() / context.parallelism / MEMORY_DIVISOR);
        Ok(())
    }

    fn on_batch(
        &mut self,
        _: usize,
        batch: RecordBatch,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        self.bytes += batch.num_bytes();
        self.batches.push(batch);
        if self.bytes <= self.max_bytes {
            return Ok(());
        }

        if !std::mem::replace(&mut self.has_warned, true) {
            notice::warn(format_args!(
                "a transaction or snapshot has more than {} KiB of changes for one subtask of a sink, which gets \
                 them in parts, and may briefly show intermediate rows. See \
                 docs/connectors/shared-readers.md#transactions",
                self.max_bytes >> 10
            ));
        }
        self.flush(out)
    }

    fn flush(&mut self, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        let batches = std::mem::take(&mut self.batches);
        self.bytes = 0;
        let Some(first) = batches.first() else { return Ok(()) };

        let key_types =
            Vec::from_iter(self.key.iter().map(|column| first.column(*column).data_type().clone()));
        let mut keys = GroupTable::new(&key_types)?;
        let mut ids = Vec::new();
        let mut kinds = Vec::new();
        for batch in &batches {
            let mut batch_ids = Vec::new();
            keys.intern(&key_columns(batch, &self.key)?, batch.num_rows(), &mut batch_ids)?;
            ids.extend(batch_ids);
            kinds.extend_from_slice(split_kinds(batch, "a transaction buffer")?.1);
        }

        let is_needed = BooleanArray::from(self.netting.needed_changes(&ids, &kinds));
        let mut offset = 0;
        for batch in batches {
            out.emit(filter_record_batch(&batch, &is_needed.slice(offset, batch.num_rows()))?)?;
            offset += batch.num_rows();
        }
        Ok(())
    }

    fn before_stop(&mut self, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        self.flush(out)
    }

    fn finish(&mut self, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        self.flush(out)
    }
}

#[cfg(test)]
mod tests {
    use streamkeeper_types::row_kind::{DELETE, INSERT};

    use super::*;

    #[test]
    fn replaced_rows_are_removed_and_keyed_sinks_get_the_last_change() {
        let ids = [0, 0, 1, 0, 0, 1];
        let kinds = [DELETE, INSERT, INSERT, DELETE, INSERT, DELETE];
        assert_eq!(Netting::Upserts.needed_changes(&ids, &kinds), [false, false, false, false, true, true]);
        assert_eq!(Netting::KeyedRows.needed_changes(&ids, &kinds), [true, false, false, true, true, true]);
        assert_eq!(Netting::Pairs.needed_changes(&ids, &kinds), [true, false, false, false, true, false]);
    }

    #[test]
    fn each_retraction_cancels_one_of_several_equal_rows() {
        let kinds = [INSERT, INSERT, INSERT, DELETE, DELETE];
        assert_eq!(Netting::Pairs.needed_changes(&[0; 5], &kinds), [true, false, false, false, false]);
    }
}
