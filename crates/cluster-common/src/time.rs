//! The wall clock and the monotonic clock.

use std::cell::Cell;
use std::sync::OnceLock;
use std::time::Instant;

use streamkeeper_dataflow::base::time::{Clock, SystemClock};

thread_local! {
    static SIMULATED_NOW_MS: Cell<Option<i64>> = const { Cell::new(None) };
}

/// Returns the wall-clock time, in milliseconds since 1970.
pub fn now_ms() -> i64 {
    if let Some(now) = SIMULATED_NOW_MS.get() {
        return now;
    }
    SystemClock.now_ms()
}

/// The monotonic clock, in milliseconds.
pub fn monotonic_ms() -> u64 {
    if let Some(now) = SIMULATED_NOW_MS.get() {
        return now.unsigned_abs();
    }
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

/// Makes both clocks return `now_ms` on this thread; `None` restores the real clocks.
pub fn simulate(now_ms: Option<i64>) {
    SIMULATED_NOW_MS.set(now_ms);
}
