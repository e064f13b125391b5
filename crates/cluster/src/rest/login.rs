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
use streamkeeper_net::http::ClientCertificate;

use super::api::{AffectedObjects, ApiState, RestError};
use super::requests;
use super::routes::{self, RequiredRole};
use crate::access::audit::AuditEntry;
use crate::access::{AuthenticationError, Authenticator, Role, User};
use crate::lock::lock;
use crate::peer::forward_signature::{FORWARDED_BY, FORWARDED_FOR};
use crate::time::now_ms;

/// Authenticates, authorizes and audits a request.
pub(super) async fn judge(State(api): State<Arc<ApiState>>, mut request: Request, next: Next) -> Response {
    let path = request.extensions().get().map(MatchedPath::as_str);
    // An unmatched request changes nothing, and a read-only user can send any number of them.
    let leads_nowhere = path.is_none();
    let needs = routes::needs(request.method(), path);
    let mut entry = entry(&request);
    let is_change = ![Method::GET, Method::HEAD, Method::OPTIONS].contains(request.method());
    let judged = match (&api.options.access, needs) {
        (None, _) | (_, RequiredRole::Nothing) => Ok(None),
        (Some(access), RequiredRole::Role(role)) => {
            let certificate = request.extensions().get::<ClientCertificate>();
            let asked = format!("{} {}", request.method(), request.uri().path());
            let peer = request.extensions().get::<ConnectInfo<SocketAddr>>();
            let peer =
                peer.map_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED), |ConnectInfo(peer)| peer.ip().to_canonical());
            admit(access, request.headers(), certificate, &asked, role, peer).await
        }
    };
    let has_login = api.options.access.is_some();
    let (response, is_refused) = match judged {
        Ok(user) => {
            if let Some(user) = user {
                (entry.user, entry.role) = (user.name.clone(), user.role.name());
                request.extensions_mut().insert(user);
            }
            let response = next.run(request).await;
            // A handler denies access to what belongs to another user.
            let is_denied = response.status() == StatusCode::FORBIDDEN;
            (response, is_denied)
        }
        Err((user, response)) => {
            match user {
                Some(user) => (entry.user, entry.role) = (user.name, user.role.name()),
                // Browsers send their first request without credentials.
                None => {
                    let certificate = request.extensions().get::<ClientCertificate>().is_some();
                    let by_certificate = || certificate.then(|| "a certificate".to_owned());
                    entry.user = claimed(request.headers()).or_else(by_certificate).unwrap_or_default();
                }
            }
            (response, true)
        }
    };
    let is_kept = (is_change || is_refused) && (!has_login || !entry.user.is_empty());
    let Some(audit) = api.audit.clone().filter(|_| is_kept) else { return response };
    entry.status = response.status().as_u16();
    entry.time_ms = now_ms();
    // Write the audit line before the client gets the response.
    let objects = response.extensions().get::<AffectedObjects>().cloned().unwrap_or_default();
    let write = move || audit.write_with_objects(&entry, &lock(&objects.0), is_refused || leads_nowhere);
    if tokio::task::spawn_blocking(write).await.is_err() {
        tracing::error!("a request could not be written to the audit log");
    }
    response
}

/// Returns the authorized user, or else the rejected user and the error response.
async fn admit(
    access: &Authenticator,
    headers: &HeaderMap,
    certificate: Option<&ClientCertificate>,
    asked: &str,
    role: Role,
    peer: IpAddr,
) -> Result<Option<User>, (Option<User>, Response)> {
    let authorization = headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok());
    let certificate = certificate.map(|ClientCertificate(own)| own);
    let refused = match access.judge(authorization, certificate, peer).await {
        Ok(user) if user.role >= role => return Ok(Some(user)),
        Ok(user) => {
            let message =
                format!("{} has the role `{}`, but {asked} requires `{role}`.", user.name, user.role);
            return Err((Some(user), RestError::new(StatusCode::FORBIDDEN, message).into_response()));
        }
        Err(refused) => refused,
    };
    let (status, message) = match refused {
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
    if status == StatusCode::UNAUTHORIZED {
        let ask = |text| (header::WWW_AUTHENTICATE, HeaderValue::from_static(text));
        let (name, value) = ask(r#"Basic realm="Streamkeeper", charset="UTF-8""#);
        response.headers_mut().append(name, value);
        if access.takes_tokens() {
            let (name, value) = ask(r#"Bearer realm="Streamkeeper""#);
            response.headers_mut().append(name, value);
        }
    }
    Err((None, response))
}

/// The identity that a client with an invalid password or token claims.
fn claimed(headers: &HeaderMap) -> Option<String> {
    let (scheme, proof) = headers.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    if !scheme.eq_ignore_ascii_case("basic") {
        return Some("a token".to_owned());
    }
    let plain = String::from_utf8(STANDARD.decode(proof.trim()).ok()?).ok()?;
    plain.split_once(':').map(|(name, _)| name.to_owned()).filter(|name| !name.is_empty())
}

fn entry(request: &Request) -> AuditEntry {
    let text = |name| request.headers().get(name).and_then(|value: &HeaderValue| value.to_str().ok());
    let short = |text: Option<&str>| {
        text.unwrap_or_default().chars().take(requests::MAX_USER_AGENT_CHARS).collect::<String>()
    };
    let peer = request.extensions().get::<ConnectInfo<SocketAddr>>();
    let is_forwarded = request.headers().contains_key(FORWARDED_BY);
    AuditEntry {
        time_ms: 0,
        user: String::new(),
        role: "",
        from: peer.map_or_else(String::new, |ConnectInfo(address)| address.to_string()),
        forwarded_for: short(text(&FORWARDED_FOR).filter(|_| is_forwarded)),
        agent: short(text(&header::USER_AGENT)),
        method: request.method().to_string(),
        path: request.uri().path_and_query().map_or_else(String::new, |path| path.to_string()),
        status: 0,
    }
}
