//! REST handlers for a job's checkpoint statistics and settings.
//!
//! Flink's `processed_data` is always 0.

use serde_json::{Map, Value, json};
use streamkeeper_cluster_common::time::now_ms;
use streamkeeper_dataflow::base::ids::Subtask;
use streamkeeper_dataflow::data::element::BarrierKind;
use streamkeeper_files::path::uri;

use super::api::{ApiState, Reply, RestError, RestRequest};
use super::bodies::checkpoints::{CheckpointList, CheckpointStatistics, CheckpointStatus};
use super::jobs::saturating_i64;
use super::statistics::summary;
use super::vertices::requested_vertex;
use crate::jobmanager::view::{
    CheckpointOutcome, CheckpointTimings, CheckpointView, CheckpointedSize, JobView, VertexView,
};

/// `GET /jobs/:jobid/checkpoints`.
pub(super) fn statistics(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let job = api.job(request)?;
    let history = &job.history;
    let in_progress =
        history.checkpoints.iter().filter(|c| c.outcome == CheckpointOutcome::InProgress).count() as u64;
    let completed =
        || history.checkpoints.iter().filter(|c| matches!(c.outcome, CheckpointOutcome::Completed(_)));
    let failed =
        history.checkpoints.iter().rev().find(|c| matches!(c.outcome, CheckpointOutcome::Failed(..)));
    let size = |measure: fn(&CheckpointView) -> u64| summary(completed().map(|c| saturating_i64(measure(c))));
    let zero = || summary(completed().map(|_| 0));
    let restored = history.last_restored.as_ref().map(|restored| {
        json!({
            "id": restored.id,
            "restore_timestamp": restored.at_ms,
            "is_savepoint": false,
            "external_path": checkpoint_path(&job, restored.id),
        })
    });

    let flink_fields = json!({
        "counts": {
            "restored": history.restored,
            "total": history.completed + history.failed + in_progress,
            "in_progress": in_progress,
            "completed": history.completed,
            "failed": history.failed,
        },
        "summary": {
            "checkpointed_size": size(CheckpointView::written),
            "state_size": size(CheckpointView::bytes),
            "end_to_end_duration": summary(completed().map(CheckpointView::duration_ms)),
            "alignment_buffered": zero(),
            "processed_data": zero(),
            "persisted_data": summary(completed().map(|c| persisted_bytes(&job, c, |_| true))),
        },
        "latest": {
            "completed": history.latest_completed().map(|c| checkpoint_statistics(&job, c, false)),
            "savepoint": history.latest_savepoint().map(|c| checkpoint_statistics(&job, c, false)),
            "failed": failed.map(|c| checkpoint_statistics(&job, c, false)),
            "restored": restored,
        },
    });
    let history = history.checkpoints.iter().rev().map(|c| checkpoint_statistics(&job, c, false)).collect();
    Ok(Reply::ok(&CheckpointList { flink_fields, history }))
}

/// `GET /jobs/:jobid/checkpoints/config`.
pub(super) fn config(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let job = api.job(request)?;
    let not_found = || {
        RestError::not_found(format!(
            "The checkpoint settings of job {} are not available on this JobManager (any more).",
            job.id
        ))
    };
    let settings = job.checkpointing.as_ref().ok_or_else(not_found)?;
    let aligned_timeout = job.history.unaligned.aligned_timeout;
    Ok(json!({
        "mode": "exactly_once",
        // Flink reports disabled checkpointing as the largest possible interval.
        "interval": settings.interval_ms.map_or(i64::MAX, saturating_i64),
        "timeout": saturating_i64(settings.timeout_ms),
        "min_pause": saturating_i64(settings.min_pause_ms),
        "max_concurrent": 1,
        "externalization": {
            "enabled": settings.externalized,
            "delete_on_cancellation": settings.deleted_on_cancellation,
        },
        "state_backend": "HashMapStateBackend",
        "checkpoint_storage": "FileSystemCheckpointStorage",
        "unaligned_checkpoints": aligned_timeout.is_some(),
        "tolerable_failed_checkpoints": settings.tolerable_failures,
        "aligned_checkpoint_timeout": aligned_timeout.map_or(0, |timeout| timeout.as_millis().try_into().unwrap_or(i64::MAX)),
        "checkpoints_after_tasks_finish": true,
        "state_changelog_enabled": false,
        "changelog_periodic_materialization_interval": 0,
        "changelog_storage": "memory",
    })
    .into())
}

/// `GET /jobs/:jobid/checkpoints/details/:checkpointid`.
pub(super) fn details(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let job = api.job(request)?;
    Ok(Reply::ok(&checkpoint_statistics(&job, requested_checkpoint(&job, request)?, true)))
}

/// `GET /jobs/:jobid/checkpoints/details/:checkpointid/subtasks/:vertexid`.
pub(super) fn subtasks(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let job = api.job(request)?;
    let checkpoint = requested_checkpoint(&job, request)?;
    let (index, vertex) = requested_vertex(&job, request)?;
    let mut details = vertex_statistics(&job, checkpoint, index, vertex);

    let persisted_by = |subtask| persisted_bytes(&job, checkpoint, |task| task == (index, subtask));
    let acknowledged = || (0..vertex.subtasks.len()).filter_map(|s| checkpoint.acknowledged.get(&(index, s)));
    let size = |measure: fn(&CheckpointedSize) -> u64| {
        summary(acknowledged().map(|task| saturating_i64(measure(&task.state))))
    };
    let zero = || summary(acknowledged().map(|_| 0));
    let acknowledged_subtasks =
        (0..vertex.subtasks.len()).filter(|s| checkpoint.acknowledged.contains_key(&(index, *s)));
    let times: Vec<CheckpointTimings> =
        acknowledged_subtasks.clone().map(|s| checkpoint.times((index, s), now_ms())).collect();
    let time = |measure: fn(&CheckpointTimings) -> i64| summary(times.iter().map(measure));

    details["summary"] = json!({
        "checkpointed_size": size(|state| state.written),
        "state_size": size(|state| state.bytes),
        "end_to_end_duration": summary(acknowledged().map(|task| task.at_ms - checkpoint.triggered_ms)),
        "checkpoint_duration": { "sync": time(|times| times.captured), "async": time(|times| times.written) },
        "alignment": {
            "buffered": zero(),
            "processed": zero(),
            "persisted": summary(acknowledged_subtasks.map(persisted_by)),
            "duration": time(|times| times.aligned),
        },
        "start_delay": time(|times| times.waited),
    });

    let subtask = |subtask| match checkpoint.acknowledged.get(&(index, subtask)) {
        Some(task) => {
            let CheckpointTimings { waited, aligned, captured, written } =
                checkpoint.times((index, subtask), now_ms());
            json!({
            "className": "completed",
            "index": subtask,
            "ack_timestamp": task.at_ms,
            "end_to_end_duration": task.at_ms - checkpoint.triggered_ms,
            "checkpointed_size": task.state.written,
            "state_size": task.state.bytes,
            "checkpoint": { "sync": captured, "async": written },
            "alignment": { "buffered": 0, "processed": 0, "persisted": persisted_by(subtask), "duration": aligned },
            "start_delay": waited,
            "unaligned_checkpoint": persisted_by(subtask) > 0,
            "aborted": matches!(checkpoint.outcome, CheckpointOutcome::Failed(..)),
            "status": "completed",
            })
        }
        None => json!({ "className": "pending_or_failed", "index": subtask, "status": "pending_or_failed" }),
    };
    details["subtasks"] = (0..vertex.subtasks.len()).map(subtask).collect();
    Ok(details.into())
}

fn requested_checkpoint<'a>(
    job: &'a JobView,
    request: &RestRequest,
) -> Result<&'a CheckpointView, RestError> {
    let id = request.parse("checkpointid")?;
    let missing =
        || RestError::not_found(format!("Could not find checkpointing statistics for checkpoint {id}."));
    job.history.checkpoint(id).ok_or_else(missing)
}

/// A checkpoint's path.
pub(super) fn checkpoint_path(job: &JobView, checkpoint: u64) -> String {
    uri(&format!("{}/chk-{checkpoint}", job.checkpoint_directory))
}

/// The bytes of in-flight rows that the selected subtasks have stored in a checkpoint.
fn persisted_bytes(job: &JobView, checkpoint: &CheckpointView, is_selected: impl Fn(Subtask) -> bool) -> i64 {
    saturating_i64(job.history.unaligned.persisted_bytes(checkpoint.id, is_selected))
}

fn status_of(outcome: &CheckpointOutcome) -> CheckpointStatus {
    match outcome {
        CheckpointOutcome::InProgress => CheckpointStatus::InProgress,
        CheckpointOutcome::Completed(_) => CheckpointStatus::Completed,
        CheckpointOutcome::Failed(..) => CheckpointStatus::Failed,
    }
}

/// A checkpoint's statistics. Only a request for a single checkpoint includes those of each vertex.
fn checkpoint_statistics(
    job: &JobView,
    checkpoint: &CheckpointView,
    with_tasks: bool,
) -> CheckpointStatistics {
    let vertices = job.vertices.iter().enumerate().filter(|_| with_tasks);
    let tasks: Map<String, Value> = vertices
        .map(|(v, vertex)| (vertex.shape.id.clone(), vertex_statistics(job, checkpoint, v, vertex)))
        .collect();

    let persisted_data = persisted_bytes(job, checkpoint, |_| true);
    let mut object = json!({
        "className": "in_progress",
        "savepointFormat": checkpoint.savepoint.is_some().then_some("CANONICAL"),
        "trigger_timestamp": checkpoint.triggered_ms,
        "latest_ack_timestamp": checkpoint.latest_ack_ms(),
        "checkpointed_size": checkpoint.written(),
        "end_to_end_duration": checkpoint.duration_ms(),
        "alignment_buffered": 0,
        "processed_data": 0,
        "checkpoint_type": match checkpoint.kind {
            BarrierKind::Savepoint => "SAVEPOINT",
            BarrierKind::Stop { .. } => "SYNC_SAVEPOINT",
            _ if persisted_data > 0 => "UNALIGNED_CHECKPOINT",
            BarrierKind::Checkpoint | BarrierKind::Reconfigure | BarrierKind::Rescale | BarrierKind::Final => {
                "CHECKPOINT"
            },
        },
        "tasks": tasks,
    });

    match &checkpoint.outcome {
        CheckpointOutcome::InProgress => {}
        CheckpointOutcome::Completed(_) => {
            object["className"] = "completed".into();
            let savepoint = checkpoint.savepoint.as_ref().map(|path| uri(path));
            object["external_path"] = savepoint.unwrap_or_else(|| checkpoint_path(job, checkpoint.id)).into();
            let is_retained = checkpoint.savepoint.is_some() || job.checkpoints.contains(&checkpoint.id);
            object["discarded"] = (!is_retained).into();
        }
        CheckpointOutcome::Failed(at, reason) => {
            object["className"] = "failed".into();
            object["failure_timestamp"] = (*at).into();
            object["failure_message"] = reason.as_str().into();
        }
    }
    CheckpointStatistics {
        id: checkpoint.id,
        status: status_of(&checkpoint.outcome),
        is_savepoint: checkpoint.savepoint.is_some(),
        state_size: checkpoint.bytes(),
        persisted_data,
        num_subtasks: job.vertices.iter().map(|vertex| vertex.subtasks.len()).sum(),
        num_acknowledged_subtasks: checkpoint.acknowledged.len(),
        flink_fields: object,
    }
}

fn vertex_statistics(job: &JobView, checkpoint: &CheckpointView, index: usize, vertex: &VertexView) -> Value {
    let acknowledged = || (0..vertex.subtasks.len()).filter_map(|s| checkpoint.acknowledged.get(&(index, s)));
    let bytes =
        |measure: fn(&CheckpointedSize) -> u64| acknowledged().map(|task| measure(&task.state)).sum::<u64>();
    let latest = acknowledged().map(|task| task.at_ms).max();
    let count = acknowledged().count();

    let is_complete = count == vertex.subtasks.len();
    let status = if is_complete { CheckpointStatus::Completed } else { status_of(&checkpoint.outcome) };

    json!({
        "id": checkpoint.id,
        "status": status,
        "latest_ack_timestamp": latest.unwrap_or(-1),
        "checkpointed_size": bytes(|state| state.written),
        "state_size": bytes(|state| state.bytes),
        "end_to_end_duration": latest.map_or(-1, |at| at - checkpoint.triggered_ms),
        "alignment_buffered": 0,
        "processed_data": 0,
        "persisted_data": persisted_bytes(job, checkpoint, |(v, _)| v == index),
        "num_subtasks": vertex.subtasks.len(),
        "num_acknowledged_subtasks": count,
    })
}
