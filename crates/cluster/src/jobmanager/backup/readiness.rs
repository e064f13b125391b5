//! Waits until the restored jobs run, and finds the cause for each one that does not.

use std::time::{Duration, Instant};

use streamkeeper_cluster_common::error::Result;
use streamkeeper_cluster_common::time::now_ms;
use streamkeeper_coordination::jobs::{JobState, JobStore, JobsView};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::base::poll::poll;
use streamkeeper_zookeeper::block_on;

use super::manifest::{Manifest, SavedJob};
use crate::jobmanager::documents::successors::direct_successor;
use crate::jobmanager::handle::JobManagerHandle;
use crate::jobmanager::view::{ExecutionState, JobView};
use crate::rest::bodies::backup::{RestoreOutcome, RestoredJob};
use crate::tables::job_of;

/// A job without a checkpoint runs once all its tasks have run for this long.
const MIN_RUNNING_MS: i64 = 3_000;

/// How long a restore waits for a job that restarts, or lacks slots or its source.
const OBSTACLE_TIMEOUT: Duration = Duration::from_secs(20);

/// How long it waits for a job that merely loads its state.
const START_TIMEOUT: Duration = Duration::from_secs(600);

const REQUEST_DURATION: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, PartialEq)]
enum Readiness {
    /// The job runs, or has ended as it should.
    Ready,
    /// The job does not run yet, perhaps because of this obstacle.
    Starting(Option<String>),
    Failed(String),
}

fn readiness(job: &JobView, now_ms: i64) -> Readiness {
    match job.state {
        JobState::Finished | JobState::Canceled => return Readiness::Ready,
        JobState::Failed => {
            return Readiness::Failed(job.error.as_ref().map(ToString::to_string).unwrap_or_default());
        }
        _ => {}
    }

    let subtasks = || job.vertices.iter().flat_map(|vertex| &vertex.subtasks);
    let has_run_long_enough = subtasks().all(|subtask| {
        subtask.since.last().is_some_and(|(state, since_ms)| {
            matches!(state, ExecutionState::Running | ExecutionState::Finished)
                && now_ms - since_ms >= MIN_RUNNING_MS
        })
    });
    let failure = job.failures.entries.back();
    let has_checkpoint = failure.is_none() && job.history.latest_completed().is_some();
    let outage = subtasks().find_map(|subtask| subtask.source.outage.clone());
    let has_tasks = job.state == JobState::Running && !job.vertices.is_empty();
    if has_tasks && outage.is_none() && (has_checkpoint || has_run_long_enough) {
        return Readiness::Ready;
    }

    let failure = failure.map(|failure| format!("it keeps restarting: {}", failure.message));
    Readiness::Starting(
        job.slot_shortage.clone().or(outage).or(failure).or_else(|| job.problems.first().cloned()),
    )
}

/// The job that continues the restored `job` now: the latest rerun or upgrade, or a live job of its name.
pub(super) fn latest_successor(jobs: &JobsView, job: JobId, saved: &SavedJob) -> JobId {
    let next = |id: &String| direct_successor(jobs, id).map(str::to_owned);
    // A client can submit any details, so bound the search in case they form a cycle.
    let latest = std::iter::successors(Some(job.to_string()), next).take(jobs.jobs().count() + 1).last();
    let namesake = saved.spec.given_name().and_then(|name| {
        let mut live = jobs.live();
        live.find(|(_, job)| job.spec.as_ref().is_some_and(|spec| spec.value.given_name() == Some(name)))
    });
    namesake.map(|(id, _)| id).or(latest.as_deref()).and_then(|id| id.parse().ok()).unwrap_or(job)
}

impl JobManagerHandle {
    /// Waits a while for the `restored` jobs, for which the client has `waited` already. Returns those that do not
    /// run, or `None` if the client must wait longer.
    pub(super) fn await_restored_jobs(
        &self,
        manifest: &Manifest,
        restored: &[&SavedJob],
        waited: Duration,
    ) -> Result<Option<Vec<RestoredJob>>> {
        let started_at = Instant::now();
        let check = || self.check_restored_jobs(manifest, restored, waited + started_at.elapsed());
        poll(POLL_INTERVAL, REQUEST_DURATION, check)
    }

    fn check_restored_jobs(
        &self,
        manifest: &Manifest,
        restored: &[&SavedJob],
        waited: Duration,
    ) -> Result<Option<Vec<RestoredJob>>> {
        let jobs = block_on(JobStore::new(self.cluster().clone()).list())?;
        let mut problems = Vec::new();
        for saved in restored {
            let job = match &saved.table {
                Some(table) => self.current_object(table)?.and_then(|(object, _)| job_of(&object)),
                None => Some(latest_successor(&jobs, manifest.restored_id(saved), saved)),
            };
            // The user has dropped the table since, or the job's result has been evicted.
            let Some(job) = job.filter(|job| jobs.job(&job.to_string()).is_some()) else { continue };

            let view = self.job(job)?;
            let (outcome, reason) = match view
                .map_or(Readiness::Starting(None), |view| readiness(&view, now_ms()))
            {
                Readiness::Ready => continue,
                Readiness::Failed(cause) => (RestoreOutcome::Failed, describe_failure(saved, &cause)),
                Readiness::Starting(Some(obstacle)) if waited > OBSTACLE_TIMEOUT => (
                    RestoreOutcome::Waiting,
                    format!("{obstacle}. It starts by itself once the cause is removed"),
                ),
                Readiness::Starting(None) if waited > START_TIMEOUT => {
                    (RestoreOutcome::Waiting, format!("it is still starting: see `streamkeeper info {job}`"))
                }
                Readiness::Starting(_) => return Ok(None),
            };
            problems.push(RestoredJob::new(saved, Some(job), outcome, Some(reason)));
        }
        Ok(Some(problems))
    }
}

fn describe_failure(saved: &SavedJob, cause: &str) -> String {
    match &saved.table {
        Some(table) if !saved.is_plain_table() => format!(
            "its job has failed: {cause}. ALTER MATERIALIZED TABLE {table} RESUME retries, and REFRESH recomputes it"
        ),
        Some(_) => format!("its job has failed: {cause}"),
        None => format!("{cause}. Once the cause is removed, repeating the restore reruns the job"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::jobmanager::view::lag::tests::job_of;

    #[test]
    fn job_is_ready_only_after_its_tasks_have_run_for_a_while() {
        let mut job = JobView { state: JobState::Running, ..job_of(&[(&[], &[&[]])]) };
        job.vertices[0].subtasks[0].since = vec![(ExecutionState::Running, 1_000)];
        assert_eq!(readiness(&job, 1_001), Readiness::Starting(None));
        assert_eq!(readiness(&job, 1_000 + MIN_RUNNING_MS), Readiness::Ready);

        job.vertices[0].subtasks[0].source.outage = Some("no broker".to_owned());
        assert_eq!(readiness(&job, 60_000), Readiness::Starting(Some("no broker".to_owned())));

        let failed = JobView { state: JobState::Failed, error: Some("no topic".into()), ..job };
        assert_eq!(readiness(&failed, 60_000), Readiness::Failed("no topic".to_owned()));
    }
}
