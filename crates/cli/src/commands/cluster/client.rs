//! The CLI's REST client, which follows the cluster's leader.
//!
//! When the leader dies, another one takes over within seconds while jobs keep running. The client then looks
//! up the leader again and retries. Invariant: a mutating request is resent only if no server received it, or
//! if it is idempotent.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use serde_json::Value;
use streamkeeper_dataflow::config::Config;
use streamkeeper_net::blocking::{Method, StatusCode};
use streamkeeper_net::client::RequestError;
use streamkeeper_net::response::{BufferedResponse, ResponseClass};

use super::ClusterTarget;
use super::discovery::LeaderDiscovery;
use crate::rest_client::RestClient;
use crate::{Failure, rest_client};

/// Timeout of one request.
const TIMEOUT: Duration = Duration::from_secs(30);

/// How long a request is retried. It is longer than the failover from a leader whose host is down.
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
    Answer,
    /// The JobManager is temporarily unavailable: there is no leader, or ZooKeeper is unreachable.
    Unavailable,
    /// The connection failed, so the request was not received.
    Nobody,
    /// A timeout or a broken connection. The request may have been received.
    Silence,
}

/// Whether a request may safely be received twice.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Idempotence {
    Harmless,
    Wrong,
}

impl AttemptOutcome {
    fn of(answer: &Result<BufferedResponse, RequestError>) -> Self {
        match answer {
            // Report an internal server error instead of retrying.
            Ok(answer) if answer.status == StatusCode::INTERNAL_SERVER_ERROR => Self::Answer,
            Ok(answer) if matches!(answer.meaning(), ResponseClass::Again(_)) => Self::Unavailable,
            Ok(_) => Self::Answer,
            Err(error) if !error.is_transient() => Self::Answer,
            Err(error) if error.is_sent => Self::Silence,
            Err(_) => Self::Nobody,
        }
    }

    /// Whether to retry the request. `expected` means that a JobManager is known to have run at the address.
    fn is_repeated(self, twice: Idempotence, expected: bool) -> bool {
        match self {
            Self::Answer => false,
            Self::Unavailable => twice == Idempotence::Harmless,
            // Do not retry an address that has never worked.
            Self::Nobody => expected,
            Self::Silence => expected && twice == Idempotence::Harmless,
        }
    }
}

/// A REST client for one cluster.
#[derive(Clone)]
pub(crate) struct Client {
    rest: RestClient,
    way: LeaderDiscovery,
    address: RefCell<String>,
    /// Whether a JobManager is known to have run at the address. If so, the client waits for it or its
    /// successor.
    expected: Cell<bool>,
    /// Set when the user interrupts the wait.
    given_up: Arc<AtomicBool>,
}

impl Client {
    /// Disables retries while `given_up` is set.
    pub(super) fn until(self, given_up: Arc<AtomicBool>) -> Self {
        Self { given_up, ..self }
    }

    /// Creates a client for the cluster that `target` and the configuration specify.
    pub(super) fn new(target: &ClusterTarget, config: &Config) -> Result<Self, Failure> {
        let way = LeaderDiscovery::new(target, config);
        let found = way.find()?;
        let client = Self::by(way, found.address, config)?;
        client.expected.set(found.is_named);
        Ok(client)
    }

    /// Creates a client for the JobManager at this address.
    pub(super) fn at(address: String, config: &Config) -> Result<Self, Failure> {
        Self::by(LeaderDiscovery::Fixed(address.clone()), address, config)
    }

    fn by(way: LeaderDiscovery, address: String, config: &Config) -> Result<Self, Failure> {
        let rest = RestClient::new(config, TIMEOUT, MAX_RESPONSE_BYTES, Some(&address))?;
        let (address, expected) = (RefCell::new(address), Cell::new(false));
        Ok(Self { rest, way, address, expected, given_up: Arc::default() })
    }

    pub(super) fn get(&self, path: &str) -> Result<Value, Failure> {
        self.judge(&self.send(Idempotence::Harmless, Method::GET, path, None)?)
    }

    /// Like [`Self::get`], but returns `None` if the resource does not exist.
    pub(super) fn find(&self, path: &str) -> Result<Option<Value>, Failure> {
        let answer = self.send(Idempotence::Harmless, Method::GET, path, None)?;
        if answer.status == StatusCode::NOT_FOUND { Ok(None) } else { self.judge(&answer).map(Some) }
    }

    /// Sends a GET and returns the raw response body.
    pub(super) fn bytes(&self, path: &str) -> Result<Vec<u8>, Failure> {
        let answer = self.send(Idempotence::Harmless, Method::GET, path, None)?;
        if answer.status.is_success() {
            Ok(answer.body.into())
        } else {
            self.judge(&answer).map(|_| Vec::new())
        }
    }

    /// Sends an idempotent PATCH.
    pub(super) fn patch(&self, path: &str) -> Result<Value, Failure> {
        self.judge(&self.send(Idempotence::Harmless, Method::PATCH, path, None)?)
    }

    /// A POST that must not be received twice.
    pub(super) fn post_once(&self, path: &str, body: &Value) -> Result<Value, Failure> {
        self.judge(&self.send(Idempotence::Wrong, Method::POST, path, Some(body))?)
    }

    /// Sends a POST that is idempotent because its body carries an id.
    pub(super) fn post(&self, path: &str, body: &Value) -> Result<Value, Failure> {
        self.judge(&self.send(Idempotence::Harmless, Method::POST, path, Some(body))?)
    }

    pub(super) fn put(&self, path: &str, body: &Value) -> Result<Value, Failure> {
        self.judge(&self.send(Idempotence::Harmless, Method::PUT, path, Some(body))?)
    }

    /// Sends a request, retrying until it gets a response, fails permanently or times out.
    pub(super) fn send(
        &self,
        twice: Idempotence,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<BufferedResponse, Failure> {
        let mut troubled: Option<Instant> = None;
        let mut told = false;
        loop {
            let answer = self.rest.ask(&self.address.borrow(), &method, path, body);
            let met = AttemptOutcome::of(&answer);
            let answer = answer.map_err(|error| self.unreachable(&error));
            let since = troubled.get_or_insert_with(Instant::now).elapsed();
            let is_over = since > RETRY_TIMEOUT || self.given_up.load(Ordering::Relaxed);
            if is_over || !met.is_repeated(twice, self.expected.get()) {
                self.expected.set(self.expected.get() || answer.is_ok());
                return answer;
            }
            if !told && since > WAIT_NOTICE_DELAY {
                told = true;
                let why = answer.and_then(|answer| self.judge(&answer)).err();
                let why = why.map(|failure| failure.message).unwrap_or_default();
                let why = why.trim_start_matches("error: ");
                crate::output::screen::tell(&format!("Waiting for a leading JobManager: {why}"));
            }
            std::thread::sleep(RETRY_DELAY);
            // Keep the old address until a new leader is found.
            if let Ok(found) = self.way.find() {
                self.address.replace(found.address);
            }
        }
    }

    fn unreachable(&self, error: &RequestError) -> Failure {
        let address = self.address.borrow();
        let error = error.reason.to_string();
        let what_to_do = match error.contains("certificate") {
            true => "set security.ssl.rest.ca or .truststore to the CA to trust",
            false => "specify another with -m HOST:PORT",
        };
        Failure::job(format!("the JobManager at {address} does not respond: {error}; {what_to_do}"))
    }

    pub(super) fn judge(&self, answer: &BufferedResponse) -> Result<Value, Failure> {
        let status = answer.status;
        let value = if answer.body.is_empty() {
            Value::Null
        } else {
            serde_json::from_slice(&answer.body).map_err(|_| {
                let address = self.address.borrow();
                Failure::job(format!("the server at {address} is not a JobManager's REST API"))
            })?
        };
        if status.is_success() {
            return Ok(value);
        }
        let errors: Vec<&str> = match value.get("errors").and_then(Value::as_array) {
            Some(errors) => errors.iter().filter_map(Value::as_str).collect(),
            None => Vec::new(),
        };
        let mut reason = if errors.is_empty() { status.to_string() } else { errors.join("\n") };
        if status == StatusCode::UNAUTHORIZED {
            reason = format!("{reason}\n{}", rest_client::LOGIN_HINT);
        } else if reason.contains("speaks HTTPS") {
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
        let repeated = |met: AttemptOutcome| {
            [(Idempotence::Harmless, true), (Idempotence::Wrong, true), (Idempotence::Harmless, false)]
                .map(|(twice, expected)| met.is_repeated(twice, expected))
        };
        assert_eq!(repeated(AttemptOutcome::Answer), [false, false, false]);
        assert_eq!(repeated(AttemptOutcome::Unavailable), [true, false, true]);
        assert_eq!(repeated(AttemptOutcome::Nobody), [true, true, false]);
        assert_eq!(repeated(AttemptOutcome::Silence), [true, false, false]);
    }
}
