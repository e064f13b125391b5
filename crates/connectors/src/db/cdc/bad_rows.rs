//! Withholds the changes whose values do not fit their columns.
//!
//! The reader thread emits such a change with NULLs, and marks it in an extra column. The task removes it, so
//! that its error is reported in order with the barriers.

use std::collections::BTreeMap;
use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray, BooleanArray, Int8Array, RecordBatch, StringArray};
use arrow::compute::filter_record_batch;
use arrow::datatypes::{DataType as ArrowType, Field as ArrowField, Int8Type, Schema};
use serde::{Deserialize, Serialize};
use streamkeeper_connector_api::bad_rows::{row_ids, to_json};
use streamkeeper_dataflow::api::bad_rows::{BadRow, BadRows};
use streamkeeper_dataflow::data::key_group::hash_bytes;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_types::row_kind::{DELETE, INSERT, UPDATE_BEFORE};
use streamkeeper_types::schema::{DataType, Field};

use super::rows::CdcProjection;

/// The name of the last column of a batch that has bad rows. It holds their [`Failure`]s as JSON.
const FAILURE_COLUMN: &str = "$failure";

/// The values of one change that could not be converted.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Failure {
    /// The table, and the row's key if it is known.
    pub(super) context: Option<String>,
    pub(super) reason: String,
    /// The server's text of each value, by its index in [`CdcProjection::columns`].
    pub(super) texts: BTreeMap<usize, String>,
}

impl Failure {
    fn error(&self) -> OperatorError {
        OperatorError::fatal(format!("{}: {}", self.context.as_deref().unwrap_or_default(), self.reason))
    }
}

/// The failures of a batch, by row.
pub(super) type Failures = BTreeMap<usize, Failure>;

pub(super) fn attach_failures(batch: RecordBatch, failures: &Failures) -> OperatorResult<RecordBatch> {
    if failures.is_empty() {
        return Ok(batch);
    }

    let marks =
        (0..batch.num_rows()).map(|row| failures.get(&row).map(|it| serde_json::json!(it).to_string()));
    let mut columns = batch.columns().to_vec();
    columns.push(Arc::new(StringArray::from_iter(marks)));
    let mut fields = batch.schema().fields().to_vec();
    fields.push(Arc::new(ArrowField::new(FAILURE_COLUMN, ArrowType::Utf8, true)));
    Ok(RecordBatch::try_new(Arc::new(Schema::new(fields)), columns)?)
}

impl CdcProjection {
    /// Reports the bad rows of a batch from the reader thread, and returns its other rows.
    pub(crate) fn withhold_bad_rows(
        &self,
        mut batch: RecordBatch,
        bad_rows: &BadRows,
    ) -> OperatorResult<RecordBatch> {
        let failures = self.detach_failures(&mut batch)?;
        let is_upsert = self.marks_unchanged;
        if failures.is_empty() && !(is_upsert && bad_rows.has_pending()) {
            return Ok(batch);
        }

        let mut columns = batch.columns().to_vec();
        let mut kinds = vec![INSERT; batch.num_rows()];
        if self.has_kinds {
            kinds.copy_from_slice(columns[self.output.len()].as_primitive::<Int8Type>().values());
        }
        let is_emitted = if is_upsert {
            self.screen_upserts(&batch, &kinds, &failures, bad_rows)?
        } else {
            self.screen_changes(&batch, &mut kinds, &failures, bad_rows)?
        };

        if self.has_kinds {
            columns[self.output.len()] = Arc::new(Int8Array::from(kinds));
            batch = RecordBatch::try_new(batch.schema(), columns)?;
        }
        Ok(filter_record_batch(&batch, &BooleanArray::from(is_emitted))?)
    }

    fn detach_failures(&self, batch: &mut RecordBatch) -> OperatorResult<Failures> {
        let width = self.output.len() + usize::from(self.has_kinds) + usize::from(self.marks_unchanged);
        let mut failures = Failures::new();
        if batch.num_columns() > width {
            for (row, mark) in batch.remove_column(width).as_string::<i32>().iter().enumerate() {
                let Some(mark) = mark else { continue };
                failures.insert(row, serde_json::from_str(mark).map_err(OperatorError::fatal)?);
            }
        }
        Ok(failures)
    }

    fn screen_changes(
        &self,
        batch: &RecordBatch,
        kinds: &mut [i8],
        failures: &Failures,
        bad_rows: &BadRows,
    ) -> OperatorResult<Vec<bool>> {
        let mut is_emitted = vec![true; kinds.len()];
        for (&row, failure) in failures {
            is_emitted[row] = false;
            let json = self.row_json(batch, row, failure);
            let id = hash_bytes(&json);
            if matches!(kinds[row], UPDATE_BEFORE | DELETE) {
                bad_rows.retract_row(id, failure.error())?;
                continue;
            }

            bad_rows.withhold_row(id, failure.error(), || BadRow::Row { json, values: Vec::new() })?;
            if row > 0 && kinds[row - 1] == UPDATE_BEFORE {
                kinds[row - 1] = DELETE;
            }
        }
        Ok(is_emitted)
    }

    /// A key retains its previous row. The reader fetches the values that its next update omits.
    fn screen_upserts(
        &self,
        batch: &RecordBatch,
        kinds: &[i8],
        failures: &Failures,
        bad_rows: &BadRows,
    ) -> OperatorResult<Vec<bool>> {
        let mut is_emitted = vec![true; kinds.len()];
        for (row, id) in row_ids(batch.project(&self.key)?.columns(), kinds.len())?.into_iter().enumerate() {
            let Some(failure) = failures.get(&row) else {
                bad_rows.clear_keys([id]);
                continue;
            };

            let bad_key: Vec<&String> =
                self.key.iter().filter_map(|key| failure.texts.get(&self.output[*key])).collect();
            let id = bad_key.iter().fold(id, |id, text| id.rotate_left(1) ^ hash_bytes(text.as_bytes()));
            if kinds[row] == DELETE {
                bad_rows.clear_keys([id]);
                is_emitted[row] = bad_key.is_empty();
                continue;
            }

            let json = self.row_json(batch, row, failure);
            is_emitted[row] = false;
            bad_rows.withhold_key(id, failure.error(), || BadRow::Row { json, values: Vec::new() })?;
        }
        Ok(is_emitted)
    }

    /// The physical columns of a row, with its bad values as text.
    fn row_json(&self, batch: &RecordBatch, row: usize, failure: &Failure) -> Vec<u8> {
        let mut fields = Vec::new();
        let mut values: Vec<ArrayRef> = Vec::new();
        for (index, column) in self.output.iter().zip(batch.columns()) {
            let Some(field) = self.columns.get(*index) else { continue };
            if let Some(text) = failure.texts.get(index) {
                fields.push(Field::new(&field.name, DataType::string()));
                values.push(Arc::new(StringArray::from(vec![text.as_str()])));
            } else {
                fields.push(field.clone());
                values.push(column.slice(row, 1));
            }
        }
        to_json(&fields, &values)
    }
}
