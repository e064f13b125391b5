//! The position of a row in its Top-N partition: its sort key, and a sequence number that breaks ties.
//!
//! Up to two integers, timestamps or doubles are packed with the number into an [`IntegerPosition`]. Other
//! sort keys use Arrow's row format.
//!
//! Invariant: both kinds of position order rows in the same way.

use std::borrow::Cow;
use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, RecordBatch};
use arrow::compute::SortOptions;
use arrow::datatypes::{DataType as ArrowType, Float64Type};
use arrow::row::{RowConverter, Rows, SortField};
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use crate::integer_columns::{is_integer_like, widen};
use crate::keys::EncodedSortKey;
use crate::spec::SortKey;

const NUMBER_BITS: u32 = 62;
const NUMBER_MASK: u64 = (1 << NUMBER_BITS) - 1;

/// The lowest sequence number.
pub(super) const MIN_NUMBER: i64 = -(1 << (NUMBER_BITS - 1));

/// A sort key with a sequence number. Positions are ordered by the key first.
pub(super) trait Position: Ord + Clone + Send + Sync + 'static {
    /// The sort keys of a batch.
    type SortKeys;

    fn sort_keys(order: &[SortKey], rows: &RecordBatch) -> OperatorResult<Self::SortKeys>;

    fn new(keys: &Self::SortKeys, row: usize, number: i64) -> Self;

    /// Whether this position is greater than the one that [`Position::new`] would return.
    #[inline]
    fn follows(&self, keys: &Self::SortKeys, row: usize, number: i64) -> bool {
        *self > Self::new(keys, row, number)
    }

    fn number(&self) -> i64;

    fn with_number(&self, number: i64) -> Self;

    /// Whether the sort keys are equal.
    fn ties_with(&self, other: &Self) -> bool;
}

/// A position as one big-endian integer, for at most `WORDS - 1` sort columns. Each column takes 65 bits, of
/// which the first orders NULLs. The last [`NUMBER_BITS`] are the sequence number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct IntegerPosition<const WORDS: usize>([u64; WORDS]);

/// Whether a sort column of this type fits into an [`IntegerPosition`].
pub(super) fn sorts_as_integer(data_type: &ArrowType) -> bool {
    is_integer_like(data_type) || *data_type == ArrowType::Float64
}

/// Integers that are ordered as the values of a column are.
fn ordered_integers(column: &ArrayRef) -> OperatorResult<Cow<'_, [i64]>> {
    if let Some(doubles) = column.as_primitive_opt::<Float64Type>() {
        // IEEE 754's total order: the magnitude of a negative value is inverted.
        let bits = doubles.values().iter().map(|value| value.to_bits() as i64);
        return Ok(bits.map(|bits| if bits < 0 { bits ^ i64::MAX } else { bits }).collect());
    }
    widen(column).ok_or_else(|| {
        OperatorError::fatal(format!("a Top-N's sort column has the unplanned type {}", column.data_type()))
    })
}

impl<const WORDS: usize> Position for IntegerPosition<WORDS> {
    type SortKeys = Vec<Self>;

    fn sort_keys(order: &[SortKey], rows: &RecordBatch) -> OperatorResult<Vec<Self>> {
        debug_assert!(order.len() < WORDS && order.len() <= (u64::BITS - NUMBER_BITS) as usize);
        let mut keys = vec![Self([0; WORDS]); rows.num_rows()];
        for (index, key) in order.iter().enumerate() {
            let column = rows.column(key.column);
            let nulls = column.nulls();
            let flipped_bits = if key.descending { i64::MAX } else { i64::MIN };
            let null_code = u128::from(!key.nulls_first) << 64;
            let value_flag = u128::from(key.nulls_first) << 64;

            for (row, (Self(words), value)) in
                keys.iter_mut().zip(ordered_integers(column)?.iter()).enumerate()
            {
                let is_null = nulls.is_some_and(|nulls| nulls.is_null(row));
                let code =
                    if is_null { null_code } else { value_flag | u128::from((value ^ flipped_bits) as u64) };
                words[index] |= (code >> (index + 1)) as u64;
                words[index + 1] = (code << (63 - index)) as u64;
            }
        }
        Ok(keys)
    }

    #[inline]
    fn new(keys: &Vec<Self>, row: usize, number: i64) -> Self {
        keys[row].with_number(number)
    }

    #[inline]
    fn number(&self) -> i64 {
        (self.0[WORDS - 1] & NUMBER_MASK) as i64 + MIN_NUMBER
    }

    #[inline]
    fn with_number(&self, number: i64) -> Self {
        let mut words = self.0;
        words[WORDS - 1] = (words[WORDS - 1] & !NUMBER_MASK) | (number - MIN_NUMBER) as u64;
        Self(words)
    }

    #[inline]
    fn ties_with(&self, other: &Self) -> bool {
        self.with_number(0) == other.with_number(0)
    }
}

/// A position whose sort key has any types. There must be at least one sort column.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct EncodedPosition {
    key: EncodedSortKey,
    number: i64,
}

impl Position for EncodedPosition {
    type SortKeys = Rows;

    fn sort_keys(order: &[SortKey], rows: &RecordBatch) -> OperatorResult<Rows> {
        let mut fields = Vec::new();
        let mut columns = Vec::new();
        for key in order {
            let column = rows.column(key.column);
            let options = SortOptions { descending: key.descending, nulls_first: key.nulls_first };
            fields.push(SortField::new_with_options(column.data_type().clone(), options));
            columns.push(Arc::clone(column));
        }
        Ok(RowConverter::new(fields)?.convert_columns(&columns)?)
    }

    fn new(keys: &Rows, row: usize, number: i64) -> Self {
        Self { key: keys.row(row).data().into(), number }
    }

    /// Avoids the allocation of a long key.
    fn follows(&self, keys: &Rows, row: usize, number: i64) -> bool {
        (&self.key[..], self.number) > (keys.row(row).data(), number)
    }

    fn number(&self) -> i64 {
        self.number
    }

    fn with_number(&self, number: i64) -> Self {
        Self { key: self.key.clone(), number }
    }

    fn ties_with(&self, other: &Self) -> bool {
        self.key == other.key
    }
}
