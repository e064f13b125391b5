//! Evaluates a Calc that withholds the rows that fail, as [bad rows](crate::bad_rows).

use std::sync::Arc;

use arrow::array::{AsArray, Int8Array, RecordBatch};
use arrow::compute::concat_batches;
use arrow::datatypes::Int8Type;
use streamkeeper_connector_api::bad_rows::{KeyOnlyRetractions, placeholder};
use streamkeeper_dataflow::api::operator::Output;
use streamkeeper_dataflow::data::batch::MAX_BATCH_BYTES;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::batch_size::array_bytes;
use streamkeeper_sql_expr::expr::ExprRef;
use streamkeeper_sql_expr::expr::error_rows::describe_failed_row;
use streamkeeper_types::row_kind::{DELETE, UPDATE_AFTER, UPDATE_BEFORE};

use super::{Calc, select, to_operator_error};
use crate::bad_rows::{
    FailedRow, UnrepeatableRows, explain_unskippable, first_row_kind, isolate_failing_rows, row_ids,
};
use crate::keys::key_columns;

/// How a Calc recognizes the change that cancels a failed row.
#[derive(Debug, Clone)]
pub enum FailedRowMatch {
    /// Nothing cancels a failed row, because the input is append-only.
    Never,
    /// A retraction cancels the failed row if both are equal in `columns`, the columns that the fallible
    /// expressions read.
    Retraction { columns: Vec<usize> },
    /// Like `Retraction`, but a retraction that has only its key is emitted as a delete, as for `Upsert`.
    RetractionOrKey {
        columns: Vec<usize>,
        key_only: KeyOnlyRetractions,
        delete_outputs: Vec<Option<ExprRef>>,
    },
    /// Like `Retraction`, for a nondeterministic UDF. Any other retraction that fails is emitted as a delete, unless
    /// the deterministic `filter` or `delete_outputs` fail, as they did for its row.
    Unrepeatable { filter: Option<ExprRef>, delete_outputs: Vec<Option<ExprRef>> },
    /// The next change of the same key cancels the failed row, since the input may omit the old rows of
    /// updates.
    Upsert {
        key: Vec<usize>,
        /// The projection to emit for a delete whose evaluation fails. `None` marks a computed output that is
        /// not part of the key.
        delete_outputs: Vec<Option<ExprRef>>,
    },
}

impl Calc {
    pub(super) fn with_remedy(&self, error: OperatorError) -> OperatorError {
        match self.failed_row_match {
            _ if self.spec.live.is_some() => error,
            Some(_) => self.bad_rows.with_remedy(error),
            None => explain_unskippable(&self.bad_rows, error),
        }
    }

    pub(super) fn process_withholding_bad_rows(
        &self,
        batch: &RecordBatch,
        matching: &FailedRowMatch,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let mut parts = Vec::new();
        let mut buffered_bytes = 0;
        isolate_failing_rows(
            &self.slicer,
            batch,
            &|slice| {
                if let FailedRowMatch::Unrepeatable { .. } = matching {
                    self.unrepeatable_rows().check(slice)?;
                }
                self.filter_and_project(slice)
            },
            &mut |slice, result| {
                if let FailedRowMatch::Upsert { key, .. } = matching
                    && self.bad_rows.has_pending()
                {
                    self.bad_rows.clear_keys(row_ids(&key_columns(slice, key)?, slice.num_rows())?);
                }
                if result.is_err()
                    && self.bad_rows.has_dead_letters()
                    && let Some(preceding) = parts.last_mut()
                {
                    self.end_update_as_delete(preceding)?;
                }
                let rows = result.or_else(|error| self.withhold_failed_row(slice, error, matching))?;
                let Some(rows) = rows else { return Ok(()) };

                let bytes: usize = rows.columns().iter().map(array_bytes).sum();
                if buffered_bytes + bytes > MAX_BATCH_BYTES {
                    self.emit_as_one_batch(&mut parts, out)?;
                    buffered_bytes = 0;
                }
                buffered_bytes += bytes;
                parts.push(rows);
                Ok(())
            },
        )?;
        self.emit_as_one_batch(&mut parts, out)
    }

    fn unrepeatable_rows(&self) -> UnrepeatableRows<'_> {
        UnrepeatableRows { bad_rows: &self.bad_rows, fields: &self.input }
    }

    /// Turns a trailing `-U` into a `-D`, because a consumer may ignore it in expectation of its `+U`.
    fn end_update_as_delete(&self, rows: &mut RecordBatch) -> OperatorResult<()> {
        if !self.spec.changelog {
            return Ok(());
        }

        let Some((kinds, values)) = rows.columns().split_last() else { return Ok(()) };
        let Some((&UPDATE_BEFORE, earlier)) = kinds.as_primitive::<Int8Type>().values().split_last() else {
            return Ok(());
        };

        let mut columns = values.to_vec();
        columns.push(Arc::new(Int8Array::from([earlier, &[DELETE]].concat())));
        *rows = self.output_batch(columns, rows.num_rows())?;
        Ok(())
    }

    /// Emits `parts` as one batch, so that the `-U` and `+U` of an update stay together.
    fn emit_as_one_batch(
        &self,
        parts: &mut Vec<RecordBatch>,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        if parts.len() > 1 {
            *parts = vec![concat_batches(&self.schema, parts.iter())?];
        }
        parts.pop().map_or(Ok(()), |rows| out.emit(rows))
    }

    /// Records the error of one row. Returns the row to emit in its place, if any.
    fn withhold_failed_row(
        &self,
        row: &RecordBatch,
        error: OperatorError,
        matching: &FailedRowMatch,
    ) -> OperatorResult<Option<RecordBatch>> {
        // An error that needs no row is due to the live configuration.
        if self.spec.live.is_some() && self.filter_and_project(&row.slice(0, 0)).is_err() {
            return Err(error);
        }

        let describe = || describe_failed_row(&self.input, row.columns(), &error);
        match matching {
            FailedRowMatch::Never => self.bad_rows.reject(error.clone(), describe)?,
            FailedRowMatch::Retraction { columns } | FailedRowMatch::RetractionOrKey { columns, .. } => {
                let arguments = &key_columns(row, columns)?;
                let kind = first_row_kind(row)?;
                let failed = FailedRow { fields: &self.input, values: row.columns(), arguments, kind };
                if let FailedRowMatch::RetractionOrKey { key_only, delete_outputs, .. } = matching
                    && matches!(kind, UPDATE_BEFORE | DELETE)
                    && key_only.matches(&self.input, row)
                    && !self.bad_rows.is_pending(failed.id(&self.bad_rows)?)
                {
                    return self.delete_by_key(row, delete_outputs);
                }
                failed.report(&self.bad_rows, error)?;
            }
            FailedRowMatch::Unrepeatable { filter, delete_outputs } => {
                if self.unrepeatable_rows().report(row, error)? {
                    return match filter.as_ref().map(|filter| select(filter, row)) {
                        Some(Err(error)) if error.is_bad_row() => Ok(None),
                        Some(Err(error)) => Err(error),
                        _ => self.delete_by_key(row, delete_outputs),
                    };
                }
            }
            FailedRowMatch::Upsert { key, delete_outputs } => {
                let kind = first_row_kind(row)?;
                if !matches!(kind, UPDATE_BEFORE | DELETE) {
                    self.bad_rows.withhold_key(
                        row_ids(&key_columns(row, key)?, 1)?[0],
                        error.clone(),
                        describe,
                    )?;
                }
                // The row that a dead letter has replaced must not remain in the result.
                if kind == DELETE || (kind == UPDATE_AFTER && self.bad_rows.has_dead_letters()) {
                    return self.delete_by_key(row, delete_outputs);
                }
            }
        }
        Ok(None)
    }

    /// Builds the delete to emit for a failed row, because the consumer may still hold an earlier row of the
    /// same key.
    fn delete_by_key(
        &self,
        row: &RecordBatch,
        outputs: &[Option<ExprRef>],
    ) -> OperatorResult<Option<RecordBatch>> {
        let mut columns = Vec::new();
        for (output, field) in outputs.iter().zip(&self.spec.output) {
            let Some(output) = output else {
                columns.push(placeholder(&field.data_type));
                continue;
            };
            match output.eval(row).and_then(|value| value.into_array(1)).map_err(to_operator_error) {
                Ok(value) => columns.push(value),
                Err(error) if !error.is_bad_row() => return Err(error),
                // Emit nothing: evaluating the key fails too, so no earlier version of the row was emitted.
                Err(_) => return Ok(None),
            }
        }
        columns.push(Arc::new(Int8Array::from(vec![DELETE])));
        self.output_batch(columns, 1).map(Some)
    }
}
