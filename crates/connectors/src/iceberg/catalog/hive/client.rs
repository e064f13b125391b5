//! Calls the metastore's methods, fails over between its servers, and classifies its errors.
//!
//! A connection lasts for one catalog operation, so a job with a thousand tables does not occupy a thousand
//! of the server's threads.
//!
//! Invariant: only idempotent calls are retried here.

use std::io::{self, ErrorKind};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use streamkeeper_dataflow::api::interrupt;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_net::failure::{FailureKind, ServiceId};

use super::super::rest_client::RETRY_DELAYS_MS;
use super::settings::HiveSettings;
use super::thrift::{Reply, Struct};
use super::transport::{Transport, describe};

/// The field of a result that holds the return value.
pub(super) const RETURNED: i16 = 0;

/// A method of `hive_metastore.thrift`. Its exceptions are identified by their field ids.
pub(super) struct Method {
    name: &'static str,
    is_idempotent: bool,
    /// The exception that is a regular outcome, such as `NoSuchObjectException`.
    expected: Option<i16>,
    /// The exception that a retry would cause again, such as `InvalidObjectException`.
    permanent: Option<i16>,
}

impl Method {
    pub(super) const fn idempotent(name: &'static str) -> Self {
        Self { name, is_idempotent: true, expected: None, permanent: None }
    }

    pub(super) const fn at_most_once(name: &'static str) -> Self {
        Self { is_idempotent: false, ..Self::idempotent(name) }
    }

    pub(super) const fn expecting(self, exception: i16) -> Self {
        Self { expected: Some(exception), ..self }
    }

    pub(super) const fn permanent(self, exception: i16) -> Self {
        Self { permanent: Some(exception), ..self }
    }
}

pub(super) struct HiveClient {
    pub(super) settings: HiveSettings,
    service: ServiceId,
    /// The index of the server that has last accepted a connection.
    preferred_server: AtomicUsize,
}

impl HiveClient {
    pub(super) fn new(settings: HiveSettings) -> Self {
        let service = ServiceId::new((&settings.servers, &settings.principal, settings.tls.is_some()));
        Self { settings, service, preferred_server: AtomicUsize::new(0) }
    }

    pub(super) fn session(&self) -> Session<'_> {
        Session { client: self, transport: None, is_in_flight: false }
    }

    /// Connects to the first server that responds.
    pub(super) fn connect(&self) -> OperatorResult<Transport> {
        let servers = &self.settings.servers;
        let first = self.preferred_server.load(Ordering::Relaxed);
        let mut reasons = Vec::new();
        let mut is_transient = false;
        for index in (first..servers.len()).chain(0..first) {
            let (host, port) = &servers[index];
            match Transport::open(host, *port, &self.settings) {
                Ok(transport) => {
                    self.preferred_server.store(index, Ordering::Relaxed);
                    return Ok(transport);
                }
                Err(error) => {
                    reasons.push(format!("{host}:{port}: {}", describe(&error)));
                    is_transient |= self.service.is_transient(failure_kind(&error));
                }
            }
        }
        let message = format!("cannot connect to the Hive metastore at {}", reasons.join("; "));
        Err(OperatorError::service(message, is_transient))
    }

    fn call_error(&self, method: &Method, reason: &str, kind: FailureKind) -> OperatorError {
        let (host, port) = &self.settings.servers[self.preferred_server.load(Ordering::Relaxed)];
        // Omit the stack trace that some messages contain.
        let reason = reason.split("\n\tat ").next().unwrap_or_default();
        let message = format!("{} failed in the Hive metastore at {host}:{port}: {reason}", method.name);
        OperatorError::service(message, self.service.is_transient(kind))
    }
}

fn failure_kind(error: &io::Error) -> FailureKind {
    match error.kind() {
        ErrorKind::InvalidData | ErrorKind::InvalidInput | ErrorKind::PermissionDenied => {
            FailureKind::Unknown
        }
        _ => FailureKind::Transient,
    }
}

/// A series of calls. They share a connection until it fails.
pub(super) struct Session<'a> {
    client: &'a HiveClient,
    transport: Option<Transport>,
    is_in_flight: bool,
}

impl Session<'_> {
    /// Returns the method's result struct, or `None` for its expected exception.
    pub(super) fn call(&mut self, method: &Method, arguments: Struct) -> OperatorResult<Option<Struct>> {
        let delays: &[u64] = if method.is_idempotent { &RETRY_DELAYS_MS } else { &[] };
        for delay in delays {
            match self.attempt(method, &arguments) {
                Err(error) if error.is_recoverable() => interrupt::sleep(Duration::from_millis(*delay))?,
                result => return result,
            }
        }
        self.attempt(method, &arguments)
    }

    /// Whether the last call was sent but got no response, so that the server may still be executing it.
    pub(super) fn is_in_flight(&self) -> bool {
        self.is_in_flight
    }

    fn attempt(&mut self, method: &Method, arguments: &Struct) -> OperatorResult<Option<Struct>> {
        let client = self.client;
        self.is_in_flight = false;
        let mut transport = match self.transport.take() {
            Some(transport) => transport,
            None => client.connect()?,
        };
        let result = match transport.call(method.name, arguments) {
            Ok(Reply::Result(result)) => result,
            Ok(Reply::Failure(reason)) => {
                return Err(client.call_error(method, &reason, FailureKind::Unknown));
            }
            Err(error) => {
                self.is_in_flight = true;
                return Err(client.call_error(method, &describe(&error), failure_kind(&error)));
            }
        };
        self.transport = Some(transport);

        let field = result.first_id().unwrap_or(RETURNED);
        if field == RETURNED {
            client.service.record_success();
            return Ok(Some(result));
        }
        if Some(field) == method.expected {
            return Ok(None);
        }
        let kind =
            if Some(field) == method.permanent { FailureKind::Permanent } else { FailureKind::Unknown };
        Err(client.call_error(method, result.child(field).text(1).unwrap_or("no reason given"), kind))
    }
}
