//! Runs a job's [cleanups](Cleanup) in the background, because a replaced task may still run on a lost TaskManager.
//!
//! A job's successive masters share the cleaner, and it outlives the last one. Its thread exists only while a cleanup
//! is scheduled. [`schedule`] decides when each one runs.

mod schedule;

use std::sync::Arc;
use std::time::Instant;

use parking_lot::{Condvar, Mutex, MutexGuard};
use streamkeeper_diagnostics::{WarningKind, warn};

pub(super) use self::schedule::Schedule;
use self::schedule::{Next, Outcome};
#[cfg(doc)]
use crate::api::cleanup::Cleanup;
use crate::base::error::OperatorError;
use crate::base::notice::Notices;

/// Repeats the cleanups of one job.
#[derive(Default)]
pub struct BackgroundCleaner {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    schedule: Schedule,
    has_thread: bool,
    /// The notices of the job's current master.
    notices: Option<Notices>,
}

impl std::fmt::Debug for BackgroundCleaner {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BackgroundCleaner").finish_non_exhaustive()
    }
}

impl BackgroundCleaner {
    /// Reports that a TaskManager has registered. It may be a lost one that has returned, under any id.
    pub fn on_worker_registered(self: &Arc<Self>) {
        self.update(Schedule::on_worker_registered);
    }

    /// Whether tasks of the job may still run on a lost TaskManager.
    pub(super) fn has_lost_tasks(&self) -> bool {
        self.state.lock().schedule.has_lost_tasks
    }

    pub(super) fn report_to(&self, notices: Option<Notices>) {
        self.state.lock().notices = notices;
    }

    /// Changes the schedule, and starts the thread if there is work.
    pub(super) fn update(self: &Arc<Self>, change: impl FnOnce(&mut Schedule, Instant)) {
        let mut state = self.state.lock();
        change(&mut state.schedule, Instant::now());
        self.changed.notify_one();
        if state.has_thread || !state.schedule.has_work() {
            return;
        }

        let cleaner = Arc::clone(self);
        match std::thread::Builder::new().name("cleanup".into()).spawn(move || cleaner.run()) {
            Ok(_) => state.has_thread = true,
            Err(error) => warn!(Growth, "cannot start a thread to clean up after replaced tasks: {error}"),
        }
    }

    fn run(&self) {
        let mut state = self.state.lock();
        loop {
            let (cleanup, token) = match state.schedule.take_next(Instant::now()) {
                Next::Run(cleanup, token) => (cleanup, token),
                Next::WaitUntil(due_at) => {
                    self.changed.wait_until(&mut state, due_at);
                    continue;
                }
                Next::Done => break,
            };

            let result = MutexGuard::unlocked(&mut state, || cleanup.run(&token));
            let outcome = match &result {
                Ok(()) => Outcome::Succeeded,
                Err(error) if error.is_recoverable() => Outcome::FailedTransiently,
                Err(_) => Outcome::FailedPermanently,
            };
            let was_failing = state.schedule.finish(cleanup.resource(), outcome, Instant::now());
            if let (Err(error), false) = (result, was_failing) {
                let notices = state.notices.clone();
                MutexGuard::unlocked(&mut state, || warn_of_failure(notices, cleanup.resource(), &error));
            }
        }
        state.has_thread = false;
    }
}

fn warn_of_failure(notices: Option<Notices>, resource: &str, error: &OperatorError) {
    let (kind, effect) = if error.is_recoverable() {
        (WarningKind::Retry, "retrying in the background")
    } else {
        (WarningKind::Growth, "their transactions and sessions stay open until they time out")
    };
    let message = format!("cannot clean up after earlier attempts in {resource}: {error}; {effect}");
    notices.unwrap_or_else(Notices::current).warn(kind, message);
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    use super::*;
    use crate::api::cleanup::Cleanup;
    use crate::base::fencing::FencingToken;

    #[test]
    fn cleanup_runs_again_when_a_lost_worker_returns_after_the_end_of_the_job() {
        let (sender, tokens) = mpsc::channel();
        let cleanup = Cleanup::new("topic".into(), move |token| {
            sender.send(token.number).map_err(OperatorError::fatal)
        });
        let token = FencingToken { number: 7, ..FencingToken::default() };
        let cleaner = Arc::new(BackgroundCleaner::default());

        cleaner.update(|schedule, _| schedule.on_tasks_replaced());
        cleaner.update(|schedule, now| schedule.add(cleanup, token, now));
        assert_eq!(tokens.recv_timeout(Duration::from_secs(60)), Ok(7));

        cleaner.update(Schedule::on_tasks_lost);
        cleaner.update(Schedule::on_master_end);
        cleaner.on_worker_registered();
        assert_eq!(tokens.recv_timeout(Duration::from_secs(60)), Ok(7));
    }
}
