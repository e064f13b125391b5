//! A counter on which threads wait for changes.

use std::time::Duration;

use parking_lot::{Condvar, Mutex};

/// A counter on which threads wait for changes. To avoid a lost wakeup, a thread reads the counter first,
/// then checks its condition, and then waits.
#[derive(Default)]
pub(super) struct ChangeCounter {
    count: Mutex<u64>,
    changed: Condvar,
}

impl ChangeCounter {
    pub(super) fn current(&self) -> u64 {
        *self.count.lock()
    }

    pub(super) fn notify(&self) {
        *self.count.lock() += 1;
        self.changed.notify_all();
    }

    /// Waits until the counter differs from `seen`. Returns `false` on timeout, and always if `timeout` is
    /// zero.
    pub(super) fn wait_past(&self, seen: u64, timeout: Duration) -> bool {
        let mut count = self.count.lock();
        self.changed.wait_while_for(&mut count, |count| *count == seen, timeout);
        !timeout.is_zero() && *count != seen
    }
}
