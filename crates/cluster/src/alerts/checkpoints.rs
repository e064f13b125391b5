//! Alert conditions for missing and slow checkpoints, including the phase that takes the longest. Performs no
//! I/O.

use std::collections::BTreeMap;
use std::path::PathBuf;

use streamkeeper_cluster_alerts::core::AlertCondition;
use streamkeeper_cluster_alerts::rules::{
    CHECKPOINT_FILES_LOST, CHECKPOINT_STORAGE_LOST, NO_CHECKPOINT, SLOW_CHECKPOINT,
};
use streamkeeper_cluster_alerts::settings::Settings;
use streamkeeper_coordination::jobs::JobState;
use streamkeeper_dataflow::base::notice::Kind;

use super::observe::{RuleMatches, job_label};
use super::tasks::slowest_operator;
use crate::jobmanager::view::{CheckpointOutcome, CheckpointView, JobView};

/// A checkpoint that takes less than this is never reported as slow, whatever the interval.
const MIN_SLOW_CHECKPOINT_MS: i64 = 5_000;

/// Evaluates a job's checkpoint rules. `since` is when the job was first observed.
pub(super) fn evaluate(job: &JobView, since: i64, settings: &Settings, now: i64) -> RuleMatches {
    let interval = job.checkpointing.as_ref().and_then(|checkpointing| checkpointing.interval_ms);
    let Some(interval) = interval.and_then(|interval| i64::try_from(interval).ok()) else {
        return Vec::new();
    };

    if job.rests() {
        return Vec::new();
    }

    let mut matches = RuleMatches::new();
    matches.extend(detect_slow_checkpoint(job, interval, settings, now));
    let completed = job.history.checkpoints.iter().filter_map(|checkpoint| match checkpoint.outcome {
        CheckpointOutcome::Completed(at) => Some(at),
        _ => None,
    });
    let completed = completed.max();
    let ms_without_checkpoint = now - completed.unwrap_or(since).max(since).max(idle_end_ms(job, now));

    // Checkpoints that outlast the interval are further apart, so use their duration as the interval.
    let duration_ms = job.history.latest_completed().map_or(0, |checkpoint| checkpoint.duration_ms());
    let intervals = ms_without_checkpoint as f64 / interval.max(duration_ms).max(1) as f64;
    if intervals >= settings.threshold(&NO_CHECKPOINT).max(1.0) {
        let failed = job.history.checkpoints.iter().rev().find_map(|checkpoint| match &checkpoint.outcome {
            CheckpointOutcome::Failed(_, reason) => Some(format!("; the last one failed: {reason}")),
            _ => None,
        });
        let describe_pending = || {
            let checkpoint = job.history.in_progress()?;
            Some(format!(
                "; in the checkpoint in progress, {}",
                describe_longest_phase(job, checkpoint, now)?
            ))
        };

        let text = format!(
            "{}: no checkpoint has completed for {} s, with an interval of {} s{}",
            job_label(job),
            ms_without_checkpoint / 1_000,
            interval as f64 / 1e3,
            failed.or_else(describe_pending).unwrap_or_default()
        );
        matches.push((&NO_CHECKPOINT, Some(text)));
    } else if completed.is_none() {
        matches.push((&NO_CHECKPOINT, None));
    }
    matches
}

/// When a job stopped being idle. An idle job triggers no checkpoints, so it misses none.
fn idle_end_ms(job: &JobView, now: i64) -> i64 {
    // A job that waits for a new master has only the last report of the previous one.
    if job.history.is_idle && job.state == JobState::Running { now } else { job.history.idle_ended_ms }
}

/// Reports the checkpoint directories whose storage is missing, from their errors.
pub(super) fn detect_lost_storage(errors: BTreeMap<PathBuf, String>) -> Option<AlertCondition> {
    let text = errors.into_values().collect::<Vec<_>>().join("; ");
    (!text.is_empty()).then(|| AlertCondition::new(&CHECKPOINT_STORAGE_LOST, "", Some(text)))
}

/// Detects a recent notice that files of the job's checkpoints are missing.
pub(super) fn detect_lost_files(job: &JobView, settings: &Settings, now: i64) -> Option<AlertCondition> {
    let notices = job.notices.iter().filter(|notice| notice.kind == Kind::FilesLost);
    let last = notices.max_by_key(|notice| notice.last_ms)?;
    (now - last.last_ms < settings.time_ms(&CHECKPOINT_FILES_LOST)).then(|| {
        let text = Some(format!("{}: {}", job_label(job), last.sentence()));
        AlertCondition {
            happened: Some(last.last_ms),
            ..AlertCondition::new(&CHECKPOINT_FILES_LOST, &*job.id, text)
        }
    })
}

/// Detects that the pending checkpoint, or else the last one, takes much longer than the interval.
fn detect_slow_checkpoint(
    job: &JobView,
    interval: i64,
    settings: &Settings,
    now: i64,
) -> Option<(&'static streamkeeper_cluster_alerts::rules::Rule, Option<String>)> {
    let is_not_savepoint = |checkpoint: &&CheckpointView| checkpoint.savepoint.is_none();
    let duration_ms = |checkpoint: &CheckpointView| match checkpoint.outcome {
        CheckpointOutcome::InProgress => now - checkpoint.triggered_ms,
        _ => checkpoint.duration_ms(),
    };

    let checkpoints = [job.history.in_progress().filter(is_not_savepoint), job.history.latest_completed()];
    let slowest = checkpoints.into_iter().flatten().max_by_key(|checkpoint| duration_ms(checkpoint))?;
    let duration_ms = duration_ms(slowest);
    let intervals = duration_ms as f64 / interval.max(1) as f64;
    if duration_ms < MIN_SLOW_CHECKPOINT_MS || intervals < settings.threshold(&SLOW_CHECKPOINT).max(1.0) {
        return None;
    }

    let end = if slowest.outcome == CheckpointOutcome::InProgress {
        now
    } else {
        slowest.triggered_ms + duration_ms
    };
    let why = describe_longest_phase(job, slowest, end).map(|why| format!(": {why}")).unwrap_or_default();
    let text = format!(
        "{}: checkpoint {} takes {} s, with an interval of {} s{why}",
        job_label(job),
        slowest.id,
        duration_ms / 1_000,
        interval as f64 / 1e3
    );
    Some((&SLOW_CHECKPOINT, Some(text)))
}

/// Describes a checkpoint's longest phase up to `end`, and its subtask.
fn describe_longest_phase(job: &JobView, checkpoint: &CheckpointView, end: i64) -> Option<String> {
    let tasks = job
        .vertices
        .iter()
        .enumerate()
        .flat_map(|(v, vertex)| (0..vertex.subtasks.len()).map(move |s| (v, s)));
    let parts = tasks.flat_map(|task| {
        let times = checkpoint.times(task, end);
        let parts = [
            (times.waited, "the barrier took", "to reach"),
            (times.aligned, "barrier alignment took", "at"),
            (times.captured, "", "were spent snapshotting the state of"),
            (times.written, "", "were spent writing the state of"),
        ];
        parts.map(|(ms, prefix, suffix)| (ms, prefix, suffix, task))
    });

    // On a tie, keep the most upstream task, because it holds back the barrier that the others wait for.
    let longest = parts.reduce(|longest, part| if part.0 > longest.0 { part } else { longest })?;
    let (ms, prefix, suffix, (vertex, subtask)) = longest;
    let prefix = if prefix.is_empty() { String::new() } else { format!("{prefix} ") };

    // A slow operator can delay every phase except the write, which runs outside the task threads.
    let is_write = ms == checkpoint.times((vertex, subtask), end).written;
    let cause = match slowest_operator(job) {
        Some(operator) if !is_write => format!("; {operator}"),
        _ => String::new(),
    };
    Some(format!("{prefix}{} s {suffix} {} [{subtask}]{cause}", ms / 1_000, job.title(vertex)))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use streamkeeper_dataflow::base::notice::Notice;
    use streamkeeper_dataflow::config::Config;
    use streamkeeper_dataflow::data::element::BarrierKind;
    use streamkeeper_dataflow::task::BarrierTimings;

    use super::*;
    use crate::jobmanager::view::lag::tests::job_of;
    use crate::jobmanager::view::{CheckpointHistory, CheckpointSettingsView, CheckpointedSize};

    #[test]
    fn lost_files_raise_an_alert_for_an_hour() {
        let fires = |kind, now| {
            let mut job = job_of(&[]);
            let notice = Notice { source: 1, kind, text: "a notice".into(), times: 1, rows: 0 };
            Arc::make_mut(&mut job.notices).add(&notice, 0);
            detect_lost_files(&job, &Settings::default(), now).is_some()
        };

        assert_eq!(
            [fires(Kind::FilesLost, 1), fires(Kind::FilesLost, 3_600_000), fires(Kind::Warning, 1)],
            [true, false, false]
        );
    }

    #[test]
    fn slow_checkpoint_alert_names_the_longest_phase() {
        let mut history = CheckpointHistory::default();
        let mut evaluate = |change: &dyn Fn(&mut CheckpointHistory), now| {
            change(&mut history);
            let checkpointing = CheckpointSettingsView::from(&Config::default().job());
            let checkpointing = Some(CheckpointSettingsView { interval_ms: Some(2_000), ..checkpointing });
            let job = job_of(&[(&[], &[&[]]), (&[0], &[&[], &[]])]);
            let job = JobView { history: Arc::new(history.clone()), checkpointing, ..job };
            let matches = super::evaluate(&job, 0, &Settings::default(), now).into_iter();
            matches.filter_map(|(rule, text)| Some((rule.name, text?))).collect::<Vec<_>>()
        };

        let state = CheckpointedSize { bytes: 7, written: 7 };
        let begin = |history: &mut CheckpointHistory| {
            history.record_trigger(1, BarrierKind::Checkpoint, None, 0);
            history.record_barrier(1, (0, 0), BarrierTimings::default(), 10);
            history.record_acknowledgement(1, &[(0, 0)], state, 20);
            history.record_barrier(1, (1, 0), BarrierTimings::default(), 20);
        };
        assert!(evaluate(&begin, 4_000).is_empty());
        let text = "job hourly (ab): checkpoint 1 takes 6 s, with an interval of 2 s: the barrier took 6 s to reach v1 [1]";
        assert_eq!(evaluate(&|_| {}, 6_000), [("slow-checkpoint", text.to_owned())]);

        let end = |history: &mut CheckpointHistory| {
            history.record_barrier(1, (1, 1), BarrierTimings::default(), 6_000);
            history.record_acknowledgement(1, &[(1, 0), (1, 1)], state, 20_000);
            history.record_completion(1, 20_000);
        };
        let slow = evaluate(&end, 21_000);
        assert!(slow[0].1.ends_with(": 14 s were spent writing the state of v1 [0]"), "{slow:?}");

        // The tasks of a process wait until the barrier reaches the last of them, and then write quickly.
        let delayed = |history: &mut CheckpointHistory| {
            history.record_trigger(2, BarrierKind::Checkpoint, None, 30_000);
            for (task, at_ms) in [((0, 0), 30_001), ((1, 0), 30_002), ((1, 1), 50_000)] {
                history.record_barrier(2, task, BarrierTimings::default(), at_ms);
            }
            history.record_acknowledgement(2, &[(0, 0)], state, 50_100);
            history.record_acknowledgement(2, &[(1, 0), (1, 1)], state, 50_100);
            history.record_completion(2, 50_100);
        };
        let slow = evaluate(&delayed, 51_000);
        assert!(slow[0].1.ends_with(": the barrier took 20 s to reach v1 [1]"), "{slow:?}");
    }

    #[test]
    fn idle_job_misses_no_checkpoint_also_after_a_savepoint() {
        let fires = |history: &CheckpointHistory, now| {
            let checkpointing = CheckpointSettingsView::from(&Config::default().job());
            let checkpointing = Some(CheckpointSettingsView { interval_ms: Some(1_000), ..checkpointing });
            let job = JobView { state: JobState::Running, checkpointing, ..job_of(&[(&[], &[&[]])]) };
            let job = JobView { history: Arc::new(history.clone()), ..job };
            let matches = super::evaluate(&job, 0, &Settings::default(), now);
            matches.iter().any(|(rule, text)| rule.name == NO_CHECKPOINT.name && text.is_some())
        };

        let mut history = CheckpointHistory::default();
        history.record_trigger(1, BarrierKind::Checkpoint, None, 0);
        history.record_completion(1, 10);
        assert!(fires(&history, 600_000));

        history.record_idleness(true, 20);
        history.record_trigger(2, BarrierKind::Savepoint, Some("/backup".into()), 2_000);
        history.record_completion(2, 2_010);
        assert!(!fires(&history, 600_000));

        history.record_idleness(false, 600_000);
        assert!(!fires(&history, 600_500));
        assert!(fires(&history, 1_200_000));
    }
}
