//! Tracks the deadline of an operator's next timer, tolerating wall-clock adjustments.
//!
//! Invariant: as in Flink, a timer fires at the latest after the time that remained when it became the
//! operator's next timer. Setting the clock back does not delay it further, and setting the clock forward
//! makes it due.

use crate::base::time::{Clock, Timestamp};

/// The deadline of an operator's next timer, on both the wall clock and the monotonic clock.
#[derive(Debug, Default)]
pub(crate) struct TimerAlarm(Option<TimerDeadline>);

#[derive(Debug, Clone, Copy)]
struct TimerDeadline {
    due: Timestamp,
    /// The deadline in monotonic time.
    steady_ms: i64,
}

impl TimerAlarm {
    /// The milliseconds until the timer at `due` fires. Zero or negative if it fires now.
    pub(crate) fn remaining_ms(&mut self, due: Option<Timestamp>, clock: &dyn Clock) -> Option<i64> {
        let Some(due) = due else {
            self.0 = None;
            return None;
        };
        let now_ms = clock.now_ms();
        let steady_ms = clock.steady_ms();
        let left_ms = due.saturating_sub(now_ms);
        let existing = self.0.filter(|deadline| deadline.due == due);
        let deadline = *self
            .0
            .insert(existing.unwrap_or(TimerDeadline { due, steady_ms: steady_ms.saturating_add(left_ms) }));
        Some(left_ms.min(deadline.steady_ms.saturating_sub(steady_ms)))
    }

    /// The processing time to pass to the operator, if the timer fires now.
    pub(crate) fn firing_time(&mut self, due: Option<Timestamp>, clock: &dyn Clock) -> Option<Timestamp> {
        let left_ms = self.remaining_ms(due, clock)?;
        // Return at least the timer's due time, in case the wall clock was set back.
        (left_ms <= 0).then(|| due.map_or(Timestamp::MIN, |due| due.max(clock.now_ms())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::time::ManualClock;

    const HOUR_MS: i64 = 3_600_000;

    #[test]
    fn timer_is_not_delayed_by_wall_clock_adjustments() {
        let clock = ManualClock::new(10 * HOUR_MS);
        let mut alarm = TimerAlarm::default();
        let due = Some(10 * HOUR_MS + 100);
        assert_eq!(alarm.remaining_ms(due, &clock), Some(100));
        clock.set(10 * HOUR_MS + 40);
        clock.step(-HOUR_MS);
        assert_eq!(alarm.remaining_ms(due, &clock), Some(60));
        assert_eq!(alarm.firing_time(due, &clock), None);
        clock.set(9 * HOUR_MS + 100);
        assert_eq!(alarm.firing_time(due, &clock), due);

        // A timer registered after the adjustment uses the adjusted clock.
        let due = Some(9 * HOUR_MS + 150);
        assert_eq!(alarm.remaining_ms(due, &clock), Some(50));
        clock.step(HOUR_MS);
        assert_eq!(alarm.firing_time(due, &clock), Some(10 * HOUR_MS + 100));
        assert_eq!((alarm.remaining_ms(None, &clock), alarm.firing_time(None, &clock)), (None, None));
    }

    #[test]
    fn extreme_timer_timestamps_do_not_overflow() {
        let clock = ManualClock::new(5);
        let mut alarm = TimerAlarm::default();
        assert_eq!(alarm.firing_time(Some(Timestamp::MIN), &clock), Some(5));
        clock.set(10);
        assert_eq!(alarm.firing_time(Some(Timestamp::MIN), &clock), Some(10));
        assert_eq!(alarm.firing_time(Some(Timestamp::MAX), &clock), None);
    }
}
