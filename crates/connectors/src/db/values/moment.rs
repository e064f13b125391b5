//! Dates and times as databases print them. Unlike the parsers of file formats, these correct nothing: February
//! 30 is invalid.

use streamkeeper_text::calendar::{civil_from_days, days_from_civil};
use streamkeeper_types::text::number::parse_i64;
use streamkeeper_types::text::time::{
    DAY_MS, TimestampFormat, parse_iso_time, parse_timestamp, write_date, write_time,
};
use streamkeeper_types::zone::Zone;

use super::Fit;
use super::number::split_digits;

const NANOS_PER_MILLI: i64 = 1_000_000;
const NANOS_PER_DAY: i64 = DAY_MS * NANOS_PER_MILLI;

/// A date with a time of day.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Moment {
    /// Days since 1970.
    pub(crate) days: i64,
    /// Nanoseconds of the day.
    pub(crate) nanos: i64,
    /// The UTC offset, if the moment is an instant.
    pub(crate) offset_ms: Option<i64>,
}

impl Moment {
    /// Parses texts such as `2024-02-29`, `2024-02-29T10:00:00.5Z` and `0044-03-15 10:00:00+00 BC`.
    #[inline]
    pub(crate) fn parse(text: &[u8]) -> Option<Self> {
        Self::parse_usual(text).or_else(|| Self::parse_any(text))
    }

    /// Parses the fixed layout in which databases print a timestamp that is local or in UTC.
    #[inline]
    fn parse_usual(text: &[u8]) -> Option<Self> {
        let (text, offset_ms) = match text.strip_suffix(b"+00") {
            Some(text) => (text, Some(0)),
            None => (text, None),
        };
        let (days, nanos) = parse_timestamp(text, TimestampFormat::Sql, false)?;
        (nanos < NANOS_PER_DAY).then_some(Self { days, nanos, offset_ms })
    }

    fn parse_any(text: &[u8]) -> Option<Self> {
        let text = text.trim_ascii();
        let before_christ = text.strip_suffix(b" BC");
        let ([year, month, day], rest) = split_date(before_christ.unwrap_or(text))?;
        if !(1..=12).contains(&month) || !(1..=31).contains(&day) {
            return None;
        }

        let year = if before_christ.is_some() { 1 - year } else { year };
        let days = days_from_civil(year, month as u32, day as u32);
        if day > 28 && i64::from(civil_from_days(days).2) != day {
            return None;
        }

        match rest {
            [] => Some(Self { days, ..Self::default() }),
            [b' ' | b'T', time @ ..] => Some(Self { days, ..parse_clock(time)? }),
            _ => None,
        }
    }

    /// Milliseconds since 1970, ignoring the offset.
    pub(crate) fn millis(self) -> i64 {
        self.days * DAY_MS + self.nanos / NANOS_PER_MILLI
    }

    fn plus_nanos(self, nanos: i64) -> Self {
        let nanos = self.nanos + nanos;
        Self {
            days: self.days + nanos.div_euclid(NANOS_PER_DAY),
            nanos: nanos.rem_euclid(NANOS_PER_DAY),
            ..self
        }
    }

    pub(crate) fn plus_millis(self, millis: i64) -> Self {
        self.plus_nanos(millis * NANOS_PER_MILLI)
    }

    /// The same instant in UTC. A moment without an offset is a local time in `zone`.
    pub(crate) fn to_utc(self, zone: Zone) -> Self {
        let offset_ms = self.offset_ms.unwrap_or_else(|| self.millis() - zone.first_instant(self.millis()));
        Self { offset_ms: Some(0), ..self.plus_millis(-offset_ms) }
    }

    /// The local time in `zone`. A moment without an offset is in UTC.
    pub(crate) fn to_local(self, zone: Zone) -> Self {
        let utc = self.to_utc(Zone::UTC);
        Self { offset_ms: None, ..utc.plus_millis(zone.offset_ms(utc.millis())) }
    }

    /// Whether this is a local time that `zone` skips.
    pub(crate) fn is_in_gap(self, zone: Zone) -> bool {
        self.offset_ms.is_none() && zone.gap(self.millis()).is_some()
    }

    /// How well the moment fits a type without an offset.
    pub(crate) fn fit_as_local(self) -> Fit {
        Fit::exact_if(matches!(self.offset_ms, None | Some(0)))
    }

    /// How well the moment fits a type with this many fractional digits.
    pub(crate) fn fit_at_digits(self, digits: u32) -> Fit {
        Fit::exact_if(self.truncated(digits) == self)
    }

    pub(crate) fn truncated(self, digits: u32) -> Self {
        Self { nanos: self.nanos - self.nanos % tick_nanos(digits), ..self }
    }

    pub(crate) fn rounded(self, digits: u32) -> Self {
        self.plus_nanos(tick_nanos(digits) / 2).truncated(digits)
    }

    /// Appends the date and the time, without the offset.
    pub(crate) fn write(self, out: &mut Vec<u8>) {
        write_date(self.days, out);
        out.push(b' ');
        write_time(self.nanos, out);
    }
}

fn tick_nanos(digits: u32) -> i64 {
    10_i64.pow(9_u32.saturating_sub(digits))
}

/// Parses a time, or the time of a timestamp, as a moment of the first day of 1970.
pub(crate) fn time_of_day(text: &[u8]) -> Option<(Moment, Fit)> {
    if let Some(time) = parse_clock(text.trim_ascii()) {
        return Some((time, Fit::Exact));
    }
    let timestamp = Moment::parse(text).filter(|_| text.contains(&b':'))?;
    Some((Moment { days: 0, ..timestamp }, Fit::Rounded))
}

/// Splits off the year, month and day of `2024-02-29`, `2024/2/29` or `20240229`.
fn split_date(text: &[u8]) -> Option<([i64; 3], &[u8])> {
    let sign_length = usize::from(matches!(text.first()?, b'+' | b'-'));
    let (digits, rest) = split_digits(&text[sign_length..]);
    let first = parse_i64(&text[..sign_length + digits.len()])?;
    match (digits.len(), rest) {
        (8, _) => Some(([first / 10_000, first / 100 % 100, first % 100], rest)),
        (4..=7, [separator @ (b'-' | b'/' | b'.'), rest @ ..]) => {
            let (month, rest) = split_digits(rest);
            let (day, rest) = split_digits(rest.strip_prefix(&[*separator])?);
            Some(([first, parse_i64(month)?, parse_i64(day)?], rest))
        }
        _ => None,
    }
}

/// Parses a time with an optional offset.
fn parse_clock(text: &[u8]) -> Option<Moment> {
    let length = text.iter().take_while(|byte| matches!(byte, b'0'..=b':' | b'.')).count();
    let (time, offset) = text.split_at(length);
    let offset_ms = match offset.trim_ascii() {
        b"" => None,
        b"+00" | b"Z" | b"UTC" => Some(0),
        offset @ [b'+' | b'-', ..] => Some(str::from_utf8(offset).ok()?.parse::<Zone>().ok()?.offset_ms(0)),
        _ => return None,
    };
    Some(Moment { days: 0, nanos: parse_iso_time(time)?, offset_ms })
}

/// Whether the date has a zero month or day, which only MySQL allows.
pub(crate) fn is_zero_date(date: &[u8]) -> bool {
    matches!(date.get(4..10), Some([b'-', b'0', b'0', b'-', _, _] | [b'-', _, _, b'-', b'0', b'0']))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usual_layout_agrees_with_the_general_parser_after_any_one_edit() {
        let mut usual_count = 0;
        for text in ["2024-02-29 23:59:59.123456+00", "2023-02-28 04:00:00", "0001-12-30 20:00:00.000000001"]
        {
            for (at, byte) in (0..text.len()).flat_map(|at| b"0123456789 +-.:TZ".map(|byte| (at, byte))) {
                let mut edited = text.as_bytes().to_vec();
                edited[at] = byte;
                for text in [&edited[..], &edited[..=at]] {
                    assert_eq!(Moment::parse(text), Moment::parse_any(text), "{}", text.escape_ascii());
                    usual_count += usize::from(Moment::parse_usual(text).is_some());
                }
            }
        }
        assert!(usual_count > 100, "{usual_count}");
    }
}
