//! A registry of the jobs that run entirely in this process, so that they can be ended when the process shuts
//! down.

use std::sync::{OnceLock, Weak, mpsc};

use parking_lot::Mutex;

use super::master::MasterEvent;
use super::{JobStatus, ObservedJobState};

struct RegisteredJob {
    observed: Weak<Mutex<ObservedJobState>>,
    events: mpsc::Sender<MasterEvent>,
}

impl RegisteredJob {
    fn has_ended(&self) -> bool {
        let is_terminal =
            |status| matches!(status, JobStatus::Finished | JobStatus::Canceled | JobStatus::Failed);
        self.observed.upgrade().is_none_or(|observed| is_terminal(observed.lock().status))
    }
}

static JOBS: Mutex<Vec<RegisteredJob>> = Mutex::new(Vec::new());

static FIRST_JOB_HOOK: OnceLock<fn()> = OnceLock::new();

/// Registers a hook that runs before a job starts in this process. It may run more than once.
pub fn before_jobs(prepare: fn()) {
    // The first registered hook wins.
    let _ = FIRST_JOB_HOOK.set(prepare);
}

pub(super) fn run_first_job_hook() {
    if let Some(prepare) = FIRST_JOB_HOOK.get() {
        prepare();
    }
}

pub(super) fn register_job(observed: Weak<Mutex<ObservedJobState>>, events: mpsc::Sender<MasterEvent>) {
    let mut jobs = JOBS.lock();
    jobs.retain(|job| !job.has_ended());
    jobs.push(RegisteredJob { observed, events });
}

/// Cancels all local jobs, which then abort their pending output. Returns how many have not ended yet; poll
/// until it returns 0.
pub fn cancel_all() -> usize {
    let mut jobs = JOBS.lock();
    jobs.retain(|job| !job.has_ended());
    for job in jobs.iter() {
        if let Some(observed) = job.observed.upgrade() {
            observed.lock().is_stopping = true;
        }
        // The send fails only if the job has already ended.
        let _ = job.events.send(MasterEvent::Cancel);
    }
    jobs.len()
}
