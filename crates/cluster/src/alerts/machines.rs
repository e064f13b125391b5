//! Alert conditions for processes and hosts: a lost TaskManager, low memory, a nearly full checkpoint disk,
//! clock skew. Performs no I/O.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::PathBuf;

use streamkeeper_cluster_alerts::core::AlertCondition;
use streamkeeper_cluster_alerts::rules::{
    CHECKPOINT_DISK, CLOCK, INCOMPATIBLE_RELEASE, MEMORY, TASKMANAGERS_DIE,
};
use streamkeeper_cluster_alerts::settings::Settings;

use crate::jobmanager::view::{ClusterView, TaskManagerView};
use crate::rpc::rejections;

/// A TaskManager that is disconnected for this long without having shut down is considered dead.
const DEATH_TIMEOUT_MS: i64 = 2_000;

/// This much free disk space or memory never raises an alert, however small a share of the total it is.
const AMPLE_DISK_BYTES: u64 = 50 << 30;
const AMPLE_MEMORY_BYTES: u64 = 16 << 30;

/// Maximum number of departed TaskManagers that are remembered.
const MAX_DEPARTED: usize = 32;

/// Maximum number of jobs that an alert lists.
const MAX_LISTED_JOBS: usize = 3;

/// Used and free space of the file system that holds a directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct DiskUsage {
    pub(super) directory: PathBuf,
    /// The used and the available bytes.
    pub(super) used: u64,
    pub(super) free: u64,
}

/// Tracks current and departed TaskManagers across evaluations.
#[derive(Debug, Default)]
pub(super) struct TaskManagerTracker {
    /// The TaskManagers that are connected or were at the last evaluation, with their jobs.
    tracked: BTreeMap<String, TrackedTaskManager>,
    /// The departed TaskManagers, oldest first.
    departed: VecDeque<DepartedTaskManager>,
    /// The time of this leader's first evaluation.
    first_evaluation_ms: Option<i64>,
}

#[derive(Debug, Default)]
struct TrackedTaskManager {
    jobs: BTreeSet<String>,
    lost_since: Option<i64>,
}

#[derive(Debug)]
struct DepartedTaskManager {
    worker: String,
    departed_at: i64,
    /// Whether the TaskManager left without a graceful shutdown.
    has_died: bool,
    jobs: BTreeSet<String>,
}

impl TaskManagerTracker {
    /// Evaluates the rules for TaskManagers and their hosts.
    pub(super) fn evaluate(
        &mut self,
        view: &ClusterView,
        settings: &Settings,
        now: i64,
    ) -> Vec<AlertCondition> {
        self.update_membership(view, now);
        let mut conditions = detect_low_memory(view, settings);
        conditions.extend(super::spill::evaluate(
            &view.jobs,
            *self.first_evaluation_ms.get_or_insert(now),
            settings,
            now,
        ));
        conditions.extend(detect_clock_skew(view, settings));
        conditions.extend(self.detect_repeated_deaths(view, settings, now));
        conditions
    }

    /// Names the most recently departed TaskManagers.
    pub(super) fn recently_departed_names(&self, count: u64) -> String {
        let count = usize::try_from(count).unwrap_or(usize::MAX).min(MAX_LISTED_JOBS);
        let names: Vec<&str> =
            self.departed.iter().rev().take(count).map(|departed| &*departed.worker).collect();
        names.join(", ")
    }

    fn update_membership(&mut self, view: &ClusterView, now: i64) {
        let mut jobs: BTreeMap<&str, BTreeSet<String>> = BTreeMap::new();
        for job in view.jobs.iter().filter(|job| !job.state.is_terminal()) {
            for subtask in job.vertices.iter().flat_map(|vertex| &vertex.subtasks) {
                let worker_jobs = jobs.entry(&subtask.worker).or_default();
                if !worker_jobs.contains(&job.id) {
                    worker_jobs.insert(job.id.clone());
                }
            }
        }

        let members: BTreeMap<&str, bool> =
            view.task_managers.iter().map(|worker| (&*worker.id, worker.connected)).collect();
        for (id, _) in members.iter().filter(|(_, is_connected)| **is_connected) {
            let jobs = jobs.remove(id).unwrap_or_default();
            self.tracked.insert((*id).to_owned(), TrackedTaskManager { jobs, lost_since: None });
            // A TaskManager that has reconnected no longer counts as departed.
            self.departed.retain(|departed| departed.worker != *id);
        }

        let departed = &mut self.departed;
        self.tracked.retain(|id, tracked| {
            let has_died = match members.get(&**id) {
                Some(true) => return true,
                Some(false) if now - *tracked.lost_since.get_or_insert(now) < DEATH_TIMEOUT_MS => {
                    return true;
                }
                found => found.is_some(),
            };
            let jobs = std::mem::take(&mut tracked.jobs);
            departed.push_back(DepartedTaskManager { worker: id.clone(), departed_at: now, has_died, jobs });
            false
        });
        let excess = departed.len().saturating_sub(MAX_DEPARTED);
        departed.drain(..excess);
    }

    /// Detects TaskManagers that keep dying while they run the same job.
    fn detect_repeated_deaths(
        &self,
        view: &ClusterView,
        settings: &Settings,
        now: i64,
    ) -> Option<AlertCondition> {
        let window_ms = settings.time_ms(&TASKMANAGERS_DIE);
        // Do not count a TaskManager that still has its znode: it may merely be partitioned from the leader.
        let is_member = |departed: &DepartedTaskManager| {
            view.task_managers.iter().any(|worker| worker.id == departed.worker)
        };
        let died: Vec<&DepartedTaskManager> = self
            .departed
            .iter()
            .filter(|departed| {
                departed.has_died && now - departed.departed_at < window_ms && !is_member(departed)
            })
            .collect();
        if (died.len() as f64) < settings.threshold(&TASKMANAGERS_DIE).max(2.0) {
            return None;
        }

        let (first, others) = died.split_first()?;
        let suspects =
            first.jobs.iter().filter(|job| others.iter().all(|departed| departed.jobs.contains(*job)));
        let suspects: Vec<String> = suspects
            .map(|id| {
                view.jobs
                    .iter()
                    .find(|job| job.id == *id)
                    .map_or_else(|| id.clone(), super::observe::job_label)
            })
            .collect();

        let named = suspects.iter().take(MAX_LISTED_JOBS).map(String::as_str).collect::<Vec<_>>().join(", ");
        let text = match suspects.len() {
            0 => return None,
            1 => format!("{} TaskManagers have died, each while running {named}", died.len()),
            _ => format!("{} TaskManagers have died, each while running these jobs: {named}", died.len()),
        };
        Some(AlertCondition::of_cluster(&TASKMANAGERS_DIE, text))
    }
}

fn bytes_to_gib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 30)
}

fn detect_low_memory(view: &ClusterView, settings: &Settings) -> Vec<AlertCondition> {
    view.task_managers.iter().filter_map(|worker| low_memory_condition(worker, settings)).collect()
}

/// Returns the alert condition for a TaskManager whose host is low on memory.
fn low_memory_condition(worker: &TaskManagerView, settings: &Settings) -> Option<AlertCondition> {
    let process = &worker.process;
    let free_percent = 100.0 * process.free_bytes as f64 / process.physical_bytes as f64;
    // The total is 0 outside Linux, where memory figures are unavailable, so raise no alert then.
    let is_low = worker.connected
        && process.physical_bytes > 0
        && process.free_bytes < AMPLE_MEMORY_BYTES
        && free_percent <= settings.threshold(&MEMORY);
    let text = || {
        format!(
            "TaskManager {}: {free_percent:.0} % of memory is free, {:.1} of {:.1} GiB; the process uses \
             {:.1} GiB",
            worker.id,
            bytes_to_gib(process.free_bytes),
            bytes_to_gib(process.physical_bytes),
            bytes_to_gib(process.resident_bytes)
        )
    };
    is_low.then(|| AlertCondition::new(&MEMORY, &*worker.id, Some(text())))
}

/// Detects clock skew relative to this JobManager. If all clocks differ, the JobManager's own is blamed.
fn detect_clock_skew(view: &ClusterView, settings: &Settings) -> Vec<AlertCondition> {
    let max_skew_ms = settings.threshold(&CLOCK).max(0.1) * 1e3;
    let workers: Vec<&TaskManagerView> =
        view.task_managers.iter().filter(|worker| worker.connected).collect();
    let skewed: Vec<&&TaskManagerView> =
        workers.iter().filter(|worker| worker.ahead_ms.abs() as f64 >= max_skew_ms).collect();
    let describe_offset = |ahead_ms: i64| {
        let seconds = ahead_ms.unsigned_abs() as f64 / 1e3;
        format!("{seconds:.0} s {}", if ahead_ms > 0 { "ahead of" } else { "behind" })
    };
    if let [first, _, ..] = skewed[..]
        && skewed.len() == workers.len()
        && skewed.iter().all(|worker| (worker.ahead_ms - first.ahead_ms).abs() as f64 <= max_skew_ms)
    {
        let text = format!(
            "the leading JobManager's clock is {} those of all TaskManagers",
            describe_offset(-first.ahead_ms)
        );
        return vec![AlertCondition::of_cluster(&CLOCK, text)];
    }

    let to_condition = |worker: &&&TaskManagerView| {
        let text = format!(
            "the clock of TaskManager {} is {} the JobManager's",
            worker.id,
            describe_offset(worker.ahead_ms)
        );
        AlertCondition::new(&CLOCK, &*worker.id, Some(text))
    };
    skewed.iter().map(to_condition).collect()
}

/// Returns an alert condition for each peer that the leader rejects. `peers` holds their protocol versions.
pub(super) fn rejected_peers(peers: &BTreeMap<String, u32>) -> Vec<AlertCondition> {
    let to_condition = |(peer, protocol): (&String, &u32)| {
        let text = format!("process {peer} is rejected: {}", rejections::describe_mismatch(*protocol));
        AlertCondition::new(&INCOMPATIBLE_RELEASE, &**peer, Some(text))
    };
    peers.iter().map(to_condition).collect()
}

/// Detects checkpoint disks that are nearly full.
pub(super) fn detect_full_disks(disks: &[DiskUsage], settings: &Settings) -> Vec<AlertCondition> {
    let to_condition = |disk: &DiskUsage| {
        let percent = 100.0 * disk.used as f64 / (disk.used + disk.free).max(1) as f64;
        let directory = disk.directory.display();
        let text = format!(
            "the checkpoint disk is {percent:.0} % full: {:.1} GiB are free in {directory}",
            bytes_to_gib(disk.free)
        );
        (percent >= settings.threshold(&CHECKPOINT_DISK) && disk.free < AMPLE_DISK_BYTES)
            .then(|| AlertCondition::of_cluster(&CHECKPOINT_DISK, text))
    };
    disks.iter().filter_map(to_condition).take(1).collect()
}

#[cfg(test)]
mod tests {
    use streamkeeper_coordination::jobs::Job;
    use streamkeeper_dataflow::monitoring::process::ProcessStatus;

    use super::*;
    use crate::jobmanager::view::lag::tests::job_of;
    use crate::jobmanager::view::{JobView, view_from_documents};

    fn worker(id: &str, connected: bool) -> TaskManagerView {
        let process =
            ProcessStatus { physical_bytes: 100 << 30, free_bytes: 50 << 30, ..ProcessStatus::default() };
        TaskManagerView { id: id.into(), connected, process, ..TaskManagerView::default() }
    }

    /// A job with a subtask on each of these TaskManagers.
    fn job(id: &str, workers: &[&str]) -> JobView {
        let mut job = JobView { id: id.into(), ..job_of(&[(&[], &vec![&[][..]; workers.len()])]) };
        for (subtask, worker) in job.vertices[0].subtasks.iter_mut().zip(workers) {
            subtask.worker = (*worker).to_owned();
        }
        job
    }

    fn texts(conditions: Vec<AlertCondition>) -> Vec<String> {
        conditions.into_iter().filter_map(|cause| cause.text).collect()
    }

    #[test]
    fn low_memory_and_clock_skew_are_reported_per_host() {
        let evaluate = |workers: Vec<TaskManagerView>| {
            let view = ClusterView { task_managers: workers, ..ClusterView::default() };
            texts(TaskManagerTracker::default().evaluate(&view, &Settings::default(), 0))
        };
        assert!(evaluate(vec![worker("a", true), TaskManagerView::default()]).is_empty());
        let mut full = worker("a", true);
        full.process.free_bytes = 6 << 30;
        assert_eq!(
            evaluate(vec![full]),
            ["TaskManager a: 6 % of memory is free, 6.0 of 100.0 GiB; the process uses 0.0 GiB"]
        );
        let skewed = |id, ahead_ms| TaskManagerView { ahead_ms, ..worker(id, true) };
        assert_eq!(
            evaluate(vec![skewed("a", -3_600_000), skewed("b", 30)]),
            ["the clock of TaskManager a is 3600 s behind the JobManager's"]
        );
        assert_eq!(
            evaluate(vec![skewed("a", -9_000), skewed("b", -9_100)]),
            ["the leading JobManager's clock is 9 s ahead of those of all TaskManagers"]
        );
    }

    #[test]
    fn alert_names_the_job_that_keeps_crashing_task_managers() {
        let mut machines = TaskManagerTracker::default();
        let mut evaluate = |workers: &[(&str, bool)], jobs: &[JobView], second: i64| {
            let workers = workers.iter().map(|(id, connected)| worker(id, *connected)).collect();
            let view = ClusterView { task_managers: workers, jobs: jobs.to_vec(), ..ClusterView::default() };
            let conditions = machines.evaluate(&view, &Settings::default(), second * 1_000);
            (texts(conditions), machines.recently_departed_names(1))
        };

        let jobs =
            |bad_job_hosts, good_job_hosts: &[&str]| [job("bad", bad_job_hosts), job("good", good_job_hosts)];
        evaluate(&[("a", true), ("b", true), ("c", true)], &jobs(&["a"], &["a", "b"]), 0);
        evaluate(&[("a", false), ("b", true), ("c", true)], &jobs(&["c"], &["b"]), 1);
        assert_eq!(
            evaluate(&[("a", false), ("b", true), ("c", true)], &jobs(&["c"], &["b"]), 9),
            (vec![], "a".into())
        );

        evaluate(&[("b", true), ("c", false)], &jobs(&["b"], &["b"]), 10);
        let (alerts, _) = evaluate(&[("b", true), ("c", false)], &jobs(&["b"], &["b"]), 15);
        assert!(alerts.is_empty(), "c still has its session");
        let (alerts, lost) = evaluate(&[("b", true)], &jobs(&["b"], &["b"]), 20);
        assert_eq!(
            (alerts, &*lost),
            (vec!["2 TaskManagers have died, each while running job hourly (bad)".to_owned()], "c")
        );

        assert!(
            evaluate(&[("b", true)], &jobs(&["b"], &["b"]), 2_000).0.is_empty(),
            "old deaths should expire"
        );

        // A TaskManager that is stopped deregisters at once.
        evaluate(&[], &[view_from_documents("x", &Job::default())], 2_001);
        assert!(!machines.departed.back().expect("b").has_died);
    }

    #[test]
    fn nearly_full_disk_raises_an_alert() {
        let disk = |used: u64, free: u64| DiskUsage {
            directory: "/shared".into(),
            used: used << 30,
            free: free << 30,
        };
        let alert_texts = |disk| texts(detect_full_disks(&[disk], &Settings::default()));
        assert!(alert_texts(disk(80, 20)).is_empty() && alert_texts(disk(9_500, 500)).is_empty());
        assert_eq!(
            alert_texts(disk(95, 5)),
            ["the checkpoint disk is 95 % full: 5.0 GiB are free in /shared"]
        );
    }
}
