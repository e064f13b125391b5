//! The bridge between the DataStream API and Flink SQL: converts streams to tables, and query results to
//! streams.
//!
//! - [`StreamTableEnvironment`] and [`Table`]: the user-facing API
//! - [`bridge`]: the same conversions, applied directly to a job graph
//! - `convert`: the operators that convert between records and Arrow batches
#![warn(missing_docs)]

pub mod bridge;
mod convert;
mod environment;
mod error;

pub use environment::{StreamTableEnvironment, Table};
pub use error::Error;
