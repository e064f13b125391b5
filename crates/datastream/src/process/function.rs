//! `ProcessFunction` and its operator.
//!
//! Invariant: `initialize_state` and `open` are called once, before the first record. `snapshot_state` is
//! called between records.

use std::sync::Arc;

use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::data::live_config::ConfigSnapshot;
use streamkeeper_dataflow::snapshot::state::SnapshotFn;

use super::{ProcessContext, Runtime, TaskInfo};
use crate::Data;
use crate::chain::{Logic, Push, Stage};
use crate::collector::Collector;
use crate::error::{Result, operator_error};
use crate::state::{OperatorStateReader, OperatorStateWriter};

/// Processes a stream one record at a time, without keyed state.
///
/// The function's fields are lost on a failure, unless `snapshot_state` writes them to each checkpoint, as
/// with Flink's `CheckpointedFunction`.
///
/// ```
/// use streamkeeper_datastream::state::{OperatorStateReader, OperatorStateWriter};
/// use streamkeeper_datastream::{Collector, OperatorHarness, ProcessContext, ProcessFunction, Result};
///
/// /// Emits records in pairs.
/// #[derive(Clone, Default)]
/// struct Pairs(Vec<u32>);
///
/// impl ProcessFunction<u32> for Pairs {
///     type Out = (u32, u32);
///
///     fn initialize_state(&mut self, state: &OperatorStateReader<'_>) -> Result {
///         self.0 = state.list_state("waiting")?;
///         Ok(())
///     }
///     fn snapshot_state(&mut self, state: &mut OperatorStateWriter) -> Result {
///         state.list_state("waiting", self.0.iter().copied())
///     }
///     fn process_element(&mut self, n: u32, _: &mut ProcessContext<'_>, out: &mut Collector<(u32, u32)>) -> Result {
///         match self.0.pop() {
///             Some(first) => out.collect((first, n)),
///             None => self.0.push(n),
///         }
///         Ok(())
///     }
/// }
///
/// let mut harness = OperatorHarness::new(|numbers| numbers.process(Pairs::default()))?;
/// harness.push(1, 0)?;
/// let snapshot = harness.snapshot()?;
/// let mut restored = harness.restore(&snapshot, 0, 1)?;
/// restored.push(2, 5)?;
/// assert_eq!(restored.take_records(), [((1, 2), 5)]);
/// # Ok::<(), streamkeeper_datastream::Error>(())
/// ```
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a `ProcessFunction` of records of type `{I}`",
    label = "cannot process `{I}`",
    note = "a function with timers or state for each key is a `KeyedProcessFunction`: the stream needs `key_by` before `process`"
)]
pub trait ProcessFunction<I>: Clone + Send + Sync + 'static {
    /// The type of the output records.
    type Out: Data;

    /// Restores the function's operator state. Called once in each subtask, before `open`.
    ///
    /// # Errors
    /// Any error fails the task.
    fn initialize_state(&mut self, state: &OperatorStateReader<'_>) -> Result {
        let _ = state;
        Ok(())
    }

    /// Writes the function's operator state to a checkpoint.
    ///
    /// # Errors
    /// Any error fails the task.
    fn snapshot_state(&mut self, state: &mut OperatorStateWriter) -> Result {
        let _ = state;
        Ok(())
    }

    /// Called once in each subtask, before the first record.
    ///
    /// # Errors
    /// Any error fails the task.
    fn open(&mut self, info: &TaskInfo) -> Result {
        let _ = info;
        Ok(())
    }

    /// Processes a record.
    ///
    /// # Errors
    /// Any error fails the task.
    fn process_element(
        &mut self,
        value: I,
        context: &mut ProcessContext<'_>,
        out: &mut Collector<Self::Out>,
    ) -> Result;
}

/// The stage of a [`ProcessFunction`].
#[derive(Clone)]
pub struct Process<F>(pub(crate) F);

/// The operator that runs one [`ProcessFunction`] in a subtask.
pub struct ProcessLogic<F, O> {
    function: F,
    runtime: Runtime,
    out: Collector<O>,
}

impl<I: 'static, F: ProcessFunction<I>> Stage<I> for Process<F> {
    type Out = F::Out;
    type Logic = ProcessLogic<F, F::Out>;

    fn logic(&self) -> Self::Logic {
        ProcessLogic { function: self.0.clone(), runtime: Runtime::default(), out: Collector::default() }
    }
}

impl<I, F: ProcessFunction<I>> Logic<I> for ProcessLogic<F, F::Out> {
    type Out = F::Out;

    fn open(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        self.runtime = Runtime::new(context);
        let state = OperatorStateReader::new(&context.restored);
        self.function.initialize_state(&state).map_err(operator_error)?;
        self.function.open(&TaskInfo::new(context)).map_err(operator_error)
    }

    #[inline]
    fn element<N: Push<F::Out>>(
        &mut self,
        value: I,
        timestamp: Timestamp,
        next: &mut N,
    ) -> OperatorResult<()> {
        self.out.set_timestamp(timestamp);
        self.function
            .process_element(value, &mut self.runtime.context(timestamp), &mut self.out)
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
        let mut state = OperatorStateWriter::default();
        self.function.snapshot_state(&mut state).map_err(operator_error)?;
        Ok(state.into_snapshot())
    }
}
