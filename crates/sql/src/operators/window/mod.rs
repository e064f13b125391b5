//! Windows over event time.
//!
//! - [`assign`]: which slice and which windows a time is in; pure arithmetic
//! - [`pane`]: the groups of one slice or window
//! - [`WindowAggregate`]: `GROUP BY` keys and window, by slices ([`sliced`]) or sessions ([`session`])
//! - [`LocalWindowAggregate`]: the first of two phases, before the exchange
//! - [`WindowTableFunction`]: `TUMBLE`, `HOP`, `CUMULATE`, `SESSION` ([`session_rows`]) as table functions

mod aggregate;
mod assign;
mod pane;
mod session;
mod session_rows;
mod sliced;
mod table_function;
mod two_phase;
mod window_columns;

pub use aggregate::WindowAggregate;
pub use table_function::WindowTableFunction;
pub use two_phase::LocalWindowAggregate;
