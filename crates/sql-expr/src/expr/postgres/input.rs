//! Parses text as PostgreSQL's input functions do, for string literals and casts from `text`.
//!
//! Invariant: a text is either read as PostgreSQL reads it, or rejected. Dates with month names are rejected.

use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_types::zone::Zone;

use super::datetime::{Unit, local_to_instant, zone_named};
use super::interval::{Interval, round_to_i64};
use super::kernel::{DAY, HOUR, MINUTE, Numeric, Result, SECOND, fail, numeric_overflow_error};
use super::types::PgType;
use crate::expr::EvalError;
use crate::expr::decimal::pow10;
use crate::expr::temporal::{days_from_civil, days_in_month};

fn invalid_syntax_error(text: &str, pg_type: PgType) -> EvalError {
    let state = if pg_type.is_datetime_or_interval() {
        SqlState::InvalidDatetimeFormat
    } else {
        SqlState::InvalidTextRepresentation
    };
    EvalError::new(state.error(format!("invalid input syntax for type {}: \"{text}\"", pg_type.name())))
}

fn fail_out_of_range<T>(text: &str, pg_type: PgType) -> Result<T> {
    fail(
        SqlState::NumericValueOutOfRange
            .error(format!("value \"{text}\" is out of range for type {}", pg_type.name())),
    )
}

pub(super) fn field_out_of_range(text: &str) -> EvalError {
    EvalError::new(
        SqlState::DatetimeFieldOverflow.error(format!("date/time field value out of range: \"{text}\"")),
    )
}

fn is_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// Splits `text` after the longest prefix whose characters satisfy `predicate`.
pub(super) fn split_while(text: &str, predicate: impl Fn(char) -> bool) -> (&str, &str) {
    text.split_at(text.find(|c| !predicate(c)).unwrap_or(text.len()))
}

/// Whether a text starts with a minus sign, and the text without its sign.
fn split_sign(text: &str) -> (bool, &str) {
    (text.starts_with('-'), text.strip_prefix(['-', '+']).unwrap_or(text))
}

pub(super) fn boolean(text: &str) -> Result<bool> {
    let word = text.trim().to_ascii_lowercase();
    let abbreviates = |full: &str| !word.is_empty() && full.starts_with(&word);
    match &*word {
        "on" | "1" => Ok(true),
        "of" | "off" | "0" => Ok(false),
        _ if abbreviates("true") || abbreviates("yes") => Ok(true),
        _ if abbreviates("false") || abbreviates("no") => Ok(false),
        _ => Err(invalid_syntax_error(text, PgType::Boolean)),
    }
}

pub(super) fn integer(text: &str, pg_type: PgType) -> Result<i64> {
    if !is_digits(split_sign(text.trim()).1) {
        return Err(invalid_syntax_error(text, pg_type));
    }
    match (text.trim().parse::<i64>(), pg_type) {
        (Ok(value), PgType::SmallInt) if i16::try_from(value).is_ok() => Ok(value),
        (Ok(value), PgType::Integer) if i32::try_from(value).is_ok() => Ok(value),
        (Ok(value), PgType::BigInt) => Ok(value),
        _ => fail_out_of_range(text, pg_type),
    }
}

pub(super) fn float(text: &str, pg_type: PgType) -> Result<f64> {
    let trimmed = text.trim();
    let value = if pg_type == PgType::Real { trimmed.parse::<f32>().map(f64::from) } else { trimmed.parse() };
    let value = value.map_err(|_| invalid_syntax_error(text, pg_type))?;
    let is_nonzero =
        trimmed.split(['e', 'E']).next().is_some_and(|digits| digits.contains(|c| ('1'..='9').contains(&c)));
    if is_nonzero && (value.is_infinite() || value == 0.0) {
        fail_out_of_range(text, pg_type)
    } else {
        Ok(value)
    }
}

/// Parses a `numeric`. It retains the scale that it is written with, up to `max_scale`.
pub(super) fn numeric(text: &str, max_scale: u32) -> Result<Numeric> {
    let (is_negative, number) = split_sign(text.trim());
    let (number, exponent) = number.split_once(['e', 'E']).unwrap_or((number, "0"));
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits = [whole, fraction].concat();
    let (true, Ok(exponent)) = (is_digits(&digits), exponent.parse::<i16>()) else {
        return Err(invalid_syntax_error(text, PgType::Numeric));
    };

    let scale = fraction.len() as i64 - i64::from(exponent);
    let excess = (scale - i64::from(max_scale)).max(0) as usize;
    let (significant, dropped) = digits.split_at(digits.len().saturating_sub(excess));
    let rounds_up = excess <= digits.len() && dropped.starts_with(|digit| digit >= '5');

    let significant = if significant.is_empty() {
        0
    } else {
        significant.parse::<i128>().map_err(|_| numeric_overflow_error())?
    };
    let factor = pow10((-scale).max(0) as u32);
    let unscaled =
        significant.checked_add(rounds_up.into()).and_then(|significant| significant.checked_mul(factor));
    let unscaled = unscaled.filter(|value| *value < pow10(38)).ok_or_else(numeric_overflow_error)?;
    Ok(Numeric::new(if is_negative { -unscaled } else { unscaled }, scale.clamp(0, max_scale.into()) as u32))
}

pub(super) fn unhex(digits: &str) -> Result<Vec<u8>> {
    hex::decode(digits.replace(char::is_whitespace, ""))
        .map_err(|_| EvalError::new("invalid hexadecimal data"))
}

pub(super) fn bytea(text: &str) -> Result<Vec<u8>> {
    if let Some(digits) = text.strip_prefix("\\x") {
        return unhex(digits);
    }
    let mut bytes = Vec::new();
    let mut rest = text.as_bytes();
    loop {
        let (byte, length) = match *rest {
            [] => return Ok(bytes),
            [b'\\', b'\\', ..] => (b'\\', 2),
            [b'\\', a @ b'0'..=b'3', b @ b'0'..=b'7', c @ b'0'..=b'7', ..] => {
                ((a & 7) << 6 | (b & 7) << 3 | (c & 7), 4)
            }
            [b'\\', ..] => return Err(invalid_syntax_error(text, PgType::Bytea)),
            [byte, ..] => (byte, 1),
        };
        bytes.push(byte);
        rest = &rest[length..];
    }
}

/// Parses a one-dimensional array literal into its elements.
pub(super) fn array(text: &str) -> Result<Vec<Option<String>>> {
    let malformed = || {
        EvalError::new(
            SqlState::InvalidTextRepresentation.error(format!("malformed array literal: \"{text}\"")),
        )
    };
    let body = text.trim().strip_prefix('{').and_then(|rest| rest.strip_suffix('}')).ok_or_else(malformed)?;
    let mut elements = Vec::new();
    let mut chars = body.trim().chars().peekable();
    while chars.peek().is_some() {
        if !elements.is_empty() && chars.next() != Some(',') {
            return Err(malformed());
        }
        while chars.next_if(|c| c.is_whitespace()).is_some() {}
        let is_quoted = chars.next_if_eq(&'"').is_some();
        let mut element = String::new();
        while let Some(c) = chars.next_if(|c| *c != if is_quoted { '"' } else { ',' }) {
            element.push(match c {
                '\\' => chars.next().ok_or_else(malformed)?,
                '{' | '}' | '"' if !is_quoted => return Err(malformed()),
                c => c,
            });
        }
        let is_malformed = if is_quoted { chars.next().is_none() } else { element.is_empty() };
        if is_malformed {
            return Err(malformed());
        }
        while chars.next_if(|c| c.is_whitespace()).is_some() {}
        elements.push(match element.trim_end() {
            _ if is_quoted => Some(element),
            null if null.eq_ignore_ascii_case("null") => None,
            bare => Some(bare.to_owned()),
        });
    }
    Ok(elements)
}

/// The days since the epoch of a date, or `None` if it is invalid.
pub(super) fn date_of(year: i64, month: i64, day: i64) -> Option<i64> {
    let month = u32::try_from(month).ok().filter(|month| (1..=12).contains(month))?;
    let day = u32::try_from(day).ok().filter(|day| (1..=days_in_month(year, month)).contains(day))?;
    (year.unsigned_abs() < 200_000).then(|| days_from_civil(year, month, day))
}

/// Parses `H:M[:S[.F]]` into hours, minutes and microseconds.
fn parse_clock(text: &str) -> Option<[i64; 3]> {
    let number = |digits: &str| {
        if is_digits(digits) && digits.len() < 10 { digits.parse::<i64>().ok() } else { None }
    };
    match text.split(':').collect::<Vec<_>>()[..] {
        [hours, minutes] => Some([number(hours)?, number(minutes)?, 0]),
        [hours, minutes, seconds] => {
            let (seconds, fraction) = seconds.split_once('.').unwrap_or((seconds, "0"));
            let fraction = round_to_i64(format!("0.{fraction}").parse::<f64>().ok()? * 1e6).ok()?;
            Some([number(hours)?, number(minutes)?, number(seconds)? * SECOND + fraction])
        }
        _ => None,
    }
}

/// Parses a UTC offset, `+H`, `+HH:MM[:SS]` or `+HHMM`, into microseconds.
pub(super) fn parse_utc_offset(text: &str) -> Option<i64> {
    let (is_negative, digits) = split_sign(text);
    let [hours, minutes, micros] = match digits.len() {
        1 | 2 => parse_clock(&format!("{digits}:0"))?,
        3 | 4 if is_digits(digits) => {
            parse_clock(&format!("{}:{}", &digits[..digits.len() - 2], &digits[digits.len() - 2..]))?
        }
        _ => parse_clock(digits)?,
    };
    let micros = hours * HOUR + minutes * MINUTE + micros;
    (hours < 16 && minutes < 60).then_some(if is_negative { -micros } else { micros })
}

/// The parsed fields of a date or timestamp literal.
pub(super) struct TimestampFields {
    pub(super) days: i64,
    pub(super) time: i64,
    zone: Option<WrittenZone>,
}

enum WrittenZone {
    Offset(i64),
    Named(Zone),
}

impl TimestampFields {
    pub(super) fn local(&self) -> i64 {
        self.days * DAY + self.time
    }

    pub(super) fn instant(&self, session: Zone) -> i64 {
        match self.zone {
            Some(WrittenZone::Offset(offset)) => self.local() - offset,
            Some(WrittenZone::Named(zone)) => local_to_instant(zone, self.local()),
            None => local_to_instant(session, self.local()),
        }
    }
}

/// Parses `Y-M-D`, `Y/M/D`, `M/D/Y` or `YYYYMMDD`. Also returns the remaining text.
fn date_fields(text: &str) -> Option<([i64; 3], &str)> {
    let (first, rest) = split_while(text, |c| c.is_ascii_digit());
    if first.len() == 8 {
        let number: i64 = first.parse().ok()?;
        return Some(([number / 10_000, number / 100 % 100, number % 100], rest));
    }
    let separator = rest.chars().next().filter(|c| matches!(c, '-' | '/'))?;
    let (second, rest) = split_while(&rest[1..], |c| c.is_ascii_digit());
    let (third, rest) = split_while(rest.strip_prefix(separator)?, |c| c.is_ascii_digit());
    let fields = match (first.len(), third.len()) {
        (4.., _) => [first, second, third],
        (_, 4) => [third, first, second],
        _ => return None,
    };
    Some(([fields[0].parse().ok()?, fields[1].parse().ok()?, fields[2].parse().ok()?], rest))
}

/// Parses a date, timestamp or time. The text may have more fields than `pg_type` needs.
pub(super) fn parse_datetime(text: &str, pg_type: PgType) -> Result<TimestampFields> {
    let invalid = || invalid_syntax_error(text, pg_type);
    let trimmed = text.trim();
    if trimmed.eq_ignore_ascii_case("epoch") {
        return Ok(TimestampFields { days: 0, time: 0, zone: Some(WrittenZone::Offset(0)) });
    }

    let (is_bc, trimmed) = trimmed.strip_suffix(" BC").map_or((false, trimmed), |rest| (true, rest));
    let ([year, month, day], rest) = match date_fields(trimmed) {
        Some((fields, rest)) => (fields, rest.strip_prefix(['T', 't']).unwrap_or(rest).trim_start()),
        None if pg_type == PgType::Time => ([1970, 1, 1], trimmed),
        None => return Err(invalid()),
    };
    let (time, rest) = split_while(rest, |c| c.is_ascii_digit() || c == ':' || c == '.');
    let is_omitted = time.is_empty() && pg_type != PgType::Time;
    let [mut hours, minutes, micros] =
        if is_omitted { [0; 3] } else { parse_clock(time).ok_or_else(invalid)? };
    let mut rest = rest.trim_start();
    let (meridiem, after) = split_while(rest, |c| !c.is_whitespace());
    if let Some(half) = ["am", "pm"].iter().position(|half| meridiem.eq_ignore_ascii_case(half)) {
        hours = if hours > 12 { 25 } else { hours % 12 + 12 * half as i64 };
        rest = after.trim_start();
    }

    let zone = match rest {
        "" => None,
        _ if rest.starts_with(['+', '-']) => {
            Some(WrittenZone::Offset(parse_utc_offset(rest).ok_or_else(invalid)?))
        }
        name => Some(WrittenZone::Named(zone_named(name).map_err(|_| invalid())?)),
    };
    let time = hours * HOUR + minutes * MINUTE + micros;
    let is_valid = year > 0 && minutes < 60 && micros <= MINUTE && time <= DAY;
    let days = if is_valid { date_of(if is_bc { 1 - year } else { year }, month, day) } else { None };
    Ok(TimestampFields { days: days.ok_or_else(|| field_out_of_range(text))?, time, zone })
}

/// Parses an interval such as `1 day 2.5 hours`, `5m`, `1-2`, `3 04:05:06` or `P1DT2H`. `default_unit`
/// applies to a number without a unit.
pub(super) fn interval(text: &str, default_unit: Unit) -> Result<Interval> {
    let invalid = || invalid_syntax_error(text, PgType::Interval);
    let lower = text.trim().to_ascii_lowercase();
    let (is_ago, rest) = lower.strip_suffix("ago").map_or((false, &*lower), |rest| (true, rest));
    let (is_iso, mut rest) = rest.strip_prefix('p').map_or((false, rest), |rest| (true, rest));

    let mut total = Interval::default();
    let mut seen_units = Vec::new();
    let mut is_iso_time = false;
    while !rest.trim().is_empty() || seen_units.is_empty() {
        rest = rest.trim_start_matches([' ', '@', ',']);
        if is_iso && let Some(time) = rest.strip_prefix('t') {
            (rest, is_iso_time) = (time, true);
        }

        let (is_negative, unsigned) = split_sign(rest);
        let (number, after) =
            split_while(unsigned.trim_start(), |c| c.is_ascii_digit() || matches!(c, '.' | ':' | '-'));
        let name;
        (name, rest) = match after.trim_start() {
            after if is_iso => after.split_at_checked(1).ok_or_else(invalid)?,
            after => split_while(after, |c| c.is_ascii_alphabetic()),
        };

        let precedes_clock = || split_while(rest.trim_start(), |c| c != ' ').0.contains(':');
        let (unit, part) = match (name, number.split_once('-')) {
            ("", _) if number.contains(':') => {
                let [hours, minutes, micros] =
                    parse_clock(number).filter(|[_, minutes, _]| *minutes < 60).ok_or_else(invalid)?;
                let is_ambiguous = number.contains('.') && number.matches(':').count() < 2 || micros > MINUTE;
                (
                    Unit::Hour,
                    (!is_ambiguous).then(|| Interval::new(0, 0, hours * HOUR + minutes * MINUTE + micros)),
                )
            }
            ("", Some((years, months))) => {
                let parts =
                    years.parse::<i32>().ok().zip(months.parse::<u8>().ok().filter(|months| *months < 12));
                (
                    Unit::Year,
                    parts.map(|(years, months)| {
                        Interval::new(i64::from(years) * 12 + i64::from(months), 0, 0)
                    }),
                )
            }
            ("", None) if precedes_clock() => (Unit::Day, parse_quantity(number, Unit::Day)),
            ("", None) if rest.trim().is_empty() => (default_unit, parse_quantity(number, default_unit)),
            ("m", None) if is_iso && !is_iso_time => (Unit::Month, parse_quantity(number, Unit::Month)),
            (name, None) => {
                Unit::named(name).map(|unit| (unit, parse_quantity(number, unit))).map_err(|_| invalid())?
            }
            _ => return Err(invalid()),
        };

        if seen_units.contains(&unit) {
            return Err(invalid());
        }
        let part = part.ok_or_else(invalid)??;
        total = total.plus(if is_negative { part.negated()? } else { part })?;
        seen_units.push(unit);
    }
    if is_ago { total.negated() } else { Ok(total) }
}

/// Parses `number` as a quantity of `unit`. A fraction cascades to smaller units: 1.5 days is 1 day 12 hours.
fn parse_quantity(number: &str, unit: Unit) -> Option<Result<Interval>> {
    let (count, fraction) = number.split_once('.').unwrap_or((number, ""));
    let count: i128 =
        if count.is_empty() && !fraction.is_empty() { 0 } else { count.parse::<i64>().ok()?.into() };
    let fraction: f64 = format!("0.{fraction}0").parse().ok()?;
    let rounded = |value: f64| value.round_ties_even() as i128;
    let with_days = |months: i128, days: i128, fraction: f64| {
        Interval::new(months, days + fraction.trunc() as i128, rounded(fraction.fract() * DAY as f64))
    };
    Some(match unit {
        Unit::Month => with_days(count, 0, fraction * 30.0),
        Unit::Week => with_days(0, count * 7, fraction * 7.0),
        Unit::Day => with_days(0, count, fraction),
        Unit::Year | Unit::Decade | Unit::Century | Unit::Millennium => {
            let months = unit.months()?;
            Interval::new(count * i128::from(months) + rounded(fraction * months as f64), 0, 0)
        }
        _ => {
            let micros = unit.micros()?;
            Interval::new(0, 0, count * i128::from(micros) + rounded(fraction * micros as f64))
        }
    })
}
