//! Extracts the sampled metrics of the cluster, its jobs and its processes. Performs no I/O.

use streamkeeper_coordination::jobs::JobState;
use streamkeeper_dataflow::monitoring::process::ProcessStatus;

use super::ring::{Measures, StepAggregation};
use crate::jobmanager::view::{
    CheckpointOutcome, CheckpointView, ClusterView, JobView, SubtaskView, VertexView,
};

pub(super) const CLUSTER_MEASURES: Measures = &[
    ("jobmanager_memory_bytes", StepAggregation::Mean),
    ("taskmanagers_memory_bytes", StepAggregation::Mean),
    ("slots_free", StepAggregation::Mean),
    ("zookeeper_p50_ms", StepAggregation::Mean),
    ("zookeeper_p99_ms", StepAggregation::Highest),
];

pub(super) const PROCESS_MEASURES: Measures = &[
    ("memory_bytes", StepAggregation::Mean),
    ("cpu_percent", StepAggregation::Mean),
    ("open_files", StepAggregation::Mean),
];

/// A job's metrics. Rates are per second, over all sources or sinks; busy and back-pressured time are those
/// of the busiest subtask.
pub(super) const JOB_MEASURES: Measures = &[
    ("rows_in_per_s", StepAggregation::Mean),
    ("rows_out_per_s", StepAggregation::Mean),
    ("latency_ms", StepAggregation::Highest),
    ("lag_ms", StepAggregation::Highest),
    ("busy_percent", StepAggregation::Mean),
    ("back_pressured_percent", StepAggregation::Mean),
    ("checkpoint_ms", StepAggregation::Highest),
    ("checkpoint_bytes", StepAggregation::Highest),
    ("available_percent", StepAggregation::Mean),
    ("rows_counted_percent", StepAggregation::Mean),
];

pub(super) fn sample_cluster(
    view: &ClusterView,
    process: &ProcessStatus,
    latencies: Option<[f64; 2]>,
) -> [Option<f64>; CLUSTER_MEASURES.len()] {
    let memory: u64 = view.task_managers.iter().map(|worker| worker.process.resident_bytes).sum();
    let free: usize = view.task_managers.iter().map(|worker| worker.free_slots).sum();
    [
        Some(process.resident_bytes as f64),
        Some(memory as f64),
        Some(free as f64),
        latencies.map(|[p50, _]| p50),
        latencies.map(|[_, p99]| p99),
    ]
}

pub(super) fn sample_process(process: &ProcessStatus) -> [Option<f64>; PROCESS_MEASURES.len()] {
    let cpu = process.load_permille as f64 / 10.0;
    [Some(process.resident_bytes as f64), Some(cpu), Some(process.open_files as f64)]
}

/// A job's row counters at one time: rows read by its sources, and rows written by its sinks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct RowCounts {
    at_ms: u64,
    rows: [i64; 2],
}

impl RowCounts {
    pub(super) fn from_job(job: &JobView, at_ms: u64) -> Self {
        let sum = |is_selected: fn(&VertexView) -> bool, name: &str| {
            let subtasks =
                job.vertices.iter().filter(|vertex| is_selected(vertex)).flat_map(|vertex| &vertex.subtasks);
            subtasks.filter_map(|subtask| subtask.metric(name)).sum()
        };
        let read = sum(|vertex| vertex.shape.is_source, "numRecordsIn");
        Self { at_ms, rows: [read, sum(|vertex| vertex.shape.is_sink, "numRecordsOut")] }
    }

    /// Rows read and rows written per second since `previous`; `None` if a task restart has reset the
    /// counters.
    fn rates_since(self, previous: Option<Self>) -> [Option<f64>; 2] {
        let rate = |index: usize| {
            let previous = previous.filter(|previous| previous.at_ms < self.at_ms)?;
            let rows = self.rows[index] - previous.rows[index];
            (rows >= 0).then(|| rows as f64 * 1000.0 / (self.at_ms - previous.at_ms) as f64)
        };
        [rate(0), rate(1)]
    }
}

/// Samples a job's metrics. `now_ms` is wall-clock time. Rates are computed from the current row counts
/// (`counts`) and the `previous` ones, because the tasks' own rates would cover less time when a
/// TaskManager is slow to report.
pub(super) fn sample_job(
    job: &JobView,
    now_ms: i64,
    counts: RowCounts,
    previous: Option<RowCounts>,
) -> [Option<f64>; JOB_MEASURES.len()] {
    let subtasks = || job.vertices.iter().flat_map(|vertex| &vertex.subtasks);
    let sources = || job.vertices.iter().filter(|v| v.shape.is_source).flat_map(|v| &v.subtasks);
    let [rows_in, rows_out] = counts.rates_since(previous);
    let busiest = |name: &str| {
        let shares = subtasks().filter_map(|subtask| subtask.rate(name));
        shares.reduce(f64::max).map(|per_second| per_second / 10.0)
    };
    let checkpoint = job.history.latest_completed();

    [
        rows_in,
        rows_out,
        checkpoint.and_then(|checkpoint| estimate_latency(job, checkpoint)),
        job.lag_ms(now_ms).map(|lag| lag as f64),
        busiest("busyTimeMsPerSecond"),
        busiest("backPressuredTimeMsPerSecond"),
        checkpoint.map(|checkpoint| checkpoint.duration_ms() as f64),
        checkpoint.map(|checkpoint| checkpoint.bytes() as f64),
        Some(if is_available(job) { 100.0 } else { 0.0 }),
        accepted_rows_percent(&sources().collect::<Vec<_>>(), &subtasks().collect::<Vec<_>>()),
    ]
}

/// Estimates latency as the time that a barrier takes from the sources to the sinks. That time bounds the
/// latency of the rows ahead of the barrier. The estimate excludes the sinks' handling of the barrier and
/// their state writes.
fn estimate_latency(job: &JobView, checkpoint: &CheckpointView) -> Option<f64> {
    let is_sink = |vertex: usize| job.vertices.get(vertex).is_some_and(|vertex| vertex.shape.is_sink);
    let arrived = checkpoint.passed.iter().filter(|((vertex, _), _)| is_sink(*vertex));
    let last_arrival_ms =
        arrived.map(|(_, passed)| passed.at_ms.saturating_sub_unsigned(passed.passage.captured_ms)).max()?;
    matches!(checkpoint.outcome, CheckpointOutcome::Completed(_))
        .then(|| (last_arrival_ms - checkpoint.triggered_ms).max(0) as f64)
}

/// Whether all of the job's tasks are running or finished.
fn is_available(job: &JobView) -> bool {
    let mut subtasks = job.vertices.iter().flat_map(|vertex| &vertex.subtasks);
    job.state == JobState::Running && subtasks.all(|subtask| subtask.state.is_running_or_finished())
}

/// The share of input rows that were neither malformed nor too late for a window.
fn accepted_rows_percent(sources: &[&SubtaskView], all: &[&SubtaskView]) -> Option<f64> {
    let sum = |subtasks: &[&SubtaskView], name: &str| {
        subtasks.iter().filter_map(|subtask| subtask.metric(name)).sum::<i64>()
    };
    let read = sum(sources, "numRecordsIn");
    let lost = sum(all, "numRecordsInErrors") + sum(all, "numLateRecordsDropped");
    (read > 0).then(|| 100.0 * (read - lost).max(0) as f64 / read as f64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_cover_the_rows_since_the_last_sample() {
        let counts = |at_ms, read, written| RowCounts { at_ms, rows: [read, written] };
        let previous = Some(counts(1_000, 100, 50));
        assert_eq!(counts(3_000, 300, 50).rates_since(previous), [Some(100.0), Some(0.0)]);
        assert_eq!(counts(3_000, 7, 60).rates_since(previous), [None, Some(5.0)], "a source has restarted");
        assert_eq!(counts(1_000, 300, 50).rates_since(previous), [None; 2]);
        assert_eq!(counts(1_000, 300, 50).rates_since(None), [None; 2]);
    }
}
