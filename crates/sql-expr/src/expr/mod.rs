//! Scalar expressions: the bound tree that the planner analyzes ([`ScalarExpr`]), and its compiled form,
//! which is evaluated on batches ([`Expr`]).

#[doc(hidden)]
pub mod aggregate;
pub mod bind;
#[doc(hidden)]
pub mod budget;
mod cast;
mod cast_text;
mod choice;
#[doc(hidden)]
pub mod clock;
#[doc(hidden)]
pub mod clock_bound;
mod coercion;
mod columns;
mod conditional;
#[doc(hidden)]
pub mod decimal;
#[doc(hidden)]
pub mod equality;
#[doc(hidden)]
pub mod equivalents;
mod eval;
#[cfg(test)]
mod fast_path_tests;
pub mod functions;
mod infer;
mod like;
mod literal;
#[doc(hidden)]
pub mod live_config;
mod membership;
mod operators;
pub mod parameter;
#[doc(hidden)]
pub mod postgres;
#[doc(hidden)]
pub mod projection;
#[doc(hidden)]
pub mod subset;
#[doc(hidden)]
pub mod temporal;
mod tree;
pub mod types;
#[doc(hidden)]
pub mod watermark;

use std::fmt;
use std::sync::Arc;

use arrow::array::{ArrayRef, RecordBatch};
use streamkeeper_types::schema::DataType;

#[doc(hidden)]
pub use self::cast_text::parse_decimal;
pub use self::cast_text::shown;
pub use self::eval::{EvalContext, compile};
pub use self::infer::{FunctionError, call, cast};
pub use self::literal::{
    literal, literal_bigint, literal_boolean, literal_int, literal_interval_day_time,
    literal_interval_year_month, literal_null, literal_string,
};
#[doc(hidden)]
pub use self::tree::operands;
pub use self::tree::{and_all, conjuncts, evaluate_constant, fold};
pub use self::types::common_type;
use crate::planning::spend;
use crate::udf::UserFunction;

/// A bound expression over the columns of one input row.
#[derive(Debug, PartialEq)]
pub enum ScalarExpr {
    /// A column of the input.
    Column {
        /// Its position.
        index: usize,
        /// Its name, for display.
        name: String,
        /// Its type.
        data_type: DataType,
    },
    /// A constant: an array of length 1 of type `data_type.to_arrow()`.
    Literal {
        /// The value.
        value: ArrayRef,
        /// Its type.
        data_type: DataType,
    },
    /// A column of a query around this one, `level` subqueries away, until both are joined.
    Outer {
        /// How many queries away, from 1.
        level: usize,
        /// Its position there.
        index: usize,
        /// Its name.
        name: String,
        /// Its type.
        data_type: DataType,
    },
    /// A built-in function or operator applied to arguments of exactly the types it takes.
    Call {
        /// Which, under its SQL name in upper case (`+`, `AND`, `UPPER`, `CASE`, …).
        function: &'static str,
        /// The arguments.
        args: Vec<ScalarExpr>,
        /// The result's type.
        data_type: DataType,
    },
    /// A user's function.
    User {
        /// Which.
        function: Arc<UserFunction>,
        /// The arguments.
        args: Vec<ScalarExpr>,
        /// The result's type.
        data_type: DataType,
    },
    /// `CAST` and `TRY_CAST`.
    Cast {
        /// What is cast.
        input: Box<ScalarExpr>,
        /// To which type.
        data_type: DataType,
        /// NULL instead of an error.
        try_cast: bool,
    },
}

/// A copy counts, since copies of copies are how a short statement becomes a large plan.
impl Clone for ScalarExpr {
    fn clone(&self) -> Self {
        spend(1);
        match self {
            Self::Column { index, name, data_type } => {
                Self::Column { index: *index, name: name.clone(), data_type: data_type.clone() }
            }
            Self::Outer { level, index, name, data_type } => {
                Self::Outer { level: *level, index: *index, name: name.clone(), data_type: data_type.clone() }
            }
            Self::Literal { value, data_type } => {
                Self::Literal { value: Arc::clone(value), data_type: data_type.clone() }
            }
            Self::Call { function, args, data_type } => {
                Self::Call { function, args: args.clone(), data_type: data_type.clone() }
            }
            Self::User { function, args, data_type } => Self::User {
                function: Arc::clone(function),
                args: args.clone(),
                data_type: data_type.clone(),
            },
            Self::Cast { input, data_type, try_cast } => {
                Self::Cast { input: input.clone(), data_type: data_type.clone(), try_cast: *try_cast }
            }
        }
    }
}

impl ScalarExpr {
    /// The type of the result.
    pub fn data_type(&self) -> &DataType {
        match self {
            Self::Column { data_type, .. }
            | Self::Outer { data_type, .. }
            | Self::Literal { data_type, .. }
            | Self::Call { data_type, .. }
            | Self::User { data_type, .. }
            | Self::Cast { data_type, .. } => data_type,
        }
    }
}

/// The result of an expression on a batch.
#[derive(Debug, Clone)]
pub enum ColumnarValue {
    /// One value per row.
    Array(ArrayRef),
    /// The same value for every row: an array of length 1.
    Scalar(ArrayRef),
}

/// A compiled expression that can be evaluated on a batch.
pub trait Expr: fmt::Debug + Send + Sync {
    /// Evaluates on all rows of `batch`.
    ///
    /// # Errors
    /// When a row has no result (division by zero, a cast that does not fit); the message names the value.
    fn eval(&self, batch: &RecordBatch) -> Result<ColumnarValue, EvalError>;

    /// The type of the result.
    fn data_type(&self) -> &DataType;

    /// The columns that it reads, ascending, if they are known.
    #[doc(hidden)]
    fn columns(&self) -> Option<&[usize]> {
        None
    }
}

/// Shared, compiled expression.
pub type ExprRef = Arc<dyn Expr>;

/// An error from evaluating an expression.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct EvalError(pub String);

/// Some of the functions that [`call`] accepts.
#[deprecated(note = "this list is incomplete")]
#[doc(hidden)]
pub const FUNCTIONS: &[&str] =
    &["CHARACTER_LENGTH", "CHAR_LENGTH", "COALESCE", "IF", "IFNULL", "LOWER", "MOD", "NULLIF", "UPPER"];

/// The sorted names of the built-in scalar functions.
#[deprecated(note = "use the statement `SHOW FUNCTIONS`")]
#[doc(hidden)]
pub fn function_names() -> Vec<&'static str> {
    let mut names: Vec<_> = functions::named().map(|function| function.name).collect();
    names.sort_unstable();
    names
}

#[cfg(test)]
mod tests;
