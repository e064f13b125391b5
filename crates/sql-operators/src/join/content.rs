//! Compares rows by their *content*: a 128-bit hash of their columns.
//!
//! The hash has two independent 64-bit lanes, and is computed one column at a time. Its seeds are random, so
//! input cannot be crafted to collide.
//!
//! Invariant: rows with identical values and NULLs have the same content. Floats are compared by their bits.

use std::hash::{BuildHasher, Hash};

use arrow::array::{Array, ArrayRef, AsArray};
use arrow::datatypes::{DataType as ArrowType, Decimal128Type, Float64Type};
use arrow::error::ArrowError;
use arrow::row::{RowConverter, SortField};
use foldhash::quality::RandomState;
use streamkeeper_sql_expr::integer_columns::widen;

/// Computes content hashes of rows. Only hashes from the same hasher can be compared.
pub(crate) struct ContentHasher {
    lanes: [Lane; 2],
}

/// The seeds of one 64-bit half of a content hash.
struct Lane {
    initial: u64,
    multiplier: u64,
    /// The word that stands for NULL.
    null: u64,
    bytes_hasher: RandomState,
}

impl Lane {
    fn new() -> Self {
        let bytes = RandomState::default();
        Self {
            initial: bytes.hash_one(0),
            multiplier: bytes.hash_one(1) | 1,
            null: bytes.hash_one(2),
            bytes_hasher: bytes,
        }
    }

    #[inline]
    fn mix(&self, hash: u64, word: u64) -> u64 {
        self.mix_wide(hash, word.into())
    }

    #[inline]
    fn mix_wide(&self, hash: u64, word: u128) -> u64 {
        let product = u128::from(hash ^ word as u64) * u128::from(self.multiplier ^ (word >> 64) as u64);
        product as u64 ^ (product >> 64) as u64
    }
}

impl ContentHasher {
    pub(crate) fn new() -> Self {
        Self { lanes: [Lane::new(), Lane::new()] }
    }

    /// The content hash of each row of these columns.
    pub(crate) fn hash_rows(&self, columns: &[ArrayRef], row_count: usize) -> Result<Vec<u128>, ArrowError> {
        let [high, low] = &self.lanes;
        let mut hashes = vec![[high.initial, low.initial]; row_count];
        for column in columns {
            self.mix_column(column, &mut hashes)?;
        }

        // Mix once more, or the hashes of consecutive integers would cluster in a hash table.
        let finish = |[first, second]: [u64; 2]| {
            u128::from(high.mix(first, high.initial)) << 64 | u128::from(low.mix(second, low.initial))
        };
        Ok(hashes.into_iter().map(finish).collect())
    }

    fn mix_column(&self, column: &ArrayRef, hashes: &mut [[u64; 2]]) -> Result<(), ArrowError> {
        if let Some(values) = widen(column) {
            let values = &*values;
            self.mix_words(column, hashes, |_, row| (values[row] as u64).into());
            return Ok(());
        }

        match column.data_type() {
            ArrowType::Decimal128(..) => {
                let values = &**column.as_primitive::<Decimal128Type>().values();
                self.mix_words(column, hashes, |_, row| values[row] as u128);
            }
            ArrowType::Float64 => {
                let values = &**column.as_primitive::<Float64Type>().values();
                self.mix_words(column, hashes, |_, row| values[row].to_bits().into());
            }
            ArrowType::Utf8 => {
                let values = column.as_string::<i32>();
                self.mix_words(column, hashes, |lane, row| {
                    lane.bytes_hasher.hash_one(values.value(row).as_bytes()).into()
                });
            }
            other => {
                let converter = RowConverter::new(vec![SortField::new(other.clone())])?;
                let encoded = converter.convert_columns(std::slice::from_ref(column))?;
                self.mix_words(column, hashes, |lane, row| {
                    lane.bytes_hasher.hash_one(encoded.row(row).data()).into()
                });
            }
        }
        Ok(())
    }

    /// Mixes one word of each row into both lanes of its hash.
    #[inline]
    fn mix_words(&self, column: &ArrayRef, hashes: &mut [[u64; 2]], word: impl Fn(&Lane, usize) -> u128) {
        match column.nulls() {
            None => self.mix_rows(hashes, word),
            Some(nulls) => {
                self.mix_rows(
                    hashes,
                    |lane, row| if nulls.is_null(row) { lane.null.into() } else { word(lane, row) },
                );
            }
        }
    }

    #[inline]
    fn mix_rows(&self, hashes: &mut [[u64; 2]], word: impl Fn(&Lane, usize) -> u128) {
        let [high, low] = &self.lanes;
        for (row, hash) in hashes.iter_mut().enumerate() {
            *hash = [high.mix_wide(hash[0], word(high, row)), low.mix_wide(hash[1], word(low, row))];
        }
    }
}

/// For each value of a batch, the index of the first value that equals it.
pub(super) fn first_equal_indices<T: Eq + Hash>(values: &[T]) -> Vec<usize> {
    let hasher = RandomState::default();
    first_equal_by(values, |value| hasher.hash_one(value))
}

/// [`first_equal_indices`] for content hashes, which need no further hashing.
pub(super) fn first_equal_content(contents: &[u128]) -> Vec<usize> {
    first_equal_by(contents, |content| *content as u64)
}

fn first_equal_by<T: Eq>(values: &[T], hash: impl Fn(&T) -> u64) -> Vec<usize> {
    const FREE: u32 = u32::MAX;
    // Keep the table sparse, so that most probes find a free slot and their branches are predictable.
    const SLOTS_PER_VALUE: usize = 4;

    let mut table = vec![FREE; (values.len() * SLOTS_PER_VALUE).next_power_of_two()];
    let mask = table.len() - 1;

    let mut first_indices = Vec::with_capacity(values.len());
    for (index, value) in values.iter().enumerate() {
        let mut slot = hash(value) as usize & mask;
        while table[slot] != FREE && values[table[slot] as usize] != *value {
            slot = (slot + 1) & mask;
        }
        if table[slot] == FREE {
            table[slot] = index as u32;
        }
        first_indices.push(table[slot] as usize);
    }
    first_indices
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use arrow::array::{
        BinaryArray, BooleanArray, Decimal128Array, Float64Array, Int32Array, StringArray, UInt32Array,
    };
    use arrow::compute::take;
    use proptest::prelude::*;

    use super::*;

    /// Four sample values for each column hashing method. The values are chosen to collide under a weak hash.
    fn sample_columns() -> [ArrayRef; 6] {
        [
            Arc::new(Int32Array::from(vec![None, Some(0), Some(1), Some(-1)])),
            Arc::new(BooleanArray::from(vec![None, Some(false), Some(true), None])),
            Arc::new(Decimal128Array::from(vec![None, Some(0), Some(1), Some(1 << 64)])),
            Arc::new(Float64Array::from(vec![None, Some(0.0), Some(-0.0), Some(f64::NAN)])),
            Arc::new(StringArray::from(vec![None, Some(""), Some("\0"), Some("\0\0")])),
            Arc::new(BinaryArray::from(vec![None, Some(&b""[..]), Some(b"\0"), Some(b"a")])),
        ]
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(streamkeeper_test_rounds::count(64, 2000) as u32))]

        #[test]
        fn content_hashes_are_equal_exactly_when_the_row_encodings_are_equal(
            draws in prop::collection::vec((0..6usize, prop::collection::vec(0..4u32, 100)), 1..5),
        ) {
            let draw = |(kind, rows): (usize, Vec<u32>)| {
                take(&sample_columns()[kind], &UInt32Array::from(rows), None).unwrap().slice(3, 97)
            };
            let columns: Vec<ArrayRef> = draws.into_iter().map(draw).collect();
            let fields = columns.iter().map(|column| SortField::new(column.data_type().clone()));
            let encoded = RowConverter::new(fields.collect()).unwrap().convert_columns(&columns).unwrap();
            let first = |row| encoded.iter().position(|other| other == row).unwrap();
            let expected: Vec<usize> = encoded.iter().map(first).collect();

            let contents = ContentHasher::new().hash_rows(&columns, 97).unwrap();
            prop_assert_eq!(&first_equal_indices(&contents), &expected);
            prop_assert_eq!(first_equal_content(&contents), expected);
        }
    }
}
