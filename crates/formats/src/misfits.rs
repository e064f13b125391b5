//! Isolates the rows of a columnar file whose values do not fit their columns, so that they are bad rows.
//!
//! A column is converted as a whole. Only if that fails are its values converted one by one.

use std::collections::BTreeMap;
use std::path::Path;

use arrow::array::{Array, ArrayRef, UInt32Array};
use arrow::buffer::BooleanBuffer;
use arrow::compute::take;
use streamkeeper_dataflow::bad_rows::{BadRow, BadRows};
use streamkeeper_dataflow::{OperatorError, OperatorResult};

/// The rows of the current batch that could not be converted.
#[derive(Default)]
pub(crate) struct Misfits {
    /// The destination of dead letters. Without one, the first misfit is an error.
    bad_rows: Option<BadRows>,
    /// The first error of each row, by its index in the batch.
    errors: BTreeMap<usize, OperatorError>,
}

impl Misfits {
    pub(crate) fn new(bad_rows: &BadRows) -> Self {
        Self { bad_rows: bad_rows.has_dead_letters().then(|| bad_rows.clone()), errors: BTreeMap::new() }
    }

    /// Converts a column. A value that fails becomes NULL, and its row is recorded.
    pub(crate) fn convert(
        &mut self,
        values: &ArrayRef,
        mut convert: impl FnMut(&ArrayRef) -> OperatorResult<ArrayRef>,
    ) -> OperatorResult<ArrayRef> {
        let converted = convert(values);
        if converted.is_ok() || self.bad_rows.is_none() {
            return converted;
        }

        // Copy the values, because a slice of a nested array still has the items of all rows.
        let mut convert_rows = |rows: Vec<Option<u32>>| -> OperatorResult<ArrayRef> {
            convert(&take(values, &UInt32Array::from(rows), None)?)
        };
        // If even no rows fail, the types are incompatible.
        convert_rows(Vec::new())?;

        let mut fitting_rows = Vec::with_capacity(values.len());
        for row in 0..values.len() {
            let mut index = Some(row as u32);
            if let Err(error) = convert_rows(vec![index]) {
                self.errors.entry(row).or_insert(error);
                index = None;
            }
            fitting_rows.push(index);
        }
        convert_rows(fitting_rows)
    }

    /// The rows of the batch that fit, or `None` if all do.
    pub(crate) fn fitting_rows(&self, row_count: usize) -> Option<BooleanBuffer> {
        if self.errors.is_empty() {
            return None;
        }
        Some(BooleanBuffer::collect_bool(row_count, |row| !self.errors.contains_key(&row)))
    }

    /// Reports the recorded rows of a batch that follows `rows_before` rows of its file.
    pub(crate) fn report(&mut self, path: &Path, rows_before: u64) -> OperatorResult<()> {
        let Some(bad_rows) = &self.bad_rows else { return Ok(()) };
        for (row, error) in std::mem::take(&mut self.errors) {
            let position = format!("{}, row {}", path.display(), rows_before + row as u64 + 1);
            bad_rows.reject(error, || BadRow::Record { bytes: Vec::new(), position: position.clone() })?;
        }
        Ok(())
    }
}
