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
use streamkeeper_connector_api::bad_rows::{RowScreen, encode_rows};
use streamkeeper_connector_api::contents::TableContents;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::api::sink::{Committable, Sink, SinkWriter};
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::notice;
use streamkeeper_dataflow::base::time::{Clock, Timestamp};
use streamkeeper_dataflow::processing::interrupt;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::warn;
use streamkeeper_formats::codec::shorten;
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
use super::response::{ActionOutcome, BULK_PATH, parse_outcomes, request_error};
use super::target::DocumentTarget;
use crate::buffered_rows::BufferedRows;
use crate::flush_size::{FlushInterval, FlushSize};

/// Upper bound on the retry delay, regardless of the options or the server's request.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);

#[derive(Clone, Copy)]
pub(super) struct RetryPolicy {
    pub(super) retries: u32,
    pub(super) delay: Duration,
    pub(super) is_exponential: bool,
}

#[derive(Clone)]
pub(super) struct SearchSink {
    pub(super) servers: Vec<Server>,
    pub(super) target: DocumentTarget,
    pub(super) columns: Vec<Field>,
    pub(super) json: JsonOptions,
    /// Whether batches have a row-kind column.
    pub(super) has_kinds: bool,
    pub(super) conflict_retries: i32,
    pub(super) max_actions: usize,
    pub(super) max_bytes: usize,
    pub(super) flush_interval: FlushInterval,
    pub(super) backoff: RetryPolicy,
    pub(super) ignores_failures: bool,
    pub(super) screen: RowScreen,
    /// The index or alias, unless its name depends on the row.
    pub(super) index: Option<IndexContents>,
    /// The index whose documents a resnapshot replaces.
    pub(super) replaced: Option<IndexContents>,
}

impl Sink<RecordBatch> for SearchSink {
    fn writer(&self, context: &OperatorContext) -> OperatorResult<Box<dyn SinkWriter<RecordBatch>>> {
        if !self.target.has_ids() {
            crate::at_least_once::warn_after_restart(context, "declare a PRIMARY KEY");
        } else if let Some(index) = self.index.as_ref().filter(|_| context.subtask == 0) {
            index.warn_of_several_indexes();
        }
        Ok(Box::new(Writer {
            sink: Arc::new(self.clone()),
            encoder: JsonEncoder::new(self.json.clone(), &self.columns),
            bulk: Bulk::default(),
            input: BufferedRows::default(),
            screen: self.screen.reporting_to(context.bad_rows()),
            next_server: context.subtask,
            clock: Arc::clone(&context.clock),
            flush_deadline: None,
            flush_size: FlushSize::new(),
            uses_create_action: false,
            index_to_truncate: if context.is_fresh_start() { self.replaced.clone() } else { None },
        }))
    }
}

struct Writer {
    sink: Arc<SearchSink>,
    encoder: JsonEncoder,
    bulk: Bulk,
    input: BufferedRows,
    screen: RowScreen,
    /// The round-robin counter that selects the next server.
    next_server: usize,
    clock: Arc<dyn Clock>,
    /// When the buffered actions must be flushed.
    flush_deadline: Option<Timestamp>,
    flush_size: FlushSize,
    /// Whether to use `create` actions, because the target turned out to be a data stream. `create` is not
    /// the default, since servers before 7.5 require a document id for it.
    uses_create_action: bool,
    /// The index to truncate for a resnapshot. Truncation waits for the first flush, so that a source that
    /// cannot start leaves the documents in place.
    index_to_truncate: Option<IndexContents>,
}

/// The part of a bulk request that must be sent again.
enum BulkRemainder {
    /// The actions to retry, the reason, and the delay that the server requested.
    Retry(Vec<Action>, String, Duration),
    /// The whole request was rejected because of its size or of one action, so it is split in half.
    SplitInHalf,
    /// The actions to resend immediately as `create` actions.
    AsCreates(Vec<Action>),
    Nothing,
}

impl Writer {
    fn flush(&mut self) -> OperatorResult<()> {
        self.flush_deadline = None;
        if let Some(index) = self.index_to_truncate.take() {
            index.truncate()?;
        }
        let actions =
            if self.sink.target.has_ids() { self.bulk.merged_actions() } else { self.bulk.actions.clone() };
        let started = Instant::now();
        self.send(actions)?;
        self.flush_size.record(self.bulk.actions.len(), started.elapsed());
        self.bulk.clear();
        self.input.clear();
        Ok(())
    }

    fn send(&mut self, mut actions: Vec<Action>) -> OperatorResult<()> {
        let sink = self.sink.clone();
        let RetryPolicy { retries, delay, is_exponential } = sink.backoff;
        let backoff = Backoff::new(delay, MAX_RETRY_DELAY);
        let mut attempts = 0;
        let mut requests = 0;
        while !actions.is_empty() {
            let server = &sink.servers[self.next_server % sink.servers.len()];
            self.next_server = self.next_server.wrapping_add(1);
            let (remaining, reason, retry_after) = match self.post_bulk(server, &actions)? {
                BulkRemainder::Nothing => break,
                BulkRemainder::SplitInHalf => {
                    let second = actions.split_off(actions.len() / 2);
                    return self.send(actions).and_then(|()| self.send(second));
                }
                BulkRemainder::AsCreates(remaining) => {
                    (actions, self.uses_create_action) = (remaining, true);
                    continue;
                }
                BulkRemainder::Retry(remaining, reason, retry_after) => (remaining, reason, retry_after),
            };
            if remaining.len() < actions.len() {
                attempts = 0;
            }
            (actions, requests) = (remaining, requests + 1);
            // Try every server before backing off.
            if requests % sink.servers.len() != 0 {
                continue;
            }

            if attempts >= retries {
                return Err(OperatorError::recoverable(format!("cannot write to {server}: {reason}")));
            }
            if attempts > 0 {
                warn!(Unreviewed, "cannot write to {server}: {reason}; retrying");
            }
            interrupt::sleep(backoff.delay_at_least(if is_exponential { attempts } else { 0 }, retry_after))?;
            attempts += 1;
        }
        Ok(())
    }

    fn post_bulk(&self, server: &Server, actions: &[Action]) -> OperatorResult<BulkRemainder> {
        let fatal = |reason: String| OperatorError::fatal(format!("cannot write to {server}: {reason}"));
        let body =
            String::from_utf8(self.bulk.body(actions, self.sink.conflict_retries, self.uses_create_action))
                .map_err(|e| fatal(e.to_string()))?;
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
        self.actions_to_resend(server, actions, outcomes)
    }

    /// Selects the actions to resend.
    fn actions_to_resend(
        &self,
        server: &Server,
        actions: &[Action],
        outcomes: Vec<ActionOutcome>,
    ) -> OperatorResult<BulkRemainder> {
        let fatal = |reason: String| Err(OperatorError::fatal(format!("cannot write to {server}: {reason}")));
        let mut remaining = Vec::new();
        let mut first_reason = None;
        let mut needs_create = false;
        for (outcome, action) in outcomes.into_iter().zip(actions) {
            let ActionOutcome::Failed(class, reason) = outcome else { continue };
            match class {
                ErrorClass::Transient => {
                    remaining.push(action.clone());
                    first_reason.get_or_insert(reason);
                }
                ErrorClass::DataStream if !self.sink.target.has_ids() && !self.uses_create_action => {
                    remaining.push(action.clone());
                    needs_create = true;
                }
                ErrorClass::DataStream => {
                    return fatal(format!(
                        "{reason}. A data stream is append-only: remove the table's PRIMARY KEY, or write to an index"
                    ));
                }
                ErrorClass::Configuration(remedy) => return fatal(format!("{reason}. {remedy}")),
                ErrorClass::IndexName if !self.sink.target.has_index_per_row() => {
                    return fatal(format!("{reason}. Correct the option 'index'"));
                }
                ErrorClass::IndexName | ErrorClass::Document => {
                    self.handle_rejected_action(server, action, &reason)?
                }
            }
        }

        Ok(match first_reason {
            _ if needs_create => BulkRemainder::AsCreates(remaining),
            Some(reason) => BulkRemainder::Retry(remaining, reason, Duration::ZERO),
            None => BulkRemainder::Nothing,
        })
    }

    /// Reports a document that the server will never accept as a bad row, or drops it if the table says so.
    fn handle_rejected_action(&self, server: &Server, action: &Action, reason: &str) -> OperatorResult<()> {
        let document = shorten(&self.bulk.bytes[action.target.clone()]);
        if !self.sink.ignores_failures {
            let row = self.input.row(action.row);
            // A document that is rejected for its id or index does not exist, so its deletion is no error.
            if (action.is_delete() && self.screen.bad_rows().is_tolerant()) || self.screen.is_pending(&row)? {
                return Ok(());
            }
            return self.screen.reject(
                &row,
                OperatorError::fatal(format!(
                    "cannot write to {server}: the document {{{document}}} was rejected: {reason}"
                )),
            );
        }
        // Report only the error's type, so that many documents are counted in one notice.
        let kind = reason.split(':').next().unwrap_or_default();
        notice::lost(
            1,
            format_args!("{server} rejected documents ({kind}), and 'failure-handler' is 'ignore'"),
        );
        tracing::debug!("{server} rejected the document {{{document}}}: {reason}");
        Ok(())
    }

    /// Buffers all rows, or none if any cannot be encoded.
    fn buffer(&mut self, batch: &RecordBatch) -> OperatorResult<()> {
        let sink = self.sink.clone();
        let kinds = sink.has_kinds.then(|| batch.column(sink.columns.len()).as_primitive::<Int8Type>());
        let mut documents = Vec::new();
        let mut ends = Vec::with_capacity(batch.num_rows());
        encode_rows(&mut self.encoder, batch, &mut documents, &mut ends)?;
        let mut targets = sink.target.encoder_for(batch, self.clock.now_ms())?;
        let mut first_number = self.input.push(batch);
        let mut begin = 0;
        for (row, end) in ends.into_iter().enumerate() {
            let (action_type, document) = match kinds.map(|kinds| kinds.value(row)) {
                Some(UPDATE_BEFORE) => (BulkActionType::Retract, 0..0),
                Some(DELETE) => (BulkActionType::Delete, 0..0),
                _ => (
                    if sink.target.has_ids() { BulkActionType::Update } else { BulkActionType::Index },
                    begin..end,
                ),
            };
            begin = end + 1;

            let Bulk { bytes, actions } = &mut self.bulk;
            let target_start = bytes.len();
            targets.write(row, bytes)?;
            let document_start = bytes.len();
            bytes.extend_from_slice(&documents[document]);
            actions.push(Action {
                action_type,
                target: target_start..document_start,
                document: document_start..bytes.len(),
                row: first_number + row as u64,
            });

            // Double the flush limits after a retraction. The update's new row usually comes next, and
            // sending both together hides the deletion from readers.
            let limit_factor = if action_type == BulkActionType::Retract { 2 } else { 1 };
            let is_due =
                !sink.flush_interval.is_zero() && actions.len() >= self.flush_size.rows() * limit_factor;
            if is_due
                || actions.len() >= sink.max_actions * limit_factor
                || bytes.len() >= sink.max_bytes * limit_factor
            {
                self.flush()?;
                first_number = self.input.push(batch);
                // The remaining rows may correct those that the flush has rejected.
                self.screen.clear(&batch.slice(row + 1, batch.num_rows() - row - 1))?;
            }
        }

        if !sink.flush_interval.is_zero() && !self.bulk.actions.is_empty() {
            self.flush_deadline
                .get_or_insert(self.clock.now_ms() + self.flush_size.delay_ms(sink.flush_interval));
        }
        Ok(())
    }
}

impl SinkWriter<RecordBatch> for Writer {
    fn write(&mut self, batch: RecordBatch) -> OperatorResult<()> {
        self.screen.clone().write(&batch, &mut |rows| self.buffer(rows))
    }

    fn before_finish(&mut self) -> OperatorResult<()> {
        self.flush()
    }

    fn prepare_commit(&mut self, _checkpoint: CheckpointId) -> OperatorResult<Vec<Committable>> {
        self.flush()?;
        Ok(Vec::new())
    }

    fn next_processing_time(&self) -> Option<Timestamp> {
        self.flush_deadline
    }

    fn on_processing_time(&mut self, now_ms: Timestamp) -> OperatorResult<()> {
        if self.flush_deadline.is_some_and(|flush_deadline| flush_deadline <= now_ms) {
            self.flush()
        } else {
            Ok(())
        }
    }
}
