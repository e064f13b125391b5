//! `GET /v1/streamkeeper/events`: the journal events of all reachable JobManagers, merged by time.
//!
//! The JobManager that receives the request queries the others, unless `local=true` is given. Unreachable
//! JobManagers are listed with the reason, so that missing events are not mistaken for a quiet period.

use std::sync::mpsc;
use std::time::Duration;

use serde::Deserialize;
use serde_json::json;
use streamkeeper_coordination::election::CandidateInfo;
use streamkeeper_zookeeper::{State, block_on};

use super::api::{ApiState, Reply, RestError, RestRequest, unresolved};
use crate::job_id::JobId;
use crate::journal::{ClusterEvent, EventFilter, MAX_EVENTS, merge};
use crate::peer::PeerClient;

/// The path of this endpoint.
pub(super) const PATH: &str = "/v1/streamkeeper/events";

/// Number of events returned unless the request sets a limit.
const DEFAULT_LIMIT: usize = 1_000;

/// Maximum number of JobManagers that are queried.
const MAX_PEERS: usize = 16;

/// Maximum size of another JobManager's response.
const MAX_RESPONSE_BYTES: usize = 64 << 20;

/// Timeout of requests to ZooKeeper and to other JobManagers.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Deserialize)]
struct EventsResponse {
    events: Vec<ClusterEvent>,
}

/// `GET /v1/streamkeeper/events`.
pub(super) fn events(api: &ApiState, call: &RestRequest) -> Result<Reply, RestError> {
    let query = query(call)?;
    let own = api.handle.journal().select(&query);
    let mut asked = vec![api.handle.id().to_owned()];
    let mut missing = Vec::new();
    let mut journals = vec![own];
    if call.query("local") != Some("true") {
        let way = api.way(call.authorization.clone());
        match others(api) {
            Ok(others) => {
                for (id, answer) in ask_all(&way, &others, &path(&query)) {
                    match answer {
                        Ok(events) => {
                            asked.push(id);
                            journals.push(events);
                        }
                        Err(reason) => missing.push(json!({ "jobmanager": id, "reason": reason })),
                    }
                }
            }
            Err(reason) => missing.push(json!({ "jobmanager": null, "reason": reason })),
        }
    }
    let events = merge(journals, query.limit);
    Ok(json!({ "events": events, "jobmanagers": asked, "missing": missing }).into())
}

fn query(call: &RestRequest) -> Result<EventFilter, RestError> {
    let job =
        call.query("job").map(|text| text.parse::<JobId>().map_err(|_| unresolved("query", "job", text)));
    let number = |name: &str| {
        call.query(name)
            .map(|text| text.parse::<i64>().map_err(|_| unresolved("query", name, text)))
            .transpose()
    };
    let limit = match number("limit")? {
        None => DEFAULT_LIMIT,
        Some(limit) => usize::try_from(limit)
            .ok()
            .filter(|limit| (1..=MAX_EVENTS).contains(limit))
            .ok_or_else(|| unresolved("query", "limit", call.query("limit").unwrap_or_default()))?,
    };
    let job = job.transpose()?.map(|job| job.to_string());
    Ok(EventFilter { job, since_ms: number("since")?.unwrap_or(i64::MIN), limit })
}

/// The request path that sends this query to another JobManager.
fn path(query: &EventFilter) -> String {
    let job = query.job.as_ref().map(|job| format!("&job={job}")).unwrap_or_default();
    format!("{PATH}?local=true&limit={}&since={}{job}", query.limit, query.since_ms)
}

/// The other JobManagers whose sessions live.
pub(super) fn others(api: &ApiState) -> Result<Vec<CandidateInfo>, String> {
    let cluster = api.handle.cluster();
    if cluster.zookeeper().status().state != State::Connected {
        return Err("cannot list the other JobManagers: ZooKeeper is unreachable".into());
    }
    let found = block_on(async { tokio::time::timeout(REQUEST_TIMEOUT, cluster.candidates()).await });
    let mut found =
        found.map_err(|_| "the ZooKeeper request timed out".to_owned())?.map_err(|e| e.to_string())?;
    found.retain(|other| other.id != api.handle.id());
    found.dedup_by(|a, b| a.id == b.id);
    found.truncate(MAX_PEERS);
    Ok(found)
}

/// Queries the JobManagers concurrently, so that an unresponsive one does not delay the others.
fn ask_all(
    way: &PeerClient,
    others: &[CandidateInfo],
    path: &str,
) -> Vec<(String, Result<Vec<ClusterEvent>, String>)> {
    let (sender, answers) = mpsc::channel();
    for other in others {
        let (sender, way, path) = (sender.clone(), way.clone(), path.to_owned());
        let CandidateInfo { id, rest_address, .. } = other.clone();
        tokio::spawn(async move {
            let answer = if rest_address.is_empty() {
                Err("it has no REST API".to_owned())
            } else {
                let answer = way.ask(&rest_address, &path, MAX_RESPONSE_BYTES);
                match tokio::time::timeout(REQUEST_TIMEOUT, answer).await {
                    Ok(answer) => answer.and_then(|text| read(&text)),
                    Err(_) => Err("the request timed out".to_owned()),
                }
            };
            // The requester may be gone.
            let _ = sender.send((id, answer));
        });
    }
    drop(sender);
    answers.iter().collect()
}

fn read(text: &[u8]) -> Result<Vec<ClusterEvent>, String> {
    let answer = serde_json::from_slice::<EventsResponse>(text);
    answer.map(|answer| answer.events).map_err(|e| format!("invalid response: {e}"))
}
