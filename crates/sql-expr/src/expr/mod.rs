//! Scalar expressions: the bound tree that the planner analyzes ([`ScalarExpr`]), and its compiled form,
//! which is evaluated on batches ([`Expr`]).

pub mod aggregate;
pub mod bind;
pub mod budget;
pub mod call_site;
mod capabilities;
pub mod cast;
mod cast_text;
mod choice;
pub mod clock;
pub mod clock_bound;
mod coercion;
mod columns;
mod conditional;
pub mod decimal;
pub mod equality;
pub mod equivalents;
mod error;
pub mod error_rows;
pub mod error_values;
mod eval;
pub mod failed_results;
#[cfg(test)]
mod fast_path_tests;
pub mod float_keys;
pub mod functions;
pub mod infallible;
mod infer;
pub mod inferred_integers;
mod integers;
pub mod intrinsics;
mod like;
pub mod literal;
pub mod live_config;
mod membership;
mod operators;
pub mod ordinals;
mod overflow;
pub mod parameter;
pub mod postgres;
pub mod projection;
pub mod subset;
pub mod temporal;
mod tree;
pub mod types;
pub mod watermark;
mod zone_use;

use std::fmt;
use std::sync::Arc;

use arrow::array::{ArrayRef, RecordBatch};
use streamkeeper_sql_parser::planning::spend;
use streamkeeper_types::schema::DataType;

pub use self::cast_text::parse_decimal;
pub use self::cast_text::shown;
pub use self::error::EvalError;
pub(crate) use self::error::EvalErrorKind;
pub use self::eval::{EvalContext, LegacyRules, compile};
pub use self::infer::{FunctionError, call, cast};
pub(crate) use self::literal::literal_interval_year_month;
pub use self::literal::{
    literal, literal_bigint, literal_boolean, literal_int, literal_interval_day_time, literal_null,
    literal_string,
};
pub use self::temporal::timestamp_millis;
pub use self::tree::{and_all, conjuncts, evaluate_constant, fold, operands, or_all};
pub use self::types::common_type;
use crate::udf::UserFunction;

/// A bound expression over the columns of one input row.
#[derive(Debug, PartialEq)]
pub enum ScalarExpr {
    /// A column of the input.
    Column {
        /// The column's position in the input.
        index: usize,
        /// The column's name, for display.
        name: String,
        /// The column's type.
        data_type: DataType,
    },
    /// A constant: an array of length 1 of type `data_type.to_arrow()`.
    Literal {
        /// The value.
        value: ArrayRef,
        /// The literal's type.
        data_type: DataType,
    },
    /// A correlated reference to a column of an enclosing query. Decorrelation replaces it.
    Outer {
        /// The distance to the enclosing query, where 1 is the nearest.
        level: usize,
        /// The column's position in that query's scope.
        index: usize,
        /// The column's name.
        name: String,
        /// The column's type.
        data_type: DataType,
    },
    /// A built-in function or operator applied to arguments of exactly the types it takes.
    Call {
        /// The SQL name in upper case, such as `+`, `AND`, `UPPER` or `CASE`.
        function: &'static str,
        /// The arguments.
        args: Vec<ScalarExpr>,
        /// The result's type.
        data_type: DataType,
    },
    /// A call of a user-defined function.
    User {
        /// The function to call.
        function: Arc<UserFunction>,
        /// The arguments.
        args: Vec<ScalarExpr>,
        /// The result's type.
        data_type: DataType,
    },
    /// `CAST` and `TRY_CAST`.
    Cast {
        /// The operand.
        input: Box<ScalarExpr>,
        /// The target type.
        data_type: DataType,
        /// Whether a failed cast yields NULL instead of an error.
        try_cast: bool,
    },
}

/// Cloning counts toward the planning limit, because repeated copying can expand a short statement into a
/// huge plan.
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

    /// The input columns that the expression reads, in ascending order, if they are known.
    fn columns(&self) -> Option<&[usize]> {
        None
    }

    /// The expression that this one was compiled from, if it is known.
    fn source(&self) -> Option<&ScalarExpr> {
        None
    }
}

/// Shared, compiled expression.
pub type ExprRef = Arc<dyn Expr>;

#[cfg(test)]
mod tests;
