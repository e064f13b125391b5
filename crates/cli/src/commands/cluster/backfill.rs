//! The parts of `streamkeeper upgrade` that report, await, confirm and cancel a backfill.

use std::time::{Duration, Instant};

use serde::Deserialize;
use serde_json::{Value, json};
use streamkeeper_start::sink_change::{SinkAction, SinkChange};

use super::ClusterTarget;
use super::client::Client;
use super::jobs::{array_field, str_field};
use super::upgrade::print_outcome;
use super::waiting::{UpgradeWatch, WaitReporter};
use crate::Failure;
use crate::output::print;
use crate::output::progress::WaitIndicator;
use crate::output::screen::print_message;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How often the progress is printed if there is no terminal.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

pub(super) fn sink_changes(response: &Value) -> impl Iterator<Item = SinkChange> {
    array_field(response, "sinks").filter_map(|sink| SinkChange::deserialize(sink).ok())
}

/// One line for each sink in the response to an upgrade request.
pub(super) fn describe_sinks(response: &Value) -> String {
    sink_changes(response).map(|change| change.to_string() + "\n").collect()
}

pub(super) fn has_backfill(response: &Value) -> bool {
    sink_changes(response).any(|change| change.action == SinkAction::Backfill)
}

pub(super) fn has_refusal(response: &Value) -> bool {
    sink_changes(response).any(|change| change.action == SinkAction::Refuse)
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

/// Lets the job's waiting backfill take over, and waits for that unless `is_detached`.
pub(super) fn confirm(
    client: &Client,
    target: &ClusterTarget,
    job: &str,
    is_detached: bool,
) -> Result<(), Failure> {
    let path = format!("/v1/streamkeeper/jobs/{job}/upgrade");
    let status = client.get_optional(&path)?.unwrap_or_default();
    let response = client.post(&format!("{path}/confirm"), &json!({}))?;

    // The repair after a rollback belongs to an upgrade that already has its outcome.
    let upgrade = &status["backfill"]["upgrade"];
    if !is_detached && upgrade["state"] == "IN_PROGRESS" {
        let outcome = wait_for_outcome(client, target, job, str_field(upgrade, "id"))?;
        return print_outcome(target, str_field(&outcome, "jobid"), &outcome);
    }
    if target.json {
        return print(&format!("{response}\n"));
    }
    print(&format!("The backfill of job {job} is confirmed, and will take over.\n"))
}

pub(super) fn needs_confirmation_error(job: &str, backfill: &Value) -> Failure {
    let objections = array_field(backfill, "objections").filter_map(Value::as_str);
    let objections: String = objections.map(|objection| format!("  {objection}\n")).collect();
    Failure::job(format!(
        "the backfill of job {job} waits for a confirmation, and the old version stays in effect:\n{objections}\
         To let it take over anyway: streamkeeper upgrade {job} --confirm\n\
         To keep the old version:    streamkeeper upgrade {job} --cancel"
    ))
}

/// Waits until the upgrade `id` has an outcome, whose `jobid` is the job that runs the new version. Fails if the
/// backfill needs a confirmation.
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

        if backfill["phase"] == "WAITING" {
            if target.json {
                print(&format!("{backfill}\n"))?;
            }
            return Err(needs_confirmation_error(job, backfill));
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
