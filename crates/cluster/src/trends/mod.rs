//! The cluster's metric history of the last hours, for the web UI's charts.
//!
//! The leading JobManager samples jobs, TaskManagers and ZooKeeper every [`SAMPLE_INTERVAL`]. A new leader starts
//! with an empty history. Samples use the monotonic clock, and are converted to wall-clock time when they are
//! queried.
//!
//! Invariant: at most [`MAX_ENTITIES`] entities are tracked, in about 30 KiB each, or 36 MiB in total. An
//! entity is never evicted while it exists; beyond the limit, new entities are not tracked.
//!
//! - `ring`: samples in bounded memory; `sample`: the metrics taken from a cluster view. Neither performs I/O

mod ring;
mod sample;

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use streamkeeper_cluster_common::time::ClockReading;
use streamkeeper_dataflow::monitoring::process::ProcessStatus;

use self::ring::{Measures, SeriesWindow, TimeSeries};
use self::sample::RowCounts;
use crate::jobmanager::view::ClusterView;

/// How often samples are taken.
pub(crate) const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

/// Maximum number of tracked entities: jobs, TaskManagers and the cluster itself.
const MAX_ENTITIES: usize = 1_280;

/// The entity that a time series describes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum TrendSubject {
    Cluster,
    Job(String),
    TaskManager(String),
}

impl TrendSubject {
    fn measures(&self) -> Measures {
        match self {
            Self::Cluster => sample::CLUSTER_MEASURES,
            Self::Job(_) => sample::JOB_MEASURES,
            Self::TaskManager(_) => sample::PROCESS_MEASURES,
        }
    }
}

/// The metric history that a JobManager has collected while it led.
#[derive(Debug, Default)]
pub(crate) struct Trends(Mutex<TrendState>);

#[derive(Debug, Default)]
struct TrendState {
    round: u64,
    histories: BTreeMap<TrendSubject, SubjectHistory>,
}

/// The metric history of one entity.
#[derive(Debug)]
struct SubjectHistory {
    /// The last sampling round that included the entity.
    last_round: u64,
    samples: TimeSeries,
    /// A job's row counters in `last_round`.
    row_counts: Option<RowCounts>,
}

impl TrendState {
    /// Gets or creates an entity's history. Returns `None` if the entity limit is reached.
    fn history_mut(&mut self, subject: TrendSubject) -> Option<&mut SubjectHistory> {
        if self.histories.len() >= MAX_ENTITIES && !self.histories.contains_key(&subject) {
            let oldest = self.histories.iter().min_by_key(|(_, history)| history.last_round);
            // Do not evict an entity that was sampled in the previous round, because it may still appear in
            // this one.
            let evicted = oldest
                .filter(|(_, history)| history.last_round + 1 < self.round)
                .map(|(subject, _)| subject.clone())?;
            self.histories.remove(&evicted);
        }

        let new_history = || SubjectHistory {
            last_round: 0,
            samples: TimeSeries::new(subject.measures()),
            row_counts: None,
        };
        let history = self.histories.entry(subject.clone()).or_insert_with(new_history);
        history.last_round = self.round;
        Some(history)
    }
}

impl Trends {
    /// Takes a sample. `latencies` are the median and 99th percentile of ZooKeeper requests, in milliseconds.
    pub(crate) fn record_sample(
        &self,
        now: ClockReading,
        view: &ClusterView,
        process: &ProcessStatus,
        latencies: Option<[f64; 2]>,
    ) {
        let now_ms = now.unix_ms;
        let steady_ms = monotonic_ms(now);
        let mut state = self.0.lock();
        if !view.is_leader {
            // Discard the history: only the leader sees tasks, so a former leader's history is stale.
            state.histories.clear();
            return;
        }

        state.round += 1;
        if let Some(history) = state.history_mut(TrendSubject::Cluster) {
            history.samples.add(steady_ms, &sample::sample_cluster(view, process, latencies));
        }

        for worker in &view.task_managers {
            let Some(history) = state.history_mut(TrendSubject::TaskManager(worker.id.clone())) else {
                continue;
            };
            history.samples.add(steady_ms, &sample::sample_process(&worker.process));
        }
        for job in view.jobs.iter().filter(|job| !job.state.is_terminal()) {
            let Some(history) = state.history_mut(TrendSubject::Job(job.id.clone())) else { continue };
            let row_counts = RowCounts::from_job(job, now.ms);
            let previous_counts = history.row_counts.replace(row_counts);
            history.samples.add(steady_ms, &sample::sample_job(job, now_ms, row_counts, previous_counts));
        }
    }

    /// The latest sample of a job's metric.
    pub(crate) fn latest(&self, job: &str, measure: &str) -> Option<f64> {
        let state = self.0.lock();
        let history = state.histories.get(&TrendSubject::Job(job.to_owned()))?;
        history.samples.latest(measure).map(f64::from)
    }

    /// The last 15 minutes of a job's metric, downsampled to at most `points`.
    pub(crate) fn downsample(&self, job: &str, measure: &str, points: usize) -> Vec<Option<f32>> {
        let state = self.0.lock();
        let history = state.histories.get(&TrendSubject::Job(job.to_owned()));
        history.map(|history| history.samples.downsample(measure, points)).unwrap_or_default()
    }

    /// An entity's metric names and their recent values; `None` if it has no samples.
    pub(crate) fn window(
        &self,
        subject: &TrendSubject,
        minutes: u32,
        now: ClockReading,
    ) -> Option<(Measures, SeriesWindow)> {
        let mut window = self.0.lock().histories.get(subject)?.samples.window(minutes);
        window.from_ms += now.unix_ms - monotonic_ms(now);
        Some((subject.measures(), window))
    }
}

fn monotonic_ms(now: ClockReading) -> i64 {
    i64::try_from(now.ms).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::jobmanager::view::TaskManagerView;

    fn view(workers: std::ops::Range<usize>) -> ClusterView {
        let worker = |id: usize| TaskManagerView {
            id: id.to_string(),
            exchange_address: String::new(),
            slots: 2,
            free_slots: 1,
            started_ms: 0,
            connected: true,
            last_heartbeat_ms: 0,
            process: ProcessStatus { resident_bytes: id as u64, ..ProcessStatus::default() },
            ahead_ms: 0,
        };
        ClusterView {
            is_leader: true,
            task_managers: workers.map(worker).collect(),
            ..ClusterView::default()
        }
    }

    #[test]
    fn at_capacity_only_histories_of_departed_entities_are_evicted() {
        let trends = Trends::default();
        let process = ProcessStatus::default();
        let at = |ms| ClockReading { ms, unix_ms: 1_000_000 };
        let window_of = |id: usize| trends.window(&TrendSubject::TaskManager(id.to_string()), 15, at(10_000));

        trends.record_sample(at(5_000), &view(0..MAX_ENTITIES + 9), &process, Some([1.0, 2.0]));
        trends.record_sample(at(10_000), &view(0..MAX_ENTITIES + 9), &process, None);
        assert!((0..MAX_ENTITIES - 1).all(|id| window_of(id).is_some()) && window_of(MAX_ENTITIES).is_none());
        assert!(trends.window(&TrendSubject::Cluster, 15, at(10_000)).is_some());
        let (measures, window) = window_of(150).expect("the history should be retained");
        assert_eq!((measures[0].0, &window.values[0]), ("memory_bytes", &vec![Some(150.0); 2]));

        for round in 3..5 {
            trends.record_sample(at(round * 5_000), &view(100..MAX_ENTITIES + 9), &process, None);
        }
        assert!((100..MAX_ENTITIES + 9).all(|id| window_of(id).is_some()));
        assert_eq!(trends.0.lock().histories.len(), MAX_ENTITIES);

        trends.record_sample(at(25_000), &ClusterView::default(), &process, None);
        assert!(trends.0.lock().histories.is_empty());
    }

    #[test]
    fn wall_clock_jump_does_not_affect_the_history() {
        let trends = Trends::default();
        let at = |ms: u64, jump: i64| ClockReading { ms, unix_ms: 1_000_000_000 + ms as i64 + jump };
        for (ms, jump) in [(5_000, 0), (10_000, 3_600_000), (15_000, -7_200_000), (20_000, 0)] {
            trends.record_sample(at(ms, jump), &view(0..1), &ProcessStatus::default(), None);
        }
        let (_, window) = trends
            .window(&TrendSubject::TaskManager("0".into()), 15, at(20_000, 0))
            .expect("the history should be retained");
        assert_eq!((window.from_ms, window.values[0].len()), (1_000_005_000, 4));
    }
}
