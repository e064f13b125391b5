//! Expressions that turn the error of a row into a value, and raise it later.
//!
//! An *error value* is a message, or NULL if the row did not fail.
//!
//! Invariant: `checked(error_of(e), value_of(e))` has the values and the errors of `e`. Cancellation and
//! memory limits are never captured.

use std::sync::Arc;

use arrow::array::{
    Array, ArrayRef, AsArray, BooleanArray, RecordBatch, StringArray, make_array, new_null_array,
};
use arrow::compute::concat;
use streamkeeper_types::schema::{DataType, TypeKind};

use super::budget::{self, Frame};
use super::infer::{FunctionError, typed_call};
use super::{
    ColumnarValue, EvalContext, EvalError, Expr, ExprRef, ScalarExpr, compile, literal_bigint, literal_null,
    literal_string,
};
use crate::batch_size::array_bytes;

const CHECKED: &str = "$CHECKED";
const ERROR_OF: &str = "$ERROR_OF";
const VALUE_OF: &str = "$VALUE_OF";
const TRUE_ON_ERROR: &str = "$TRUE_ON_ERROR";

/// The error of a scalar subquery with several rows.
pub const MORE_THAN_ONE_ROW: &str = "a scalar subquery returned more than one row";

/// Whether `expr` can fail, and can be evaluated repeatedly to find the rows on which it does.
pub fn is_capturable(expr: &ScalarExpr) -> bool {
    expr.can_fail() && expr.is_deterministic() && !calls_udf(expr)
}

/// The error of a UDF is not captured: it may be transient, or end the UDF's process.
fn calls_udf(expr: &ScalarExpr) -> bool {
    matches!(expr, ScalarExpr::User { .. }) || expr.children().iter().any(calls_udf)
}

/// The error value of `expr`.
pub fn error_of(expr: ScalarExpr) -> ScalarExpr {
    typed_call(ERROR_OF, vec![expr], DataType::string())
}

/// The value of `expr`, or an arbitrary value of its type where it fails.
fn value_of(expr: ScalarExpr) -> ScalarExpr {
    let data_type = expr.data_type().clone();
    typed_call(VALUE_OF, vec![expr], data_type)
}

/// The value of `condition`, or TRUE where it fails.
pub fn true_on_error(condition: ScalarExpr) -> ScalarExpr {
    let data_type = condition.data_type().clone();
    typed_call(TRUE_ON_ERROR, vec![condition], data_type)
}

/// An expression that raises the error value `error` if it is set, and otherwise returns `value`.
pub fn checked(error: Option<ScalarExpr>, value: ScalarExpr) -> ScalarExpr {
    let Some(error) = error else { return value };
    let data_type = value.data_type().clone();
    typed_call(CHECKED, vec![error, value], data_type)
}

/// Rewrites an expression that can fail to the equivalent [`checked`] expression, if it is capturable.
pub fn as_check(expr: ScalarExpr) -> ScalarExpr {
    if !is_capturable(&expr) || split_checked(&expr).is_some() {
        return expr;
    }
    checked(Some(error_of(expr.clone())), value_of(expr))
}

/// The error value and the value of a [`checked`] expression.
pub fn split_checked(expr: &ScalarExpr) -> Option<(&ScalarExpr, &ScalarExpr)> {
    let ScalarExpr::Call { function: CHECKED, args, .. } = expr else { return None };
    Some((&args[0], &args[1]))
}

/// The condition that an error value is set.
pub fn is_error(error: ScalarExpr) -> ScalarExpr {
    typed_call("IS NOT NULL", vec![error], DataType::from(TypeKind::Boolean).not_null())
}

/// The error value `error` where `condition` is true, and no error elsewhere.
pub fn error_if(condition: ScalarExpr, error: ScalarExpr) -> ScalarExpr {
    if_else(condition, error, literal_null(DataType::string()))
}

/// The first of the error values that is set.
pub fn first_error(errors: impl IntoIterator<Item = ScalarExpr>) -> Option<ScalarExpr> {
    let errors = Vec::from_iter(errors);
    errors.into_iter().rev().reduce(|later, error| if_else(is_error(error.clone()), error, later))
}

/// The error value of a scalar subquery that has `row_count` rows.
pub fn cardinality_error(row_count: ScalarExpr) -> ScalarExpr {
    let has_several_rows = typed_call(">", vec![row_count, literal_bigint(1)], TypeKind::Boolean.into());
    error_if(has_several_rows, literal_string(MORE_THAN_ONE_ROW))
}

fn if_else(condition: ScalarExpr, error: ScalarExpr, otherwise: ScalarExpr) -> ScalarExpr {
    typed_call("CASE", vec![condition, error, otherwise], DataType::string())
}

/// Whether a function captures the errors of its operand, which must therefore not be evaluated outside it.
pub(super) fn captures_errors(function: &str) -> bool {
    matches!(function, ERROR_OF | VALUE_OF | TRUE_ON_ERROR)
}

/// Compiles a call if it is one of this module.
pub(super) fn compile_call(
    function: &str,
    args: &[ScalarExpr],
    data_type: &DataType,
    ctx: &EvalContext,
) -> Result<Option<ExprRef>, FunctionError> {
    let output = match function {
        ERROR_OF => CaptureOutput::Error,
        VALUE_OF => CaptureOutput::Value,
        TRUE_ON_ERROR => CaptureOutput::TrueOnError,
        CHECKED => {
            let error = compile(&args[0], ctx)?;
            let value = compile(&args[1], ctx)?;
            return Ok(Some(Arc::new(CheckedExpr { error, value })));
        }
        _ => return Ok(None),
    };

    let operand = compile(&args[0], ctx)?;
    // The optimizer can inline a UDF into the operand.
    let is_enabled = !calls_udf(&args[0]);
    Ok(Some(Arc::new(CaptureExpr { operand, output, is_enabled, data_type: data_type.clone() })))
}

#[derive(Debug)]
struct CheckedExpr {
    error: ExprRef,
    value: ExprRef,
}

impl Expr for CheckedExpr {
    fn eval(&self, batch: &RecordBatch) -> Result<ColumnarValue, EvalError> {
        let errors = self.error.eval(batch)?;
        let errors = errors.array().as_string::<i32>();
        if batch.num_rows() > 0
            && errors.null_count() < errors.len()
            && let Some(message) = errors.iter().flatten().next()
        {
            return Err(EvalError(message.to_owned()));
        }
        self.value.eval(batch)
    }

    fn data_type(&self) -> &DataType {
        self.value.data_type()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CaptureOutput {
    Error,
    Value,
    TrueOnError,
}

#[derive(Debug)]
struct CaptureExpr {
    operand: ExprRef,
    output: CaptureOutput,
    /// Whether errors are captured. Otherwise they are raised at once.
    is_enabled: bool,
    data_type: DataType,
}

impl CaptureExpr {
    /// The result for one row that has failed.
    fn failed_row(&self, error: EvalError) -> Result<ArrayRef, EvalError> {
        Ok(match self.output {
            CaptureOutput::Error => Arc::new(StringArray::from(vec![error.0])),
            CaptureOutput::TrueOnError => Arc::new(BooleanArray::from(vec![true])),
            CaptureOutput::Value if self.data_type.nullable => self.nulls(1),
            // Without its validity bitmap, a NULL is a zero or an empty value.
            CaptureOutput::Value => make_array(self.nulls(1).to_data().into_builder().nulls(None).build()?),
        })
    }

    fn nulls(&self, row_count: usize) -> ArrayRef {
        new_null_array(&self.data_type.to_arrow(), row_count)
    }
}

impl Expr for CaptureExpr {
    /// Bisects a batch that fails, down to the rows that cause it.
    fn eval(&self, batch: &RecordBatch) -> Result<ColumnarValue, EvalError> {
        let row_count = batch.num_rows();
        let frame = Frame::open();
        let result = match self.operand.eval(batch) {
            Ok(_) if self.output == CaptureOutput::Error => self.nulls(row_count),
            Ok(values) => return Ok(values),
            Err(error) if !self.is_enabled || row_count == 0 || budget::has_stopped() => return Err(error),
            Err(error) if row_count == 1 => self.failed_row(error)?,
            Err(_) => {
                frame.retain(0)?;
                let half = row_count / 2;
                let first = self.eval(&batch.slice(0, half))?.into_array(half)?;
                let second = self.eval(&batch.slice(half, row_count - half))?.into_array(row_count - half)?;
                concat(&[first.as_ref(), second.as_ref()])?
            }
        };

        frame.retain(array_bytes(&result))?;
        Ok(ColumnarValue::Array(result))
    }

    fn data_type(&self) -> &DataType {
        &self.data_type
    }
}
