//! The interface that connectors implement. It depends on no connector, so the SQL planner and operators
//! compile without the connectors.
//!
//! Programs reach these items through `streamkeeper-connectors`.

pub mod backfill;
pub mod bad_rows;
pub mod capabilities;
pub mod catalog;
pub mod collect;
pub mod connector;
pub mod contents;
pub mod create;
pub mod delegation;
pub mod jar;
pub mod lookup;
pub mod sharing;
pub mod statistics;
pub mod table;
