//! Parses and formats dates, times and timestamps.
//!
//! A date must exist in the calendar. `24:00:00` is the following midnight.

use streamkeeper_text::calendar::{checked_days, civil_from_days};

use super::digits::write_padded;

pub const DAY_MS: i64 = 86_400_000;

#[inline]
fn parse_two_digits(text: &[u8], at: usize) -> Option<u32> {
    let tens = text[at].wrapping_sub(b'0');
    let ones = text[at + 1].wrapping_sub(b'0');
    (tens <= 9 && ones <= 9).then(|| u32::from(tens) * 10 + u32::from(ones))
}

/// Parses `yyyy-MM-dd` into days since 1970.
#[inline]
pub fn parse_date(text: &[u8]) -> Option<i64> {
    let text: &[u8; 10] = text.try_into().ok()?;
    if text[4] != b'-' || text[7] != b'-' {
        return None;
    }
    let year = parse_two_digits(text, 0)? * 100 + parse_two_digits(text, 2)?;
    let month = parse_two_digits(text, 5)?;
    let day = parse_two_digits(text, 8)?;
    checked_days(year.into(), month.into(), day.into())
}

/// Parses `yyyy-M-d` into days since 1970.
pub fn parse_lenient_date(text: &[u8]) -> Option<i64> {
    let mut parts = text.split(|b| *b == b'-');
    let mut part = |lengths: std::ops::RangeInclusive<usize>| {
        let digits = parts.next().filter(|p| lengths.contains(&p.len()))?;
        digits.iter().try_fold(0u32, |n, b| b.is_ascii_digit().then(|| n * 10 + u32::from(b - b'0')))
    };
    let year = part(4..=4)?;
    let month = part(1..=2)?;
    let day = part(1..=2)?;
    checked_days(year.into(), month.into(), day.into()).filter(|_| parts.next().is_none())
}

/// Parses `HH:mm` or `HH:mm:ss[.fraction]` into nanoseconds of the day, as Java's `LocalTime.parse` does.
pub fn parse_iso_time(text: &[u8]) -> Option<i64> {
    let nanos = match text {
        [h1, h2, b':', m1, m2] => parse_time(&[*h1, *h2, b':', *m1, *m2, b':', b'0', b'0'])?,
        _ => parse_time(text)?,
    };
    Some(nanos).filter(|nanos| *nanos < 86_400_000_000_000)
}

/// Parses `HH:mm:ss`, with up to nine fractional digits, into nanoseconds of the day.
pub fn parse_time(text: &[u8]) -> Option<i64> {
    if text.len() < 8 || text[2] != b':' || text[5] != b':' {
        return None;
    }
    let hour = parse_two_digits(text, 0)?;
    let minute = parse_two_digits(text, 3)?;
    let second = parse_two_digits(text, 6)?;
    let nanos = match &text[8..] {
        [] => 0,
        [b'.', fraction @ ..] if fraction.len() <= 9 => {
            let mut nanos = 0i64;
            for i in 0..9 {
                let digit = fraction.get(i).map_or(0, |b| b.wrapping_sub(b'0'));
                if digit > 9 {
                    return None;
                }
                nanos = nanos * 10 + i64::from(digit);
            }
            nanos
        }
        _ => return None,
    };
    let midnight = hour == 24 && minute == 0 && second == 0 && nanos == 0;
    if (hour > 23 && !midnight) || minute > 59 || second > 59 {
        return None;
    }
    Some(i64::from(hour * 3600 + minute * 60 + second) * 1_000_000_000 + nanos)
}

/// How text formats write timestamps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TimestampFormat {
    /// `2015-07-15 00:00:10.5`, with a final `Z` for TIMESTAMP_LTZ.
    Sql,
    /// `2015-07-15T00:00:10.5`, with a final `Z` for TIMESTAMP_LTZ.
    Iso8601,
}

impl TimestampFormat {
    #[inline]
    fn separator(self) -> u8 {
        match self {
            Self::Sql => b' ',
            Self::Iso8601 => b'T',
        }
    }
}

/// Parses a timestamp into days since 1970 and nanoseconds of the day. `24:00:00` is accepted.
#[inline]
pub fn parse_timestamp(text: &[u8], format: TimestampFormat, zoned: bool) -> Option<(i64, i64)> {
    let text = if zoned { text.strip_suffix(b"Z")? } else { text };
    if text.len() < 16 || text[10] != format.separator() {
        return None;
    }
    let time = match (format, &text[11..]) {
        // The ISO format may omit the seconds.
        (TimestampFormat::Iso8601, short @ [_, _, _, _, _]) => parse_iso_time(short)?,
        (_, time) => parse_time(time)?,
    };
    Some((parse_date(&text[..10])?, time))
}

/// Converts days and nanoseconds to units of `1 / per_second` since the epoch. Returns `None` if the result
/// does not fit 64 bits.
#[inline]
pub fn to_epoch(days: i64, nanos_of_day: i64, per_second: i64) -> Option<i64> {
    let fraction = nanos_of_day / (1_000_000_000 / per_second);
    days.checked_mul(86_400 * per_second)?.checked_add(fraction)
}

/// Appends `yyyy-MM-dd`; years beyond four digits carry a sign.
pub fn write_date(days: i64, out: &mut Vec<u8>) {
    let (year, month, day) = civil_from_days(days);
    match year {
        0..=9999 => {}
        10_000.. => out.push(b'+'),
        _ => out.push(b'-'),
    }
    write_padded(year.unsigned_abs(), 4, out);
    for part in [month, day] {
        out.extend_from_slice(&[b'-', b'0' + (part / 10) as u8, b'0' + (part % 10) as u8]);
    }
}

/// Appends `HH:mm:ss`, and the fraction without trailing zeros.
pub fn write_time(nanos_of_day: i64, out: &mut Vec<u8>) {
    let seconds = (nanos_of_day / 1_000_000_000) as u32;
    for (i, part) in [seconds / 3600, seconds / 60 % 60, seconds % 60].into_iter().enumerate() {
        if i > 0 {
            out.push(b':');
        }
        out.extend_from_slice(&[b'0' + (part / 10) as u8, b'0' + (part % 10) as u8]);
    }
    let fraction = (nanos_of_day % 1_000_000_000).unsigned_abs();
    if fraction != 0 {
        out.push(b'.');
        match fraction % 1_000_000 {
            0 => write_padded(fraction / 1_000_000, 3, out),
            _ => write_padded(fraction, 9, out),
        }
        while out.pop_if(|digit| *digit == b'0').is_some() {}
    }
}

/// Splits a timestamp in units of `1 / per_second` into days since 1970 and nanoseconds of the day.
#[inline]
pub fn from_epoch(value: i64, per_second: i64) -> (i64, i64) {
    let per_day = 86_400 * per_second;
    (value.div_euclid(per_day), value.rem_euclid(per_day) * (1_000_000_000 / per_second))
}

/// Appends a timestamp in units of `1 / per_second` since the epoch.
pub fn write_timestamp(value: i64, per_second: i64, format: TimestampFormat, zoned: bool, out: &mut Vec<u8>) {
    let (days, nanos) = from_epoch(value, per_second);
    write_date(days, out);
    out.push(format.separator());
    write_time(nanos, out);
    if zoned {
        out.push(b'Z');
    }
}

/// Appends the time as Java's `LocalTime.toString`: no seconds when they are zero, fraction in groups of three.
pub fn write_java_time(nanos_of_day: i64, always_seconds: bool, out: &mut Vec<u8>) {
    let start = out.len();
    write_time(nanos_of_day, out);
    if nanos_of_day % 60_000_000_000 == 0 && !always_seconds {
        out.truncate(start + 5);
    }
    let written = out.len() - start;
    if written > 9 {
        let fraction = written - 9;
        out.resize(out.len() + fraction.next_multiple_of(3) - fraction, b'0');
    }
}

#[cfg(test)]
mod tests {
    use streamkeeper_text::calendar::days_from_civil;

    use super::*;

    #[test]
    fn days_round_trip_over_centuries() {
        for days in (-1_000_000..1_000_000).step_by(97) {
            let (year, month, day) = civil_from_days(days);
            assert_eq!(days_from_civil(year, month, day), days);
        }
        assert_eq!(days_from_civil(1970, 1, 1), 0);
        assert_eq!(days_from_civil(2000, 3, 1), 11_017);
    }

    #[test]
    fn only_timestamps_of_the_calendar_are_parsed() {
        let parse = |text: &str| {
            let (days, nanos) = parse_timestamp(text.as_bytes(), TimestampFormat::Sql, false)?;
            to_epoch(days, nanos, 1000)
        };
        assert_eq!(parse("1970-01-01 00:00:00"), Some(0));
        assert_eq!(parse("1970-01-01 00:00:00.5"), Some(500));
        assert_eq!(parse("1969-12-31 23:59:59.999999999"), Some(-1));
        assert_eq!(parse("1970-01-01 24:00:00"), Some(86_400_000));
        for bad in [
            "2013-02-30 00:00:00",
            "1970-01-01T00:00:00",
            "1970-01-01 00:00",
            "1970-13-01 00:00:00",
            "1970-01-32 00:00:00",
            "1970-01-01 24:00:01",
            "1970-01-01 00:00:00.1234567890",
            "1970-1-1 00:00:00",
            "",
        ] {
            assert_eq!(parse(bad), None, "{bad}");
        }
    }

    #[test]
    fn written_timestamps_omit_redundant_fraction_digits() {
        let write = |value, format| {
            let mut out = Vec::new();
            write_timestamp(value, 1000, format, false, &mut out);
            String::from_utf8(out).unwrap()
        };
        assert_eq!(write(1_436_918_410_000, TimestampFormat::Sql), "2015-07-15 00:00:10");
        assert_eq!(write(1_436_918_410_580, TimestampFormat::Sql), "2015-07-15 00:00:10.58");
        assert_eq!(write(-1, TimestampFormat::Iso8601), "1969-12-31T23:59:59.999");

        let java = |nanos| {
            let mut out = Vec::new();
            write_java_time(nanos, false, &mut out);
            String::from_utf8(out).unwrap()
        };
        assert_eq!(java(0), "00:00");
        assert_eq!(java(10_000_000_000), "00:00:10");
        assert_eq!(java(10_500_000_000), "00:00:10.500");
        assert_eq!(java(500_000), "00:00:00.000500");
    }
}
