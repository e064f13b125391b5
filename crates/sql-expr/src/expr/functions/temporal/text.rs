//! Converts dates and times to and from strings and Unix time.
//!
//! Invariant: a pattern is recompiled only when it differs from that of the previous row.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray, Date32Array, Int64Array, StringArray};
use arrow::compute::cast as arrow_cast;
use arrow::datatypes::{DataType as ArrowType, Float64Type, Int32Type, Int64Type};
use chrono::{DateTime, TimeDelta};
use streamkeeper_types::date_format::{Moment, Pattern, Style};
use streamkeeper_types::schema::{TypeKind, time_unit};

use super::fields::local;
use crate::expr::EvalError;
use crate::expr::cast::{OnError, make_stamps};
use crate::expr::cast_text::parse_date;
use crate::expr::eval::{ArgColumn, Args};
use crate::expr::temporal::{DAY_MS, days_from_civil, days_in_month, from_millis, out_of_range};
use crate::expr::types::{is_approximate, is_string};
use crate::zone::Zone;

/// Caches the compiled date-time pattern while consecutive rows use the same one.
struct DatePatternCache<'a> {
    texts: Option<ArgColumn<'a, StringArray>>,
    style: Style,
    known: Option<(&'a str, Option<Pattern>)>,
    /// One for all rows.
    constant: bool,
    /// The last text written, and the milliseconds of which it is the text: rows close to each other mostly share it.
    text: String,
    same: Range<i64>,
}

impl<'a> DatePatternCache<'a> {
    fn new(a: &Args<'a>, at: usize, style: Style, default: &'a str) -> Result<Self, EvalError> {
        let texts = (at < a.len()).then(|| a.str(at));
        let constant = texts.as_ref().is_none_or(ArgColumn::is_constant);
        let mut patterns = Self { texts, style, known: None, constant, text: String::new(), same: 0..0 };
        if patterns.texts.is_none() {
            patterns.compile(default)?;
        }
        Ok(patterns)
    }

    fn compile(&mut self, text: &'a str) -> Result<&Pattern, EvalError> {
        if self.known.as_ref().is_none_or(|(known, _)| *known != text) {
            let pattern = Pattern::new(text, self.style).map_err(EvalError)?;
            if let Some(letter) = pattern.needs_zone() {
                return Err(EvalError(format!(
                    "the pattern letter {letter} needs a time zone, which the value does not have"
                )));
            }
            (self.known, self.same) = (Some((text, Some(pattern))), 0..0);
        }
        match &self.known {
            Some((_, Some(pattern))) => Ok(pattern),
            _ => Err(EvalError(format!("'{text}' is not a valid date-time pattern"))),
        }
    }

    /// `None` of NULL.
    fn get(&mut self, row: usize) -> Result<Option<&Pattern>, EvalError> {
        match &self.texts {
            None => Ok(self.known.as_ref().and_then(|(_, pattern)| pattern.as_ref())),
            Some(texts) => match texts.get(row) {
                None => Ok(None),
                Some(text) => self.compile(text).map(Some),
            },
        }
    }
}

impl DatePatternCache<'_> {
    /// Writes a time without an offset by the pattern of its row; `None` of NULL. `below` are its nanoseconds below a millisecond.
    fn write(&mut self, row: usize, ms: i64, below: i64, out: &mut String) -> Result<Option<()>, EvalError> {
        if !(self.constant && self.known.is_some()) && self.get(row)?.is_none() {
            return Ok(None);
        }
        if let Some((_, Some(pattern))) = self.known.as_ref().filter(|_| !self.same.contains(&ms)) {
            let mut moment = Moment::of_millis(ms);
            moment.nanos += below;
            self.text.clear();
            pattern.write(moment, &mut self.text);
            // Of what is told below a millisecond, nothing is the same.
            let long = pattern.resolution / 1_000_000;
            let begin = ms.saturating_sub(if long > 0 { ms.rem_euclid(long) } else { 0 });
            self.same = begin..begin.saturating_add(long);
        }
        out.push_str(&self.text);
        Ok(Some(()))
    }
}

const DEFAULT_PATTERN: &str = "yyyy-MM-dd HH:mm:ss";

fn collect_strings(
    rows: usize,
    mut one: impl FnMut(usize, &mut String) -> Result<Option<()>, EvalError>,
) -> Result<ArrayRef, EvalError> {
    let mut out = arrow::array::StringBuilder::with_capacity(rows, rows * 16);
    let mut text = String::new();
    for row in 0..rows {
        text.clear();
        match one(row, &mut text)? {
            Some(()) => out.append_value(&text),
            None => out.append_null(),
        }
    }
    Ok(Arc::new(out.finish()))
}

/// Caches time zones by name, so that each is looked up once.
struct ZoneCache<'a, Z> {
    find: fn(&str) -> Z,
    last: Option<(&'a str, Z)>,
    known: HashMap<&'a str, Z>,
}

impl<'a, Z: Copy> ZoneCache<'a, Z> {
    fn new(find: fn(&str) -> Z) -> Self {
        Self { find, last: None, known: HashMap::new() }
    }

    fn get(&mut self, name: &'a str) -> Z {
        match self.last {
            Some((last, zone)) if last == name => zone,
            _ => {
                let zone = *self.known.entry(name).or_insert_with(|| (self.find)(name));
                self.last = Some((name, zone));
                zone
            }
        }
    }
}

fn moment_of_instant(ms: i64, offset: i64) -> Moment {
    Moment { offset_seconds: offset / 1000, ..Moment::of_millis(ms.saturating_add(offset)) }
}

pub(super) fn date_format(a: &Args<'_>) -> Result<ArrayRef, EvalError> {
    if is_string(&a.types[0].kind) {
        let input = Pattern::new(DEFAULT_PATTERN, Style::Simple).map_err(EvalError)?;
        let mut patterns = DatePatternCache::new(a, 1, Style::Simple, DEFAULT_PATTERN)?;
        let values = a.str(0);
        return collect_strings(a.rows, |row, out| {
            let Some(ms) = values.get(row).and_then(|text| input.read_instant(text, Zone::UTC)) else {
                return Ok(None);
            };
            patterns.write(row, ms, 0, out)
        });
    }
    let (ms, below) = local(a, 0)?;
    let (ms, below) = (a.col(0, &ms), below.as_ref().map(|b| a.col(0, b)));
    let mut patterns = DatePatternCache::new(a, 1, Style::Formatter, DEFAULT_PATTERN)?;
    collect_strings(a.rows, |row, out| {
        let Some(value) = ms.get(row) else { return Ok(None) };
        patterns.write(row, value, below.as_ref().and_then(|below| below.get(row)).unwrap_or(0), out)
    })
}

pub(super) fn from_unixtime(a: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let seconds = a.prim::<Int64Type>(0);
    let mut patterns = DatePatternCache::new(a, 1, Style::Simple, DEFAULT_PATTERN)?;
    let offset = a.ctx.time_zone.offsets();
    collect_strings(a.rows, |row, out| {
        let Some(value) = seconds.get(row) else { return Ok(None) };
        let ms = value.saturating_mul(1000);
        let moment = moment_of_instant(ms, offset(ms));
        Ok(patterns.get(row)?.map(|pattern| pattern.write(moment, out)))
    })
}

/// The value that Flink returns for a string that it cannot parse.
const UNPARSABLE_RESULT: i64 = i64::MIN;

pub(super) fn unix_timestamp(a: &Args<'_>) -> Result<ArrayRef, EvalError> {
    if a.len() == 0 {
        return Ok(Arc::new(Int64Array::from(vec![a.ctx.now_ms().div_euclid(1000); a.rows])));
    }
    let texts = a.str(0);
    let mut patterns = DatePatternCache::new(a, 1, Style::Simple, DEFAULT_PATTERN)?;
    let one = |row| {
        let Some(text) = texts.get(row) else { return Ok(None) };
        let Some(pattern) = patterns.get(row)? else { return Ok(None) };
        Ok(Some(pattern.read_instant(text, a.ctx.time_zone).map_or(UNPARSABLE_RESULT, |ms| ms / 1000)))
    };
    Ok(Arc::new((0..a.rows).map(one).collect::<Result<Int64Array, EvalError>>()?))
}

pub(super) fn to_date(a: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let texts = a.str(0);
    if a.len() == 1 {
        let one = |row| {
            let date = parse_date(texts.get(row)?)?;
            Some((date - chrono::NaiveDate::default()).num_days() as i32)
        };
        return Ok(Arc::new((0..a.rows).map(one).collect::<Date32Array>()));
    }
    let mut patterns = DatePatternCache::new(a, 1, Style::Simple, DEFAULT_PATTERN)?;
    let one = |row| {
        let Some(text) = texts.get(row) else { return Ok(None) };
        let Some(pattern) = patterns.get(row)? else { return Ok(None) };
        let ms = pattern.read_instant(text, Zone::UTC).unwrap_or(UNPARSABLE_RESULT);
        Ok(Some((ms / DAY_MS) as i32))
    };
    Ok(Arc::new((0..a.rows).map(one).collect::<Result<Date32Array, EvalError>>()?))
}

/// Milliseconds since 1970, and the nanoseconds below them.
type MillisAndNanos = (i64, i64);

/// Parses `yyyy-MM-dd[ HH:mm:ss[.fraction]]`, whose day may be up to the 31st in every month.
fn read_timestamp(text: &str) -> Option<MillisAndNanos> {
    fn number<'t>(text: &'t str, end: &str) -> Option<(i64, &'t str)> {
        let (digits, rest) = if end.is_empty() {
            let run = text.bytes().take_while(u8::is_ascii_digit).count();
            text.split_at(run)
        } else {
            text.split_once(end)?
        };
        let plain = !digits.is_empty() && digits.len() <= 9 && digits.bytes().all(|b| b.is_ascii_digit());
        plain.then(|| digits.parse().ok()).flatten().map(|value| (value, rest))
    }
    let (year, after) = number(text, "-")?;
    let (month, rest) = number(after, "-")?;
    let (day, rest) = number(rest, "")?;
    let four_digits = text.len() - after.len() == 5;
    if !four_digits || !(1..=12).contains(&month) || !(1..=31).contains(&day) {
        return None;
    }
    let day = (day as u32).min(days_in_month(year, month as u32));
    let days = days_from_civil(year, month as u32, day);
    if rest.is_empty() {
        return Some((days * DAY_MS, 0));
    }
    let (hour, rest) = number(rest.strip_prefix(' ')?, ":")?;
    let (minute, rest) = number(rest, ":")?;
    let (second, rest) = number(rest, "")?;
    let nanos: i64 = match rest.strip_prefix('.') {
        Some(digits) if digits.len() <= 9 && digits.bytes().all(|b| b.is_ascii_digit()) => {
            format!("{digits:0<9}").parse().ok()?
        }
        None if rest.is_empty() => 0,
        _ => return None,
    };
    let midnight = hour == 24 && minute == 0 && second == 0 && nanos == 0;
    if !midnight && (hour > 23 || minute > 59 || second > 59) {
        return None;
    }
    Some((days * DAY_MS + ((hour * 60 + minute) * 60 + second) * 1000 + nanos / 1_000_000, nanos % 1_000_000))
}

/// Returns a parser for the strings of argument 0, with the patterns of argument 1. As in Flink, a string
/// that does not match its pattern may still have the standard format.
fn timestamp_parser(a: &Args<'_>) -> impl FnMut(usize) -> Option<MillisAndNanos> {
    let texts = a.str(0);
    let formats = (a.len() > 1).then(|| a.str(1));
    let mut known: Option<(String, Option<Pattern>)> = None;
    move |row| {
        let text = texts.get(row)?;
        let Some(formats) = &formats else { return read_timestamp(text) };
        let format = formats.get(row)?;
        if format == DEFAULT_PATTERN {
            return read_timestamp(text.trim());
        }
        if known.as_ref().is_none_or(|(text, _)| text != format) {
            known = Some((format.to_owned(), Pattern::new(format, Style::Formatter).ok()));
        }
        known.as_ref()?.1.as_ref()?.read_with_nanos(text).or_else(|| read_timestamp(text.trim()))
    }
}

pub(super) fn to_timestamp(a: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let mut parse = timestamp_parser(a);
    let values: Int64Array = (0..a.rows).map(|row| Some(parse(row)?.0)).collect();
    from_millis(&values, &a.data_type.to_arrow())
}

pub(super) fn to_timestamp_ltz(a: &Args<'_>) -> Result<ArrayRef, EvalError> {
    if is_string(&a.types[0].kind) { parse_instants(a) } else { epochs_to_instants(a) }
}

/// `TO_TIMESTAMP_LTZ(text [, pattern [, zone]])`. Without a pattern, a malformed string is an error.
fn parse_instants(a: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let mut parse = timestamp_parser(a);
    let (zones, mut known) = ((a.len() > 2).then(|| a.str(2)), ZoneCache::new(str::parse::<Zone>));
    let mut instant = |row| {
        let (local, nanos) = parse(row)?;
        let zone = match &zones {
            None => Zone::UTC,
            Some(zones) => known.get(zones.get(row)?).ok()?,
        };
        let instant = DateTime::from_timestamp_millis(zone.first_instant(local))?;
        instant.naive_utc().checked_add_signed(TimeDelta::nanoseconds(nanos))
    };
    let texts = a.str(0);
    let checked = |row| match (instant(row), texts.get(row)) {
        (None, Some(text)) if a.len() == 1 => {
            Err(EvalError(format!("'{text}' is not a timestamp of the expected format")))
        }
        (instant, _) => Ok(instant),
    };
    let instants = (0..a.rows).map(checked).collect::<Result<Vec<_>, _>>()?;
    make_stamps(instants.into_iter(), &a.data_type.kind, OnError::Fail)
}

/// The first and last millisecond of the years 0 to 9999.
const YEARS: std::ops::RangeInclusive<i64> = -62_167_219_200_000..=253_402_300_799_999;

/// `TO_TIMESTAMP_LTZ(number, precision)`: NULL outside the years 0 to 9999.
fn epochs_to_instants(a: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let TypeKind::TimestampLtz(precision) = a.data_type.kind else {
        return Err(EvalError("the result type must be TIMESTAMP_LTZ".into()));
    };
    let stored: u32 = match time_unit(precision) {
        arrow::datatypes::TimeUnit::Microsecond => 6,
        arrow::datatypes::TimeUnit::Nanosecond => 9,
        _ => 3,
    };
    // Converts a count of 10^-digits seconds.
    let convert = |count: i128, digits: u32| {
        let with_digits = |wanted: u32| match wanted.checked_sub(digits) {
            Some(more) => count.saturating_mul(10i128.pow(more)),
            None => count.div_euclid(10i128.pow(digits - wanted)),
        };
        if !i64::try_from(with_digits(3)).is_ok_and(|ms| YEARS.contains(&ms)) {
            return Ok(None);
        }
        let units = with_digits(u32::from(precision)) * 10i128.pow(stored - u32::from(precision));
        i64::try_from(units).map(Some).map_err(|_| out_of_range("the result"))
    };
    let digits = a.prim::<Int32Type>(1);
    let digits = |row| u32::try_from(digits.get(row)?).ok().filter(|digits| *digits <= 9);
    let units: Result<Int64Array, EvalError> = if is_approximate(&a.types[0].kind) {
        let values = arrow_cast(a.values[0].array(), &ArrowType::Float64)?;
        let values = a.col(0, values.as_primitive::<Float64Type>());
        // As in Flink, the product is rounded to a DOUBLE before it is truncated.
        let nanos = |row| Some((values.get(row)? * f64::from(10u32.pow(9 - digits(row)?))) as i128);
        (0..a.rows).map(|row| nanos(row).map_or(Ok(None), |nanos| convert(nanos, 9))).collect()
    } else {
        let values = a.prim::<Int64Type>(0);
        let one = |row| match (values.get(row), digits(row)) {
            (Some(value), Some(digits)) => convert(i128::from(value), digits),
            _ => Ok(None),
        };
        (0..a.rows).map(one).collect()
    };
    Ok(arrow_cast(&units?, &a.data_type.to_arrow())?)
}

pub(super) fn convert_tz(a: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let pattern = Pattern::new(DEFAULT_PATTERN, Style::Simple).map_err(EvalError)?;
    let (texts, from, to) = (a.str(0), a.str(1), a.str(2));
    let (mut from_zones, mut to_zones) = (ZoneCache::new(Zone::of_any), ZoneCache::new(Zone::of_any));
    collect_strings(a.rows, |row, out| {
        let (Some(text), Some(from), Some(to)) = (texts.get(row), from.get(row), to.get(row)) else {
            return Ok(None);
        };
        let (from, to) = (from_zones.get(from), to_zones.get(to));
        let Some(instant) = pattern.read_instant(text, from) else { return Ok(None) };
        pattern.write(Moment::of_millis(instant.saturating_add(to.offset_ms(instant))), out);
        Ok(Some(()))
    })
}
