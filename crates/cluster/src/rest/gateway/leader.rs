//! Executes SQL Gateway requests that need the leader: locally if this JobManager leads, and otherwise on the
//! leader, with the client's credentials.

use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::http::{Method, StatusCode, header};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;
use serde_json::{Value, json};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_zookeeper::block_on;

use super::super::api::{ApiState, JSON, Reply, RestError, RestHandler, RestRequest};
use super::super::bodies::checkpoints::{OperationStatus, StopRequest, TriggerResponse};
use super::super::bodies::cluster::ErrorResponse;
use super::super::bodies::queries::QueryResults;
use super::super::{results, savepoints};
use super::operation::{FetchedBatches, JobAccess};
use crate::jobmanager::JobManagerHandle;

/// Timeout of a request to the leader. The request blocks a handler thread until then.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum size of the leader's response: the largest row, in Base64.
const MAX_RESPONSE_BYTES: usize = 16 << 20;

/// Batches are added to a page until it reaches this size.
const PAGE_BYTES: usize = 256 << 10;

/// Sends requests to the leader on behalf of one client request.
pub(super) struct LeaderClient<'a>(pub(super) &'a ApiState, pub(super) &'a RestRequest);

impl JobAccess for LeaderClient<'_> {
    fn handle(&self) -> &JobManagerHandle {
        &self.0.handle
    }

    fn fetch(&self, job: JobId, attempt: Option<u32>, from: u64) -> Result<FetchedBatches, RestError> {
        fetch(self.0, self.1, job, attempt, from)
    }

    fn savepoint(&self, job: JobId, trigger: &str) -> Result<Option<String>, RestError> {
        savepoint(self.0, self.1, job, trigger)
    }
}

fn fetch(
    api: &ApiState,
    request: &RestRequest,
    job: JobId,
    attempt: Option<u32>,
    from: u64,
) -> Result<FetchedBatches, RestError> {
    let attempt = attempt.map(|attempt| format!("&attempt={attempt}")).unwrap_or_default();
    let path = format!("/v1/streamkeeper/jobs/{job}/results?from={from}&max-bytes={PAGE_BYTES}{attempt}");
    let response = execute_on_leader(
        api,
        request.derive_request(&path, &[("jobid", &job.to_string())], None)?,
        &path,
        results::fetch,
    )?;
    let QueryResults { state, attempt, batches, ended, error, .. } =
        QueryResults::deserialize(&response).map_err(malformed_response)?;
    let batches = batches
        .iter()
        .map(|batch| STANDARD.decode(batch))
        .collect::<Result<_, _>>()
        .map_err(malformed_response)?;
    Ok(FetchedBatches { state, attempt, batches, has_end: ended, error })
}

/// Stops a job with a savepoint, and returns the trigger id.
pub(super) fn stop(
    api: &ApiState,
    request: &RestRequest,
    job: JobId,
    body: &StopRequest,
) -> Result<String, RestError> {
    let path = format!("/jobs/{job}/stop");
    let response = execute_on_leader(
        api,
        request.derive_request(&path, &[("jobid", &job.to_string())], Some(&json!(body)))?,
        &path,
        savepoints::stop,
    )?;
    let TriggerResponse { request_id } =
        TriggerResponse::deserialize(&response).map_err(malformed_response)?;
    Ok(request_id.parse::<JobId>().map_err(malformed_response)?.to_string())
}

fn savepoint(
    api: &ApiState,
    request: &RestRequest,
    job: JobId,
    trigger: &str,
) -> Result<Option<String>, RestError> {
    let path = format!("/jobs/{job}/savepoints/{trigger}");
    let request =
        request.derive_request(&path, &[("jobid", &job.to_string()), ("triggerid", trigger)], None)?;
    let response = execute_on_leader(api, request, &path, savepoints::savepoint_status)?;
    let result =
        OperationStatus::deserialize(&response).map_err(malformed_response)?.operation.unwrap_or_default();
    let Some(cause) = result.failure_cause else { return Ok(result.location) };
    Err(RestError::new(StatusCode::CONFLICT, format!("Job {job} was not stopped: {}", cause.stack_trace)))
}

fn malformed_response(reason: impl std::fmt::Display) -> RestError {
    RestError::new(StatusCode::BAD_GATEWAY, format!("Cannot parse the leader's response: {reason}"))
}

fn leader_unavailable(reason: impl std::fmt::Display) -> RestError {
    RestError::new(StatusCode::SERVICE_UNAVAILABLE, format!("The leader is unavailable: {reason}"))
}

/// Executes a request for `path` on the leader, by calling `handler` if this JobManager leads. A request with
/// a body is a POST.
fn execute_on_leader(
    api: &ApiState,
    request: RestRequest,
    path: &str,
    handler: RestHandler,
) -> Result<Value, RestError> {
    let (leads, leader) = api.handle.leadership()?;
    if leads {
        return match handler(api, &request)? {
            Reply::Json(_, response) => Ok(response),
            _ => Err(malformed_response("invalid JSON")),
        };
    }

    let leader = leader.filter(|leader| leader.leader != api.handle.id() && !leader.rest_address.is_empty());
    let leader = leader.ok_or_else(|| leader_unavailable("no JobManager is currently the leader"))?;
    let method = if request.body.is_empty() { Method::GET } else { Method::POST };
    let mut http_request = Request::builder().method(method).uri(path).header(header::CONTENT_TYPE, JSON);
    if let Some(authorization) = request.authorization {
        http_request = http_request.header(header::AUTHORIZATION, authorization);
    }

    let http_request = http_request.body(Body::from(request.body)).map_err(malformed_response)?;
    let result = async {
        let response = api.peer_client(None).send(http_request, &leader.rest_address).await?;
        let status = response.status();
        let body = axum::body::to_bytes(response.into_body(), MAX_RESPONSE_BYTES).await;
        Ok((status, body.map_err(|error| error.to_string())?))
    };
    let result: Result<_, String> = block_on(async { tokio::time::timeout(REQUEST_TIMEOUT, result).await })
        .unwrap_or_else(|_| Err(format!("no response within {} s", REQUEST_TIMEOUT.as_secs())));
    let (status, body) =
        result.map_err(|reason| leader_unavailable(format!("{}: {reason}", leader.leader)))?;
    let response: Value = serde_json::from_slice(&body).map_err(malformed_response)?;
    if status.is_success() {
        return Ok(response);
    }
    let ErrorResponse { errors, .. } = ErrorResponse::deserialize(&response).unwrap_or_default();
    let reason =
        errors.first().map_or("The leader rejected the request without giving a reason.", String::as_str);
    Err(RestError::new(status, reason))
}
