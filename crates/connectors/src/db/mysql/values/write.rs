//! Converts SQL values to MySQL literals.
//!
//! Invariant: a literal has its column's type, and equals the value that the column stores for it. A condition on
//! a key therefore matches exactly the row that was written, and can use an index.

use std::io::Write as _;

use streamkeeper_formats::cells::TypedArray;
use streamkeeper_text::calendar::civil_from_days;
use streamkeeper_types::text::time::{write_date, write_time};

use super::kind::Kind;
use super::zone::{OFFSET_VARIABLE, TimeRules, ZONE_VARIABLE};
use super::{geometry, json};
use crate::db::values::{
    Fit, Moment, Number, StoredType, split_type_parameters, time_of_day, write_hex, write_text,
};

/// Classifies a type as `SHOW COLUMNS` prints it.
pub(crate) fn stored_type(data_type: &str) -> StoredType {
    let (name, numbers) = split_type_parameters::<u32>(data_type);
    let size = numbers.first().copied().unwrap_or_default();
    let scale = numbers.get(1).copied().map(i64::from);
    match (Kind::of_column_type(data_type), name.split(' ').next().unwrap_or_default()) {
        (Kind::Signed | Kind::Unsigned, _) => StoredType::Integer,
        (Kind::Decimal, _) => StoredType::Decimal(scale),
        (Kind::Float, "float") => StoredType::Float(scale),
        (Kind::Float, _) => StoredType::Double(scale),
        (Kind::Bits(_), _) => StoredType::Bits,
        (Kind::Year, _) => StoredType::Year,
        (Kind::Date, _) => StoredType::Date,
        (Kind::Time, _) => StoredType::Time(size),
        (Kind::DateTime, _) => StoredType::Timestamp(size),
        (Kind::Timestamp, _) => StoredType::Instant(size),
        (Kind::Json, _) => StoredType::Json,
        (Kind::Geometry, _) => StoredType::Geometry,
        // A `char` loses all trailing spaces.
        (_, "char") => StoredType::Text(0),
        (_, "varchar") => StoredType::Text(size as usize),
        (_, "binary") => StoredType::FixedBytes(size as usize),
        (_, "enum" | "set") => StoredType::Labels(data_type.to_owned()),
        _ => StoredType::Other,
    }
}

/// Writes the literals of one session.
pub(crate) struct LiteralWriter {
    times: TimeRules,
    /// Whether the bytes for a `bit` column are big-endian, unlike those that are read.
    is_big_endian: bool,
    /// The text of the current value.
    text: Vec<u8>,
}

impl LiteralWriter {
    pub(crate) fn new(times: TimeRules, is_big_endian: bool) -> Self {
        Self { times, is_big_endian, text: Vec::new() }
    }

    /// Appends the literal of a value that is not NULL, or nothing if it does not fit. The server checks its
    /// range and length.
    pub(crate) fn write(
        &mut self,
        cells: &TypedArray<'_>,
        row: usize,
        stored: &StoredType,
        out: &mut Vec<u8>,
    ) -> Option<Fit> {
        self.text.clear();
        match cells {
            TypedArray::Boolean(c) => self.text.push(b'0' + u8::from(c.value(row))),
            _ => write_text(cells, row, &mut self.text)?,
        }

        match stored {
            StoredType::Bits if matches!(cells, TypedArray::Binary(_)) => {
                if !self.is_big_endian {
                    self.text.reverse();
                }
                let number = self
                    .text
                    .iter()
                    .try_fold(0_u64, |number, byte| Some(number.checked_mul(256)? + u64::from(*byte)))?;
                write!(out, "{number}").ok().and(Some(Fit::Exact))
            }
            StoredType::Integer
            | StoredType::Decimal(_)
            | StoredType::Float(_)
            | StoredType::Double(_)
            | StoredType::Bits
            | StoredType::Year => write_number(Number::parse(&self.text)?, stored, out),
            StoredType::Date | StoredType::Timestamp(_) | StoredType::Instant(_) => {
                self.write_datetime(cells, stored, out)
            }
            StoredType::Time(digits) => self.write_time(cells, *digits, out),
            StoredType::Json => write_json(&self.text, out),
            StoredType::Geometry => write_geometry(&self.text, out),
            // Index 0 is the value that stands for an error.
            StoredType::Labels(labels)
                if self.text == b"0" && labels.starts_with("enum") && !labels.contains("'0'") =>
            {
                None
            }
            _ => Some(self.write_string(cells, stored, out)),
        }
    }

    fn write_string(&mut self, cells: &TypedArray<'_>, stored: &StoredType, out: &mut Vec<u8>) -> Fit {
        let text = &mut self.text;
        if let TypedArray::Timestamp(.., true) = cells {
            // Remove the `Z`, which MySQL's functions cannot parse.
            text.pop();
        }

        let length = text.len();
        let fit = match stored {
            StoredType::FixedBytes(size) => {
                text.resize(length.max(*size), 0);
                Fit::exact_if(text.len() == length)
            }
            StoredType::Text(max_length) => {
                text.truncate(length - StoredType::excess_spaces(text, *max_length));
                Fit::exact_if(text.len() == length)
            }
            // The server takes a number that is no label for an index.
            StoredType::Labels(labels) if Number::parse(text).is_some() => {
                Fit::exact_if(labels.split('\'').any(|label| label.as_bytes() == *text))
            }
            _ => Fit::Exact,
        };

        if matches!(cells, TypedArray::Binary(_)) || matches!(stored, StoredType::FixedBytes(_)) {
            write_hex_literal(text, out);
        } else {
            write_text_literal(text, out);
        }
        fit
    }

    /// Drops excess fractional digits as the server would.
    fn shorten(&self, moment: Moment, digits: u32) -> Moment {
        if self.times.rounds { moment.rounded(digits) } else { moment.truncated(digits) }
    }

    fn write_time(&self, cells: &TypedArray<'_>, digits: u32, out: &mut Vec<u8>) -> Option<Fit> {
        let Some((mut time, fit)) = time_of_day(&self.text) else {
            return write_duration(&self.text, digits, out);
        };
        if let TypedArray::Timestamp(.., true) = cells {
            time = Moment { days: 0, ..Moment::parse(&self.text)?.to_local(self.times.zone()) };
        }

        let shortened = self.shorten(time, digits);
        if shortened.days > 0 {
            out.extend_from_slice(b"'24:00:00'");
        } else {
            quote(out, |out| write_time(shortened.nanos, out));
        }
        Some(fit.max(time.fit_as_local()).max(time.fit_at_digits(digits)))
    }

    fn write_datetime(&self, cells: &TypedArray<'_>, stored: &StoredType, out: &mut Vec<u8>) -> Option<Fit> {
        let Some(mut moment) = Moment::parse(&self.text) else {
            // The server has further notations. Without a full year, it would take even a time for a date.
            let digit_count = self.text.iter().take_while(|byte| byte.is_ascii_digit()).count();
            if !matches!((digit_count, self.text.get(4)), (14, _) | (4, Some(b'-' | b'/'))) {
                return None;
            }
            write_text_literal(str::from_utf8(&self.text).ok()?.as_bytes(), out);
            return Some(Fit::exact_if(has_printed_form(&self.text, stored)));
        };

        let has_offset = moment.offset_ms.is_some();
        if has_offset && !matches!(stored, StoredType::Instant(_)) {
            moment = moment.to_local(self.times.zone());
        }
        let (StoredType::Timestamp(digits) | StoredType::Instant(digits)) = *stored else {
            let days = within_range(moment)?.days;
            quote(out, |out| write_date(days, out));
            return Some(Fit::exact_if(moment.nanos == 0));
        };

        let shortened = within_range(self.shorten(moment, digits))?;
        if matches!(stored, StoredType::Timestamp(_)) {
            quote(out, |out| shortened.write(out));
        } else if has_offset && !matches!(cells, TypedArray::Timestamp(..)) {
            // The session may have no fixed offset. MySQL applies the offset of a string, and MariaDB rejects it.
            write_text_literal(&self.text, out);
        } else {
            self.write_instant(shortened, out)?;
        }
        Some(moment.fit_at_digits(digits))
    }

    /// Appends the value of a `timestamp` column, in the session's [zone](super::zone).
    fn write_instant(&self, moment: Moment, out: &mut Vec<u8>) -> Option<()> {
        let zone = self.times.zone();
        // Beyond these years, the server's arithmetic could overflow, and its error would name no column.
        if moment.is_in_gap(zone) || !(1969..=2106).contains(&civil_from_days(moment.days).0) {
            return None;
        }

        if !self.times.fixes_offset {
            quote(out, |out| moment.write(out));
            Some(())
        } else if moment.offset_ms.is_none() && self.times.is_approximate() {
            out.extend_from_slice(b"CONVERT_TZ(");
            quote(out, |out| moment.write(out));
            write!(out, ",{ZONE_VARIABLE},@@time_zone)").ok()
        } else {
            out.extend_from_slice(b"TIMESTAMP ");
            quote(out, |out| moment.to_utc(zone).write(out));
            write!(out, " + INTERVAL {OFFSET_VARIABLE} MINUTE").ok()
        }
    }
}

/// Whether the column would print this text, apart from trailing zeros. The session's `sql_mode` decides whether it
/// stores a date that is in no calendar, such as `1985-00-00` or `2024-02-30`.
fn has_printed_form(text: &[u8], stored: &StoredType) -> bool {
    const FORM: &[u8] = b"0000-00-00 00:00:00.000000000";
    const DATE_LENGTH: usize = 10;
    const SECONDS_LENGTH: usize = 19;

    let stored_length = match *stored {
        StoredType::Timestamp(digits) | StoredType::Instant(digits) => SECONDS_LENGTH + 1 + digits as usize,
        _ => DATE_LENGTH,
    };
    let matches_form = |(at, (byte, form)): (usize, (&u8, &u8))| {
        byte == form || (at < stored_length && *form == b'0' && byte.is_ascii_digit())
    };
    (DATE_LENGTH..=FORM.len()).contains(&text.len()) && text.iter().zip(FORM).enumerate().all(matches_form)
}

/// Appends a `time` such as `-838:59:59`, `9:30` or `93000`. The server would take most other texts for 0.
fn write_duration(text: &[u8], digits: u32, out: &mut Vec<u8>) -> Option<Fit> {
    let is_compact = matches!(text.len(), 5 | 6) && text.iter().all(u8::is_ascii_digit);
    if !is_compact && !text.contains(&b':') {
        return None;
    }

    write_text_literal(str::from_utf8(text).ok()?.as_bytes(), out);
    let seconds = text.split(|byte| *byte == b':').nth(2).and_then(Number::parse);
    Some(seconds.map_or(Fit::Exact, |seconds| seconds.fit_at_scale(digits.into())))
}

fn write_json(text: &[u8], out: &mut Vec<u8>) -> Option<Fit> {
    let fit = json::fit(str::from_utf8(text).ok()?)?;
    write_text_literal(text, out);
    Some(fit)
}

/// Validates the bytes first, because the server's error names no column.
fn write_geometry(bytes: &[u8], out: &mut Vec<u8>) -> Option<Fit> {
    let start = out.len();
    let is_valid = geometry::write(bytes, out).is_some();
    out.truncate(start);
    if !is_valid {
        return None;
    }

    write_hex_literal(bytes, out);
    Some(Fit::Exact)
}

fn within_range(moment: Moment) -> Option<Moment> {
    (0..=9999).contains(&civil_from_days(moment.days).0).then_some(moment)
}

fn write_number(number: Number<'_>, stored: &StoredType, out: &mut Vec<u8>) -> Option<Fit> {
    let (double, fit) = match *stored {
        StoredType::Decimal(Some(scale)) => return number.write_rounded(scale, out),
        StoredType::Float(_) => number.to_float().map(|(float, fit)| (float.into(), fit))?,
        StoredType::Double(_) => number.to_double()?,
        // The server would add a century, or wrap a negative number.
        StoredType::Year if !matches!(number.to_integer()?, 0 | 1901..=2155) => return None,
        StoredType::Bits if u64::try_from(number.to_integer()?).is_err() => return None,
        _ => return number.write_rounded(0, out),
    };

    if let StoredType::Float(Some(scale)) | StoredType::Double(Some(scale)) = *stored {
        // The server compares such a column with a decimal at that scale.
        return Some(fit.max(number.write_rounded(scale, out)?));
    }
    write!(out, "{double:e}").ok()?;
    Some(fit)
}

fn quote(out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) {
    out.push(b'\'');
    write(out);
    out.push(b'\'');
}

pub(crate) fn write_text_literal(text: &[u8], out: &mut Vec<u8>) {
    // Write text with a backslash or newline as hex: a backslash's meaning depends on server settings, and a
    // newline would end the encoded row.
    if text.iter().any(|byte| matches!(byte, b'\\' | b'\n')) {
        out.extend_from_slice(b"_utf8mb4 ");
        return write_hex_literal(text, out);
    }
    quote(out, |out| {
        for byte in text {
            if *byte == b'\'' {
                out.push(b'\'');
            }
            out.push(*byte);
        }
    });
}

fn write_hex_literal(bytes: &[u8], out: &mut Vec<u8>) {
    out.push(b'x');
    quote(out, |out| write_hex(bytes, out));
}
