//! Time zones, by the names and offsets that Java accepts, with the rules of this machine.
//!
//! Invariant: a zone's rules are read once per process, from the system's time zone data, unless that is
//! missing or older than the built-in data.

mod database;
mod rules;

use std::cell::Cell;
use std::fmt;
use std::str::FromStr;

use chrono::{NaiveDateTime, TimeDelta};

use self::rules::{Rules, Span};
use crate::text::time::DAY_MS;

const HOUR_MS: i64 = 3_600_000;

/// A time zone: a fixed offset, or a named zone with rules.
#[derive(Clone, Copy)]
pub struct Zone(Kind);

#[derive(Clone, Copy)]
enum Kind {
    /// A fixed UTC offset in milliseconds.
    Fixed(i64),
    /// A named zone whose UTC offset changes over time.
    Varying(&'static Rules),
}

/// The error for an invalid time zone name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("it must be a zone such as Europe/Berlin, or an offset such as GMT+08:00")]
pub struct UnknownZone;

impl Zone {
    /// Coordinated Universal Time.
    pub const UTC: Self = Self(Kind::Fixed(0));

    fn new(rules: &'static Rules) -> Self {
        Self(rules.fixed_offset().map_or(Kind::Varying(rules), Kind::Fixed))
    }

    fn span(self, instant: i64) -> Span {
        match self.0 {
            Kind::Fixed(offset) => Span { from: i64::MIN, until: i64::MAX, offset },
            Kind::Varying(rules) => rules.span(instant),
        }
    }

    /// The UTC offset at an instant, both in milliseconds.
    pub fn offset_ms(self, instant: i64) -> i64 {
        self.span(instant).offset
    }

    /// Returns a caching version of [`Self::offset_ms`], for instants that mostly lie between the same two
    /// transitions.
    pub fn offsets(self) -> impl Fn(i64) -> i64 {
        let last = Cell::new(Span { from: 0, until: 0, offset: 0 });
        move |instant| {
            let mut span = last.get();
            if !(span.from..span.until).contains(&instant) {
                span = self.span(instant);
                last.set(span);
            }
            span.offset
        }
    }

    /// Converts a UTC time to local time.
    pub fn local(self, utc: NaiveDateTime) -> NaiveDateTime {
        let offset = self.offset_ms(utc.and_utc().timestamp_millis());
        utc.checked_add_signed(TimeDelta::milliseconds(offset)).unwrap_or(utc)
    }

    /// The instants of a local time under the offsets before and after a nearby transition. The two instants
    /// are equal if there is no transition. The first instant is the earlier one in an overlap, and the later
    /// one in a gap.
    fn candidate_instants(self, local: i64) -> (i64, i64) {
        if let Kind::Fixed(offset) = self.0 {
            let instant = local.saturating_sub(offset);
            return (instant, instant);
        }
        let before = local.saturating_sub(self.offset_ms(local.saturating_sub(DAY_MS)));
        let after = local.saturating_sub(self.offset_ms(local.saturating_add(DAY_MS)));
        match (self.has_local_time(before, local), self.has_local_time(after, local)) {
            (true, false) => (before, before),
            (false, true) => (after, after),
            _ => (before, after),
        }
    }

    fn has_local_time(self, instant: i64, local: i64) -> bool {
        instant.saturating_add(self.offset_ms(instant)) == local
    }

    /// Resolves a local time as `java.time` does: to the earlier instant in an overlap, and shifted forward
    /// by the gap's length in a gap.
    pub fn first_instant(self, local: i64) -> i64 {
        self.candidate_instants(local).0
    }

    /// Resolves a local time as `java.text` and `java.util` do: to the later instant in an overlap. A gap is
    /// resolved as by [`Self::first_instant`].
    pub fn last_instant(self, local: i64) -> i64 {
        let (before, after) = self.candidate_instants(local);
        before.max(after)
    }

    /// The instant of the transition that skips a local time; `None` if that time is not in a gap.
    pub fn gap(self, local: i64) -> Option<i64> {
        let (late, early) = self.candidate_instants(local);
        if early >= late {
            return None;
        }
        // Search for the only transition between the two instants.
        let mut from = early;
        let mut until = late;
        let offset = self.offset_ms(early);
        while until - from > 1 {
            let middle = from + (until - from) / 2;
            if self.offset_ms(middle) == offset { from = middle } else { until = middle }
        }
        Some(until)
    }

    /// Looks up an IANA name, ignoring case as PostgreSQL does.
    pub fn named_ignoring_case(name: &str) -> Option<Self> {
        database::rules(name).map(Self::new)
    }

    /// Parses a name as `java.util.TimeZone` does: legacy three-letter ids are accepted, and an unknown name
    /// means UTC.
    pub fn of_any(name: &str) -> Self {
        Self::of_java_name(name).unwrap_or(Self::UTC)
    }

    /// Like [`Self::of_any`], but `None` for an unknown name.
    pub fn of_java_name(name: &str) -> Option<Self> {
        if let Some(offset) = parse_offset(name, 24 * HOUR_MS - 1) {
            return Some(Self(Kind::Fixed(offset)));
        }
        let full_name = SHORT_IDS.iter().find(|(short, _)| *short == name).map_or(name, |(_, name)| name);
        full_name.parse().ok()
    }
}

impl Default for Zone {
    fn default() -> Self {
        Self::UTC
    }
}

impl FromStr for Zone {
    type Err = UnknownZone;

    fn from_str(name: &str) -> Result<Self, UnknownZone> {
        if let Some(offset) = parse_offset(name, 18 * HOUR_MS) {
            return Ok(Self(Kind::Fixed(offset)));
        }
        database::rules(name).filter(|rules| rules.name == name).map(Self::new).ok_or(UnknownZone)
    }
}

impl PartialEq for Zone {
    fn eq(&self, other: &Self) -> bool {
        match (self.0, other.0) {
            (Kind::Fixed(a), Kind::Fixed(b)) => a == b,
            (Kind::Varying(a), Kind::Varying(b)) => std::ptr::eq(a, b),
            _ => false,
        }
    }
}

impl fmt::Display for Zone {
    /// Prints a name that parses to the same zone.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Kind::Fixed(0) => f.write_str("UTC"),
            Kind::Fixed(offset) => {
                let sign = if offset < 0 { '-' } else { '+' };
                let seconds = offset.unsigned_abs() / 1000;
                write!(f, "GMT{sign}{:02}:{:02}", seconds / 3600, seconds / 60 % 60)?;
                if seconds % 60 == 0 { Ok(()) } else { write!(f, ":{:02}", seconds % 60) }
            }
            Kind::Varying(rules) => f.write_str(&rules.name),
        }
    }
}

impl fmt::Debug for Zone {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Parses an offset such as `Z`, `+08:00`, `GMT+8` or `UTC-0330` into milliseconds, up to `max_offset`.
fn parse_offset(name: &str, max_offset: i64) -> Option<i64> {
    let prefixes = ["UTC", "GMT", "UT"];
    let text = prefixes.iter().find_map(|prefix| name.strip_prefix(prefix)).unwrap_or(name);
    if text.is_empty() || name == "Z" {
        return (!name.is_empty()).then_some(0);
    }
    let (sign, digits) = match text.as_bytes() {
        [b'+', digits @ ..] => (1, digits),
        [b'-', digits @ ..] => (-1, digits),
        _ => return None,
    };
    let two_digits = |digits: &[u8]| match digits {
        [a @ b'0'..=b'5', b @ b'0'..=b'9'] => Some(i64::from(a - b'0') * 10 + i64::from(b - b'0')),
        _ => None,
    };
    let (hours, minutes, seconds) = match digits {
        [h] => (two_digits(&[b'0', *h])?, 0, 0),
        [h, b':', minutes @ ..] => (two_digits(&[b'0', *h])?, two_digits(minutes)?, 0),
        [h1, h2] => (two_digits(&[*h1, *h2])?, 0, 0),
        [h1, h2, b':', m1, m2] | [h1, h2, m1, m2] => (two_digits(&[*h1, *h2])?, two_digits(&[*m1, *m2])?, 0),
        [h1, h2, b':', m1, m2, b':', seconds @ ..] | [h1, h2, m1, m2, seconds @ ..] => {
            (two_digits(&[*h1, *h2])?, two_digits(&[*m1, *m2])?, two_digits(seconds)?)
        }
        _ => return None,
    };
    let offset = ((hours * 60 + minutes) * 60 + seconds) * 1000;
    (offset <= max_offset).then_some(sign * offset)
}

/// Java's legacy short zone ids.
const SHORT_IDS: &[(&str, &str)] = &[
    ("ACT", "Australia/Darwin"),
    ("AET", "Australia/Sydney"),
    ("AGT", "America/Argentina/Buenos_Aires"),
    ("ART", "Africa/Cairo"),
    ("AST", "America/Anchorage"),
    ("BET", "America/Sao_Paulo"),
    ("BST", "Asia/Dhaka"),
    ("CAT", "Africa/Harare"),
    ("CNT", "America/St_Johns"),
    ("CST", "America/Chicago"),
    ("CTT", "Asia/Shanghai"),
    ("EAT", "Africa/Addis_Ababa"),
    ("ECT", "Europe/Paris"),
    ("IET", "America/Indiana/Indianapolis"),
    ("IST", "Asia/Kolkata"),
    ("JST", "Asia/Tokyo"),
    ("MIT", "Pacific/Apia"),
    ("NET", "Asia/Yerevan"),
    ("NST", "Pacific/Auckland"),
    ("PLT", "Asia/Karachi"),
    ("PNT", "America/Phoenix"),
    ("PRT", "America/Puerto_Rico"),
    ("PST", "America/Los_Angeles"),
    ("SST", "Pacific/Guadalcanal"),
    ("VST", "Asia/Ho_Chi_Minh"),
];

#[cfg(test)]
mod tests;
