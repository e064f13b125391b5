//! Identifies the client of a mutating request, and records the request in the journal.
//!
//! Invariant: request bodies are never recorded, because they may contain secrets.

use std::convert::Infallible;
use std::net::SocketAddr;

use axum::extract::{ConnectInfo, FromRequestParts};
use axum::http::request::Parts;
use axum::http::{HeaderName, Uri, header};
use streamkeeper_cluster_access::{Role, User};
use streamkeeper_cluster_common::journal::{JournalEntry, Kind};
use streamkeeper_dataflow::base::job_id::JobId;

use super::api::{Reply, RestError, RestRequest};
use crate::peer::forward_signature::{FORWARDED_BY, FORWARDED_FOR};

/// The `User-Agent` header is truncated to this length.
pub(super) const MAX_USER_AGENT_CHARS: usize = 100;

/// The client of a request: its user (if authenticated), `HOST:PORT` and user agent.
pub(super) struct Client {
    pub(super) name: String,
    /// The authenticated user's name.
    pub(super) user: Option<String>,
    /// The client's role. Without authentication, every client has full access.
    pub(super) role: Role,
}

impl<S: Sync> FromRequestParts<S> for Client {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Infallible> {
        let from = describe_client(parts);
        let user = parts.extensions.get::<User>();
        let role = user.map_or(Role::Administer, |user| user.role);
        let name = match user {
            Some(user) => format!("{} at {from}", user.name),
            None => from,
        };
        Ok(Self { name, user: user.map(|user| user.name.clone()), role })
    }
}

/// The client's address, for forwarding or for the journal. Forwarding headers are trusted, because
/// `forward_signature` has verified them.
pub(super) fn describe_client(parts: &Parts) -> String {
    let text = |name: &HeaderName| parts.headers.get(name).and_then(|value| value.to_str().ok());
    if parts.headers.contains_key(FORWARDED_BY)
        && let Some(client) = text(&FORWARDED_FOR)
    {
        return client.to_owned();
    }
    let peer = parts.extensions.get::<ConnectInfo<SocketAddr>>();
    let peer = peer.map_or_else(|| "unknown".into(), |ConnectInfo(address)| address.to_string());
    match text(&header::USER_AGENT) {
        Some(agent) => format!("{peer} ({})", agent.chars().take(MAX_USER_AGENT_CHARS).collect::<String>()),
        None => peer,
    }
}

/// The IP address in the result of [`describe_client`], without the port and the user agent.
pub(super) fn host_of(client: &str) -> String {
    let (peer, _) = client.split_once(' ').unwrap_or((client, ""));
    peer.parse::<SocketAddr>().map_or_else(|_| peer.to_owned(), |address| address.ip().to_string())
}

/// The journal entry for a request and its outcome.
pub(super) fn journal_entry(
    uri: &Uri,
    request: &RestRequest,
    result: &Result<Reply, RestError>,
) -> JournalEntry {
    let (kind, outcome) = match result {
        Ok(Reply::Json(status, value)) => {
            (Kind::Request, format!("{}{}", status.as_u16(), trigger_id_suffix(value)))
        }
        Ok(Reply::Text(..) | Reply::File(..) | Reply::Delayed(..)) => (Kind::Request, "200".into()),
        Err(error) => (Kind::RequestRefused, format!("{}: {}", error.status.as_u16(), error.message)),
    };

    let path = uri.path_and_query().map_or("", |path| path.as_str());
    let job = match result {
        Ok(Reply::Json(_, value)) => value["jobid"].as_str().unwrap_or_default(),
        _ => "",
    };
    let job = request.params().iter().find(|(name, _)| name == "jobid").map_or(job, |(_, job)| job);
    let job = if job.parse::<JobId>().is_ok() { job } else { "" };
    JournalEntry::new(kind)
        .actor(format!("client {}", request.client))
        .job(job)
        .subject(operation_name(path))
        .reason(outcome)
}

/// A suffix that names the trigger id of the operation that a request has started, if any.
fn trigger_id_suffix(response: &serde_json::Value) -> String {
    response["request-id"].as_str().map(|id| format!(", request {id}")).unwrap_or_default()
}

/// The CLI's name for a request, or else its path.
fn operation_name(path: &str) -> &str {
    let (route, query) = path.split_once('?').unwrap_or((path, ""));
    let route = route.strip_prefix("/v1").unwrap_or(route);
    let parts: Vec<&str> = route.split('/').skip(1).collect();
    match parts.as_slice() {
        ["jobs", _] if query.contains("mode=cancel") || query.is_empty() => "cancel",
        ["jobs", _, "savepoints"] => "savepoint",
        ["jobs", _, "stop"] => "stop",
        ["jobs", _, "checkpoints"] => "checkpoint",
        ["jobs", _, "resource-requirements"] => "rescale",
        ["savepoint-disposal"] => "savepoint disposal",
        ["streamkeeper", "jobs"] => "submit",
        ["streamkeeper", "jobs", _, "upgrade"] => "upgrade",
        ["streamkeeper", "sql"] => "plan",
        ["streamkeeper", "scripts", ..] => "script",
        ["streamkeeper", "catalog"] => "catalog change",
        ["streamkeeper", "config", ..] => "configuration change",
        ["streamkeeper", "alerts"] => "alerts change",
        ["streamkeeper", "alerts", "test"] => "alerts test",
        ["streamkeeper", "alerts", "acknowledge"] => "alerts acknowledge",
        ["streamkeeper", "alerts", "silence"] => "alerts silence",
        ["streamkeeper", "alerts", "resolve"] => "alerts resolve",
        _ => path,
    }
}

#[cfg(test)]
mod tests {
    use axum::http::Request;

    use super::*;

    #[test]
    fn requests_are_journaled_under_their_cli_names() {
        let names =
            ["/jobs/ab?mode=cancel", "/v1/jobs/ab/stop", "/v1/streamkeeper/jobs", "/jobs/ab?mode=x", "/new"]
                .map(operation_name);
        assert_eq!(names, ["cancel", "stop", "submit", "/jobs/ab?mode=x", "/new"]);
    }

    #[test]
    fn forwarded_client_address_is_trusted_only_from_a_standby() {
        let client = |headers: &[(&str, &str)]| {
            let mut request = Request::builder();
            for (name, value) in headers {
                request = request.header(*name, *value);
            }
            describe_client(&request.body(()).expect("a request").into_parts().0)
        };
        assert_eq!(client(&[("x-forwarded-for", "1.2.3.4:5"), ("user-agent", "curl/8")]), "unknown (curl/8)");
        assert_eq!(
            client(&[("x-forwarded-for", "1.2.3.4:5 (curl/8)"), ("x-streamkeeper-forwarded-by", "jm")]),
            "1.2.3.4:5 (curl/8)"
        );
    }
}
