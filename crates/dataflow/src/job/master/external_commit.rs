//! Runs the master's calls to external systems: split discovery, and commits before tasks start and after
//! they exit. Such a call can hang on an unreachable broker, database or file system, so the master keeps
//! handling cancellation while it waits.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use super::Master;
use crate::api::source::{ReplayFn, SplitEnumerator};
use crate::base::error::{OperatorError, OperatorResult};
use crate::base::notice::Notices;
use crate::graph::EnumeratorFactory;

/// How often the master checks whether the job was cancelled.
const CANCEL_POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Master {
    /// Whether the job was cancelled or leadership was lost. The corresponding event may still be in the
    /// inbox.
    pub(super) fn is_stopping(&self) -> bool {
        self.observed.lock().is_stopping
    }

    /// Commits or aborts a sink's output. Fails if the job is cancelled first.
    pub(super) fn run_committer(
        &self,
        work: impl FnOnce() -> OperatorResult<()> + Send + 'static,
    ) -> OperatorResult<()> {
        self.run_cancellable("commit", "the sink's committer", work)
    }

    /// Creates a source's enumerator, which may list partitions or files. Fails if the job is cancelled
    /// first.
    pub(super) fn create_enumerator(
        &self,
        make: &EnumeratorFactory,
        parallelism: usize,
        restored: Option<Vec<u8>>,
    ) -> OperatorResult<Box<dyn SplitEnumerator>> {
        let make = make.clone();
        let create = move || make(parallelism, restored.as_deref());
        self.run_cancellable("enumerator", "the source's enumerator", create)
    }

    /// The first state of an enumerator that repeats the reads of the job's predecessor, if there is one. Fails if the
    /// job is cancelled first.
    pub(super) fn replay_state(&self, replay: &ReplayFn) -> OperatorResult<Option<Vec<u8>>> {
        let progress = self.workers.predecessor_progress()?;
        if progress.is_empty() {
            return Ok(None);
        }
        let replay = replay.clone();
        self.run_cancellable("enumerator", "the source's enumerator", move || replay(&progress))
    }

    /// Runs `work` on a new thread named `thread`, and fails if the job is cancelled first. The thread then
    /// continues until the call's own timeout. `callee` names the called component in errors.
    fn run_cancellable<T: Send + 'static>(
        &self,
        thread: &str,
        callee: &str,
        work: impl FnOnce() -> OperatorResult<T> + Send + 'static,
    ) -> OperatorResult<T> {
        if !self.has_threads {
            return work();
        }

        let (result_sender, result_receiver) = mpsc::channel();
        let notices = Notices::current();
        let span = tracing::Span::current();
        let run = move || {
            notices.enter();
            // The receiver is gone if the job was cancelled.
            let _ = result_sender.send(span.in_scope(work));
        };
        let thread = std::thread::Builder::new().name(thread.into()).spawn(run);
        thread.map_err(|error| OperatorError::recoverable(format!("cannot start a thread: {error}")))?;
        loop {
            match result_receiver.recv_timeout(CANCEL_POLL_INTERVAL) {
                Ok(result) => return result,
                Err(RecvTimeoutError::Timeout) if !self.is_stopping() => {}
                Err(RecvTimeoutError::Timeout) => {
                    let message = format!("the job was cancelled while it waited for {callee}");
                    return Err(OperatorError::recoverable(message));
                }
                Err(RecvTimeoutError::Disconnected) => {
                    return Err(OperatorError::fatal(format!("{callee} panicked")));
                }
            }
        }
    }
}
