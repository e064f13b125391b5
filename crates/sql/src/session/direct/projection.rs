//! Compiles and evaluates expressions on the caller's thread.

use std::sync::{Arc, LazyLock};

use arrow::array::{ArrayRef, RecordBatch, StructArray};
use arrow::datatypes::{Schema, SchemaRef};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::expr::parameter::compile_with_arguments;
use streamkeeper_sql_expr::expr::{EvalContext, ExprRef, ScalarExpr};
use streamkeeper_types::schema::{Field, to_arrow_schema};

use crate::session::Result;

/// The input of an expression that reads no column.
pub(super) static SINGLE_ROW: LazyLock<RecordBatch> =
    LazyLock::new(|| StructArray::new_empty_fields(1, None).into());

pub(in crate::session) fn evaluate(expr: &ExprRef, rows: &RecordBatch) -> OperatorResult<ArrayRef> {
    let value = expr.eval(rows).and_then(|value| value.into_array(rows.num_rows()));
    value.map_err(|error| OperatorError::coded(error, false))
}

/// The columns of two batches of the same length.
pub(in crate::session) fn side_by_side(
    left: &RecordBatch,
    right: &RecordBatch,
) -> OperatorResult<RecordBatch> {
    let fields = [left, right].map(|rows| rows.schema_ref().fields().to_vec()).concat();
    Ok(RecordBatch::try_new(Arc::new(Schema::new(fields)), [left.columns(), right.columns()].concat())?)
}

/// Computes rows from the rows of an input.
pub(in crate::session) struct Projection {
    exprs: Vec<ExprRef>,
    pub(in crate::session) schema: SchemaRef,
}

impl Projection {
    /// Compiles the expressions of the columns `fields`.
    pub(in crate::session) fn new(exprs: &[ScalarExpr], fields: &[Field], ctx: &EvalContext) -> Result<Self> {
        let exprs = exprs.iter().map(|expr| Ok(compile_with_arguments(expr, ctx)?)).collect::<Result<_>>()?;
        Ok(Self { exprs, schema: to_arrow_schema(fields) })
    }

    pub(in crate::session) fn apply(&self, rows: &RecordBatch) -> OperatorResult<RecordBatch> {
        let columns = self.exprs.iter().map(|expr| evaluate(expr, rows)).collect::<OperatorResult<_>>()?;
        Ok(RecordBatch::try_new(self.schema.clone(), columns)?)
    }
}
