//! Mini-batch aggregation (`table.exec.mini-batch.enabled`): emits one net change per group and input batch.
//!
//! Each input batch is one mini-batch, so no row is buffered, and the state is the same as without
//! mini-batching.
//!
//! Invariant: after each batch, the changelog materializes to the same groups as it does row by row.

use arrow::array::RecordBatch;
use arrow::compute::interleave;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::Output;
use streamkeeper_dataflow::data::batch::MAX_BATCH_BYTES;
use streamkeeper_types::row_kind::{DELETE, INSERT, UPDATE_AFTER, UPDATE_BEFORE};

use super::GroupAggregateState;
use crate::aggregate::{distinct_groups, mark_differences};

impl GroupAggregateState {
    /// Applies each row of `batch` to the group in `ids`, and emits the net changes.
    pub(super) fn process_mini_batch(
        &mut self,
        batch: &RecordBatch,
        ids: &[u32],
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let (groups, _) = distinct_groups(ids, self.table.capacity());
        // Split the batch if its results would exceed the byte limit of an output batch, as LISTAGG results
        // can.
        if groups.len() > 1 && self.aggregates.result_bytes(&groups).iter().sum::<usize>() > MAX_BATCH_BYTES {
            let (first, second) = ids.split_at(ids.len() / 2);
            self.process_mini_batch(&batch.slice(0, first.len()), first, out)?;
            return self.process_mini_batch(&batch.slice(first.len(), second.len()), second, out);
        }

        let existed: Vec<bool> = groups.iter().map(|group| self.has_rows(*group)).collect();
        if self.emits_every_new_result(batch) {
            self.accumulate(ids, batch)?;
            let kinds = existed.iter().map(|existed| if *existed { UPDATE_AFTER } else { INSERT }).collect();
            return self.emit(self.results(&groups)?, kinds, out);
        }

        let before = self.aggregates.evaluate(&groups)?;
        self.accumulate(ids, batch)?;
        let after = self.aggregates.evaluate(&groups)?;

        let mut is_unchanged = vec![!self.emits_unchanged || before.is_empty(); groups.len()];
        for (before, after) in before.iter().zip(&after) {
            mark_differences(before, after, &mut is_unchanged)?;
        }

        let mut kinds = Vec::new();
        let mut positions = Vec::new();
        for (position, group) in groups.iter().enumerate() {
            let changes: &[i8] = match (existed[position], self.has_rows(*group)) {
                (false, false) => &[],
                (false, true) => &[INSERT],
                (true, false) => &[DELETE],
                (true, true) if is_unchanged[position] => &[],
                (true, true) if self.spec.emit_update_before => &[UPDATE_BEFORE, UPDATE_AFTER],
                (true, true) => &[UPDATE_AFTER],
            };
            kinds.extend_from_slice(changes);
            positions.extend(changes.iter().map(|kind| (usize::from(is_new_row(*kind)), position)));
        }

        let changed: Vec<u32> = positions.iter().map(|(_, position)| groups[*position]).collect();
        let mut columns = self.table.key_columns(&changed)?;
        for (before, after) in before.iter().zip(&after) {
            columns.push(interleave(&[before.as_ref(), after.as_ref()], &positions)?);
        }
        self.emit(columns, kinds, out)
    }

    /// Whether processing `batch` emits the new result of every group in it, and retracts no old result.
    fn emits_every_new_result(&self, batch: &RecordBatch) -> bool {
        !self.spec.input_changelog
            && !self.spec.emit_update_before
            && self.aggregates.changes_with_each_row(batch)
    }
}

fn is_new_row(kind: i8) -> bool {
    matches!(kind, INSERT | UPDATE_AFTER)
}
