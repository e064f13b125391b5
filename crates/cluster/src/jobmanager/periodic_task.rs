//! Background tasks that run while this JobManager leads, each on its own thread.

use std::time::{Duration, Instant};

use streamkeeper_cluster_common::error::{Error, Result};
use streamkeeper_diagnostics::warn;

use super::activity::NextRun;
use super::handle::JobManagerHandle;
use super::leader::event::LeaderEpoch;

/// How long a task waits for a change. Retention periods end, and other JobManagers write intents, without one.
const MAX_IDLE_TIME: Duration = Duration::from_secs(15);

/// Starts the background tasks of a JobManager. They end when its [activity](super::activity) is stopped.
pub(super) struct PeriodicTasks {
    handle: JobManagerHandle,
    leader_epoch: LeaderEpoch,
}

impl PeriodicTasks {
    pub(super) fn new(handle: JobManagerHandle, leader_epoch: LeaderEpoch) -> Self {
        Self { handle, leader_epoch }
    }

    /// Runs `work` every `interval`.
    pub(super) fn repeat(
        &self,
        failure: &'static str,
        interval: Duration,
        mut work: impl FnMut(&JobManagerHandle) -> Result<()> + Send + 'static,
    ) -> Result<()> {
        self.start(failure, interval, move |handle| work(handle).map(|()| NextRun::AfterInterval))
    }

    /// Runs `work` when it asks for that, with at least `interval` between two runs. A failed run is repeated, and
    /// `failure` describes it in the log. Consecutive identical errors are logged once.
    ///
    /// # Errors
    /// If the thread cannot be spawned.
    pub(super) fn start(
        &self,
        failure: &'static str,
        interval: Duration,
        mut work: impl FnMut(&JobManagerHandle) -> Result<NextRun> + Send + 'static,
    ) -> Result<()> {
        let handle = self.handle.clone();
        let leader_epoch = self.leader_epoch.clone();
        let run = move || {
            let mut last_reason: Option<String> = None;
            handle.activity.sleep(interval);
            while let Some(seen) = handle.activity.changes() {
                if leader_epoch.lock().is_none() {
                    handle.activity.await_change(seen, MAX_IDLE_TIME);
                    handle.activity.sleep(interval);
                    continue;
                }

                let result = work(&handle);
                let ended_at = Instant::now();
                let reason = result.as_ref().err().map(ToString::to_string);
                if reason != last_reason
                    && let Some(reason) = &reason
                {
                    warn!(Retry, "{failure}: {reason}");
                }
                last_reason = reason;

                if matches!(result, Ok(NextRun::AfterChange)) {
                    handle.activity.await_change(seen, MAX_IDLE_TIME);
                }
                handle.activity.sleep(interval.saturating_sub(ended_at.elapsed()));
            }
        };
        std::thread::Builder::new().name("chore".into()).spawn(run).map(drop).map_err(Error::Thread)
    }
}
