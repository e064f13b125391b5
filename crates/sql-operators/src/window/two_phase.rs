//! Two-phase (local-global) window aggregation. Each subtask pre-aggregates by key and slice before the
//! shuffle, and the partial results are merged after it. This shuffles fewer rows, and spreads a hot key over
//! all subtasks.
//!
//! Invariant: the local phase flushes at every barrier and watermark, so it has no state.

use arrow::array::RecordBatch;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::{Operator, OperatorContext, Output};
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::spill::memory::MemoryShare;
use streamkeeper_sql_expr::spec::WindowAggregateSpec;

use super::sliced::SlicedAggregate;
use crate::account::{Footprint, SqlOperator};
use crate::window_rows::not_open_error;

/// Maximum number of rows that the local phase consumes before it flushes its partial results.
const MAX_LOCAL_ROWS: usize = 1 << 18;

/// Pre-aggregates by key and slice before the shuffle. Only
/// [`WindowAggregate::of_groups`](super::WindowAggregate::of_groups) can consume its output, which is
/// partitioned by [`LocalWindowAggregate::output_keys`].
pub struct LocalWindowAggregate {
    spec: WindowAggregateSpec,
    slices: Option<SlicedAggregate>,
    buffered_rows: usize,
    memory_share: Option<MemoryShare>,
}

impl LocalWindowAggregate {
    /// Creates the local phase of `spec`, which must not use SESSION windows.
    pub fn new(spec: WindowAggregateSpec) -> Self {
        Self { spec, slices: None, buffered_rows: 0, memory_share: None }
    }

    /// Indices of the key columns in the output.
    pub fn output_keys(spec: &WindowAggregateSpec) -> Vec<usize> {
        (3..3 + spec.keys.len()).collect()
    }
}

impl SqlOperator for LocalWindowAggregate {
    fn footprint(&self) -> Footprint<'_> {
        Footprint::managed(self.memory_share.as_ref())
    }
}

impl Operator<RecordBatch, RecordBatch> for LocalWindowAggregate {
    fn open(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        self.memory_share = Some(MemoryShare::new(context.memory.clone()));
        self.slices = Some(SlicedAggregate::new(&self.spec)?);
        Ok(())
    }

    fn on_batch(
        &mut self,
        _input: usize,
        batch: RecordBatch,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        self.buffered_rows += batch.num_rows();
        // Late rows are added too, because the global phase decides which rows are late.
        let slices = self.slices.as_mut().ok_or_else(not_open_error)?;
        slices.add(&batch)?;

        // Under memory pressure, this operator flushes its partial results instead of spilling.
        let is_too_large =
            self.memory_share.as_mut().ok_or_else(not_open_error)?.is_too_large(slices.memory_bytes());
        if is_too_large || self.buffered_rows >= MAX_LOCAL_ROWS { self.flush(out) } else { Ok(()) }
    }

    fn on_watermark(
        &mut self,
        watermark: Timestamp,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<Timestamp> {
        if self.slices.as_ref().is_some_and(|slices| slices.has_due_window(watermark)) {
            self.flush(out)?;
        }
        Ok(watermark)
    }

    fn flush(&mut self, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        self.buffered_rows = 0;
        self.memory_share.as_mut().ok_or_else(not_open_error)?.is_too_large(0);
        self.slices.as_mut().ok_or_else(not_open_error)?.take_groups(out)
    }

    fn finish(&mut self, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        self.flush(out)
    }
}
