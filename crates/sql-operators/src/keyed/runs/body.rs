//! A *body* is the stored form of a key's rows: a [list of rows](super::row_codec) for each state, without the
//! key columns, followed by the [numbers](super::numbers) of these rows if the state has any.

use std::ops::Range;
use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray, Int32Array, Int32Builder, RecordBatch, UInt32Array};
use arrow::compute::take;
use arrow::datatypes::Int32Type;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::spill::runs::Key;

use super::bytes::{Corrupt, MAX_INTEGER_BYTES, write_unsigned};
use super::keys::EncodedKeys;
use super::layout::{RunLayout, StateLayout};
use super::numbers::{read_numbers, write_numbers};
use super::patches::{Removals, SupersededRows};
use super::row_codec::{RowDecoder, RowEncoder};
use crate::keyed::journal::StoredEntries;

/// The rows of some keys in one state, ready to be encoded.
pub(in crate::keyed) struct KeyRows {
    columns: Vec<ArrayRef>,
    numbers: Option<Int32Array>,
    /// The first row of each key, followed by the number of rows.
    starts: Vec<usize>,
}

impl KeyRows {
    /// `owners` has the index of each row's key, in ascending order and below `key_count`.
    pub(in crate::keyed) fn new(
        layout: &RunLayout,
        state_index: usize,
        rows: &RecordBatch,
        owners: &[u32],
        key_count: usize,
    ) -> Self {
        debug_assert!(owners.is_sorted() && owners.len() == rows.num_rows());
        let mut starts = vec![0; key_count + 1];
        owners.iter().for_each(|owner| starts[*owner as usize + 1] += 1);
        for key in 0..key_count {
            starts[key + 1] += starts[key];
        }

        let state = &layout.states[state_index];
        let columns = state.value_columns().map(|column| Arc::clone(rows.column(column))).collect();
        let numbers =
            state.number_column().map(|column| rows.column(column).as_primitive::<Int32Type>().clone());
        Self { columns, numbers, starts }
    }

    pub(super) fn empty(key_count: usize) -> Self {
        Self { columns: Vec::new(), numbers: None, starts: vec![0; key_count + 1] }
    }

    pub(in crate::keyed) fn range_of(&self, key: usize) -> Range<usize> {
        self.starts[key]..self.starts[key + 1]
    }

    #[inline]
    fn write(&self, encoder: &RowEncoder<'_>, key: usize, out: &mut Vec<u8>) {
        encoder.write_list(self.range_of(key), out);
        if let Some(numbers) = &self.numbers {
            write_numbers(numbers, self.range_of(key), out);
        }
    }

    /// Adds each key's number of rows and list elements to `counts`.
    pub(in crate::keyed) fn count_entries(&self, counts: &mut [usize]) {
        let lists = self.columns.iter().filter_map(|column| column.as_list_opt::<i32>());
        let offsets: Vec<&[i32]> = lists.map(|lists| lists.value_offsets()).collect();
        for (key, count) in counts.iter_mut().enumerate() {
            let rows = self.range_of(key);
            *count += rows.end - rows.start;
            for offsets in &offsets {
                *count += (offsets[rows.end] - offsets[rows.start]) as usize;
            }
        }
    }
}

/// Encodes the bodies of records.
pub(in crate::keyed) struct BodyEncoder<'a>(Vec<(&'a KeyRows, RowEncoder<'a>)>);

impl<'a> BodyEncoder<'a> {
    pub(in crate::keyed) fn new(states: &'a [KeyRows]) -> OperatorResult<Self> {
        let encoders = states.iter().map(|rows| Ok((rows, RowEncoder::new(&rows.columns)?)));
        encoders.collect::<OperatorResult<_>>().map(Self)
    }

    /// A capacity that suffices for [`Self::write`].
    pub(in crate::keyed) fn max_bytes(&self, key: usize) -> usize {
        let mut bytes = MAX_INTEGER_BYTES;
        for (rows, encoder) in &self.0 {
            bytes += MAX_INTEGER_BYTES + encoder.max_bytes(rows.range_of(key));
            if rows.numbers.is_some() {
                bytes += rows.range_of(key).len() * MAX_INTEGER_BYTES;
            }
        }
        bytes
    }

    pub(in crate::keyed) fn write(&self, key: usize, out: &mut Vec<u8>) {
        for (rows, encoder) in &self.0 {
            rows.write(encoder, key, out);
        }
    }

    /// Encodes a key's rows as a patch, with the `removals` of each state.
    pub(in crate::keyed) fn write_patch(&self, key: usize, removals: &[Removals], out: &mut Vec<u8>) {
        for ((rows, encoder), removals) in self.0.iter().zip(removals) {
            removals.write(key, out);
            rows.write(encoder, key, out);
        }
    }
}

/// Encodes selected rows of one state as bodies, whose other states are empty.
pub(in crate::keyed) struct AppendEncoder<'a> {
    state_index: usize,
    state_count: usize,
    rows: RowEncoder<'a>,
    selection: &'a [u32],
    /// The number of each selected row.
    numbers: Option<Int32Array>,
}

impl<'a> AppendEncoder<'a> {
    pub(in crate::keyed) fn new(
        layout: &RunLayout,
        state_index: usize,
        rows: &'a RecordBatch,
        selection: &'a UInt32Array,
    ) -> OperatorResult<Self> {
        let state = &layout.states[state_index];
        let numbers = match state.number_column() {
            Some(column) => Some(take(rows.column(column), selection, None)?.as_primitive().clone()),
            None => None,
        };
        let rows = RowEncoder::of_columns(state.value_columns().map(|column| rows.column(column)))?;
        rows.read_ahead();
        Ok(Self {
            state_index,
            state_count: layout.states.len(),
            rows,
            selection: selection.values(),
            numbers,
        })
    }

    /// Encodes a range of the selection.
    #[inline]
    pub(in crate::keyed) fn write(&self, range: Range<usize>, out: &mut Vec<u8>) {
        (0..self.state_index).for_each(|_| out.push(0));
        write_unsigned(range.len() as u64, out);
        for row in &self.selection[range.clone()] {
            self.rows.write(*row as usize, out);
        }
        if let Some(numbers) = &self.numbers {
            write_numbers(numbers, range, out);
        }
        (self.state_index + 1..self.state_count).for_each(|_| out.push(0));
    }
}

/// Decodes bodies to the rows of each state.
pub(super) struct BodyDecoder<'a> {
    layout: &'a RunLayout,
    keys: EncodedKeys,
    states: Vec<StateDecoder>,
    pub(super) decoded_bytes: usize,
}

struct StateDecoder {
    rows: RowDecoder,
    numbers: Option<Int32Builder>,
    /// The index of each row's key.
    owners: Vec<u32>,
    superseded: SupersededRows,
}

impl StateDecoder {
    /// Decodes a list of rows of the key with the index `owner`, and returns its length.
    fn read_rows(&mut self, input: &mut &[u8], owner: usize) -> Result<usize, Corrupt> {
        let count = self.rows.read_list(input)?;
        if let Some(numbers) = &mut self.numbers {
            read_numbers(input, count, numbers)?;
        }
        self.owners.resize(self.owners.len() + count, owner as u32);
        Ok(count)
    }

    fn read_patch(&mut self, input: &mut &[u8], owner: usize) -> Result<usize, Corrupt> {
        let numbers = self.numbers.as_ref().map_or(&[][..], Int32Builder::values_slice);
        self.superseded.read(input, self.owners.len(), numbers)?;
        self.read_rows(input, owner)
    }

    fn finish(self, state: &StateLayout, key_columns: &[ArrayRef]) -> OperatorResult<RecordBatch> {
        let live = self.superseded.live_rows(self.owners.len());
        let retain_live = |column: ArrayRef| match &live {
            Some(live) => self.superseded.drop_from(&column, live),
            None => Ok(column),
        };

        let owners = retain_live(Arc::new(UInt32Array::from(self.owners)))?;
        let number_column = state.number_column();
        let mut numbers = self.numbers;
        let mut values = self.rows.finish()?.into_iter();
        let mut columns = Vec::new();
        for column in 0..state.schema.fields().len() {
            columns.push(match (state.index_in_key(column), &mut numbers) {
                (Some(index), _) => take(&key_columns[index], &owners, None)?,
                (None, Some(numbers)) if number_column == Some(column) => {
                    retain_live(Arc::new(numbers.finish()))?
                }
                (None, _) => retain_live(values.next().ok_or(Corrupt)?)?,
            });
        }
        Ok(RecordBatch::try_new(state.schema.clone(), columns)?)
    }
}

impl<'a> BodyDecoder<'a> {
    pub(super) fn new(layout: &'a RunLayout) -> OperatorResult<Self> {
        let mut states = Vec::new();
        for state in &layout.states {
            let types = state.value_columns().map(|column| state.schema.field(column).data_type());
            let numbers = state.number_column().map(|_| Int32Builder::with_capacity(0));
            states.push(StateDecoder {
                rows: RowDecoder::new(types)?,
                numbers,
                owners: Vec::new(),
                superseded: SupersededRows::default(),
            });
        }
        Ok(Self { layout, keys: EncodedKeys::default(), states, decoded_bytes: 0 })
    }

    pub(super) fn read(&mut self, key: Key<'_>, mut body: &[u8]) -> Result<(), Corrupt> {
        self.read_body(key, &mut body)?;
        if body.is_empty() { Ok(()) } else { Err(Corrupt) }
    }

    fn read_body(&mut self, key: Key<'_>, input: &mut &[u8]) -> Result<(), Corrupt> {
        self.decoded_bytes += input.len();
        for state in &mut self.states {
            self.decoded_bytes += state.read_rows(input, self.keys.len())? * key.suffix.len();
        }
        self.keys.push(key);
        Ok(())
    }

    /// Decodes a body, and the bodies that were appended to it. Returns the size of those.
    pub(super) fn read_with_appends(&mut self, key: Key<'_>, mut input: &[u8]) -> Result<usize, Corrupt> {
        let owner = self.keys.len();
        self.read_body(key, &mut input)?;

        let appended_bytes = input.len();
        while !input.is_empty() {
            for state in &mut self.states {
                self.decoded_bytes += state.read_rows(&mut input, owner)? * key.suffix.len();
            }
        }
        Ok(appended_bytes)
    }

    /// Decodes a body, and the patches that follow it.
    pub(super) fn read_with_patches(
        &mut self,
        key: Key<'_>,
        mut input: &[u8],
    ) -> Result<StoredEntries, Corrupt> {
        let owner = self.keys.len();
        let earlier_count = self.entry_count();
        for state in &mut self.states {
            state.superseded.begin_key(state.owners.len());
        }

        self.read_body(key, &mut input)?;
        while !input.is_empty() {
            for state in &mut self.states {
                self.decoded_bytes += state.read_patch(&mut input, owner)? * key.suffix.len();
            }
        }

        let count = self.entry_count() - earlier_count;
        let removed = self.states.iter_mut().map(|state| state.superseded.end_key());
        Ok(StoredEntries { count, garbage_bytes: 0, removed_positions: removed.collect::<Result<_, _>>()? })
    }

    fn entry_count(&self) -> usize {
        self.states.iter().map(|state| state.rows.entry_count()).sum()
    }

    /// For each state, the index of the body that each row is from.
    pub(super) fn owners(&self) -> Vec<Vec<u32>> {
        self.states.iter().map(|state| state.owners.clone()).collect()
    }

    pub(super) fn finish(self) -> OperatorResult<DecodedBodies> {
        let key_columns = self.keys.decode(self.layout)?;
        let mut rows = Vec::new();
        for (state, decoder) in self.layout.states.iter().zip(self.states) {
            rows.push(decoder.finish(state, &key_columns)?);
        }
        Ok(DecodedBodies { keys: self.keys, key_columns, rows })
    }
}

pub(super) struct DecodedBodies {
    pub(super) keys: EncodedKeys,
    pub(super) key_columns: Vec<ArrayRef>,
    /// The rows of each state.
    pub(super) rows: Vec<RecordBatch>,
}
