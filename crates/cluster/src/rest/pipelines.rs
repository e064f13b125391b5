//! REST handlers that change a [pipeline job](crate::pipeline).

use axum::http::StatusCode;
use serde_json::Value;

use super::api::{ApiState, Reply, RestError, RestRequest, request_id};
use super::bodies::upgrades::{PipelineRequest, RereadRequest, VersionResponse};
use super::upgrade::await_visibility;
use crate::pipeline::RevisionCause;

/// `POST /v1/streamkeeper/jobs/:jobid/reread`.
pub(super) fn reread(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let RereadRequest { id, tables } = request.parse_body("a reread")?;
    revise(api, request, id, RevisionCause::Reread(tables), None)
}

/// `POST /v1/streamkeeper/jobs/:jobid/pipeline`.
pub(super) fn edit(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let PipelineRequest { id, definition, dry_run } = request.parse_body("a pipeline")?;
    // The secrets of a stored connection arrive encrypted.
    let definition = crate::sealed::open_definition(definition);
    if dry_run {
        let job = api.job(request)?;
        let is_same = api.handle.runs_definition(request.job()?, &definition)?;
        let response = VersionResponse::new(job.id, is_same == Some(true));
        return Ok(Reply::ok(&VersionResponse { has_ended: Some(is_same.is_none()), ..response }));
    }
    revise(api, request, id, RevisionCause::Edit, Some(definition))
}

fn revise(
    api: &ApiState,
    request: &RestRequest,
    id: Option<String>,
    cause: RevisionCause,
    definition: Option<Value>,
) -> Result<Reply, RestError> {
    let job = api.job(request)?;
    let id = request_id("id", id)?;
    let parsed_id = id.parse().map_err(|_| RestError::bad_request("id: it must be 32 hexadecimal digits"))?;

    let has_ended = job.state.is_terminal();
    let is_new = api.handle.revise_pipeline(request.job()?, parsed_id, cause, definition, has_ended)?;
    if has_ended {
        request.audit(format!("submit job {id}"));
    } else if is_new {
        await_visibility(api, request, &id)?;
    }
    let response = VersionResponse::new(if has_ended { id.clone() } else { job.id }, !is_new);
    Ok(Reply::new(StatusCode::ACCEPTED, &VersionResponse { id: Some(id), ..response }))
}
