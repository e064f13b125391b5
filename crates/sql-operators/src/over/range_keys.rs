//! Measures the distance between the ORDER BY values of two rows, for RANGE frames with offsets.
//!
//! Invariants: distances of integers, decimals and times are exact; times are in milliseconds. NULL, NaN and
//! the infinities have no distance to any value. They sort before or after all others.

use std::cmp::Ordering;
use std::ops::Range;

use arrow::array::{Array, ArrayRef, AsArray};
use arrow::compute::{filter, is_not_null};
use arrow::datatypes::{DataType as ArrowType, Decimal128Type, Float32Type, Float64Type, i256};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::integer_columns::widen;

use crate::join::millis;

const DAY_MS: i128 = 86_400_000;

/// The sorted ORDER BY column of a RANGE frame.
pub(super) struct RangeKeys {
    values: Values,
    descending: bool,
}

enum Values {
    /// Unscaled values. The factors bring a distance and an offset to the same scale.
    Exact { values: Vec<Option<i128>>, distance_factor: i256, offset_factor: i256 },
    /// An offset is in units of `1 / offset_divisor`.
    Approximate { values: Vec<Option<f64>>, offset_divisor: f64 },
}

impl RangeKeys {
    /// `offset_scale` is the number of decimal places in the frame's offsets.
    pub(super) fn new(column: &ArrayRef, descending: bool, offset_scale: u8) -> OperatorResult<Self> {
        let power = |scale: u8| i256::from_i128(10).wrapping_pow(scale.into());
        let exact = |values: Vec<Option<i128>>, scale: u8| Values::Exact {
            values,
            distance_factor: power(offset_scale),
            offset_factor: power(scale),
        };
        let approximate = |values: &mut dyn Iterator<Item = Option<f64>>| Values::Approximate {
            values: values.map(|value| value.filter(|value| value.is_finite())).collect(),
            offset_divisor: 10f64.powi(offset_scale.into()),
        };
        let values = match column.data_type() {
            ArrowType::Decimal128(_, scale) => {
                exact(column.as_primitive::<Decimal128Type>().iter().collect(), scale.unsigned_abs())
            }
            ArrowType::Float64 => approximate(&mut column.as_primitive::<Float64Type>().iter()),
            ArrowType::Float32 => approximate(
                &mut column.as_primitive::<Float32Type>().iter().map(|value| value.map(f64::from)),
            ),
            _ => exact(integer_values(column)?, 0),
        };
        Ok(Self { values, descending })
    }

    /// The rows of a partition whose ORDER BY value is not NULL, so that distances between them are defined.
    pub(super) fn non_null_range(&self, mut partition: Range<usize>) -> Range<usize> {
        let has_value = |row: &usize| match &self.values {
            Values::Exact { values, .. } => values[*row].is_some(),
            Values::Approximate { values, .. } => values[*row].is_some(),
        };
        let Some(first) = partition.find(has_value) else { return 0..0 };
        first..partition.rfind(has_value).unwrap_or(first) + 1
    }

    /// Compares the distance from row `from` to row `to` with `offset`. Both rows must be
    /// [non-NULL](Self::non_null_range).
    pub(super) fn compare(&self, from: usize, to: usize, offset: i64) -> Ordering {
        let (from, to) = if self.descending { (to, from) } else { (from, to) };
        match &self.values {
            Values::Exact { values, distance_factor, offset_factor } => {
                let value = |row: usize| i256::from_i128(values[row].unwrap_or_default());
                // The product of a 39-digit and a 38-digit number fits in 256 bits.
                let distance = value(to).wrapping_sub(value(from)).wrapping_mul(*distance_factor);
                distance.cmp(&i256::from_i128(offset.into()).wrapping_mul(*offset_factor))
            }
            Values::Approximate { values, offset_divisor } => {
                let distance = values[to].unwrap_or_default() - values[from].unwrap_or_default();
                distance.partial_cmp(&(offset as f64 / offset_divisor)).unwrap_or(Ordering::Equal)
            }
        }
    }
}

/// The values of an integer column, or those of a time column in milliseconds.
fn integer_values(column: &ArrayRef) -> OperatorResult<Vec<Option<i128>>> {
    let present = filter(column, &is_not_null(column)?)?;
    let values = match present.data_type() {
        ArrowType::Timestamp(..) => millis(&present, "the ORDER BY column of the OVER window")?,
        other => widen(&present).map(std::borrow::Cow::into_owned).ok_or_else(|| {
            OperatorError::fatal(format!(
                "RANGE with an offset is not supported for ORDER BY type {other}; order by a number or a time"
            ))
        })?,
    };
    let unit = if *column.data_type() == ArrowType::Date32 { DAY_MS } else { 1 };
    let mut values = values.into_iter().map(|value| i128::from(value) * unit);
    Ok((0..column.len()).map(|row| if column.is_valid(row) { values.next() } else { None }).collect())
}
