//! REST handlers for writes to plain tables.

use std::sync::Arc;

use streamkeeper_coordination::jobs::JobSpec;
use streamkeeper_dataflow::base::job_id::JobId;

use super::api::{ApiState, Reply, RestError, RestRequest};
use super::bodies::queries::{WriteRequest, WriteStatus};
use super::executions::{RESPONSE_DELAY, Write};

/// Registers the write to a plain table that a spec describes.
pub(super) fn register(
    api: &ApiState,
    request: &RestRequest,
    spec: JobSpec,
) -> Result<(JobId, Arc<Write>), RestError> {
    request.audit(spec.name.clone());

    let id = JobId::random();
    let handle = api.handle.clone();
    let write = api.writes.register(id, (), move |write| handle.write(spec, &|| write.check_cancelled()))?;
    Ok((id, write))
}

fn status_reply(id: &str, write: &Write) -> Result<Reply, RestError> {
    Ok(Reply::ok(&WriteStatus { writeid: id.to_owned(), result: write.poll(RESPONSE_DELAY)? }))
}

/// `POST /v1/streamkeeper/writes`.
pub(super) fn submit(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let WriteRequest { spec, deferred } = request.parse_body("a write")?;
    if !spec.role().is_write() {
        return Err(RestError::bad_request("The spec is that of a job: submit it to /v1/streamkeeper/jobs."));
    }

    let (id, write) = register(api, request, spec)?;
    if deferred {
        return Ok(Reply::ok(&WriteStatus { writeid: id.to_string(), result: None }));
    }
    write.start();
    status_reply(&id.to_string(), &write)
}

/// `PUT /v1/streamkeeper/writes/:writeid`: starts a deferred write, unless it has been started.
pub(super) fn start(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let write = api.writes.get(request.param("writeid"))?;
    write.start();
    status_reply(request.param("writeid"), &write)
}

/// `GET /v1/streamkeeper/writes/:writeid`.
pub(super) fn poll(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    status_reply(request.param("writeid"), &*api.writes.get(request.param("writeid"))?)
}

/// `DELETE /v1/streamkeeper/writes/:writeid`.
pub(super) fn cancel(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let write = api.writes.get(request.param("writeid"))?;
    write.cancel();
    status_reply(request.param("writeid"), &write)
}
