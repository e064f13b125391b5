//! Builds kernels from functions of single values, by converting between Arrow arrays and Rust types.
//!
//! An `i64` is an integer, a date in days, or a time or timestamp in microseconds.
//!
//! Invariant: a result that does not fit its SQL type is an error, never NULL or a wrapped value.

use std::sync::Arc;

use arrow::array::{
    Array, ArrayRef, ArrowPrimitiveType, AsArray, BinaryArray, BooleanArray, Decimal128Array, Float32Array,
    Float64Array, ListArray, PrimitiveArray, StringArray,
};
use arrow::buffer::{NullBuffer, OffsetBuffer};
use arrow::datatypes::{
    DataType as ArrowType, Date32Type, Decimal128Type, Float32Type, Float64Type, Int8Type, Int16Type,
    Int32Type, Int64Type, Time32MillisecondType, TimeUnit, TimestampMicrosecondType,
    TimestampMillisecondType, TimestampNanosecondType,
};
use streamkeeper_diagnostics::CodedError;
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_types::schema::{DataType, TypeKind};

use super::types::PgType;
use crate::expr::EvalError;
use crate::expr::decimal::{fits, rescale};

pub(super) type Result<T> = std::result::Result<T, EvalError>;

pub(super) const SECOND: i64 = 1_000_000;
pub(super) const MINUTE: i64 = 60 * SECOND;
pub(super) const HOUR: i64 = 60 * MINUTE;
pub(super) const DAY: i64 = 24 * HOUR;

/// The supported dates in days since the epoch: from PostgreSQL's first date, 4714-11-24 BC, to the year
/// 200000.
const SUPPORTED_DAYS: std::ops::Range<i64> = -2_440_588..72_328_972;

/// PostgreSQL's epoch, 2000-01-01. Timestamps are rounded half away from it.
const POSTGRES_EPOCH: i64 = 10_957 * DAY;

/// Builds a strict kernel, which returns NULL if any argument is NULL, from a per-row expression.
macro_rules! strict {
    (|$args:ident $(, $name:ident: $type:ty)+| $body:expr) => {
        |$args: &$crate::expr::eval::Args<'_>| -> $crate::expr::postgres::kernel::Result<arrow::array::ArrayRef> {
            use $crate::expr::postgres::kernel::{Column, Output};
            let mut columns = $args.values.iter();
            $(let $name = Column::<$type>::read(columns.next())?;)+
            let mut results = Vec::with_capacity($args.rows);
            for row in 0..$args.rows {
                results.push(match ($($name.get(row),)+) {
                    ($(Some($name),)+) => Some($body),
                    _ => None,
                });
            }
            Output::finish(results, $args.data_type)
        }
    };
}

pub(super) fn fail<T>(message: impl Into<CodedError>) -> Result<T> {
    Err(EvalError::new(message))
}

pub(super) fn out_of_range(pg_type: PgType) -> EvalError {
    let state = if pg_type.is_datetime_or_interval() {
        SqlState::DatetimeFieldOverflow
    } else {
        SqlState::NumericValueOutOfRange
    };
    let type_name = match pg_type {
        PgType::Timestamp | PgType::TimestampTz => "timestamp",
        other => other.name(),
    };
    EvalError::new(state.error(format!("{type_name} out of range")))
}

/// Converts `None`, which means a denied memory request or a cancellation, into an error. The evaluation's
/// work budget reports the actual cause.
pub(super) fn or_budget_error<T>(value: Option<T>) -> Result<T> {
    value.ok_or_else(|| EvalError::new(SqlState::ProgramLimitExceeded.error("the result is too large")))
}

/// A Rust type that a kernel can read from an argument column.
pub(super) trait Input<'a>: Clone {
    fn read(array: &'a ArrayRef) -> Result<Vec<Option<Self>>>;
}

/// A Rust type from which a kernel can build its result column.
pub(super) trait Output: Sized {
    fn finish(values: Vec<Option<Self>>, data_type: &DataType) -> Result<ArrayRef>;
}

/// The values of an argument: one for each row, or one for all rows.
pub(super) struct Column<T>(Vec<Option<T>>);

impl<'a, T: Input<'a>> Column<T> {
    pub(super) fn read(value: Option<&'a crate::expr::ColumnarValue>) -> Result<Self> {
        value.map_or_else(|| fail("an argument is missing"), |value| T::read(value.array()).map(Self))
    }

    #[inline]
    pub(super) fn get(&self, row: usize) -> Option<T> {
        self.0[if self.0.len() == 1 { 0 } else { row }].clone()
    }
}

/// Reads a text argument with `parse`, which runs once for a constant.
pub(super) fn parse_text_argument<T>(
    array: &ArrayRef,
    parse: fn(&str) -> Result<T>,
) -> Result<Vec<Option<T>>> {
    array.as_string::<i32>().iter().map(|text| text.map(parse).transpose()).collect()
}

fn map_values<T: ArrowPrimitiveType, V>(
    array: &ArrayRef,
    convert: impl Fn(T::Native) -> V,
) -> Vec<Option<V>> {
    array.as_primitive::<T>().iter().map(|value| value.map(&convert)).collect()
}

impl Input<'_> for i64 {
    fn read(array: &ArrayRef) -> Result<Vec<Option<Self>>> {
        Ok(match array.data_type() {
            ArrowType::Int8 => map_values::<Int8Type, _>(array, Self::from),
            ArrowType::Int16 => map_values::<Int16Type, _>(array, Self::from),
            ArrowType::Int32 => map_values::<Int32Type, _>(array, Self::from),
            ArrowType::Int64 => array.as_primitive::<Int64Type>().iter().collect(),
            ArrowType::Date32 => map_values::<Date32Type, _>(array, Self::from),
            ArrowType::Time32(_) => map_values::<Time32MillisecondType, _>(array, |ms| Self::from(ms) * 1000),
            ArrowType::Timestamp(TimeUnit::Millisecond, _) => {
                // Clamp to just beyond the supported range, so that calendar arithmetic cannot overflow and
                // reports its result as out of range.
                let limit = (SUPPORTED_DAYS.end + 1000) * (DAY / 1000);
                map_values::<TimestampMillisecondType, _>(array, |ms| ms.clamp(-limit, limit) * 1000)
            }
            ArrowType::Timestamp(TimeUnit::Microsecond, _) => {
                let limit = (SUPPORTED_DAYS.end + 1000) * DAY;
                map_values::<TimestampMicrosecondType, _>(array, |micros| micros.clamp(-limit, limit))
            }
            ArrowType::Timestamp(TimeUnit::Nanosecond, _) => {
                map_values::<TimestampNanosecondType, _>(array, |nanos| nanos.div_euclid(1000))
            }
            other => return fail(format!("expected an integer or a time, found {other}")),
        })
    }
}

impl Input<'_> for f64 {
    fn read(array: &ArrayRef) -> Result<Vec<Option<Self>>> {
        Ok(match array.data_type() {
            ArrowType::Float32 => map_values::<Float32Type, _>(array, Self::from),
            _ => array.as_primitive::<Float64Type>().iter().collect(),
        })
    }
}

impl Input<'_> for bool {
    fn read(array: &ArrayRef) -> Result<Vec<Option<Self>>> {
        Ok(array.as_boolean().iter().collect())
    }
}

impl<'a> Input<'a> for &'a str {
    fn read(array: &'a ArrayRef) -> Result<Vec<Option<Self>>> {
        Ok(array.as_string::<i32>().iter().collect())
    }
}

impl<'a> Input<'a> for &'a [u8] {
    fn read(array: &'a ArrayRef) -> Result<Vec<Option<Self>>> {
        Ok(array.as_binary::<i32>().iter().collect())
    }
}

/// An argument whose NULL does not make the result NULL.
impl<'a, T: Input<'a>> Input<'a> for Option<T> {
    fn read(array: &'a ArrayRef) -> Result<Vec<Option<Self>>> {
        Ok(T::read(array)?.into_iter().map(Some).collect())
    }
}

/// A `numeric` value: `unscaled / 10^scale`.
#[derive(Debug, Clone, Copy)]
pub(super) struct Numeric {
    pub(super) unscaled: i128,
    pub(super) scale: u32,
}

impl Numeric {
    pub(super) fn new(unscaled: impl Into<i128>, scale: u32) -> Self {
        Self { unscaled: unscaled.into(), scale }
    }

    /// Converts the value to `scale`, rounding half away from zero.
    pub(super) fn rescaled(self, scale: u32) -> Result<Self> {
        let unscaled = if self.unscaled == 0 { Some(0) } else { rescale(self.unscaled, self.scale, scale) };
        Ok(Self { unscaled: unscaled.ok_or_else(numeric_overflow_error)?, scale })
    }
}

pub(super) fn numeric_overflow_error() -> EvalError {
    EvalError::new(SqlState::NumericValueOutOfRange.error("numeric field overflow"))
}

impl Input<'_> for Numeric {
    fn read(array: &ArrayRef) -> Result<Vec<Option<Self>>> {
        let ArrowType::Decimal128(_, scale) = array.data_type() else {
            return Ok(i64::read(array)?.into_iter().map(|value| Some(Self::new(value?, 0))).collect());
        };
        Ok(map_values::<Decimal128Type, _>(array, |unscaled| {
            Self::new(unscaled, scale.unsigned_abs().into())
        }))
    }
}

fn narrow_to_array<T: ArrowPrimitiveType>(
    values: Vec<Option<i64>>,
    data_type: &DataType,
    narrow: impl Fn(i64) -> Option<T::Native>,
) -> Result<ArrayRef> {
    let narrow_nullable = |value: Option<i64>| value.map_or(Some(None), |value| narrow(value).map(Some));
    let array: Option<PrimitiveArray<T>> = values.into_iter().map(narrow_nullable).collect();
    let array = array.ok_or_else(|| out_of_range(PgType::of(&data_type.kind)))?;
    Ok(Arc::new(array.with_data_type(data_type.to_arrow())))
}

/// Rounds a timestamp to `precision`. Returns `None` if it is outside the supported range.
fn rounded_timestamp(micros: i64, precision: u8) -> Option<i64> {
    SUPPORTED_DAYS.contains(&micros.div_euclid(DAY)).then(|| {
        let unit = 10i64.pow(6u8.saturating_sub(precision).into());
        let since_epoch = micros - POSTGRES_EPOCH;
        (since_epoch + since_epoch.signum() * (unit / 2)) / unit * unit + POSTGRES_EPOCH
    })
}

impl Output for i64 {
    fn finish(values: Vec<Option<Self>>, to: &DataType) -> Result<ArrayRef> {
        match to.kind {
            TypeKind::TinyInt => narrow_to_array::<Int8Type>(values, to, |value| value.try_into().ok()),
            TypeKind::SmallInt => narrow_to_array::<Int16Type>(values, to, |value| value.try_into().ok()),
            TypeKind::Int | TypeKind::IntervalYearMonth => {
                narrow_to_array::<Int32Type>(values, to, |value| value.try_into().ok())
            }
            TypeKind::Date => narrow_to_array::<Date32Type>(values, to, |days| {
                SUPPORTED_DAYS.contains(&days).then_some(days as i32)
            }),
            TypeKind::Time(precision) => {
                let unit = 10i64.pow(6 - u32::from(precision.min(3)));
                // A TIME has at most millisecond precision. Finer digits are truncated, so that they cannot
                // carry into the next day.
                let half = if precision < 3 { unit / 2 } else { 0 };
                narrow_to_array::<Time32MillisecondType>(values, to, |micros| {
                    ((micros + half) / unit * unit / 1000).try_into().ok()
                })
            }
            TypeKind::Timestamp(digits @ ..=3) | TypeKind::TimestampLtz(digits @ ..=3) => {
                narrow_to_array::<TimestampMillisecondType>(values, to, |at| {
                    Some(rounded_timestamp(at, digits)? / 1000)
                })
            }
            TypeKind::Timestamp(digits @ ..=6) | TypeKind::TimestampLtz(digits @ ..=6) => {
                narrow_to_array::<TimestampMicrosecondType>(values, to, |at| rounded_timestamp(at, digits))
            }
            TypeKind::Timestamp(_) | TypeKind::TimestampLtz(_) => {
                narrow_to_array::<TimestampNanosecondType>(values, to, |at| at.checked_mul(1000))
            }
            _ => narrow_to_array::<Int64Type>(values, to, Some),
        }
    }
}

impl Output for f64 {
    fn finish(values: Vec<Option<Self>>, to: &DataType) -> Result<ArrayRef> {
        if to.kind == TypeKind::Double {
            return Ok(Arc::new(Float64Array::from(values)));
        }
        let narrow = |wide: Self| match wide as f32 {
            real if real.is_infinite() && wide.is_finite() => {
                fail(SqlState::NumericValueOutOfRange.error("value out of range: overflow"))
            }
            real if real == 0.0 && wide != 0.0 => {
                fail(SqlState::NumericValueOutOfRange.error("value out of range: underflow"))
            }
            real => Ok(real),
        };
        let values = values.into_iter().map(|value| value.map(narrow).transpose());
        Ok(Arc::new(values.collect::<Result<Float32Array>>()?))
    }
}

impl Output for Numeric {
    fn finish(values: Vec<Option<Self>>, to: &DataType) -> Result<ArrayRef> {
        let TypeKind::Decimal { precision, scale } = to.kind else {
            let to_integer = |value: Self| {
                i64::try_from(value.rescaled(0)?.unscaled).map_err(|_| out_of_range(PgType::of(&to.kind)))
            };
            let values = values.into_iter().map(|value| value.map(to_integer).transpose());
            return i64::finish(values.collect::<Result<_>>()?, to);
        };
        let fit_to_type = |value: Self| {
            Some(value.rescaled(scale.into())?.unscaled)
                .filter(|value| fits(*value, precision))
                .ok_or_else(numeric_overflow_error)
        };
        let array: Result<Decimal128Array> =
            values.into_iter().map(|value| value.map(fit_to_type).transpose()).collect();
        Ok(Arc::new(array?.with_data_type(to.to_arrow())))
    }
}

impl Output for bool {
    fn finish(values: Vec<Option<Self>>, _: &DataType) -> Result<ArrayRef> {
        Ok(Arc::new(BooleanArray::from(values)))
    }
}

impl Output for &str {
    fn finish(values: Vec<Option<Self>>, _: &DataType) -> Result<ArrayRef> {
        Ok(Arc::new(StringArray::from(values)))
    }
}

impl Output for String {
    fn finish(values: Vec<Option<Self>>, _: &DataType) -> Result<ArrayRef> {
        Ok(Arc::new(StringArray::from(values)))
    }
}

/// A `bytea` result.
pub(super) struct Bytes(pub(super) Vec<u8>);

impl Output for Bytes {
    fn finish(values: Vec<Option<Self>>, _: &DataType) -> Result<ArrayRef> {
        Ok(Arc::new(values.into_iter().map(|value| Some(value?.0)).collect::<BinaryArray>()))
    }
}

impl<T: Output> Output for Option<T> {
    fn finish(values: Vec<Option<Self>>, to: &DataType) -> Result<ArrayRef> {
        T::finish(values.into_iter().map(Option::flatten).collect(), to)
    }
}

impl<T: Output> Output for Vec<T> {
    fn finish(lists: Vec<Option<Self>>, to: &DataType) -> Result<ArrayRef> {
        let lengths: Vec<_> = lists.iter().map(|list| list.as_ref().map(Vec::len)).collect();
        let elements = lists.into_iter().flatten().flatten().map(Some).collect();
        list_array(&lengths, T::finish(elements, element_type(to)?)?, to)
    }
}

pub(super) fn element_type(array: &DataType) -> Result<&DataType> {
    match &array.kind {
        TypeKind::Array(element) => Ok(element),
        other => fail(format!("expected an array, found {other}")),
    }
}

/// Builds a list array of type `to` from each row's length and the concatenated `elements`.
pub(super) fn list_array(lengths: &[Option<usize>], elements: ArrayRef, to: &DataType) -> Result<ArrayRef> {
    or_budget_error(i32::try_from(elements.len()).ok())?;
    let offsets = OffsetBuffer::from_lengths(lengths.iter().map(|length| length.unwrap_or(0)));
    let nulls: NullBuffer = lengths.iter().map(Option::is_some).collect();
    let field = Arc::new(element_type(to)?.to_arrow_field("item"));
    Ok(Arc::new(ListArray::try_new(field, offsets, elements, Some(nulls))?))
}
