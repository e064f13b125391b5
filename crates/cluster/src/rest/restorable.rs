//! REST handlers that list checkpoints. `GET /v1/streamkeeper/restorable` lists the checkpoints and
//! savepoints from which a new job can start, even after ZooKeeper has lost its data. `GET
//! /v1/streamkeeper/needed-checkpoints` lists those that `streamkeeper gc` must keep.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use axum::http::StatusCode;
use serde_json::{Value, json};
use streamkeeper_cluster_common::journal::{EventFilter, Kind};

use super::api::{ApiState, Reply, RestError, RestRequest};
use super::bodies::checkpoints::NeededCheckpointList;
use crate::gc::{RestorePoint, needs, restorable};

/// Maximum number of entries in a response.
const MAX_LISTED: usize = 50;

/// Lists the checkpoints that jobs need, by checkpoint chain.
pub(super) fn list_needed_checkpoints(api: &ApiState, _: &RestRequest) -> Result<Reply, RestError> {
    Ok(Reply::ok(&NeededCheckpointList { needed: needs(api.handle.cluster())? }))
}

/// The savepoints that users have taken into any directory: those of stopped jobs, and the latest of the journal.
fn known_savepoints(api: &ApiState) -> Result<BTreeSet<PathBuf>, RestError> {
    let events = api.handle.journal().select(&EventFilter::default());
    let completed = events.into_iter().rev().filter(|event| event.kind == Kind::SavepointCompleted);
    // A backup names its savepoints differently. They are its parts, and must not be offered for deletion.
    let is_of_user = |path: &PathBuf| {
        path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("savepoint-"))
    };
    let latest = completed.map(|event| PathBuf::from(event.subject)).filter(is_of_user).take(MAX_LISTED);
    Ok(latest.chain(api.handle.stop_savepoints()?).collect())
}

/// Lists the restore points in the JobManager's configured directories and the known savepoints, newest first.
pub(super) fn list(api: &ApiState, _: &RestRequest) -> Result<Reply, RestError> {
    let savepoints = api.options.savepoints.as_deref();
    let found =
        restorable(api.options.checkpoints.as_deref(), savepoints, known_savepoints(api)?, MAX_LISTED);
    let found = found.map_err(|error| {
        let message = format!("cannot list checkpoints and savepoints: {error}");
        RestError::new(StatusCode::SERVICE_UNAVAILABLE, message)
    })?;
    let display_path = |path: &Path| path.display().to_string();
    let entry = |RestorePoint { path, is_savepoint, completed_ms, job }: &RestorePoint| json!({ "path": display_path(path), "is_savepoint": is_savepoint, "completed_ms": completed_ms, "job": job });
    Ok(json!({ "restorable": found.iter().map(entry).collect::<Vec<Value>>() }).into())
}
