//! A client for a session of a Flink cluster's SQL Gateway, over its REST API.
//!
//! Invariants: the session is closed on drop, however the command ends. Each result page is fetched once, in
//! order. TIMESTAMP_LTZ values are fetched in UTC, whatever the statement's time zone, because the gateway
//! returns them in the session's local time, which can be ambiguous.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use hyper::Method;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use streamkeeper_cluster::rest::bodies::gateway::{
    ApiVersions, ExecuteStatementRequest, ExecuteStatementResponse, OpenSessionRequest, OpenSessionResponse,
    SessionConfig,
};
use streamkeeper_diagnostics::warn;
use streamkeeper_net::backoff::Backoff;

use super::http::FlinkHttpClient;
use super::response::{self, ResponseError, ResultPage, RootCause, parse_page};
use crate::Failure;
use crate::rest_client::parse_text;

/// The delay before a result is polled again.
const POLL_BACKOFF: Backoff = Backoff::from_millis(10, 250);

/// The supported API versions, in order of preference.
const API_VERSIONS: [&str; 3] = ["V4", "V3", "V2"];

/// The configuration key of the time zone. The script's time zone is sent with each statement, because the
/// gateway session stays in UTC.
pub(super) const TIME_ZONE_KEY: &str = "table.local-time-zone";

/// The gateway's error for a type that JSON cannot represent.
const JSON_MAPPING_ERROR: &str = "Could not map response to JSON";

/// Why a statement produced no result.
#[derive(Debug)]
pub(super) enum Error {
    /// The user interrupted the wait.
    Interrupted,
    /// Flink rejected the statement, or its job failed.
    Rejected(RootCause),
    /// Communication with the gateway failed.
    Gateway(String),
    /// A local failure, such as in the consumer of the rows.
    Local(Failure),
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Self {
        Self::Local(failure)
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        match error {
            Error::Interrupted => Self::new("Interrupted".into(), 1),
            Error::Rejected(cause) => Self::job(format!("Flink: {}", cause.message)),
            Error::Gateway(reason) => Self::job(reason),
            Error::Local(failure) => failure,
        }
    }
}

/// An open SQL Gateway session.
pub(super) struct GatewaySession {
    http: FlinkHttpClient,
    /// The session's path, `/v4/sessions/HANDLE`. Empty until the session is open.
    session: String,
    /// The session's initial configuration on the gateway.
    pub(super) properties: BTreeMap<String, String>,
    interrupted: Arc<AtomicBool>,
}

/// A statement that the gateway is executing.
pub(super) struct Operation<'a> {
    gateway: &'a GatewaySession,
    path: String,
}

impl GatewaySession {
    /// Opens a session with these properties. `interrupted` is set when the user interrupts the wait.
    pub(super) fn open(
        http: FlinkHttpClient,
        properties: &BTreeMap<String, String>,
        interrupted: Arc<AtomicBool>,
    ) -> Result<Self, Error> {
        let mut gateway = Self { http, session: String::new(), properties: BTreeMap::new(), interrupted };
        let ApiVersions { versions } = match gateway.request_json(Method::GET, "/api_versions", None) {
            // A server that rejects this request is not a SQL Gateway. It may be a Flink JobManager.
            Err(Error::Rejected(_)) => return Err(gateway.not_a_gateway_error()),
            versions => versions?,
        };
        let is_offered = |version: &&&str| versions.iter().any(|offered| offered == **version);
        let version =
            API_VERSIONS.iter().find(is_offered).ok_or_else(|| gateway.not_a_gateway_error())?.to_lowercase();

        let request = OpenSessionRequest {
            session_name: Some("streamkeeper".into()),
            properties: Some(properties.clone()),
        };
        let OpenSessionResponse { session_handle } =
            gateway.request_json(Method::POST, &format!("/{version}/sessions"), Some(&json!(request)))?;
        gateway.session = format!("/{version}/sessions/{}", gateway.check_handle(session_handle)?);
        gateway.properties =
            gateway.request_json::<SessionConfig>(Method::GET, &gateway.session, None)?.properties;
        gateway.use_utc_instants()?;
        Ok(gateway)
    }

    /// Makes the gateway return TIMESTAMP_LTZ values in UTC. `RESET` undoes this.
    pub(super) fn use_utc_instants(&self) -> Result<(), Error> {
        self.execute(&format!("SET '{TIME_ZONE_KEY}' = 'UTC'"), &BTreeMap::new())?.for_each_page(|_| Ok(true))
    }

    /// The server's host.
    pub(super) fn host(&self) -> &str {
        self.http.host()
    }

    /// Starts a statement with per-statement settings.
    pub(super) fn execute(
        &self,
        statement: &str,
        settings: &BTreeMap<String, String>,
    ) -> Result<Operation<'_>, Error> {
        let request = ExecuteStatementRequest {
            statement: statement.to_owned(),
            execution_config: Some(settings.clone()),
            ..Default::default()
        };
        let ExecuteStatementResponse { operation_handle } =
            self.request_json(Method::POST, &format!("{}/statements", self.session), Some(&json!(request)))?;
        let path = format!("{}/operations/{}", self.session, self.check_handle(operation_handle)?);
        Ok(Operation { gateway: self, path })
    }

    /// Sleeps for `duration`, unless the user interrupts.
    pub(super) fn sleep(&self, duration: Duration) -> Result<(), Error> {
        let deadline = Instant::now() + duration;
        loop {
            if self.interrupted.load(Ordering::Relaxed) {
                return Err(Error::Interrupted);
            }
            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                return Ok(());
            }
            std::thread::sleep(remaining.min(Duration::from_millis(50)));
        }
    }

    fn not_a_gateway_error(&self) -> Error {
        Error::Gateway(format!(
            "the server at {} is not Flink's SQL Gateway REST API, version 2 or later",
            self.http
        ))
    }

    /// Checks that a handle is safe in a URL path.
    fn check_handle(&self, handle: String) -> Result<String, Error> {
        let is_safe =
            !handle.is_empty() && handle.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
        if is_safe { Ok(handle) } else { Err(self.not_a_gateway_error()) }
    }

    fn request_json<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<T, Error> {
        parse_text(&self.request(method, path, body)?).ok_or_else(|| self.not_a_gateway_error())
    }

    fn request(&self, method: Method, path: &str, body: Option<&Value>) -> Result<String, Error> {
        let (status, text) = self.http.request(method, path, body).map_err(Error::Gateway)?;
        if status.is_success() {
            return Ok(text);
        }
        Err(response::parse_root_cause(&text).map_or_else(|| self.not_a_gateway_error(), Error::Rejected))
    }
}

impl Drop for GatewaySession {
    fn drop(&mut self) {
        if self.session.is_empty() {
            return;
        }
        if let Err(error) = self.request(Method::DELETE, &self.session, None) {
            let failure = Failure::from(error);
            let reason = failure.reason();
            warn!(
                Growth,
                "cannot close the session, which stays open until the gateway expires it: {reason}"
            );
        }
    }
}

impl Operation<'_> {
    /// Passes each result page to `on_page` until it returns false. Dropping the operation cancels a running
    /// query.
    pub(super) fn for_each_page(
        self,
        mut on_page: impl FnMut(ResultPage) -> Result<bool, Failure>,
    ) -> Result<(), Error> {
        let mut next = Some(0);
        let mut is_typed = true;
        let mut backoff = POLL_BACKOFF;
        while let Some(token) = next {
            let format = if is_typed { "JSON" } else { "PLAIN_TEXT" };
            let path = format!("{}/result/{token}?rowFormat={format}", self.path);
            let parsed_page = match self.gateway.request(Method::GET, &path, None) {
                Ok(text) => parse_page(&text, is_typed),
                Err(Error::Rejected(cause)) if is_typed && cause.message.contains(JSON_MAPPING_ERROR) => {
                    Err(ResponseError::Value(cause.message))
                }
                Err(error) => return Err(error),
            };

            let mut has_rows = false;
            match parsed_page {
                Ok(None) => {}
                Ok(Some(page)) => {
                    has_rows = page.rows.num_rows() > 0;
                    next = page.next_token;
                    if !on_page(page)? {
                        return Ok(());
                    }
                }
                // If JSON cannot represent a type, fetch the same page as text. Switch only on the first
                // page, so that all pages have the same types.
                Err(ResponseError::Value(_)) if is_typed && token == 0 => {
                    is_typed = false;
                    continue;
                }
                Err(ResponseError::Value(reason)) => {
                    return Err(Error::Gateway(format!("cannot parse the SQL Gateway's rows: {reason}")));
                }
                Err(ResponseError::Malformed) => return Err(self.gateway.not_a_gateway_error()),
            }

            if has_rows {
                backoff.reset();
            }
            if next.is_some() {
                self.gateway.sleep(if has_rows { Duration::ZERO } else { backoff.next_delay() })?;
            }
        }
        Ok(())
    }
}

impl Drop for Operation<'_> {
    fn drop(&mut self) {
        // Ignore a failure: closing the session closes the operation too.
        let _ = self.gateway.request(Method::DELETE, &format!("{}/close", self.path), None);
    }
}
