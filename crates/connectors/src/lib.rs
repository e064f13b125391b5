//! Streamkeeper's sources and sinks.
//!
//! | connectors | Cargo feature |
//! |---|---|
//! | `filesystem`, `zookeeper`, `elasticsearch`, `opensearch`, `http` | always included |
//! | `datagen`, `faker`, `print`, `blackhole` | always included |
//! | `kafka`, `upsert-kafka` | `kafka` |
//! | `jdbc` and its catalog, `postgres-cdc`, `mysql-cdc` | `db` |
//! | `iceberg` and its catalog | `iceberg` |
//! | workbooks, read by `filesystem` | `xlsx` |
//!
//! All features are on by default. A table that needs a disabled feature fails with an error that names it.
//!
//! - [`table`]: the planner's entry point. Creates a source, a sink or a lookup source from a table definition
//! - [`connections`]: the options that a connection gives to its tables and catalogs
//! - [`probe`]: asks a server about a table when a job starts
//! - [`registry`]: the list of connectors; [`catalog`]: external catalogs; [`secrets`]: which options are secret
//! - [`FileSource`], [`zookeeper`], `kafka`: typed sources and sinks for the DataStream API
//!
//! The interface of connectors is in [`streamkeeper_connector_api`], data types are in [`streamkeeper_types`],
//! and formats in [`streamkeeper_formats`].

mod at_least_once;
mod blackhole;
mod buffered_rows;
pub mod catalog;
pub mod change_logs;
mod column_types;
pub mod connections;
mod datagen;
#[cfg(feature = "db")]
pub mod db;
mod elasticsearch;
mod faker;
mod filesystem;
mod flush_size;
mod full_cache;
mod http;
#[cfg(feature = "iceberg")]
pub mod iceberg;
#[cfg(feature = "kafka")]
pub mod kafka;
mod print;
pub mod probe;
mod rate_limit;
pub mod registry;
pub mod resnapshot;
pub mod resolution;
pub mod secrets;
#[cfg(any(feature = "iceberg", feature = "kafka"))]
mod sigv4;
mod slot_names;
mod split_queue;
#[cfg(any(feature = "db", feature = "kafka"))]
#[cfg_attr(not(feature = "db"), allow(dead_code))]
mod spool;
mod statistics;
pub mod table;
pub mod upsert;
pub mod zookeeper;

#[cfg(feature = "db")]
pub use db::mysql::cdc::{check_prerequisites as check_mysql_cdc_prerequisites, offline::decode_binlog};
pub use filesystem::lines::FileSource;
