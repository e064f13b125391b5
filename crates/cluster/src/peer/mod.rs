//! HTTP requests from one JobManager to another. The REST API forwards requests with them, and alerts check
//! whether the leader is alive.
//!
//! - [`forward_signature`]: authenticates forwarded requests with the cluster's key
//! - [`slow_requests`]: the timeouts of requests that may plan a job
//! - [`tls`]: the REST API's TLS configuration, as a server and as a client

pub(crate) mod forward_signature;
pub mod slow_requests;
pub mod tls;

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderValue, Uri, header};
use axum::response::Response;
use bytes::Bytes;
use serde_json::Value;
use streamkeeper_net::client::{Client, ClientSettings, trusting};
use tokio::time::{sleep, timeout};

use self::forward_signature::{FORWARDED_BY, ForwardSigner};
use self::tls::RestTls;

/// The liveness endpoint, which also reports whether the JobManager leads.
pub(crate) const LIVENESS_PATH: &str = "/healthz";

/// The readiness endpoint.
pub(crate) const READINESS_PATH: &str = "/readyz";

/// Timeout for connecting to another JobManager.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for the response headers of another JobManager.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// Asks the JobManager at this REST address whether it is the leader. Returns `None` if it does not respond.
pub(crate) async fn query_leadership(address: &str, tls: Option<RestTls>) -> Option<bool> {
    let client = PeerClient { own_id: "a standby".into(), tls, authorization: None, signer: None };
    let body = client.get(address, LIVENESS_PATH, 64 << 10).await.ok()?;
    serde_json::from_slice::<Value>(&body).ok()?["leads"].as_bool()
}

/// A client for requests to other JobManagers.
#[derive(Clone)]
pub(crate) struct PeerClient {
    own_id: String,
    tls: Option<RestTls>,
    /// The credentials of the client on whose behalf requests are sent.
    authorization: Option<HeaderValue>,
    /// Signs requests as this JobManager; `None` if no signature is needed.
    signer: Option<Arc<ForwardSigner>>,
}

impl PeerClient {
    pub(crate) fn new(
        own_id: &str,
        tls: Option<RestTls>,
        authorization: Option<HeaderValue>,
        signer: Arc<ForwardSigner>,
    ) -> Self {
        Self { own_id: own_id.to_owned(), tls, authorization, signer: Some(signer) }
    }

    /// Sends a GET request to another JobManager, and returns a body of at most `max_bytes`.
    pub(crate) async fn get(&self, address: &str, path: &str, max_bytes: usize) -> Result<Bytes, String> {
        let mut request = Request::get(path).body(Body::empty()).map_err(|e| e.to_string())?;
        if let Some(authorization) = &self.authorization {
            request.headers_mut().insert(header::AUTHORIZATION, authorization.clone());
        }
        let response = self.send(request, address).await?;
        let status = response.status();
        let bytes = timeout(RESPONSE_TIMEOUT, axum::body::to_bytes(response.into_body(), max_bytes)).await;
        let bytes = bytes.map_err(|_| "the request timed out".to_owned())?.map_err(|e| e.to_string())?;
        if status.is_success() { Ok(bytes) } else { Err(format!("the JobManager responded with {status}")) }
    }

    /// Sends a request to another JobManager. Returns once the response's headers have arrived.
    pub(crate) async fn send(&self, request: Request, address: &str) -> Result<Response, String> {
        if request.method().is_safe() {
            return self.send_within(RESPONSE_TIMEOUT, request, address).await;
        }
        tokio::select! {
            response = self.send_within(slow_requests::TIMEOUT, request, address) => response,
            reason = self.probe_until_failure(address) => Err(reason),
        }
    }

    /// Returns the reason once the JobManager stops responding.
    async fn probe_until_failure(&self, address: &str) -> String {
        loop {
            sleep(slow_requests::PROBE_INTERVAL).await;
            let mut probe = Request::new(Body::empty());
            *probe.uri_mut() = Uri::from_static(slow_requests::PROBE_PATH);
            if let Err(reason) = self.send_within(slow_requests::PROBE_TIMEOUT, probe, address).await {
                return reason;
            }
        }
    }

    async fn send_within(
        &self,
        idleness: Duration,
        mut request: Request,
        address: &str,
    ) -> Result<Response, String> {
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        let path = request.uri().path_and_query().map_or("/", |path| path.as_str());
        let url = format!("{scheme}://{address}{path}");
        *request.uri_mut() = url.parse::<Uri>().map_err(|e| e.to_string())?;

        let headers = request.headers_mut();
        headers.remove(header::HOST);
        headers.insert(FORWARDED_BY, HeaderValue::from_str(&self.own_id).map_err(|e| e.to_string())?);
        if let Some(signer) = &self.signer {
            let (mut parts, body) = request.into_parts();
            signer.sign(&parts.method, &parts.uri, &mut parts.headers).await;
            request = Request::from_parts(parts, body);
        }

        let tls = self.tls.clone().map_or_else(|| trusting(None), |tls| Arc::new(move || Ok(tls.client())));
        let settings = ClientSettings { idleness, ..ClientSettings::new(CONNECT_TIMEOUT, tls) };
        let response = Client::new(settings).send(request).await.map_err(|e| e.reason.to_string())?;
        Ok(response.map(Body::new))
    }
}
