//! REST handlers for `streamkeeper apply`.

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use streamkeeper_cluster_common::error::Error;
use streamkeeper_coordination::catalog::Change;
use streamkeeper_coordination::projects::ProjectRecord;
use streamkeeper_zookeeper::block_on;

use super::api::{ApiState, Reply, RestError, RestRequest};
use crate::projects::{DesiredObject, FENCE_PARAMETER};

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
    let _step_guard = project_lock.lock();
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
