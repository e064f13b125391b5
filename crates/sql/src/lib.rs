//! The Flink SQL engine. It parses text into statements ([`parser`]), binds them to plans, and translates
//! plans into operators on Arrow batches ([`operators`], [`expr`]). [`session::Session`] is the entry point.
mod batch_size;
mod binder;
pub mod catalog;
pub mod config;
pub mod error;
mod explain;
pub mod expr;
mod gather;
mod integer_columns;
mod models;
pub mod operators;
mod optimizer;
pub mod parser;
mod physical;
mod plan;
pub mod planning;
pub mod session;
pub mod udf;
#[doc(hidden)]
pub mod work;
pub use streamkeeper_types::zone;
