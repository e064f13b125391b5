//! Parses and evaluates POSIX time zone rules for future daylight saving transitions:
//! `CET-1CEST,M3.5.0,M10.5.0/3`.

use streamkeeper_text::calendar::days_from_civil;

use crate::text::time::days_in_month;

const HOUR_SECONDS: i64 = 3600;

/// A POSIX time zone rule, with offsets in seconds.
pub(super) struct Rule {
    standard_offset: i64,
    daylight_saving: Option<DaylightSavingRule>,
}

struct DaylightSavingRule {
    offset: i64,
    start: Transition,
    end: Transition,
}

/// A transition: a day, and seconds since its start in the local time before the transition.
struct Transition {
    day: Day,
    time: i64,
}

enum Day {
    /// A day from 1 to 365, never counting February 29.
    Julian(i64),
    /// A day from 0 to 365, counting February 29.
    OfYear(i64),
    /// The month, the week (5 is the last), and the weekday counted from Sunday.
    Weekday(u32, i64, i64),
}

impl Rule {
    pub(super) fn parse(text: &str) -> Option<Self> {
        let mut rest = text;
        skip_abbreviation(&mut rest)?;
        let standard = -parse_time(&mut rest)?;
        if rest.is_empty() {
            return Some(Self { standard_offset: standard, daylight_saving: None });
        }
        skip_abbreviation(&mut rest)?;
        let offset = if rest.starts_with(',') { standard + HOUR_SECONDS } else { -parse_time(&mut rest)? };
        let start = parse_transition(&mut rest)?;
        let end = parse_transition(&mut rest)?;
        rest.is_empty().then_some(Self {
            standard_offset: standard,
            daylight_saving: Some(DaylightSavingRule { offset, start, end }),
        })
    }

    /// A year's transitions in ascending order, as instants and new offsets in milliseconds.
    pub(super) fn transitions(&self, year: i64) -> Vec<(i64, i64)> {
        let Some(daylight_saving) = &self.daylight_saving else { return Vec::new() };
        let instant_of = |change: &Transition, offset: i64| {
            (change.day.epoch_day(year) * 86_400 + change.time - offset) * 1000
        };
        let mut changes = vec![
            (instant_of(&daylight_saving.start, self.standard_offset), daylight_saving.offset * 1000),
            (instant_of(&daylight_saving.end, daylight_saving.offset), self.standard_offset * 1000),
        ];
        changes.sort_unstable();
        changes
    }
}

impl Day {
    /// This day in `year`, as days since 1970-01-01.
    fn epoch_day(&self, year: i64) -> i64 {
        match *self {
            Self::Julian(day) => {
                let leap = i64::from(day >= 60 && days_in_month(year, 2) == 29);
                days_from_civil(year, 1, 1) + day - 1 + leap
            }
            Self::OfYear(day) => days_from_civil(year, 1, 1) + day,
            Self::Weekday(month, week, weekday) => {
                let first = days_from_civil(year, month, 1);
                let day = (weekday - (first + 4)).rem_euclid(7) + (week - 1) * 7;
                first + if day < i64::from(days_in_month(year, month)) { day } else { day - 7 }
            }
        }
    }
}

/// Skips a zone abbreviation: letters, or any text in `<>`.
fn skip_abbreviation(rest: &mut &str) -> Option<()> {
    let end = match rest.strip_prefix('<') {
        Some(quoted) => quoted.find('>')? + 2,
        None => rest.find(|c: char| !c.is_ascii_alphabetic()).unwrap_or(rest.len()),
    };
    *rest = &rest[end..];
    (end >= 3).then_some(())
}

fn parse_number(rest: &mut &str, range: std::ops::RangeInclusive<i64>) -> Option<i64> {
    let end = rest.find(|c: char| !c.is_ascii_digit()).unwrap_or(rest.len());
    let value = rest[..end].parse().ok().filter(|value| range.contains(value));
    *rest = &rest[end..];
    value
}

/// Parses `[+-]h[:m[:s]]` into seconds.
fn parse_time(rest: &mut &str) -> Option<i64> {
    let sign = if rest.starts_with('-') { -1 } else { 1 };
    *rest = rest.strip_prefix(['+', '-']).unwrap_or(rest);
    let mut seconds = parse_number(rest, 0..=167)? * HOUR_SECONDS;
    for unit in [60, 1] {
        let Some(part) = rest.strip_prefix(':') else { break };
        *rest = part;
        seconds += parse_number(rest, 0..=59)? * unit;
    }
    Some(sign * seconds)
}

/// Parses a transition, `,day[/time]`. The time defaults to 02:00.
fn parse_transition(rest: &mut &str) -> Option<Transition> {
    *rest = rest.strip_prefix(',')?;
    let mut part = |prefix: char, range| {
        *rest = rest.strip_prefix(prefix)?;
        parse_number(rest, range)
    };
    let day = if let Some(day) = part('J', 1..=365) {
        Day::Julian(day)
    } else if let Some(month) = part('M', 1..=12) {
        Day::Weekday(month as u32, part('.', 1..=5)?, part('.', 0..=6)?)
    } else {
        Day::OfYear(parse_number(rest, 0..=365)?)
    };
    let Some(clock) = rest.strip_prefix('/') else { return Some(Transition { day, time: 2 * HOUR_SECONDS }) };
    *rest = clock;
    Some(Transition { day, time: parse_time(rest)? })
}
