//! Counts the elementary steps of the operators, so that tests can detect superlinear cost without a clock.
//!
//! A step is one row or one entry that a shared primitive handles: a key that is looked up, a stored row that
//! is gathered or compared, a join partner that is visited. Only builds with debug assertions count.

use std::sync::atomic::{AtomicU64, Ordering};

static STEPS: AtomicU64 = AtomicU64::new(0);

/// Adds `steps` to the global step count. It compiles to nothing in a release build.
#[inline]
pub fn count(steps: usize) {
    if cfg!(debug_assertions) {
        STEPS.fetch_add(steps as u64, Ordering::Relaxed);
    }
}

/// The steps of all threads since the process started.
pub fn steps() -> u64 {
    STEPS.load(Ordering::Relaxed)
}

/// Logs the steps at the debug level, for tests that run the binary.
pub fn log() {
    if cfg!(debug_assertions) {
        tracing::debug!("the operators took {} steps", steps());
    }
}
