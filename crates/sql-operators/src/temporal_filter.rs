//! The temporal filter: compares a column with a *bound* that moves with the clock, such as `NOW() - INTERVAL
//! '1' HOUR`. A row is *due* when the bound passes its value, and is then inserted or retracted.
//!
//! The state holds exactly the rows that the bound has not passed yet, with their multiplicities. For `>` and
//! `>=` these are the emitted rows, which will be retracted. For `<` and `<=` they are the withheld rows,
//! which will be inserted. The bound acts as the watermark of that state, so spilled rows are reloaded when
//! they are due.
//!
//! Invariant: the emitted changelog materializes to the input rows that satisfy the condition at the latest
//! evaluation of the bound. It stays a valid changelog if the clock goes back.

use std::collections::BTreeSet;
use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, BooleanArray, Int8Array, Int64Array, RecordBatch, UInt32Array};
use arrow::compute::{filter_record_batch, take};
use arrow::datatypes::{Int8Type, Int64Type, SchemaRef};
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::{Operator, OperatorContext, Output};
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::renumbering::Renumbering;
use streamkeeper_dataflow::base::time::{Clock, MAX_WATERMARK, MIN_WATERMARK, SystemClock, Timestamp};
use streamkeeper_dataflow::snapshot::state::SnapshotFn;
use streamkeeper_dataflow::spill::memory::vector_bytes;
use streamkeeper_sql_expr::expr::clock_bound::{ClockBound, ordinals};
use streamkeeper_types::row_kind::{DELETE, INSERT, UPDATE_AFTER};
use streamkeeper_types::schema::{Field, TypeKind};

use super::account::{Footprint, SqlOperator};
use super::calc::changelog_schema;
use super::join::{key_types, placeholder_key_table};
use super::keyed::{KeyedLogic, KeyedOperator, KeyedStateDescriptor, KeyedStorage, LastAccess};
use super::keys::GroupTable;

const ROWS_STATE: &str = "temporal-filter-rows";

/// Maximum number of due rows per output batch.
const DUE_BATCH_ROWS: usize = 1024;

/// Rows that become due within this time share one timer.
const MIN_TIMER_DELAY_MS: Timestamp = 20;

/// How often spilled rows are checked for being due. They are polled because their earliest due time is on
/// disk.
const SPILLED_CHECK_INTERVAL_MS: Timestamp = 1_000;

/// The memory of an entry of [`UnpassedRows::due_order`], with its share of a half-full B-tree node.
const INDEX_ENTRY_BYTES: usize = 40;

/// The temporal filter operator. It must be the first operator of its task, because it delays the end of the
/// input.
pub struct TemporalFilter {
    rows: KeyedOperator<UnpassedRows>,
    bound: ClockBound,
    /// 1 if the bound must move beyond a row's value to pass the row, or 0 if reaching the value suffices.
    offset: i64,
    clock: Arc<dyn Clock>,
    timer: Option<Timestamp>,
    /// The earliest value for which `timer` was set.
    timer_value: i64,
    /// Whether the final watermark is held back until all remaining rows have become due.
    holds_final_watermark: bool,
}

/// The rows that the bound has not passed, keyed by all their columns.
struct UnpassedRows {
    /// The input's columns and the count.
    columns: Vec<Field>,
    key: Vec<usize>,
    output: SchemaRef,
    /// The column that is compared with the bound.
    compared_column: usize,
    /// Whether the stored rows have been emitted, and are retracted when they are due.
    retracts_when_due: bool,
    /// The bound has passed all rows whose value is at most this.
    threshold: i64,
    table: GroupTable,
    /// The value and the count of each key.
    entries: Vec<(i64, i64)>,
    due_order: BTreeSet<(i64, u32)>,
}

impl TemporalFilter {
    /// Creates a filter over rows with the columns `input`. Its condition compares column `compared` with
    /// `bound`, using `operator`: `<`, `<=`, `>` or `>=`.
    pub fn new(input: &[Field], compared: usize, operator: &str, bound: ClockBound) -> Self {
        let count = Field::new("$count", TypeKind::BigInt.into());
        let rows = KeyedOperator::from_logic(UnpassedRows {
            columns: input.iter().cloned().chain([count]).collect(),
            key: (0..input.len()).collect(),
            output: changelog_schema(input, true),
            compared_column: compared,
            retracts_when_due: operator.starts_with('>'),
            threshold: i64::MIN,
            table: placeholder_key_table(),
            entries: Vec::new(),
            due_order: BTreeSet::new(),
        });
        let offset = i64::from(matches!(operator, ">=" | "<"));
        let clock = Arc::new(SystemClock);
        Self { rows, bound, offset, clock, timer: None, timer_value: i64::MIN, holds_final_watermark: false }
    }

    /// Moves the bound to the given time, and emits the rows that it passes.
    fn advance(&mut self, now_ms: Timestamp, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        let threshold = self.bound.at(now_ms)?.saturating_sub(self.offset).min(MAX_WATERMARK - 1);
        self.rows.on_watermark(threshold.max(self.rows.tiers.state.threshold), out).map(drop)
    }

    /// Makes sure that the timer fires when the earliest row is due.
    fn set_timer(&mut self, now_ms: Timestamp) -> OperatorResult<()> {
        let earliest = self.rows.tiers.state.due_order.first().map(|(value, _)| *value);
        let mut due = None;
        if let Some(value) = earliest.filter(|value| self.timer.is_none() || *value < self.timer_value) {
            self.timer_value = value;
            due = Some(self.bound.reaches(value.saturating_add(self.offset), now_ms)?);
        }
        let spilled = (!self.rows.tiers.is_in_memory()).then_some(now_ms + SPILLED_CHECK_INTERVAL_MS);
        let due = due.map(|due| due.max(now_ms + MIN_TIMER_DELAY_MS));
        self.timer = [self.timer, due, spilled].into_iter().flatten().min();
        Ok(())
    }
}

impl SqlOperator for TemporalFilter {
    fn footprint(&self) -> Footprint<'_> {
        self.rows.footprint()
    }
}

impl Operator<RecordBatch, RecordBatch> for TemporalFilter {
    fn open(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        self.clock = context.clock.clone();
        self.rows.open(context)?;
        self.timer = (!self.is_drained()).then(|| self.clock.now_ms());
        Ok(())
    }

    fn on_batch(
        &mut self,
        input: usize,
        batch: RecordBatch,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let now_ms = self.clock.now_ms();
        self.advance(now_ms, out)?;
        self.rows.on_batch(input, batch, out)?;
        self.set_timer(now_ms)
    }

    fn on_watermark(
        &mut self,
        watermark: Timestamp,
        _: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<Timestamp> {
        self.holds_final_watermark = watermark == MAX_WATERMARK && !self.is_drained();
        Ok(if self.holds_final_watermark { MIN_WATERMARK } else { watermark })
    }

    fn take_watermark(&mut self, _: &mut dyn Output<RecordBatch>) -> OperatorResult<Option<Timestamp>> {
        let has_ended = self.holds_final_watermark && self.is_drained();
        self.holds_final_watermark &= !has_ended;
        Ok(has_ended.then_some(MAX_WATERMARK))
    }

    fn is_drained(&self) -> bool {
        self.rows.tiers.state.due_order.is_empty() && self.rows.tiers.is_in_memory()
    }

    fn next_processing_time(&self) -> Option<Timestamp> {
        self.timer
    }

    fn on_processing_time(
        &mut self,
        now_ms: Timestamp,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        self.timer = None;
        self.advance(now_ms, out)?;
        self.set_timer(now_ms)
    }

    fn builds_on(&mut self, checkpoint: CheckpointId) {
        self.rows.builds_on(checkpoint);
    }

    fn snapshot(&mut self, checkpoint: CheckpointId) -> OperatorResult<Option<SnapshotFn>> {
        self.rows.snapshot(checkpoint)
    }
}

impl UnpassedRows {
    fn intern(&mut self, rows: &RecordBatch) -> OperatorResult<Vec<u32>> {
        let mut ids = Vec::new();
        self.table.intern(&rows.columns()[..self.key.len()], rows.num_rows(), &mut ids)?;
        self.entries.resize(self.table.capacity().max(self.entries.len()), (0, 0));
        Ok(ids)
    }

    fn set_entry(&mut self, id: u32, value: i64, count: i64) {
        let (old_value, old_count) = std::mem::replace(&mut self.entries[id as usize], (value, count));
        match (old_count > 0, count > 0) {
            (false, true) => self.due_order.insert((value, id)),
            (true, false) => self.due_order.remove(&(old_value, id)),
            _ => return,
        };
    }

    /// Builds an output batch from `columns` and the row kinds.
    fn changelog_batch(&self, columns: &[ArrayRef], kinds: Int8Array) -> OperatorResult<RecordBatch> {
        Ok(RecordBatch::try_new(self.output.clone(), [columns, &[Arc::new(kinds)]].concat())?)
    }

    /// Emits the row of each key in `ids` as many times as its count.
    fn emit_due(&self, ids: &[u32], out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        let keys = self.table.key_columns(ids)?;
        let kind = if self.retracts_when_due { DELETE } else { INSERT };
        let copies = |(row, id): (u32, &u32)| std::iter::repeat_n(row, self.entries[*id as usize].1 as usize);
        let mut rows = (0..).zip(ids).flat_map(copies).peekable();
        while rows.peek().is_some() {
            let rows = UInt32Array::from_iter_values(rows.by_ref().take(DUE_BATCH_ROWS));
            let columns =
                keys.iter().map(|column| take(column, &rows, None)).collect::<Result<Vec<_>, _>>()?;
            out.emit(self.changelog_batch(&columns, Int8Array::from_value(kind, rows.len()))?)?;
        }
        Ok(())
    }
}

impl KeyedStorage for UnpassedRows {
    fn table(&self) -> &GroupTable {
        &self.table
    }

    fn table_mut(&mut self) -> &mut GroupTable {
        &mut self.table
    }

    fn states(&self) -> OperatorResult<Vec<KeyedStateDescriptor>> {
        Ok(vec![KeyedStateDescriptor::for_rows(ROWS_STATE, &self.columns, &self.key)])
    }

    fn clear(&mut self) -> OperatorResult<()> {
        self.table = GroupTable::new(&key_types(&self.columns, &self.key))?;
        (self.entries, self.due_order) = Default::default();
        Ok(())
    }

    fn key_columns(&self, _input: usize) -> &[usize] {
        &self.key
    }

    fn bytes(&self, extra_keys: usize) -> usize {
        self.table.bytes(extra_keys)
            + vector_bytes(&self.entries, self.table.capacity_with(extra_keys))
            + (self.due_order.len() + extra_keys) * INDEX_ENTRY_BYTES
    }

    fn rows(&self, _state: usize, ids: &[u32], owners: &mut Vec<u32>) -> OperatorResult<Vec<ArrayRef>> {
        owners.extend(0..ids.len() as u32);
        let mut columns = self.table.key_columns(ids)?;
        columns
            .push(Arc::new(Int64Array::from_iter_values(ids.iter().map(|id| self.entries[*id as usize].1))));
        Ok(columns)
    }

    fn add(&mut self, _state: usize, rows: RecordBatch) -> OperatorResult<()> {
        let ids = self.intern(&rows)?;
        let values = ordinals(rows.column(self.compared_column))?;
        let counts = rows.column(self.key.len()).as_primitive::<Int64Type>().values();
        for ((id, value), count) in ids.into_iter().zip(values).zip(counts) {
            self.set_entry(id, value, *count);
        }
        Ok(())
    }

    fn forget(&mut self, ids: &[u32]) {
        ids.iter().for_each(|id| self.set_entry(*id, 0, 0));
        self.table.remove_all(ids);
    }

    fn renumber(&mut self, keys: &Renumbering) -> OperatorResult<()> {
        keys.apply(&mut self.entries);
        let stored = (0..).zip(&self.entries).filter(|(_, (_, count))| *count > 0);
        self.due_order = stored.map(|(id, (value, _))| (*value, id)).collect();
        Ok(())
    }
}

impl KeyedLogic for UnpassedRows {
    fn due(&self, id: u32) -> Timestamp {
        self.entries[id as usize].0
    }

    fn on_batch(
        &mut self,
        _input: usize,
        batch: RecordBatch,
        last_access: &mut LastAccess,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let (columns, kinds) = batch.columns().split_at(self.key.len());
        // The filter can match only one half of an update, so the halves become a delete and an insert.
        let kinds = match kinds.first().and_then(|kinds| kinds.as_primitive_opt::<Int8Type>()) {
            Some(kinds) => {
                kinds.unary(|kind| if matches!(kind, INSERT | UPDATE_AFTER) { INSERT } else { DELETE })
            }
            None => Int8Array::from_value(INSERT, batch.num_rows()),
        };
        let changes = self.changelog_batch(columns, kinds.clone())?;

        let compared = &columns[self.compared_column];
        let values = ordinals(&columns[self.compared_column])?;
        let is_unpassed = |row: &usize| compared.is_valid(*row) && values[*row] > self.threshold;
        let unpassed: Vec<bool> = (0..values.len()).map(|row| is_unpassed(&row)).collect();
        let mut ids = self.intern(&filter_record_batch(&changes, &unpassed.clone().into())?)?;
        last_access.touch(0, &ids);

        let mut emitted: Vec<bool> =
            (0..values.len()).map(|row| compared.is_valid(row) && !self.retracts_when_due).collect();
        for (row, id) in (0..values.len()).filter(|row| unpassed[*row]).zip(&ids) {
            let count = self.entries[*id as usize].1 + if kinds.value(row) == INSERT { 1 } else { -1 };
            // Skip a retraction that would make the count negative. Its row is not stored, because the bound
            // passed it before the clock was set back.
            if count >= 0 {
                self.set_entry(*id, values[row], count);
                emitted[row] = self.retracts_when_due;
            }
        }

        ids.retain(|id| self.entries[*id as usize].1 == 0);
        ids.sort_unstable();
        ids.dedup();
        self.table.remove_all(&ids);

        out.emit(filter_record_batch(&changes, &BooleanArray::from(emitted))?)
    }

    fn on_watermark(
        &mut self,
        threshold: Timestamp,
        _last_access: &mut LastAccess,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        self.threshold = threshold;
        loop {
            let due = self.due_order.range(..=(threshold, u32::MAX)).take(DUE_BATCH_ROWS);
            let ids: Vec<u32> = due.map(|(_, id)| *id).collect();
            if ids.is_empty() {
                return Ok(());
            }
            self.emit_due(&ids, out)?;
            self.forget(&ids);
        }
    }
}

#[cfg(test)]
mod tests;
