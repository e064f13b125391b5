//! Runs the master's calls to external systems, before tasks start and after they exit. Such a call can hang
//! on an unresponsive database or file system, so the master keeps handling cancellation while it waits.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use super::Master;
use crate::channel::lock;
use crate::error::{OperatorError, OperatorResult};
use crate::notice::{Notices, committing};

/// How often the master checks whether the job was cancelled.
const CANCEL_POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Master {
    /// Whether the job was cancelled, or is another master's: the event that says so is on its way.
    pub(super) fn is_to_leave(&self) -> bool {
        lock(&self.observed).leaves
    }

    /// Commits something, or gives it up. An error when the job was cancelled before that was done: it goes on by itself then.
    pub(super) fn commit_outside(
        &self,
        work: impl FnOnce() -> OperatorResult<()> + Send + 'static,
    ) -> OperatorResult<()> {
        if !self.has_threads {
            return committing(work);
        }
        let ((done, ended), notices) = (mpsc::channel(), Notices::current());
        let run = move || {
            notices.enter();
            // Nobody listens any more when the job was cancelled.
            let _ = done.send(committing(work));
        };
        let thread = std::thread::Builder::new().name("commit".into()).spawn(run);
        thread.map_err(|error| OperatorError::recoverable(format!("cannot start a thread: {error}")))?;
        loop {
            match ended.recv_timeout(CANCEL_POLL_INTERVAL) {
                Ok(result) => return result,
                Err(RecvTimeoutError::Timeout) if !self.is_to_leave() => {}
                Err(RecvTimeoutError::Timeout) => {
                    return Err(OperatorError::recoverable(
                        "the job was cancelled before its output was committed",
                    ));
                }
                Err(RecvTimeoutError::Disconnected) => {
                    return Err(OperatorError::fatal("the sink's committer panicked"));
                }
            }
        }
    }
}
