//! Submits a program's jobs through the REST API, shows their output, and waits for them.
//!
//! Invariant: a job that fails or is cancelled makes the command fail, unless the program has read that job's
//! status or cancelled it. In that case the program must handle the outcome.

use std::path::Path;
use std::time::{Duration, Instant};

use arrow::array::RecordBatch;
use streamkeeper_cluster::rest::bodies::job_details::JobDetails;
use streamkeeper_connector_api::collect::RowConsumer;
use streamkeeper_coordination::jobs::{JobSpec, JobState};
use streamkeeper_dataflow::base::error::OperatorResult;
use streamkeeper_flink_client::{Cluster, JobStatus, Launch, RowFetcher, SavepointKind};
use streamkeeper_node::sql::job_files::set_script_directory;
use streamkeeper_node::sql::job_spec;
use streamkeeper_sql::session::{PlannedJob, Session};
use streamkeeper_text::one_line;

use super::super::client::Client;
use super::super::job_output::JobOutputReader;
use super::super::query;
use super::super::savepoint::{JobOperation, optional_absolute_path, run_job_operation};
use super::super::submit::{PrintedNotices, Submission, submit};
use crate::Failure;
use crate::output::print;
use crate::output::progress::WaitIndicator;
use crate::output::screen::print_message;

/// How often the jobs are polled.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How long to wait for jobs to be cancelled before the embedded cluster is stopped.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(10);

/// Whether a configuration key controls restoring from a savepoint.
pub(super) fn is_recovery_key(key: &str) -> bool {
    key.starts_with("execution.state-recovery.") || key.starts_with("execution.savepoint.")
}

pub(super) struct ProgramJobs<'a> {
    client: Client,
    launch: &'a Launch,
    is_embedded: bool,
    /// The jobs that write to tables, and were running when they were last polled.
    running: Vec<RunningJob>,
    /// The id and error message of each job that failed or was cancelled without the program noticing.
    unhandled_failures: Vec<(String, String)>,
    last_poll: Instant,
}

struct RunningJob {
    id: String,
    output: JobOutputReader,
    notices: PrintedNotices,
    is_cancelled_by_program: bool,
}

impl<'a> ProgramJobs<'a> {
    pub(super) fn new(client: Client, launch: &'a Launch, is_embedded: bool) -> Self {
        let running = Vec::new();
        let unhandled_failures = Vec::new();
        Self { client, launch, is_embedded, running, unhandled_failures, last_poll: Instant::now() }
    }

    /// Waits until all jobs have ended, or one has failed.
    pub(super) fn wait(&mut self, is_interrupted: &dyn Fn() -> bool) -> Result<(), Failure> {
        loop {
            self.refresh_all()?;
            if let Some((_, message)) = self.unhandled_failures.first() {
                return Err(Failure::job(message));
            }
            if self.running.is_empty() || is_interrupted() {
                return Ok(());
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Cancels the jobs on an embedded cluster, so that their sinks clean up. On an external cluster, only
    /// lists the running jobs.
    pub(super) fn cancel_or_detach(mut self) -> Result<(), Failure> {
        self.refresh_all()?;
        let ids: Vec<String> = self.running.iter().map(|job| job.id.clone()).collect();
        if !self.is_embedded {
            ids.iter().for_each(|id| print_message(&format!("Job {id} keeps running on the cluster.")));
            return Ok(());
        }

        ids.iter().try_for_each(|id| self.cancel(id)).map_err(Failure::job)?;
        let started_at = Instant::now();
        while !self.running.is_empty() && started_at.elapsed() < CANCEL_TIMEOUT {
            std::thread::sleep(POLL_INTERVAL);
            self.refresh_all()?;
        }
        Ok(())
    }

    fn refresh_all(&mut self) -> Result<(), Failure> {
        let ids: Vec<String> = self.running.iter().map(|job| job.id.clone()).collect();
        ids.iter().try_for_each(|id| self.refresh(id).map(drop))
    }

    /// Fetches a job's details, and shows its new output and notices.
    fn refresh(&mut self, id: &str) -> Result<JobDetails, Failure> {
        let details = self.client.job(id)?;
        let Some(index) = self.running.iter().position(|job| job.id == id) else { return Ok(details) };
        let job = &mut self.running[index];
        // Skip an embedded cluster, which prints its output and logs its warnings itself.
        if !self.is_embedded {
            job.output.print_new_output(&self.client, &details, &WaitIndicator::start("Running", true))?;
            job.notices
                .take_new_messages(&details, Instant::now())
                .iter()
                .for_each(|line| print_message(line));
        }

        if details.state.is_terminal() {
            let job = self.running.remove(index);
            let message = match details.state {
                JobState::Failed => Some(format!("job {id} failed: {}", details.error_text())),
                JobState::Canceled if !job.is_cancelled_by_program => Some(format!("job {id} was cancelled")),
                _ => None,
            };
            self.unhandled_failures.extend(message.map(|message| (job.id, message)));
        }
        Ok(details)
    }

    fn submit_spec(&self, mut spec: JobSpec) -> Result<String, String> {
        // Omit the local settings: an embedded cluster already has them, and an external cluster has its own.
        spec.configuration.retain(|key, value| self.launch.local_settings().get(key) != Some(&*value));
        submit(&self.client, None, &spec).map(|response| response.jobid).map_err(exception_message)
    }
}

impl Cluster for ProgramJobs<'_> {
    fn submit(&mut self, job: PlannedJob, text: &str, session: &Session) -> Result<String, String> {
        let submission =
            Submission::new(job, vec![text.to_owned()], session, self.launch.working_directory());
        let is_restored = session.config().job().recovery_path.is_some();
        submission.print_notices(!is_restored);

        let name = one_line(&submission.spec.name).to_string();
        let id = self.submit_spec(submission.spec)?;
        self.running.push(RunningJob {
            id: id.clone(),
            output: JobOutputReader::new(&id),
            notices: PrintedNotices::default(),
            is_cancelled_by_program: false,
        });
        print(&format!("Job has been submitted with JobID {id}: {name}\n")).map_err(exception_message)?;
        Ok(id)
    }

    fn query(
        &mut self,
        job: PlannedJob,
        text: &str,
        session: &Session,
    ) -> Result<(String, RowFetcher), String> {
        let mut spec = job_spec::query(job, text, session.config(), self.launch.working_directory());
        set_script_directory(&mut spec, session.script_directory());
        spec.configuration.retain(|key, _| !is_recovery_key(key));
        let id = self.submit_spec(spec)?;

        let client = self.client.clone();
        let job = id.clone();
        let timeout = session.config().duration("client.heartbeat.timeout");
        let fetcher: RowFetcher = Box::new(move |rows, is_closed| {
            query::follow(&client, job, timeout, &CallbackRowConsumer(rows), is_closed)
                .map(drop)
                .map_err(exception_message)
        });
        Ok((id, fetcher))
    }

    fn status(&mut self, job: &str) -> Result<JobStatus, String> {
        let details = self.refresh(job).map_err(exception_message)?;
        self.unhandled_failures.retain(|(id, _)| id != job);
        Ok(JobStatus { state: details.state.to_string(), error: details.error_text().to_owned() })
    }

    fn cancel(&mut self, job: &str) -> Result<(), String> {
        for running in self.running.iter_mut().filter(|running| running.id == job) {
            running.is_cancelled_by_program = true;
        }
        match self.client.cancel_job(job) {
            Err(failure) if !self.refresh(job).map_err(exception_message)?.state.is_terminal() => {
                Err(exception_message(failure))
            }
            _ => Ok(()),
        }
    }

    fn savepoint(
        &mut self,
        job: &str,
        directory: Option<&Path>,
        kind: SavepointKind,
    ) -> Result<String, String> {
        let directory = optional_absolute_path(directory).map_err(exception_message)?;
        let operation = match kind {
            SavepointKind::Continue => JobOperation::Savepoint { directory },
            SavepointKind::Stop => JobOperation::Stop { directory, drain: false },
            SavepointKind::Drain => JobOperation::Stop { directory, drain: true },
        };
        let result =
            run_job_operation(&self.client, job, &operation, &WaitIndicator::start("Savepoint", true));
        Ok(result.map_err(exception_message)?.location.unwrap_or_default())
    }

    fn poll(&mut self) {
        if self.last_poll.elapsed() >= POLL_INTERVAL {
            // Only log the error: if it persists, the program's next request or the final wait reports it.
            if let Err(failure) = self.refresh_all() {
                tracing::debug!("cannot poll the program's jobs: {}", exception_message(failure));
            }
            self.last_poll = Instant::now();
        }
    }
}

/// Passes a query's batches to a function.
struct CallbackRowConsumer<'a>(&'a (dyn Fn(RecordBatch) + Sync));

impl RowConsumer for CallbackRowConsumer<'_> {
    fn rows(&self, batch: RecordBatch) -> OperatorResult<()> {
        (self.0)(batch);
        Ok(())
    }
}

/// Converts a failure to the message of the exception that the program receives.
fn exception_message(failure: Failure) -> String {
    failure.reason().to_owned()
}
