//! The async I/O operator: starts calls, collects results, handles retries and timeouts, and checkpoints
//! in-flight records.
//!
//! Invariants: at most `capacity` records are in flight. The rest of a batch waits, and no further input is
//! read until it has been started. Calls start in input order, so the oldest in-flight record has the
//! earliest deadline.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::time::{Clock, MIN_WATERMARK, SystemClock, Timestamp};
use streamkeeper_dataflow::data::codec::Codec;
use streamkeeper_dataflow::snapshot::state::{SnapshotFn, StateKind};
use streamkeeper_dataflow::transport::channel::Signal;
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::function::AsyncFunction;
use super::queue::{OutputMode, Queue, Ready};
use super::retry::AsyncRetryStrategy;
use super::runtime::{Call, runtime};
use crate::Data;
use crate::chain::{Logic, Push, Stage};
use crate::error::{Result, operator_error};
use crate::process::TaskInfo;
use crate::state::{Layout, Schema, encode_item};

/// The pipeline stage that applies an [`AsyncFunction`], with its timeout, capacity and retry settings.
pub struct AsyncWait<F, O> {
    function: F,
    mode: OutputMode,
    timeout_ms: Option<i64>,
    pub(super) capacity: usize,
    retry: AsyncRetryStrategy<O>,
}

impl<F, O> AsyncWait<F, O> {
    pub(super) fn new(
        function: F,
        mode: OutputMode,
        timeout: Duration,
        capacity: usize,
        retry: AsyncRetryStrategy<O>,
    ) -> Self {
        let timeout_ms = (!timeout.is_zero()).then(|| ceil_millis(timeout));
        Self { function, mode, timeout_ms, capacity, retry }
    }
}

/// Converts to milliseconds, rounding up so that a short duration does not become zero.
fn ceil_millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_nanos().div_ceil(1_000_000)).unwrap_or(i64::MAX)
}

impl<F: Clone, O> Clone for AsyncWait<F, O> {
    fn clone(&self) -> Self {
        Self { function: self.function.clone(), retry: self.retry.clone(), ..*self }
    }
}

/// The outcome of a call. The outer error is a panic message.
type Outcome<O> = std::result::Result<Result<Vec<O>>, String>;

/// The outcomes of completed calls. A record has at most one entry, because it is not retried before its
/// outcome is taken.
struct Inbox<O> {
    outcomes: Mutex<Vec<(u64, Outcome<O>)>>,
    has_outcomes: AtomicBool,
    waker: Arc<Signal>,
}

impl<O> Inbox<O> {
    fn new(waker: Arc<Signal>) -> Arc<Self> {
        Arc::new(Self { outcomes: Mutex::default(), has_outcomes: AtomicBool::new(false), waker })
    }

    fn put(&self, sequence_number: u64, outcome: Outcome<O>) {
        self.outcomes.lock().push((sequence_number, outcome));
        self.has_outcomes.store(true, Ordering::Release);
        self.waker.notify();
    }

    fn take(&self) -> Vec<(u64, Outcome<O>)> {
        self.has_outcomes.store(false, Ordering::Release);
        std::mem::take(&mut *self.outcomes.lock())
    }
}

/// A record whose call has not completed.
struct InFlight {
    /// The attempt number, counted from 1.
    attempt: u32,
    /// When the record times out, on the monotonic clock.
    deadline: Option<i64>,
    /// The running call, or `None` during the retry delay.
    call: Option<Call>,
}

/// The operator that runs one [`AsyncFunction`] in a subtask.
pub struct AsyncLogic<I, F: AsyncFunction<I>> {
    stage: AsyncWait<F, F::Out>,
    function: Arc<F>,
    clock: Arc<dyn Clock>,
    /// The subtask's index and the parallelism.
    subtask: (usize, usize),
    inbox: Arc<Inbox<F::Out>>,
    queue: Queue<I, F::Out>,
    /// The sequence numbers of the queued records that wait for free capacity.
    waiting: VecDeque<u64>,
    in_flight: BTreeMap<u64, InFlight>,
    /// Scheduled retries, by monotonic time. May include records that are no longer in flight.
    retries: BTreeSet<(i64, u64)>,
    /// A watermark that can be forwarded, because all preceding results were emitted.
    due_watermark: Option<Timestamp>,
    /// The last forwarded watermark.
    watermark: Timestamp,
    /// Whether the input is idle but downstream operators have not been notified yet. They are notified after
    /// the in-flight records, so that no watermark overtakes those records.
    is_idle_deferred: bool,
}

impl<I: Data, F: AsyncFunction<I>> Stage<I> for AsyncWait<F, F::Out> {
    type Out = F::Out;
    type Logic = AsyncLogic<I, F>;

    fn logic(&self) -> Self::Logic {
        AsyncLogic {
            stage: self.clone(),
            function: Arc::new(self.function.clone()),
            clock: Arc::new(SystemClock),
            subtask: (0, 1),
            inbox: Inbox::new(Arc::default()),
            queue: Queue::new(self.mode),
            waiting: VecDeque::new(),
            in_flight: BTreeMap::new(),
            retries: BTreeSet::new(),
            due_watermark: None,
            watermark: MIN_WATERMARK,
            is_idle_deferred: false,
        }
    }
}

pub(crate) const STATE_NAME: &str = "$async-wait";

/// The checkpointed state: subtask index, parallelism, and the in-flight records with their timestamps.
type InFlightState<I> = (u32, u32, Vec<(I, Timestamp)>);

fn layout<I: Data>() -> Layout {
    Layout::default().literal("in flight: ").of::<I>()
}

impl<I: Data, F: AsyncFunction<I>> AsyncLogic<I, F> {
    /// Restores the in-flight records to their original subtask. After rescaling, adjacent subtasks are
    /// mapped together, so that records stay with their key groups where possible.
    fn restore(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        let (subtask, parallelism) = self.subtask;
        let mut assigned: Vec<InFlightState<I>> = Vec::new();
        let decoder =
            layout::<I>().decoder(&context.restored, (STATE_NAME, StateKind::Union), |[record]| {
                let records = Schema::list(Schema::tuple([record, Schema::I64]));
                Schema::tuple([Schema::U32, Schema::U32, records])
            })?;
        for item in context.restored.union(STATE_NAME, decoder.stored_layout())? {
            let state: InFlightState<I> = decoder.read(STATE_NAME, item)?;
            let (old_subtask, old_parallelism, _) = state;
            if old_subtask as usize * parallelism / (old_parallelism as usize).max(1) == subtask {
                assigned.push(state);
            }
        }

        assigned.sort_by_key(|(subtask, ..)| *subtask);
        for (value, timestamp) in assigned.into_iter().flat_map(|(.., records)| records) {
            self.waiting.push_back(self.queue.push(value, timestamp));
        }
        self.start_waiting()
    }

    fn start_waiting(&mut self) -> OperatorResult<()> {
        while self.queue.len() - self.waiting.len() < self.stage.capacity
            && let Some(sequence_number) = self.waiting.pop_front()
        {
            let deadline = self.stage.timeout_ms.map(|ms| self.clock.steady_ms().saturating_add(ms));
            self.in_flight.insert(sequence_number, InFlight { attempt: 0, deadline, call: None });
            self.start_attempt(sequence_number)?;
        }
        Ok(())
    }

    /// Starts the next attempt for a record.
    fn start_attempt(&mut self, sequence_number: u64) -> OperatorResult<()> {
        let (Some(record), Some(value)) =
            (self.in_flight.get_mut(&sequence_number), self.queue.record(sequence_number))
        else {
            return Ok(());
        };
        record.attempt += 1;
        let function = self.function.clone();
        let inbox = self.inbox.clone();
        let value = value.clone();
        let call = async move { function.async_invoke(value).await };
        record.call = Some(Call::start(call, move |outcome| inbox.put(sequence_number, outcome))?);
        Ok(())
    }

    fn handle_outcome(&mut self, sequence_number: u64, outcome: Outcome<F::Out>) -> OperatorResult<()> {
        // Ignore the outcome if the record has timed out, since the timeout has already produced its results.
        let Some(record) = self.in_flight.get_mut(&sequence_number) else { return Ok(()) };
        let result = outcome
            .map_err(|panic| OperatorError::recoverable(format!("the async function panicked: {panic}")))?;
        let wants_retry = self.stage.retry.should_retry(match &result {
            Ok(results) => Ok(results),
            Err(error) => Err(error.as_ref()),
        });
        if wants_retry && let Some(delay) = self.stage.retry.delay(record.attempt) {
            record.call = None;
            self.retries.insert((self.clock.steady_ms().saturating_add(ceil_millis(delay)), sequence_number));
            return Ok(());
        }

        self.in_flight.remove(&sequence_number);
        self.queue.complete(sequence_number, result.map_err(operator_error)?);
        Ok(())
    }

    /// Times out the records whose deadline has passed.
    fn time_out(&mut self, steady_ms: i64) -> OperatorResult<()> {
        while let Some(first) = self.in_flight.first_entry()
            && first.get().deadline.is_some_and(|deadline| deadline <= steady_ms)
        {
            let sequence_number = *first.key();
            first.remove();
            if let Some(value) = self.queue.record(sequence_number) {
                let results = self.function.timeout(value.clone()).map_err(operator_error)?;
                self.queue.complete(sequence_number, results);
            }
        }
        Ok(())
    }

    /// Emits the ready results, up to the next watermark.
    fn emit<N: Push<F::Out>>(&mut self, next: &mut N) -> OperatorResult<()> {
        while self.due_watermark.is_none() {
            match self.queue.pop() {
                Some(Ready::Results(results, timestamp)) => {
                    results.into_iter().try_for_each(|result| next.push(result, timestamp))?;
                }
                Some(Ready::Watermark(watermark)) => self.due_watermark = Some(watermark),
                None => break,
            }
        }
        Ok(())
    }
}

impl<I: Data, F: AsyncFunction<I>> Logic<I> for AsyncLogic<I, F> {
    type Out = F::Out;

    fn open(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        self.clock = context.clock.clone();
        self.subtask = (context.subtask, context.parallelism);
        self.inbox = Inbox::new(context.waker.clone());
        let mut function = self.stage.function.clone();
        let _runtime_guard = runtime()?.enter();
        function.open(&TaskInfo::new(context)).map_err(operator_error)?;
        self.function = Arc::new(function);
        self.restore(context)
    }

    fn element<N: Push<F::Out>>(&mut self, value: I, timestamp: Timestamp, _: &mut N) -> OperatorResult<()> {
        self.waiting.push_back(self.queue.push(value, timestamp));
        self.start_waiting()
    }

    fn watermark<N: Push<F::Out>>(&mut self, watermark: Timestamp, _: &mut N) -> OperatorResult<Timestamp> {
        let is_queued = self.queue.watermark(watermark);
        if !is_queued {
            match &mut self.due_watermark {
                Some(due) => *due = watermark.max(*due),
                None => self.watermark = watermark,
            }
        }
        Ok(self.watermark)
    }

    fn next_processing_time(&self) -> Option<Timestamp> {
        let idle = self.is_idle_deferred && self.is_drained();
        if idle || self.queue.is_ready() || self.inbox.has_outcomes.load(Ordering::Acquire) {
            return Some(Timestamp::MIN);
        }
        let deadline = self.in_flight.first_key_value().and_then(|(_, record)| record.deadline);
        let next = deadline.into_iter().chain(self.retries.first().map(|(due, _)| *due)).min();
        next.map(|due| self.clock.at_steady(due))
    }

    fn processing_time<N: Push<F::Out>>(&mut self, _: Timestamp, next: &mut N) -> OperatorResult<()> {
        for (sequence_number, outcome) in self.inbox.take() {
            self.handle_outcome(sequence_number, outcome)?;
        }
        let steady_ms = self.clock.steady_ms();
        self.time_out(steady_ms)?;
        while let Some((due, sequence_number)) = self.retries.first().copied()
            && due <= steady_ms
        {
            self.retries.remove(&(due, sequence_number));
            self.start_attempt(sequence_number)?;
        }
        self.emit(next)?;
        self.start_waiting()
    }

    fn take_watermark(&mut self) -> Option<Timestamp> {
        let due = self.due_watermark.take()?;
        self.watermark = due;
        Some(due)
    }

    fn on_idle(&mut self, idle: bool) -> Option<bool> {
        if idle && !self.is_drained() {
            self.is_idle_deferred = true;
            return None;
        }
        // Notify downstream operators only if no idle status was deferred: they never saw a deferred one.
        let was_deferred = std::mem::take(&mut self.is_idle_deferred);
        (!was_deferred).then_some(idle)
    }

    fn take_idle(&mut self) -> Option<bool> {
        if self.is_idle_deferred && self.is_drained() {
            self.is_idle_deferred = false;
            return Some(true);
        }
        None
    }

    fn wants_input(&self) -> bool {
        self.queue.len() < self.stage.capacity
    }

    fn is_drained(&self) -> bool {
        self.queue.is_empty() && self.due_watermark.is_none()
    }

    fn snapshot(&mut self, _: CheckpointId) -> OperatorResult<Option<SnapshotFn>> {
        let records: Vec<(I, Timestamp)> =
            self.queue.records().map(|(value, timestamp)| (value.clone(), timestamp)).collect();
        if records.is_empty() {
            return Ok(None);
        }
        let state: InFlightState<I> = (self.subtask.0 as u32, self.subtask.1 as u32, records);
        Ok(Some(Box::new(move |writer| {
            let bytes = encode_item(STATE_NAME, Codec::of::<InFlightState<I>>(), &state)?;
            let layout = layout::<I>();
            layout.write_types(writer)?;
            writer.union(STATE_NAME, layout.text(), bytes);
            Ok(())
        })))
    }
}
