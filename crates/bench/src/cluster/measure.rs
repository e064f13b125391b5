//! Computes throughput, latency and availability from the sampled rows and responses. Performs no I/O.
//!
//! Invariant: a sample that never arrived is counted with the lower bound of its latency. Nothing is omitted
//! for being slow.

use serde::{Deserialize, Serialize};

use super::histogram::Histogram;
use super::schedule::{Arrivals, Schedule};

/// A second counts as downtime unless its probe row reaches the sink within this time.
pub(super) const PROBE_TIMEOUT_MS: i64 = 5_000;

/// A measurement window is divided into this many slices, to estimate the noise.
pub(super) const SLICES: usize = 5;

/// A measured value, and its variation within the run.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(super) struct Measurement {
    pub(super) value: f64,
    /// Half the range of the window's slices, as a fraction of their mean. `None` if unknown.
    pub(super) noise: Option<f64>,
}

impl Measurement {
    /// Creates a measurement, estimating its noise from the per-slice values.
    pub(super) fn of(value: f64, parts: &[f64]) -> Self {
        let mean = parts.iter().sum::<f64>() / parts.len().max(1) as f64;
        let range =
            parts.iter().copied().fold(f64::MIN, f64::max) - parts.iter().copied().fold(f64::MAX, f64::min);
        let noise = (parts.len() > 1 && mean > 0.0).then(|| range / 2.0 / mean);
        Self { value, noise }
    }
}

/// Percentiles in milliseconds; `None` where there are not enough values.
#[derive(Debug, Clone, Copy, PartialEq, Default, Serialize, Deserialize)]
pub(super) struct Latency {
    pub(super) p50_ms: Option<Measurement>,
    pub(super) p90_ms: Option<Measurement>,
    pub(super) p99_ms: Option<Measurement>,
    pub(super) p999_ms: Option<Measurement>,
    pub(super) max_ms: Option<f64>,
}

impl Latency {
    /// Computes the percentiles from the histograms of a window and its slices.
    pub(super) fn of(whole: &Histogram, parts: &[Histogram]) -> Self {
        let ms = |us: u64| us as f64 / 1000.0;
        let figure = |share: f64| {
            let value = ms(whole.quantile(share)?);
            let parts: Option<Vec<f64>> = parts.iter().map(|part| part.quantile(share).map(ms)).collect();
            Some(Measurement::of(value, &parts.unwrap_or_default()))
        };
        Self {
            p50_ms: figure(0.5),
            p90_ms: figure(0.9),
            p99_ms: figure(0.99),
            p999_ms: figure(0.999),
            max_ms: whole.max().map(ms),
        }
    }
}

/// A measurement window, in epoch milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct MeasurementWindow {
    pub(super) from_ms: i64,
    pub(super) to_ms: i64,
}

impl MeasurementWindow {
    fn slice(&self, time_ms: i64) -> usize {
        let share = (time_ms - self.from_ms) as f64 / (self.to_ms - self.from_ms).max(1) as f64;
        ((share * SLICES as f64) as usize).min(SLICES - 1)
    }

    pub(super) fn seconds(&self) -> f64 {
        (self.to_ms - self.from_ms) as f64 / 1000.0
    }
}

/// The latency and loss of the rows that were scheduled in a window.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct RowLatencies {
    pub(super) latency: Latency,
    /// The number of sampled rows scheduled in the window.
    pub(super) due: u64,
    /// The number of scheduled samples that had not arrived by the deadline.
    pub(super) missing: u64,
}

/// Computes the latencies of an open-loop load, whose rows were awaited until `given_up_ms`.
pub(super) fn rows(
    arrivals: &Arrivals,
    schedule: &Schedule,
    window: MeasurementWindow,
    given_up_ms: i64,
) -> RowLatencies {
    let (mut whole, mut parts) = (Histogram::default(), vec![Histogram::default(); SLICES]);
    let mut missing = 0;
    for (n, due_ms) in schedule.due(window.from_ms, window.to_ms) {
        let latency_us = match arrivals.get(n) {
            Some(arrival) => arrival.latency_us(),
            None => {
                missing += 1;
                u64::try_from((given_up_ms - due_ms) * 1000).unwrap_or(0)
            }
        };
        whole.record(latency_us);
        parts[window.slice(due_ms)].record(latency_us);
    }
    RowLatencies { latency: Latency::of(&whole, &parts), due: whole.total(), missing }
}

/// Computes events per second from the times (epoch ms) of a one-in-`every` sample.
pub(super) fn rate(
    times_ms: impl Iterator<Item = i64>,
    window: MeasurementWindow,
    every: u64,
) -> Measurement {
    let mut counts = [0u64; SLICES];
    for time_ms in times_ms.filter(|time| (window.from_ms..window.to_ms).contains(time)) {
        counts[window.slice(time_ms)] += 1;
    }
    let per_s = |count: u64, seconds: f64| (count * every) as f64 / seconds.max(1e-9);
    let parts = counts.map(|count| per_s(count, window.seconds() / SLICES as f64));
    Measurement::of(per_s(counts.iter().sum(), window.seconds()), &parts)
}

/// Availability, with the seconds whose probe row did not arrive in time.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Availability {
    /// The number of seconds observed, with one probe each.
    pub(super) seconds: u64,
    /// The zero-based seconds whose probe did not arrive in time.
    pub(super) down: Vec<u64>,
    /// `100 · (seconds − down) / seconds`.
    pub(super) percent: f64,
}

/// Computes availability. Each second's probe is its first scheduled sample. A second without a sample is
/// indistinguishable from downtime, and counts as such.
pub(super) fn availability(
    arrivals: &Arrivals,
    schedule: &Schedule,
    window: MeasurementWindow,
) -> Availability {
    let mut down = Vec::new();
    let seconds = window.seconds() as u64;
    for second in 0..seconds {
        let from_ms = window.from_ms + second as i64 * 1000;
        let probe = schedule.due(from_ms, from_ms + 1000).next();
        let arrived = probe.and_then(|(n, _)| arrivals.get(n));
        if arrived.is_none_or(|probe| probe.latency_us() > PROBE_TIMEOUT_MS as u64 * 1000) {
            down.push(second);
        }
    }
    let percent = 100.0 * (seconds - down.len() as u64) as f64 / seconds.max(1) as f64;
    Availability { seconds, down, percent }
}

/// One second of the timeline.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct TimelineSecond {
    /// The number of rows that arrived in this second.
    pub(super) arrived: u64,
    /// The median latency of the rows scheduled in this second, if there were any.
    pub(super) p50_ms: Option<f64>,
    pub(super) max_ms: Option<f64>,
    /// The number of samples scheduled in this second that never arrived.
    pub(super) missing: u64,
}

/// Computes the per-second timeline.
pub(super) fn timeline(
    arrivals: &Arrivals,
    schedule: &Schedule,
    window: MeasurementWindow,
    given_up_ms: i64,
) -> Vec<TimelineSecond> {
    let mut arrived = vec![0u64; window.seconds() as usize];
    for arrival in arrivals.iter() {
        let second = (arrival.arrived_us / 1000 - window.from_ms).div_euclid(1000);
        if let Some(count) = usize::try_from(second).ok().and_then(|second| arrived.get_mut(second)) {
            *count += schedule.every;
        }
    }
    let mut seconds = Vec::with_capacity(arrived.len());
    for (second, arrived) in arrived.into_iter().enumerate() {
        let from_ms = window.from_ms + second as i64 * 1000;
        let (mut histogram, mut missing) = (Histogram::default(), 0);
        for (n, due_ms) in schedule.due(from_ms, from_ms + 1000) {
            let waited = || u64::try_from((given_up_ms - due_ms) * 1000).unwrap_or(0);
            missing += u64::from(arrivals.get(n).is_none());
            histogram.record(arrivals.get(n).map_or_else(waited, super::schedule::Arrival::latency_us));
        }
        let ms = |us: u64| us as f64 / 1000.0;
        let (p50_ms, max_ms) = (histogram.quantile(0.5).map(ms), histogram.max().map(ms));
        seconds.push(TimelineSecond { arrived, p50_ms, max_ms, missing });
    }
    seconds
}

/// The longest gap between arrivals from `from_ms` to `to_ms`, in seconds. Gaps are clipped to that range,
/// and an open gap ends at `given_up_ms`. Returns `None` if no row ever arrived.
pub(super) fn longest_gap_s(arrivals: &Arrivals, from_ms: i64, to_ms: i64, given_up_ms: i64) -> Option<f64> {
    let mut times: Vec<i64> = arrivals.iter().map(|arrival| arrival.arrived_us / 1000).collect();
    if times.is_empty() {
        return None;
    }
    times.sort_unstable();
    times.push(given_up_ms);
    let within = |pair: &[i64]| pair[1].min(to_ms) - pair[0].max(from_ms);
    let longest = times.windows(2).map(within).max()?;
    Some(longest.max(0) as f64 / 1000.0)
}

#[cfg(test)]
#[path = "measure_tests.rs"]
mod tests;
