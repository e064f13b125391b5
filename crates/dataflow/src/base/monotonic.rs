//! The monotonic clock behind the data plane's decisions: buffer timeouts, debloating, idleness and stall
//! detection.
//!
//! A simulation replaces it on its own thread, so that a seed determines a run. Metrics read the real clock.

use std::cell::Cell;
use std::time::Instant;

thread_local! {
    static SIMULATED_NOW: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// The current time: [`Instant::now`], unless this thread runs a simulation.
pub fn now() -> Instant {
    SIMULATED_NOW.get().unwrap_or_else(Instant::now)
}

/// Makes [`now`] return `time` on this thread; `None` restores the real clock.
pub fn simulate(time: Option<Instant>) {
    SIMULATED_NOW.set(time);
}
