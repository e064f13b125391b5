//! The alert condition for TaskManagers that fail to spill state. Performs no I/O.
//!
//! An operator warns each time that it retries a failed spill. All jobs of a TaskManager share the spill
//! directory, so they share one alert.

use streamkeeper_cluster_alerts::core::AlertCondition;
use streamkeeper_cluster_alerts::rules::SPILL_DISK;
use streamkeeper_cluster_alerts::settings::Settings;
use streamkeeper_dataflow::base::notice::Kind;

use super::observe::job_label;
use crate::jobmanager::view::{JobView, NoticeView};

/// TaskManagers replay their old warnings to a new leader within this time, in milliseconds.
const NOTICE_REPLAY_WINDOW_MS: i64 = 15_000;

/// Maximum number of jobs that the alert lists.
const MAX_LISTED_JOBS: usize = 3;

/// Detects failed spills. `leads_since` is the time of this leader's first evaluation.
pub(super) fn evaluate(
    jobs: &[JobView],
    leads_since: i64,
    settings: &Settings,
    now: i64,
) -> Option<AlertCondition> {
    let window_ms = settings.time_ms(&SPILL_DISK);
    let is_recent =
        |notice: &&NoticeView| now - notice.last_ms < window_ms && notice.kind == Kind::SpillFailed;
    let is_adopted =
        |job: &JobView| i64::try_from(job.submitted_ms).is_ok_and(|submitted_ms| submitted_ms < leads_since);

    let mut failures = Vec::new();
    let mut is_unknown = false;
    for job in jobs {
        match job.notices.iter().filter(is_recent).max_by_key(|notice| notice.last_ms) {
            Some(notice) if !is_adopted(job) || notice.last_ms - leads_since >= NOTICE_REPLAY_WINDOW_MS => {
                failures.push((job, notice));
            }
            Some(_) => is_unknown = true,
            None => is_unknown |= is_adopted(job) && now - leads_since < NOTICE_REPLAY_WINDOW_MS,
        }
    }

    let Some((_, notice)) = failures.first() else {
        return is_unknown.then(|| AlertCondition::new(&SPILL_DISK, "", None));
    };
    let mut names: Vec<String> =
        failures.iter().take(MAX_LISTED_JOBS).map(|(job, _)| job_label(job)).collect();
    if failures.len() > MAX_LISTED_JOBS {
        names.push(format!("and {} more", failures.len() - MAX_LISTED_JOBS));
    }
    Some(AlertCondition::of_cluster(&SPILL_DISK, format!("{}: {}", names.join(", "), notice.text)))
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use streamkeeper_coordination::jobs::Job;
    use streamkeeper_dataflow::base::notice::Notice;
    use streamkeeper_dataflow::spill::SpilledRows;

    use super::*;
    use crate::jobmanager::view::view_from_documents;

    fn failure() -> String {
        let mut spilled = SpilledRows::new(Path::new("/dev/null/spill"));
        spilled
            .add(0, 1, 0, |rows| rows.push(1, b"a"))
            .expect_err("the spill path is not a directory")
            .to_string()
    }

    /// A job that was submitted at 1 s, and has warned at `at`.
    fn job(id: &str, text: String, at: i64) -> JobView {
        let mut job = JobView { submitted_ms: 1_000, ..view_from_documents(id, &Job::default()) };
        let kind = if text == failure() { Kind::SpillFailed } else { Kind::Warning };
        let notice = Notice { source: 1, kind, text, times: 1, rows: 0 };
        Arc::make_mut(&mut job.notices).add(&notice, at);
        job
    }

    #[test]
    fn failed_spills_raise_one_alert_that_names_the_directory_and_later_resolves() {
        let jobs = [job("a", failure(), 2_000), job("b", "other".into(), 2_000), job("c", failure(), 3_000)];
        let text = evaluate(&jobs, 0, &Settings::default(), 4_000)
            .and_then(|condition| condition.text)
            .expect("an alert");
        assert!(text.starts_with("job a, job c: ") && text.contains("/dev/null/spill"), "{text}");
        assert_eq!(evaluate(&jobs, 0, &Settings::default(), 93_000), None);
    }

    #[test]
    fn leader_change_neither_raises_nor_resolves_the_spill_alert() {
        let fires = |job: JobView, now| {
            evaluate(&[job], 500_000, &Settings::default(), now).map(|condition| condition.text.is_some())
        };
        assert_eq!(
            fires(job("a", "other".into(), 500_000), 500_000),
            Some(false),
            "old warnings may not have been replayed yet"
        );
        assert_eq!(
            fires(job("a", failure(), 501_000), 520_000),
            Some(false),
            "a warning within the replay window may be old"
        );
        assert_eq!(fires(job("a", failure(), 501_000), 600_000), None);
        assert_eq!(fires(job("a", failure(), 520_000), 521_000), Some(true));
    }
}
