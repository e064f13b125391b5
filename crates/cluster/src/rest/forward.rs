//! Forwards requests from a standby to the leader, and from any JobManager to the one that owns a SQL Gateway
//! session.
//!
//! Invariants: a request is forwarded at most once; a non-leader that receives a forwarded request responds
//! that there is no leader. The leader authenticates the client itself: credentials are forwarded with the
//! request. A client certificate cannot be forwarded, so such a client is redirected to the leader.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::{HeaderValue, StatusCode, Uri, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use streamkeeper_cluster_access::User;

use super::api::{ApiState, RestError};
use super::gateway::sessions::handle_prefix;
use super::requests;
use super::{events, extensions, gateway, origin_check, page, prometheus};
use crate::peer;
use crate::peer::forward_signature::{FORWARDED_BY, FORWARDED_FOR};

/// Paths that every JobManager serves itself.
const LOCAL_PATHS: [&str; 6] = [
    extensions::LEADER,
    extensions::JOB_MANAGERS,
    events::PATH,
    prometheus::PATH,
    peer::LIVENESS_PATH,
    peer::READINESS_PATH,
];

/// Serves a request locally if this JobManager leads, and otherwise forwards it to the leader.
pub(super) async fn to_leader(State(api): State<Arc<ApiState>>, request: Request, next: Next) -> Response {
    let uri = request.uri();
    let is_local_request = uri.query().is_some_and(|query| query.split('&').any(|pair| pair == "local=true"));
    if LOCAL_PATHS.contains(&uri.path())
        || page::serves_path(uri.path())
        || is_local_request && is_job_manager_log(uri.path())
    {
        return next.run(request).await;
    }

    let has_only_certificate = request.extensions().get::<User>().is_some()
        && !request.headers().contains_key(header::AUTHORIZATION);
    if let Some(session) = gateway::session_of(uri.path()) {
        let is_forwarded = request.headers().contains_key(FORWARDED_BY);
        let Some(owner) = session_owner(&api, session, is_forwarded).await else {
            return next.run(request).await;
        };
        if has_only_certificate {
            return redirect_to(&api, request.uri(), &owner);
        }
        return forward(&api, request, &owner).await.unwrap_or_else(|reason| {
            let message = format!(
                "The JobManager that owns this session, at {owner}, does not respond: {reason}. If it \
             has died, the session is lost: open a new one."
            );
            RestError::new(StatusCode::SERVICE_UNAVAILABLE, message).into_response()
        });
    }

    // A session fetches rows from the leader with its client's credentials. A certificate cannot be
    // forwarded, so such a client must open its session on the leader.
    if gateway::serves_path(uri.path()) && !has_only_certificate {
        return next.run(request).await;
    }

    let handle = api.handle.clone();
    let leadership = tokio::task::spawn_blocking(move || handle.leadership()).await;
    let (leads, leader) = match leadership {
        Ok(Ok(leadership)) => leadership,
        Ok(Err(error)) => return RestError::from(error).into_response(),
        Err(_) => return no_leader_error("this JobManager is shutting down").into_response(),
    };
    if leads {
        return next.run(request).await;
    }

    let Some(leader) = leader.filter(|leader| leader.leader != api.handle.id()) else {
        let why = api.handle.cluster().trouble();
        let why = why.map_or_else(
            || "no leader has been elected yet".into(),
            |why| format!("there is no leader: {} {why}", api.handle.id()),
        );
        return no_leader_error(&why).into_response();
    };

    if request.headers().contains_key(FORWARDED_BY) {
        return no_leader_error("the leader is changing").into_response();
    }
    if leader.rest_address.is_empty() {
        return no_leader_error(&format!("the leader {} has no REST API", leader.leader)).into_response();
    }
    if has_only_certificate {
        return redirect_to(&api, request.uri(), &leader.rest_address);
    }

    match forward(&api, request, &leader.rest_address).await {
        Ok(response) => response,
        Err(reason) => no_leader_error(&format!("{} at {}: {reason}", leader.leader, leader.rest_address))
            .into_response(),
    }
}

/// The address of the JobManager that owns a SQL Gateway session, if the owner is another live JobManager.
async fn session_owner(api: &Arc<ApiState>, session: &str, is_forwarded: bool) -> Option<String> {
    if is_forwarded || session.starts_with(&handle_prefix(api.handle.id())) {
        return None;
    }
    let api = api.clone();
    let others = tokio::task::spawn_blocking(move || events::other_job_managers(&api)).await.ok()?.ok()?;
    let owner = others.into_iter().find(|other| session.starts_with(&handle_prefix(&other.id)));
    owner.map(|owner| owner.rest_address).filter(|address| !address.is_empty())
}

/// Whether a path is for a JobManager's own log. With `local=true`, such a request is not forwarded.
fn is_job_manager_log(path: &str) -> bool {
    let path = path.strip_prefix("/v1").unwrap_or(path);
    path.starts_with("/jobmanager/log") || path == "/jobmanager/stdout"
}

/// Flink's error message for a missing leader, with the reason.
fn no_leader_error(reason: &str) -> RestError {
    let message = format!(
        "Service temporarily unavailable due to an ongoing leader election. Please refresh. ({reason})"
    );
    RestError::new(StatusCode::SERVICE_UNAVAILABLE, message)
}

/// Redirects a client to the JobManager at `address`, so that it can present its certificate there.
fn redirect_to(api: &ApiState, uri: &Uri, address: &str) -> Response {
    let path = uri.path_and_query().map_or("/", |path| path.as_str());
    let location = format!("{}://{address}{path}", api.options.scheme());
    let message = format!("A request with a client certificate cannot be forwarded: send it to {location}");
    let mut response = RestError::new(StatusCode::TEMPORARY_REDIRECT, message).into_response();
    if let Ok(location) = HeaderValue::from_str(&location) {
        response.headers_mut().insert(header::LOCATION, location);
    }
    response
}

async fn forward(api: &ApiState, request: Request, address: &str) -> Result<Response, String> {
    let (mut parts, body) = request.into_parts();
    let client = requests::describe_client(&parts);
    let path = parts.uri.path_and_query().map_or("/", |path| path.as_str());
    parts.uri = path.parse::<Uri>().map_err(|e| e.to_string())?;
    for name in
        [header::CONNECTION, header::UPGRADE, header::TE].into_iter().chain(origin_check::ORIGIN_HEADERS)
    {
        parts.headers.remove(name);
    }

    match HeaderValue::from_str(&client) {
        Ok(client) => parts.headers.insert(FORWARDED_FOR, client),
        Err(_) => parts.headers.remove(FORWARDED_FOR),
    };

    let mut response = api.peer_client(None).send(Request::from_parts(parts, body), address).await?;
    response.headers_mut().remove(header::CONNECTION);
    Ok(response)
}
