//! Finds the rows of a batch that repeat the key of an earlier row, so that each key is interned once.
//!
//! Interning a row hashes its key, and first encodes it if it has several columns. That is wasted if the batch
//! is clustered by key, or has only a few short keys, and both cases are much cheaper to detect than to
//! intern.
//!
//! Invariants: a row is represented by an earlier or the same row, whose key is equal. The representatives are in
//! ascending order, so new keys get the same ids as without this step.

use std::borrow::Cow;
use std::ops::Range;

use arrow::array::{Array, ArrayRef, AsArray, StringArray};
use arrow::buffer::NullBuffer;
use streamkeeper_sql_expr::integer_columns::{is_integer_like, widen};

/// Minimum batch size for which the search for repeated keys pays off.
const MIN_ROWS: usize = 256;

/// Number of keys that are packed at a time, so that little work is lost if the batch has too many distinct
/// keys.
const CHUNK_ROWS: usize = 512;

/// The base-2 logarithm of the hash table's size. The search gives up at [`MAX_PACKED_KEYS`] distinct keys.
const SLOT_BITS: u32 = 12;
const MAX_PACKED_KEYS: usize = 1000;

/// A deduplicated view of a batch, in which each row is represented by a row with an equal key.
pub(super) struct Repeats {
    pub(super) representatives: Vec<u32>,
    /// For each row, the index of its representative in `representatives`.
    pub(super) positions: Vec<u32>,
}

impl Repeats {
    /// Returns `None` unless at least half of the rows are found to be repeats.
    pub(super) fn find(keys: &[ArrayRef], rows: usize) -> Option<Self> {
        if rows < MIN_ROWS {
            return None;
        }

        let is_integer = |key: &ArrayRef| is_integer_like(key.data_type());
        match keys {
            [key] if is_integer(key) && key.null_count() == 0 => Self::from_runs(&widen(key)?),
            // Interning up to two integer columns directly is about as fast as packing them.
            _ if keys.len() <= 2 && keys.iter().all(is_integer) => None,
            _ => Self::from_short_keys(keys, rows),
        }
    }

    /// Represents each run of equal values by its first row.
    fn from_runs(values: &[i64]) -> Option<Self> {
        let sample = &values[..MIN_ROWS];
        if 2 * sample.windows(2).filter(|pair| pair[0] != pair[1]).count() > sample.len() {
            return None;
        }

        let mut representatives = vec![0; values.len() + 1];
        let mut positions = vec![0; values.len()];
        let mut runs = 1;
        for row in 1..values.len() {
            // To avoid a branch, always write the entry. The next row overwrites it unless this row starts a
            // run.
            representatives[runs] = row as u32;
            runs += usize::from(values[row] != values[row - 1]);
            positions[row] = runs as u32 - 1;
        }
        representatives.truncate(runs);
        (2 * runs <= values.len()).then_some(Self { representatives, positions })
    }

    /// Packs each key into one integer, and represents it by its first row.
    fn from_short_keys(keys: &[ArrayRef], rows: usize) -> Option<Self> {
        let mut columns = Vec::with_capacity(keys.len());
        let mut free_bits = u128::BITS;
        // Constant columns do not distinguish rows. Each grouping set of a CUBE or ROLLUP has some.
        for key in keys.iter().filter(|key| key.null_count() < rows && !is_constant_string(key)) {
            let column = PackedColumn::new(key)?;
            if column.is_constant_integer() {
                continue;
            }
            free_bits = free_bits.checked_sub(column.bits)?;
            columns.push((column, free_bits));
        }

        if columns.is_empty() {
            return Some(Self { representatives: vec![0], positions: vec![0; rows] });
        }

        let mut repeats = Self { representatives: Vec::new(), positions: vec![0; rows] };
        let mut table = PackedKeys { slots: vec![u32::MAX; 1 << SLOT_BITS], keys: Vec::new() };
        let mut packed = [0; CHUNK_ROWS];
        for (first, positions) in (0..).step_by(CHUNK_ROWS).zip(repeats.positions.chunks_mut(CHUNK_ROWS)) {
            packed.fill(0);
            for (column, shift) in &columns {
                column.pack(first..first + positions.len(), *shift, &mut packed);
            }

            for ((row, position), key) in (first as u32..).zip(positions).zip(&packed) {
                *position = table.position(*key)?;
                if *position as usize == repeats.representatives.len() {
                    repeats.representatives.push(row);
                }
            }
        }
        (2 * repeats.representatives.len() <= rows).then_some(repeats)
    }
}

/// Whether all rows have the same string, as they mostly do for a formatted date.
fn is_constant_string(column: &ArrayRef) -> bool {
    let Some(strings) = column.as_string_opt::<i32>().filter(|strings| strings.null_count() == 0) else {
        return false;
    };
    let offsets = strings.value_offsets();
    let length = offsets[1] - offsets[0];
    let data = &strings.value_data()[offsets[0] as usize..offsets[strings.len()] as usize];

    // Strings of equal length are all the same if shifting their bytes by that length changes nothing.
    data[length as usize..] == data[..data.len() - length as usize]
        && offsets.windows(2).all(|ends| ends[1] - ends[0] == length)
}

/// A small hash table that assigns consecutive indices to packed keys.
struct PackedKeys {
    /// Indices into `keys`.
    slots: Vec<u32>,
    keys: Vec<u128>,
}

impl PackedKeys {
    /// The index of a key, which is added if it is new. Returns `None` if the table is full.
    #[inline]
    fn position(&mut self, key: u128) -> Option<u32> {
        // Byte-swap the high half: packed keys fill the high bits first, which a multiplication would not
        // spread.
        let folded = ((key >> 64) as u64).swap_bytes()
            ^ (key as u64).wrapping_mul(0xD6E8_FEB8_6659_FD93).rotate_left(32);
        let mut slot = (folded.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> (u64::BITS - SLOT_BITS)) as usize;
        loop {
            match self.keys.get(self.slots[slot] as usize) {
                Some(stored) if *stored == key => return Some(self.slots[slot]),
                Some(_) => slot = (slot + 1) % (1 << SLOT_BITS),
                None if self.keys.len() == MAX_PACKED_KEYS => return None,
                None => {
                    self.slots[slot] = self.keys.len() as u32;
                    self.keys.push(key);
                }
            }
        }
    }
}

/// A key column whose values have distinct codes of `bits` bits. The code of NULL is 0.
struct PackedColumn<'a> {
    values: PackedValues<'a>,
    nulls: Option<&'a NullBuffer>,
    bits: u32,
}

enum PackedValues<'a> {
    /// A value's code is its distance from the minimum, plus one.
    Integers { values: Cow<'a, [i64]>, minimum: i64 },
    /// The code is a leading 1 bit, followed by the string's bytes.
    Strings(&'a StringArray),
    /// Strings of exactly one byte, such as flags. They have the same codes, but need no offsets.
    Bytes(&'a [u8]),
}

impl<'a> PackedColumn<'a> {
    fn new(column: &'a ArrayRef) -> Option<Self> {
        let nulls = column.nulls().filter(|nulls| nulls.null_count() > 0);
        if let Some(strings) = column.as_string_opt::<i32>() {
            let offsets = strings.value_offsets();
            let longest = offsets[1..].iter().zip(offsets).map(|(end, start)| end - start).fold(0, i32::max);
            let bits = longest.unsigned_abs().checked_mul(8)?.checked_add(1)?;
            let data = &strings.value_data()[offsets[0] as usize..offsets[strings.len()] as usize];
            let values = if longest == 1 && data.len() == strings.len() {
                PackedValues::Bytes(data)
            } else {
                PackedValues::Strings(strings)
            };
            return Some(Self { values, nulls, bits });
        }

        let values = widen(column)?;
        let minimum = values.iter().copied().min()?;
        let maximum = values.iter().copied().max()?;
        let bits = (u128::from(maximum.abs_diff(minimum)) + 1).ilog2() + 1;
        Some(Self { values: PackedValues::Integers { values, minimum }, nulls, bits })
    }

    fn is_constant_integer(&self) -> bool {
        self.bits == 1 && self.nulls.is_none() && matches!(self.values, PackedValues::Integers { .. })
    }

    /// Adds the codes of `rows` to their packed keys.
    fn pack(&self, rows: Range<usize>, shift: u32, packed: &mut [u128]) {
        match &self.values {
            PackedValues::Integers { values, minimum } => {
                let codes = values[rows.clone()].iter().map(|value| u128::from(value.abs_diff(*minimum)) + 1);
                self.add_codes(rows, codes, shift, packed);
            }
            PackedValues::Bytes(bytes) => {
                let codes = bytes[rows.clone()].iter().map(|byte| 0x100 | u128::from(*byte));
                self.add_codes(rows, codes, shift, packed);
            }
            PackedValues::Strings(strings) => {
                let data = strings.value_data();
                let code = |ends: &[i32]| {
                    let bytes = &data[ends[0] as usize..ends[1] as usize];
                    bytes.iter().fold(1, |code: u128, byte| code << 8 | u128::from(*byte))
                };
                let codes = strings.value_offsets()[rows.start..=rows.end].windows(2).map(code);
                self.add_codes(rows, codes, shift, packed);
            }
        }
    }

    #[inline]
    fn add_codes(
        &self,
        rows: Range<usize>,
        codes: impl Iterator<Item = u128>,
        shift: u32,
        packed: &mut [u128],
    ) {
        let Some(nulls) = self.nulls else {
            return packed.iter_mut().zip(codes).for_each(|(key, code)| *key |= code << shift);
        };
        for ((key, code), row) in packed.iter_mut().zip(codes).zip(rows) {
            *key |= if nulls.is_valid(row) { code << shift } else { 0 };
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use arrow::array::Int64Array;
    use proptest::prelude::*;

    use super::super::GroupTable;
    use super::*;

    const STRINGS: [Option<&str>; 6] = [Some("a"), None, Some(""), Some("\0"), Some("\u{1}"), Some("\0a")];
    const INTEGERS: [Option<i64>; 6] = [Some(0), Some(-1), Some(1), Some(i64::MIN), Some(i64::MAX), None];

    /// A column of strings or integers, with runs of `run` rows and the first `distinct` of the sample values.
    fn column(is_string: bool, distinct: usize, run: usize, draws: &[usize]) -> ArrayRef {
        let indices = (0..draws.len()).map(|row| draws[row / run] % distinct);
        if is_string {
            Arc::new(indices.map(|at| STRINGS[at]).collect::<StringArray>())
        } else {
            Arc::new(indices.map(|at| INTEGERS[at]).collect::<Int64Array>())
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(streamkeeper_test_rounds::count(64, 2000) as u32))]

        #[test]
        fn repeated_keys_get_the_same_ids_in_large_and_small_batches(
            shapes in prop::collection::vec(
                (any::<bool>(), 1..=6usize, 1..5usize, prop::collection::vec(0..60usize, 700)),
                1..5,
            ),
            skipped in 0..9usize,
        ) {
            let rows = 700 - skipped;
            let columns = shapes.iter().map(|(is_string, distinct, run, draws)| column(*is_string, *distinct, *run, draws));
            let keys: Vec<ArrayRef> = columns.map(|column| column.slice(skipped, rows)).collect();
            let types: Vec<_> = keys.iter().map(|key| key.data_type().clone()).collect();

            let mut ids = Vec::new();
            GroupTable::new(&types).unwrap().intern(&keys, rows, &mut ids).unwrap();

            let mut table = GroupTable::new(&types).unwrap();
            let mut expected = Vec::new();
            for (first, ids) in (0..).step_by(MIN_ROWS - 1).zip(ids.chunks(MIN_ROWS - 1)) {
                let slice: Vec<ArrayRef> = keys.iter().map(|key| key.slice(first, ids.len())).collect();
                table.intern(&slice, ids.len(), &mut expected).unwrap();
                prop_assert_eq!(ids, &expected[..]);
            }
        }
    }

    #[test]
    fn repeats_are_found_in_runs_and_among_few_short_keys() {
        let draws: Vec<usize> = (0..600).collect();
        let count = |keys: &[ArrayRef]| Repeats::find(keys, 600).map(|repeats| repeats.representatives.len());
        assert_eq!(count(&[column(false, 3, 4, &draws)]), Some(150));
        assert_eq!(count(&[column(false, 3, 1, &draws)]), None);
        assert_eq!(count(&[column(true, 6, 1, &draws), column(false, 5, 1, &draws)]), Some(30));

        let texts =
            |texts: [&str; 2]| -> ArrayRef { Arc::new(StringArray::from_iter_values(texts.repeat(300))) };
        let constant = texts(["a string that is too long to be packed"; 2]);
        assert_eq!(count(std::slice::from_ref(&constant)), Some(1));
        assert_eq!(count(&[constant, column(false, 5, 1, &draws)]), Some(5));
        assert_eq!(count(&[texts(["a", "aa"])]), Some(2));
        assert_eq!(count(&[texts(["ab", "ba"])]), Some(2));
    }
}
