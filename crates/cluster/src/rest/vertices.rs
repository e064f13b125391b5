//! REST handlers for a job's vertices and their subtasks.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};
use streamkeeper_cluster_common::time::now_ms;

use super::api::{ApiState, Reply, RestError, RestRequest, invalid_parameter};
use super::jobs::{IO_METRICS, TASK_STATES, elapsed_ms, io_metrics, task_state_counts};
use super::statistics::subtask_summary;
use crate::jobmanager::view::{JobView, SubtaskView, VertexView};

/// The states whose durations Flink reports.
const TIMED_STATES: [&str; 5] = ["RUNNING", "CREATED", "DEPLOYING", "INITIALIZING", "SCHEDULED"];

/// The vertex that a request names, with its index in the job.
pub(super) fn requested_vertex<'a>(
    job: &'a JobView,
    request: &RestRequest,
) -> Result<(usize, &'a VertexView), RestError> {
    let id = request.param("vertexid");
    if id.len() != 32 || !id.bytes().all(|digit| digit.is_ascii_hexdigit()) {
        return Err(invalid_parameter("path", "vertexid", id));
    }
    let missing = || RestError::not_found(format!("JobVertex {id} not found"));
    let mut vertices = job.vertices.iter().enumerate();
    vertices.find(|(_, vertex)| vertex.shape.id.eq_ignore_ascii_case(id)).ok_or_else(missing)
}

/// The subtask that a request names.
pub(super) fn requested_subtask<'a>(
    vertex: &'a VertexView,
    request: &RestRequest,
) -> Result<(usize, &'a SubtaskView), RestError> {
    let index: usize = request.parse("subtaskindex")?;
    Ok((index, subtask_by_index(vertex, index)?))
}

pub(super) fn subtask_by_index(vertex: &VertexView, index: usize) -> Result<&SubtaskView, RestError> {
    let missing = || RestError::not_found(format!("Invalid subtask index for vertex {}", vertex.shape.id));
    vertex.subtasks.get(index).ok_or_else(missing)
}

/// The address of each TaskManager.
struct TaskManagerEndpoints(BTreeMap<String, String>);

impl TaskManagerEndpoints {
    fn address_of<'a>(&'a self, worker: &'a str) -> &'a str {
        match self.0.get(worker).map(String::as_str) {
            Some(address) if !address.is_empty() => address,
            _ if worker.is_empty() => "(unassigned)",
            // The TaskManager is gone, or advertises no address, so use its id.
            _ => worker,
        }
    }
}

fn job_with_endpoints(
    api: &ApiState,
    request: &RestRequest,
) -> Result<(JobView, TaskManagerEndpoints), RestError> {
    let job = api.job(request)?;
    let view = api.handle.view()?;
    let endpoints = view.task_managers.into_iter().map(|t| (t.id, t.exchange_address)).collect();
    Ok((job, TaskManagerEndpoints(endpoints)))
}

/// `GET /jobs/:jobid/vertices/:vertexid`.
pub(super) fn details(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let (job, endpoints) = job_with_endpoints(api, request)?;
    let (_, vertex) = requested_vertex(&job, request)?;
    let now = now_ms();
    let subtasks =
        vertex.subtasks.iter().enumerate().map(|(s, subtask)| subtask_json(s, subtask, &endpoints, now));
    Ok(json!({
        "id": vertex.shape.id,
        "name": vertex.shape.name,
        "parallelism": vertex.shape.parallelism,
        "maxParallelism": job.max_parallelism,
        "now": now,
        "subtasks": subtasks.collect::<Vec<_>>(),
        "aggregated": aggregated_json(&vertex.subtasks.iter().collect::<Vec<_>>(), now),
    })
    .into())
}

/// `GET …/subtasktimes`.
pub(super) fn subtask_times(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let (job, endpoints) = job_with_endpoints(api, request)?;
    let (_, vertex) = requested_vertex(&job, request)?;
    let now = now_ms();
    let subtasks = vertex.subtasks.iter().enumerate().map(|(s, subtask)| {
        let at = |state: &str| {
            subtask.since.iter().find(|(entered, _)| entered.name() == state).map_or(0, |(_, at)| *at)
        };
        let timestamps = TASK_STATES.iter().map(|state| ((*state).to_owned(), at(state).into()));
        json!({
            "subtask": s,
            "endpoint": endpoints.address_of(&subtask.worker),
            "duration": elapsed_ms(subtask.since.first().map_or(-1, |(_, at)| *at), subtask.end_ms(), now),
            "timestamps": Value::Object(timestamps.collect()),
        })
    });

    Ok(json!({
        "id": vertex.shape.id,
        "name": vertex.shape.name,
        "now": now,
        "subtasks": subtasks.collect::<Vec<_>>(),
    })
    .into())
}

/// `GET …/taskmanagers`.
pub(super) fn task_managers(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let (job, endpoints) = job_with_endpoints(api, request)?;
    let (_, vertex) = requested_vertex(&job, request)?;
    let now = now_ms();
    let mut workers: BTreeMap<&str, Vec<SubtaskView>> = BTreeMap::new();
    for subtask in &vertex.subtasks {
        workers.entry(&subtask.worker).or_default().push(subtask.clone());
    }

    let entries = workers.into_iter().map(|(worker, subtasks)| {
        let hosted_part = VertexView { shape: vertex.shape.clone(), subtasks };
        let start = hosted_part.start_ms();
        let end = hosted_part.end_ms();
        json!({
            "endpoint": endpoints.address_of(worker),
            "status": hosted_part.state().name(),
            "start-time": start,
            "end-time": end,
            "duration": elapsed_ms(start, end, now),
            "metrics": io_metrics(&hosted_part.subtasks),
            "status-counts": task_state_counts(&hosted_part.subtasks),
            "taskmanager-id": if worker.is_empty() { "(unassigned)" } else { worker },
            "aggregated": aggregated_json(&hosted_part.subtasks.iter().collect::<Vec<_>>(), now),
        })
    });

    Ok(json!({
        "id": vertex.shape.id,
        "name": vertex.shape.name,
        "now": now,
        "taskmanagers": entries.collect::<Vec<_>>(),
    })
    .into())
}

/// `GET …/subtasks/:subtaskindex`, and `GET …/attempts/:attempt` below it.
pub(super) fn subtask(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let (job, endpoints) = job_with_endpoints(api, request)?;
    let (_, vertex) = requested_vertex(&job, request)?;
    let (index, subtask) = requested_subtask(vertex, request)?;
    if !request.param("attempt").is_empty() {
        check_attempt(index, subtask, request)?;
    }
    Ok(subtask_json(index, subtask, &endpoints, now_ms()).into())
}

/// Rejects a request for any attempt but the current one.
fn check_attempt(index: usize, subtask: &SubtaskView, request: &RestRequest) -> Result<(), RestError> {
    let attempt: u32 = request.parse("attempt")?;
    if attempt == subtask.attempt {
        return Ok(());
    }
    let message =
        format!("Could not find attempt {attempt} of subtask {index}: only the current one is kept.");
    Err(RestError::not_found(message))
}

/// `GET …/attempts/:attempt/accumulators`: there are none.
pub(super) fn attempt_accumulators(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let job = api.job(request)?;
    let (_, vertex) = requested_vertex(&job, request)?;
    let (index, subtask) = requested_subtask(vertex, request)?;
    check_attempt(index, subtask, request)?;
    Ok(json!({
        "subtask": index,
        "attempt": subtask.attempt,
        "id": vertex.shape.id,
        "user-accumulators": [],
    })
    .into())
}

/// `GET …/accumulators`: there are none.
pub(super) fn accumulators(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let job = api.job(request)?;
    let (_, vertex) = requested_vertex(&job, request)?;
    Ok(json!({ "id": vertex.shape.id, "user-accumulators": [] }).into())
}

/// `GET …/subtasks/accumulators`: there are none.
pub(super) fn subtask_accumulators(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let (job, endpoints) = job_with_endpoints(api, request)?;
    let (_, vertex) = requested_vertex(&job, request)?;
    let subtasks = vertex.subtasks.iter().enumerate().map(|(s, subtask)| {
        json!({
            "subtask": s,
            "attempt": subtask.attempt,
            "endpoint": endpoints.address_of(&subtask.worker),
            "user-accumulators": [],
        })
    });

    Ok(json!({
        "id": vertex.shape.id,
        "parallelism": vertex.shape.parallelism,
        "subtasks": subtasks.collect::<Vec<_>>(),
    })
    .into())
}

/// `GET …/backpressure`.
pub(super) fn back_pressure(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let job = api.job(request)?;
    let (_, vertex) = requested_vertex(&job, request)?;
    let ratio = |subtask: &SubtaskView, name| subtask.rate(name).unwrap_or(0.0) / 1000.0;
    let mut worst: f64 = 0.0;
    let mut subtasks = Vec::new();
    for (index, subtask) in vertex.subtasks.iter().enumerate() {
        let back_pressured = ratio(subtask, "backPressuredTimeMsPerSecond");
        worst = worst.max(back_pressured);
        subtasks.push(json!({
            "subtask": index,
            "backpressureLevel": backpressure_level(back_pressured),
            "ratio": back_pressured,
            "idleRatio": ratio(subtask, "idleTimeMsPerSecond"),
            "busyRatio": ratio(subtask, "busyTimeMsPerSecond"),
            "backpressure-level": backpressure_level(back_pressured),
        }));
    }

    Ok(json!({
        "status": "ok",
        "backpressureLevel": backpressure_level(worst),
        "end-timestamp": now_ms(),
        "subtasks": subtasks,
        "backpressure-level": backpressure_level(worst),
    })
    .into())
}

/// Flink's backpressure level for a ratio. The thresholds are 0.1 and 0.5.
fn backpressure_level(ratio: f64) -> &'static str {
    match ratio {
        ..=0.1 => "ok",
        ..=0.5 => "low",
        _ => "high",
    }
}

/// `GET …/watermarks`.
pub(super) fn watermarks(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let job = api.job(request)?;
    let (_, vertex) = requested_vertex(&job, request)?;
    let watermarks = vertex.subtasks.iter().enumerate().filter_map(|(s, subtask)| {
        let watermark = subtask.metric("currentInputWatermark")?;
        Some(json!({ "id": format!("{s}.currentInputWatermark"), "value": watermark.to_string() }))
    });
    Ok(Value::Array(watermarks.collect()).into())
}

fn subtask_json(index: usize, subtask: &SubtaskView, endpoints: &TaskManagerEndpoints, now: i64) -> Value {
    let start = subtask.start_ms();
    let end = subtask.end_ms();
    let durations =
        TIMED_STATES.iter().map(|state| ((*state).to_owned(), time_in_state(subtask, state, now).into()));
    json!({
        "subtask": index,
        "status": subtask.state.name(),
        "attempt": subtask.attempt,
        "endpoint": endpoints.address_of(&subtask.worker),
        "start-time": start,
        "end-time": end,
        "duration": elapsed_ms(start, end, now),
        "metrics": io_metrics([subtask]),
        "taskmanager-id": if subtask.worker.is_empty() { "(unassigned)" } else { subtask.worker.as_str() },
        "status-duration": Value::Object(durations.collect()),
        "start_time": start,
    })
}

/// How long a subtask was in a state, or has been.
fn time_in_state(subtask: &SubtaskView, state: &str, now: i64) -> i64 {
    let Some(index) = subtask.since.iter().position(|(entered, _)| entered.name() == state) else { return 0 };
    let end = subtask.since.get(index + 1).map_or(now, |(_, next)| *next);
    (end - subtask.since[index].1).max(0)
}

fn aggregated_json(subtasks: &[&SubtaskView], now: i64) -> Value {
    let metrics: Map<String, Value> = IO_METRICS
        .iter()
        .map(|(name, metric)| {
            let values = subtasks.iter().map(|subtask| subtask.metric(metric).unwrap_or(0));
            ((*name).to_owned(), subtask_summary(values))
        })
        .collect();

    let durations: Map<String, Value> = TIMED_STATES
        .iter()
        .map(|state| {
            let times = subtasks.iter().map(|subtask| time_in_state(subtask, state, now));
            ((*state).to_owned(), subtask_summary(times))
        })
        .collect();
    json!({ "metrics": metrics, "status-duration": durations })
}
