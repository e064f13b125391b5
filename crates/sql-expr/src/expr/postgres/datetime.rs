//! PostgreSQL's date and time arithmetic, `date_trunc`, `extract` and time zone conversion.
//!
//! Invariant: months and days are counted on the wall clock of the session's zone. A local time that occurs
//! twice means the later instant, and a skipped local time uses the offset from before the DST change.

use arrow::array::ArrayRef;
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_types::schema::TypeKind;
use streamkeeper_types::zone::Zone;

use super::input::{self, date_of, split_while};
use super::interval::{Interval, round_to_i64};
use super::kernel::{
    DAY, HOUR, Input, MINUTE, Numeric, Result, SECOND, fail, or_budget_error, out_of_range,
    parse_text_argument,
};
use super::table::{INTEGER, INTERVAL, Overload, ResultTypeRule, overload};
use super::types::{PgType, array_of, decimal, kind_of, literal_text};
use crate::expr::temporal::{add_months, civil_from_days, days_from_civil, days_in_month};
use crate::expr::{EvalError, ScalarExpr, budget};

const DATE: ResultTypeRule = ResultTypeRule::Type(PgType::Date);
const TIME: ResultTypeRule = ResultTypeRule::Type(PgType::Time);
const TIMESTAMP: ResultTypeRule = ResultTypeRule::Type(PgType::Timestamp);
const TIMESTAMPTZ: ResultTypeRule = ResultTypeRule::Type(PgType::TimestampTz);
const SECOND_ARGUMENT_TYPE: ResultTypeRule = ResultTypeRule::Argument(1);
const EXTRACTED_FIELD_TYPE: ResultTypeRule = ResultTypeRule::Derived(field_kind);

pub(super) const TABLE: &[Overload] = &[
    overload("+.date", "dI", DATE, strict!(|a, date: i64, days: i64| date.saturating_add(days))),
    overload("-.date", "dI", DATE, strict!(|a, date: i64, days: i64| date.saturating_sub(days))),
    overload("-.dates", "dd", INTEGER, strict!(|a, x: i64, y: i64| x - y)),
    overload(
        "+.date_time",
        "dt",
        TIMESTAMP,
        strict!(|a, date: i64, time: i64| date.saturating_mul(DAY).saturating_add(time)),
    ),
    overload(
        "+.time",
        "tV",
        TIME,
        strict!(|a, time: i64, by: Interval| (time + by.micros % DAY).rem_euclid(DAY)),
    ),
    overload(
        "-.time",
        "tV",
        TIME,
        strict!(|a, time: i64, by: Interval| (time - by.micros % DAY).rem_euclid(DAY)),
    ),
    overload("-.times", "tt", INTERVAL, strict!(|a, x: i64, y: i64| Interval::new(0, 0, x - y)?)),
    overload("+.timestamp", "TV", TIMESTAMP, strict!(|a, at: i64, by: Interval| shift(Zone::UTC, at, by)?)),
    overload(
        "-.timestamp",
        "TV",
        TIMESTAMP,
        strict!(|a, at: i64, by: Interval| shift(Zone::UTC, at, by.negated()?)?),
    ),
    overload(
        "+.timestamptz",
        "ZV",
        TIMESTAMPTZ,
        strict!(|a, at: i64, by: Interval| shift(a.ctx.time_zone, at, by)?),
    ),
    overload(
        "-.timestamptz",
        "ZV",
        TIMESTAMPTZ,
        strict!(|a, at: i64, by: Interval| shift(a.ctx.time_zone, at, by.negated()?)?),
    ),
    overload("-.timestamps", "TT", INTERVAL, strict!(|a, x: i64, y: i64| difference(x, y)?)),
    overload("-.timestamptzs", "ZZ", INTERVAL, strict!(|a, x: i64, y: i64| difference(x, y)?)),
    overload("age.timestamp", "TT", INTERVAL, strict!(|a, x: i64, y: i64| age(Zone::UTC, x, y)?)),
    overload("age.timestamptz", "ZZ", INTERVAL, strict!(|a, x: i64, y: i64| age(a.ctx.time_zone, x, y)?)),
    overload(
        "date_trunc.timestamp",
        "ST",
        SECOND_ARGUMENT_TYPE,
        strict!(|a, unit: Unit, at: i64| truncate(Zone::UTC, unit, at)?),
    ),
    overload(
        "date_trunc.timestamptz",
        "SZ",
        SECOND_ARGUMENT_TYPE,
        strict!(|a, unit: Unit, at: i64| truncate(a.ctx.time_zone, unit, at)?),
    ),
    overload(
        "date_trunc.zone",
        "SZS",
        SECOND_ARGUMENT_TYPE,
        strict!(|a, unit: Unit, at: i64, zone: Zone| truncate(zone, unit, at)?),
    ),
    overload(
        "date_trunc.interval",
        "SV",
        INTERVAL,
        strict!(|a, unit: Unit, x: Interval| truncate_interval(unit, x)?),
    ),
    overload(
        "date_bin.timestamp",
        "VTT",
        TIMESTAMP,
        strict!(|a, stride: Interval, at: i64, origin: i64| date_bin(stride, at, origin)?),
    ),
    overload(
        "date_bin.timestamptz",
        "VZZ",
        TIMESTAMPTZ,
        strict!(|a, stride: Interval, at: i64, origin: i64| date_bin(stride, at, origin)?),
    ),
    overload(
        "extract.date",
        "Sd",
        EXTRACTED_FIELD_TYPE,
        strict!(|a, unit: Unit, days: i64| extract_from_date(unit, days)?),
    ),
    overload(
        "extract.time",
        "St",
        EXTRACTED_FIELD_TYPE,
        strict!(|a, unit: Unit, time: i64| extract_from_time(unit, time)?),
    ),
    overload(
        "extract.timestamp",
        "ST",
        EXTRACTED_FIELD_TYPE,
        strict!(|a, unit: Unit, at: i64| extract_from_timestamp(unit, at, None)?),
    ),
    overload(
        "extract.timestamptz",
        "SZ",
        EXTRACTED_FIELD_TYPE,
        strict!(|a, unit: Unit, at: i64| extract_from_timestamp(
            unit,
            at,
            Some(offset_at(a.ctx.time_zone, at))
        )?),
    ),
    overload(
        "extract.interval",
        "SV",
        EXTRACTED_FIELD_TYPE,
        strict!(|a, unit: Unit, x: Interval| extract_from_interval(unit, x)?),
    ),
    overload(
        "timezone.timestamp",
        "ST",
        TIMESTAMPTZ,
        strict!(|a, zone: Zone, at: i64| local_to_instant(zone, at)),
    ),
    overload(
        "timezone.timestamptz",
        "SZ",
        TIMESTAMP,
        strict!(|a, zone: Zone, at: i64| instant_to_local(zone, at)),
    ),
    overload(
        "timezone.offset_timestamp",
        "VT",
        TIMESTAMPTZ,
        strict!(|a, by: Interval, at: i64| at.saturating_sub(fixed_offset(by)?)),
    ),
    overload(
        "timezone.offset_timestamptz",
        "VZ",
        TIMESTAMP,
        strict!(|a, by: Interval, at: i64| at.saturating_add(fixed_offset(by)?)),
    ),
    overload(
        "to_timestamp.epoch",
        "D",
        TIMESTAMPTZ,
        // PostgreSQL rounds to microseconds relative to its own epoch, 2000-01-01.
        strict!(|a, seconds: f64| {
            let since =
                round_to_i64((seconds - 946_684_800.0) * 1e6).map_err(|_| out_of_range(PgType::Timestamp))?;
            since.saturating_add(946_684_800 * SECOND)
        }),
    ),
    overload(
        "make_date",
        "III",
        DATE,
        strict!(|a, year: i64, month: i64, day: i64| make_date(year, month, day)?),
    ),
    overload(
        "make_time",
        "IID",
        TIME,
        strict!(|a, hour: i64, minute: i64, second: f64| make_time(hour, minute, second)?),
    ),
    overload(
        "make_timestamp",
        "IIIIID",
        TIMESTAMP,
        strict!(|a, year: i64, month: i64, day: i64, hour: i64, minute: i64, second: f64| {
            make_date(year, month, day)? * DAY + make_time(hour, minute, second)?
        }),
    ),
    overload(
        "$series.timestamp",
        "TTV",
        ResultTypeRule::Derived(|_| array_of(TypeKind::Timestamp(6))),
        |a| series(a, Zone::UTC),
    ),
    overload(
        "$series.timestamptz",
        "ZZV",
        ResultTypeRule::Derived(|_| array_of(TypeKind::TimestampLtz(6))),
        |a| series(a, a.ctx.time_zone),
    ),
];

/// A field of `extract` and `date_trunc`, or a unit of an interval. Units of time are in ascending order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Unit {
    Microsecond,
    Millisecond,
    Second,
    Minute,
    Hour,
    Day,
    Week,
    Month,
    Quarter,
    Year,
    Decade,
    Century,
    Millennium,
    Dow,
    IsoDow,
    Doy,
    IsoYear,
    Epoch,
    Timezone,
    TimezoneHour,
    TimezoneMinute,
}

impl Unit {
    pub(super) fn named(name: &str) -> Result<Self> {
        Ok(match &*name.to_ascii_lowercase() {
            "us" | "usec" | "usecs" | "microsecond" | "microseconds" => Self::Microsecond,
            "ms" | "msec" | "msecs" | "millisecond" | "milliseconds" => Self::Millisecond,
            "s" | "sec" | "secs" | "second" | "seconds" => Self::Second,
            "m" | "min" | "mins" | "minute" | "minutes" => Self::Minute,
            "h" | "hr" | "hrs" | "hour" | "hours" => Self::Hour,
            "d" | "day" | "days" => Self::Day,
            "w" | "week" | "weeks" => Self::Week,
            "mon" | "mons" | "month" | "months" => Self::Month,
            "qtr" | "quarter" => Self::Quarter,
            "y" | "yr" | "yrs" | "year" | "years" => Self::Year,
            "decade" | "decades" => Self::Decade,
            "century" | "centuries" => Self::Century,
            "millennium" | "millennia" => Self::Millennium,
            "dow" => Self::Dow,
            "isodow" => Self::IsoDow,
            "doy" => Self::Doy,
            "isoyear" => Self::IsoYear,
            "epoch" => Self::Epoch,
            "timezone" => Self::Timezone,
            "timezone_hour" => Self::TimezoneHour,
            "timezone_minute" => Self::TimezoneMinute,
            _ => {
                return fail(
                    SqlState::InvalidParameterValue.error(format!("unit \"{name}\" not recognized")),
                );
            }
        })
    }

    /// The length in microseconds, for a unit shorter than a day.
    pub(super) fn micros(self) -> Option<i64> {
        [1, 1000, SECOND, MINUTE, HOUR].get(self as usize).copied()
    }

    /// The length in months, for a unit of a month or longer.
    pub(super) fn months(self) -> Option<i64> {
        [1, 3, 12, 120, 1200, 12_000].get((self as usize).checked_sub(Self::Month as usize)?).copied()
    }

    fn unsupported<T>(self, type_name: &str) -> Result<T> {
        fail(format!("unit \"{}\" not supported for type {type_name}", format!("{self:?}").to_lowercase()))
    }
}

impl Input<'_> for Unit {
    fn read(array: &ArrayRef) -> Result<Vec<Option<Self>>> {
        parse_text_argument(array, Self::named)
    }
}

impl Input<'_> for Zone {
    fn read(array: &ArrayRef) -> Result<Vec<Option<Self>>> {
        parse_text_argument(array, zone_named)
    }
}

/// Time zone abbreviations, with their offsets in minutes. They have no daylight saving time.
const ABBREVIATIONS: [(&str, i64); 23] = [
    ("Z", 0),
    ("UTC", 0),
    ("GMT", 0),
    ("WET", 0),
    ("BST", 60),
    ("CET", 60),
    ("MET", 60),
    ("CEST", 120),
    ("EET", 120),
    ("EEST", 180),
    ("MSK", 180),
    ("JST", 540),
    ("KST", 540),
    ("AEST", 600),
    ("AEDT", 660),
    ("EST", -300),
    ("EDT", -240),
    ("CST", -360),
    ("CDT", -300),
    ("MST", -420),
    ("MDT", -360),
    ("PST", -480),
    ("PDT", -420),
];

/// Looks up a time zone by abbreviation, case-insensitive IANA name, or POSIX offset such as `UTC+5`, which
/// counts westward.
pub(super) fn zone_named(name: &str) -> Result<Zone> {
    let abbreviated = ABBREVIATIONS.iter().find(|(abbreviation, _)| abbreviation.eq_ignore_ascii_case(name));
    let posix = || {
        input::parse_utc_offset(split_while(name, |c| c.is_ascii_alphabetic()).1).map(|west| -west / SECOND)
    };
    let zone = match abbreviated.map(|(_, minutes)| minutes * 60).or_else(posix) {
        Some(east) => {
            let sign = if east < 0 { '-' } else { '+' };
            let east = east.abs();
            format!("{sign}{:02}:{:02}:{:02}", east / 3600, east / 60 % 60, east % 60).parse().ok()
        }
        None => Zone::named_ignoring_case(name),
    };
    zone.ok_or_else(|| {
        EvalError::new(SqlState::InvalidParameterValue.error(format!("time zone \"{name}\" not recognized")))
    })
}

pub(super) fn offset_at(zone: Zone, instant: i64) -> i64 {
    zone.offset_ms(instant.div_euclid(1000)) * 1000
}

pub(super) fn instant_to_local(zone: Zone, instant: i64) -> i64 {
    instant.saturating_add(offset_at(zone, instant))
}

pub(super) fn local_to_instant(zone: Zone, local: i64) -> i64 {
    zone.last_instant(local.div_euclid(1000)).saturating_mul(1000).saturating_add(local.rem_euclid(1000))
}

fn fixed_offset(offset: Interval) -> Result<i64> {
    if offset.months != 0 || offset.days != 0 {
        return fail(format!("interval time zone \"{offset}\" must not include months or days"));
    }
    Ok(offset.micros / SECOND * SECOND)
}

/// Adds an interval to a timestamp: first the months, then the days, then the time.
fn shift(zone: Zone, at: i64, by: Interval) -> Result<i64> {
    let shift_local_date = |at: i64, shift_days: &dyn Fn(i64) -> i64| {
        let wall = instant_to_local(zone, at);
        Some(local_to_instant(
            zone,
            shift_days(wall.div_euclid(DAY)).checked_mul(DAY)?.checked_add(wall.rem_euclid(DAY))?,
        ))
    };
    let shifted = || {
        let at = if by.months == 0 {
            at
        } else {
            shift_local_date(at, &|days| add_months(days, by.months.into()))?
        };
        let at = if by.days == 0 { at } else { shift_local_date(at, &|days| days + i64::from(by.days))? };
        at.checked_add(by.micros)
    };
    shifted().ok_or_else(|| out_of_range(PgType::Timestamp))
}

fn difference(x: i64, y: i64) -> Result<Interval> {
    Interval::of_micros(i128::from(x) - i128::from(y))
}

/// `age`: subtracts two timestamps field by field. A borrowed month is as long as the month of the earlier
/// timestamp.
fn age(zone: Zone, x: i64, y: i64) -> Result<Interval> {
    if x < y {
        return age(zone, y, x)?.negated();
    }
    let [later, earlier] = [x, y].map(|at| instant_to_local(zone, at));
    let end = civil_from_days(later.div_euclid(DAY));
    let start = civil_from_days(earlier.div_euclid(DAY));
    let time = later.rem_euclid(DAY) - earlier.rem_euclid(DAY);
    let days = i64::from(end.2) - i64::from(start.2) - i64::from(time < 0);
    let months = (end.0 - start.0) * 12 + i64::from(end.1) - i64::from(start.1) - i64::from(days < 0);
    let borrowed = if days < 0 { days_in_month(start.0, start.1) } else { 0 };
    Interval::new(months, days + i64::from(borrowed), time.rem_euclid(DAY))
}

/// The day of the week, from 1 for Monday to 7 for Sunday.
pub(super) fn iso_weekday(days: i64) -> i64 {
    (days + 3).rem_euclid(7) + 1
}

/// The ISO 8601 year and week: those of the week's Thursday.
pub(super) fn iso_week(days: i64) -> (i64, i64) {
    let thursday = days - iso_weekday(days) + 4;
    let (year, ..) = civil_from_days(thursday);
    (year, (thursday - days_from_civil(year, 1, 1)) / 7 + 1)
}

/// `date_trunc`. For a unit below a day, the result keeps the UTC offset of `at`. For larger units, it is a
/// local midnight with the offset in effect then.
fn truncate(zone: Zone, unit: Unit, at: i64) -> Result<i64> {
    let wall = instant_to_local(zone, at);
    if let Some(micros) = unit.micros() {
        return Ok(at - wall.rem_euclid(micros));
    }
    let days = wall.div_euclid(DAY);
    let (year, month, _) = civil_from_days(days);
    let first_day = match (unit, unit.months()) {
        (Unit::Day, _) => days,
        (Unit::Week, _) => days - iso_weekday(days) + 1,
        (_, Some(length)) => {
            // Centuries and millennia start with the year 1.
            let origin = if unit >= Unit::Century { 12 } else { 0 };
            let months = (year * 12 + i64::from(month) - 1 - origin).div_euclid(length) * length + origin;
            days_from_civil(months.div_euclid(12), months.rem_euclid(12) as u32 + 1, 1)
        }
        _ => return unit.unsupported("timestamp"),
    };
    Ok(local_to_instant(zone, first_day * DAY))
}

fn truncate_interval(unit: Unit, x: Interval) -> Result<Interval> {
    match (unit.micros(), unit.months()) {
        (Some(micros), _) => Interval::new(x.months, x.days, x.micros / micros * micros),
        (_, Some(months)) => Interval::new(i64::from(x.months) / months * months, 0, 0),
        _ if unit == Unit::Day => Interval::new(x.months, x.days, 0),
        _ => unit.unsupported("interval"),
    }
}

fn date_bin(stride: Interval, at: i64, origin: i64) -> Result<i64> {
    match stride.length() {
        _ if stride.months != 0 => {
            fail("timestamps cannot be binned into intervals containing months or years")
        }
        ..=0 => fail("stride must be greater than zero"),
        length => {
            let start = i128::from(at) - (i128::from(at) - i128::from(origin)).rem_euclid(length);
            start.try_into().map_err(|_| out_of_range(PgType::Timestamp))
        }
    }
}

fn field_kind(args: &[ScalarExpr]) -> TypeKind {
    match literal_text(&args[0]).map(Unit::named) {
        Some(Ok(Unit::Epoch)) if *kind_of(&args[1]) == TypeKind::Date => decimal(14, 0),
        Some(Ok(Unit::Second)) => decimal(2, 6),
        Some(Ok(Unit::Millisecond)) => decimal(5, 3),
        Some(Ok(Unit::Epoch)) | None => decimal(14, 6),
        Some(_) => decimal(10, 0),
    }
}

fn extract_from_date(unit: Unit, days: i64) -> Result<Numeric> {
    let (year, month, day) = civil_from_days(days);
    // Skip 0, because 1 BC directly precedes AD 1.
    let skip_zero = |count: i64| if count > 0 { count } else { count - 1 };
    let value = match unit {
        Unit::Day => day.into(),
        Unit::Week => iso_week(days).1,
        Unit::Month => month.into(),
        Unit::Quarter => month.div_ceil(3).into(),
        Unit::Year => skip_zero(year),
        Unit::Decade => year.div_euclid(10),
        Unit::Century => skip_zero((year + 99).div_euclid(100)),
        Unit::Millennium => skip_zero((year + 999).div_euclid(1000)),
        Unit::Dow => iso_weekday(days) % 7,
        Unit::IsoDow => iso_weekday(days),
        Unit::Doy => days - days_from_civil(year, 1, 1) + 1,
        Unit::IsoYear => skip_zero(iso_week(days).0),
        Unit::Epoch => days * 86_400,
        _ => return unit.unsupported("date"),
    };
    Ok(Numeric::new(value, 0))
}

fn extract_from_time(unit: Unit, micros: i64) -> Result<Numeric> {
    Ok(match unit {
        Unit::Microsecond => Numeric::new(micros % MINUTE, 0),
        Unit::Millisecond => Numeric::new(micros % MINUTE, 3),
        Unit::Second => Numeric::new(micros % MINUTE, 6),
        Unit::Minute => Numeric::new(micros % HOUR / MINUTE, 0),
        Unit::Hour => Numeric::new(micros / HOUR, 0),
        Unit::Epoch => Numeric::new(micros, 6),
        _ => return unit.unsupported("time without time zone"),
    })
}

fn extract_from_timestamp(unit: Unit, at: i64, offset: Option<i64>) -> Result<Numeric> {
    let wall = at + offset.unwrap_or(0);
    match (unit, offset) {
        (Unit::Epoch, _) => Ok(Numeric::new(at, 6)),
        (Unit::Timezone, Some(offset)) => Ok(Numeric::new(offset / SECOND, 0)),
        (Unit::TimezoneHour, Some(offset)) => extract_from_time(Unit::Hour, offset),
        (Unit::TimezoneMinute, Some(offset)) => extract_from_time(Unit::Minute, offset),
        _ if unit > Unit::Epoch => unit.unsupported("timestamp without time zone"),
        _ if unit < Unit::Day => extract_from_time(unit, wall.rem_euclid(DAY)),
        _ => extract_from_date(unit, wall.div_euclid(DAY)),
    }
}

fn extract_from_interval(unit: Unit, x: Interval) -> Result<Numeric> {
    let months = i64::from(x.months);
    let value = match (unit, unit.months()) {
        (Unit::Epoch, _) => {
            // EXTRACT(EPOCH) counts a year as 365.25 days.
            let length = Interval { months: x.months % 12, ..x }.length();
            return Ok(Numeric::new(length + i128::from(months / 12) * 1461 * i128::from(DAY / 4), 6));
        }
        _ if unit < Unit::Day => return extract_from_time(unit, x.micros),
        (Unit::Day, _) => x.days.into(),
        (Unit::Month, _) => months % 12,
        (Unit::Quarter, _) => months % 12 / 3 + 1,
        (_, Some(length)) => months / length,
        _ => return unit.unsupported("interval"),
    };
    Ok(Numeric::new(value, 0))
}

fn make_date(year: i64, month: i64, day: i64) -> Result<i64> {
    let astronomical_year = if year < 0 { year + 1 } else { year };
    let days = if year == 0 { None } else { date_of(astronomical_year, month, day) };
    days.ok_or_else(|| input::field_out_of_range(&format!("{year}-{month:02}-{day:02}")))
}

fn make_time(hour: i64, minute: i64, second: f64) -> Result<i64> {
    let is_valid = (0..=24).contains(&hour) && (0..60).contains(&minute) && (0.0..=60.0).contains(&second);
    let micros = is_valid.then(|| hour * HOUR + minute * MINUTE + (second * 1e6).round_ties_even() as i64);
    micros
        .filter(|micros| *micros <= DAY)
        .ok_or_else(|| input::field_out_of_range(&format!("{hour}:{minute:02}:{second:02}")))
}

/// `generate_series` for timestamps. Each element is the previous element plus the step.
fn series(a: &crate::expr::eval::Args<'_>, zone: Zone) -> Result<ArrayRef> {
    let mut count = 0;
    strict!(|a, start: i64, stop: i64, step: Interval| {
        if step.length() == 0 {
            return fail("step size cannot equal zero");
        }
        let (mut elements, mut at) = (Vec::new(), start);
        while if step.length() > 0 { at <= stop } else { at >= stop } {
            count += 1;
            or_budget_error(budget::allow(count * super::arrays::SERIES_ELEMENT_BYTES))?;
            elements.push(at);
            at = shift(zone, at, step)?;
        }
        elements
    })(a)
}
