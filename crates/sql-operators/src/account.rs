//! Memory accounting, which is mandatory for every SQL operator.
//!
//! The planner builds a node only from a [`SqlOperator`], and runs it inside [`AccountedOperator`]. An
//! operator that buffers rows therefore does not compile until it declares how they are charged.
//!
//! Invariant: after each call that can grow an operator, its memory is charged and checked. An operator that
//! is declared stateless fails if it snapshots state or emits rows outside of `on_batch`.

use std::rc::Rc;
use std::sync::Arc;

use arrow::array::RecordBatch;
use streamkeeper_dataflow::api::bad_rows::BadRows;
use streamkeeper_dataflow::api::operator::{Operator, OperatorContext, Output};
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::time::{Clock, SystemClock, Timestamp};
use streamkeeper_dataflow::data::live_config::ConfigSnapshot;
use streamkeeper_dataflow::snapshot::state::SnapshotFn;
use streamkeeper_dataflow::spill::memory::{MemoryShare, StateMemory};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::WarningKind;
use streamkeeper_sql_expr::udf::TaskWorkers;

use crate::gather::{GatherLimits, Gatherer};
use crate::input_screen::InputScreen;
use crate::result_screen::{ResultScreen, ResultScreenSpec};

/// The memory that an operator retains between two calls.
#[derive(Debug, Clone, Copy)]
pub enum Footprint<'a> {
    /// The operator retains nothing: each batch is processed independently.
    Stateless,
    /// The operator retains this many bytes, which cannot spill. [`AccountedOperator`] charges them to the
    /// memory budget.
    Resident(usize),
    /// The operator charges this memory account itself, because it spills or grows within a single call.
    Managed(&'a MemoryShare),
}

impl<'a> Footprint<'a> {
    /// The footprint of an operator that charges its own memory account. `share` is `None` until it is
    /// opened.
    pub(crate) fn managed(share: Option<&'a MemoryShare>) -> Self {
        share.map_or(Self::Resident(0), Self::Managed)
    }
}

/// The state TTL options that the planner sets. They do not include the operator's own TTL.
#[derive(Debug, Clone, Copy)]
pub struct TtlOptions {
    /// Whether the rows and values of a key expire individually. Older plan versions expire only whole keys.
    pub expires_entries: bool,
    /// Whether upstream state expires, so that retractions may not match earlier rows.
    pub has_upstream_ttl: bool,
    /// An option with which the user skips input or state, so that a retraction may arrive without its row,
    /// and the kind of the warning about that.
    pub skipping_option: Option<(&'static str, WarningKind)>,
}

/// An operator that the planner can put into a job.
pub trait SqlOperator: Operator<RecordBatch, RecordBatch> {
    /// Sets where the operator reports its bad rows. It is called before the operator is opened or reassigned.
    /// A wrapping operator must forward the call.
    fn set_bad_rows(&mut self, bad_rows: BadRows) {
        let _ = bad_rows;
    }

    /// The memory that the operator currently retains. Called after every batch, so it must be cheap.
    fn footprint(&self) -> Footprint<'_>;

    /// Sets the TTL options before the operator is opened. A wrapper of a keyed operator must forward the
    /// call.
    fn set_ttl_options(&mut self, options: TtlOptions) {
        let _ = options;
    }
}

/// Runs an operator, and charges its [`Footprint`].
pub struct AccountedOperator {
    inner: Box<dyn SqlOperator>,
    name: String,
    memory: Option<Arc<StateMemory>>,
    /// The memory account for resident bytes. It is opened lazily, because each open account reduces the fair
    /// share of the others.
    resident_share: Option<MemoryShare>,
    /// Keeps the task's UDF instances open.
    udf_workers: Option<Rc<TaskWorkers>>,
    result_screen: Option<ResultScreen>,
    input_screens: Vec<InputScreen>,
    bad_rows: BadRows,
    gatherer: Option<Gatherer>,
    clock: Arc<dyn Clock>,
}

/// The output that a stateless operator gets outside of `on_batch`. It rejects all rows. The field is the
/// operator's name.
struct RejectingOutput<'a>(&'a str);

impl Output<RecordBatch> for RejectingOutput<'_> {
    fn emit(&mut self, _batch: RecordBatch) -> OperatorResult<()> {
        Err(not_stateless_error(self.0))
    }
}

fn not_stateless_error(name: &str) -> OperatorError {
    OperatorError::fatal(format!(
        "operator {name} is declared stateless, but retains rows without a memory account; this is a bug, \
         please report it"
    ))
}

impl AccountedOperator {
    pub fn new(inner: Box<dyn SqlOperator>) -> Self {
        Self {
            inner,
            name: String::new(),
            memory: None,
            resident_share: None,
            udf_workers: None,
            result_screen: None,
            input_screens: Vec::new(),
            bad_rows: BadRows::default(),
            gatherer: None,
            clock: Arc::new(SystemClock),
        }
    }

    /// Gathers the batches of an operator with one input into mini-batches.
    #[must_use]
    pub fn with_gathered_input(self, limits: Option<GatherLimits>) -> Self {
        Self { gatherer: limits.map(Gatherer::new), ..self }
    }

    /// Applies the policy for bad rows to the results of the operator's aggregate functions.
    #[must_use]
    pub fn with_result_screen(self, spec: Option<ResultScreenSpec>) -> Self {
        Self { result_screen: spec.map(ResultScreen::new), ..self }
    }

    /// Applies the policy for bad rows to the input rows on which the operator would fail.
    #[must_use]
    pub fn with_input_screens(self, input_screens: Vec<InputScreen>) -> Self {
        Self { input_screens, ..self }
    }

    fn set_bad_rows(&mut self, bad_rows: BadRows) {
        if let Some(screen) = &mut self.result_screen {
            screen.bad_rows = bad_rows.clone();
        }
        self.inner.set_bad_rows(bad_rows.clone());
        self.bad_rows = bad_rows;
    }

    fn is_stateless(&self) -> bool {
        matches!(self.inner.footprint(), Footprint::Stateless)
    }

    fn charge_memory(&mut self) -> OperatorResult<()> {
        match self.inner.footprint() {
            Footprint::Stateless => Ok(()),
            Footprint::Managed(share) => share.check_growth(0),
            Footprint::Resident(bytes) => {
                if bytes > 0 && self.resident_share.is_none() {
                    self.resident_share = self.memory.clone().map(MemoryShare::new);
                }
                let Some(share) = &mut self.resident_share else { return Ok(()) };
                // Resident bytes cannot spill, but charging them makes other operators free memory.
                share.is_too_large(bytes);
                share.check_growth(0)
            }
        }
    }

    /// Calls the inner operator, after it has got all earlier rows, and charges its memory. Fails if a stateless
    /// operator emits rows in the call.
    fn call_inner<T>(
        &mut self,
        out: &mut dyn Output<RecordBatch>,
        call: impl FnOnce(&mut dyn SqlOperator, &mut dyn Output<RecordBatch>) -> OperatorResult<T>,
    ) -> OperatorResult<T> {
        if self.is_stateless() {
            return call(self.inner.as_mut(), &mut RejectingOutput(&self.name));
        }
        self.process_gathered(out)?;
        self.call_emitting(out, call)
    }

    /// Like [`Self::call_inner`], for a call in which any operator may emit rows.
    fn call_emitting<T>(
        &mut self,
        out: &mut dyn Output<RecordBatch>,
        call: impl FnOnce(&mut dyn SqlOperator, &mut dyn Output<RecordBatch>) -> OperatorResult<T>,
    ) -> OperatorResult<T> {
        let result = match &self.result_screen {
            Some(screen) => screen.run(out, |out| call(self.inner.as_mut(), out))?,
            None => call(self.inner.as_mut(), out)?,
        };
        self.charge_memory()?;
        Ok(result)
    }

    fn gather(&mut self, batch: RecordBatch, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        if self.gatherer.as_ref().is_some_and(|gatherer| !gatherer.fits(&batch)) {
            self.process_gathered(out)?;
        }
        if let Some(gatherer) = &mut self.gatherer {
            gatherer.push(batch, self.clock.now_ms());
        }
        if self.gatherer.as_ref().is_some_and(Gatherer::is_full) {
            self.process_gathered(out)?;
        }
        Ok(())
    }

    fn process_gathered(&mut self, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        let Some(gatherer) = &mut self.gatherer else { return Ok(()) };
        let Some(batch) = gatherer.take()? else { return Ok(()) };
        self.call_emitting(out, |inner, out| inner.on_batch(0, batch, out))
    }

    fn gathered_due_at(&self) -> Option<Timestamp> {
        self.gatherer.as_ref()?.due_at()
    }

    fn check_snapshot(&self, has_state: bool) -> OperatorResult<()> {
        debug_assert!(self.gathered_due_at().is_none(), "a barrier must flush the gathered rows");
        if has_state && self.is_stateless() { Err(not_stateless_error(&self.name)) } else { Ok(()) }
    }
}

// Require every method, because one that is not forwarded would silently use the trait's default.
#[deny(clippy::missing_trait_methods)]
impl Operator<RecordBatch, RecordBatch> for AccountedOperator {
    fn open(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        self.name.clone_from(&context.name);
        self.memory = Some(Arc::clone(&context.memory));
        self.clock = Arc::clone(&context.clock);
        self.udf_workers.replace(TaskWorkers::enter(context));
        self.set_bad_rows(context.bad_rows());
        self.inner.open(context).map_err(|error| context.bad_rows().with_remedy(error))?;
        self.charge_memory()
    }

    fn on_batch(
        &mut self,
        input: usize,
        mut batch: RecordBatch,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        if let Some(screen) = self.input_screens.iter().find(|screen| screen.input == input) {
            batch = screen.valid_rows(batch, &self.bad_rows)?;
            if batch.num_rows() == 0 {
                return Ok(());
            }
        }
        if self.gatherer.is_some() {
            debug_assert_eq!(input, 0);
            return self.gather(batch, out);
        }
        self.call_emitting(out, |inner, out| inner.on_batch(input, batch, out))
    }

    fn on_input_watermark(&mut self, input: usize, watermark: Timestamp) {
        self.inner.on_input_watermark(input, watermark);
    }

    fn on_input_end(&mut self, input: usize, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        self.call_inner(out, |inner, out| inner.on_input_end(input, out))
    }

    fn on_watermark(
        &mut self,
        watermark: Timestamp,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<Timestamp> {
        self.call_inner(out, |inner, out| inner.on_watermark(watermark, out))
    }

    fn wants_input(&self) -> bool {
        self.inner.wants_input()
    }

    fn is_drained(&self) -> bool {
        self.inner.is_drained()
    }

    fn is_full(&self) -> bool {
        self.inner.is_full()
    }

    fn delays_end_of_input(&self) -> bool {
        self.inner.delays_end_of_input()
    }

    fn take_watermark(&mut self, out: &mut dyn Output<RecordBatch>) -> OperatorResult<Option<Timestamp>> {
        // The task asks after every batch, so the call must not end a mini-batch.
        if self.gathered_due_at().is_some() {
            return Ok(None);
        }
        self.call_inner(out, |inner, out| inner.take_watermark(out))
    }

    fn on_idle(&mut self, idle: bool) -> Option<bool> {
        self.inner.on_idle(idle)
    }

    fn take_idle(&mut self) -> Option<bool> {
        self.inner.take_idle()
    }

    fn next_processing_time(&self) -> Option<Timestamp> {
        self.inner.next_processing_time().into_iter().chain(self.gathered_due_at()).min()
    }

    fn on_processing_time(
        &mut self,
        now_ms: Timestamp,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        self.call_inner(out, |inner, out| inner.on_processing_time(now_ms, out))
    }

    fn flush(&mut self, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        self.call_inner(out, |inner, out| inner.flush(out))
    }

    fn waits_for_cuts(&self) -> bool {
        self.inner.waits_for_cuts()
    }

    fn on_consistent_cut(&mut self, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        self.call_inner(out, |inner, out| inner.on_consistent_cut(out))
    }

    fn before_stop(&mut self, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        self.call_inner(out, |inner, out| inner.before_stop(out))
    }

    fn builds_on(&mut self, checkpoint: CheckpointId) {
        self.inner.builds_on(checkpoint);
    }

    fn declines_checkpoint(&self) -> bool {
        self.inner.declines_checkpoint()
    }

    fn snapshot(&mut self, checkpoint: CheckpointId) -> OperatorResult<Option<SnapshotFn>> {
        let snapshot = self.inner.snapshot(checkpoint)?;
        self.check_snapshot(snapshot.is_some())?;
        Ok(snapshot)
    }

    fn snapshot_parts(
        &mut self,
        uid: &str,
        checkpoint: CheckpointId,
        into: &mut Vec<(String, SnapshotFn)>,
    ) -> OperatorResult<()> {
        let before = into.len();
        self.inner.snapshot_parts(uid, checkpoint, into)?;
        self.check_snapshot(into.len() > before)
    }

    fn on_config(&mut self, config: &Arc<ConfigSnapshot>) -> OperatorResult<()> {
        self.inner.on_config(config)
    }

    fn on_checkpoint_complete(&mut self, checkpoint: CheckpointId) -> OperatorResult<()> {
        self.inner.on_checkpoint_complete(checkpoint)
    }

    fn is_reassignable(&self) -> bool {
        self.inner.is_reassignable()
    }

    fn reassign(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        self.udf_workers.replace(TaskWorkers::enter(context));
        self.set_bad_rows(context.bad_rows());
        self.inner.reassign(context)?;
        self.charge_memory()
    }

    fn finish(&mut self, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        self.call_inner(out, |inner, out| inner.finish(out))
    }
}

#[cfg(test)]
mod tests {
    use streamkeeper_dataflow::spill::machine::MemoryLimit;
    use streamkeeper_types::schema::{DataType, Field};

    use super::*;
    use crate::harness::{Harness, batch};

    const BATCH_BYTES: usize = 3 << 20;

    /// Holds all batches until the input ends.
    struct Buffer {
        batches: Vec<RecordBatch>,
        claims_stateless: bool,
    }

    impl SqlOperator for Buffer {
        fn footprint(&self) -> Footprint<'_> {
            match self.claims_stateless {
                true => Footprint::Stateless,
                false => Footprint::Resident(self.batches.len() * BATCH_BYTES),
            }
        }
    }

    impl Operator<RecordBatch, RecordBatch> for Buffer {
        fn open(&mut self, _: &OperatorContext) -> OperatorResult<()> {
            Ok(())
        }

        fn on_batch(
            &mut self,
            _: usize,
            rows: RecordBatch,
            _: &mut dyn Output<RecordBatch>,
        ) -> OperatorResult<()> {
            self.batches.push(rows);
            Ok(())
        }

        fn snapshot(&mut self, _: CheckpointId) -> OperatorResult<Option<SnapshotFn>> {
            Ok(Some(Box::new(|_| Ok(()))))
        }

        fn finish(&mut self, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
            self.batches.drain(..).try_for_each(|rows| out.emit(rows))
        }
    }

    fn open(claims_stateless: bool) -> (Arc<StateMemory>, Harness, RecordBatch) {
        let exhausted = || Some(MemoryLimit { all: 1 << 30, free: 0 });
        let memory = Arc::new(StateMemory::new(BATCH_BYTES, std::env::temp_dir()).on(exhausted));
        let buffer = AccountedOperator::new(Box::new(Buffer { batches: Vec::new(), claims_stateless }));
        let task = Harness::restore_within(memory.clone(), buffer, &[], 0, 1).unwrap();
        (memory, task, batch(&[Field::new("k", DataType::string())], false, &["a"]).unwrap())
    }

    #[test]
    fn resident_bytes_are_charged_and_released_and_fail_the_job_when_out_of_memory() {
        let (memory, mut task, rows) = open(false);
        task.push(0, rows.clone()).unwrap();
        assert_eq!(memory.used(), BATCH_BYTES);
        task.finish().unwrap();
        assert_eq!((memory.used(), task.take().len()), (0, 1));
        task.push(0, rows.clone()).unwrap();
        let error = task.push(0, rows).unwrap_err();
        assert!(error.to_string().contains("out of memory"), "{error}");
    }

    #[test]
    fn buffering_operator_that_is_declared_stateless_fails() {
        let (_, mut task, rows) = open(true);
        task.push(0, rows).unwrap();
        for error in [task.snapshot().unwrap_err(), task.finish().unwrap_err()] {
            assert!(error.to_string().contains("is declared stateless"), "{error}");
        }
    }
}
