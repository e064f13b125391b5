//! Expressions of the PostgreSQL dialect: its type rules, operators and functions.
//!
//! Invariant: an operator or function that PostgreSQL has either returns PostgreSQL's result or is rejected,
//! apart from the differences in `docs/guides/postgres-dialect.md`. Where Flink's operator has the same
//! result, the bound expression uses it, so that the optimizer recognizes it. Calls that PostgreSQL would
//! reject resolve to Flink's functions.
//!
//! - `bind`: binds the syntax tree; `operators`, `functions`: resolve calls; `types`, `casts`: the type rules
//! - `table`: the function table, whose names are in lower case and are part of operator uids; `kernel`:
//!   evaluation of its functions; `capabilities`: which of them are total or strict; `integers`: that of integer arithmetic
//! - `math`, `strings`, `regexp`, `datetime`, `arrays`: the functions; `interval`: the `interval` type
//! - `text_types`: `uuid`, `json` and `jsonb`; `json`: their operators; `json_build`: converts values to JSON;
//!   `containment`: `@>`, `<@` and `?`
//! - `exact`: exact results of `power`, `sqrt` and `log`; `clock_series`: a series that ends at the current time
//! - `input`, `output`: the text formats of values; `format_datetime`, `format_number`: `to_char` and its
//!   inverses

#[macro_use]
mod kernel;

mod arrays;
mod bind;
mod capabilities;
mod casts;
mod clock_series;
mod containment;
mod datetime;
mod exact;
mod format_datetime;
mod format_number;
mod functions;
mod input;
mod interval;
mod json;
mod json_build;
mod math;
mod operators;
mod output;
mod regexp;
mod strings;
mod table;
mod text_types;
mod types;

use streamkeeper_diagnostics::CodedError;
use streamkeeper_sql_parser::error::{ErrorKind, SqlError};

pub use self::bind::{ALL, ANY, Expressions, SERIES, WHOLE_ROW, arguments};
pub(crate) use self::capabilities::{is_strict, is_total};
pub use self::casts::{assign, cast_to, evaluate, unify};
pub use self::clock_series::ClockSeries;
pub use self::interval::{Interval, interval_length, intervals, is_interval};
pub use self::operators::any_equality;
pub use self::output::shown_in_postgres;
pub(crate) use self::table::kernel;
pub use self::text_types::{normalized, parse_uuid};
pub use self::types::{PgType, Target, UNCONSTRAINED_NUMERIC, without_trailing_zeros};
use crate::expr::{EvalContext, FunctionError, ScalarExpr};

/// A bound expression. The caller adds the source location to an error.
type Bound = Result<ScalarExpr, SqlError>;

/// Whether the job uses the corrected results of PostgreSQL expressions. Jobs with an older plan version keep
/// the earlier results.
fn has_corrections(ctx: &EvalContext) -> bool {
    !ctx.legacy.has_earlier_postgres_results
}

fn invalid(message: impl Into<CodedError>) -> SqlError {
    SqlError::new(ErrorKind::Validation, message)
}

fn to_sql_error(error: FunctionError) -> SqlError {
    error.into()
}

/// Calls one of Flink's operators or functions.
fn flink_call(name: &str, args: Vec<ScalarExpr>) -> Bound {
    crate::expr::call(name, args).map_err(to_sql_error)
}
