//! Tracks the jobs that run in the SQL shell's own process, and their outcomes.

use std::time::{Duration, Instant, SystemTime};

use streamkeeper_dataflow::Error;
use streamkeeper_dataflow::base::random::new_chain_id;
use streamkeeper_dataflow::job::{JobHandle, JobStatus};

/// Maximum number of ended jobs that are listed.
const MAX_ENDED_JOBS: usize = 100;

/// How long the shell waits for a cancelled job to stop. A slower job stops in the background.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(5);

/// A local job, with its state and handle.
struct Job {
    id: String,
    name: String,
    started_at: SystemTime,
    state: State,
}

enum State {
    Running(JobHandle),
    Ended(JobStatus),
}

/// All local jobs, oldest first.
#[derive(Default)]
pub(super) struct Jobs(Vec<Job>);

impl Jobs {
    /// Registers a background job and returns its id.
    pub(super) fn add_running(&mut self, name: String, job: JobHandle) -> String {
        self.push(name, SystemTime::now(), State::Running(job))
    }

    /// Records a foreground job that has ended.
    pub(super) fn add_ended(&mut self, name: String, started: SystemTime, result: &Result<JobStatus, Error>) {
        self.push(name, started, State::Ended(status_of_result(result)));
    }

    fn push(&mut self, name: String, started: SystemTime, state: State) -> String {
        let is_ended = |job: &Job| matches!(job.state, State::Ended(_));
        if self.0.iter().filter(|job| is_ended(job)).count() >= MAX_ENDED_JOBS
            && let Some(oldest) = self.0.iter().position(is_ended)
        {
            self.0.remove(oldest);
        }
        let id = new_chain_id();
        self.0.push(Job { id: id.clone(), name, started_at: started, state });
        id
    }

    /// Returns messages about the jobs that have ended since the last call.
    pub(super) fn take_new_messages(&mut self) -> Vec<String> {
        let mut messages = Vec::new();
        for job in &mut self.0 {
            if !matches!(&job.state, State::Running(handle) if handle.is_done()) {
                continue;
            }
            let State::Running(handle) = std::mem::replace(&mut job.state, State::Ended(JobStatus::Finished))
            else {
                continue;
            };
            let result = handle.wait();
            job.state = State::Ended(status_of_result(&result));
            let cause = result.err().map_or_else(String::new, |error| format!(" in {error}"));
            messages.push(format!(
                "Job {} ({}) {}{cause}",
                job.name,
                job.id,
                status_phrase(status_of_state(&job.state))
            ));
        }
        messages
    }

    pub(super) fn running_count(&self) -> usize {
        self.0.iter().filter(|job| matches!(job.state, State::Running(_))).count()
    }

    /// The id, name, status and start time of each job.
    pub(super) fn rows(&self) -> Vec<[String; 4]> {
        let row = |job: &Job| {
            let started = chrono::DateTime::<chrono::Utc>::from(job.started_at);
            let status = format!("{:?}", status_of_state(&job.state)).to_uppercase();
            [job.id.clone(), job.name.clone(), status, started.format("%Y-%m-%d %H:%M:%S").to_string()]
        };
        self.0.iter().map(row).collect()
    }

    /// Cancels a job. [`Self::take_new_messages`] reports when it has stopped.
    pub(super) fn stop(&self, id: &str) {
        let Some(Job { state: State::Running(handle), .. }) = self.0.iter().find(|job| job.id == id) else {
            return;
        };
        handle.cancel();
        let started_at = Instant::now();
        while !handle.is_done() && started_at.elapsed() < CANCEL_TIMEOUT {
            std::thread::sleep(Duration::from_millis(5));
        }
    }
}

fn status_of_result(result: &Result<JobStatus, Error>) -> JobStatus {
    result.as_ref().copied().unwrap_or(JobStatus::Failed)
}

fn status_of_state(state: &State) -> JobStatus {
    match state {
        State::Running(handle) => handle.status(),
        State::Ended(status) => *status,
    }
}

/// The verb phrase that reports a job's status.
pub(super) fn status_phrase(status: JobStatus) -> &'static str {
    match status {
        JobStatus::Finished => "has finished",
        JobStatus::Canceled => "was cancelled",
        JobStatus::Failed => "failed",
        JobStatus::Created | JobStatus::Running | JobStatus::Restarting | JobStatus::Suspended => "has ended",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_ended_jobs_are_evicted() {
        let mut jobs = Jobs::default();
        for i in 0..=MAX_ENDED_JOBS {
            jobs.add_ended(format!("job {i}"), SystemTime::now(), &Ok(JobStatus::Finished));
        }
        let rows = jobs.rows();
        assert_eq!(
            (rows.len(), rows[0][1].as_str(), rows[0][2].as_str()),
            (MAX_ENDED_JOBS, "job 1", "FINISHED")
        );
    }
}
