//! The wall clock and the monotonic clock.

use std::sync::OnceLock;
use std::time::Instant;

use streamkeeper_dataflow::base::time::{Clock, SystemClock};

/// Returns the wall-clock time, in milliseconds since 1970.
pub fn now_ms() -> i64 {
    SystemClock.now_ms()
}

/// The monotonic clock, in milliseconds.
pub fn monotonic_ms() -> u64 {
    static START: OnceLock<Instant> = OnceLock::new();
    u64::try_from(START.get_or_init(Instant::now).elapsed().as_millis()).unwrap_or(u64::MAX)
}

/// A reading of both clocks, passed to logic that must not read them itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ClockReading {
    /// Milliseconds since 1970, for display.
    pub unix_ms: i64,
    /// Milliseconds of the monotonic clock, for measuring durations.
    pub ms: u64,
}

impl ClockReading {
    /// Reads both clocks.
    pub fn read() -> Self {
        Self { unix_ms: now_ms(), ms: monotonic_ms() }
    }
}
