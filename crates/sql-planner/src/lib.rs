//! Turns parsed statements into optimized logical plans. This crate depends only on the specifications of
//! operators and the interface of connectors, not on their implementations.
//!
//! - [`catalog`]: catalogs, databases, tables and views
//! - `plan`: the logical plan, and the properties that are derived from it
//! - `binder`: resolves names and types
//! - `optimizer`: rewrites plans

pub mod binder;
pub mod catalog;
pub mod optimizer;
pub mod plan;
