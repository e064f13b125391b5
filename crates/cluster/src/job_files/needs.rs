//! Finds the chunks that jobs still need. Performs no I/O.
//!
//! A job needs the files of its current version, of a version that it is being upgraded to, and of the one that
//! it may roll back to. An ended job needs them for `rerun` if it has failed or has left a checkpoint.

use std::collections::BTreeSet;

use streamkeeper_cluster_common::time::now_ms;
use streamkeeper_coordination::jobs::{Job, JobSpec, JobState};
use streamkeeper_dataflow::config::RECOVERY_PATH;

use super::manifest::files_of;
use crate::jobmanager::documents::{AssignmentDetails, desired, expiry, retained_spec};

/// The digests of the needed chunks. `None` if a job's documents are unreadable, so that its needs are unknown.
pub(super) fn needed_chunks<'a>(jobs: impl Iterator<Item = &'a Job>) -> Option<BTreeSet<String>> {
    let mut needed = BTreeSet::new();
    for job in jobs {
        for spec in runnable_specs(job)? {
            needed.extend(files_of(&spec).ok()?.into_iter().flat_map(|file| file.chunks));
        }
    }
    Some(needed)
}

fn runnable_specs(job: &Job) -> Option<Vec<JobSpec>> {
    if let Some(result) = job.result.as_ref().map(|result| &result.value) {
        let has_checkpoint = expiry::unexpired_checkpoints(result, now_ms()).latest().is_some();
        // A finished job retains its spec only if it was stopped with a savepoint.
        let may_rerun = result.state != JobState::Canceled || has_checkpoint;
        // A job that has never had a checkpoint resumes from the state that it was to restore.
        let has_restore_path =
            |spec: &JobSpec| expiry::load(result).is_none() && spec.configuration.contains_key(RECOVERY_PATH);
        let retained = retained_spec::load(result).filter(|spec| may_rerun || has_restore_path(spec));
        return Some(retained.into_iter().collect());
    }
    if !job.is_live() {
        return Some(Vec::new());
    }
    if !job.problems.is_empty() {
        return None;
    }

    let mut versions = vec![job.spec.as_ref()?.value.clone()];
    if desired::last_upgrade(job).is_some_and(|upgrade| !upgrade.has_ended()) {
        versions.extend(
            job.desired
                .as_ref()
                .and_then(|document| desired::upgrade_request(&document.value))
                .map(|v| v.spec),
        );
        if let Some(assignment) = &job.assignment {
            let details = AssignmentDetails::from_assignment(&assignment.value).ok()?;
            versions.extend(details.and_then(|details| details.before).map(|before| before.spec));
        }
    }
    Some(versions)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use streamkeeper_coordination::Versioned;
    use streamkeeper_coordination::jobs::{CheckpointPointer, Desired, JobResult};
    use streamkeeper_coordination::layout::JobPart;

    use streamkeeper_coordination::jobs::{FileKind, JobFile};

    use super::*;
    use crate::job_files::set_files;
    use crate::jobmanager::UpgradeRequest;

    fn spec(digit: &str) -> JobSpec {
        let mut spec = JobSpec { statements: vec!["INSERT".into()], ..JobSpec::default() };
        set_files(
            &mut spec,
            &[JobFile { kind: FileKind::Jar, path: "/a".into(), chunks: vec![digit.repeat(64)] }],
        );
        spec
    }

    fn versioned<T>(value: T) -> Option<Versioned<T>> {
        Some(Versioned { value, version: 0 })
    }

    fn needed_digits(job: &Job) -> Option<String> {
        needed_chunks([job].into_iter()).map(|chunks| chunks.iter().map(|chunk| &chunk[..1]).collect())
    }

    #[test]
    fn files_of_every_runnable_job_version_are_needed() {
        let mut job = Job { spec: versioned(spec("1")), ..Job::default() };
        assert_eq!(needed_digits(&job).as_deref(), Some("1"));
        let next = UpgradeRequest {
            id: "a".into(),
            spec: spec("2"),
            parallelism: 0,
            savepoint_directory: "".into(),
        };
        job.desired = versioned(Desired {
            details: desired::with_upgrade_request(Value::Null, &next, None, 0),
            ..Desired::default()
        });
        assert_eq!(needed_digits(&job).as_deref(), Some("12"));
        job.problems.insert(JobPart::Spec, "not JSON".into());
        assert_eq!(needed_digits(&job), None);
    }

    #[test]
    fn ended_job_needs_its_files_after_a_failure_or_with_a_retained_checkpoint() {
        let ended = |state, retained| {
            let mut details = json!({});
            retained_spec::store(&mut details, &spec("1"), state);
            let checkpoint = CheckpointPointer { retained, ..CheckpointPointer::default() };
            let result = JobResult { state, details, checkpoint, ..JobResult::default() };
            needed_digits(&Job { result: versioned(result), ..Job::default() }).expect("readable")
        };
        assert_eq!([ended(JobState::Failed, vec![]), ended(JobState::Canceled, vec![3])], ["1", "1"]);
        assert_eq!([ended(JobState::Canceled, vec![]), ended(JobState::Finished, vec![])], ["", ""]);
    }
}
