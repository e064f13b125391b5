//! REST handlers for clients without a planner: they plan and redact scripts, and render jobs and query rows.
//! `gateway::script` runs scripts.

use std::sync::Arc;

use axum::http::StatusCode;
use serde::Deserialize;
use serde_json::json;
use streamkeeper_cluster_access::Role;
use streamkeeper_coordination::jobs::{JobKind, JobSpec, JobStore};
use streamkeeper_diagnostics::secret::hidden;
use streamkeeper_zookeeper::block_on;

use super::api::{ApiState, Reply, RestError, RestRequest, parse_choice};
use super::bodies::jobs::{JobSql, SlotLocation};
use crate::console::{Row, ScriptError, ScriptOptions, SqlConsole};
use crate::jobmanager::pipelines::supervisor::is_pipeline;

/// The route that redacts a script. It changes nothing, so it is neither journaled nor audited.
pub(super) const REDACT_PATH: &str = "/v1/streamkeeper/redact";

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PlanScriptRequest {
    script: String,
}

pub(super) fn console(api: &ApiState) -> Result<&Arc<dyn SqlConsole>, RestError> {
    let unsupported = || {
        let message = "This cluster runs a compiled program, and does not accept SQL.";
        RestError::new(StatusCode::NOT_IMPLEMENTED, message)
    };
    api.options.console.as_ref().ok_or_else(unsupported)
}

/// `POST /v1/streamkeeper/sql`: plans a script. It has no side effects without `execute-ddl`.
pub(super) fn plan(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let console = console(api)?;
    let PlanScriptRequest { script } = request.parse_body("a script")?;

    let dialects = [("default", None), ("flink", Some("flink")), ("postgres", Some("postgres"))];
    let options = ScriptOptions {
        dialect: parse_choice(request, "dialect", &dialects)?,
        executes_ddl: parse_choice(request, "execute-ddl", &[("false", false), ("true", true)])?,
    };
    match console.plan(&script, &*api.handle.catalog()?, options) {
        Ok(script) => {
            let planned = serde_json::to_value(&script);
            planned
                .map(Reply::from)
                .map_err(|e| RestError::bad_request(format!("cannot serialize the plan: {e}")))
        }
        Err(ScriptError { message, place: span }) => {
            let span = span.map(|[line, column, end_line, end_column]| {
                json!({ "line": line, "column": column, "end_line": end_line, "end_column": end_column })
            });
            Ok(Reply::Json(StatusCode::BAD_REQUEST, json!({ "errors": [message], "place": span })))
        }
    }
}

/// `POST /v1/streamkeeper/redact`: a script without its secrets, which a browser may store.
pub(super) fn redact(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let console = console(api)?;
    let PlanScriptRequest { script } = request.parse_body("a script")?;
    Ok(json!({ "script": console.redact(&script) }).into())
}

/// `GET /v1/streamkeeper/jobs/:jobid/sql`: the job as a script that `streamkeeper upgrade` accepts. Passwords
/// are redacted for read-only users. Without `slots=false`, it plans the job, which is slow for a large one.
pub(super) fn job_script(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let console = console(api)?;
    let lists_slots = parse_choice(request, "slots", &[("true", true), ("false", false)])?;
    let job = api.job(request)?;
    let has_script = job.can_rerun || api.handle.savepoint_of_stop(&job.id)?.is_some();
    let spec = if has_script { api.handle.retained_spec(&job.id)? } else { read_spec(api, &job.id)? };
    let script = match &spec {
        Some(spec) if spec.kind == JobKind::Sql => Some(console.script_of(spec, &api.options.configuration)),
        _ => None,
    };
    let script = if request.role >= Role::Operate {
        script
    } else {
        script.map(|script| hidden(&script).into_owned())
    };
    let mut body = JobSql { script, is_pipeline: spec.as_ref().is_some_and(is_pipeline), slots: None };
    // The script does not show the slots that a plan has chosen. A job that cannot be planned reports that itself.
    if lists_slots
        && let Some(spec) = spec.filter(crate::plan_version::chooses_slots)
        && let Ok(slots) = api.handle.slots_of(&spec)
    {
        let slots = slots.into_iter().map(|slot| SlotLocation { name: slot.name, place: slot.place });
        body.slots = Some(slots.collect());
    }
    Ok(Reply::ok(&body))
}

/// The job's spec; `None` if the job has ended.
pub(super) fn read_spec(api: &ApiState, job: &str) -> Result<Option<JobSpec>, RestError> {
    let store = JobStore::new(api.handle.cluster().clone());
    let documents = block_on(store.get(job))?;
    Ok(documents.spec.map(|spec| spec.value))
}

/// Returns the rows of a query's job as text.
pub(super) fn render_rows(api: &ApiState, job: &str, batches: &[Vec<u8>]) -> Result<Vec<Row>, RestError> {
    let conflict = |reason: String| RestError::new(StatusCode::CONFLICT, reason);
    let spec = read_spec(api, job)?.ok_or_else(|| conflict(format!("job {job} has ended")))?;
    let plan = api.handle.planner().plan(&spec).map_err(|error| conflict(error.to_string()))?;
    let result = plan.result.ok_or_else(|| conflict(format!("job {job} has no SQL result to format")))?;
    result.text_rows(batches).map_err(|error| conflict(error.to_string()))
}

/// `GET /v1/streamkeeper/doctor`: what is wrong with the cluster, and what to change.
pub(super) fn doctor(api: &ApiState, _: &RestRequest) -> Result<Reply, RestError> {
    let found = console(api)?.doctor();
    found.map(Reply::from).map_err(|reason| RestError::new(StatusCode::SERVICE_UNAVAILABLE, reason))
}

/// `GET /v1/streamkeeper/connectors`: the available connectors and formats.
pub(super) fn connectors(api: &ApiState, _: &RestRequest) -> Result<Reply, RestError> {
    Ok(console(api)?.connectors().into())
}
