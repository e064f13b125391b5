//! Iceberg's documents, by its table specification (iceberg.apache.org/spec): pure, without files or a clock.
//!
//! - [`schema`]: columns with their ids and types, and those of SQL
//! - [`literal`]: single values, as partitions and bounds have them
//! - [`partition`]: how a table is partitioned
//! - [`metadata`]: a table's JSON: schemas, snapshots, branches; and what changes it
//! - [`manifest`]: the Avro files that list the files of a snapshot
//! - [`prune`]: files in which no row is looked for

pub(super) mod literal;
pub(super) mod manifest;
pub(super) mod metadata;
pub(super) mod partition;
pub(super) mod prune;
pub(super) mod schema;
