//! Converts dates and times to and from strings and Unix time.
//!
//! Invariant: a pattern is recompiled only when it differs from that of the previous row.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, Date32Array, Int64Array, StringArray};
use arrow::buffer::OffsetBuffer;
use arrow::compute::cast as arrow_cast;
use arrow::datatypes::{DataType as ArrowType, Float64Type, Int32Type, Int64Type};
use chrono::{DateTime, TimeDelta};
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_text::calendar::checked_days;
use streamkeeper_types::date_format::{Moment, ParsedTime, Pattern, Style};
use streamkeeper_types::schema::{TypeKind, time_unit};
use streamkeeper_types::zone::Zone;

use super::fields::local_millis;
use crate::expr::EvalError;
use crate::expr::cast::{OnError, timestamp_array};
use crate::expr::cast_text::parse_date;
use crate::expr::eval::{ArgColumn, Args};
use crate::expr::temporal::{DAY_MS, from_millis, out_of_range};
use crate::expr::types::{is_approximate, is_string};

/// Caches the compiled date-time pattern while consecutive rows use the same one.
struct DatePatternCache<'a> {
    texts: Option<ArgColumn<'a, StringArray>>,
    style: Style,
    cached: Option<(&'a str, Option<Pattern>)>,
    /// Whether all rows have the same pattern.
    constant: bool,
    /// The last formatted text, which is valid for the milliseconds in `text_range_ms`. Adjacent rows often
    /// format to the same text.
    text: String,
    text_range_ms: Range<i64>,
}

impl<'a> DatePatternCache<'a> {
    fn new(args: &Args<'a>, at: usize, style: Style, default: &'a str) -> Result<Self, EvalError> {
        let texts = (at < args.len()).then(|| args.str(at));
        let constant = texts.as_ref().is_none_or(ArgColumn::is_constant);
        let mut patterns =
            Self { texts, style, cached: None, constant, text: String::new(), text_range_ms: 0..0 };
        if patterns.texts.is_none() {
            patterns.compile(default)?;
        }
        Ok(patterns)
    }

    fn compile(&mut self, text: &'a str) -> Result<&Pattern, EvalError> {
        if self.cached.as_ref().is_none_or(|(cached, _)| *cached != text) {
            let pattern = Pattern::new(text, self.style).map_err(EvalError::new)?;
            if let Some(letter) = pattern.needs_zone() {
                return Err(EvalError::new(format!(
                    "the pattern letter {letter} needs a time zone, which the value does not have"
                )));
            }
            (self.cached, self.text_range_ms) = (Some((text, Some(pattern))), 0..0);
        }
        match &self.cached {
            Some((_, Some(pattern))) => Ok(pattern),
            _ => Err(EvalError::new(format!("'{text}' is not a valid date-time pattern"))),
        }
    }

    /// The compiled pattern of a row, or `None` if the pattern is NULL.
    fn get(&mut self, row: usize) -> Result<Option<&Pattern>, EvalError> {
        match &self.texts {
            None => Ok(self.cached.as_ref().and_then(|(_, pattern)| pattern.as_ref())),
            Some(texts) => match texts.get(row) {
                None => Ok(None),
                Some(text) => self.compile(text).map(Some),
            },
        }
    }
}

impl DatePatternCache<'_> {
    /// Formats a local time with the row's pattern. Returns `None` if the pattern is NULL.
    fn write(
        &mut self,
        row: usize,
        ms: i64,
        sub_ms_nanos: i64,
        out: &mut String,
    ) -> Result<Option<()>, EvalError> {
        if !(self.constant && self.cached.is_some()) && self.get(row)?.is_none() {
            return Ok(None);
        }
        if let Some((_, Some(pattern))) = &self.cached
            && !self.text_range_ms.contains(&ms)
        {
            let mut moment = Moment::of_millis(ms);
            moment.nanos += sub_ms_nanos;
            self.text.clear();
            pattern.write(moment, &mut self.text);
            // For a pattern with sub-millisecond digits the range is empty, so no text is reused.
            let resolution_ms = pattern.resolution / 1_000_000;
            let begin = ms.saturating_sub(if resolution_ms > 0 { ms.rem_euclid(resolution_ms) } else { 0 });
            self.text_range_ms = begin..begin.saturating_add(resolution_ms);
        }
        out.push_str(&self.text);
        Ok(Some(()))
    }

    /// Fast path for a batch whose rows all format to the same short text, as is common in a stream.
    fn format_uniform_batch(
        &mut self,
        times_ms: &Int64Array,
        rows: usize,
    ) -> Result<Option<ArrayRef>, EvalError> {
        if !self.constant || rows < 2 || times_ms.len() != rows || times_ms.null_count() > 0 {
            return Ok(None);
        }

        let mut text = String::new();
        if self.write(0, times_ms.value(0), 0, &mut text)?.is_none()
            || text.len() > MAX_REPEATED_TEXT_BYTES
            || !times_ms.values().iter().all(|ms| self.text_range_ms.contains(ms))
        {
            return Ok(None);
        }
        let offsets = OffsetBuffer::from_lengths(std::iter::repeat_n(text.len(), rows));
        Ok(Some(Arc::new(StringArray::try_new(offsets, text.repeat(rows).into_bytes().into(), None)?)))
    }
}

/// Maximum length of a text that [`DatePatternCache::format_uniform_batch`] copies to every row.
const MAX_REPEATED_TEXT_BYTES: usize = 64;

const DEFAULT_PATTERN: &str = "yyyy-MM-dd HH:mm:ss";

fn collect_strings(
    rows: usize,
    mut eval_row: impl FnMut(usize, &mut String) -> Result<Option<()>, EvalError>,
) -> Result<ArrayRef, EvalError> {
    let mut out = arrow::array::StringBuilder::with_capacity(rows, rows * 16);
    let mut text = String::new();
    for row in 0..rows {
        text.clear();
        match eval_row(row, &mut text)? {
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
    cached: HashMap<&'a str, Z>,
}

impl<'a, Z: Copy> ZoneCache<'a, Z> {
    fn new(find: fn(&str) -> Z) -> Self {
        Self { find, last: None, cached: HashMap::new() }
    }

    fn get(&mut self, name: &'a str) -> Z {
        match self.last {
            Some((last, zone)) if last == name => zone,
            _ => {
                let zone = *self.cached.entry(name).or_insert_with(|| (self.find)(name));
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
        let input = Pattern::new(DEFAULT_PATTERN, Style::Simple).map_err(EvalError::new)?;
        let mut patterns = DatePatternCache::new(a, 1, Style::Simple, DEFAULT_PATTERN)?;
        let values = a.str(0);
        return collect_strings(a.rows, |row, out| {
            let Some(ms) = values.get(row).and_then(|text| input.read_instant(text, Zone::UTC)) else {
                return Ok(None);
            };
            patterns.write(row, ms, 0, out)
        });
    }
    let (ms, sub_ms_nanos) = local_millis(a, 0)?;
    let ms = a.col(0, &ms);
    let sub_ms_nanos = sub_ms_nanos.as_ref().map(|b| a.col(0, b));
    let mut patterns = DatePatternCache::new(a, 1, Style::Formatter, DEFAULT_PATTERN)?;
    if let Some(texts) = patterns.format_uniform_batch(ms.array, a.rows)? {
        return Ok(texts);
    }
    collect_strings(a.rows, |row, out| {
        let Some(value) = ms.get(row) else { return Ok(None) };
        patterns.write(
            row,
            value,
            sub_ms_nanos.as_ref().and_then(|sub_ms_nanos| sub_ms_nanos.get(row)).unwrap_or(0),
            out,
        )
    })
}

pub(super) fn from_unixtime(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let seconds = args.prim::<Int64Type>(0);
    let mut patterns = DatePatternCache::new(args, 1, Style::Simple, DEFAULT_PATTERN)?;
    let offset = args.ctx.time_zone.offsets();
    collect_strings(args.rows, |row, out| {
        let Some(value) = seconds.get(row) else { return Ok(None) };
        let ms = value.saturating_mul(1000);
        let moment = moment_of_instant(ms, offset(ms));
        Ok(patterns.get(row)?.map(|pattern| pattern.write(moment, out)))
    })
}

pub(super) fn unix_timestamp(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    if args.len() == 0 {
        return Ok(Arc::new(Int64Array::from(vec![args.ctx.now_ms().div_euclid(1000); args.rows])));
    }
    let texts = args.str(0);
    let mut patterns = DatePatternCache::new(args, 1, Style::Simple, DEFAULT_PATTERN)?;
    let eval_row = |row| {
        let Some(text) = texts.get(row) else { return Ok(None) };
        let Some(pattern) = patterns.get(row)? else { return Ok(None) };
        match pattern.read_instant(text, args.ctx.time_zone) {
            Some(ms) => Ok(Some(ms.div_euclid(1000))),
            None => Err(EvalError::new(SqlState::InvalidDatetimeFormat.error(format!(
                "'{text}' is not a time of the expected pattern; TO_TIMESTAMP returns NULL for such a string"
            )))),
        }
    };
    Ok(Arc::new((0..args.rows).map(eval_row).collect::<Result<Int64Array, EvalError>>()?))
}

pub(super) fn to_date(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let texts = args.str(0);
    if args.len() == 1 {
        let eval_row = |row| {
            let date = parse_date(texts.get(row)?)?;
            Some((date - chrono::NaiveDate::default()).num_days() as i32)
        };
        return Ok(Arc::new((0..args.rows).map(eval_row).collect::<Date32Array>()));
    }
    let mut patterns = DatePatternCache::new(args, 1, Style::Simple, DEFAULT_PATTERN)?;
    let eval_row = |row| {
        let Some(text) = texts.get(row) else { return Ok(None) };
        let Some(pattern) = patterns.get(row)? else { return Ok(None) };
        Ok(pattern.read_instant(text, Zone::UTC).and_then(|ms| i32::try_from(ms.div_euclid(DAY_MS)).ok()))
    };
    Ok(Arc::new((0..args.rows).map(eval_row).collect::<Result<Date32Array, EvalError>>()?))
}

/// Parses `yyyy-MM-dd[ HH:mm:ss[.fraction]]`.
fn read_timestamp(text: &str) -> Option<ParsedTime> {
    fn parse_leading_number<'t>(text: &'t str, end: &str) -> Option<(i64, &'t str)> {
        let (digits, rest) = if end.is_empty() {
            let run = text.bytes().take_while(u8::is_ascii_digit).count();
            text.split_at(run)
        } else {
            text.split_once(end)?
        };
        let plain = !digits.is_empty() && digits.len() <= 9 && digits.bytes().all(|b| b.is_ascii_digit());
        if plain { Some((digits.parse().ok()?, rest)) } else { None }
    }

    let (year, after_year) = parse_leading_number(text, "-")?;
    let (month, rest) = parse_leading_number(after_year, "-")?;
    let (day, rest) = parse_leading_number(rest, "")?;
    let has_four_digit_year = text.len() - after_year.len() == 5;
    let days = checked_days(year, month, day).filter(|_| has_four_digit_year)?;
    if rest.is_empty() {
        return Some(ParsedTime { local_ms: days * DAY_MS, nanos: 0, offset_seconds: None });
    }

    let (hour, rest) = parse_leading_number(rest.strip_prefix(' ')?, ":")?;
    let (minute, rest) = parse_leading_number(rest, ":")?;
    let (second, rest) = parse_leading_number(rest, "")?;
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
    let local_ms = days * DAY_MS + ((hour * 60 + minute) * 60 + second) * 1000 + nanos / 1_000_000;
    Some(ParsedTime { local_ms, nanos: nanos % 1_000_000, offset_seconds: None })
}

/// Returns a parser for the strings of argument 0, with the patterns of argument 1. As in Flink, a string
/// that does not match its pattern is parsed again with [`read_timestamp`].
fn timestamp_parser(args: &Args<'_>) -> impl FnMut(usize) -> Option<ParsedTime> {
    let texts = args.str(0);
    let formats = (args.len() > 1).then(|| args.str(1));
    let mut cached: Option<(String, Option<Pattern>)> = None;
    move |row| {
        let text = texts.get(row)?;
        let Some(formats) = &formats else { return read_timestamp(text) };
        let format = formats.get(row)?;
        if format == DEFAULT_PATTERN {
            return read_timestamp(text.trim());
        }
        if cached.as_ref().is_none_or(|(text, _)| text != format) {
            cached = Some((format.to_owned(), Pattern::new(format, Style::Formatter).ok()));
        }
        cached.as_ref()?.1.as_ref()?.read(text).or_else(|| read_timestamp(text.trim()))
    }
}

pub(super) fn to_timestamp(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let mut parse = timestamp_parser(args);
    let values: Int64Array = (0..args.rows).map(|row| Some(parse(row)?.local_ms)).collect();
    from_millis(&values, &args.data_type.to_arrow())
}

pub(super) fn to_timestamp_ltz(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    if is_string(&args.types[0].kind) { parse_instants(args) } else { epochs_to_instants(args) }
}

/// `TO_TIMESTAMP_LTZ(text [, pattern [, zone]])`. Without a pattern, a malformed string is an error.
fn parse_instants(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let mut parse = timestamp_parser(args);
    let zones = (args.len() > 2).then(|| args.str(2));
    let mut cached = ZoneCache::new(str::parse::<Zone>);
    let mut instant = |row| {
        let time = parse(row)?;
        let zone = match &zones {
            None => Zone::UTC,
            Some(zones) => cached.get(zones.get(row)?).ok()?,
        };
        let instant = time.instant_ms().unwrap_or_else(|| zone.first_instant(time.local_ms));
        DateTime::from_timestamp_millis(instant)?
            .naive_utc()
            .checked_add_signed(TimeDelta::nanoseconds(time.nanos))
    };
    let texts = args.str(0);
    let checked = |row| match (instant(row), texts.get(row)) {
        (None, Some(text)) if args.len() == 1 => {
            Err(EvalError::new(format!("'{text}' is not a timestamp of the expected format")))
        }
        (instant, _) => Ok(instant),
    };
    let instants = (0..args.rows).map(checked).collect::<Result<Vec<_>, _>>()?;
    timestamp_array(instants.into_iter(), &args.data_type.kind, OnError::Fail)
}

/// The first and last millisecond of the years 0 to 9999.
const SUPPORTED_RANGE_MS: std::ops::RangeInclusive<i64> = -62_167_219_200_000..=253_402_300_799_999;

/// `TO_TIMESTAMP_LTZ(number, precision)`: NULL outside the years 0 to 9999.
fn epochs_to_instants(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let TypeKind::TimestampLtz(precision) = args.data_type.kind else {
        return Err(EvalError::new("the result type must be TIMESTAMP_LTZ"));
    };
    let stored_digits: u32 = match time_unit(precision) {
        arrow::datatypes::TimeUnit::Microsecond => 6,
        arrow::datatypes::TimeUnit::Nanosecond => 9,
        _ => 3,
    };
    // Converts an epoch time whose unit is 10^-digits seconds.
    let convert = |count: i128, digits: u32| {
        let with_digits = |target_digits: u32| match target_digits.checked_sub(digits) {
            Some(extra_digits) => count.saturating_mul(10i128.pow(extra_digits)),
            None => count.div_euclid(10i128.pow(digits - target_digits)),
        };
        if !i64::try_from(with_digits(3)).is_ok_and(|ms| SUPPORTED_RANGE_MS.contains(&ms)) {
            return Ok(None);
        }
        let units = with_digits(u32::from(precision)) * 10i128.pow(stored_digits - u32::from(precision));
        i64::try_from(units).map(Some).map_err(|_| out_of_range("the result"))
    };
    let digits = args.prim::<Int32Type>(1);
    let digits = |row| u32::try_from(digits.get(row)?).ok().filter(|digits| *digits <= 9);
    let units: Result<Int64Array, EvalError> = if is_approximate(&args.types[0].kind) {
        let values = arrow_cast(args.values[0].array(), &ArrowType::Float64)?;
        let values = args.col(0, values.as_primitive::<Float64Type>());
        // As in Flink, the product is rounded to a DOUBLE before it is truncated.
        let nanos = |row| Some((values.get(row)? * f64::from(10u32.pow(9 - digits(row)?))) as i128);
        (0..args.rows).map(|row| nanos(row).map_or(Ok(None), |nanos| convert(nanos, 9))).collect()
    } else {
        let values = args.prim::<Int64Type>(0);
        let eval_row = |row| match (values.get(row), digits(row)) {
            (Some(value), Some(digits)) => convert(i128::from(value), digits),
            _ => Ok(None),
        };
        (0..args.rows).map(eval_row).collect()
    };
    Ok(arrow_cast(&units?, &args.data_type.to_arrow())?)
}

pub(super) fn convert_tz(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let pattern = Pattern::new(DEFAULT_PATTERN, Style::Simple).map_err(EvalError::new)?;
    let texts = args.str(0);
    let from = args.str(1);
    let to = args.str(2);
    let mut from_zones = ZoneCache::new(Zone::of_java_name);
    let mut to_zones = ZoneCache::new(Zone::of_java_name);
    collect_strings(args.rows, |row, out| {
        let (Some(text), Some(from), Some(to)) = (texts.get(row), from.get(row), to.get(row)) else {
            return Ok(None);
        };
        let (Some(from), Some(to)) = (from_zones.get(from), to_zones.get(to)) else { return Ok(None) };
        let Some(instant) = pattern.read_instant(text, from) else { return Ok(None) };
        pattern.write(Moment::of_millis(instant.saturating_add(to.offset_ms(instant))), out);
        Ok(Some(()))
    })
}
