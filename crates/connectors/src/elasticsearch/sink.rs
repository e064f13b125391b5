//! The Elasticsearch sink writer: buffers rows as actions, and reports those that the server rejects.
//!
//! Each subtask has one request in flight and waits for its response. This preserves the order of changes,
//! turns a slow server into backpressure, and ensures that a checkpoint completes only after all earlier
//! changes are indexed or [staged](super::staging).

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use arrow::array::{AsArray, RecordBatch};
use arrow::datatypes::Int8Type;
use streamkeeper_connector_api::bad_rows::{RowScreen, encode_rows};
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::api::sink::{Committable, Committer, Sink, SinkWriter};
use streamkeeper_dataflow::base::fencing::Lease;
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::time::{Clock, Timestamp};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_formats::json::{JsonEncoder, JsonOptions};
use streamkeeper_net::blocking::Server;
use streamkeeper_types::row_kind::{DELETE, UPDATE_BEFORE};
use streamkeeper_types::schema::Field;

use super::bulk::{Action, Bulk, BulkActionType};
use super::contents::IndexContents;
use super::sender::{BulkSender, Rejection};
use super::staging::{ChunkWriter, Staging, with_target_remedy};
use super::target::DocumentTarget;
use super::terms::reject_immense_terms;
use crate::buffered_rows::BufferedRows;
use crate::flush_size::{FlushInterval, FlushSize, FlushTimer};

/// How often a keyed sink checks that its alias has not been rolled over.
const ALIAS_CHECK_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Clone)]
pub(super) struct SearchSink {
    pub(super) sender: BulkSender,
    /// Set if delivery is exactly-once.
    pub(super) staging: Option<Arc<Staging>>,
    pub(super) target: DocumentTarget,
    pub(super) columns: Vec<Field>,
    pub(super) json: JsonOptions,
    /// Whether batches have a row-kind column.
    pub(super) has_kinds: bool,
    pub(super) max_actions: usize,
    pub(super) max_bytes: usize,
    pub(super) flush_interval: FlushInterval,
    pub(super) ignores_failures: bool,
    pub(super) screen: RowScreen,
    /// The index or alias, unless its name depends on the row.
    pub(super) index: Option<IndexContents>,
    /// The index whose documents a resnapshot replaces.
    pub(super) replaced: Option<IndexContents>,
}

impl Sink<RecordBatch> for SearchSink {
    fn writer(&self, context: &OperatorContext) -> OperatorResult<Box<dyn SinkWriter<RecordBatch>>> {
        if !self.target.has_ids() && self.staging.is_none() {
            crate::at_least_once::warn_after_restart(
                context,
                "set 'sink.delivery-guarantee' = 'exactly-once'",
            );
        }

        let chunks = self.staging.as_ref().map(|staging| ChunkWriter::open(staging, context)).transpose()?;
        if let (Some(_), Some(index), 0) = (&chunks, &self.index, context.subtask) {
            // Report a missing privilege now, although only a restore needs it.
            self.sender.backoff.run(|| index.find_in_any_index(&["0"])).map_err(with_target_remedy)?;
        }

        let mut sender =
            BulkSender { next_server: context.subtask, lease: context.lease.clone(), ..self.sender.clone() };
        // An append is not abandoned, because its retry could duplicate it.
        if self.target.has_ids() {
            sender.servers = while_leased(&sender.servers, &context.lease);
        }
        let replaced = self.replaced.as_ref().filter(|_| context.is_fresh_start());
        let index_to_truncate = replaced.map(|replaced| IndexContents {
            servers: while_leased(&replaced.servers, &context.lease),
            index: replaced.index.clone(),
        });
        Ok(Box::new(Writer {
            sink: Arc::new(self.clone()),
            encoder: JsonEncoder::new(self.json.clone(), &self.columns),
            bulk: Bulk::default(),
            input: BufferedRows::default(),
            screen: self.screen.reporting_to(context.bad_rows()),
            sender,
            chunks,
            alias_checked_at: None,
            clock: Arc::clone(&context.clock),
            flush_timer: FlushTimer::default(),
            flush_size: FlushSize::new(),
            index_to_truncate,
        }))
    }

    fn committer(&self) -> Option<Arc<dyn Committer>> {
        Some(self.staging.clone()?)
    }
}

/// The same servers, whose requests are abandoned when the lease expires.
fn while_leased(servers: &[Server], lease: &Lease) -> Vec<Server> {
    let bind = |server: &Server| {
        let lease = lease.clone();
        server.clone().with_condition(move || lease.is_held())
    };
    servers.iter().map(bind).collect()
}

struct Writer {
    sink: Arc<SearchSink>,
    encoder: JsonEncoder,
    bulk: Bulk,
    input: BufferedRows,
    screen: RowScreen,
    sender: BulkSender,
    /// Stages the validated documents, if delivery is exactly-once.
    chunks: Option<ChunkWriter>,
    alias_checked_at: Option<Instant>,
    clock: Arc<dyn Clock>,
    flush_timer: FlushTimer,
    flush_size: FlushSize,
    /// The index to truncate for a resnapshot. Truncation waits for the first flush, so that a source that
    /// cannot start leaves the documents in place.
    index_to_truncate: Option<IndexContents>,
}

impl Writer {
    fn flush(&mut self) -> OperatorResult<()> {
        self.flush_timer.on_flush();
        self.check_alias()?;
        if let Some(index) = self.index_to_truncate.take() {
            index.delete_documents(&self.sender.lease)?;
        }
        let actions =
            if self.sink.target.has_ids() { self.bulk.merged_actions() } else { self.bulk.actions.clone() };
        let started = Instant::now();
        let rejections = self.sender.send(&self.bulk, actions)?;
        rejections.iter().try_for_each(|rejection| self.report_rejection(rejection))?;
        if self.chunks.is_some() {
            self.stage_valid_rows(&rejections)?;
        }

        self.flush_size.record(self.bulk.actions.len(), started.elapsed());
        self.bulk.clear();
        self.input.clear();
        Ok(())
    }

    /// Stages the buffered rows that the validation has not rejected, unless they have an immense term.
    fn stage_valid_rows(&mut self, rejections: &[Rejection]) -> OperatorResult<()> {
        let mut rejected_rows: HashSet<u64> =
            rejections.iter().map(|rejection| rejection.action.row).collect();
        let validated = self.bulk.actions.iter().filter(|action| !rejected_rows.contains(&action.row));
        for rejection in
            reject_immense_terms(&self.sender, &self.bulk, validated).map_err(with_target_remedy)?
        {
            self.report_rejection(&rejection)?;
            rejected_rows.insert(rejection.action.row);
        }

        let Some(chunks) = &mut self.chunks else { return Ok(()) };
        let Bulk { bytes, actions } = &self.bulk;
        for action in actions.iter().filter(|action| !rejected_rows.contains(&action.row)) {
            chunks.push(&bytes[action.target.clone()], &bytes[action.document.clone()])?;
        }
        Ok(())
    }

    /// Fails if a keyed sink is about to write to an alias of several indexes.
    fn check_alias(&mut self) -> OperatorResult<()> {
        let Some(index) = &self.sink.index else { return Ok(()) };
        let is_due = self.alias_checked_at.is_none_or(|time| time.elapsed() >= ALIAS_CHECK_INTERVAL);
        if is_due && self.sink.target.has_ids() && !self.bulk.actions.is_empty() {
            index.require_single_index()?;
            self.alias_checked_at = Some(Instant::now());
        }
        Ok(())
    }

    /// Reports a document that the server will never accept as a bad row, or drops it if the table says so.
    fn report_rejection(&self, rejection: &Rejection) -> OperatorResult<()> {
        if self.sink.ignores_failures {
            rejection.ignore(&self.bulk);
            return Ok(());
        }

        let row = self.input.row(rejection.action.row);
        // A document that is rejected for its id or index does not exist, so its deletion is no error.
        let is_harmless = rejection.action.is_delete() && self.screen.bad_rows().is_tolerant();
        if is_harmless || self.screen.is_pending(&row)? {
            return Ok(());
        }
        self.screen.reject(&row, OperatorError::fatal(rejection.describe(&self.bulk)))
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
            let action_type = match kinds.map(|kinds| kinds.value(row)) {
                Some(UPDATE_BEFORE) => BulkActionType::Retract,
                Some(DELETE) => BulkActionType::Delete,
                _ if sink.target.has_ids() => BulkActionType::Update,
                _ if sink.staging.is_some() => BulkActionType::Validate,
                _ => BulkActionType::Index,
            };
            let document = &documents[begin..end];
            begin = end + 1;

            let Bulk { bytes, actions } = &mut self.bulk;
            let target_start = bytes.len();
            targets.write(row, bytes)?;
            let key_start = bytes.len();
            targets.write_key_if_ambiguous(row, bytes);
            let document_start = bytes.len();
            let is_delete = matches!(action_type, BulkActionType::Retract | BulkActionType::Delete);
            // The server compares an ambiguous key with that of the document, also before a delete.
            if !is_delete || document_start > key_start {
                bytes.extend_from_slice(document);
            }
            actions.push(Action {
                action_type,
                target: target_start..key_start,
                ambiguous_key: key_start..document_start,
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

        // An early flush would not make staged rows visible sooner.
        if !sink.flush_interval.is_zero()
            && sink.staging.is_none()
            && let Some(last) = self.bulk.actions.last()
        {
            let is_within_update = last.action_type == BulkActionType::Retract;
            self.flush_timer.on_rows(
                self.clock.now_ms(),
                sink.flush_interval,
                &self.flush_size,
                is_within_update,
            );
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
        // A data stream may have a new write index by the next checkpoint.
        self.sender.syntax.backing_indexes.clear();
        self.chunks.as_mut().map_or(Ok(Vec::new()), ChunkWriter::take_committables)
    }

    fn next_processing_time(&self) -> Option<Timestamp> {
        self.flush_timer.due_at()
    }

    fn on_processing_time(&mut self, now_ms: Timestamp) -> OperatorResult<()> {
        if self.flush_timer.due_at().is_some_and(|due_at| due_at <= now_ms) { self.flush() } else { Ok(()) }
    }
}
