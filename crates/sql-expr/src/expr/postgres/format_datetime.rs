//! `to_char` of timestamps and intervals, and its inverses `to_timestamp` and `to_date`.
//!
//! Invariant: a template pattern of PostgreSQL that is not implemented is an error, never literal text.

use std::fmt::Write as _;
use std::rc::Rc;

use arrow::array::ArrayRef;

use super::datetime::{iso_week, iso_weekday, local_to_instant, offset_at};
use super::input::{date_of, field_out_of_range, split_while};
use super::interval::Interval;
use super::kernel::{DAY, HOUR, Input, MINUTE, Result, SECOND, fail, parse_text_argument};
use super::table::{Overload, ResultTypeRule, TEXT, overload};
use super::types::PgType;
use crate::expr::EvalError;
use crate::expr::temporal::{civil_from_days, days_from_civil};

pub(super) const TABLE: &[Overload] = &[
    overload(
        "to_char.timestamp",
        "TS",
        TEXT,
        strict!(|a, at: i64, template: Template| template.format(&Fields::of(at, None))?),
    ),
    overload(
        "to_char.timestamptz",
        "ZS",
        TEXT,
        strict!(|a, at: i64, template: Template| template
            .format(&Fields::of(at, Some(offset_at(a.ctx.time_zone, at))))?),
    ),
    overload(
        "to_char.interval",
        "VS",
        TEXT,
        strict!(|a, x: Interval, template: Template| template.format(&Fields::of_interval(x))?),
    ),
    overload(
        "to_char.time",
        "tS",
        TEXT,
        strict!(|a, time: i64, template: Template| template
            .format(&Fields::of_interval(Interval::new(0, 0, time)?))?),
    ),
    overload(
        "to_timestamp.text",
        "SS",
        ResultTypeRule::Type(PgType::TimestampTz),
        strict!(|a, text: &str, template: Template| match template.parse(text)? {
            (wall, Some(offset)) => wall - offset,
            (wall, None) => local_to_instant(a.ctx.time_zone, wall),
        }),
    ),
    overload(
        "to_date",
        "SS",
        ResultTypeRule::Type(PgType::Date),
        strict!(|a, text: &str, template: Template| template.parse(text)?.0.div_euclid(DAY)),
    ),
];

/// PostgreSQL's template patterns. Where one is a prefix of another, the longer comes first.
const PATTERNS: &str = "A.D. A.M. AD AM B.C. BC CC DAY DDD DD DY D FF1 FF2 FF3 FF4 FF5 FF6 FX HH24 HH12 HH IDDD ID IW IYYY \
    IYY IY I J MI MM MONTH MON MS OF P.M. PM Q RM SSSSS SSSS SS TZH TZM TZ US WW W Y,YYY YYYY YYY YY Y";

const MONTHS: [&str; 12] = [
    "January",
    "February",
    "March",
    "April",
    "May",
    "June",
    "July",
    "August",
    "September",
    "October",
    "November",
    "December",
];
const WEEKDAYS: [&str; 7] = ["Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday", "Sunday"];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Case {
    Upper,
    Title,
    Lower,
}

enum Item {
    Literal(char),
    Field {
        pattern: &'static str,
        case: Case,
        /// `FM`: no padding.
        is_compact: bool,
        /// `TH`: the case of the ordinal suffix.
        ordinal: Option<Case>,
    },
}

#[derive(Clone)]
struct Template(Rc<[Item]>);

impl Input<'_> for Template {
    fn read(array: &ArrayRef) -> Result<Vec<Option<Self>>> {
        parse_text_argument(array, |text| Ok(Self::new(text)))
    }
}

/// The template pattern at the start of `text`, with its letter case.
fn pattern_at(text: &str) -> Option<(&'static str, Case)> {
    PATTERNS.split(' ').find_map(|pattern| {
        let written = text.get(..pattern.len()).filter(|written| written.eq_ignore_ascii_case(pattern))?;
        let is_name = matches!(pattern, "MONTH" | "MON" | "DAY" | "DY");
        match written.bytes().rposition(|byte| byte.is_ascii_uppercase()) {
            _ if written == pattern => Some((pattern, Case::Upper)),
            None => Some((pattern, Case::Lower)),
            Some(0) if is_name => Some((pattern, Case::Title)),
            Some(_) => None,
        }
    })
}

/// The fields of a local timestamp or an interval, for formatting.
struct Fields {
    year: i64,
    month: i64,
    day: i64,
    micros: i64,
    /// Days since 1970; `None` for an interval.
    date: Option<i64>,
    offset: Option<i64>,
}

impl Fields {
    /// Splits a timestamp into fields, after adding its UTC `offset` if it has one.
    fn of(micros: i64, offset: Option<i64>) -> Self {
        let wall = micros + offset.unwrap_or(0);
        let (year, month, day) = civil_from_days(wall.div_euclid(DAY));
        let date = Some(wall.div_euclid(DAY));
        Self { year, month: month.into(), day: day.into(), micros: wall.rem_euclid(DAY), date, offset }
    }

    fn of_interval(x: Interval) -> Self {
        let months = i64::from(x.months);
        Self {
            year: months / 12,
            month: months % 12,
            day: x.days.into(),
            micros: x.micros,
            date: None,
            offset: None,
        }
    }

    fn date(&self) -> Result<i64> {
        self.date.ok_or_else(|| EvalError::new("invalid format specification for an interval value"))
    }

    /// The value and width of a numeric pattern.
    fn numeric_field(&self, pattern: &str) -> Result<Option<(i64, usize)>> {
        let year = |year: i64| {
            let year = if year <= 0 && self.date.is_some() { 1 - year } else { year };
            (if pattern.len() == 4 { year } else { year % 10i64.pow(pattern.len() as u32) }, pattern.len())
        };
        let day_of_year = || Ok::<_, EvalError>(self.date()? - days_from_civil(self.year, 1, 1) + 1);
        let hours = self.micros / HOUR;
        let fraction = self.micros % SECOND;
        Ok(Some(match pattern {
            "HH24" => (hours, 2),
            "HH" | "HH12" => (if hours % 12 == 0 { 12 } else { hours % 12 }, 2),
            "MI" => (self.micros % HOUR / MINUTE, 2),
            "SS" => (self.micros % MINUTE / SECOND, 2),
            "SSSS" | "SSSSS" => (self.micros / SECOND, 1),
            "MS" => (fraction / 1000, 3),
            "US" => (fraction, 6),
            "YYYY" | "YYY" | "YY" | "Y" => year(self.year),
            "IYYY" | "IYY" | "IY" | "I" => year(iso_week(self.date()?).0),
            "MM" => (self.month, 2),
            "DD" => (self.day, 2),
            "DDD" => (day_of_year()?, 3),
            "D" => (iso_weekday(self.date()?) % 7 + 1, 1),
            "ID" => (iso_weekday(self.date()?), 1),
            "IDDD" => ((iso_week(self.date()?).1 - 1) * 7 + iso_weekday(self.date()?), 3),
            "IW" => (iso_week(self.date()?).1, 2),
            "WW" => ((day_of_year()? - 1) / 7 + 1, 2),
            "W" => (self.date().map(|_| (self.day - 1) / 7 + 1)?, 1),
            "Q" => (self.date().map(|_| (self.month + 2) / 3)?, 1),
            "CC" if self.year > 0 => (self.date().map(|_| (self.year + 99) / 100)?, 2),
            "J" => (self.date()? + 2_440_588, 1),
            _ => match fraction_digits(pattern) {
                Some(digits) => (fraction / 10i64.pow(6 - digits as u32), digits),
                None => return Ok(None),
            },
        }))
    }

    /// The text and padded width of a non-numeric pattern.
    fn text_field(&self, pattern: &str, is_compact: bool) -> Result<(String, usize)> {
        let month = || self.date().map(|_| MONTHS[self.month as usize - 1]);
        let weekday = || self.date().map(|days| WEEKDAYS[iso_weekday(days) as usize - 1]);

        let offset = self.offset.unwrap_or(0);
        let is_pm = self.micros / HOUR % 24 >= 12;
        let sign = if offset < 0 { '-' } else { '+' };
        let hours = offset.abs() / HOUR;
        let minutes = offset.abs() % HOUR / MINUTE;
        let width = if is_compact { 0 } else { 2 };

        let (text, width) = match pattern {
            "MONTH" => (month()?, 9),
            "MON" => (&month()?[..3], 0),
            "DAY" => (weekday()?, 9),
            "DY" => (&weekday()?[..3], 0),
            "AM" | "PM" => (if is_pm { "PM" } else { "AM" }, 0),
            "A.M." | "P.M." => (if is_pm { "P.M." } else { "A.M." }, 0),
            "AD" | "BC" => (self.date().map(|_| if self.year > 0 { "AD" } else { "BC" })?, 0),
            "FX" => ("", 0),
            "TZ" if self.offset.is_none() => (self.date().map(|_| "")?, 0),
            "TZH" => return Ok((format!("{sign}{hours:02}"), 0)),
            "TZM" => return Ok((format!("{minutes:02}"), 0)),
            "OF" if minutes == 0 => return Ok((format!("{sign}{hours:0width$}"), 0)),
            "OF" => return Ok((format!("{sign}{hours:0width$}:{minutes:02}"), 0)),
            _ => return unsupported(pattern),
        };
        Ok((text.to_owned(), width))
    }
}

fn unsupported<T>(pattern: &str) -> Result<T> {
    fail(format!("the template pattern \"{pattern}\" is not supported here"))
}

/// The number of digits of a fractional-seconds pattern, or `None` for other patterns.
fn fraction_digits(pattern: &str) -> Option<usize> {
    match pattern {
        "MS" => Some(3),
        "US" => Some(6),
        _ => pattern.strip_prefix("FF")?.parse().ok(),
    }
}

fn apply_case(text: &str, case: Case) -> String {
    match case {
        Case::Upper => text.to_ascii_uppercase(),
        Case::Title => text.to_owned(),
        Case::Lower => text.to_ascii_lowercase(),
    }
}

fn ordinal_suffix(number: i64) -> &'static str {
    match (number.abs() % 100, number.abs() % 10) {
        (11..=13, _) => "th",
        (_, 1) => "st",
        (_, 2) => "nd",
        (_, 3) => "rd",
        _ => "th",
    }
}

/// The fields that `to_timestamp` has read.
#[derive(Default)]
struct Parsed {
    year: Option<i64>,
    month: Option<i64>,
    day: Option<i64>,
    day_of_year: Option<i64>,
    hour: i64,
    minute: i64,
    second: i64,
    micros: i64,
    /// Whether the time is PM, if the template uses the 12-hour clock.
    is_pm: Option<bool>,
    offset: Option<i64>,
    /// Whether the UTC offset is negative.
    is_west: bool,
}

impl Template {
    fn new(mut rest: &str) -> Self {
        let mut items = Vec::new();
        while !rest.is_empty() {
            let prefix = ["FM", "fm", "TM", "tm"].iter().find_map(|prefix| rest.strip_prefix(prefix));
            rest = prefix.unwrap_or(rest);
            if let Some((pattern, case)) = pattern_at(rest) {
                rest = &rest[pattern.len()..];
                let ordinal = [("TH", Case::Upper), ("th", Case::Lower)]
                    .into_iter()
                    .find(|(th, _)| rest.starts_with(th));
                rest = &rest[ordinal.map_or(0, |(th, _)| th.len())..];
                items.push(Item::Field {
                    pattern,
                    case,
                    is_compact: prefix.is_some(),
                    ordinal: ordinal.map(|(_, case)| case),
                });
                continue;
            }
            let mut chars = rest.chars();
            match chars.next() {
                Some('"') => {
                    while let Some(c) = chars.next().filter(|c| *c != '"') {
                        items.push(Item::Literal(if c == '\\' { chars.next().unwrap_or(c) } else { c }));
                    }
                }
                Some('\\') if chars.as_str().starts_with('"') => {
                    items.extend(chars.next().map(Item::Literal))
                }
                other => items.extend(other.map(Item::Literal)),
            }
            rest = chars.as_str();
        }
        Self(items.into())
    }

    /// Formats the fields with this template. An empty template yields NULL.
    fn format(&self, fields: &Fields) -> Result<Option<String>> {
        // Most fields have two to four characters.
        let mut out = String::with_capacity(4 * self.0.len());
        for item in self.0.iter() {
            match *item {
                Item::Literal(c) => out.push(c),
                Item::Field { pattern, case, is_compact, ordinal } => match fields.numeric_field(pattern)? {
                    Some((value, width)) => {
                        let width = match fraction_digits(pattern) {
                            Some(_) => width,
                            None if is_compact => 0,
                            None => width + usize::from(value < 0 && pattern != "DD"),
                        };
                        let _ = write!(out, "{value:0width$}");
                        out.extend(ordinal.map(|case| apply_case(ordinal_suffix(value), case)));
                    }
                    None => {
                        let (text, width) = fields.text_field(pattern, is_compact)?;
                        out += &format!(
                            "{:width$}",
                            apply_case(&text, case),
                            width = if is_compact { 0 } else { width }
                        );
                    }
                },
            }
        }
        Ok((!self.0.is_empty()).then_some(out))
    }

    /// Parses `text` into a local time, and its UTC offset if the text has one.
    fn parse(&self, text: &str) -> Result<(i64, Option<i64>)> {
        let mut rest = text;
        let mut parsed = Parsed::default();
        let is_separator = |c: char| c.is_ascii() && !c.is_ascii_alphanumeric();
        for (at, item) in self.0.iter().enumerate() {
            let next = self.0.get(at + 1);
            match *item {
                _ if rest.trim_start().is_empty() => break,
                // Skip only whitespace before `TZH`, so that the offset's sign is not consumed as a
                // separator.
                Item::Literal(c)
                    if is_separator(c) && matches!(next, Some(Item::Field { pattern: "TZH", .. })) =>
                {
                    rest = rest.trim_start();
                }
                Item::Literal(c) if is_separator(c) => rest = rest.strip_prefix(is_separator).unwrap_or(rest),
                Item::Literal(_) => rest = rest.strip_prefix(|_| true).unwrap_or(rest),
                Item::Field { pattern, is_compact, ordinal, .. } => {
                    let precedes_digits = match next {
                        Some(Item::Literal(c)) => c.is_ascii_digit(),
                        Some(Item::Field { pattern, .. }) => {
                            accepted_words(pattern).is_empty() && *pattern != "TZH"
                        }
                        None => false,
                    };
                    let is_fixed_width = precedes_digits && !is_compact && ordinal.is_none();
                    rest = parsed.read(pattern, rest.trim_start(), is_fixed_width)?;
                    rest = ordinal.and_then(|_| rest.get(2..)).unwrap_or(rest).trim_start();
                }
            }
        }
        parsed.wall_clock().map(|wall| (wall, parsed.offset)).ok_or_else(|| field_out_of_range(text))
    }
}

/// The words that a textual pattern accepts, such as the month names. Empty for other patterns.
fn accepted_words(pattern: &str) -> Vec<&'static str> {
    match pattern {
        "MONTH" => MONTHS.to_vec(),
        "MON" => MONTHS.iter().map(|name| &name[..3]).collect(),
        "DAY" => WEEKDAYS.to_vec(),
        "DY" => WEEKDAYS.iter().map(|name| &name[..3]).collect(),
        "AM" | "PM" => vec!["AM", "PM"],
        "A.M." | "P.M." => vec!["A.M.", "P.M."],
        _ => Vec::new(),
    }
}

impl Parsed {
    /// Parses one field, and returns the remaining text. With `is_fixed_width`, the field has exactly the
    /// pattern's width.
    fn read<'a>(&mut self, pattern: &str, text: &'a str, is_fixed_width: bool) -> Result<&'a str> {
        let invalid = || EvalError::new(format!("invalid value \"{text}\" for \"{pattern}\""));

        let words = accepted_words(pattern);
        if !words.is_empty() {
            let starts_text =
                |word: &&str| text.get(..word.len()).is_some_and(|next| next.eq_ignore_ascii_case(word));
            let at = words.iter().position(starts_text).ok_or_else(invalid)?;
            match words.len() {
                12 => self.month = Some(at as i64 + 1),
                2 => self.is_pm = Some(at == 1),
                _ => {}
            }
            return Ok(&text[words[at].len()..]);
        }

        self.is_west |= pattern == "TZH" && text.starts_with('-');
        let text = if pattern == "TZH" { text.trim_start_matches(['+', '-']) } else { text };

        let width = fraction_digits(pattern).unwrap_or(if matches!(pattern, "YYYY" | "DDD") {
            pattern.len()
        } else {
            2
        });
        let digits = split_while(text, |c| c.is_ascii_digit()).0;
        let digits = if is_fixed_width { digits.get(..width).ok_or_else(invalid)? } else { digits };
        let value = i64::from(digits.parse::<i32>().map_err(|_| invalid())?);

        let offset_sign = if self.is_west { -1 } else { 1 };
        match pattern {
            "YY" if value < 100 => self.year = Some(value + if value < 70 { 2000 } else { 1900 }),
            "YYYY" | "YY" => self.year = Some(value),
            "MM" => self.month = Some(value),
            "DD" => self.day = Some(value),
            "DDD" => self.day_of_year = Some(value),
            "HH24" => self.hour = value,
            "HH" | "HH12" => (self.hour, self.is_pm) = (value, self.is_pm.or(Some(false))),
            "MI" => self.minute = value,
            "SS" => self.second = value,
            "MS" => self.micros += value * 10i64.pow(6 - digits.len().min(3) as u32),
            "US" => self.micros += value * 10i64.pow(6 - digits.len().min(6) as u32),
            "TZH" if value < 16 => self.offset = Some(self.offset.unwrap_or(0) + offset_sign * value * HOUR),
            "TZM" if value < 60 => {
                self.offset = Some(self.offset.unwrap_or(0) + offset_sign * value * MINUTE)
            }
            "TZH" | "TZM" => return Err(invalid()),
            _ => return unsupported(pattern),
        }
        Ok(&text[digits.len()..])
    }

    /// The parsed local time. As in PostgreSQL, an omitted or zero month or day is 1, and an omitted year is
    /// 1 BC.
    fn wall_clock(&self) -> Option<i64> {
        let hour = match self.is_pm {
            Some(is_pm) => (1..=12).contains(&self.hour).then(|| self.hour % 12 + 12 * i64::from(is_pm))?,
            None => self.hour,
        };
        let year = self.year.unwrap_or(0);
        let days = match self.day_of_year {
            Some(day) => {
                Some(date_of(year, 1, 1)? + day.max(1) - 1).filter(|days| civil_from_days(*days).0 == year)?
            }
            None => date_of(year, self.month.unwrap_or(1).max(1), self.day.unwrap_or(1).max(1))?,
        };
        let is_valid = hour < 24 && self.minute < 60 && self.second < 60 && self.micros < SECOND;
        is_valid.then(|| days * DAY + hour * HOUR + self.minute * MINUTE + self.second * SECOND + self.micros)
    }
}
