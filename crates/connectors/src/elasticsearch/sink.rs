//! The Elasticsearch sink writer: sends bulk requests, and retries until the server has accepted every
//! action.
//!
//! Each subtask has one request in flight and waits for its response. This preserves the order of changes,
//! turns a slow server into backpressure, and ensures that a checkpoint completes only after all earlier
//! changes are indexed.

use std::sync::Arc;
use std::time::{Duration, Instant};

use arrow::array::{AsArray, RecordBatch};
use arrow::datatypes::Int8Type;
use streamkeeper_dataflow::element::CheckpointId;
use streamkeeper_dataflow::operator::OperatorContext;
use streamkeeper_dataflow::sink::{Committable, Sink, SinkWriter};
use streamkeeper_dataflow::time::{Clock, Timestamp};
use streamkeeper_dataflow::{OperatorError, OperatorResult, interrupt, notice};
use streamkeeper_formats::codec::{Encoder, shorten};
use streamkeeper_formats::json::{JsonEncoder, JsonOptions};
use streamkeeper_net::backoff::Backoff;
use streamkeeper_net::blocking::{Method, Server};
use streamkeeper_net::failure::FailureKind;
use streamkeeper_net::response::ResponseClass;
use streamkeeper_types::row_kind::{DELETE, UPDATE_BEFORE};
use streamkeeper_types::schema::Field;

use super::bulk::{Action, Bulk, BulkActionType};
use super::contents::IndexContents;
use super::errors::ErrorClass;
use super::response::{ActionOutcome, PATH, outcomes, request_error};
use super::target::DocumentTarget;
use crate::contents::TableContents;
use crate::flush_size::FlushSize;

/// Upper bound on the retry delay, regardless of the options or the server's request.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);

#[derive(Clone, Copy)]
pub(super) struct RetryPolicy {
    pub(super) retries: u32,
    pub(super) delay: Duration,
    pub(super) doubles: bool,
}

#[derive(Clone)]
pub(super) struct SearchSink {
    pub(super) servers: Vec<Server>,
    pub(super) target: DocumentTarget,
    pub(super) columns: Vec<Field>,
    pub(super) json: JsonOptions,
    /// Batches have a row-kind column.
    pub(super) has_kinds: bool,
    pub(super) conflict_retries: i32,
    pub(super) max_actions: usize,
    pub(super) max_bytes: usize,
    pub(super) interval: Duration,
    pub(super) backoff: RetryPolicy,
    pub(super) ignores_failures: bool,
    /// The index whose documents a resnapshot replaces.
    pub(super) replaced: Option<IndexContents>,
}

impl Sink<RecordBatch> for SearchSink {
    fn writer(&self, context: &OperatorContext) -> OperatorResult<Box<dyn SinkWriter<RecordBatch>>> {
        if !self.target.has_ids() {
            crate::at_least_once::warn_after_restart(context, "declare a PRIMARY KEY");
        }
        Ok(Box::new(Writer {
            sink: Arc::new(self.clone()),
            encoder: JsonEncoder::new(self.json.clone(), &self.columns),
            bulk: Bulk::default(),
            turn: context.subtask,
            clock: Arc::clone(&context.clock),
            due: None,
            flush_size: FlushSize::new(),
            creates: false,
            to_truncate: self.replaced.clone().filter(|_| context.is_fresh_start()),
        }))
    }
}

struct Writer {
    sink: Arc<SearchSink>,
    encoder: JsonEncoder,
    bulk: Bulk,
    /// Of the servers.
    turn: usize,
    clock: Arc<dyn Clock>,
    /// When what waits is to be sent.
    due: Option<Timestamp>,
    flush_size: FlushSize,
    /// The sink has met a data stream. `create` is not the default, since servers before 7.5 need an id for it.
    creates: bool,
    /// Truncated at the first flush, so that a source that cannot start leaves the documents in place.
    to_truncate: Option<IndexContents>,
}

/// The part of a bulk request that must be sent again.
enum BulkRemainder {
    /// With why, and how long the server wants to be left alone.
    Again(Vec<Action>, String, Duration),
    /// It was refused as a whole, for its size or for one of its changes.
    Halves,
    /// These must be sent at once as `create` actions.
    AsCreates(Vec<Action>),
    Nothing,
}

impl Writer {
    fn flush(&mut self) -> OperatorResult<()> {
        self.due = None;
        if let Some(index) = self.to_truncate.take() {
            index.truncate()?;
        }
        let actions = if self.sink.target.has_ids() { self.bulk.merged() } else { self.bulk.actions.clone() };
        let started = Instant::now();
        self.send(actions)?;
        self.flush_size.record(self.bulk.actions.len(), started.elapsed());
        self.bulk.clear();
        Ok(())
    }

    fn send(&mut self, mut actions: Vec<Action>) -> OperatorResult<()> {
        let sink = self.sink.clone();
        let RetryPolicy { retries, delay, doubles } = sink.backoff;
        let backoff = Backoff::new(delay, MAX_RETRY_DELAY);
        // Each server is asked before a pause is made.
        let (mut attempts, mut asked) = (0, 0);
        while !actions.is_empty() {
            let server = &sink.servers[self.turn % sink.servers.len()];
            self.turn = self.turn.wrapping_add(1);
            let (left, why, wanted) = match self.ask(server, &actions)? {
                BulkRemainder::Nothing => break,
                BulkRemainder::Halves => {
                    let second = actions.split_off(actions.len() / 2);
                    return self.send(actions).and_then(|()| self.send(second));
                }
                BulkRemainder::AsCreates(left) => {
                    (actions, self.creates) = (left, true);
                    continue;
                }
                BulkRemainder::Again(left, why, wanted) => (left, why, wanted),
            };
            if left.len() < actions.len() {
                attempts = 0;
            }
            (actions, asked) = (left, asked + 1);
            if asked % sink.servers.len() != 0 {
                continue;
            }
            if attempts >= retries {
                return Err(OperatorError::recoverable(format!("cannot write to {server}: {why}")));
            }
            if attempts > 0 {
                tracing::warn!("cannot write to {server}: {why}; retrying");
            }
            interrupt::sleep(backoff.delay_at_least(if doubles { attempts } else { 0 }, wanted))?;
            attempts += 1;
        }
        Ok(())
    }

    fn ask(&self, server: &Server, actions: &[Action]) -> OperatorResult<BulkRemainder> {
        let fatal = |why: String| OperatorError::fatal(format!("cannot write to {server}: {why}"));
        let body = String::from_utf8(self.bulk.body(actions, self.sink.conflict_retries, self.creates))
            .map_err(|e| fatal(e.to_string()))?;
        let answer = match server.ask(Method::POST, PATH, "application/x-ndjson", body) {
            Ok(answer) => answer,
            Err(error) if server.service().is_transient(FailureKind::of_request(&error)) => {
                return Ok(BulkRemainder::Again(actions.to_vec(), error.reason.to_string(), Duration::ZERO));
            }
            Err(error) if server.url().starts_with("https") => {
                return Err(fatal(format!(
                    "{}. Set 'ssl.certificate-authorities' to the trusted CA certificates",
                    error.reason
                )));
            }
            Err(error) => return Err(fatal(error.reason.to_string())),
        };
        let unexpected = |why: String| {
            let is_transient = server.service().is_transient(FailureKind::of_status(answer.status));
            OperatorError::service(format!("cannot write to {server}: {why}"), is_transient)
        };
        let outcomes = match answer.meaning() {
            ResponseClass::Done => {
                let outcomes = outcomes(&answer.body, actions)
                    .ok_or_else(|| unexpected(format!("invalid _bulk response: {}", answer.said())))?;
                server.service().record_success();
                outcomes
            }
            ResponseClass::Again(pause) => {
                return Ok(BulkRemainder::Again(actions.to_vec(), answer.said(), pause));
            }
            ResponseClass::Refused | ResponseClass::Wrong => {
                match request_error(answer.status.as_u16(), &answer.body) {
                    None => return Err(unexpected(answer.said())),
                    Some(ErrorClass::Configuration(remedy)) => {
                        return Err(unexpected(format!("{}. {remedy}", answer.said())));
                    }
                    Some(ErrorClass::Document | ErrorClass::IndexName) if actions.len() > 1 => {
                        return Ok(BulkRemainder::Halves);
                    }
                    Some(class) => {
                        let why = answer.said();
                        actions.iter().map(|_| ActionOutcome::Failed(class, why.clone())).collect()
                    }
                }
            }
        };
        self.remainder(server, actions, outcomes).map_err(fatal)
    }

    /// Selects the actions to send again. `Err`: why the job cannot continue.
    fn remainder(
        &self,
        server: &Server,
        actions: &[Action],
        outcomes: Vec<ActionOutcome>,
    ) -> Result<BulkRemainder, String> {
        let (mut left, mut first_reason, mut needs_create) = (Vec::new(), None, false);
        for (outcome, action) in outcomes.into_iter().zip(actions) {
            let ActionOutcome::Failed(class, why) = outcome else { continue };
            match class {
                ErrorClass::Transient => {
                    left.push(action.clone());
                    first_reason.get_or_insert(why);
                }
                ErrorClass::DataStream if !self.sink.target.has_ids() && !self.creates => {
                    left.push(action.clone());
                    needs_create = true;
                }
                ErrorClass::DataStream => {
                    return Err(format!(
                        "{why}. A data stream is append-only: remove the table's PRIMARY KEY, or write to an index"
                    ));
                }
                ErrorClass::Configuration(remedy) => return Err(format!("{why}. {remedy}")),
                ErrorClass::IndexName if !self.sink.target.has_index_per_row() => {
                    return Err(format!("{why}. Correct the option 'index'"));
                }
                ErrorClass::IndexName | ErrorClass::Document => self.reject(server, action, &why)?,
            }
        }
        Ok(match first_reason {
            _ if needs_create => BulkRemainder::AsCreates(left),
            Some(why) => BulkRemainder::Again(left, why, Duration::ZERO),
            None => BulkRemainder::Nothing,
        })
    }

    /// Drops a document that the server will never accept, if the table allows that.
    fn reject(&self, server: &Server, action: &Action, why: &str) -> Result<(), String> {
        let document = shorten(&self.bulk.bytes[action.target.clone()]);
        if !self.sink.ignores_failures {
            return Err(format!("the document {{{document}}} was rejected: {why}"));
        }
        // Only the error's type, so that many documents are counted in one notice.
        let kind = why.split(':').next().unwrap_or_default();
        notice::lost(
            1,
            format_args!("{server} rejected documents ({kind}), and 'failure-handler' is 'ignore'"),
        );
        tracing::debug!("{server} rejected the document {{{document}}}: {why}");
        Ok(())
    }
}

impl SinkWriter<RecordBatch> for Writer {
    fn write(&mut self, batch: RecordBatch) -> OperatorResult<()> {
        let sink = self.sink.clone();
        let kinds = sink.has_kinds.then(|| batch.column(sink.columns.len()).as_primitive::<Int8Type>());
        let (mut documents, mut ends) = (Vec::new(), Vec::with_capacity(batch.num_rows()));
        self.encoder.encode_rows(&batch, &mut documents, &mut ends)?;
        let mut targets = sink.target.of(&batch, self.clock.now_ms())?;
        let mut begin = 0;
        for (row, end) in ends.into_iter().enumerate() {
            let (verb, document) = match kinds.map(|kinds| kinds.value(row)) {
                Some(UPDATE_BEFORE) => (BulkActionType::Retract, 0..0),
                Some(DELETE) => (BulkActionType::Delete, 0..0),
                _ => (
                    if sink.target.has_ids() { BulkActionType::Update } else { BulkActionType::Index },
                    begin..end,
                ),
            };
            begin = end + 1;
            let Bulk { bytes, actions } = &mut self.bulk;
            let first = bytes.len();
            targets.write(row, bytes)?;
            let second = bytes.len();
            bytes.extend_from_slice(&documents[document]);
            actions.push(Action { verb, target: first..second, document: second..bytes.len() });
            // The new row of an update mostly comes next, and then nobody sees the document go.
            let slack = if verb == BulkActionType::Retract { 2 } else { 1 };
            let is_due = !sink.interval.is_zero() && actions.len() >= self.flush_size.rows() * slack;
            if is_due || actions.len() >= sink.max_actions * slack || bytes.len() >= sink.max_bytes * slack {
                self.flush()?;
            }
        }
        if !sink.interval.is_zero() && !self.bulk.actions.is_empty() {
            self.due.get_or_insert(self.clock.now_ms() + sink.interval.as_millis() as i64);
        }
        Ok(())
    }

    fn prepare_commit(&mut self, _checkpoint: CheckpointId) -> OperatorResult<Vec<Committable>> {
        self.flush()?;
        Ok(Vec::new())
    }

    fn next_processing_time(&self) -> Option<Timestamp> {
        self.due
    }

    fn on_processing_time(&mut self, now_ms: Timestamp) -> OperatorResult<()> {
        if self.due.is_some_and(|due| due <= now_ms) { self.flush() } else { Ok(()) }
    }
}
