//! Event time and the clocks.

use std::sync::LazyLock;
use std::sync::atomic::AtomicI64;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Instant;

/// Milliseconds since 1970-01-01T00:00:00Z: an event time, a watermark or a processing time.
pub type Timestamp = i64;

/// The watermark before any record was seen.
pub const MIN_WATERMARK: Timestamp = i64::MIN;

/// The watermark after the last record of a bounded input: every window may fire.
pub const MAX_WATERMARK: Timestamp = i64::MAX;

/// The runtime's source of time, which tests and simulations can replace.
///
/// Administrators and time servers can set the wall clock, even backwards. It is used for display and for
/// processing time. Waits, ages and timeouts use the monotonic (steady) clock.
pub trait Clock: Send + Sync {
    /// Processing time now: the wall clock.
    fn now_ms(&self) -> Timestamp;

    /// Monotonic time in milliseconds since an arbitrary origin. Defaults to the wall clock.
    fn steady_ms(&self) -> i64 {
        self.now_ms()
    }

    /// Converts monotonic time to wall-clock time, assuming that the wall clock is not adjusted.
    fn at_steady(&self, steady_ms: i64) -> Timestamp {
        self.now_ms().saturating_add(steady_ms.saturating_sub(self.steady_ms()))
    }
}

/// The clocks of the machine.
#[derive(Debug, Default, Clone, Copy)]
pub struct SystemClock;

impl Clock for SystemClock {
    fn now_ms(&self) -> Timestamp {
        let since_epoch = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
        since_epoch.map_or(0, |d| i64::try_from(d.as_millis()).unwrap_or(i64::MAX))
    }

    fn steady_ms(&self) -> i64 {
        static MONOTONIC_ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
        i64::try_from(MONOTONIC_ORIGIN.elapsed().as_millis()).unwrap_or(i64::MAX)
    }
}

/// A clock that advances only when it is set explicitly.
#[derive(Debug, Default)]
pub struct ManualClock {
    wall: AtomicI64,
    /// The total adjustment of the wall clock, in milliseconds.
    adjustment_ms: AtomicI64,
}

impl ManualClock {
    /// Creates a clock that is set to `now_ms`.
    pub fn new(now_ms: Timestamp) -> Self {
        Self { wall: AtomicI64::new(now_ms), adjustment_ms: AtomicI64::new(0) }
    }

    /// Advances the clock to `now_ms`.
    pub fn set(&self, now_ms: Timestamp) {
        self.wall.store(now_ms, SeqCst);
    }

    /// Adjusts the wall clock by `by_ms` without advancing the monotonic clock.
    pub fn step(&self, by_ms: i64) {
        self.adjustment_ms.fetch_add(by_ms, SeqCst);
        self.wall.fetch_add(by_ms, SeqCst);
    }
}

impl Clock for ManualClock {
    fn now_ms(&self) -> Timestamp {
        self.wall.load(SeqCst)
    }

    fn steady_ms(&self) -> i64 {
        self.wall.load(SeqCst) - self.adjustment_ms.load(SeqCst)
    }
}
