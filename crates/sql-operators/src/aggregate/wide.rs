//! Spills the values of very large ("wide") groups, for COUNT(DISTINCT) and for MIN and MAX with retraction.
//!
//! An entry holds the value's count for each call (`i64`, little endian), its write time if values expire,
//! and the value in Arrow's row format.

use std::sync::Arc;

use arrow::array::{ArrayRef, UInt32Array};
use arrow::compute::take;
use arrow::datatypes::DataType as ArrowType;
use arrow::row::{RowConverter, SortField};
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::interrupt;
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::spill::RowBytes;
use streamkeeper_dataflow::spill::wide::{WideKeyBudget, WideKeyStore, WideSnapshot};

use super::distinct::{DistinctValues, GroupedDistinctValues, decode_state};
use super::expiry::read_write_times;
use super::{Aggregates, Call, Layout};
use crate::keyed::{EntryRun, RestoredChunks, WideSource};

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
    pub(super) fn split_entry<'a>(&self, entry: &'a [u8]) -> (impl Iterator<Item = i64> + use<'a>, &'a [u8]) {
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

    /// Passes the entries that were written before `cutoff` to `on_chunk`, in chunks of bounded size.
    pub(super) fn read_expired(
        &self,
        snapshot: Option<WideSnapshot>,
        cutoff: Timestamp,
        mut on_chunk: impl FnMut(&RowBytes) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        let Some(snapshot) = snapshot else { return Ok(()) };
        snapshot.read(|_, entries| {
            interrupt::check()?;
            let mut expired = RowBytes::default();
            for entry in entries.iter().filter(|entry| self.write_time(entry) < cutoff) {
                expired.push(entry);
            }
            if expired.is_empty() { Ok(()) } else { on_chunk(&expired) }
        })
    }

    /// Decodes entries into their values and their counts, with one count per entry and call.
    pub(super) fn read(&self, entries: &RowBytes) -> OperatorResult<(Vec<ArrayRef>, Vec<i64>)> {
        let parser = self.converter.parser();
        let args = self
            .converter
            .convert_rows(entries.iter().map(|entry| parser.parse(self.split_entry(entry).1)))?;
        Ok((args, entries.iter().flat_map(|entry| self.split_entry(entry).0).collect()))
    }

    /// Decodes entries to the state columns of each call, with one row per [`EntryRun`].
    fn decode_states(&self, runs: &[EntryRun], entries: &RowBytes) -> OperatorResult<Vec<ArrayRef>> {
        let (args, counts) = self.read(entries)?;
        let ends = runs.iter().scan(0, |end, run| {
            *end += run.len;
            Some(*end)
        });
        let times = entries.iter().map(|entry| self.write_time(entry));
        let write_times = self.has_write_times.then(|| times.collect());

        let grouped =
            GroupedDistinctValues { ends: ends.collect(), args, counts, write_times, calls: self.calls };
        let states = (0..self.calls).map(|call| grouped.state(call));
        Ok(states.collect::<OperatorResult<Vec<_>>>()?.concat())
    }

    /// Creates a source that decodes the entries of `store` to state rows. `positions` lists each call with
    /// its index among the calls that share these values. The index is `None` for the other calls.
    fn into_source<'a>(
        self,
        store: &'a WideKeyStore,
        positions: impl Iterator<Item = (&'a Call, Option<usize>)>,
        leading_columns: &[ArrayRef],
        layout: &Layout,
    ) -> WideSource<'a> {
        let columns = |(call, position): (&Call, Option<usize>)| {
            let width = call.state_columns + usize::from(self.has_write_times);
            let first = leading_columns.len() + position? * width;
            Some(first..first + width)
        };
        let call_columns: Vec<_> = positions.map(columns).collect();

        let leading_columns = leading_columns.to_vec();
        let layout = layout.clone();
        let decode = move |runs: &[EntryRun], entries: &RowBytes| {
            let owners = UInt32Array::from_iter_values(runs.iter().map(|run| run.owner));
            let columns = leading_columns.iter().map(|column| take(column, &owners, None));
            let mut columns = columns.collect::<Result<Vec<_>, _>>()?;
            columns.extend(self.decode_states(runs, entries)?);
            layout.adapt(&columns, &call_columns)
        };
        WideSource { store, decode: Box::new(decode), has_row_per_entry: false }
    }
}

impl Call {
    /// Adds a DISTINCT call's values to `restored`, with a group per row of `state`. They count for the rows'
    /// `groups`, unless values expire: the group's own row then has the result.
    fn restore_spilled_distinct(
        &mut self,
        restored: &mut DistinctValues,
        call_in_set: usize,
        groups: &[u32],
        state: &[ArrayRef],
    ) -> OperatorResult<()> {
        let (state, expiry_state) = state.split_at(self.state_columns);
        let rows: Vec<u32> = (0..groups.len() as u32).collect();
        let (value_rows, args, counts) = decode_state(&rows, state)?;
        restored.intern_values(&value_rows, &args)?;
        let steps = restored.update_counts(call_in_set, &value_rows, None, |index| counts.value(index));

        let Some(times) = expiry_state.first() else {
            let value_groups: Vec<u32> = value_rows.iter().map(|row| groups[*row as usize]).collect();
            return self.apply_steps(&value_groups, &args, &steps);
        };
        if let Some(times) = read_write_times(times, &rows, value_rows.len())? {
            restored.restore_write_times(times.values());
        }
        Ok(())
    }
}

impl Aggregates {
    /// Spills the values in rows of [`Self::wide_sources`] again. Their state starts at `first_column`.
    pub(crate) fn add_chunks(
        &mut self,
        groups: &[u32],
        first_column: usize,
        mut chunks: RestoredChunks<'_>,
    ) -> OperatorResult<()> {
        chunks.budget.bytes /= self.calls.len().max(1);
        let sets = self.distinct.iter().map(|distinct| distinct.values.empty_copy(groups.len()));
        let mut sets = sets.collect::<OperatorResult<Vec<_>>>()?;

        let mut columns = &chunks.rows.columns()[first_column..];
        for call in &mut self.calls {
            let (state, rest) = columns.split_at(call.state_columns + call.expiry_columns);
            columns = rest;
            match call.distinct {
                Some((set, call_in_set)) => {
                    call.restore_spilled_distinct(&mut sets[set], call_in_set, groups, state)?
                }
                None => call.accumulator.add_spilled_values(groups, state, &chunks)?,
            }
        }

        for (distinct, restored) in
            self.distinct.iter_mut().zip(&sets).filter(|(distinct, _)| distinct.is_for_count)
        {
            distinct.values.add_spilled_values(groups, restored, &chunks)?;
        }
        Ok(())
    }

    /// Spills the values of wide groups, for [`KeyedLogic::split`](crate::keyed::KeyedLogic::split).
    pub(crate) fn spill_wide_groups(&mut self, budget: &WideKeyBudget<'_>) -> OperatorResult<bool> {
        let budget = WideKeyBudget { bytes: budget.bytes / self.calls.len().max(1), ..*budget };
        let mut has_spilled = false;
        // Spill only the value sets of COUNT. Other functions are rebuilt from their values on restore, and
        // may depend on the order, which spilling loses.
        for distinct in self.distinct.iter_mut().filter(|distinct| distinct.is_for_count) {
            has_spilled |= distinct.values.spill_wide_groups(&budget)?;
        }
        for call in self.calls.iter_mut().filter(|call| call.distinct.is_none()) {
            has_spilled |= call.accumulator.spill_wide_groups(&budget)?;
        }
        Ok(has_spilled)
    }

    /// The groups with spilled values, possibly with duplicates.
    pub(crate) fn wide_groups(&self) -> Vec<u32> {
        let call_stores = self.calls.iter().filter_map(|call| Some(call.accumulator.spilled_values()?.0));
        call_stores
            .chain(self.distinct.iter().map(|distinct| &distinct.values.wide))
            .flat_map(WideKeyStore::keys)
            .collect()
    }

    /// Returns the spilled values as additional state rows. The state of all other functions is empty in
    /// these rows. `leading_columns` holds the layout's leading columns, with one row for each group that is read.
    pub(crate) fn wide_sources(
        &self,
        leading_columns: &[ArrayRef],
        layout: &Layout,
    ) -> OperatorResult<Vec<WideSource<'_>>> {
        let mut sources = Vec::new();
        for (at, distinct) in self.distinct.iter().enumerate() {
            if distinct.values.wide.is_empty() {
                continue;
            }
            let position =
                |call: &Call| call.distinct.filter(|(set, _)| *set == at).map(|(_, number)| number);
            let positions = self.calls.iter().map(|call| (call, position(call)));
            sources.push(distinct.values.spilled_format()?.into_source(
                &distinct.values.wide,
                positions,
                leading_columns,
                layout,
            ));
        }

        for (at, call) in self.calls.iter().enumerate() {
            if let Some((store, format)) = call.accumulator.spilled_values()
                && !store.is_empty()
            {
                let positions =
                    self.calls.iter().enumerate().map(|(other, call)| (call, (other == at).then_some(0)));
                sources.push(format.into_source(store, positions, leading_columns, layout));
            }
        }
        Ok(sources)
    }
}
