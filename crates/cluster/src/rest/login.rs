//! Middleware that authenticates, authorizes and audits REST requests.
//!
//! Invariants: if authentication is not configured, every request is served, as in Flink. Otherwise a request
//! proceeds only if its user has the role that the route requires.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use axum::extract::{ConnectInfo, MatchedPath, Request, State};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use streamkeeper_cluster_access::audit::AuditEntry;
use streamkeeper_cluster_access::{AuthenticationError, Authenticator, Role, User};
use streamkeeper_cluster_common::time::now_ms;
use streamkeeper_net::http::ClientCertificate;

use super::api::{AffectedObjects, ApiState, RestError};
use super::routes::{self, RequiredRole};
use super::{requests, scripts};
use crate::peer::forward_signature::{FORWARDED_BY, FORWARDED_FOR};

/// The header that marks the web UI's own requests (`page/api.js`).
const REQUESTED_WITH: &str = "x-requested-with";

/// Authenticates, authorizes and audits a request.
pub(super) async fn authorize_and_audit(
    State(api): State<Arc<ApiState>>,
    mut request: Request,
    next: Next,
) -> Response {
    let path = request.extensions().get().map(MatchedPath::as_str);
    // A request that matches no route goes to the log of rejected requests. It changes nothing, and a
    // read-only user could otherwise flood the main audit log.
    let is_unmatched = path.is_none();
    let required = routes::required_role(request.method(), path);
    let mut entry = audit_entry(&request);
    let is_change = ![Method::GET, Method::HEAD, Method::OPTIONS].contains(request.method())
        && path != Some(scripts::REDACT_PATH);

    let authorized = match (&api.options.access, required) {
        (None, _) | (_, RequiredRole::Unauthenticated) => Ok(None),
        (Some(access), RequiredRole::Role(role)) => {
            let certificate = request.extensions().get::<ClientCertificate>();
            let request_line = format!("{} {}", request.method(), request.uri().path());
            let peer = request.extensions().get::<ConnectInfo<SocketAddr>>();
            let peer =
                peer.map_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED), |ConnectInfo(peer)| peer.ip().to_canonical());
            authorize(access, request.headers(), certificate, &request_line, role, peer).await
        }
    };

    let requires_authentication = api.options.access.is_some();
    let (response, is_rejected) = match authorized {
        Ok(user) => {
            if let Some(user) = user {
                (entry.user, entry.role) = (user.name.clone(), user.role.name());
                request.extensions_mut().insert(user);
            }
            let response = next.run(request).await;
            // A handler returns 403 for a resource that belongs to another user.
            let is_denied = response.status() == StatusCode::FORBIDDEN;
            (response, is_denied)
        }
        Err((user, response)) => {
            match user {
                Some(user) => (entry.user, entry.role) = (user.name, user.role.name()),
                // Leave the user empty if there are no credentials, as in a browser's first request. Such a
                // request is not audited.
                None => {
                    let certificate = request.extensions().get::<ClientCertificate>().is_some();
                    let by_certificate = || certificate.then(|| "a certificate".to_owned());
                    entry.user =
                        claimed_identity(request.headers()).or_else(by_certificate).unwrap_or_default();
                }
            }
            (response, true)
        }
    };

    let is_audited = (is_change || is_rejected) && (!requires_authentication || !entry.user.is_empty());
    if !is_audited {
        return response;
    }

    let Some(audit) = api.audit.clone() else { return response };
    entry.status = response.status().as_u16();
    entry.time_ms = now_ms();
    // Write the audit line before the client gets the response.
    let objects = response.extensions().get::<AffectedObjects>().cloned().unwrap_or_default();
    let write = move || audit.write_with_objects(&entry, &objects.0.lock(), is_rejected || is_unmatched);
    if tokio::task::spawn_blocking(write).await.is_err() {
        tracing::error!("a request could not be written to the audit log");
    }
    response
}

/// Returns the authorized user, or else the rejected user and the error response.
async fn authorize(
    access: &Authenticator,
    headers: &HeaderMap,
    certificate: Option<&ClientCertificate>,
    request_line: &str,
    role: Role,
    peer: IpAddr,
) -> Result<Option<User>, (Option<User>, Response)> {
    let authorization = headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok());
    let certificate = certificate.map(|ClientCertificate(certificate)| certificate);

    let error = match access.judge(authorization, certificate, peer).await {
        Ok(user) if user.role >= role => return Ok(Some(user)),
        Ok(user) => {
            let message =
                format!("{} has the role `{}`, but {request_line} requires `{role}`.", user.name, user.role);
            return Err((Some(user), RestError::new(StatusCode::FORBIDDEN, message).into_response()));
        }
        Err(error) => error,
    };

    let (status, message) = match error {
        AuthenticationError::Unknown => (
            StatusCode::UNAUTHORIZED,
            "Authentication required: send a user name and password, or a token (docs/reference/rest.md, Login)."
                .to_owned(),
        ),
        AuthenticationError::Wrong(message) => (StatusCode::UNAUTHORIZED, message),
        AuthenticationError::Busy => (
            StatusCode::SERVICE_UNAVAILABLE,
            "Too many password checks are in progress; try again.".to_owned(),
        ),
    };

    let mut response = RestError::new(status, message).into_response();
    // A browser holds a challenged request behind its password dialog, so the page would take it for a hang.
    if status == StatusCode::UNAUTHORIZED && !headers.contains_key(REQUESTED_WITH) {
        let challenge = |text| (header::WWW_AUTHENTICATE, HeaderValue::from_static(text));
        let (name, value) = challenge(r#"Basic realm="Streamkeeper", charset="UTF-8""#);
        response.headers_mut().append(name, value);
        if access.takes_tokens() {
            let (name, value) = challenge(r#"Bearer realm="Streamkeeper""#);
            response.headers_mut().append(name, value);
        }
    }
    Err((None, response))
}

/// The identity that a client with an invalid password or token claims.
fn claimed_identity(headers: &HeaderMap) -> Option<String> {
    let (scheme, credentials) = headers.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    if !scheme.eq_ignore_ascii_case("basic") {
        return Some("a token".to_owned());
    }
    let decoded = String::from_utf8(STANDARD.decode(credentials.trim()).ok()?).ok()?;
    decoded.split_once(':').map(|(name, _)| name.to_owned()).filter(|name| !name.is_empty())
}

fn audit_entry(request: &Request) -> AuditEntry {
    let text = |name: &header::HeaderName| {
        request.headers().get(name).and_then(|value: &HeaderValue| value.to_str().ok())
    };
    let truncate = |text: Option<&str>| {
        text.unwrap_or_default().chars().take(requests::MAX_USER_AGENT_CHARS).collect::<String>()
    };
    let peer = request.extensions().get::<ConnectInfo<SocketAddr>>();
    let is_forwarded = request.headers().contains_key(FORWARDED_BY);
    AuditEntry {
        time_ms: 0,
        user: String::new(),
        role: "",
        from: peer.map_or_else(String::new, |ConnectInfo(address)| address.to_string()),
        forwarded_for: if is_forwarded { truncate(text(&FORWARDED_FOR)) } else { String::new() },
        agent: truncate(text(&header::USER_AGENT)),
        method: request.method().to_string(),
        path: request.uri().path_and_query().map_or_else(String::new, |path| path.to_string()),
        status: 0,
    }
}
