//! Expressions that turn the error of a row into a value, and raise it later.
//!
//! An *error value* is a message with [its row](super::error_rows), or NULL if the row did not fail.
//!
//! Invariant: `checked(error_of(e), value_of(e))` has the values and the errors of `e`. Cancellation, memory
//! limits and the loss of a UDF's process are never captured.

use std::sync::Arc;

use arrow::array::{
    Array, ArrayRef, AsArray, BooleanArray, RecordBatch, StringArray, StructArray, make_array, new_null_array,
};
use arrow::compute::concat;
use arrow::datatypes::DataType as ArrowType;
use streamkeeper_diagnostics::CodedError;
use streamkeeper_types::schema::{DataType, Field, TypeKind};

use super::budget::Frame;
use super::call_site::{CallSite, split_label};
use super::error_rows::{ReadColumns, message_of};
use super::failed_results::{VALID_RESULT, ValidResultExpr};
use super::functions::signature::{Function, Volatility, internal};
use super::infallible::{MARK, is_total};
use super::infer::{FunctionError, typed_call};
use super::{
    ColumnarValue, EvalContext, EvalError, EvalErrorKind, Expr, ExprRef, ScalarExpr, compile, literal_bigint,
    literal_boolean, literal_null, literal_string,
};
use crate::batch_size::array_bytes;
use crate::udf::UdfKind;

const CHECKED: &str = "$CHECKED";
const ERROR_OF: &str = "$ERROR_OF";
const VALUE_OF: &str = "$VALUE_OF";
const TRUE_ON_ERROR: &str = "$TRUE_ON_ERROR";
const OR_ELSE: &str = "$OR_ELSE";
const ATTEMPT: &str = "$ATTEMPT";

const ERROR_FIELD: &str = "error";
const VALUE_FIELD: &str = "value";

/// Starts the error value of an exception in a Python or Java UDF, to which the restart strategy applies.
const EXCEPTION_TAG: char = '\u{1}';

/// An attempt is volatile even for a deterministic UDF, whose errors may be transient.
pub(crate) const TABLE: &[Function] = &[internal(ATTEMPT, "the error and the value of the argument", |_| {
    Err(EvalError::new("an attempt must evaluate its own argument"))
})
.varies(Volatility::ByRow)];

/// The error of a scalar subquery with several rows.
pub const MORE_THAN_ONE_ROW: &str = "a scalar subquery returned more than one row";

/// Whether `expr` can fail on a row with an error that it does not capture itself.
pub fn can_raise(expr: &ScalarExpr) -> bool {
    match expr {
        ScalarExpr::Call { function, args, .. } if captures_errors(function) || args.is_empty() => false,
        _ => (expr.node_can_fail() && !is_total(expr)) || expr.children().iter().any(can_raise),
    }
}

/// Whether `expr` can fail, and does so on the same rows in each evaluation. The errors of any other expression
/// can only be captured by an [`attempt`].
pub fn is_capturable(expr: &ScalarExpr) -> bool {
    can_raise(expr) && expr.is_deterministic() && !calls_udf(expr)
}

/// Whether `expr` contains the call of a UDF.
pub fn calls_udf(expr: &ScalarExpr) -> bool {
    matches!(expr, ScalarExpr::User { .. }) || expr.children().iter().any(calls_udf)
}

/// Whether the root of `expr` is the call of an aggregate UDF.
pub fn is_aggregate_udf(expr: &ScalarExpr) -> bool {
    matches!(expr, ScalarExpr::User { function, .. } if function.shape == UdfKind::Aggregate)
}

/// The error value of `expr`.
pub fn error_of(expr: ScalarExpr) -> ScalarExpr {
    typed_call(ERROR_OF, vec![expr], DataType::string())
}

/// The column names that the result of `expr` contains, if it is a new error value.
pub fn recorded_names(expr: &ScalarExpr) -> Vec<String> {
    match expr {
        ScalarExpr::Call { function: ERROR_OF | ATTEMPT, .. } => ReadColumns::of(expr).declared_names(),
        _ => Vec::new(),
    }
}

/// The value of `expr`, or an arbitrary value of its type where it fails.
pub fn value_of(expr: ScalarExpr) -> ScalarExpr {
    let data_type = expr.data_type().clone();
    typed_call(VALUE_OF, vec![expr], data_type)
}

/// The value of `condition`, or TRUE where it fails.
pub fn true_on_error(condition: ScalarExpr) -> ScalarExpr {
    let data_type = condition.data_type().clone();
    typed_call(TRUE_ON_ERROR, vec![condition], data_type)
}

/// The value of `expr`, or that of `fallback` where it fails. The errors of UDFs are captured too, so the result
/// need not be repeatable.
pub fn or_else(expr: ScalarExpr, fallback: ScalarExpr) -> ScalarExpr {
    let data_type = expr.data_type().clone();
    typed_call(OR_ELSE, vec![expr, fallback], data_type)
}

/// The operand of [`value_of`] or [`true_on_error`].
pub fn captured_operand(expr: &ScalarExpr) -> Option<&ScalarExpr> {
    let ScalarExpr::Call { function: VALUE_OF | TRUE_ON_ERROR, args, .. } = expr else { return None };
    args.first()
}

/// A ROW with the error value and the value of one evaluation of `expr`. [`attempt_result`] reads it.
pub fn attempt(expr: ScalarExpr) -> ScalarExpr {
    attempt_call(vec![expr])
}

/// An [`attempt`] that raises its errors at once, unless it is [enabled](with_enabled_attempts). A second argument
/// marks it.
pub fn disabled_attempt(expr: ScalarExpr) -> ScalarExpr {
    attempt_call(vec![expr, literal_boolean(false)])
}

/// Makes each [`disabled_attempt`] capture its errors.
pub fn with_enabled_attempts(expr: &ScalarExpr) -> ScalarExpr {
    expr.rewrite(&|mut node| {
        if let ScalarExpr::Call { function: ATTEMPT, args, .. } = &mut node {
            args.truncate(1);
        }
        node
    })
}

fn attempt_call(args: Vec<ScalarExpr>) -> ScalarExpr {
    let fields = vec![
        Field::new(ERROR_FIELD, DataType::string()),
        Field::new(VALUE_FIELD, args[0].data_type().clone()),
    ];
    let call = typed_call(ATTEMPT, args, DataType::from(TypeKind::Row(fields)).not_null());
    CallSite { owner: "", query: 0 }.label(&call)
}

/// The operand of an [`attempt`].
pub fn attempted(expr: &ScalarExpr) -> Option<&ScalarExpr> {
    let ScalarExpr::Call { function: ATTEMPT, args, .. } = split_label(expr)?.0 else { return None };
    args.first()
}

/// The [`checked`] value of a column that holds an [`attempt`].
pub fn attempt_result(column: &ScalarExpr, value_type: DataType) -> ScalarExpr {
    let field = |name, data_type| typed_call("FIELD", vec![column.clone(), literal_string(name)], data_type);
    checked(Some(field(ERROR_FIELD, DataType::string())), field(VALUE_FIELD, value_type))
}

/// Makes the attempts that were inlined into their results raise their errors at once. The error and the value
/// would otherwise come from different evaluations.
pub fn without_inlined_attempts(expr: &ScalarExpr) -> ScalarExpr {
    expr.rewrite(&|node| {
        let ScalarExpr::Call { function: "FIELD", args, .. } = &node else { return node };
        match attempted(&args[0]) {
            Some(operand) if args[1] == literal_string(VALUE_FIELD) => operand.clone(),
            Some(_) => literal_null(DataType::string()),
            None => node,
        }
    })
}

/// An expression that raises the error value `error` if it is set, and otherwise returns `value`.
pub fn checked(error: Option<ScalarExpr>, value: ScalarExpr) -> ScalarExpr {
    let Some(error) = error else { return value };
    let data_type = value.data_type().clone();
    typed_call(CHECKED, vec![error, value], data_type)
}

/// Rewrites an expression that can fail to the equivalent [`checked`] expression, if it is capturable.
pub fn as_check(expr: ScalarExpr) -> ScalarExpr {
    let is_check = split_checked(&expr).is_some() && !expr.children().iter().any(can_raise);
    if is_check || !is_capturable(&expr) {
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

/// Whether a condition is true only for the rows on which an expression fails.
pub fn selects_errors(condition: &ScalarExpr) -> bool {
    let ScalarExpr::Call { function: "IS NOT NULL", args, .. } = condition else { return false };
    matches!(args[0], ScalarExpr::Call { function: ERROR_OF, .. })
}

/// The condition that a value is NULL. For an error value, this means that the row did not fail.
pub fn is_null(value: ScalarExpr) -> ScalarExpr {
    typed_call("IS NULL", vec![value], DataType::from(TypeKind::Boolean).not_null())
}

/// The error value `error` where `condition` is true, and no error elsewhere.
pub fn error_if(condition: ScalarExpr, error: ScalarExpr) -> ScalarExpr {
    if_else(condition, error, literal_null(DataType::string()))
}

/// The error value that [`error_if`] restricts. It is set in all rows in which `error` is set.
pub fn unconditional_error(error: &ScalarExpr) -> &ScalarExpr {
    if let ScalarExpr::Call { function: "CASE", args, .. } = error
        && let [_, restricted, otherwise] = args.as_slice()
        && *otherwise == literal_null(DataType::string())
    {
        return restricted;
    }
    error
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
    matches!(function, ERROR_OF | VALUE_OF | TRUE_ON_ERROR | OR_ELSE | ATTEMPT)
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
        VALUE_OF | OR_ELSE => CaptureOutput::Value,
        TRUE_ON_ERROR => CaptureOutput::TrueOnError,
        ATTEMPT => CaptureOutput::Attempt,
        MARK => return compile(&args[0], ctx).map(Some),
        VALID_RESULT => {
            let results = compile(&args[0], ctx)?;
            return Ok(Some(Arc::new(ValidResultExpr { results, data_type: data_type.clone() })));
        }
        CHECKED => {
            let error = compile(&args[0], ctx)?;
            let value = compile(&args[1], ctx)?;
            return Ok(Some(Arc::new(CheckedExpr { error, value })));
        }
        _ => return Ok(None),
    };

    let operand = compile(&args[0], ctx)?;
    let fallback = if function == OR_ELSE { Some(compile(&args[1], ctx)?) } else { None };
    let is_enabled = match function {
        ATTEMPT => args.len() == 1,
        OR_ELSE => true,
        // The optimizer can inline a UDF into the operand.
        _ => !calls_udf(&args[0]),
    };
    let columns = ReadColumns::of(&args[0]);
    Ok(Some(Arc::new(CaptureExpr {
        operand,
        fallback,
        columns,
        output,
        is_enabled,
        data_type: data_type.clone(),
    })))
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
            && let Some(message) = errors.iter().flatten().next().map(message_of)
        {
            let is_exception = message.starts_with(EXCEPTION_TAG);
            let kind = if is_exception { EvalErrorKind::UdfException } else { EvalErrorKind::BadValue };
            let error = CodedError::from_stored(message.trim_start_matches(EXCEPTION_TAG));
            return Err(EvalError::of_kind(kind, error));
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
    Attempt,
}

#[derive(Debug)]
struct CaptureExpr {
    operand: ExprRef,
    /// The value of a failed row, if it is not arbitrary.
    fallback: Option<ExprRef>,
    columns: ReadColumns,
    output: CaptureOutput,
    /// Whether errors are captured. Otherwise they are raised at once.
    is_enabled: bool,
    data_type: DataType,
}

impl CaptureExpr {
    /// The result for one row that has failed.
    fn failed_row(&self, row: &RecordBatch, error: &EvalError) -> Result<ArrayRef, EvalError> {
        let mut message = error.to_string();
        if error.kind() == EvalErrorKind::UdfException {
            message.insert(0, EXCEPTION_TAG);
        }

        let error =
            || -> ArrayRef { Arc::new(StringArray::from(vec![self.columns.error_value(&message, row)])) };
        match self.output {
            CaptureOutput::Error => Ok(error()),
            CaptureOutput::TrueOnError => Ok(Arc::new(BooleanArray::from(vec![true]))),
            CaptureOutput::Value => match &self.fallback {
                Some(fallback) => fallback.eval(row)?.into_array(1),
                None => arbitrary_value(&self.data_type),
            },
            CaptureOutput::Attempt => self.attempts(error(), arbitrary_value(self.operand.data_type())?),
        }
    }

    fn attempts(&self, errors: ArrayRef, values: ArrayRef) -> Result<ArrayRef, EvalError> {
        let ArrowType::Struct(fields) = self.data_type.to_arrow() else {
            unreachable!("an attempt is a ROW")
        };
        Ok(Arc::new(StructArray::try_new(fields, vec![errors, values], None)?))
    }
}

fn no_errors(row_count: usize) -> ArrayRef {
    Arc::new(StringArray::new_null(row_count))
}

fn arbitrary_value(data_type: &DataType) -> Result<ArrayRef, EvalError> {
    let null = new_null_array(&data_type.to_arrow(), 1);
    if data_type.nullable {
        return Ok(null);
    }
    // Without its validity bitmap, a NULL is a zero or an empty value.
    Ok(make_array(null.to_data().into_builder().nulls(None).build()?))
}

impl Expr for CaptureExpr {
    /// Bisects a batch that fails, down to the rows that cause it.
    fn eval(&self, batch: &RecordBatch) -> Result<ColumnarValue, EvalError> {
        let row_count = batch.num_rows();
        let frame = Frame::open();
        let result = match self.operand.eval(batch) {
            Ok(_) if self.output == CaptureOutput::Error => no_errors(row_count),
            Ok(values) if self.output == CaptureOutput::Attempt => {
                self.attempts(no_errors(row_count), values.into_array(row_count)?)?
            }
            Ok(values) => return Ok(values),
            Err(error) if row_count == 0 || !self.is_enabled || !error.is_bad_row() => return Err(error),
            Err(error) if row_count == 1 => self.failed_row(batch, &error)?,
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
