//! The Flink SQL engine. It parses text into statements ([`parser`]), binds them to plans, and translates
//! plans into operators on Arrow batches ([`operators`], [`expr`]). [`session::Session`] is the entry point.
//!
//! This crate holds the session, the [`optimizer`] of whole jobs and the [`physical`] plan. The other parts are
//! the `streamkeeper-sql-*` crates.

mod analysis;
pub mod config;
mod explain;
mod local_tables;
mod optimizer;
mod physical;
mod planner_config;
pub mod session;
mod session_rows;

use streamkeeper_sql_expr::models;
pub use streamkeeper_sql_expr::work;
pub use streamkeeper_sql_expr::{expr, udf};
#[doc(inline)]
pub use streamkeeper_sql_operators as operators;
pub use streamkeeper_sql_parser::{error, parser, planning};
pub use streamkeeper_sql_planner::catalog;
use streamkeeper_sql_planner::{binder, plan};
pub use streamkeeper_types::zone;
