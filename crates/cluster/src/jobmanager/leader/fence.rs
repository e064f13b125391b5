//! Fencing: prevents a replaced job master from taking any further action.
//!
//! Invariant: once [`Fence::close`] has returned, the job master sends no more commands. It does not treat a
//! checkpoint with an unknown outcome as failed, because it learns of its own termination first.

use parking_lot::{Condvar, Mutex};

/// The fence of one job master.
#[derive(Debug, Default)]
pub(crate) struct Fence {
    closed: Mutex<bool>,
    closed_signal: Condvar,
}

impl Fence {
    /// Runs `send`, unless the master was replaced.
    pub(crate) fn run_if_open(&self, send: impl FnOnce()) {
        let closed = self.closed.lock();
        if !*closed {
            send();
        }
    }

    /// Whether the master was replaced.
    pub(crate) fn is_closed(&self) -> bool {
        *self.closed.lock()
    }

    /// Closes the fence. Call this only after notifying the master that it is replaced.
    pub(crate) fn close(&self) {
        *self.closed.lock() = true;
        self.closed_signal.notify_all();
    }

    /// Blocks until the fence is closed.
    pub(crate) fn wait(&self) {
        let mut closed = self.closed.lock();
        while !*closed {
            self.closed_signal.wait(&mut closed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn closed_fence_drops_commands_and_wakes_waiters() {
        let fence = Fence::default();
        let mut passed = 0;
        fence.run_if_open(|| passed += 1);
        std::thread::scope(|scope| {
            let waiting = scope.spawn(|| fence.wait());
            assert!(!fence.is_closed());
            fence.close();
            waiting.join().unwrap();
        });
        fence.run_if_open(|| passed += 1);
        assert_eq!((passed, fence.is_closed()), (1, true));
    }
}
