//! A *record* is the stored state of one key: a header, followed by a body or by a [page list](super::pages).
//!
//! The header is a byte of flags, the time of the key's [timer](super::timers) if it has one, and an access
//! time for each TTL. The body is a [list of rows](super::row_codec) for each state, without the key columns,
//! followed by the [numbers](super::numbers) of these rows if the state has any.

use std::ops::Range;
use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray, Int32Array, Int32Builder, RecordBatch, UInt32Array};
use arrow::compute::take;
use arrow::datatypes::Int32Type;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::spill::runs::{Entry, Key, KeyRange, RunReader};
use streamkeeper_dataflow::time::Timestamp;

use super::PORTION_BYTES;
use super::bytes::{ByteStrings, Corrupt, read_array, read_signed, write_signed};
use super::keys::{EncodedKeys, PART_MARKER};
use super::layout::RunLayout;
use super::numbers::{read_numbers, write_numbers};
use super::pages::StoredPages;
use super::row_codec::{RowDecoder, RowEncoder};

const HAS_TIMER: u8 = 1;
const HAS_PAGES: u8 = 2;
const HAS_CHUNKS: u8 = 4;

/// The header of a record, without its access times.
#[derive(Clone, Copy)]
pub(in crate::keyed) struct Header {
    pub(in crate::keyed) timer: Timestamp,
    pub(in crate::keyed) has_pages: bool,
    pub(in crate::keyed) has_chunks: bool,
}

impl Header {
    pub(in crate::keyed) fn write(self, access_times: &[Timestamp], out: &mut Vec<u8>) {
        let has_timer = self.timer != Timestamp::MAX;
        let flag = |is_set, flag| if is_set { flag } else { 0 };
        out.push(
            flag(has_timer, HAS_TIMER) | flag(self.has_pages, HAS_PAGES) | flag(self.has_chunks, HAS_CHUNKS),
        );
        if has_timer {
            write_signed(self.timer, out);
        }
        for time in access_times {
            write_signed(*time, out);
        }
    }

    fn read(input: &mut &[u8], ttl_count: usize, access_times: &mut Vec<Timestamp>) -> Result<Self, Corrupt> {
        let [flags] = read_array(input)?;
        let timer = if flags & HAS_TIMER == 0 { Timestamp::MAX } else { read_signed(input)? };
        for _ in 0..ttl_count {
            access_times.push(read_signed(input)?);
        }
        Ok(Self { timer, has_pages: flags & HAS_PAGES != 0, has_chunks: flags & HAS_CHUNKS != 0 })
    }
}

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

    pub(in crate::keyed) fn write(&self, key: usize, out: &mut Vec<u8>) {
        for (rows, encoder) in &self.0 {
            encoder.write_list(rows.range_of(key), out);
            if let Some(numbers) = &rows.numbers {
                write_numbers(numbers, rows.range_of(key), out);
            }
        }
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
}

impl<'a> BodyDecoder<'a> {
    pub(super) fn new(layout: &'a RunLayout) -> OperatorResult<Self> {
        let mut states = Vec::new();
        for state in &layout.states {
            let types = state.value_columns().map(|column| state.schema.field(column).data_type());
            let numbers = state.number_column().map(|_| Int32Builder::with_capacity(0));
            states.push(StateDecoder { rows: RowDecoder::new(types)?, numbers, owners: Vec::new() });
        }
        Ok(Self { layout, keys: EncodedKeys::default(), states, decoded_bytes: 0 })
    }

    pub(super) fn read(&mut self, key: Key<'_>, mut body: &[u8]) -> Result<(), Corrupt> {
        self.keys.push(key);
        self.decoded_bytes += body.len();
        for StateDecoder { rows, numbers, owners } in &mut self.states {
            let count = rows.read_list(&mut body)?;
            if let Some(numbers) = numbers {
                read_numbers(&mut body, count, numbers)?;
            }
            owners.resize(owners.len() + count, self.keys.len() as u32 - 1);
            self.decoded_bytes += count * key.suffix.len();
        }
        if body.is_empty() { Ok(()) } else { Err(Corrupt) }
    }

    /// For each state, the index of the body that each row is from.
    pub(super) fn owners(&self) -> Vec<Vec<u32>> {
        self.states.iter().map(|state| state.owners.clone()).collect()
    }

    /// Returns the keys and rows. The fields that come from headers are empty.
    pub(super) fn finish(self) -> OperatorResult<DecodedKeys> {
        let key_columns = self.keys.decode(self.layout)?;
        let mut rows = Vec::new();
        for (state, mut decoder) in self.layout.states.iter().zip(self.states) {
            let owners = UInt32Array::from(decoder.owners);
            let number_column = state.number_column();
            let mut values = decoder.rows.finish()?.into_iter();
            let mut columns: Vec<ArrayRef> = Vec::new();
            for column in 0..state.schema.fields().len() {
                columns.push(match (state.index_in_key(column), &mut decoder.numbers) {
                    (Some(index), _) => take(&key_columns[index], &owners, None)?,
                    (None, Some(numbers)) if number_column == Some(column) => Arc::new(numbers.finish()),
                    (None, _) => values.next().ok_or(Corrupt)?,
                });
            }
            rows.push(RecordBatch::try_new(state.schema.clone(), columns)?);
        }
        Ok(DecodedKeys { keys: self.keys, key_columns, rows, ..DecodedKeys::default() })
    }
}

/// The contents of some records.
#[derive(Default)]
pub(in crate::keyed) struct DecodedKeys {
    pub(in crate::keyed) keys: EncodedKeys,
    pub(in crate::keyed) key_columns: Vec<ArrayRef>,
    /// The rows of each state.
    pub(in crate::keyed) rows: Vec<RecordBatch>,
    pub(in crate::keyed) headers: Vec<Header>,
    /// For each key, the access time of each TTL.
    pub(in crate::keyed) access_times: Vec<Timestamp>,
    /// The index and the pages of each key that has pages.
    pub(in crate::keyed) pages: Vec<(usize, StoredPages)>,
}

/// Records that were read from runs, and are not decoded yet.
pub(in crate::keyed) struct Records {
    pub(super) runs: RunReader,
    pub(in crate::keyed) keys: EncodedKeys,
    values: ByteStrings,
}

impl Records {
    fn new(runs: &RunReader) -> Self {
        Self { runs: runs.clone(), keys: EncodedKeys::default(), values: ByteStrings::default() }
    }

    /// Reads the records of these keys, which may repeat.
    pub(in crate::keyed) fn get(runs: &RunReader, keys: &EncodedKeys) -> OperatorResult<Self> {
        let mut records = Self::new(runs);
        runs.get(&keys.iter().collect::<Vec<_>>(), |_, entry| records.push(entry))?;
        Ok(records)
    }

    /// Reads the records in about the first `bytes` of `range`, and advances the range past them.
    pub(in crate::keyed) fn scan(
        runs: &RunReader,
        range: &mut KeyRange,
        bytes: usize,
    ) -> OperatorResult<Self> {
        let mut records = Self::new(runs);
        runs.scan(range, bytes, |entry| records.push(entry))?;
        Ok(records)
    }

    fn push(&mut self, entry: Entry<'_>) -> OperatorResult<()> {
        if *entry.value.first().ok_or(Corrupt)? & PART_MARKER == 0 {
            self.keys.push(entry.key);
            self.values.push(entry.value);
        }
        Ok(())
    }

    pub(in crate::keyed) fn indices(&self) -> Range<usize> {
        0..self.keys.len()
    }

    /// Decodes the records at `indices` with their pages, in portions of whole keys.
    pub(in crate::keyed) fn decode(
        &self,
        layout: &RunLayout,
        indices: impl IntoIterator<Item = usize>,
        mut each: impl FnMut(DecodedKeys) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        let mut indices = indices.into_iter().peekable();
        while indices.peek().is_some() {
            each(self.decode_portion(layout, &mut indices)?)?;
        }
        Ok(())
    }

    fn decode_portion(
        &self,
        layout: &RunLayout,
        indices: &mut dyn Iterator<Item = usize>,
    ) -> OperatorResult<DecodedKeys> {
        let mut bodies = BodyDecoder::new(layout)?;
        let mut headers = Vec::new();
        let mut access_times = Vec::new();
        let mut pages = Vec::new();
        while bodies.decoded_bytes < PORTION_BYTES
            && let Some(index) = indices.next()
        {
            let key = self.keys.get(index);
            let mut value = self.values.get(index);
            let header = Header::read(&mut value, layout.ttls.len(), &mut access_times)?;
            if header.has_pages {
                let mut body = Vec::new();
                let Some(stored) = StoredPages::read(&self.runs, key, value, &mut body)? else {
                    access_times.truncate(headers.len() * layout.ttls.len());
                    continue;
                };
                pages.push((headers.len(), stored));
                bodies.read(key, &body)?;
            } else {
                bodies.read(key, value)?;
            }
            headers.push(header);
        }
        Ok(DecodedKeys { headers, access_times, pages, ..bodies.finish()? })
    }
}
