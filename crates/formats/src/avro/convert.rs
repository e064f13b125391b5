//! The table of conversions from Avro's scalar types to column types.
//!
//! Invariant: a value is stored unchanged, reported as rounded, or rejected. It is never reinterpreted.

use std::io::Write as _;
use std::ops::Range;

use streamkeeper_types::text::notation::DateOrder;
use streamkeeper_types::text::number::{Decimal, parse_decimal, write_decimal_plain};
use streamkeeper_types::text::time::parse_iso_time;

use super::logical::Logical;
use crate::codec::shorten;
use crate::column::Column;
use crate::units::unscaled_value;

const DAY_SECONDS: i64 = 86_400;
/// The days of the years 0 to 9999. An unannotated number outside them has another unit.
const PLAUSIBLE_DAYS: Range<i64> = -719_528..2_932_897;

/// Whether a column has stored all digits of a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stored {
    Exactly,
    Rounded,
}

impl Stored {
    fn exactly_if(is_exact: bool) -> Self {
        if is_exact { Self::Exactly } else { Self::Rounded }
    }
}

/// How an `int` or a `long` becomes a column's value.
#[derive(Debug, Clone, Copy)]
pub(super) enum IntegerConversion {
    /// The number itself. For a date or a time, that is its count of units.
    Number,
    Days,
    /// A time or timestamp with this many units per second.
    Ticks(i64),
    /// An unannotated number, which Flink reads as days or milliseconds.
    AssumedDays,
    AssumedMillis,
}

impl IntegerConversion {
    pub(super) fn resolve(logical: Logical, is_long: bool, column: &Column) -> Option<Self> {
        Some(match (logical, column) {
            _ if column.is_number() => Self::Number,
            (Logical::Date, Column::Date(_) | Column::Timestamp { zoned: false, .. }) => Self::Days,
            (Logical::Time { per_second }, Column::Time(_))
            | (Logical::Timestamp { per_second, .. }, Column::Timestamp { .. }) => Self::Ticks(per_second),
            (Logical::Plain, Column::Date(_)) => Self::AssumedDays,
            (Logical::Plain, Column::Time(_)) => Self::Ticks(1_000),
            (Logical::Plain, Column::Timestamp { .. }) if is_long => Self::AssumedMillis,
            _ => return None,
        })
    }

    #[inline]
    pub(super) fn push(self, value: i64, column: &mut Column) -> Result<Stored, String> {
        let stored = match self {
            Self::Number => push_integer(value, column),
            Self::AssumedDays if !PLAUSIBLE_DAYS.contains(&value) => {
                return Err(unknown_unit_error(value, "days"));
            }
            Self::AssumedMillis if !PLAUSIBLE_DAYS.contains(&value.div_euclid(DAY_SECONDS * 1_000)) => {
                return Err(unknown_unit_error(value, "milliseconds"));
            }
            Self::Days | Self::AssumedDays => push_days(value, column),
            Self::Ticks(per_second) => push_ticks(value, per_second, column),
            Self::AssumedMillis => push_ticks(value, 1_000, column),
        };
        stored.ok_or_else(|| format!("{value} is out of the column's range"))
    }
}

fn unknown_unit_error(value: i64, unit: &str) -> String {
    format!("{value} has no logical type, and is out of range as {unit}; declare a BIGINT, and convert it")
}

#[inline]
fn push_integer(value: i64, column: &mut Column) -> Option<Stored> {
    let stored = match column {
        Column::Float(floats) => {
            floats.values.push(value as f32);
            value as f32 as i128
        }
        Column::Double(doubles) => {
            doubles.values.push(value as f64);
            value as f64 as i128
        }
        Column::Decimal { .. } => return push_unscaled(value.into(), 0, column),
        _ => return column.push_integer(value).then_some(Stored::Exactly),
    };
    Some(Stored::exactly_if(stored == i128::from(value)))
}

fn push_days(days: i64, column: &mut Column) -> Option<Stored> {
    let Column::Date(dates) = column else { return push_ticks(days.checked_mul(DAY_SECONDS)?, 1, column) };
    dates.values.push(days.try_into().ok()?);
    Some(Stored::Exactly)
}

#[inline]
fn push_ticks(value: i64, from: i64, column: &mut Column) -> Option<Stored> {
    match column {
        Column::Time(times) if (0..DAY_SECONDS * from).contains(&value) => {
            let (millis, stored) = convert_ticks(value, from, 1_000)?;
            times.values.push(millis as i32);
            Some(stored)
        }
        Column::Timestamp { values, per_second, .. } => {
            let (ticks, stored) = convert_ticks(value, from, *per_second)?;
            values.values.push(ticks);
            Some(stored)
        }
        _ => None,
    }
}

/// Converts between two numbers of ticks per second, rounding down. Returns `None` on overflow.
#[inline]
pub(super) fn convert_ticks(value: i64, from: i64, to: i64) -> Option<(i64, Stored)> {
    if from == to {
        return Some((value, Stored::Exactly));
    }
    if from < to {
        return Some((value.checked_mul(to / from)?, Stored::Exactly));
    }
    Some((value.div_euclid(from / to), Stored::exactly_if(value % (from / to) == 0)))
}

/// How a `string`, `bytes` or `fixed`, or an enum's symbol, becomes a column's value.
#[derive(Debug, Clone, Copy)]
pub(super) enum BytesConversion {
    Copy,
    /// An unscaled value in two's complement, with its scale.
    Decimal(i16),
    Uuid,
    /// A decimal, or a date or time in ISO 8601, as Debezium writes some types.
    Parse,
}

impl BytesConversion {
    pub(super) fn resolve(logical: Logical, column: &Column) -> Option<Self> {
        Some(match (logical, column) {
            (_, Column::Binary(_)) | (Logical::Plain, Column::Text(_)) => Self::Copy,
            (Logical::Decimal { scale, .. }, _) if holds_decimals(column) => Self::Decimal(scale),
            (Logical::Plain, Column::Decimal { scale: 0, .. }) => Self::Decimal(0),
            (Logical::Uuid, Column::Text(_)) => Self::Uuid,
            _ => return None,
        })
    }

    pub(super) fn resolve_string(column: &Column) -> Option<Self> {
        match column {
            Column::Text(_) | Column::Binary(_) => Some(Self::Copy),
            Column::Decimal { .. } | Column::Date(_) | Column::Time(_) | Column::Timestamp { .. } => {
                Some(Self::Parse)
            }
            _ => None,
        }
    }

    #[inline]
    pub(super) fn push(self, bytes: &[u8], column: &mut Column) -> Result<Stored, String> {
        match (self, column) {
            (Self::Copy, Column::Text(_)) if !bytes.is_ascii() && std::str::from_utf8(bytes).is_err() => {
                return Err("it is not valid UTF-8; declare the column as BYTES".into());
            }
            (Self::Copy, Column::Text(values) | Column::Binary(values)) => values.push(bytes),
            (Self::Uuid, Column::Text(texts)) => {
                write_uuid(bytes, &mut texts.values);
                texts.close();
            }
            (Self::Decimal(scale), column) => {
                let unscaled = unscaled_value(bytes)?;
                return push_unscaled(unscaled, scale.into(), column).ok_or_else(|| {
                    let mut text = Vec::new();
                    write_decimal_plain(unscaled, scale.into(), &mut text);
                    format!(
                        "{} does not fit the column; declare a wider DECIMAL, or a STRING",
                        shorten(&text)
                    )
                });
            }
            (_, column) => {
                return push_parsed(bytes, column).ok_or_else(|| {
                    format!("the string '{}' does not fit the column; declare a STRING, or TIMESTAMP_LTZ for a time with an offset", shorten(bytes))
                });
            }
        }
        Ok(Stored::Exactly)
    }
}

/// Whether an Avro decimal can be converted to the column's type.
pub(super) fn holds_decimals(column: &Column) -> bool {
    column.is_number() || matches!(column, Column::Text(_))
}

fn write_uuid(bytes: &[u8], out: &mut Vec<u8>) {
    for (at, byte) in bytes.iter().enumerate() {
        if matches!(at, 4 | 6 | 8 | 10) {
            out.push(b'-');
        }
        let mut digits = [0; 2];
        hex::encode_to_slice([*byte], &mut digits).expect("there is room for two digits");
        out.extend(digits);
    }
}

/// Changes a decimal's scale, rounding half away from zero. Returns `None` on overflow.
pub(super) fn rescale(unscaled: i128, from: i32, to: i32) -> Option<(i128, Stored)> {
    if unscaled == 0 || from == to {
        return Some((unscaled, Stored::Exactly));
    }
    let factor = 10i128.checked_pow(from.abs_diff(to));
    if from < to {
        return Some((unscaled.checked_mul(factor?)?, Stored::Exactly));
    }

    let Some(divisor) = factor else { return Some((0, Stored::Rounded)) };
    let remainder = unscaled % divisor;
    let carry = if remainder.abs() >= divisor / 2 { unscaled.signum() } else { 0 };
    Some((unscaled / divisor + carry, Stored::exactly_if(remainder == 0)))
}

fn push_unscaled(unscaled: i128, from: i32, column: &mut Column) -> Option<Stored> {
    match column {
        Column::Decimal { values, precision, scale } => {
            let (value, stored) = rescale(unscaled, from, (*scale).into())?;
            if value.unsigned_abs() >= 10u128.pow((*precision).into()) {
                return None;
            }
            values.values.push(value);
            Some(stored)
        }
        Column::Text(texts) => {
            write_decimal_plain(unscaled, from, &mut texts.values);
            texts.close();
            Some(Stored::Exactly)
        }
        Column::Float(_) => push_as_float(unscaled, from, f32::DIGITS, column),
        Column::Double(_) => push_as_float(unscaled, from, f64::DIGITS, column),
        _ => {
            let (value, stored) = rescale(unscaled, from, 0)?;
            (stored == Stored::Exactly && column.push_integer(value.try_into().ok()?)).then_some(stored)
        }
    }
}

/// Appends a decimal to a floating-point column that preserves `digits` significant digits.
fn push_as_float(unscaled: i128, scale: i32, digits: u32, column: &mut Column) -> Option<Stored> {
    let mut text = std::io::Cursor::new([0; 64]);
    write!(text, "{unscaled}E{}", -scale).ok()?;
    let is_exact = unscaled.unsigned_abs() < 10u128.pow(digits) && scale.abs() < 30;
    column.push_number(&text.get_ref()[..text.position() as usize]).then_some(Stored::exactly_if(is_exact))
}

fn push_parsed(text: &[u8], column: &mut Column) -> Option<Stored> {
    match column {
        Column::Decimal { values, precision, scale } => {
            let Decimal::Value(value) = parse_decimal(text, *precision, *scale)? else { return None };
            let is_exact = fraction_digits(text)? <= i64::from(*scale);
            values.values.push(value);
            Some(Stored::exactly_if(is_exact))
        }
        Column::Time(_) => push_ticks(parse_iso_time(text)?, 1_000_000_000, column),
        _ if text.get(4) != Some(&b'-') => None,
        _ => {
            if column.push_localized_time(text, DateOrder::Ymd, false) {
                return Some(Stored::Exactly);
            }
            column.push_localized_time(text, DateOrder::Ymd, true).then_some(Stored::Rounded)
        }
    }
}

/// The scale that a valid decimal text needs, without its trailing zeros.
fn fraction_digits(text: &[u8]) -> Option<i64> {
    let text = std::str::from_utf8(text).ok()?.trim();
    let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let fraction = mantissa.split_once('.').map_or("", |(_, fraction)| fraction);
    (fraction.trim_end_matches('0').len() as i64).checked_sub(exponent.parse().ok()?)
}
