//! Removes the rows with a [failed result](ResultFailure) from the output of an aggregating operator, and reports
//! them as [bad rows](streamkeeper_dataflow::api::bad_rows).
//!
//! Invariant: once its errors are final, the emitted changelog materializes to exactly the valid rows.

use std::collections::BTreeMap;
use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray, Int8Array, RecordBatch, new_null_array};
use arrow::compute::{filter_record_batch, interleave};
use arrow::datatypes::{DataType as ArrowType, Int8Type, SchemaRef};
use streamkeeper_connector_api::bad_rows::placeholder;
use streamkeeper_dataflow::api::bad_rows::{BadRow, BadRows};
use streamkeeper_dataflow::api::operator::Output;
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::expr::error_rows::describe_failed_row;
use streamkeeper_sql_expr::expr::failed_results::ResultFailure;
use streamkeeper_types::row_kind::{DELETE, INSERT, UPDATE_AFTER, UPDATE_BEFORE};
use streamkeeper_types::schema::Field;

use crate::bad_rows::row_ids;
use crate::row_kinds::{changelog_schema, is_retraction};

const REQUIRED_ROW_NOTE: &str =
    "the row cannot be a dead letter, because other rows would be wrong without it";

/// Describes the output of an operator whose aggregate functions can fail.
#[derive(Debug, Clone, Default)]
pub struct ResultScreenSpec {
    pub output: Vec<Field>,
    /// The columns that can have failed results.
    pub fallible_columns: Vec<(usize, ResultFailure)>,
    /// The columns that are no aggregates.
    pub identity: Vec<usize>,
    /// Whether no two rows have the same identity.
    pub is_keyed: bool,
    pub has_update_before: bool,
    /// Whether other rows would be wrong without a failed row, so that it cannot be a dead letter.
    pub is_required: bool,
}

pub(crate) struct ResultScreen {
    spec: ResultScreenSpec,
    /// The output schema without and with the row kind column.
    schemas: [SchemaRef; 2],
    pub(crate) bad_rows: BadRows,
}

/// The first error of each failed row of a batch.
type RowErrors = BTreeMap<usize, OperatorError>;

impl ResultScreen {
    pub(crate) fn new(spec: ResultScreenSpec) -> Self {
        let schemas = [false, true].map(|is_changelog| changelog_schema(&spec.output, is_changelog));
        Self { spec, schemas, bad_rows: BadRows::default() }
    }

    /// Runs a call of the operator, and passes its valid rows to `out`.
    pub(crate) fn run<T>(
        &self,
        out: &mut dyn Output<RecordBatch>,
        call: impl FnOnce(&mut dyn Output<RecordBatch>) -> OperatorResult<T>,
    ) -> OperatorResult<T> {
        call(&mut ScreenedOutput { screen: self, out }).map_err(|error| self.bad_rows.with_remedy(error))
    }

    fn valid_rows(&self, batch: RecordBatch) -> OperatorResult<RecordBatch> {
        if self.spec.fallible_columns.is_empty() || batch.num_rows() == 0 {
            return Ok(batch);
        }

        let mut columns = batch.columns().to_vec();
        let mut errors = RowErrors::new();
        for &(index, failure) in self.spec.fallible_columns.iter().rev() {
            let failed = failure.errors(&columns[index]);
            columns[index] =
                with_placeholders(failure.values(&columns[index]), &self.spec.output[index], &failed)?;
            errors.extend(failed);
        }
        if self.spec.is_required {
            for error in errors.values_mut() {
                *error = error.map_message(|error| format!("{error} ({REQUIRED_ROW_NOTE})"));
            }
        }

        let width = self.spec.output.len();
        let schema = Arc::clone(&self.schemas[columns.len() - width]);
        if errors.is_empty() && !self.bad_rows.has_pending() {
            return Ok(RecordBatch::try_new(schema, columns)?);
        }

        let mut is_emitted = Vec::from_iter((0..batch.num_rows()).map(|row| !errors.contains_key(&row)));
        if let Some(column) = columns.get_mut(width) {
            let mut kinds = column.as_primitive::<Int8Type>().values().to_vec();
            self.report_changes(&batch, &kinds, &errors)?;
            errors.keys().for_each(|row| is_emitted[*row] = self.replace_change(*row, &mut kinds));
            *column = Arc::new(Int8Array::from(kinds));
        } else {
            for (row, error) in &errors {
                self.bad_rows.reject(error.clone(), || self.describe(&batch, *row, error))?;
            }
        }
        Ok(filter_record_batch(&RecordBatch::try_new(schema, columns)?, &is_emitted.into())?)
    }

    fn report_changes(&self, batch: &RecordBatch, kinds: &[i8], errors: &RowErrors) -> OperatorResult<()> {
        let ids = row_ids(batch.project(&self.spec.identity)?.columns(), kinds.len())?;
        for (row, id) in ids.into_iter().enumerate() {
            if self.spec.is_keyed {
                self.bad_rows.clear_keys([id]);
            }

            let Some(error) = errors.get(&row) else { continue };
            let describe = || self.describe(batch, row, error);
            match (is_retraction(kinds[row]), self.spec.is_keyed) {
                (true, true) => {}
                (true, false) => self.bad_rows.retract_row(id, error.clone())?,
                (false, true) => self.bad_rows.withhold_key(id, error.clone(), describe)?,
                (false, false) => self.bad_rows.withhold_row(id, error.clone(), describe)?,
            }
        }
        Ok(())
    }

    /// Adapts the row kinds to the failure of one change. Returns whether it is emitted, as a delete by key.
    fn replace_change(&self, row: usize, kinds: &mut [i8]) -> bool {
        if !self.spec.has_update_before {
            // While the job may still fail, the key retains its last valid row.
            let kind = std::mem::replace(&mut kinds[row], DELETE);
            return kind == DELETE || (kind == UPDATE_AFTER && self.bad_rows.has_dead_letters());
        }

        // The other half of an update must stand alone.
        if kinds[row] == UPDATE_AFTER && row > 0 && kinds[row - 1] == UPDATE_BEFORE {
            kinds[row - 1] = DELETE;
        } else if kinds[row] == UPDATE_BEFORE && kinds.get(row + 1) == Some(&UPDATE_AFTER) {
            kinds[row + 1] = INSERT;
        }
        false
    }

    /// Describes a row by its identity, so that all letters of a group have one id.
    fn describe(&self, batch: &RecordBatch, row: usize, error: &OperatorError) -> BadRow {
        let mut values = vec![new_null_array(&ArrowType::Null, 1); self.spec.output.len()];
        for &column in &self.spec.identity {
            values[column] = batch.column(column).slice(row, 1);
        }
        describe_failed_row(&self.spec.output, &values, error)
    }
}

/// Replaces the failed results by a value of the column's type.
fn with_placeholders(
    values: &ArrayRef,
    field: &Field,
    failed: &[(usize, OperatorError)],
) -> OperatorResult<ArrayRef> {
    if failed.is_empty() {
        return Ok(Arc::clone(values));
    }

    let mut positions = Vec::from_iter((0..values.len()).map(|row| (0, row)));
    failed.iter().for_each(|(row, _)| positions[*row] = (1, 0));
    Ok(interleave(&[values.as_ref(), placeholder(&field.data_type).as_ref()], &positions)?)
}

struct ScreenedOutput<'a> {
    screen: &'a ResultScreen,
    out: &'a mut dyn Output<RecordBatch>,
}

impl Output<RecordBatch> for ScreenedOutput<'_> {
    fn emit(&mut self, batch: RecordBatch) -> OperatorResult<()> {
        // The remedy of this operator does not apply to the error of another.
        self.out.emit(self.screen.valid_rows(batch)?).map_err(OperatorError::of_task)
    }

    fn watermark(&mut self, watermark: Timestamp) -> OperatorResult<()> {
        self.out.watermark(watermark).map_err(OperatorError::of_task)
    }
}
