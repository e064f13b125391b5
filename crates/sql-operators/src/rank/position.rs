//! The position of a row in its Top-N partition: its sort key, and a sequence number that breaks ties.
//!
//! Up to two integers, timestamps, doubles or decimals are packed with the sequence number into an
//! [`IntegerPosition`]; a decimal with more than 18 digits counts as two. Other sort keys use Arrow's row
//! format.
//!
//! Invariant: both kinds of position order rows in the same way.

use std::borrow::Cow;
use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, RecordBatch};
use arrow::compute::SortOptions;
use arrow::datatypes::{DataType as ArrowType, Decimal128Type, Float64Type};
use arrow::row::{RowConverter, Rows, SortField};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::integer_columns::{is_integer_like, widen};
use streamkeeper_sql_expr::spec::SortKey;

use crate::keys::EncodedSortKey;

const NUMBER_BITS: u32 = 62;
const NUMBER_MASK: u64 = (1 << NUMBER_BITS) - 1;

/// The lowest sequence number.
pub(super) const MIN_NUMBER: i64 = -(1 << (NUMBER_BITS - 1));

/// Every decimal of up to this precision fits into an `i64`.
const MAX_NARROW_PRECISION: u8 = 18;

/// A sort key with a sequence number. Positions are ordered by the key first.
pub(super) trait Position: Ord + Clone + Send + Sync + 'static {
    /// The sort keys of a batch.
    type SortKeys;

    fn sort_keys(order: &[SortKey], rows: &RecordBatch) -> OperatorResult<Self::SortKeys>;

    fn new(keys: &Self::SortKeys, row: usize, number: i64) -> Self;

    /// Whether this position is greater than the one that [`Position::new`] would return.
    #[inline]
    fn sorts_after(&self, keys: &Self::SortKeys, row: usize, number: i64) -> bool {
        *self > Self::new(keys, row, number)
    }

    fn number(&self) -> i64;

    fn with_number(&self, number: i64) -> Self;

    /// Whether the sort keys are equal.
    fn ties_with(&self, other: &Self) -> bool;
}

/// A position as one big-endian integer, for a sort key of at most `WORDS - 1` integers. Each key integer
/// takes 65 bits, and its first bit orders NULLs. The last [`NUMBER_BITS`] are the sequence number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct IntegerPosition<const WORDS: usize>([u64; WORDS]);

/// The number of integers that a sort column takes in an [`IntegerPosition`], if its type fits into one.
pub(super) fn integer_count(data_type: &ArrowType) -> Option<usize> {
    match data_type {
        ArrowType::Decimal128(precision, _) if *precision > MAX_NARROW_PRECISION => Some(2),
        ArrowType::Decimal128(..) | ArrowType::Float64 => Some(1),
        other => is_integer_like(other).then_some(1),
    }
}

/// Converts `column` to [`integer_count`] integer columns that sort in the same order.
fn integer_columns(column: &ArrayRef) -> OperatorResult<Vec<Cow<'_, [i64]>>> {
    let Some(decimals) = column.as_primitive_opt::<Decimal128Type>() else {
        return Ok(vec![ordered_integers(column)?]);
    };

    let values = decimals.values();
    if decimals.precision() > MAX_NARROW_PRECISION {
        let high = values.iter().map(|value| (value >> 64) as i64).collect();
        let low = values.iter().map(|value| *value as i64 ^ i64::MIN).collect();
        return Ok(vec![high, low]);
    }

    if decimals.iter().flatten().any(|value| i64::try_from(value).is_err()) {
        return Err(OperatorError::fatal(format!(
            "a Top-N cannot sort a DECIMAL that has more than its declared {} digits; declare a higher \
             precision",
            decimals.precision()
        )));
    }
    Ok(vec![values.iter().map(|value| *value as i64).collect()])
}

/// Converts a column that is not DECIMAL to integers that sort in the same order.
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
        let mut columns = Vec::new();
        for key in order {
            columns.extend(integer_columns(rows.column(key.column))?.into_iter().map(|values| (key, values)));
        }
        debug_assert!(columns.len() < WORDS && columns.len() <= (u64::BITS - NUMBER_BITS) as usize);

        let mut keys = vec![Self([0; WORDS]); rows.num_rows()];
        for (index, (key, values)) in columns.into_iter().enumerate() {
            let nulls = rows.column(key.column).nulls();
            let flipped_bits = if key.descending { i64::MAX } else { i64::MIN };
            let null_code = u128::from(!key.nulls_first) << 64;
            let value_flag = u128::from(key.nulls_first) << 64;

            for (row, (Self(words), value)) in keys.iter_mut().zip(values.iter()).enumerate() {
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

    /// Compares without building a position, which would allocate for a long key.
    fn sorts_after(&self, keys: &Rows, row: usize, number: i64) -> bool {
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
