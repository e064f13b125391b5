//! Instants and durations, as far as queries on `pg_stat_activity` need them. Both are integers in
//! microseconds. Instants count from PostgreSQL's epoch, 2000-01-01, and are shown in UTC.

use std::time::{SystemTime, UNIX_EPOCH};

use chrono::DateTime;

pub const SECOND_MICROS: i64 = 1_000_000;
pub const DAY_MICROS: i64 = 86_400 * SECOND_MICROS;

/// Days from the Unix epoch to PostgreSQL's.
const POSTGRES_EPOCH_DAYS: i64 = 10_957;

pub(crate) fn to_postgres_micros(instant: SystemTime) -> i64 {
    instant.duration_since(UNIX_EPOCH).unwrap_or_default().as_micros() as i64
        - POSTGRES_EPOCH_DAYS * DAY_MICROS
}

/// Parses a duration of the form `5 minutes`.
pub(crate) fn parse_interval(text: &str) -> Option<i64> {
    let (count, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit())?);
    let unit = match unit.trim().to_lowercase().as_str() {
        "ms" | "millisecond" | "milliseconds" => 1_000,
        "s" | "sec" | "second" | "seconds" => SECOND_MICROS,
        "min" | "minute" | "minutes" => 60 * SECOND_MICROS,
        "h" | "hour" | "hours" => 3_600 * SECOND_MICROS,
        "d" | "day" | "days" => DAY_MICROS,
        _ => return None,
    };
    count.parse::<i64>().ok()?.checked_mul(unit)
}

fn time_of_day_text(micros: i64) -> String {
    let seconds = micros / SECOND_MICROS;
    let fraction = format!(".{:06}", micros % SECOND_MICROS);
    let fraction = fraction.trim_end_matches('0').trim_end_matches('.');
    format!("{:02}:{:02}:{:02}{fraction}", seconds / 3_600, seconds / 60 % 60, seconds % 60)
}

pub fn instant_text(micros: i64) -> String {
    let days = micros.div_euclid(DAY_MICROS) + POSTGRES_EPOCH_DAYS;
    match DateTime::from_timestamp(days * 86_400, 0) {
        Some(day) => format!("{} {}+00", day.date_naive(), time_of_day_text(micros.rem_euclid(DAY_MICROS))),
        None if micros < 0 => "-infinity".to_owned(),
        None => "infinity".to_owned(),
    }
}

pub fn interval_text(micros: i64) -> String {
    let days = micros / DAY_MICROS;
    let rest = micros % DAY_MICROS;
    let clock = format!("{}{}", if rest < 0 { "-" } else { "" }, time_of_day_text(rest.abs()));
    let unit = if days == 1 { "day" } else { "days" };
    match (days, rest) {
        (0, _) => clock,
        (_, 0) => format!("{days} {unit}"),
        _ => format!("{days} {unit} {clock}"),
    }
}

/// Appends an interval in PostgreSQL's binary format: microseconds, days and months.
pub(crate) fn write_interval(micros: i64, out: &mut Vec<u8>) {
    out.extend((micros % DAY_MICROS).to_be_bytes());
    out.extend(((micros / DAY_MICROS) as i32).to_be_bytes());
    out.extend([0; 4]);
}
