//! Authenticates requests between JobManagers with an HMAC, under the cluster's key, of the headers that name
//! the forwarder and its client.
//!
//! Invariants: forwarding headers that do not come from a JobManager of this cluster are removed before
//! anything reads them. A request from a JobManager that sends signatures is never forwarded again, even if
//! the key is unavailable. A JobManager of a version that sends none is treated like any other client.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, Uri};
use axum::middleware::Next;
use axum::response::Response;
use streamkeeper_coordination::Cluster;

use crate::cluster_key::{ClusterKey, sign_message, verify_signature};

/// The header that names the JobManager that forwarded a request.
pub(crate) const FORWARDED_BY: HeaderName = HeaderName::from_static("x-streamkeeper-forwarded-by");

/// The header that names the client of a forwarded request.
pub(crate) const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");

/// The header that holds the HMAC, or [`NO_SIGNATURE`].
const SIGNATURE_HEADER: HeaderName = HeaderName::from_static("x-streamkeeper-proof");

/// Sent instead of a signature by a JobManager that cannot load the key.
const NO_SIGNATURE: HeaderValue = HeaderValue::from_static("none");

/// Signs and verifies forwarded requests.
pub(crate) struct ForwardSigner(ClusterKey);

impl ForwardSigner {
    pub(crate) fn new(cluster: Cluster) -> Self {
        Self(ClusterKey::new(cluster))
    }

    /// Signs an outgoing request.
    pub(crate) async fn sign(&self, method: &Method, uri: &Uri, headers: &mut HeaderMap) {
        let signature = self
            .0
            .get()
            .await
            .and_then(|key| sign_message(&key, &signed_bytes(method, uri, headers)).parse().ok());
        headers.insert(SIGNATURE_HEADER, signature.unwrap_or(NO_SIGNATURE));
    }

    /// Strips the forwarding headers from a request, unless it comes from another JobManager.
    async fn strip_unverified_headers(&self, method: &Method, uri: &Uri, headers: &mut HeaderMap) {
        let is_forwarded = headers.contains_key(FORWARDED_BY);
        let (Some(signature), true) = (headers.remove(SIGNATURE_HEADER), is_forwarded) else {
            headers.remove(FORWARDED_BY);
            headers.remove(FORWARDED_FOR);
            return;
        };
        let is_valid =
            |key| verify_signature(&key, &signed_bytes(method, uri, headers), signature.as_bytes());
        if !self.0.get().await.is_some_and(is_valid) {
            headers.remove(FORWARDED_FOR);
            if signature != NO_SIGNATURE {
                self.0.mark_suspect().await;
            }
        }
    }
}

/// The bytes that the signature covers.
fn signed_bytes(method: &Method, uri: &Uri, headers: &HeaderMap) -> Vec<u8> {
    let path = uri.path_and_query().map_or("/", |path| path.as_str());
    let header = |name: &HeaderName| headers.get(name).map_or(&b""[..], |value| value.as_bytes());
    [method.as_str().as_bytes(), path.as_bytes(), header(&FORWARDED_BY), header(&FORWARDED_FOR)].join(&b'\n')
}

/// Middleware that prevents clients from impersonating a JobManager.
pub(crate) async fn verify_forwarding(
    State(signer): State<Arc<ForwardSigner>>,
    request: Request,
    next: Next,
) -> Response {
    let (mut parts, body) = request.into_parts();
    signer.strip_unverified_headers(&parts.method, &parts.uri, &mut parts.headers).await;
    next.run(Request::from_parts(parts, body)).await
}
