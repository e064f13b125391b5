//! User-defined functions, registered through the API or with CREATE FUNCTION.
//!
//! - [`UserFunctions`]: a session's UDFs, by name; [`UserFunction`]: one UDF
//! - [`closure`]: Rust closures as UDFs
//! - `python`, `java`: UDFs in those languages, which run in separate processes (`worker`)
//! - `task`: the life cycle of their instances within a task
//! - `registry`: CREATE FUNCTION and ADD JAR; `legacy`: name resolution in older jobs
//! - `scratch`: temporary directories for their files
//!
//! A table function returns an array of rows, which FROM unnests. An aggregate function takes an array of
//! rows: the binder rewrites `f(x)` to `f(ARRAY_AGG(ROW(x)))`. It may also provide accumulators
//! (`Accumulate`).

pub mod closure;
pub mod java;
mod legacy;
pub mod python;
mod registry;
mod scratch;
mod task;
mod worker;

use std::fmt;
use std::sync::Arc;

use arrow::array::ArrayRef;
use sqlparser::ast::Spanned;
use streamkeeper_sql_parser::parser::{data_type, parse_expression};
use streamkeeper_types::schema::{DataType, Field, TypeKind};

pub use self::java::write_java_column;
pub use self::registry::LanguageRuntimes;
pub use self::registry::UserFunctions;
pub use self::scratch::ScratchDirectory;
pub use self::task::TaskWorkers;
use crate::expr::{EvalError, FunctionError, ScalarExpr, cast, common_type};

/// The kind of a UDF.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UdfKind {
    /// Returns one value per row.
    Scalar,
    /// Returns any number of rows per row.
    Table,
    /// Returns one value per group.
    Aggregate,
}

/// Evaluates a UDF.
pub trait Evaluate: Send + Sync {
    /// Returns one value of type `result` per row. Each argument has `rows` values.
    fn evaluate(&self, args: &[ArrayRef], rows: usize, result: &DataType) -> Result<ArrayRef, EvalError>;

    /// Specializes a function that has no fixed [`Signature`]: returns the signature and evaluator for these
    /// arguments.
    fn for_arguments(&self, _args: &[ScalarExpr]) -> Result<(Signature, Box<dyn Evaluate>), String> {
        Err("its types are not known".to_owned())
    }

    /// The accumulator interface, if this is an aggregate function that can process a group incrementally.
    fn accumulation(&self) -> Option<&dyn Accumulate> {
        None
    }

    /// The end-of-input hook, if this is a table function that has one.
    fn finisher(&self) -> Option<&dyn Finish> {
        None
    }
}

/// A table function that may emit rows at the end of its input.
pub trait Finish {
    /// Returns the rows to emit at the end of the input, as one array.
    fn finish(&self) -> Result<ArrayRef, EvalError>;
}

/// An aggregate UDF with accumulators. The caller stores them as a binary column, in which NULL is a new
/// accumulator.
pub trait Accumulate {
    /// Whether the function supports retraction.
    fn retracts(&self) -> bool;

    /// Describes the serialization format of the accumulators.
    fn layout(&self) -> &str;

    /// Accumulates or retracts `rows`. Returns the updated accumulators and, if `rows.gives_values` is set,
    /// the aggregate value after each row.
    fn change(&self, accumulators: ArrayRef, rows: AccumulatorInput<'_>) -> Result<[ArrayRef; 2], EvalError>;

    /// The aggregate value of each accumulator.
    fn values(&self, accumulators: ArrayRef) -> Result<ArrayRef, EvalError>;
}

/// Input rows to accumulate or retract.
#[derive(Clone, Copy)]
pub struct AccumulatorInput<'a> {
    /// A ROW of the arguments.
    pub args: &'a ArrayRef,
    /// For each row, the index of its accumulator, and whether it is added (1), retracted (-1) or skipped.
    pub steps: &'a [(u32, i8)],
    /// Whether to compute the aggregate value after each row.
    pub gives_values: bool,
}

/// The argument and result types of a function.
pub struct Signature {
    /// The argument types, or `None` if any are accepted. A NULL for a NOT NULL argument makes the result
    /// NULL.
    pub args: Option<Vec<DataType>>,
    pub result: DataType,
}

/// A user-defined function.
pub struct UserFunction {
    /// The SQL name, in lower case.
    pub name: String,
    /// Identifies the implementation regardless of its SQL name. A change of the identity changes the meaning
    /// of downstream state.
    pub identity: String,
    pub shape: UdfKind,
    pub deterministic: bool,
    /// The fixed signature, or `None` if it depends on the arguments.
    pub signature: Option<Signature>,
    pub evaluation: Box<dyn Evaluate>,
}

impl fmt::Debug for UserFunction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("UserFunction").field(&self.identity).finish()
    }
}

impl PartialEq for UserFunction {
    fn eq(&self, other: &Self) -> bool {
        self.identity == other.identity
    }
}

impl Eq for UserFunction {}

impl UserFunction {
    /// Checks and coerces the arguments, and builds the call.
    pub fn call(self: Arc<Self>, args: Vec<ScalarExpr>) -> Result<ScalarExpr, FunctionError> {
        let Some(signature) = &self.signature else { return self.call_with_inferred_types(args) };
        let mut data_type = signature.result.clone();
        let mut given = args;
        if let Some(wanted) = &signature.args {
            if wanted.len() != given.len() {
                let expected = wanted.len().to_string();
                let got = given.len();
                return Err(FunctionError::Arguments { function: self.name.clone(), expected, got });
            }
            let can_make_result_null =
                |(arg, wanted): (&ScalarExpr, &DataType)| arg.data_type().nullable && !wanted.nullable;
            data_type.nullable |= given.iter().zip(wanted).any(can_make_result_null);
            let types: Vec<DataType> = given.iter().map(|arg| arg.data_type().clone()).collect();
            let coerced = given.into_iter().zip(wanted).map(|(arg, wanted)| coerce_losslessly(arg, wanted));
            given = coerced
                .collect::<Option<Result<_, _>>>()
                .ok_or_else(|| self.signature_mismatch(&types, wanted))??;
        }
        Ok(ScalarExpr::User { function: self, args: given, data_type })
    }

    /// Builds a call of a function that infers its own signature from the arguments.
    fn call_with_inferred_types(&self, args: Vec<ScalarExpr>) -> Result<ScalarExpr, FunctionError> {
        let rejected = |reason| FunctionError::OfUser { function: self.name.clone(), reason };
        let (signature, evaluation) = self.evaluation.for_arguments(&args).map_err(rejected)?;

        let converted = |(arg, expected): (ScalarExpr, &DataType)| {
            if arg.data_type().to_arrow().equals_datatype(&expected.to_arrow()) {
                return Ok(arg);
            }
            let nullable = arg.data_type().nullable;
            cast(arg, expected.clone().with_nullable(nullable), false)
        };
        let args = args.into_iter().zip(signature.args.iter().flatten()).map(converted);
        let args = args.collect::<Result<_, _>>()?;

        let data_type = signature.result.clone();
        let name = self.name.clone();
        let identity = self.identity.clone();
        let function = Self { name, identity, signature: Some(signature), evaluation, ..*self };
        Ok(ScalarExpr::User { function: Arc::new(function), args, data_type })
    }

    fn signature_mismatch(&self, types: &[DataType], expected: &[DataType]) -> FunctionError {
        let list = |types: &[DataType]| {
            types.iter().map(|data_type| data_type.kind.to_string()).collect::<Vec<_>>().join(", ")
        };
        FunctionError::Unknown(format!("{}({}); it takes ({})", self.name, list(types), list(expected)))
    }
}

/// Casts the argument to the expected type. Returns `None` if the cast would be lossy.
fn coerce_losslessly(arg: ScalarExpr, expected: &DataType) -> Option<Result<ScalarExpr, FunctionError>> {
    let given = arg.data_type().clone();
    if given.to_arrow() == expected.to_arrow() {
        return Some(Ok(arg));
    }
    let common = common_type(&[given, expected.clone()])?;
    (common.to_arrow() == expected.to_arrow()).then(|| cast(arg, expected.clone(), false))
}

/// The row type of `group`, the array of argument rows that an aggregate UDF receives.
pub fn row_of_group(group: &DataType) -> Option<&DataType> {
    if let TypeKind::Array(row) = &group.kind { Some(row) } else { None }
}

/// The fields of a group's row, which are the aggregate function's arguments.
fn fields_of_group(group: &DataType) -> Option<&[Field]> {
    if let TypeKind::Row(fields) = &row_of_group(group)?.kind { Some(fields) } else { None }
}

/// Parses a type in SQL syntax.
pub fn type_of(text: &str) -> Result<DataType, String> {
    let invalid = |reason: String| format!("'{text}' is not a valid SQL type: {reason}");
    let (bare, is_not_null) = match text.trim().strip_suffix("NOT NULL") {
        Some(bare) => (bare, true),
        None => (text, false),
    };
    let expression = parse_expression(&format!("CAST(NULL AS {bare})")).map_err(|e| invalid(e.message))?;
    let sqlparser::ast::Expr::Cast { data_type: parsed, .. } = &expression else {
        return Err(invalid(format!(
            "unexpected text after the type, which ends at {}",
            expression.span().end
        )));
    };
    let data_type = data_type(parsed).map_err(|e| invalid(e.message))?;
    if data_type.kind == TypeKind::Null {
        return Err(invalid("the NULL type is not allowed".to_owned()));
    }
    Ok(if is_not_null { data_type.not_null() } else { data_type })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sql_types_round_trip_and_invalid_ones_are_rejected() {
        for text in [
            "BIGINT",
            "DECIMAL(10, 2) NOT NULL",
            "ARRAY<ROW<`f0` STRING, `f1` INT>>",
            "MAP<STRING, TIMESTAMP_LTZ(3)>",
            "ARRAY<INT NOT NULL>",
        ] {
            assert_eq!(type_of(text).map(|data_type| data_type.to_string()).as_deref(), Ok(text));
        }
        for text in ["", "NUMBER", "INT) + (1", "NULL"] {
            assert!(type_of(text).is_err(), "{text}");
        }
    }
}
