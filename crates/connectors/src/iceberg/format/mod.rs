//! Iceberg's metadata formats, as defined by the table specification (iceberg.apache.org/spec). Pure: no I/O
//! and no clock.
//!
//! - [`schema`]: columns with their field ids and types, and the mapping to SQL types
//! - [`literal`]: single values for partitions and column bounds
//! - [`partition`]: partition specs and transforms
//! - [`metadata`]: the table metadata JSON (schemas, snapshots, branches), split by [`raw_json`]
//! - [`update`]: changes to the metadata; [`retention`]: which snapshots expire
//! - [`manifest`]: the Avro files that list a snapshot's files
//! - [`prune`]: skips files that cannot match a filter

pub(super) mod literal;
pub(super) mod manifest;
pub(super) mod metadata;
pub(super) mod partition;
pub(super) mod prune;
pub(super) mod raw_json;
pub(super) mod retention;
pub(super) mod schema;
pub(super) mod update;
