//! Why, and after what time, an upgrade or a stop falls back from its savepoint to the job's last checkpoint.
//!
//! A fallback is equivalent to a restart: the input after that checkpoint is read again.

use std::fmt;

use streamkeeper_cluster_common::time::ClockReading;
use streamkeeper_coordination::jobs::JobSpec;
use streamkeeper_dataflow::config::SAVEPOINT_FALLBACK_TIMEOUT;

use crate::spec_details::duration_setting;

/// How long a request waits for a job that is down. A single restart usually takes less.
pub(crate) const GRACE_PERIOD_MS: u64 = 3_000;

/// Why a job takes no savepoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Obstacle {
    /// Some tasks are not running, for this reason.
    Down(String),
    /// The attempt has failed with this error.
    Failed(String),
    /// The barrier waits behind queued rows. It may still get through.
    Backpressure,
    /// A source lets no barrier pass any more.
    Blocked,
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Down(reason) => write!(f, "the job is not running ({reason})"),
            Self::Failed(error) => write!(f, "the attempt failed ({error})"),
            Self::Blocked => write!(f, "a suspended table blocks the job's checkpoints"),
            Self::Backpressure => {
                write!(f, "the barrier waits for a slow task ({SAVEPOINT_FALLBACK_TIMEOUT})")
            }
        }
    }
}

/// The time for which a request has to wait for its savepoint.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FallbackTimer {
    pub(super) requested: ClockReading,
    /// 0 disables the fallback.
    pub(super) timeout_ms: u64,
    grace_period_ms: u64,
}

impl FallbackTimer {
    pub(crate) fn start(spec: &JobSpec, now: ClockReading) -> Self {
        let timeout = duration_setting(spec, SAVEPOINT_FALLBACK_TIMEOUT);
        let timeout_ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
        Self { requested: now, timeout_ms, grace_period_ms: GRACE_PERIOD_MS }
    }

    /// The timer of an upgrade to `spec`. A pipeline's job often restarts until its next version runs, so that
    /// version does not wait for it.
    pub(crate) fn start_upgrade(spec: &JobSpec, now: ClockReading) -> Self {
        let timer = Self::start(spec, now);
        if spec.role().is_pipeline() { Self { grace_period_ms: 0, ..timer } } else { timer }
    }

    pub(crate) fn is_past_grace_period(self, now: ClockReading) -> bool {
        now.ms.saturating_sub(self.requested.ms) >= self.grace_period_ms.min(self.timeout_ms)
    }
}
