//! `GET /v1/streamkeeper/trends`: the metric history of the last hours.

use serde_json::{Map, Value, json};

use super::api::{Api, Call, Reply, RestError, unresolved};
use crate::time::Now;
use crate::trends::Of;

/// Maximum time range of a request. It exceeds the retained history.
const MAX_MINUTES: u32 = 7 * 24 * 60;

/// Of a job, of a TaskManager, or, if neither is named, of the cluster: the last `minutes`, 15 unless said otherwise.
pub(super) fn trends(api: &Api, call: &Call) -> Result<Reply, RestError> {
    let minutes = call.query("minutes").unwrap_or("15");
    let minutes = minutes.parse().ok().filter(|minutes| (1..=MAX_MINUTES).contains(minutes));
    let minutes =
        minutes.ok_or_else(|| unresolved("query", "minutes", call.query("minutes").unwrap_or_default()))?;
    let of = match (call.query("job"), call.query("taskmanager")) {
        (Some(job), _) => Of::Job(job.to_owned()),
        (None, Some(worker)) => Of::TaskManager(worker.to_owned()),
        (None, None) => Of::Cluster,
    };
    let Some((measures, window)) = api.trends.window(&of, minutes, Now::read()) else {
        return Ok(json!({ "from_ms": 0, "step_ms": 0, "series": {} }).into());
    };
    let series =
        measures.iter().zip(window.values).map(|((name, _), values)| ((*name).to_owned(), json!(values)));
    let series: Map<String, Value> = series.collect();
    Ok(json!({ "from_ms": window.from_ms, "step_ms": window.step_ms, "series": series }).into())
}
