//! Derives alert conditions from the leader's view of its jobs and TaskManagers. Performs no I/O.
//!
//! Rates and intervals need two observations, which a new leader does not have yet. Until it does, it reports
//! the condition as unknown ([`AlertCondition::text`] is `None`), so a leader change neither fires nor resolves an
//! alert.

use std::collections::{BTreeMap, VecDeque};

use streamkeeper_cluster_alerts::core::AlertCondition;
use streamkeeper_cluster_alerts::rules::{
    BACK_PRESSURE, DEADLOCK, EVENT_TIME, JOB_FAILED, JOB_RESTARTS, LATE_ROWS, LOSSY_PLAN, MALFORMED_ROWS,
    ROWS_LOST, Rule, SKEW, SLOTS, TASK_HANGS,
};
use streamkeeper_cluster_alerts::settings::Settings;
use streamkeeper_coordination::jobs::JobState;
use streamkeeper_dataflow::notice::Kind;
use streamkeeper_dataflow::stall::STALL_MESSAGE;

use super::{checkpoints, tasks};
use crate::jobmanager::view::{ClusterView, Failure, JobView, NoticeView, WAITS_FOR_SLOTS};

/// Fewer late or malformed rows than this never raise an alert, whatever their share.
const MIN_AFFECTED_ROWS: u64 = 10;

/// A split that holds back the watermark is reported at least this often.
const HELD_BACK_REPORT_INTERVAL_MS: i64 = 75 * 1_000;

/// Event time that is this far ahead of the wall clock is attributed to a producer's wrong clock.
const MAX_EVENT_TIME_LEAD_SECONDS: i64 = 60;

/// The window over which event-time progress is compared with the wall clock.
const PACE_WINDOW_MS: i64 = 5_000;

/// How long a job's problems are attributed to the loss of a TaskManager, at most.
const LOSS_IMPACT_MS: i64 = 3_600_000;

/// Number of samples retained for a rate, spread evenly over its window.
const SAMPLES_PER_WINDOW: i64 = 20;

/// Earlier observations of all jobs, by job id.
#[derive(Debug, Default)]
pub(super) struct JobObservations(BTreeMap<String, JobObservation>);

#[derive(Debug)]
struct JobObservation {
    /// When the job was first observed.
    since: i64,
    /// The job's watermark at the first observation, and its lowest event-time lag since.
    event_time: Option<(i64, i64)>,
    pace: EventTimePace,
    restarts: CounterWindow,
    read: CounterWindow,
    late: CounterWindow,
    malformed: CounterWindow,
}

/// How fast event time advances relative to the wall clock.
#[derive(Debug, Default)]
struct EventTimePace {
    /// The wall-clock time and the event time of the last sample.
    last: Option<(i64, i64)>,
    /// Whether event time advances faster than the wall clock, because the job is processing a backlog or old
    /// rows at full speed.
    is_catching_up: bool,
}

impl EventTimePace {
    fn look(&mut self, event_time: i64, now: i64) {
        let (at, before) = *self.last.get_or_insert((now, event_time));
        let passed = now - at;
        if !(0..PACE_WINDOW_MS).contains(&passed) {
            self.is_catching_up = event_time - before > passed + passed / 5;
            self.last = Some((now, event_time));
        }
    }
}

/// The increase of a counter over a sliding window.
#[derive(Debug, Default)]
struct CounterWindow {
    last: Option<u64>,
    total: u64,
    /// Samples of time and total. The first one is at the start of the window.
    looks: VecDeque<(i64, u64)>,
}

impl CounterWindow {
    /// Records the counter's current value. The counter resets when tasks restart.
    fn add(&mut self, value: u64, within: i64, now: i64) {
        let last = self.last.replace(value).unwrap_or(value);
        self.total += if value >= last { value - last } else { value };
        if self.looks.back().is_none_or(|(at, _)| now - at >= within / SAMPLES_PER_WINDOW || *at > now) {
            self.looks.push_back((now, self.total));
        }
        while self.looks.get(1).is_some_and(|(at, _)| now - at >= within) {
            self.looks.pop_front();
        }
    }

    fn within(&self) -> u64 {
        self.total - self.looks.front().map_or(self.total, |(_, total)| *total)
    }

    /// Whether the samples cover the whole window.
    fn is_known(&self, within: i64, now: i64) -> bool {
        self.looks.front().is_some_and(|(at, _)| now - at >= within)
    }
}

/// A job's name in alert texts.
pub(super) fn called(job: &JobView) -> String {
    let id = job.id.get(..8).unwrap_or(&job.id);
    if job.name.is_empty() { format!("job {id}") } else { format!("job {} ({id})", job.name) }
}

/// Sums a metric over all subtasks, or only over those of sources.
fn sum(job: &JobView, of_sources: bool, name: &str) -> u64 {
    let vertices = job.vertices.iter().filter(|vertex| !of_sources || vertex.shape.is_source);
    let values = vertices.flat_map(|vertex| &vertex.subtasks).filter_map(|subtask| subtask.metric(name));
    values.map(|value| value.unsigned_abs()).sum()
}

impl JobObservations {
    /// Evaluates the rules for jobs.
    pub(super) fn look(&mut self, view: &ClusterView, settings: &Settings, now: i64) -> Vec<AlertCondition> {
        let mut causes = Vec::new();
        // Queries raise no alerts, because their clients see the outcome directly.
        let jobs: Vec<&JobView> = view.jobs.iter().filter(|job| !job.is_query).collect();
        let live: BTreeMap<&str, &JobView> =
            jobs.iter().filter(|job| !job.state.is_terminal()).map(|job| (&*job.id, *job)).collect();
        self.0.retain(|id, _| live.contains_key(&**id));
        causes.extend(failed(&jobs, settings, now));
        causes.extend(jobs.iter().filter_map(|job| lost(job, settings, now)));
        causes.extend(live.values().filter_map(|job| deadlocked(job, settings, now)));
        for job in live.into_values() {
            causes.extend(lossy_plan(job));
            causes.extend(checkpoints::files_lost(job, settings, now));
            let known = self.0.entry(job.id.clone()).or_insert_with(|| JobObservation {
                since: now,
                event_time: None,
                pace: EventTimePace::default(),
                restarts: CounterWindow::default(),
                read: CounterWindow::default(),
                late: CounterWindow::default(),
                malformed: CounterWindow::default(),
            });
            let has_lost = has_lost(job, now);
            let seen = known.look(job, settings, now).into_iter();
            causes.extend(seen.map(|(rule, text)| AlertCondition {
                has_lost,
                ..AlertCondition::new(rule, &*job.id, text)
            }));
        }
        causes
    }
}

/// Whether a job has lost a TaskManager recently, or waits for the slots that it had.
fn has_lost(job: &JobView, now: i64) -> bool {
    let is_loss = |failure: &Failure| {
        failure.task.is_none() && !failure.worker.is_empty() && now - failure.at_ms < LOSS_IMPACT_MS
    };
    let waits = job.problems.iter().any(|problem| problem.starts_with(WAITS_FOR_SLOTS));
    job.failures.entries.iter().any(is_loss) || (waits && job.started_ms > 0)
}

/// Detects recently failed jobs that have not been resubmitted.
fn failed(jobs: &[&JobView], settings: &Settings, now: i64) -> Vec<AlertCondition> {
    let within = settings.time_ms(&JOB_FAILED);
    let ended = |job: &&&JobView| {
        job.state == JobState::Failed && i64::try_from(job.ended_ms).is_ok_and(|ended| now - ended < within)
    };
    let follows = |failed: &JobView, job: &JobView| {
        job.name == failed.name
            && job.submitted_ms >= failed.ended_ms
            && !matches!(job.state, JobState::Failed | JobState::Created)
    };
    let failed = jobs.iter().filter(ended).filter(|failed| !jobs.iter().any(|job| follows(failed, job)));
    let cause = |job: &&JobView| {
        let error = job.error.as_deref().unwrap_or("the cause is unknown");
        let text = format!("{} has failed: {error}", called(job));
        AlertCondition {
            happened: i64::try_from(job.ended_ms).ok(),
            has_lost: has_lost(job, now),
            ..AlertCondition::new(&JOB_FAILED, &*job.id, Some(text))
        }
    };
    failed.map(cause).collect()
}

/// Detects that a job has lost rows recently, whether or not it still runs.
fn lost(job: &JobView, settings: &Settings, now: i64) -> Option<AlertCondition> {
    let within = settings.time_ms(&ROWS_LOST);
    let of_late = |notice: &&NoticeView| notice.kind.is_loss() && now - notice.last_ms < within;
    let last = job.notices.iter().filter(of_late).max_by_key(|notice| notice.last_ms)?;
    let text = Some(format!("{}: {}", called(job), last.sentence()));
    Some(AlertCondition { happened: Some(last.last_ms), ..AlertCondition::new(&ROWS_LOST, &*job.id, text) })
}

/// Whether a job's plan can lose rows. That is unknown until this leader has planned the job.
fn lossy_plan(job: &JobView) -> Option<AlertCondition> {
    let text = match &job.notices.plan {
        Some(plan) => Some(format!("{}: {}", called(job), plan.loss_warning()?)),
        None if job.vertices.is_empty() => None,
        None => return None,
    };
    Some(AlertCondition::new(&LOSSY_PLAN, &*job.id, text))
}

/// The latest deadlock of a job, if it is recent.
fn deadlocked(job: &JobView, settings: &Settings, now: i64) -> Option<AlertCondition> {
    let last = job.failures.entries.iter().rfind(|failure| failure.message.starts_with(STALL_MESSAGE))?;
    let text = Some(format!("{}: {}", called(job), last.message));
    let cause =
        AlertCondition { happened: Some(last.at_ms), ..AlertCondition::new(&DEADLOCK, &*job.id, text) };
    (now - last.at_ms < settings.time_ms(&DEADLOCK)).then_some(cause)
}

/// Matching rules, each with a description of the condition, or `None` if it is unknown yet.
pub(super) type RuleMatches = Vec<(&'static Rule, Option<String>)>;

impl JobObservation {
    fn look(&mut self, job: &JobView, settings: &Settings, now: i64) -> RuleMatches {
        let mut seen = self.restarts(job, settings, now);
        seen.extend(checkpoints::look(job, self.since, settings, now));
        if let Some(reason) = job.problems.iter().find(|problem| problem.starts_with(WAITS_FOR_SLOTS)) {
            seen.push((&SLOTS, Some(format!("{}: {reason}", called(job)))));
        }
        // A leader that has just taken over has not heard from the tasks yet.
        let has_metrics =
            job.vertices.iter().flat_map(|v| &v.subtasks).any(|subtask| !subtask.metrics.is_empty());
        if !has_metrics {
            let unknown = [&TASK_HANGS, &SKEW, &BACK_PRESSURE, &EVENT_TIME, &LATE_ROWS, &MALFORMED_ROWS];
            seen.extend(unknown.map(|rule| (rule, None)));
            return seen;
        }
        seen.extend(self.event_time(job, settings, now));
        seen.extend(tasks::look(job, settings, self.pace.is_catching_up));
        seen.extend(self.rows(job, settings, now));
        seen
    }

    fn restarts(&mut self, job: &JobView, settings: &Settings, now: i64) -> RuleMatches {
        let within = settings.time_ms(&JOB_RESTARTS);
        self.restarts.add(u64::from(job.restarts), within, now);
        // For a recently submitted job, restarts before the first observation count too.
        let is_young = i64::try_from(job.submitted_ms).is_ok_and(|submitted| now - submitted < within);
        let restarts = self.restarts.within().max(if is_young { u64::from(job.restarts) } else { 0 });
        let cause = || {
            let last =
                job.failures.entries.back().map(|failure| format!("; last failure: {}", failure.message));
            format!("{} was restarted {restarts} times{}", called(job), last.unwrap_or_default())
        };
        if restarts as f64 >= settings.threshold(&JOB_RESTARTS).max(1.0) {
            vec![(&JOB_RESTARTS, Some(cause()))]
        } else if !self.restarts.is_known(within, now) {
            vec![(&JOB_RESTARTS, None)]
        } else {
            Vec::new()
        }
    }

    fn event_time(&mut self, job: &JobView, settings: &Settings, now: i64) -> RuleMatches {
        // The notice is repeated for as long as the watermark is held back.
        let held_back = job.notices.iter().filter(|notice| notice.kind == Kind::HeldBack);
        if let Some(notice) =
            held_back.filter(|notice| now - notice.last_ms < HELD_BACK_REPORT_INTERVAL_MS).last()
        {
            return vec![(&EVENT_TIME, Some(format!("{}: {}", called(job), notice.text)))];
        }
        let Some(slowest) = job.event_time() else { return Vec::new() };
        self.pace.look(slowest, now);
        let behind = now.saturating_sub(slowest);
        let (first, least) = self.event_time.unwrap_or((slowest, behind));
        self.event_time = Some((first, least.min(behind)));
        let fallen = behind.saturating_sub(least) / 1_000;
        if (fallen as f64) < settings.threshold(&EVENT_TIME).max(1.0) {
            // The watermark may have stalled before this leader took over.
            return if slowest <= first { vec![(&EVENT_TIME, None)] } else { Vec::new() };
        }
        let text =
            format!("{}: its event-time lag has grown by {fallen} s, to {} s", called(job), behind / 1_000);
        vec![(&EVENT_TIME, Some(text))]
    }

    fn rows(&mut self, job: &JobView, settings: &Settings, now: i64) -> RuleMatches {
        let read = sum(job, true, "numRecordsIn");
        let (late, malformed) =
            (sum(job, false, "numLateRecordsDropped"), sum(job, false, "numRecordsInErrors"));
        let longest = settings.time_ms(&LATE_ROWS).max(settings.time_ms(&MALFORMED_ROWS));
        self.read.add(read, longest, now);
        // One row with a future timestamp makes all others late.
        let ahead = job
            .event_time()
            .map(|time| (time - now) / 1_000)
            .filter(|ahead| *ahead >= MAX_EVENT_TIME_LEAD_SECONDS);
        let ahead = ahead.map(|ahead| {
            format!(
                ": its event time is {ahead} s ahead of the wall clock, because the producer of some row \
             has a wrong clock"
            )
        });
        let mut seen = Vec::new();
        for (rule, growth, value, what) in [
            (&LATE_ROWS, &mut self.late, late, "were dropped as late"),
            (&MALFORMED_ROWS, &mut self.malformed, malformed, "were malformed"),
        ] {
            let within = settings.time_ms(rule);
            growth.add(value, within, now);
            let rows = growth.within();
            let percent = rows as f64 * 100.0 / self.read.within().max(rows).max(1) as f64;
            if rows >= MIN_AFFECTED_ROWS && percent >= settings.threshold(rule) {
                let why = ahead.as_deref().filter(|_| rule.name == LATE_ROWS.name).unwrap_or_default();
                let text = format!(
                    "{}: {rows} rows {what} within {} s ({percent:.1} %){why}",
                    called(job),
                    within / 1_000
                );
                seen.push((rule, Some(text)));
            } else if !growth.is_known(within, now) {
                seen.push((rule, None));
            }
        }
        seen
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use streamkeeper_coordination::jobs::Job;
    use streamkeeper_dataflow::config::Config;
    use streamkeeper_dataflow::element::BarrierKind;
    use streamkeeper_dataflow::time::MIN_WATERMARK;

    use super::*;
    use crate::jobmanager::view::{
        CheckpointHistory, CheckpointOutcome, CheckpointSettingsView, CheckpointView, SubtaskView,
        VertexDescription, VertexView, of_documents,
    };

    const SECOND: i64 = 1_000;

    fn job(id: &str) -> JobView {
        JobView { name: "hourly".into(), state: JobState::Running, ..of_documents(id, &Job::default()) }
    }

    fn with_metrics(metrics: &[(&'static str, i64)], waits: f64) -> JobView {
        let shape = VertexDescription {
            name: "flights[Source]".into(),
            parallelism: 1,
            is_source: true,
            is_unbounded: true,
            ..VertexDescription::default()
        };
        let subtask = SubtaskView {
            state: "RUNNING",
            since: Vec::new(),
            attempt: 0,
            worker: String::new(),
            metrics: metrics.to_vec(),
            rates: vec![("backPressuredTimeMsPerSecond", waits)],
            operators: Vec::new(),
            call: None,
            hot_key: None,
            own: Vec::new(),
        };
        JobView {
            vertices: vec![VertexView { shape: Arc::new(shape), subtasks: vec![subtask] }],
            ..job("ab")
        }
    }

    fn names(memory: &mut JobObservations, jobs: Vec<JobView>, now: i64) -> Vec<&'static str> {
        let causes = memory.look(&ClusterView { jobs, ..ClusterView::default() }, &Settings::default(), now);
        causes.iter().filter(|cause| cause.text.is_some()).map(|cause| cause.rule.name).collect()
    }

    #[test]
    fn failed_job_alert_resolves_on_resubmission_or_after_a_day() {
        let failed =
            JobView { state: JobState::Failed, ended_ms: 5_000, error: Some("no room".into()), ..job("a") };
        let look = |jobs: Vec<JobView>, now| names(&mut JobObservations::default(), jobs, now);
        assert_eq!(look(vec![failed.clone()], 6_000), ["job-failed"]);
        assert!(look(vec![failed.clone()], 25 * 3_600_000).is_empty());
        let query = JobView { is_query: true, ..failed.clone() };
        assert!(look(vec![query], 6_000).is_empty(), "whoever made it has seen that");
        let again = JobView { submitted_ms: 7_000, ..job("b") };
        assert!(look(vec![failed.clone(), again.clone()], 8_000).is_empty());
        assert_eq!(look(vec![failed, JobView { name: "other".into(), ..again }], 8_000), ["job-failed"]);
    }

    #[test]
    fn a_deadlock_is_alerted_for_ten_minutes() {
        let mut stalled = job("a");
        let message = format!("{STALL_MESSAGE}: a is backpressured by b");
        Arc::make_mut(&mut stalled.failures).add(Failure {
            at_ms: 0,
            message,
            task: None,
            worker: String::new(),
        });
        assert_eq!(names(&mut JobObservations::default(), vec![stalled.clone()], 599 * SECOND), ["deadlock"]);
        assert!(names(&mut JobObservations::default(), vec![stalled], 600 * SECOND).is_empty());
    }

    #[test]
    fn restarts_count_only_within_the_window() {
        let mut memory = JobObservations::default();
        let mut seen = Vec::new();
        for minute in 0..40 {
            let restarts = u32::try_from(minute).expect("few").min(5);
            let found = names(&mut memory, vec![JobView { restarts, ..job("a") }], minute * 60 * SECOND);
            seen.push(found.contains(&"job-restarts"));
        }
        let (begin, end) = (seen.iter().position(|fires| *fires), seen.iter().rposition(|fires| *fires));
        assert_eq!((begin, seen[begin.unwrap()..=end.unwrap()].iter().all(|fires| *fires)), (Some(3), true));
        assert!((9..14).contains(&end.unwrap()), "{seen:?}");
    }

    #[test]
    fn missing_checkpoint_is_detected_relative_to_the_job_interval() {
        let checkpoint = |completed: Option<i64>, took: i64| CheckpointView {
            id: 1,
            kind: BarrierKind::Checkpoint,
            savepoint: None,
            triggered_ms: completed.unwrap_or(0) - took,
            outcome: completed.map_or(CheckpointOutcome::InProgress, CheckpointOutcome::Completed),
            passed: BTreeMap::new(),
            acknowledged: BTreeMap::new(),
            operators: BTreeMap::new(),
        };
        let look = |memory: &mut JobObservations, checkpoint, now| {
            let history =
                CheckpointHistory { checkpoints: [checkpoint].into(), ..CheckpointHistory::default() };
            let settings = Config::default().job();
            let checkpointing = CheckpointSettingsView {
                interval_ms: Some(1_000),
                ..CheckpointSettingsView::from(&settings)
            };
            let job = JobView { history: Arc::new(history), checkpointing: Some(checkpointing), ..job("a") };
            names(memory, vec![job], now)
        };
        let mut memory = JobObservations::default();
        assert!(look(&mut memory, checkpoint(None, 0), 0).is_empty());
        assert_eq!(look(&mut memory, checkpoint(None, 0), 5_000), ["slow-checkpoint", "no-checkpoint"]);
        assert!(look(&mut memory, checkpoint(Some(6_000), 10), 10_000).is_empty());
        assert_eq!(look(&mut memory, checkpoint(Some(6_000), 10), 11_000), ["no-checkpoint"]);
        assert!(look(&mut memory, checkpoint(Some(6_000), 4_000), 20_000).is_empty());
    }

    #[test]
    fn late_rows_alert_depends_on_their_share() {
        let mut memory = JobObservations::default();
        let mut look = |read, late, second| {
            let job = with_metrics(&[("numRecordsIn", read), ("numLateRecordsDropped", late)], 0.0);
            names(&mut memory, vec![job], second * SECOND)
        };
        assert!(look(1_000, 900, 0).is_empty(), "what was before this leader is not of late");
        assert!(look(11_000, 950, 10).is_empty());
        assert_eq!(look(12_000, 1_200, 20), ["late-rows"]);
        // The task has restarted, which resets its counters.
        assert_eq!(look(10, 0, 30), ["late-rows"]);
        assert!(look(20, 0, 100).is_empty());
    }

    #[test]
    fn stalled_watermark_raises_an_alert_but_a_replay_does_not() {
        let mut memory = JobObservations::default();
        let mut look = |watermark, second| {
            names(
                &mut memory,
                vec![with_metrics(&[("currentInputWatermark", watermark)], 0.0)],
                second * SECOND,
            )
        };
        assert!(look(MIN_WATERMARK, 0).is_empty());
        for second in 0..1_000 {
            assert!(look(-1_000_000_000 + second * 5 * SECOND, second).is_empty());
        }
        let last = -1_000_000_000 + 5_000 * SECOND;
        assert!(look(last, 1_200).is_empty());
        assert_eq!(look(last, 1_400), ["event-time"]);
        assert!(look(last + 500 * SECOND, 1_410).is_empty());
    }

    #[test]
    fn missing_slots_and_backpressure_raise_alerts() {
        let mut waits = with_metrics(&[("numRecordsIn", 1)], 950.0);
        waits.problems = vec![format!("{WAITS_FOR_SLOTS}: 4 needed, 2 available")];
        assert_eq!(names(&mut JobObservations::default(), vec![waits], 0), ["slots", "back-pressure"]);
        for (waits, seen) in [(1_000.0, &["back-pressure"][..]), (450.0, &["back-pressure"]), (50.0, &[])] {
            let stuck = with_metrics(&[("numRecordsIn", 1)], waits);
            assert_eq!(names(&mut JobObservations::default(), vec![stuck], 0), seen);
        }
    }
}
