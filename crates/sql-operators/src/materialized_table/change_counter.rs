//! A counter on which threads wait for changes.

use std::sync::{Condvar, Mutex, PoisonError};
use std::time::Duration;

/// A counter on which threads wait for changes. To avoid a lost wakeup, a thread reads the counter first,
/// then checks its condition, and then waits.
#[derive(Default)]
pub(super) struct ChangeCounter {
    count: Mutex<u64>,
    changed: Condvar,
}

impl ChangeCounter {
    pub(super) fn current(&self) -> u64 {
        *self.count.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn notify(&self) {
        *self.count.lock().unwrap_or_else(PoisonError::into_inner) += 1;
        self.changed.notify_all();
    }

    /// Waits until the counter differs from `seen`. Returns `false` on timeout, and always if `timeout` is
    /// zero.
    pub(super) fn wait_past(&self, seen: u64, timeout: Duration) -> bool {
        let count = self.count.lock().unwrap_or_else(PoisonError::into_inner);
        let waited = self.changed.wait_timeout_while(count, timeout, |count| *count == seen);
        !timeout.is_zero() && !waited.is_ok_and(|(_, wait)| wait.timed_out())
    }
}
