//! Flink's SQL Gateway API: sessions that execute statements, with paginated results.
//!
//! A session lives in the JobManager that opened it, leader or not, so it survives leader changes; the other
//! JobManagers forward to it. A session has no background work: a statement is planned and submitted before
//! its request returns, and rows stay in their job until they are fetched.
//!
//! - `sessions`: open sessions and their limits; `statement`: statement execution; `operation`: a statement's
//!   status and result
//! - `script`: runs a whole script through the same statement execution, for the web UI
//! - `cursor`: pagination; `page`: the JSON of a page; `leader`: requests that need the leader

mod cursor;
mod leader;
mod operation;
mod page;
pub(super) mod script;
pub(super) mod sessions;
mod statement;

use std::sync::Arc;
use std::time::Instant;

use axum::http::StatusCode;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use streamkeeper_dataflow::base::job_id::JobId;

use self::leader::LeaderClient;
use self::operation::Operation;
use self::sessions::{Session, close_operations};
use super::api::{ApiState, Reply, RestError, RestRequest, invalid_parameter};
use super::bodies::gateway::{
    ApiVersions, ExecuteStatementRequest, ExecuteStatementResponse, OpenSessionRequest, OpenSessionResponse,
    SessionConfig,
};
use super::cluster::FLINK_VERSION;
use super::scripts::console;
use crate::console::{RowFormat, Settings, StatementOutcome};

/// The accepted path prefixes. All versions behave the same.
pub(super) const VERSIONS: [&str; 4] = ["/v1", "/v2", "/v3", "/v4"];

/// Strips the version prefix from a path.
pub(super) fn without_version(path: &str) -> &str {
    let rest = VERSIONS.iter().find_map(|version| path.strip_prefix(version));
    rest.filter(|rest| rest.starts_with('/')).unwrap_or(path)
}

/// The handle of the session that a path is about.
pub(super) fn session_of(path: &str) -> Option<&str> {
    without_version(path).strip_prefix("/sessions/")?.split('/').next()
}

/// Whether a path belongs to the SQL Gateway API.
pub(super) fn serves_path(path: &str) -> bool {
    matches!(without_version(path).split('/').nth(1), Some("info" | "api_versions" | "sessions"))
}

#[derive(Deserialize, Default)]
struct CompleteStatementRequest {
    statement: String,
    position: usize,
}

fn parse_body<T: DeserializeOwned + Default>(request: &RestRequest) -> Result<T, RestError> {
    if request.body.is_empty() { Ok(T::default()) } else { request.parse_flink_body() }
}

fn session(api: &ApiState, request: &RestRequest) -> Result<Arc<Session>, RestError> {
    api.sessions.get(request.param("session"), request.user.as_deref())
}

fn statement(request: &RestRequest) -> Result<(String, Settings, Option<String>), RestError> {
    let ExecuteStatementRequest { statement, execution_config, execution_timeout, operation_handle } =
        parse_body(request)?;
    if execution_timeout.is_some_and(|timeout| timeout > 0) {
        return Err(RestError::bad_request(
            "executionTimeout is not supported, as in Flink: cancel the operation.",
        ));
    }
    let is_uuid = |handle: &String| handle.len() <= 36 && handle.replace('-', "").parse::<JobId>().is_ok();
    if !operation_handle.iter().all(is_uuid) {
        return Err(RestError::bad_request("operationHandle must be a UUID."));
    }
    Ok((statement, execution_config.unwrap_or_default(), operation_handle))
}

fn log_notice(notice: String) {
    tracing::info!("{notice}");
}

/// `GET /info`.
pub(super) fn info(_: &ApiState, _: &RestRequest) -> Result<Reply, RestError> {
    Ok(json!({ "productName": "Streamkeeper", "version": FLINK_VERSION }).into())
}

/// `GET /api_versions`.
pub(super) fn versions(_: &ApiState, _: &RestRequest) -> Result<Reply, RestError> {
    Ok(Reply::ok(&ApiVersions { versions: VERSIONS.map(|version| version[1..].to_uppercase()).into() }))
}

/// `POST /sessions`.
pub(super) fn open(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let OpenSessionRequest { properties, .. } = parse_body(request)?;
    let sql = console(api)?.session(&properties.unwrap_or_default()).map_err(RestError::bad_request)?;
    let handle = api.sessions.open(request.user.clone(), sql, Instant::now())?;
    Ok(Reply::ok(&OpenSessionResponse { session_handle: handle }))
}

/// `GET /sessions/:session`.
pub(super) fn settings(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let session = session(api, request)?;
    let settings = session.sql.lock().settings();
    Ok(Reply::ok(&SessionConfig { properties: settings }))
}

/// `DELETE /sessions/:session`: cancels the session's queries. Its other jobs keep running.
pub(super) fn close(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let session = session(api, request)?;
    api.sessions.remove(request.param("session"));
    close_operations(&api.handle, &session);
    Ok(json!({ "status": "CLOSED" }).into())
}

/// `POST /sessions/:session/heartbeat`.
pub(super) fn heartbeat(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    session(api, request)?;
    Ok(json!({}).into())
}

/// `POST /sessions/:session/configure-session`: executes a statement that has no result, and returns any
/// error directly.
pub(super) fn configure(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let session = session(api, request)?;
    let (text, settings, _) = statement(request)?;
    let mut sql = session.sql.lock();
    let (outcome, changes) = statement::plan(api, &mut **sql, &text, &settings)?;
    if !matches!(outcome, StatementOutcome::Done) {
        return Err(RestError::bad_request(
            "Only SET, RESET, USE, and CREATE, ALTER and DROP without a query can configure a \
             session: execute other statements instead.",
        ));
    }
    statement::execute_outcome(api, request, outcome, changes, &mut log_notice)?;
    Ok(json!({}).into())
}

/// `GET /sessions/:session/complete-statement`, which has a body.
pub(super) fn complete(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let session = session(api, request)?;
    let CompleteStatementRequest { statement, position } = parse_body(request)?;
    let candidates = session.sql.lock().complete(&statement, position, &*api.handle.catalog()?);
    Ok(json!({ "candidates": candidates }).into())
}

/// `POST /sessions/:session/statements`. Errors in the statement are reported through its operation.
pub(super) fn execute(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let session = session(api, request)?;
    let (text, settings, handle) = statement(request)?;
    // Hold the lock, so that the next statement sees this one's changes.
    let mut sql = session.sql.lock();
    if let Some(handle) = handle.clone().filter(|handle| session.operation(handle).is_ok()) {
        return Ok(Reply::ok(&ExecuteStatementResponse { operation_handle: handle }));
    }

    api.sessions.evict_operations(&api.handle, &session)?;
    let planned = statement::plan(api, &mut **sql, &text, &settings);
    let operation = planned.and_then(|(outcome, changes)| {
        statement::execute_outcome(api, request, outcome, changes, &mut log_notice)
    });
    let handle = session.add_operation(handle, operation.unwrap_or_else(Operation::failed));
    Ok(Reply::ok(&ExecuteStatementResponse { operation_handle: handle }))
}

/// `GET …/operations/:operation/status`.
pub(super) fn status(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let operation = session(api, request)?.operation(request.param("operation"))?;
    let mut operation = operation.lock();
    operation.poll_awaited_event(&LeaderClient(api, request));
    Ok(json!({ "status": operation.status() }).into())
}

/// `POST …/operations/:operation/cancel`.
pub(super) fn cancel(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let operation = session(api, request)?.operation(request.param("operation"))?;
    let mut operation = operation.lock();
    operation.cancel(&api.handle)?;
    Ok(json!({ "status": operation.status() }).into())
}

/// `DELETE …/operations/:operation/close`.
pub(super) fn close_operation(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let operation = session(api, request)?.take_operation(request.param("operation"))?;
    operation.lock().close(&api.handle);
    Ok(json!({ "status": "CLOSED" }).into())
}

/// `GET …/operations/:operation/result/:token?rowFormat=`.
pub(super) fn result(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let operation = session(api, request)?.operation(request.param("operation"))?;
    let format = match request.query("rowFormat") {
        None => RowFormat::Json,
        Some(name) if name.eq_ignore_ascii_case("JSON") => RowFormat::Json,
        Some(name) if name.eq_ignore_ascii_case("PLAIN_TEXT") => RowFormat::PlainText,
        Some(other) => return Err(invalid_parameter("query", "rowFormat", other)),
    };
    let address = page::PageAddress { path: &request.path, token: request.parse("token")?, format };
    operation.lock().page(&LeaderClient(api, request), &address)
}

/// `POST /sessions/:session/scripts`.
pub(super) fn deploy(_: &ApiState, _: &RestRequest) -> Result<Reply, RestError> {
    let message =
        "Deploying a script in application mode is not supported: execute its statements in the session.";
    Err(RestError::new(StatusCode::NOT_IMPLEMENTED, message))
}
