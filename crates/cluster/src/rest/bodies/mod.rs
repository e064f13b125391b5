//! The JSON bodies that the REST server and its Rust clients share, one module per subject.
//!
//! A field's name is its JSON name. `None` is written as `null`, unless the field says otherwise. The types of
//! Flink's routes also parse the responses of Flink's JobManager, so they name only the fields that a client reads.
//! The server passes the rest of Flink's fields in `flink_fields`.

pub mod alerts;
pub mod backup;
pub mod catalog;
pub mod checkpoints;
pub mod cluster;
pub mod documents;
pub mod gateway;
pub mod inspection;
pub mod job_details;
pub mod jobs;
pub mod projects;
pub mod queries;
pub mod upgrades;

/// The JSON name of an enum's variant without fields, which the CLI also shows in its text output.
pub fn variant_name(variant: impl serde::Serialize) -> String {
    serde_json::json!(variant).as_str().unwrap_or_default().to_owned()
}
