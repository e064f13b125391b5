//! REST handlers for Streamkeeper's extensions to Flink's API, such as job submission, the catalog and leader
//! discovery.

use std::str::FromStr;

use axum::body::Body;
use axum::http::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};
use streamkeeper_cluster_access::audit::catalog_object;
use streamkeeper_cluster_common::time::now_ms;
use streamkeeper_coordination::catalog::Change;
use streamkeeper_coordination::jobs::{JobSpec, SubmitOutcome};
use streamkeeper_dataflow::base::ids::Subtask;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::snapshot::plan::{LATEST_VERSION, PlanInfo};

use super::api::{ApiState, Reply, RestError, RestRequest};
use super::{events, ownership, pipelines, upgrade};
use crate::jobmanager::Submitted;
use crate::jobmanager::pipeline_status::source_tables;
use crate::jobmanager::view::{CheckpointOutcome, CheckpointView, Failure, JobView, NoticeView, VertexView};

/// The endpoint at which a JobManager reports the leader, from its local state.
pub(crate) const LEADER: &str = "/v1/streamkeeper/leader";

/// The endpoint at which a JobManager lists the other JobManagers.
pub(super) const JOB_MANAGERS: &str = "/v1/streamkeeper/jobmanagers";

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct SubmitJobRequest {
    #[serde(default)]
    id: Option<String>,
    spec: JobSpec,
    #[serde(default)]
    dry_run: bool,
}

/// `POST /v1/streamkeeper/jobs`.
pub(super) fn submit(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let SubmitJobRequest { id, spec, dry_run } = serde_json::from_slice(&request.body)
        .map_err(|e| RestError::bad_request(format!("invalid request body for a job submission: {e}")))?;
    let id = match id {
        Some(id) => JobId::from_str(&id).map_err(RestError::bad_request)?,
        None => JobId::random(),
    };
    let spec = ownership::assign(spec, request);
    let Submitted { job, outcome, warnings } = if dry_run {
        api.handle.check_submission(id, spec)?
    } else {
        request.audit(format!("submit job {id} ({})", spec.name));
        api.handle.submit_or_find(id, spec)?
    };
    let mut body = json!({ "jobid": job.to_string(), "already": outcome == SubmitOutcome::AlreadyThere });
    if !warnings.is_empty() {
        body["warnings"] = warnings.into();
    }
    Ok(Reply::Json(if dry_run { StatusCode::OK } else { StatusCode::CREATED }, body))
}

/// `GET /v1/streamkeeper/jobs`: a summary of each job, including its problems.
pub(super) fn jobs(api: &ApiState, _: &RestRequest) -> Result<Reply, RestError> {
    let mut view = api.handle.view()?;
    let mut blocked_backfills = api.handle.blocked_backfills().unwrap_or_default();
    for job in &mut view.jobs {
        job.problems.extend(blocked_backfills.remove(&job.id));
    }
    let plain_table_jobs = api.handle.plain_table_jobs()?;
    let named_jobs = api.handle.named_jobs()?;
    let summarize = |job: &JobView| {
        let mut summary = job_summary_json(job, plain_table_jobs.contains(&job.id));
        summary["is_named"] = named_jobs.contains(&job.id).into();
        summary
    };
    let jobs = Vec::from_iter(view.jobs.iter().map(summarize));
    Ok(json!({ "jobs": jobs }).into())
}

fn job_summary_json(job: &JobView, is_plain_table: bool) -> Value {
    json!({
        "jobid": job.id,
        "name": job.name,
        "state": job.state,
        "submitted_ms": job.submitted_ms,
        "started_ms": job.started_ms,
        "ended_ms": job.ended_ms,
        "restarts": job.restarts,
        "parallelism": job.parallelism,
        "can_rerun": job.can_rerun,
        "is_plain_table": is_plain_table,
        "problems": job.problems,
    })
}

fn plan_summary(plan: &PlanInfo) -> Value {
    let warnings = Vec::from_iter(plan.warnings());
    json!({
        "version": plan.record.version,
        "withheld_features": plan.withheld_features,
        "warning": (!warnings.is_empty()).then(|| warnings.join(". Also, ")),
    })
}

/// `GET /v1/streamkeeper/jobs/:jobid`.
pub(super) fn job(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let view = api.job(request)?;
    let JobView { id, name, state, submitted_ms, started_ms, ended_ms, restarts, .. } = &view;
    let error = view.error.as_ref().map(ToString::to_string);
    let backfill = api.handle.backfill_status(&view)?;
    let mut problems = [view.problems.clone(), api.handle.problems_of_pipeline(request.job()?)].concat();
    problems.extend(
        backfill.iter().filter(|backfill| backfill.can_confirm).map(|backfill| backfill.message.clone()),
    );
    let history = &view.history;
    let latest = history.latest_completed();
    let last_error = match history.checkpoints.back().map(|checkpoint| &checkpoint.outcome) {
        Some(CheckpointOutcome::Failed(_, error)) => Some(error),
        _ => None,
    };
    let expires_ms = if state.is_terminal() { api.handle.checkpoint_expiry_ms(id)? } else { None };
    Ok(json!({
        "jobid": id,
        "name": name,
        "state": state,
        "submitted_ms": submitted_ms,
        "started_ms": started_ms,
        "ended_ms": ended_ms,
        "restarts": restarts,
        "parallelism": view.parallelism,
        "error": error,
        "lag_ms": view.lag_ms(now_ms()),
        "latency_budget": view.settings.as_ref().and_then(|settings| Some(settings.latency_budget?.to_string())),
        "can_rerun": view.can_rerun,
        "savepoint": api.handle.savepoint_of_stop(id)?,
        "successor": api.handle.direct_successor_of(id)?,
        "problems": problems,
        "is_pipeline": api.handle.runs_pipeline(id)?,
        "is_shadow": view.is_shadow,
        "table": view.table,
        "tables": Vec::from_iter(source_tables(&view).iter().map(pipelines::table_json)),
        "last_failure": view.failures.entries.back().map(failure_json),
        "next_try_ms": Some(view.next_try_ms).filter(|at| *at > 0),
        "notices": view.notices.iter().map(notice_json).collect::<Vec<_>>(),
        "plan": view.plan.as_deref().map(plan_summary),
        "upgrade": upgrade::last_upgrade_json(&view, backfill.as_ref()),
        "backfill": backfill,
        "checkpoints": {
            "retained": view.checkpoints,
            "paths": view.checkpoints.iter().map(|id| view.checkpoint_path(*id)).collect::<Vec<_>>(),
            "kept_paths": view.kept_checkpoints.iter().map(|id| view.checkpoint_path(*id)).collect::<Vec<_>>(),
            "expires_ms": expires_ms,
            "completed": history.completed,
            "failed": history.failed,
            "last_error": last_error,
            "last_id": latest.map(|c| c.id),
            "last_duration_ms": latest.map(|c| c.duration_ms()),
            "last_size_bytes": latest.map(|c| c.bytes()),
            "in_progress": history.in_progress().map(|checkpoint| pending_checkpoint_json(&view, checkpoint)),
        },
        "vertices": view.vertices.iter().enumerate().map(|(index, vertex)| vertex_json(&view, index, vertex)).collect::<Vec<_>>(),
    })
    .into())
}

/// A pending checkpoint as JSON, with the tasks that it waits for.
fn pending_checkpoint_json(job: &JobView, checkpoint: &CheckpointView) -> Value {
    let subtasks = |is_selected: &dyn Fn(Subtask) -> bool| {
        let vertex_entry = |(v, vertex): (usize, &VertexView)| {
            let found: Vec<usize> = (0..vertex.subtasks.len()).filter(|s| is_selected((v, *s))).collect();
            (!found.is_empty()).then(|| json!({ "task": job.title(v), "subtasks": found }))
        };
        job.vertices.iter().enumerate().filter_map(vertex_entry).collect::<Vec<_>>()
    };

    let has_passed = |task: &Subtask| checkpoint.passed.contains_key(task);
    let has_written = |task: &Subtask| checkpoint.acknowledged.contains_key(task);
    let is_deferring =
        |(vertex, subtask): Subtask| job.vertices[vertex].subtasks[subtask].source.defers_checkpoint;
    json!({
        "id": checkpoint.id,
        "for_ms": now_ms() - checkpoint.triggered_ms,
        "not_passed": subtasks(&|task| !has_passed(&task) && !has_written(&task)),
        "deferring": subtasks(&|task| is_deferring(task) && !has_passed(&task) && !has_written(&task)),
        "not_written": subtasks(&|task| has_passed(&task) && !has_written(&task)),
    })
}

/// The cause of a job's last restart or failure, as JSON.
fn failure_json(failure: &Failure) -> Value {
    let Failure { at_ms, message, task, worker, .. } = failure;
    let (task, subtask, attempt) = match task {
        Some((task, subtask, attempt)) => (Some(task), Some(subtask), Some(attempt)),
        None => (None, None, None),
    };
    json!({
        "at_ms": at_ms,
        "message": message,
        "task": task,
        "subtask": subtask,
        "attempt": attempt,
        "taskmanager": Some(worker).filter(|worker| !worker.is_empty()),
    })
}

/// A job's notice as JSON.
fn notice_json(notice: &NoticeView) -> Value {
    json!({
        "kind": notice.kind.category(),
        "text": notice.text,
        "times": notice.times,
        "rows": notice.rows,
        "first_ms": notice.first_ms,
        "last_ms": notice.last_ms,
    })
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct CatalogChanges {
    changes: Vec<Change>,
    #[serde(default)]
    dry_run: bool,
}

/// `GET /v1/streamkeeper/catalog`: the current tables and views.
pub(super) fn catalog(api: &ApiState, _: &RestRequest) -> Result<Reply, RestError> {
    let catalog = api.handle.catalog()?;
    let databases = catalog.databases().map(|(name, database)| {
        json!({ "database": name, "content": database.value, "version": database.version })
    });
    let objects = catalog.objects().map(|(database, name, object)| {
        json!({ "database": database, "object": name, "content": object.value, "version": object.version })
    });
    let problems = catalog.problems().map(|(name, reason)| (name.to_owned(), json!(reason)));
    Ok(json!({
        "databases": databases.collect::<Vec<_>>(),
        "objects": objects.collect::<Vec<_>>(),
        "problems": problems.collect::<serde_json::Map<_, _>>(),
    })
    .into())
}

/// `POST /v1/streamkeeper/catalog`: changes tables and views atomically.
pub(super) fn change_catalog(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let CatalogChanges { changes, dry_run } = serde_json::from_slice(&request.body)
        .map_err(|e| RestError::bad_request(format!("invalid request body for a catalog change: {e}")))?;
    let notices = if dry_run {
        api.handle.preview_catalog_change(&changes)?
    } else {
        changes.iter().for_each(|change| request.audit(catalog_object(change)));
        api.handle.change_catalog_with_notices(&changes)?
    };
    Ok(if notices.is_empty() { json!({}) } else { json!({ "notices": notices }) }.into())
}

/// `POST /v1/streamkeeper/catalog/inspect`: reads a source's schema or compares secrets, for a client that has only
/// their ciphertext or references.
pub(super) fn inspect(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let body = serde_json::from_slice(&request.body)
        .map_err(|e| RestError::bad_request(format!("invalid request body for an inspection: {e}")))?;
    let response = api.handle.planner().inspect(&body);
    Ok(response.map_err(|error| RestError::bad_request(error.reason.to_string()))?.into())
}

/// `GET /v1/streamkeeper/tables`: the status of the materialized tables.
pub(super) fn tables(api: &ApiState, _: &RestRequest) -> Result<Reply, RestError> {
    Ok(json!({ "tables": api.handle.table_reports()? }).into())
}

/// Describes each operator of a vertex, with its row counts, time and state size.
fn operators_json(job: &JobView, vertex_index: usize, vertex: &VertexView) -> Vec<Value> {
    let is_active = !job.state.is_terminal();
    let operators = vertex.shape.chain.iter().zip(vertex.operators()).enumerate();
    let shown = operators.map(|(operator, (shape, totals))| {
        json!({
            "name": shape.name,
            "does": shape.does,
            "rows_in": totals.rows_in,
            "rows_out": totals.rows_out,
            "busy_ms": totals.busy_ms,
            // An empty sum is -0.
            "busy_percent": is_active.then_some(totals.busy_percent.abs()),
            "state_bytes": job.state_bytes(vertex_index, operator),
        })
    });
    shown.collect()
}

fn vertex_json(job: &JobView, vertex_index: usize, vertex: &VertexView) -> Value {
    let shape = &vertex.shape;
    let inputs: Vec<_> =
        shape.inputs.iter().map(|(from, exchange)| json!({ "vertex": from, "exchange": exchange })).collect();
    let subtasks = vertex.subtasks.iter().enumerate().map(|(index, subtask)| {
        let metrics = subtask.metrics.iter().map(|(name, value)| (name.to_string(), json!(value)));
        let rates = subtask.rates.iter().map(|(name, rate)| (name.to_string(), json!(rate)));
        let user_metrics = subtask.own.iter().map(|(name, value)| (name.clone(), json!(value)));
        let call = subtask.call.as_ref();
        let states = subtask.since.iter().map(|(state, at)| json!({ "state": state.name(), "since_ms": at }));
        json!({
            "subtask": index,
            "state": subtask.state.name(),
            "states": states.collect::<Vec<_>>(),
            "attempt": subtask.attempt,
            "started_ms": Some(subtask.start_ms()).filter(|at| *at >= 0),
            "taskmanager": subtask.worker,
            "metrics": Value::Object(metrics.collect()),
            "rates": Value::Object(rates.collect()),
            "doing": call.map(|call| json!({ "what": call.what, "for_ms": call.ms })),
            "own_metrics": user_metrics.collect::<serde_json::Map<_, _>>(),
            "hot_key": subtask.hot_key.as_ref().map(|hot| json!({ "key": hot.key, "percent": hot.percent })),
        })
    });

    json!({
        "id": shape.id,
        "name": shape.name,
        "title": job.title(vertex_index),
        "parallelism": shape.parallelism,
        "is_source": shape.is_source,
        "is_unbounded": shape.is_unbounded,
        "is_sink": shape.is_sink,
        "is_limited_by_splits": job.is_limited_by_splits(vertex_index),
        "inputs": inputs,
        "operators": operators_json(job, vertex_index, vertex),
        "subtasks": subtasks.collect::<Vec<_>>(),
    })
}

/// `GET /v1/streamkeeper/openapi.json`: the OpenAPI description of the extensions.
pub(super) fn openapi(_: &ApiState, _: &RestRequest) -> Result<Reply, RestError> {
    Ok(Reply::Text(super::api::JSON, Body::from(include_str!("openapi.json"))))
}

/// `GET /v1/streamkeeper/jobmanagers`: the live JobManagers, with their web UI addresses.
pub(super) fn job_managers(api: &ApiState, _: &RestRequest) -> Result<Reply, RestError> {
    let own_id = api.handle.id();
    let scheme = api.options.scheme();
    let found =
        events::other_job_managers(api).map_err(|e| RestError::new(StatusCode::SERVICE_UNAVAILABLE, e))?;
    let others = found.iter().filter(|other| !other.rest_address.is_empty());
    let others =
        others.map(|other| json!({ "id": other.id, "url": format!("{scheme}://{}", other.rest_address) }));
    Ok(json!({ "id": own_id, "others": others.collect::<Vec<_>>() }).into())
}

/// `GET /v1/streamkeeper/leader`.
pub(super) fn leader(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let (leads, leader) = api.handle.leadership()?;
    let leader = leader.filter(|leader| leader.epoch > 0);
    Ok(json!({
        "jobmanager": api.handle.id(),
        "version": env!("CARGO_PKG_VERSION"),
        "protocol": crate::PROTOCOL,
        "plan_version": LATEST_VERSION,
        "zone": api.options.configuration.get(crate::config::ZONE).map(|zone| zone.trim()),
        "leads": leads,
        "leader": leader.map(|leader| json!({
            "id": leader.leader,
            "epoch": leader.epoch,
            "rpc_address": leader.rpc_address,
            "rest_address": leader.rest_address,
        })),
        "problem": api.handle.cluster().trouble(),
        "warning": api.options.warnings.iter().map(|warning| warning.text.clone()).reduce(|a, b| a + "\n" + &b),
        "warnings": api.options.warnings,
        "user": { "name": request.user, "role": request.role.name() },
    })
    .into())
}
