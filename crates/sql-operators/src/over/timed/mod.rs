//! OVER aggregation ordered by event time, in which rows wait for the watermark, or by processing time
//! (arrival order).
//!
//! Invariants: each row is emitted once, in time order within its partition. Lateness follows Flink's rules:
//! with an unbounded frame, a row is late if the watermark has passed it; otherwise it is late if it is not
//! after the last emitted row. A partition whose last row has been outside every frame for some time is
//! evicted, including its record of emitted rows.

mod storage;

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use arrow::array::{ArrayRef, AsArray, BooleanArray, RecordBatch, TimestampMillisecondArray, UInt32Array};
use arrow::compute::{take, take_record_batch};
use arrow::datatypes::{DataType as ArrowType, Int64Type, SchemaRef};
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::{OperatorContext, Output};
use streamkeeper_dataflow::base::read_ahead::{PREFETCH_ROWS, places, read_ahead_by};
use streamkeeper_dataflow::base::time::{Clock, MIN_WATERMARK, Timestamp};
use streamkeeper_dataflow::monitoring::metrics::TaskMetrics;
use streamkeeper_dataflow::snapshot::state::RestoredState;
use streamkeeper_sql_expr::expr::aggregate::AggregateFunction;
use streamkeeper_sql_expr::spec::{AggregateCall, Bound};
use streamkeeper_types::schema::{DataType, Field, TypeKind, to_arrow_schema};

use super::OverSpec;
use crate::aggregate::{Aggregates, growth};
use crate::join::row_store::RowStore;
use crate::join::{millis, placeholder_key_table};
use crate::keyed::{KeyedLogic, KeyedOperator, LastAccess, MAX_SPILLED_PENDING_ROWS, PendingRows};
use crate::keys::{GroupTable, key_columns};

const OUTPUT_ROWS: usize = 8192;

/// Operator that emits each row with aggregates over the preceding rows, in time order.
pub type TimedOver = KeyedOperator<TimedOverState>;

/// How far back a frame extends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FrameExtent {
    /// UNBOUNDED PRECEDING. If `peers` is set, peers (rows with the same time) share a frame.
    All { peers: bool },
    /// This many preceding rows.
    Rows(usize),
    /// This many preceding milliseconds.
    Time(i64),
}

impl FrameExtent {
    /// The text of the extent in the state's fingerprint. Checkpoints store this text, so it must never
    /// change.
    fn stored_text(self) -> String {
        match self {
            Self::All { peers } => format!("All {{ equals: {peers} }}"),
            Self::Rows(count) => format!("Rows({count})"),
            Self::Time(millis) => format!("Time({millis})"),
        }
    }
}

/// State and logic of a [`TimedOver`].
pub struct TimedOverState {
    spec: OverSpec,
    schema: SchemaRef,
    /// The time column by which rows are buffered. With `None`, rows are processed immediately.
    time_column: Option<usize>,
    /// Whether the operator appends a column with each row's arrival time, and uses it as the time column.
    appends_arrival_time: bool,
    clock: Option<Arc<dyn Clock>>,
    metrics: Arc<TaskMetrics>,
    extent: FrameExtent,
    columns: Vec<Field>,
    keys: GroupTable,
    aggregates: Aggregates,
    rows: RowStore,
    /// The slots of the rows that the watermark, or the clock, has not reached yet.
    pending: PendingRows<u32>,
    /// The frame of each partition. Empty if frames are unbounded.
    frames: Vec<FrameRows>,
    /// Cleanup timers: the time at which each partition is evicted.
    cleanup_timers: BTreeSet<(Timestamp, u32)>,
    /// Restored or reloaded rows that await [`KeyedLogic::settle`]: sequence number, time, partition and
    /// slot.
    loaded_rows: Vec<(i32, Timestamp, u32, u32)>,
    watermark: Timestamp,
    /// The checkpoint that is being restored, without its rows. Its reset of event time also applies to the time
    /// of each partition's last row, but not when that is reloaded from disk later.
    restoring: Option<RestoredState>,
}

/// The rows of one partition that can still be part of a frame.
#[derive(Debug, Clone)]
struct FrameRows {
    rows: VecDeque<(Timestamp, u32)>,
    last_row_time: Timestamp,
    expires_at: Timestamp,
}

impl Default for FrameRows {
    fn default() -> Self {
        Self { rows: VecDeque::new(), last_row_time: MIN_WATERMARK, expires_at: MIN_WATERMARK }
    }
}

/// The sequence of rows that enter and leave frames, and which of them are emitted.
#[derive(Default)]
struct FrameUpdates {
    slots: Vec<u32>,
    keys: Vec<u32>,
    leaves_frame: Vec<bool>,
    output_rows: Vec<OutputRow>,
    /// The slots to free after these updates.
    freed_slots: Vec<u32>,
    /// A scratch map from each partition to the positions of its first and last row among the current peers.
    peers: foldhash::HashMap<u32, (u32, u32)>,
}

/// The positions in [`FrameUpdates`] at which the running results of an output row are found.
#[derive(Clone, Copy)]
struct OutputRow {
    row: u32,
    first_peer: u32,
    frame_end: u32,
}

impl OutputRow {
    fn result_position(self, function: AggregateFunction) -> u32 {
        match function {
            AggregateFunction::Lag => self.row,
            AggregateFunction::Rank => self.first_peer,
            _ => self.frame_end,
        }
    }
}

impl FrameUpdates {
    fn push(&mut self, key: u32, slot: u32, leaves: bool) -> u32 {
        self.slots.push(slot);
        self.keys.push(key);
        self.leaves_frame.push(leaves);
        if leaves {
            self.freed_slots.push(slot);
        }
        self.slots.len() as u32 - 1
    }
}

impl TimedOver {
    /// Creates the operator. The frame must end at the current row, and the order must be event time or
    /// absent.
    pub fn new(spec: OverSpec) -> Self {
        let is_time_range = !spec.frame.rows && spec.frame.start != Bound::Unbounded;
        let appends_arrival_time = spec.order.is_none() && is_time_range;
        let extent = match spec.frame.start {
            // Without an order column, rows are processed in arrival order and have no peers.
            Bound::Unbounded => FrameExtent::All { peers: !spec.frame.rows && spec.order.is_some() },
            Bound::Offset(offset) if spec.frame.rows => {
                FrameExtent::Rows(usize::try_from(offset.saturating_neg()).unwrap_or(0))
            }
            Bound::Offset(offset) => FrameExtent::Time(offset.saturating_neg()),
        };

        let mut columns = spec.input.clone();
        if appends_arrival_time {
            columns.push(Field::new("$arrival", DataType::from(TypeKind::TimestampLtz(3)).not_null()));
        }
        Self::from_logic(TimedOverState {
            schema: to_arrow_schema(&spec.output),
            time_column: spec
                .order
                .map(|key| key.column)
                .or(appends_arrival_time.then_some(spec.input.len())),
            appends_arrival_time,
            clock: None,
            metrics: Arc::default(),
            extent,
            keys: placeholder_key_table(),
            aggregates: Aggregates::default(),
            rows: RowStore::new(&to_arrow_schema(&columns)),
            columns,
            pending: PendingRows::new(),
            frames: Vec::new(),
            cleanup_timers: BTreeSet::new(),
            loaded_rows: Vec::new(),
            watermark: MIN_WATERMARK,
            restoring: None,
            spec,
        })
    }

    /// Sets the state TTL of partitions. Zero disables it. As in Flink, the TTL does not apply to a frame
    /// that is a time interval. The rows of such a frame are dropped when the interval has passed.
    #[must_use]
    pub fn with_ttl(self, ttl: Duration) -> Self {
        if matches!(self.tiers.state.extent, FrameExtent::Time(_)) {
            self
        } else {
            self.with_state_ttls([ttl])
        }
    }
}

impl TimedOverState {
    /// Whether frames have a lower bound, so that rows leave them.
    fn has_sliding_frames(&self) -> bool {
        !matches!(self.extent, FrameExtent::All { .. })
    }

    /// Emits the rows that are due at `now`, and evicts expired partitions.
    fn advance(
        &mut self,
        now: Timestamp,
        last_access: &mut LastAccess,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let mut updates = FrameUpdates::default();
        let mut rows = Vec::new();
        let mut times = Vec::new();
        while self.pop_due(now, &mut rows, &mut times) {
            let keys = || rows.iter().take(2 * PREFETCH_ROWS).map(|(key, _)| *key as usize);
            read_ahead_by(&self.frames, keys(), |frame| (frame.rows.len(), frame.last_row_time));
            read_ahead_by(&self.frames, keys(), |frame| {
                (frame.rows.front().copied(), frame.rows.back().copied())
            });

            for (time, peers) in &times {
                self.add_peers_to_frames(*time, &rows[peers.clone()], &mut updates)?;
                if updates.slots.len() >= OUTPUT_ROWS {
                    self.emit(&mut updates, last_access, out)?;
                }
            }
        }

        self.emit(&mut updates, last_access, out)?;
        self.drop_past_frames(now);
        Ok(())
    }

    /// Replaces the contents of `rows` with enough due rows to prefetch their frames together. Fills `times`
    /// with each timestamp and the range of its rows. Returns whether any row was due.
    fn pop_due(
        &mut self,
        now: Timestamp,
        rows: &mut Vec<(u32, u32)>,
        times: &mut Vec<(Timestamp, Range<usize>)>,
    ) -> bool {
        rows.clear();
        times.clear();
        let mut peers = Vec::new();
        while rows.len() < PREFETCH_ROWS
            && let Some(time) = self.pending.pop_due(now, &mut peers)
        {
            times.push((time, rows.len()..rows.len() + peers.len()));
            rows.append(&mut peers);
        }
        !times.is_empty()
    }

    /// Buffers rows until they are due. Returns the number of late rows, which are dropped.
    fn buffer(
        &mut self,
        mut batch: RecordBatch,
        time: usize,
        last_access: &mut LastAccess,
    ) -> OperatorResult<u64> {
        let mut times = millis(batch.column(time), "the time attribute of the OVER window")?;
        let mut keys = self.intern_keys(&batch)?;
        last_access.touch(0, &keys);

        let is_late = |(time, key): (&Timestamp, &u32)| match self.extent {
            FrameExtent::All { .. } => *time <= self.watermark,
            _ => *time <= self.frames[*key as usize].last_row_time,
        };
        let late: Vec<bool> = times.iter().zip(&keys).map(is_late).collect();
        let count = late.iter().filter(|late| **late).count();
        if count > 0 {
            let on_time = (0u32..).zip(&late).filter(|(_, late)| !**late).map(|(row, _)| row);
            batch = take_record_batch(&batch, &UInt32Array::from_iter_values(on_time))?;
            let mut late_rows = late.iter();
            times.retain(|_| late_rows.next() == Some(&false));
            let mut late_rows = late.iter();
            keys.retain(|_| late_rows.next() == Some(&false));
        }

        let slots = self.rows.add(batch)?;
        for ((time, key), slot) in times.into_iter().zip(keys).zip(slots) {
            self.pending.push(time, key, slot);
            if let FrameExtent::Time(extent) = self.extent {
                self.postpone_cleanup(key, time, extent);
            }
        }
        Ok(count as u64)
    }

    /// Interns the keys of rows that are about to be stored.
    fn intern_keys(&mut self, batch: &RecordBatch) -> OperatorResult<Vec<u32>> {
        drop(growth::reserve_doubling(self.rows.doubled_bytes(batch.num_rows()))?);
        let mut keys = Vec::new();
        self.keys.intern(&key_columns(batch, &self.spec.partition)?, batch.num_rows(), &mut keys)?;
        self.reserve_keys();
        Ok(keys)
    }

    fn reserve_keys(&mut self) {
        let keys = self.keys.capacity();
        self.aggregates.grow(keys);
        self.pending.reserve_keys(keys);
        if self.has_sliding_frames() {
            self.frames.resize(keys.max(self.frames.len()), FrameRows::default());
        }
    }

    /// Postpones a partition's cleanup for a row at `time`, by the same rule as Flink.
    fn postpone_cleanup(&mut self, key: u32, time: Timestamp, extent: i64) {
        let frame = &mut self.frames[key as usize];
        let needed_until = time.saturating_add(extent).saturating_add(1);
        if frame.expires_at < needed_until {
            self.cleanup_timers.remove(&(frame.expires_at, key));
            frame.expires_at = needed_until.saturating_add(extent / 2);
            self.cleanup_timers.insert((frame.expires_at, key));
        }
    }

    /// Adds rows of the same time to the frames of their partitions.
    fn add_peers_to_frames(
        &mut self,
        time: Timestamp,
        rows: &[(u32, u32)],
        updates: &mut FrameUpdates,
    ) -> OperatorResult<()> {
        let peers_share_frame =
            matches!(self.extent, FrameExtent::All { peers: true } | FrameExtent::Time(_));
        let first = updates.output_rows.len();
        for (key, slot) in rows {
            if let Some(frame) = self.frames.get_mut(*key as usize) {
                let front_is_outside = |frame: &FrameRows| match self.extent {
                    FrameExtent::Rows(before) => frame.rows.len() > before,
                    FrameExtent::Time(extent) => {
                        // A frame has later rows only after a reset of event time.
                        frame
                            .rows
                            .front()
                            .is_some_and(|(row, _)| *row > time || time.saturating_sub(*row) > extent)
                    }
                    FrameExtent::All { .. } => false,
                };
                while front_is_outside(frame)
                    && let Some((_, leaving_slot)) = frame.rows.pop_front()
                {
                    updates.push(*key, leaving_slot, true);
                }
                growth::push_value(&mut frame.rows, (time, *slot))?;
                frame.last_row_time = time;
            }

            let at = updates.push(*key, *slot, false);
            if matches!(self.extent, FrameExtent::All { .. }) {
                updates.freed_slots.push(*slot);
            }
            updates.output_rows.push(OutputRow { row: at, first_peer: at, frame_end: at });
        }

        if peers_share_frame && rows.len() > 1 {
            for OutputRow { row, .. } in &updates.output_rows[first..] {
                updates.peers.entry(updates.keys[*row as usize]).or_insert((*row, *row)).1 = *row;
            }
            for output in &mut updates.output_rows[first..] {
                (output.first_peer, output.frame_end) = updates.peers[&updates.keys[output.row as usize]];
            }
            // Shrink the map too, because clearing it takes time in proportion to its capacity.
            updates.peers.clear();
            updates.peers.shrink_to(4 * rows.len());
        }
        Ok(())
    }

    fn emit(
        &mut self,
        updates: &mut FrameUpdates,
        last_access: &mut LastAccess,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let updates = std::mem::take(updates);
        if updates.output_rows.is_empty() {
            return Ok(());
        }

        last_access.touch(0, &updates.keys);
        let schema = &self.schema;
        let batch = self.updated_rows(&updates)?;
        let leaves = updates.leaves_frame.contains(&true).then_some(updates.leaves_frame.as_slice());
        let results = self.aggregates.running_results(self.keys.capacity(), &updates.keys, &batch, leaves)?;
        self.rows.remove_all(&updates.freed_slots);

        let width = schema.fields().len() - results.len();
        for output_rows in updates.output_rows.chunks(OUTPUT_ROWS) {
            let rows = UInt32Array::from_iter_values(output_rows.iter().map(|output| output.row));
            let take_result = |(result, call): (&ArrayRef, &AggregateCall)| {
                let positions = output_rows.iter().map(|output| output.result_position(call.function));
                take(result, &UInt32Array::from_iter_values(positions), None)
            };
            let input_columns = batch.columns()[..width].iter().map(|column| take(column, &rows, None));
            let columns = input_columns.chain(results.iter().zip(&self.spec.aggregates).map(take_result));
            out.emit(RecordBatch::try_new(Arc::clone(schema), columns.collect::<Result<_, _>>()?)?)?;
        }
        Ok(())
    }

    /// The rows that enter and leave frames. For DENSE_RANK, a further column is NULL except in the first of each row's peers.
    fn updated_rows(&self, updates: &FrameUpdates) -> OperatorResult<RecordBatch> {
        let mut fields = self.columns.clone();
        let mut columns = self.rows.gather(&updates.slots)?;
        if self.spec.aggregates.iter().any(|call| call.function == AggregateFunction::DenseRank) {
            let mut is_first_peer = vec![None; updates.slots.len()];
            updates
                .output_rows
                .iter()
                .for_each(|output| is_first_peer[output.first_peer as usize] = Some(true));
            fields.push(Field::new("$first_peer", TypeKind::Boolean.into()));
            columns.push(Arc::new(BooleanArray::from(is_first_peer)));
        }
        Ok(RecordBatch::try_new(to_arrow_schema(&fields), columns)?)
    }

    /// Evicts the partitions whose cleanup timers are due at `now`.
    fn drop_past_frames(&mut self, now: Timestamp) {
        let mut keys = Vec::new();
        while let Some((_, key)) = self.cleanup_timers.first().copied().filter(|(time, _)| *time <= now) {
            self.cleanup_timers.pop_first();
            keys.push(key);
        }

        let mut slots = Vec::new();
        for keys in keys.chunks(PREFETCH_ROWS) {
            read_ahead_by(&self.frames, places(keys), |frame| frame.rows.front().copied());
            slots.clear();
            for key in keys {
                let frame = std::mem::take(&mut self.frames[*key as usize]);
                slots.extend(frame.rows.iter().map(|(_, slot)| *slot));
                self.aggregates.reset(*key);
            }
            self.rows.remove_all(&slots);
        }
        self.keys.remove_all(&keys);
    }

    /// The slot of each row, with a sequence number that restores the row order: negative for the rows of
    /// frames, and non-negative for pending rows.
    fn numbered_rows(&self) -> impl Iterator<Item = (u32, i32)> {
        let frames = self.frames.iter().flat_map(|frame| &frame.rows);
        let pending = self.pending.iter().map(|(_, slot)| slot).zip(0..);
        frames.map(|(_, slot)| *slot).zip(i32::MIN..0).chain(pending)
    }

    /// Restores the accumulators of partitions, with their last row times and cleanup times.
    fn restore_accumulators(&mut self, rows: &RecordBatch) -> OperatorResult<()> {
        let width = self.spec.partition.len();
        let mut keys = Vec::new();
        self.keys.intern(&rows.columns()[..width], rows.num_rows(), &mut keys)?;
        self.reserve_keys();

        let number = |at: usize| rows.column(at).as_primitive::<Int64Type>();
        if self.has_sliding_frames() {
            for (row, key) in keys.iter().enumerate() {
                let frame = &mut self.frames[*key as usize];
                (frame.last_row_time, frame.expires_at) =
                    (number(width).value(row), number(width + 1).value(row));
                if let Some(restoring) = &self.restoring {
                    frame.last_row_time = restoring.resumed_watermark(frame.last_row_time);
                }
                if frame.expires_at > MIN_WATERMARK {
                    self.cleanup_timers.insert((frame.expires_at, *key));
                }
            }
        }
        self.aggregates.merge(self.keys.capacity(), &keys, &rows.columns()[width + 2..])
    }
}

impl KeyedLogic for TimedOverState {
    fn settle(&mut self) -> OperatorResult<()> {
        let mut loaded_rows = std::mem::take(&mut self.loaded_rows);
        loaded_rows.sort_unstable();
        for (number, time, key, slot) in loaded_rows {
            match self.frames.get_mut(key as usize).filter(|_| number < 0) {
                Some(frame) => growth::push_value(&mut frame.rows, (time, slot))?,
                None => self.pending.push(time, key, slot),
            }
        }
        Ok(())
    }

    fn unindexed_rows(&self) -> usize {
        self.pending.total_row_count()
    }

    fn is_settled(&self) -> bool {
        self.loaded_rows.is_empty()
    }

    fn has_pending_rows(&self, id: u32) -> bool {
        self.pending.row_count(id) > 0
    }

    /// Processing-time partitions stay in memory, because their timers would not reload them for cleanup.
    fn is_bound(&self, id: u32) -> bool {
        self.appends_arrival_time || self.pending.row_count(id) > MAX_SPILLED_PENDING_ROWS
    }

    fn due(&self, id: u32) -> Timestamp {
        let expires = self.frames.get(id as usize).map_or(MIN_WATERMARK, |frame| frame.expires_at);
        self.pending.first_time_of(id).min(if expires > MIN_WATERMARK { expires } else { Timestamp::MAX })
    }

    fn watermark(&mut self) -> Option<&mut Timestamp> {
        Some(&mut self.watermark)
    }

    fn adopt(&mut self, context: &OperatorContext) {
        self.clock = Some(Arc::clone(&context.clock));
        self.metrics = Arc::clone(&context.metrics);
        self.restoring = self.spec.order.is_some().then(|| context.restored.of(&(0..0)));
    }

    fn on_batch(
        &mut self,
        _input: usize,
        mut batch: RecordBatch,
        last_access: &mut LastAccess,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        if self.appends_arrival_time {
            let now = self.clock.as_ref().map_or(0, |clock| clock.now_ms());
            let arrival_times = TimestampMillisecondArray::from(vec![now; batch.num_rows()]);
            let mut columns = batch.columns().to_vec();
            let schema = to_arrow_schema(&self.columns);
            let zone = match schema.field(columns.len()).data_type() {
                ArrowType::Timestamp(_, zone) => zone.clone(),
                _ => None,
            };
            columns.push(Arc::new(arrival_times.with_timezone_opt(zone)));
            batch = RecordBatch::try_new(schema, columns)?;
        }

        if let Some(time) = self.time_column {
            let late = self.buffer(batch, time, last_access)?;
            if late > 0 {
                self.metrics.num_late_records_dropped.add(late);
            }
            return Ok(());
        }

        let keys = self.intern_keys(&batch)?;
        let slots = self.rows.add(batch)?;
        let mut updates = FrameUpdates::default();
        for row in keys.into_iter().zip(slots) {
            self.add_peers_to_frames(0, &[row], &mut updates)?;
        }
        self.emit(&mut updates, last_access, out)
    }

    fn on_watermark(
        &mut self,
        watermark: Timestamp,
        last_access: &mut LastAccess,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        if self.spec.order.is_some() {
            self.restoring = None;
            self.advance(watermark, last_access, out)?;
            self.watermark = self.watermark.max(watermark);
        }
        Ok(())
    }

    fn next_processing_time(&self) -> Option<Timestamp> {
        // Wait for the millisecond to end, because its rows are peers.
        let rows = self.pending.first_time().map(|time| time.saturating_add(1));
        let expiring = self.cleanup_timers.first().map(|(time, _)| time.saturating_add(1));
        if self.appends_arrival_time { [rows, expiring].into_iter().flatten().min() } else { None }
    }

    fn on_processing_time(
        &mut self,
        now: Timestamp,
        last_access: &mut LastAccess,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        if self.appends_arrival_time { self.advance(now - 1, last_access, out) } else { Ok(()) }
    }

    fn finish(
        &mut self,
        last_access: &mut LastAccess,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        self.advance(Timestamp::MAX, last_access, out)
    }
}

#[cfg(test)]
mod tests {
    use super::FrameExtent;

    #[test]
    fn frame_extent_fingerprints_match_released_versions() {
        let extents = [FrameExtent::All { peers: true }, FrameExtent::Rows(3), FrameExtent::Time(5)];
        assert_eq!(extents.map(FrameExtent::stored_text), ["All { equals: true }", "Rows(3)", "Time(5)"]);
    }
}
