//! `streamkeeper events`: prints the cluster's event journal.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::Args;
use serde_json::json;
use streamkeeper_cluster::rest::bodies::cluster::{EventList, MissingJournal};
use streamkeeper_cluster_common::journal::ClusterEvent;
use streamkeeper_diagnostics::warn;

use super::client::Client;
use super::time_argument::parse_since;
use super::{ClusterTarget, configuration, job_ids};
use crate::Failure;
use crate::output::print;

/// How often new events are polled.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Each poll overlaps the previous one by this much, because another JobManager's events may arrive late.
const OVERLAP_MS: i64 = 5_000;

/// Number of printed events that are remembered for deduplication.
const MAX_REMEMBERED_EVENTS: usize = 16_384;

/// The arguments of `streamkeeper events`.
#[derive(Args, Debug)]
#[command(after_help = "\
Each JobManager records its own events. The JobManager that receives the request merges the events of all \
running JobManagers by time. The events of a stopped JobManager remain on its host, in \
jobmanager-N.events.jsonl under env.log.dir.

Examples:
  streamkeeper events
  streamkeeper events 26b91b04 --since 2h
  streamkeeper events --follow --json")]
pub(crate) struct EventsArgs {
    /// Show only this job's events. Takes a name, an ID, or a unique prefix of an ID.
    #[arg(value_name = "JOB")]
    job: Option<String>,
    /// Keep printing new events.
    #[arg(short, long)]
    follow: bool,
    /// Show only events since this time: a duration such as 90s, 15m, 2h or 3d, or a UTC time such as
    /// 2026-11-25T01:30:00.
    #[arg(long, value_name = "WHEN")]
    since: Option<String>,
    /// Show the latest N events.
    #[arg(short = 'n', long, value_name = "N", default_value_t = 100)]
    limit: u32,
    #[command(flatten)]
    target: ClusterTarget,
}

/// Prints the cluster's events.
pub(crate) fn events(args: &EventsArgs) -> Result<(), Failure> {
    let client = Client::new(&args.target, &configuration(&args.target.set)?)?;
    let job = args.job.as_deref().map(|prefix| resolve_job_id(&client, prefix)).transpose()?;
    let mut since = args.since.as_deref().map(parse_since).transpose()?;
    let mut limit = args.limit;
    let mut printed = BTreeSet::new();
    let mut has_polled = false;
    let mut min_time_ms = i64::MIN;

    loop {
        let response = match client.get_as::<EventList>(&events_path(job.as_deref(), since, limit)) {
            // With `--follow`, keep polling through a leader failover.
            Err(failure) if has_polled && failure.code == 1 => {
                warn!(Retry, "{}", failure.message);
                std::thread::sleep(POLL_INTERVAL);
                continue;
            }
            other => other?,
        };

        if !has_polled && !args.target.json {
            for MissingJournal { jobmanager, reason } in &response.missing {
                let jobmanager = jobmanager.as_deref().unwrap_or("others");
                warn!(NoEffect, "the journal of {jobmanager} is unavailable: {reason}");
            }
            if !args.follow && response.events.is_empty() {
                return print("No events.\n");
            }
            print(TABLE_HEADER)?;
        }
        if !args.follow && args.target.json {
            return print(&format!("{response}\n"));
        }

        for event in &response.events {
            let key = (event.time_ms, event.jobmanager.clone(), event.seq);
            if !has_polled && min_time_ms == i64::MIN {
                // Later polls must skip events older than the requested last N.
                min_time_ms = key.0;
            }
            since = since.max(Some(key.0 - OVERLAP_MS));
            if key.0 >= min_time_ms && printed.insert(key) {
                args.target.report(&json!(event), &format_event(event))?;
            }
        }

        if !args.follow {
            return Ok(());
        }
        while printed.len() > MAX_REMEMBERED_EVENTS {
            printed.pop_first();
        }
        (has_polled, limit) = (true, FOLLOW_LIMIT);
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Number of events requested per poll with `--follow`: all that a JobManager holds in memory.
const FOLLOW_LIMIT: u32 = 4_096;

fn events_path(job: Option<&str>, since: Option<i64>, limit: u32) -> String {
    let job = job.map(|job| format!("&job={job}")).unwrap_or_default();
    let since = since.map(|since| format!("&since={since}")).unwrap_or_default();
    format!("/v1/streamkeeper/events?limit={limit}{job}{since}")
}

/// Resolves an id prefix among the cluster's jobs, then among the jobs in the journal.
fn resolve_job_id(client: &Client, prefix: &str) -> Result<String, Failure> {
    if let Some(job) = client.find_job(prefix)? {
        return Ok(job);
    }
    let EventList { events, .. } = client.get_as(&events_path(None, None, FOLLOW_LIMIT))?.body;
    let jobs: BTreeSet<String> = events.into_iter().map(|event| event.job).collect();
    let jobs = jobs.into_iter().map(|id| (id, String::new(), String::new()));
    job_ids::unique_match(prefix, jobs)?.ok_or_else(|| job_ids::no_match_error(prefix))
}

const TABLE_HEADER: &str = "TIME (UTC)               EPOCH  EVENT                     JOB       WHAT\n";

/// Formats an event as one line of the table.
fn format_event(event: &ClusterEvent) -> String {
    let time = chrono::DateTime::from_timestamp_millis(event.time_ms);
    let time = time.map_or_else(String::new, |time| time.format("%Y-%m-%d %H:%M:%S%.3f").to_string());
    let epoch = if event.epoch > 0 { event.epoch.to_string() } else { "-".into() };
    let job = event.job.get(..8).unwrap_or("-");
    let description = match (event.subject.as_str(), event.reason.as_str()) {
        ("", "") => "-".to_owned(),
        (text, "") | ("", text) => text.to_owned(),
        (subject, reason) => format!("{subject}: {reason}"),
    };
    let actor = if event.actor.is_empty() { &event.jobmanager } else { &event.actor };

    let line = format!("{time}  {epoch:>5}  {:24}  {job:8}  {description} [{actor}]", event.kind.name());
    line.replace('\n', " ") + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_is_formatted_as_a_line() {
        let event = json!({
            "seq": 4, "time_ms": 1_764_000_000_123i64, "epoch": 2, "jobmanager": "jobmanager-1", "kind": "job-restarting",
            "job": "26b91b04e029bb63134ba1cb05e9feb0", "subject": "hourly", "reason": "a\nb",
        });
        let event: ClusterEvent = serde_json::from_value(event).expect("the event should parse");
        assert_eq!(
            format_event(&event),
            "2025-11-24 16:00:00.123      2  job-restarting            26b91b04  hourly: a b [jobmanager-1]\n"
        );
        assert!(format_event(&ClusterEvent { epoch: 0, ..event }).contains("  -  "));
    }
}
