//! Makes a subquery fail only for an outer row that uses its value.
//!
//! A decorrelated subquery is computed for all keys, also for those that no outer row has. Its errors
//! therefore travel beside its values, in columns of [error values](streamkeeper_sql_expr::expr::error_values):
//!
//! ```text
//! CASE WHEN active THEN $CHECKED(error, max) END     raises the error where the value is read
//!   Join (id = owner)
//!     users
//!     Aggregate by owner: MAX(n), MIN(error)
//!       Calc: $VALUE_OF(digits::int) AS n, $ERROR_OF(digits::int) AS error
//! ```
//!
//! - `unchecked`: a plan with error columns
//! - `failed_rows`: a second path for the errors that a node cannot forward in columns
//! - `capture`: moves the errors inside a subquery to these two, with the rules of `calc`, `joins`, `groups`
//!   and `shared`
//! - `results`: turns the errors of aggregate functions into those of expressions
//! - `table_rows`: finds the errors that a dead-letter table takes inside the subquery
//! - `postpone`: moves each check up to the expression that reads the value
//!
//! Invariant: no result depends on a value whose error is set. An error that can take neither path is raised at
//! once.

mod calc;
mod capture;
mod failed_rows;
mod groups;
mod joins;
mod postpone;
mod results;
mod shared;
mod table_rows;
mod unchecked;

pub(crate) use self::capture::{CaptureContext, CapturedPlan, Consumer, SubqueryUse, capture_errors};
pub(crate) use self::postpone::postpone_checks;
pub(crate) use self::results::{
    has_fallible_results, require_inner_results, require_results, with_strict_results,
};
pub(crate) use self::unchecked::UncheckedPlan;
