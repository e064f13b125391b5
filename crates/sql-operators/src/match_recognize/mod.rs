//! The MATCH_RECOGNIZE operator: finds patterns in the time-ordered rows of each partition.
//!
//! - [`pattern`]: the NFA, without I/O; [`attempts`]: the queue of partial matches
//! - [`matching`]: runs the NFA of each partition, and emits its matches
//! - [`values`]: evaluates conditions and measures on a match; [`row_condition`]: fast path for conditions
//! - [`running`], [`snapshots`]: the aggregates of conditions; [`scalar`]: single values
//! - [`stored`]: the checkpoint format; [`prefetch`]: hides the cache misses of many partitions
//!
//! Invariants: rows are buffered until the watermark reaches them, and are matched in time order. A row that
//! arrives after the watermark has passed it is late. A row is retained while it can still be part of a
//! match.

pub(crate) mod attempts;
mod matching;
pub mod pattern;
mod prefetch;
pub mod row_condition;
mod running;
mod scalar;
mod snapshots;
mod stored;
#[cfg(test)]
mod tests;
pub mod values;

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray, RecordBatch, UInt32Array};
use arrow::compute::{SortOptions, take_record_batch};
use arrow::datatypes::SchemaRef;
use arrow::row::{RowConverter, SortField};
use streamkeeper_dataflow::api::bad_rows::BadRows;
use streamkeeper_dataflow::api::operator::{OperatorContext, Output};
use streamkeeper_dataflow::base::read_ahead::PREFETCH_ROWS;
use streamkeeper_dataflow::base::renumbering::Renumbering;
use streamkeeper_dataflow::base::time::{Clock, MIN_WATERMARK, Timestamp};
use streamkeeper_dataflow::monitoring::metrics::TaskMetrics;
use streamkeeper_dataflow::spill::memory::vector_bytes;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::pattern::{PatternElement, SkipStrategy};
use streamkeeper_sql_expr::spec::SortKey;
use streamkeeper_types::schema::{Field, to_arrow_schema};

use self::pattern::{Nfa, NfaState, PartialMatch, StepBuffers};
use self::row_condition::RowCondition;
use self::stored::corrupt_state;
use self::values::MatchExpr;
use super::join::row_store::{CapturedChunk, NO_ROW, RowStore, split_extra};
use super::join::{fingerprint, key_types, millis, placeholder_key_table};
use super::keyed::{
    KeyedLogic, KeyedOperator, KeyedStateDescriptor, KeyedStorage, LastAccess, MAX_SPILLED_PENDING_ROWS,
    PendingRows,
};
use super::keys::{GroupTable, key_columns};

const ROWS_STATE: &str = "match-rows";
const ATTEMPTS_STATE: &str = "match-attempts";
const TIME_ATTRIBUTE_LABEL: &str = "the time attribute of MATCH_RECOGNIZE";
/// Approximate size of a partial match (also called an attempt).
const ATTEMPT_BYTES: usize = 160;
/// Maximum number of partial matches per partition. Each one is evaluated for every row.
const MAX_ATTEMPTS: usize = 100_000;

/// The DEFINE condition of a pattern variable.
#[derive(Clone)]
pub enum Condition {
    /// Accepts every row.
    Any,
    /// Accepts the rows in which this BOOLEAN input column is true.
    Column(usize),
    /// Accepts a row if this expression is true with that row as the variable's last.
    Computed(MatchExpr),
}

/// Specification of a [`MatchRecognize`] operator. Output: the partition columns, then the measures.
#[derive(Clone)]
pub struct MatchSpec {
    /// Columns of the input.
    pub input: Vec<Field>,
    /// The PARTITION BY columns.
    pub partition: Vec<usize>,
    /// The event-time column. With `None`, rows are matched in arrival order.
    pub time: Option<usize>,
    /// The sort keys that order rows with the same timestamp.
    pub order: Vec<SortKey>,
    /// The pattern.
    pub elements: Vec<PatternElement>,
    /// The DEFINE condition of each pattern variable.
    pub conditions: Vec<Condition>,
    /// The AFTER MATCH SKIP strategy.
    pub skip: SkipStrategy,
    /// The WITHIN interval: an exclusive upper bound on the duration of a match.
    pub within_ms: Option<i64>,
    /// The MEASURES expressions.
    pub measures: Vec<MatchExpr>,
    /// Columns of the output.
    pub output: Vec<Field>,
}

/// The MATCH_RECOGNIZE operator.
pub type MatchRecognize = KeyedOperator<MatchRecognizeState>;

/// An input row: its time, its slot in the [`RowStore`], and a bit mask of the variables whose single-row
/// conditions it satisfies.
#[derive(Debug, Clone, Copy)]
struct Event {
    time: Timestamp,
    slot: u32,
    accepted_variables: u64,
}

/// The rows of a partition that are still needed, indexed by sequence number.
#[derive(Debug, Default)]
pub(crate) struct Events {
    first_number: u64,
    rows: VecDeque<Event>,
}

impl Events {
    fn get(&self, number: u64) -> Option<&Event> {
        self.rows.get(usize::try_from(number.checked_sub(self.first_number)?).ok()?)
    }

    fn slot(&self, number: u64) -> u32 {
        self.get(number).map_or(NO_ROW, |event| event.slot)
    }

    /// Drops the rows before row `first`, or all for `None`, and appends their slots to `slots`.
    fn drop_before(&mut self, first: Option<u64>, slots: &mut Vec<u32>) {
        while first.is_none_or(|first| self.first_number < first)
            && let Some(event) = self.rows.pop_front()
        {
            slots.push(event.slot);
            self.first_number += 1;
        }
    }
}

struct Partition {
    events: Events,
    nfa_state: NfaState,
    /// This partition's contribution to [`MatchRecognizeState::attempt_count`].
    counted_attempts: usize,
    /// The time of this partition's entry in [`MatchRecognizeState::deadlines`], if it has an entry.
    deadline: Option<Timestamp>,
}

impl Partition {
    fn new(nfa: &Nfa) -> Self {
        Self { events: Events::default(), nfa_state: NfaState::new(nfa), counted_attempts: 0, deadline: None }
    }
}

/// A restored partial match, with its partition and the time of its first row.
type RestoredPartialMatch = (u32, PartialMatch, Option<Timestamp>);

/// State and logic of a [`MatchRecognize`].
pub struct MatchRecognizeState {
    schema: SchemaRef,
    clock: Option<Arc<dyn Clock>>,
    metrics: Arc<TaskMetrics>,
    max_attempts: usize,
    bad_rows: BadRows,
    spec: MatchSpec,
    /// For each variable, the fast path of its [`Condition::Computed`], if it has one.
    row_conditions: Vec<Option<RowCondition>>,
    /// The columns that the conditions read from earlier rows.
    condition_columns: Vec<usize>,
    nfa: Nfa,
    step_buffers: StepBuffers,
    keys: GroupTable,
    rows: RowStore,
    converter: Option<RowConverter>,
    /// The rows that the watermark has not reached yet.
    pending: PendingRows<Event>,
    partitions: Vec<Partition>,
    /// The number of partial matches in all partitions, as of their last [pruning](Self::prune).
    attempt_count: usize,
    /// A lower bound on the next timeout in each partition. An entry is not updated when the oldest partial
    /// match ends early. It is recomputed once it is due.
    deadlines: BTreeSet<(Timestamp, u32)>,
    watermark: Timestamp,
    /// Restored or reloaded rows, with their sequence numbers, and partial matches that await
    /// [`KeyedLogic::settle`].
    unsettled: (Vec<(i32, u32, Event)>, Vec<RestoredPartialMatch>),
    /// Complete matches that await emission, each with its partition and time.
    complete_matches: Vec<(u32, PartialMatch, Timestamp)>,
}

impl MatchRecognize {
    /// Creates a MATCH_RECOGNIZE operator.
    pub fn new(spec: MatchSpec) -> Self {
        Self::from_logic(MatchRecognizeState {
            schema: to_arrow_schema(&spec.output),
            clock: None,
            metrics: Arc::default(),
            max_attempts: MAX_ATTEMPTS,
            row_conditions: Vec::new(),
            condition_columns: prefetch::condition_columns(&spec.conditions),
            nfa: Nfa::new(&spec.elements),
            step_buffers: StepBuffers::default(),
            bad_rows: BadRows::default(),
            keys: placeholder_key_table(),
            rows: RowStore::new(&to_arrow_schema(&spec.input)),
            converter: None,
            pending: PendingRows::new(),
            partitions: Vec::new(),
            attempt_count: 0,
            deadlines: BTreeSet::new(),
            watermark: MIN_WATERMARK,
            unsettled: Default::default(),
            complete_matches: Vec::new(),
            spec,
        })
    }

    /// Sets the maximum number of partial matches per partition. Exceeding it fails the job.
    #[must_use]
    pub fn with_most_attempts(mut self, most: usize) -> Self {
        self.tiers.state.max_attempts = most;
        self
    }

    /// Sets the fast path of each variable's condition. A variable with `None` uses the general evaluator.
    pub fn with_row_conditions(mut self, conditions: Vec<Option<RowCondition>>) -> Self {
        self.tiers.state.row_conditions = conditions;
        self
    }
}

impl MatchRecognizeState {
    fn now(&self) -> Timestamp {
        self.clock.as_ref().map_or(0, |clock| clock.now_ms())
    }

    /// Stores the rows of a batch, and returns the partition and the event of each. `times` has one time per
    /// row.
    fn store_events(&mut self, batch: RecordBatch, times: &[Timestamp]) -> OperatorResult<Vec<(u32, Event)>> {
        let mut keys = Vec::new();
        self.keys.intern(&key_columns(&batch, &self.spec.partition)?, batch.num_rows(), &mut keys)?;
        self.reserve_keys();

        let mut accepted = vec![0u64; batch.num_rows()];
        for (variable, condition) in self.spec.conditions.iter().enumerate() {
            let bit = 1 << variable;
            match condition {
                Condition::Any => accepted.iter_mut().for_each(|accepted| *accepted |= bit),
                Condition::Column(column) => {
                    let values = batch.column(*column).as_boolean_opt();
                    let values =
                        values.ok_or_else(|| OperatorError::fatal("a DEFINE condition is not BOOLEAN"))?;
                    for (accepted, value) in accepted.iter_mut().zip(values) {
                        *accepted |= if value == Some(true) { bit } else { 0 };
                    }
                }
                Condition::Computed(_) => {}
            }
        }

        let slots = self.rows.add(batch)?;
        let parts = keys.into_iter().zip(times).zip(slots).zip(accepted);
        Ok(parts
            .map(|(((key, time), slot), accepted)| {
                (key, Event { time: *time, slot, accepted_variables: accepted })
            })
            .collect())
    }

    fn reserve_keys(&mut self) {
        let partitions = self.keys.capacity().max(self.partitions.len());
        self.partitions.resize_with(partitions, || Partition::new(&self.nfa));
        self.pending.reserve_keys(partitions);
    }
}

impl KeyedStorage for MatchRecognizeState {
    fn table(&self) -> &GroupTable {
        &self.keys
    }

    fn table_mut(&mut self) -> &mut GroupTable {
        &mut self.keys
    }

    fn states(&self) -> OperatorResult<Vec<KeyedStateDescriptor>> {
        let MatchSpec { input, partition, .. } = &self.spec;
        let descriptor = |name, keys, schema| KeyedStateDescriptor {
            name,
            fingerprint: fingerprint(input, partition),
            keys,
            schema,
            layout: None,
        };
        let rows = RowStore::stored_schema(&to_arrow_schema(input));
        Ok(vec![
            descriptor(ATTEMPTS_STATE, (0..partition.len()).collect(), self.attempts_schema()),
            descriptor(ROWS_STATE, partition.clone(), rows),
        ])
    }

    fn clear(&mut self) -> OperatorResult<()> {
        let MatchSpec { input, partition, order, .. } = &self.spec;
        let field = |key: &SortKey| {
            let options = SortOptions { descending: key.descending, nulls_first: key.nulls_first };
            SortField::new_with_options(input[key.column].data_type.to_arrow(), options)
        };
        let converter = || RowConverter::new(order.iter().map(field).collect());
        self.converter = (!order.is_empty()).then(converter).transpose()?;

        self.keys = GroupTable::new(&key_types(input, partition))?;
        self.rows = RowStore::new(&to_arrow_schema(input));
        self.pending = PendingRows::new();
        self.deadlines.clear();
        (self.partitions, self.attempt_count) = (Vec::new(), 0);
        Ok(())
    }

    fn key_columns(&self, _input: usize) -> &[usize] {
        &self.spec.partition
    }

    fn rows_kept(&self) -> usize {
        self.rows.len()
    }

    fn bytes(&self, extra_keys: usize) -> usize {
        self.keys.bytes(extra_keys)
            + vector_bytes(&self.partitions, self.keys.capacity_with(extra_keys))
            + self.pending.memory_bytes(self.keys.capacity_with(extra_keys))
            + self.rows.memory_bytes()
            + self.rows.len() * size_of::<Event>()
            + (self.partitions.len() + self.attempt_count) * ATTEMPT_BYTES
    }

    fn rows(&self, state: usize, ids: &[u32], owners: &mut Vec<u32>) -> OperatorResult<Vec<ArrayRef>> {
        if state == 0 { self.export_attempts(ids, owners) } else { self.export_rows(ids, owners) }
    }

    fn captured(&self, state: usize) -> Option<Vec<CapturedChunk>> {
        (state == 1).then(|| self.rows.capture_numbered(self.numbered_rows()))
    }

    fn add(&mut self, state: usize, rows: RecordBatch) -> OperatorResult<()> {
        if state == 0 {
            return self.add_attempts(&rows);
        }

        let (rows, numbers) = split_extra(&rows)?;
        let times = match self.spec.time {
            Some(time) => millis(rows.column(time), TIME_ATTRIBUTE_LABEL)?,
            None => vec![self.now(); rows.num_rows()],
        };
        let events = self.store_events(rows, &times)?;
        self.unsettled
            .0
            .extend(numbers.into_iter().zip(events).map(|(number, (key, event))| (number, key, event)));
        Ok(())
    }

    fn forget(&mut self, ids: &[u32]) {
        self.pending.remove_keys(ids, |event| self.rows.remove(event.slot));
        for id in ids {
            let partition = &mut self.partitions[*id as usize];
            let Partition { events, counted_attempts, .. } =
                std::mem::replace(partition, Partition::new(&self.nfa));
            events.rows.iter().for_each(|event| self.rows.remove(event.slot));
            self.attempt_count -= counted_attempts;
        }
        self.keys.remove_all(ids);
    }

    fn compact(&mut self) -> OperatorResult<()> {
        self.rows.compact()
    }

    fn renumber(&mut self, keys: &Renumbering) -> OperatorResult<()> {
        keys.apply(&mut self.partitions);
        self.attempt_count = self.partitions.iter().map(|partition| partition.counted_attempts).sum();
        self.pending.renumber(keys);
        let deadlines = std::mem::take(&mut self.deadlines).into_iter();
        self.deadlines = deadlines.filter_map(|(time, key)| Some((time, keys.get(key)?))).collect();
        let retained = self.partitions.iter_mut().flat_map(|partition| &mut partition.events.rows);
        self.rows.retain_slots(retained.chain(self.pending.rows_mut()).map(|event| &mut event.slot)).map(drop)
    }
}

impl KeyedLogic for MatchRecognizeState {
    fn set_bad_rows(&mut self, bad_rows: BadRows) {
        self.bad_rows = bad_rows;
    }

    fn settle(&mut self) -> OperatorResult<()> {
        let (mut rows, mut attempts) = std::mem::take(&mut self.unsettled);
        rows.sort_by_key(|(number, ..)| *number);
        let mut touched = BTreeSet::new();
        for (number, key, event) in rows {
            if number < 0 {
                self.partitions[key as usize].events.rows.push_back(event);
                touched.insert(key);
            } else {
                self.pending.push(event.time, key, event);
            }
        }

        attempts.sort_by_key(|(key, ..)| *key);
        for attempts in attempts.chunk_by(|previous, next| previous.0 == next.0) {
            let Partition { events, nfa_state, .. } = &mut self.partitions[attempts[0].0 as usize];
            *nfa_state =
                NfaState::restored(&self.nfa, attempts.iter().map(|(_, partial, _)| partial.clone()));
            for (_, partial, time) in attempts {
                if let Some(time) = time {
                    events.rows.get_mut(partial.start as usize).ok_or_else(corrupt_state)?.time = *time;
                }
            }
        }

        self.prune(&Vec::from_iter(touched));
        Ok(())
    }

    fn unindexed_rows(&self) -> usize {
        self.pending.total_row_count()
    }

    fn is_settled(&self) -> bool {
        self.unsettled.0.is_empty() && self.unsettled.1.is_empty()
    }

    fn is_bound(&self, id: u32) -> bool {
        self.pending.row_count(id) > MAX_SPILLED_PENDING_ROWS
    }

    fn due(&self, id: u32) -> Timestamp {
        self.deadline(id).unwrap_or(Timestamp::MAX).min(self.pending.first_time_of(id))
    }

    fn watermark(&mut self) -> Option<&mut Timestamp> {
        Some(&mut self.watermark)
    }

    fn adopt(&mut self, context: &OperatorContext) {
        (self.clock, self.metrics) = (Some(Arc::clone(&context.clock)), Arc::clone(&context.metrics));
    }

    fn on_batch(
        &mut self,
        _input: usize,
        mut batch: RecordBatch,
        last_access: &mut LastAccess,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let Some(time) = self.spec.time else {
            let times = vec![self.now(); batch.num_rows()];
            let events = self.store_events(batch, &times)?;
            let mut keys: Vec<u32> = events.iter().map(|(key, _)| *key).collect();
            keys.sort_unstable();
            keys.dedup();
            last_access.touch(0, &keys);
            for events in events.chunks(PREFETCH_ROWS) {
                self.prefetch_steps(events.iter().map(|(key, _)| *key));
                events.iter().try_for_each(|(key, event)| self.advance_nfa(*key, *event))?;
            }
            self.emit(out)?;
            self.prune(&keys);
            return Ok(());
        };

        let mut times = millis(batch.column(time), TIME_ATTRIBUTE_LABEL)?;
        let late = times.iter().filter(|time| **time <= self.watermark).count();
        if late > 0 {
            self.metrics.num_late_records_dropped.add(late as u64);
            let on_time = (0u32..).zip(&times).filter(|(_, time)| **time > self.watermark);
            batch = take_record_batch(&batch, &UInt32Array::from_iter_values(on_time.map(|(row, _)| row)))?;
            times.retain(|time| *time > self.watermark);
        }

        let events = self.store_events(batch, &times)?;
        last_access.touch(0, &Vec::from_iter(events.iter().map(|(key, _)| *key)));
        events.into_iter().for_each(|(key, event)| self.pending.push(event.time, key, event));
        Ok(())
    }

    fn on_watermark(
        &mut self,
        watermark: Timestamp,
        last_access: &mut LastAccess,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        if self.spec.time.is_some() {
            let touched = self.advance(watermark)?;
            self.emit(out)?;
            last_access.touch(0, &touched);
            self.prune(&touched);
            self.watermark = self.watermark.max(watermark);
        }
        Ok(())
    }
}
