//! Formats values as PostgreSQL's output functions do, for casts to `text`.

use std::fmt::{self, Write as _};

use arrow::array::{ArrayRef, AsArray};
use streamkeeper_types::schema::{DataType, TypeKind};
use streamkeeper_types::zone::Zone;

use super::datetime::offset_at;
use super::interval::{Interval, is_interval};
use super::kernel::{DAY, Input, Numeric, Result, SECOND, or_budget_error};
use super::types::{PgType, UNCONSTRAINED_NUMERIC};
use crate::expr::budget;
use crate::expr::cast_text::{decimal_text, shown, value_text};
use crate::expr::temporal::civil_from_days;

const ELEMENTS_PER_STEP: usize = 1024;

/// Formats each value in PostgreSQL's text format.
pub(super) fn format_values(
    array: &ArrayRef,
    data_type: &DataType,
    zone: Zone,
) -> Result<Vec<Option<String>>> {
    fn format_each<'a, T: Input<'a>>(
        array: &'a ArrayRef,
        text: impl Fn(T) -> String,
    ) -> Result<Vec<Option<String>>> {
        Ok(T::read(array)?.into_iter().map(|value| value.map(&text)).collect())
    }
    if let TypeKind::Array(element) = &data_type.kind {
        let format_list = |list: ArrayRef| array_text(&list, element, zone);
        return array.as_list::<i32>().iter().map(|list| list.map(format_list).transpose()).collect();
    }
    if let TypeKind::Row(fields) = &data_type.kind
        && !is_interval(&data_type.kind)
    {
        let columns = array.as_struct().columns().iter().zip(fields);
        let columns = columns.map(|(column, field)| format_values(column, &field.data_type, zone));
        let columns = columns.collect::<Result<Vec<_>>>()?;
        return Ok((0..array.len())
            .map(|row| array.is_valid(row).then(|| record_text(&columns, row)))
            .collect());
    }

    match PgType::of(&data_type.kind) {
        PgType::Unknown => Ok(vec![None; array.len()]),
        PgType::Boolean => format_each(array, |value: bool| if value { "t" } else { "f" }.to_owned()),
        PgType::SmallInt | PgType::Integer | PgType::BigInt => {
            format_each(array, |value: i64| value.to_string())
        }
        PgType::Numeric => format_each(array, |value: Numeric| decimal_text(value.unscaled, value.scale)),
        PgType::Real => format_each(array, |value: f64| float_text(value, &format!("{:e}", value as f32), 6)),
        PgType::Double => format_each(array, |value: f64| float_text(value, &format!("{value:e}"), 15)),
        PgType::Text => format_each(array, |value: &str| value.to_owned()),
        PgType::Bytea => format_each(array, |value: &[u8]| format!("\\x{}", hex::encode(value))),
        PgType::Date => {
            format_each(array, |days: i64| WallClockTime { days, time: None, offset: None }.to_string())
        }
        PgType::Timestamp => format_each(array, |at: i64| WallClockTime::new(at, None).to_string()),
        PgType::TimestampTz => {
            format_each(array, |at: i64| WallClockTime::new(at, Some(offset_at(zone, at))).to_string())
        }
        PgType::Time => format_each(array, |micros: i64| Interval { months: 0, days: 0, micros }.to_string()),
        PgType::Interval => format_each(array, |value: Interval| value.to_string()),
        PgType::Array | PgType::Other => {
            let format_row = |row| array.is_valid(row).then(|| value_text(array, data_type, row, zone));
            Ok((0..array.len()).map(format_row).collect())
        }
    }
}

/// Formats a value for a result table in the PostgreSQL dialect, which does not pad a `numeric`.
pub fn shown_in_postgres(array: &ArrayRef, data_type: &DataType, row: usize, zone: Zone) -> Option<String> {
    let mut text = shown(array, data_type, row, zone)?;
    if data_type.kind == UNCONSTRAINED_NUMERIC {
        text.truncate(text.trim_end_matches('0').trim_end_matches('.').len());
    }
    Some(text)
}

/// The text of a row, given the texts of its columns. A NULL field is empty.
fn record_text(columns: &[Vec<Option<String>>], row: usize) -> String {
    let needs_quotes =
        |text: &str| text.is_empty() || text.contains(|c| "(),\"\\ \t\n\r\x0b\x0c".contains(c));
    let field = |column: &Vec<Option<String>>| match &column[row] {
        Some(text) if needs_quotes(text) => {
            format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\"\""))
        }
        text => text.clone().unwrap_or_default(),
    };
    format!("({})", columns.iter().map(field).collect::<Vec<_>>().join(","))
}

/// Formats the elements of an array a few at a time, because their separate texts take many times the array's
/// memory.
pub(super) fn for_each_text(
    elements: &ArrayRef,
    data_type: &DataType,
    zone: Zone,
    mut consume: impl FnMut(Option<&str>) -> Result<()>,
) -> Result<()> {
    for start in (0..elements.len()).step_by(ELEMENTS_PER_STEP) {
        let part = elements.slice(start, ELEMENTS_PER_STEP.min(elements.len() - start));
        format_values(&part, data_type, zone)?.iter().try_for_each(|text| consume(text.as_deref()))?;
    }
    Ok(())
}

fn array_text(elements: &ArrayRef, data_type: &DataType, zone: Zone) -> Result<String> {
    let needs_quotes = |text: &str| {
        text.is_empty()
            || text.eq_ignore_ascii_case("null")
            || text.contains(|c| "{},\"\\ \t\n\r\x0b\x0c".contains(c))
    };
    let mut out = String::from("{");
    let mut separator = "";
    for_each_text(elements, data_type, zone, |element| {
        or_budget_error(budget::push(&mut out, std::mem::replace(&mut separator, ",")))?;
        or_budget_error(match element {
            None => budget::push(&mut out, "NULL"),
            Some(text) if needs_quotes(text) => {
                budget::push(&mut out, &format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\"")))
            }
            Some(text) => budget::push(&mut out, text),
        })
    })?;
    out.push('}');
    Ok(out)
}

/// Formats a float. `shortest` is its shortest scientific notation, which is used if the exponent is below -4
/// or at least `exponent_limit`.
fn float_text(value: f64, shortest: &str, exponent_limit: i32) -> String {
    let parts =
        shortest.split_once('e').and_then(|(digits, exponent)| Some((digits, exponent.parse().ok()?)));
    match parts {
        None if value.is_nan() => "NaN".to_owned(),
        None => if value < 0.0 { "-Infinity" } else { "Infinity" }.to_owned(),
        Some((_, exponent)) if (-4..exponent_limit).contains(&exponent) => {
            shortest.parse().unwrap_or(value).to_string()
        }
        Some((digits, exponent)) => format!("{digits}e{exponent:+03}"),
    }
}

/// Writes `HH:MM:SS`, with as many fractional digits as are needed.
pub(super) fn write_time(f: &mut fmt::Formatter<'_>, micros: u64) -> fmt::Result {
    let seconds = micros / 1_000_000;
    let mut fraction = micros % 1_000_000;
    let mut width = 6;
    write!(f, "{:02}:{:02}:{:02}", seconds / 3600, seconds / 60 % 60, seconds % 60)?;
    if fraction == 0 {
        return Ok(());
    }
    while fraction.is_multiple_of(10) {
        (fraction, width) = (fraction / 10, width - 1);
    }
    write!(f, ".{fraction:0width$}")
}

/// A local date or timestamp to format, with an optional UTC offset.
struct WallClockTime {
    days: i64,
    time: Option<u64>,
    offset: Option<i64>,
}

impl WallClockTime {
    fn new(at: i64, offset: Option<i64>) -> Self {
        let local = at + offset.unwrap_or(0);
        Self { days: local.div_euclid(DAY), time: Some(local.rem_euclid(DAY).unsigned_abs()), offset }
    }
}

impl fmt::Display for WallClockTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (year, month, day) = civil_from_days(self.days);
        write!(f, "{:04}-{month:02}-{day:02}", if year > 0 { year } else { 1 - year })?;
        if let Some(time) = self.time {
            f.write_char(' ')?;
            write_time(f, time)?;
        }
        if let Some(seconds) = self.offset.map(|offset| offset / SECOND) {
            write!(f, "{}{:02}", if seconds < 0 { '-' } else { '+' }, seconds.abs() / 3600)?;
            for unit in [60, 1].into_iter().filter(|unit| seconds % (60 * unit) != 0) {
                write!(f, ":{:02}", seconds.abs() / unit % 60)?;
            }
        }
        f.write_str(if year > 0 { "" } else { " BC" })
    }
}
