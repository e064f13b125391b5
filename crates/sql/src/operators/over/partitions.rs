//! The window functions of batch mode, computed over complete, sorted partitions in memory.

use std::ops::Range;
use std::sync::Arc;

use arrow::array::{
    Array, ArrayRef, AsArray, Float64Array, Int32Array, Int64Array, RecordBatch, UInt32Array,
};
use arrow::compute::{concat, take};
use arrow::datatypes::{DataType as ArrowType, Int32Type};
use arrow::row::Rows;
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::OverSpec;
use crate::gather::gather_from;
use crate::integer_columns::widen;
use crate::operators::aggregate::Aggregates;
use crate::operators::external_sort::{encode_keys, grouped_by};
use crate::operators::join::millis;
use crate::plan::spec::{AggregateCall, AggregateFunction as F, Bound, SortKey};

/// Consecutive complete partitions, each sorted.
pub(super) struct SortedPartitions<'a> {
    spec: &'a OverSpec,
    order: &'a [SortKey],
    batches: &'a [RecordBatch],
    partitions: Vec<Range<usize>>,
    /// By row: its peers in the order, itself included.
    equals: Vec<Range<usize>>,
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
        batches: &'a [RecordBatch],
    ) -> OperatorResult<Self> {
        let rows = batches.iter().map(RecordBatch::num_rows).sum();
        let keys = encode_keys(batches, &grouped_by(spec.partition.iter().copied()))?;
        let partitions: Vec<_> = equal_ranges(keys.as_ref(), 0..rows).collect();
        let (keys, mut equals) = (encode_keys(batches, order)?, Vec::with_capacity(rows));
        for peers in partitions.iter().flat_map(|partition| equal_ranges(keys.as_ref(), partition.clone())) {
            equals.resize(peers.end, peers);
        }
        Ok(Self { spec, order, batches, partitions, equals })
    }

    fn column(&self, column: usize) -> OperatorResult<ArrayRef> {
        let arrays: Vec<&dyn Array> =
            self.batches.iter().map(|batch| batch.column(column).as_ref()).collect();
        Ok(concat(&arrays)?)
    }

    /// The frame of each row.
    fn frames(&self) -> OperatorResult<Vec<Range<usize>>> {
        let frame = self.spec.frame;
        let by_value = !frame.rows
            && [frame.start, frame.end]
                .iter()
                .any(|bound| matches!(bound, Bound::Offset(offset) if *offset != 0));
        let values = if by_value { Some(self.distances()?) } else { None };
        let mut frames = Vec::with_capacity(self.equals.len());
        for partition in &self.partitions {
            let (mut first, mut last) = (partition.start, partition.start);
            for row in partition.clone() {
                let moved = |offset: i64| {
                    let at = row as i64 + offset;
                    at.clamp(partition.start as i64, partition.end as i64) as usize
                };
                let value = |row: usize| values.as_ref().and_then(|values| values[row]);
                let start = match frame.start {
                    Bound::Unbounded => partition.start,
                    Bound::Offset(offset) if frame.rows => moved(offset),
                    Bound::Offset(0) => self.equals[row].start,
                    Bound::Offset(offset) => match value(row) {
                        None => self.equals[row].start,
                        Some(own) => {
                            while first < partition.end
                                && value(first).is_none_or(|v| v < own.saturating_add(offset))
                            {
                                first += 1;
                            }
                            first
                        }
                    },
                };
                let end = match frame.end {
                    Bound::Unbounded => partition.end,
                    Bound::Offset(offset) if frame.rows => moved(offset.saturating_add(1)),
                    Bound::Offset(0) => self.equals[row].end,
                    Bound::Offset(offset) => match value(row) {
                        None => self.equals[row].end,
                        Some(own) => {
                            while last < partition.end
                                && value(last).is_none_or(|v| v <= own.saturating_add(offset))
                            {
                                last += 1;
                            }
                            last
                        }
                    },
                };
                frames.push(start.min(end)..end);
            }
        }
        Ok(frames)
    }

    /// What rows are ordered by, as numbers that grow with the order; NULL is near nothing but itself.
    fn distances(&self) -> OperatorResult<Vec<Option<i64>>> {
        let [key] = self.order else {
            return Err(OperatorError::fatal("RANGE with an offset requires exactly one ORDER BY column"));
        };
        let column = self.column(key.column)?;
        let values: Vec<i64> = match column.data_type() {
            ArrowType::Timestamp(..) if column.null_count() == 0 => {
                millis(&column, "the ORDER BY column of the OVER window")?
            }
            ArrowType::Date32 => widen(&column)
                .map(|days| days.iter().map(|day| day * 86_400_000).collect())
                .unwrap_or_default(),
            other => widen(&column).map(std::borrow::Cow::into_owned).ok_or_else(|| {
                OperatorError::fatal(format!(
                    "RANGE with an offset is not supported for ORDER BY type {other}; cast the \
                     column to BIGINT"
                ))
            })?,
        };
        let signed = |value: i64| if key.descending { value.saturating_neg() } else { value };
        Ok(values
            .into_iter()
            .enumerate()
            .map(|(row, value)| column.is_valid(row).then(|| signed(value)))
            .collect())
    }

    /// The results of a call for all rows.
    pub(super) fn results(&self, call: &AggregateCall) -> OperatorResult<ArrayRef> {
        let rows = self.equals.len();
        let by_partition = |value: &dyn Fn(&Range<usize>, usize) -> i64| {
            let of = self
                .partitions
                .iter()
                .flat_map(|partition| partition.clone().map(|row| value(partition, row)).collect::<Vec<_>>());
            Int64Array::from_iter_values(of)
        };
        let part = |value: &dyn Fn(&Range<usize>, usize) -> f64| {
            let of = self
                .partitions
                .iter()
                .flat_map(|partition| partition.clone().map(|row| value(partition, row)).collect::<Vec<_>>());
            Arc::new(Float64Array::from_iter_values(of)) as ArrayRef
        };
        Ok(match call.function {
            F::RowNumber => Arc::new(by_partition(&|partition, row| (row - partition.start + 1) as i64)),
            F::Rank => Arc::new(by_partition(&|partition, row| {
                (self.equals[row].start - partition.start + 1) as i64
            })),
            F::DenseRank => {
                let mut ranks = Vec::with_capacity(rows);
                for partition in &self.partitions {
                    let mut rank = 0;
                    for row in partition.clone() {
                        rank += i64::from(self.equals[row].start == row);
                        ranks.push(rank);
                    }
                }
                Arc::new(Int64Array::from(ranks))
            }
            F::PercentRank => part(&|partition, row| match partition.len() {
                1 => 0.0,
                rows => (self.equals[row].start - partition.start) as f64 / (rows - 1) as f64,
            }),
            F::CumeDist => part(&|partition, row| {
                (self.equals[row].end - partition.start) as f64 / partition.len() as f64
            }),
            F::Ntile => {
                let shares = self.column(call.args[0])?;
                let shares = widen(&shares).and_then(|shares| shares.first().copied()).unwrap_or(0);
                let shares = usize::try_from(shares).ok().filter(|shares| *shares > 0);
                let shares = shares
                    .ok_or_else(|| OperatorError::fatal("NTILE requires a positive number of buckets"))?;
                let number = by_partition(&|partition, row| {
                    let (least, larger, at) =
                        (partition.len() / shares, partition.len() % shares, row - partition.start);
                    // The first shares have one row more than the others.
                    let in_larger = larger * (least + 1);
                    let share = if at < in_larger {
                        at / (least + 1)
                    } else {
                        larger + (at - in_larger) / least.max(1)
                    };
                    share as i64 + 1
                });
                Arc::new(Int32Array::from_iter_values(number.values().iter().map(|n| *n as i32)))
            }
            F::Lag | F::Lead => self.shifted(call)?,
            _ => self.aggregated(call)?,
        })
    }

    fn shifted(&self, call: &AggregateCall) -> OperatorResult<ArrayRef> {
        let values = self.column(call.args[0])?;
        let offset = match call.args.get(1) {
            None => 1,
            Some(column) => {
                let offsets = self.column(*column)?;
                offsets.as_primitive::<Int32Type>().iter().flatten().next().map_or(1, i64::from)
            }
        };
        let offset = if call.function == F::Lead { offset } else { -offset };
        let defaults = call.args.get(2).map(|column| self.column(*column)).transpose()?;
        let none = arrow::array::new_null_array(values.data_type(), self.equals.len());
        let defaults = defaults.unwrap_or(none);
        let mut places = Vec::with_capacity(values.len());
        for partition in &self.partitions {
            for row in partition.clone() {
                let at = row as i64 + offset;
                let is_there = at >= partition.start as i64 && at < partition.end as i64;
                places.push(if is_there { (0, at as usize) } else { (1, row) });
            }
        }
        gather_from(&[&values, &defaults], &places)
    }

    /// Rows enter and leave the frame from one row to the next.
    fn aggregated(&self, call: &AggregateCall) -> OperatorResult<ArrayRef> {
        let frames = self.frames()?;
        let (mut rows, mut groups, mut leaves) = (Vec::new(), Vec::new(), Vec::new());
        // The place of each row's result; none: that of an empty frame.
        let mut ends: Vec<Option<u32>> = Vec::with_capacity(frames.len());
        for (group, partition) in (0u32..).zip(&self.partitions) {
            let mut held = partition.start..partition.start;
            let mut last = None;
            for row in partition.clone() {
                let frame = &frames[row];
                let mut change = |row: usize, leaves_frame: bool| {
                    rows.push(row as u32);
                    groups.push(group);
                    leaves.push(leaves_frame);
                    last = Some(rows.len() as u32 - 1);
                };
                (held.end..frame.end).for_each(|row| change(row, false));
                held.end = held.end.max(frame.end);
                (held.start..frame.start.min(held.end)).for_each(|row| change(row, true));
                held.start = held.start.max(frame.start.min(held.end));
                ends.push(last);
            }
        }
        let retract = leaves.contains(&true);
        let args = call.args.iter().map(|column| self.column(*column));
        let args = args.collect::<OperatorResult<Vec<_>>>()?;
        let taken = UInt32Array::from(rows);
        let args = args.iter().map(|arg| Ok(take(arg, &taken, None)?)).collect::<OperatorResult<Vec<_>>>()?;
        let fields = args.iter().map(|arg| arrow::datatypes::Field::new("", arg.data_type().clone(), true));
        let schema = Arc::new(arrow::datatypes::Schema::new(fields.collect::<Vec<_>>()));
        let options = arrow::array::RecordBatchOptions::new().with_row_count(Some(groups.len()));
        let batch = RecordBatch::try_new_with_options(schema, args, &options)?;
        let call = AggregateCall { args: (0..call.args.len()).collect(), ..call.clone() };
        let mut aggregates = Aggregates::new(&[call], retract)?;
        let capacity = self.partitions.len() + 1;
        aggregates.grow(capacity);
        let empty = aggregates.evaluate(&[capacity as u32 - 1])?;
        let running = aggregates.running(capacity, &groups, &batch, retract.then_some(leaves.as_slice()))?;
        let places: Vec<(usize, usize)> =
            ends.iter().map(|end| end.map_or((0, 0), |end| (1, end as usize))).collect();
        gather_from(&[&empty[0], &running[0]], &places)
    }
}
