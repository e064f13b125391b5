//! A task's part in [stall detection](crate::monitoring::stall): it publishes what it waits for once it has stopped
//! making progress.
//!
//! Invariant: a wait is published only while the task sleeps in it, with the time since which it is
//! unchanged. For a task that makes progress, the only cost is a deadline on its waits.

use std::time::{Duration, Instant};

use super::control::TaskControl;
use crate::monitoring::stall::Wait;

/// How long a task must make no progress before it publishes its wait for stall detection.
const DESCRIBE_DELAY: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(crate) struct WaitTracker {
    /// When the task first waited after it last made progress.
    blocked_since: Option<Instant>,
    /// The latest published wait, and since when it is unchanged.
    described_wait: Option<(Wait, Instant)>,
}

impl WaitTracker {
    /// Records that the task has consumed input.
    pub(crate) fn on_progress(&mut self) {
        *self = Self::default();
    }

    /// Called when the task is about to sleep. Returns when the task must wake to describe its wait.
    pub(crate) fn on_sleep(
        &mut self,
        control: &TaskControl,
        now: Instant,
        describe: impl FnOnce() -> Wait,
    ) -> Option<Instant> {
        let describe_at = *self.blocked_since.get_or_insert(now) + DESCRIBE_DELAY;
        if now < describe_at {
            return Some(describe_at);
        }
        let wait = describe();
        let unchanged = self.described_wait.take().filter(|(earlier, _)| *earlier == wait);
        self.described_wait = Some(unchanged.unwrap_or((wait, now)));
        control.publish_wait(self.described_wait.clone());
        None
    }

    /// Called when the task wakes. It may then be busy for a long time, so its published wait is withdrawn.
    pub(crate) fn on_wake(&self, control: &TaskControl) {
        if self.described_wait.is_some() {
            control.publish_wait(None);
        }
    }
}
