//! Finds the rows on which an expression fails, and reports them as [bad rows](streamkeeper_dataflow::api::bad_rows).

use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray, RecordBatch, new_null_array};
use arrow::compute::concat;
use arrow::datatypes::{DataType as ArrowType, Int8Type};
use streamkeeper_connector_api::bad_rows::{self, retraction_id};
use streamkeeper_dataflow::api::bad_rows::BadRows;
use streamkeeper_dataflow::api::interrupt;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::expr::budget::Slicer;
use streamkeeper_sql_expr::expr::equality::in_order;
use streamkeeper_sql_expr::expr::error_rows::describe_failed_row;
use streamkeeper_sql_expr::expr::{ColumnarValue, EvalError, Expr, ExprRef};
use streamkeeper_types::row_kind::{DELETE, UPDATE_BEFORE};
use streamkeeper_types::schema::{DataType, Field};

use crate::row_kinds::{is_retraction, missing_row_kind, split_kinds};

/// A failed row of an append-only or retract stream.
pub(crate) struct FailedRow<'a> {
    pub(crate) fields: &'a [Field],
    pub(crate) values: &'a [ArrayRef],
    /// The values that the failing expression reads.
    pub(crate) arguments: &'a [ArrayRef],
    pub(crate) kind: i8,
}

impl FailedRow<'_> {
    /// The id of the row's error. Rows with equal arguments have one error, but each has its own dead letter.
    pub(crate) fn id(&self, bad_rows: &BadRows) -> OperatorResult<u64> {
        if bad_rows.has_dead_letters() {
            return Ok(retraction_id(self.fields, self.values, bad_rows));
        }
        Ok(row_ids(self.arguments, 1)?[0])
    }

    pub(crate) fn report(&self, bad_rows: &BadRows, error: OperatorError) -> OperatorResult<()> {
        let id = self.id(bad_rows)?;
        if matches!(self.kind, UPDATE_BEFORE | DELETE) {
            return bad_rows.retract_row(id, error);
        }
        bad_rows.withhold_row(id, error.clone(), || describe_failed_row(self.fields, self.values, &error))
    }
}

/// Matches the failed rows of a nondeterministic UDF, which can fail on a row but not on its retraction, or the
/// reverse. Its consumers do not rely on its values in a retraction.
pub(crate) struct UnrepeatableRows<'a> {
    pub(crate) bad_rows: &'a BadRows,
    pub(crate) fields: &'a [Field],
}

impl UnrepeatableRows<'_> {
    fn ids(&self, rows: &RecordBatch) -> OperatorResult<Vec<u64>> {
        let exact = (0..self.fields.len()).filter(|column| !self.bad_rows.inexact_columns().contains(column));
        row_ids(&Vec::from_iter(exact.map(|column| Arc::clone(rows.column(column)))), rows.num_rows())
    }

    /// Fails like an evaluation if a row retracts a pending one, so that it is isolated and reported.
    pub(crate) fn check(&self, rows: &RecordBatch) -> OperatorResult<()> {
        if !self.bad_rows.has_pending() {
            return Ok(());
        }

        let (_, kinds) = split_kinds(rows, "an expression")?;
        let mut changes = kinds.iter().zip(self.ids(rows)?);
        if changes.any(|(kind, id)| is_retraction(*kind) && self.bad_rows.is_pending(id)) {
            return Err(OperatorError::fatal("the retracted row has failed").of_bad_row());
        }
        Ok(())
    }

    /// Reports a failed change. Returns whether it retracts a row that may have been emitted.
    pub(crate) fn report(&self, row: &RecordBatch, error: OperatorError) -> OperatorResult<bool> {
        let id = self.ids(row)?[0];
        if !is_retraction(first_row_kind(row)?) {
            let describe = || describe_failed_row(self.fields, row.columns(), &error);
            self.bad_rows.withhold_row(id, error.clone(), describe)?;
            return Ok(false);
        }

        let is_pending = self.bad_rows.is_pending(id);
        if is_pending {
            self.bad_rows.retract_row(id, error)?;
        }
        Ok(!is_pending)
    }
}

/// A hash of each row's values, which ignores the order of map entries.
pub(crate) fn row_ids(columns: &[ArrayRef], row_count: usize) -> OperatorResult<Vec<u64>> {
    let columns = columns.iter().filter(|column| *column.data_type() != ArrowType::Null);
    bad_rows::row_ids(&columns.map(in_order).collect::<Result<Vec<_>, _>>()?, row_count)
}

/// The row kind of the first row of a changelog batch.
pub(crate) fn first_row_kind(batch: &RecordBatch) -> OperatorResult<i8> {
    let kinds = batch.columns().last().and_then(|kinds| kinds.as_primitive_opt::<Int8Type>());
    Ok(kinds.ok_or_else(|| missing_row_kind("an expression"))?.value(0))
}

/// Makes an error end [`isolate_failing_rows`] at once, if the job cannot continue after a bad row.
pub(crate) fn fail_unless_tolerant(bad_rows: &BadRows, error: OperatorError) -> OperatorError {
    if bad_rows.is_tolerant() { error } else { bad_rows.with_remedy(error).of_task() }
}

/// Explains why a job with a dead-letter table fails on a row whose retraction an operator could not match.
pub(crate) fn explain_unskippable(bad_rows: &BadRows, error: OperatorError) -> OperatorError {
    if !error.is_bad_row() || !bad_rows.has_dead_letters() {
        return error;
    }
    let explained = error.map_message(|error| format!(
        "{error} (the row cannot be a dead letter, because its retraction could not be matched: catch the error in \
         the UDF, or declare the UDF deterministic)"
    ));
    explained.of_task()
}

/// Like [`Slicer::for_each`], but bisects a slice that fails. `consume` receives all rows in order. It
/// receives each failed row alone, with its error. An error that is not caused by a row's values is returned
/// at once.
pub(crate) fn isolate_failing_rows<T>(
    slicer: &Slicer,
    batch: &RecordBatch,
    evaluate: &impl Fn(&RecordBatch) -> OperatorResult<T>,
    consume: &mut impl FnMut(&RecordBatch, OperatorResult<T>) -> OperatorResult<()>,
) -> OperatorResult<()> {
    let attempt = |slice: &RecordBatch| match evaluate(slice) {
        Err(error) if !error.is_bad_row() => Err(error),
        result => Ok(result),
    };
    slicer.for_each(batch, attempt, |slice, result| {
        let half = slice.num_rows() / 2;
        if result.is_ok() || half == 0 {
            return consume(slice, result);
        }
        interrupt::check()?;
        isolate_failing_rows(slicer, &slice.slice(0, half), evaluate, consume)?;
        isolate_failing_rows(slicer, &slice.slice(half, slice.num_rows() - half), evaluate, consume)
    })
}

/// Wraps an expression, so that it is NULL for the rows on which it fails.
pub fn null_on_error(expr: ExprRef) -> ExprRef {
    Arc::new(NullOnError(expr))
}

#[derive(Debug)]
struct NullOnError(ExprRef);

impl Expr for NullOnError {
    fn eval(&self, batch: &RecordBatch) -> Result<ColumnarValue, EvalError> {
        let result = self.0.eval(batch);
        if !result.as_ref().is_err_and(EvalError::is_bad_row) {
            return result;
        }

        let row_count = batch.num_rows();
        let half = row_count / 2;
        if half == 0 {
            return Ok(ColumnarValue::Array(new_null_array(&self.data_type().to_arrow(), row_count)));
        }
        let first = self.eval(&batch.slice(0, half))?.into_array(half)?;
        let second = self.eval(&batch.slice(half, row_count - half))?.into_array(row_count - half)?;
        concat(&[&first, &second])
            .map(ColumnarValue::Array)
            .map_err(|error| EvalError::new(error.to_string()))
    }

    fn data_type(&self) -> &DataType {
        self.0.data_type()
    }
}
