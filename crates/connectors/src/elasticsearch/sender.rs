//! Sends bulk requests, and retries until the server has accepted or permanently rejected every action.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde_json::Value;
use streamkeeper_dataflow::api::fencing::wait_for_lease;
use streamkeeper_dataflow::api::interrupt;
use streamkeeper_dataflow::base::fencing::Lease;
use streamkeeper_dataflow::base::notice;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::{OptIn, WarningKind, warn};
use streamkeeper_formats::codec::shorten;
use streamkeeper_net::backoff::Backoff;
use streamkeeper_net::blocking::{Method, Server};
use streamkeeper_net::failure::FailureKind;
use streamkeeper_net::response::ResponseClass;

use super::bulk::{Action, Bulk, BulkActionType, BulkSyntax, DocumentAddress};
use super::contents::IndexContents;
use super::errors::ErrorClass;
use super::response::{ActionOutcome, BULK_PATH, parse_outcomes, request_error};
use super::staging::{AT_LEAST_ONCE_REMEDY, with_target_remedy};

/// Upper bound on the retry delay, regardless of the options or the server's request.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);

#[derive(Clone, Copy)]
pub(super) struct RetryPolicy {
    pub(super) retries: u32,
    pub(super) delay: Duration,
    pub(super) is_exponential: bool,
}

impl RetryPolicy {
    fn sleep(self, attempt: u32, at_least: Duration) -> OperatorResult<()> {
        let exponent = if self.is_exponential { attempt } else { 0 };
        interrupt::sleep(Backoff::new(self.delay, MAX_RETRY_DELAY).delay_at_least(exponent, at_least))
    }

    /// Repeats an idempotent request after transient errors.
    pub(super) fn run<T>(self, request: impl Fn() -> OperatorResult<T>) -> OperatorResult<T> {
        for attempt in 0..self.retries {
            match request() {
                Err(error) if error.is_recoverable() => self.sleep(attempt, Duration::ZERO)?,
                result => return result,
            }
        }
        request()
    }
}

/// An action that the server will never accept.
pub(super) struct Rejection {
    pub(super) action: Action,
    pub(super) server: Server,
    pub(super) reason: String,
}

impl Rejection {
    pub(super) fn describe(&self, bulk: &Bulk) -> String {
        let Self { action, server, reason } = self;
        let document = shorten(&bulk.bytes[action.target.clone()]);
        format!("cannot write to {server}: the document {{{document}}} was rejected: {reason}")
    }

    /// Counts the document as lost, because 'failure-handler' is 'ignore'.
    pub(super) fn ignore(&self, bulk: &Bulk) {
        // Report only the error's type, so that many documents are counted in one notice.
        let kind = self.reason.split(':').next().unwrap_or_default();
        notice::lost(
            WarningKind::Chosen(OptIn::FailureHandler),
            1,
            format_args!("{} rejected documents ({kind}), and 'failure-handler' is 'ignore'", self.server),
        );
        tracing::debug!("{}", self.describe(bulk));
    }
}

/// The part of a bulk request that must be sent again.
enum BulkRemainder {
    /// The actions to retry, the reason, and the delay that the server requested.
    Retry(Vec<Action>, String, Duration),
    /// The whole request was rejected because of its size or of one action, so it is split in half.
    SplitInHalf,
    /// The actions to resend immediately, in the syntax for data streams.
    ToDataStreams(Vec<Action>),
    Nothing,
}

#[derive(Clone)]
pub(super) struct BulkSender {
    pub(super) servers: Vec<Server>,
    /// The round-robin counter that selects the next server.
    pub(super) next_server: usize,
    pub(super) backoff: RetryPolicy,
    pub(super) syntax: BulkSyntax,
    /// Each request needs it, including a retry. The update API takes no external version that could fence a task.
    pub(super) lease: Lease,
    pub(super) has_ids: bool,
    pub(super) has_index_per_row: bool,
}

impl BulkSender {
    pub(super) fn index(&self, name: String) -> IndexContents {
        IndexContents { servers: self.servers.clone(), index: name }
    }

    /// Removes the creations that an earlier attempt has executed. After a rollover, the server would accept their
    /// ids again.
    pub(super) fn without_created(&self, bulk: &Bulk, actions: Vec<Action>) -> OperatorResult<Vec<Action>> {
        let mut by_index: BTreeMap<String, Vec<(String, Action)>> = BTreeMap::new();
        for action in actions {
            let DocumentAddress { index, id } = bulk.address(&action)?;
            by_index.entry(index).or_default().push((id, action));
        }

        let mut remaining = Vec::new();
        for (name, creations) in by_index {
            let index = self.index(name);
            let ids = Vec::from_iter(creations.iter().map(|(id, _)| id.as_str()));
            let created = self.backoff.run(|| index.find_in_any_index(&ids)).map_err(with_target_remedy)?;
            remaining.extend(
                creations.into_iter().filter(|(id, _)| !created.contains(id)).map(|(_, action)| action),
            );
        }
        Ok(remaining)
    }

    /// Sends actions of `bulk`, and returns those that the server has rejected.
    pub(super) fn send(&mut self, bulk: &Bulk, mut actions: Vec<Action>) -> OperatorResult<Vec<Rejection>> {
        let mut rejections = Vec::new();
        let mut attempts = 0;
        let mut requests = 0;
        while !actions.is_empty() {
            let server = self.servers[self.next_server % self.servers.len()].clone();
            self.next_server = self.next_server.wrapping_add(1);
            let (remaining, reason, retry_after) =
                match self.post(&server, bulk, &actions, &mut rejections)? {
                    BulkRemainder::Nothing => break,
                    BulkRemainder::SplitInHalf => {
                        let second = actions.split_off(actions.len() / 2);
                        rejections.extend(self.send(bulk, actions)?);
                        rejections.extend(self.send(bulk, second)?);
                        break;
                    }
                    BulkRemainder::ToDataStreams(remaining) => {
                        actions = remaining;
                        continue;
                    }
                    BulkRemainder::Retry(remaining, reason, retry_after) => (remaining, reason, retry_after),
                };
            if remaining.len() < actions.len() {
                attempts = 0;
            }
            actions = remaining;
            requests += 1;
            // Try every server before backing off.
            if requests % self.servers.len() == 0 {
                if attempts >= self.backoff.retries {
                    return Err(OperatorError::recoverable(format!("cannot write to {server}: {reason}")));
                }
                if attempts > 0 {
                    warn!(Retry, "cannot write to {server}: {reason}; retrying");
                }
                self.backoff.sleep(attempts, retry_after)?;
                attempts += 1;
            }
            if actions.iter().all(|action| action.action_type == BulkActionType::Create) {
                actions = self.without_created(bulk, actions)?;
            }
        }
        Ok(rejections)
    }

    fn post(
        &mut self,
        server: &Server,
        bulk: &Bulk,
        actions: &[Action],
        rejections: &mut Vec<Rejection>,
    ) -> OperatorResult<BulkRemainder> {
        let fatal = |reason: String| write_error(server, &reason);
        let body = String::from_utf8(bulk.body(actions, &self.syntax)).map_err(|e| fatal(e.to_string()))?;
        wait_for_lease(&self.lease)?;
        let response = match server.ask(Method::POST, BULK_PATH, "application/x-ndjson", body) {
            Ok(response) => response,
            Err(error) if server.service().is_transient(FailureKind::of_request(&error)) => {
                return Ok(BulkRemainder::Retry(actions.to_vec(), error.reason.to_string(), Duration::ZERO));
            }
            Err(error) if server.url().starts_with("https") => {
                return Err(fatal(format!(
                    "{}. Set 'ssl.certificate-authorities' to the trusted CA certificates",
                    error.reason
                )));
            }
            Err(error) => return Err(fatal(error.reason.to_string())),
        };
        let unexpected = |reason: String| {
            let is_transient = server.service().is_transient(FailureKind::of_status(response.status));
            OperatorError::service(format!("cannot write to {server}: {reason}"), is_transient)
        };
        let outcomes = match response.meaning() {
            ResponseClass::Done => {
                let outcomes = parse_outcomes(&response.body, actions)
                    .ok_or_else(|| unexpected(format!("invalid _bulk response: {}", response.said())))?;
                server.service().record_success();
                outcomes
            }
            ResponseClass::Again(pause) => {
                return Ok(BulkRemainder::Retry(actions.to_vec(), response.said(), pause));
            }
            ResponseClass::Refused | ResponseClass::Wrong => {
                match request_error(response.status.as_u16(), &response.body) {
                    None => return Err(unexpected(response.said())),
                    Some(ErrorClass::Configuration(remedy)) => {
                        return Err(unexpected(format!("{}. {remedy}", response.said())));
                    }
                    Some(ErrorClass::Document | ErrorClass::IndexName) if actions.len() > 1 => {
                        return Ok(BulkRemainder::SplitInHalf);
                    }
                    Some(class) => {
                        let reason = response.said();
                        actions.iter().map(|_| ActionOutcome::Failed(class, reason.clone())).collect()
                    }
                }
            }
        };
        self.actions_to_resend(server, bulk, actions, outcomes, rejections)
    }

    /// Selects the actions to resend, and adds the permanently failed ones to `rejections`.
    fn actions_to_resend(
        &mut self,
        server: &Server,
        bulk: &Bulk,
        actions: &[Action],
        outcomes: Vec<ActionOutcome>,
        rejections: &mut Vec<Rejection>,
    ) -> OperatorResult<BulkRemainder> {
        let fatal = |reason: String| Err(write_error(server, &reason));
        let mut remaining = Vec::new();
        let mut first_reason = None;
        let mut data_streams = BTreeSet::new();
        for (outcome, action) in outcomes.into_iter().zip(actions) {
            let ActionOutcome::Failed(class, reason) = outcome else {
                continue;
            };
            let target = &bulk.bytes[action.target.clone()];
            match class {
                ErrorClass::Transient => {
                    remaining.push(action.clone());
                    first_reason.get_or_insert(reason);
                }
                ErrorClass::DataStream if self.has_ids => {
                    return fatal(format!(
                        "{reason}. A data stream is append-only: remove the table's PRIMARY KEY, or write to an index"
                    ));
                }
                ErrorClass::DataStream
                    if self.syntax.uses_create_action || self.syntax.backing_indexes.contains_key(target) =>
                {
                    return fatal(format!("{reason}. {AT_LEAST_ONCE_REMEDY}"));
                }
                ErrorClass::DataStream => {
                    remaining.push(action.clone());
                    data_streams.insert(target);
                }
                ErrorClass::Configuration(remedy) if action.action_type == BulkActionType::Validate => {
                    return fatal(format!("{reason}. {remedy}. {AT_LEAST_ONCE_REMEDY}"));
                }
                ErrorClass::Configuration(remedy) => return fatal(format!("{reason}. {remedy}")),
                ErrorClass::IndexName if !self.has_index_per_row => {
                    return fatal(format!("{reason}. Correct the option 'index'"));
                }
                ErrorClass::IndexName | ErrorClass::Document => {
                    rejections.push(Rejection { action: action.clone(), server: server.clone(), reason });
                }
            }
        }

        if data_streams.is_empty() {
            let retry = |reason| BulkRemainder::Retry(remaining, reason, Duration::ZERO);
            return Ok(first_reason.map_or(BulkRemainder::Nothing, retry));
        }
        if remaining.iter().any(|action| action.action_type == BulkActionType::Validate) {
            data_streams.into_iter().try_for_each(|target| self.find_backing_index(target))?;
        } else {
            self.syntax.uses_create_action = true;
        }
        Ok(BulkRemainder::ToDataStreams(remaining))
    }

    /// Redirects validations to a data stream's write index, because the stream takes no conditional writes.
    fn find_backing_index(&mut self, target: &[u8]) -> OperatorResult<()> {
        let stream = self.index(DocumentAddress::parse(target)?.index);
        let newest = self.backoff.run(|| stream.newest_index());
        let newest =
            newest.map_err(|error| error.map_message(|text| format!("{text}. {AT_LEAST_ONCE_REMEDY}")))?;

        let backing_target = format!("\"_index\":{}", Value::from(newest));
        self.syntax.backing_indexes.insert(target.to_vec(), backing_target.into_bytes());
        Ok(())
    }
}

fn write_error(server: &Server, reason: &str) -> OperatorError {
    OperatorError::service(format!("cannot write to {server}: {reason}"), false)
}
