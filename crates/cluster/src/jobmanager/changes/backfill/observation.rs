//! Derives the state of a backfill's jobs from their documents. Performs no I/O.

use std::path::PathBuf;

use streamkeeper_coordination::jobs::{CheckpointPointer, Job, JobSpec, JobState};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::checkpoint::location::CheckpointLocation;

use super::phases::{Outcome, Phase, Shadow, Target};
use super::record::BackfillRecord;
use crate::jobmanager::documents::desired::{UpgradeState, last_upgrade};
use crate::jobmanager::documents::final_takeover::{self, FinalTakeover};
use crate::jobmanager::documents::{AssignmentDetails, retained_spec};
use crate::jobmanager::view::JobView;

/// A backfill ends if one of its new jobs restarts this often without completing any checkpoint.
const MAX_INITIAL_RESTARTS: u32 = 5;

/// How long all tasks must have run before a repair takes over.
const RECOVERY_MS: i64 = 5_000;

/// What the leader has read about a backfill's jobs. One step is derived from it, and executed.
pub(crate) struct Observation {
    /// The job that the backfill upgrades, or its successor once that exists.
    pub(crate) job: JobId,
    pub(crate) documents: Option<Job>,
    pub(crate) shadow_documents: Option<Job>,
    pub(crate) shadow: Shadow,
    pub(crate) target: Target,
    /// Whether the job runs, and has not failed recently.
    pub(crate) has_recovered: bool,
}

impl Observation {
    /// The version of the job. The step may replace no other.
    pub(crate) fn spec(&self) -> Option<&JobSpec> {
        Some(&self.documents.as_ref()?.spec.as_ref()?.value)
    }

    /// The last checkpoint of the shadow job, once that has ended.
    pub(crate) fn staged_checkpoint(&self) -> Option<CheckpointLocation> {
        latest_checkpoint(&self.shadow_documents.as_ref()?.result.as_ref()?.value.checkpoint)
    }
}

/// The state of a shadow job. `is_caught_up` tests one of its checkpoints.
pub(crate) fn observe_shadow(
    documents: Option<&Job>,
    view: Option<&JobView>,
    is_caught_up: impl FnOnce(&CheckpointLocation) -> bool,
) -> Shadow {
    let Some(documents) = documents else { return Shadow::Missing };
    if let Some(result) = &documents.result {
        let failure = result.value.failure().map(|error| format!("the backfill failed: {error}"));
        return Shadow::Ended(failure.unwrap_or_else(|| "the backfill was cancelled".to_owned()));
    }

    let Some(latest) = documents.checkpoint.as_ref().and_then(|pointer| latest_checkpoint(&pointer.value))
    else {
        let failing = view.filter(|view| view.restarts >= MAX_INITIAL_RESTARTS);
        return match failing.and_then(|view| view.failures.entries.back()) {
            Some(failure) => Shadow::Failing(format!("the backfill failed: {}", failure.message)),
            None => Shadow::Filling,
        };
    };
    if is_caught_up(&latest) { Shadow::CaughtUp } else { Shadow::Filling }
}

/// Whether the job runs, and has not failed recently.
pub(crate) fn has_recovered(view: &JobView, now_ms: i64) -> bool {
    let mut subtasks = view.vertices.iter().flat_map(|vertex| &vertex.subtasks);
    let is_stable =
        subtasks.all(|task| task.state.is_running_or_finished() && task.start_ms() + RECOVERY_MS < now_ms);
    view.state == JobState::Running && is_stable
}

fn latest_checkpoint(pointer: &CheckpointPointer) -> Option<CheckpointLocation> {
    let directory = PathBuf::from(&pointer.directory);
    Some(CheckpointLocation { directory, chain_id: pointer.chain_id.clone(), checkpoint: pointer.latest()? })
}

/// The state of `job`, which the backfill upgrades, or which is its successor.
pub(crate) fn observe_target(record: &BackfillRecord, job: JobId, documents: Option<&Job>) -> Target {
    let Some(documents) = documents else { return Target::Ended(Outcome::Unknown) };
    if let Some(result) = documents.result.as_ref().map(|result| &result.value) {
        let ending = format!(
            "job {job} has ended: {}",
            result.failure().map_or_else(|| result.state.to_string(), |error| error.to_string())
        );
        let may_resume =
            record.resumes_job || (result.state == JobState::Failed && record.repair_attempt == 0);
        if result.state == JobState::Finished {
            return Target::Ended(match final_takeover::load(result, &record.request.spec) {
                FinalTakeover::Complete => Outcome::Completed,
                FinalTakeover::Incomplete => Outcome::Abandoned(ending),
                FinalTakeover::Unknown if job == record.successor => Outcome::Completed,
                FinalTakeover::Unknown => Outcome::Unknown,
            });
        }

        // A job without a checkpoint has no state to keep, and its retained spec has gained its start positions.
        let has_state = result.checkpoint.latest().is_some();
        return match retained_spec::load(result) {
            None => Target::Ended(Outcome::Unknown),
            Some(spec) if record.is_new_version(&spec) => Target::Ended(Outcome::Interrupted(ending)),
            Some(spec) if has_state && record.is_overtaken_by(&spec) => overtaken(),
            Some(_) if may_resume => Target::Resumable,
            Some(_) => Target::Ended(Outcome::Abandoned(ending)),
        };
    }

    if job == record.successor && record.phase == Phase::TakingOver {
        let details = documents
            .assignment
            .as_ref()
            .and_then(|found| AssignmentDetails::from_assignment(&found.value).ok()?);
        let latest = documents.checkpoint.as_ref().and_then(|pointer| pointer.value.latest());
        let has_checkpoint = details.is_some_and(|details| latest > details.restored);
        if has_checkpoint {
            return Target::Upgraded(Outcome::Completed);
        }
        // There is no version to roll back to, so end the backfill, which would block a corrected upgrade.
        if documents.status.as_ref().is_some_and(|status| status.value.restarts >= MAX_INITIAL_RESTARTS) {
            return Target::Upgraded(Outcome::Interrupted(format!("job {job} keeps restarting")));
        }
        return Target::Upgrading;
    }

    let id = if record.phase == Phase::Finishing { record.finish_id() } else { record.request.id.clone() };
    let Some(upgrade) = last_upgrade(documents).filter(|last| last.id == id) else {
        let is_overtaken = documents.spec.as_ref().is_some_and(|spec| record.is_overtaken_by(&spec.value));
        return if is_overtaken { overtaken() } else { Target::Live };
    };
    let reason = upgrade.reason.unwrap_or_default();
    match upgrade.state {
        UpgradeState::InProgress => Target::Upgrading,
        UpgradeState::Completed => Target::Upgraded(Outcome::Completed),
        UpgradeState::Refused => Target::Upgraded(Outcome::Abandoned(reason)),
        UpgradeState::RolledBack => Target::Upgraded(Outcome::RolledBack(reason)),
    }
}

fn overtaken() -> Target {
    let reason = "another upgrade has since changed the job's version: repeat the command";
    Target::Ended(Outcome::Abandoned(reason.to_owned()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use streamkeeper_coordination::Versioned;
    use streamkeeper_coordination::jobs::{JobKind, JobResult};

    use super::*;
    use crate::jobmanager::documents::desired::{SpecDigest, UpgradeRequest};
    use crate::plan_version::{generations, store_generations};

    fn version(statement: &str, generation: &str) -> JobSpec {
        let statements = vec![statement.to_owned()];
        let mut spec = JobSpec { kind: JobKind::Sql, statements, ..JobSpec::default() };
        let mut generations = generations(&spec);
        generations.sinks.insert("sink".to_owned(), generation.to_owned());
        store_generations(&mut spec, &generations);
        spec
    }

    /// A record as releases without `base` store it.
    fn backfill_to(spec: JobSpec) -> BackfillRecord {
        let request = UpgradeRequest {
            id: "new".to_owned(),
            spec,
            parallelism: 0,
            savepoint_directory: PathBuf::new(),
        };
        let stored = json!({
            "job": JobId::random(), "shadow": JobId::random(), "successor": JobId::random(),
            "request": request, "phase": Phase::TakingOver, "sinks": [], "requested_ms": 0, "parallelism": 1,
            "resumes_job": false, "repair_attempt": 0, "is_superseded": false, "targets": [],
            "mixed_targets": [], "old_slots": [], "new_slots": [],
        });
        serde_json::from_value(stored).unwrap()
    }

    fn running(spec: &JobSpec) -> Job {
        Job { spec: Some(Versioned { value: spec.clone(), version: 0 }), ..Job::default() }
    }

    fn failed(spec: &JobSpec, checkpoints: &[u64]) -> Job {
        let mut result = JobResult { state: JobState::Failed, details: json!({}), ..JobResult::default() };
        result.checkpoint.retained = checkpoints.to_vec();
        retained_spec::store(&mut result.details, spec, JobState::Failed);
        Job { result: Some(Versioned { value: result, version: 0 }), ..Job::default() }
    }

    #[test]
    fn backfill_takes_over_only_the_version_that_it_was_compared_with() {
        let old = version("old", "1");
        let other = version("other", "1");
        let new = version("new", "2");
        let without_base = backfill_to(new.clone());
        let record = BackfillRecord { base: Some(SpecDigest::of(&old)), ..without_base.clone() };
        let observe = |record: &BackfillRecord, job: Job| observe_target(record, record.job, Some(&job));

        assert_eq!(observe(&record, running(&old)), Target::Live);
        assert_eq!(observe(&record, running(&new)), Target::Live);
        assert_eq!(observe(&record, running(&other)), overtaken());

        assert_eq!(observe(&record, failed(&old, &[1])), Target::Resumable);
        assert_eq!(observe(&record, failed(&other, &[1])), overtaken());
        assert_eq!(observe(&record, failed(&other, &[])), Target::Resumable);

        assert_eq!(observe(&without_base, running(&other)), Target::Live);
    }
}
