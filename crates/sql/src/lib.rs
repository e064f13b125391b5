//! The Flink SQL engine. It parses text into statements, binds them to plans, and translates plans into
//! operators on Arrow batches. [`session::Session`] is the entry point.
//!
//! This crate holds the session, the [`optimizer`] of whole jobs and the [`physical`] plan. The other parts are
//! the `streamkeeper-sql-*` crates.

pub mod analysis;
pub mod config;
mod explain;
mod local_tables;
mod optimizer;
pub mod physical;
mod planner_config;
pub mod session;
mod session_rows;
