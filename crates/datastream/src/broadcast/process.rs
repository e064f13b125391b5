//! `BroadcastProcessFunction` and its operator.

use std::sync::Arc;

use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::data::batch::Either;
use streamkeeper_dataflow::data::live_config::ConfigSnapshot;
use streamkeeper_dataflow::snapshot::state::SnapshotFn;

use super::state::BroadcastDescriptor;
use crate::Data;
use crate::chain::{Logic, Push, Stage};
use crate::collector::Collector;
use crate::error::{Result, operator_error};
use crate::process::{ProcessContext, Runtime, TaskInfo};

/// Processes a non-keyed stream together with a broadcast stream. It has broadcast state, but no keyed state.
///
/// ```
/// use streamkeeper_datastream::{
///     BroadcastProcessFunction, BroadcastState, Collector, MapStateDescriptor, ProcessContext, Result,
///     StreamExecutionEnvironment,
/// };
///
/// /// Emits only the words that the broadcast stream has allowed.
/// #[derive(Clone)]
/// struct Allowed;
///
/// impl BroadcastProcessFunction<String, String> for Allowed {
///     type Out = String;
///     type Broadcast = BroadcastState<String, ()>;
///
///     fn process_element(
///         &mut self,
///         word: String,
///         allowed: &Self::Broadcast,
///         _: &mut ProcessContext<'_>,
///         out: &mut Collector<String>,
///     ) -> Result {
///         if allowed.contains(&word) {
///             out.collect(word);
///         }
///         Ok(())
///     }
///
///     fn process_broadcast_element(
///         &mut self,
///         word: String,
///         allowed: &mut Self::Broadcast,
///         _: &mut ProcessContext<'_>,
///         _: &mut Collector<String>,
///     ) -> Result {
///         allowed.put(word, ());
///         Ok(())
///     }
/// }
///
/// let env = StreamExecutionEnvironment::new();
/// let rules = env.from_collection(["be"].map(String::from)).broadcast_state(MapStateDescriptor::new("allowed"));
/// let words = env.from_collection(["to", "be"].map(String::from));
/// let allowed = words.connect(rules).process(Allowed).collect();
/// env.execute("allowed")?;
/// // The streams are not ordered, so a word that arrives before its rule is dropped.
/// assert!(allowed.take().iter().all(|word| word == "be"));
/// # Ok::<(), streamkeeper_datastream::Error>(())
/// ```
pub trait BroadcastProcessFunction<I, R>: Clone + Send + Sync + 'static {
    /// The type of the output records.
    type Out: Data;
    /// The broadcast state. It must match the descriptor passed to [`crate::DataStream::broadcast_state`].
    type Broadcast: Clone + Send + Sync + 'static;

    /// Called once in each subtask, before the first record.
    ///
    /// # Errors
    /// Any error fails the task.
    fn open(&mut self, info: &TaskInfo) -> Result {
        let _ = info;
        Ok(())
    }

    /// Processes a record of the main stream.
    ///
    /// # Errors
    /// Any error fails the task.
    fn process_element(
        &mut self,
        value: I,
        broadcast: &Self::Broadcast,
        context: &mut ProcessContext<'_>,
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
        context: &mut ProcessContext<'_>,
        out: &mut Collector<Self::Out>,
    ) -> Result;
}

/// The stage of a [`BroadcastProcessFunction`].
#[derive(Clone)]
pub struct Broadcast<F, D> {
    pub(crate) function: F,
    pub(crate) descriptor: D,
}

/// The operator that runs one [`BroadcastProcessFunction`] in a subtask.
pub struct BroadcastLogic<F, D: BroadcastDescriptor, O> {
    function: F,
    descriptor: D,
    broadcast: Option<D::State>,
    subtask: usize,
    runtime: Runtime,
    out: Collector<O>,
}

impl<I: 'static, R: 'static, F, D> Stage<Either<I, R>> for Broadcast<F, D>
where
    D: BroadcastDescriptor,
    F: BroadcastProcessFunction<I, R, Broadcast = D::State>,
{
    type Out = F::Out;
    type Logic = BroadcastLogic<F, D, F::Out>;

    fn logic(&self) -> Self::Logic {
        BroadcastLogic {
            function: self.function.clone(),
            descriptor: self.descriptor.clone(),
            broadcast: None,
            subtask: 0,
            runtime: Runtime::default(),
            out: Collector::default(),
        }
    }
}

impl<I, R, F, D> Logic<Either<I, R>> for BroadcastLogic<F, D, F::Out>
where
    D: BroadcastDescriptor,
    F: BroadcastProcessFunction<I, R, Broadcast = D::State>,
{
    type Out = F::Out;

    fn open(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        self.subtask = context.subtask;
        self.runtime = Runtime::new(context);
        self.broadcast = Some(self.descriptor.restore(&context.restored)?);
        self.function.open(&TaskInfo::new(context)).map_err(operator_error)
    }

    #[inline]
    fn element<N: Push<F::Out>>(
        &mut self,
        value: Either<I, R>,
        timestamp: Timestamp,
        next: &mut N,
    ) -> OperatorResult<()> {
        let Some(broadcast) = &mut self.broadcast else { return Ok(()) };
        self.out.set_timestamp(timestamp);
        let mut context = self.runtime.context(timestamp);
        match value {
            Either::First(value) => {
                self.function.process_element(value, broadcast, &mut context, &mut self.out)
            }
            Either::Second(value) => {
                self.function.process_broadcast_element(value, broadcast, &mut context, &mut self.out)
            }
        }
        .map_err(operator_error)?;
        self.out.drain(next)
    }

    fn watermark<N: Push<F::Out>>(&mut self, watermark: Timestamp, _: &mut N) -> OperatorResult<Timestamp> {
        self.runtime.watermark = watermark;
        Ok(watermark)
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
        match &self.broadcast {
            Some(broadcast) if self.subtask == 0 => Ok(Some(self.descriptor.snapshot(broadcast.clone()))),
            _ => Ok(None),
        }
    }
}
