//! The results of a benchmark run, which are stored as JSON, rendered as text and HTML, and compared with the
//! next run.
//!
//! Invariant: a missing value was not measured. An `Option` is `None` only for that reason, and
//! `not_measured` explains why.

use serde::{Deserialize, Serialize};

use super::consistency::{ReplicaConsistency, RowConsistency};
use super::measure::{Availability, Latency, Measurement, TimelineSecond};

/// The version of the JSON format. Reports of another version are not compared.
pub(super) const VERSION: u32 = 1;

/// Maximum size of a report, for both writing and reading.
pub(super) const MAX_BYTES: u64 = 8 << 20;

/// The results of one benchmark run.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Report {
    /// The format version, [`VERSION`].
    pub(super) v: u32,
    /// The start time in UTC.
    pub(super) began: String,
    /// The wall-clock duration in seconds.
    pub(super) wall_s: f64,
    pub(super) settings: Settings,
    pub(super) environment: Environment,
    /// The results of the ZooKeeper request workload.
    pub(super) zookeeper: Option<WorkloadResult>,
    /// The results of the streaming workload.
    pub(super) stream: Option<WorkloadResult>,
    /// The results of the fault injection phase.
    pub(super) faults: Option<FaultPhaseResult>,
    /// The comparison of the output rows with those of a fault-free run.
    pub(super) rows: Option<RowConsistency>,
    pub(super) replicas: ReplicaConsistency,
    pub(super) processes: Vec<ProcessUsage>,
    /// The measurements that are missing, each with its reason.
    pub(super) not_measured: Vec<String>,
}

/// The settings of a run. Only runs with the same settings are compared.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Settings {
    /// Describes the cluster: the benchmark's own processes, or an external address.
    pub(super) cluster: String,
    /// The number of JobManagers, if known.
    pub(super) job_managers: Option<usize>,
    pub(super) task_managers: Option<usize>,
    pub(super) parallelism: u16,
    /// The load levels, in percent of the maximum throughput.
    pub(super) shares: Vec<f64>,
    /// The warm-up time of each case, in seconds.
    pub(super) warm_up_s: u64,
    /// The measurement time of each case, in seconds.
    pub(super) measured_s: u64,
    /// The duration of the fault phase in seconds, even if the plan is empty.
    pub(super) watched_s: u64,
    /// The kind of sink, which determines what the latency includes.
    pub(super) sink: String,
    /// The fault plan, with one entry such as `15 leader-kill 3` per fault.
    pub(super) plan: Vec<String>,
    /// The configuration entries that the user set for this run.
    pub(super) configuration: Vec<String>,
    /// The jobs' configuration entries.
    pub(super) job_configuration: Vec<String>,
}

/// The machine and build on which a run took place.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Environment {
    pub(super) processor: String,
    pub(super) cores: usize,
    pub(super) memory_mib: Option<u64>,
    pub(super) kernel: String,
    /// The data directory.
    pub(super) directory: String,
    pub(super) file_system: Option<String>,
    /// The median time to append and sync 4 KiB.
    pub(super) fsync_p50_ms: Option<f64>,
    pub(super) fsync_p99_ms: Option<f64>,
    pub(super) version: String,
    /// `release` or `debug`. The results of a debug build are not representative.
    pub(super) build: String,
    /// The ZooKeeper server's version.
    pub(super) zookeeper: String,
    /// The one-minute load average before the run.
    pub(super) load_average: Option<f64>,
    /// The CPU usage in percent, sampled over one second before the run.
    pub(super) busy_percent: Option<f64>,
    /// CPU steal time during the run, in percent.
    pub(super) stolen_percent: Option<f64>,
    /// The CPU usage of unrelated processes during the run, in percent.
    pub(super) others_percent: Option<f64>,
}

/// The CPU usage of other processes, in percent, from which the machine counts as busy. The results then
/// reflect only the remaining capacity.
const BUSY_PERCENT: f64 = 20.0;

impl Environment {
    /// Returns the CPU usage of other processes in percent, before or during the run. Returns `None` if that
    /// usage is too low to make the results unreliable.
    pub(super) fn background_cpu_percent(&self) -> Option<f64> {
        let highest = self.busy_percent.into_iter().chain(self.others_percent).fold(0.0, f64::max);
        (highest >= BUSY_PERCENT).then_some(highest)
    }
}

/// The results of one workload: at maximum throughput, and at fractions of it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct WorkloadResult {
    pub(super) maximum: MaxThroughput,
    pub(super) levels: Vec<LoadLevel>,
}

/// The results at maximum throughput.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct MaxThroughput {
    /// The rows or requests per second.
    pub(super) per_s: Measurement,
    /// Throughput per CPU-second of the cluster's processes, or `None` for an external cluster.
    pub(super) per_cpu_s: Option<f64>,
    pub(super) latency: Option<Latency>,
}

/// The results at one open-loop load level.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct LoadLevel {
    /// The offered load, in percent of the maximum throughput.
    pub(super) share_percent: f64,
    pub(super) offered_per_s: f64,
    pub(super) achieved_per_s: Measurement,
    pub(super) latency: Latency,
    /// The number of rows or requests whose latency was measured.
    pub(super) samples: u64,
    /// The number of samples still outstanding at the deadline.
    pub(super) missing: u64,
    /// The average number of cores that the cluster's processes used.
    pub(super) cpu_cores: Option<f64>,
}

impl LoadLevel {
    /// Throughput per second, divided by the median latency in milliseconds.
    pub(super) fn throughput_per_latency_ms(&self) -> Option<f64> {
        let p50_ms = self.latency.p50_ms?.value;
        (p50_ms > 0.0).then(|| self.achieved_per_s.value / p50_ms)
    }

    /// Whether the load was sustained: no sample is missing, and at least 95% of the offered rate was
    /// achieved.
    pub(super) fn is_sustained(&self) -> bool {
        self.missing == 0 && self.achieved_per_s.value >= 0.95 * self.offered_per_s
    }
}

/// The results under fault injection.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct FaultPhaseResult {
    pub(super) offered_per_s: f64,
    pub(super) events: Vec<FaultRecord>,
    pub(super) availability: Availability,
    pub(super) latency: Latency,
    pub(super) samples: u64,
    pub(super) missing: u64,
    pub(super) timeline: Vec<TimelineSecond>,
}

/// An injected fault, and the recovery from it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct FaultRecord {
    pub(super) fault: String,
    /// The name of the killed process, such as `jm0`.
    pub(super) victim: String,
    /// The time of the fault, in seconds since the start of the measurement.
    pub(super) at_s: f64,
    /// The time of the process's restart, in seconds since the start of the measurement.
    pub(super) back_s: Option<f64>,
    /// The seconds until a new leader was elected, if the leader was killed.
    pub(super) new_leader_s: Option<f64>,
    /// The longest gap between rows at the sink, in seconds, from this fault to the next one.
    pub(super) gap_s: Option<f64>,
    /// The number of tasks that restarted before the next fault.
    pub(super) restarted: Option<u64>,
}

/// The resource usage of a process, across its restarts.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct ProcessUsage {
    pub(super) name: String,
    /// The number of times that the process was started.
    pub(super) starts: u32,
    /// The process's total running time, in seconds.
    pub(super) wall_s: f64,
    pub(super) cpu_s: Option<f64>,
    pub(super) peak_mib: Option<f64>,
}

/// Merges consecutive seconds of downtime into inclusive ranges.
pub(super) fn consecutive_ranges(seconds: &[u64]) -> Vec<(u64, u64)> {
    let mut ranges: Vec<(u64, u64)> = Vec::new();
    for second in seconds {
        match ranges.last_mut() {
            Some((_, last)) if *last + 1 == *second => *last = *second,
            _ => ranges.push((*second, *second)),
        }
    }
    ranges
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consecutive_seconds_are_merged_into_a_range() {
        assert_eq!(consecutive_ranges(&[1, 2, 3, 7, 9, 10]), [(1, 3), (7, 7), (9, 10)]);
    }

    #[test]
    fn load_is_sustained_only_without_missing_rows_and_near_the_offered_rate() {
        let mut level = LoadLevel {
            share_percent: 50.0,
            offered_per_s: 100.0,
            achieved_per_s: Measurement { value: 95.0, noise: None },
            latency: Latency { p50_ms: Some(Measurement { value: 5.0, noise: None }), ..Latency::default() },
            samples: 10,
            missing: 0,
            cpu_cores: None,
        };
        assert_eq!((level.throughput_per_latency_ms(), level.is_sustained()), (Some(19.0), true));
        level.achieved_per_s.value = 94.0;
        assert!(!level.is_sustained());
    }
}
