//! REST handlers that list jobs, report a job's status and details, and cancel it.

use axum::http::StatusCode;
use serde_json::{Map, Value, json};
use streamkeeper_cluster_common::error::Error;
use streamkeeper_cluster_common::time::now_ms;
use streamkeeper_cluster_scheduler::scaling::settings::ScalingSettings;
use streamkeeper_coordination::Error as CoordinationError;
use streamkeeper_coordination::jobs::JobState;

use super::api::{ApiState, Reply, RestError, RestRequest, invalid_parameter};
use super::bodies::jobs::{JobIdWithStatus, JobList, JobOverview, JobStatusInfo};
use super::rescaling::requested_job_scaling;
use crate::jobmanager::view::{JobView, SubtaskView, VertexView};

/// Task states, in Flink's order.
pub(super) const TASK_STATES: [&str; 10] = [
    "CANCELING",
    "RUNNING",
    "CREATED",
    "DEPLOYING",
    "CANCELED",
    "RECONCILING",
    "INITIALIZING",
    "FAILED",
    "SCHEDULED",
    "FINISHED",
];

/// Job states, in Flink's order.
const JOB_STATES: [&str; 11] = [
    "FINISHED",
    "RESTARTING",
    "RUNNING",
    "CANCELED",
    "FAILING",
    "CANCELLING",
    "FAILED",
    "INITIALIZING",
    "CREATED",
    "SUSPENDED",
    "RECONCILING",
];

/// `GET /jobs`.
pub(super) fn list(api: &ApiState, _: &RestRequest) -> Result<Reply, RestError> {
    let view = api.handle.view()?;
    let jobs = view.jobs.iter().map(|job| JobIdWithStatus { id: job.id.clone(), status: job.state });
    Ok(Reply::ok(&JobList { jobs: jobs.collect() }))
}

/// `GET /jobs/overview`.
pub(super) fn overview(api: &ApiState, _: &RestRequest) -> Result<Reply, RestError> {
    let view = api.handle.view()?;
    let now = now_ms();
    Ok(Reply::ok(&JobList { jobs: view.jobs.iter().map(|job| overview_entry(job, now)).collect() }))
}

/// A job's entry in `GET /jobs/overview`.
fn overview_entry(job: &JobView, now: i64) -> JobOverview {
    let subtasks = || job.vertices.iter().flat_map(|vertex| &vertex.subtasks);
    let mut tasks = Map::new();
    tasks.insert("total".into(), subtasks().count().into());
    for (state, count) in task_state_counts(subtasks()) {
        tasks.insert(state.to_lowercase(), count);
    }

    let flink_fields = json!({
        "jobType": "STREAMING",
        "schedulerType": scheduler_type(job),
        "end-time": end_time_ms(job),
        "duration": duration_ms(job, now),
        "last-modification": job.since_ms.max(job.ended_ms).max(job.submitted_ms),
        "tasks": tasks,
        "pending-operators": 0,
    });
    job_overview(job, flink_fields)
}

fn job_overview(job: &JobView, flink_fields: Value) -> JobOverview {
    let start_time = saturating_i64(job.submitted_ms);
    JobOverview { jid: job.id.clone(), name: job.name.clone(), state: job.state, start_time, flink_fields }
}

/// `GET /jobs/:jobid/status`.
pub(super) fn status(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    Ok(Reply::ok(&JobStatusInfo { status: api.job(request)?.state }))
}

/// `PATCH /jobs/:jobid?mode=cancel`.
pub(super) fn cancel(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let id = request.job()?;
    match request.query("mode").unwrap_or("cancel") {
        "cancel" => {}
        "stop" => {
            let message = "The termination mode \"stop\" has been removed. For an ungraceful shutdown, please use \
                           \"cancel\" instead. For a graceful shutdown, please use \"jobs/:jobId/stop\" instead.";
            return Err(RestError::bad_request(message));
        }
        other => return Err(invalid_parameter("query", "mode", other)),
    }

    match api.handle.cancel(id) {
        Ok(()) => {}
        Err(Error::Coordination(CoordinationError::NoJob { .. })) => {
            return Err(RestError::not_found("Job could not be found."));
        }
        Err(Error::Coordination(CoordinationError::JobEnded { result, .. }))
            if result.state == JobState::Canceled => {}
        Err(Error::Coordination(CoordinationError::JobEnded { result, .. })) => {
            let message = format!(
                "Job cancellation failed because the job has already reached another terminal state ({}).",
                result.state
            );
            return Err(RestError::new(StatusCode::CONFLICT, message));
        }
        Err(error) => return Err(error.into()),
    }
    Ok(Reply::Json(StatusCode::ACCEPTED, json!({})))
}

/// `GET /jobs/:jobid`.
pub(super) fn details(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let job = api.job(request)?;
    let now = now_ms();
    let subtasks = job.vertices.iter().flat_map(|vertex| &vertex.subtasks);
    let scalable =
        requested_job_scaling(api, request)?.and_then(|scaling| scaling.scalable).unwrap_or_default();
    let vertices = job.vertices.iter().enumerate();
    let vertices = vertices.map(|(index, v)| vertex_json(v, &job, scalable.get(index) == Some(&false), now));
    let flink_fields = json!({
        "application-id": job.id,
        "isStoppable": false,
        "job-type": "STREAMING",
        "schedulerType": scheduler_type(&job),
        "end-time": end_time_ms(&job),
        "duration": duration_ms(&job, now),
        "maxParallelism": -1,
        "now": now,
        "timestamps": timestamps(&job),
        "vertices": vertices.collect::<Vec<_>>(),
        "status-counts": task_state_counts(subtasks),
        "plan": plan_json(&job),
        "pending-operators": 0,
    });
    Ok(Reply::ok(&job_overview(&job, flink_fields)))
}

fn scheduler_type(job: &JobView) -> &'static str {
    if ScalingSettings::of(&job.configuration).is_some() { "Adaptive" } else { "Default" }
}

/// When a job last entered each state; 0 for never.
fn timestamps(job: &JobView) -> Value {
    // Advance the RUNNING timestamp after a restart or rescale, because Flink's autoscaler uses it to detect
    // that the task counters were reset.
    let restarted = job.vertices.iter().flat_map(|vertex| &vertex.subtasks).filter(|task| task.attempt > 0);
    let restarted_ms = restarted.filter_map(|task| u64::try_from(task.start_ms()).ok()).max().unwrap_or(0);
    let entered_ms = |state: &str| match state {
        "INITIALIZING" | "CREATED" => job.submitted_ms,
        "RUNNING" => job.started_ms.max(restarted_ms),
        _ if state != job.state.to_string() => 0,
        _ => job.ended_ms.max(job.since_ms),
    };
    Value::Object(JOB_STATES.iter().map(|state| ((*state).to_owned(), entered_ms(state).into())).collect())
}

/// A vertex's entry in the JSON of `GET /jobs/:jobid`.
fn vertex_json(vertex: &VertexView, job: &JobView, is_fixed: bool, now: i64) -> Value {
    let shape = &vertex.shape;
    let start = vertex.start_ms();
    let end = vertex.end_ms();
    json!({
        "id": shape.id,
        "slotSharingGroupId": shape.slot_sharing_group,
        "name": shape.name,
        // Report a fixed parallelism as the maximum, so that Flink's autoscaler does not scale the vertex.
        "maxParallelism": if is_fixed { shape.parallelism } else { job.max_parallelism.into() },
        "parallelism": shape.parallelism,
        "status": vertex.state().name(),
        "start-time": start,
        "end-time": end,
        "duration": elapsed_ms(start, end, now),
        "tasks": task_state_counts(&vertex.subtasks),
        "metrics": io_metrics(&vertex.subtasks),
    })
}

/// The job's graph, as `GET /jobs/:jobid/plan` shows it.
pub(super) fn plan_json(job: &JobView) -> Value {
    json!({
        "jid": job.id,
        "name": job.name,
        "type": "STREAMING",
        // Flink lists sinks first.
        "nodes": job.vertices.iter().rev().map(|vertex| plan_node(job, vertex)).collect::<Vec<_>>(),
    })
}

/// A vertex's node in the job's plan.
fn plan_node(job: &JobView, vertex: &VertexView) -> Value {
    let shape = &vertex.shape;
    let mut node = json!({
        "id": shape.id,
        "operator": "",
        "parallelism": shape.parallelism,
        "operator_strategy": "",
        "description": format_operator_chain(&shape.name),
        "optimizer_properties": {},
    });

    if !shape.inputs.is_empty() {
        let inputs = shape.inputs.iter().enumerate().map(|(num, (from, exchange))| {
            json!({
                "id": job.vertices.get(*from).map(|vertex| vertex.shape.id.as_str()),
                "num": num,
                "exchange": "pipelined_bounded",
                "ship_strategy": exchange,
            })
        });
        node["inputs"] = inputs.collect();
    }
    node
}

/// Formats an operator chain as Flink does, with one operator per line.
fn format_operator_chain(name: &str) -> String {
    let mut text = String::new();
    for (depth, operator) in name.split(" -> ").enumerate() {
        if depth > 0 {
            text.push_str(&"   ".repeat(depth - 1));
            text.push_str("+- ");
        }
        text.push_str(&operator.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;"));
        text.push_str("<br/>");
    }
    text
}

/// Counts the tasks in each state.
pub(super) fn task_state_counts<'a>(
    subtasks: impl IntoIterator<Item = &'a SubtaskView>,
) -> Map<String, Value> {
    let mut counts = [0_u64; TASK_STATES.len()];
    for subtask in subtasks {
        if let Some(state) = TASK_STATES.iter().position(|state| *state == subtask.state.name()) {
            counts[state] += 1;
        }
    }
    TASK_STATES.iter().zip(counts).map(|(state, count)| ((*state).to_owned(), count.into())).collect()
}

/// The tasks' aggregated I/O and time metrics.
pub(super) fn io_metrics<'a>(subtasks: impl IntoIterator<Item = &'a SubtaskView>) -> Value {
    let mut sums = [0_i64; 7];
    let mut complete = true;
    for subtask in subtasks {
        complete &= !subtask.metrics.is_empty();
        for (sum, (_, metric)) in sums.iter_mut().zip(IO_METRICS) {
            *sum += subtask.metric(metric).unwrap_or(0);
        }
    }

    let [read_bytes, write_bytes, read_records, write_records, back_pressured, idle, busy] = sums;
    json!({
        "read-bytes": read_bytes,
        "read-bytes-complete": complete,
        "write-bytes": write_bytes,
        "write-bytes-complete": complete,
        "read-records": read_records,
        "read-records-complete": complete,
        "write-records": write_records,
        "write-records-complete": complete,
        "accumulated-backpressured-time": back_pressured,
        "accumulated-idle-time": idle,
        "accumulated-busy-time": busy as f64,
    })
}

/// The I/O fields of a task in Flink's responses, each with the metric that it sums.
pub(super) const IO_METRICS: [(&str, &str); 7] = [
    ("read-bytes", "numBytesIn"),
    ("write-bytes", "numBytesOut"),
    ("read-records", "numRecordsIn"),
    ("write-records", "numRecordsOut"),
    ("accumulated-backpressured-time", "accumulateBackPressuredTimeMs"),
    ("accumulated-idle-time", "accumulateIdleTimeMs"),
    ("accumulated-busy-time", "accumulateBusyTimeMs"),
];

/// When a job ended; -1: not yet.
pub(super) fn end_time_ms(job: &JobView) -> i64 {
    if job.ended_ms == 0 { -1 } else { saturating_i64(job.ended_ms) }
}

/// A job's duration in milliseconds.
pub(super) fn duration_ms(job: &JobView, now: i64) -> i64 {
    elapsed_ms(saturating_i64(job.submitted_ms), end_time_ms(job), now)
}

/// The time from `start` to `end`, or to `now` if there is no end yet; -1 before the start.
pub(super) fn elapsed_ms(start: i64, end: i64, now: i64) -> i64 {
    match (start, end) {
        (..=0, _) => -1,
        (start, ..=0) => (now - start).max(0),
        (start, end) => (end - start).max(0),
    }
}

pub(super) fn saturating_i64(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}
