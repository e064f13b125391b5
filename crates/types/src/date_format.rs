//! Java's date and time patterns: `DateTimeFormatter` for timestamps, and `SimpleDateFormat` for strings and
//! epoch seconds.
//!
//! Invariant: a compiled pattern contains only letters that can be formatted. Names are English, and weeks
//! start on Sunday.

use std::fmt::Write as _;
use std::iter::Peekable;
use std::str::Chars;

use chrono::Datelike;
use streamkeeper_text::calendar::{checked_days, civil_from_days, days_from_civil};

use crate::text::time::DAY_MS;
use crate::zone::Zone;

/// The Java class whose pattern syntax and behaviour apply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Style {
    /// `java.time.format.DateTimeFormatter`.
    Formatter,
    /// `java.text.SimpleDateFormat`.
    Simple,
}

#[derive(Debug, Clone)]
enum Item {
    Text(String),
    /// A pattern letter and its repeat count.
    Field(char, usize),
    Optional(Vec<Item>),
}

/// A compiled pattern.
#[derive(Debug, Clone)]
pub struct Pattern {
    items: Vec<Item>,
    style: Style,
    /// The granularity of the formatted text, in nanoseconds: a whole day for a date-only pattern.
    pub resolution: i64,
}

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
const DAYS: [&str; 7] = ["Sunday", "Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday"];

/// A local date and time.
#[derive(Debug, Clone, Copy)]
pub struct Moment {
    /// Days since 1970.
    pub days: i64,
    /// Nanoseconds of the day.
    pub nanos: i64,
    /// The zone's UTC offset, for patterns that print it.
    pub offset_seconds: i64,
}

impl Moment {
    /// Creates a moment from epoch milliseconds.
    pub fn of_millis(ms: i64) -> Self {
        Self { days: ms.div_euclid(DAY_MS), nanos: ms.rem_euclid(DAY_MS) * 1_000_000, offset_seconds: 0 }
    }
}

fn weekday(days: i64) -> i64 {
    (days + 4).rem_euclid(7)
}

fn resolution(items: &[Item]) -> i64 {
    const DAY_NANOS: i64 = DAY_MS * 1_000_000;
    let item_resolutions = items.iter().map(|item| match item {
        Item::Text(_) => DAY_NANOS,
        Item::Optional(items) => resolution(items),
        Item::Field(letter, _) if "GuyYMLdDEecwWFQq".contains(*letter) => DAY_NANOS,
        Item::Field('a' | 'H' | 'k' | 'K' | 'h', _) => 3_600_000_000_000,
        Item::Field('m', _) => 60_000_000_000,
        Item::Field('s', _) => 1_000_000_000,
        Item::Field(..) => 1,
    });
    item_resolutions.min().unwrap_or(DAY_NANOS)
}

impl Pattern {
    /// Compiles a pattern.
    ///
    /// # Errors
    /// When the pattern is invalid, as it would be in Java. The error names the invalid part.
    pub fn new(pattern: &str, style: Style) -> Result<Self, String> {
        let mut chars = pattern.chars().peekable();
        let items = Self::parse_items(&mut chars, style, 0)?;
        if chars.next().is_some() {
            return Err(format!("the pattern '{pattern}' has an unmatched closing bracket"));
        }
        let resolution = resolution(&items);
        Ok(Self { items, style, resolution })
    }

    fn parse_items(chars: &mut Peekable<Chars<'_>>, style: Style, depth: usize) -> Result<Vec<Item>, String> {
        let mut items = Vec::new();
        let mut text = String::new();
        while let Some(&c) = chars.peek() {
            let bracket = style == Style::Formatter && matches!(c, '[' | ']');
            if bracket && c == ']' {
                break;
            }
            if (c.is_ascii_alphabetic() || bracket) && !text.is_empty() {
                items.push(Item::Text(std::mem::take(&mut text)));
            }
            chars.next();
            match c {
                '[' if bracket => {
                    if depth == 16 {
                        return Err("brackets are nested more than 16 deep".into());
                    }
                    items.push(Item::Optional(Self::parse_items(chars, style, depth + 1)?));
                    chars.next();
                }
                '\'' if chars.next_if_eq(&'\'').is_some() => text.push('\''),
                '\'' => loop {
                    match chars.next() {
                        Some('\'') if chars.next_if_eq(&'\'').is_some() => text.push('\''),
                        Some('\'') => break,
                        Some(c) => text.push(c),
                        None => return Err("the pattern has an unterminated quote".into()),
                    }
                },
                '{' | '}' | '#' if style == Style::Formatter => {
                    return Err(format!("the pattern has the reserved character {c}"));
                }
                letter if letter.is_ascii_alphabetic() => {
                    let mut count = 1;
                    while chars.next_if_eq(&letter).is_some() {
                        count += 1;
                    }
                    check_pattern_letter(letter, count, style)?;
                    items.push(Item::Field(letter, count));
                }
                other => text.push(other),
            }
        }
        if !text.is_empty() {
            items.push(Item::Text(text));
        }
        Ok(items)
    }

    /// Returns the first letter of a `DateTimeFormatter` pattern that requires a time zone, if any.
    pub fn needs_zone(&self) -> Option<char> {
        fn find_zone_letter(items: &[Item]) -> Option<char> {
            items.iter().find_map(|item| match item {
                Item::Field(letter @ ('V' | 'z' | 'O' | 'X' | 'x' | 'Z' | 'v'), _) => Some(*letter),
                Item::Optional(items) => find_zone_letter(items),
                _ => None,
            })
        }
        if self.style == Style::Formatter { find_zone_letter(&self.items) } else { None }
    }

    /// Formats `moment` with this pattern, and appends the text to `out`.
    pub fn write(&self, moment: Moment, out: &mut String) {
        self.write_items(&self.items, moment, civil_from_days(moment.days), out);
    }

    fn write_items(&self, items: &[Item], moment: Moment, date: (i64, u32, u32), out: &mut String) {
        for item in items {
            match item {
                Item::Text(text) => out.push_str(text),
                Item::Optional(items) => self.write_items(items, moment, date, out),
                Item::Field(letter, count) => self.write_field((*letter, *count), moment, date, out),
            }
        }
    }

    fn write_field(
        &self,
        (letter, count): (char, usize),
        moment: Moment,
        (year, month, day): (i64, u32, u32),
        out: &mut String,
    ) {
        let seconds = moment.nanos / 1_000_000_000;
        let hour = seconds / 3600;
        let minute = seconds / 60 % 60;

        let number = |out: &mut String, value: i64, width: usize| {
            if value < 0 {
                out.push('-');
            }
            let value = value.unsigned_abs();
            if value < 10 && width <= 2 {
                out.push_str(if width == 2 { "0" } else { "" });
                out.push(char::from(b'0' + value as u8));
            } else {
                let _ = write!(out, "{value:0width$}");
            }
        };
        let name = |out: &mut String, full: &str| match count {
            4 => out.push_str(full),
            5 if self.style == Style::Formatter => out.push_str(&full[..1]),
            _ if count > 4 => out.push_str(full),
            _ => out.push_str(&full[..3]),
        };
        let simple = self.style == Style::Simple;
        let year_text = |out: &mut String, year: i64| {
            if !simple && count > 3 && year.to_string().len() > count {
                out.push('+');
            }
            if count == 2 { number(out, year.rem_euclid(100), 2) } else { number(out, year, count) }
        };

        match letter {
            'G' => out.push_str(match (simple, count, year > 0) {
                (false, 4, true) => "Anno Domini",
                (false, 4, false) => "Before Christ",
                (false, 5, true) => "A",
                (false, 5, false) => "B",
                (_, _, true) => "AD",
                (_, _, false) => "BC",
            }),
            'u' if simple => number(out, (weekday(moment.days) + 6) % 7 + 1, count),
            'y' if year < 1 => year_text(out, 1 - year),
            'u' | 'y' => year_text(out, year),
            'Y' => year_text(out, year_and_week(moment.days).0),
            'M' | 'L' if count > 2 => name(out, MONTHS[month as usize - 1]),
            'M' | 'L' => number(out, i64::from(month), count),
            'd' => number(out, i64::from(day), count),
            'D' => number(out, moment.days - days_from_civil(year, 1, 1) + 1, count),
            'E' => name(out, DAYS[weekday(moment.days) as usize]),
            'e' | 'c' if count > 2 => name(out, DAYS[weekday(moment.days) as usize]),
            'e' | 'c' => number(out, weekday(moment.days) + 1, count),
            'w' => number(out, year_and_week(moment.days).1, count),
            'W' => {
                let start = weekday(days_from_civil(year, month, 1));
                number(out, (i64::from(day) - 1 + start) / 7 + 1, count);
            }
            'F' if simple => number(out, i64::from(day - 1) / 7 + 1, count),
            'F' => number(out, i64::from(day - 1) % 7 + 1, count),
            'Q' | 'q' => {
                let quarter = i64::from(month + 2) / 3;
                match count {
                    3 => out.push_str(&format!("Q{quarter}")),
                    4 => {
                        let suffix = ["st", "nd", "rd", "th"][quarter as usize - 1];
                        out.push_str(&format!("{quarter}{suffix} quarter"));
                    }
                    _ => number(out, quarter, count.min(2)),
                }
            }
            'a' => out.push_str(if hour < 12 { "AM" } else { "PM" }),
            'B' => out.push_str(match (hour, moment.nanos % 3_600_000_000_000) {
                (0, 0) => "midnight",
                (12, 0) => "noon",
                (6..12, _) => "in the morning",
                (12..18, _) => "in the afternoon",
                (18..21, _) => "in the evening",
                _ => "at night",
            }),
            'H' => number(out, hour, count),
            'k' => number(out, (hour + 23) % 24 + 1, count),
            'K' => number(out, hour % 12, count),
            'h' => number(out, (hour + 11) % 12 + 1, count),
            'm' => number(out, minute, count),
            's' => number(out, seconds % 60, count),
            'S' if simple => number(out, moment.nanos / 1_000_000 % 1000, count),
            'S' => out.push_str(&format!("{:09}", moment.nanos % 1_000_000_000)[..count.min(9)]),
            'n' => number(out, moment.nanos % 1_000_000_000, count),
            'N' => number(out, moment.nanos, count),
            'A' => number(out, moment.nanos / 1_000_000, count),
            'X' if moment.offset_seconds == 0 => out.push('Z'),
            _ => {
                let sign = if moment.offset_seconds < 0 { '-' } else { '+' };
                let offset = moment.offset_seconds.unsigned_abs();
                let h = offset / 3600;
                let m = offset / 60 % 60;
                out.push_str(&match (letter, count) {
                    ('X', 1) => format!("{sign}{h:02}"),
                    ('X', 3) => format!("{sign}{h:02}:{m:02}"),
                    ('z', _) if offset == 0 => "UTC".to_owned(),
                    ('z', _) => format!("GMT{sign}{h:02}:{m:02}"),
                    _ => format!("{sign}{h:02}{m:02}"),
                });
            }
        }
    }

    /// Parses a whole text as `DateTimeFormatter` does. Missing fields default to 1970-01-01 00:00:00.
    pub fn read(&self, text: &str) -> Option<ParsedTime> {
        let mut parsed = ParsedDateFields::default();
        let rest = self.read_items(&self.items, text, &mut parsed)?;
        parsed.resolve().filter(|_| rest.is_empty())
    }

    /// Parses a prefix of a text as `SimpleDateFormat` does, and returns the instant in milliseconds.
    pub fn read_instant(&self, text: &str, zone: Zone) -> Option<i64> {
        let mut parsed = ParsedDateFields::default();
        self.read_items(&self.items, text, &mut parsed)?;
        let time = parsed.resolve()?;
        Some(time.instant_ms().unwrap_or_else(|| zone.last_instant(time.local_ms)))
    }

    fn read_items<'t>(
        &self,
        items: &[Item],
        text: &'t str,
        parsed: &mut ParsedDateFields,
    ) -> Option<&'t str> {
        let mut rest = text;
        for (i, item) in items.iter().enumerate() {
            rest = match item {
                Item::Text(text) => rest.strip_prefix(text.as_str())?,
                Item::Optional(items) => {
                    let mut inner = parsed.clone();
                    match self.read_items(items, rest, &mut inner) {
                        Some(after) => {
                            *parsed = inner;
                            after
                        }
                        None => rest,
                    }
                }
                Item::Field(letter, count) => {
                    // With adjacent numeric fields, reserve one digit for each pattern letter of the later
                    // fields.
                    let later = items[i + 1..].iter().map_while(|item| match item {
                        Item::Field(letter, count) if is_number(*letter, *count) => Some(*count),
                        _ => None,
                    });
                    let later_widths: Vec<usize> = later.collect();
                    let reserved_digits = later_widths.iter().sum::<usize>();
                    let follows_number = i > 0
                        && matches!(&items[i - 1], Item::Field(l, c) if is_number(*l, *c))
                        && is_number(*letter, *count);
                    self.read_field((*letter, *count), reserved_digits, follows_number, rest, parsed)?
                }
            };
        }
        Some(rest)
    }

    fn read_field<'t>(
        &self,
        (letter, count): (char, usize),
        reserved_digits: usize,
        follows_number: bool,
        text: &'t str,
        parsed: &mut ParsedDateFields,
    ) -> Option<&'t str> {
        if letter == 'a' {
            parsed.pm = Some(text.get(..2)?.eq_ignore_ascii_case("PM"));
            return text
                .get(..2)
                .filter(|t| t.eq_ignore_ascii_case("AM") || t.eq_ignore_ascii_case("PM"))
                .map(|_| &text[2..]);
        }
        if matches!(letter, 'X' | 'Z' | 'x') {
            let (offset, rest) = read_offset(text)?;
            parsed.offset_seconds = Some(offset);
            return Some(rest);
        }

        if !is_number(letter, count) {
            let names: &[&str] = if matches!(letter, 'M' | 'L') { &MONTHS } else { &DAYS };
            let simple = self.style == Style::Simple;
            let found_name = names.iter().enumerate().find_map(|(i, name)| {
                let full = (simple || count >= 4).then_some(*name);
                let short = (simple || count <= 3).then(|| &name[..3]);
                let is_prefix = |n: &str| text.get(..n.len()).is_some_and(|t| t.eq_ignore_ascii_case(n));
                full.filter(|n| is_prefix(n)).or_else(|| short.filter(|n| is_prefix(n))).map(|n| (i, n.len()))
            });
            let (index, length) = found_name?;
            if matches!(letter, 'M' | 'L') {
                parsed.month = Some(index as i64 + 1);
            }
            return Some(&text[length..]);
        }

        let text = if self.style == Style::Simple { text.trim_start_matches(' ') } else { text };
        let (negative, digits) = match text.strip_prefix('-') {
            Some(digits)
                if !follows_number && (self.style == Style::Simple || matches!(letter, 'y' | 'u')) =>
            {
                (true, digits)
            }
            _ => (false, text),
        };
        let digit_count = digits.bytes().take_while(u8::is_ascii_digit).count();
        let width = match () {
            () if letter == 'S' && self.style == Style::Formatter => digit_count.min(9),
            () if reserved_digits > 0 && !follows_number => {
                digit_count.checked_sub(reserved_digits)?.clamp(1, 9)
            }
            () if follows_number => count.min(digit_count).min(9),
            () => digit_count.min(9),
        };
        let is_too_short = follows_number && width < count && self.style == Style::Formatter;
        if width == 0 || is_too_short {
            return (letter == 'S' && self.style == Style::Formatter).then_some(text);
        }

        let mut value: i64 = digits[..width].parse().ok()?;
        if negative {
            value = -value;
        }
        match letter {
            'y' | 'u' if count == 2 && width == 2 => {
                parsed.year = Some(if self.style == Style::Simple {
                    resolve_two_digit_year(value)
                } else {
                    2000 + value
                });
            }
            'y' | 'u' => parsed.year = Some(value),
            'M' | 'L' => parsed.month = Some(value),
            'd' => parsed.day = Some(value),
            'D' => parsed.day_of_year = Some(value),
            'H' => parsed.hour = Some(value),
            'k' => parsed.hour = Some(if value == 24 { 0 } else { value }),
            'h' | 'K' => parsed.half_day_hour = Some(if value == 12 { 0 } else { value }),
            'm' => parsed.minute = value,
            's' => parsed.second = value,
            // `SimpleDateFormat` counts milliseconds, but more than three digits can only be a fraction.
            'S' if self.style == Style::Simple && width <= 3 => parsed.nanos = value * 1_000_000,
            'S' => parsed.nanos = value * 10i64.pow(9 - width as u32),
            'n' => parsed.nanos = value,
            _ => {}
        }
        Some(&digits[width..])
    }
}

/// Resolves a two-digit year within the century that starts 80 years ago, as `SimpleDateFormat` does.
fn resolve_two_digit_year(two_digits: i64) -> i64 {
    let first = i64::from(chrono::Utc::now().year()) - 80;
    first + (two_digits - first).rem_euclid(100)
}

/// A date and time that exists in the calendar.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ParsedTime {
    /// The milliseconds since 1970, without regard to the offset.
    pub local_ms: i64,
    /// The nanoseconds below the millisecond.
    pub nanos: i64,
    /// The offset from UTC, if the text has one.
    pub offset_seconds: Option<i64>,
}

impl ParsedTime {
    /// The instant in milliseconds, if the text has an offset.
    pub fn instant_ms(self) -> Option<i64> {
        Some(self.local_ms.saturating_sub(self.offset_seconds? * 1000))
    }
}

#[derive(Debug, Clone, Default)]
struct ParsedDateFields {
    year: Option<i64>,
    month: Option<i64>,
    day: Option<i64>,
    day_of_year: Option<i64>,
    hour: Option<i64>,
    half_day_hour: Option<i64>,
    pm: Option<bool>,
    minute: i64,
    second: i64,
    nanos: i64,
    offset_seconds: Option<i64>,
}

impl ParsedDateFields {
    /// Returns `None` if a field is out of range.
    fn resolve(&self) -> Option<ParsedTime> {
        let year = self.year.unwrap_or(1970);
        let days = match self.day_of_year {
            Some(day) => {
                Some(days_from_civil(year, 1, 1) + day - 1).filter(|days| civil_from_days(*days).0 == year)?
            }
            None => checked_days(year, self.month.unwrap_or(1), self.day.unwrap_or(1))?,
        };

        let afternoon = if self.pm == Some(true) { 12 } else { 0 };
        let hour = self.hour.or(self.half_day_hour.map(|hour| hour + afternoon)).unwrap_or(0);
        let limits = [(hour, 24), (self.minute, 60), (self.second, 60), (self.nanos, 1_000_000_000)];
        if !limits.iter().all(|(value, limit)| (0..*limit).contains(value)) {
            return None;
        }

        let millis_of_day = ((hour * 60 + self.minute) * 60 + self.second) * 1000 + self.nanos / 1_000_000;
        Some(ParsedTime {
            local_ms: days.checked_mul(DAY_MS)?.checked_add(millis_of_day)?,
            nanos: self.nanos % 1_000_000,
            offset_seconds: self.offset_seconds,
        })
    }
}

fn is_number(letter: char, count: usize) -> bool {
    match letter {
        'M' | 'L' | 'e' | 'c' | 'Q' | 'q' => count <= 2,
        _ => !matches!(letter, 'G' | 'E' | 'a' | 'B' | 'V' | 'z' | 'O' | 'X' | 'x' | 'Z'),
    }
}

fn read_offset(text: &str) -> Option<(i64, &str)> {
    if let Some(rest) = text.strip_prefix('Z') {
        return Some((0, rest));
    }
    let sign = match text.as_bytes().first()? {
        b'+' => 1,
        b'-' => -1,
        _ => return None,
    };
    let two_digits = |at: usize| text.get(at..at + 2)?.parse::<u32>().ok().map(i64::from);
    let hours = two_digits(1)?;
    let minutes_start = if text.get(3..4) == Some(":") { 4 } else { 3 };
    let (minutes, end) = two_digits(minutes_start).map_or((0, 3), |m| (m, minutes_start + 2));
    Some((sign * (hours * 3600 + minutes * 60), &text[end..]))
}

/// The week-based year and the week number. Weeks start on Sunday, and week 1 contains January 1.
fn year_and_week(days: i64) -> (i64, i64) {
    let year = civil_from_days(days).0;
    let sunday = days - weekday(days);
    let next_year_start = days_from_civil(year + 1, 1, 1);
    if next_year_start - sunday < 7 {
        return (year + 1, 1);
    }
    let year_start = days_from_civil(year, 1, 1);
    (year, (days - year_start + weekday(year_start)) / 7 + 1)
}

fn check_pattern_letter(letter: char, count: usize, style: Style) -> Result<(), String> {
    let simple = style == Style::Simple;
    let max_count = match letter {
        'G' | 'E' | 'M' | 'L' | 'Q' | 'q' if !simple => 5,
        'e' | 'c' if !simple => 5,
        'y' | 'u' | 'Y' if !simple => 19,
        'd' | 'h' | 'H' | 'k' | 'K' | 'm' | 's' | 'w' if !simple => 2,
        'D' if !simple => 3,
        'W' | 'F' | 'a' | 'B' if !simple => 1,
        'S' if !simple => 9,
        'n' | 'N' | 'A' if !simple => 19,
        'V' | 'z' | 'O' | 'X' | 'x' | 'Z' | 'v' if !simple => 5,
        'G' | 'y' | 'Y' | 'M' | 'L' | 'w' | 'W' | 'D' | 'd' | 'F' | 'E' | 'u' | 'a' | 'H' | 'k' | 'K'
        | 'h' | 'm' | 's' | 'S' | 'z' | 'Z' | 'X'
            if simple =>
        {
            64
        }
        _ => return Err(format!("Unknown pattern letter: {letter}")),
    };
    if count > max_count { Err(format!("Too many pattern letters: {letter}")) } else { Ok(()) }
}
