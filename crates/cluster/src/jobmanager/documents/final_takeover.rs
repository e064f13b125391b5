//! Records in a finished job's result whether it had completed the takeover of a backfill. That determines which
//! version's replication slots its savepoint needs.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use streamkeeper_coordination::jobs::{JobResult, JobSpec};

use crate::plan_version::generations;

/// The key in a result's details. Its value maps the backfill's generation to a [`FinalTakeover`].
const TAKEOVER_KEY: &str = "takeover";

/// The progress of a takeover at a job's last checkpoint.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub(crate) enum FinalTakeover {
    Complete,
    Incomplete,
    Unknown,
}

pub(crate) fn store(details: &mut Value, generation: &str, takeover: FinalTakeover) {
    details[TAKEOVER_KEY] = json!({ generation: takeover });
}

/// The progress of the takeover by `version`.
pub(crate) fn load(result: &JobResult, version: &JobSpec) -> FinalTakeover {
    let Some(backfill) = generations(version).backfill else { return FinalTakeover::Unknown };
    match &result.details[TAKEOVER_KEY][&backfill.generation] {
        // The job has finished with the old version.
        Value::Null => FinalTakeover::Incomplete,
        stored => FinalTakeover::deserialize(stored).unwrap_or(FinalTakeover::Unknown),
    }
}
