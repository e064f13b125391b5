//! Formats dates and times as PostgreSQL does.

use std::io::Write;

use chrono::{Datelike, NaiveDate};

use super::DAY_MICROS;

const DAYS_BEFORE_1970: i64 = 719_163;

/// Appends formatted text to a byte vector. Writing to a vector cannot fail.
macro_rules! put {
    ($out:expr, $($format:tt)*) => {{ let _ = write!($out, $($format)*); }};
}
pub(super) use put;

/// Writes a date, given in days since 1970. `time` appends the time of day, which goes before any ` BC`.
pub(super) fn write_date(days: i64, out: &mut Vec<u8>, time: impl FnOnce(&mut Vec<u8>)) {
    let Some(date) =
        i32::try_from(days + DAYS_BEFORE_1970).ok().and_then(NaiveDate::from_num_days_from_ce_opt)
    else {
        return out.extend(if days < 0 { "-infinity" } else { "infinity" }.as_bytes());
    };
    let (is_common_era, year) = date.year_ce();
    put!(out, "{year:04}-{:02}-{:02}", date.month(), date.day());
    time(out);
    out.extend(if is_common_era { "" } else { " BC" }.as_bytes());
}

pub(super) fn write_time(micros: u64, out: &mut Vec<u8>) {
    let seconds = micros / 1_000_000;
    let fraction = micros % 1_000_000;
    put!(out, "{:02}:{:02}:{:02}", seconds / 3600, seconds / 60 % 60, seconds % 60);
    if fraction > 0 {
        put!(out, ".{fraction:06}");
        while out.pop_if(|last| *last == b'0').is_some() {}
    }
}

/// Writes a timestamp. For a `timestamptz`, `offset` is the UTC offset in seconds.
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
