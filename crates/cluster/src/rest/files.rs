//! REST handlers for uploading the [files](crate::job_files) that a job carries.

use axum::http::StatusCode;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;

use super::api::{ApiState, Reply, RestError, RestRequest};
use super::bodies::catalog::{FileLimits, UploadRequest};
use crate::job_files::UploadError;

/// `GET /v1/streamkeeper/files`: the size limit.
pub(super) fn limits(api: &ApiState, _: &RestRequest) -> Result<Reply, RestError> {
    Ok(Reply::ok(&FileLimits { max_bytes: api.handle.files().max_bytes() }))
}

/// `POST /v1/streamkeeper/files`: stores one chunk. Idempotent.
pub(super) fn upload(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let invalid = |reason: String| RestError::bad_request(format!("cannot store the chunk: {reason}"));
    let UploadRequest { digest, data } = request.parse_body("a file upload")?;
    let chunk = STANDARD.decode(data).map_err(|error| invalid(format!("`data` is not Base64: {error}")))?;
    match api.handle.files().upload(&digest, &chunk) {
        Ok(()) => Ok(json!({}).into()),
        Err(UploadError::Invalid(reason)) => Err(invalid(reason)),
        Err(UploadError::Full) => Err(RestError::new(
            StatusCode::CONFLICT,
            "too many uploaded files wait for their jobs to be submitted; try again in ten minutes",
        )),
        Err(UploadError::Failed(error)) => Err(error.into()),
    }
}
