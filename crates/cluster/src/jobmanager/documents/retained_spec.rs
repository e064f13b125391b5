//! Retains the spec of a job that was stopped or did not finish in the job's result, so that the job can be rerun.
//!
//! Invariant: the spec is retained as it was stored in ZooKeeper, so its passwords stay encrypted.

use serde::Deserialize;
use serde_json::Value;
use streamkeeper_coordination::document::{embed, extract};
use streamkeeper_coordination::jobs::{JobDetails, JobKind, JobResult, JobSpec, JobState};
use streamkeeper_dataflow::config::{RECOVERY_PATH, RESET_EVENT_TIME};

/// The key of the spec in a result's details.
const SPEC_KEY: &str = "spec";

/// Maximum compressed size of a retained spec. A result holds other data too, and a thousand results are stored.
const MAX_BYTES: usize = 64 << 10;

/// Maximum compressed size of the old and of the new spec in an upgrade. The old one is stored in the assignment, which
/// holds other data too.
pub(crate) const MAX_UPGRADE_BYTES: usize = 192 << 10;

pub(crate) const CLAIM_MODE_KEY: &str = "execution.state-recovery.claim-mode";
const DEPRECATED_CLAIM_MODE_KEY: &str = "execution.savepoint-restore-mode";

/// Stores the spec in a result's details, if the job can be rerun. The savepoint of a stop must be stored first.
pub(crate) fn store(details: &mut Value, spec: &JobSpec, state: JobState) {
    let is_complete = state == JobState::Finished && !super::stop_savepoint::is_stored(details);
    if is_complete || spec.kind != JobKind::Sql || spec.statements.is_empty() {
        return;
    }
    // The leader resumes a failed pipeline by itself, from this spec.
    let max_bytes = if spec.role().is_pipeline() { MAX_UPGRADE_BYTES } else { MAX_BYTES };
    // A table job's role must stay readable without decompression.
    if let Some(json) = embed(spec, max_bytes)
        && (json.is_object() || !spec.role().is_table())
    {
        details[SPEC_KEY] = json;
    }
}

/// The spec that a result retains.
pub(crate) fn load(result: &JobResult) -> Option<JobSpec> {
    extract(result.details.get(SPEC_KEY)?)
}

/// Whether the job can be run again.
pub(crate) fn is_retained(result: &JobResult) -> bool {
    let is_table =
        |spec: &Value| JobDetails::deserialize(&spec["details"]).is_ok_and(|details| details.role.is_table());
    let is_drained = super::stop_savepoint::load(result).is_some_and(|savepoint| savepoint.is_drained);
    !is_drained && result.details.get(SPEC_KEY).is_some_and(|spec| !is_table(spec))
}

/// The spec for a rerun: from the checkpoint `from`, or else with the original restore settings.
pub(crate) fn for_rerun(spec: JobSpec, from: Option<&str>) -> JobSpec {
    let mut next = JobSpec { submitted_ms: 0, ..spec };
    if let Some(from) = from {
        next.configuration.insert(RECOVERY_PATH.to_owned(), from.to_owned());
        next.configuration.remove(CLAIM_MODE_KEY);
        next.configuration.remove(DEPRECATED_CLAIM_MODE_KEY);
    } else {
        // The job may have no state, and then gets the newest plan version.
        next.configuration.remove(crate::plan_version::CONFIG_KEY);
    }
    next
}

/// Makes `next` start where `previous` did, a version that has no checkpoint of its own.
pub(crate) fn inherit_restore_path(next: &mut JobSpec, previous: &JobSpec) {
    super::start_positions::inherit(next, &previous.details.start_positions);
    if next.configuration.contains_key(RECOVERY_PATH) {
        return;
    }
    for key in [RECOVERY_PATH, CLAIM_MODE_KEY, RESET_EVENT_TIME] {
        if let Some(value) = previous.configuration.get(key) {
            next.configuration.entry(key.to_owned()).or_insert_with(|| value.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unfinished_job_retains_its_spec_and_reruns_from_its_checkpoint() {
        let configuration =
            [(RECOVERY_PATH, "/old"), (CLAIM_MODE_KEY, "CLAIM"), ("parallelism.default", "2")];
        let configuration = configuration.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
        let spec = JobSpec { name: "a".into(), submitted_ms: 5, configuration, ..JobSpec::default() };
        let spec = JobSpec { statements: vec!["INSERT".into()], ..spec };
        let result = |state, spec: &JobSpec| {
            let mut details = serde_json::json!({ "checkpointing": 1 });
            store(&mut details, spec, state);
            JobResult { details, ..JobResult::default() }
        };

        let failed = result(JobState::Failed, &spec);
        assert_eq!((load(&failed).as_ref(), is_retained(&failed)), (Some(&spec), true));
        assert!(!is_retained(&result(JobState::Finished, &spec)));

        let large = JobSpec { statements: vec!["x".repeat(MAX_BYTES)], ..spec.clone() };
        assert_eq!(load(&result(JobState::Failed, &large)), Some(large));
        let statements = (0..MAX_BYTES / 16)
            .map(|_| streamkeeper_dataflow::base::job_id::JobId::random().to_string())
            .collect();
        assert!(!is_retained(&result(JobState::Failed, &JobSpec { statements, ..spec.clone() })));

        let rerun = for_rerun(spec.clone(), Some("/c/l/chk-7"));
        let keys: Vec<_> =
            rerun.configuration.iter().map(|(key, value)| (key.as_str(), value.as_str())).collect();
        assert_eq!(keys, [(RECOVERY_PATH, "/c/l/chk-7"), ("parallelism.default", "2")]);
        assert_eq!(
            for_rerun(spec.clone(), None).configuration,
            spec.configuration,
            "the original restore settings should apply"
        );
    }
}
