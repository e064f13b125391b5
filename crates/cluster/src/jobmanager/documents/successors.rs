//! Follows the jobs as which upgrades and reruns have resumed an ended job. They all write the same sinks.
//!
//! Invariants: at most one of them is live. A job is not resumed once a later one has committed output, because
//! it would write that output again.

use serde_json::Value;
use streamkeeper_coordination::jobs::{Job, JobSpec, JobsView};
use streamkeeper_dataflow::config::RECOVERY_PATH;

use super::{current_spec, stop_savepoint};

/// The key in a result's details that names the job's predecessor, if the job has progressed beyond it.
const SUPERSEDES_KEY: &str = "supersedes";

/// Records in a result's details that the job has finished or completed a checkpoint, which makes the state of
/// its predecessor outdated.
pub(crate) fn store_progress(details: &mut Value, spec: &JobSpec) {
    if let Some(predecessor) = predecessor(spec) {
        details[SUPERSEDES_KEY] = predecessor.into();
    }
}

/// The predecessor that [`store_progress`] has recorded for an ended job.
fn superseded_by(job: &Job) -> Option<&str> {
    job.result.as_ref()?.value.details.get(SUPERSEDES_KEY)?.as_str()
}

/// The id of the ended job that a job continues.
pub(crate) fn predecessor(spec: &JobSpec) -> Option<&str> {
    spec.details.reruns.as_deref().or(spec.details.resumes.as_deref())
}

/// The live job that continues the ended `job`: its successor, a successor of that one, or another successor of a job
/// that it has resumed itself.
pub(crate) fn live_successor<'a>(jobs: &'a JobsView, job: &str) -> Option<&'a str> {
    let first = first_predecessor(jobs, job);
    let resumed = jobs
        .live()
        .filter(|(_, job)| job.spec.as_ref().is_some_and(|spec| predecessor(&spec.value).is_some()));
    resumed.map(|(id, _)| id).find(|id| first_predecessor(jobs, id) == first)
}

/// The latest ended job that has progressed beyond the state of the ended `job`.
pub(crate) fn superseding_job<'a>(jobs: &'a JobsView, job: &str) -> Option<&'a str> {
    let end_time = |job: &Job| job.result.as_ref().map(|result| result.value.ended_ms);
    let ended_ms = end_time(jobs.job(job)?)?;
    let first = first_predecessor(jobs, job);

    let superseding = jobs.jobs().filter(|(_, other)| match superseded_by(other) {
        Some(superseded) if superseded == job => true,
        Some(superseded) => end_time(other) > Some(ended_ms) && first_predecessor(jobs, superseded) == first,
        None => false,
    });
    superseding.max_by_key(|(_, other)| end_time(other)).map(|(id, _)| id)
}

/// The latest job that has resumed the ended `job`, or has started from the savepoint of its stop.
pub(crate) fn direct_successor<'a>(jobs: &'a JobsView, job: &str) -> Option<&'a str> {
    let ended = &jobs.job(job)?.result.as_ref()?.value;
    let savepoint = stop_savepoint::load(ended).map(|savepoint| savepoint.path);
    let continues = |spec: &JobSpec| {
        let restored = spec.configuration.get(RECOVERY_PATH).map(std::path::Path::new);
        predecessor(spec) == Some(job) || (restored.is_some() && restored == savepoint.as_deref())
    };

    // Skip the jobs that had ended before, so that their specs are not decoded.
    let later = jobs.jobs().filter(|(id, other)| {
        *id != job && other.result.as_ref().is_none_or(|result| result.value.ended_ms >= ended.ended_ms)
    });
    let successors = later.filter_map(|(id, other)| Some((id, current_spec(other).filter(continues)?)));
    successors.max_by_key(|(_, spec)| spec.submitted_ms).map(|(id, _)| id)
}

/// The earliest known job from which upgrades and reruns have led to `job`.
pub(crate) fn first_predecessor(jobs: &JobsView, job: &str) -> String {
    let previous = |id: &String| predecessor(&current_spec(jobs.job(id)?)?).map(str::to_owned);
    // A client can submit any details, so bound the search in case they form a cycle.
    let chain = std::iter::successors(Some(job.to_owned()), previous).take(jobs.jobs().count() + 1);
    chain.last().unwrap_or_default()
}
