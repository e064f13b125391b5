//! Materialized tables in a cluster. A table's catalog object references the job whose subtasks hold its
//! rows.
//!
//! - `documents`: the references between table and job in ZooKeeper
//! - `generation`: identifies a table's job across restores
//! - `plain`: the job specs of plain tables, whose rows are written by DML statements
//! - `rebuilds`: which tables are rebuilt together, and in which order
//! - `staleness`: which tables are stale, and how old their rows are
//! - `subscriptions`: what tables ask of shared readers; `reader_registry`: which reader serves them
//! - `directory`: resolves a table's name to its shards
//! - `remote`: the client for a shard in another process; `serve`: the server side; `wire`: their protocol,
//!   on the data exchange port
//!
//! `jobmanager/tables/catalog_changes.rs` starts and stops the job when the catalog changes.

pub(crate) mod directory;
mod documents;
pub mod generation;
pub mod plain;
pub(crate) mod reader_registry;
pub(crate) mod rebuilds;
mod remote;
pub(crate) mod serve;
mod staleness;
pub mod subscriptions;
mod wire;

pub(crate) use self::documents::table_name;
pub(crate) use self::documents::{Outage, Replacement, Staleness, TableDetails, take_refresh_request};
pub use self::documents::{RefreshAction, RefreshRequest, TableMarker, job_of, table_path};
pub use self::documents::{is_materialized, pending_definition};
pub use self::staleness::stale_reason;
pub(crate) use self::staleness::{StaleTable, TableGraph, propagate_ages, stale_tables, table_graph};
