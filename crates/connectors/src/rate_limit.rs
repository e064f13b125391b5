//! Rate limiting for sources: at most a given number of rows per second, emitted in at least ten batches per
//! second.

use streamkeeper_dataflow::time::Timestamp;

/// Batches per second, if the rate allows that many rows.
const BATCHES_PER_SECOND: f64 = 20.0;
/// Maximum time that the limiter catches up on after the source was not polled.
const CATCH_UP_MS: f64 = 200.0;

/// Makes a source's clock monotonic, so that setting the system clock back does not prolong waits.
#[derive(Debug, Default)]
pub(crate) struct MonotonicTime {
    told_ms: Option<Timestamp>,
    /// By how much the clock was set back.
    behind_ms: i64,
}

impl MonotonicTime {
    /// Takes note of the clock, and returns the time that never goes back.
    pub(crate) fn at(&mut self, now_ms: Timestamp) -> Timestamp {
        // What has passed since it was last told cannot be known then, and is little.
        self.behind_ms += self.told_ms.map_or(0, |told| (told - now_ms).max(0));
        self.told_ms = Some(now_ms);
        now_ms + self.behind_ms
    }

    /// What the clock shows at such a time.
    pub(crate) fn shown(&self, onward_ms: Timestamp) -> Timestamp {
        onward_ms - self.behind_ms
    }
}

/// Computes how many rows may be emitted now. Pure: the caller passes in the time.
pub(crate) struct RateLimiter {
    rows_per_second: f64,
    /// When the next portion is due; `None` before the first.
    due_ms: Option<f64>,
}

impl RateLimiter {
    pub(crate) fn new(rows_per_second: f64) -> Self {
        Self { rows_per_second, due_ms: None }
    }

    /// The rows that may be emitted now, at least one, or when to ask again.
    pub(crate) fn rows(&mut self, now_ms: Timestamp) -> Result<usize, Timestamp> {
        let due = *self.due_ms.get_or_insert(now_ms as f64);
        if due > now_ms as f64 {
            return Err(due.ceil() as Timestamp);
        }
        Ok((self.rows_per_second / BATCHES_PER_SECOND).max(1.0) as usize)
    }

    /// So many rows were emitted.
    pub(crate) fn took(&mut self, rows: usize, now_ms: Timestamp) {
        let due = self.due_ms.unwrap_or(now_ms as f64).max(now_ms as f64 - CATCH_UP_MS);
        self.due_ms = Some(due + rows as f64 * 1000.0 / self.rows_per_second);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_that_is_set_back_holds_nothing_up() {
        let (mut onward, mut pace) = (MonotonicTime::default(), RateLimiter::new(100.0));
        let mut rows = 0;
        // Ten seconds pass, and after each of them the clock is set back by an hour.
        for second in 0..10 {
            let begin = 40_000_000 - second * 3_600_000;
            let mut now = begin;
            while now < begin + 1000 {
                let at = onward.at(now);
                match pace.rows(at) {
                    Ok(n) => {
                        pace.took(n, at);
                        rows += n;
                    }
                    Err(until) => now = onward.shown(until),
                }
            }
        }
        assert!((950..=1050).contains(&rows), "{rows}");
    }

    #[test]
    fn a_second_holds_the_rows_asked_for_in_many_portions() {
        for rate in [3.0, 100.0, 12_345.0, 1_000_000.0] {
            let mut pace = RateLimiter::new(rate);
            let (mut now, mut rows, mut portions) = (5_000, 0, 0);
            while now < 15_000 {
                match pace.rows(now) {
                    Ok(n) => {
                        let n = n.min(8192);
                        pace.took(n, now);
                        rows += n;
                        portions += 1;
                    }
                    Err(until) => {
                        assert!(until > now);
                        now = until;
                    }
                }
            }
            let expected = rate * 10.0;
            assert!((rows as f64 - expected).abs() <= expected * 0.02 + 1.0, "{rate}: {rows}");
            assert!(f64::from(portions) >= expected.min(100.0), "{rate}: {portions}");
        }
    }
}
