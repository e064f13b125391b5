//! REST handlers that [back up and restore](crate::jobmanager::backup) the cluster.

use std::path::Path;

use super::api::{ApiState, Reply, RestError, RestRequest};
use super::bodies::backup::{BackupRequest, RestoreRequest};
use super::savepoints::parse_absolute_path;
use crate::jobmanager::backup::RestoreTarget;

const USERS_FILE_KEY: &str = "security.rest.users";

fn users_file(api: &ApiState) -> Option<&Path> {
    api.options.configuration.get(USERS_FILE_KEY).filter(|path| !path.is_empty()).map(Path::new)
}

/// `POST /v1/streamkeeper/backup`.
pub(super) fn back_up(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let BackupRequest { directory, savepoints } = request.parse_body("a backup")?;
    let directory = parse_absolute_path(&directory.to_string_lossy(), "directory")?;
    request.audit(format!("back up to {}", directory.display()));
    Ok(Reply::ok(&api.handle.back_up(&directory, &savepoints, users_file(api))?))
}

/// `POST /v1/streamkeeper/restore`.
pub(super) fn restore(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let mut restore: RestoreRequest = request.parse_body("a restore")?;
    restore.directory = parse_absolute_path(&restore.directory.to_string_lossy(), "directory")?;
    request.audit(format!("restore from {}", restore.directory.display()));
    let below_checkpoints = || Some(api.options.checkpoints.as_ref()?.join("savepoints"));
    let savepoints = api.options.savepoints.clone().or_else(below_checkpoints);
    Ok(Reply::ok(&api.handle.restore(&restore, &RestoreTarget { users_file: users_file(api), savepoints })?))
}
