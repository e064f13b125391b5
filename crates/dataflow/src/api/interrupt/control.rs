//! The state through which other threads wake, cancel and observe a task, also in the middle of a step.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use parking_lot::Mutex;

use super::abort::AbortHooks;
use crate::monitoring::stall::Wait;
use crate::transport::channel::Signal;

/// A task's signal, cancellation flag and published wait.
#[derive(Debug, Default)]
pub(crate) struct TaskControl {
    cancelled: AtomicBool,
    pub(super) abort_hooks: AbortHooks,
    signal: Arc<Signal>,
    /// What the task waits for, and since when. The task publishes this when it stops making progress.
    wait: Mutex<Option<(Wait, Instant)>>,
}

impl TaskControl {
    pub(crate) fn signal(&self) -> &Arc<Signal> {
        &self.signal
    }

    /// Stops the task before its next step, whatever it waits for.
    pub(crate) fn cancel(&self) {
        self.cancelled.store(true, Ordering::Release);
        self.signal.notify();
        self.abort_hooks.schedule();
    }

    pub(crate) fn publish_wait(&self, wait: Option<(Wait, Instant)>) {
        *self.wait.lock() = wait;
    }

    pub(crate) fn published_wait(&self) -> Option<(Wait, Instant)> {
        self.wait.lock().clone()
    }

    pub(crate) fn is_cancelled(&self) -> bool {
        self.cancelled.load(Ordering::Acquire)
    }
}
