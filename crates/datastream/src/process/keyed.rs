//! `KeyedProcessFunction` and its operator.
//!
//! Invariant: during a call of the function, its state is scoped to the key of the current record or timer.

use std::sync::Arc;

use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::data::live_config::ConfigSnapshot;
use streamkeeper_dataflow::processing::pacing;
use streamkeeper_dataflow::snapshot::state::SnapshotFn;

use super::{KeyedContext, OpenContext, Runtime, TaskInfo};
use crate::Data;
use crate::chain::{Logic, Push, Stage};
use crate::collector::Collector;
use crate::current_key::CurrentKey;
use crate::error::{Result, operator_error};
use crate::state::{KeySlot, LOOKUP_BATCH_KEYS, StateBackend, TimeDomain};

/// Processes a keyed stream one record at a time, with keyed state and timers. `open` declares the states,
/// and the other methods receive their handles.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a `KeyedProcessFunction` of records of type `{I}` with keys of type `{K}`",
    label = "cannot process `{I}` by `{K}`"
)]
pub trait KeyedProcessFunction<K, I>: Clone + Send + Sync + 'static {
    /// The type of the output records.
    type Out: Data;
    /// The state handles that `open` returns: one handle, or a tuple or struct of several.
    type State: 'static;

    /// Declares the states. Called once in each subtask, before the first record.
    ///
    /// # Errors
    /// Any error, such as an invalid state declaration, fails the task.
    fn open(&mut self, context: &mut OpenContext<'_, K>) -> Result<Self::State>;

    /// Processes a record. State is scoped to the record's key.
    ///
    /// # Errors
    /// Any error fails the task.
    fn process_element(
        &mut self,
        value: I,
        state: &mut Self::State,
        context: &mut KeyedContext<'_, K>,
        out: &mut Collector<Self::Out>,
    ) -> Result;

    /// Called when a timer fires. State is scoped to the timer's key.
    ///
    /// # Errors
    /// Any error fails the task.
    fn on_timer(
        &mut self,
        time_ms: Timestamp,
        domain: TimeDomain,
        state: &mut Self::State,
        context: &mut KeyedContext<'_, K>,
        out: &mut Collector<Self::Out>,
    ) -> Result {
        let _ = (time_ms, domain, state, context, out);
        Ok(())
    }
}

/// The stage of a [`KeyedProcessFunction`].
#[derive(Clone)]
pub struct KeyedProcess<F, S> {
    pub(crate) function: F,
    pub(crate) selector: S,
}

/// The operator that runs one [`KeyedProcessFunction`] in a subtask.
pub struct KeyedProcessLogic<I, F: KeyedProcessFunction<S::Key, I>, S: CurrentKey<I>> {
    pub(crate) function: F,
    selector: S,
    pub(crate) running: Option<RunningKeyed<S::Key, F::State>>,
    pub(crate) runtime: Runtime,
    pub(crate) out: Collector<F::Out>,
}

/// The state backend and the state handles of a keyed function that has been opened.
pub(crate) struct RunningKeyed<K, State> {
    pub(crate) backend: StateBackend<K>,
    pub(crate) state: State,
    /// The key slots of the records being processed.
    key_slots: Vec<KeySlot>,
}

impl<I: 'static, S, F> Stage<I> for KeyedProcess<F, S>
where
    S: CurrentKey<I>,
    S::Key: Sync,
    F: KeyedProcessFunction<S::Key, I>,
{
    type Out = F::Out;
    type Logic = KeyedProcessLogic<I, F, S>;

    fn logic(&self) -> Self::Logic {
        KeyedProcessLogic {
            function: self.function.clone(),
            selector: self.selector.clone(),
            running: None,
            runtime: Runtime::default(),
            out: Collector::default(),
        }
    }
}

impl<I, F: KeyedProcessFunction<S::Key, I>, S: CurrentKey<I>> KeyedProcessLogic<I, F, S>
where
    S::Key: Sync,
{
    /// Opens the function with the state and timers of `backend`, plus those of the checkpoint.
    fn start(&mut self, mut backend: StateBackend<S::Key>, context: &OperatorContext) -> OperatorResult<()> {
        self.runtime = Runtime::new(context);
        let info = TaskInfo::new(context);
        let mut open = OpenContext { backend: &mut backend, info: &info };
        let state = self.function.open(&mut open).map_err(operator_error)?;
        backend.finish_open_with_timers()?;
        self.running = Some(RunningKeyed { backend, state, key_slots: Vec::new() });
        Ok(())
    }

    /// Fires the due timers of a time domain. Stops early if the task asks the operator to yield.
    fn fire_timers<N: Push<F::Out>>(
        &mut self,
        domain: TimeDomain,
        now: Timestamp,
        next: &mut N,
    ) -> OperatorResult<()> {
        let Some(RunningKeyed { backend, state, .. }) = &mut self.running else { return Ok(()) };
        while !pacing::should_yield()
            && let Some((time_ms, key_slot)) = backend.pop_due(domain, now)?
        {
            streamkeeper_dataflow::api::interrupt::check()?;
            let (key, timers) = backend.enter(key_slot)?;
            let timestamp = if domain == TimeDomain::EventTime { time_ms } else { Timestamp::MIN };
            self.out.set_timestamp(timestamp);
            let mut context = KeyedContext { key, timers, process: self.runtime.context(timestamp) };
            self.function
                .on_timer(time_ms, domain, state, &mut context, &mut self.out)
                .map_err(operator_error)?;
            backend.release_all(&[key_slot]);
            self.out.drain(next)?;
        }
        Ok(())
    }
}

impl<I, F: KeyedProcessFunction<S::Key, I>, S: CurrentKey<I>> Logic<I> for KeyedProcessLogic<I, F, S>
where
    S::Key: Sync,
{
    type Out = F::Out;

    fn open(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        self.start(StateBackend::new(context), context)
    }

    fn reassign(&mut self, before: Self, context: &OperatorContext) -> OperatorResult<()> {
        let Self { running, function, .. } = before;
        let Some(RunningKeyed { backend, state, .. }) = running else { return self.open(context) };
        drop((function, state));
        self.start(backend.reassign_with_spilled(context)?, context)
    }

    fn element<N: Push<F::Out>>(
        &mut self,
        value: I,
        timestamp: Timestamp,
        next: &mut N,
    ) -> OperatorResult<()> {
        self.elements(std::iter::once(value), vec![timestamp], next)
    }

    fn elements<N: Push<F::Out>>(
        &mut self,
        values: impl Iterator<Item = I>,
        timestamps: Vec<Timestamp>,
        next: &mut N,
    ) -> OperatorResult<()> {
        let Some(RunningKeyed { backend, state, key_slots }) = &mut self.running else { return Ok(()) };
        let mut values = values.collect::<Vec<I>>().into_iter();
        backend.prepare(values.as_slice(), &self.selector)?;
        for timestamps in timestamps.chunks(LOOKUP_BATCH_KEYS) {
            backend.find_all(
                &values.as_slice()[..timestamps.len().min(values.len())],
                &self.selector,
                key_slots,
            )?;
            for ((key_slot, timestamp), value) in key_slots.iter().zip(timestamps).zip(&mut values) {
                let (key, timers) = backend.enter(*key_slot)?;
                self.out.set_timestamp(*timestamp);
                let mut context = KeyedContext { key, timers, process: self.runtime.context(*timestamp) };
                self.function
                    .process_element(value, state, &mut context, &mut self.out)
                    .map_err(operator_error)?;
                if self.out.is_full() {
                    self.out.drain(next)?;
                }
            }
            backend.release_all(key_slots);
            self.out.drain(next)?;
        }
        Ok(())
    }

    fn watermark<N: Push<F::Out>>(
        &mut self,
        watermark: Timestamp,
        next: &mut N,
    ) -> OperatorResult<Timestamp> {
        self.runtime.watermark = watermark;
        self.fire_timers(TimeDomain::EventTime, watermark, next)?;
        Ok(watermark)
    }

    fn next_processing_time(&self) -> Option<Timestamp> {
        let backend = &self.running.as_ref()?.backend;
        backend.next_maintenance().into_iter().chain(backend.next_timer(TimeDomain::ProcessingTime)).min()
    }

    fn processing_time<N: Push<F::Out>>(&mut self, now_ms: Timestamp, next: &mut N) -> OperatorResult<()> {
        if let Some(running) = &mut self.running {
            running.backend.continue_maintenance(now_ms)?;
        }
        self.fire_timers(TimeDomain::ProcessingTime, now_ms, next)
    }

    fn end_step<N: Push<F::Out>>(&mut self, _: &mut N) -> OperatorResult<()> {
        self.runtime.sides.flush();
        Ok(())
    }

    fn config(&mut self, config: &Arc<ConfigSnapshot>) -> OperatorResult<()> {
        self.runtime.config.set(config);
        Ok(())
    }

    fn snapshot(&mut self, _: CheckpointId) -> OperatorResult<Option<SnapshotFn>> {
        self.running.as_mut().map(|running| running.backend.spill_and_snapshot()).transpose()
    }
}
