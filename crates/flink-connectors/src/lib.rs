//! Runs Flink's connector and format JARs in JVM workers, as sources, sinks, lookup tables and catalogs.
//! The worker's program is the Maven module `java/connector-host`. This crate is internal to Streamkeeper.
//!
//! - `runtime`: selects the tables that need a JAR, and starts JVMs; `http_jar`: finds a JAR's `http` connector
//! - `table`: the planner's view of such a table
//! - `source`, `sink`, `lookup`: the operators' side of each worker
//! - `checked_writes`: finds the rows that a sink rejects
//! - `catalog`: a catalog from a JAR; `catalog_table`: a table that is stored in one
//! - `process`: one JVM; `worker`: a connector in it; `protocol`: their frames
//! - `secrets`: redacts a JVM's output; `stored`: the header of everything that goes into a checkpoint
//!
//! Invariants: no JVM is started unless a statement uses such a table or catalog. Options reach a JVM only
//! through its socket. A JVM exits when its socket closes, so none outlives this process.

mod catalog;
mod catalog_table;
mod checked_writes;
mod http_jar;
mod lookup;
mod process;
mod protocol;
mod runtime;
mod secrets;
mod sink;
mod source;
mod stored;
mod table;
mod worker;

pub use self::catalog::{ColumnChange, ColumnSummary, JarCatalog};
pub use self::runtime::{JarConnectors, JarSettings, is_built_in};
pub use self::table::{JarTable, LAKE_TARGET_OPTIONS, TableDefinition};
