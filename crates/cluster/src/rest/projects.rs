//! REST handlers for `streamkeeper apply`.

use streamkeeper_coordination::projects::ProjectRecord;
use streamkeeper_zookeeper::block_on;

use super::api::{ApiState, Reply, RestError, RestRequest};
use super::bodies::projects::{
    CompareRequest, Comparisons, PreviewRequest, ProjectList, RecordVersion, RecordWrite, StoredProject,
};
use crate::projects::FENCE_PARAMETER;

/// `GET /v1/streamkeeper/projects`: the record of each project.
pub(super) fn list(api: &ApiState, _: &RestRequest) -> Result<Reply, RestError> {
    let projects = block_on(api.handle.cluster().projects())?.into_iter();
    let projects =
        projects.map(|(name, stored)| StoredProject { name, version: stored.version, record: stored.value });
    Ok(Reply::ok(&ProjectList { projects: projects.collect() }))
}

/// `PUT /v1/streamkeeper/projects/:project`: replaces the record at its version, and so fences earlier applies.
pub(super) fn write(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let RecordWrite::<ProjectRecord> { record, version } = request.parse_body("a project")?;
    if request.query(FENCE_PARAMETER).is_some() {
        return Err(RestError::bad_request(
            "a project's record is fenced by the `version` in the request's body",
        ));
    }

    let project = request.param("project");
    request.audit(format!("apply project {project}"));
    let project_lock = api.project_locks.of(project);
    let _step_guard = project_lock.lock();
    let version = block_on(api.handle.cluster().write_project(project, &record, version))?;
    Ok(Reply::ok(&RecordVersion { version }))
}

/// `POST /v1/streamkeeper/projects/:project/compare`: finds the objects that are unchanged.
pub(super) fn compare(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let CompareRequest { objects } = request.parse_body("a comparison")?;
    Ok(Reply::ok(&Comparisons { comparisons: api.handle.compare_objects(objects)? }))
}

/// `POST /v1/streamkeeper/projects/:project/preview`: the verdicts on the materialized tables of a catalog change.
pub(super) fn preview(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let PreviewRequest { changes, replaced_jobs } = request.parse_body("a preview")?;
    Ok(Reply::ok(&api.handle.preview_project(changes, &replaced_jobs)?))
}
