//! Decides how long a TaskManager that shuts down waits for its jobs to move. Performs no I/O.
//!
//! Invariant: it waits only while the leader can move jobs, so stopping a whole cluster is not delayed by the
//! full `taskmanager.drain.timeout`.

use std::time::Duration;

/// A drain is abandoned once the leader or ZooKeeper has been unreachable for this long. This is long enough
/// for the failover after a leader exits.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(5);

/// The state of a drain, as the main thread sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DrainStatus {
    /// The leader has released the TaskManager, or there is neither a leader nor a job.
    Complete,
    InProgress,
    NoLeader,
}

/// The deadlines of a drain. Times count from its start.
pub(super) struct DrainTimer {
    timeout: Duration,
    reachable_at: Duration,
}

impl DrainTimer {
    pub(super) fn new(timeout: Duration) -> Self {
        Self { timeout, reachable_at: Duration::ZERO }
    }

    /// Returns whether the drain is complete, or why to stop waiting for it.
    pub(super) fn check(
        &mut self,
        status: DrainStatus,
        has_zookeeper: bool,
        elapsed: Duration,
    ) -> Result<bool, &'static str> {
        if status == DrainStatus::InProgress && has_zookeeper {
            self.reachable_at = elapsed;
        }
        let is_cut_off = elapsed.saturating_sub(self.reachable_at) >= OUTAGE_TIMEOUT;
        match status {
            DrainStatus::Complete => Ok(true),
            DrainStatus::NoLeader if is_cut_off => Err("no leader is reachable"),
            _ if is_cut_off => Err("ZooKeeper is unreachable"),
            _ if elapsed >= self.timeout => Err("taskmanager.drain.timeout has expired"),
            _ => Ok(false),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The second at which a drain of at most 60 s is given up, if the state is `status` from second 10 on.
    fn gives_up_at(status: DrainStatus, has_zookeeper: bool) -> Option<u64> {
        let mut timer = DrainTimer::new(Duration::from_secs(60));
        (0..100).find(|second| {
            let (status, has_zookeeper) =
                if *second < 10 { (DrainStatus::InProgress, true) } else { (status, has_zookeeper) };
            timer.check(status, has_zookeeper, Duration::from_secs(*second)).is_err()
        })
    }

    #[test]
    fn drain_is_abandoned_once_it_cannot_succeed() {
        assert_eq!(gives_up_at(DrainStatus::Complete, false), None);
        assert_eq!(gives_up_at(DrainStatus::InProgress, true), Some(60));
        assert_eq!(gives_up_at(DrainStatus::InProgress, false), Some(14));
        assert_eq!(gives_up_at(DrainStatus::NoLeader, true), Some(14));
    }
}
