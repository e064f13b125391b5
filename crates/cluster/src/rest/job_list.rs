//! `GET /v1/streamkeeper/overview`: the web UI's job list, with filtering and sorting. Jobs that need
//! attention come first.
//!
//! Invariant: the size of a response depends on the requested limit, not on the number of jobs.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use serde_json::{Value, json};
use streamkeeper_cluster_alerts::rules::Severity;
use streamkeeper_cluster_common::time::now_ms;
use streamkeeper_coordination::jobs::JobState;

use super::api::{ApiState, Reply, RestError, RestRequest, parse_choice};
use crate::jobmanager::view::{ClusterView, JobView, SubtaskView, VertexView};
use crate::trends::Trends;

const DEFAULT_LIMIT: usize = 100;
const MAX_LIMIT: usize = 1_000;

/// The web UI shows job names without this prefix of their tables (`page/names.js`).
const DEFAULT_TABLE_PREFIX: &str = "default_catalog.default_database.";

/// Number of points in a job's sparkline.
const SPARKLINE_POINTS: usize = 36;

/// Without alerting, a failed job is flagged as needing attention for this long.
const FAILURE_ATTENTION_MS: i64 = 24 * 3_600_000;

/// Why a job needs attention.
#[derive(Debug, Clone, PartialEq)]
struct AttentionReason {
    severity: Severity,
    /// The position of the corresponding alert. The most important alerts come first.
    rank: usize,
    text: String,
}

/// A job, with the values by which it is filtered and sorted.
struct JobListEntry<'a> {
    job: &'a JobView,
    is_plain_table: bool,
    attention: Option<AttentionReason>,
    rows_per_s: Option<f64>,
    lag_ms: Option<f64>,
    /// The busiest task, and its busy percentage.
    busiest_task: Option<(String, f64)>,
}

/// Which jobs to list.
#[derive(Debug, Clone, Copy, PartialEq)]
enum JobFilter {
    All,
    Attention,
    Running,
    Ended,
    /// Interactive queries, which no other filter includes.
    Queries,
    /// The jobs of plain tables. Other filters include them only if they need attention.
    PlainTables,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum JobSortKey {
    Attention,
    Name,
    State,
    Rows,
    Busy,
    Lag,
    Started,
}

const FILTERS: [(&str, JobFilter); 6] = [
    ("all", JobFilter::All),
    ("attention", JobFilter::Attention),
    ("running", JobFilter::Running),
    ("ended", JobFilter::Ended),
    ("queries", JobFilter::Queries),
    ("plain-tables", JobFilter::PlainTables),
];

const SORTS: [(&str, JobSortKey); 7] = [
    ("attention", JobSortKey::Attention),
    ("name", JobSortKey::Name),
    ("state", JobSortKey::State),
    ("rows", JobSortKey::Rows),
    ("busy", JobSortKey::Busy),
    ("lag", JobSortKey::Lag),
    ("started", JobSortKey::Started),
];

/// Rounds a rate to one decimal, beyond which it is noise. Also normalizes the -0 of an empty sum.
fn round_rate(rate: f64) -> f64 {
    (rate * 10.0).round() / 10.0 + 0.0
}

/// `GET /v1/streamkeeper/overview`.
pub(super) fn list(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let show = parse_choice(request, "show", &FILTERS)?;
    let sort = parse_choice(request, "sort", &SORTS)?;
    let is_reversed = parse_choice(request, "reverse", &[("false", false), ("true", true)])?;
    let limit = request.parse_count("limit", MAX_LIMIT)?.unwrap_or(DEFAULT_LIMIT);

    let view = api.handle.view()?;
    let reasons = attention_reasons(api, &view);
    let plain_table_jobs = api.handle.plain_table_jobs()?;
    let entries: Vec<JobListEntry<'_>> = view
        .jobs
        .iter()
        .map(|job| entry(job, plain_table_jobs.contains(&job.id), &reasons, &api.trends))
        .collect();

    let search = request.query("search").unwrap_or_default().trim().to_lowercase();
    let mut found: Vec<&JobListEntry<'_>> =
        entries.iter().filter(|entry| entry.matches_filter(show, &search)).collect();
    found.sort_by(|a, b| if is_reversed { compare_jobs(sort, b, a) } else { compare_jobs(sort, a, b) });

    let matching = found.len();
    let shown: Vec<Value> = found.iter().take(limit).map(|entry| entry.to_json(&api.trends)).collect();
    Ok(json!({ "summary": summary(&entries), "matching": matching, "jobs": shown }).into())
}

/// Totals over all jobs, regardless of the filter. Queries and plain tables are counted only while they run.
fn summary(all_entries: &[JobListEntry<'_>]) -> Value {
    let entries: Vec<_> = all_entries.iter().filter(|entry| entry.is_listed_by_default()).collect();
    let live = || all_entries.iter().filter(|entry| !entry.job.state.is_terminal());
    let count = |predicate: &dyn Fn(&JobListEntry<'_>) -> bool| {
        entries.iter().filter(|entry| predicate(entry)).count()
    };
    let mut states = BTreeMap::new();
    for entry in &entries {
        *states.entry(entry.job.state.to_string()).or_insert(0_usize) += 1;
    }

    let lags = entries.iter().filter_map(|entry| Some((entry, entry.lag_ms?)));
    let lag = lags.max_by(|(_, a), (_, b)| a.total_cmp(b));
    json!({
        "total": entries.len(),
        "states": states,
        "attention": count(&|entry| entry.attention.is_some()),
        "running": count(&|entry| entry.job.state == JobState::Running),
        "ended": count(&|entry| entry.job.state.is_terminal()),
        "queries": live().filter(|entry| entry.job.is_query).count(),
        "plain_tables": live().filter(|entry| entry.is_plain_table).count(),
        "rows_per_s": round_rate(all_entries.iter().filter_map(|entry| entry.rows_per_s).sum()),
        "largest_lag": lag.map(|(entry, lag)| json!({ "jobid": entry.job.id, "name": entry.job.name, "lag_ms": lag.round() })),
    })
}

/// Each job's most severe problem, from its alerts or, without alerting, from its state.
fn attention_reasons(api: &ApiState, view: &ClusterView) -> BTreeMap<String, AttentionReason> {
    let firing = api.options.alerts.as_ref().map(|alerts| alerts.shown().firing);
    let has_alerting = firing.is_some();
    let mut reasons: BTreeMap<String, AttentionReason> = BTreeMap::new();
    let alerts = firing.into_iter().flatten().enumerate();
    for (rank, alert) in alerts.filter(|(_, alert)| !alert.subject.is_empty()) {
        let attention = AttentionReason {
            severity: alert.severity(),
            rank,
            text: without_name(&alert.text, &alert.subject),
        };
        match reasons.get(&alert.subject) {
            Some(existing) if existing.severity >= attention.severity => {}
            _ => drop(reasons.insert(alert.subject, attention)),
        }
    }

    for job in &view.jobs {
        if let Some(attention) = attention_from_state(job, has_alerting, now_ms()) {
            reasons.entry(job.id.clone()).or_insert(attention);
        }
    }
    reasons
}

/// Strips the job's name from a text, because the list already shows it.
fn without_name(text: &str, job: &str) -> String {
    let id = job.get(..8).unwrap_or(job);
    let rest = text.split_once(&format!("({id})")).map_or(text, |(_, rest)| rest);
    rest.trim_start_matches([':', ' ']).to_owned()
}

fn attention_from_state(job: &JobView, has_alerting: bool, now: i64) -> Option<AttentionReason> {
    let attention = |severity, text: String| Some(AttentionReason { severity, rank: usize::MAX, text });
    let last_failure = || job.failures.entries.back().map(|failure| failure.message.clone());
    match job.state {
        JobState::Failed
            if !has_alerting
                && i64::try_from(job.ended_ms).is_ok_and(|at| now - at < FAILURE_ATTENTION_MS) =>
        {
            attention(Severity::Error, job.error.clone().unwrap_or_default().to_string())
        }
        JobState::Restarting | JobState::Failing => attention(
            Severity::Warning,
            job.problems.first().cloned().or_else(last_failure).unwrap_or_default(),
        ),
        state if !state.is_terminal() => {
            job.problems.first().and_then(|problem| attention(Severity::Warning, problem.clone()))
        }
        _ => None,
    }
}

fn entry<'a>(
    job: &'a JobView,
    is_plain_table: bool,
    reasons: &BTreeMap<String, AttentionReason>,
    trends: &Trends,
) -> JobListEntry<'a> {
    let is_live = !job.state.is_terminal();
    let latest = |measure| if is_live { trends.latest(&job.id, measure) } else { None };
    let busy = |(at, vertex): (usize, &VertexView)| {
        let rates =
            vertex.subtasks.iter().filter_map(|subtask: &SubtaskView| subtask.rate("busyTimeMsPerSecond"));
        rates.reduce(f64::max).map(|per_second| (at, per_second / 10.0))
    };
    let loads = job.vertices.iter().enumerate().filter_map(busy);
    let busiest = if is_live { loads.max_by(|(_, a), (_, b)| a.total_cmp(b)) } else { None };
    let busiest = busiest.map(|(index, busy)| (job.title(index), busy));

    JobListEntry {
        job,
        is_plain_table,
        attention: reasons.get(&job.id).cloned(),
        rows_per_s: latest("rows_in_per_s"),
        lag_ms: latest("lag_ms"),
        busiest_task: busiest,
    }
}

impl JobListEntry<'_> {
    fn is_listed_by_default(&self) -> bool {
        let is_internal = self.is_plain_table || (self.job.is_shadow && self.job.state.is_terminal());
        !self.job.is_query && (!is_internal || self.attention.is_some())
    }

    fn matches_search(&self, search: &str) -> bool {
        let name = self.job.name.to_lowercase();
        name.contains(search)
            || name.replace(DEFAULT_TABLE_PREFIX, "").contains(search)
            || self.job.id.starts_with(search)
    }

    fn matches_filter(&self, show: JobFilter, search: &str) -> bool {
        let is_shown = match show {
            JobFilter::Queries => self.job.is_query,
            JobFilter::PlainTables => self.is_plain_table,
            _ if !self.is_listed_by_default() => false,
            JobFilter::All => true,
            JobFilter::Attention => self.attention.is_some(),
            JobFilter::Running => self.job.state == JobState::Running,
            JobFilter::Ended => self.job.state.is_terminal(),
        };
        is_shown && self.matches_search(search)
    }

    fn severity(&self) -> Option<Severity> {
        self.attention.as_ref().map(|attention| attention.severity)
    }

    fn rank(&self) -> usize {
        self.attention.as_ref().map_or(usize::MAX, |attention| attention.rank)
    }

    fn to_json(&self, trends: &Trends) -> Value {
        let Self { job, attention, .. } = self;
        let sparkline = trends.downsample(&job.id, "rows_in_per_s", SPARKLINE_POINTS);
        let sparkline = sparkline.into_iter().map(|value| value.map(|value| round_rate(value.into())));
        json!({
            "jobid": job.id,
            "name": job.name,
            "state": job.state,
            "started_ms": job.started_ms,
            "ended_ms": job.ended_ms,
            "parallelism": job.parallelism,
            "restarts": job.restarts,
            "attention": attention.as_ref().map(|attention| json!({ "severity": attention.severity.name(), "text": attention.text })),
            "rows_per_s": self.rows_per_s.map(round_rate),
            "rows_per_s_before": sparkline.collect::<Vec<_>>(),
            "busiest_task": self.busiest_task.as_ref().map(|(task, busy)| json!({ "name": task, "busy_percent": round_rate(*busy) })),
            "lag_ms": self.lag_ms.map(f64::round),
        })
    }
}

/// Largest numbers first, and unknown ones last.
fn descending(a: Option<f64>, b: Option<f64>) -> Ordering {
    b.unwrap_or(f64::NEG_INFINITY).total_cmp(&a.unwrap_or(f64::NEG_INFINITY))
}

/// A total order of jobs, so that rows keep their positions across refreshes.
fn compare_jobs(sort: JobSortKey, a: &JobListEntry<'_>, b: &JobListEntry<'_>) -> Ordering {
    let by_name = || a.job.name.to_lowercase().cmp(&b.job.name.to_lowercase());
    let active_first = || a.job.state.is_terminal().cmp(&b.job.state.is_terminal());
    let primary_order = match sort {
        JobSortKey::Attention => b.severity().cmp(&a.severity()).then_with(|| a.rank().cmp(&b.rank())),
        JobSortKey::Name => by_name(),
        JobSortKey::State => a.job.state.to_string().cmp(&b.job.state.to_string()),
        JobSortKey::Rows => descending(a.rows_per_s, b.rows_per_s),
        JobSortKey::Busy => descending(
            a.busiest_task.as_ref().map(|(_, busy)| *busy),
            b.busiest_task.as_ref().map(|(_, busy)| *busy),
        ),
        JobSortKey::Lag => descending(a.lag_ms, b.lag_ms),
        JobSortKey::Started => b.job.started_ms.cmp(&a.job.started_ms),
    };

    // Among ended jobs, the most recent comes first.
    primary_order
        .then_with(active_first)
        .then_with(|| b.job.ended_ms.cmp(&a.job.ended_ms))
        .then_with(by_name)
        .then_with(|| a.job.id.cmp(&b.job.id))
}

#[cfg(test)]
mod tests {
    use streamkeeper_coordination::jobs::Job;

    use super::*;
    use crate::jobmanager::view::view_from_documents;

    fn entry(job: &JobView, severity: Option<Severity>, lag_ms: Option<f64>) -> JobListEntry<'_> {
        let attention = severity.map(|severity| AttentionReason { severity, rank: 0, text: String::new() });
        JobListEntry { job, is_plain_table: false, attention, rows_per_s: None, lag_ms, busiest_task: None }
    }

    #[test]
    fn jobs_needing_attention_sort_first_and_ended_jobs_last() {
        let job = |name: &str, state, ended_ms| JobView {
            name: name.into(),
            state,
            ended_ms,
            ..view_from_documents(name, &Job::default())
        };
        let query = JobView { is_query: true, ..job("query: SELECT old", JobState::Running, 0) };
        let jobs = [
            job("old", JobState::Finished, 5),
            job("b", JobState::Running, 0),
            job("failed", JobState::Failed, 4),
            job("new", JobState::Canceled, 9),
            job("A", JobState::Running, 0),
            job("slow", JobState::Running, 0),
        ];

        let attention = |job: &JobView| match job.name.as_str() {
            "failed" => Some(Severity::Error),
            "slow" => Some(Severity::Warning),
            _ => None,
        };
        let lag = |job: &JobView| (job.name == "b").then_some(7.0);
        let mut entries: Vec<_> = jobs.iter().map(|job| entry(job, attention(job), lag(job))).collect();

        let mut names = |sort| {
            entries.sort_by(|a, b| compare_jobs(sort, a, b));
            entries.iter().map(|entry| entry.job.name.as_str()).collect::<Vec<_>>()
        };
        assert_eq!(names(JobSortKey::Attention), ["failed", "slow", "A", "b", "new", "old"]);
        assert_eq!(names(JobSortKey::Lag), ["b", "A", "slow", "new", "old", "failed"]);

        let count_matching =
            |show, search| entries.iter().filter(|entry| entry.matches_filter(show, search)).count();
        assert_eq!(
            (
                count_matching(JobFilter::Ended, ""),
                count_matching(JobFilter::Attention, "ow"),
                count_matching(JobFilter::All, "ld")
            ),
            (3, 1, 1)
        );

        entries.push(entry(&query, None, None));
        let count_matching = |show| entries.iter().filter(|entry| entry.matches_filter(show, "old")).count();
        assert_eq!(
            (
                count_matching(JobFilter::All),
                count_matching(JobFilter::Running),
                count_matching(JobFilter::Queries)
            ),
            (1, 0, 1)
        );

        let summary = summary(&entries);
        assert_eq!((&summary["total"], &summary["queries"]), (&json!(6), &json!(1)));
        assert_eq!(
            (&summary["largest_lag"]["name"], summary["rows_per_s"].to_string()),
            (&json!("b"), "0.0".into())
        );
    }

    #[test]
    fn attention_text_omits_the_job_name() {
        let id = "0123456789abcdef0123456789abcdef";
        assert_eq!(without_name("job a (b) (01234567): it waits", id), "it waits");
        assert_eq!(without_name("job a (01234567) has failed: why", id), "has failed: why");
        assert_eq!(without_name("job 01234567 is slow", id), "job 01234567 is slow");
    }
}
