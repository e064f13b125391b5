//! Compiles bound expressions into evaluators that run on Arrow batches.
//!
//! Invariant: every node that allocates is charged to the [`budget`].

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use arrow::array::{
    Array, ArrayRef, AsArray, BinaryArray, BooleanArray, PrimitiveArray, RecordBatch, StringArray,
    UInt32Array,
};
use arrow::compute::{concat, take};
use arrow::datatypes::ArrowPrimitiveType;
use sqlparser::ast::ObjectName;
use sqlparser::tokenizer::Span;
use streamkeeper_dataflow::data::batch::MAX_BATCH_BYTES;
use streamkeeper_diagnostics::WarningKind;
use streamkeeper_formats::warnings::Warnings;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::planning::{self, spend_bytes};
use streamkeeper_types::map_entries::reject_null_keys;
use streamkeeper_types::schema::{DataType, TypeKind};
use streamkeeper_types::zone::Zone;

use super::budget::{self, Frame};
use super::cast::OnError;
use super::conditional::{compile_and_or, compile_case, compile_in};
use super::functions::{Kernel, kernel};
use super::infallible::UNCHECKED_CAST;
use super::infer::FunctionError;
use super::parameter::{ARGUMENT_VALUE, ArgumentExpr};
use super::tree::operands;
use super::{ColumnarValue, EvalError, Expr, ExprRef, ScalarExpr, cast, clock, error_values};
use crate::batch_size::{self, array_bytes, is_variable, range_bytes};
use crate::models::Models;
use crate::udf::{UserFunction, UserFunctions};

/// Session state that expression evaluation needs.
#[derive(Debug, Clone)]
pub struct EvalContext {
    /// The session's time zone, `table.local-time-zone`.
    pub time_zone: Zone,
    /// The query's start time in milliseconds since the epoch. It is the CURRENT_TIMESTAMP of a batch job.
    pub query_start_ms: i64,
    /// Whether the job is in streaming mode, where functions such as CURRENT_TIMESTAMP are evaluated per
    /// batch.
    pub streaming: bool,
    /// The current database, which CURRENT_DATABASE returns.
    pub database: String,
    /// The user-defined functions in scope.
    pub functions: UserFunctions,
    /// The models that ML_PREDICT can use.
    pub models: Models,
    /// Collects the types of the statement's parameters. `None` if it has no parameters.
    pub parameters: Option<super::parameter::Parameters>,
    /// The behaviour of earlier releases that the job's plan version retains.
    pub legacy: LegacyRules,
    /// The session's warnings.
    pub warnings: Warnings,
    /// Whether a statement of the session has depended on its time zone.
    pub uses_zone: Arc<AtomicBool>,
}

/// The rules of earlier plan versions for expressions. None applies to a new job.
#[derive(Debug, Clone, Copy, Default)]
pub struct LegacyRules {
    /// Whether the plan version limits `TO_TIMESTAMP_LTZ` to millisecond precision when it parses a string.
    pub parses_only_millis: bool,
    /// Whether the job's plan version predates the fixes to PostgreSQL expressions, and keeps the earlier
    /// results.
    pub has_earlier_postgres_results: bool,
    /// Whether the job's plan version predates PostgreSQL's equality of floats, and distinguishes `-0` from `0`.
    pub has_signed_zero_keys: bool,
    /// Whether the job's plan version treats `uuid` and `json` as `text`, and pads a `numeric`.
    pub has_earlier_postgres_types: bool,
    /// Whether the statements are those of a job below plan version 5, which can use the function names of the
    /// `legacy` modules, and the constructs that a new job rejects.
    pub has_legacy_names: bool,
}

impl EvalContext {
    /// Resolves a name to a UDF. Returns `None` if there is none, or a built-in function takes precedence.
    pub fn find_udf(&self, name: &ObjectName) -> Result<Option<Arc<UserFunction>>, SqlError> {
        self.functions.find(name, self.legacy.has_legacy_names)
    }

    /// Adds a warning to the statement that is being planned.
    pub fn warn(&self, kind: WarningKind, message: String) {
        self.warnings.add(kind, message);
    }

    /// Rejects a construct that earlier releases ignored. A job below plan version 5 gets a warning of this `kind`
    /// instead, because its state must still open.
    ///
    /// # Errors
    /// Unless the statement belongs to such a job.
    pub fn reject_unless_restored(
        &self,
        kind: WarningKind,
        message: impl Into<String>,
        span: Span,
    ) -> Result<(), SqlError> {
        if !self.legacy.has_legacy_names {
            return Err(SqlError::validation(message.into(), span));
        }
        self.warn(kind, message.into());
        Ok(())
    }

    /// Records that the statement that is being planned depends on the session time zone.
    pub fn record_zone_use(&self) {
        self.uses_zone.store(true, Ordering::Relaxed);
    }

    /// Creates the context of a streaming query that starts now, in the given time zone.
    pub fn new(time_zone: Zone) -> Self {
        let query_start_ms = chrono::Utc::now().timestamp_millis();
        let (functions, models) = Default::default();
        Self {
            time_zone,
            query_start_ms,
            streaming: true,
            database: String::new(),
            functions,
            models,
            parameters: None,
            legacy: LegacyRules::default(),
            warnings: Warnings::default(),
            uses_zone: Arc::default(),
        }
    }

    pub(crate) fn now_ms(&self) -> i64 {
        if self.streaming {
            return clock::now_ms();
        }
        if let Some(parameters) = &self.parameters {
            parameters.record_clock_use();
        }
        self.query_start_ms
    }
}

impl Default for EvalContext {
    fn default() -> Self {
        Self::new(Zone::UTC)
    }
}

impl ColumnarValue {
    /// The underlying array. Its length is 1 for a scalar, and otherwise the batch's length.
    pub fn array(&self) -> &ArrayRef {
        match self {
            Self::Array(array) | Self::Scalar(array) => array,
        }
    }

    /// Converts to an array with one value per row, repeating a scalar.
    pub fn into_array(self, rows: usize) -> Result<ArrayRef, EvalError> {
        match self {
            Self::Array(array) => Ok(array),
            Self::Scalar(array) if rows == 1 => Ok(array),
            Self::Scalar(array) => {
                Frame::open().retain(array_bytes(&array).saturating_mul(rows))?;
                Ok(take(&array, &UInt32Array::from_value(0, rows), None)?)
            }
        }
    }

    /// The size in bytes of the values in `rows`. A scalar counts once per row.
    fn bytes(&self, rows: Range<usize>) -> usize {
        match self {
            Self::Array(array) => range_bytes(array.as_ref(), rows),
            Self::Scalar(array) => array_bytes(array).saturating_mul(rows.len()),
        }
    }

    fn slice(&self, rows: Range<usize>) -> Self {
        match self {
            Self::Array(array) => Self::Array(array.slice(rows.start, rows.len())),
            Self::Scalar(_) => self.clone(),
        }
    }
}

impl From<arrow::error::ArrowError> for EvalError {
    fn from(error: arrow::error::ArrowError) -> Self {
        Self::new(error.to_string())
    }
}

/// The evaluated arguments of one call on one batch.
pub struct Args<'a> {
    pub values: &'a [ColumnarValue],
    pub types: &'a [DataType],
    pub data_type: &'a DataType,
    pub ctx: &'a EvalContext,
    pub rows: usize,
    /// State that the call retains between batches, initially 0.
    pub memory: &'a AtomicU64,
}

/// One argument of a call, array or scalar, with uniform access through `get(row)`.
pub struct ArgColumn<'a, A> {
    pub array: &'a A,
    scalar: bool,
}

impl<A: Array> ArgColumn<'_, A> {
    #[inline]
    pub(crate) fn index(&self, row: usize) -> Option<usize> {
        let index = if self.scalar { 0 } else { row };
        self.array.is_valid(index).then_some(index)
    }

    /// Whether all rows have the same value.
    pub(crate) fn is_constant(&self) -> bool {
        self.scalar
    }
}

impl<'a> ArgColumn<'a, StringArray> {
    #[inline]
    pub fn get(&self, row: usize) -> Option<&'a str> {
        self.index(row).map(|i| self.array.value(i))
    }
}

impl<'a> ArgColumn<'a, BinaryArray> {
    #[inline]
    pub fn get(&self, row: usize) -> Option<&'a [u8]> {
        self.index(row).map(|i| self.array.value(i))
    }
}

impl ArgColumn<'_, BooleanArray> {
    #[inline]
    pub fn get(&self, row: usize) -> Option<bool> {
        self.index(row).map(|i| self.array.value(i))
    }
}

impl<T: ArrowPrimitiveType> ArgColumn<'_, PrimitiveArray<T>> {
    #[inline]
    pub fn get(&self, row: usize) -> Option<T::Native> {
        self.index(row).map(|i| self.array.value(i))
    }
}

impl<'a> Args<'a> {
    pub(crate) fn col<'b, A>(&self, i: usize, array: &'b A) -> ArgColumn<'b, A> {
        ArgColumn { array, scalar: matches!(self.values[i], ColumnarValue::Scalar(_)) }
    }

    pub fn len(&self) -> usize {
        self.values.len()
    }

    pub fn any(&self, i: usize) -> ArgColumn<'a, ArrayRef> {
        self.col(i, self.values[i].array())
    }

    pub(crate) fn str(&self, i: usize) -> ArgColumn<'a, StringArray> {
        self.col(i, self.values[i].array().as_string::<i32>())
    }

    pub(crate) fn bin(&self, i: usize) -> ArgColumn<'a, BinaryArray> {
        self.col(i, self.values[i].array().as_binary::<i32>())
    }

    pub fn bool(&self, i: usize) -> ArgColumn<'a, BooleanArray> {
        self.col(i, self.values[i].array().as_boolean())
    }

    pub(crate) fn prim<T: ArrowPrimitiveType>(&self, i: usize) -> ArgColumn<'a, PrimitiveArray<T>> {
        self.col(i, self.values[i].array().as_primitive::<T>())
    }
}

/// Compiles `expr` into an evaluator.
///
/// # Errors
/// When a function has no implementation for these types.
pub fn compile(expr: &ScalarExpr, ctx: &EvalContext) -> Result<ExprRef, FunctionError> {
    if super::zone_use::uses_zone(expr) {
        ctx.record_zone_use();
    }

    Ok(match expr {
        ScalarExpr::Outer { name, .. } => {
            return Err(FunctionError::Unknown(format!("`{name}`, a column of an outer query")));
        }
        ScalarExpr::Column { index, data_type, .. } => {
            Arc::new(ColumnExpr { index: *index, data_type: data_type.clone() })
        }
        ScalarExpr::Literal { value, data_type } => {
            Arc::new(LiteralExpr { value: Arc::clone(value), data_type: data_type.clone() })
        }
        ScalarExpr::Cast { input, data_type, try_cast } => {
            compile_cast(input, data_type, if *try_cast { OnError::Null } else { OnError::Fail }, ctx)?
        }
        ScalarExpr::Call { function: UNCHECKED_CAST, args, .. } => match &args[0] {
            ScalarExpr::Cast { input, data_type, .. } => {
                compile_cast(input, data_type, OnError::Saturate, ctx)?
            }
            folded => compile(folded, ctx)?,
        },
        ScalarExpr::Call { function: ARGUMENT_VALUE, args, data_type } => {
            ArgumentExpr::compile(args, data_type)?
        }
        ScalarExpr::User { function, args, data_type } => Arc::new(UserExpr {
            function: Arc::clone(function),
            args: args.iter().map(|arg| compile(arg, ctx)).collect::<Result<_, _>>()?,
            data_type: data_type.clone(),
        }),
        ScalarExpr::Call { function, args, data_type } => {
            if matches!(*function, "AND" | "OR") {
                return compile_and_or(function, &operands(function, expr), data_type, ctx);
            }
            if *function == "IN" {
                return compile_in(args, data_type, ctx);
            }
            if *function == "CASE" {
                return compile_case(args, data_type, ctx);
            }
            if let Some(compiled) = error_values::compile_call(function, args, data_type, ctx)? {
                return Ok(compiled);
            }
            let compiled = compile_arguments(function, args, ctx)?;
            let Some((kernel, per_row)) = kernel(function) else {
                return Err(FunctionError::Unknown((*function).to_owned()));
            };
            Arc::new(CallExpr {
                name: function,
                kernel,
                per_row,
                types: args.iter().map(|a| a.data_type().clone()).collect(),
                args: compiled,
                has_variable_size: is_variable(&data_type.to_arrow()),
                data_type: data_type.clone(),
                ctx: ctx.clone(),
                memory: AtomicU64::new(0),
            })
        }
    })
}

fn compile_cast(
    input: &ScalarExpr,
    to: &DataType,
    on_error: OnError,
    ctx: &EvalContext,
) -> Result<ExprRef, FunctionError> {
    let from = input.data_type().clone();
    let input = compile(input, ctx)?;
    Ok(Arc::new(CastExpr { input, from, data_type: to.clone(), on_error, ctx: ctx.clone() }))
}

/// Compiles the arguments of a call. In a comparison, one cast to a nanosecond timestamp uses
/// [`OnError::Saturate`], so that a time outside the nanosecond range can still be compared. If both operands
/// are such casts, only one saturates, preferably a constant. Saturating both could make different times
/// equal.
fn compile_arguments(
    function: &str,
    args: &[ScalarExpr],
    ctx: &EvalContext,
) -> Result<Vec<ExprRef>, FunctionError> {
    let is_comparison = matches!(
        function,
        "=" | "<>" | "<" | "<=" | ">" | ">=" | "IS DISTINCT FROM" | "IS NOT DISTINCT FROM"
    );
    let can_saturate = |at: &usize| {
        matches!(&args[*at], ScalarExpr::Cast { data_type, try_cast: false, .. }
            if is_comparison && matches!(data_type.kind, TypeKind::Timestamp(7..) | TypeKind::TimestampLtz(7..)))
    };
    let saturated = (0..args.len()).filter(can_saturate).max_by_key(|at| args[*at].is_constant());
    let compile_argument = |(at, arg): (usize, &ScalarExpr)| match arg {
        ScalarExpr::Cast { input, data_type, .. } if saturated == Some(at) => {
            compile_cast(input, data_type, OnError::Saturate, ctx)
        }
        _ => compile(arg, ctx),
    };
    args.iter().enumerate().map(compile_argument).collect()
}

/// The memory size of the values, excluding spare capacity.
fn slice_memory_bytes(array: &ArrayRef) -> usize {
    array.to_data().get_slice_memory_size().unwrap_or(usize::MAX)
}

/// The result for an empty batch. Nothing is evaluated, because even a call on constants could fail.
fn empty_result(data_type: &DataType) -> ColumnarValue {
    ColumnarValue::Array(arrow::array::new_empty_array(&data_type.to_arrow()))
}

#[derive(Debug)]
struct ColumnExpr {
    index: usize,
    data_type: DataType,
}

impl Expr for ColumnExpr {
    fn eval(&self, batch: &RecordBatch) -> Result<ColumnarValue, EvalError> {
        match batch.columns().get(self.index) {
            Some(column) => Ok(ColumnarValue::Array(Arc::clone(column))),
            None => Err(EvalError::new(format!("the batch has no column {}", self.index))),
        }
    }

    fn data_type(&self) -> &DataType {
        &self.data_type
    }
}

#[derive(Debug)]
struct LiteralExpr {
    value: ArrayRef,
    data_type: DataType,
}

impl Expr for LiteralExpr {
    fn eval(&self, _: &RecordBatch) -> Result<ColumnarValue, EvalError> {
        Ok(ColumnarValue::Scalar(Arc::clone(&self.value)))
    }

    fn data_type(&self) -> &DataType {
        &self.data_type
    }
}

#[derive(Debug)]
struct CastExpr {
    input: ExprRef,
    from: DataType,
    data_type: DataType,
    on_error: OnError,
    ctx: EvalContext,
}

impl Expr for CastExpr {
    fn eval(&self, batch: &RecordBatch) -> Result<ColumnarValue, EvalError> {
        if batch.num_rows() == 0 {
            return Ok(empty_result(&self.data_type));
        }
        let frame = Frame::open();
        let run = |array: &ArrayRef| {
            let result = cast::cast_array(array, &self.from, &self.data_type, self.on_error, &self.ctx)?;
            if !Arc::ptr_eq(array, &result) {
                frame.retain(array_bytes(&result))?;
            }
            Ok::<_, EvalError>(result)
        };
        Ok(match self.input.eval(batch)? {
            ColumnarValue::Array(array) => ColumnarValue::Array(run(&array)?),
            ColumnarValue::Scalar(array) => ColumnarValue::Scalar(run(&array)?),
        })
    }

    fn data_type(&self) -> &DataType {
        &self.data_type
    }
}

struct CallExpr {
    name: &'static str,
    kernel: Kernel,
    /// Whether the kernel must run for each row even if all arguments are constants.
    per_row: bool,
    /// Whether the result is a string or a collection, which may be as large as all arguments together.
    has_variable_size: bool,
    args: Vec<ExprRef>,
    types: Vec<DataType>,
    data_type: DataType,
    ctx: EvalContext,
    memory: AtomicU64,
}

impl std::fmt::Debug for CallExpr {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CallExpr").field("name", &self.name).field("args", &self.args).finish()
    }
}

impl CallExpr {
    /// Prefixes an error with the function's name. Division errors already name their operator.
    fn with_function_name(&self, error: EvalError) -> EvalError {
        // Strip the suffix of a PostgreSQL overload's name, as in `extract.date`.
        let name = self.name.split_once('.').map_or(self.name, |(name, _)| name);
        if matches!(name, "/" | "%") { error } else { error.context(name) }
    }

    /// Runs the kernel on slices with at most [`MAX_BATCH_BYTES`] of arguments. For a kernel that is linear
    /// in its arguments, this bounds both its allocation and the time between cancellation checks.
    fn apply(&self, values: &[ColumnarValue], rows: usize) -> Result<ArrayRef, EvalError> {
        let input_bytes = |rows: Range<usize>| {
            values.iter().map(|value| value.bytes(rows.clone())).fold(0, usize::saturating_add)
        };
        let total_bytes = input_bytes(0..rows);
        if rows == 1 || total_bytes <= MAX_BATCH_BYTES {
            return self.run_kernel(values, rows, total_bytes);
        }
        let frame = Frame::open();
        let mut parts = Vec::new();
        let mut retained_bytes = 0;
        for range in batch_size::ranges(rows, usize::MAX, |row| input_bytes(row..row + 1)) {
            let values: Vec<_> = values.iter().map(|value| value.slice(range.clone())).collect();
            let part = self.run_kernel(&values, range.len(), input_bytes(range))?;
            retained_bytes += array_bytes(&part);
            frame.retain(retained_bytes)?;
            parts.push(part);
        }
        Ok(concat(&parts.iter().map(AsRef::as_ref).collect::<Vec<_>>())?)
    }

    fn run_kernel(
        &self,
        values: &[ColumnarValue],
        rows: usize,
        input_bytes: usize,
    ) -> Result<ArrayRef, EvalError> {
        if planning::counts() && matches!(self.name, "REPLACE" | "REGEXP_REPLACE") {
            // Charge the planner for the worst case: the input's length times the replacement's length.
            let bytes =
                |value: Option<&ColumnarValue>| value.map_or(0, |value| slice_memory_bytes(value.array()));
            spend_bytes(bytes(values.first()).saturating_mul(bytes(values.last())));
        }
        if self.has_variable_size {
            budget::require(input_bytes)?;
        }

        let types = &self.types;
        let data_type = &self.data_type;
        let ctx = &self.ctx;
        let memory = &self.memory;
        let result = (self.kernel)(&Args { values, types, data_type, ctx, rows, memory });
        // A kernel that has state, such as a seeded RAND, must not be evaluated twice.
        if memory.load(Ordering::Relaxed) != 0 {
            budget::forbid_retry();
        }
        // The result of a kernel that was denied memory is meaningless, so check the budget first.
        let result = budget::require(0).and(result)?;
        if planning::counts() {
            spend_bytes(slice_memory_bytes(&result));
        }
        Ok(result)
    }
}

impl Expr for CallExpr {
    fn eval(&self, batch: &RecordBatch) -> Result<ColumnarValue, EvalError> {
        if batch.num_rows() == 0 {
            return Ok(empty_result(&self.data_type));
        }
        let _clock = clock::hold();
        let frame = Frame::open();
        let values = self.args.iter().map(|arg| arg.eval(batch)).collect::<Result<Vec<_>, _>>()?;
        let scalar = !self.per_row && values.iter().all(|v| matches!(v, ColumnarValue::Scalar(_)));
        let rows = if scalar { 1 } else { batch.num_rows() };
        let result = self.apply(&values, rows).map_err(|error| self.with_function_name(error))?;
        frame.retain(array_bytes(&result))?;
        Ok(if scalar { ColumnarValue::Scalar(result) } else { ColumnarValue::Array(result) })
    }

    fn data_type(&self) -> &DataType {
        &self.data_type
    }
}

#[derive(Debug)]
struct UserExpr {
    function: Arc<UserFunction>,
    args: Vec<ExprRef>,
    data_type: DataType,
}

impl Expr for UserExpr {
    fn eval(&self, batch: &RecordBatch) -> Result<ColumnarValue, EvalError> {
        let rows = batch.num_rows();
        if rows == 0 {
            return Ok(empty_result(&self.data_type));
        }
        let frame = Frame::open();
        let args = self.args.iter().map(|arg| arg.eval(batch)?.into_array(rows));
        let args: Vec<ArrayRef> = args.collect::<Result<_, _>>()?;
        budget::forbid_retry();
        let checked = args.iter().try_for_each(|arg| reject_null_keys(arg, "the argument of a UDF"));
        let evaluate = |()| self.function.evaluation.evaluate(&args, rows, &self.data_type);
        let result = checked.map_err(EvalError::new).and_then(evaluate);
        let result = result.map_err(|error| error.context(&self.function.name))?;
        frame.retain(array_bytes(&result))?;
        Ok(ColumnarValue::Array(result))
    }

    fn data_type(&self) -> &DataType {
        &self.data_type
    }
}
