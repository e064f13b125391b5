//! Follows the jobs as which upgrades have resumed an ended job. They all write the same sinks.
//!
//! Invariant: at most one of them is live.

use streamkeeper_coordination::jobs::JobsView;

use super::current_spec;

/// The live job that continues the ended `job`: its successor, a successor of that one, or another successor of a job
/// that it has resumed itself.
pub(crate) fn live_successor<'a>(jobs: &'a JobsView, job: &str) -> Option<&'a str> {
    let first = first_predecessor(jobs, job);
    let resumed = jobs
        .live()
        .filter(|(_, job)| job.spec.as_ref().is_some_and(|spec| spec.value.details.resumes.is_some()));
    resumed.map(|(id, _)| id).find(|id| first_predecessor(jobs, id) == first)
}

/// The earliest known job from which upgrades have led to `job`.
fn first_predecessor(jobs: &JobsView, job: &str) -> String {
    let predecessor = |id: &String| current_spec(jobs.job(id)?)?.details.resumes;
    // A client can submit any details, so bound the search in case they form a cycle.
    let chain = std::iter::successors(Some(job.to_owned()), predecessor).take(jobs.jobs().count() + 1);
    chain.last().unwrap_or_default()
}
