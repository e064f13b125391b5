//! Iceberg's metadata formats, as defined by the table specification (iceberg.apache.org/spec). Pure: no I/O
//! and no clock.
//!
//! - [`schema`]: columns with their field ids and types, and the mapping to SQL types
//! - [`evolution`]: changes to the schema; `column_properties`: the properties that follow them
//! - `defaults`: the default values of columns; `metrics`: which statistics a manifest has for a column
//! - [`literal`]: single values for partitions and column bounds
//! - [`partition`]: partition specs and transforms
//! - [`metadata`]: the table metadata JSON (schemas, snapshots, branches)
//! - [`update`]: changes to the metadata; [`retention`]: which snapshots expire
//! - [`manifest`]: the Avro files that list a snapshot's files
//! - [`prune`]: skips files that cannot match a predicate

mod column_properties;
pub mod defaults;
pub mod evolution;
pub mod literal;
pub mod manifest;
pub mod metadata;
pub mod metrics;
pub mod partition;
pub mod prune;
pub mod retention;
pub mod schema;
pub mod update;

/// String properties, such as those of a table or of a snapshot's summary.
pub type Properties = std::collections::BTreeMap<String, String>;
