//! REST handlers that [back up and restore](crate::jobmanager::backup) the cluster.

use std::collections::BTreeMap;
use std::path::Path;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::json;

use super::api::{ApiState, Reply, RestError, RestRequest};
use super::savepoints::parse_absolute_path;
use crate::jobmanager::backup::{RestoreRequest, TakenSavepoint};

const USERS_FILE_KEY: &str = "security.rest.users";

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct BackupRequest {
    directory: String,
    #[serde(default)]
    savepoints: BTreeMap<String, TakenSavepoint>,
}

fn parse_body<T: DeserializeOwned>(request: &RestRequest) -> Result<T, RestError> {
    serde_json::from_slice(&request.body)
        .map_err(|e| RestError::bad_request(format!("invalid request body: {e}")))
}

fn users_file(api: &ApiState) -> Option<&Path> {
    api.options.configuration.get(USERS_FILE_KEY).filter(|path| !path.is_empty()).map(Path::new)
}

/// `POST /v1/streamkeeper/backup`.
pub(super) fn back_up(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let BackupRequest { directory, savepoints } = parse_body(request)?;
    let directory = parse_absolute_path(&directory, "directory")?;
    request.audit(format!("back up to {}", directory.display()));
    Ok(json!(api.handle.back_up(&directory, &savepoints, users_file(api))?).into())
}

/// `POST /v1/streamkeeper/restore`.
pub(super) fn restore(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let mut restore: RestoreRequest = parse_body(request)?;
    restore.directory = parse_absolute_path(&restore.directory.to_string_lossy(), "directory")?;
    request.audit(format!("restore from {}", restore.directory.display()));
    Ok(json!(api.handle.restore(&restore, users_file(api))?).into())
}
