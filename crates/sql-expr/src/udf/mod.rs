//! User-defined functions, registered through the API or with CREATE FUNCTION.
//!
//! - [`UserFunctions`]: a session's UDFs, by name; [`UserFunction`]: one UDF
//! - [`closure`]: Rust closures as UDFs
//! - `python`, `java`: UDFs in those languages, which run in separate processes (`worker`)
//! - `task`: the life cycle of their instances within a task
//! - `registry`: CREATE FUNCTION and ADD JAR
//!
//! A table function returns an array of rows, which FROM unnests. An aggregate function takes an array of
//! rows: the binder rewrites `f(x)` to `f(ARRAY_AGG(ROW(x)))`. It may also provide accumulators
//! (`Accumulate`).

pub mod closure;
#[doc(hidden)]
pub mod java;
#[doc(hidden)]
pub mod python;
mod registry;
mod task;
mod worker;

use std::fmt;
use std::sync::Arc;

use arrow::array::ArrayRef;
use sqlparser::ast::Spanned;
use streamkeeper_types::schema::{DataType, Field, TypeKind};

#[doc(hidden)]
pub use self::java::write_java_column;
#[doc(hidden)]
pub use self::registry::LanguageRuntimes;
pub use self::registry::UserFunctions;
#[doc(hidden)]
pub use self::task::{TaskWorkers, task_failure};
use crate::expr::{EvalError, FunctionError, ScalarExpr, cast, common_type};
use crate::parser::{data_type, parse_expression};

/// The kind of a UDF.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[doc(hidden)]
pub enum UdfKind {
    /// Each row.
    Scalar,
    /// Each row, of which it makes any number.
    Table,
    /// A group.
    Aggregate,
}

/// Evaluates a UDF.
#[doc(hidden)]
pub trait Evaluate: Send + Sync {
    /// The result for each row, of the type `result`. Each argument has as many rows.
    fn evaluate(&self, args: &[ArrayRef], rows: usize, result: &DataType) -> Result<ArrayRef, EvalError>;

    /// Of a function without a [`Signature`]: that for these arguments, and the evaluation of them.
    fn for_arguments(&self, _args: &[ScalarExpr]) -> Result<(Signature, Box<dyn Evaluate>), String> {
        Err("its types are not known".to_owned())
    }

    /// Of an aggregate function that need not see a whole group at once.
    fn accumulation(&self) -> Option<&dyn Accumulate> {
        None
    }

    /// The end-of-input call of a table function that has one.
    fn finisher(&self) -> Option<&dyn Finish> {
        None
    }
}

/// A table function that may emit rows at the end of its input.
#[doc(hidden)]
pub trait Finish {
    /// Returns one array of rows.
    fn finish(&self) -> Result<ArrayRef, EvalError>;
}

/// An aggregate UDF with accumulators. The caller stores them as a binary column, in which NULL is a new
/// accumulator.
#[doc(hidden)]
pub trait Accumulate {
    /// Whether it can take rows back.
    fn retracts(&self) -> bool;

    /// What the bytes of an accumulator mean.
    fn layout(&self) -> &str;

    /// The accumulators after the rows, and the value after each row.
    fn change(&self, accumulators: ArrayRef, rows: AccumulatorInput<'_>) -> Result<[ArrayRef; 2], EvalError>;

    /// The value of each.
    fn values(&self, accumulators: ArrayRef) -> Result<ArrayRef, EvalError>;
}

/// Input rows to accumulate or retract.
#[derive(Clone, Copy)]
#[doc(hidden)]
pub struct AccumulatorInput<'a> {
    /// A ROW of the arguments.
    pub args: &'a ArrayRef,
    /// Of each row: for which accumulator it is, and whether it is added (1), taken back (-1) or neither.
    pub steps: &'a [(u32, i8)],
    /// Otherwise no values are computed.
    pub gives_values: bool,
}

/// The argument and result types of a function.
#[doc(hidden)]
pub struct Signature {
    /// What it takes; `None`: it takes what comes. A NULL for one that is NOT NULL gives NULL.
    pub args: Option<Vec<DataType>>,
    pub result: DataType,
}

/// A user-defined function.
pub struct UserFunction {
    /// Under which it is called, in lower case.
    #[doc(hidden)]
    pub name: String,
    /// What it is, whatever it is called: part of what the state behind it means.
    #[doc(hidden)]
    pub identity: String,
    #[doc(hidden)]
    pub shape: UdfKind,
    #[doc(hidden)]
    pub deterministic: bool,
    /// `None`: it depends on the arguments.
    #[doc(hidden)]
    pub signature: Option<Signature>,
    #[doc(hidden)]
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
    /// The call of these arguments.
    #[doc(hidden)]
    pub fn call(self: Arc<Self>, args: Vec<ScalarExpr>) -> Result<ScalarExpr, FunctionError> {
        let Some(signature) = &self.signature else { return self.inferred(args) };
        let mut data_type = signature.result.clone();
        let mut given = args;
        if let Some(wanted) = &signature.args {
            if wanted.len() != given.len() {
                let (expected, got) = (wanted.len().to_string(), given.len());
                return Err(FunctionError::Arguments { function: self.name.clone(), expected, got });
            }
            let is_null =
                |(arg, wanted): (&ScalarExpr, &DataType)| arg.data_type().nullable && !wanted.nullable;
            data_type.nullable |= given.iter().zip(wanted).any(is_null);
            let types: Vec<DataType> = given.iter().map(|arg| arg.data_type().clone()).collect();
            let coerced = given.into_iter().zip(wanted).map(|(arg, wanted)| coerced(arg, wanted));
            given =
                coerced.collect::<Option<Result<_, _>>>().ok_or_else(|| self.refused(&types, wanted))??;
        }
        Ok(ScalarExpr::User { function: self, args: given, data_type })
    }

    /// The call of a function that says itself which of the arguments it takes, and as what.
    fn inferred(&self, args: Vec<ScalarExpr>) -> Result<ScalarExpr, FunctionError> {
        let refused = |reason| FunctionError::OfUser { function: self.name.clone(), reason };
        let (signature, evaluation) = self.evaluation.for_arguments(&args).map_err(refused)?;
        let converted = |(arg, wanted): (ScalarExpr, &DataType)| {
            if arg.data_type().to_arrow().equals_datatype(&wanted.to_arrow()) {
                return Ok(arg);
            }
            let nullable = arg.data_type().nullable;
            cast(arg, wanted.clone().with_nullable(nullable), false)
        };
        let args = args.into_iter().zip(signature.args.iter().flatten()).map(converted);
        let (args, data_type) = (args.collect::<Result<_, _>>()?, signature.result.clone());
        let (name, identity) = (self.name.clone(), self.identity.clone());
        let function = Self { name, identity, signature: Some(signature), evaluation, ..*self };
        Ok(ScalarExpr::User { function: Arc::new(function), args, data_type })
    }

    fn refused(&self, types: &[DataType], wanted: &[DataType]) -> FunctionError {
        let list = |types: &[DataType]| {
            types.iter().map(|data_type| data_type.kind.to_string()).collect::<Vec<_>>().join(", ")
        };
        FunctionError::Unknown(format!("{}({}); it takes ({})", self.name, list(types), list(wanted)))
    }
}

/// The argument as the type that is wanted; `None`: that would lose something.
fn coerced(arg: ScalarExpr, wanted: &DataType) -> Option<Result<ScalarExpr, FunctionError>> {
    let given = arg.data_type().clone();
    if given.to_arrow() == wanted.to_arrow() {
        return Some(Ok(arg));
    }
    let common = common_type(&[given, wanted.clone()])?;
    (common.to_arrow() == wanted.to_arrow()).then(|| cast(arg, wanted.clone(), false))
}

/// The type of a row of the group that an aggregate function takes.
#[doc(hidden)]
pub fn row_of_group(group: &DataType) -> Option<&DataType> {
    if let TypeKind::Array(row) = &group.kind { Some(row) } else { None }
}

/// Its arguments.
fn fields_of_group(group: &DataType) -> Option<&[Field]> {
    if let TypeKind::Row(fields) = &row_of_group(group)?.kind { Some(fields) } else { None }
}

/// A type as it is written in SQL.
#[doc(hidden)]
pub fn type_of(text: &str) -> Result<DataType, String> {
    let wrong = |reason: String| format!("'{text}' is not a valid SQL type: {reason}");
    let (bare, not_null) = match text.trim().strip_suffix("NOT NULL") {
        Some(bare) => (bare, true),
        None => (text, false),
    };
    let expression = parse_expression(&format!("CAST(NULL AS {bare})")).map_err(|e| wrong(e.message))?;
    let sqlparser::ast::Expr::Cast { data_type: parsed, .. } = &expression else {
        return Err(wrong(format!(
            "unexpected text after the type, which ends at {}",
            expression.span().end
        )));
    };
    let data_type = data_type(parsed).map_err(|e| wrong(e.message))?;
    if data_type.kind == TypeKind::Null {
        return Err(wrong("the NULL type is not allowed".to_owned()));
    }
    Ok(if not_null { data_type.not_null() } else { data_type })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn types_are_read_as_sql_writes_them() {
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
