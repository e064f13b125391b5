//! Rate limiting for sources: at most a given number of rows per second, emitted in at least ten batches per
//! second.

use streamkeeper_dataflow::base::time::Timestamp;

/// Batches per second, if the rate allows that many rows.
const BATCHES_PER_SECOND: f64 = 20.0;
/// Maximum backlog, in milliseconds, that the limiter makes up for after the source was not polled.
const MAX_CATCH_UP_MS: f64 = 200.0;

/// Makes a source's clock monotonic, so that setting the system clock back does not prolong waits.
#[derive(Debug, Default)]
pub(crate) struct MonotonicTime {
    last_clock_ms: Option<Timestamp>,
    /// The total amount by which the clock was set back.
    setback_ms: i64,
}

impl MonotonicTime {
    /// Records a clock reading, and returns the corresponding monotonic time.
    pub(crate) fn observe(&mut self, now_ms: Timestamp) -> Timestamp {
        // If the clock went back, the time since the last reading is unknown but short, so count it as zero.
        self.setback_ms += self.last_clock_ms.map_or(0, |last| (last - now_ms).max(0));
        self.last_clock_ms = Some(now_ms);
        now_ms + self.setback_ms
    }

    /// Converts a monotonic time to the corresponding clock time.
    pub(crate) fn to_clock_time(&self, monotonic_ms: Timestamp) -> Timestamp {
        monotonic_ms - self.setback_ms
    }
}

/// Computes how many rows may be emitted now. Pure: the caller passes in the time.
pub(crate) struct RateLimiter {
    rows_per_second: f64,
    /// When the next batch is due. `None` before the first batch.
    due_ms: Option<f64>,
}

impl RateLimiter {
    pub(crate) fn new(rows_per_second: f64) -> Self {
        Self { rows_per_second, due_ms: None }
    }

    /// Returns the number of rows that may be emitted now, at least one, or `Err` with the time of the next
    /// batch.
    pub(crate) fn allowed_rows(&mut self, now_ms: Timestamp) -> Result<usize, Timestamp> {
        let due = *self.due_ms.get_or_insert(now_ms as f64);
        if due > now_ms as f64 {
            return Err(due.ceil() as Timestamp);
        }
        Ok((self.rows_per_second / BATCHES_PER_SECOND).max(1.0) as usize)
    }

    /// Records that `rows` rows were emitted.
    pub(crate) fn record_emitted(&mut self, rows: usize, now_ms: Timestamp) {
        let due = self.due_ms.unwrap_or(now_ms as f64).max(now_ms as f64 - MAX_CATCH_UP_MS);
        self.due_ms = Some(due + rows as f64 * 1000.0 / self.rows_per_second);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn setting_the_clock_back_does_not_stall_the_limiter() {
        let mut monotonic = MonotonicTime::default();
        let mut limiter = RateLimiter::new(100.0);
        let mut rows = 0;
        // Ten seconds pass, and after each of them the clock is set back by an hour.
        for second in 0..10 {
            let begin = 40_000_000 - second * 3_600_000;
            let mut now = begin;
            while now < begin + 1000 {
                let at = monotonic.observe(now);
                match limiter.allowed_rows(at) {
                    Ok(n) => {
                        limiter.record_emitted(n, at);
                        rows += n;
                    }
                    Err(until) => now = monotonic.to_clock_time(until),
                }
            }
        }
        assert!((950..=1050).contains(&rows), "{rows}");
    }

    #[test]
    fn configured_rate_is_met_with_many_batches_per_second() {
        for rate in [3.0, 100.0, 12_345.0, 1_000_000.0] {
            let mut limiter = RateLimiter::new(rate);
            let mut now = 5_000;
            let mut rows = 0;
            let mut batches = 0;
            while now < 15_000 {
                match limiter.allowed_rows(now) {
                    Ok(n) => {
                        let n = n.min(8192);
                        limiter.record_emitted(n, now);
                        rows += n;
                        batches += 1;
                    }
                    Err(until) => {
                        assert!(until > now);
                        now = until;
                    }
                }
            }
            let expected = rate * 10.0;
            assert!((rows as f64 - expected).abs() <= expected * 0.02 + 1.0, "{rate}: {rows}");
            assert!(f64::from(batches) >= expected.min(100.0), "{rate}: {batches}");
        }
    }
}
