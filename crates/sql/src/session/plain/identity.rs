//! Generates the values of identity columns.

use arrow::array::{Array, AsArray, Int64Array, RecordBatch};
use arrow::compute::cast;
use arrow::datatypes::{DataType as ArrowType, Int64Type};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_sql_expr::expr::ExprRef;
use streamkeeper_sql_operators::materialized_table::TableTransaction;
use streamkeeper_sql_parser::parser::postgres::rules::Identity;

use super::TableHost;
use crate::session::direct::projection::evaluate;

/// The executable form of a [`GeneratedColumn`](streamkeeper_sql_planner::binder::write::GeneratedColumn).
pub(super) struct Generator {
    pub(super) column: usize,
    pub(super) identity: Identity,
    pub(super) condition: ExprRef,
}

impl Generator {
    /// Fills in the column of `rows`, which were computed from `input`.
    pub(super) fn fill(
        &self,
        input: &RecordBatch,
        rows: RecordBatch,
        transaction: &mut TableTransaction,
        host: &dyn TableHost,
    ) -> OperatorResult<RecordBatch> {
        let is_generated = evaluate(&self.condition, input)?.as_boolean().clone();
        let count = is_generated.true_count() as u64;
        if count == 0 {
            return Ok(rows);
        }
        let first = transaction.advance_sequence(self.column as u32, count, host)?;

        let (schema, mut columns, _) = rows.into_parts();
        let field = schema.field(self.column);
        let assigned = cast(&columns[self.column], &ArrowType::Int64)?;
        let mut values: Vec<Option<i64>> = assigned.as_primitive::<Int64Type>().iter().collect();
        for (row, position) in is_generated.values().set_indices().zip(first..) {
            values[row] = self.value_at(position);
        }

        // A value outside the range of the column's type becomes NULL.
        let values = cast(&Int64Array::from(values), field.data_type())?;
        if is_generated.values().set_indices().any(|row| values.is_null(row)) {
            let message =
                format!("the sequence of column \"{}\" has reached the limit of its type", field.name());
            return Err(OperatorError::from(SqlState::SequenceGeneratorLimitExceeded.error(message)));
        }
        columns[self.column] = values;
        Ok(RecordBatch::try_new(schema, columns)?)
    }

    fn value_at(&self, position: u64) -> Option<i64> {
        let Identity { start, increment, .. } = self.identity;
        i64::try_from(i128::from(start) + i128::from(position) * i128::from(increment)).ok()
    }
}
