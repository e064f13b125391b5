//! REST handlers for subtask, job and process metrics, under Flink's names. Without `get` they list the
//! metrics; with it they return values.
//!
//! Flink's `Status.JVM.…` metrics describe the process: the heap is all the memory that it uses.

use serde_json::{Map, Value, json};
use streamkeeper_cluster_common::time::now_ms;
use streamkeeper_coordination::jobs::JobState;
use streamkeeper_dataflow::api::source::PENDING_RECORDS;
use streamkeeper_dataflow::monitoring::process::ProcessStatus;

use super::api::{ApiState, Reply, RestError, RestRequest, invalid_parameter};
use super::checkpoints::checkpoint_path;
use super::statistics::{AGGREGATES, compute_aggregates};
use super::task_managers::find;
use super::vertices::{requested_subtask, requested_vertex};
use crate::jobmanager::view::{
    CheckpointOutcome, ClusterView, JobView, OperatorView, SubtaskView, VertexView,
};

/// Metric values with their names.
pub(super) type Metrics = Vec<(String, Value)>;

/// `GET /jobmanager/metrics`.
pub(super) fn get_job_manager_metrics(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let mut metrics = process_metrics(&api.process());
    metrics.extend(cluster_metrics(&api.handle.view()?));
    Ok(requested_metrics_reply(request, metrics))
}

/// The leader's cluster-wide metrics.
pub(super) fn cluster_metrics(view: &ClusterView) -> Metrics {
    let total: usize = view.task_managers.iter().map(|t| t.slots).sum();
    let free: usize = view.task_managers.iter().map(|t| t.free_slots).sum();
    let running = view.jobs.iter().filter(|job| !job.state.is_terminal()).count();
    vec![
        ("numRegisteredTaskManagers".into(), view.task_managers.len().into()),
        ("taskSlotsTotal".into(), total.into()),
        ("taskSlotsAvailable".into(), free.into()),
        ("numRunningJobs".into(), running.into()),
    ]
}

/// `GET /taskmanagers/:taskmanagerid/metrics`.
pub(super) fn get_task_manager_metrics(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let view = api.handle.view()?;
    Ok(requested_metrics_reply(request, process_metrics(&find(&view, request)?.process)))
}

/// `GET /taskmanagers/metrics`.
pub(super) fn aggregate_task_manager_metrics(
    api: &ApiState,
    request: &RestRequest,
) -> Result<Reply, RestError> {
    let view = api.handle.view()?;
    let requested = request.query_list("taskmanagers");
    let chosen =
        view.task_managers.iter().filter(|t| requested.is_empty() || requested.contains(&t.id.as_str()));
    aggregated_metrics_reply(request, &chosen.map(|t| process_metrics(&t.process)).collect::<Vec<_>>())
}

/// `GET /jobs/:jobid/metrics`.
pub(super) fn get_job_metrics(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    Ok(requested_metrics_reply(request, job_metrics(&api.job(request)?)))
}

/// `GET /jobs/metrics`.
pub(super) fn aggregate_job_metrics(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let view = api.handle.view()?;
    let requested = request.query_list("jobs");
    let chosen = view.jobs.iter().filter(|job| !job.state.is_terminal());
    let chosen = chosen.filter(|job| requested.is_empty() || requested.contains(&job.id.as_str()));
    aggregated_metrics_reply(request, &chosen.map(job_metrics).collect::<Vec<_>>())
}

/// `GET /jobs/:jobid/vertices/:vertexid/metrics`.
pub(super) fn get_vertex_metrics(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let job = api.job(request)?;
    let (_, vertex) = requested_vertex(&job, request)?;
    let metrics = vertex.subtasks.iter().enumerate().flat_map(|(s, subtask)| {
        subtask_and_operator_metrics(vertex, subtask)
            .into_iter()
            .map(move |(name, value)| (format!("{s}.{name}"), value))
    });
    Ok(requested_metrics_reply(request, metrics.collect()))
}

/// `GET …/jm-operator-metrics`: always empty, because operator coordinators have no metrics.
pub(super) fn get_coordinator_metrics(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let job = api.job(request)?;
    requested_vertex(&job, request)?;
    Ok(requested_metrics_reply(request, Vec::new()))
}

/// `GET …/subtasks/:subtaskindex/metrics`.
pub(super) fn get_subtask_metrics(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let job = api.job(request)?;
    let (_, vertex) = requested_vertex(&job, request)?;
    let (_, subtask) = requested_subtask(vertex, request)?;
    Ok(requested_metrics_reply(request, subtask_and_operator_metrics(vertex, subtask)))
}

/// `GET …/subtasks/metrics`.
pub(super) fn aggregate_subtask_metrics(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let job = api.job(request)?;
    let (_, vertex) = requested_vertex(&job, request)?;
    let ranges = parse_subtask_ranges(request)?;
    let is_selected = |index: usize| ranges.is_empty() || ranges.iter().any(|range| range.contains(&index));
    let subtasks = vertex.subtasks.iter().enumerate().filter(|(index, _)| is_selected(*index));
    aggregated_metrics_reply(
        request,
        &subtasks.map(|(_, subtask)| subtask_and_operator_metrics(vertex, subtask)).collect::<Vec<_>>(),
    )
}

/// Parses subtask ranges, such as `subtasks=0-2,5`.
fn parse_subtask_ranges(request: &RestRequest) -> Result<Vec<std::ops::RangeInclusive<usize>>, RestError> {
    let range = |text: &str| {
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        Some(first.trim().parse().ok()?..=last.trim().parse().ok()?)
    };
    let texts = request.query_list("subtasks").into_iter();
    texts.map(|text| range(text).ok_or_else(|| invalid_parameter("query", "subtasks", text))).collect()
}

/// A subtask's metrics, including user-defined ones.
pub(super) fn task_metrics(subtask: &SubtaskView) -> Metrics {
    let mut metrics = to_metrics(&subtask.metrics, &subtask.rates);
    let user_metrics = subtask.own.iter().filter(|(name, _)| subtask.metric(name).is_none());
    metrics.extend(user_metrics.map(|(name, value)| (name.clone(), json!(value))));
    metrics
}

/// An operator's metrics.
pub(super) fn operator_metrics(operator: &OperatorView) -> Metrics {
    to_metrics(&operator.metrics, &operator.rates)
}

/// The `pendingRecords` of a source's subtask, which in Flink is a metric of the source operator.
pub(super) fn backlog_metrics(subtask: &SubtaskView) -> Metrics {
    let pending = subtask.own.iter().filter(|(name, _)| name == PENDING_RECORDS);
    pending.map(|(name, value)| (name.clone(), json!(*value as i64))).collect()
}

fn to_metrics(values: &[(&str, i64)], rates: &[(&str, f64)]) -> Metrics {
    let value = |(name, value): &(&str, i64)| match *name {
        "isBackPressured" => ((*name).to_owned(), json!(*value != 0)),
        _ => ((*name).to_owned(), json!(value)),
    };
    let rates = rates.iter().map(|(name, rate)| ((*name).to_owned(), json!(rate)));
    values.iter().map(value).chain(rates).collect()
}

/// A subtask's metrics, and those of its operators, prefixed with the operator's name.
fn subtask_and_operator_metrics(vertex: &VertexView, subtask: &SubtaskView) -> Metrics {
    let mut metrics = task_metrics(subtask);
    for (index, (shape, operator)) in vertex.shape.chain.iter().zip(&subtask.operators).enumerate() {
        // Flink replaces the same characters in metric names.
        let scope = shape.name.replace([' ', '.', ':', ','], "_");
        metrics.extend(
            operator_metrics(operator).into_iter().map(|(name, value)| (format!("{scope}.{name}"), value)),
        );
        if vertex.shape.is_source && index == 0 {
            // Repeat the source's metrics under Flink's `Source: NAME` prefix, where its autoscaler looks.
            let source_metrics = operator_metrics(operator).into_iter().chain(backlog_metrics(subtask));
            metrics.extend(source_metrics.map(|(name, value)| (format!("Source__{scope}.{name}"), value)));
        }
    }
    metrics
}

/// A process's metrics.
pub(super) fn process_metrics(status: &ProcessStatus) -> Metrics {
    // The load is a fraction of all cores.
    let load = status.load_permille as f64 / 1000.0 / (status.cores as f64).max(1.0);
    let metrics = [
        ("Status.JVM.Memory.Heap.Used", status.resident_bytes),
        ("Status.JVM.Memory.Heap.Committed", status.resident_bytes),
        ("Status.JVM.CPU.Time", status.cpu_ms.saturating_mul(1_000_000)),
        ("Status.JVM.Threads.Count", status.threads),
        ("Status.JVM.FileDescriptor.Open", status.open_files),
    ];
    metrics
        .into_iter()
        .map(|(name, value)| (name.to_owned(), value.into()))
        .chain([("Status.JVM.CPU.Load".to_owned(), json!(load))])
        .collect()
}

/// A job's metrics.
pub(super) fn job_metrics(job: &JobView) -> Metrics {
    let now = now_ms();
    let history = &job.history;
    let latest = history.latest_completed();
    let in_progress =
        history.checkpoints.iter().filter(|c| c.outcome == CheckpointOutcome::InProgress).count() as u64;

    let running = job.state == JobState::Running;
    let since = i64::try_from(job.since_ms).unwrap_or(0);
    let uptime_ms = if running && since > 0 { (now - since).max(0) } else { 0 };
    let completed_at = latest.map_or(-1, |checkpoint| match checkpoint.outcome {
        CheckpointOutcome::Completed(at) => at,
        _ => -1,
    });

    let metrics = [
        ("uptime", json!(uptime_ms)),
        ("runningTime", json!(uptime_ms)),
        ("downtime", json!(if running || since == 0 { 0 } else { (now - since).max(0) })),
        ("numRestarts", json!(job.restarts)),
        ("fullRestarts", json!(job.restarts)),
        ("numberOfInProgressCheckpoints", json!(in_progress)),
        ("numberOfCompletedCheckpoints", json!(history.completed)),
        ("numberOfFailedCheckpoints", json!(history.failed)),
        ("totalNumberOfCheckpoints", json!(history.completed + history.failed + in_progress)),
        ("lastCompletedCheckpointId", json!(job.checkpoints.last().map_or(-1, |id| *id as i64))),
        ("lastCheckpointDuration", json!(latest.map_or(-1, |c| c.duration_ms()))),
        ("lastCheckpointSize", json!(latest.map_or(-1, |c| c.written() as i64))),
        ("lastCheckpointFullSize", json!(latest.map_or(-1, |c| c.bytes() as i64))),
        ("lastCheckpointCompletedTimestamp", json!(completed_at)),
        (
            "lastCheckpointExternalPath",
            json!(latest.map_or_else(|| "n/a".into(), |c| checkpoint_path(job, c.id))),
        ),
        ("lastCheckpointRestoreTimestamp", json!(history.last_restored.as_ref().map_or(-1, |r| r.at_ms))),
    ];
    metrics.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}

/// Lists all metric names, or returns the requested values as text. Unknown names are omitted.
fn requested_metrics_reply(request: &RestRequest, metrics: Metrics) -> Reply {
    let requested = request.query_list("get");
    let entry = |(name, value): (String, Value)| {
        if requested.is_empty() {
            return Some(json!({ "id": name }));
        }
        if !requested.contains(&name.as_str()) {
            return None;
        }

        // Format doubles as Java does.
        let text = match value.as_f64() {
            Some(number) if value.is_f64() => format!("{number:?}"),
            _ => value.as_str().map_or_else(|| value.to_string(), str::to_owned),
        };
        Some(json!({ "id": name, "value": text }))
    };
    Value::Array(metrics.into_iter().filter_map(entry).collect()).into()
}

/// Lists all metric names, or aggregates the requested metrics over several entities.
fn aggregated_metrics_reply(
    request: &RestRequest,
    metrics_by_entity: &[Metrics],
) -> Result<Reply, RestError> {
    let requested = request.query_list("get");
    let functions = request.query_list("agg");
    if let Some(other) = functions.iter().find(|name| !AGGREGATES.contains(name)) {
        return Err(invalid_parameter("query", "agg", other));
    }

    let mut values: Map<String, Value> = Map::new();
    for (name, value) in metrics_by_entity.iter().flatten() {
        if requested.is_empty() || requested.contains(&name.as_str()) {
            let collected = values.entry(name.as_str()).or_insert_with(|| json!([]));
            if let Some(collected) = collected.as_array_mut() {
                collected.push(value.clone());
            }
        }
    }

    let entries = values.into_iter().map(|(name, values)| {
        let mut entry = Map::new();
        entry.insert("id".into(), name.into());
        if !requested.is_empty() {
            let numbers: Vec<f64> =
                values.as_array().into_iter().flatten().filter_map(Value::as_f64).collect();
            entry.extend(compute_aggregates(&numbers, &functions));
        }
        Value::Object(entry)
    });
    Ok(Value::Array(entries.collect()).into())
}
