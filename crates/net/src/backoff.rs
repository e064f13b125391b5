//! Exponential backoff: the delays between retries or polls. Reads no clock, so state machines can use it.

use std::time::Duration;

/// Delays that double from an initial delay up to a maximum.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Backoff {
    initial: Duration,
    max: Duration,
    retries: u32,
}

impl Backoff {
    /// Creates a backoff whose next delay is `initial`, or `max` if that is shorter.
    pub const fn new(initial: Duration, max: Duration) -> Self {
        Self { initial, max, retries: 0 }
    }

    /// Like [`new`](Self::new), with delays in milliseconds.
    pub const fn from_millis(initial: u64, max: u64) -> Self {
        Self::new(Duration::from_millis(initial), Duration::from_millis(max))
    }

    /// The delay after this many earlier retries, for callers that count the retries themselves.
    pub fn delay(&self, retries: u32) -> Duration {
        self.initial.saturating_mul(2u32.saturating_pow(retries)).min(self.max)
    }

    /// Like [`delay`](Self::delay), in milliseconds.
    pub fn delay_ms(&self, retries: u32) -> u64 {
        self.delay(retries).as_millis().try_into().unwrap_or(u64::MAX)
    }

    /// Like [`delay`](Self::delay), but honors a server's `Retry-After` up to the maximum.
    pub fn delay_at_least(&self, retries: u32, requested: Duration) -> Duration {
        self.delay(retries).max(requested).min(self.max)
    }

    /// Counts a retry, and returns the delay before it.
    pub fn next_delay(&mut self) -> Duration {
        let delay = self.delay(self.retries);
        self.retries = self.retries.saturating_add(1);
        delay
    }

    /// Restarts from the initial delay.
    pub fn reset(&mut self) {
        self.retries = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_double_up_to_the_maximum_and_never_overflow() {
        let mut backoff = Backoff::from_millis(10, 50);
        assert_eq!([(); 5].map(|()| backoff.next_delay().as_millis()), [10, 20, 40, 50, 50]);
        backoff.reset();
        assert_eq!(backoff.next_delay().as_millis(), 10);
        assert_eq!([0, 32, u32::MAX].map(|retries| backoff.delay_ms(retries)), [10, 50, 50]);
        let requested = |ms| backoff.delay_at_least(1, Duration::from_millis(ms)).as_millis();
        assert_eq!([0, 30, 999].map(requested), [20, 30, 50]);
        assert_eq!(Backoff::new(Duration::MAX, Duration::MAX).delay_ms(9), u64::MAX);
    }
}
