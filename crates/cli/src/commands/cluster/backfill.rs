//! The parts of `streamkeeper upgrade` that report, await, confirm and cancel a backfill.

use std::time::{Duration, Instant};

use serde_json::json;
use streamkeeper_cluster::UpgradeState;
use streamkeeper_cluster::rest::bodies::upgrades::{
    BackfillPhase, BackfillStatus, UpgradeReport, VersionResponse,
};

use super::ClusterTarget;
use super::client::Client;
use super::upgrade::print_outcome;
use super::waiting::{UpgradeWatch, WaitReporter};
use crate::Failure;
use crate::output::progress::WaitIndicator;
use crate::output::screen::print_message;
use crate::rest_client::Response;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How often the progress is printed if there is no terminal.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// One line for each sink in the response to an upgrade request.
pub(super) fn describe_sinks(response: &VersionResponse) -> String {
    response.sinks().iter().map(|change| change.to_string() + "\n").collect()
}

/// The failure of the upgrade whose dry run has this response, if it would be refused.
pub(super) fn refusal(response: &VersionResponse) -> Option<Failure> {
    response
        .refusal_details
        .clone()
        .map(Failure::refused)
        .or_else(|| response.refusal.as_ref().map(Failure::usage))
}

/// The job's latest backfill.
pub(super) fn latest(client: &Client, job: &str) -> Result<Option<BackfillStatus>, Failure> {
    let report = client.get_optional::<UpgradeReport>(&format!("/v1/streamkeeper/jobs/{job}/upgrade"))?;
    Ok(report.and_then(|report| report.backfill.flatten()))
}

/// The id of the upgrade that has started the job's latest backfill.
pub(super) fn latest_id(client: &Client, job: &str) -> Result<Option<String>, Failure> {
    Ok(latest(client, job)?.map(|backfill| backfill.upgrade.id))
}

pub(super) fn cancel(client: &Client, target: &ClusterTarget, job: &str) -> Result<(), Failure> {
    let response = client.delete(&format!("/v1/streamkeeper/jobs/{job}/upgrade"))?;
    target.report(&response, &format!("The backfill is cancelled. Job {job} keeps its current version.\n"))
}

/// Lets the job's waiting backfill take over, and waits for that unless `is_detached`.
pub(super) fn confirm(
    client: &Client,
    target: &ClusterTarget,
    job: &str,
    is_detached: bool,
) -> Result<(), Failure> {
    let upgrade = latest(client, job)?.map(|backfill| backfill.upgrade);
    let response = client.post(&format!("/v1/streamkeeper/jobs/{job}/upgrade/confirm"), &json!({}))?;

    // The repair after a rollback belongs to an upgrade that already has its outcome.
    if let Some(upgrade) = upgrade.filter(|upgrade| !is_detached && upgrade.state == UpgradeState::InProgress)
    {
        let (job, outcome) = wait_for_outcome(client, target, job, &upgrade.id)?;
        return print_outcome(target, &job, &outcome);
    }
    target.report(&response, &format!("The backfill of job {job} is confirmed, and will take over.\n"))
}

pub(super) fn needs_confirmation_error(job: &str, backfill: &BackfillStatus) -> Failure {
    let objections: String = backfill.objections.iter().map(|objection| format!("  {objection}\n")).collect();
    Failure::job(format!(
        "the backfill of job {job} waits for a confirmation, and the old version stays in effect:\n{objections}\
         To let it take over anyway: streamkeeper upgrade {job} --confirm\n\
         To keep the old version:    streamkeeper upgrade {job} --cancel"
    ))
}

/// Waits until the upgrade `id` has an outcome, and returns it with the job that runs the new version. Fails
/// if the backfill needs a confirmation.
pub(super) fn wait_for_outcome(
    client: &Client,
    target: &ClusterTarget,
    job: &str,
    id: &str,
) -> Result<(String, Response<UpgradeReport>), Failure> {
    let indicator = WaitIndicator::start("Backfilling", target.json);
    let mut reporter = WaitReporter::new(client, job, "upgrade");
    let mut watch = UpgradeWatch::new(job, id);
    let mut printed_at = Instant::now();

    loop {
        std::thread::sleep(POLL_INTERVAL);
        let backfill = latest(client, job)?;
        let is_own = watch.is_own(backfill.as_ref().map(|backfill| backfill.upgrade.id.as_str()))?;
        let Some(backfill) = backfill.filter(|_| is_own) else { continue };

        if backfill.upgrade.state != UpgradeState::InProgress {
            let mut outcome = Response::parse(json!(backfill.upgrade))?;
            outcome.json["jobid"] = json!(backfill.jobid);
            return Ok((backfill.jobid, outcome));
        }
        if backfill.phase == BackfillPhase::Waiting {
            target.report(&json!(backfill), "")?;
            return Err(needs_confirmation_error(job, &backfill));
        }

        if indicator.is_shown() {
            indicator.set_message(backfill.message.clone());
        } else if printed_at.elapsed() > PROGRESS_INTERVAL {
            printed_at = Instant::now();
            print_message(&backfill.message);
        }
        if backfill.phase != BackfillPhase::Filling && backfill.jobid == job {
            reporter.poll(&indicator);
        }
    }
}
