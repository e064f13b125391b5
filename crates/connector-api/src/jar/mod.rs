//! The planner's interface to the connectors and catalogs in Flink's JARs, which a JVM worker hosts.
//! `streamkeeper-flink-connectors` implements it.
//!
//! - `table`: a table whose connector is in a JAR
//! - `catalog`: a catalog from a JAR; `new_table`: a table that a session stores in one

mod catalog;
mod new_table;
mod table;

pub use self::catalog::{
    CATALOG_DATABASE_OPTION, CATALOG_OPTION_PREFIX, CATALOG_TABLE_OPTION, HostedCatalog, JarChange,
    ObjectKind, StoredObject,
};
pub use self::new_table::{NewColumn, NewColumnSource, NewDistribution, NewTable};
pub use self::table::{HostedSink, HostedSinkRequest, HostedTable};
