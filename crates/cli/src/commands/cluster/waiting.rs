//! Paces the polling of a command that waits for a job, and reports why it is still waiting.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use streamkeeper_cluster::rest::bodies::job_details::{JobDetails, PendingCheckpoint, PendingTask};
use streamkeeper_coordination::jobs::JobState;

use super::client::Client;
use super::submit::MAX_NOTICES;
use crate::Failure;
use crate::output::progress::WaitIndicator;
use crate::output::screen::print_message;

/// How long a command waits silently, and how often it then checks for new reasons.
const REPORT_INTERVAL: Duration = Duration::from_secs(2);

/// The bounds of the pause between two polls, which is a tenth of the time waited so far.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(50);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Prints each reason for a wait once, to standard error.
pub(super) struct WaitReporter<'a> {
    client: &'a Client,
    job: &'a str,
    /// What the command waits for, such as "upgrade".
    operation: &'a str,
    started_at: Instant,
    checked_at: Instant,
    printed: BTreeSet<String>,
}

impl<'a> WaitReporter<'a> {
    pub(super) fn new(client: &'a Client, job: &'a str, operation: &'a str) -> Self {
        Self {
            client,
            job,
            operation,
            started_at: Instant::now(),
            checked_at: Instant::now(),
            printed: BTreeSet::new(),
        }
    }

    /// Sleeps until the command's next poll, and reports new reasons for the wait.
    pub(super) fn poll(&mut self, indicator: &WaitIndicator) {
        std::thread::sleep((self.started_at.elapsed() / 10).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL));
        if self.checked_at.elapsed() < REPORT_INTERVAL {
            return;
        }
        self.checked_at = Instant::now();

        // Flink's JobManager lacks this route, and the command's own requests report any other error.
        let Ok(details) = self.client.job(self.job) else { return };
        for reason in wait_reasons(details) {
            let mut message = format!("Job {}: {reason}.", self.job);
            if self.printed.is_empty() {
                message += &format!(" Interrupting this command does not cancel the {}.", self.operation);
            }

            let without_numbers = reason.replace(|c: char| c.is_ascii_digit(), "");
            if self.printed.len() < MAX_NOTICES && self.printed.insert(without_numbers) {
                indicator.suspend(|| print_message(&message));
            }
        }
    }
}

/// Why a job completes no checkpoint at the moment.
fn wait_reasons(job: JobDetails) -> Vec<String> {
    if !job.problems.is_empty() {
        return job.problems;
    }

    let names = |tasks: Vec<PendingTask>| Vec::from_iter(tasks.into_iter().map(|task| task.task)).join("; ");
    let [deferring, before_barrier, writing] = match job.checkpoints.in_progress {
        Some(PendingCheckpoint { deferring, not_passed, not_written, .. }) => {
            [deferring, not_passed, not_written].map(names)
        }
        None => Default::default(),
    };
    let reason = match (job.state, job.last_failure) {
        (JobState::Restarting, Some(failure)) => {
            format!("waiting for its restart after this failure: {}", failure.message)
        }
        (JobState::Created | JobState::Initializing | JobState::Restarting, _) => {
            "waiting for its tasks to start".to_owned()
        }
        (JobState::Cancelling | JobState::Failing, _) => "waiting for its tasks to stop".to_owned(),
        _ if !deferring.is_empty() => format!(
            "waiting for these sources to read the rest of a transaction or snapshot: {deferring}. If they \
             make no progress, check the database or table that they read. `streamkeeper stop` without \
             --drain falls back to the last checkpoint"
        ),
        _ if !before_barrier.is_empty() => {
            format!("waiting for a barrier to pass these tasks: {before_barrier}")
        }
        _ if !writing.is_empty() => format!("waiting for these tasks to write their state: {writing}"),
        _ => match job.checkpoints.last_error {
            Some(error) => format!("waiting for a checkpoint, after the last one has failed: {error}"),
            None => "waiting for a checkpoint".to_owned(),
        },
    };
    vec![reason]
}

/// How long the status of another upgrade may be due to a stale response or a new leader.
const VISIBILITY_TIMEOUT: Duration = Duration::from_secs(10);

/// Detects that another client has superseded an upgrade.
pub(super) struct UpgradeWatch<'a> {
    job: &'a str,
    id: &'a str,
    missing_since: Option<Instant>,
}

impl<'a> UpgradeWatch<'a> {
    pub(super) fn new(job: &'a str, id: &'a str) -> Self {
        Self { job, id, missing_since: None }
    }

    /// Whether the id of the job's last upgrade is the watched one. Fails if the upgrade was superseded.
    pub(super) fn is_own(&mut self, last_id: Option<&str>) -> Result<bool, Failure> {
        if last_id == Some(self.id) {
            self.missing_since = None;
            return Ok(true);
        }
        if self.missing_since.get_or_insert_with(Instant::now).elapsed() <= VISIBILITY_TIMEOUT {
            return Ok(false);
        }

        let other = last_id.map(|id| format!(": upgrade {id}")).unwrap_or_default();
        Err(Failure::job(format!("another upgrade of job {} was requested in the meantime{other}", self.job)))
    }
}
