//! The window functions, computed over complete, sorted partitions in memory.

use std::ops::Range;
use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, Float64Array, Int32Array, Int64Array, RecordBatch};
use arrow::compute::concat;
use arrow::datatypes::Int32Type;
use arrow::row::Rows;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::expr::aggregate::AggregateFunction as F;
use streamkeeper_sql_expr::expr::subset::unnamed_batch;
use streamkeeper_sql_expr::gather::{gather_from, take_rows};
use streamkeeper_sql_expr::integer_columns::widen;
use streamkeeper_sql_expr::spec::{AggregateCall, Bound, ExtendedFrame, Frame, SortKey};

use super::extended_frames::RANGES_PER_FRAME;
use super::range_keys::RangeKeys;
use super::{OverSpec, frame_tree};
use crate::aggregate::Aggregates;
use crate::external_sort::{encode_keys, grouping_order};

/// Default maximum size of a frame whose floating-point aggregates are computed row by row, so that they
/// round as in Flink.
const SEQUENTIAL_FRAME_ROWS: usize = 32;

/// The number of rows per accumulator update. Memory and cancellation are checked between updates.
const ROWS_PER_UPDATE: usize = 8192;

/// The distance between two NULLs in a RANGE frame.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum NullDistance {
    /// Two NULLs are at distance zero, as in Flink.
    Zero,
    /// Two NULLs are within any bound of each other, as in PostgreSQL.
    Any,
}

/// Consecutive complete partitions, each sorted.
pub(super) struct SortedPartitions<'a> {
    spec: &'a OverSpec,
    pub(super) order: &'a [SortKey],
    frame_scale: u8,
    /// If set, this frame overrides the frame of `spec`.
    pub(super) extended_frame: Option<ExtendedFrame>,
    batches: &'a [RecordBatch],
    pub(super) partitions: Vec<Range<usize>>,
    /// For each row, the range of its ORDER BY peers, including the row itself.
    pub(super) peers: Vec<Range<usize>>,
    /// Frames up to this size are aggregated row by row; see [`frame_tree::aggregate`].
    pub(super) sequential_rows: usize,
}

/// Splits a range of rows wherever the key changes.
fn equal_ranges(keys: Option<&Rows>, rows: Range<usize>) -> impl Iterator<Item = Range<usize>> {
    let mut start = rows.start;
    std::iter::from_fn(move || {
        let differs = |row: &usize| keys.is_some_and(|keys| keys.row(*row) != keys.row(start));
        let range = start..(start + 1..rows.end).find(differs).unwrap_or(rows.end);
        start = range.end;
        (!range.is_empty()).then_some(range)
    })
}

impl<'a> SortedPartitions<'a> {
    pub(super) fn new(
        spec: &'a OverSpec,
        order: &'a [SortKey],
        frame_scale: u8,
        batches: &'a [RecordBatch],
    ) -> OperatorResult<Self> {
        let rows = batches.iter().map(RecordBatch::num_rows).sum();
        let keys = encode_keys(batches, &grouping_order(spec.partition.iter().copied()))?;
        let partitions: Vec<_> = equal_ranges(keys.as_ref(), 0..rows).collect();

        let keys = encode_keys(batches, order)?;
        let mut peers = Vec::with_capacity(rows);
        for group in partitions.iter().flat_map(|partition| equal_ranges(keys.as_ref(), partition.clone())) {
            peers.resize(group.end, group);
        }

        Ok(Self {
            spec,
            order,
            frame_scale,
            extended_frame: None,
            batches,
            partitions,
            peers,
            sequential_rows: SEQUENTIAL_FRAME_ROWS,
        })
    }

    pub(super) fn column(&self, column: usize) -> OperatorResult<ArrayRef> {
        let arrays: Vec<&dyn Array> =
            self.batches.iter().map(|batch| batch.column(column).as_ref()).collect();
        Ok(concat(&arrays)?)
    }

    /// The frame of each row.
    pub(super) fn frames(&self, frame: Frame, nulls: NullDistance) -> OperatorResult<Vec<Range<usize>>> {
        let keys = self.range_keys(frame)?;
        let mut frames = Vec::with_capacity(self.peers.len());
        for partition in &self.partitions {
            let non_null_rows = keys.as_ref().map_or(0..0, |keys| keys.non_null_range(partition.clone()));
            let mut first = non_null_rows.start;
            let mut last = non_null_rows.start;
            for row in partition.clone() {
                let row_at_offset = |offset: i64| {
                    let at = (row as i64).saturating_add(offset);
                    at.clamp(partition.start as i64, partition.end as i64) as usize
                };
                let keys = if non_null_rows.contains(&row) { keys.as_ref() } else { None };
                let start = match (frame.start, keys) {
                    (Bound::Unbounded, _) => partition.start,
                    (Bound::Offset(offset), _) if frame.rows => row_at_offset(offset),
                    (Bound::Offset(1..), None) if nulls == NullDistance::Zero => self.peers[row].end,
                    (Bound::Offset(0), _) | (_, None) => self.peers[row].start,
                    (Bound::Offset(offset), Some(keys)) => {
                        while first < non_null_rows.end && keys.compare(row, first, offset).is_lt() {
                            first += 1;
                        }
                        first
                    }
                };
                let end = match (frame.end, keys) {
                    (Bound::Unbounded, _) => partition.end,
                    (Bound::Offset(offset), _) if frame.rows => row_at_offset(offset.saturating_add(1)),
                    (Bound::Offset(..0), None) if nulls == NullDistance::Zero => self.peers[row].start,
                    (Bound::Offset(0), _) | (_, None) => self.peers[row].end,
                    (Bound::Offset(offset), Some(keys)) => {
                        while last < non_null_rows.end && keys.compare(row, last, offset).is_le() {
                            last += 1;
                        }
                        last
                    }
                };
                frames.push(start.min(end)..end);
            }
        }
        Ok(frames)
    }

    /// The ORDER BY column, if the frame is a RANGE with an offset.
    fn range_keys(&self, frame: Frame) -> OperatorResult<Option<RangeKeys>> {
        let has_offset = |bound: &Bound| matches!(bound, Bound::Offset(offset) if *offset != 0);
        if frame.rows || ![frame.start, frame.end].iter().any(has_offset) {
            return Ok(None);
        }
        let [key] = self.order else {
            return Err(OperatorError::fatal("RANGE with an offset requires exactly one ORDER BY column"));
        };
        RangeKeys::new(&self.column(key.column)?, key.descending, self.frame_scale).map(Some)
    }

    /// The results of a call for all rows.
    pub(super) fn evaluate_call(&self, call: &AggregateCall) -> OperatorResult<ArrayRef> {
        let rows = self.peers.len();
        let integer_column = |value: &dyn Fn(&Range<usize>, usize) -> i64| {
            let values = self
                .partitions
                .iter()
                .flat_map(|partition| partition.clone().map(move |row| value(partition, row)));
            Int64Array::from_iter_values(values)
        };
        let double_column = |value: &dyn Fn(&Range<usize>, usize) -> f64| {
            let values = self
                .partitions
                .iter()
                .flat_map(|partition| partition.clone().map(move |row| value(partition, row)));
            Arc::new(Float64Array::from_iter_values(values)) as ArrayRef
        };
        Ok(match call.function {
            F::RowNumber => Arc::new(integer_column(&|partition, row| (row - partition.start + 1) as i64)),
            F::Rank => Arc::new(integer_column(&|partition, row| {
                (self.peers[row].start - partition.start + 1) as i64
            })),
            F::DenseRank => {
                let mut ranks = Vec::with_capacity(rows);
                for partition in &self.partitions {
                    let mut rank = 0;
                    for row in partition.clone() {
                        rank += i64::from(self.peers[row].start == row);
                        ranks.push(rank);
                    }
                }
                Arc::new(Int64Array::from(ranks))
            }
            F::PercentRank => double_column(&|partition, row| match partition.len() {
                1 => 0.0,
                rows => (self.peers[row].start - partition.start) as f64 / (rows - 1) as f64,
            }),
            F::CumeDist => double_column(&|partition, row| {
                (self.peers[row].end - partition.start) as f64 / partition.len() as f64
            }),
            F::Ntile => {
                let bucket_count = self.column(call.args[0])?;
                let bucket_count =
                    widen(&bucket_count).and_then(|counts| counts.first().copied()).unwrap_or(0);
                let bucket_count = usize::try_from(bucket_count).ok().filter(|count| *count > 0);
                let bucket_count = bucket_count
                    .ok_or_else(|| OperatorError::fatal("NTILE requires a positive number of buckets"))?;
                let number = integer_column(&|partition, row| {
                    let min_rows = partition.len() / bucket_count;
                    let large_bucket_count = partition.len() % bucket_count;
                    let at = row - partition.start;
                    // The first buckets have one more row than the others.
                    let large_bucket_rows = large_bucket_count * (min_rows + 1);
                    let bucket = if at < large_bucket_rows {
                        at / (min_rows + 1)
                    } else {
                        large_bucket_count + (at - large_bucket_rows) / min_rows.max(1)
                    };
                    bucket as i64 + 1
                });
                Arc::new(Int32Array::from_iter_values(number.values().iter().map(|n| *n as i32)))
            }
            F::Lag | F::Lead => self.lag_or_lead(call)?,
            _ => self.evaluate_aggregate(call)?,
        })
    }

    /// Evaluates LAG or LEAD with each row's own offset. A NULL offset yields NULL.
    fn lag_or_lead(&self, call: &AggregateCall) -> OperatorResult<ArrayRef> {
        let values = self.column(call.args[0])?;
        let offsets = call.args.get(1).map(|column| self.column(*column)).transpose()?;
        let offsets = offsets.as_ref().map(|offsets| offsets.as_primitive::<Int32Type>());
        let direction = if call.function == F::Lead { 1 } else { -1 };
        let defaults = call.args.get(2).map(|column| self.column(*column)).transpose()?;
        let nulls = arrow::array::new_null_array(values.data_type(), self.peers.len());

        let mut sources = Vec::with_capacity(values.len());
        for partition in &self.partitions {
            for row in partition.clone() {
                let offset =
                    offsets.map_or(Some(1), |offsets| offsets.is_valid(row).then(|| offsets.value(row)));
                sources.push(
                    match offset.map(|offset| row.checked_add_signed(offset as isize * direction)) {
                        Some(Some(at)) if partition.contains(&at) => (0, at),
                        Some(_) => (1, row),
                        None => (2, row),
                    },
                );
            }
        }
        gather_from(&[&values, defaults.as_ref().unwrap_or(&nulls), &nulls], &sources)
    }

    fn evaluate_aggregate(&self, call: &AggregateCall) -> OperatorResult<ArrayRef> {
        let args = call.args.iter().map(|column| self.column(*column)).collect::<OperatorResult<Vec<_>>>()?;
        let call = AggregateCall { args: (0..args.len()).collect(), ..call.clone() };
        if let Some(frame) = self.extended_frame
            && !self.peers.is_empty()
        {
            let args = unnamed_batch(args, self.peers.len())?;
            let ranges = self.extended_frames(frame)?;
            return frame_tree::aggregate(&call, &args, &ranges, RANGES_PER_FRAME, self.sequential_rows);
        }

        let frames = self.frames(self.spec.frame, NullDistance::Zero)?;
        if self.spec.frame.start != Bound::Unbounded
            && frame_tree::is_floating_point(&call)
            && !frames.is_empty()
        {
            return frame_tree::aggregate(
                &call,
                &unnamed_batch(args, frames.len())?,
                &frames,
                1,
                self.sequential_rows,
            );
        }

        let is_whole = |partition: &Range<usize>| partition.clone().all(|row| frames[row] == *partition);
        if !frames.is_empty() && self.partitions.iter().all(is_whole) {
            return self.aggregate_whole(call, &unnamed_batch(args, frames.len())?);
        }
        self.aggregate_sliding_frames(call, &args, &frames)
    }

    /// Evaluates the aggregate once per partition. Evaluating it after each row would take quadratic time for
    /// results that grow with the rows.
    fn aggregate_whole(&self, call: AggregateCall, args: &RecordBatch) -> OperatorResult<ArrayRef> {
        let mut groups = Vec::with_capacity(args.num_rows());
        for (group, partition) in (0u32..).zip(&self.partitions) {
            groups.resize(groups.len() + partition.len(), group);
        }

        let mut aggregates = Aggregates::for_over_frames(&[call], false)?;
        for (index, chunk) in groups.chunks(ROWS_PER_UPDATE).enumerate() {
            aggregates.update(
                self.partitions.len(),
                chunk,
                &args.slice(index * ROWS_PER_UPDATE, chunk.len()),
            )?;
        }

        let all_groups: Vec<u32> = (0..).take(self.partitions.len()).collect();
        let results = aggregates.evaluate(&all_groups)?;
        let positions: Vec<_> = groups.iter().map(|group| (0, *group as usize)).collect();
        gather_from(&[&results[0]], &positions)
    }

    /// Adds the rows that enter the frame, and retracts those that leave it, from one row to the next.
    fn aggregate_sliding_frames(
        &self,
        call: AggregateCall,
        args: &[ArrayRef],
        frames: &[Range<usize>],
    ) -> OperatorResult<ArrayRef> {
        let mut rows = Vec::new();
        let mut groups = Vec::new();
        let mut is_retraction = Vec::new();
        // The index of each row's result, or `None` for an empty frame.
        let mut result_indices: Vec<Option<u32>> = Vec::with_capacity(frames.len());
        for (group, partition) in (0u32..).zip(&self.partitions) {
            let mut accumulated = partition.start..partition.start;
            let mut last = None;
            for row in partition.clone() {
                let frame = &frames[row];
                let mut change = |row: usize, leaves_frame: bool| {
                    rows.push(row as u32);
                    groups.push(group);
                    is_retraction.push(leaves_frame);
                    last = Some(rows.len() as u32 - 1);
                };
                (accumulated.end..frame.end).for_each(|row| change(row, false));
                accumulated.end = accumulated.end.max(frame.end);
                (accumulated.start..frame.start.min(accumulated.end)).for_each(|row| change(row, true));
                accumulated.start = accumulated.start.max(frame.start.min(accumulated.end));
                result_indices.push(last);
            }
        }

        let retract = is_retraction.contains(&true);
        let batch = unnamed_batch(take_rows(args, &rows)?, rows.len())?;
        let mut aggregates = Aggregates::for_over_frames(&[call], retract)?;
        let capacity = self.partitions.len() + 1;
        aggregates.grow(capacity);
        let empty = aggregates.evaluate(&[capacity as u32 - 1])?;
        let running = aggregates.running_results(
            capacity,
            &groups,
            &batch,
            retract.then_some(is_retraction.as_slice()),
        )?;

        let sources: Vec<(usize, usize)> =
            result_indices.iter().map(|index| index.map_or((0, 0), |index| (1, index as usize))).collect();
        gather_from(&[&empty[0], &running[0]], &sources)
    }
}
