//! Event-time window operators.
//!
//! - [`assign`]: assigns timestamps to slices and windows
//! - [`pane`]: the groups of one slice or window; [`sliding`]: incremental HOP aggregation
//! - [`WindowAggregate`]: `GROUP BY` keys and a window, using slices ([`sliced`]) or sessions ([`session`])
//! - [`firing`]: window aggregation with early and late firing
//! - [`LocalWindowAggregate`]: the local phase of two-phase aggregation, before the shuffle
//! - [`WindowTableFunction`]: `TUMBLE`, `HOP`, `CUMULATE` and `SESSION` ([`session_rows`]) as table functions

mod aggregate;
mod assign;
mod firing;
mod pane;
mod session;
mod session_rows;
mod sliced;
mod sliding;
mod table_function;
mod two_phase;
mod window_columns;

pub use aggregate::WindowAggregate;
pub use firing::{FiringSpec, FiringWindowAggregate};
pub use table_function::WindowTableFunction;
pub use two_phase::LocalWindowAggregate;
