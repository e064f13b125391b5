//! The leader's record of an execution: one attempt of a subtask. Performs no I/O.

use streamkeeper_dataflow::calls::LongRunningCall;
use streamkeeper_dataflow::executor::order::WorkerId;
use streamkeeper_dataflow::hot_key::HotKey;

/// Minimum window over which rates are computed.
const RATE_WINDOW_MS: u64 = 5_000;

/// A task that has reported nothing for this long is assumed not to have changed since.
const IDLE_TIMEOUT_MS: u64 = 2_000;

/// One attempt of a subtask.
#[derive(Debug, Clone)]
pub(crate) struct Execution {
    pub(crate) worker: WorkerId,
    pub(crate) attempt: u32,
    /// Its states, and since when each, in milliseconds since 1970; the last is the current one.
    pub(crate) since: Vec<(&'static str, i64)>,
    /// Its metrics.
    pub(crate) samples: MetricSamples,
    /// What it has been doing for a while, and when that was told, by the clock that does not go back.
    pub(crate) call: Option<(LongRunningCall, u64)>,
    /// The key that it gets most rows of.
    pub(crate) hot_key: Option<HotKey>,
    /// What its functions measure themselves.
    pub(crate) own: Vec<(String, f64)>,
}

impl Execution {
    pub(crate) fn new(worker: WorkerId, attempt: u32, created_ms: i64) -> Self {
        let since = vec![("CREATED", created_ms)];
        Self {
            worker,
            attempt,
            since,
            samples: MetricSamples::default(),
            call: None,
            hot_key: None,
            own: Vec::new(),
        }
    }

    pub(crate) fn state(&self) -> &'static str {
        self.since.last().map_or("CREATED", |(state, _)| *state)
    }

    pub(crate) fn is_over(&self) -> bool {
        matches!(self.state(), "FINISHED" | "CANCELED" | "FAILED")
    }

    /// It is in this state from now on, or still.
    pub(crate) fn enter(&mut self, state: &'static str, now: i64) {
        if self.state() != state {
            self.since.retain(|(earlier, _)| *earlier != state);
            self.since.push((state, now));
        }
    }

    /// It has not been cancelled, as it seemed, but has done all of its work.
    pub(crate) fn finished_instead(&mut self) {
        if let Some((_, at)) = self.since.pop() {
            self.enter("FINISHED", at);
        }
    }
}

type MetricSample = (u64, Vec<i64>);

/// The latest metric values, and earlier ones from which rates are computed.
#[derive(Debug, Clone, Default)]
pub(crate) struct MetricSamples {
    /// Rates are taken since then.
    base: Option<MetricSample>,
    /// The next base, once it is old enough: a report that comes late, just before the next one, must not leave a moment to divide by.
    next_base: Option<MetricSample>,
    latest: Option<MetricSample>,
}

impl MetricSamples {
    /// The latest values; empty before there are any.
    pub(crate) fn values(&self) -> &[i64] {
        self.latest.as_ref().map_or(&[], |(_, values)| values)
    }

    /// Takes new values. `now`, here and below, is of the clock that does not go back.
    pub(crate) fn add(&mut self, values: Vec<i64>, now: u64) {
        if self.next_base.as_ref().is_none_or(|(at, _)| now - at >= RATE_WINDOW_MS) {
            self.base = self.next_base.replace((now, values.clone()));
        }
        self.latest = Some((now, values));
    }

    /// How much each value grows in a second.
    pub(crate) fn rates(&self, now: u64) -> Vec<f64> {
        let Some((at, latest)) = &self.latest else { return Vec::new() };
        let Some((began, earlier)) = self.base.as_ref().or(self.next_base.as_ref()) else {
            return vec![0.0; latest.len()];
        };
        // What is not told has not changed.
        let end = if now.saturating_sub(*at) > IDLE_TIMEOUT_MS { now } else { *at };
        let seconds = (end - began).max(1) as f64 / 1000.0;
        latest.iter().zip(earlier).map(|(new, old)| new.wrapping_sub(*old).max(0) as f64 / seconds).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_are_of_the_last_seconds_and_fall_when_nothing_comes() {
        let mut samples = MetricSamples::default();
        assert!(samples.rates(0).is_empty());
        for second in 0..20i64 {
            samples.add(vec![second * 100, -second], second.unsigned_abs() * 1000);
        }
        assert_eq!(samples.rates(19_000), [100.0, 0.0], "what falls is no rate");
        samples.add(vec![19 * 100 + 1_000, 0], 20_000);
        assert!(samples.rates(20_000)[0] > 200.0);
        assert!(samples.rates(120_000)[0] < 20.0);
    }

    #[test]
    fn a_report_that_comes_late_makes_no_peak() {
        let mut samples = MetricSamples::default();
        for now in [0, 1_000, 2_000, 3_000, 4_000, 5_995, 6_000, 7_000] {
            samples.add(vec![now as i64 / 1_000 * 40], now);
            assert!(samples.rates(now)[0] <= 40.0, "at {now} ms: {:?}", samples.rates(now));
        }
    }

    #[test]
    fn a_state_is_entered_once() {
        let mut task = Execution::new("a".into(), 0, 5);
        task.enter("RUNNING", 7);
        task.enter("RUNNING", 9);
        assert_eq!(
            (task.since.as_slice(), task.is_over()),
            ([("CREATED", 5), ("RUNNING", 7)].as_slice(), false)
        );
        task.enter("CANCELED", 11);
        assert!(task.is_over());
        task.finished_instead();
        assert_eq!(task.since.last(), Some(&("FINISHED", 11)));
    }
}
