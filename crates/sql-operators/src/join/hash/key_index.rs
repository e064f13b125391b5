//! Finds the build rows of a key. The row numbers are sorted by key, so the rows of a key are one span of them.
//!
//! Integer keys from a narrow range need no hashing: a bitmap rejects absent keys, and a key's rank in the
//! bitmap is its id. Bitmap and ranks take under two bits per possible key, so they stay in the CPU caches
//! where a hash table would not. For a composite key, such a bitmap of one column rejects rows before hashing.
//!
//! Invariant: a key that contains NULL has no span. Its build rows follow all others.

use arrow::array::{Array, ArrayRef};
use arrow::buffer::NullBuffer;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::interrupt;
use streamkeeper_sql_expr::gather::take_rows;
use streamkeeper_sql_expr::integer_columns::widen;

use crate::join::output::OUTPUT_ROWS;
use crate::keys::{GroupTable, NO_GROUP};

/// A bitmap is used if it has at most this many bits per row, or [`SMALL_BITMAP_BITS`] in all. It is then about
/// as large as the hash table that it replaces.
const MAX_BITS_PER_ROW: u64 = 256;
/// The limit of a bitmap that comes on top of a hash table.
const MAX_PREFILTER_BITS_PER_ROW: u64 = 32;
const SMALL_BITMAP_BITS: u64 = 1 << 20;

/// The candidates of one probe row: a range of positions in [`KeyIndex::rows`].
#[derive(Debug, Clone, Copy)]
pub(super) struct Span {
    pub(super) probe_row: u32,
    pub(super) start: u32,
    pub(super) end: u32,
}

impl Span {
    pub(super) fn is_empty(self) -> bool {
        self.start >= self.end
    }
}

/// A set of integers that returns each member's rank in ascending order.
struct RankedBitmap {
    min: i64,
    /// The offset of a bit that is never set. Keys outside the bitmap's range are mapped to this bit.
    end: u64,
    words: Vec<u64>,
    /// The number of members before each word.
    ranks: Vec<u32>,
    len: usize,
}

impl RankedBitmap {
    /// Returns `None` if the keys are too sparse.
    fn new(keys: impl Iterator<Item = i64> + Clone, max_bits: u64) -> Option<Self> {
        let (min, max) =
            keys.clone().fold((i64::MAX, i64::MIN), |(min, max), key| (min.min(key), max.max(key)));
        let end = if min > max { 0 } else { max.abs_diff(min).checked_add(1)? };
        if end > SMALL_BITMAP_BITS.max(max_bits) {
            return None;
        }

        let mut words = vec![0_u64; end as usize / 64 + 1];
        for key in keys {
            let offset = key.abs_diff(min);
            words[offset as usize / 64] |= 1 << (offset % 64);
        }

        let mut len = 0;
        let mut ranks = Vec::with_capacity(words.len());
        for word in &words {
            ranks.push(len);
            len += word.count_ones();
        }
        Some(Self { min, end, words, ranks, len: len as usize })
    }

    fn memory_bytes(&self) -> usize {
        size_of_val(&self.words[..]) + size_of_val(&self.ranks[..])
    }

    /// The size of the range per member.
    fn sparsity(&self) -> u64 {
        self.end / self.len.max(1) as u64
    }

    #[inline]
    fn offset(&self, key: i64) -> usize {
        (key.wrapping_sub(self.min) as u64).min(self.end) as usize
    }

    #[inline]
    fn contains(&self, key: i64) -> bool {
        let offset = self.offset(key);
        (self.words[offset / 64] >> (offset % 64)) & 1 == 1
    }

    /// The number of members below `key`.
    #[inline]
    fn rank(&self, key: i64) -> u32 {
        let offset = self.offset(key);
        self.ranks[offset / 64] + (self.words[offset / 64] & !(u64::MAX << (offset % 64))).count_ones()
    }
}

/// The values that the build rows have in one integer column of a composite key.
struct Prefilter {
    column: usize,
    values: RankedBitmap,
}

impl Prefilter {
    /// Chooses the sparsest column, if it lacks at least half of its range.
    fn new(keys: &[ArrayRef]) -> Option<Self> {
        let candidates = keys.iter().enumerate().filter_map(|(column, key)| {
            let max_bits = MAX_PREFILTER_BITS_PER_ROW * key.len() as u64;
            Some(Self { column, values: RankedBitmap::new(widen(key)?.iter().copied(), max_bits)? })
        });
        let sparsest = candidates.max_by_key(|candidate| candidate.values.sparsity())?;
        (sparsest.values.sparsity() >= 2).then_some(sparsest)
    }

    /// The rows that may match. Returns `None` if they are too many to be worth copying.
    fn candidates(&self, keys: &[ArrayRef]) -> Option<Vec<u32>> {
        let values = widen(&keys[self.column])?;
        let rows = rows_where(&values, |value| self.values.contains(value));
        (2 * rows.len() <= values.len()).then_some(rows)
    }
}

/// Maps each distinct key to a dense id.
enum KeyIds {
    Ranked(RankedBitmap),
    Hashed(Box<GroupTable>, Option<Prefilter>),
}

impl KeyIds {
    /// Assigns ids to the keys. Also returns the id of each row, which is arbitrary for the rows in `nulls`.
    fn new(
        keys: &[ArrayRef],
        nulls: Option<&NullBuffer>,
        row_count: usize,
    ) -> OperatorResult<(Self, Vec<u32>)> {
        if let [key] = keys
            && let Some(values) = widen(key)
        {
            let valid_rows = (0..row_count).filter(|row| nulls.is_none_or(|nulls| nulls.is_valid(*row)));
            let max_bits = MAX_BITS_PER_ROW * row_count as u64;
            if let Some(bitmap) = RankedBitmap::new(valid_rows.map(|row| values[row]), max_bits) {
                let ids = values.iter().map(|key| bitmap.rank(*key)).collect();
                return Ok((Self::Ranked(bitmap), ids));
            }
        }

        let types: Vec<_> = keys.iter().map(|key| key.data_type().clone()).collect();
        let mut table = GroupTable::new(&types)?;
        let mut ids = Vec::with_capacity(row_count);
        let mut chunk_ids = Vec::new();
        for start in (0..row_count).step_by(OUTPUT_ROWS) {
            interrupt::check()?;
            let length = OUTPUT_ROWS.min(row_count - start);
            let chunk: Vec<_> = keys.iter().map(|key| key.slice(start, length)).collect();
            table.intern(&chunk, length, &mut chunk_ids)?;
            ids.extend_from_slice(&chunk_ids);
        }

        let prefilter = if keys.len() > 1 { Prefilter::new(keys) } else { None };
        Ok((Self::Hashed(Box::new(table), prefilter), ids))
    }

    fn len(&self) -> usize {
        match self {
            Self::Ranked(bitmap) => bitmap.len,
            Self::Hashed(table, _) => table.capacity(),
        }
    }

    /// The span `id..id + 1` of each row whose key has an id.
    fn lookup(&self, keys: &[ArrayRef], row_count: usize) -> OperatorResult<Vec<Span>> {
        let span = |probe_row, id| Span { probe_row, start: id, end: id + 1 };
        match self {
            Self::Ranked(bitmap) => {
                let values = widen(&keys[0]).unwrap_or_default();
                debug_assert_eq!(values.len(), row_count, "the keys of both inputs have the same type");
                let found = rows_where(&values, |key| bitmap.contains(key));
                Ok(found.into_iter().map(|row| span(row, bitmap.rank(values[row as usize]))).collect())
            }
            Self::Hashed(table, prefilter) => {
                let mut ids = Vec::new();
                if let Some(rows) = prefilter.as_ref().and_then(|prefilter| prefilter.candidates(keys)) {
                    table.lookup(&take_rows(keys, &rows)?, rows.len(), &mut ids)?;
                    let found = rows.into_iter().zip(ids).filter(|(_, id)| *id != NO_GROUP);
                    return Ok(found.map(|(row, id)| span(row, id)).collect());
                }

                table.lookup(keys, row_count, &mut ids)?;
                let found = rows_where(&ids, |id| id != NO_GROUP);
                Ok(found.into_iter().map(|row| span(row, ids[row as usize])).collect())
            }
        }
    }
}

/// The positions of the values that satisfy `predicate`, found without branches.
fn rows_where<T: Copy>(values: &[T], predicate: impl Fn(T) -> bool) -> Vec<u32> {
    let mut rows = vec![0; values.len()];
    let mut count = 0;
    for (row, value) in values.iter().enumerate() {
        rows[count] = row as u32;
        count += usize::from(predicate(*value));
    }
    rows.truncate(count);
    rows
}

/// The rows in which any of the columns is NULL.
fn null_rows(columns: &[ArrayRef]) -> Option<NullBuffer> {
    let union = |all: Option<NullBuffer>, column: &ArrayRef| {
        NullBuffer::union(all.as_ref(), column.logical_nulls().as_ref())
    };
    columns.iter().fold(None, union).filter(|nulls| nulls.null_count() > 0)
}

/// An index of the build rows by their key. Without key columns, all rows have the same key.
pub(super) struct KeyIndex {
    ids: KeyIds,
    /// The first position in `rows` of each key id, followed by the end position of the last id. Empty if
    /// every id has one row.
    starts: Vec<u32>,
    /// The row numbers, sorted by key id.
    pub(super) rows: Vec<u32>,
    /// The position of the first row with a NULL key.
    nulls_start: u32,
    longest_span: usize,
}

impl KeyIndex {
    pub(super) fn new(keys: &[ArrayRef], row_count: usize) -> OperatorResult<Self> {
        let nulls = null_rows(keys);
        let (ids, mut row_ids) = KeyIds::new(keys, nulls.as_ref(), row_count)?;
        let id_count = ids.len();
        if let Some(nulls) = &nulls {
            (!nulls.inner()).set_indices().for_each(|row| row_ids[row] = id_count as u32);
        }

        // A counting sort. It leaves each entry of `starts` at the first position of its id.
        let mut starts = vec![0_u32; id_count + 1];
        row_ids.iter().for_each(|id| starts[*id as usize] += 1);
        let is_unique = starts[..id_count].iter().all(|count| *count == 1);
        let longest_span = starts[..id_count].iter().copied().max().unwrap_or(0) as usize;
        let mut end = 0;
        for entry in &mut starts {
            end += *entry;
            *entry = end;
        }

        let mut rows = vec![0; row_count];
        for (row, id) in row_ids.iter().enumerate().rev() {
            let start = &mut starts[*id as usize];
            *start -= 1;
            rows[*start as usize] = row as u32;
        }

        let nulls_start = starts[id_count];
        if is_unique {
            starts = Vec::new();
        }
        Ok(Self { ids, starts, rows, nulls_start, longest_span })
    }

    pub(super) fn memory_bytes(&self) -> usize {
        let ids = match &self.ids {
            KeyIds::Ranked(bitmap) => bitmap.memory_bytes(),
            KeyIds::Hashed(table, None) => table.bytes(0),
            KeyIds::Hashed(table, Some(prefilter)) => table.bytes(0) + prefilter.values.memory_bytes(),
        };
        ids + size_of_val(&self.starts[..]) + size_of_val(&self.rows[..])
    }

    /// The largest number of rows with one key.
    pub(super) fn longest_span(&self) -> usize {
        self.longest_span
    }

    /// Sorts the rows of each key.
    pub(super) fn sort_spans_by<K: Ord>(&mut self, sort_key: impl Fn(u32) -> K) {
        for span in self.starts.windows(2) {
            self.rows[span[0] as usize..span[1] as usize].sort_unstable_by_key(|row| sort_key(*row));
        }
    }

    /// The span of each probe row that has candidates, in order.
    pub(super) fn lookup(&self, keys: &[ArrayRef], row_count: usize) -> OperatorResult<Vec<Span>> {
        let mut spans = self.ids.lookup(keys, row_count)?;
        if let Some(nulls) = null_rows(keys) {
            spans.retain(|span| nulls.is_valid(span.probe_row as usize));
        }

        if !self.starts.is_empty() {
            for span in &mut spans {
                span.start = self.starts[span.start as usize];
                span.end = self.starts[span.end as usize];
            }
        }
        Ok(spans)
    }

    /// Like [`Self::lookup`], but NULL matches every key, as in NOT IN. The spans are unordered, and a probe
    /// row can have two spans.
    pub(super) fn lookup_null_aware(&self, keys: &[ArrayRef], row_count: usize) -> OperatorResult<Vec<Span>> {
        let mut spans = self.lookup(keys, row_count)?;
        let nulls = null_rows(keys);
        let null_span = |row: usize| {
            let is_null = nulls.as_ref().is_some_and(|nulls| nulls.is_null(row));
            let start = if is_null { 0 } else { self.nulls_start };
            Span { probe_row: row as u32, start, end: self.rows.len() as u32 }
        };
        spans.extend((0..row_count).map(null_span).filter(|span| !span.is_empty()));
        Ok(spans)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use arrow::array::{Int64Array, StringArray};
    use streamkeeper_test_rounds::{Random, seeds};

    use super::*;

    type Key = [Option<i64>; 2];

    fn random_keys(random: &mut Random, count: usize, ranges: [usize; 2]) -> Vec<Key> {
        let mut value = |range| (random.below(10) > 0).then(|| random.below(range) as i64 - 20);
        (0..count).map(|_| ranges.map(&mut value)).collect()
    }

    fn columns(keys: &[Key], has_text: bool) -> [ArrayRef; 2] {
        let numbers = |column: usize| keys.iter().map(move |key| key[column]);
        let second = Arc::new(Int64Array::from_iter(numbers(1)));
        if has_text {
            let texts = numbers(0).map(|number| number.map(|number| number.to_string()));
            return [Arc::new(StringArray::from_iter(texts)), second];
        }
        [Arc::new(Int64Array::from_iter(numbers(0))), second]
    }

    #[test]
    fn composite_keys_of_any_density_find_the_pairs_of_a_nested_loop() {
        for seed in seeds(100, 10_000) {
            let mut random = Random(seed);
            let ranges = random.pick(&[[2, 3], [3, 200], [200, 3], [2, 5000], [40, 40]]);
            let [build_count, probe_count] = random.pick(&[[0, 9], [30, 1], [30, 600], [200, 300]]);
            let build = random_keys(&mut random, build_count, ranges);
            let probe = random_keys(&mut random, probe_count, ranges);
            let has_text = seed % 2 == 0;

            let index = KeyIndex::new(&columns(&build, has_text), build_count).unwrap();
            let mut found = Vec::new();
            for span in index.lookup(&columns(&probe, has_text), probe_count).unwrap() {
                found.extend((span.start..span.end).map(|at| (span.probe_row, index.rows[at as usize])));
            }

            let mut expected = Vec::new();
            for (probe_row, key) in (0u32..).zip(&probe).filter(|(_, key)| !key.contains(&None)) {
                let matches = (0u32..).zip(&build).filter(|(_, other)| *other == key);
                expected.extend(matches.map(|(build_row, _)| (probe_row, build_row)));
            }
            assert_eq!(found, expected, "seed {seed}");
        }
    }
}
