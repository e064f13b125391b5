//! REST handlers for a job's plan, configuration, exceptions and execution result.

use axum::http::StatusCode;
use serde_json::{Value, json};
use streamkeeper_cluster_common::time::now_ms;
use streamkeeper_coordination::jobs::JobState;
use streamkeeper_dataflow::restart::RestartStrategy;
use streamkeeper_diagnostics::secret::shown;

use super::api::{ApiState, Reply, RestError, RestRequest};
use super::bodies::jobs::{ExceptionHistory, ExceptionInfo, JobExceptions};
use super::jobs::{duration_ms, end_time_ms, plan_json, saturating_i64};
use crate::jobmanager::view::{Failure, JobView};

/// `GET /jobs/:jobid/plan`.
pub(super) fn plan(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    Ok(json!({ "plan": plan_json(&api.job(request)?) }).into())
}

/// `GET /jobs/:jobid/config`.
pub(super) fn config(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let job = api.job(request)?;
    let entry = |(key, value): (&String, &String)| (key.clone(), Value::from(shown(key, value)));
    Ok(json!({
        "jid": job.id,
        "name": job.name,
        "execution-config": {
            "restart-strategy": restart_strategy(&job),
            "job-parallelism": parallelism(&job),
            "object-reuse-mode": true,
            "user-config": Value::Object(job.configuration.iter().map(entry).collect()),
        },
    })
    .into())
}

fn restart_strategy(job: &JobView) -> String {
    let describe_limit =
        |limit: Option<u32>| limit.map_or("no limit".into(), |limit| format!("at most {limit} attempts"));
    match job.settings.as_ref().map(|settings| &settings.restart) {
        None => "Cluster level default restart strategy".into(),
        Some(RestartStrategy::None) => "Restart deactivated.".into(),
        Some(RestartStrategy::FixedDelay { attempts, delay_ms }) => {
            format!("Restart with fixed delay ({delay_ms} ms). #{attempts} restart attempts.")
        }
        Some(RestartStrategy::FailureRate { max_failures, interval_ms, delay_ms }) => {
            format!("Restart after {delay_ms} ms, at most {max_failures} times in {interval_ms} ms.")
        }
        Some(RestartStrategy::ExponentialDelay { initial_ms, max_ms, multiplier, attempts, .. }) => {
            let delays = format!("{initial_ms} ms to {max_ms} ms, multiplier {multiplier}");
            format!("Restart with exponential delay: {delays}; {}.", describe_limit(*attempts))
        }
    }
}

fn parallelism(job: &JobView) -> usize {
    let highest = job.vertices.iter().map(|vertex| vertex.shape.parallelism).max();
    highest.unwrap_or(job.parallelism as usize).max(1)
}

/// `GET /jobs/:jobid/exceptions`: at most `maxExceptions` failures, the latest first.
pub(super) fn exceptions(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let job = api.job(request)?;
    let limit = request.parse_query("maxExceptions")?.unwrap_or(usize::MAX);
    let mut entries: Vec<_> = job.failures.entries.iter().rev().map(exception_info).collect();
    if let Some(error) = job.error.as_ref()
        && job.state == JobState::Failed
    {
        let failed = Failure {
            at_ms: saturating_i64(job.ended_ms),
            message: error.to_string(),
            is_deadlock: false,
            bad_value: None,
            task: None,
            worker: String::new(),
        };
        entries.insert(0, exception_info(&failed));
    }

    let truncated = job.failures.truncated || entries.len() > limit;
    entries.truncate(limit);
    Ok(Reply::ok(&JobExceptions { exception_history: ExceptionHistory { entries, truncated } }))
}

fn exception_info(failure: &Failure) -> ExceptionInfo {
    let task = failure.task.as_ref();
    let name = match task {
        Some(_) => "TaskFailure",
        None if !failure.worker.is_empty() => "TaskManagerLost",
        None => "JobFailure",
    };
    let flink_fields = json!({
        "exceptionName": name,
        "timestamp": failure.at_ms,
        "failureLabels": {},
        "taskName": task.map(|(name, subtask, attempt)| format!("{name} ({}) - attempt {attempt}", subtask + 1)),
        "endpoint": Some(&failure.worker).filter(|worker| !worker.is_empty()),
        "taskManagerId": Some(&failure.worker).filter(|worker| !worker.is_empty()),
        "concurrentExceptions": [],
    });
    ExceptionInfo { stacktrace: failure.message.clone(), flink_fields }
}

/// `GET /jobs/:jobid/accumulators`: there are none.
pub(super) fn accumulators(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    api.job(request)?;
    Ok(json!({
        "job-accumulators": [],
        "user-task-accumulators": [],
        "serialized-user-task-accumulators": {},
    })
    .into())
}

/// `GET /jobs/:jobid/execution-result`.
pub(super) fn result(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let job = api.job(request)?;
    let status = match job.state {
        JobState::Finished => "SUCCEEDED",
        JobState::Canceled => "CANCELED",
        JobState::Failed => "FAILED",
        _ => return Ok(json!({ "status": { "id": "IN_PROGRESS" } }).into()),
    };
    let mut result = json!({
        "id": job.id,
        "application-status": status,
        "accumulator-results": {},
        "net-runtime": duration_ms(&job, now_ms()),
    });
    if let Some(error) = &job.error {
        result["failure-cause"] =
            json!({ "class": "JobFailure", "stack-trace": error.to_string(), "serialized-throwable": "" });
    }
    Ok(json!({ "status": { "id": "COMPLETED" }, "job-execution-result": result }).into())
}

/// `GET /applications/overview`: each job is an application of its own.
pub(super) fn applications(api: &ApiState, _: &RestRequest) -> Result<Reply, RestError> {
    let view = api.handle.view()?;
    let now = now_ms();
    let entry = |job: &JobView| {
        json!({
            "id": job.id,
            "name": format!("SingleJobApplication({})", job.name),
            "start-time": job.submitted_ms,
            "end-time": end_time_ms(job),
            "duration": duration_ms(job, now),
            "status": job.state,
            "jobs": { job.state.to_string(): 1 },
        })
    };
    Ok(json!({ "applications": view.jobs.iter().map(entry).collect::<Vec<_>>() }).into())
}

/// The handler for Flink endpoints that are not supported yet.
pub(super) fn unsupported(_: &ApiState, _: &RestRequest) -> Result<Reply, RestError> {
    let message = "Streamkeeper does not support this operation yet; docs/reference/rest.md lists the supported endpoints.";
    Err(RestError::new(StatusCode::NOT_IMPLEMENTED, message))
}
