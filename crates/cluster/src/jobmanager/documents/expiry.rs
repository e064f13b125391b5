//! The time at which the checkpoints of a cancelled job expire. Performs no I/O.
//!
//! The job's result records it, and so does its checkpoint chain's owner file, which outlives the result.
//! Invariant: an expired checkpoint is neither listed nor restored by the cluster, because `gc` may delete it
//! at any time.

use serde_json::Value;
use streamkeeper_coordination::jobs::{CheckpointPointer, JobResult, JobSpec};
use streamkeeper_dataflow::config::{RETENTION, RETENTION_AFTER_CANCEL};
use streamkeeper_diagnostics::sql_options::sets_option;

use crate::spec_details::duration_setting;

/// The key in a result's details, in milliseconds since 1970.
const EXPIRY_KEY: &str = "checkpoints_expire_ms";

/// How long a job's checkpoints outlive its cancellation. It is 0 if the job sets Flink's retention policy.
pub(crate) fn grace_period_ms(spec: &JobSpec) -> u64 {
    // A spec from a REST client can have SET statements.
    let has_policy = spec.configuration.contains_key(RETENTION)
        || spec.statements.iter().any(|text| sets_option(text, RETENTION));
    if has_policy {
        return 0;
    }
    u64::try_from(duration_setting(spec, RETENTION_AFTER_CANCEL).as_millis()).unwrap_or(u64::MAX)
}

pub(crate) fn store(details: &mut Value, expires_ms: u64) {
    details[EXPIRY_KEY] = expires_ms.into();
}

/// When a job's checkpoints expire. Those that were deleted with the job have expired at its end.
pub(crate) fn load(result: &JobResult) -> Option<u64> {
    result.details[EXPIRY_KEY].as_u64()
}

pub(crate) fn has_expired(result: &JobResult, now_ms: i64) -> bool {
    load(result).is_some_and(|expires_ms| {
        result.checkpoint.retained.is_empty() || expires_ms <= now_ms.unsigned_abs()
    })
}

/// The checkpoints that an ended job still retains.
pub(crate) fn unexpired_checkpoints(result: &JobResult, now_ms: i64) -> CheckpointPointer {
    let mut pointer = result.checkpoint.clone();
    if has_expired(result, now_ms) {
        pointer.retained.clear();
    }
    pointer
}
