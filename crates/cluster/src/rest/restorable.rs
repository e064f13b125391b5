//! REST handlers that list checkpoints. `GET /v1/streamkeeper/restorable` lists the checkpoints and
//! savepoints from which a new job can start, even after ZooKeeper has lost its data. `GET
//! /v1/streamkeeper/needed-checkpoints` lists those that `streamkeeper gc` must keep.

use std::path::Path;

use axum::http::StatusCode;
use serde_json::{Value, json};

use super::api::{ApiState, Reply, RestError, RestRequest};
use crate::gc::{RestorePoint, needs, restorable};

/// Maximum number of entries in a response.
const MAX_LISTED: usize = 50;

/// Lists the checkpoints that jobs need, by checkpoint chain.
pub(super) fn list_needed_checkpoints(api: &ApiState, _: &RestRequest) -> Result<Reply, RestError> {
    Ok(json!({ "needed": needs(api.handle.cluster())? }).into())
}

/// Lists the restore points in the JobManager's configured directories, newest first.
pub(super) fn list(api: &ApiState, _: &RestRequest) -> Result<Reply, RestError> {
    let savepoints = api.options.savepoints.as_deref();
    let found = restorable(api.options.checkpoints.as_deref(), savepoints, MAX_LISTED);
    let found = found.map_err(|error| {
        let message = format!("cannot list checkpoints and savepoints: {error}");
        RestError::new(StatusCode::SERVICE_UNAVAILABLE, message)
    })?;
    let display_path = |path: &Path| path.display().to_string();
    let entry = |RestorePoint { path, is_savepoint, completed_ms, job }: &RestorePoint| json!({ "path": display_path(path), "is_savepoint": is_savepoint, "completed_ms": completed_ms, "job": job });
    Ok(json!({ "restorable": found.iter().map(entry).collect::<Vec<Value>>() }).into())
}
