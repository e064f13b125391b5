//! The polling loop, for a thread that waits for something of which it is not notified.

use std::time::{Duration, Instant};

/// Calls `check` every `interval`, until it returns a value. Returns `None` if a call after `timeout` has none.
///
/// # Errors
/// The first error of `check`.
pub fn poll<T, E>(
    interval: Duration,
    timeout: Duration,
    mut check: impl FnMut() -> Result<Option<T>, E>,
) -> Result<Option<T>, E> {
    let started_at = Instant::now();
    loop {
        let is_last = started_at.elapsed() >= timeout;
        let value = check()?;
        if value.is_some() || is_last {
            return Ok(value);
        }
        std::thread::sleep(interval);
    }
}

/// Like [`poll`], for a condition. Returns whether it holds.
///
/// # Errors
/// The first error of `condition`.
pub fn poll_until<E>(
    interval: Duration,
    timeout: Duration,
    mut condition: impl FnMut() -> Result<bool, E>,
) -> Result<bool, E> {
    Ok(poll(interval, timeout, || Ok(condition()?.then_some(())))?.is_some())
}
