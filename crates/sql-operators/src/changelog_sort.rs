//! Materializes a bounded changelog, and sorts the resulting rows.
//!
//! While the rows fit in memory, changes are applied to a hash index. Beyond that, the changes themselves are
//! sorted externally by their whole content, so that each retraction is adjacent to the row that it cancels.
//!
//! Invariant: both methods yield the same rows. Rows with equal sort keys are ordered by first appearance if
//! they come from memory, and by content if they come from disk.

use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray, BooleanArray, Int8Array, RecordBatch};
use arrow::compute::filter_record_batch;
use arrow::datatypes::{Int8Type, SchemaRef};
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::backend::store::ChunkReader;
use streamkeeper_dataflow::base::time::MAX_WATERMARK;
use streamkeeper_dataflow::spill::memory::MemoryShare;
use streamkeeper_sql_expr::spec::SortKey;
use streamkeeper_types::row_kind::{DELETE, INSERT, UPDATE_AFTER};
use streamkeeper_types::schema::Field;

use super::calc::changelog_schema;
use super::external_sort::{ExternalSort, encode_keys, grouping_order, rows_per_batch};
use super::materialized::MaterializedChangelog;
use super::parts::coalescing_reader;

/// Buffers a changelog until it ends.
pub(super) struct ChangelogSort {
    order: Vec<SortKey>,
    limit: Option<u64>,
    /// The columns, all nullable, and the row kind.
    schema: SchemaRef,
    /// The memory account of `resident_rows`.
    share: MemoryShare,
    /// The rows in memory. `None` once they have moved to `changes`, or were drained.
    resident_rows: Option<MaterializedChangelog>,
    /// The spilled insertions and deletions, ordered by sort key, then by the whole row, with deletions
    /// first.
    changes: ExternalSort,
}

impl ChangelogSort {
    /// Creates a sort of rows with these columns. Only the first `limit` rows by `order` are needed.
    pub(super) fn new(
        share: MemoryShare,
        columns: &[Field],
        order: &[SortKey],
        limit: Option<u64>,
    ) -> OperatorResult<Self> {
        let nullable =
            |column: &Field| Field::new(&column.name, column.data_type.clone().with_nullable(true));
        let non_key_columns =
            (0..columns.len()).filter(|column| order.iter().all(|key| key.column != *column));
        let deletions_first = SortKey { column: columns.len(), descending: true, nulls_first: true };
        let by_content = [order, &grouping_order(non_key_columns), &[deletions_first]].concat();

        Ok(Self {
            order: order.to_vec(),
            limit,
            schema: changelog_schema(&columns.iter().map(nullable).collect::<Vec<_>>(), true),
            changes: ExternalSort::new(share.beside(), by_content),
            share,
            resident_rows: Some(MaterializedChangelog::new(columns)?),
        })
    }

    pub(super) fn share(&self) -> &MemoryShare {
        &self.share
    }

    /// The approximate size of all rows, including the spilled ones.
    pub(super) fn data_bytes(&self) -> usize {
        self.resident_rows.as_ref().map_or_else(|| self.changes.data_bytes(), MaterializedChangelog::bytes)
    }

    fn data_column_count(&self) -> usize {
        self.schema.fields().len() - 1
    }

    /// Applies changes. A batch without row kinds has only insertions.
    pub(super) fn push(&mut self, batch: &RecordBatch) -> OperatorResult<()> {
        let Some(indexed) = &mut self.resident_rows else { return self.push_changes(batch) };
        indexed.apply(batch)?;
        // Charge twice the size, because the rows are copied when they are sorted or checkpointed.
        let is_too_large = self.share.is_too_large(2 * indexed.bytes());
        if is_too_large { self.spill() } else { self.share.check_growth(0) }
    }

    /// Moves the indexed rows to the external sort.
    fn spill(&mut self) -> OperatorResult<()> {
        let Some(indexed) = self.resident_rows.take() else { return Ok(()) };
        for_each_batch(&indexed, &mut |rows| self.push_changes(&rows))?;
        for deletions in self.early_deletions(&indexed)? {
            self.changes.push(deletions)?;
        }
        self.share.is_too_large(0);
        Ok(())
    }

    fn push_changes(&mut self, batch: &RecordBatch) -> OperatorResult<()> {
        self.changes.push(self.to_changes(batch)?)
    }

    /// Converts the retractions that arrived before their rows to DELETE changes.
    fn early_deletions(&self, indexed: &MaterializedChangelog) -> OperatorResult<Vec<RecordBatch>> {
        let batches = indexed.early_retractions(rows_per_batch(indexed.bytes(), indexed.len()))?;
        batches.iter().map(|rows| with_kind(&self.schema, rows, DELETE)).collect()
    }

    /// Converts a batch, with or without row kinds, to insertions and deletions that all have one schema.
    pub(super) fn to_changes(&self, batch: &RecordBatch) -> OperatorResult<RecordBatch> {
        let (columns, kinds) = batch.columns().split_at(self.data_column_count());
        let kinds: Int8Array = match kinds.first().and_then(|kinds| kinds.as_primitive_opt::<Int8Type>()) {
            Some(kinds) => {
                kinds.unary(|kind| if matches!(kind, INSERT | UPDATE_AFTER) { INSERT } else { DELETE })
            }
            None => Int8Array::from_value(INSERT, batch.num_rows()),
        };
        let columns = [columns, &[Arc::new(kinds) as ArrayRef]].concat();
        Ok(RecordBatch::try_new(self.schema.clone(), columns)?)
    }

    /// Removes all rows, and passes them to `emit` in sorted order, without row kinds.
    pub(super) fn drain(
        &mut self,
        emit: &mut dyn FnMut(RecordBatch) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        let Some(indexed) = self.resident_rows.take() else { return self.drain_changes(emit) };
        if self.order.is_empty() {
            for_each_batch(&indexed, emit)?;
        } else {
            // Release the memory that was reserved for the copy, because the sort charges the copy itself.
            self.share.is_too_large(indexed.bytes());
            let mut sort = ExternalSort::new(self.share.beside(), self.order.clone()).with_limit(self.limit);
            for_each_batch(&indexed, &mut |rows| sort.push(rows))?;
            drop(indexed);
            sort.drain(MAX_WATERMARK, emit)?;
        }
        self.share.is_too_large(0);
        Ok(())
    }

    fn drain_changes(
        &mut self,
        emit: &mut dyn FnMut(RecordBatch) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        let width = self.data_column_count();
        let columns = Vec::from_iter(0..width);
        let by_content = grouping_order(0..width);
        // The content of the last deletion, and how many insertions of it are still to be cancelled.
        let mut deleted_content = Vec::new();
        let mut pending_deletions = 0u64;
        self.changes.drain(MAX_WATERMARK, &mut |batch| {
            let contents = encode_keys(std::slice::from_ref(&batch), &by_content)?;
            let kinds = batch.column(width).as_primitive::<Int8Type>().values();
            let survives = kinds.iter().enumerate().map(|(row, kind)| {
                let content = contents.as_ref().map_or(&[][..], |contents| contents.row(row).data());
                if pending_deletions > 0 && content != deleted_content.as_slice() {
                    pending_deletions = 0;
                }
                let survives = *kind == INSERT && pending_deletions == 0;
                if *kind == DELETE {
                    content.clone_into(&mut deleted_content);
                    pending_deletions += 1;
                } else {
                    pending_deletions = pending_deletions.saturating_sub(1);
                }
                Some(survives)
            });
            emit(filter_record_batch(&batch.project(&columns)?, &survives.collect::<BooleanArray>())?)
        })
    }

    /// Captures all rows for a checkpoint. The rows have row kinds if they come from the external sort or
    /// include retractions. [`ChangelogSort::push`] restores both forms, in this and all earlier releases.
    pub(super) fn snapshot(&self) -> ChunkReader<RecordBatch> {
        let Some(indexed) = &self.resident_rows else { return self.changes.snapshot() };
        let chunks = indexed.capture();
        let deletions = self.early_deletions(indexed);
        let schema = self.schema.clone();

        coalescing_reader(vec![Box::new(move |emit| {
            let deletions = deletions?;
            for chunk in chunks {
                let rows = chunk.into_batch()?;
                emit(if deletions.is_empty() { rows } else { with_kind(&schema, &rows, INSERT)? })?;
            }
            deletions.into_iter().try_for_each(emit)
        })])
    }
}

/// Appends a column with one row kind to rows that have none.
fn with_kind(schema: &SchemaRef, rows: &RecordBatch, kind: i8) -> OperatorResult<RecordBatch> {
    let mut columns = rows.columns().to_vec();
    columns.push(Arc::new(Int8Array::from_value(kind, rows.num_rows())));
    Ok(RecordBatch::try_new(schema.clone(), columns)?)
}

/// Passes all rows to `emit`, in the order of their first appearance.
fn for_each_batch(
    rows: &MaterializedChangelog,
    emit: &mut dyn FnMut(RecordBatch) -> OperatorResult<()>,
) -> OperatorResult<()> {
    let slots = rows.in_order();
    slots.chunks(rows_per_batch(rows.bytes(), rows.len())).try_for_each(|slots| emit(rows.gather(slots)?))
}
