//! The cluster's metric history of the last hours, for the web UI's charts.
//!
//! The leading JobManager samples jobs, TaskManagers and ZooKeeper every [`INTERVAL`]. A new leader starts
//! with an empty history. Samples use the monotonic clock, and are converted to wall-clock time when they are
//! queried.
//!
//! Invariant: at most [`MAX_KEPT`] entities are tracked, in about 30 KiB each, or 36 MiB in total. A tracked
//! entity stays as long as it exists; beyond the limit, new ones are not tracked.
//!
//! - `ring`: samples in bounded memory; `sample`: the metrics taken from a cluster view. Neither performs I/O

mod ring;
mod sample;

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use self::ring::{Measures, Samples, Window};
use self::sample::Counted;
use crate::jobmanager::view::{ClusterView, ProcessStatus};
use crate::lock::lock;
use crate::time::Now;

/// How often samples are taken.
pub(crate) const INTERVAL: Duration = Duration::from_secs(5);

/// Maximum number of tracked entities: jobs, TaskManagers and the cluster itself.
const MAX_KEPT: usize = 1_280;

/// The entity that a time series describes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Of {
    Cluster,
    Job(String),
    TaskManager(String),
}

impl Of {
    fn measures(&self) -> Measures {
        match self {
            Self::Cluster => sample::OF_CLUSTER,
            Self::Job(_) => sample::OF_JOB,
            Self::TaskManager(_) => sample::OF_PROCESS,
        }
    }
}

/// The metric history that a JobManager has collected while it led.
#[derive(Debug, Default)]
pub(crate) struct Trends(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    looks: u64,
    kept: BTreeMap<Of, Kept>,
}

/// The metric history of one entity.
#[derive(Debug)]
struct Kept {
    /// The look at which it was seen last.
    seen: u64,
    samples: Samples,
    /// Of a job, at that look.
    counted: Option<Counted>,
}

impl State {
    /// `None`: there is no room for it.
    fn of(&mut self, of: Of) -> Option<&mut Kept> {
        if self.kept.len() >= MAX_KEPT && !self.kept.contains_key(&of) {
            let oldest = self.kept.iter().min_by_key(|(_, kept)| kept.seen);
            // What was there at the last look may only come later in this one.
            let gone = oldest.filter(|(_, kept)| kept.seen + 1 < self.looks).map(|(of, _)| of.clone())?;
            self.kept.remove(&gone);
        }
        let new = || Kept { seen: 0, samples: Samples::new(of.measures()), counted: None };
        let kept = self.kept.entry(of.clone()).or_insert_with(new);
        kept.seen = self.looks;
        Some(kept)
    }
}

impl Trends {
    /// Takes a look. `latencies`: of requests to ZooKeeper, median and 99th percentile in milliseconds.
    pub(crate) fn look(
        &self,
        now: Now,
        view: &ClusterView,
        process: &ProcessStatus,
        latencies: Option<[f64; 2]>,
    ) {
        let (now_ms, steady_ms) = (now.unix_ms, steady(now));
        let mut state = self.state();
        if !view.is_leader {
            // Only the leader sees tasks; what it saw once is old.
            state.kept.clear();
            return;
        }
        state.looks += 1;
        if let Some(kept) = state.of(Of::Cluster) {
            kept.samples.add(steady_ms, &sample::of_cluster(view, process, latencies));
        }
        for worker in &view.task_managers {
            let Some(kept) = state.of(Of::TaskManager(worker.id.clone())) else { continue };
            kept.samples.add(steady_ms, &sample::of_process(&worker.process));
        }
        for job in view.jobs.iter().filter(|job| !job.state.is_terminal()) {
            let Some(kept) = state.of(Of::Job(job.id.clone())) else { continue };
            let counted = Counted::of(job, now.ms);
            let before = kept.counted.replace(counted);
            kept.samples.add(steady_ms, &sample::of_job(job, now_ms, counted, before));
        }
    }

    /// What was measured of a job at the last look.
    pub(crate) fn latest(&self, job: &str, measure: &str) -> Option<f64> {
        let state = self.state();
        let kept = state.kept.get(&Of::Job(job.to_owned()))?;
        kept.samples.latest(measure).map(f64::from)
    }

    /// The last quarter of an hour of a measure of a job, in at most `points`.
    pub(crate) fn curve(&self, job: &str, measure: &str, points: usize) -> Vec<Option<f32>> {
        let state = self.state();
        let kept = state.kept.get(&Of::Job(job.to_owned()));
        kept.map(|kept| kept.samples.curve(measure, points)).unwrap_or_default()
    }

    /// The names of what is measured, and the last minutes of it; `None`: nothing was seen.
    pub(crate) fn window(&self, of: &Of, minutes: u32, now: Now) -> Option<(Measures, Window)> {
        let mut window = self.state().kept.get(of)?.samples.window(minutes);
        window.from_ms += now.unix_ms - steady(now);
        Some((of.measures(), window))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.0)
    }
}

fn steady(now: Now) -> i64 {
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
    fn what_is_there_is_kept_and_what_is_gone_gives_way() {
        let trends = Trends::default();
        let process = ProcessStatus::default();
        let at = |ms| Now { ms, unix_ms: 1_000_000 };
        let of = |id: usize| trends.window(&Of::TaskManager(id.to_string()), 15, at(10_000));
        trends.look(at(5_000), &view(0..MAX_KEPT + 9), &process, Some([1.0, 2.0]));
        trends.look(at(10_000), &view(0..MAX_KEPT + 9), &process, None);
        assert!((0..MAX_KEPT - 1).all(|id| of(id).is_some()) && of(MAX_KEPT).is_none());
        assert!(trends.window(&Of::Cluster, 15, at(10_000)).is_some());
        let (measures, window) = of(150).expect("it is kept");
        assert_eq!((measures[0].0, &window.values[0]), ("memory_bytes", &vec![Some(150.0); 2]));
        for look in 3..5 {
            trends.look(at(look * 5_000), &view(100..MAX_KEPT + 9), &process, None);
        }
        assert!((100..MAX_KEPT + 9).all(|id| of(id).is_some()));
        assert_eq!(trends.state().kept.len(), MAX_KEPT);
        trends.look(at(25_000), &ClusterView::default(), &process, None);
        assert!(trends.state().kept.is_empty());
    }

    #[test]
    fn a_clock_that_jumps_and_comes_back_leaves_no_trace() {
        let trends = Trends::default();
        let at = |ms: u64, jump: i64| Now { ms, unix_ms: 1_000_000_000 + ms as i64 + jump };
        for (ms, jump) in [(5_000, 0), (10_000, 3_600_000), (15_000, -7_200_000), (20_000, 0)] {
            trends.look(at(ms, jump), &view(0..1), &ProcessStatus::default(), None);
        }
        let (_, window) = trends.window(&Of::TaskManager("0".into()), 15, at(20_000, 0)).expect("it is kept");
        assert_eq!((window.from_ms, window.values[0].len()), (1_000_005_000, 4));
    }
}
