//! REST handlers that upgrade a job to a new version. A failed or cancelled job is resumed as a new one.

use std::path::PathBuf;
use std::time::Duration;

use axum::http::StatusCode;
use serde_json::json;
use streamkeeper_cluster_common::error::Error;
use streamkeeper_coordination::Error as CoordinationError;
use streamkeeper_coordination::jobs::{JobSpec, JobState, SubmitOutcome};
use streamkeeper_dataflow::base::poll::poll_until;
use streamkeeper_dataflow::checkpoint::inherit::StateCompatibility;
use streamkeeper_dataflow::config::Choice;
use streamkeeper_start::sink_change::{SinkAction, SinkChange};

use super::api::{ApiState, Reply, RestError, RestRequest, request_id};
use super::bodies::upgrades::{
    BackfillStatus, StateReport, UpgradeJobRequest, UpgradeReport, VersionResponse,
};
use super::reply::refusal_body;
use super::{ownership, savepoints, scripts};
use crate::jobmanager::view::JobView;
use crate::jobmanager::{UpgradeRequest, UpgradeStatus};
use crate::spec_details::event_time_reset;

/// How long to wait until the leader sees the request in ZooKeeper. That is enough unless ZooKeeper is
/// unavailable.
const VISIBILITY_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// How often an upgrade is planned. The steps of one backfill and each of its repairs can overtake it.
const MAX_PLANNING_ATTEMPTS: usize = 8;

/// `POST /v1/streamkeeper/jobs/:jobid/upgrade`.
///
/// The upgrade is planned again if an earlier backfill switches the job's version meanwhile. It is rejected if a later
/// upgrade does so, which it would otherwise revert.
pub(super) fn upgrade(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    api.job(request)?;
    let earlier_backfill = api.handle.current_backfill(request.job()?)?;
    let mut attempts = 1;
    loop {
        let error = match plan_and_request(api, request)? {
            Attempt::Answered(reply) => return Ok(reply),
            Attempt::Overtaken(error) => error,
        };

        let is_last_request =
            earlier_backfill.is_some() && api.handle.current_backfill(request.job()?)? == earlier_backfill;
        if !is_last_request || attempts == MAX_PLANNING_ATTEMPTS {
            return Err(error.into());
        }
        attempts += 1;
    }
}

enum Attempt {
    Answered(Reply),
    /// The job's version has changed during the planning, or is changing. Nothing was stored.
    Overtaken(Error),
}

fn plan_and_request(api: &ApiState, request: &RestRequest) -> Result<Attempt, RestError> {
    let job = api.job(request)?;
    let UpgradeJobRequest { id, spec, parallelism, savepoint_directory, dry_run, from_now, reread } =
        request.parse_body("a job upgrade")?;
    let id = request_id("id", id)?;
    let spec = match spec {
        None if reread.is_some() => scripts::read_spec(api, &job.id)?.map(without_recovery_settings),
        spec => spec,
    };
    let spec = spec.ok_or_else(|| {
        RestError::bad_request("invalid request body for a job upgrade: missing field `spec`")
    })?;
    let mut spec = ownership::assign(spec, request);
    if parallelism == Some(0) {
        return Err(RestError::bad_request("parallelism: it must be 1 or more"));
    }
    let choice = match reread {
        Some(_) if from_now => {
            return Err(RestError::bad_request("reread: it needs a backfill, which from_now rules out"));
        }
        Some(names) => Choice::Reread(names),
        None if from_now => Choice::FromNow,
        None => Choice::Automatic,
    };
    // The submission decides on an ended job whose script was not retained, and reads the choice from the spec.
    spec.configuration.extend(choice.option().map(|option| (option.key().to_owned(), true.to_string())));
    if job.state == JobState::Finished {
        return Err(RestError::new(StatusCode::CONFLICT, format!("job {} has ended: {}", job.id, job.state)));
    }

    let directory = match job.state.is_terminal() {
        // No savepoint is taken, so no directory is needed.
        true => Ok(PathBuf::new()),
        false => savepoints::target_directory(api, &job, savepoint_directory, "savepoint_directory"),
    };
    // The backfill of a materialized table needs none either, which only the verdict shows.
    let (savepoint_directory, directory_error) = match directory {
        Err(error) if dry_run && job.table.is_some() => (PathBuf::new(), Some(error)),
        directory => (directory?, None),
    };
    let upgrade =
        UpgradeRequest { id: id.clone(), spec, parallelism: parallelism.unwrap_or(0), savepoint_directory };
    let response = |StateCompatibility { kept, lost, partial, fresh, .. }, warnings, sinks| VersionResponse {
        id: Some(id.clone()),
        state: Some(StateReport { kept, lost, partial, fresh }),
        warnings: Some(warnings),
        sinks: Some(sinks),
        ..VersionResponse::new(job.id.clone(), false)
    };
    if !dry_run && let Some(sinks) = api.handle.await_stable_version(request.job()?, &id)? {
        let body = response(StateCompatibility::default(), Vec::new(), sinks);
        return Ok(Attempt::Answered(Reply::new(StatusCode::ACCEPTED, &body)));
    }
    let job_id = request.job()?;
    let requested = upgrade.clone();
    let with_remedies =
        |error, changes: &[SinkChange]| api.handle.with_upgrade_remedies(error, job_id, &requested, changes);
    let planned =
        api.handle.plan_upgrade(job_id, upgrade, choice).map_err(|error| with_remedies(error, &[]))?;
    let upgrade = planned.request.clone();
    let keeps_job =
        planned.sinks.iter().all(|sink| matches!(sink.action, SinkAction::Keep | SinkAction::FromNow));
    if let Some(error) = directory_error.filter(|_| keeps_job) {
        return Err(error);
    }

    let state = match api.handle.fit_planned(request.job()?, &planned) {
        // Ignore the error here: the upgrade below reports it, and changes nothing.
        Err(_) if !dry_run => StateCompatibility::default(),
        state => state?,
    };
    let warnings =
        Vec::from_iter(api.handle.event_time_warning(request.job()?, event_time_reset(&upgrade.spec))?);
    let mut body = response(state, warnings, planned.sinks.clone());
    if dry_run {
        // A refusal is part of the response, because the reader needs the rest to choose.
        match api.handle.check_upgrade(job_id, &planned).map_err(|error| with_remedies(error, &planned.sinks))
        {
            Err(error @ Error::InvalidJob { .. }) => {
                body.refusal = Some(error.to_string());
                if let Some(refusal) = refusal_body(&error) {
                    for sink in
                        body.sinks.iter_mut().flatten().filter(|sink| sink.action == SinkAction::Refuse)
                    {
                        sink.remedies
                            .extend(refusal.remedies.iter().filter_map(|remedy| remedy.with.first()));
                    }
                    body.refusal_details = Some(refusal);
                }
            }
            checked => checked?,
        }
        return Ok(Attempt::Answered(Reply::ok(&body)));
    }

    let reply = match api.handle.begin_upgrade(request.job()?, &planned) {
        Ok(true) => Reply::new(StatusCode::ACCEPTED, &body),
        Ok(false) if job.state.is_terminal() => resume(api, request, upgrade, body)?,
        Ok(false) => upgrade_in_place(api, request, planned.current.as_ref(), upgrade, body)?,
        Err(error) if api.handle.is_overtaken(request.job()?, &planned)? => {
            return Ok(Attempt::Overtaken(error));
        }
        Err(error) => return Err(with_remedies(error, &planned.sinks).into()),
    };
    Ok(Attempt::Answered(reply))
}

/// Requests the upgrade of a job that runs the version `base`, and adds the outcome to the response `body`.
fn upgrade_in_place(
    api: &ApiState,
    request: &RestRequest,
    base: Option<&JobSpec>,
    upgrade: UpgradeRequest,
    mut body: VersionResponse,
) -> Result<Reply, RestError> {
    let is_new = match api.handle.upgrade_from(request.job()?, base, upgrade.clone()) {
        // The job has failed while the new version was being planned.
        Err(Error::Coordination(CoordinationError::JobEnded { result, .. }))
            if result.state == JobState::Failed =>
        {
            return resume(api, request, upgrade, body);
        }
        outcome => outcome?,
    };
    if !is_new {
        body.already = true;
        return Ok(Reply::ok(&body));
    }
    await_visibility(api, request, &upgrade.id)?;
    Ok(Reply::new(StatusCode::ACCEPTED, &body))
}

/// Removes the settings that applied only to the start of a version.
fn without_recovery_settings(mut spec: JobSpec) -> JobSpec {
    spec.configuration.retain(|key, _| !key.starts_with("execution.state-recovery."));
    spec
}

/// Resumes an ended job under the upgrade's id, and adds the outcome to the response `body`.
fn resume(
    api: &ApiState,
    request: &RestRequest,
    upgrade: UpgradeRequest,
    mut body: VersionResponse,
) -> Result<Reply, RestError> {
    let new_id =
        upgrade.id.parse().map_err(|_| RestError::bad_request("id: it must be 32 hexadecimal digits"))?;
    body.jobid.clone_from(&upgrade.id);
    let (submitted, from) = api.handle.upgrade_ended(request.job()?, new_id, upgrade)?;
    request.audit(format!("submit job {new_id}"));
    body.already = submitted == SubmitOutcome::AlreadyThere;
    body.from = Some(from);
    Ok(Reply::new(StatusCode::CREATED, &body))
}

/// Waits until the upgrade `id` is visible, so that the client's next poll finds it.
pub(super) fn await_visibility(api: &ApiState, request: &RestRequest, id: &str) -> Result<(), RestError> {
    let is_visible = || api.job(request).map(|job| job.upgrade.is_some_and(|last| last.id == id));
    poll_until(POLL_INTERVAL, VISIBILITY_TIMEOUT, is_visible).map(drop)
}

/// `GET /v1/streamkeeper/jobs/:jobid/upgrade`: the status of the last upgrade.
pub(super) fn last_status(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let job = api.job(request)?;
    let not_upgraded = || RestError::not_found(format!("Job {} has not been upgraded.", job.id));
    let backfill = api.handle.backfill_status(&job)?;
    let report = last_upgrade(&job, backfill.as_ref()).ok_or_else(not_upgraded)?;
    Ok(Reply::ok(&UpgradeReport { backfill: Some(backfill), ..report }))
}

/// `DELETE /v1/streamkeeper/jobs/:jobid/upgrade`: cancels the job's backfill.
pub(super) fn cancel_backfill(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let job = api.job(request)?;
    if !api.handle.cancel_backfill(request.job()?)? {
        let message = format!("job {} has no backfill that has yet to take over", job.id);
        return Err(RestError::new(StatusCode::CONFLICT, message));
    }
    Ok(Reply::Json(StatusCode::ACCEPTED, json!({})))
}

/// `POST /v1/streamkeeper/jobs/:jobid/upgrade/confirm`: lets the job's waiting backfill take over.
pub(super) fn confirm_backfill(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let job = api.job(request)?;
    if !api.handle.confirm_backfill(request.job()?)? {
        let message = format!("job {} has no backfill that waits for a confirmation", job.id);
        return Err(RestError::new(StatusCode::CONFLICT, message));
    }
    Ok(Reply::Json(StatusCode::ACCEPTED, json!({})))
}

/// The status of a job's last upgrade. A backfill counts as one upgrade.
pub(super) fn last_upgrade(job: &JobView, backfill: Option<&BackfillStatus>) -> Option<UpgradeReport> {
    let UpgradeStatus { id, state, savepoint, restored, reason } = match backfill {
        Some(backfill) if backfill.is_last_upgrade => backfill.upgrade.clone(),
        _ => job.upgrade.clone()?,
    };
    Some(UpgradeReport { id, state, savepoint, restored, reason, backfill: None })
}
