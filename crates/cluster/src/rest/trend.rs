//! `GET /v1/streamkeeper/trends`: the metric history of the last hours.

use serde_json::{Map, Value, json};
use streamkeeper_cluster_common::time::ClockReading;

use super::api::{ApiState, Reply, RestError, RestRequest};
use crate::trends::TrendSubject;

/// Maximum time range of a request. It exceeds the retained history.
const MAX_MINUTES: usize = 7 * 24 * 60;

/// Returns the last `minutes` (default 15) of the metrics of a job, a TaskManager, or else the cluster.
pub(super) fn trends(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let minutes = request.parse_count("minutes", MAX_MINUTES)?.unwrap_or(15) as u32;
    let subject = match (request.query("job"), request.query("taskmanager")) {
        (Some(job), _) => TrendSubject::Job(job.to_owned()),
        (None, Some(worker)) => TrendSubject::TaskManager(worker.to_owned()),
        (None, None) => TrendSubject::Cluster,
    };
    let Some((measures, window)) = api.trends.window(&subject, minutes, ClockReading::read()) else {
        return Ok(json!({ "from_ms": 0, "step_ms": 0, "series": {} }).into());
    };

    let series =
        measures.iter().zip(window.values).map(|((name, _), values)| ((*name).to_owned(), json!(values)));
    let series: Map<String, Value> = series.collect();
    Ok(json!({ "from_ms": window.from_ms, "step_ms": window.step_ms, "series": series }).into())
}
