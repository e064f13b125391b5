//! REST handlers for cluster-wide information.

use serde_json::json;
use streamkeeper_coordination::jobs::JobState;

use super::api::{ApiState, Reply, RestError, RestRequest};
use super::bodies::cluster::ClusterOverview;

/// The Flink version whose REST API is implemented. Clients choose their protocol by it.
pub(super) const FLINK_VERSION: &str = "2.3.0";

/// Reported in place of Flink's revision.
const REVISION: &str = concat!("streamkeeper-", env!("CARGO_PKG_VERSION"));

/// `GET /overview`.
pub(super) fn overview(api: &ApiState, _: &RestRequest) -> Result<Reply, RestError> {
    let view = api.handle.view()?;
    let ended = |state| view.jobs.iter().filter(|job| job.state == state).count();
    Ok(Reply::ok(&ClusterOverview {
        slots_total: view.task_managers.iter().map(|t| t.slots as i64).sum(),
        slots_available: view.task_managers.iter().map(|t| t.free_slots as i64).sum(),
        jobs_running: view.jobs.iter().filter(|job| !job.state.is_terminal()).count() as i64,
        flink_fields: json!({
            "taskmanagers": view.task_managers.len(),
            "jobs-finished": ended(JobState::Finished),
            "jobs-cancelled": ended(JobState::Canceled),
            "jobs-failed": ended(JobState::Failed),
            "flink-version": FLINK_VERSION,
            "flink-commit": REVISION,
        }),
    }))
}

/// `GET /config`.
pub(super) fn config(_: &ApiState, _: &RestRequest) -> Result<Reply, RestError> {
    Ok(json!({
        "refresh-interval": 3000,
        "timezone-name": "Coordinated Universal Time",
        "timezone-offset": 0,
        "flink-version": FLINK_VERSION,
        "flink-revision": REVISION,
        "features": {
            "web-submit": false,
            "web-cancel": true,
            "web-rescale": false,
            "web-history": false,
        },
    })
    .into())
}

/// `GET /jars`: always empty, because uploads are unsupported.
pub(super) fn jars(api: &ApiState, _: &RestRequest) -> Result<Reply, RestError> {
    Ok(json!({ "address": format!("{}://{}", api.options.scheme(), api.address), "files": [] }).into())
}

/// `GET /datasets`: there are none.
pub(super) fn datasets(_: &ApiState, _: &RestRequest) -> Result<Reply, RestError> {
    Ok(json!({ "dataSets": [] }).into())
}
