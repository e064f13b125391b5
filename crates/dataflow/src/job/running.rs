//! A registry of the jobs that run entirely in this process, so that they can be ended when the process shuts
//! down.

use std::sync::{Mutex, OnceLock, Weak, mpsc};

use super::master::MasterEvent;
use super::{JobStatus, Observed};
use crate::channel::lock;

struct Running {
    observed: Weak<Mutex<Observed>>,
    events: mpsc::Sender<MasterEvent>,
}

impl Running {
    fn is_over(&self) -> bool {
        let over = |status| matches!(status, JobStatus::Finished | JobStatus::Canceled | JobStatus::Failed);
        self.observed.upgrade().is_none_or(|observed| over(lock(&observed).status))
    }
}

static JOBS: Mutex<Vec<Running>> = Mutex::new(Vec::new());

static BEFORE_FIRST: OnceLock<fn()> = OnceLock::new();

/// Has this called before a job starts in this process: once at least, and it may be called again.
pub fn before_jobs(prepare: fn()) {
    // The first who wants that is as good as the next.
    let _ = BEFORE_FIRST.set(prepare);
}

pub(super) fn prepare() {
    if let Some(prepare) = BEFORE_FIRST.get() {
        prepare();
    }
}

pub(super) fn started(observed: Weak<Mutex<Observed>>, events: mpsc::Sender<MasterEvent>) {
    let mut jobs = lock(&JOBS);
    jobs.retain(|job| !job.is_over());
    jobs.push(Running { observed, events });
}

/// Cancels the jobs that run in this process alone: they end what they have begun outside. Returns how many have not ended yet; to be asked
/// again until that is none.
pub fn cancel_all() -> usize {
    let mut jobs = lock(&JOBS);
    jobs.retain(|job| !job.is_over());
    for job in jobs.iter() {
        if let Some(observed) = job.observed.upgrade() {
            lock(&observed).leaves = true;
        }
        // One that has just ended needs no cancelling.
        let _ = job.events.send(MasterEvent::Cancel);
    }
    jobs.len()
}
