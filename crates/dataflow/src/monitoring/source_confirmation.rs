//! Whether a task's source has confirmed that it is current. A table is fresh only while its sources have.
//!
//! A reader says when it begins to wait for its server, and when the server responds: with rows, a heartbeat or an
//! empty fetch. The wait is judged when the status is read, so a reader that hangs needs to report nothing, whatever
//! the cause. A reader under backpressure does not wait for its server.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::metrics::TaskMetrics;

/// A source that has waited this long is not current. A quiet source must get a response more often.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(4);

/// Returns for how long a client library has been waiting for its server.
type WaitProbe = Box<dyn Fn() -> Duration + Send + Sync>;

/// A source's wait for its server, with a description of what is missing.
#[derive(Default)]
pub(super) struct SourceConfirmation {
    /// Whether `wait` is set. It spares a reader the lock for each message.
    is_waiting: AtomicBool,
    wait: Mutex<Option<(Instant, &'static str)>>,
    probe: Mutex<Option<(WaitProbe, &'static str)>>,
}

impl fmt::Debug for SourceConfirmation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SourceConfirmation").field("wait", &self.wait).finish_non_exhaustive()
    }
}

impl SourceConfirmation {
    /// Describes the wait that has lasted too long at `now`, if there is one.
    pub(super) fn overdue(&self, now: Instant) -> Option<&'static str> {
        let reported = self.wait.lock().map(|(since, what)| (now.saturating_duration_since(since), what));
        let probed = self.probe.lock().as_ref().map(|(probe, what)| (probe(), *what));
        let mut waits = reported.into_iter().chain(probed);
        waits.find(|(waited, _)| *waited >= CONFIRMATION_TIMEOUT).map(|(_, what)| what)
    }
}

impl TaskMetrics {
    /// Records that the source waits for its server. An earlier wait continues, also one of an earlier attempt.
    pub fn await_source_confirmation(&self, what_is_missing: &'static str) {
        let mut wait = self.source_confirmation.wait.lock();
        let since = wait.map_or_else(Instant::now, |(since, _)| since);
        *wait = Some((since, what_is_missing));
        self.source_confirmation.is_waiting.store(true, Ordering::Relaxed);
    }

    /// Records that the server has responded.
    #[inline]
    pub fn confirm_source(&self) {
        if self.source_confirmation.is_waiting.load(Ordering::Relaxed) {
            let mut wait = self.source_confirmation.wait.lock();
            *wait = None;
            self.source_confirmation.is_waiting.store(false, Ordering::Relaxed);
        }
    }

    /// Lets a source whose client library tracks its own requests report the longest wait. `probe` must not block,
    /// and must return zero once the reader is closed.
    pub fn probe_source_with(
        &self,
        what_is_missing: &'static str,
        probe: impl Fn() -> Duration + Send + Sync + 'static,
    ) {
        *self.source_confirmation.probe.lock() = Some((Box::new(probe), what_is_missing));
    }

    /// Whether the source has an outage, or has waited too long for its server.
    pub fn is_source_unconfirmed(&self) -> bool {
        self.has_source_outage() || self.source_confirmation.overdue(Instant::now()).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_lasts_across_reconnects_until_the_server_responds() {
        let task = TaskMetrics::default();
        task.await_source_confirmation("no connection");
        let deadline = Instant::now() + CONFIRMATION_TIMEOUT;
        assert_eq!(task.source_status().unconfirmed, None);

        task.await_source_confirmation("no slot");
        assert_eq!(task.source_confirmation.overdue(deadline), Some("no slot"));

        task.confirm_source();
        assert_eq!(task.source_confirmation.overdue(deadline), None);
    }

    #[test]
    fn probed_wait_is_reported_without_the_reader() {
        let task = TaskMetrics::default();
        task.probe_source_with("no fetch", || CONFIRMATION_TIMEOUT);
        assert_eq!(task.source_status().unconfirmed.as_deref(), Some("no fetch"));
        assert!(task.is_source_unconfirmed());
    }
}
