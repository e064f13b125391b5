//! The parts of `streamkeeper upgrade` that report, await and cancel a backfill.

use std::time::{Duration, Instant};

use serde::Deserialize;
use serde_json::Value;
use streamkeeper_dataflow::snapshot::sink_change::{SinkAction, SinkChange};

use super::ClusterTarget;
use super::client::Client;
use super::jobs::{array_field, str_field};
use super::waiting::{UpgradeWatch, WaitReporter};
use crate::Failure;
use crate::output::print;
use crate::output::progress::WaitIndicator;
use crate::output::screen::print_message;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How often the progress is printed if there is no terminal.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

fn sink_changes(response: &Value) -> impl Iterator<Item = SinkChange> {
    array_field(response, "sinks").filter_map(|sink| SinkChange::deserialize(sink).ok())
}

/// One line for each sink in the response to an upgrade request.
pub(super) fn describe_sinks(response: &Value) -> String {
    sink_changes(response).map(|change| change.to_string() + "\n").collect()
}

pub(super) fn has_backfill(response: &Value) -> bool {
    sink_changes(response).any(|change| change.action == SinkAction::Backfill)
}

/// The id of the upgrade that has started the job's latest backfill.
pub(super) fn latest_id(client: &Client, job: &str) -> Result<Option<String>, Failure> {
    let response = client.get_optional(&format!("/v1/streamkeeper/jobs/{job}/upgrade"))?.unwrap_or_default();
    Ok(response["backfill"]["upgrade"]["id"].as_str().map(str::to_owned))
}

pub(super) fn cancel(client: &Client, target: &ClusterTarget, job: &str) -> Result<(), Failure> {
    let response = client.delete(&format!("/v1/streamkeeper/jobs/{job}/upgrade"))?;
    if target.json {
        return print(&format!("{response}\n"));
    }
    print(&format!("The backfill is cancelled. Job {job} keeps its current version.\n"))
}

/// Waits until the upgrade `id` has an outcome. Its `jobid` is the job that runs the new version.
pub(super) fn wait_for_outcome(
    client: &Client,
    target: &ClusterTarget,
    job: &str,
    id: &str,
) -> Result<Value, Failure> {
    let indicator = WaitIndicator::start("Backfilling", target.json);
    let mut reporter = WaitReporter::new(client, job, "upgrade");
    let mut watch = UpgradeWatch::new(job, id);
    let mut printed_at = Instant::now();

    loop {
        std::thread::sleep(POLL_INTERVAL);
        let response =
            client.get_optional(&format!("/v1/streamkeeper/jobs/{job}/upgrade"))?.unwrap_or_default();
        let backfill = &response["backfill"];
        let mut status = backfill["upgrade"].clone();
        if !watch.is_own(&status)? {
            continue;
        }

        if status["state"] != "IN_PROGRESS" {
            status["jobid"] = backfill["jobid"].clone();
            return Ok(status);
        }

        let progress = str_field(backfill, "message");
        if indicator.is_shown() {
            indicator.set_message(progress.to_owned());
        } else if printed_at.elapsed() > PROGRESS_INTERVAL {
            printed_at = Instant::now();
            print_message(progress);
        }
        if backfill["phase"] != "FILLING" && backfill["jobid"] == job {
            reporter.poll(&indicator);
        }
    }
}
