//! `GET /v1/streamkeeper/events`: the journal events of all reachable JobManagers, merged by time.
//!
//! The JobManager that receives the request queries the others, unless `local=true` is given. Unreachable
//! JobManagers are listed with the reason, so that missing events are not mistaken for a quiet period.

use std::sync::mpsc;
use std::time::Duration;

use streamkeeper_cluster_common::journal::{ClusterEvent, EventFilter, MAX_EVENTS, merge};
use streamkeeper_coordination::election::CandidateInfo;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_zookeeper::{State, block_on};

use super::api::{ApiState, Reply, RestError, RestRequest};
use super::bodies::cluster::{EventList, MissingJournal};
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

/// `GET /v1/streamkeeper/events`.
pub(super) fn events(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let query = parse_filter(request)?;
    let local_events = api.handle.journal().select(&query);
    let mut responders = vec![api.handle.id().to_owned()];
    let mut missing = Vec::new();
    let mut journals = vec![local_events];
    if request.query("local") != Some("true") {
        let client = api.peer_client(request.authorization.clone());
        match other_job_managers(api) {
            Ok(others) => {
                for (id, response) in query_peers(&client, &others, &peer_request_path(&query)) {
                    match response {
                        Ok(events) => {
                            responders.push(id);
                            journals.push(events);
                        }
                        Err(reason) => missing.push(MissingJournal { jobmanager: Some(id), reason }),
                    }
                }
            }
            Err(reason) => missing.push(MissingJournal { jobmanager: None, reason }),
        }
    }
    let events = merge(journals, query.limit);
    Ok(Reply::ok(&EventList { events, jobmanagers: responders, missing }))
}

fn parse_filter(request: &RestRequest) -> Result<EventFilter, RestError> {
    Ok(EventFilter {
        job: request.parse_query::<JobId>("job")?.map(|job| job.to_string()),
        since_ms: request.parse_query("since")?.unwrap_or(i64::MIN),
        limit: request.parse_count("limit", MAX_EVENTS)?.unwrap_or(DEFAULT_LIMIT),
    })
}

/// The request path that sends this query to another JobManager.
fn peer_request_path(query: &EventFilter) -> String {
    let job = query.job.as_ref().map(|job| format!("&job={job}")).unwrap_or_default();
    format!("{PATH}?local=true&limit={}&since={}{job}", query.limit, query.since_ms)
}

/// The other JobManagers that have a live ZooKeeper session.
pub(super) fn other_job_managers(api: &ApiState) -> Result<Vec<CandidateInfo>, String> {
    let cluster = api.handle.cluster();
    if cluster.zookeeper().status().state != State::Connected {
        return Err("cannot list the other JobManagers: ZooKeeper is unreachable".into());
    }
    let candidates = block_on(async { tokio::time::timeout(REQUEST_TIMEOUT, cluster.candidates()).await });
    let mut candidates =
        candidates.map_err(|_| "the ZooKeeper request timed out".to_owned())?.map_err(|e| e.to_string())?;
    candidates.retain(|other| other.id != api.handle.id());
    candidates.dedup_by(|a, b| a.id == b.id);
    candidates.truncate(MAX_PEERS);
    Ok(candidates)
}

/// Queries the JobManagers concurrently, so that an unresponsive one does not delay the others.
fn query_peers(
    client: &PeerClient,
    others: &[CandidateInfo],
    path: &str,
) -> Vec<(String, Result<Vec<ClusterEvent>, String>)> {
    let (sender, responses) = mpsc::channel();
    for other in others {
        let sender = sender.clone();
        let client = client.clone();
        let path = path.to_owned();
        let CandidateInfo { id, rest_address, .. } = other.clone();
        tokio::spawn(async move {
            let response = if rest_address.is_empty() {
                Err("it has no REST API".to_owned())
            } else {
                let response = client.get(&rest_address, &path, MAX_RESPONSE_BYTES);
                match tokio::time::timeout(REQUEST_TIMEOUT, response).await {
                    Ok(response) => response.and_then(|text| parse_events(&text)),
                    Err(_) => Err("the request timed out".to_owned()),
                }
            };
            // Ignore a failed send: the requester may be gone.
            let _ = sender.send((id, response));
        });
    }
    drop(sender);
    responses.iter().collect()
}

fn parse_events(text: &[u8]) -> Result<Vec<ClusterEvent>, String> {
    let response = serde_json::from_slice::<EventList>(text);
    response.map(|response| response.events).map_err(|e| format!("invalid response: {e}"))
}
