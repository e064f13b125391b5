//! Encodes rescale and upgrade requests in the details of a job's `desired` document, and the outcome of an
//! upgrade in those of its `status`. Performs no I/O.
//!
//! Invariant: other fields of these details are preserved.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use streamkeeper_coordination::jobs::{Desired, DesiredState, Job, JobSpec, JobStatus};
use streamkeeper_dataflow::base::ids::CheckpointId;

/// The key of the requested parallelism.
const PARALLELISM: &str = "parallelism";

/// The key of the lowest parallelism that the adaptive scheduler may choose.
const MIN_PARALLELISM_KEY: &str = "min_parallelism";

/// The key of the requested bounds by vertex id. They are stored only to be returned: Flink's autoscaler
/// repeats its request until it reads the same bounds back.
const VERTEX_BOUNDS_KEY: &str = "vertex_bounds";

/// The key of the upgrade request in `desired`, and of its outcome in `status`.
const UPGRADE: &str = "upgrade";

/// The key, within an upgrade request, of the digest of the version that the new one was compared with.
const UPGRADE_BASE_KEY: &str = "base";

/// The key that requests deleting all checkpoints on cancellation, regardless of the job's retention setting.
const DISCARD_KEY: &str = "discard";

/// A request to upgrade a job to a new spec.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct UpgradeRequest {
    /// The request's id. Repeating a request with the same id is idempotent.
    pub id: String,
    /// The new spec.
    pub spec: JobSpec,
    /// The new parallelism; 0 keeps the current one.
    #[serde(default)]
    pub parallelism: u32,
    /// The target directory of the savepoint. If it is empty, no savepoint is taken.
    pub savepoint_directory: PathBuf,
}

/// Identifies a version of a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SpecDigest(String);

impl SpecDigest {
    pub(crate) fn of(spec: &JobSpec) -> Self {
        let contents = serde_json::json!([spec.statements, spec.configuration, spec.details]).to_string();
        Self(format!("{:016x}", xxhash_rust::xxh3::xxh3_64(contents.as_bytes())))
    }
}

/// The state of an upgrade.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum UpgradeState {
    /// The old version runs, or the new one has not completed a checkpoint yet.
    InProgress,
    /// The new version runs.
    Completed,
    /// The new version was rejected, and the old one keeps running.
    Refused,
    /// The new version failed before completing a checkpoint, and the old one was restored.
    RolledBack,
}

/// The progress or outcome of an upgrade.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpgradeStatus {
    /// The [`UpgradeRequest::id`] that this status belongs to.
    pub id: String,
    /// The upgrade's state. In ZooKeeper a successful upgrade stays in progress: its completion is derived
    /// from the new version's first checkpoint.
    pub state: UpgradeState,
    /// The savepoint that was taken of the old version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub savepoint: Option<PathBuf>,
    /// The checkpoint that the new version started from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored: Option<CheckpointId>,
    /// Why the upgrade was rejected or rolled back, or else why it fell back to the last checkpoint.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

impl UpgradeStatus {
    /// Whether the state is terminal.
    pub fn has_ended(&self) -> bool {
        self.state != UpgradeState::InProgress
    }

    /// The status of a rejected or rolled-back upgrade.
    pub(crate) fn failed(
        id: &str,
        state: UpgradeState,
        savepoint: Option<PathBuf>,
        reason: impl Into<String>,
    ) -> Self {
        Self { id: id.to_owned(), state, savepoint, restored: None, reason: Some(reason.into()) }
    }
}

/// The requested parallelism; 0 if there is none.
pub(crate) fn parallelism(desired: &Desired) -> u32 {
    let parallelism = desired.details.get(PARALLELISM).and_then(Value::as_u64);
    parallelism.and_then(|wanted| u32::try_from(wanted).ok()).unwrap_or(0)
}

/// The requested lower bound of the parallelism; 0: none.
pub(crate) fn min_parallelism(desired: &Desired) -> u32 {
    desired.details.get(MIN_PARALLELISM_KEY).and_then(|lower| u32::deserialize(lower).ok()).unwrap_or(0)
}

/// The requested bounds by vertex id; empty if they are outdated because the job's upper bound has changed.
pub(crate) fn vertex_bounds(desired: &Desired, upper_bound: u32) -> BTreeMap<String, (u32, u32)> {
    let stored = desired.details.get(VERTEX_BOUNDS_KEY);
    let stored = stored.and_then(|bounds| BTreeMap::<String, (u32, u32)>::deserialize(bounds).ok());
    stored
        .filter(|bounds| bounds.values().map(|(_, upper)| *upper).max() == Some(upper_bound))
        .unwrap_or_default()
}

/// The details of `desired` with these lower and upper bounds, by vertex id, in place of earlier ones.
pub(crate) fn with_vertex_bounds(mut details: Value, bounds: &BTreeMap<String, (u32, u32)>) -> Value {
    if let Some(details) = details.as_object_mut() {
        details.retain(|key, _| key != MIN_PARALLELISM_KEY && key != VERTEX_BOUNDS_KEY);
    }
    if let Some(lower) = bounds.values().map(|(lower, _)| *lower).max().filter(|lower| *lower > 1) {
        details = with_detail(details, MIN_PARALLELISM_KEY, lower.into());
    }
    if bounds.values().min() != bounds.values().max() {
        details = with_detail(details, VERTEX_BOUNDS_KEY, serde_json::json!(bounds));
    }
    details
}

/// A cancellation request, which optionally discards the job's checkpoints.
pub(crate) fn cancel_request(discards: bool) -> Desired {
    let details = if discards { with_detail(Value::Null, DISCARD_KEY, true.into()) } else { Value::Null };
    Desired { state: DesiredState::Canceled, details }
}

/// Whether the job is cancelled and its checkpoints are to be deleted.
pub(crate) fn discards_checkpoints(desired: &Desired) -> bool {
    desired.state == DesiredState::Canceled
        && desired.details.get(DISCARD_KEY).is_some_and(|value| value == true)
}

/// The upgrade request, if any.
pub(crate) fn upgrade_request(desired: &Desired) -> Option<UpgradeRequest> {
    UpgradeRequest::deserialize(desired.details.get(UPGRADE)?).ok()
}

/// The only version that the upgrade request may replace. `None` if it may replace any.
pub(crate) fn upgrade_base(desired: &Desired) -> Option<SpecDigest> {
    SpecDigest::deserialize(desired.details.get(UPGRADE)?.get(UPGRADE_BASE_KEY)?).ok()
}

/// Validates a job's rescale request, and an upgrade request that the leader has not answered.
///
/// # Errors
/// A description of the malformed field.
pub(crate) fn check(job: &Job) -> Result<(), String> {
    let Some(desired) = job.desired.as_ref().map(|desired| &desired.value) else { return Ok(()) };
    match desired.details.get(PARALLELISM) {
        Some(value) if value.as_u64().is_none_or(|value| u32::try_from(value).is_err()) => {
            return Err(format!("`{PARALLELISM}` is {value}, which is not a number"));
        }
        _ => {}
    }
    if is_upgrade_answered(job) {
        return Ok(());
    }
    let upgrade = desired.details.get(UPGRADE).map(UpgradeRequest::deserialize).transpose();
    upgrade.map(drop).map_err(|error| format!("`{UPGRADE}`: {error}"))
}

/// Sets the requested parallelism, overriding that of an upgrade request.
pub(crate) fn with_parallelism(mut details: Value, parallelism: u32) -> Value {
    if let Some(upgrade_parallelism) =
        details.get_mut(UPGRADE).and_then(|request| request.get_mut("parallelism"))
    {
        *upgrade_parallelism = 0.into();
    }
    with_detail(details, PARALLELISM, parallelism.into())
}

/// Sets the upgrade request, which was derived from the version `base`, if any. `parallelism` applies until the
/// new version is active, which preserves the parallelism of an earlier upgrade.
pub(crate) fn with_upgrade_request(
    details: Value,
    request: &UpgradeRequest,
    base: Option<&JobSpec>,
    parallelism: u32,
) -> Value {
    let mut request = serde_json::to_value(request).unwrap_or_default();
    if let Some(base) = base {
        request = with_detail(request, UPGRADE_BASE_KEY, serde_json::json!(SpecDigest::of(base)));
    }

    let details = with_detail(details, UPGRADE, request);
    with_detail(details, PARALLELISM, parallelism.into())
}

pub(super) fn with_detail(details: Value, key: &str, value: Value) -> Value {
    let mut details = match details {
        Value::Object(details) => details,
        _ => Map::new(),
    };
    details.insert(key.to_owned(), value);
    Value::Object(details)
}

/// The stored status of the last upgrade.
pub(crate) fn stored_upgrade_status(status: &JobStatus) -> Option<UpgradeStatus> {
    UpgradeStatus::deserialize(status.details.get(UPGRADE)?).ok()
}

/// Sets the upgrade status in a job's status.
pub(crate) fn with_upgrade_status(status: JobStatus, upgraded: &UpgradeStatus) -> JobStatus {
    let upgraded = serde_json::to_value(upgraded).unwrap_or_default();
    JobStatus { details: with_detail(status.details, UPGRADE, upgraded), ..status }
}

/// The id of the requested upgrade, until the job has switched to its version or has refused it.
pub(crate) fn pending_upgrade(job: &Job) -> Option<String> {
    if job.result.is_some() { None } else { unanswered_request(job) }
}

/// The status of the last upgrade, derived from all of a job's documents; `None` if none was requested.
pub(crate) fn last_upgrade(job: &Job) -> Option<UpgradeStatus> {
    if let Some(id) = unanswered_request(job) {
        let state = UpgradeState::InProgress;
        return Some(UpgradeStatus { id, state, savepoint: None, restored: None, reason: None });
    }

    let mut stored = stored_upgrade_status(&job.status.as_ref()?.value)?;
    let latest = job.checkpoint.as_ref().and_then(|pointer| pointer.value.latest());
    if stored.state == UpgradeState::InProgress && latest > stored.restored {
        stored.state = UpgradeState::Completed;
    }
    Some(stored)
}

/// The id of the requested upgrade, if the leader has stored no status for it.
fn unanswered_request(job: &Job) -> Option<String> {
    if is_upgrade_answered(job) {
        return None;
    }
    upgrade_request(&job.desired.as_ref()?.value).map(|request| request.id)
}

/// Whether the leader has stored a status for the upgrade request. The request stays in `desired`, and every view
/// of the job asks this, so the request's spec is not decoded.
fn is_upgrade_answered(job: &Job) -> bool {
    let requested = job.desired.as_ref().and_then(|desired| desired.value.details[UPGRADE]["id"].as_str());
    let answered = job.status.as_ref().and_then(|status| status.value.details[UPGRADE]["id"].as_str());
    requested.is_some() && requested == answered
}

#[cfg(test)]
mod tests {
    use streamkeeper_coordination::Versioned;
    use streamkeeper_coordination::jobs::CheckpointPointer;

    use super::*;

    #[test]
    fn upgrade_request_and_status_are_read_from_the_documents() {
        let request = UpgradeRequest {
            id: "a".into(),
            spec: JobSpec::default(),
            parallelism: 3,
            savepoint_directory: "/s".into(),
        };
        let other = serde_json::json!({ "parallelism": 2, "x": 1 });
        let base = JobSpec { statements: vec!["old".into()], ..JobSpec::default() };
        let desired =
            Desired { details: with_upgrade_request(other, &request, Some(&base), 4), ..Desired::default() };
        assert_eq!((upgrade_request(&desired), parallelism(&desired)), (Some(request.clone()), 4));
        assert_eq!(desired.details["x"], 1, "unrelated details should be preserved");
        let rescaled =
            Desired { details: with_parallelism(desired.details.clone(), 7), ..Desired::default() };
        assert_eq!(upgrade_base(&rescaled), Some(SpecDigest::of(&base)));
        assert_eq!(
            (upgrade_request(&rescaled), parallelism(&rescaled)),
            (Some(UpgradeRequest { parallelism: 0, ..request }), 7)
        );
        assert_eq!((upgrade_request(&Desired::default()), parallelism(&Desired::default())), (None, 0));

        let versioned = |value| Some(Versioned { value, version: 0 });
        let mut job = Job { desired: versioned(desired), ..Job::default() };
        let state = |job: &Job| last_upgrade(job).map(|last| (last.id, last.state));
        assert_eq!(state(&job), Some(("a".into(), UpgradeState::InProgress)));
        assert_eq!(pending_upgrade(&job), Some("a".into()));

        let mut begun = UpgradeStatus::failed("a", UpgradeState::InProgress, None, "");
        begun.restored = Some(5);
        job.status = Some(Versioned { value: with_upgrade_status(JobStatus::default(), &begun), version: 0 });
        assert_eq!(pending_upgrade(&job), None);
        for (latest, expected) in [(5, UpgradeState::InProgress), (6, UpgradeState::Completed)] {
            let value = CheckpointPointer { retained: vec![latest], ..CheckpointPointer::default() };
            job.checkpoint = Some(Versioned { value, version: 0 });
            assert_eq!(state(&job), Some(("a".into(), expected)));
        }

        job.desired = None;
        let refused = UpgradeStatus::failed("a", UpgradeState::Refused, None, "no");
        job.status =
            Some(Versioned { value: with_upgrade_status(JobStatus::default(), &refused), version: 0 });
        assert_eq!(last_upgrade(&job), Some(refused));
    }
}
