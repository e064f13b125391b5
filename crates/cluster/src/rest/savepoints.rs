//! REST handlers for savepoints, manual checkpoints and stop-with-savepoint. Each starts an asynchronous
//! operation, which the client polls by its trigger id.
//!
//! Flink's cancel-with-savepoint (`cancel-job`) is executed as stop-with-savepoint: no output is written
//! beyond what the savepoint covers.

use std::path::PathBuf;

use axum::http::StatusCode;
use serde_json::json;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::config::parse_directory;
use streamkeeper_dataflow::job::trigger::Trigger;
use streamkeeper_files::path::{is_absolute, uri};

use super::api::{ApiState, Reply, RestError, RestRequest, request_id};
use super::bodies::checkpoints::{
    CheckpointRequest, DisposalRequest, FailureCause, OperationResult, OperationStatus, SavepointRequest,
    StopRequest, TriggerResponse,
};
use super::throwable;
use crate::jobmanager::view::JobView;
use crate::jobmanager::{Operation, OperationKind};

/// The exception class under which Flink's clients see a failure.
const EXCEPTION_CLASS: &str = "org.apache.flink.runtime.checkpoint.CheckpointException";

/// `POST /jobs/:jobid/savepoints`.
pub(super) fn trigger_savepoint(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let job = api.job(request)?;
    let SavepointRequest { target_directory, cancel_job, trigger_id, .. } = request.parse_flink_body()?;
    let savepoint = new_savepoint_path(api, &job, target_directory, "target-directory")?;
    let trigger =
        if cancel_job { Trigger::Stop { savepoint, drain: false } } else { Trigger::Savepoint(savepoint) };
    start_operation(api, request, trigger_id, trigger)
}

/// `POST /jobs/:jobid/stop`.
pub(super) fn stop(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let job = api.job(request)?;
    let StopRequest { target_directory, drain, trigger_id, .. } = request.parse_flink_body()?;
    let savepoint = new_savepoint_path(api, &job, target_directory, "targetDirectory")?;
    start_operation(api, request, trigger_id, Trigger::Stop { savepoint, drain })
}

/// `POST /jobs/:jobid/checkpoints`.
pub(super) fn trigger_checkpoint(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    api.job(request)?;
    let CheckpointRequest { trigger_id, .. } = request.parse_flink_body()?;
    start_operation(api, request, trigger_id, Trigger::Checkpoint)
}

/// `GET /jobs/:jobid/savepoints/:triggerid`.
pub(super) fn savepoint_status(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let (trigger, outcome) = find_job_operation(api, request, "savepoint")?;
    let Some(path) = trigger.savepoint() else { return Err(unknown_operation_error(request, "savepoint")) };
    // A job that was stopped at its last checkpoint leaves no savepoint if it had no checkpoint.
    let location = |checkpoint| if checkpoint == 0 { String::new() } else { uri(&path.to_string_lossy()) };
    Ok(status_reply(outcome, |checkpoint| OperationResult {
        location: Some(location(checkpoint)),
        ..Default::default()
    }))
}

/// `GET /jobs/:jobid/checkpoints/:triggerid`.
pub(super) fn checkpoint_status(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let (trigger, outcome) = find_job_operation(api, request, "checkpoint")?;
    if trigger.savepoint().is_some() {
        return Err(unknown_operation_error(request, "checkpoint"));
    }
    Ok(status_reply(outcome, |id| OperationResult { checkpoint_id: Some(id), ..Default::default() }))
}

/// `POST /savepoint-disposal`.
pub(super) fn dispose(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let DisposalRequest { savepoint_path } = request.parse_flink_body()?;
    let path = parse_absolute_path(&savepoint_path, "savepoint-path")?;
    let id = random_id();
    if !api.handle.dispose(&id, &path)? {
        return Err(busy_error());
    }
    Ok(Reply::ok(&TriggerResponse { request_id: id }))
}

/// `GET /savepoint-disposal/:triggerid`.
pub(super) fn disposal_status(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    match api.handle.operation(&request.trigger_id()?)? {
        Some(Operation { asked: OperationKind::Disposal, outcome, .. }) => {
            Ok(status_reply(outcome, |_| OperationResult::default()))
        }
        _ => Err(unknown_operation_error(request, "savepoint disposal")),
    }
}

fn start_operation(
    api: &ApiState,
    request: &RestRequest,
    id: Option<String>,
    trigger: Trigger,
) -> Result<Reply, RestError> {
    let job = request.job()?;
    let id = request_id("triggerId", id)?;
    if !api.handle.begin(&id, OperationKind::Trigger(job, trigger))? {
        // A retry with the same trigger id starts no second operation.
        let existing = api.handle.operation(&id)?;
        let is_retry = existing.is_some_and(
            |existing| matches!(existing.asked, OperationKind::Trigger(target_job, _) if target_job == job),
        );
        let view = api.job(request)?;
        match is_retry {
            true => {}
            false if view.state.is_terminal() => {
                return Err(RestError::not_found(format!("Job {job} has ended: {}", view.state)));
            }
            false => return Err(busy_error()),
        }
    }
    Ok(Reply::new(StatusCode::ACCEPTED, &TriggerResponse { request_id: id }))
}

/// An operation's result: a checkpoint id or an error. `None` while it is in progress.
type OperationOutcome = Option<Result<u64, String>>;

fn find_job_operation(
    api: &ApiState,
    request: &RestRequest,
    kind: &str,
) -> Result<(Trigger, OperationOutcome), RestError> {
    api.job(request)?;
    let job = request.job()?;
    match api.handle.operation(&request.trigger_id()?)? {
        Some(Operation { asked: OperationKind::Trigger(target_job, trigger), outcome, .. })
            if target_job == job =>
        {
            Ok((trigger, outcome))
        }
        _ => Err(unknown_operation_error(request, kind)),
    }
}

/// Builds an operation's status response in Flink's format.
fn status_reply(outcome: OperationOutcome, on_success: impl FnOnce(u64) -> OperationResult) -> Reply {
    let on_failure = |reason: String| {
        let serialized_throwable = throwable::serialize_base64(EXCEPTION_CLASS, &reason);
        let cause = FailureCause { class: EXCEPTION_CLASS.into(), stack_trace: reason, serialized_throwable };
        OperationResult { failure_cause: Some(cause), ..Default::default() }
    };
    let status = if outcome.is_some() { "COMPLETED" } else { "IN_PROGRESS" };
    let operation = outcome.map(|outcome| outcome.map_or_else(on_failure, on_success));
    Reply::ok(&OperationStatus { operation, flink_fields: json!({ "status": { "id": status } }) })
}

/// The target directory for a job's savepoints.
pub(super) fn target_directory(
    api: &ApiState,
    job: &JobView,
    directory: Option<String>,
    property: &str,
) -> Result<PathBuf, RestError> {
    match directory {
        Some(directory) => parse_absolute_path(&directory, property),
        None => {
            let job_directory =
                job.settings.as_ref().and_then(|settings| settings.savepoint_directory.clone());
            job_directory.or_else(|| api.options.savepoints.clone()).ok_or_else(|| {
                RestError::bad_request(format!(
                    "Config key [execution.checkpointing.savepoint-dir] is not set. Property [{property}] must be provided. On the command \
                     line that is `savepoint JOB DIR`, `stop -p DIR` or `upgrade --savepoint-dir DIR`."
                ))
            })
        }
    }
}

/// The directory of a new savepoint, named as Flink names them.
fn new_savepoint_path(
    api: &ApiState,
    job: &JobView,
    requested_directory: Option<String>,
    property: &str,
) -> Result<PathBuf, RestError> {
    let directory = target_directory(api, job, requested_directory, property)?;
    let short = job.id.get(..6).unwrap_or(&job.id);
    let random = random_id();
    Ok(directory.join(format!("savepoint-{short}-{}", random.get(..12).unwrap_or(&random))))
}

/// Requires an absolute path, because all processes of the cluster must resolve it.
pub(super) fn parse_absolute_path(text: &str, property: &str) -> Result<PathBuf, RestError> {
    let path =
        parse_directory(text).map_err(|e| RestError::bad_request(format!("{property} `{text}`: {e}")))?;
    if !is_absolute(&path) {
        let message =
            format!("{property} `{text}`: it must be an absolute path that all TaskManagers can access");
        return Err(RestError::bad_request(message));
    }
    Ok(path)
}

fn busy_error() -> RestError {
    RestError::new(
        StatusCode::SERVICE_UNAVAILABLE,
        "The job is starting, or too many operations are in progress; try again.",
    )
}

fn unknown_operation_error(request: &RestRequest, kind: &str) -> RestError {
    let id = request.param("triggerid");
    RestError::not_found(format!(
        "There is no {kind} operation with triggerId={id} (any more); if the leader has changed, \
         trigger it again."
    ))
}

fn random_id() -> String {
    JobId::random().to_string()
}
