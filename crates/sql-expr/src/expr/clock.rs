//! The clock for CURRENT_TIMESTAMP and related functions. All of them return the same time within a row,
//! however long the row takes to evaluate.

use std::cell::Cell;

use super::ScalarExpr;

thread_local! {
    /// The frozen time, while this thread evaluates a batch.
    static FROZEN_MS: Cell<Option<i64>> = const { Cell::new(None) };
}

fn system_time_ms() -> i64 {
    chrono::Utc::now().timestamp_millis()
}

/// The frozen time, or else the system time, in milliseconds since the epoch.
pub(crate) fn now_ms() -> i64 {
    FROZEN_MS.get().unwrap_or_else(system_time_ms)
}

/// Whether an expression is a call that returns the current time or date.
pub fn is_current_time(expr: &ScalarExpr) -> bool {
    matches!(
        expr,
        ScalarExpr::Call {
            function: "NOW"
                | "CURRENT_TIMESTAMP"
                | "CURRENT_DATE"
                | "CURRENT_TIME"
                | "LOCALTIMESTAMP"
                | "LOCALTIME",
            ..
        }
    )
}

/// A guard that keeps this thread's clock frozen. Dropping it restores the clock's previous state.
#[must_use]
pub struct FrozenClock(Option<i64>);

/// Freezes this thread's clock at the current time, unless it is already frozen.
pub fn hold() -> FrozenClock {
    let previous = FROZEN_MS.get();
    FROZEN_MS.set(Some(previous.unwrap_or_else(system_time_ms)));
    FrozenClock(previous)
}

/// Sets this thread's clock to a given time until the guard is dropped.
pub fn freeze_at(now_ms: i64) -> FrozenClock {
    FrozenClock(FROZEN_MS.replace(Some(now_ms)))
}

impl Drop for FrozenClock {
    fn drop(&mut self) {
        FROZEN_MS.set(self.0);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn frozen_clock_does_not_advance_until_released() {
        let held = hold();
        let before = now_ms();
        std::thread::sleep(Duration::from_millis(5));
        drop(hold());
        assert_eq!(now_ms(), before);
        drop(held);
        assert!(now_ms() >= before + 5);
    }
}
