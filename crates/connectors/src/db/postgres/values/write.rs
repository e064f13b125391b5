//! Converts SQL values to the text that PostgreSQL parses. The server rejects most values that do not fit, so
//! only its silent changes are detected here.

use std::io::Write as _;

use streamkeeper_formats::cells::TypedArray;
use streamkeeper_text::calendar::civil_from_days;
use streamkeeper_types::text::number::{strip_trailing_zeros, write_decimal_plain};
use streamkeeper_types::text::time::write_time;

use crate::db::values::{
    Fit, Moment, Number, StoredType, split_type_parameters, time_of_day, write_hex, write_text,
};

/// Classifies a type as `format_type` prints it.
pub(crate) fn stored_type(data_type: &str) -> StoredType {
    if let Some(element) = data_type.strip_suffix("[]") {
        return StoredType::Array(Box::new(stored_type(element)));
    }

    let (name, numbers) = split_type_parameters::<i64>(data_type);
    let digits = numbers.first().map_or(6, |digits| *digits as u32);
    match (name.as_str(), numbers.as_slice()) {
        ("boolean", _) => StoredType::Boolean,
        ("smallint" | "integer" | "bigint", _) => StoredType::Integer,
        ("numeric", _) => StoredType::Decimal(numbers.get(1).copied()),
        ("real", _) => StoredType::Float(None),
        ("double precision", _) => StoredType::Double(None),
        ("date", _) => StoredType::Date,
        ("time without time zone" | "time with time zone", _) => StoredType::Time(digits),
        ("timestamp without time zone", _) => StoredType::Timestamp(digits),
        ("timestamp with time zone", _) => StoredType::Instant(digits),
        ("character varying", [length]) => StoredType::Text(*length as usize),
        ("oid", _) => StoredType::Bits,
        ("interval", _) => StoredType::Interval,
        ("cidr" | "macaddr" | "macaddr8" | "jsonpath" | "tsvector" | "tsquery", _) => StoredType::StringsOnly,
        ("name", _) => StoredType::ShortText(63),
        ("\"char\"", _) => StoredType::ShortText(1),
        _ => StoredType::Other,
    }
}

/// Replaces `text` with the unescaped text of a scalar that is not NULL.
pub(crate) fn write_scalar(
    cells: &TypedArray<'_>,
    row: usize,
    stored: &StoredType,
    text: &mut Vec<u8>,
) -> Option<Fit> {
    text.clear();
    match cells {
        TypedArray::Binary(c) => {
            text.extend_from_slice(b"\\x");
            write_hex(c.value(row), text);
        }
        TypedArray::Decimal(c, scale) => {
            let (unscaled, scale) = strip_trailing_zeros(c.value(row), *scale);
            write_decimal_plain(unscaled, scale, text);
        }
        _ => write_text(cells, row, text)?,
    }

    match stored {
        StoredType::Date | StoredType::Timestamp(_) | StoredType::Instant(_) => {
            let Some(moment) = Moment::parse(text) else { return Some(Fit::Exact) };
            let needs_era = matches!(cells, TypedArray::Date(_) | TypedArray::Timestamp(..))
                && matches!(text[..], [b'+' | b'-', ..] | [b'0', b'0', b'0', b'0', ..]);
            if needs_era {
                text.clear();
                write_with_era(moment, text)?;
            }
            // A local time is in UTC, whatever the session's zone.
            if matches!(stored, StoredType::Instant(_)) && (needs_era || moment.offset_ms.is_none()) {
                text.extend_from_slice(b" +00");
            }
            Some(moment_fit(moment, stored))
        }
        // A `timetz` would get the session's offset, and a `time` ignores this one.
        StoredType::Time(_) if time_of_day(text).is_some_and(|(time, _)| time.offset_ms.is_none()) => {
            let fit = predict_fit(text, stored);
            text.extend_from_slice(b"+00");
            fit
        }
        StoredType::Bits if text.starts_with(b"-") => None,
        // An empty `money` would be 0.
        StoredType::Decimal(_) if text.is_empty() => None,
        // A `"char"` beyond ASCII is written in octal.
        StoredType::ShortText(1) if matches!(text[..], [b'\\', b'0'..=b'3', b'0'..=b'7', b'0'..=b'7']) => {
            Some(Fit::Exact)
        }
        StoredType::ShortText(max_bytes) => (text.len() <= *max_bytes).then_some(Fit::Exact),
        _ => Some(predict_fit(text, stored).unwrap_or(Fit::Exact)),
    }
}

fn moment_fit(moment: Moment, stored: &StoredType) -> Fit {
    match stored {
        StoredType::Instant(digits) => moment.fit_at_digits(*digits),
        StoredType::Timestamp(digits) => moment.fit_at_digits(*digits).max(moment.fit_as_local()),
        _ => Fit::exact_if(moment.nanos == 0),
    }
}

/// How well the server will store a text. `None` if it will store it unchanged or reject it.
fn predict_fit(text: &[u8], stored: &StoredType) -> Option<Fit> {
    Some(match stored {
        StoredType::Decimal(Some(scale)) => Number::parse(text)?.fit_at_scale(*scale),
        StoredType::Interval => Number::parse(text)?.fit_at_scale(6),
        StoredType::Float(_) => Number::parse(text)?.to_float()?.1,
        StoredType::Double(_) => Number::parse(text)?.to_double()?.1,
        StoredType::Time(digits) => {
            let (time, fit) = time_of_day(text)?;
            fit.max(time.fit_at_digits(*digits))
        }
        StoredType::Text(length) => Fit::exact_if(StoredType::excess_spaces(text, *length) == 0),
        _ => return None,
    })
}

/// Appends a moment outside the years 1 to 9999. PostgreSQL takes no sign before a year.
fn write_with_era(moment: Moment, out: &mut Vec<u8>) -> Option<()> {
    let (year, month, day) = civil_from_days(moment.days);
    let year_of_era = if year < 1 { 1 - year } else { year };
    write!(out, "{year_of_era:04}-{month:02}-{day:02} ").ok()?;
    write_time(moment.nanos, out);
    if year < 1 {
        out.extend_from_slice(b" BC");
    }
    Some(())
}
