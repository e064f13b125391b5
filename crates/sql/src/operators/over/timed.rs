//! OVER aggregation ordered by event time, in which rows wait for the watermark, or by processing time
//! (arrival order).
//!
//! Invariants: each row is emitted once, in time order within its partition. Lateness follows Flink's rules:
//! with an unbounded frame, a row is late if the watermark has passed it; otherwise it is late if it is not
//! after the last emitted row. A partition whose last row has been outside every frame for some time is
//! evicted, including its record of emitted rows.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use arrow::array::{ArrayRef, AsArray, Int64Array, RecordBatch, TimestampMillisecondArray, UInt32Array};
use arrow::compute::{take, take_record_batch};
use arrow::datatypes::{DataType as ArrowType, Field as ArrowField, Int64Type, SchemaRef};
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::metrics::TaskMetrics;
use streamkeeper_dataflow::operator::{OperatorContext, Output};
use streamkeeper_dataflow::renumbering::Renumbering;
use streamkeeper_dataflow::spill::memory::vector_bytes;
use streamkeeper_dataflow::time::{Clock, MIN_WATERMARK, Timestamp};
use streamkeeper_types::schema::{DataType, Field, TypeKind, to_arrow_schema};

use super::OverSpec;
use crate::operators::aggregate::{Aggregates, Layout};
use crate::operators::join::row_store::{CapturedChunk, RowStore, split_extra};
use crate::operators::join::{fingerprint, key_types, millis, no_keys};
use crate::operators::keyed::{
    KeyedLogic, KeyedOperator, KeyedStateDescriptor, LastAccess, MAX_SPILLED_PENDING_ROWS, PendingRows,
};
use crate::operators::keys::{GroupTable, key_columns};
use crate::plan::spec::Bound;

const ROWS: &str = "over-rows";
const RESULTS: &str = "over-accumulators";
const OUTPUT_ROWS: usize = 8192;
/// Approximate size of the entry for a row that is buffered or in a frame.
const ROW_ENTRY_BYTES: usize = 32;

/// Operator that emits each row with aggregates over the preceding rows, in time order.
pub type TimedOver = KeyedOperator<TimedOverState>;

/// How far back a frame extends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FrameExtent {
    /// To the first row. `equals`: rows of the same time are in one frame.
    All { equals: bool },
    /// So many rows before.
    Rows(usize),
    /// So many milliseconds before.
    Time(i64),
}

/// State and logic of a [`TimedOver`].
pub struct TimedOverState {
    spec: OverSpec,
    schema: SchemaRef,
    /// The column of the time by which rows wait; `None`: they do not.
    time: Option<usize>,
    /// The time is that of arrival, in a column of its own behind those of the input.
    stamps: bool,
    clock: Option<Arc<dyn Clock>>,
    metrics: Arc<TaskMetrics>,
    reach: FrameExtent,
    columns: Vec<Field>,
    keys: GroupTable,
    aggregates: Aggregates,
    rows: RowStore,
    /// The slots of the rows that are not due yet.
    pending: PendingRows<u32>,
    /// By partition, unless frames go back to the first row.
    frames: Vec<FrameRows>,
    /// When partitions are forgotten.
    expiring: BTreeSet<(Timestamp, u32)>,
    /// Rows that were added and have no place yet: their number, time, partition and slot.
    added: Vec<(i32, Timestamp, u32, u32)>,
    watermark: Timestamp,
}

/// The rows of one partition that can still be part of a frame.
#[derive(Debug, Clone)]
struct FrameRows {
    rows: VecDeque<(Timestamp, u32)>,
    last: Timestamp,
    expires: Timestamp,
}

impl Default for FrameRows {
    fn default() -> Self {
        Self { rows: VecDeque::new(), last: MIN_WATERMARK, expires: MIN_WATERMARK }
    }
}

/// The sequence of rows that enter and leave frames, and which of them are emitted.
#[derive(Default)]
struct FrameUpdates {
    slots: Vec<u32>,
    keys: Vec<u32>,
    leaves: Vec<bool>,
    /// The places in this list of a row that is given, and of the last row in its frame.
    given: Vec<(u32, u32)>,
    /// Slots of rows that nobody needs any more.
    dead: Vec<u32>,
    /// A buffer for the position of each partition's last row of one time.
    last_peers: foldhash::HashMap<u32, u32>,
}

impl FrameUpdates {
    fn push(&mut self, key: u32, slot: u32, leaves: bool) -> u32 {
        self.slots.push(slot);
        self.keys.push(key);
        self.leaves.push(leaves);
        if leaves {
            self.dead.push(slot);
        }
        self.slots.len() as u32 - 1
    }
}

impl TimedOver {
    /// The operator of `spec`, whose frame ends with the current row and whose order is an event time or none.
    pub fn new(spec: OverSpec) -> Self {
        let by_distance = !spec.frame.rows && spec.frame.start != Bound::Unbounded;
        let stamps = spec.order.is_none() && by_distance;
        let reach = match spec.frame.start {
            // In the order of arrival no row has an equal.
            Bound::Unbounded => FrameExtent::All { equals: !spec.frame.rows && spec.order.is_some() },
            Bound::Offset(offset) if spec.frame.rows => {
                FrameExtent::Rows(usize::try_from(offset.saturating_neg()).unwrap_or(0))
            }
            Bound::Offset(offset) => FrameExtent::Time(offset.saturating_neg()),
        };
        let mut columns = spec.input.clone();
        if stamps {
            columns.push(Field::new("$arrival", DataType::from(TypeKind::TimestampLtz(3)).not_null()));
        }
        Self::of(TimedOverState {
            schema: to_arrow_schema(&spec.output),
            time: spec.order.map(|key| key.column).or(stamps.then_some(spec.input.len())),
            stamps,
            clock: None,
            metrics: Arc::default(),
            reach,
            keys: no_keys(),
            aggregates: Aggregates::default(),
            rows: RowStore::new(&to_arrow_schema(&columns)),
            columns,
            pending: PendingRows::new(),
            frames: Vec::new(),
            expiring: BTreeSet::new(),
            added: Vec::new(),
            watermark: MIN_WATERMARK,
            spec,
        })
    }

    /// Sets the state TTL of partitions. Zero disables it. As in Flink it does not apply to a frame that is a
    /// time interval, whose rows are dropped when the interval has passed.
    #[must_use]
    pub fn with_ttl(self, ttl: Duration) -> Self {
        if matches!(self.tiers.state.reach, FrameExtent::Time(_)) {
            self
        } else {
            self.with_state_ttls([ttl])
        }
    }
}

impl TimedOverState {
    /// Frames have an end on the left, so that rows leave them.
    fn slides(&self) -> bool {
        !matches!(self.reach, FrameExtent::All { .. })
    }

    /// Gives the rows that are due at `now`, and forgets what is over by then.
    fn advance(
        &mut self,
        now: Timestamp,
        used: &mut LastAccess,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let (mut turn, mut rows) = (FrameUpdates::default(), Vec::new());
        while let Some(time) = self.pending.pop_due(now, &mut rows) {
            self.enter(time, &rows, &mut turn);
            if turn.slots.len() >= OUTPUT_ROWS {
                self.emit(&mut turn, used, out)?;
            }
        }
        self.emit(&mut turn, used, out)?;
        self.drop_past_frames(now);
        Ok(())
    }

    /// Takes in rows; the answer is how many were late.
    fn hold(&mut self, mut batch: RecordBatch, time: usize, used: &mut LastAccess) -> OperatorResult<u64> {
        let mut times = millis(batch.column(time), "the time attribute of the OVER window")?;
        let mut keys = self.keys_of(&batch)?;
        used.touch(0, &keys);
        let is_late = |(time, key): (&Timestamp, &u32)| match self.reach {
            FrameExtent::All { .. } => *time <= self.watermark,
            _ => *time <= self.frames[*key as usize].last,
        };
        let late: Vec<bool> = times.iter().zip(&keys).map(is_late).collect();
        let count = late.iter().filter(|late| **late).count();
        if count > 0 {
            let kept = (0u32..).zip(&late).filter(|(_, late)| !**late).map(|(row, _)| row);
            batch = take_record_batch(&batch, &UInt32Array::from_iter_values(kept))?;
            let mut late_rows = late.iter();
            times.retain(|_| late_rows.next() == Some(&false));
            let mut late_rows = late.iter();
            keys.retain(|_| late_rows.next() == Some(&false));
        }
        let slots = self.rows.add(batch)?;
        for ((time, key), slot) in times.into_iter().zip(keys).zip(slots) {
            self.pending.push(time, key, slot);
            if let FrameExtent::Time(reach) = self.reach {
                self.keep_until(key, time, reach);
            }
        }
        Ok(count as u64)
    }

    fn keys_of(&mut self, batch: &RecordBatch) -> OperatorResult<Vec<u32>> {
        let mut keys = Vec::new();
        self.keys.intern(&key_columns(batch, &self.spec.partition)?, batch.num_rows(), &mut keys)?;
        self.reserve();
        Ok(keys)
    }

    fn reserve(&mut self) {
        let keys = self.keys.capacity();
        self.aggregates.grow(keys);
        self.pending.reserve_keys(keys);
        if self.slides() {
            self.frames.resize(keys.max(self.frames.len()), FrameRows::default());
        }
    }

    /// A partition with a row of this time stays for as long as Flink keeps it.
    fn keep_until(&mut self, key: u32, time: Timestamp, reach: i64) {
        let held = &mut self.frames[key as usize];
        let needed = time.saturating_add(reach).saturating_add(1);
        if held.expires < needed {
            self.expiring.remove(&(held.expires, key));
            held.expires = needed.saturating_add(reach / 2);
            self.expiring.insert((held.expires, key));
        }
    }

    /// Rows of the same time enter the frames of their partitions.
    fn enter(&mut self, time: Timestamp, rows: &[(u32, u32)], turn: &mut FrameUpdates) {
        let equals = matches!(self.reach, FrameExtent::All { equals: true } | FrameExtent::Time(_));
        let first = turn.given.len();
        for (key, slot) in rows {
            if let Some(held) = self.frames.get_mut(*key as usize) {
                let is_out = |held: &FrameRows| match self.reach {
                    FrameExtent::Rows(before) => held.rows.len() > before,
                    FrameExtent::Time(reach) => {
                        held.rows.front().is_some_and(|(row, _)| time.saturating_sub(*row) > reach)
                    }
                    FrameExtent::All { .. } => false,
                };
                while is_out(held)
                    && let Some((_, left)) = held.rows.pop_front()
                {
                    turn.push(*key, left, true);
                }
                held.rows.push_back((time, *slot));
                held.last = time;
            }
            let at = turn.push(*key, *slot, false);
            if matches!(self.reach, FrameExtent::All { .. }) {
                turn.dead.push(*slot);
            }
            turn.given.push((at, at));
        }
        if equals && rows.len() > 1 {
            for (row, end) in turn.given[first..].iter_mut().rev() {
                *end = *turn.last_peers.entry(turn.keys[*row as usize]).or_insert(*end);
            }
            // Clearing takes time in proportion to the capacity.
            turn.last_peers.clear();
            turn.last_peers.shrink_to(4 * rows.len());
        }
    }

    fn emit(
        &mut self,
        turn: &mut FrameUpdates,
        used: &mut LastAccess,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let turn = std::mem::take(turn);
        if turn.given.is_empty() {
            return Ok(());
        }
        used.touch(0, &turn.keys);
        let schema = &self.schema;
        let batch = RecordBatch::try_new(to_arrow_schema(&self.columns), self.rows.gather(&turn.slots)?)?;
        let leaves = turn.leaves.contains(&true).then_some(turn.leaves.as_slice());
        let results = self.aggregates.running(self.keys.capacity(), &turn.keys, &batch, leaves)?;
        turn.dead.iter().for_each(|slot| self.rows.remove(*slot));
        let width = schema.fields().len() - results.len();
        for given in turn.given.chunks(OUTPUT_ROWS) {
            let (rows, ends): (Vec<u32>, Vec<u32>) = given.iter().copied().unzip();
            let (rows, ends) = (UInt32Array::from(rows), UInt32Array::from(ends));
            let own = batch.columns()[..width].iter().map(|column| take(column, &rows, None));
            let columns = own.chain(results.iter().map(|result| take(result, &ends, None)));
            out.emit(RecordBatch::try_new(Arc::clone(schema), columns.collect::<Result<_, _>>()?)?)?;
        }
        Ok(())
    }

    fn drop_past_frames(&mut self, now: Timestamp) {
        while let Some((_, key)) = self.expiring.first().copied().filter(|(time, _)| *time <= now) {
            self.expiring.pop_first();
            let held = std::mem::take(&mut self.frames[key as usize]);
            held.rows.iter().for_each(|(_, slot)| self.rows.remove(*slot));
            self.aggregates.reset(key);
            self.keys.remove(key);
        }
    }

    /// All rows, each with a number by which it is put in order again: those in frames below 0, those that wait from 0 on.
    fn numbered(&self) -> impl Iterator<Item = (i32, (u32, u32))> {
        let held = (0u32..).zip(&self.frames);
        let held = held.flat_map(|(key, held)| held.rows.iter().map(move |(_, slot)| (key, *slot)));
        (i32::MIN..0).zip(held).chain((0..).zip(self.pending.iter()))
    }

    fn add_results(&mut self, rows: &RecordBatch) -> OperatorResult<()> {
        let width = self.spec.partition.len();
        let mut keys = Vec::new();
        self.keys.intern(&rows.columns()[..width], rows.num_rows(), &mut keys)?;
        self.reserve();
        let number = |at: usize| rows.column(at).as_primitive::<Int64Type>();
        if self.slides() {
            for (row, key) in keys.iter().enumerate() {
                let held = &mut self.frames[*key as usize];
                (held.last, held.expires) = (number(width).value(row), number(width + 1).value(row));
                if held.expires > MIN_WATERMARK {
                    self.expiring.insert((held.expires, *key));
                }
            }
        }
        self.aggregates.merge(self.keys.capacity(), &keys, &rows.columns()[width + 2..])
    }
}

impl KeyedLogic for TimedOverState {
    fn states(&self) -> OperatorResult<Vec<KeyedStateDescriptor>> {
        let OverSpec { input, partition, aggregates, .. } = &self.spec;
        let types = key_types(input, partition);
        let keys = (0..).map(|i| format!("$key{i}")).zip(&types);
        let mut state: Vec<_> = keys.map(|(name, t)| ArrowField::new(name, t.clone(), true)).collect();
        state.extend(["$last", "$expires"].map(|name| ArrowField::new(name, ArrowType::Int64, true)));
        let head = format!("over {:?} by {types:?}:", self.reach);
        let layout = Layout::new(head, state, aggregates, self.slides())?;
        let results = KeyedStateDescriptor {
            name: RESULTS,
            fingerprint: layout.fingerprint.clone(),
            keys: (0..partition.len()).collect(),
            schema: layout.schema.clone(),
            layout: Some(layout),
        };
        let rows = KeyedStateDescriptor {
            name: ROWS,
            fingerprint: fingerprint(&self.columns, partition),
            keys: partition.clone(),
            schema: RowStore::stored_schema(&to_arrow_schema(&self.columns)),
            layout: None,
        };
        Ok(vec![results, rows])
    }

    fn clear(&mut self) -> OperatorResult<()> {
        self.keys = GroupTable::new(&key_types(&self.spec.input, &self.spec.partition))?;
        self.aggregates = Aggregates::of_frames(&self.spec.aggregates, self.slides())?;
        self.rows = RowStore::new(&to_arrow_schema(&self.columns));
        self.expiring.clear();
        (self.pending, self.frames) = (PendingRows::new(), Vec::new());
        Ok(())
    }

    fn table(&self) -> &GroupTable {
        &self.keys
    }

    fn table_mut(&mut self) -> &mut GroupTable {
        &mut self.keys
    }

    fn key_columns(&self, _input: usize) -> &[usize] {
        &self.spec.partition
    }

    fn rows_kept(&self) -> usize {
        self.keys.len() + self.rows.len()
    }

    fn bytes(&self, more: usize) -> usize {
        let keys = self.keys.capacity_with(more);
        self.keys.bytes(more)
            + self.aggregates.bytes(keys)
            + self.pending.bytes(keys)
            + vector_bytes(&self.frames, if self.slides() { keys } else { 0 })
            + self.rows.bytes()
            + self.rows.len() * ROW_ENTRY_BYTES
    }

    fn rows(&self, state: usize, ids: &[u32], owners: &mut Vec<u32>) -> OperatorResult<Vec<ArrayRef>> {
        if state == 0 {
            owners.extend(0..ids.len() as u32);
            let mut columns = self.keys.key_columns(ids)?;
            let of = |pick: fn(&FrameRows) -> Timestamp| -> ArrayRef {
                let value = |id: &u32| self.frames.get(*id as usize).map_or(MIN_WATERMARK, pick);
                Arc::new(Int64Array::from_iter_values(ids.iter().map(value)))
            };
            columns.extend([of(|held| held.last), of(|held| held.expires)]);
            columns.extend(self.aggregates.state(ids)?);
            return Ok(columns);
        }
        let mut all: Vec<(u32, i32, u32)> = Vec::new();
        for (owner, id) in (0..).zip(ids) {
            if let Some(held) = self.frames.get(*id as usize) {
                all.extend((i32::MIN..0).zip(&held.rows).map(|(number, (_, slot))| (owner, number, *slot)));
            }
            all.extend(self.pending.of_key(*id).iter().map(|pending| (owner, pending.position, pending.row)));
        }
        self.rows.numbered(all, owners)
    }

    fn captured(&self, state: usize) -> Option<Vec<CapturedChunk>> {
        let mut numbers = vec![0; if state == 1 { self.rows.capacity() } else { 0 }];
        self.numbered().for_each(|(number, (_, slot))| {
            numbers.get_mut(slot as usize).into_iter().for_each(|place| *place = number);
        });
        (state == 1).then(|| self.rows.capture(Some(&|slot| numbers[slot as usize])))
    }

    fn add(&mut self, state: usize, rows: RecordBatch) -> OperatorResult<()> {
        if state == 0 {
            return self.add_results(&rows);
        }
        let (rows, numbers) = split_extra(&rows)?;
        let times = match self.time {
            Some(time) => millis(rows.column(time), "the time attribute of the OVER window")?,
            None => vec![0; rows.num_rows()],
        };
        let keys = self.keys_of(&rows)?;
        let slots = self.rows.add(rows)?;
        let parts = numbers.iter().zip(times).zip(keys).zip(slots);
        self.added.extend(parts.map(|(((number, time), key), slot)| (*number, time, key, slot)));
        Ok(())
    }

    fn settle(&mut self) -> OperatorResult<()> {
        let mut added = std::mem::take(&mut self.added);
        added.sort_unstable();
        for (number, time, key, slot) in added {
            match self.frames.get_mut(key as usize).filter(|_| number < 0) {
                Some(held) => held.rows.push_back((time, slot)),
                None => self.pending.push(time, key, slot),
            }
        }
        Ok(())
    }

    fn is_settled(&self) -> bool {
        self.added.is_empty()
    }

    fn forget(&mut self, ids: &[u32]) {
        self.aggregates.grow(self.keys.capacity());
        self.pending.remove_keys(ids, |slot| self.rows.remove(slot));
        for id in ids {
            if let Some(held) = self.frames.get_mut(*id as usize).map(std::mem::take) {
                self.expiring.remove(&(held.expires, *id));
                held.rows.iter().for_each(|(_, slot)| self.rows.remove(*slot));
            }
            self.aggregates.reset(*id);
        }
        self.keys.remove_all(ids);
    }

    fn compact(&mut self) -> OperatorResult<()> {
        self.rows.compact()
    }

    fn has_pending_rows(&self, id: u32) -> bool {
        self.pending.count(id) > 0
    }

    /// By processing time nobody wakes what is to be forgotten.
    fn is_bound(&self, id: u32) -> bool {
        self.stamps || self.pending.count(id) > MAX_SPILLED_PENDING_ROWS
    }

    fn due(&self, id: u32) -> Timestamp {
        let expires = self.frames.get(id as usize).map_or(MIN_WATERMARK, |held| held.expires);
        self.pending.first_time_of(id).min(if expires > MIN_WATERMARK { expires } else { Timestamp::MAX })
    }

    fn renumber(&mut self, keys: &Renumbering) -> OperatorResult<()> {
        self.aggregates.grow(self.pending.key_capacity());
        self.aggregates.renumber(keys)?;
        self.pending.renumber(keys);
        keys.apply(&mut self.frames);
        let expiring = std::mem::take(&mut self.expiring).into_iter();
        self.expiring = expiring.filter_map(|(time, key)| Some((time, keys.get(key)?))).collect();
        let held = self.frames.iter_mut().flat_map(|held| &mut held.rows).map(|(_, slot)| slot);
        self.rows.keep(held.chain(self.pending.rows_mut())).map(drop)
    }

    fn watermark(&mut self) -> Option<&mut Timestamp> {
        Some(&mut self.watermark)
    }

    fn adopt(&mut self, context: &OperatorContext) {
        self.clock = Some(Arc::clone(&context.clock));
        self.metrics = Arc::clone(&context.metrics);
    }

    fn on_batch(
        &mut self,
        _input: usize,
        mut batch: RecordBatch,
        used: &mut LastAccess,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        if self.stamps {
            let now = self.clock.as_ref().map_or(0, |clock| clock.now_ms());
            let stamps = TimestampMillisecondArray::from(vec![now; batch.num_rows()]);
            let mut columns = batch.columns().to_vec();
            let schema = to_arrow_schema(&self.columns);
            let zone = match schema.field(columns.len()).data_type() {
                ArrowType::Timestamp(_, zone) => zone.clone(),
                _ => None,
            };
            columns.push(Arc::new(stamps.with_timezone_opt(zone)));
            batch = RecordBatch::try_new(schema, columns)?;
        }
        if let Some(time) = self.time {
            let late = self.hold(batch, time, used)?;
            if late > 0 {
                self.metrics.num_late_records_dropped.add(late);
            }
            return Ok(());
        }
        let keys = self.keys_of(&batch)?;
        let slots = self.rows.add(batch)?;
        let mut turn = FrameUpdates::default();
        for row in keys.into_iter().zip(slots) {
            self.enter(0, &[row], &mut turn);
        }
        self.emit(&mut turn, used, out)
    }

    fn on_watermark(
        &mut self,
        watermark: Timestamp,
        used: &mut LastAccess,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        if self.spec.order.is_some() {
            self.advance(watermark, used, out)?;
            self.watermark = self.watermark.max(watermark);
        }
        Ok(())
    }

    fn next_processing_time(&self) -> Option<Timestamp> {
        // Rows of the same millisecond see each other.
        let rows = self.pending.first_time().map(|time| time.saturating_add(1));
        let expiring = self.expiring.first().map(|(time, _)| time.saturating_add(1));
        [rows, expiring].into_iter().flatten().min().filter(|_| self.stamps)
    }

    fn on_processing_time(
        &mut self,
        now: Timestamp,
        used: &mut LastAccess,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        if self.stamps { self.advance(now - 1, used, out) } else { Ok(()) }
    }

    fn finish(&mut self, used: &mut LastAccess, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        self.advance(Timestamp::MAX, used, out)
    }
}

#[deprecated(note = "renamed to `TimedOverState`")]
#[doc(hidden)]
pub use self::TimedOverState as Frames;
