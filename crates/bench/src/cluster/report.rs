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
    /// [`VERSION`].
    pub(super) v: u32,
    /// When it began, UTC.
    pub(super) began: String,
    /// How long it took, seconds.
    pub(super) wall_s: f64,
    pub(super) settings: Settings,
    pub(super) environment: Environment,
    /// A load of requests, at ZooKeeper.
    pub(super) zookeeper: Option<WorkloadResult>,
    /// A load of rows, through a job.
    pub(super) stream: Option<WorkloadResult>,
    /// What happened under the fault plan.
    pub(super) faults: Option<FaultPhaseResult>,
    /// Whether the output was right.
    pub(super) rows: Option<RowConsistency>,
    pub(super) replicas: ReplicaConsistency,
    pub(super) processes: Vec<ProcessUsage>,
    /// What could not be measured, each with its reason.
    pub(super) not_measured: Vec<String>,
}

/// The settings of a run. Only runs with the same settings are compared.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Settings {
    /// The cluster: processes of its own, or where it is.
    pub(super) cluster: String,
    /// `None`: not known.
    pub(super) job_managers: Option<usize>,
    pub(super) task_managers: Option<usize>,
    pub(super) parallelism: u16,
    /// Loads, in percent of the maximum.
    pub(super) shares: Vec<f64>,
    /// Warm-up and measured seconds of each case.
    pub(super) warm_up_s: u64,
    pub(super) measured_s: u64,
    /// Seconds under the fault plan, or without one.
    pub(super) watched_s: u64,
    /// Where rows end, which decides what a latency is.
    pub(super) sink: String,
    /// The faults, as `15 leader-kill 3`.
    pub(super) plan: Vec<String>,
    /// Keys that were set for this run.
    pub(super) configuration: Vec<String>,
    /// Keys of the jobs.
    pub(super) job_configuration: Vec<String>,
}

/// The machine and build on which a run took place.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Environment {
    pub(super) processor: String,
    pub(super) cores: usize,
    pub(super) memory_mib: Option<u64>,
    pub(super) kernel: String,
    /// Where the data is, and on what kind of file system.
    pub(super) directory: String,
    pub(super) file_system: Option<String>,
    /// 4 KiB appended and synced.
    pub(super) fsync_p50_ms: Option<f64>,
    pub(super) fsync_p99_ms: Option<f64>,
    pub(super) version: String,
    /// `release`, or `debug`, whose figures say little.
    pub(super) build: String,
    pub(super) zookeeper: String,
    /// Before anything was started: the load average of a minute, and how busy the processors were for a second, in percent.
    pub(super) load_average: Option<f64>,
    pub(super) busy_percent: Option<f64>,
    /// Share of the processors' time that the host gave to others during the run, percent.
    pub(super) stolen_percent: Option<f64>,
    /// Share of it that went to other processes than those of the run, percent.
    pub(super) others_percent: Option<f64>,
}

/// If other processes use more than this share of the CPU, the results reflect only the remaining capacity.
const BUSY_PERCENT: f64 = 20.0;

impl Environment {
    /// How much others used of the processors, before the run or during it, if that is too much to rely on figures. Percent.
    pub(super) fn busy(&self) -> Option<f64> {
        let most = self.busy_percent.into_iter().chain(self.others_percent).fold(0.0, f64::max);
        (most >= BUSY_PERCENT).then_some(most)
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
    pub(super) per_s: Measurement,
    /// Per second of CPU time of the cluster's processes; `None`: they are not ours.
    pub(super) per_cpu_s: Option<f64>,
    pub(super) latency: Option<Latency>,
}

/// The results at one open-loop load level.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct LoadLevel {
    /// Of the maximum, percent.
    pub(super) share_percent: f64,
    pub(super) offered_per_s: f64,
    pub(super) achieved_per_s: Measurement,
    pub(super) latency: Latency,
    /// Rows or requests whose latency was taken.
    pub(super) samples: u64,
    /// Of those, what had not come back when it was given up.
    pub(super) missing: u64,
    /// CPU time of the cluster's processes, seconds a second.
    pub(super) cpu_cores: Option<f64>,
}

impl LoadLevel {
    /// Throughput over latency: things a second, for each millisecond of the median.
    pub(super) fn per_ms(&self) -> Option<f64> {
        let p50_ms = self.latency.p50_ms?.value;
        (p50_ms > 0.0).then(|| self.achieved_per_s.value / p50_ms)
    }

    /// Whether the load could be borne: nothing is missing, and at least 95 of 100 arrived in time to be counted.
    pub(super) fn is_borne(&self) -> bool {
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
    /// The process: `jm0`.
    pub(super) victim: String,
    /// Seconds after measuring began.
    pub(super) at_s: f64,
    /// When the process was started again.
    pub(super) back_s: Option<f64>,
    /// Of a leader: after how many seconds another one led.
    pub(super) new_leader_s: Option<f64>,
    /// The longest time without a row at the sink, until the next fault.
    pub(super) gap_s: Option<f64>,
    /// Tasks of the job that began again until the next fault.
    pub(super) restarted: Option<u64>,
}

/// The resource usage of a process, across its restarts.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct ProcessUsage {
    pub(super) name: String,
    /// How often it was started.
    pub(super) starts: u32,
    /// Seconds that it ran.
    pub(super) wall_s: f64,
    pub(super) cpu_s: Option<f64>,
    pub(super) peak_mib: Option<f64>,
}

/// The seconds that are down as ranges, both ends included.
pub(super) fn ranges(seconds: &[u64]) -> Vec<(u64, u64)> {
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
    fn seconds_that_follow_each_other_are_a_range() {
        assert_eq!(ranges(&[1, 2, 3, 7, 9, 10]), [(1, 3), (7, 7), (9, 10)]);
    }

    #[test]
    fn a_load_is_borne_when_it_arrives() {
        let mut level = LoadLevel {
            share_percent: 50.0,
            offered_per_s: 100.0,
            achieved_per_s: Measurement { value: 95.0, noise: None },
            latency: Latency { p50_ms: Some(Measurement { value: 5.0, noise: None }), ..Latency::default() },
            samples: 10,
            missing: 0,
            cpu_cores: None,
        };
        assert_eq!((level.per_ms(), level.is_borne()), (Some(19.0), true));
        level.achieved_per_s.value = 94.0;
        assert!(!level.is_borne());
    }
}
