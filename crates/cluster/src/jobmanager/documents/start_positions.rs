//! The positions at which a job's sources first started, for sources that start at the end of their input.
//! Performs no I/O.
//!
//! They are in the details of the job's status. Invariant: until the job has a checkpoint, they pass to the spec
//! of each job that resumes it, so that no record in between is skipped.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;
use streamkeeper_coordination::jobs::{JobSpec, JobStatus};

use super::desired::with_detail;
use crate::spec_details::set_detail;

const KEY: &str = "start_positions";

/// The limit for all positions of a job, which holds several hundred Kafka partitions.
const MAX_BYTES: usize = 32 << 10;

/// The position `id` in the details of a status or a spec.
pub(crate) fn load(details: &Value, id: &str) -> Option<Vec<u8>> {
    STANDARD.decode(details[KEY][id].as_str()?).ok()
}

/// Adds a position to a status. Returns `None` if the positions would be too large.
pub(crate) fn with_position(status: JobStatus, id: &str, state: &[u8]) -> Option<JobStatus> {
    let positions = with_detail(status.details[KEY].clone(), id, STANDARD.encode(state).into());
    if positions.to_string().len() > MAX_BYTES {
        return None;
    }
    Some(JobStatus { details: with_detail(status.details, KEY, positions), ..status })
}

/// Copies the positions in the details of a status or a spec to `spec`.
pub(crate) fn inherit(spec: &mut JobSpec, details: &Value) {
    if let Some(positions) = details.get(KEY) {
        set_detail(spec, KEY, positions.clone());
    }
}
