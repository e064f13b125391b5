//! Chooses the [`Writer`] of a job, from which its fencing tokens derive. Performs no I/O.
//!
//! A job's assignment stores its writer, and so do its checkpoints and its result. A new job succeeds the writer of
//! the state that it restores, or else that of the ended job that it replaces. Its tasks can then fence the tasks
//! that the earlier job has left on a lost host.
//!
//! Invariant: a successor's numbers exceed those of each job of its writer that ZooKeeper or the restored state
//! records, whatever the clocks say.

use serde::Deserialize;
use serde_json::{Value, json};
use streamkeeper_coordination::jobs::{Job, JobKind, JobSpec, JobsView};
use streamkeeper_dataflow::base::fencing::Writer;

use super::successors::predecessor;

/// The key in the details of an assignment or a result.
const WRITER_KEY: &str = "writer";

/// Records a job's writer in its result's details.
pub(crate) fn store(details: &mut Value, writer: &Writer) {
    details[WRITER_KEY] = json!(writer);
}

/// The writer of a job that has been placed, whether it has ended or not.
pub(crate) fn load(job: &Job) -> Option<Writer> {
    let details = match &job.result {
        Some(result) => &result.value.details,
        None => &job.assignment.as_ref()?.value.details,
    };
    Writer::deserialize(details.get(WRITER_KEY)?).ok()
}

/// The writer of a job that has none yet. `restored` is the writer of its state. `fresh` has an unused id, and starts
/// at the current time.
pub(crate) fn choose(jobs: &JobsView, spec: &JobSpec, restored: Option<Writer>, fresh: Writer) -> Writer {
    let Some(mut earlier) = restored.or_else(|| replaced_writer(jobs, spec)) else { return fresh };

    for (id, job) in jobs.jobs() {
        let Some(writer) = load(job).filter(|writer| writer.id == earlier.id) else { continue };
        // A copy of a live job must not fence it. The view may lack the result of the job's predecessor.
        if job.result.is_none() && predecessor(spec) != Some(id) {
            return fresh;
        }
        earlier.first_number = earlier.first_number.max(writer.first_number);
    }
    fresh.succeeding(&earlier)
}

/// The writer of the job that `spec` continues, or of the latest ended job with its name.
fn replaced_writer(jobs: &JobsView, spec: &JobSpec) -> Option<Writer> {
    if let Some(id) = predecessor(spec) {
        return load(jobs.job(id)?);
    }
    if !has_unique_name(spec) {
        return None;
    }
    let has_name = |job: &Job| job.result.as_ref().is_some_and(|result| result.value.name == spec.name);
    let namesakes = jobs.jobs().filter(|(_, job)| has_name(job));
    namesakes.filter_map(|(_, job)| load(job)).max_by_key(|writer| writer.first_number)
}

/// Whether the name identifies the job. Unrelated jobs can share a derived name, and run at the same time.
fn has_unique_name(spec: &JobSpec) -> bool {
    let is_named_by_cluster = spec.kind == JobKind::Sql && !spec.is_user_job() && !spec.role().is_query();
    is_named_by_cluster || spec.given_name().is_some()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use streamkeeper_coordination::Versioned;
    use streamkeeper_coordination::jobs::{Assignment, JobResult};

    use super::*;

    const EARLY_CLOCK: u64 = 5;

    fn writer(id: &str, first_number: u64) -> Writer {
        Writer { id: id.to_owned(), first_number }
    }

    fn stored<T>(value: T) -> Option<Versioned<T>> {
        Some(Versioned { value, version: 0 })
    }

    fn ended(name: &str, writer: &Writer) -> Job {
        let mut result = JobResult { name: name.to_owned(), ..JobResult::default() };
        store(&mut result.details, writer);
        Job { result: stored(result), ..Job::default() }
    }

    fn live(writer: &Writer) -> Job {
        let mut assignment = Assignment::default();
        store(&mut assignment.details, writer);
        Job { assignment: stored(assignment), ..Job::default() }
    }

    fn view(jobs: Vec<Job>) -> JobsView {
        jobs.into_iter().enumerate().map(|(id, job)| (id.to_string(), Arc::new(job))).collect()
    }

    fn spec(name: &str, is_given: bool) -> JobSpec {
        let mut spec = JobSpec { name: name.to_owned(), kind: JobKind::Sql, ..JobSpec::default() };
        if is_given {
            spec.configuration.insert("pipeline.name".to_owned(), name.to_owned());
        }
        spec
    }

    #[test]
    fn restore_of_an_old_state_fences_later_jobs_although_the_clock_is_early() {
        let later = writer("a", 9_000_000_000);
        let jobs = view(vec![ended("renamed", &later)]);

        let chosen = choose(&jobs, &spec("job", false), Some(writer("a", 100)), writer("new", EARLY_CLOCK));

        assert_eq!(chosen.id, "a");
        assert!(chosen.token(0, 0).supersedes(later.token(50_000, 0).number, false));
    }

    #[test]
    fn job_without_state_succeeds_only_a_given_name_or_its_predecessor() {
        let jobs = view(vec![ended("job", &writer("a", 100)), ended("job", &writer("b", 200))]);
        let chosen_id = |spec: &JobSpec| choose(&jobs, spec, None, writer("new", EARLY_CLOCK)).id;
        let mut rerun = spec("job", false);
        rerun.details.reruns = Some("0".to_owned());

        assert_eq!(chosen_id(&spec("job", true)), "b");
        assert_eq!(chosen_id(&rerun), "a");
        assert_eq!(chosen_id(&spec("job", false)), "new");
        assert_eq!(chosen_id(&spec("other", true)), "new");
    }

    #[test]
    fn copy_of_a_live_job_is_another_writer() {
        let original = writer("a", 100);
        let jobs = view(vec![live(&original)]);

        let chosen = choose(&jobs, &spec("copy", true), Some(original), writer("new", EARLY_CLOCK));

        assert_eq!(chosen.id, "new");
    }
}
