//! Sends requests one at a time, retries them, and isolates the rows that the endpoint rejects.
//!
//! Invariant: a rejected request is split only if its bad rows can become dead letters. Otherwise, the job would
//! fail with some halves delivered, and a rerun would repeat their rows under the key of the whole request.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::mpsc::RecvTimeoutError;
use std::time::Duration;

use streamkeeper_dataflow::api::bad_rows::{BadRow, BadRows, DEAD_LETTER_TABLE};
use streamkeeper_dataflow::api::interrupt;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::{secret_reference, warn};
use streamkeeper_formats::codec::shorten;
use streamkeeper_net::blocking::{Method, StatusCode, begin};
use streamkeeper_net::delivery::{
    DeliveryClient, DeliveryFailure, Endpoint, FailureClass, HeaderName, retry_delay,
};
use streamkeeper_net::failure::{FailureKind, ServiceId};

use super::outbox::Request;

pub(super) const IDEMPOTENCY_KEY: &str = "idempotency-key";

/// How often a task that waits for a response checks whether it was cancelled.
const CANCEL_POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(super) struct Sender {
    /// The table's name, for messages. The URL can be a secret.
    pub(super) table: String,
    pub(super) client: Arc<DeliveryClient>,
    pub(super) method: Method,
    /// The URL and the header values can have secret references.
    pub(super) url: String,
    pub(super) headers: BTreeMap<String, String>,
    pub(super) success_codes: Arc<BTreeSet<u16>>,
    pub(super) max_retries: u32,
    pub(super) initial_backoff: Duration,
}

impl Sender {
    /// The endpoint with the current values of its secret references.
    pub(super) fn endpoint(&self) -> OperatorResult<Endpoint> {
        let resolve = |text| {
            secret_reference::resolve(text).map_err(|error| self.configuration_error(&error.to_string()))
        };
        let invalid = |failure: DeliveryFailure| self.configuration_error(&failure.reason);

        let mut endpoint = Endpoint::new(self.method.clone(), &resolve(&self.url)?).map_err(invalid)?;
        for (name, value) in &self.headers {
            let name = HeaderName::try_from(name).map_err(OperatorError::fatal)?;
            endpoint = endpoint.with_header(name, &resolve(value)?).map_err(invalid)?;
        }
        Ok(endpoint)
    }

    /// Delivers requests in order. Rejected rows go to `dead_letters`; without that, they are an error.
    pub(super) fn deliver(
        &self,
        requests: impl IntoIterator<Item = Request>,
        dead_letters: Option<&BadRows>,
    ) -> OperatorResult<()> {
        requests.into_iter().try_for_each(|request| self.deliver_request(&request, dead_letters))
    }

    fn deliver_request(&self, request: &Request, dead_letters: Option<&BadRows>) -> OperatorResult<()> {
        let Some(rejection) = self.send_with_retries(request)? else { return Ok(()) };
        let Some(dead_letters) = dead_letters else {
            return Err(OperatorError::fatal(format!(
                "cannot post to `{}`: {rejection}. The rejected request is {}, with the body {}. Make the endpoint \
                 accept it, or set '{DEAD_LETTER_TABLE}', and restore the job's last checkpoint",
                self.table,
                request.key,
                shorten(request.body().as_bytes())
            )));
        };

        if let Some(halves) = request.halves() {
            return self.deliver(halves, Some(dead_letters));
        }
        let error = OperatorError::fatal(format!("cannot post to `{}`: {rejection}", self.table));
        dead_letters
            .reject(error, || BadRow::Row { json: request.rows.clone().into_bytes(), values: Vec::new() })
    }

    /// Returns the endpoint's reason if it rejects the request's body.
    fn send_with_retries(&self, request: &Request) -> OperatorResult<Option<String>> {
        let mut retries = 0;
        loop {
            let Err(DeliveryFailure { class, reason }) = self.attempt(request)? else {
                self.service().record_success();
                return Ok(None);
            };
            let retry_after = match class {
                FailureClass::Transient(retry_after) => retry_after,
                FailureClass::Rejected => return Ok(Some(reason)),
                FailureClass::Misconfigured => return Err(self.configuration_error(&reason)),
            };

            let table = &self.table;
            if retries >= self.max_retries {
                return Err(OperatorError::recoverable(format!(
                    "cannot post to `{table}` after {retries} retries (http.sink.max-retries): {reason}"
                )));
            }
            if retries > 0 {
                warn!(Retry, "cannot post to `{table}`: {reason}; retrying");
            }
            interrupt::sleep(retry_delay(self.initial_backoff, retries, retry_after))?;
            retries += 1;
        }
    }

    fn attempt(&self, request: &Request) -> OperatorResult<Result<(), DeliveryFailure>> {
        interrupt::check()?;
        let endpoint = self.endpoint()?.with_header(HeaderName::from_static(IDEMPOTENCY_KEY), &request.key);
        let endpoint = endpoint.map_err(|failure| OperatorError::fatal(failure.reason))?;

        let client = Arc::clone(&self.client);
        let body = request.body();
        let success_codes = Arc::clone(&self.success_codes);
        let is_success = move |status: StatusCode| success_codes.contains(&status.as_u16());
        let outcome = begin(async move { client.attempt(&endpoint, body, is_success).await });
        let outcome = outcome.map_err(|error| OperatorError::io("cannot send an HTTP request", &error))?;
        loop {
            match outcome.recv_timeout(CANCEL_POLL_INTERVAL) {
                Ok(outcome) => return Ok(outcome),
                Err(RecvTimeoutError::Timeout) => interrupt::check()?,
                Err(RecvTimeoutError::Disconnected) => {
                    return Err(OperatorError::recoverable("an HTTP request was aborted"));
                }
            }
        }
    }

    fn service(&self) -> ServiceId {
        ServiceId::new((&self.url, &self.headers))
    }

    /// Settings that have worked before can work again after a deployment or a rotation, so the job then restarts.
    fn configuration_error(&self, reason: &str) -> OperatorError {
        let message = format!(
            "cannot post to `{}`: {reason}. Check 'url', 'insert-method', the headers and the certificates",
            self.table
        );
        OperatorError::service(message, self.service().is_transient(FailureKind::Unknown))
    }
}
