//! Date and timestamp arithmetic for any time unit: calendar calculations, conversion to milliseconds, and
//! interval addition.
//!
//! Invariant: a result outside the range of its type is an error.

use std::borrow::Cow;
use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, Int64Array};
use arrow::compute::cast as arrow_cast;
use arrow::datatypes::{
    DataType as ArrowType, Date32Type, Int64Type, Time32MillisecondType, TimeUnit, TimestampMicrosecondType,
    TimestampMillisecondType, TimestampNanosecondType,
};
use chrono::{DateTime, NaiveDateTime};
use streamkeeper_diagnostics::sql_state::SqlState;
pub(crate) use streamkeeper_text::calendar::{civil_from_days, days_from_civil, days_in_month};
use streamkeeper_types::schema::TypeKind;

use super::eval::Args;
use super::{ColumnarValue, EvalError};

/// The number of milliseconds in a day.
pub(crate) const DAY_MS: i64 = 86_400_000;

/// Adds months to a date. The day is clamped to the last day of the resulting month.
pub(crate) fn add_months(days: i64, months: i64) -> i64 {
    let (year, month, day) = civil_from_days(days);
    let total = year * 12 + i64::from(month) - 1 + months;
    let year = total.div_euclid(12);
    let month = total.rem_euclid(12) as u32 + 1;
    days_from_civil(year, month, day.min(days_in_month(year, month)))
}

/// The timestamp of a row, in UTC for instants. Returns `None` if it is outside `chrono`'s range.
pub(crate) fn timestamp_at(array: &ArrayRef, row: usize) -> Option<NaiveDateTime> {
    let ArrowType::Timestamp(unit, _) = array.data_type() else { return None };
    match unit {
        TimeUnit::Second => None,
        TimeUnit::Millisecond => {
            DateTime::from_timestamp_millis(array.as_primitive::<TimestampMillisecondType>().value(row))
        }
        TimeUnit::Microsecond => {
            DateTime::from_timestamp_micros(array.as_primitive::<TimestampMicrosecondType>().value(row))
        }
        TimeUnit::Nanosecond => {
            Some(DateTime::from_timestamp_nanos(array.as_primitive::<TimestampNanosecondType>().value(row)))
        }
    }
    .map(|t| t.naive_utc())
}

/// The milliseconds of a timestamp column, rounded down. The values of NULL rows are unspecified. Returns `None`
/// for other types.
pub fn timestamp_millis(array: &dyn Array) -> Option<Cow<'_, [i64]>> {
    let ArrowType::Timestamp(unit, _) = array.data_type() else { return None };
    Some(match unit {
        TimeUnit::Second => return None,
        TimeUnit::Millisecond => {
            Cow::Borrowed(&array.as_primitive::<TimestampMillisecondType>().values()[..])
        }
        TimeUnit::Microsecond => array
            .as_primitive::<TimestampMicrosecondType>()
            .values()
            .iter()
            .map(|micros| micros.div_euclid(1_000))
            .collect(),
        TimeUnit::Nanosecond => array
            .as_primitive::<TimestampNanosecondType>()
            .values()
            .iter()
            .map(|nanos| nanos.div_euclid(1_000_000))
            .collect(),
    })
}

/// Converts dates, times, timestamps (UTC for instants) or intervals to milliseconds. Also returns the
/// sub-millisecond nanoseconds if the type is finer than milliseconds.
pub(crate) fn millis(array: &ArrayRef) -> Result<(Int64Array, Option<Int64Array>), EvalError> {
    let plain = match array.data_type() {
        ArrowType::Date32 => array.as_primitive::<Date32Type>().unary(|d| i64::from(d) * DAY_MS),
        ArrowType::Time32(_) => array.as_primitive::<Time32MillisecondType>().unary(i64::from),
        ArrowType::Timestamp(TimeUnit::Microsecond, _) => {
            let micros = array.as_primitive::<TimestampMicrosecondType>();
            let sub_ms_nanos = micros.unary(|v| v.rem_euclid(1000) * 1000);
            return Ok((micros.unary(|v| v.div_euclid(1000)), Some(sub_ms_nanos)));
        }
        ArrowType::Timestamp(TimeUnit::Nanosecond, _) => {
            let nanos = array.as_primitive::<TimestampNanosecondType>();
            let sub_ms_nanos = nanos.unary(|v| v.rem_euclid(1_000_000));
            return Ok((nanos.unary(|v| v.div_euclid(1_000_000)), Some(sub_ms_nanos)));
        }
        ArrowType::Timestamp(..) => array.as_primitive::<TimestampMillisecondType>().reinterpret_cast(),
        ArrowType::Int64 => array.as_primitive::<Int64Type>().clone(),
        other => return Err(EvalError::new(format!("{other} is neither a date nor a time"))),
    };
    Ok((plain, None))
}

/// The number of units of an Arrow date or time type in one day.
fn units_per_day(data_type: &ArrowType) -> i64 {
    match data_type {
        ArrowType::Date32 => 1,
        ArrowType::Timestamp(TimeUnit::Microsecond, _) => DAY_MS * 1000,
        ArrowType::Timestamp(TimeUnit::Nanosecond, _) => DAY_MS * 1_000_000,
        _ => DAY_MS,
    }
}

/// The error for a time that 64 bits of nanoseconds cannot hold.
pub(crate) fn out_of_range(time: impl std::fmt::Display) -> EvalError {
    EvalError::new(SqlState::DatetimeFieldOverflow.error(format!(
        "{time} is out of range: a timestamp with a precision of 7 to 9 covers the years 1678 to 2261; \
         use a precision of 6 or less"
    )))
}

fn result_out_of_range(data_type: &ArrowType) -> EvalError {
    match data_type {
        ArrowType::Timestamp(TimeUnit::Nanosecond, _) => out_of_range("the result"),
        _ => EvalError::new(
            SqlState::DatetimeFieldOverflow.error("the result is out of range for a date or timestamp"),
        ),
    }
}

/// Converts milliseconds to an array of a date, time or timestamp type.
pub fn from_millis(values: &Int64Array, to: &ArrowType) -> Result<ArrayRef, EvalError> {
    let units = match to {
        ArrowType::Date32 => values.unary(|v| v.div_euclid(DAY_MS)),
        _ => values.try_unary(|v| {
            v.checked_mul(units_per_day(to) / DAY_MS).ok_or_else(|| result_out_of_range(to))
        })?,
    };
    from_units(units, to)
}

fn from_units(units: Int64Array, to: &ArrowType) -> Result<ArrayRef, EvalError> {
    Ok(match to {
        ArrowType::Date32 => Arc::new(
            units.try_unary::<_, Date32Type, _>(|v| i32::try_from(v).map_err(|_| result_out_of_range(to)))?,
        ),
        ArrowType::Time32(_) => Arc::new(units.unary::<_, Time32MillisecondType>(|v| v as i32)),
        ArrowType::Timestamp(TimeUnit::Millisecond, _) => {
            Arc::new(units.reinterpret_cast::<TimestampMillisecondType>().with_data_type(to.clone()))
        }
        _ => arrow_cast(&units, to)?,
    })
}

fn widen_to_i64(value: &ColumnarValue) -> Result<ColumnarValue, EvalError> {
    // The usual types avoid a cast, whose fixed cost is noticeable in the small batches of a live stream.
    let widen = |array: &ArrayRef| -> Result<ArrayRef, EvalError> {
        Ok(match array.data_type() {
            ArrowType::Int64 => Arc::clone(array),
            ArrowType::Timestamp(TimeUnit::Millisecond, _) => {
                Arc::new(array.as_primitive::<TimestampMillisecondType>().reinterpret_cast::<Int64Type>())
            }
            ArrowType::Date32 | ArrowType::Time32(_) => {
                arrow_cast(&arrow_cast(array, &ArrowType::Int32)?, &ArrowType::Int64)?
            }
            _ => arrow_cast(array, &ArrowType::Int64)?,
        })
    };
    Ok(match value {
        ColumnarValue::Array(array) => ColumnarValue::Array(widen(array)?),
        ColumnarValue::Scalar(array) => ColumnarValue::Scalar(widen(array)?),
    })
}

/// Adds an interval to a date, time or timestamp. Months are added to an instant in the UTC calendar. A time
/// of day wraps at midnight, and ignores months.
pub(crate) fn add_interval(args: &Args<'_>, sign: i64) -> Result<ArrayRef, EvalError> {
    let temporal = args.values[0].array();
    let per_day = units_per_day(temporal.data_type());
    let is_time_of_day = matches!(temporal.data_type(), ArrowType::Time32(_));
    let values = [widen_to_i64(&args.values[0])?, widen_to_i64(&args.values[1])?];
    let units = Args { values: &values, ..*args };
    let is_year_month = args.types[1].kind == TypeKind::IntervalYearMonth;
    let x = units.prim::<Int64Type>(0);
    let y = units.prim::<Int64Type>(1);

    let units_per_ms = (per_day / DAY_MS).max(1);
    let overflow = || result_out_of_range(temporal.data_type());

    if !is_time_of_day
        && !is_year_month
        && per_day > 1
        && let [ColumnarValue::Array(stamps), ColumnarValue::Scalar(amount)] = &values
        && amount.is_valid(0)
        && let Some(amount) = amount.as_primitive::<Int64Type>().value(0).checked_mul(sign * units_per_ms)
    {
        // Fast path for a constant interval, as in most watermark expressions.
        let stamps = stamps.as_primitive::<Int64Type>();
        let moved = stamps.try_unary(|value: i64| value.checked_add(amount).ok_or_else(overflow))?;
        return from_units(moved, temporal.data_type());
    }

    let shift_row = |row| {
        let (Some(value), Some(amount)) = (x.get(row), y.get(row)) else { return Ok(None) };
        let (steps, units_per_step) = match (is_time_of_day, is_year_month) {
            (true, true) => return Ok(Some(value)),
            (true, false) => return Ok(Some((value + amount % DAY_MS * sign).rem_euclid(DAY_MS))),
            (false, true) => {
                let days = value.div_euclid(per_day);
                (add_months(days, amount * sign) - days, per_day)
            }
            (false, false) if per_day == 1 => (amount / DAY_MS, sign),
            (false, false) => (amount, sign * units_per_ms),
        };
        let moved = i128::from(value) + i128::from(steps) * i128::from(units_per_step);
        i64::try_from(moved).map(Some).map_err(|_| overflow())
    };
    from_units((0..args.rows).map(shift_row).collect::<Result<_, _>>()?, temporal.data_type())
}
