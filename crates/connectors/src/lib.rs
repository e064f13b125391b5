//! Streamkeeper's sources and sinks, and the interface for writing new ones.
//!
//! | connectors | Cargo feature |
//! |---|---|
//! | `filesystem`, `zookeeper`, `elasticsearch`, `opensearch` | always included |
//! | `datagen`, `faker`, `print`, `blackhole` | always included |
//! | `kafka`, `upsert-kafka` | `kafka` |
//! | `jdbc` and its catalog, `postgres-cdc`, `mysql-cdc` | `db` |
//! | `iceberg` and its catalog | `iceberg` |
//! | workbooks, read by `filesystem` | `xlsx` |
//!
//! All features are on by default. A table that needs a disabled feature fails with an error that names it.
//!
//! - [`table`]: the planner's entry point. Creates a source, a sink or a [`lookup`] source from a table
//!   definition
//! - [`connector`]: defines and registers a connector
//! - [`catalog`]: external catalogs
//! - [`collect`]: a sink that passes the rows of a query to its caller
//! - [`openai`]: the client for model inference
//! - [`FileSource`], [`zookeeper`], `kafka`: typed sources and sinks for the DataStream API
//!
//! Data types are in [`streamkeeper_types`] and formats in [`streamkeeper_formats`]. Their modules that a
//! connector needs are re-exported here.

mod at_least_once;
mod blackhole;
mod buffered_rows;
pub mod catalog;
pub mod change_logs;
mod column_types;
pub mod connector;
mod datagen;
#[cfg(feature = "db")]
mod db;
mod elasticsearch;
mod faker;
mod filesystem;
mod flush_size;
mod full_cache;
#[cfg(feature = "iceberg")]
mod iceberg;
#[cfg(feature = "kafka")]
pub mod kafka;
mod print;
mod rate_limit;
mod registry;
pub mod resnapshot;
pub mod resolution;
#[cfg(any(feature = "iceberg", feature = "kafka"))]
mod sigv4;
mod split_queue;
#[cfg(any(feature = "db", feature = "kafka"))]
#[cfg_attr(not(feature = "db"), allow(dead_code))]
mod spool;
mod statistics;
pub mod table;
mod upsert;
pub mod zookeeper;

pub use api::{backfill, bad_rows, sharing};
pub use api::{collect, lookup};
#[cfg(feature = "db")]
pub use db::mysql::cdc::offline::decode_binlog;
#[cfg(feature = "db")]
pub use db::postgres::cdc::orphaned_slots as slots;
pub use filesystem::lines::FileSource;
use streamkeeper_connector_api as api;
pub use streamkeeper_formats::{declared, options, warnings};
#[doc(inline)]
pub use streamkeeper_openai as openai;
pub use streamkeeper_types::{ConnectorError, filter, record, schema, zone};
