//! The interface that connectors implement. It depends on no connector, so the SQL planner and operators
//! compile without the connectors.
//!
//! Programs reach these items through `streamkeeper-connectors`.

#[doc(hidden)]
pub mod backfill;
#[doc(hidden)]
pub mod bad_rows;
pub mod capabilities;
pub mod catalog;
pub mod collect;
pub mod connector;
pub mod contents;
#[doc(hidden)]
pub mod create;
#[doc(hidden)]
pub mod jar;
pub mod lookup;
#[doc(hidden)]
pub mod sharing;
pub mod statistics;
pub mod table;
