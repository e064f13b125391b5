//! `KeyedBroadcastProcessFunction` and its operator.
//!
//! For main-stream records and timers, the function runs as a [`KeyedProcessFunction`] that reads broadcast
//! state ([`WithBroadcastState`]). Broadcast records have no key, and are processed separately.

use std::marker::PhantomData;
use std::sync::Arc;

use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::data::batch::Either;
use streamkeeper_dataflow::data::live_config::ConfigSnapshot;
use streamkeeper_dataflow::snapshot::state::SnapshotFn;
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::state::BroadcastDescriptor;
use crate::Data;
use crate::chain::{Logic, Push, Stage};
use crate::collector::Collector;
use crate::error::{Result, operator_error};
use crate::key::{Key, KeySelector};
use crate::process::{
    KeyedContext, KeyedProcess, KeyedProcessFunction, KeyedProcessLogic, OpenContext, ProcessContext,
    TimeDomain,
};
use crate::state::StateBackend;

/// Processes a keyed stream together with a broadcast stream. It has keyed state, timers and broadcast state.
///
/// ```
/// use streamkeeper_datastream::state::ValueState;
/// use streamkeeper_datastream::{
///     BroadcastState, Collector, KeyedBroadcastContext, KeyedBroadcastProcessFunction, KeyedContext,
///     MapStateDescriptor, OpenContext, Result, StreamExecutionEnvironment,
/// };
///
/// /// Counts per key; emits the key when its count reaches a limit that can be changed.
/// #[derive(Clone)]
/// struct Limit;
///
/// impl KeyedBroadcastProcessFunction<u32, u32, u64> for Limit {
///     type Out = u32;
///     type State = ValueState<u64>;
///     type Broadcast = BroadcastState<(), u64>;
///
///     fn open(&mut self, context: &mut OpenContext<'_, u32>) -> Result<Self::State> {
///         context.value_state("count")
///     }
///
///     fn process_element(
///         &mut self,
///         _: u32,
///         count: &mut Self::State,
///         limit: &Self::Broadcast,
///         context: &mut KeyedContext<'_, u32>,
///         out: &mut Collector<u32>,
///     ) -> Result {
///         let mut count = count.get_or_insert_with(|| 0);
///         *count += 1;
///         if *count == limit.get(&()).copied().unwrap_or(3) {
///             out.collect(*context.current_key());
///         }
///         Ok(())
///     }
///
///     fn process_broadcast_element(
///         &mut self,
///         value: u64,
///         limit: &mut Self::Broadcast,
///         context: &mut KeyedBroadcastContext<'_, u32, Self::State>,
///         _: &mut Collector<u32>,
///     ) -> Result {
///         limit.put((), value);
///         context.apply_to_keyed_state(|_, count| {
///             count.clear();
///             Ok(())
///         })
///     }
/// }
///
/// let env = StreamExecutionEnvironment::new();
/// let limits = env.from_collection([]).broadcast_state(MapStateDescriptor::new("limit"));
/// let events = env.from_collection([7, 8, 7, 7, 8]).key_by(|event| *event);
/// let reached = events.connect(limits).process(Limit).collect();
/// env.execute("limits")?;
/// assert_eq!(reached.take(), [7]);
/// # Ok::<(), streamkeeper_datastream::Error>(())
/// ```
pub trait KeyedBroadcastProcessFunction<K, I, R>: Clone + Send + Sync + 'static {
    /// The type of the output records.
    type Out: Data;
    /// The keyed state handles that `open` returns: one handle, or a tuple or struct of several.
    type State: 'static;
    /// The broadcast state. It must match the descriptor passed to [`crate::DataStream::broadcast_state`].
    type Broadcast: Clone + Send + Sync + 'static;

    /// Declares the keyed states. Called once in each subtask, before the first record.
    ///
    /// # Errors
    /// Any error, such as an invalid state declaration, fails the task.
    fn open(&mut self, context: &mut OpenContext<'_, K>) -> Result<Self::State>;

    /// Processes a record of the main stream. Keyed state is scoped to the record's key.
    ///
    /// # Errors
    /// Any error fails the task.
    fn process_element(
        &mut self,
        value: I,
        state: &mut Self::State,
        broadcast: &Self::Broadcast,
        context: &mut KeyedContext<'_, K>,
        out: &mut Collector<Self::Out>,
    ) -> Result;

    /// Processes a record of the broadcast stream, in every subtask. Updates of the broadcast state must be
    /// deterministic: they may depend only on the record and on that state.
    ///
    /// # Errors
    /// Any error fails the task.
    fn process_broadcast_element(
        &mut self,
        value: R,
        broadcast: &mut Self::Broadcast,
        context: &mut KeyedBroadcastContext<'_, K, Self::State>,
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
        broadcast: &Self::Broadcast,
        context: &mut KeyedContext<'_, K>,
        out: &mut Collector<Self::Out>,
    ) -> Result {
        let _ = (time_ms, domain, state, broadcast, context, out);
        Ok(())
    }
}

/// The context of a [`KeyedBroadcastProcessFunction`] while it processes a broadcast record.
pub struct KeyedBroadcastContext<'a, K, State> {
    backend: &'a mut StateBackend<K>,
    state: &'a mut State,
    process: ProcessContext<'a>,
}

impl<K: Key + Sync, State> KeyedBroadcastContext<'_, K, State> {
    /// Calls `apply` for each key that has state in this subtask. During the call, the state handles read and
    /// update that key's values.
    ///
    /// # Errors
    /// Stops at the first error of `apply`, and returns it.
    pub fn apply_to_keyed_state(&mut self, mut apply: impl FnMut(&K, &mut State) -> Result) -> Result {
        let mut failure = None;
        let visited = self.backend.visit_all(|key| {
            apply(key, self.state).map_err(|error| {
                let task_error = OperatorError::recoverable(&error);
                failure = Some(error);
                task_error
            })
        });
        failure.map_or_else(|| Ok(visited?), Err)
    }
}

impl<'a, K, State> std::ops::Deref for KeyedBroadcastContext<'a, K, State> {
    type Target = ProcessContext<'a>;

    fn deref(&self) -> &Self::Target {
        &self.process
    }
}

impl<K, State> std::ops::DerefMut for KeyedBroadcastContext<'_, K, State> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.process
    }
}

/// The user's function and its broadcast state, which is set when the function is opened.
#[derive(Clone)]
pub(crate) struct WithBroadcastState<F, B, R> {
    function: F,
    broadcast: Option<B>,
    broadcast_input: PhantomData<fn() -> R>,
}

impl<K, I, R, F> KeyedProcessFunction<K, I> for WithBroadcastState<F, F::Broadcast, R>
where
    R: Data,
    F: KeyedBroadcastProcessFunction<K, I, R>,
{
    type Out = F::Out;
    type State = F::State;

    fn open(&mut self, context: &mut OpenContext<'_, K>) -> Result<F::State> {
        self.function.open(context)
    }

    #[inline]
    fn process_element(
        &mut self,
        value: I,
        state: &mut F::State,
        context: &mut KeyedContext<'_, K>,
        out: &mut Collector<F::Out>,
    ) -> Result {
        match &self.broadcast {
            Some(broadcast) => self.function.process_element(value, state, broadcast, context, out),
            None => Ok(()),
        }
    }

    fn on_timer(
        &mut self,
        time_ms: Timestamp,
        domain: TimeDomain,
        state: &mut F::State,
        context: &mut KeyedContext<'_, K>,
        out: &mut Collector<F::Out>,
    ) -> Result {
        match &self.broadcast {
            Some(broadcast) => self.function.on_timer(time_ms, domain, state, broadcast, context, out),
            None => Ok(()),
        }
    }
}

/// The pipeline stage that applies a [`KeyedBroadcastProcessFunction`].
#[derive(Clone)]
pub struct KeyedBroadcast<F, S, D> {
    pub(crate) function: F,
    pub(crate) selector: S,
    pub(crate) descriptor: D,
}

/// The operator that runs one [`KeyedBroadcastProcessFunction`] in a subtask.
pub struct KeyedBroadcastLogic<I, R, F, S, D>
where
    R: Data,
    F: KeyedBroadcastProcessFunction<S::Key, I, R>,
    S: KeySelector<I>,
    S::Key: Sync,
{
    main: KeyedProcessLogic<I, WithBroadcastState<F, F::Broadcast, R>, S>,
    descriptor: D,
    subtask: usize,
}

impl<I: 'static, R, F, S, D> Stage<Either<I, R>> for KeyedBroadcast<F, S, D>
where
    R: Data,
    D: BroadcastDescriptor,
    S: KeySelector<I>,
    S::Key: Sync,
    F: KeyedBroadcastProcessFunction<S::Key, I, R, Broadcast = D::State>,
{
    type Out = F::Out;
    type Logic = KeyedBroadcastLogic<I, R, F, S, D>;

    fn logic(&self) -> Self::Logic {
        let function = WithBroadcastState {
            function: self.function.clone(),
            broadcast: None,
            broadcast_input: PhantomData,
        };
        let main = KeyedProcess { function, selector: self.selector.clone() };
        KeyedBroadcastLogic { main: main.logic(), descriptor: self.descriptor.clone(), subtask: 0 }
    }
}

impl<I, R, F, S, D> Logic<Either<I, R>> for KeyedBroadcastLogic<I, R, F, S, D>
where
    R: Data,
    D: BroadcastDescriptor,
    S: KeySelector<I>,
    S::Key: Sync,
    F: KeyedBroadcastProcessFunction<S::Key, I, R, Broadcast = D::State>,
{
    type Out = F::Out;

    fn open(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        self.subtask = context.subtask;
        self.main.function.broadcast = Some(self.descriptor.restore(&context.restored)?);
        self.main.open(context)
    }

    fn reassign(&mut self, before: Self, context: &OperatorContext) -> OperatorResult<()> {
        self.subtask = context.subtask;
        self.main.function.broadcast = Some(self.descriptor.restore(&context.restored)?);
        self.main.reassign(before.main, context)
    }

    #[inline]
    fn element<N: Push<F::Out>>(
        &mut self,
        value: Either<I, R>,
        timestamp: Timestamp,
        next: &mut N,
    ) -> OperatorResult<()> {
        let value = match value {
            Either::First(value) => return self.main.element(value, timestamp, next),
            Either::Second(value) => value,
        };
        let KeyedProcessLogic { function, running, runtime, out, .. } = &mut self.main;
        let (Some(running), Some(broadcast)) = (running, &mut function.broadcast) else { return Ok(()) };
        out.set_timestamp(timestamp);

        let mut context = KeyedBroadcastContext {
            backend: &mut running.backend,
            state: &mut running.state,
            process: runtime.context(timestamp),
        };
        function
            .function
            .process_broadcast_element(value, broadcast, &mut context, out)
            .map_err(operator_error)?;
        out.drain(next)
    }

    fn elements<N: Push<F::Out>>(
        &mut self,
        values: impl Iterator<Item = Either<I, R>>,
        timestamps: Vec<Timestamp>,
        next: &mut N,
    ) -> OperatorResult<()> {
        let values: Vec<Either<I, R>> = values.collect();
        if values.iter().any(|value| matches!(value, Either::Second(_))) {
            let mut records = values.into_iter().zip(timestamps);
            return records.try_for_each(|(value, timestamp)| self.element(value, timestamp, next));
        }
        let main = values.into_iter().filter_map(|value| match value {
            Either::First(value) => Some(value),
            Either::Second(_) => None,
        });
        self.main.elements(main, timestamps, next)
    }

    fn watermark<N: Push<F::Out>>(
        &mut self,
        watermark: Timestamp,
        next: &mut N,
    ) -> OperatorResult<Timestamp> {
        self.main.watermark(watermark, next)
    }

    fn next_processing_time(&self) -> Option<Timestamp> {
        self.main.next_processing_time()
    }

    fn processing_time<N: Push<F::Out>>(&mut self, now_ms: Timestamp, next: &mut N) -> OperatorResult<()> {
        self.main.processing_time(now_ms, next)
    }

    fn end_step<N: Push<F::Out>>(&mut self, next: &mut N) -> OperatorResult<()> {
        self.main.end_step(next)
    }

    fn config(&mut self, config: &Arc<ConfigSnapshot>) -> OperatorResult<()> {
        self.main.config(config)
    }

    fn snapshot(&mut self, checkpoint: CheckpointId) -> OperatorResult<Option<SnapshotFn>> {
        let Some(keyed) = self.main.snapshot(checkpoint)? else { return Ok(None) };
        let broadcast = match &self.main.function.broadcast {
            Some(broadcast) if self.subtask == 0 => Some(self.descriptor.snapshot(broadcast.clone())),
            _ => None,
        };
        Ok(Some(Box::new(move |writer| {
            keyed(writer)?;
            broadcast.map_or(Ok(()), |write| write(writer))
        })))
    }
}
