//! Calls AWS Glue's JSON API, and classifies its errors.
//!
//! Invariant: only requests that change nothing are retried here.

use std::time::Duration;

use serde_json::{Value, json};
use streamkeeper_connector_api::connector::OptionMap;
use streamkeeper_dataflow::api::interrupt;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_net::blocking::{Body, Client, Method, Request, Server, Uri};
use streamkeeper_net::client::{ClientSettings, trusting};
use streamkeeper_net::failure::{FailureKind, ServiceId};
use streamkeeper_net::response::{BufferedResponse, ResponseClass};

use super::super::format::metadata::MAX_DOCUMENT_BYTES;
use super::rest_client::{REQUEST_TIMEOUT, RETRY_DELAYS_MS};
use super::signer::RequestSigner;
use crate::sigv4::Headers;

/// Transient errors that Glue reports with status 400.
const TRANSIENT_ERRORS: [&str; 8] = [
    "ConcurrentModificationException",
    "ExpiredTokenException",
    "FederationSourceRetryableException",
    "InternalServiceException",
    "OperationTimeoutException",
    "RequestExpired",
    "ResourceNotReadyException",
    "ThrottlingException",
];

/// Permanent errors caused by the request. They are listed by type, because Glue uses status 400 for most
/// errors.
const PERMANENT_ERRORS: [&str; 5] = [
    "AccessDeniedException",
    "AlreadyExistsException",
    "EntityNotFoundException",
    "InvalidInputException",
    "ValidationException",
];

pub(super) struct GlueClient {
    http: Client,
    endpoint: Uri,
    service: ServiceId,
    signer: RequestSigner,
    catalog_id: Option<String>,
}

impl GlueClient {
    pub(super) fn new(options: &OptionMap) -> Result<Self, String> {
        let mut signing = options.clone();
        signing.insert("rest.signing-name".to_owned(), "glue".to_owned());
        let signer = RequestSigner::new(&signing)?;

        let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
        let domain = if signer.region.starts_with("cn-") { "amazonaws.com.cn" } else { "amazonaws.com" };
        let endpoint = options
            .get("glue.endpoint")
            .cloned()
            .or_else(|| variable("AWS_ENDPOINT_URL_GLUE"))
            .or_else(|| variable("AWS_ENDPOINT_URL"))
            .unwrap_or_else(|| format!("https://glue.{}.{domain}", signer.region));

        let http = Client::new(ClientSettings::new(REQUEST_TIMEOUT, trusting(None)), MAX_DOCUMENT_BYTES);
        let is_valid =
            Server::new(&endpoint, None, http.clone()).is_some_and(|server| server.url() == endpoint);
        let endpoint = if is_valid { endpoint.parse().ok() } else { None };
        let endpoint =
            endpoint.ok_or("'glue.endpoint' must be http://HOST:PORT or https://…, without credentials")?;
        Ok(Self {
            http,
            endpoint,
            service: ServiceId::new(options),
            signer,
            catalog_id: options.get("glue.id").cloned(),
        })
    }

    /// Calls an action. Returns `None` if it fails with the error type `expected_error`.
    pub(super) fn call(
        &self,
        action: &str,
        mut input: Value,
        expected_error: &str,
    ) -> OperatorResult<Option<Value>> {
        if let Some(id) = &self.catalog_id {
            input["CatalogId"] = json!(id);
        }

        let is_read_only = action.starts_with("Get");
        let mut delays = RETRY_DELAYS_MS.iter();
        loop {
            let result = self
                .send(action, input.to_string())
                .and_then(|response| self.parse_output(action, &response, expected_error));
            match delays.next() {
                Some(delay) if is_read_only && result.as_ref().is_err_and(OperatorError::is_recoverable) => {
                    interrupt::sleep(Duration::from_millis(*delay))?;
                }
                _ => return result,
            }
        }
    }

    fn send(&self, action: &str, body: String) -> OperatorResult<BufferedResponse> {
        let mut headers = Headers::from([
            ("content-type".to_owned(), "application/x-amz-json-1.1".to_owned()),
            ("x-amz-target".to_owned(), format!("AWSGlue.{action}")),
        ]);
        self.signer.sign(&Method::POST, &self.endpoint, &mut headers, &body)?;

        let request = Request::builder().method(Method::POST).uri(&self.endpoint);
        let request = headers.iter().fold(request, |request, (name, value)| request.header(name, value));
        let request = request
            .body(Body::from(body))
            .map_err(|error| self.action_error(action, error, FailureKind::Permanent))?;
        self.http
            .ask(request)
            .map_err(|error| self.action_error(action, &error.reason, FailureKind::of_request(&error)))
    }

    fn parse_output(
        &self,
        action: &str,
        response: &BufferedResponse,
        expected_error: &str,
    ) -> OperatorResult<Option<Value>> {
        let output: Value = serde_json::from_slice(&response.body).unwrap_or_default();
        if response.meaning() == ResponseClass::Done && (output.is_object() || response.body.is_empty()) {
            self.service.record_success();
            return Ok(Some(output));
        }

        // The type may have a namespace, as in `com.amazonaws.glue#EntityNotFoundException`.
        let error_type =
            output["__type"].as_str().and_then(|name| name.rsplit('#').next()).unwrap_or_default();
        if error_type == expected_error {
            return Ok(None);
        }
        let kind = match FailureKind::of_status(response.status) {
            _ if TRANSIENT_ERRORS.contains(&error_type) => FailureKind::Transient,
            FailureKind::Transient => FailureKind::Transient,
            _ if PERMANENT_ERRORS.contains(&error_type) => FailureKind::Permanent,
            _ => FailureKind::Unknown,
        };
        Err(self.action_error(action, response.said(), kind))
    }

    fn action_error(&self, action: &str, reason: impl std::fmt::Display, kind: FailureKind) -> OperatorError {
        let text = format!("{action} failed in the Glue catalog at {}: {reason}", self.endpoint);
        OperatorError::service(text, self.service.is_transient(kind))
    }
}
