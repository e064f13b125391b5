//! REST handlers for maintenance: they list, drain and undrain TaskManagers, and accept new checkpoint storage.
//!
//! A request names a TaskManager by its id, which covers one process, or by its `taskmanager.resource-id`,
//! which also covers later processes.

use axum::http::StatusCode;
use streamkeeper_cluster_common::time::now_ms;
use streamkeeper_cluster_scheduler::placement::options::DEFAULT_RESOURCE_ID;
use streamkeeper_coordination::drains::{DrainRequest, Drains};
use streamkeeper_zookeeper::block_on;

use super::api::{ApiState, Reply, RestError, RestRequest};
use super::bodies::cluster::{AcceptStorageRequest, AcceptedStorage, DrainOptions, DrainResponse};
use crate::jobmanager::view::placement::{PlacementView, TaskManagerPlacement};

/// A drain request for a process that no longer exists is removed by the next update once it is this old.
const STALE_REQUEST_MS: u64 = 24 * 3_600_000;

/// `GET /v1/streamkeeper/taskmanagers`.
pub(super) fn list(api: &ApiState, _: &RestRequest) -> Result<Reply, RestError> {
    Ok(Reply::ok(&placement_view(api)?))
}

/// `POST /v1/streamkeeper/taskmanagers/:taskmanagerid/drain`.
pub(super) fn drain(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let DrainOptions { force } = request.parse_body("a drain")?;
    let view = placement_view(api)?;
    let name = request.param("taskmanagerid");
    let matching = matching_task_managers(&view, name);
    let key = match matching.as_slice() {
        [] => return Err(not_found(&view, name)),
        [only] if name == DEFAULT_RESOURCE_ID => only.id.as_str(),
        _ if name == DEFAULT_RESOURCE_ID => {
            let reason =
                format!("several TaskManagers have the default resource id; name one of {}", list_ids(&view));
            return Err(RestError::bad_request(reason));
        }
        _ => name,
    };

    let since_ms = now_ms().unsigned_abs();
    update_drains(api, |drains| {
        drains.taskmanagers.retain(|name, drain| {
            let is_gone =
                is_process_id(name) && view.taskmanagers.iter().all(|task_manager| task_manager.id != *name);
            !is_gone || since_ms.saturating_sub(drain.since_ms) < STALE_REQUEST_MS
        });
        let new_request = || DrainRequest { since_ms, author: request.author(None), force };
        drains.taskmanagers.entry(key.to_owned()).or_insert_with(new_request).force = force;
    })?;
    Ok(Reply::new(StatusCode::ACCEPTED, &drain_response(&matching)))
}

/// `POST /v1/streamkeeper/taskmanagers/:taskmanagerid/undrain`.
pub(super) fn undrain(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let view = placement_view(api)?;
    let name = request.param("taskmanagerid");
    let matching = matching_task_managers(&view, name);
    let covers = |key: &str| key == name || matching.iter().any(|task_manager| is_named(task_manager, key));
    let has_changed = update_drains(api, |drains| drains.taskmanagers.retain(|key, _| !covers(key)))?;
    if matching.is_empty() && !has_changed {
        return Err(not_found(&view, name));
    }
    Ok(Reply::ok(&drain_response(&matching)))
}

/// `POST /v1/streamkeeper/storage/accept`.
pub(super) fn accept_storage(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let AcceptStorageRequest { directory } = request.parse_body("accepting storage")?;
    // Only the leader knows the directories in use.
    placement_view(api)?;
    let accepted = api.handle.accept_storage(directory.as_deref(), &request.author(None))?;
    Ok(Reply::ok(&AcceptedStorage { accepted }))
}

fn placement_view(api: &ApiState) -> Result<PlacementView, RestError> {
    let no_leader =
        || RestError::new(StatusCode::SERVICE_UNAVAILABLE, "This JobManager is no longer the leader.");
    api.handle.placement_view()?.ok_or_else(no_leader)
}

fn update_drains(api: &ApiState, change: impl Fn(&mut Drains)) -> Result<bool, RestError> {
    Ok(block_on(api.handle.cluster().update_drains(change))?)
}

fn is_named(task_manager: &TaskManagerPlacement, name: &str) -> bool {
    task_manager.id == name || task_manager.resource_id.as_deref().unwrap_or(DEFAULT_RESOURCE_ID) == name
}

fn matching_task_managers<'a>(view: &'a PlacementView, name: &str) -> Vec<&'a TaskManagerPlacement> {
    view.taskmanagers.iter().filter(|task_manager| is_named(task_manager, name)).collect()
}

/// Whether a name ends like a TaskManager's id, with the eight hexadecimal digits that identify a process.
fn is_process_id(name: &str) -> bool {
    name.rsplit_once('-').is_some_and(|(_, end)| end.len() == 8 && end.bytes().all(|c| c.is_ascii_hexdigit()))
}

fn drain_response(matching: &[&TaskManagerPlacement]) -> DrainResponse {
    DrainResponse { taskmanagers: matching.iter().map(|task_manager| task_manager.id.clone()).collect() }
}

fn list_ids(view: &PlacementView) -> String {
    const MAX_LISTED: usize = 10;
    let ids: Vec<&str> =
        view.taskmanagers.iter().take(MAX_LISTED).map(|task_manager| task_manager.id.as_str()).collect();
    ids.join(", ") + if view.taskmanagers.len() > MAX_LISTED { ", …" } else { "" }
}

fn not_found(view: &PlacementView, name: &str) -> RestError {
    RestError::not_found(match view.taskmanagers.is_empty() {
        true => format!("TaskManager {name} not found: none is registered"),
        false => {
            format!(
                "TaskManager {name} not found; give a taskmanager.resource-id, or one of {}",
                list_ids(view)
            )
        }
    })
}
