//! Wakes the leader's background tasks when there may be work, so that an idle JobManager sleeps.

use std::time::Duration;

use parking_lot::{Condvar, Mutex};

/// Counts the changes of the leadership, the jobs, the catalog and the intents.
#[derive(Default)]
pub(crate) struct Activity {
    state: Mutex<State>,
    changed: Condvar,
    stopped: Condvar,
}

#[derive(Default)]
struct State {
    changes: u64,
    is_stopped: bool,
}

/// When a background task runs again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NextRun {
    /// It has unfinished work, or watches something that reports no change.
    AfterInterval,
    AfterChange,
}

impl NextRun {
    pub(crate) fn polling_if(has_work: bool) -> Self {
        if has_work { Self::AfterInterval } else { Self::AfterChange }
    }
}

impl Activity {
    /// Reports a change. It must already be visible to the tasks.
    pub(crate) fn notify(&self) {
        self.state.lock().changes += 1;
        self.changed.notify_all();
    }

    pub(super) fn stop(&self) {
        self.state.lock().is_stopped = true;
        self.changed.notify_all();
        self.stopped.notify_all();
    }

    /// The number of changes so far, or `None` once the JobManager has stopped.
    pub(super) fn changes(&self) -> Option<u64> {
        let state = self.state.lock();
        (!state.is_stopped).then_some(state.changes)
    }

    /// Waits until there are more than `seen` changes, the timeout passes, or the JobManager stops.
    pub(super) fn await_change(&self, seen: u64, timeout: Duration) {
        let is_unchanged = |state: &mut State| state.changes == seen && !state.is_stopped;
        self.changed.wait_while_for(&mut self.state.lock(), is_unchanged, timeout);
    }

    /// Sleeps, unless the JobManager stops.
    pub(super) fn sleep(&self, duration: Duration) {
        self.stopped.wait_while_for(&mut self.state.lock(), |state| !state.is_stopped, duration);
    }
}
