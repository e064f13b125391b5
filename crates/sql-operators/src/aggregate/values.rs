//! Storage for accumulators that hold values of any type.
//!
//! Invariant: two values are equal exactly if their encodings are. Encodings of non-NULL values preserve
//! their order.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, StringArray};
use arrow::buffer::{NullBuffer, OffsetBuffer};
use arrow::datatypes::DataType as ArrowType;
use arrow::row::Rows;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::data::key_group::hash_bytes;
use streamkeeper_dataflow::spill::reservation::try_grow;
use streamkeeper_sql_expr::{batch_size, work};

use super::rows::RowCodec;
use super::{GrowthGuard, RESULTS_LABEL, growth};

/// The encoding of a NULL string. It is not valid UTF-8, so it cannot collide with a string.
const NULL_TEXT: &[u8] = &[0xff];

/// Maximum number of values that a retraction scans. If the retracted value is not among them, the list
/// builds a [`ValueIndex`].
const MAX_SCANNED_VALUES: usize = 32;

/// Approximate size of a value's entry in the index, with the gap that its removal may leave.
const INDEX_ENTRY_BYTES: usize = 48;

/// The tombstone for a removed value in a [`ValueList`].
const GAP: Range<usize> = usize::MAX..usize::MAX;

/// Encodes strings as their own bytes, and other values in Arrow's row format.
pub(super) struct ValueCodec {
    pub(super) data_type: ArrowType,
    /// The row-format codec, or `None` for strings.
    rows: Option<RowCodec>,
}

/// An encoded column.
pub(super) enum EncodedValues<'a> {
    Text(&'a StringArray),
    Rows(Rows),
}

impl EncodedValues<'_> {
    #[inline]
    pub(super) fn get(&self, row: usize) -> &[u8] {
        match self {
            Self::Text(texts) if texts.is_null(row) => NULL_TEXT,
            Self::Text(texts) => texts.value(row).as_bytes(),
            Self::Rows(rows) => rows.row(row).data(),
        }
    }
}

impl ValueCodec {
    pub(super) fn new(data_type: &ArrowType) -> OperatorResult<Self> {
        let rows = (*data_type != ArrowType::Utf8).then(|| RowCodec::new(data_type)).transpose()?;
        Ok(Self { data_type: data_type.clone(), rows })
    }

    pub(super) fn encode<'a>(&self, values: &'a ArrayRef) -> OperatorResult<EncodedValues<'a>> {
        Ok(match &self.rows {
            Some(codec) => EncodedValues::Rows(codec.encode(values)?),
            None => EncodedValues::Text(values.as_string()),
        })
    }

    /// Decodes values into a column. `None` becomes NULL.
    pub(super) fn decode<'a>(
        &'a self,
        values: impl Iterator<Item = Option<&'a [u8]>>,
    ) -> OperatorResult<ArrayRef> {
        if let Some(codec) = &self.rows {
            return codec.decode(values);
        }
        let mut texts = ResultBuffer::default();
        for value in values {
            texts.push(value)?;
        }
        texts.into_strings()
    }

    pub(super) fn finish(&self, results: ResultBuffer) -> OperatorResult<ArrayRef> {
        match &self.rows {
            Some(codec) => codec.decode(results.iter()),
            None => results.into_strings(),
        }
    }
}

/// Collects encoded results in one buffer, and checks that memory has room for them.
#[derive(Default)]
pub(super) struct ResultBuffer {
    bytes: Vec<u8>,
    lengths: Vec<usize>,
    valid: Vec<bool>,
    growth: GrowthGuard,
}

impl ResultBuffer {
    #[inline]
    pub(super) fn push(&mut self, value: Option<&[u8]>) -> OperatorResult<()> {
        match value {
            Some(value) => self.push_with(value.len(), |bytes| bytes.extend_from_slice(value)),
            None => {
                growth::push_copy(&mut self.lengths, 0)?;
                growth::push_copy(&mut self.valid, false)
            }
        }
    }

    /// Adds the result that `write` appends to the buffer. It has at most `bytes`.
    #[inline]
    pub(super) fn push_with(&mut self, bytes: usize, write: impl FnOnce(&mut Vec<u8>)) -> OperatorResult<()> {
        self.growth.add(bytes)?;
        try_grow(&mut self.bytes, bytes, RESULTS_LABEL)?;
        let start = self.bytes.len();
        write(&mut self.bytes);
        growth::push_copy(&mut self.lengths, self.bytes.len() - start)?;
        growth::push_copy(&mut self.valid, true)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = Option<&[u8]>> {
        let mut end = 0;
        self.lengths.iter().zip(&self.valid).map(move |(length, valid)| {
            end += length;
            valid.then(|| &self.bytes[end - length..end])
        })
    }

    fn into_strings(mut self) -> OperatorResult<ArrayRef> {
        let _reservation =
            batch_size::reserve(self.bytes.len() + self.lengths.len() * size_of::<i32>(), RESULTS_LABEL)?;
        if self.bytes.contains(&NULL_TEXT[0]) {
            let mut end = 0;
            for (length, valid) in self.lengths.iter_mut().zip(&mut self.valid) {
                end += *length;
                if self.bytes[end - *length..end] == *NULL_TEXT {
                    (*length, *valid) = (0, false);
                }
            }
            self.bytes.retain(|byte| *byte != NULL_TEXT[0]);
        }

        let nulls = Some(NullBuffer::from(self.valid)).filter(|nulls| nulls.null_count() > 0);
        Ok(Arc::new(StringArray::try_new(
            OffsetBuffer::from_lengths(self.lengths),
            self.bytes.into(),
            nulls,
        )?))
    }
}

/// The values of one group in arrival order. Removing one by value takes logarithmic amortized time.
#[derive(Default)]
pub(super) struct ValueList {
    /// The bytes of the values. Removed values leave their bytes here until the next compaction.
    data: Vec<u8>,
    /// The range of each value in `data`. There are [gaps](GAP) only with an index, and never at either end.
    values: VecDeque<Range<usize>>,
    index: Option<Box<ValueIndex>>,
    /// The total length of the values.
    bytes: usize,
}

/// Finds the values of a long [`ValueList`] by their hash.
struct ValueIndex {
    /// The sequence number of the list's first value. Later values are numbered consecutively, gaps included.
    first_number: usize,
    /// The hash and the sequence number of each value.
    entries: BTreeSet<(u64, usize)>,
}

impl ValueList {
    pub(super) fn len(&self) -> usize {
        self.index.as_ref().map_or(self.values.len(), |index| index.entries.len())
    }

    /// The total length of the values.
    pub(super) fn value_bytes(&self) -> usize {
        self.bytes
    }

    /// Approximate memory on the heap.
    pub(super) fn heap_bytes(&self) -> usize {
        let index_bytes_per_value = if self.index.is_some() { INDEX_ENTRY_BYTES } else { 0 };
        self.data.capacity()
            + self.values.capacity() * size_of::<Range<usize>>()
            + self.len() * index_bytes_per_value
    }

    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = &[u8]> {
        self.values.iter().filter_map(|range| self.data.get(range.clone()))
    }

    /// Reads both ends of the list, to prefetch them into the CPU cache.
    pub(super) fn prefetch_ends(&self) -> [Option<usize>; 3] {
        let byte = |byte: &u8| usize::from(*byte);
        [self.values.back().map(|range| range.end), self.data.first().map(byte), self.data.last().map(byte)]
    }

    pub(super) fn push(&mut self, value: &[u8]) -> OperatorResult<()> {
        if let Some(index) = &mut self.index {
            index.entries.insert((hash_bytes(value), index.first_number + self.values.len()));
        }
        self.bytes += value.len();
        let start = self.data.len();
        growth::push_bytes(&mut self.data, value)?;
        growth::push_value(&mut self.values, start..self.data.len())
    }

    /// Removes the earliest equal value, if there is one.
    pub(super) fn remove(&mut self, value: &[u8]) -> OperatorResult<()> {
        self.unlink(value)?;
        if self.data.len() > 2 * self.bytes + self.values.len() {
            self.compact();
        }
        Ok(())
    }

    /// Frees the bytes of removed values.
    fn compact(&mut self) {
        let mut end = 0;
        for range in self.values.iter_mut().filter(|range| **range != GAP) {
            self.data.copy_within(range.clone(), end);
            *range = end..end + range.len();
            end = range.end;
        }
        self.data.truncate(end);
        self.data.shrink_to(4 * end);
        self.values.shrink_to(4 * self.values.len());
    }

    /// Like [`ValueList::remove`], but leaves the bytes in `data`.
    fn unlink(&mut self, value: &[u8]) -> OperatorResult<()> {
        let data = &self.data;
        let is_equal = |range: &Range<usize>| {
            work::count(1);
            data.get(range.clone()) == Some(value)
        };
        if self.index.is_none() {
            if let Some(at) = self.values.iter().take(MAX_SCANNED_VALUES).position(is_equal) {
                self.values.remove(at);
                self.bytes -= value.len();
                return Ok(());
            }
            if self.values.len() <= MAX_SCANNED_VALUES {
                return Ok(());
            }
            drop(growth::reserve(self.values.len() * INDEX_ENTRY_BYTES)?);
        }

        let values = &mut self.values;
        let index = self.index.get_or_insert_with(|| {
            work::count(values.len());
            let entries = values.iter().map(|range| hash_bytes(&data[range.clone()])).zip(0..).collect();
            Box::new(ValueIndex { first_number: 0, entries })
        });

        let hash = hash_bytes(value);
        let mut candidates = index.entries.range((hash, 0)..=(hash, usize::MAX));
        let Some(&entry) = candidates.find(|(_, number)| is_equal(&values[number - index.first_number]))
        else {
            return Ok(());
        };

        index.entries.remove(&entry);
        values[entry.1 - index.first_number] = GAP;
        self.bytes -= value.len();

        while values.back() == Some(&GAP) {
            values.pop_back();
        }
        while values.front() == Some(&GAP) {
            values.pop_front();
            index.first_number += 1;
        }

        if values.len() >= 2 * index.entries.len() {
            values.retain(|range| *range != GAP);
            self.index = None;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn value_list_behaves_like_a_vector(
            first in prop::collection::vec(0u8..60, 0..150),
            steps in prop::collection::vec((0u8..3, 0u8..60), 0..400),
        ) {
            let mut list = ValueList::default();
            let mut model = Vec::<Vec<u8>>::new();
            for (action, value) in first.into_iter().map(|value| (0, value)).chain(steps) {
                let value = vec![value; usize::from(value % 3)];
                if action == 0 {
                    list.push(&value).unwrap();
                    model.push(value);
                } else {
                    list.remove(&value).unwrap();
                    if let Some(at) = model.iter().position(|other| *other == value) {
                        model.remove(at);
                    }
                }
                prop_assert!(list.iter().eq(model.iter().map(Vec::as_slice)));
                prop_assert_eq!((list.len(), list.value_bytes()), (model.len(), model.iter().map(Vec::len).sum()));
            }
        }
    }

    #[test]
    fn strings_and_nulls_round_trip() {
        let texts: ArrayRef = Arc::new(StringArray::from(vec![Some("ÿ"), None, Some(""), None, Some("b")]));
        let codec = ValueCodec::new(&ArrowType::Utf8).unwrap();
        let encoded = codec.encode(&texts).unwrap();
        let values = (0..5).map(|row| (row != 3).then(|| encoded.get(row)));
        assert_eq!(&codec.decode(values).unwrap(), &texts);
    }
}
