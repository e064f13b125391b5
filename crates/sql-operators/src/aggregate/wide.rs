//! Spills the values of very large ("wide") groups, for COUNT(DISTINCT) and for MIN and MAX with retraction.
//!
//! An entry holds the value's count for each call (`i64`, little endian), its write time if values expire,
//! and the value in Arrow's row format.

use std::sync::Arc;

use arrow::array::{ArrayRef, RecordBatch, UInt32Array};
use arrow::compute::take;
use arrow::datatypes::DataType as ArrowType;
use arrow::row::{RowConverter, SortField};
use streamkeeper_dataflow::spill::RowBytes;
use streamkeeper_dataflow::spill::wide::{WideKeyBudget, WideKeyStore, WideSnapshot};
use streamkeeper_dataflow::store::ChunkReader;
use streamkeeper_dataflow::time::Timestamp;
use streamkeeper_dataflow::{OperatorResult, interrupt};

use super::distinct::GroupedDistinctValues;
use super::{Aggregates, Layout};

/// The encoding of spilled entries.
#[derive(Clone)]
pub(crate) struct SpilledValueFormat {
    pub(super) converter: Arc<RowConverter>,
    pub(super) calls: usize,
    has_write_times: bool,
}

impl SpilledValueFormat {
    pub(super) fn new(args: &[ArrowType], calls: usize, has_write_times: bool) -> OperatorResult<Self> {
        let converter = RowConverter::new(args.iter().cloned().map(SortField::new).collect())?;
        Ok(Self { converter: Arc::new(converter), calls, has_write_times })
    }

    /// The counts of an entry, and its value.
    pub(super) fn parts<'a>(&self, entry: &'a [u8]) -> (impl Iterator<Item = i64> + use<'a>, &'a [u8]) {
        let (counts, value) = entry.split_at(self.calls * size_of::<i64>());
        let value = if self.has_write_times { &value[size_of::<Timestamp>()..] } else { value };
        (counts.as_chunks().0.iter().map(|count| i64::from_le_bytes(*count)), value)
    }

    /// Replaces `header` by the bytes that precede the value in an entry.
    pub(super) fn write_header(&self, counts: &[i64], write_time: Timestamp, header: &mut Vec<u8>) {
        header.clear();
        header.extend(counts.iter().flat_map(|count| count.to_le_bytes()));
        if self.has_write_times {
            header.extend(write_time.to_le_bytes());
        }
    }

    /// The write time of an entry. An entry without one never expires.
    pub(super) fn write_time(&self, entry: &[u8]) -> Timestamp {
        match entry[self.calls * size_of::<i64>()..].first_chunk() {
            Some(bytes) if self.has_write_times => Timestamp::from_le_bytes(*bytes),
            _ => Timestamp::MAX,
        }
    }

    /// Passes the entries that were written before `cutoff` to `each`, in chunks of bounded size.
    pub(super) fn read_expired(
        &self,
        snapshot: Option<WideSnapshot>,
        cutoff: Timestamp,
        mut each: impl FnMut(&RowBytes) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        let Some(snapshot) = snapshot else { return Ok(()) };
        snapshot.read(|_, entries| {
            interrupt::check()?;
            let mut expired = RowBytes::default();
            for entry in entries.iter().filter(|entry| self.write_time(entry) < cutoff) {
                expired.push(entry);
            }
            if expired.is_empty() { Ok(()) } else { each(&expired) }
        })
    }

    /// Decodes entries into their values and their counts, with one count per entry and call.
    pub(super) fn read(&self, entries: &RowBytes) -> OperatorResult<(Vec<ArrayRef>, Vec<i64>)> {
        let parser = self.converter.parser();
        let args =
            self.converter.convert_rows(entries.iter().map(|entry| parser.parse(self.parts(entry).1)))?;
        Ok((args, entries.iter().flat_map(|entry| self.parts(entry).0).collect()))
    }

    /// Reads the spilled values of `groups` in chunks. Each row of a chunk has an index into `groups`, and
    /// the state of each call.
    fn states(
        &self,
        wide: &WideKeyStore,
        groups: &[u32],
    ) -> Option<ChunkReader<(UInt32Array, Vec<ArrayRef>)>> {
        let format = self.clone();
        let snapshot = wide.snapshot(groups)?;
        Some(Box::new(move |each| {
            snapshot.read(|owners, entries| {
                let (args, counts) = format.read(entries)?;
                let group_runs = || owners.chunk_by(|one, other| one == other);
                let ends = group_runs().scan(0, |end, values| {
                    *end += values.len();
                    Some(*end)
                });
                let times = entries.iter().map(|entry| format.write_time(entry));
                let write_times = format.has_write_times.then(|| times.collect());
                let grouped = GroupedDistinctValues {
                    ends: ends.collect(),
                    args,
                    counts,
                    write_times,
                    calls: format.calls,
                };
                let states = (0..format.calls).map(|call| grouped.state(call));
                let states = states.collect::<OperatorResult<Vec<_>>>()?.concat();
                each((group_runs().map(|owners| owners[0]).collect(), states))
            })
        }))
    }
}

impl Aggregates {
    /// Spills the values of wide groups, for [`KeyedLogic::split`](crate::keyed::KeyedLogic::split).
    pub(crate) fn split(&mut self, budget: &WideKeyBudget<'_>) -> OperatorResult<bool> {
        let budget = WideKeyBudget { bytes: budget.bytes / self.calls.len().max(1), ..*budget };
        let mut has_spilled = false;
        // Functions other than COUNT are rebuilt from their values on restore, and may depend on their order.
        for distinct in self.distinct.iter_mut().filter(|distinct| distinct.is_for_count) {
            has_spilled |= distinct.values.split(&budget)?;
        }
        for call in self.calls.iter_mut().filter(|call| call.distinct.is_none()) {
            has_spilled |= call.accumulator.split(&budget)?;
        }
        Ok(has_spilled)
    }

    /// The groups with spilled values, possibly with duplicates.
    pub(crate) fn wide_groups(&self) -> Vec<u32> {
        let call_stores = self.calls.iter().filter_map(|call| Some(call.accumulator.wide()?.0));
        call_stores
            .chain(self.distinct.iter().map(|distinct| &distinct.values.wide))
            .flat_map(WideKeyStore::keys)
            .collect()
    }

    /// Reads the spilled values of `groups` as additional state rows, in which all other functions are empty.
    /// `before` has the layout's leading columns, with one row per group.
    pub(crate) fn wide_rows(
        &self,
        groups: &[u32],
        before: &[ArrayRef],
        layout: &Layout,
    ) -> OperatorResult<Vec<ChunkReader<RecordBatch>>> {
        let mut readers: Vec<ChunkReader<RecordBatch>> = Vec::new();
        // `number` maps a call to its index among the calls that share these values, if it is one of them.
        let mut add =
            |wide: &WideKeyStore, format: SpilledValueFormat, number: &dyn Fn(usize) -> Option<usize>| {
                let Some(parts) = format.states(wide, groups) else { return };
                let columns = |(at, call): (usize, &super::Call)| {
                    let width = call.state_columns + usize::from(format.has_write_times);
                    let first = before.len() + number(at)? * width;
                    Some(first..first + width)
                };
                let found: Vec<_> = self.calls.iter().enumerate().map(columns).collect();
                let before = before.to_vec();
                let layout = layout.clone();
                readers.push(Box::new(move |each| {
                    parts(&mut |(rows, states)| {
                        let mut columns = before
                            .iter()
                            .map(|column| take(column, &rows, None))
                            .collect::<Result<Vec<_>, _>>()?;
                        columns.extend(states);
                        each(layout.adapt(&columns, &found)?)
                    })
                }));
            };

        for (at, distinct) in self.distinct.iter().enumerate() {
            let number = |call: usize| {
                self.calls[call].distinct.filter(|(set, _)| *set == at).map(|(_, number)| number)
            };
            add(&distinct.values.wide, distinct.values.format()?, &number);
        }
        for (at, call) in self.calls.iter().enumerate() {
            if let Some((wide, format)) = call.accumulator.wide() {
                add(wide, format, &|call| (call == at).then_some(0));
            }
        }
        Ok(readers)
    }
}
