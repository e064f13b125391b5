//! Mirrors a database. A pipeline is expanded into one SQL job, and expanded again when the source's schema
//! changes. This crate runs no job itself.
//!
//! - `definition`: what the user asks for, from a Flink CDC pipeline file or from two URLs
//! - `schema`, `types`: the source's tables, and the type mapping
//! - `expansion`: from a definition and a schema to target tables and SQL, without I/O
//! - `systems`: reads the source's catalog, and creates and alters the targets
//! - `controller`: compares the source, the job and the targets, and returns the job's next version

mod controller;
mod definition;
mod error;
mod expansion;
mod schema;
mod systems;
mod types;

pub use controller::{
    Controller, DryRun, FailedVersion, JobObservation, PlannedTable, Rereads, Revision, printable_script,
    short_name,
};
pub use definition::{
    ConnectionLookup, Definition, SOURCE_PASSWORD_VARIABLE, TARGET_PASSWORD_VARIABLE, UrlPipeline,
};
pub use error::{Error, ErrorKind};
pub use expansion::dead_letters::PIPELINE_DEAD_LETTER_TABLE;
pub use expansion::script::{source_table_name, target_table_name};
pub use expansion::state::State;
pub use expansion::validation::check_options;
pub use systems::inventory::SizeEstimate;
