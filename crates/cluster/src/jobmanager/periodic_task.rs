//! Background tasks that run periodically, each on its own thread, while this JobManager leads.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use streamkeeper_cluster_common::error::{Error, Result};
use streamkeeper_diagnostics::warn;

use super::handle::JobManagerHandle;
use super::leader::event::LeaderEpoch;

/// The periodic tasks of a JobManager. Dropping it stops them.
pub(super) struct PeriodicTasks {
    handle: JobManagerHandle,
    leader_epoch: LeaderEpoch,
    /// A task ends when its sender is dropped.
    stops: Vec<mpsc::Sender<()>>,
}

impl PeriodicTasks {
    pub(super) fn new(handle: JobManagerHandle, leader_epoch: LeaderEpoch) -> Self {
        Self { handle, leader_epoch, stops: Vec::new() }
    }

    pub(super) fn stop(&mut self) {
        self.stops.clear();
    }

    /// Runs `work` every `interval` while this JobManager is the leader. `failure` describes a failed run in
    /// the log. Consecutive identical errors are logged once.
    ///
    /// # Errors
    /// If the thread cannot be spawned.
    pub(super) fn start(
        &mut self,
        failure: &'static str,
        interval: Duration,
        mut work: impl FnMut(&JobManagerHandle) -> Result<()> + Send + 'static,
    ) -> Result<()> {
        let handle = self.handle.clone();
        let leader_epoch = self.leader_epoch.clone();
        let (stop, stopped) = mpsc::channel();
        let run = move || {
            let mut last_reason: Option<String> = None;
            while stopped.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
                if leader_epoch.lock().is_none() {
                    continue;
                }
                let reason = work(&handle).err().map(|error| error.to_string());
                if reason != last_reason
                    && let Some(reason) = &reason
                {
                    warn!(Retry, "{failure}: {reason}");
                }
                last_reason = reason;
            }
        };
        std::thread::Builder::new().name("chore".into()).spawn(run).map_err(Error::Thread)?;
        self.stops.push(stop);
        Ok(())
    }
}
