//! A background task that runs periodically, on its own thread, while this JobManager leads.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use streamkeeper_cluster_common::error::{Error, Result};
use streamkeeper_diagnostics::warn;

use super::handle::JobManagerHandle;

/// A handle to a periodic task. Dropping it stops the task.
pub(super) struct PeriodicTask(#[expect(dead_code, reason = "ends with this")] mpsc::Sender<()>);

impl PeriodicTask {
    /// Runs `work` every `interval` while this JobManager is the leader. `failure` describes a failed run in
    /// the log. Consecutive identical errors are logged once.
    ///
    /// # Errors
    /// If the thread cannot be spawned.
    pub(super) fn start(
        handle: &JobManagerHandle,
        failure: &'static str,
        interval: Duration,
        work: impl Fn(&JobManagerHandle) -> Result<()> + Send + 'static,
    ) -> Result<Self> {
        let handle = handle.clone();
        let (stop, stopped) = mpsc::channel();
        let run = move || {
            let mut last_reason: Option<String> = None;
            while stopped.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
                if !matches!(handle.leadership(), Ok((true, _))) {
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
        Ok(Self(stop))
    }
}
