//! The ML_PREDICT operator: appends a model's response to each row, with many requests in flight at once.
//!
//! Invariants: rows and watermarks are emitted in arrival order. No request is in flight during a checkpoint,
//! so the only state is the number of tokens used. The operator must be the first of its task, because the
//! task asks only that operator whether it is ready for input.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arrow::array::{Array, AsArray, RecordBatch, UInt32Array};
use arrow::compute::take_record_batch;
use arrow::datatypes::SchemaRef;
use parking_lot::{Condvar, Mutex};
use streamkeeper_dataflow::api::bad_rows::BadRows;
use streamkeeper_dataflow::api::operator::{Operator, OperatorContext, Output};
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::time::{MIN_WATERMARK, Timestamp};
use streamkeeper_dataflow::data::batch::Rows as _;
use streamkeeper_dataflow::snapshot::state::SnapshotFn;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::{OptIn, warn};
use streamkeeper_openai::{Model, ModelClient, PendingPrediction, Reply};
use streamkeeper_sql_expr::expr::error_rows::describe_failed_row;
use streamkeeper_types::schema::Field;

use super::account::{Footprint, SqlOperator};

/// Name and fingerprint of the state that counts used tokens.
const USED_TOKENS_STATE: (&str, &str) = ("usedTokens", "u64");
const MINUTE_MS: i64 = 60_000;
/// The number of rows that may queue behind a slow request, as a multiple of the concurrency.
const QUEUE_FACTOR: usize = 8;

/// Specification of a [`Predict`] operator.
#[derive(Clone)]
pub struct PredictSpec {
    /// The model's name, for messages.
    pub name: String,
    pub model: Arc<Model>,
    /// The index of the input column whose text is sent to the model.
    pub text: usize,
    pub concurrency: usize,
    pub timeout: Duration,
    pub output: SchemaRef,
    /// The number of tokens used. It outlives the task, so that the count survives a restart in this process.
    pub used: Arc<AtomicU64>,
}

/// The rows of an input batch that have not been emitted yet, and the watermark that follows them.
struct PendingBatch {
    rows: RecordBatch,
    watermark: Timestamp,
}

enum Request {
    InFlight(#[expect(dead_code, reason = "dropping it cancels the request")] PendingPrediction),
    Done(Reply),
}

/// Responses that the task has not processed yet, each with its row number.
#[derive(Default)]
struct ResponseQueue {
    replies: Mutex<Vec<(u64, Reply)>>,
    has_replies: Condvar,
}

pub struct Predict {
    spec: PredictSpec,
    client: ModelClient,
    context: Option<OperatorContext>,
    pending_batches: VecDeque<PendingBatch>,
    /// One request per waiting row, in order, except for the last `unsent_rows` rows. The first request is
    /// for the row with the number `first_request_number`.
    requests: VecDeque<Request>,
    first_request_number: u64,
    unsent_rows: usize,
    in_flight: usize,
    responses: Arc<ResponseQueue>,
    /// The end of the current rate-limit minute, and the tokens used in it.
    rate_limit_window: (Timestamp, u64),
    /// The last emitted watermark.
    watermark: Timestamp,
    /// Whether the input is idle, but that status is held back until the waiting rows have been emitted.
    holds_idle: bool,
    /// The number of rows whose failures were ignored.
    ignored_failures: u64,
    input_fields: Vec<Field>,
    bad_rows: BadRows,
}

impl Predict {
    pub fn new(spec: PredictSpec) -> Self {
        Self {
            client: ModelClient::new(spec.model.clone(), spec.timeout),
            spec,
            context: None,
            pending_batches: VecDeque::new(),
            requests: VecDeque::new(),
            first_request_number: 0,
            unsent_rows: 0,
            in_flight: 0,
            responses: Arc::default(),
            rate_limit_window: (Timestamp::MIN, 0),
            watermark: MIN_WATERMARK,
            holds_idle: false,
            ignored_failures: 0,
            input_fields: Vec::new(),
            bad_rows: BadRows::default(),
        }
    }

    /// Sets the input's columns, for dead letters.
    #[must_use]
    pub fn with_input_fields(self, input_fields: Vec<Field>) -> Self {
        Self { input_fields, ..self }
    }

    /// Reports the row of the request at this index as a bad row.
    fn reject(&self, mut index: usize, error: &OperatorError) -> OperatorResult<()> {
        for PendingBatch { rows, .. } in &self.pending_batches {
            if index < rows.num_rows() {
                let describe =
                    || describe_failed_row(&self.input_fields, rows.slice(index, 1).columns(), error);
                return self.bad_rows.reject(error.clone(), describe);
            }
            index -= rows.num_rows();
        }
        unreachable!("each request has a pending row")
    }

    fn has_capacity(&self) -> bool {
        self.in_flight < self.spec.concurrency && self.requests.len() < QUEUE_FACTOR * self.spec.concurrency
    }

    fn is_rate_limited(&self) -> bool {
        self.spec.model.budget.per_minute.is_some_and(|limit| self.rate_limit_window.1 >= limit)
    }

    /// Processes responses, emits finished rows and sends new requests, without blocking.
    fn advance(&mut self, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        let context = self.context.as_ref().ok_or_else(|| OperatorError::fatal("ML_PREDICT is not open"))?;
        let now_ms = context.clock.now_ms();
        let waker = context.waker.clone();
        if now_ms >= self.rate_limit_window.0 {
            // Tokens used beyond one minute's budget count against the next minute.
            let excess = self
                .rate_limit_window
                .1
                .saturating_sub(self.spec.model.budget.per_minute.unwrap_or(u64::MAX));
            self.rate_limit_window = (now_ms + MINUTE_MS, excess);
        }

        self.take_replies()?;
        loop {
            self.emit(out)?;
            if self.unsent_rows == 0
                || !self.has_capacity()
                || self.is_rate_limited()
                || !self.has_budget()?
            {
                return Ok(());
            }

            let Some(PendingBatch { rows, .. }) = self.pending_batches.back() else { return Ok(()) };
            let texts = rows.column(self.spec.text).as_string::<i32>();
            while self.unsent_rows > 0 && self.has_capacity() {
                let row = texts.len() - self.unsent_rows;
                let number = self.first_request_number + self.requests.len() as u64;
                self.unsent_rows -= 1;
                if texts.is_null(row) {
                    self.requests.push_back(Request::Done(Reply::null()));
                    continue;
                }

                let responses = self.responses.clone();
                let waker = waker.clone();
                let pending = self.client.ask(texts.value(row), move |reply| {
                    responses.replies.lock().push((number, reply));
                    responses.has_replies.notify_one();
                    waker.notify();
                });
                self.requests.push_back(Request::InFlight(pending.map_err(OperatorError::recoverable)?));
                self.in_flight += 1;
            }
        }
    }

    /// Whether the token budget allows more requests. An exhausted budget fails the job only after the
    /// responses in flight have been emitted.
    fn has_budget(&self) -> OperatorResult<bool> {
        let used = self.spec.used.load(Ordering::Relaxed);
        match self.spec.model.budget.total.filter(|total| used >= *total) {
            Some(total) if self.in_flight == 0 => Err(OperatorError::fatal(format!(
                "model `{}` has used {used} tokens, and its 'budget.total' is {total}: raise the \
                 budget, and resume from a checkpoint",
                self.spec.name
            ))),
            spent => Ok(spent.is_none()),
        }
    }

    /// Stores the received responses with their requests, and counts their tokens. Fails on an error
    /// response, unless the model ignores failures or the row becomes a dead letter.
    fn take_replies(&mut self) -> OperatorResult<()> {
        let replies = std::mem::take(&mut *self.responses.replies.lock());
        let tokens = replies.iter().fold(0, |sum: u64, (_, reply)| sum.saturating_add(reply.tokens));
        let add_tokens = |used: u64| Some(used.saturating_add(tokens));
        let _ = self.spec.used.try_update(Ordering::Relaxed, Ordering::Relaxed, add_tokens);
        self.rate_limit_window.1 = self.rate_limit_window.1.saturating_add(tokens);

        for (number, mut reply) in replies {
            let index = (number - self.first_request_number) as usize;
            if let Err(failure) = &reply.predictions {
                let message = format!("model `{}`: {}", self.spec.name, failure.reason);
                if self.spec.model.ignores_failures() {
                    self.ignored_failures += 1;
                    if self.ignored_failures.is_power_of_two() {
                        warn!(
                            Chosen(OptIn::ErrorHandlingStrategy),
                            "{message}; such failures are ignored ({} so far)", self.ignored_failures
                        );
                    }
                } else if failure.again.is_some() {
                    return Err(OperatorError::recoverable(message));
                } else if failure.is_caused_by_text {
                    self.reject(index, &OperatorError::fatal(message))?;
                    reply = Reply::nothing();
                } else {
                    return Err(OperatorError::fatal(message));
                }
            }
            self.requests[index] = Request::Done(reply);
            self.in_flight -= 1;
        }
        Ok(())
    }

    /// Emits the rows before the first one that has no response yet.
    fn emit(&mut self, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        while let Some(PendingBatch { rows, watermark }) = self.pending_batches.front_mut() {
            let is_done = |request: &&Request| matches!(request, Request::Done(_));
            let done = self.requests.iter().take(rows.num_rows()).take_while(is_done).count();
            if done == 0 {
                break;
            }

            let reply = |request| if let Request::Done(reply) = request { Some(reply) } else { None };
            let replies: Vec<Reply> = self.requests.drain(..done).filter_map(reply).collect();
            self.first_request_number += done as u64;
            let (input_rows, predicted) = self.spec.model.rows(&replies);
            let columns =
                [take_record_batch(rows, &UInt32Array::from(input_rows))?.columns(), &predicted].concat();
            out.emit(RecordBatch::try_new(self.spec.output.clone(), columns)?)?;

            *rows = rows.slice(done, rows.num_rows() - done);
            if rows.num_rows() == 0 {
                if *watermark > self.watermark {
                    self.watermark = *watermark;
                    out.watermark(*watermark)?;
                }
                self.pending_batches.pop_front();
            }
        }
        Ok(())
    }
}

impl SqlOperator for Predict {
    fn set_bad_rows(&mut self, bad_rows: BadRows) {
        self.bad_rows = bad_rows;
    }

    fn footprint(&self) -> Footprint<'_> {
        Footprint::Resident(self.pending_batches.iter().map(|waiting| waiting.rows.num_bytes()).sum())
    }
}

impl Operator<RecordBatch, RecordBatch> for Predict {
    fn open(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        for item in context.restored.union(USED_TOKENS_STATE.0, USED_TOKENS_STATE.1)? {
            let used = item
                .try_into()
                .map_err(|_| OperatorError::fatal("the token count in the checkpoint is corrupt"))?;
            self.spec.used.fetch_max(u64::from_le_bytes(used), Ordering::Relaxed);
        }
        self.context = Some(context.without_state());
        Ok(())
    }

    fn on_batch(
        &mut self,
        _: usize,
        rows: RecordBatch,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        if rows.num_rows() > 0 {
            self.unsent_rows = rows.num_rows();
            self.pending_batches.push_back(PendingBatch { rows, watermark: MIN_WATERMARK });
        }
        self.advance(out)
    }

    fn on_watermark(
        &mut self,
        watermark: Timestamp,
        _: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<Timestamp> {
        *self.pending_batches.back_mut().map_or(&mut self.watermark, |last| &mut last.watermark) = watermark;
        Ok(self.watermark)
    }

    fn wants_input(&self) -> bool {
        self.unsent_rows == 0 && self.has_capacity()
    }

    fn is_drained(&self) -> bool {
        self.pending_batches.is_empty()
    }

    fn on_idle(&mut self, idle: bool) -> Option<bool> {
        self.holds_idle = idle && !self.is_drained();
        (!self.holds_idle).then_some(idle)
    }

    fn take_idle(&mut self) -> Option<bool> {
        (self.is_drained() && std::mem::take(&mut self.holds_idle)).then_some(true)
    }

    fn next_processing_time(&self) -> Option<Timestamp> {
        if !self.responses.replies.lock().is_empty() || (self.holds_idle && self.is_drained()) {
            return Some(0);
        }
        (self.unsent_rows > 0 && self.is_rate_limited()).then_some(self.rate_limit_window.0)
    }

    fn on_processing_time(&mut self, _: Timestamp, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        self.advance(out)
    }

    /// Waits for the requests in flight, which takes at most the request timeout: a barrier is read only
    /// after all earlier requests have been sent.
    fn flush(&mut self, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        while self.in_flight > 0 {
            self.responses
                .has_replies
                .wait_while(&mut self.responses.replies.lock(), |replies| replies.is_empty());
            self.advance(out)?;
        }
        Ok(())
    }

    fn snapshot(&mut self, _: CheckpointId) -> OperatorResult<Option<SnapshotFn>> {
        if self.spec.model.budget.total.is_none() {
            return Ok(None);
        }
        let used = self.spec.used.load(Ordering::Relaxed);
        Ok(Some(Box::new(move |writer| {
            writer.union(USED_TOKENS_STATE.0, USED_TOKENS_STATE.1, used.to_le_bytes().to_vec());
            Ok(())
        })))
    }
}
