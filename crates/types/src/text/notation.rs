//! Normalizes localized numbers and dates, as written by people, spreadsheets and programs, to the form that
//! the formats parse.
//!
//! Invariant: a value is rewritten only if nothing is lost except a currency symbol, a percent sign and digit
//! group separators.

use streamkeeper_text::calendar::days_from_civil;

/// The number and date notation of a text; `None` means the standard machine-readable form.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Notation {
    /// The decimal separator.
    pub decimal: Option<u8>,
    pub dates: Option<DateOrder>,
}

impl Notation {
    /// Swaps the decimal separator between point and comma.
    pub fn with_other_decimal(self) -> Self {
        Self { decimal: Some(if self.decimal == Some(b',') { b'.' } else { b',' }), ..self }
    }
}

/// The order of the three numbers in a date. A date with dots always starts with the day, and a four-digit
/// first number is always the year.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DateOrder {
    Ymd,
    Dmy,
    Mdy,
}

impl DateOrder {
    pub const ALL: [(&'static str, Self); 3] = [("YMD", Self::Ymd), ("DMY", Self::Dmy), ("MDY", Self::Mdy)];

    pub fn name(self) -> &'static str {
        Self::ALL.iter().find(|(_, order)| *order == self).map_or("", |(name, _)| name)
    }
}

/// The unit of a number, if it has one: `%` or a currency code.
pub type Unit = Option<&'static str>;

/// Currency symbols and their codes.
const CURRENCIES: [(&str, &str); 40] = [
    ("€", "EUR"),
    ("EUR", "EUR"),
    ("Euro", "EUR"),
    ("US$", "USD"),
    ("USD", "USD"),
    ("$", "USD"),
    ("£", "GBP"),
    ("GBP", "GBP"),
    ("CHF", "CHF"),
    ("SFr.", "CHF"),
    ("Fr.", "CHF"),
    ("¥", "JPY"),
    ("JPY", "JPY"),
    ("CNY", "CNY"),
    ("RMB", "CNY"),
    ("₹", "INR"),
    ("INR", "INR"),
    ("₽", "RUB"),
    ("RUB", "RUB"),
    ("₺", "TRY"),
    ("TRY", "TRY"),
    ("₩", "KRW"),
    ("₴", "UAH"),
    ("₪", "ILS"),
    ("R$", "BRL"),
    ("BRL", "BRL"),
    ("CA$", "CAD"),
    ("CAD", "CAD"),
    ("A$", "AUD"),
    ("AUD", "AUD"),
    ("SEK", "SEK"),
    ("NOK", "NOK"),
    ("DKK", "DKK"),
    ("kr.", "kr"),
    ("kr", "kr"),
    ("PLN", "PLN"),
    ("zł", "PLN"),
    ("Kč", "CZK"),
    ("CZK", "CZK"),
    ("Ft", "HUF"),
];

/// Appends a number in machine-readable form: with a decimal comma, `1.234,50- €` becomes `-1234.5`. Returns
/// `None`, and appends nothing, if the text is not a number.
pub fn number(text: &[u8], decimal: u8, out: &mut Vec<u8>) -> Option<Unit> {
    let mut rest = std::str::from_utf8(text).ok()?.trim();
    let mut is_negative = false;
    let mut unit = None;
    if let Some(inner) = rest.strip_prefix('(').and_then(|rest| rest.strip_suffix(')')) {
        (is_negative, rest) = (true, inner.trim());
    }

    // Strip the sign and the currency before the digits, in either order.
    for _ in 0..2 {
        if rest.starts_with(|c: char| c.is_ascii_digit()) {
            break;
        }
        if !is_negative && let Some(after) = rest.strip_prefix(['-', '\u{2212}']) {
            (is_negative, rest) = (true, after.trim_start());
        } else if let Some((after, code)) =
            CURRENCIES.iter().find_map(|(sign, code)| Some((rest.strip_prefix(sign)?, *code)))
        {
            (unit, rest) = (Some(code), after.trim_start());
        }
    }

    // Strip the sign and the unit after the digits.
    for _ in 0..2 {
        if rest.ends_with(|c: char| c.is_ascii_digit()) {
            break;
        }
        let without_zero_cents = [",-", ",--", ",\u{2013}"].iter().find_map(|end| rest.strip_suffix(end));
        if decimal == b','
            && let Some(before) = without_zero_cents
        {
            // Strip the dash that stands for zero cents in a price.
            rest = before;
        } else if !is_negative && let Some(before) = rest.strip_suffix(['-', '\u{2212}']) {
            (is_negative, rest) = (true, before.trim_end());
        } else if unit.is_none()
            && let Some(before) = rest.strip_suffix('%')
        {
            (unit, rest) = (Some("%"), before.trim_end());
        } else if unit.is_none()
            && let Some((before, code)) =
                CURRENCIES.iter().find_map(|(sign, code)| Some((rest.strip_suffix(sign)?, *code)))
        {
            (unit, rest) = (Some(code), before.trim_end());
        }
    }

    let start = out.len();
    if is_negative {
        out.push(b'-');
    }
    if append_normalized_digits(rest, char::from(decimal), out).is_none() {
        out.truncate(start);
        return None;
    }
    Some(unit)
}

/// Whether a text is the dash that accounting formats use in place of a number, with an optional currency.
#[inline]
pub fn is_dash(text: &[u8]) -> bool {
    let Some(mut rest) = std::str::from_utf8(text).ok().map(str::trim) else { return false };
    if let Some((sign, _)) =
        CURRENCIES.iter().find(|(sign, _)| rest.starts_with(sign) || rest.ends_with(sign))
    {
        rest = rest.strip_prefix(sign).or_else(|| rest.strip_suffix(sign)).unwrap_or(rest).trim();
    }
    matches!(rest, "-" | "\u{2013}" | "\u{2014}" | "\u{2212}")
}

/// Appends the digits without thousands separators, and with a decimal point.
fn append_normalized_digits(text: &str, decimal: char, out: &mut Vec<u8>) -> Option<()> {
    let (mantissa, exponent) = match text.find(['e', 'E']) {
        Some(at) => (&text[..at], Some(&text[at + 1..])),
        None => (text, None),
    };
    // With an exponent, take a point or comma as the decimal separator. Such a number is machine-generated,
    // and has no thousands separators.
    let decimal = exponent.and_then(|_| mantissa.chars().find(|c| matches!(c, '.' | ','))).unwrap_or(decimal);
    let (integer_part, fraction) = match mantissa.split_once(decimal) {
        Some((integer_part, fraction)) => (integer_part, Some(fraction)),
        None => (mantissa, None),
    };

    let all_digits = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    match integer_part.chars().find(|c| !c.is_ascii_digit()) {
        None => out.extend_from_slice(integer_part.as_bytes()),
        Some(separator) => {
            let is_known_separator =
                matches!(separator, '.' | ',' | ' ' | '\'' | '\u{2019}' | '\u{a0}' | '\u{202f}' | '\u{2009}');
            let mut groups = integer_part.split(separator);
            let first = groups.next().filter(|first| all_digits(first) && first.len() <= 3)?;
            // A number with thousands separators cannot start with 0.
            if !is_known_separator || separator == decimal || first.starts_with('0') {
                return None;
            }
            out.extend_from_slice(first.as_bytes());
            let mut groups = groups.peekable();
            while let Some(group) = groups.next() {
                // In Indian digit grouping, only the last group has three digits.
                let is_lakh =
                    separator == ',' && first.len() <= 2 && group.len() == 2 && groups.peek().is_some();
                if !all_digits(group) || (group.len() != 3 && !is_lakh) {
                    return None;
                }
                out.extend_from_slice(group.as_bytes());
            }
        }
    }

    if let Some(fraction) = fraction {
        if !all_digits(fraction) {
            return None;
        }
        out.push(b'.');
        out.extend_from_slice(fraction.as_bytes());
    } else if integer_part.is_empty() {
        return None;
    }
    if let Some(exponent) = exponent {
        if !all_digits(exponent.strip_prefix(['+', '-']).unwrap_or(exponent)) {
            return None;
        }
        out.push(b'E');
        out.extend_from_slice(exponent.as_bytes());
    }
    Some(())
}

/// Prefixes of the month names in common languages.
const MONTHS: [&[&str]; 12] = [
    &["jan", "jän", "ene", "gen"],
    &["feb", "fév", "fev"],
    &["mar", "mär", "mrz", "maa", "mrt"],
    &["apr", "avr", "abr"],
    &["may", "mai", "mei", "mag"],
    &["jun", "juin", "giu"],
    &["jul", "juil", "lug"],
    &["aug", "aoû", "aou", "ago"],
    &["sep", "set"],
    &["oct", "okt", "ott", "out"],
    &["nov"],
    &["dec", "dez", "déc", "dic"],
];

const WEEKDAYS: [&str; 14] =
    ["mon", "tue", "wed", "thu", "fri", "sat", "sun", "mo", "di", "mi", "do", "fr", "sa", "so"];

struct Cursor<'a>(&'a str);

impl<'a> Cursor<'a> {
    fn take(&mut self, is_part: impl Fn(char) -> bool) -> &'a str {
        let end = self.0.find(|c| !is_part(c)).unwrap_or(self.0.len());
        let (taken, rest) = self.0.split_at(end);
        self.0 = rest;
        taken
    }

    /// Parses a number whose length is within `digits`. Returns its value and length.
    fn parse_digits(&mut self, digits: std::ops::RangeInclusive<usize>) -> Option<(u32, usize)> {
        let taken = self.take(|c| c.is_ascii_digit());
        if !digits.contains(&taken.len()) {
            return None;
        }
        Some((taken.parse().ok()?, taken.len()))
    }

    fn consume(&mut self, text: &str) -> bool {
        let rest = self.0.strip_prefix(text);
        self.0 = rest.unwrap_or(self.0);
        rest.is_some()
    }

    fn parse_month_name(&mut self) -> Option<u32> {
        let name = self.take(char::is_alphabetic).to_lowercase();
        self.consume(".");
        let has_prefix = |prefixes: &[&str]| prefixes.iter().any(|start| name.starts_with(start));
        // Test the longer prefix first, because some month names start alike.
        let found = if name.starts_with("juil") {
            Some(6)
        } else {
            MONTHS.iter().position(|prefixes| has_prefix(prefixes))
        };
        found.map(|at| at as u32 + 1)
    }

    /// Parses a date into days since 1970.
    fn parse_date(&mut self, order: DateOrder) -> Option<i64> {
        if self.0.starts_with(char::is_alphabetic) {
            let before = self.0;
            let word = self.take(char::is_alphabetic).to_lowercase();
            if WEEKDAYS.contains(&word.as_str())
                || WEEKDAYS.iter().any(|day| word.len() > 4 && word.starts_with(day))
            {
                self.consume(".");
                self.consume(",");
                self.0 = self.0.trim_start();
            } else {
                self.0 = before;
            }
        }

        if self.0.starts_with(char::is_alphabetic) {
            // The date starts with a month name, as in `Dec 31, 2025`.
            let month = self.parse_month_name()?;
            self.0 = self.0.trim_start_matches([' ', '-']);
            let (day, _) = self.parse_digits(1..=2)?;
            self.consume(",");
            self.0 = self.0.trim_start_matches([' ', '-']);
            return self.parse_trailing_year(day, month, true);
        }

        let (first, length) = self.parse_digits(1..=8)?;
        if length == 8 && self.0.starts_with('T') {
            return epoch_days(first / 10_000, first / 100 % 100, first % 100);
        }
        let separator =
            self.0.chars().next().filter(|separator| matches!(separator, '-' | '/' | '.' | ' '))?;
        self.0 = &self.0[1..];
        if separator == '.' {
            self.consume(" ");
        }

        let has_month_name = self.0.starts_with(char::is_alphabetic);
        let (second, digits) =
            if has_month_name { (self.parse_month_name()?, 0) } else { self.parse_digits(1..=2)? };
        // After a month name, accept a space in place of the separator: `31. December 2025`, `31-Dec 2025`.
        let has_space = has_month_name && self.consume(" ");
        if !has_space {
            self.0 = self.0.strip_prefix(separator)?;
            if separator == '.' {
                self.consume(" ");
            }
        }

        // Restrict two-digit years, because 1.10.15 is more likely a version number, and 10-12-25 an
        // identifier.
        let allows_short_year = match separator {
            '.' if !has_month_name => length == 2 && digits == 2,
            '-' => has_month_name,
            _ => true,
        };
        match (length, order) {
            (4, _) => {
                let (day, _) = self.parse_digits(1..=2)?;
                epoch_days(first, second, day)
            }
            (1 | 2, _) if has_month_name || separator == '.' => {
                self.parse_trailing_year(first, second, allows_short_year)
            }
            (1 | 2, DateOrder::Dmy) if separator != ' ' => {
                self.parse_trailing_year(first, second, allows_short_year)
            }
            (1 | 2, DateOrder::Mdy) if separator != ' ' => {
                self.parse_trailing_year(second, first, allows_short_year)
            }
            _ => None,
        }
    }

    /// Parses the year after a day and a month. With `may_be_short`, a two-digit year gets the century that
    /// spreadsheets assume.
    fn parse_trailing_year(&mut self, day: u32, month: u32, may_be_short: bool) -> Option<i64> {
        self.consume("'");
        let year = match self.parse_digits(2..=4)? {
            (year, 2) if may_be_short => year + if year < 30 { 2000 } else { 1900 },
            (year, 4) => year,
            _ => return None,
        };
        epoch_days(year, month, day)
    }

    /// Parses a time into nanoseconds of the day.
    fn parse_time(&mut self) -> Option<i64> {
        let (mut hour, length) = self.parse_digits(1..=6)?;
        let (minute, mut second, mut nanos) = match length {
            6 => (hour / 100 % 100, hour % 100, 0),
            4 => (hour % 100, 0, 0),
            1 | 2 if self.consume(":") => (self.parse_digits(2..=2)?.0, 0, 0),
            _ => return None,
        };
        match length {
            6 => hour /= 10_000,
            4 => hour /= 100,
            _ if self.consume(":") => second = self.parse_digits(2..=2)?.0,
            _ => {}
        }

        if self.consume(".") || self.consume(",") {
            let digits = self.take(|c| c.is_ascii_digit());
            if digits.len() > 9 {
                return None;
            }
            let fraction: i64 = digits.parse().ok()?;
            nanos = fraction * 10i64.pow(9 - digits.len() as u32);
        }

        let before = self.0;
        let suffix = self.0.trim_start().to_ascii_lowercase();
        let meridiems = [("am", 0), ("a.m.", 0), ("pm", 12), ("p.m.", 12)].into_iter();
        if let Some((name, hours)) = meridiems.clone().find(|(name, _)| suffix.starts_with(name)) {
            if !(1..=12).contains(&hour) {
                return None;
            }
            hour = hour % 12 + hours;
            self.0 = &before.trim_start()[name.len()..];
        } else if suffix == "uhr" {
            self.0 = "";
        }

        (hour < 24 && minute < 60 && second < 60).then_some(())?;
        Some(i64::from(hour * 3600 + minute * 60 + second) * 1_000_000_000 + nanos)
    }

    /// Parses a UTC offset in minutes. `Some(None)` means that the text has none.
    fn parse_utc_offset(&mut self) -> Option<Option<i64>> {
        self.0 = self.0.trim_start();
        if self.0.is_empty() {
            return Some(None);
        }
        let is_utc = ["Z", "z", "UTC", "GMT"].iter().any(|name| self.consume(name));
        let sign = match self.0.chars().next() {
            None if is_utc => return Some(Some(0)),
            Some('+') => 1,
            Some('-' | '\u{2212}') => -1,
            _ => return None,
        };
        self.0 = &self.0[self.0.chars().next()?.len_utf8()..];
        let (hours, minutes) = match self.parse_digits(1..=4)? {
            (hours, 1 | 2) if self.consume(":") => (hours, self.parse_digits(2..=2)?.0),
            (hours, 1 | 2) => (hours, 0),
            (hhmm, 4) => (hhmm / 100, hhmm % 100),
            _ => return None,
        };
        // Skip the zone name in brackets that Java's `ZonedDateTime` appends.
        if self.0.starts_with('[') && self.0.ends_with(']') {
            self.0 = "";
        }
        (hours <= 18 && minutes < 60).then_some(Some(sign * i64::from(hours * 60 + minutes)))
    }
}

/// The days since 1970, if the date is valid.
fn epoch_days(year: u32, month: u32, day: u32) -> Option<i64> {
    let is_valid = (1..=9999).contains(&year) && (1..=12).contains(&month) && (1..=31).contains(&day);
    if !is_valid {
        return None;
    }

    let days = days_from_civil(i64::from(year), month, day);
    (streamkeeper_text::calendar::civil_from_days(days) == (i64::from(year), month, day)).then_some(days)
}

/// Parses a date or timestamp. Returns the days since 1970, the nanoseconds of the day if there is a time,
/// and whether they are in UTC because the text has an offset.
pub fn moment(text: &[u8], order: DateOrder) -> Option<(i64, Option<i64>, bool)> {
    const DAY_NANOS: i64 = 86_400_000_000_000;
    let text = std::str::from_utf8(text).ok()?.trim();
    if text.len() < 6 || text.len() > 80 {
        return None;
    }

    let mut cursor = Cursor(text);
    let days = cursor.parse_date(order)?;
    if cursor.0.is_empty() {
        return Some((days, None, false));
    }

    let has_separator =
        cursor.consume("T") || cursor.consume("t") || cursor.consume(", ") || cursor.consume(" ");
    has_separator.then_some(())?;
    cursor.0 = cursor.0.trim_start();
    let nanos = cursor.parse_time()?;
    let offset = cursor.parse_utc_offset()?;
    cursor.0.is_empty().then_some(())?;

    let Some(offset) = offset else { return Some((days, Some(nanos), false)) };
    let nanos = nanos - offset * 60_000_000_000;
    let days = days + nanos.div_euclid(DAY_NANOS);
    (days_from_civil(1, 1, 1)..=days_from_civil(9999, 12, 31)).contains(&days).then_some(())?;
    Some((days, Some(nanos.rem_euclid(DAY_NANOS)), true))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::text::time::{write_date, write_time};

    #[test]
    fn localized_numbers_are_normalized() {
        let read = |text: &str, decimal| {
            let mut out = Vec::new();
            let unit = number(text.as_bytes(), decimal, &mut out)?;
            Some(String::from_utf8(out).unwrap() + unit.unwrap_or_default())
        };
        for (text, comma, point) in [
            ("1234", Some("1234"), Some("1234")),
            ("1.234,50", Some("1234.50"), None),
            ("1,234.50", None, Some("1234.50")),
            ("1.234", Some("1234"), Some("1.234")),
            ("0.125", None, Some("0.125")),
            ("1 234\u{a0}567,5", None, None),
            ("1\u{a0}234\u{a0}567,5", Some("1234567.5"), None),
            ("1'234.50", None, Some("1234.50")),
            ("12,34,567", None, Some("1234567")),
            ("-5,5 €", Some("-5.5EUR"), None),
            ("$ 1,234", Some("1.234USD"), Some("1234USD")),
            ("-$5", Some("-5USD"), Some("-5USD")),
            ("(1.5)", None, Some("-1.5")),
            ("1,5-", Some("-1.5"), None),
            ("\u{2212}3", Some("-3"), Some("-3")),
            ("12,5 %", Some("12.5%"), None),
            ("19,-", Some("19"), None),
            ("1,5E+03", Some("1.5E+03"), Some("1.5E+03")),
            ("1.005E+03", Some("1.005E+03"), Some("1.005E+03")),
            ("+49123", None, None),
            ("12 kg", None, None),
            ("31.12.2025", None, None),
            ("", None, None),
            ("-", None, None),
            ("€", None, None),
            ("1.2.3", None, None),
        ] {
            assert_eq!(read(text, b',').as_deref(), comma, "{text} with a decimal comma");
            assert_eq!(read(text, b'.').as_deref(), point, "{text} with a decimal point");
        }
    }

    #[test]
    fn accounting_dash_is_distinguished_from_a_minus_sign() {
        assert!(["-", " -   € ", "$ -", "\u{2013}"].iter().all(|text| is_dash(text.as_bytes())));
        assert!(!["", "-5", "--", "€"].iter().any(|text| is_dash(text.as_bytes())));
    }

    #[test]
    fn localized_and_machine_readable_times_are_parsed() {
        let read = |text: &str, order| {
            let (days, nanos, is_utc) = moment(text.as_bytes(), order)?;
            let mut out = Vec::new();
            write_date(days, &mut out);
            if let Some(nanos) = nanos {
                out.push(b' ');
                write_time(nanos, &mut out);
            }
            Some(String::from_utf8(out).unwrap() + if is_utc { "Z" } else { "" })
        };
        for (text, expected) in [
            ("2025-12-31", "2025-12-31"),
            ("2025/12/31", "2025-12-31"),
            ("31.12.2025", "2025-12-31"),
            ("01.02.25", "2025-02-01"),
            ("1. 2. 2025", "2025-02-01"),
            ("31-Dec-25", "2025-12-31"),
            ("31. Dezember 2025", "2025-12-31"),
            ("5 juillet 2025", "2025-07-05"),
            ("5 juin 2025", "2025-06-05"),
            ("Dec 31, 2025", "2025-12-31"),
            ("Wed, 31 Dec 2025 10:00:00 GMT", "2025-12-31 10:00:00Z"),
            ("2025-01-01T10:00:00", "2025-01-01 10:00:00"),
            ("2025-01-01T10:00", "2025-01-01 10:00:00"),
            ("2025-01-01T10:00:00Z", "2025-01-01 10:00:00Z"),
            ("2025-01-01T00:30:00.250+01:00", "2024-12-31 23:30:00.25Z"),
            ("2025-01-01 10:00:00+0530", "2025-01-01 04:30:00Z"),
            ("2025-01-01 10:00:00 -05", "2025-01-01 15:00:00Z"),
            ("2025-01-01T10:00+01:00[Europe/Berlin]", "2025-01-01 09:00:00Z"),
            ("20250101T100000Z", "2025-01-01 10:00:00Z"),
            ("31.12.2025 14:30", "2025-12-31 14:30:00"),
            ("31.12.2025 14:30 Uhr", "2025-12-31 14:30:00"),
            ("2025-12-31 1:30 PM", "2025-12-31 13:30:00"),
            ("2025-12-31 12:05 a.m.", "2025-12-31 00:05:00"),
        ] {
            for (name, order) in DateOrder::ALL {
                assert_eq!(read(text, order).as_deref(), Some(expected), "{text} in {name}");
            }
        }
        assert_eq!(read("12/31/2025", DateOrder::Mdy).as_deref(), Some("2025-12-31"));
        assert_eq!(read("1/2/25 9:05", DateOrder::Dmy).as_deref(), Some("2025-02-01 09:05:00"));
        for bad in [
            "12/31/2025",
            "30.02.2025",
            "2025",
            "20250101",
            "1.2",
            "10:00",
            "2025-01-01x",
            "2025-01-01 25:00",
            "2025-01-01 10:00 CET",
            "Maria 5 2025x",
            "1.234,50",
            "12-34-56-78",
            "1.10.15",
            "10-12-25",
            "",
        ] {
            assert_eq!(read(bad, DateOrder::Ymd), None, "{bad}");
        }
    }
}
