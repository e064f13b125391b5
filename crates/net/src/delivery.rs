//! Delivers messages to a user's HTTP endpoint, for alerts and the `http` sink: one attempt, the classification
//! of its outcome, and the backoff before the next one.
//!
//! Invariants: redirects are not followed. No error quotes a header value, or more of the URL than its server.

use std::borrow::Cow;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HeaderValue};
pub use hyper::header::{HeaderMap, HeaderName};
use hyper::{Method, Request, StatusCode, Uri};

use crate::backoff::Backoff;
use crate::client::{Client, ClientSettings, Tls, whole};
use crate::form::decode_component;
use crate::response::{BufferedResponse, ResponseClass, meaning};

/// Maximum delay between two attempts, even if the endpoint requests a longer one.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(300);

/// A longer response body is discarded.
const MAX_RESPONSE_BYTES: usize = 1 << 20;

/// How long to wait for a response body. The status alone decides the outcome; the body only explains a failure,
/// and frees the connection for reuse.
const BODY_TIMEOUT: Duration = Duration::from_millis(500);

/// Shorter parts of a URL or header are not redacted in a response, because they also occur there by chance.
const MIN_SECRET_BYTES: usize = 6;

/// What the sender of an undelivered message should do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailureClass {
    /// Retry, but not before this delay, which the endpoint has requested.
    Transient(Duration),
    /// The endpoint does not accept this body, but may accept others.
    Rejected,
    /// The URL, the credentials or the TLS settings are wrong, so no message can be delivered.
    Misconfigured,
}

impl FailureClass {
    /// Classifies a response that is no success.
    fn of_response(status: StatusCode, headers: &HeaderMap) -> Self {
        match (status.as_u16(), meaning(status, headers)) {
            (_, ResponseClass::Again(retry_after)) => Self::Transient(retry_after),
            // An earlier attempt with the same idempotency key is still being processed.
            (409, _) => Self::Transient(Duration::ZERO),
            (400 | 413 | 422, _) => Self::Rejected,
            _ => Self::Misconfigured,
        }
    }
}

/// The failure of one attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeliveryFailure {
    /// What the sender should do.
    pub class: FailureClass,
    /// A human-readable cause, without secrets.
    pub reason: String,
}

impl DeliveryFailure {
    fn misconfigured(reason: impl Into<String>) -> Self {
        Self { class: FailureClass::Misconfigured, reason: reason.into() }
    }
}

/// The delay after `retries` earlier retries. It doubles from `initial`, and honors the endpoint's `Retry-After`.
pub fn retry_delay(initial: Duration, retries: u32, retry_after: Duration) -> Duration {
    Backoff::new(initial, MAX_RETRY_DELAY).delay_at_least(retries, retry_after)
}

/// The method, URL and headers of a request. It has no `Debug`, because they can be secrets.
#[derive(Clone)]
pub struct Endpoint {
    method: Method,
    url: Uri,
    headers: HeaderMap,
}

impl Endpoint {
    /// Creates an endpoint for JSON bodies. The URL's percent-encoded credentials become basic authentication.
    ///
    /// # Errors
    /// If the URL is invalid.
    pub fn new(method: Method, url: &str) -> Result<Self, DeliveryFailure> {
        let is_http = |url: &Uri| matches!(url.scheme_str(), Some("http" | "https"));
        let has_server = |url: &Uri| {
            let server = url.authority().and_then(|authority| authority.as_str().rsplit('@').next());
            // `Uri` ignores an invalid port, and would connect to the default one.
            url.host().is_some_and(|host| !host.is_empty() && (url.port().is_some() || server == Some(host)))
        };
        let url = url.parse().ok().filter(is_http).filter(has_server).ok_or_else(|| {
            DeliveryFailure::misconfigured("the URL must have the form http[s]://HOST[:PORT][/PATH]")
        })?;

        let credentials = url.authority().and_then(|authority| authority.as_str().rsplit_once('@'));
        let authorization = credentials.map(|(credentials, _)| {
            let separator = if credentials.contains(':') { "" } else { ":" };
            format!("Basic {}", STANDARD.encode(decode_component(&format!("{credentials}{separator}"))))
        });

        let headers = HeaderMap::from_iter([(CONTENT_TYPE, HeaderValue::from_static("application/json"))]);
        let endpoint = Self { method, url, headers };
        match authorization {
            Some(authorization) => endpoint.with_header(AUTHORIZATION, &authorization),
            None => Ok(endpoint),
        }
    }

    /// Sets a header, and replaces its earlier value.
    ///
    /// # Errors
    /// If the value has a line break or another control character.
    pub fn with_header(mut self, name: HeaderName, value: &str) -> Result<Self, DeliveryFailure> {
        let mut value = HeaderValue::from_bytes(value.as_bytes()).map_err(|_| {
            DeliveryFailure::misconfigured(format!("the header {name} has a control character"))
        })?;
        value.set_sensitive(true);
        self.headers.insert(name, value);
        Ok(self)
    }

    /// Redacts the parts of the request that a response can echo, as in `Cannot POST /hooks/TOKEN`.
    fn redact(&self, mut text: String) -> String {
        let values = self.headers.iter().filter(|(name, _)| *name != CONTENT_TYPE);
        let values = values.map(|(_, value)| String::from_utf8_lossy(value.as_bytes()));
        let url_parts = [self.url.path(), self.url.query().unwrap_or_default()].map(Cow::Borrowed);
        for value in values.chain(url_parts) {
            for word in value.split([' ', '/', '&', '=']).filter(|word| word.len() >= MIN_SECRET_BYTES) {
                text = text.replace(word, "******");
            }
        }
        text
    }
}

/// Sends messages over pooled connections. It must be used on a runtime that keeps running.
#[derive(Debug)]
pub struct DeliveryClient {
    client: Client<String>,
    timeout: Duration,
}

impl DeliveryClient {
    /// Creates a client whose attempts wait at most `timeout` for a status.
    pub fn new(timeout: Duration, tls: Tls) -> Self {
        Self { client: Client::new(ClientSettings::new(timeout, tls)), timeout }
    }

    /// Makes one attempt to deliver `body`.
    ///
    /// # Errors
    /// If no response arrives whose status satisfies `is_success`.
    pub async fn attempt(
        &self,
        endpoint: &Endpoint,
        body: String,
        is_success: impl Fn(StatusCode) -> bool,
    ) -> Result<(), DeliveryFailure> {
        let mut request = Request::new(body);
        request.method_mut().clone_from(&endpoint.method);
        request.uri_mut().clone_from(&endpoint.url);
        request.headers_mut().clone_from(&endpoint.headers);

        let transient = FailureClass::Transient(Duration::ZERO);
        let response = match tokio::time::timeout(self.timeout, self.client.send(request)).await {
            Ok(Ok(response)) => response,
            Ok(Err(error)) => {
                let class = if error.is_transient() { transient } else { FailureClass::Misconfigured };
                return Err(DeliveryFailure { class, reason: error.to_string() });
            }
            Err(_) => {
                let reason = format!("no response within {} s", self.timeout.as_secs_f32());
                return Err(DeliveryFailure { class: transient, reason });
            }
        };

        let status = response.status();
        let class = FailureClass::of_response(status, response.headers());
        let complete = tokio::time::timeout(BODY_TIMEOUT, whole(response, MAX_RESPONSE_BYTES)).await;
        if is_success(status) {
            return Ok(());
        }

        let text = complete.ok().and_then(Result::ok).map(|response| response.text()).unwrap_or_default();
        let shown =
            BufferedResponse { status, headers: HeaderMap::new(), body: endpoint.redact(text).into() };
        Err(DeliveryFailure { class, reason: format!("the endpoint responded with {}", shown.said()) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_statuses_about_the_body_are_rejections() {
        for (class, statuses) in [
            (FailureClass::Transient(Duration::ZERO), &[408, 409, 425, 429, 500, 502, 503, 504][..]),
            (FailureClass::Rejected, &[400, 413, 422]),
            (FailureClass::Misconfigured, &[204, 301, 307, 401, 403, 404, 405, 410, 415, 501, 505]),
        ] {
            for status in statuses {
                let status = StatusCode::from_u16(*status).expect("a status");
                assert_eq!(FailureClass::of_response(status, &HeaderMap::new()), class, "{status}");
            }
        }
    }

    #[test]
    fn url_without_a_valid_server_is_rejected() {
        for url in
            ["", "a:1", "ftp://a", "http://", "http://:1", "http://a b", "http://a:b/c", "http://a:99999"]
        {
            assert!(Endpoint::new(Method::POST, url).is_err(), "{url}");
        }
        for url in ["http://a", "https://u:p@a:1/b?c", "http://[::1]/", "http://u@[::1]:2"] {
            assert!(Endpoint::new(Method::POST, url).is_ok(), "{url}");
        }
    }
}
