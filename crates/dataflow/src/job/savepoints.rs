//! Takes savepoints through a job's handle, for programs that run their jobs in-process.

use std::path::{Path, PathBuf};
use std::sync::mpsc;

use super::JobHandle;
use super::trigger::{Reply, Trigger};
use crate::base::error::Error;
use crate::base::random::random;

impl JobHandle {
    /// Takes a savepoint in a new subdirectory of `directory`, and returns its path. The job keeps running.
    ///
    /// # Errors
    /// When the savepoint fails, for example because the job has ended.
    pub fn savepoint(&self, directory: impl AsRef<Path>) -> Result<PathBuf, Error> {
        self.trigger_and_wait(directory.as_ref(), Trigger::Savepoint)
    }

    /// Stops the job with a savepoint in a new subdirectory of `directory`, and returns its path once all
    /// output is committed. Another job can resume from it without lost or duplicate rows. Records that were
    /// sent to a channel source before the call are processed first.
    ///
    /// # Errors
    /// As for [`JobHandle::savepoint`]. A running job then keeps running.
    pub fn stop(&self, directory: impl AsRef<Path>) -> Result<PathBuf, Error> {
        let stop = |savepoint| Trigger::Stop { savepoint, drain: false };
        self.with_stop_hooks(|| self.trigger_and_wait(directory.as_ref(), stop))
    }

    fn trigger_and_wait(
        &self,
        directory: &Path,
        trigger: impl FnOnce(PathBuf) -> Trigger,
    ) -> Result<PathBuf, Error> {
        let failed = |reason: String| {
            Error::InvalidJob(format!("cannot take a savepoint in {}: {reason}", directory.display()))
        };
        let directory = streamkeeper_files::path::absolute(directory).map_err(|e| failed(e.to_string()))?;
        let savepoint = directory.join(format!("savepoint-{:016x}", random()));

        let (sender, receiver) = mpsc::channel();
        let reply = Reply::new(move |outcome| {
            // The receiver waits below, so the send cannot fail.
            let _ = sender.send(outcome);
        });
        self.trigger(trigger(savepoint.clone()), reply);

        match receiver.recv() {
            Ok(Ok(_)) => Ok(savepoint),
            Ok(Err(reason)) => Err(failed(reason.into())),
            Err(_) => Err(failed("the job has ended".into())),
        }
    }
}
