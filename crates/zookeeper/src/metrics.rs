//! Metrics of a ZooKeeper handle.
//!
//! As in Flink's histograms, latencies cover only the latest [`MAX_LATENCY_SAMPLES`] requests, so old
//! outliers age out.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;

use crate::error::Error;

/// Number of most recent requests whose latencies are retained.
const MAX_LATENCY_SAMPLES: usize = 1_024;

/// A ZooKeeper handle's request and watch metrics, since it was created.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Metrics {
    /// Completed requests, including failed ones. A request for many znodes counts once.
    pub requests: u64,
    /// Requests that failed for lack of a connection. Their outcome may be unknown.
    pub connection_losses: u64,
    /// Requests that the server rejected, for example because of a version mismatch.
    pub refused: u64,
    /// Requests that are in flight or waiting for a connection.
    pub outstanding: u64,
    /// The number of active watches.
    pub watches: u64,
    /// The number of znode changes that watches have delivered.
    pub watch_events: u64,
    /// The minimum, median, p95, p99 and maximum of recent latencies in ms. `None` before the first request.
    pub latency_ms: Option<[f64; 5]>,
}

#[derive(Debug, Default)]
pub(crate) struct Counters {
    requests: AtomicU64,
    connection_losses: AtomicU64,
    refused: AtomicU64,
    outstanding: AtomicU64,
    watches: AtomicU64,
    watch_events: AtomicU64,
    latencies: Mutex<VecDeque<Duration>>,
}

impl Counters {
    pub(crate) fn record_request_start(&self) {
        self.outstanding.fetch_add(1, Relaxed);
    }

    pub(crate) fn record_request_end<T>(&self, latency: Duration, outcome: &Result<T, Error>) {
        self.outstanding.fetch_sub(1, Relaxed);
        self.requests.fetch_add(1, Relaxed);
        match outcome {
            Ok(_) => {}
            Err(Error::Unavailable { .. } | Error::Multi { .. }) => drop(self.refused.fetch_add(1, Relaxed)),
            Err(error) if error.is_transient() => drop(self.connection_losses.fetch_add(1, Relaxed)),
            Err(_) => drop(self.refused.fetch_add(1, Relaxed)),
        }
        let mut latencies = self.latencies.lock();
        latencies.push_back(latency);
        if latencies.len() > MAX_LATENCY_SAMPLES {
            latencies.pop_front();
        }
    }

    pub(crate) fn record_watch_start(&self) {
        self.watches.fetch_add(1, Relaxed);
    }

    pub(crate) fn record_watch_end(&self) {
        self.watches.fetch_sub(1, Relaxed);
    }

    pub(crate) fn record_watch_event(&self) {
        self.watch_events.fetch_add(1, Relaxed);
    }

    pub(crate) fn snapshot(&self) -> Metrics {
        let mut sorted: Vec<Duration> = self.latencies.lock().iter().copied().collect();
        sorted.sort_unstable();
        Metrics {
            requests: self.requests.load(Relaxed),
            connection_losses: self.connection_losses.load(Relaxed),
            refused: self.refused.load(Relaxed),
            outstanding: self.outstanding.load(Relaxed),
            watches: self.watches.load(Relaxed),
            watch_events: self.watch_events.load(Relaxed),
            latency_ms: (!sorted.is_empty()).then(|| {
                [0.0, 0.5, 0.95, 0.99, 1.0].map(|fraction| quantile(&sorted, fraction).as_secs_f64() * 1000.0)
            }),
        }
    }
}

/// The given quantile of sorted values.
fn quantile(sorted: &[Duration], fraction: f64) -> Duration {
    let index = (fraction * (sorted.len() - 1) as f64).round() as usize;
    sorted[index.min(sorted.len() - 1)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_counted_by_outcome_and_old_latencies_age_out() {
        let counters = Counters::default();
        assert_eq!(counters.snapshot(), Metrics::default());

        let lost = || Error::ConnectionLost { operation: "get".into(), reason: "closed".into() };
        let slow_latency = Duration::from_secs(9);
        for outcome in [Ok(()), Err(lost()), Err(Error::NoNode { path: "/a".into() })] {
            counters.record_request_start();
            counters.record_request_end(slow_latency, &outcome);
        }
        counters.record_request_start();
        let metrics = counters.snapshot();
        assert_eq!(
            (metrics.requests, metrics.connection_losses, metrics.refused, metrics.outstanding),
            (3, 1, 1, 1)
        );

        for ms in 1..=MAX_LATENCY_SAMPLES as u64 {
            counters.record_request_start();
            counters.record_request_end(Duration::from_millis(ms), &Ok(()));
        }
        let latencies = counters.snapshot().latency_ms.expect("latencies were recorded");
        assert_eq!((latencies[0], latencies[1], latencies[4]), (1.0, 513.0, 1024.0));
    }
}
