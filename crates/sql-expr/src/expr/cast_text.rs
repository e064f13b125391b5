//! Formats and parses values as Flink does, for CAST to and from STRING.

use arrow::array::{Array, ArrayRef, AsArray};
use arrow::datatypes::{
    Date32Type, Decimal128Type, Float32Type, Float64Type, Int8Type, Int16Type, Int32Type, Int64Type,
    Time32MillisecondType,
};
use chrono::{Datelike, NaiveDate, NaiveDateTime, Timelike};
use streamkeeper_types::bitmap::bitmap_text;
use streamkeeper_types::map_entries::EntryRange;
use streamkeeper_types::schema::{DataType, TypeKind};
use streamkeeper_types::text::number::{write_decimal_plain, write_f32, write_f64};
use streamkeeper_types::zone::Zone;

use super::temporal::{civil_from_days, timestamp_at};

/// Formats a DOUBLE as Java's `Double.toString` does.
pub(crate) fn double_text(value: f64) -> String {
    build_ascii_string(|out| write_f64(value, out))
}

/// Formats a FLOAT as Java's `Float.toString` does.
pub(crate) fn float_text(value: f32) -> String {
    build_ascii_string(|out| write_f32(value, out))
}

fn build_ascii_string(write: impl FnOnce(&mut Vec<u8>)) -> String {
    let mut bytes = Vec::with_capacity(32);
    write(&mut bytes);
    String::from_utf8(bytes).unwrap_or_default()
}

/// Formats a DECIMAL with exactly `scale` decimal places.
pub(crate) fn decimal_text(value: i128, scale: u32) -> String {
    build_ascii_string(|out| write_decimal_plain(value, scale.cast_signed(), out))
}

/// Appends a separator and a number below 100 with two digits, for each field.
fn write_fields(fields: &[(u8, u32)], out: &mut Vec<u8>) {
    for (separator, value) in fields {
        out.extend([*separator, b'0' + (value / 10) as u8, b'0' + (value % 10) as u8]);
    }
}

/// Appends a number with at least `width` digits.
fn write_zero_padded(value: u64, width: usize, out: &mut Vec<u8>) {
    let mut buffer = itoa::Buffer::new();
    let digits = buffer.format(value).as_bytes();
    out.resize(out.len() + width.saturating_sub(digits.len()), b'0');
    out.extend_from_slice(digits);
}

/// Appends a date whose year has at least four digits.
fn write_date(year: i64, month: u32, day: u32, out: &mut Vec<u8>) {
    if year < 0 {
        out.push(b'-');
    }
    write_zero_padded(year.unsigned_abs(), 4, out);
    write_fields(&[(b'-', month), (b'-', day)], out);
}

/// Formats a timestamp with exactly `precision` fractional digits.
pub(crate) fn timestamp_text(value: NaiveDateTime, precision: u8) -> String {
    build_ascii_string(|out| {
        write_date(value.year().into(), value.month(), value.day(), out);
        // In a leap second, the nanoseconds exceed a whole second.
        let second = value.second() + value.nanosecond() / 1_000_000_000;
        write_fields(&[(b' ', value.hour()), (b':', value.minute()), (b':', second)], out);
        if precision > 0 {
            out.push(b'.');
            let end = out.len() + usize::from(precision);
            write_zero_padded((value.nanosecond() % 1_000_000_000).into(), 9, out);
            out.truncate(end);
        }
    })
}

/// Formats an INTERVAL DAY TO SECOND, such as `+1 02:03:04.500`.
pub(crate) fn day_time_text(milliseconds: i64) -> String {
    let ms = milliseconds.unsigned_abs();
    let s = ms / 1000;
    let sign = if milliseconds < 0 { '-' } else { '+' };
    let d = s / 86_400;
    let h = s / 3600 % 24;
    let m = s / 60 % 60;
    format!("{sign}{d} {h:02}:{m:02}:{:02}.{:03}", s % 60, ms % 1000)
}

/// Formats an INTERVAL YEAR TO MONTH, such as `+1-02`.
pub(crate) fn year_month_text(months: i32) -> String {
    let m = months.unsigned_abs();
    format!("{}{}-{:02}", if months < 0 { '-' } else { '+' }, m / 12, m % 12)
}

/// Formats a literal for a plan. Instants are printed in UTC.
pub(crate) fn display_literal(value: &ArrayRef, data_type: &DataType) -> String {
    value_text(value, data_type, 0, Zone::UTC)
}

/// Formats a value for display in a result table. Returns `None` for NULL.
pub fn shown(array: &ArrayRef, data_type: &DataType, row: usize, zone: Zone) -> Option<String> {
    if array.is_null(row) || data_type.kind == TypeKind::Null {
        return None;
    }
    if let TypeKind::Binary(_) | TypeKind::Varbinary(_) = data_type.kind {
        return Some(format!("x'{}'", hex::encode(array.as_binary::<i32>().value(row))));
    }
    Some(value_text(array, data_type, row, zone))
}

/// Formats one value as text, or as `NULL` if it is null.
pub(crate) fn value_text(array: &ArrayRef, data_type: &DataType, row: usize, zone: Zone) -> String {
    if array.is_null(row) {
        return "NULL".into();
    }
    match &data_type.kind {
        TypeKind::Char(_) | TypeKind::Varchar(_) => array.as_string::<i32>().value(row).into(),
        TypeKind::Boolean => (if array.as_boolean().value(row) { "TRUE" } else { "FALSE" }).into(),
        TypeKind::TinyInt => array.as_primitive::<Int8Type>().value(row).to_string(),
        TypeKind::SmallInt => array.as_primitive::<Int16Type>().value(row).to_string(),
        TypeKind::Int => array.as_primitive::<Int32Type>().value(row).to_string(),
        TypeKind::BigInt => array.as_primitive::<Int64Type>().value(row).to_string(),
        TypeKind::Float => float_text(array.as_primitive::<Float32Type>().value(row)),
        TypeKind::Double => double_text(array.as_primitive::<Float64Type>().value(row)),
        TypeKind::Decimal { scale, .. } => {
            decimal_text(array.as_primitive::<Decimal128Type>().value(row), u32::from(*scale))
        }
        TypeKind::Binary(_) | TypeKind::Varbinary(_) => {
            String::from_utf8_lossy(array.as_binary::<i32>().value(row)).into_owned()
        }
        TypeKind::Date => date_text(array.as_primitive::<Date32Type>().value(row)),
        TypeKind::Time(p) => time_text(array.as_primitive::<Time32MillisecondType>().value(row), *p),
        TypeKind::Timestamp(p) => timestamp_at(array, row).map_or("NULL".into(), |t| timestamp_text(t, *p)),
        TypeKind::TimestampLtz(p) => {
            timestamp_at(array, row).map_or("NULL".into(), |t| timestamp_text(zone.local(t), *p))
        }
        TypeKind::IntervalYearMonth => year_month_text(array.as_primitive::<Int32Type>().value(row)),
        TypeKind::IntervalDayTime => day_time_text(array.as_primitive::<Int64Type>().value(row)),
        TypeKind::Array(item) => {
            let items = array.as_list::<i32>().value(row);
            list_text('[', (0..items.len()).map(|i| value_text(&items, item, i, zone)), ']')
        }
        TypeKind::Map(key, value) => map_text(array, row, key, value, zone),
        TypeKind::Multiset(item) => map_text(array, row, item, &TypeKind::Int.into(), zone),
        TypeKind::Row(fields) => {
            let columns = array.as_struct();
            let texts: Vec<_> = fields
                .iter()
                .enumerate()
                .map(|(i, f)| value_text(columns.column(i), &f.data_type, row, zone))
                .collect();
            format!("({})", texts.join(", "))
        }
        TypeKind::Variant => array.as_string::<i32>().value(row).into(),
        TypeKind::Bitmap => bitmap_text(array.as_binary::<i32>().value(row)),
        TypeKind::Null => "NULL".into(),
    }
}

fn map_text(array: &ArrayRef, row: usize, key: &DataType, value: &DataType, zone: Zone) -> String {
    let maps = array.as_map();
    let EntryRange { all, null_key } = EntryRange::of(maps, row);
    let text = |at| {
        let key = if null_key == Some(at) { "NULL".into() } else { value_text(maps.keys(), key, at, zone) };
        format!("{key}={}", value_text(maps.values(), value, at, zone))
    };
    list_text('{', all.map(text), '}')
}

/// Joins the texts one by one, because they take many times the collection's memory if they exist at once.
fn list_text(open: char, texts: impl Iterator<Item = String>, close: char) -> String {
    format!("{open}{}{close}", texts.collect::<Vec<_>>().join(", "))
}

/// Formats a date, such as `2024-02-03`.
pub(crate) fn date_text(days: i32) -> String {
    let (year, month, day) = civil_from_days(i64::from(days));
    build_ascii_string(|out| write_date(year, month, day, out))
}

/// Formats a time, such as `10:11:12`, with `precision` fractional digits.
pub(crate) fn time_text(ms: i32, precision: u8) -> String {
    let s = ms / 1000;
    let mut text = format!("{:02}:{:02}:{:02}", s / 3600, s / 60 % 60, s % 60);
    if precision > 0 {
        text.push('.');
        text.push_str(&format!("{:03}", ms % 1000)[..usize::from(precision.min(3))]);
    }
    text
}

/// Parses a date as `yyyy[-M[-d]]`. Anything after a space is ignored.
pub(crate) fn parse_date(text: &str) -> Option<NaiveDate> {
    let date = text.trim().split(' ').next()?;
    let mut parts = date.split('-');
    let year = parts.next()?;
    let month = parts.next().unwrap_or("1");
    let day = parts.next().unwrap_or("1");
    if parts.next().is_some() || !date.starts_with(|c: char| c.is_ascii_digit()) {
        return None;
    }
    NaiveDate::from_ymd_opt(year.parse().ok()?, month.parse().ok()?, day.parse().ok()?)
}

/// Parses `H[:m[:s[.fraction]]]` into hours, minutes, seconds and nanoseconds.
pub(crate) fn parse_time(text: &str) -> Option<(u32, u32, u32, u32)> {
    let (clock, fraction) = text.trim().split_once('.').unwrap_or((text.trim(), ""));
    let mut parts = clock.split(':');
    let hour = parts.next()?.parse().ok()?;
    let minute = parts.next().map_or(Some(0), |p| p.parse().ok())?;
    let second = parts.next().map_or(Some(0), |p| p.parse().ok())?;
    if parts.next().is_some() || hour > 23 || minute > 59 || second > 59 || fraction.len() > 9 {
        return None;
    }
    let nanos = if fraction.is_empty() { 0 } else { format!("{fraction:0<9}").parse().ok()? };
    Some((hour, minute, second, nanos))
}

/// Parses `yyyy-M-d[ H:m:s[.fraction]]`. 24:00:00 is the start of the next day.
pub(crate) fn parse_timestamp(text: &str) -> Option<NaiveDateTime> {
    parse_canonical_timestamp(text.as_bytes()).or_else(|| parse_lenient_timestamp(text))
}

/// Parses `yyyy-MM-dd HH:mm:ss[.fraction]` if all fields are in range.
fn parse_canonical_timestamp(text: &[u8]) -> Option<NaiveDateTime> {
    let number = |digits: &[u8]| {
        digits.iter().try_fold(0, |n, digit| digit.is_ascii_digit().then(|| n * 10 + u32::from(digit - b'0')))
    };
    let (whole, fraction) = text.split_first_chunk::<19>()?;
    let nanos = match fraction {
        [] => 0,
        [b'.', digits @ ..] if digits.len() <= 9 => number(digits)? * 10_u32.pow(9 - digits.len() as u32),
        _ => return None,
    };
    if [4, 7, 10, 13, 16].map(|at| whole[at]) != *b"-- ::" {
        return None;
    }
    let field = |at: usize| number(&whole[at..at + 2]);
    let date = NaiveDate::from_ymd_opt(number(&whole[..4])? as i32, field(5)?, field(8)?)?;
    date.and_hms_nano_opt(field(11)?, field(14)?, field(17)?, nanos)
}

fn parse_lenient_timestamp(text: &str) -> Option<NaiveDateTime> {
    let (date, time) = text.split_once(' ').unwrap_or((text, "0:0:0"));
    let mut parts = date.split('-').map(|part| part.parse::<u32>().ok());
    let year = i32::try_from(parts.next()??).ok()?;
    let month = parts.next()??;
    let day = parts.next()??;

    if parts.next().is_some() || time.split(':').count() != 3 {
        return None;
    }

    let date = NaiveDate::from_ymd_opt(year, month, day)?;
    if let Some(rest) = time.strip_prefix("24:") {
        let midnight = parse_time(&format!("0:{rest}"))? == (0, 0, 0, 0);
        return if midnight { date.succ_opt()?.and_hms_opt(0, 0, 0) } else { None };
    }

    let (hour, minute, second, nanos) = parse_time(time)?;
    date.and_hms_nano_opt(hour, minute, second, nanos)
}

/// Converts a DOUBLE to an unscaled decimal at `scale`, by rounding its shortest decimal text half up.
pub(crate) fn double_to_decimal(value: f64, scale: u32) -> Option<i128> {
    // Below 1e12, the product differs from the scaled text by less than 0.001. Only a near tie needs the text.
    if let Some(factor) = 10_i64.checked_pow(scale) {
        let scaled = value * factor as f64;
        let rounded = (scaled + 0.5_f64.copysign(scaled)) as i64;
        if scaled.abs() < 1e12 && (scaled - rounded as f64).abs() < 0.499 {
            return Some(rounded.into());
        }
    }
    parse_decimal(&double_text(value), scale)
}

/// Parses a number such as `-12.5e3` into an unscaled decimal at `scale`, rounded half up.
pub fn parse_decimal(text: &str, scale: u32) -> Option<i128> {
    let text = text.trim();
    let (mantissa, exponent) = match text.find(['e', 'E']) {
        Some(at) => (&text[..at], text[at + 1..].parse::<i32>().ok()?),
        None => (text, 0),
    };
    let (negative, mantissa) = match mantissa.strip_prefix('-') {
        Some(rest) => (true, rest),
        None => (false, mantissa.strip_prefix('+').unwrap_or(mantissa)),
    };
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    if whole.is_empty() && fraction.is_empty() {
        return None;
    }

    let digits = format!("{whole}{fraction}");
    if !digits.bytes().all(|b| b.is_ascii_digit()) {
        return None;
    }
    // After scaling, the decimal point follows the first `unscaled_digits` digits.
    let unscaled_digits = i64::try_from(whole.len()).ok()? + i64::from(exponent) + i64::from(scale);
    if unscaled_digits < 0 || digits.bytes().all(|b| b == b'0') {
        return Some(0);
    }

    let unscaled_digits = usize::try_from(unscaled_digits).ok()?;
    if unscaled_digits > digits.len() + 40 {
        return None;
    }
    let mut value: i128 = 0;
    for i in 0..unscaled_digits {
        let digit = digits.as_bytes().get(i).map_or(0, |b| i128::from(b - b'0'));
        if value == 0 && digit == 0 {
            continue;
        }
        value = value.checked_mul(10)?.checked_add(digit)?;
    }
    if digits.as_bytes().get(unscaled_digits).is_some_and(|b| *b >= b'5') {
        value = value.checked_add(1)?;
    }
    Some(if negative { -value } else { value })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn double_is_rounded_like_its_text(
            digits in any::<i64>(),
            shift in 0..64u32,
            places in 0..22u32,
            any_value in any::<f64>(),
        ) {
            let tie: f64 = format!("{}5e-{}", digits >> shift, places + 1).parse().unwrap();
            for value in [tie, tie.next_up(), tie.next_down(), any_value, f64::NAN, f64::INFINITY] {
                for scale in [0, places.saturating_sub(1), places, places + 2] {
                    let expected = parse_decimal(&double_text(value), scale);
                    prop_assert_eq!(double_to_decimal(value, scale), expected, "{}", value);
                }
            }
        }

        #[test]
        fn timestamp_is_formatted_like_chrono(
            seconds in -70_000_000_000..300_000_000_000_i64,
            nanos in 0..1_000_000_000u32,
            precision in 0..=9u8,
        ) {
            let value = chrono::DateTime::from_timestamp(seconds, nanos).unwrap().naive_utc();
            let whole = value.format("%Y-%m-%d %H:%M:%S%.9f").to_string();
            let expected = whole[..whole.len() - usize::from(9 - precision)].trim_matches(['+', '.']);
            prop_assert_eq!(timestamp_text(value, precision), expected);
        }
    }

    #[test]
    fn decimals_at_the_limits_neither_hang_nor_overflow() {
        assert_eq!(parse_decimal("0e2000000000", 2), Some(0));
        assert_eq!(parse_decimal("1e2000000000", 2), None);
        assert_eq!(parse_decimal(&format!("{}.5", i128::MAX), 0), None);
    }
}
