//! Runs the planner on dedicated threads, so that the process survives SQL that makes the planner panic or
//! hang.
//!
//! Invariant: the caller gets a result within a timeout, and the number of abandoned threads is bounded. A
//! panic becomes an error. The planner bounds its own stack and memory use, because only the planner knows
//! how far a statement expands.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::Duration;

use crate::planner::PlanError;

const STACK_BYTES: usize = 16 << 20;

/// Timeout for planning one job. Ordinary jobs take milliseconds.
const PLANNING_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum number of timed-out planning threads that still run. Threads cannot be killed.
const MAX_ABANDONED_THREADS: usize = 4;

/// Runs planning steps so that their panics and hangs do not affect the caller.
pub(crate) struct Isolation {
    timeout: Duration,
    abandoned_threads: Arc<AtomicUsize>,
}

impl Isolation {
    pub(crate) fn new() -> Self {
        Self { timeout: PLANNING_TIMEOUT, abandoned_threads: Arc::default() }
    }

    pub(crate) fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, PlanError> + Send + 'static,
    ) -> Result<T, PlanError> {
        let retryable = |reason: String| PlanError { reason: reason.into(), may_pass: true };
        if self.abandoned_threads.load(Ordering::Relaxed) >= MAX_ABANDONED_THREADS {
            let busy = format!(
                "{MAX_ABANDONED_THREADS} jobs that exceeded the planning timeout are still being planned; \
                 try again later"
            );
            return Err(retryable(busy));
        }

        let abandoned_threads = self.abandoned_threads.clone();
        // With a rendezvous channel, the thread knows whether the caller has received its result.
        let (result_sender, result_receiver) = sync_channel(0);
        let run = move || {
            let result = catch_unwind(AssertUnwindSafe(work));
            if result_sender.send(result).is_err() {
                abandoned_threads.fetch_sub(1, Ordering::Relaxed);
            }
        };
        let thread = std::thread::Builder::new().name("job-planner".into()).stack_size(STACK_BYTES);
        thread.spawn(run).map_err(|e| retryable(format!("cannot start a thread for planning: {e}")))?;
        match result_receiver.recv_timeout(self.timeout) {
            Ok(Ok(result)) => result,
            Ok(Err(panic)) => Err(format!("the planner panicked: {}", panic_message(&*panic)).into()),
            Err(RecvTimeoutError::Disconnected) => Err("the planner exited without a result".into()),
            Err(RecvTimeoutError::Timeout) => {
                // Increment before the receiver is dropped, because the planner thread then decrements the
                // count.
                self.abandoned_threads.fetch_add(1, Ordering::Relaxed);
                let seconds = self.timeout.as_secs();
                Err(retryable(format!("planning exceeded the limit of {seconds} seconds")))
            }
        }
    }
}

fn panic_message(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<&str>().copied();
    text.or_else(|| panic.downcast_ref::<String>().map(String::as_str)).unwrap_or("no message")
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;

    #[test]
    fn panics_and_hangs_become_errors() {
        let mut isolation = Isolation::new();
        let error = isolation.run::<()>(|| panic!("at the disco")).unwrap_err();
        assert_eq!(
            (error.to_string().as_str(), error.may_pass),
            ("the planner panicked: at the disco", false)
        );

        isolation.timeout = Duration::from_millis(10);
        let mut unblockers = Vec::new();
        for _ in 0..MAX_ABANDONED_THREADS {
            let (unblock, blocked) = channel::<()>();
            unblockers.push(unblock);
            let error = isolation.run(move || Ok(blocked.recv())).unwrap_err();
            assert!(error.may_pass && error.to_string().contains("exceeded the limit"), "{error}");
        }
        assert!(isolation.run(|| Ok(())).unwrap_err().to_string().contains("still being planned"));

        isolation.timeout = PLANNING_TIMEOUT;
        drop(unblockers);
        while isolation.abandoned_threads.load(Ordering::Relaxed) > 0 {
            std::thread::yield_now();
        }
        assert_eq!(isolation.run(|| Ok(1)), Ok(1));
    }
}
