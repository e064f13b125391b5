//! The local phase of a two-phase `GROUP BY` over insert-only input. Each subtask aggregates its rows before the
//! shuffle, and emits *partial results*, which [`GroupAggregate`](super::GroupAggregate) merges. This shuffles
//! fewer rows, and spreads a hot key over all subtasks.
//!
//! A partial result has its keys in the same columns as an input row, followed by the state of the functions.
//! The global phase recognizes it by the names of those columns. It is therefore the same operator, with the same
//! state, as without a local phase.
//!
//! If pre-aggregation barely reduces the row count, the operator *bypasses* its hash table for a while, and
//! turns each row into a partial result of its own.
//!
//! Invariants: merging the partial results in any order yields exactly the results of the rows. The operator
//! flushes at every barrier, so it has no state.

use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray, NullArray, RecordBatch};
use arrow::datatypes::{DataType as ArrowType, Decimal128Type, Field as ArrowField, Schema, SchemaRef};
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::{Operator, OperatorContext, Output};
use streamkeeper_dataflow::base::time::{MAX_WATERMARK, Timestamp};
use streamkeeper_dataflow::spill::memory::MemoryShare;
use streamkeeper_sql_expr::expr::aggregate::AggregateFunction as F;
use streamkeeper_sql_expr::spec::{AggregateCall, GroupAggregateSpec};

use super::OUTPUT_ROWS;
use crate::account::{Footprint, SqlOperator};
use crate::aggregate::Aggregates;
use crate::join::{key_types, placeholder_key_table};
use crate::keys::{GroupTable, key_columns};

/// The name prefix of the state columns of a partial result.
const PARTIAL_COLUMN_PREFIX: &str = "$partial_result_";

/// The size at which the hash table is flushed. A table of this size mostly stays in the CPU cache.
const MAX_TABLE_BYTES: usize = 4 << 20;

/// The hash table is flushed after this many rows, so that a sum of narrow decimals cannot overflow.
const MAX_PENDING_ROWS: usize = 1 << 24;

/// A decimal is *narrow* if its unscaled value has at most this many bits, as any value of 29 digits does.
const NARROW_DECIMAL_BITS: u32 = 99;
const NARROW_DECIMAL_DIGITS: u8 = 29;

/// Minimum number of rows in a sample that measures how well the hash table reduces its input.
const MIN_SAMPLE_ROWS: usize = 8192;

/// The number of rows that bypass the hash table after a sample with too few repeated keys, as a multiple of
/// the sample's row count.
const BYPASS_FACTOR: usize = 32;

/// Pre-aggregates the input of a [`GroupAggregate`](super::GroupAggregate) before the shuffle.
pub struct LocalGroupAggregate {
    spec: GroupAggregateSpec,
    /// Whether partial results accumulate over several batches. Otherwise no row is delayed.
    is_buffering: bool,
    /// The sampler that decides when rows bypass the hash table, or `None` if they never do.
    bypass: Option<Bypass>,
    schema: SchemaRef,
    table: GroupTable,
    aggregates: Aggregates,
    /// The number of input rows in the hash table.
    pending_rows: usize,
    /// The memory account. `None` unless the operator is buffering.
    share: Option<MemoryShare>,
}

impl LocalGroupAggregate {
    /// Whether the aggregation has exactly the same results in two phases.
    pub fn supports(spec: &GroupAggregateSpec) -> bool {
        let has_columns = !spec.keys.is_empty() || !spec.aggregates.is_empty();
        has_columns && !spec.input_changelog && spec.aggregates.iter().all(merges_exactly)
    }

    /// Creates the local phase of an aggregation that it [supports](Self::supports).
    pub fn new(spec: GroupAggregateSpec) -> Self {
        debug_assert!(Self::supports(&spec));
        Self {
            spec,
            is_buffering: false,
            bypass: Some(Bypass::default()),
            schema: Arc::new(Schema::empty()),
            table: placeholder_key_table(),
            aggregates: Aggregates::default(),
            pending_rows: 0,
            share: None,
        }
    }

    /// Sets whether partial results may be buffered until a barrier. This suits an aggregation that emits
    /// only at the end of its input.
    #[must_use]
    pub fn with_buffering(self, is_buffering: bool) -> Self {
        Self { is_buffering, ..self }
    }

    /// Sets whether the hash table is bypassed while it barely reduces the row count.
    #[must_use]
    pub fn with_bypass(self, is_enabled: bool) -> Self {
        Self { bypass: is_enabled.then(Bypass::default), ..self }
    }

    fn clear(&mut self) -> OperatorResult<()> {
        self.table = GroupTable::new(&key_types(&self.spec.input, &self.spec.keys))?;
        self.aggregates = Aggregates::new(&self.spec.aggregates, false)?;
        self.pending_rows = 0;
        if let Some(share) = &mut self.share {
            share.is_too_large(0);
        }
        Ok(())
    }

    fn partial_schema(&self) -> SchemaRef {
        let key_field = |column: usize| {
            let field = &self.spec.input[column];
            let is_key = self.spec.keys.contains(&column);
            ArrowField::new(
                &field.name,
                if is_key { field.data_type.to_arrow() } else { ArrowType::Null },
                true,
            )
        };
        let mut fields: Vec<ArrowField> = (0..key_width(&self.spec.keys)).map(key_field).collect();

        let state = self.aggregates.state_fields().into_iter().enumerate();
        fields.extend(state.map(|(at, field)| field.with_name(format!("{PARTIAL_COLUMN_PREFIX}{at}"))));
        Arc::new(Schema::new(fields))
    }

    fn partial_results(
        &self,
        keys: Vec<ArrayRef>,
        state: Vec<ArrayRef>,
        rows: usize,
    ) -> OperatorResult<RecordBatch> {
        let placeholder: ArrayRef = Arc::new(NullArray::new(rows));
        let mut columns = vec![placeholder; key_width(&self.spec.keys)];
        for (column, key) in self.spec.keys.iter().zip(keys) {
            columns[*column] = key;
        }
        columns.extend(state);
        Ok(RecordBatch::try_new(self.schema.clone(), columns)?)
    }

    /// Emits one partial result for each row.
    fn pass_through(&self, batch: &RecordBatch, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        let rows = batch.num_rows();
        let ids: Vec<u32> = (0..rows as u32).collect();
        let mut aggregates = Aggregates::new(&self.spec.aggregates, false)?;
        aggregates.update(rows, &ids, batch)?;

        out.emit(self.partial_results(key_columns(batch, &self.spec.keys)?, aggregates.state(&ids)?, rows)?)
    }

    /// Whether a partial sum could overflow, which would fail the job even if the whole sum does not.
    fn sums_wide_decimals(&self, batch: &RecordBatch) -> bool {
        let sums =
            self.spec.aggregates.iter().filter(|call| matches!(call.function, F::Sum | F::Sum0 | F::Avg));
        sums.flat_map(|call| &call.args).any(|column| has_wide_decimal(batch.column(*column)))
    }

    fn is_full(&mut self) -> bool {
        let bytes = self.table.bytes(0) + self.aggregates.memory_bytes(self.table.capacity());
        // Under memory pressure, the operator flushes instead of spilling.
        let exceeds_share = self.share.as_mut().is_some_and(|share| share.is_too_large(bytes));
        exceeds_share || bytes >= MAX_TABLE_BYTES || self.pending_rows >= MAX_PENDING_ROWS
    }
}

/// Whether a function's state has a bounded size, and does not depend on the order of its rows.
/// Floating-point arguments do not qualify: their sums round in each step, and MIN returns the first of -0.0
/// and 0.0.
fn merges_exactly(call: &AggregateCall) -> bool {
    let is_ordered_totally = |argument: ArrowType| !argument.is_floating() && !argument.is_nested();
    match call.function {
        _ if call.distinct || call.of_user.is_some() => false,
        F::Count => true,
        F::Sum | F::Sum0 | F::Avg | F::Min | F::Max => {
            call.arg_types.iter().all(|argument| is_ordered_totally(argument.to_arrow()))
        }
        _ => false,
    }
}

fn has_wide_decimal(column: &ArrayRef) -> bool {
    if !matches!(column.data_type(), ArrowType::Decimal128(digits, _) if *digits > NARROW_DECIMAL_DIGITS) {
        return false;
    }
    let values = column.as_primitive::<Decimal128Type>().values();
    values.iter().fold(0, |bits, value| bits | value.unsigned_abs()) >> NARROW_DECIMAL_BITS != 0
}

/// The number of columns up to the last key.
fn key_width(keys: &[usize]) -> usize {
    keys.iter().max().map_or(0, |last| last + 1)
}

/// The state columns of a batch of partial results, or `None` if the batch holds input rows. An aggregation
/// without functions treats both kinds of batch alike.
pub(super) fn partial_state<'a>(batch: &'a RecordBatch, keys: &[usize]) -> Option<&'a [ArrayRef]> {
    let first = key_width(keys);
    let is_partial = batch.schema_ref().fields().get(first)?.name().starts_with(PARTIAL_COLUMN_PREFIX);
    is_partial.then(|| &batch.columns()[first..])
}

/// Decides from samples whether the hash table is worth its cost.
#[derive(Debug, Default)]
struct Bypass {
    sampled_rows: usize,
    sampled_groups: usize,
    /// The number of rows that bypass the hash table before the next sample.
    remaining_rows: usize,
}

impl Bypass {
    /// Records that the hash table has reduced `rows` rows to `groups`.
    fn record_reduction(&mut self, rows: usize, groups: usize) {
        self.sampled_rows += rows;
        self.sampled_groups += groups;
        if self.sampled_rows < MIN_SAMPLE_ROWS {
            return;
        }

        let removes_a_quarter = 4 * self.sampled_groups <= 3 * self.sampled_rows;
        let remaining_rows = if removes_a_quarter { 0 } else { BYPASS_FACTOR * self.sampled_rows };
        *self = Self { remaining_rows, ..Self::default() };
    }

    /// Returns whether the next `rows` rows bypass the hash table, and counts them.
    fn should_bypass(&mut self, rows: usize) -> bool {
        let is_bypassed = self.remaining_rows > 0;
        self.remaining_rows = self.remaining_rows.saturating_sub(rows);
        is_bypassed
    }
}

impl SqlOperator for LocalGroupAggregate {
    fn footprint(&self) -> Footprint<'_> {
        Footprint::managed(self.share.as_ref())
    }
}

impl Operator<RecordBatch, RecordBatch> for LocalGroupAggregate {
    fn open(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        self.share = self.is_buffering.then(|| MemoryShare::new(context.memory.clone()));
        self.clear()?;
        self.schema = self.partial_schema();
        Ok(())
    }

    fn on_batch(
        &mut self,
        _input: usize,
        batch: RecordBatch,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let rows = batch.num_rows();
        if self.bypass.as_mut().is_some_and(|bypass| bypass.should_bypass(rows))
            || self.sums_wide_decimals(&batch)
        {
            return self.pass_through(&batch, out);
        }

        let mut ids = Vec::new();
        self.table.intern(&key_columns(&batch, &self.spec.keys)?, rows, &mut ids)?;
        self.aggregates.update(self.table.capacity(), &ids, &batch)?;
        self.pending_rows += rows;

        if !self.is_buffering || self.is_full() { self.flush(out) } else { Ok(()) }
    }

    fn on_watermark(
        &mut self,
        watermark: Timestamp,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<Timestamp> {
        // The global phase emits its results at `MAX_WATERMARK`, so it must receive all partial results
        // first.
        if watermark == MAX_WATERMARK {
            self.flush(out)?;
        }
        Ok(watermark)
    }

    fn flush(&mut self, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        if self.pending_rows == 0 {
            return Ok(());
        }
        if let Some(bypass) = &mut self.bypass {
            bypass.record_reduction(self.pending_rows, self.table.len());
        }

        for ids in self.table.ids().chunks(OUTPUT_ROWS) {
            out.emit(self.partial_results(
                self.table.key_columns(ids)?,
                self.aggregates.state(ids)?,
                ids.len(),
            )?)?;
        }
        self.clear()
    }

    fn finish(&mut self, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        self.flush(out)
    }
}
