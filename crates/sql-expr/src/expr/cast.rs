//! CAST and TRY_CAST on Arrow arrays.
//!
//! Invariant: a value that cannot be parsed, or is outside the range of the target type, is an error, or NULL with
//! TRY_CAST.

mod nested;
mod numbers;

use std::sync::Arc;

use arrow::array::{
    Array, ArrayRef, AsArray, BinaryArray, BooleanArray, Date32Array, Decimal128Array, Float32Array,
    Float64Array, Int8Array, Int16Array, Int32Array, Int64Array, StringArray, Time32MillisecondArray,
    TimestampMicrosecondArray, TimestampMillisecondArray, TimestampNanosecondArray, new_null_array,
};
use arrow::compute::cast as arrow_cast;
use arrow::datatypes::{DataType as ArrowType, Decimal128Type, Int32Type, Int64Type};
use chrono::{DateTime, NaiveDate, NaiveDateTime, TimeDelta};
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_formats::decode::time_of_program;
use streamkeeper_types::schema::{DataType, MAX_LENGTH, TypeKind, time_unit};
use streamkeeper_types::text::number::{write_decimal_plain, write_i64};
use streamkeeper_types::zone::Zone;

use super::cast_text::{parse_date, parse_decimal, parse_time, parse_timestamp, value_text};
use super::columns::{build_string_column, primitives};
use super::decimal::fits;
use super::functions::bitmap;
use super::temporal::{DAY_MS, millis, out_of_range, timestamp_at};
use super::{EvalContext, EvalError, budget, types};

/// How to handle a value that cannot be cast.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnError {
    /// Fail with an error, as CAST does.
    Fail,
    /// Return NULL, as TRY_CAST does.
    Null,
    /// Like `Fail`, but a timestamp outside the range of its type becomes the nearest end of that range. A
    /// comparison with a timestamp inside the range then has the correct result. An integer outside its range
    /// becomes an arbitrary one.
    Saturate,
}

/// Whether the cast is supported. As in Flink, NOT NULL of elements and fields is not enforced.
pub(crate) fn can_cast(from: &TypeKind, to: &TypeKind) -> bool {
    use TypeKind::{Boolean, Char, Date, Null, Time, Timestamp, TimestampLtz, Varchar};
    let is_datetime = |k: &TypeKind| matches!(k, Date | Timestamp(_) | TimestampLtz(_));
    let is_number = |k: &TypeKind| types::is_numeric(k) || *k == Boolean;
    let can_cast_children = match (from, to) {
        (TypeKind::Array(from), TypeKind::Array(to)) | (TypeKind::Multiset(from), TypeKind::Multiset(to)) => {
            can_cast(&from.kind, &to.kind)
        }
        (TypeKind::Map(key, value), TypeKind::Map(to_key, to_value)) => {
            can_cast(&key.kind, &to_key.kind) && can_cast(&value.kind, &to_value.kind)
        }
        (TypeKind::Row(from), TypeKind::Row(to)) => {
            let mut pairs = from.iter().zip(to);
            from.len() == to.len() && pairs.all(|(a, b)| can_cast(&a.data_type.kind, &b.data_type.kind))
        }
        _ => false,
    };
    if *from == TypeKind::Variant || *to == TypeKind::Variant {
        return from == to || *from == Null;
    }
    from == to
        || can_cast_children
        || *from == Null
        || types::is_string(to)
        || (is_number(from) && is_number(to))
        || (types::is_string(from) && (is_number(to) || is_datetime(to)))
        || (types::is_binary(to) && (types::is_string(from) || types::is_binary(from)))
        || (*from == TypeKind::Bitmap && *to == TypeKind::Varbinary(MAX_LENGTH))
        || (is_datetime(from) && is_datetime(to))
        || (matches!(to, Time(_))
            && matches!(from, Char(_) | Varchar(_) | Time(_) | Timestamp(_) | TimestampLtz(_)))
        || (matches!(from, Time(_)) && matches!(to, Timestamp(_) | TimestampLtz(_)))
}

/// Casts every value of `array`.
pub(crate) fn cast_array(
    array: &ArrayRef,
    from: &DataType,
    to: &DataType,
    on_error: OnError,
    ctx: &EvalContext,
) -> Result<ArrayRef, EvalError> {
    if from.kind == to.kind {
        return Ok(Arc::clone(array));
    }
    if from.kind == TypeKind::Null {
        return Ok(new_null_array(&to.to_arrow(), array.len()));
    }

    if let TypeKind::Char(length) | TypeKind::Binary(length) = to.kind
        && length != MAX_LENGTH
    {
        // Request the memory first, because every value is padded to this length.
        budget::require((length as usize).saturating_mul(array.len()))?;
    }

    if types::is_string(&to.kind) {
        if from.kind == TypeKind::Bitmap {
            bitmap::require_expansion(array, bitmap::TEXT_BYTES)?;
        }
        if to.kind == TypeKind::Varchar(MAX_LENGTH) && types::exact_digits(&from.kind).is_some() {
            return exact_number_strings(array, &from.kind);
        }
        if types::is_binary(&from.kind) {
            return cast_array(&decode_utf8(array, on_error)?, &DataType::string(), to, on_error, ctx);
        }
        return Ok(to_string(array, from, to, ctx));
    }

    if to.to_arrow().is_nested() {
        return nested::cast(array, from, to, on_error, ctx);
    }
    if let TypeKind::Binary(length) | TypeKind::Varbinary(length) = to.kind {
        return to_bytes(array, length, matches!(to.kind, TypeKind::Binary(_)));
    }

    if types::is_string(&from.kind) {
        return from_string(array.as_string(), to, on_error, ctx);
    }

    if let TypeKind::Time(precision) = to.kind {
        let (ms, _) = millis(array)?;
        let ltz = matches!(from.kind, TypeKind::TimestampLtz(_));
        let offset = if ltz { ctx.time_zone } else { Zone::UTC }.offsets();
        let local = |v: i64| v.wrapping_add(offset(v));
        return Ok(time_array(ms.iter().map(|v| v.map(|v| local(v).rem_euclid(DAY_MS) as i32)), precision));
    }
    if let TypeKind::Timestamp(_) | TypeKind::TimestampLtz(_) | TypeKind::Date = to.kind {
        return cast_to_datetime(array, from, to, on_error, ctx);
    }

    numbers::cast(array, from, to, on_error)
}

/// Formats integers or decimals as strings, without a length limit.
fn exact_number_strings(array: &ArrayRef, from: &TypeKind) -> Result<ArrayRef, EvalError> {
    let expected_bytes = array.len() * 8;
    if let TypeKind::Decimal { scale, .. } = *from {
        let values = array.as_primitive::<Decimal128Type>().values();
        return build_string_column(array, expected_bytes, |row, out| {
            write_decimal_plain(values[row], scale.into(), out)
        });
    }
    let wide = arrow_cast(array, &ArrowType::Int64)?;
    let values = wide.as_primitive::<Int64Type>().values();
    build_string_column(array, expected_bytes, |row, out| write_i64(values[row], out))
}

fn to_string(array: &ArrayRef, from: &DataType, to: &DataType, ctx: &EvalContext) -> ArrayRef {
    let (length, pad) = match to.kind {
        TypeKind::Char(n) => (n, true),
        TypeKind::Varchar(n) => (n, false),
        _ => (MAX_LENGTH, false),
    };
    if let (TypeKind::Char(n) | TypeKind::Varchar(n), false) = (&from.kind, pad)
        && length >= *n
    {
        return Arc::clone(array);
    }

    let convert = |row| {
        let mut text = value_text(array, from, row, ctx.time_zone);
        if length != MAX_LENGTH {
            if let Some((cut, _)) = text.char_indices().nth(length as usize) {
                text.truncate(cut);
            }
            if pad {
                let missing = (length as usize).saturating_sub(text.chars().count());
                text.extend(std::iter::repeat_n(' ', missing));
            }
        }
        text
    };
    Arc::new((0..array.len()).map(|row| array.is_valid(row).then(|| convert(row))).collect::<StringArray>())
}

/// Casts strings or bytes to at most `length` bytes. With `pad`, shorter values are padded with zeros.
fn to_bytes(array: &ArrayRef, length: u32, pad: bool) -> Result<ArrayRef, EvalError> {
    let bytes = arrow_cast(array, &ArrowType::Binary)?;
    if length == MAX_LENGTH {
        return Ok(bytes);
    }
    let length = length as usize;
    let convert = |value: Option<&[u8]>| {
        let mut value = value?.to_vec();
        value.truncate(length);
        if pad {
            value.resize(length, 0);
        }
        Some(value)
    };
    Ok(Arc::new(bytes.as_binary::<i32>().iter().map(convert).collect::<BinaryArray>()))
}

fn parse_error(text: &str, to: &DataType) -> EvalError {
    let is_time = matches!(to.kind, TypeKind::Date | TypeKind::Timestamp(_) | TypeKind::TimestampLtz(_));
    let advice = match guess_date_pattern(text) {
        Some(pattern) if is_time => format!("parse it with TO_DATE(text, '{pattern}')"),
        _ => "use TRY_CAST to get NULL instead".to_owned(),
    };
    let name = to.kind.to_string();
    let article = if name.starts_with(['A', 'I']) { "an" } else { "a" };
    EvalError::new(
        SqlState::InvalidTextRepresentation
            .error(format!("CAST: '{text}' is not {article} {name}; {advice}")),
    )
}

/// Guesses the pattern of a date in a non-SQL format. Returns `None` if it is unknown or ambiguous.
fn guess_date_pattern(text: &str) -> Option<&'static str> {
    let shape: String = text.chars().map(|c| if c.is_ascii_digit() { '0' } else { c }).collect();
    let above_12 = |part: &str| part.parse::<u8>().is_ok_and(|number| number > 12);
    match shape.as_str() {
        "00.00.0000" => Some("dd.MM.yyyy"),
        "0000/00/00" => Some("yyyy/MM/dd"),
        "00000000" => Some("yyyyMMdd"),
        "00/00/0000" if above_12(&text[..2]) => Some("dd/MM/yyyy"),
        "00/00/0000" if above_12(&text[3..5]) => Some("MM/dd/yyyy"),
        _ => None,
    }
}

fn parse_all<T, A: Array + FromIterator<Option<T>> + 'static>(
    texts: &StringArray,
    to: &DataType,
    on_error: OnError,
    parse: impl Fn(&str) -> Option<T>,
) -> Result<ArrayRef, EvalError> {
    let convert = |text: Option<&str>| match text {
        None => Ok(None),
        Some(text) => match parse(text) {
            None if on_error != OnError::Null => Err(parse_error(text, to)),
            value => Ok(value),
        },
    };
    Ok(Arc::new(texts.iter().map(convert).collect::<Result<A, _>>()?))
}

fn decode_utf8<'a>(bytes: &'a ArrayRef, on_error: OnError) -> Result<ArrayRef, EvalError> {
    let decode = |value: Option<&'a [u8]>| match value.map(std::str::from_utf8) {
        Some(Err(_)) if on_error != OnError::Null => Err(EvalError::new(
            "CAST: the bytes are not UTF-8; use DECODE with their charset, TO_BASE64, or TRY_CAST",
        )),
        text => Ok(text.and_then(Result::ok)),
    };
    Ok(Arc::new(bytes.as_binary::<i32>().iter().map(decode).collect::<Result<StringArray, _>>()?))
}

fn parse_integer(text: &str) -> Option<i64> {
    let text = text.trim();
    let whole = match text.split_once('.') {
        Some((whole, fraction)) if fraction.bytes().all(|b| b.is_ascii_digit()) => whole,
        Some(_) => return None,
        None => text,
    };
    match whole {
        // `.5` is 0.
        "" if text.starts_with('.') => Some(0),
        whole => whole.parse().ok(),
    }
}

/// Parses a floating-point number in Java's syntax.
fn parse_java_double(text: &str) -> Option<f64> {
    let text = text.trim();
    let letters = text.trim_start_matches(['+', '-']);
    if letters.starts_with(|c: char| c.is_alphabetic()) && letters != "Infinity" && letters != "NaN" {
        return None;
    }
    // Strip the type suffix that Java's floating-point literals may have.
    let digits = text
        .strip_suffix(['d', 'D', 'f', 'F'])
        .filter(|digits| digits.ends_with(|c: char| c.is_ascii_digit() || c == '.'));
    let value = digits.unwrap_or(text).parse::<f64>().ok()?;
    (!value.is_infinite() || letters == "Infinity").then_some(value)
}

fn from_string(
    texts: &StringArray,
    to: &DataType,
    on_error: OnError,
    ctx: &EvalContext,
) -> Result<ArrayRef, EvalError> {
    match &to.kind {
        TypeKind::Boolean => parse_all::<_, BooleanArray>(texts, to, on_error, |text| {
            match text.to_ascii_lowercase().as_str() {
                "t" | "true" | "y" | "yes" | "1" => Some(true),
                "f" | "false" | "n" | "no" | "0" => Some(false),
                _ => None,
            }
        }),
        TypeKind::TinyInt => {
            parse_all::<_, Int8Array>(texts, to, on_error, |t| i8::try_from(parse_integer(t)?).ok())
        }
        TypeKind::SmallInt => {
            parse_all::<_, Int16Array>(texts, to, on_error, |t| i16::try_from(parse_integer(t)?).ok())
        }
        TypeKind::Int => {
            parse_all::<_, Int32Array>(texts, to, on_error, |t| i32::try_from(parse_integer(t)?).ok())
        }
        TypeKind::BigInt => parse_all::<_, Int64Array>(texts, to, on_error, parse_integer),
        TypeKind::Float => {
            parse_all::<_, Float32Array>(texts, to, on_error, |t| numbers::to_float(parse_java_double(t)?))
        }
        TypeKind::Double => parse_all::<_, Float64Array>(texts, to, on_error, parse_java_double),
        TypeKind::Decimal { precision, scale } => {
            let parse = |t: &str| parse_decimal(t, u32::from(*scale)).filter(|v| fits(*v, *precision));
            let values = parse_all::<_, Decimal128Array>(texts, to, on_error, parse)?;
            decimal_array(values.as_primitive::<Decimal128Type>().iter(), *precision, *scale)
        }
        TypeKind::Time(precision) => {
            let parse = |t: &str| {
                let (hour, minute, second, nanos) = parse_time(t)?;
                Some((((hour * 60 + minute) * 60 + second) * 1000 + nanos / 1_000_000) as i32)
            };
            let parsed = parse_all::<_, Int32Array>(texts, to, on_error, parse)?;
            let parsed = parsed.as_primitive::<Int32Type>();
            Ok(time_array(parsed.iter(), *precision))
        }
        TypeKind::Date => parse_all::<_, Date32Array>(texts, to, on_error, |t| parse_date(t).map(epoch_days)),
        kind => {
            let ltz = matches!(kind, TypeKind::TimestampLtz(_));
            let parse = |t: &str| {
                let (timestamp, is_utc) = match parse_timestamp(t) {
                    Some(timestamp) => (timestamp, false),
                    // Accept ISO 8601 only where Flink would fail. TRY_CAST returns NULL, as in Flink.
                    None if on_error != OnError::Null => parse_iso_timestamp(t)?,
                    None => return None,
                };

                match (ltz, is_utc) {
                    (true, false) => to_instant(timestamp, ctx),
                    (false, true) => Some(ctx.time_zone.local(timestamp)),
                    _ => Some(timestamp),
                }
            };

            let parsed = texts.iter().map(|t| match t {
                None => Ok(None),
                Some(t) => match parse(t) {
                    None if on_error != OnError::Null => Err(parse_error(t, to)),
                    value => Ok(value),
                },
            });
            timestamp_array(parsed.collect::<Result<Vec<_>, _>>()?.into_iter(), kind, on_error)
        }
    }
}

/// Parses a timestamp with a `T` separator or a zone offset. The flag is true if it had an offset, and was
/// converted to UTC.
fn parse_iso_timestamp(text: &str) -> Option<(NaiveDateTime, bool)> {
    let (days, nanos, is_utc) = time_of_program(text)?;
    let seconds = days * 86_400 + nanos / 1_000_000_000;
    let time = DateTime::from_timestamp(seconds, (nanos % 1_000_000_000) as u32)?;
    Some((time.naive_utc(), is_utc))
}

/// Builds a TIME array from milliseconds of the day, truncated to the precision.
fn time_array(values: impl Iterator<Item = Option<i32>>, precision: u8) -> ArrayRef {
    let unit = 10i32.pow(3 - u32::from(precision.min(3)));
    Arc::new(values.map(|v| v.map(|v| v / unit * unit)).collect::<Time32MillisecondArray>())
}

fn epoch_days(date: NaiveDate) -> i32 {
    (date - NaiveDate::default()).num_days() as i32
}

/// Converts a local time in the session time zone to an instant.
fn to_instant(local: NaiveDateTime, ctx: &EvalContext) -> Option<NaiveDateTime> {
    let ms = local.and_utc().timestamp_millis();
    local.checked_sub_signed(TimeDelta::milliseconds(ms - ctx.time_zone.first_instant(ms)))
}

/// Builds a timestamp array of type `kind`, truncating the values to its precision.
pub(super) fn timestamp_array(
    values: impl Iterator<Item = Option<NaiveDateTime>>,
    kind: &TypeKind,
    on_error: OnError,
) -> Result<ArrayRef, EvalError> {
    let (precision, zone) = match kind {
        TypeKind::TimestampLtz(p) => (*p, Some("UTC")),
        TypeKind::Timestamp(p) => (*p, None),
        _ => (3, None),
    };
    let truncate = |value: i64, digits: u8| {
        let unit = 10i64.pow(u32::from(digits.saturating_sub(precision)));
        value.div_euclid(unit) * unit
    };
    Ok(match time_unit(precision) {
        arrow::datatypes::TimeUnit::Microsecond => {
            let values = values.map(|v| v.map(|t| truncate(t.and_utc().timestamp_micros(), 6)));
            Arc::new(values.collect::<TimestampMicrosecondArray>().with_timezone_opt(zone))
        }
        arrow::datatypes::TimeUnit::Nanosecond => {
            let unit = 10i64.pow(u32::from(9u8.saturating_sub(precision)));
            let nanos = |time: NaiveDateTime| {
                let nanos = time.and_utc().timestamp_nanos_opt();
                match (nanos.and_then(|nanos| nanos.checked_sub(nanos.rem_euclid(unit))), on_error) {
                    (None, OnError::Fail) => Err(EvalError::new(format!("CAST: {}", out_of_range(time)))),
                    (None, OnError::Saturate) => {
                        Ok(Some(if time < NaiveDateTime::default() { i64::MIN } else { i64::MAX }))
                    }
                    (nanos, _) => Ok(nanos),
                }
            };
            let values: Result<TimestampNanosecondArray, _> =
                values.map(|v| v.map_or(Ok(None), nanos)).collect();
            Arc::new(values?.with_timezone_opt(zone))
        }
        _ => {
            let values = values.map(|v| v.map(|t| truncate(t.and_utc().timestamp_millis(), 3)));
            Arc::new(values.collect::<TimestampMillisecondArray>().with_timezone_opt(zone))
        }
    })
}

/// Reads a TIME, DATE or timestamp value as a date and time. A TIME falls on 1970-01-01.
fn datetime_at(array: &ArrayRef, from: &DataType, row: usize) -> Option<NaiveDateTime> {
    if array.is_null(row) {
        return None;
    }

    match from.kind {
        TypeKind::Time(_) => {
            let ms = array.as_primitive::<arrow::datatypes::Time32MillisecondType>().value(row);
            chrono::DateTime::from_timestamp_millis(i64::from(ms)).map(|t| t.naive_utc())
        }
        TypeKind::Date => {
            let days = array.as_primitive::<arrow::datatypes::Date32Type>().value(row);
            chrono::DateTime::from_timestamp(i64::from(days) * 86_400, 0).map(|t| t.naive_utc())
        }
        _ => timestamp_at(array, row),
    }
}

fn cast_to_datetime(
    array: &ArrayRef,
    from: &DataType,
    to: &DataType,
    on_error: OnError,
    ctx: &EvalContext,
) -> Result<ArrayRef, EvalError> {
    let from_ltz = matches!(from.kind, TypeKind::TimestampLtz(_));
    let to_ltz = matches!(to.kind, TypeKind::TimestampLtz(_));
    let convert = |datetime: NaiveDateTime| match (from_ltz, to_ltz) {
        (true, false) => Some(ctx.time_zone.local(datetime)),
        (false, true) => to_instant(datetime, ctx),
        _ => Some(datetime),
    };

    let values = (0..array.len()).map(|row| datetime_at(array, from, row).and_then(convert));
    if to.kind == TypeKind::Date {
        return Ok(Arc::new(values.map(|v| v.map(|t| epoch_days(t.date()))).collect::<Date32Array>()));
    }
    timestamp_array(values, &to.kind, on_error)
}

fn decimal_array(
    values: impl Iterator<Item = Option<i128>>,
    precision: u8,
    scale: u8,
) -> Result<ArrayRef, EvalError> {
    let values = primitives::<Decimal128Type>(values.map(|v| v.filter(|v| fits(*v, precision))));
    Ok(Arc::new(values.with_precision_and_scale(precision, scale as i8)?))
}
