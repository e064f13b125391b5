//! `CURRENT_WATERMARK(rowtime)`: the current watermark of the operator that evaluates the row.
//!
//! It has no kernel. Where only projections and filters lie between the source and the call, the planner
//! replaces the call with a column that the source appends. Elsewhere, the operator substitutes the value
//! ([`bind_watermark`]), as it does for `CONFIG` calls, and sources emit each watermark before the next row.

use std::sync::Arc;

use arrow::array::{ArrayRef, TimestampMillisecondArray};
use arrow::datatypes::DataType as ArrowType;
use streamkeeper_dataflow::base::time::{MIN_WATERMARK, Timestamp};
use streamkeeper_types::schema::TypeKind;

use super::eval::Args;
use super::functions::signature::{Function, ResultNullability, Volatility, function};
use super::{EvalError, ScalarExpr};

/// The function's name.
pub const CURRENT_WATERMARK: &str = "CURRENT_WATERMARK";

/// The entry of `CURRENT_WATERMARK` in the table of built-in functions.
pub const TABLE: &[Function] = &[function(
    CURRENT_WATERMARK,
    "the current watermark of the operator that evaluates the row; NULL before the first watermark",
    "A",
    result_type,
    ResultNullability::Always,
    fail_without_watermark,
)
.form("CURRENT_WATERMARK(rowtime)")
.varies(Volatility::ByBatch)];

fn result_type(args: &[ScalarExpr]) -> TypeKind {
    match args[0].data_type().kind {
        TypeKind::TimestampLtz(_) => TypeKind::TimestampLtz(3),
        _ => TypeKind::Timestamp(3),
    }
}

fn fail_without_watermark(_: &Args<'_>) -> Result<ArrayRef, EvalError> {
    Err(EvalError::new("CURRENT_WATERMARK cannot be evaluated here: no watermark is available"))
}

/// Whether the value of `expr` depends on the watermark.
pub fn reads_watermark(expr: &ScalarExpr) -> bool {
    let mut pending = vec![expr];
    while let Some(expr) = pending.pop() {
        if matches!(expr, ScalarExpr::Call { function: CURRENT_WATERMARK, .. }) {
            return true;
        }
        pending.extend(expr.children());
    }
    false
}

/// Replaces the CURRENT_WATERMARK calls in `expr` with `watermark`, or with NULL before the first watermark.
pub fn bind_watermark(expr: &ScalarExpr, watermark: Timestamp) -> ScalarExpr {
    expr.rewrite(&|node| match &node {
        ScalarExpr::Call { function: CURRENT_WATERMARK, data_type, .. } => {
            let value = Some(watermark).filter(|watermark| *watermark > MIN_WATERMARK);
            let zone = match data_type.to_arrow() {
                ArrowType::Timestamp(_, zone) => zone,
                _ => None,
            };
            let value = Arc::new(TimestampMillisecondArray::from(vec![value]).with_timezone_opt(zone));
            ScalarExpr::Literal { value, data_type: data_type.clone() }
        }
        _ => node,
    })
}
