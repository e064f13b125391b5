//! Formats dates, times and intervals as PostgreSQL does, and parses the formats that clients send.

use std::io::Write;

use chrono::{Datelike, NaiveDate, NaiveDateTime, NaiveTime};

use super::DAY_MICROS;

const DAYS_BEFORE_1970: i64 = 719_163;

/// Appends to a vector, which cannot fail.
macro_rules! put {
    ($out:expr, $($format:tt)*) => {{ let _ = write!($out, $($format)*); }};
}
pub(super) use put;

/// Of days since 1970, with what `time` puts behind it.
pub(super) fn write_date(days: i64, out: &mut Vec<u8>, time: impl FnOnce(&mut Vec<u8>)) {
    let Some(date) =
        i32::try_from(days + DAYS_BEFORE_1970).ok().and_then(NaiveDate::from_num_days_from_ce_opt)
    else {
        return out.extend(if days < 0 { "-infinity" } else { "infinity" }.as_bytes());
    };
    let (is_ours, year) = date.year_ce();
    put!(out, "{year:04}-{:02}-{:02}", date.month(), date.day());
    time(out);
    out.extend(if is_ours { "" } else { " BC" }.as_bytes());
}

pub(super) fn write_time(micros: u64, out: &mut Vec<u8>) {
    let (seconds, fraction) = (micros / 1_000_000, micros % 1_000_000);
    put!(out, "{:02}:{:02}:{:02}", seconds / 3600, seconds / 60 % 60, seconds % 60);
    if fraction > 0 {
        put!(out, ".{fraction:06}");
        while out.pop_if(|last| *last == b'0').is_some() {}
    }
}

/// `offset`: of an instant's zone, in seconds.
pub(super) fn write_timestamp(micros: i64, offset: Option<i64>, out: &mut Vec<u8>) {
    let local = micros.saturating_add(offset.unwrap_or(0) * 1_000_000);
    write_date(local.div_euclid(DAY_MICROS), out, |out| {
        out.push(b' ');
        write_time(local.rem_euclid(DAY_MICROS) as u64, out);
        let Some(offset) = offset else { return };
        put!(out, "{}{:02}", if offset < 0 { '-' } else { '+' }, offset.abs() / 3600);
        for unit in [60, 1].into_iter().filter(|unit| offset % (60 * unit) != 0) {
            put!(out, ":{:02}", offset.abs() / unit % 60);
        }
    });
}

pub(super) fn write_interval(months: i64, micros: i64, out: &mut Vec<u8>) {
    let start = out.len();
    for (count, unit) in [(months / 12, "year"), (months % 12, "mon"), (micros / DAY_MICROS, "day")] {
        if count != 0 {
            put!(out, "{count} {unit}{} ", if count == 1 { "" } else { "s" });
        }
    }
    let time = micros % DAY_MICROS;
    if time == 0 && out.len() > start {
        out.pop();
    } else {
        out.extend((time < 0).then_some(b'-'));
        write_time(time.unsigned_abs(), out);
    }
}

/// A text without the offset that it ends with, and that in seconds.
fn without_offset(text: &str) -> Option<(&str, Option<i64>)> {
    if let Some(rest) = ["Z", "z", "UTC", "GMT"].iter().find_map(|name| text.strip_suffix(name)) {
        return Some((rest.trim(), Some(0)));
    }
    let Some(at) = text.find(['+', '-']) else { return Some((text.trim(), None)) };
    let digits = text[at + 1..].replace(':', "");
    let part = |from: usize| {
        digits
            .get(from..digits.len().min(from + 2))
            .map_or(Some(0), |part| if part.is_empty() { Some(0) } else { part.parse::<i64>().ok() })
    };
    let seconds = part(0)? * 3600 + part(2)? * 60 + part(4)?;
    (matches!(digits.len(), 1 | 2 | 4 | 6) && seconds < 16 * 3600)
        .then(|| (text[..at].trim(), Some(if &text[at..=at] == "-" { -seconds } else { seconds })))
}

fn clock(text: &str) -> Option<NaiveTime> {
    ["%H:%M:%S%.f", "%H:%M"].iter().find_map(|form| NaiveTime::parse_from_str(text, form).ok())
}

pub(super) fn time(text: &str) -> Option<NaiveTime> {
    clock(without_offset(text)?.0)
}

/// A date with or without a time, and the offset that it has, in seconds.
pub(super) fn timestamp(text: &str) -> Option<(NaiveDateTime, Option<i64>)> {
    let (date, rest) = NaiveDate::parse_and_remainder(text, "%Y-%m-%d").ok()?;
    let (time, offset) = without_offset(rest.trim_start_matches([' ', 'T', 't']))?;
    Some((date.and_time(if time.is_empty() { NaiveTime::MIN } else { clock(time)? }), offset))
}

/// Months and microseconds of `1 day 2.5 hours`, `5m`, `-01:30:00` and the like.
pub(super) fn interval(text: &str) -> Option<(i64, i64)> {
    const DAY: f64 = DAY_MICROS as f64;
    let text = text.to_lowercase();
    let (mut rest, sign) = text.strip_suffix("ago").map_or((&*text, 1.0), |rest| (rest, -1.0));
    let (mut months, mut micros) = (0.0, 0.0);
    loop {
        rest = rest.trim_start_matches([' ', '@', ',']);
        let (number, behind) = rest.split_at(
            rest.find(|letter| !matches!(letter, '0'..='9' | '.' | ':' | '+' | '-')).unwrap_or(rest.len()),
        );
        let behind = behind.trim_start();
        let unit;
        (unit, rest) =
            behind.split_at(behind.find(|letter: char| !letter.is_alphabetic()).unwrap_or(behind.len()));
        let parts = number.split(':').map(|part| part.parse::<f64>().ok()).collect::<Option<Vec<_>>>()?;
        let count = parts[0];
        match (unit, parts.len()) {
            ("", 2 | 3) => {
                micros += parts
                    .iter()
                    .zip([3.6e9, 6e7, 1e6])
                    .map(|(part, each)| part.abs() * each)
                    .sum::<f64>()
                    .copysign(count)
            }
            (_, 2..) => return None,
            ("us" | "microsecond" | "microseconds", _) => micros += count,
            ("ms" | "millisecond" | "milliseconds", _) => micros += count * 1e3,
            ("" | "s" | "sec" | "secs" | "second" | "seconds", _) => micros += count * 1e6,
            ("m" | "min" | "mins" | "minute" | "minutes", _) => micros += count * 6e7,
            ("h" | "hr" | "hrs" | "hour" | "hours", _) => micros += count * 3.6e9,
            ("d" | "day" | "days", _) => micros += count * DAY,
            ("w" | "week" | "weeks", _) => micros += count * 7.0 * DAY,
            ("mon" | "mons" | "month" | "months", _) => months += count,
            ("y" | "yr" | "yrs" | "year" | "years", _) => months += count * 12.0,
            _ => return None,
        }
        if rest.trim().is_empty() {
            return (months.fract() == 0.0).then(|| ((sign * months) as i64, (sign * micros).round() as i64));
        }
    }
}
