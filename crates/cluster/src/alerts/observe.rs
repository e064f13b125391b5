//! Derives alert conditions from the leader's view of its jobs and TaskManagers. Performs no I/O.
//!
//! Rates and intervals need two observations, which a new leader does not have yet. Until it does, it reports
//! the condition as unknown ([`AlertCondition::text`] is `None`), so a leader change neither fires nor resolves an
//! alert.

use std::collections::{BTreeMap, VecDeque};

use streamkeeper_cluster_alerts::core::AlertCondition;
use streamkeeper_cluster_alerts::rules::{
    BACK_PRESSURE, BACKFILL_WAITS, DEAD_LETTERS, DEADLOCK, EVENT_TIME, JOB_FAILED, JOB_RESTARTS, LATE_ROWS,
    LOSSY_PLAN, MALFORMED_ROWS, MIRROR_PAUSED, ROWS_LOST, Rule, SKEW, SLOTS, TABLE_STALE, TASK_HANGS,
};
use streamkeeper_cluster_alerts::settings::Settings;
use streamkeeper_coordination::jobs::JobState;
use streamkeeper_dataflow::api::bad_rows::DEAD_LETTERS_METRIC;
use streamkeeper_dataflow::base::notice::Kind;

use super::{checkpoints, tasks};
use crate::jobmanager::view::{ClusterView, Failure, JobView, NoticeView};

/// Fewer late or malformed rows than this never raise an alert, whatever their share.
const MIN_AFFECTED_ROWS: u64 = 10;

/// A split that holds back the watermark is reported at least this often.
const HELD_BACK_REPORT_INTERVAL_MS: i64 = 75 * 1_000;

/// Event time that is this far ahead of the wall clock is attributed to a producer's wrong clock.
const MAX_EVENT_TIME_LEAD_SECONDS: i64 = 60;

/// The window over which event-time progress is compared with the wall clock.
const PACE_WINDOW_MS: i64 = 5_000;

/// How long a job's problems are attributed to the loss of a TaskManager, at most.
const LOSS_ATTRIBUTION_WINDOW_MS: i64 = 3_600_000;

/// Number of samples retained for a rate, spread evenly over its window.
const SAMPLES_PER_WINDOW: i64 = 20;

/// Earlier observations of all jobs, by job id.
#[derive(Debug, Default)]
pub(super) struct JobObservations(BTreeMap<String, JobObservation>);

#[derive(Debug)]
struct JobObservation {
    /// When the job was first observed.
    first_seen_ms: i64,
    /// The job's watermark at the first observation, and the lowest event-time lag observed since then.
    event_time: Option<(i64, i64)>,
    pace: EventTimePace,
    restarts: CounterWindow,
    rows_read: CounterWindow,
    late_rows: CounterWindow,
    malformed_rows: CounterWindow,
    dead_letters: CounterWindow,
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
    fn record(&mut self, event_time: i64, now: i64) {
        let (at, before) = *self.last.get_or_insert((now, event_time));
        let elapsed_ms = now - at;
        if !(0..PACE_WINDOW_MS).contains(&elapsed_ms) {
            self.is_catching_up = event_time - before > elapsed_ms + elapsed_ms / 5;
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
    samples: VecDeque<(i64, u64)>,
}

impl CounterWindow {
    /// Records the counter's current value. The counter resets when tasks restart.
    fn add(&mut self, value: u64, window_ms: i64, now: i64) {
        let last = self.last.replace(value).unwrap_or(value);
        self.total += if value >= last { value - last } else { value };
        if self.samples.back().is_none_or(|(at, _)| now - at >= window_ms / SAMPLES_PER_WINDOW || *at > now) {
            self.samples.push_back((now, self.total));
        }
        while self.samples.get(1).is_some_and(|(at, _)| now - at >= window_ms) {
            self.samples.pop_front();
        }
    }

    fn increase(&self) -> u64 {
        self.total - self.samples.front().map_or(self.total, |(_, total)| *total)
    }

    /// Whether the samples cover the whole window.
    fn covers_window(&self, window_ms: i64, now: i64) -> bool {
        self.samples.front().is_some_and(|(at, _)| now - at >= window_ms)
    }
}

/// A job's name in alert texts.
pub(super) fn job_label(job: &JobView) -> String {
    let id = job.id.get(..8).unwrap_or(&job.id);
    if job.name.is_empty() { format!("job {id}") } else { format!("job {} ({id})", job.name) }
}

/// Sums a metric over all subtasks, or only over those of sources.
fn sum_metric(job: &JobView, sources_only: bool, name: &str) -> u64 {
    let vertices = job.vertices.iter().filter(|vertex| !sources_only || vertex.shape.is_source);
    let values = vertices.flat_map(|vertex| &vertex.subtasks).filter_map(|subtask| subtask.metric(name));
    values.map(|value| value.unsigned_abs()).sum()
}

impl JobObservations {
    /// Evaluates the rules for jobs.
    pub(super) fn evaluate(
        &mut self,
        view: &ClusterView,
        settings: &Settings,
        now: i64,
    ) -> Vec<AlertCondition> {
        let mut conditions = Vec::new();
        // Queries raise no alerts, because their clients see the outcome directly.
        let jobs: Vec<&JobView> = view.jobs.iter().filter(|job| !job.is_query).collect();
        let live: BTreeMap<&str, &JobView> =
            jobs.iter().filter(|job| !job.state.is_terminal()).map(|job| (&*job.id, *job)).collect();
        self.0.retain(|id, _| live.contains_key(&**id));

        conditions.extend(detect_failed_jobs(&jobs, settings, now));
        conditions.extend(jobs.iter().filter_map(|job| detect_lost_rows(job, settings, now)));
        conditions.extend(live.values().filter_map(|job| detect_deadlock(job, settings, now)));

        for job in live.into_values() {
            conditions.extend(detect_lossy_plan(job));
            conditions.extend(checkpoints::detect_lost_files(job, settings, now));

            let observation = self.0.entry(job.id.clone()).or_insert_with(|| JobObservation {
                first_seen_ms: now,
                event_time: None,
                pace: EventTimePace::default(),
                restarts: CounterWindow::default(),
                rows_read: CounterWindow::default(),
                late_rows: CounterWindow::default(),
                malformed_rows: CounterWindow::default(),
                dead_letters: CounterWindow::default(),
            });

            let has_lost = has_lost_task_manager(job, now);
            let matches = observation.evaluate(job, settings, now).into_iter();
            conditions.extend(matches.map(|(rule, text)| AlertCondition {
                has_lost,
                ..AlertCondition::new(rule, &*job.id, text)
            }));
        }
        conditions
    }
}

/// Whether a job has recently lost a TaskManager, or is still waiting for slots to replace it.
fn has_lost_task_manager(job: &JobView, now: i64) -> bool {
    let is_loss = |failure: &Failure| {
        failure.task.is_none()
            && !failure.worker.is_empty()
            && now - failure.at_ms < LOSS_ATTRIBUTION_WINDOW_MS
    };
    let waits = job.slot_shortage.is_some();
    job.failures.entries.iter().any(is_loss) || (waits && job.started_ms > 0)
}

/// Detects recently failed jobs that have not been resubmitted.
fn detect_failed_jobs(jobs: &[&JobView], settings: &Settings, now: i64) -> Vec<AlertCondition> {
    let window_ms = settings.time_ms(&JOB_FAILED);
    let has_failed_recently = |job: &&&JobView| {
        job.state == JobState::Failed
            && i64::try_from(job.ended_ms).is_ok_and(|ended| now - ended < window_ms)
    };
    let is_resubmission = |failed: &JobView, job: &JobView| {
        job.name == failed.name
            && job.submitted_ms >= failed.ended_ms
            && !matches!(job.state, JobState::Failed | JobState::Created)
    };
    let failed = jobs
        .iter()
        .filter(has_failed_recently)
        .filter(|failed| !jobs.iter().any(|job| is_resubmission(failed, job)));
    let to_condition = |job: &&JobView| {
        let error = job.error.clone().unwrap_or_else(|| "the cause is unknown".into());
        let text = format!("{} has failed: {error}", job_label(job));
        AlertCondition {
            happened: i64::try_from(job.ended_ms).ok(),
            has_lost: has_lost_task_manager(job, now),
            ..AlertCondition::new(&JOB_FAILED, &*job.id, Some(text))
        }
    };
    failed.map(to_condition).collect()
}

/// Detects that a job has lost rows recently, whether or not it still runs.
fn detect_lost_rows(job: &JobView, settings: &Settings, now: i64) -> Option<AlertCondition> {
    let window_ms = settings.time_ms(&ROWS_LOST);
    let is_recent_loss = |notice: &&NoticeView| notice.kind.is_loss() && now - notice.last_ms < window_ms;
    let last = job.notices.iter().filter(is_recent_loss).max_by_key(|notice| notice.last_ms)?;
    let text = Some(format!("{}: {}", job_label(job), last.sentence()));
    Some(AlertCondition { happened: Some(last.last_ms), ..AlertCondition::new(&ROWS_LOST, &*job.id, text) })
}

/// Detects the backfills that do not take over. `waits` describes them by job id, and is `None` while they are unknown.
pub(super) fn detect_blocked_backfills(
    jobs: &[JobView],
    waits: Option<&BTreeMap<String, String>>,
) -> Vec<AlertCondition> {
    let to_condition = |job: &JobView| {
        let text = match waits {
            Some(waits) => Some(format!("{}: {}", job_label(job), waits.get(&job.id)?)),
            None => None,
        };
        Some(AlertCondition::new(&BACKFILL_WAITS, &*job.id, text))
    };
    jobs.iter().filter_map(to_condition).collect()
}

/// Detects the mirrors that do not copy all their tables. `problems` has an entry for each pipeline job, which is
/// `None` until this leader has checked the job.
pub(super) fn detect_paused_mirrors(
    jobs: &[JobView],
    problems: &BTreeMap<String, Option<Vec<String>>>,
) -> Vec<AlertCondition> {
    let to_condition = |job: &JobView| {
        let text = match problems.get(&job.id)? {
            Some(problems) => Some(format!("{}: {}", job_label(job), problems.first()?)),
            None => None,
        };
        Some(AlertCondition::new(&MIRROR_PAUSED, &*job.id, text))
    };
    jobs.iter().filter(|job| !job.state.is_terminal()).filter_map(to_condition).collect()
}

/// Raises one condition for each job that makes tables stale. `causes` describes them by job id.
pub(super) fn detect_stale_tables(
    jobs: &[JobView],
    causes: BTreeMap<String, String>,
    now: i64,
) -> Vec<AlertCondition> {
    let to_condition = |(id, text): (String, String)| {
        let has_lost = jobs.iter().any(|job| job.id == id && has_lost_task_manager(job, now));
        AlertCondition { has_lost, ..AlertCondition::new(&TABLE_STALE, id, Some(text)) }
    };
    causes.into_iter().map(to_condition).collect()
}

/// Detects a job whose plan can lose rows. The condition is unknown until this leader has planned the job.
fn detect_lossy_plan(job: &JobView) -> Option<AlertCondition> {
    let text = match job.plan.as_deref() {
        Some(plan) => Some(format!("{}: {}", job_label(job), plan.loss_warning()?)),
        None if job.vertices.is_empty() => None,
        None => return None,
    };
    Some(AlertCondition::new(&LOSSY_PLAN, &*job.id, text))
}

/// Detects that a job has deadlocked recently.
fn detect_deadlock(job: &JobView, settings: &Settings, now: i64) -> Option<AlertCondition> {
    let last = job.failures.entries.iter().rfind(|failure| failure.is_deadlock)?;
    let text = Some(format!("{}: {}", job_label(job), last.message));
    let condition =
        AlertCondition { happened: Some(last.at_ms), ..AlertCondition::new(&DEADLOCK, &*job.id, text) };
    (now - last.at_ms < settings.time_ms(&DEADLOCK)).then_some(condition)
}

/// Matching rules, each with a description of the condition, or `None` if it is unknown yet.
pub(super) type RuleMatches = Vec<(&'static Rule, Option<String>)>;

impl JobObservation {
    fn evaluate(&mut self, job: &JobView, settings: &Settings, now: i64) -> RuleMatches {
        let mut matches = self.evaluate_restarts(job, settings, now);
        matches.extend(checkpoints::evaluate(job, self.first_seen_ms, settings, now));
        if let Some(reason) = job.slot_shortage.as_deref() {
            matches.push((&SLOTS, Some(format!("{}: {reason}", job_label(job)))));
        }

        // Report the task rules as unknown while there are no metrics, as is the case just after a leader
        // change.
        let has_metrics =
            job.vertices.iter().flat_map(|v| &v.subtasks).any(|subtask| !subtask.metrics.is_empty());
        if !has_metrics {
            let unknown =
                [&TASK_HANGS, &SKEW, &BACK_PRESSURE, &EVENT_TIME, &LATE_ROWS, &MALFORMED_ROWS, &DEAD_LETTERS];
            matches.extend(unknown.map(|rule| (rule, None)));
            return matches;
        }

        matches.extend(self.evaluate_event_time(job, settings, now));
        matches.extend(tasks::evaluate(job, settings, self.pace.is_catching_up));
        matches.extend(self.evaluate_dropped_rows(job, settings, now));
        matches.extend(self.evaluate_dead_letters(job, settings, now));
        matches
    }

    fn evaluate_dead_letters(&mut self, job: &JobView, settings: &Settings, now: i64) -> RuleMatches {
        let metrics =
            job.vertices.iter().flat_map(|vertex| &vertex.subtasks).flat_map(|subtask| subtask.own.iter());
        let total =
            metrics.filter(|(name, _)| name == DEAD_LETTERS_METRIC).map(|(_, count)| *count as u64).sum();

        let window_ms = settings.time_ms(&DEAD_LETTERS);
        // Start from zero, because a job's first metrics can already include its only dead letters.
        if self.dead_letters.last.is_none() {
            self.dead_letters.add(0, window_ms, now);
        }
        self.dead_letters.add(total, window_ms, now);

        let rows = self.dead_letters.increase();
        if (rows as f64) < settings.threshold(&DEAD_LETTERS).max(1.0) {
            return Vec::new();
        }
        vec![(
            &DEAD_LETTERS,
            Some(format!("{}: bad rows went to the dead-letter table: {rows}", job_label(job))),
        )]
    }

    fn evaluate_restarts(&mut self, job: &JobView, settings: &Settings, now: i64) -> RuleMatches {
        let window_ms = settings.time_ms(&JOB_RESTARTS);
        self.restarts.add(u64::from(job.restarts), window_ms, now);
        // For a recently submitted job, restarts before the first observation count too.
        let is_young = i64::try_from(job.submitted_ms).is_ok_and(|submitted| now - submitted < window_ms);
        let restarts = self.restarts.increase().max(if is_young { u64::from(job.restarts) } else { 0 });
        let describe = || {
            let last =
                job.failures.entries.back().map(|failure| format!("; last failure: {}", failure.message));
            format!("{} was restarted {restarts} times{}", job_label(job), last.unwrap_or_default())
        };
        if restarts as f64 >= settings.threshold(&JOB_RESTARTS).max(1.0) {
            vec![(&JOB_RESTARTS, Some(describe()))]
        } else if !self.restarts.covers_window(window_ms, now) {
            vec![(&JOB_RESTARTS, None)]
        } else {
            Vec::new()
        }
    }

    fn evaluate_event_time(&mut self, job: &JobView, settings: &Settings, now: i64) -> RuleMatches {
        // The `HeldBack` notice is repeated while the watermark is held back, so only a recent one counts.
        let held_back = job.notices.iter().filter(|notice| notice.kind == Kind::HeldBack);
        if let Some(notice) =
            held_back.filter(|notice| now - notice.last_ms < HELD_BACK_REPORT_INTERVAL_MS).last()
        {
            return vec![(&EVENT_TIME, Some(format!("{}: {}", job_label(job), notice.text)))];
        }

        let Some(slowest) = job.event_time() else { return Vec::new() };
        self.pace.record(slowest, now);
        let lag_ms = now.saturating_sub(slowest);
        let (first, min_lag_ms) = self.event_time.unwrap_or((slowest, lag_ms));
        self.event_time = Some((first, min_lag_ms.min(lag_ms)));

        let lag_growth_s = lag_ms.saturating_sub(min_lag_ms) / 1_000;
        if (lag_growth_s as f64) < settings.threshold(&EVENT_TIME).max(1.0) {
            // If the watermark has not advanced under this leader, it may have stalled earlier, so leave the
            // alert's state unchanged.
            return if slowest <= first { vec![(&EVENT_TIME, None)] } else { Vec::new() };
        }

        let text = format!(
            "{}: its event-time lag has grown by {lag_growth_s} s, to {} s",
            job_label(job),
            lag_ms / 1_000
        );
        vec![(&EVENT_TIME, Some(text))]
    }

    fn evaluate_dropped_rows(&mut self, job: &JobView, settings: &Settings, now: i64) -> RuleMatches {
        let rows_read = sum_metric(job, true, "numRecordsIn");
        let late = sum_metric(job, false, "numLateRecordsDropped");
        let malformed = sum_metric(job, false, "numRecordsInErrors");
        let longest = settings.time_ms(&LATE_ROWS).max(settings.time_ms(&MALFORMED_ROWS));
        self.rows_read.add(rows_read, longest, now);

        // Mention an event time in the future as the cause, because one such row makes all others late.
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
        let mut matches = Vec::new();
        for (rule, growth, value, what) in [
            (&LATE_ROWS, &mut self.late_rows, late, "were dropped as late"),
            (&MALFORMED_ROWS, &mut self.malformed_rows, malformed, "were malformed"),
        ] {
            let window_ms = settings.time_ms(rule);
            growth.add(value, window_ms, now);
            let rows = growth.increase();
            let percent = rows as f64 * 100.0 / self.rows_read.increase().max(rows).max(1) as f64;
            if rows >= MIN_AFFECTED_ROWS && percent >= settings.threshold(rule) {
                let why = if rule.name == LATE_ROWS.name { ahead.as_deref().unwrap_or_default() } else { "" };
                let text = format!(
                    "{}: {rows} rows {what} within {} s ({percent:.1} %){why}",
                    job_label(job),
                    window_ms / 1_000
                );
                matches.push((rule, Some(text)));
            } else if !growth.covers_window(window_ms, now) {
                matches.push((rule, None));
            }
        }
        matches
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use streamkeeper_coordination::jobs::Job;
    use streamkeeper_dataflow::base::time::MIN_WATERMARK;
    use streamkeeper_dataflow::config::Config;
    use streamkeeper_dataflow::data::element::BarrierKind;

    use super::*;
    use crate::jobmanager::view::{
        CheckpointHistory, CheckpointOutcome, CheckpointSettingsView, CheckpointView, SubtaskView,
        VertexDescription, VertexView, view_from_documents,
    };

    const SECOND: i64 = 1_000;

    fn job(id: &str) -> JobView {
        JobView {
            name: "hourly".into(),
            state: JobState::Running,
            ..view_from_documents(id, &Job::default())
        }
    }

    fn job_with_metrics(metrics: &[(&'static str, i64)], backpressured_ms: f64) -> JobView {
        let shape = VertexDescription {
            name: "flights[Source]".into(),
            parallelism: 1,
            is_source: true,
            is_unbounded: true,
            ..VertexDescription::default()
        };
        let subtask = SubtaskView {
            state: crate::jobmanager::view::ExecutionState::Running,
            since: Vec::new(),
            attempt: 0,
            worker: String::new(),
            metrics: metrics.to_vec(),
            rates: vec![("backPressuredTimeMsPerSecond", backpressured_ms)],
            operators: Vec::new(),
            call: None,
            hot_key: None,
            own: Vec::new(),
            source: Default::default(),
        };
        JobView {
            vertices: vec![VertexView { shape: Arc::new(shape), subtasks: vec![subtask] }],
            ..job("ab")
        }
    }

    fn matching_rules(observations: &mut JobObservations, jobs: Vec<JobView>, now: i64) -> Vec<&'static str> {
        let conditions =
            observations.evaluate(&ClusterView { jobs, ..ClusterView::default() }, &Settings::default(), now);
        conditions
            .iter()
            .filter(|condition| condition.text.is_some())
            .map(|condition| condition.rule.name)
            .collect()
    }

    #[test]
    fn failed_job_alert_resolves_on_resubmission_or_after_a_day() {
        let failed =
            JobView { state: JobState::Failed, ended_ms: 5_000, error: Some("no room".into()), ..job("a") };
        let evaluate = |jobs: Vec<JobView>, now| matching_rules(&mut JobObservations::default(), jobs, now);
        assert_eq!(evaluate(vec![failed.clone()], 6_000), ["job-failed"]);
        assert!(evaluate(vec![failed.clone()], 25 * 3_600_000).is_empty());
        let query = JobView { is_query: true, ..failed.clone() };
        assert!(evaluate(vec![query], 6_000).is_empty(), "a failed query should raise no alert");
        let again = JobView { submitted_ms: 7_000, ..job("b") };
        assert!(evaluate(vec![failed.clone(), again.clone()], 8_000).is_empty());
        assert_eq!(evaluate(vec![failed, JobView { name: "other".into(), ..again }], 8_000), ["job-failed"]);
    }

    #[test]
    fn deadlock_alert_fires_for_ten_minutes() {
        let mut stalled = job("a");
        let message = "deadlock detected: a is backpressured by b".to_owned();
        Arc::make_mut(&mut stalled.failures).add(Failure {
            at_ms: 0,
            is_deadlock: true,
            bad_value: None,
            message,
            task: None,
            worker: String::new(),
        });
        assert_eq!(
            matching_rules(&mut JobObservations::default(), vec![stalled.clone()], 599 * SECOND),
            ["deadlock"]
        );
        assert!(matching_rules(&mut JobObservations::default(), vec![stalled], 600 * SECOND).is_empty());
    }

    #[test]
    fn restarts_count_only_within_the_window() {
        let mut observations = JobObservations::default();
        let mut matches = Vec::new();
        for minute in 0..40 {
            let restarts = u32::try_from(minute).expect("the minute should fit in u32").min(5);
            let found = matching_rules(
                &mut observations,
                vec![JobView { restarts, ..job("a") }],
                minute * 60 * SECOND,
            );
            matches.push(found.contains(&"job-restarts"));
        }
        let begin = matches.iter().position(|fires| *fires);
        let end = matches.iter().rposition(|fires| *fires);
        assert_eq!(
            (begin, matches[begin.unwrap()..=end.unwrap()].iter().all(|fires| *fires)),
            (Some(3), true)
        );
        assert!((9..14).contains(&end.unwrap()), "{matches:?}");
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
        let evaluate = |observations: &mut JobObservations, checkpoint, now| {
            let history =
                CheckpointHistory { checkpoints: [checkpoint].into(), ..CheckpointHistory::default() };
            let settings = Config::default().job();
            let checkpointing = CheckpointSettingsView {
                interval_ms: Some(1_000),
                ..CheckpointSettingsView::from(&settings)
            };
            let job = JobView { history: Arc::new(history), checkpointing: Some(checkpointing), ..job("a") };
            matching_rules(observations, vec![job], now)
        };
        let mut observations = JobObservations::default();
        assert!(evaluate(&mut observations, checkpoint(None, 0), 0).is_empty());
        assert_eq!(
            evaluate(&mut observations, checkpoint(None, 0), 5_000),
            ["slow-checkpoint", "no-checkpoint"]
        );
        assert!(evaluate(&mut observations, checkpoint(Some(6_000), 10), 10_000).is_empty());
        assert_eq!(evaluate(&mut observations, checkpoint(Some(6_000), 10), 11_000), ["no-checkpoint"]);
        assert!(evaluate(&mut observations, checkpoint(Some(6_000), 4_000), 20_000).is_empty());
    }

    #[test]
    fn late_rows_alert_fires_when_the_late_row_percentage_reaches_the_threshold() {
        let mut observations = JobObservations::default();
        let mut evaluate = |rows_read, late, second| {
            let job = job_with_metrics(&[("numRecordsIn", rows_read), ("numLateRecordsDropped", late)], 0.0);
            matching_rules(&mut observations, vec![job], second * SECOND)
        };
        assert!(
            evaluate(1_000, 900, 0).is_empty(),
            "late rows from before the first observation should not count"
        );
        assert!(evaluate(11_000, 950, 10).is_empty());
        assert_eq!(evaluate(12_000, 1_200, 20), ["late-rows"]);
        // The task has restarted, which resets its counters.
        assert_eq!(evaluate(10, 0, 30), ["late-rows"]);
        assert!(evaluate(20, 0, 100).is_empty());
    }

    #[test]
    fn stalled_watermark_raises_an_alert_but_a_replay_does_not() {
        let mut observations = JobObservations::default();
        let mut evaluate = |watermark, second| {
            matching_rules(
                &mut observations,
                vec![job_with_metrics(&[("currentInputWatermark", watermark)], 0.0)],
                second * SECOND,
            )
        };
        assert!(evaluate(MIN_WATERMARK, 0).is_empty());
        for second in 0..1_000 {
            assert!(evaluate(-1_000_000_000 + second * 5 * SECOND, second).is_empty());
        }
        let last = -1_000_000_000 + 5_000 * SECOND;
        assert!(evaluate(last, 1_200).is_empty());
        assert_eq!(evaluate(last, 1_400), ["event-time"]);
        assert!(evaluate(last + 500 * SECOND, 1_410).is_empty());
    }

    #[test]
    fn missing_slots_and_backpressure_raise_alerts() {
        let mut starved = job_with_metrics(&[("numRecordsIn", 1)], 950.0);
        starved.slot_shortage = Some("waiting for slots: 4 needed, 2 available".into());
        assert_eq!(
            matching_rules(&mut JobObservations::default(), vec![starved], 0),
            ["slots", "back-pressure"]
        );
        for (backpressured_ms, matches) in
            [(1_000.0, &["back-pressure"][..]), (450.0, &["back-pressure"]), (50.0, &[])]
        {
            let stuck = job_with_metrics(&[("numRecordsIn", 1)], backpressured_ms);
            assert_eq!(matching_rules(&mut JobObservations::default(), vec![stuck], 0), matches);
        }
    }
}
