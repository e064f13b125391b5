//! Metrics of a ZooKeeper handle.
//!
//! As in Flink's histograms, latencies cover only the latest [`SAMPLES`] requests, so old outliers age out.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use crate::error::Error;

/// Number of most recent requests whose latencies are retained.
const SAMPLES: usize = 1_024;

/// The metrics since the handle was created.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Metrics {
    /// Requests that have ended, well or not. Those that ask for many znodes count once.
    pub requests: u64,
    /// Of these, those that failed for want of a connection: their outcome may be unknown.
    pub connection_losses: u64,
    /// Of these, those that the server refused, such as a version that has passed.
    pub refused: u64,
    /// Requests on their way, and those that wait for a connection.
    pub outstanding: u64,
    /// The watches that are followed.
    pub watches: u64,
    /// The changes of znodes that watches have told.
    pub watch_events: u64,
    /// The shortest, the middle, 95 and 99 of 100, and the longest of the latest latencies, in milliseconds; `None` before the first.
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
    pub(crate) fn request_begins(&self) {
        self.outstanding.fetch_add(1, Relaxed);
    }

    pub(crate) fn request_ends<T>(&self, took: Duration, outcome: &Result<T, Error>) {
        self.outstanding.fetch_sub(1, Relaxed);
        self.requests.fetch_add(1, Relaxed);
        match outcome {
            Ok(_) => {}
            Err(Error::Unavailable { .. } | Error::Multi { .. }) => drop(self.refused.fetch_add(1, Relaxed)),
            Err(error) if error.is_transient() => drop(self.connection_losses.fetch_add(1, Relaxed)),
            Err(_) => drop(self.refused.fetch_add(1, Relaxed)),
        }
        let mut latencies = self.latencies.lock().unwrap_or_else(PoisonError::into_inner);
        latencies.push_back(took);
        if latencies.len() > SAMPLES {
            latencies.pop_front();
        }
    }

    pub(crate) fn watch_begins(&self) {
        self.watches.fetch_add(1, Relaxed);
    }

    pub(crate) fn watch_ends(&self) {
        self.watches.fetch_sub(1, Relaxed);
    }

    pub(crate) fn watch_tells(&self) {
        self.watch_events.fetch_add(1, Relaxed);
    }

    pub(crate) fn now(&self) -> Metrics {
        let mut sorted: Vec<Duration> =
            self.latencies.lock().unwrap_or_else(PoisonError::into_inner).iter().copied().collect();
        sorted.sort_unstable();
        Metrics {
            requests: self.requests.load(Relaxed),
            connection_losses: self.connection_losses.load(Relaxed),
            refused: self.refused.load(Relaxed),
            outstanding: self.outstanding.load(Relaxed),
            watches: self.watches.load(Relaxed),
            watch_events: self.watch_events.load(Relaxed),
            latency_ms: (!sorted.is_empty())
                .then(|| [0.0, 0.5, 0.95, 0.99, 1.0].map(|part| at(&sorted, part).as_secs_f64() * 1000.0)),
        }
    }
}

/// The value below which this part of the sorted ones is.
fn at(sorted: &[Duration], part: f64) -> Duration {
    let index = (part * (sorted.len() - 1) as f64).round() as usize;
    sorted[index.min(sorted.len() - 1)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_counted_by_how_they_end_and_latencies_are_the_latest() {
        let counters = Counters::default();
        assert_eq!(counters.now(), Metrics::default());
        let lost = || Error::ConnectionLost { operation: "get".into(), reason: "closed".into() };
        let long_ago = Duration::from_secs(9);
        for outcome in [Ok(()), Err(lost()), Err(Error::NoNode { path: "/a".into() })] {
            counters.request_begins();
            counters.request_ends(long_ago, &outcome);
        }
        counters.request_begins();
        let told = counters.now();
        assert_eq!((told.requests, told.connection_losses, told.refused, told.outstanding), (3, 1, 1, 1));
        for ms in 1..=SAMPLES as u64 {
            counters.request_begins();
            counters.request_ends(Duration::from_millis(ms), &Ok(()));
        }
        let latencies = counters.now().latency_ms.expect("there are some");
        assert_eq!((latencies[0], latencies[1], latencies[4]), (1.0, 513.0, 1024.0));
    }
}
