//! REST handlers for `streamkeeper apply`, and the fence that keeps two applies of a project apart.
//!
//! An apply begins by writing its project's record, and names the record's new version in each further request. The
//! next apply writes the record again, so it needs no lease to take over from a client that was killed.
//! Invariant: on one leader, that write waits for the step in progress, and no step of the earlier apply follows it.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use axum::http::StatusCode;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use streamkeeper_cluster_common::error::Error;
use streamkeeper_cluster_common::lock::lock;
use streamkeeper_coordination::catalog::Change;
use streamkeeper_coordination::projects::ProjectRecord;
use streamkeeper_zookeeper::block_on;

use super::api::{ApiState, Reply, RestError, RestHandler, RestRequest, invalid_parameter};
use crate::projects::{DesiredObject, FENCE_PARAMETER};

/// The lock of each project with a request in progress.
#[derive(Default)]
pub(super) struct ProjectLocks(Mutex<BTreeMap<String, Arc<Mutex<()>>>>);

impl ProjectLocks {
    fn of(&self, project: &str) -> Arc<Mutex<()>> {
        let mut locks = lock(&self.0);
        locks.retain(|_, project_lock| Arc::strong_count(project_lock) > 1);
        locks.entry(project.to_owned()).or_default().clone()
    }
}

/// Runs a handler. If the request is a step of an apply, that must still be its project's latest one.
pub(super) fn run_fenced(
    api: &ApiState,
    request: &RestRequest,
    handler: RestHandler,
) -> Result<Reply, RestError> {
    let Some(fence) = request.query(FENCE_PARAMETER) else { return handler(api, request) };
    let parsed = fence.rsplit_once(':').and_then(|(project, version)| Some((project, version.parse().ok()?)));
    let (project, version) = parsed.ok_or_else(|| invalid_parameter("query", FENCE_PARAMETER, fence))?;

    let project_lock = api.project_locks.of(project);
    let _step_guard = lock(&project_lock);
    if block_on(api.handle.cluster().project_version(project)).map_err(Error::from)? != Some(version) {
        let message =
            format!("another apply of the project `{project}` has taken over, so this one ends here");
        return Err(RestError::new(StatusCode::CONFLICT, message));
    }
    handler(api, request)
}

fn parse_body<T: DeserializeOwned>(request: &RestRequest) -> Result<T, RestError> {
    serde_json::from_slice(&request.body)
        .map_err(|e| RestError::bad_request(format!("invalid request body: {e}")))
}

/// `GET /v1/streamkeeper/projects`: the record of each project.
pub(super) fn list(api: &ApiState, _: &RestRequest) -> Result<Reply, RestError> {
    let projects = block_on(api.handle.cluster().projects()).map_err(Error::from)?.into_iter();
    let projects = projects
        .map(|(name, stored)| json!({ "name": name, "version": stored.version, "record": stored.value }));
    Ok(json!({ "projects": Vec::from_iter(projects) }).into())
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct WriteRequest {
    record: ProjectRecord,
    version: Option<i32>,
}

/// `PUT /v1/streamkeeper/projects/:project`: replaces the record at its version, and so fences earlier applies.
pub(super) fn write(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let WriteRequest { record, version } = parse_body(request)?;
    if request.query(FENCE_PARAMETER).is_some() {
        return Err(RestError::bad_request(
            "a project's record is fenced by the `version` in the request's body",
        ));
    }

    let project = request.param("project");
    request.audit(format!("apply project {project}"));
    let project_lock = api.project_locks.of(project);
    let _step_guard = lock(&project_lock);
    let version =
        block_on(api.handle.cluster().write_project(project, &record, version)).map_err(Error::from)?;
    Ok(json!({ "version": version }).into())
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct CompareRequest {
    objects: Vec<DesiredObject>,
}

/// `POST /v1/streamkeeper/projects/:project/compare`: finds the objects that are unchanged.
pub(super) fn compare(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let CompareRequest { objects } = parse_body(request)?;
    Ok(json!({ "comparisons": api.handle.compare_objects(objects)? }).into())
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PreviewRequest {
    changes: Vec<Change>,
    replaced_jobs: Vec<String>,
}

/// `POST /v1/streamkeeper/projects/:project/preview`: the verdicts on the materialized tables of a catalog change.
pub(super) fn preview(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let PreviewRequest { changes, replaced_jobs } = parse_body(request)?;
    Ok(json!(api.handle.preview_project(changes, &replaced_jobs)?).into())
}
