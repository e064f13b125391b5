//! Converts the per-key updates from a materialized table into a changelog.
//!
//! The operator stores the rows that it has emitted, so the table needs no state for a disconnected
//! subscriber. The table resends all rows between [`SNAPSHOT_BEGIN`] and [`SNAPSHOT_END`], and stored rows
//! that are not among them are retracted.
//!
//! Invariant: the emitted changelog materializes to the stored rows. A row that is resent unchanged produces
//! no output.

use std::sync::Arc;

use arrow::array::{
    Array, ArrayRef, AsArray, BooleanArray, Int8Array, Int64Array, RecordBatch, new_null_array,
};
use arrow::compute::{filter_record_batch, interleave};
use arrow::datatypes::{Int64Type, SchemaRef};
use streamkeeper_dataflow::api::operator::{Operator, OperatorContext, Output};
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::snapshot::state::SnapshotFn;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_types::row_kind::{DELETE, INSERT, UPDATE_AFTER, UPDATE_BEFORE};
use streamkeeper_types::schema::{Field, to_arrow_schema};

use super::BATCH_ROWS;
use super::increments::{is_increment, to_counts};
use super::rows::{TableRows, counts_and_epochs, with_count_column};
use crate::account::{Footprint, SqlOperator};
use crate::calc::changelog_schema;
use crate::join::keyed_rows::KeyedRows;
use crate::keyed::KeyedOperator;
use crate::keys::key_columns;

/// Marker in the count column: a full snapshot follows.
pub(super) const SNAPSHOT_BEGIN: i64 = -1;
/// Marker in the count column: the snapshot is complete.
pub(super) const SNAPSHOT_END: i64 = -2;

/// Creates a marker batch for [`SNAPSHOT_BEGIN`] or [`SNAPSHOT_END`].
pub(super) fn marker_batch(schema: &SchemaRef, marker: i64) -> OperatorResult<RecordBatch> {
    let mut columns: Vec<ArrayRef> =
        schema.fields().iter().map(|field| new_null_array(field.data_type(), 1)).collect();
    columns.pop();
    columns.push(Arc::new(Int64Array::from_value(marker, 1)));
    Ok(RecordBatch::try_new(schema.clone(), columns)?)
}

/// Operator that turns rows with counts into a changelog. Keys must be unique within a batch.
pub struct TableChangelogOperator {
    columns: Vec<Field>,
    key: Vec<usize>,
    /// The changelog schema: the emitted columns and the row kind.
    output: SchemaRef,
    /// Hashes the output columns, to detect unchanged rows.
    content_hasher: KeyedRows,
    rows: Option<KeyedOperator<TableRows>>,
}

impl TableChangelogOperator {
    /// Creates the operator, which emits the first `output_width` of `columns`.
    pub fn new(columns: Vec<Field>, key: Vec<usize>, output_width: usize) -> Self {
        let content_hasher = KeyedRows::new("followed", &columns[..output_width], &[], false, true, false);
        Self {
            output: changelog_schema(&columns[..output_width], true),
            content_hasher,
            columns,
            key,
            rows: None,
        }
    }

    /// The schema of the source's batches.
    pub fn input(columns: &[Field]) -> SchemaRef {
        to_arrow_schema(&with_count_column(columns))
    }

    fn rows(&mut self) -> OperatorResult<&mut KeyedOperator<TableRows>> {
        self.rows.as_mut().ok_or_else(|| OperatorError::fatal("the table is not open"))
    }

    /// Stores the `new` rows with their counts, and emits the changes from the previously stored rows.
    fn apply_counts(&mut self, new: RecordBatch, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        self.rows()?.split(new)?.into_iter().try_for_each(|piece| self.apply_piece(&piece, out))
    }

    fn apply_piece(&mut self, new: &RecordBatch, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        let keys = key_columns(new, &self.key)?;
        let output_width = self.output.fields().len() - 1;
        let old = self.rows()?.find(&keys, new.num_rows())?;
        self.rows()?.on_piece(0, new.clone(), out)?;

        let content = |rows: &RecordBatch| match output_width {
            0 => Ok(vec![0; rows.num_rows()]),
            _ => self.content_hasher.content_hashes(&rows.project(&(0..output_width).collect::<Vec<_>>())?),
        };
        let old_content = content(&old)?;
        let new_content = content(new)?;
        let before = counts_and_epochs(&old).0;
        let after = new.column(self.columns.len()).as_primitive::<Int64Type>();

        let mut changes: Vec<(usize, usize, i8)> = Vec::new();
        let mut emit_changes = |changes: &mut Vec<(usize, usize, i8)>| {
            let positions: Vec<_> = changes.iter().map(|(side, row, _)| (*side, *row)).collect();
            let columns =
                (0..output_width).map(|at| interleave(&[old.column(at), new.column(at)], &positions));
            let mut columns = columns.collect::<Result<Vec<_>, _>>()?;
            columns.push(Arc::new(Int8Array::from_iter_values(changes.drain(..).map(|(.., kind)| kind))));
            out.emit(RecordBatch::try_new(self.output.clone(), columns)?)
        };

        for row in 0..new.num_rows() {
            let before = if before.is_valid(row) { before.value(row) } else { 0 };
            let after = after.value(row);
            if before > 0 && after > 0 && old_content[row] != new_content[row] {
                changes.extend([(0, row, UPDATE_BEFORE), (1, row, UPDATE_AFTER)]);
            }
            for _ in 0..before.abs_diff(after) {
                changes.push(if after > before { (1, row, INSERT) } else { (0, row, DELETE) });
                if changes.len() >= BATCH_ROWS {
                    emit_changes(&mut changes)?;
                }
            }
        }
        if changes.is_empty() { Ok(()) } else { emit_changes(&mut changes) }
    }

    fn apply_increments(
        &mut self,
        increments: &RecordBatch,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let keys = key_columns(increments, &self.key)?;
        let rows = self.rows()?;
        let stored = rows.find(&keys, increments.num_rows())?;
        let counted = to_counts(increments, &keys, &stored, rows.tiers.state.epoch)?;
        self.apply_counts(counted, out)
    }

    /// Retracts the rows that were not received again since [`SNAPSHOT_BEGIN`].
    fn retract_missing_rows(&mut self, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        let schema = Self::input(&self.columns);
        let width = self.columns.len();
        let epoch = self.rows()?.tiers.state.epoch;
        let all = self.rows()?.snapshot_rows()?;
        all.read(&(0..width + 2).collect::<Vec<_>>(), &mut |rows| {
            let missing = filter_record_batch(
                &rows,
                &BooleanArray::from_unary(counts_and_epochs(&rows).1, |written| written < epoch),
            )?;
            if missing.num_rows() == 0 {
                return Ok(());
            }
            let zero_counts: ArrayRef = Arc::new(Int64Array::from_value(0, missing.num_rows()));
            self.apply_counts(
                RecordBatch::try_new(schema.clone(), [&missing.columns()[..width], &[zero_counts]].concat())?,
                out,
            )
        })
    }
}

impl SqlOperator for TableChangelogOperator {
    fn footprint(&self) -> Footprint<'_> {
        self.rows.as_ref().map_or(Footprint::Resident(0), SqlOperator::footprint)
    }
}

impl Operator<RecordBatch, RecordBatch> for TableChangelogOperator {
    fn open(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        if self.output.fields().len() > 1 {
            self.content_hasher.open()?;
        }
        self.rows = Some(KeyedOperator::open_and_restore(&self.columns, self.key.clone(), false, context)?);
        Ok(())
    }

    fn on_batch(
        &mut self,
        _input: usize,
        batch: RecordBatch,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        match batch.column(self.columns.len()).as_primitive::<Int64Type>().values().first() {
            Some(&SNAPSHOT_BEGIN) => self.rows().map(|rows| rows.tiers.state.epoch += 1),
            Some(&SNAPSHOT_END) => self.retract_missing_rows(out),
            Some(count) if is_increment(*count) => {
                self.rows()?.split(batch)?.iter().try_for_each(|piece| self.apply_increments(piece, out))
            }
            Some(_) => self.apply_counts(batch, out),
            None => Ok(()),
        }
    }

    fn builds_on(&mut self, checkpoint: CheckpointId) {
        self.rows.iter_mut().for_each(|rows| rows.builds_on(checkpoint));
    }

    fn snapshot(&mut self, checkpoint: CheckpointId) -> OperatorResult<Option<SnapshotFn>> {
        self.rows()?.snapshot_with_summary(checkpoint)
    }
}
