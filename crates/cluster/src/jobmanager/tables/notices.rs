//! Waits briefly for the jobs that a statement has started, and reports those that do not serve their tables.

use std::time::{Duration, Instant};

use streamkeeper_cluster_common::error::Result;
use streamkeeper_coordination::jobs::JobState;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_diagnostics::warn;
use streamkeeper_queryable::TableName;

use crate::jobmanager::handle::JobManagerHandle;
use crate::tables::TableDetails;

/// How long a statement waits for the jobs that it starts. Small tables are recomputed within this time, so
/// that a script's next statement sees the result.
const START_TIMEOUT: Duration = Duration::from_secs(5);

/// A job counts as started once it has run for this long, so that an immediate failure is reported.
const SETTLE_TIME: Duration = Duration::from_millis(100);

const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// The state of a job that a statement has started.
enum StartState {
    Running,
    /// The job may still start. Holds the notice to report if it does not start in time.
    Pending(String),
    Failed(String),
}

impl JobManagerHandle {
    /// Waits for the `started` jobs, and returns a notice for each that does not serve its table. `previous`
    /// are the tables' earlier jobs.
    pub(crate) fn await_jobs(
        &self,
        started: &[(TableName, JobId)],
        previous: &[(TableName, JobId)],
    ) -> Vec<String> {
        let deadline = Instant::now() + START_TIMEOUT;
        // One job is polled at a time, so that a script with many tables does not flood the dispatcher.
        for (table, job) in started {
            while matches!(self.start_state(table, *job), Ok(StartState::Pending(_)))
                && Instant::now() < deadline
            {
                std::thread::sleep(POLL_INTERVAL);
            }
        }

        if !started.is_empty() {
            std::thread::sleep(SETTLE_TIME);
        }

        let notice = |(table, job): &(TableName, JobId)| {
            let notice = match self.start_state(table, *job) {
                Ok(StartState::Running) => {
                    // Wait for replaced jobs to end, because readers with a cached location can reach them
                    // until then.
                    for (_, replaced) in previous.iter().filter(|(previous_table, _)| previous_table == table)
                    {
                        self.await_end_if_replaced(table, *replaced);
                    }
                    return None;
                }
                Ok(StartState::Pending(notice) | StartState::Failed(notice)) => notice,
                Err(error) => format!("has an unknown state: {error}"),
            };
            Some(format!("materialized table `{table}` {notice}"))
        };
        started.iter().filter_map(notice).collect()
    }

    fn table_details(&self, table: &TableName) -> Result<TableDetails> {
        let catalog = self.catalog()?;
        let object = catalog.get(&table.database, &table.name);
        Ok(object.and_then(|object| TableDetails::from_object(&object.value)).unwrap_or_default())
    }

    fn await_end_if_replaced(&self, table: &TableName, job: JobId) {
        if self.table_details(table).is_ok_and(|details| details.jobs().all(|referenced| referenced != job))
            && let Err(error) = self.wait_for(job, |job| job.result.is_some())
        {
            warn!(NoEffect, "cannot wait for the end of job {job}: {error}");
        }
    }

    fn start_state(&self, table: &TableName, job: JobId) -> Result<StartState> {
        let details = self.table_details(table)?;
        if details.jobs().all(|referenced| referenced != job) {
            return Ok(StartState::Failed(match details.stale {
                Some(stale) => format!("is stale: {}", stale.reason),
                None => "has been changed by another statement, or the backfill of a table that switches with it has ended".to_owned(),
            }));
        }
        let view = self.job(job)?;
        let problem = view.as_ref().and_then(|view| {
            let failure = view.failures.entries.back().map(|failure| failure.message.clone());
            view.error.as_ref().map(ToString::to_string).or(view.problems.first().cloned()).or(failure)
        });
        if details.jobs().next() != Some(job) {
            let problem = problem.map(|problem| format!(" ({problem})")).unwrap_or_default();
            return Ok(StartState::Pending(format!(
                "is being recomputed by job {job}{problem}; its previous definition and rows stay in \
                 effect until that job has caught up"
            )));
        }
        let lacks_slots = view.as_ref().is_some_and(|view| view.slot_shortage == problem);
        Ok(match (view.map(|view| view.state), problem) {
            (Some(JobState::Running), _) => StartState::Running,
            (_, Some(problem)) if lacks_slots => StartState::Pending(format!(
                "cannot run yet: its job is {problem}. Add a TaskManager, or rescale job {job} to \
                 parallelism 1, at which it takes no slot"
            )),
            (_, Some(problem)) => StartState::Failed(format!("cannot run: {problem}")),
            (_, None) => StartState::Pending(format!(
                "has not started yet: job {job} may be waiting for slots or restoring its state"
            )),
        })
    }
}
