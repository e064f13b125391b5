//! The positions at which a job's sources first started, for sources that start at the end of their input.
//! Performs no I/O.
//!
//! They are in the details of the job's status. Invariant: until the job has a checkpoint, they pass to the spec
//! of each job that resumes it, so that no record in between is skipped.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Map, Value};
use streamkeeper_coordination::jobs::{JobSpec, JobStatus};

use super::desired::with_detail;

const KEY: &str = "start_positions";

/// The limit for all positions of a job, which holds several hundred Kafka partitions.
const MAX_BYTES: usize = 32 << 10;

/// The positions in a job's status.
pub(crate) fn of_status(status: &JobStatus) -> Map<String, Value> {
    status.details[KEY].as_object().cloned().unwrap_or_default()
}

/// Decodes the position `id`.
pub(crate) fn load(positions: &Map<String, Value>, id: &str) -> Option<Vec<u8>> {
    STANDARD.decode(positions.get(id)?.as_str()?).ok()
}

/// Adds a position to a status. Returns `None` if the positions would be too large.
pub(crate) fn with_position(status: JobStatus, id: &str, state: &[u8]) -> Option<JobStatus> {
    let positions = with_detail(status.details[KEY].clone(), id, STANDARD.encode(state).into());
    if positions.to_string().len() > MAX_BYTES {
        return None;
    }
    Some(JobStatus { details: with_detail(status.details, KEY, positions), ..status })
}

/// Copies `positions` to `spec`, unless there are none.
pub(crate) fn inherit(spec: &mut JobSpec, positions: &Map<String, Value>) {
    if !positions.is_empty() {
        spec.details.start_positions.clone_from(positions);
    }
}
