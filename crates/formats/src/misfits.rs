//! Isolates the rows of a columnar file whose values do not fit their columns, so that they are bad rows.
//!
//! A column is converted as a whole. Only if that fails is it bisected.

use std::collections::BTreeMap;
use std::path::Path;

use arrow::array::{Array, ArrayRef, RecordBatch, UInt32Array};
use arrow::buffer::BooleanBuffer;
use arrow::compute::take;
use streamkeeper_dataflow::api::bad_rows::{BadRow, BadRows};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_types::schema::{DataType, Field};

use crate::codec::Encoder;
use crate::json::{JsonEncoder, JsonOptions};

/// Converts a stored value to the SQL type that holds it unchanged, if there is one.
pub(crate) type ToStoredType = fn(&ArrayRef) -> Option<(DataType, ArrayRef)>;

/// The rows of the current batch that could not be converted.
#[derive(Default)]
pub(crate) struct Misfits {
    bad_rows: BadRows,
    /// By the row's index in the batch.
    rows: BTreeMap<u32, Misfit>,
}

struct Misfit {
    first_error: OperatorError,
    /// The values that have failed, by column.
    stored_values: BTreeMap<usize, ArrayRef>,
}

impl Misfits {
    pub(crate) fn new(bad_rows: &BadRows) -> Self {
        Self { bad_rows: bad_rows.clone(), rows: BTreeMap::new() }
    }

    /// Converts a column. With a dead-letter table, a value that fails becomes NULL, and its row is recorded.
    pub(crate) fn convert(
        &mut self,
        column: usize,
        values: &ArrayRef,
        mut convert: impl FnMut(&ArrayRef) -> OperatorResult<ArrayRef>,
    ) -> OperatorResult<ArrayRef> {
        if let Ok(converted) = convert(values) {
            return Ok(converted);
        }

        // Copy the values, because a slice of a nested array still has the items of all rows.
        let copy = |rows: &[Option<u32>]| take(values, &UInt32Array::from_iter(rows), None);
        // If even no rows fail, the types are incompatible.
        convert(&copy(&[])?)?;

        let mut fitting_rows = Vec::from_iter((0..values.len() as u32).map(Some));
        let mut parts = vec![fitting_rows.as_mut_slice()];
        while let Some(part) = parts.pop() {
            let stored = copy(part)?;
            let Err(error) = convert(&stored) else { continue };
            if let [Some(row)] = *part {
                self.record(row, column, stored, error)?;
                part[0] = None;
            } else {
                let (first, second) = part.split_at_mut(part.len() / 2);
                parts.extend([second, first]);
            }
        }
        convert(&copy(&fitting_rows)?)
    }

    fn record(
        &mut self,
        row: u32,
        column: usize,
        stored: ArrayRef,
        error: OperatorError,
    ) -> OperatorResult<()> {
        if !self.bad_rows.has_dead_letters() {
            return Err(self.bad_rows.with_remedy(error.of_bad_row()).of_task());
        }

        let misfit =
            self.rows.entry(row).or_insert(Misfit { first_error: error, stored_values: BTreeMap::new() });
        misfit.stored_values.insert(column, stored);
        Ok(())
    }

    /// The rows of the batch that fit, or `None` if all do.
    pub(crate) fn fitting_rows(&self, row_count: usize) -> Option<BooleanBuffer> {
        if self.rows.is_empty() {
            return None;
        }
        Some(BooleanBuffer::collect_bool(row_count, |row| !self.rows.contains_key(&(row as u32))))
    }

    /// Reports the recorded rows of a batch that follows `rows_before` rows of its file. `columns` have only
    /// those rows.
    pub(crate) fn report(
        &mut self,
        path: &Path,
        rows_before: u64,
        fields: &[Field],
        columns: &[ArrayRef],
        to_stored_type: ToStoredType,
    ) -> OperatorResult<()> {
        for (index, (row, misfit)) in std::mem::take(&mut self.rows).into_iter().enumerate() {
            let mut fields = fields.to_vec();
            let mut values = Vec::from_iter(columns.iter().map(|column| column.slice(index, 1)));
            for (column, stored) in misfit.stored_values {
                if let Some((data_type, value)) = to_stored_type(&stored) {
                    fields[column].data_type = data_type;
                    values[column] = value;
                }
            }

            // The position identifies a row that has no JSON form.
            let bytes = to_json(&fields, values).unwrap_or_default();
            let position = format!("{}, row {}", path.display(), rows_before + u64::from(row) + 1);
            self.bad_rows.reject(misfit.first_error, || BadRow::Record { bytes, position })?;
        }
        Ok(())
    }
}

fn to_json(fields: &[Field], values: Vec<ArrayRef>) -> OperatorResult<Vec<u8>> {
    let row = RecordBatch::try_from_iter(fields.iter().map(|field| &field.name).zip(values))?;
    let mut json = Vec::new();
    JsonEncoder::new(JsonOptions::default(), fields).encode(&row, &mut json)?;
    json.pop_if(|last| *last == b'\n');
    Ok(json)
}
