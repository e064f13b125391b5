//! User-defined metrics, which a job's functions register.
//!
//! Invariant: an update touches only the metric's own atomics. Names are looked up only when a metric is
//! requested.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use streamkeeper_diagnostics::WarningKind;

use super::counter::Counter;
use crate::base::notice;

/// Maximum number of user-defined metrics per subtask. Further metrics are not reported.
const MAX_USER_METRICS: usize = 100;

/// Number of most recent values from which a histogram computes quantiles.
const HISTOGRAM_WINDOW: usize = 1_024;

/// The quantiles that a histogram reports, with Flink's names.
const QUANTILES: [(&str, f64); 4] = [("median", 0.5), ("p95", 0.95), ("p99", 0.99), ("max", 1.0)];

/// A user-defined gauge: a value that can go up and down.
#[derive(Debug, Default)]
pub struct Level(AtomicU64);

impl Level {
    /// Sets the gauge.
    pub fn set(&self, value: f64) {
        self.0.store(value.to_bits(), Ordering::Relaxed);
    }

    /// The value last set.
    pub fn get(&self) -> f64 {
        f64::from_bits(self.0.load(Ordering::Relaxed))
    }
}

/// The distribution of the most recent values.
#[derive(Debug)]
pub struct Histogram {
    count: AtomicU64,
    values: Box<[AtomicU64]>,
}

impl Default for Histogram {
    fn default() -> Self {
        Self { count: AtomicU64::new(0), values: (0..HISTOGRAM_WINDOW).map(|_| AtomicU64::new(0)).collect() }
    }
}

impl Histogram {
    /// Adds a value.
    pub fn update(&self, value: f64) {
        let at = self.count.fetch_add(1, Ordering::Relaxed) as usize % HISTOGRAM_WINDOW;
        self.values[at].store(value.to_bits(), Ordering::Relaxed);
    }

    /// The total number of recorded values.
    pub fn count(&self) -> u64 {
        self.count.load(Ordering::Relaxed)
    }

    /// The quantile `q` (0 to 1) of the latest values, or `None` if there are no values.
    pub fn quantile(&self, q: f64) -> Option<f64> {
        quantile(&self.sorted_values(), q)
    }

    fn sorted_values(&self) -> Vec<f64> {
        let count = usize::try_from(self.count()).unwrap_or(HISTOGRAM_WINDOW).min(HISTOGRAM_WINDOW);
        let values = self.values[..count].iter().map(|value| f64::from_bits(value.load(Ordering::Relaxed)));
        let mut values: Vec<f64> = values.collect();
        values.sort_by(f64::total_cmp);
        values
    }
}

fn quantile(sorted: &[f64], q: f64) -> Option<f64> {
    let at = (sorted.len() as f64 * q).ceil() as usize;
    sorted.get(at.max(1) - 1).copied()
}

#[derive(Debug, Clone)]
enum UserMetric {
    Counter(Arc<Counter>),
    Level(Arc<Level>),
    Histogram(Arc<Histogram>),
}

/// The metrics of one subtask, by name.
#[derive(Debug, Default)]
pub struct UserMetrics(Mutex<BTreeMap<String, UserMetric>>);

impl UserMetrics {
    /// Gets or registers the counter with this name.
    pub fn counter(&self, name: &str) -> Arc<Counter> {
        match self.get(name, || UserMetric::Counter(Arc::default())) {
            Some(UserMetric::Counter(counter)) => counter,
            _ => Arc::default(),
        }
    }

    /// Gets or registers the gauge with this name.
    pub fn level(&self, name: &str) -> Arc<Level> {
        match self.get(name, || UserMetric::Level(Arc::default())) {
            Some(UserMetric::Level(level)) => level,
            _ => Arc::default(),
        }
    }

    /// Registers a gauge of a source's status. The plan bounds their number, so no limit applies.
    pub(super) fn status_level(&self, name: String) -> Arc<Level> {
        let level = Arc::new(Level::default());
        self.0.lock().insert(name, UserMetric::Level(Arc::clone(&level)));
        level
    }

    /// Gets or registers the histogram with this name.
    pub fn histogram(&self, name: &str) -> Arc<Histogram> {
        match self.get(name, || UserMetric::Histogram(Arc::default())) {
            Some(UserMetric::Histogram(histogram)) => histogram,
            _ => Arc::default(),
        }
    }

    /// Gets or registers a metric. Returns `None` on a type conflict, or beyond [`MAX_USER_METRICS`].
    fn get(&self, name: &str, make: impl FnOnce() -> UserMetric) -> Option<UserMetric> {
        let mut metrics = self.0.lock();
        let new = make();
        if let Some(existing) = metrics.get(name) {
            let is_same_type = std::mem::discriminant(existing) == std::mem::discriminant(&new);
            if !is_same_type {
                notice::warn(
                    WarningKind::NoEffect,
                    format_args!(
                        "metric `{name}` is not reported: it is already registered with another type"
                    ),
                );
            }
            return is_same_type.then(|| existing.clone());
        }
        if metrics.len() >= MAX_USER_METRICS {
            notice::warn(
                WarningKind::NoEffect,
                format_args!(
                    "metric `{name}` is not reported: a task can have at most {MAX_USER_METRICS} user-defined metrics"
                ),
            );
            return None;
        }
        metrics.insert(name.to_owned(), new.clone());
        Some(new)
    }

    /// Returns all metric values by name. A histogram has several values, as in Flink's REST API.
    pub fn snapshot(&self) -> Vec<(String, f64)> {
        let metrics = self.0.lock().clone();
        let mut values = Vec::new();
        for (name, metric) in metrics {
            match metric {
                UserMetric::Counter(counter) => values.push((name, counter.get() as f64)),
                UserMetric::Level(level) => values.push((name, level.get())),
                UserMetric::Histogram(histogram) => {
                    values.push((format!("{name}_count"), histogram.count() as f64));
                    let sorted = histogram.sorted_values();
                    let named_quantile = |(part, q)| Some((format!("{name}_{part}"), quantile(&sorted, q)?));
                    values.extend(QUANTILES.into_iter().filter_map(named_quantile));
                }
            }
        }
        values
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_are_registered_once_and_not_reported_beyond_the_limit() {
        let metrics = UserMetrics::default();
        metrics.counter("rows").add(2);
        metrics.counter("rows").add(3);
        metrics.level("rows").set(1.0);
        metrics.level("size").set(-0.5);
        let took = metrics.histogram("took");
        (1..=2_000).for_each(|ms| took.update(f64::from(ms)));
        let reported = |name: &str| {
            metrics.snapshot().into_iter().find(|(metric_name, _)| metric_name == name).map(|(_, v)| v)
        };
        assert_eq!((reported("rows"), reported("size")), (Some(5.0), Some(-0.5)));
        assert_eq!((reported("took_count"), reported("took_max")), (Some(2_000.0), Some(2_000.0)));
        assert!(reported("took_median").is_some_and(|median| (1_400.0..1_600.0).contains(&median)));
        (0..2 * MAX_USER_METRICS).for_each(|n| metrics.counter(&n.to_string()).add(1));
        assert_eq!(metrics.0.lock().len(), MAX_USER_METRICS);
    }
}
