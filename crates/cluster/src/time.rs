//! The wall clock and the monotonic clock.

use std::sync::OnceLock;
use std::time::Instant;

use streamkeeper_dataflow::time::{Clock, SystemClock};

/// Milliseconds since 1970.
pub(crate) fn now_ms() -> i64 {
    #[cfg(test)]
    if let Some(now) = simulated::NOW.get() {
        return now;
    }
    SystemClock.now_ms()
}

/// Milliseconds of a clock that does not go back.
pub(crate) fn monotonic_ms() -> u64 {
    #[cfg(test)]
    if let Some(now) = simulated::NOW.get() {
        return now.unsigned_abs();
    }
    static START: OnceLock<Instant> = OnceLock::new();
    u64::try_from(START.get_or_init(Instant::now).elapsed().as_millis()).unwrap_or(u64::MAX)
}

/// A reading of both clocks, passed to logic that must not read them itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct ClockReading {
    /// Milliseconds since 1970, to be shown.
    pub(crate) unix_ms: i64,
    /// Milliseconds of the clock that does not go back, to measure by.
    pub(crate) ms: u64,
}

impl ClockReading {
    pub(crate) fn read() -> Self {
        Self { unix_ms: now_ms(), ms: monotonic_ms() }
    }
}

/// The time of a simulation, on the thread that it runs on.
#[cfg(test)]
pub(crate) mod simulated {
    use std::cell::Cell;

    thread_local! {
        pub(crate) static NOW: Cell<Option<i64>> = const { Cell::new(None) };
    }
}
