//! REST handlers that change a [pipeline job](crate::pipeline).

use axum::http::StatusCode;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::api::{ApiState, Reply, RestError, RestRequest, request_id};
use super::upgrade::await_visibility;
use crate::pipeline::RevisionCause;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RereadRequest {
    id: Option<String>,
    tables: Vec<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct EditRequest {
    id: Option<String>,
    definition: Value,
    /// Only reports whether the job already runs this definition.
    #[serde(default)]
    dry_run: bool,
}

fn parse_body<T: DeserializeOwned>(request: &RestRequest) -> Result<T, RestError> {
    serde_json::from_slice(&request.body)
        .map_err(|e| RestError::bad_request(format!("invalid request body: {e}")))
}

/// `POST /v1/streamkeeper/jobs/:jobid/reread`.
pub(super) fn reread(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let RereadRequest { id, tables } = parse_body(request)?;
    revise(api, request, id, RevisionCause::Reread(tables), None)
}

/// `POST /v1/streamkeeper/jobs/:jobid/pipeline`.
pub(super) fn edit(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let EditRequest { id, definition, dry_run } = parse_body(request)?;
    // The secrets of a stored connection arrive encrypted.
    let definition = crate::sealed::open_definition(definition);
    if dry_run {
        let job = api.job(request)?;
        let is_same = api.handle.runs_definition(request.job()?, &definition)?;
        return Ok(
            json!({ "jobid": job.id, "already": is_same == Some(true), "has_ended": is_same.is_none() })
                .into(),
        );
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
    let body = json!({ "id": id, "jobid": if has_ended { &id } else { &job.id }, "already": !is_new });
    Ok(Reply::Json(StatusCode::ACCEPTED, body))
}
