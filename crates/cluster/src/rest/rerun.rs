//! The REST handler that reruns a job from its last checkpoint.

use axum::http::StatusCode;
use streamkeeper_cluster_common::error::Error;
use streamkeeper_coordination::jobs::SubmitOutcome;
use streamkeeper_dataflow::config::{Config, FROM_NOW, REREAD, RESET_EVENT_TIME};
use streamkeeper_diagnostics::WarningKind;

use super::api::{ApiState, Reply, RestError, RestRequest, request_id};
use super::bodies::upgrades::{RerunRequest, VersionResponse};
use super::upgrade::await_visibility;

/// `POST /v1/streamkeeper/jobs/:jobid/rerun`.
pub(super) fn rerun(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let RerunRequest { id, reset_event_time, from_now, reread, dry_run } = request.parse_body("a rerun")?;
    let id = request_id("id", id)?;
    let new_id = id.parse().map_err(|_| RestError::bad_request("id: it must be 32 hexadecimal digits"))?;
    let job = request.job()?;

    let reset = reset_event_time.as_deref();
    let mut config = Config::default();
    config.set(RESET_EVENT_TIME, reset.unwrap_or("false")).map_err(RestError::bad_request)?;
    let mut warnings = Vec::from_iter(api.handle.event_time_warning(job, config.event_time_reset())?);

    let choice = match (from_now, reread) {
        (true, true) => {
            return Err(RestError::bad_request("reread: it needs a backfill, which from_now rules out"));
        }
        (true, false) => Some(FROM_NOW),
        (false, true) => Some(REREAD),
        (false, false) => None,
    };

    let ((submitted, from), notices) = match api.handle.rerun_ended(job, new_id, reset, choice, dry_run) {
        Err(error @ Error::StillRuns(_)) if dry_run => {
            return Err(RestError::new(StatusCode::CONFLICT, error.to_string()));
        }
        Err(Error::StillRuns(_)) if reread => {
            let message = format!(
                "job {job} has not ended: backfill it with `streamkeeper upgrade {job} -f FILE --reread`"
            );
            return Err(RestError::new(StatusCode::CONFLICT, message));
        }
        Err(Error::StillRuns(_)) => {
            api.handle.rerun_in_place(job, &id, reset).map_err(|error| match error {
                Error::StillRuns(_) => RestError::new(StatusCode::CONFLICT, error.to_string()),
                other => other.into(),
            })?;
            await_visibility(api, request, &id)?;
            let response = VersionResponse {
                from: Some(None),
                warnings: Some(warnings),
                ..VersionResponse::new(job.to_string(), false)
            };
            return Ok(Reply::new(StatusCode::ACCEPTED, &response));
        }
        resumed => resumed?,
    };

    warnings.extend(notices);
    if !api.handle.mixed_targets(job)?.is_empty() {
        let warning = WarningKind::Retry.warning(
            "a sink may hold rows of an upgrade that did not complete, until the new job has backfilled it",
        );
        warnings.push(warning.text);
    }

    if !dry_run {
        request.audit(format!("submit job {new_id}"));
    }
    let response = VersionResponse {
        from: Some(from),
        warnings: Some(warnings),
        ..VersionResponse::new(id, submitted == SubmitOutcome::AlreadyThere)
    };
    Ok(Reply::new(if dry_run { StatusCode::OK } else { StatusCode::CREATED }, &response))
}
