//! The CLI's REST client, which follows the cluster's leader.
//!
//! When the leader dies, another one is elected within seconds while jobs keep running. The client then looks
//! up the leader again and retries. Invariant: a mutating request is resent only if no server received it, or
//! if it is idempotent.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use streamkeeper_cluster::rest::bodies::cluster::ErrorResponse;
use streamkeeper_cluster_common::resumable::Interface;
use streamkeeper_dataflow::config::Config;
use streamkeeper_net::blocking::{Method, StatusCode};
use streamkeeper_net::client::RequestError;
use streamkeeper_net::http::TLS_REQUIRED;
use streamkeeper_net::response::{BufferedResponse, ResponseClass};

use super::ClusterTarget;
use super::discovery::LeaderDiscovery;
use crate::rest_client::{Response, RestClient};
use crate::{Failure, rest_client};

/// Timeout of one request without a body.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a request is retried. This exceeds the duration of a failover after the leader's host has gone
/// down.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);

/// After this long, the client prints what it is waiting for.
const WAIT_NOTICE_DELAY: Duration = Duration::from_secs(3);

/// Delay between attempts.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Maximum size of a response.
const MAX_RESPONSE_BYTES: usize = 64 << 20;

/// The outcome of one attempt to send a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AttemptOutcome {
    /// A response, or a permanent error.
    Final,
    /// The JobManager is temporarily unavailable: there is no leader, or ZooKeeper is unreachable.
    Unavailable,
    /// The connection failed, so the request was not received.
    ConnectFailed,
    /// A timeout or a broken connection. The request may have been received.
    NoResponse,
}

/// Whether a request may safely be received twice.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Idempotence {
    Idempotent,
    NonIdempotent,
}

impl AttemptOutcome {
    fn classify(response: &Result<BufferedResponse, RequestError>) -> Self {
        match response {
            // Report an internal server error instead of retrying.
            Ok(response) if response.status == StatusCode::INTERNAL_SERVER_ERROR => Self::Final,
            Ok(response) if matches!(response.meaning(), ResponseClass::Again(_)) => Self::Unavailable,
            Ok(_) => Self::Final,
            Err(error) if !error.is_transient() => Self::Final,
            Err(error) if error.is_sent => Self::NoResponse,
            Err(_) => Self::ConnectFailed,
        }
    }

    /// Whether to retry the request. `address_is_confirmed` means that a JobManager is known to have run at
    /// the address.
    fn should_retry(self, idempotence: Idempotence, address_is_confirmed: bool) -> bool {
        match self {
            Self::Final => false,
            Self::Unavailable => idempotence == Idempotence::Idempotent,
            // Do not retry an address that has never worked.
            Self::ConnectFailed => address_is_confirmed,
            Self::NoResponse => address_is_confirmed && idempotence == Idempotence::Idempotent,
        }
    }
}

/// A REST client for one cluster.
#[derive(Clone)]
pub(crate) struct Client {
    rest: RestClient,
    discovery: LeaderDiscovery,
    address: RefCell<String>,
    /// Whether a JobManager is known to have run at the address. If so, the client retries failed connections
    /// until that JobManager or a new leader responds.
    address_is_confirmed: Cell<bool>,
    /// Set when the user interrupts the wait.
    interrupted: Arc<AtomicBool>,
    /// A query parameter for all requests but GET.
    parameter: Option<String>,
    /// The interface in whose syntax the cluster names the remedies for a rejected job.
    pub(super) interface: Interface,
}

impl Client {
    /// Disables retries while `interrupted` is set.
    pub(super) fn with_interrupt_flag(self, interrupted: Arc<AtomicBool>) -> Self {
        Self { interrupted, ..self }
    }

    /// Adds `NAME=VALUE` to the query of each request that can change the cluster.
    pub(super) fn with_parameter(self, parameter: String) -> Self {
        Self { parameter: Some(parameter), ..self }
    }

    /// Creates a client for the cluster that `target` and the configuration specify.
    pub(super) fn new(target: &ClusterTarget, config: &Config) -> Result<Self, Failure> {
        let discovery = LeaderDiscovery::new(target, config);
        let leader = discovery.find()?;
        let client = Self::with_discovery(discovery, leader.address, config)?;
        client.address_is_confirmed.set(leader.is_from_zookeeper);
        Ok(client)
    }

    /// Creates a client for the JobManager at this address.
    pub(super) fn for_address(address: String, config: &Config) -> Result<Self, Failure> {
        Self::with_discovery(LeaderDiscovery::Fixed(address.clone()), address, config)
    }

    fn with_discovery(discovery: LeaderDiscovery, address: String, config: &Config) -> Result<Self, Failure> {
        let config = crate::local_secrets::with_local_secret(config.clone(), &address);
        let rest = RestClient::new(&config, REQUEST_TIMEOUT, MAX_RESPONSE_BYTES, Some(&address))?;
        let address = RefCell::new(address);
        let address_is_confirmed = Cell::new(false);
        Ok(Self {
            rest,
            discovery,
            address,
            address_is_confirmed,
            interrupted: Arc::default(),
            parameter: None,
            interface: Interface::Run,
        })
    }

    /// Fails unless the user has the role `operate`, before a command starts to work on other systems.
    pub(super) fn check_operate_role(&self) -> Result<(), Failure> {
        self.get("/v1/streamkeeper/catalog").map(drop)
    }

    /// Sends a GET whose response is only printed or ignored.
    pub(super) fn get(&self, path: &str) -> Result<Value, Failure> {
        self.exchange(Idempotence::Idempotent, Method::GET, path, None)
    }

    pub(super) fn get_as<T: DeserializeOwned>(&self, path: &str) -> Result<Response<T>, Failure> {
        Response::parse(self.get(path)?)
    }

    /// Like [`Self::get_as`], but returns `None` if the resource does not exist.
    pub(super) fn get_optional<T: DeserializeOwned>(&self, path: &str) -> Result<Option<T>, Failure> {
        let json = self.exchange_unless(StatusCode::NOT_FOUND, Method::GET, path, None)?;
        json.map(|json| Ok(Response::parse(json)?.body)).transpose()
    }

    /// Sends a GET and returns the raw response body.
    pub(super) fn get_bytes(&self, path: &str) -> Result<Vec<u8>, Failure> {
        let response = self.send(Idempotence::Idempotent, Method::GET, path, None)?;
        if response.status.is_success() {
            Ok(response.body.into())
        } else {
            self.parse_response(&response).map(|_| Vec::new())
        }
    }

    /// Whether the user has interrupted the command.
    pub(super) fn is_interrupted(&self) -> bool {
        self.interrupted.load(Ordering::Relaxed)
    }

    pub(super) fn delete(&self, path: &str) -> Result<Value, Failure> {
        self.exchange(Idempotence::Idempotent, Method::DELETE, path, None)
    }

    /// Sends a non-idempotent POST. The request is not retried if the server may have received it.
    pub(super) fn post_once(&self, path: &str, body: &impl Serialize) -> Result<Value, Failure> {
        self.exchange(Idempotence::NonIdempotent, Method::POST, path, Some(&json!(body)))
    }

    /// Sends a POST that is idempotent because its body carries an id.
    pub(super) fn post(&self, path: &str, body: &impl Serialize) -> Result<Value, Failure> {
        self.exchange(Idempotence::Idempotent, Method::POST, path, Some(&json!(body)))
    }

    pub(super) fn post_as<T: DeserializeOwned>(
        &self,
        path: &str,
        body: &impl Serialize,
    ) -> Result<Response<T>, Failure> {
        Response::parse(self.post(path, body)?)
    }

    pub(super) fn put(&self, path: &str, body: &impl Serialize) -> Result<Value, Failure> {
        self.exchange(Idempotence::Idempotent, Method::PUT, path, Some(&json!(body)))
    }

    /// Like [`Self::put`], but returns `None` after a conflict with another writer.
    pub(super) fn put_unless_changed(
        &self,
        path: &str,
        body: &impl Serialize,
    ) -> Result<Option<Value>, Failure> {
        self.exchange_unless(StatusCode::CONFLICT, Method::PUT, path, Some(&json!(body)))
    }

    /// Sends a request, and returns the JSON of a successful response.
    pub(super) fn exchange(
        &self,
        idempotence: Idempotence,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Value, Failure> {
        self.parse_response(&self.send(idempotence, method, path, body)?)
    }

    /// Sends an idempotent request, and returns `None` if the response has this `status`.
    fn exchange_unless(
        &self,
        status: StatusCode,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Option<Value>, Failure> {
        let response = self.send(Idempotence::Idempotent, method, path, body)?;
        (response.status != status).then(|| self.parse_response(&response)).transpose()
    }

    /// Sends a request, retrying until it gets a response, fails permanently or times out.
    pub(super) fn send(
        &self,
        idempotence: Idempotence,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<BufferedResponse, Failure> {
        let mut first_attempt_at: Option<Instant> = None;
        let mut notice_printed = false;
        loop {
            let response = self.send_once(&method, path, body);
            let outcome = AttemptOutcome::classify(&response);
            let response = response.map_err(|error| self.unreachable_error(&method, &error));

            let waited = first_attempt_at.get_or_insert_with(Instant::now).elapsed();
            let should_give_up = waited > RETRY_TIMEOUT || self.is_interrupted();
            if should_give_up || !outcome.should_retry(idempotence, self.address_is_confirmed.get()) {
                self.address_is_confirmed.set(self.address_is_confirmed.get() || response.is_ok());
                return response;
            }

            if !notice_printed && waited > WAIT_NOTICE_DELAY {
                notice_printed = true;
                let failure = response.and_then(|response| self.parse_response(&response)).err();
                let reason = failure.as_ref().map_or("", Failure::reason);
                crate::output::screen::print_message(&format!("Waiting for a leading JobManager: {reason}"));
            }

            std::thread::sleep(RETRY_DELAY);
            // Keep the old address until a new leader is found.
            if let Ok(leader) = self.discovery.find() {
                self.address.replace(leader.address);
            }
        }
    }

    fn send_once(
        &self,
        method: &Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<BufferedResponse, RequestError> {
        let address = self.address.borrow();
        let parameter = self.parameter.as_ref().filter(|_| !method.is_safe());
        let separator = if path.contains('?') { '&' } else { '?' };
        let path =
            &parameter.map_or_else(|| path.to_owned(), |parameter| format!("{path}{separator}{parameter}"));
        match body {
            Some(body) => self.rest.ask_while_alive(&address, method, path, body, || self.is_interrupted()),
            None => self.rest.ask(&address, method, path, None),
        }
    }

    fn unreachable_error(&self, method: &Method, error: &RequestError) -> Failure {
        let address = self.address.borrow();
        let remedy = if error.is_certificate_error() {
            "set security.ssl.rest.ca or .truststore to the CA to trust"
        } else if error.is_sent && !method.is_safe() {
            "the request may have taken effect, so check that before you repeat it"
        } else {
            "specify another with -m HOST:PORT"
        };
        Failure::job(format!("the JobManager at {address} does not respond: {}; {remedy}", error.reason))
    }

    /// Returns a successful response's JSON body, and converts any other response to a failure.
    pub(super) fn parse_response(&self, response: &BufferedResponse) -> Result<Value, Failure> {
        let status = response.status;
        let value = if response.body.is_empty() {
            Value::Null
        } else {
            serde_json::from_slice(&response.body).map_err(|_| {
                let address = self.address.borrow();
                Failure::job(format!("the server at {address} is not a JobManager's REST API"))
            })?
        };
        if status.is_success() {
            return Ok(value);
        }

        let ErrorResponse { errors, code, refusal_details } =
            Response::parse(value).map(|error| error.body).unwrap_or_default();
        if let Some(refusal) = refusal_details {
            return Err(Failure::refused(*refusal));
        }
        let mut reason = if errors.is_empty() { status.to_string() } else { errors.join("\n") };
        if status == StatusCode::UNAUTHORIZED {
            reason = format!("{reason}\n{}", rest_client::LOGIN_HINT);
        } else if code.as_deref() == Some(TLS_REQUIRED) {
            reason += " Set security.ssl.rest.enabled to true, or begin the address with https://";
        }
        Err(if status.is_client_error() { Failure::usage(reason) } else { Failure::job(reason) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn possibly_received_request_is_retried_only_if_idempotent() {
        let retries = |outcome: AttemptOutcome| {
            [
                (Idempotence::Idempotent, true),
                (Idempotence::NonIdempotent, true),
                (Idempotence::Idempotent, false),
            ]
            .map(|(idempotence, address_is_confirmed)| {
                outcome.should_retry(idempotence, address_is_confirmed)
            })
        };
        assert_eq!(retries(AttemptOutcome::Final), [false, false, false]);
        assert_eq!(retries(AttemptOutcome::Unavailable), [true, false, true]);
        assert_eq!(retries(AttemptOutcome::ConnectFailed), [true, true, false]);
        assert_eq!(retries(AttemptOutcome::NoResponse), [true, false, false]);
    }
}
