//! Compiles and evaluates the expressions of a write.
//!
//! An expression reads the arguments of a [prepared write](super::prepared) as further columns after those of its
//! input.

use std::sync::Arc;

use arrow::array::{ArrayRef, RecordBatch, UInt32Array};
use arrow::compute::take_record_batch;
use arrow::datatypes::{Schema, SchemaRef};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::expr::parameter::argument_index;
use streamkeeper_sql_expr::expr::{EvalContext, ExprRef, ScalarExpr, compile};
use streamkeeper_types::schema::{Field, to_arrow_schema};

use crate::session::Result;

/// Compiles an expression whose input has `width` columns.
pub(super) fn compile_over(expr: &ScalarExpr, width: usize, ctx: &EvalContext) -> Result<ExprRef> {
    let expr = expr.rewrite(&|node| match argument_index(&node) {
        Some(index) => ScalarExpr::Column {
            index: width + index,
            name: format!("${}", index + 1),
            data_type: node.data_type().clone(),
        },
        None => node,
    });
    Ok(compile(&expr, ctx)?)
}

pub(super) fn evaluate(expr: &ExprRef, rows: &RecordBatch) -> OperatorResult<ArrayRef> {
    let value = expr.eval(rows).and_then(|value| value.into_array(rows.num_rows()));
    value.map_err(|error| OperatorError::from(error.0))
}

/// The columns of two batches of the same length.
pub(super) fn side_by_side(left: &RecordBatch, right: &RecordBatch) -> OperatorResult<RecordBatch> {
    let fields = [left, right].map(|rows| rows.schema_ref().fields().to_vec()).concat();
    Ok(RecordBatch::try_new(Arc::new(Schema::new(fields)), [left.columns(), right.columns()].concat())?)
}

/// Appends the single row of `arguments` to each of `rows`.
pub(super) fn with_arguments(rows: &RecordBatch, arguments: &RecordBatch) -> OperatorResult<RecordBatch> {
    if rows.num_rows() == 1 || arguments.num_columns() == 0 {
        return side_by_side(rows, arguments);
    }
    side_by_side(rows, &take_record_batch(arguments, &UInt32Array::from_value(0, rows.num_rows()))?)
}

/// Computes rows from the rows of an input.
pub(super) struct Projection {
    exprs: Vec<ExprRef>,
    pub(super) schema: SchemaRef,
}

impl Projection {
    /// Compiles the expressions of the columns `fields`, over an input with `width` columns.
    pub(super) fn new(
        exprs: &[ScalarExpr],
        fields: &[Field],
        width: usize,
        ctx: &EvalContext,
    ) -> Result<Self> {
        let exprs = exprs.iter().map(|expr| compile_over(expr, width, ctx)).collect::<Result<_>>()?;
        Ok(Self { exprs, schema: to_arrow_schema(fields) })
    }

    pub(super) fn apply(&self, rows: &RecordBatch) -> OperatorResult<RecordBatch> {
        let columns = self.exprs.iter().map(|expr| evaluate(expr, rows)).collect::<OperatorResult<_>>()?;
        Ok(RecordBatch::try_new(self.schema.clone(), columns)?)
    }
}
