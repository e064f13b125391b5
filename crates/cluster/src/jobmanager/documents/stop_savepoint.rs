//! The savepoint with which a job was stopped, in the job's result. Performs no I/O.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use streamkeeper_coordination::jobs::JobResult;

/// The key in a result's details.
const SAVEPOINT_KEY: &str = "savepoint";

/// The savepoint of a stopped job.
#[derive(Serialize, Deserialize)]
pub(crate) struct StopSavepoint {
    pub(crate) path: PathBuf,
    /// Whether the stop has advanced event time to its end, so that the job cannot be resumed.
    pub(crate) is_drained: bool,
}

pub(crate) fn store(details: &mut Value, savepoint: &StopSavepoint) {
    details[SAVEPOINT_KEY] = json!(savepoint);
}

pub(super) fn is_stored(details: &Value) -> bool {
    details.get(SAVEPOINT_KEY).is_some()
}

pub(crate) fn load(result: &JobResult) -> Option<StopSavepoint> {
    StopSavepoint::deserialize(result.details.get(SAVEPOINT_KEY)?).ok()
}
