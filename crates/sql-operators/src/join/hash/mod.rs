//! The hash join of two bounded, insert-only inputs. It stores the *build* input, and streams the *probe* input
//! past it.
//!
//! The task normally holds the probe input back until the build input has ended. Where the task cannot do so,
//! early probe rows are [buffered](buffer). If the build rows do not fit in memory, all probe rows are
//! buffered, and both inputs are [joined in partitions](partitioned) at the end.
//!
//! - [`table`]: joins probe rows with build rows in memory, by a [`key_index`] and a [`range_index`]
//! - [`joiner`]: the rows that each join kind emits; [`checkpoint`]: snapshots and restores
//! - [`match_log`]: match flags in incremental checkpoints
//! - [`runtime_filter`]: drops probe rows before they reach the join
//!
//! Invariants: the output is insert-only, and does not depend on how the inputs interleave. The watermark is held
//! back until the last row has been emitted.

mod buffer;
mod checkpoint;
mod joiner;
mod key_index;
mod match_log;
mod partitioned;
mod range_index;
mod runtime_filter;
mod table;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use arrow::array::RecordBatch;
use streamkeeper_dataflow::api::bad_rows::BadRows;
use streamkeeper_dataflow::api::operator::{Operator, OperatorContext, Output};
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::time::{MAX_WATERMARK, MIN_WATERMARK, Timestamp};
use streamkeeper_dataflow::snapshot::state::SnapshotFn;
use streamkeeper_dataflow::spill::memory::MemoryShare;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::expr::ExprRef;
use streamkeeper_sql_expr::spec::{JoinSide, JoinSpec};

use self::buffer::RowBuffer;
pub use self::checkpoint::BUILD_STATE;
use self::checkpoint::StateOwner;
use self::joiner::Joiner;
use self::partitioned::PartitionedJoin;
use self::runtime_filter::{Attempt, BuildKeys};
pub use self::runtime_filter::{KeyChannel, RuntimeFilter};
use self::table::BuildTable;
use super::range::RangeCondition;
use crate::account::{Footprint, SqlOperator};
use crate::keyed::AppendedRows;

/// Specification of a [`HashJoin`].
#[derive(Debug, Clone)]
pub struct HashJoinSpec {
    /// The keys, condition and output.
    pub join: JoinSpec,
    /// The input that is stored.
    pub build: JoinSide,
    /// Whether every subtask receives all build rows. If so, the join kind must emit build rows only in
    /// matched pairs.
    pub is_broadcast: bool,
    /// The position of each output column among the left and right columns. `None` emits a placeholder for a
    /// column that the consumer does not read.
    pub output_columns: Vec<Option<usize>>,
    /// The operands of NOT IN, in a semi or anti join without keys.
    pub not_in: Option<NotInOperands>,
    /// Inequalities that the condition implies. The first two are indexed.
    pub ranges: Vec<RangeCondition>,
    /// The keys whose build values are published to a [`RuntimeFilter`].
    pub filtered_keys: Vec<FilteredKey>,
}

/// A join key that has a [`RuntimeFilter`].
#[derive(Debug, Clone)]
pub struct FilteredKey {
    /// The position among the join's keys.
    pub key: usize,
    /// The channel that passes the build values to the filter.
    pub channel: Arc<KeyChannel>,
}

/// The two operands of NOT IN, which have the same type. The join's condition implies that they are equal, or
/// that one of them is NULL.
#[derive(Debug, Clone)]
pub struct NotInOperands {
    /// The value of a build row.
    pub build: ExprRef,
    /// The value of a probe row.
    pub probe: ExprRef,
}

/// The hash join operator.
pub struct HashJoin {
    joiner: Joiner,
    /// The runtime state. `None` until the operator is opened.
    state: Option<JoinState>,
}

struct JoinState {
    /// The parent memory account of the buffers and the table.
    share: MemoryShare,
    owner: StateOwner,
    attempt: Attempt,
    last_barrier: CheckpointId,
    /// The published build keys. Runtime filters can use the keys until the join drops them.
    published_keys: Vec<Arc<BuildKeys>>,
    build: BuildRows,
    /// The probe rows that have not been joined yet.
    probe: RowBuffer,
    /// The rows to write in the next incremental checkpoint.
    appended: AppendedRows,
}

enum BuildRows {
    /// The build input has not ended, or is too large for one hash table.
    Buffered(RowBuffer),
    Indexed(Box<BuildTable>),
}

impl HashJoin {
    /// Creates a hash join.
    pub fn new(spec: HashJoinSpec) -> Self {
        Self { joiner: Joiner::new(spec), state: None }
    }

    /// Sets the text of the condition, with which the join warns if it tests far more pairs than it has rows.
    #[must_use]
    pub fn with_condition_text(mut self, text: Arc<str>) -> Self {
        self.joiner.condition.monitor.condition = Some(text);
        self
    }
}

fn require_open_state(state: &mut Option<JoinState>) -> OperatorResult<&mut JoinState> {
    state.as_mut().ok_or_else(|| OperatorError::fatal("the hash join was called before it was opened"))
}

impl JoinState {
    /// Indexes the complete build input if it fits in memory, and joins the buffered probe rows.
    fn end_build(&mut self, joiner: &Joiner, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        checkpoint::replay(joiner, self)?;
        let BuildRows::Buffered(rows) = &mut self.build else { return Ok(()) };
        if !BuildTable::fits_in_memory(joiner, rows, &self.share) {
            return Ok(());
        }

        let mut table = BuildTable::new(joiner, rows.take_batches()?, self.share.beside())?;
        self.publish_keys(joiner, &table);
        if self.probe.row_count() > 0 {
            self.appended.force_full_checkpoint();
        }
        self.probe.drain(&mut |batch| table.probe_once(joiner, &batch, out))?;
        self.build = BuildRows::Indexed(Box::new(table));
        Ok(())
    }

    fn publish_keys(&mut self, joiner: &Joiner, table: &BuildTable) {
        let part_count = if joiner.spec.is_broadcast { 1 } else { self.owner.parallelism };
        for FilteredKey { key, channel } in &joiner.spec.filtered_keys {
            let values = Arc::clone(table.column(joiner.build.keys[*key]));
            let keys = BuildKeys {
                attempt: self.attempt.clone(),
                last_barrier: self.last_barrier,
                values,
                part_count,
            };
            self.published_keys.push(channel.publish(self.owner.subtask, keys));
        }
    }
}

impl SqlOperator for HashJoin {
    fn set_bad_rows(&mut self, bad_rows: BadRows) {
        self.joiner.condition.bad_rows = bad_rows;
    }

    fn footprint(&self) -> Footprint<'_> {
        Footprint::managed(self.state.as_ref().map(|state| &state.share))
    }
}

impl Operator<RecordBatch, RecordBatch> for HashJoin {
    fn open(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        let share = MemoryShare::new(context.memory.clone());
        let state = self.state.insert(JoinState {
            owner: StateOwner::new(context),
            attempt: Attempt::from_context(context),
            last_barrier: 0,
            published_keys: Vec::new(),
            build: BuildRows::Buffered(RowBuffer::new(&share)),
            probe: RowBuffer::new(&share),
            appended: AppendedRows::default(),
            share,
        });
        checkpoint::restore(&self.joiner, context, state)
    }

    fn on_batch(
        &mut self,
        input: usize,
        batch: RecordBatch,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        streamkeeper_sql_expr::work::count(batch.num_rows());
        self.joiner.condition.monitor.input_rows += batch.num_rows() as u64;
        let joiner = &self.joiner;
        let state = require_open_state(&mut self.state)?;
        match (&mut state.build, input == joiner.build.input) {
            (BuildRows::Indexed(table), false) => table.probe_once(joiner, &batch, out),
            (BuildRows::Buffered(_), false) => {
                let stored = joiner.probe.to_stored(&batch)?;
                state.appended.push(input, &stored)?;
                if state.appended.is_deferred() { Ok(()) } else { state.probe.push(stored) }
            }
            (BuildRows::Buffered(rows), true) => {
                let stored = joiner.build.to_stored(&batch)?;
                if !state.owner.writes_build_rows(joiner) {
                    return rows.push(stored);
                }
                state.appended.push(input, &stored)?;
                if state.appended.is_deferred() { Ok(()) } else { rows.push(stored) }
            }
            (BuildRows::Indexed(_), true) => {
                Err(OperatorError::fatal("the hash join received a build row after the end of that input"))
            }
        }
    }

    fn on_input_end(&mut self, input: usize, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        if input != self.joiner.build.input {
            return Ok(());
        }
        require_open_state(&mut self.state)?.end_build(&self.joiner, out)
    }

    fn on_watermark(&mut self, _: Timestamp, _: &mut dyn Output<RecordBatch>) -> OperatorResult<Timestamp> {
        Ok(MIN_WATERMARK)
    }

    fn builds_on(&mut self, _checkpoint: CheckpointId) {
        if let Some(state) = &mut self.state {
            state.appended.may_list_runs = true;
        }
    }

    fn snapshot(&mut self, barrier: CheckpointId) -> OperatorResult<Option<SnapshotFn>> {
        let state = require_open_state(&mut self.state)?;
        state.last_barrier = barrier;
        Ok(Some(checkpoint::snapshot(&self.joiner, state)?))
    }

    fn finish(&mut self, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        let joiner = &self.joiner;
        let state = require_open_state(&mut self.state)?;
        state.end_build(joiner, out)?;
        state.appended.force_full_checkpoint();

        match &mut state.build {
            BuildRows::Indexed(table) => table.finish(joiner, out)?,
            BuildRows::Buffered(build) => {
                PartitionedJoin::new(joiner, &state.share, out).join(build, &mut state.probe)?;
            }
        }

        state.published_keys.clear();
        if !state.owner.checkpoints_for_others(joiner) {
            state.build = BuildRows::Buffered(RowBuffer::new(&state.share));
        }
        out.watermark(MAX_WATERMARK)
    }
}
