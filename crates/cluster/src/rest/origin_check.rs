//! Cross-origin (CSRF) protection: rejects requests from other sites' pages, which could make a visitor's
//! browser submit jobs.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::{HeaderName, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use streamkeeper_net::cross_origin::OriginPolicy;

use super::api::{ApiState, RestError};
use super::options::RestOptions;

/// The headers in which a browser describes the requesting page. They are not forwarded once they have been
/// checked.
pub(super) const ORIGIN_HEADERS: [HeaderName; 4] = [
    header::ORIGIN,
    HeaderName::from_static("sec-fetch-site"),
    HeaderName::from_static("sec-fetch-mode"),
    HeaderName::from_static("sec-fetch-dest"),
];

/// Paths are truncated to this length in the log.
const MAX_LOGGED_PATH_CHARS: usize = 200;

/// Configuration keys whose values are host names of this process, or of a proxy in front of it.
const HOST_NAME_KEYS: [&str; 2] = ["rest.address", "jobmanager.rpc.address"];

/// The allowed origins of a JobManager that listens on `port`.
pub(super) fn allowed_origins(options: &RestOptions, port: u16) -> OriginPolicy {
    OriginPolicy::new(HOST_NAME_KEYS.iter().filter_map(|key| options.configuration.get(*key).cloned()), port)
}

/// Middleware that rejects cross-origin requests.
pub(super) async fn reject_cross_origin(
    State(api): State<Arc<ApiState>>,
    request: Request,
    next: Next,
) -> Response {
    match api.origin_policy.refusal(request.method(), request.headers(), request.extensions()) {
        None => next.run(request).await,
        Some(reason) => {
            // Truncate, so that an unauthenticated client cannot flood other entries out of the log.
            let path: String = request.uri().path().chars().take(MAX_LOGGED_PATH_CHARS).collect();
            let logged_reason: String = reason.chars().take(2 * MAX_LOGGED_PATH_CHARS).collect();
            tracing::info!(path, "rejected a REST request: {logged_reason}");
            RestError::new(StatusCode::FORBIDDEN, reason).into_response()
        }
    }
}
