//! Reports the batches that only add rows to the state, so that these are appended to their keys' records.

use std::sync::Arc;

use arrow::array::{Int32Array, RecordBatch};
use streamkeeper_dataflow::OperatorResult;

use super::RegularJoinState;
use crate::join::row_store::NO_ROW;
use crate::join::rules::InputChanges;
use crate::keyed::{AppendedRow, LastAccess};

impl RegularJoinState {
    /// Whether no row of an input removes a stored row, or changes its match count.
    fn only_adds_rows(&self, input: usize) -> bool {
        !self.sides[input].changelog
            && !self.sides[1 - input].counts_associations
            && !self.rules.is_left_only()
    }

    /// Records the access of a batch whose rows are not linked yet. Returns the rows to write through.
    pub(super) fn touch_keys(&self, changes: &InputChanges, access: &mut LastAccess) -> Vec<AppendedRow> {
        let InputChanges { input, rows, keys, .. } = changes;
        if !self.only_adds_rows(*input) {
            access.touch(*input, keys);
            return Vec::new();
        }
        access.touch_for_append(*input, &self.keys, keys, rows, |key| !self.has_rows(key))
    }

    /// Passes on the `appended` rows of a joined batch, with their match counts.
    pub(super) fn write_through(
        &mut self,
        changes: &InputChanges,
        appended: Vec<AppendedRow>,
        access: &mut LastAccess,
    ) -> OperatorResult<()> {
        if appended.is_empty() {
            return Ok(());
        }

        let side = &self.sides[changes.input];
        let mut columns = changes.rows.columns().to_vec();
        if side.counts_associations {
            let match_count = |slot: &u32| if *slot == NO_ROW { 0 } else { side.associations(*slot) };
            columns.push(Arc::new(Int32Array::from_iter_values(changes.slots.iter().map(match_count))));
        }
        let rows = RecordBatch::try_new(side.stored_schema(), columns)?;
        access.append(&mut self.keys, changes.input, rows, appended);
        Ok(())
    }
}
