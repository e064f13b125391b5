//! Takes savepoints through a job's handle, for programs that run their jobs in-process.

use std::path::{Path, PathBuf};
use std::sync::mpsc;

use super::trigger::{Reply, Trigger};
use super::{JobHandle, random};
use crate::error::Error;

impl JobHandle {
    /// Takes a savepoint into a new directory below `directory`, and gives its path once it is complete. The job goes on.
    ///
    /// # Errors
    /// Why there is none; the job has ended, for instance.
    pub fn savepoint(&self, directory: impl AsRef<Path>) -> Result<PathBuf, Error> {
        self.trigger_and_wait(directory.as_ref(), Trigger::Savepoint)
    }

    /// Ends the job with a savepoint in a new directory below `directory`, and gives its path once all that was written is committed. Another job can go on from
    /// there without a row missing, or twice. Records that were sent to a channel source before the call are processed first.
    ///
    /// # Errors
    /// As [`JobHandle::savepoint`]; the job goes on then, unless it had ended.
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
        let (answer, answered) = mpsc::channel();
        let reply = Reply::new(move |outcome| {
            // Whoever has asked waits below.
            let _ = answer.send(outcome);
        });
        self.trigger(trigger(savepoint.clone()), reply);
        match answered.recv() {
            Ok(Ok(_)) => Ok(savepoint),
            Ok(Err(reason)) => Err(failed(reason)),
            Err(_) => Err(failed("the job has ended".into())),
        }
    }
}
