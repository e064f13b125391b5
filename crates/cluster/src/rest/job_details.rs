//! `GET /v1/streamkeeper/jobs/:jobid`: a job's status, checkpoints and tasks.

use streamkeeper_cluster_common::time::now_ms;
use streamkeeper_dataflow::base::ids::Subtask;
use streamkeeper_dataflow::monitoring::table_status::TableStatus;
use streamkeeper_dataflow::snapshot::plan::PlanInfo;

use super::api::{ApiState, Reply, RestError, RestRequest};
use super::bodies::job_details::{
    CheckpointSummary, ExternalCall, HeldTable, JobDetails, JobNotice, LastFailure, OperatorDetails,
    PendingCheckpoint, PendingTask, PlanSummary, SourceTable, StateChange, SubtaskDetails, VertexDetails,
    VertexInput,
};
use super::jobs::saturating_i64;
use super::upgrade;
use crate::jobmanager::pipelines::status::source_tables;
use crate::jobmanager::view::{
    CheckpointOutcome, CheckpointView, Failure, JobView, NoticeView, SubtaskView, VertexView,
};
use crate::tables::TableMarker;

/// `GET /v1/streamkeeper/jobs/:jobid`.
pub(super) fn job(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let job = api.job(request)?;
    let backfill = api.handle.backfill_status(&job)?;
    let mut problems = [job.problems.clone(), api.handle.problems_of_pipeline(request.job()?)].concat();
    problems.extend(
        backfill.iter().filter(|backfill| backfill.can_confirm).map(|backfill| backfill.message.clone()),
    );
    let expires_ms = if job.state.is_terminal() { api.handle.checkpoint_expiry_ms(&job.id)? } else { None };
    Ok(Reply::ok(&JobDetails {
        jobid: job.id.clone(),
        name: job.name.clone(),
        state: job.state,
        submitted_ms: saturating_i64(job.submitted_ms),
        started_ms: saturating_i64(job.started_ms),
        ended_ms: saturating_i64(job.ended_ms),
        restarts: job.restarts,
        parallelism: job.parallelism,
        error: job.error.as_ref().map(ToString::to_string),
        lag_ms: job.lag_ms(now_ms()),
        latency_budget: job.settings.as_ref().and_then(|settings| Some(settings.latency_budget?.to_string())),
        can_rerun: job.can_rerun,
        savepoint: api.handle.savepoint_of_stop(&job.id)?,
        successor: api.handle.direct_successor_of(&job.id)?,
        problems,
        is_pipeline: api.handle.runs_pipeline(&job.id)?,
        is_shadow: job.is_shadow,
        table: job.table.clone().map(held_table),
        tables: source_tables(&job).into_iter().map(source_table).collect(),
        last_failure: job.failures.entries.back().map(last_failure),
        next_try_ms: Some(job.next_try_ms).filter(|at| *at > 0),
        notices: job.notices.iter().map(notice).collect(),
        plan: job.plan.as_deref().map(plan_summary),
        upgrade: upgrade::last_upgrade(&job, backfill.as_ref()),
        backfill,
        checkpoints: checkpoint_summary(&job, expires_ms),
        vertices: (0..job.vertices.len()).map(|index| vertex_details(&job, index)).collect(),
    }))
}

fn held_table(TableMarker { table, is_suspended }: TableMarker) -> HeldTable {
    HeldTable { database: table.database, name: table.name, suspended: is_suspended }
}

pub(super) fn source_table(TableStatus { table, phase, rows, lag_ms, position }: TableStatus) -> SourceTable {
    SourceTable { table, phase: phase.name().to_owned(), rows, lag_ms, position }
}

fn last_failure(Failure { at_ms, message, task, worker, .. }: &Failure) -> LastFailure {
    LastFailure {
        at_ms: *at_ms,
        message: message.clone(),
        task: task.as_ref().map(|(name, ..)| name.clone()),
        subtask: task.as_ref().map(|(_, subtask, _)| *subtask),
        attempt: task.as_ref().map(|(.., attempt)| *attempt),
        taskmanager: Some(worker.clone()).filter(|worker| !worker.is_empty()),
    }
}

fn notice(&NoticeView { kind, ref text, times, rows, first_ms, last_ms, .. }: &NoticeView) -> JobNotice {
    JobNotice { kind: kind.category(), text: text.clone(), times, rows, first_ms, last_ms }
}

fn plan_summary(plan: &PlanInfo) -> PlanSummary {
    let warnings = Vec::from_iter(plan.warnings());
    PlanSummary {
        version: plan.record.version,
        withheld_features: plan.withheld_features.clone(),
        warning: (!warnings.is_empty()).then(|| warnings.join(". Also, ")),
    }
}

fn checkpoint_summary(job: &JobView, expires_ms: Option<u64>) -> CheckpointSummary {
    let history = &job.history;
    let latest = history.latest_completed();
    CheckpointSummary {
        retained: job.checkpoints.clone(),
        paths: job.checkpoints.iter().map(|id| job.checkpoint_path(*id)).collect(),
        kept_paths: job.kept_checkpoints.iter().map(|id| job.checkpoint_path(*id)).collect(),
        expires_ms: expires_ms.map(saturating_i64),
        completed: history.completed,
        failed: history.failed,
        last_error: match history.checkpoints.back().map(|checkpoint| &checkpoint.outcome) {
            Some(CheckpointOutcome::Failed(_, error)) => Some(error.clone()),
            _ => None,
        },
        last_id: latest.map(|checkpoint| checkpoint.id),
        last_duration_ms: latest.map(CheckpointView::duration_ms),
        last_size_bytes: latest.map(CheckpointView::bytes),
        in_progress: history.in_progress().map(|checkpoint| pending_checkpoint(job, checkpoint)),
    }
}

fn pending_checkpoint(job: &JobView, checkpoint: &CheckpointView) -> PendingCheckpoint {
    let tasks = |is_selected: &dyn Fn(Subtask) -> bool| {
        let pending_task = |(v, vertex): (usize, &VertexView)| {
            let subtasks: Vec<usize> = (0..vertex.subtasks.len()).filter(|s| is_selected((v, *s))).collect();
            (!subtasks.is_empty()).then(|| PendingTask { task: job.title(v), subtasks })
        };
        job.vertices.iter().enumerate().filter_map(pending_task).collect()
    };

    let has_passed = |task: &Subtask| checkpoint.passed.contains_key(task);
    let has_written = |task: &Subtask| checkpoint.acknowledged.contains_key(task);
    let is_deferring =
        |(vertex, subtask): Subtask| job.vertices[vertex].subtasks[subtask].source.defers_checkpoint;
    PendingCheckpoint {
        id: checkpoint.id,
        for_ms: now_ms() - checkpoint.triggered_ms,
        not_passed: tasks(&|task| !has_passed(&task) && !has_written(&task)),
        deferring: tasks(&|task| is_deferring(task) && !has_passed(&task) && !has_written(&task)),
        not_written: tasks(&|task| has_passed(&task) && !has_written(&task)),
    }
}

fn vertex_details(job: &JobView, vertex_index: usize) -> VertexDetails {
    let vertex = &job.vertices[vertex_index];
    let shape = &vertex.shape;
    let inputs =
        shape.inputs.iter().map(|&(vertex, exchange)| VertexInput { vertex, exchange: exchange.into() });
    let operators = shape.chain.iter().zip(vertex.operators()).enumerate();
    let operators = operators.map(|(operator, (shape, totals))| OperatorDetails {
        name: shape.name.clone(),
        does: shape.does.clone(),
        rows_in: totals.rows_in,
        rows_out: totals.rows_out,
        busy_ms: totals.busy_ms,
        // An empty sum is -0.
        busy_percent: (!job.state.is_terminal()).then_some(totals.busy_percent.abs()),
        state_bytes: job.state_bytes(vertex_index, operator),
    });

    VertexDetails {
        id: shape.id.clone(),
        name: shape.name.clone(),
        title: job.title(vertex_index),
        parallelism: shape.parallelism,
        is_source: shape.is_source,
        is_unbounded: shape.is_unbounded,
        is_sink: shape.is_sink,
        is_limited_by_splits: job.is_limited_by_splits(vertex_index),
        inputs: inputs.collect(),
        operators: operators.collect(),
        subtasks: vertex.subtasks.iter().enumerate().map(subtask_details).collect(),
    }
}

fn subtask_details((index, subtask): (usize, &SubtaskView)) -> SubtaskDetails {
    let states = subtask.since.iter().map(|&(state, since_ms)| StateChange { state: state.name(), since_ms });
    SubtaskDetails {
        subtask: index,
        state: subtask.state.name().to_owned(),
        attempt: subtask.attempt,
        started_ms: Some(subtask.start_ms()).filter(|at| *at >= 0),
        taskmanager: subtask.worker.clone(),
        metrics: subtask.metrics.iter().map(|&(name, value)| (name.to_owned(), value)).collect(),
        states: states.collect(),
        rates: subtask.rates.iter().copied().collect(),
        doing: subtask.call.as_ref().map(|call| ExternalCall { what: call.what.clone(), for_ms: call.ms }),
        own_metrics: subtask.own.iter().cloned().collect(),
        hot_key: subtask.hot_key.clone(),
    }
}
