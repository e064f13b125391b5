//! Determines the types that can represent a text value losslessly, and the common type of a column's values.
//!
//! Invariant: a value has a type only if the formats parse it as that type without loss. So an id with a
//! leading zero or twenty digits, February 30, and a fraction with more digits than a double holds are
//! neither numbers nor dates.

use streamkeeper_text::calendar::civil_from_days;
use streamkeeper_types::schema::{DataType, TypeKind};
use streamkeeper_types::text::notation::{self, DateOrder, Notation, Unit};
use streamkeeper_types::text::number::trim;
use streamkeeper_types::text::time::{TimestampFormat, parse_date, parse_timestamp};

use crate::column::Column;

/// A set of types, one bit each.
type TypeSet = u16;

const BOOLEAN: TypeSet = 1;
const BIGINT: TypeSet = 1 << 1;
const DOUBLE: TypeSet = 1 << 2;
const DECIMAL: TypeSet = 1 << 3;
const DATE: TypeSet = 1 << 4;
/// A SQL timestamp, with a space between date and time.
const TIMESTAMP: TypeSet = 1 << 5;
const TIMESTAMP_LTZ: TypeSet = 1 << 6;
/// An ISO 8601 timestamp, with a `T` between date and time.
const ISO_TIMESTAMP: TypeSet = 1 << 7;
const ISO_TIMESTAMP_LTZ: TypeSet = 1 << 8;

/// The number of decimal digits that survive a round trip through a double.
const DOUBLE_DIGITS: usize = 15;
const MAX_PRECISION: usize = 38;
/// The longest mantissa with which programs print a double: NumPy's `%.18e`.
const MAX_MANTISSA_DIGITS: usize = 19;
/// The number of whole days before and after 1970 that 64 bits of nanoseconds cover.
const NANOSECOND_RANGE_DAYS: i64 = 106_750;

/// Where a value occurs. JSON distinguishes numbers from strings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ValueContext {
    /// A field of a CSV record may be of any type.
    Csv,
    /// A JSON string may be a date or a time.
    JsonString,
    /// A JSON number.
    JsonNumber,
}

/// The timestamp format of a JSON file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum JsonTimestampFormat {
    /// All timestamps use this one of Flink's formats.
    Uniform(TimestampFormat),
    /// The formats are mixed, or have an offset.
    Any,
}

/// The types that are consistent with all values of a column so far.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TypeCandidates {
    types: TypeSet,
    /// The candidate types if dates and timestamps may be in any notation, not only SQL or ISO 8601.
    any_notation_types: TypeSet,
    has_values: bool,
    /// The currency or percent sign that all numbers share. A column with mixed units is a STRING.
    unit: Option<Unit>,
    /// The maximum number of integer digits.
    integer_digits: usize,
    /// The maximum number of fractional digits of numbers.
    scale: usize,
    /// The maximum number of fractional digits of times.
    fraction_digits: usize,
    /// Whether any date is outside the range of nanosecond timestamps.
    has_distant_date: bool,
    /// Whether any time has a non-zero digit after its microseconds.
    has_nanoseconds: bool,
}

impl Default for TypeCandidates {
    fn default() -> Self {
        Self {
            types: TypeSet::MAX,
            any_notation_types: TypeSet::MAX,
            has_values: false,
            unit: None,
            integer_digits: 0,
            scale: 0,
            fraction_digits: 0,
            has_distant_date: false,
            has_nanoseconds: false,
        }
    }
}

impl TypeCandidates {
    /// Removes the candidate types that cannot hold `text`.
    pub(crate) fn add(&mut self, text: &[u8], context: ValueContext) {
        self.has_values = true;
        if self.any_notation_types != 0 {
            let found = if context == ValueContext::JsonString {
                localized_time_types(text, DateOrder::Ymd)
            } else {
                None
            };
            let found = found.unwrap_or_default();
            self.any_notation_types &= found.types;
            self.widen_precision(&found);
        }
        if self.types == 0 {
            return;
        }
        let found = types_of(text);
        self.types &= found.types
            & match context {
                ValueContext::Csv => !(ISO_TIMESTAMP | ISO_TIMESTAMP_LTZ),
                ValueContext::JsonString => !(BOOLEAN | BIGINT | DOUBLE | DECIMAL),
                ValueContext::JsonNumber => BIGINT | DOUBLE | DECIMAL,
            };
        self.widen_precision(&found);
    }

    fn widen_precision(&mut self, found: &ValueTypes) {
        self.integer_digits = self.integer_digits.max(found.integer_digits);
        self.scale = self.scale.max(found.scale);
        self.fraction_digits = self.fraction_digits.max(found.fraction_digits);
        self.has_distant_date |= found.days.abs() > NANOSECOND_RANGE_DAYS;
        self.has_nanoseconds |= found.nanos % 1_000 != 0;
        // No timestamp type holds both.
        if self.has_distant_date && self.has_nanoseconds {
            self.types = 0;
            self.any_notation_types = 0;
        }
    }

    /// Narrows the candidates by a CSV field in a localized `notation`. `normalized` is a scratch buffer.
    pub(crate) fn add_localized(&mut self, text: &[u8], notation: Notation, normalized: &mut Vec<u8>) {
        if self.types == 0 || notation.decimal.is_some() && notation::is_dash(text) {
            return;
        }
        let found = localized_types(text, notation, normalized);
        let Some((found, unit)) = found else { return self.add(text, ValueContext::Csv) };
        self.has_values = true;
        self.types &= found.types;
        if *self.unit.get_or_insert(unit) != unit {
            self.types = 0;
        }
        self.widen_precision(&found);
    }

    /// Whether the column holds times in the SQL format, in the ISO format, and in any notation.
    pub(crate) fn times(&self) -> [bool; 3] {
        const SQL: TypeSet = TIMESTAMP | TIMESTAMP_LTZ;
        const ISO: TypeSet = ISO_TIMESTAMP | ISO_TIMESTAMP_LTZ;
        let has = |types: TypeSet| self.has_values && types != 0;
        let has_any_notation = has(self.any_notation_types & (SQL | DATE)) && self.types & DATE == 0;
        [has(self.types & SQL), has(self.types & ISO), has_any_notation]
    }

    /// The type of a JSON column, given the file's timestamp format.
    pub(crate) fn json_type(&self, times: JsonTimestampFormat) -> DataType {
        match times {
            JsonTimestampFormat::Uniform(format) => self.data_type(format),
            JsonTimestampFormat::Any if self.has_values && self.any_notation_types != 0 => {
                Self { types: self.any_notation_types, ..self.clone() }.data_type(TimestampFormat::Sql)
            }
            JsonTimestampFormat::Any => self.data_type(TimestampFormat::Sql),
        }
    }

    /// The column's type, given the timestamp format; STRING if no other type holds all values.
    pub(crate) fn data_type(&self, times: TimestampFormat) -> DataType {
        let (timestamp, instant) = match times {
            TimestampFormat::Sql => (TIMESTAMP, TIMESTAMP_LTZ),
            TimestampFormat::Iso8601 => (ISO_TIMESTAMP, ISO_TIMESTAMP_LTZ),
        };
        let has = |wanted: TypeSet| self.has_values && self.types & wanted != 0;
        let precision = match self.fraction_digits {
            0..=3 => 3,
            4..=6 => 6,
            // The further digits are zeros.
            _ if self.has_distant_date => 6,
            _ => 9,
        };
        let kind = if has(BOOLEAN) {
            TypeKind::Boolean
        } else if has(BIGINT) {
            TypeKind::BigInt
        } else if has(DOUBLE) {
            TypeKind::Double
        } else if has(DECIMAL) && self.scale > 0 && self.integer_digits + self.scale <= MAX_PRECISION {
            TypeKind::Decimal { precision: MAX_PRECISION as u8, scale: self.scale as u8 }
        } else if has(DATE) {
            TypeKind::Date
        } else if has(timestamp) {
            TypeKind::Timestamp(precision)
        } else if has(instant) {
            TypeKind::TimestampLtz(precision)
        } else {
            return DataType::string();
        };
        kind.into()
    }

    /// Whether the column has values, and their common type is not STRING.
    pub(crate) fn is_typed(&self) -> bool {
        self.has_values && self.types != 0
    }

    /// Whether a text matches one of the candidate types.
    pub(crate) fn accepts(&self, text: &[u8], notation: Notation) -> bool {
        let found = localized_types(text, notation, &mut Vec::new())
            .map_or_else(|| types_of(text), |(found, _)| found);
        found.types & self.types != 0
    }

    /// Whether the column is a STRING, whatever values follow.
    pub(crate) fn is_string(&self) -> bool {
        self.types == 0
    }

    /// Whether any value was added.
    pub(crate) fn has_values(&self) -> bool {
        self.has_values
    }
}

/// The types that can hold one value, and the precision that the value needs.
#[derive(Default)]
struct ValueTypes {
    types: TypeSet,
    integer_digits: usize,
    scale: usize,
    fraction_digits: usize,
    /// The days since 1970 and the nanoseconds of the day, of a date or timestamp.
    days: i64,
    nanos: i64,
}

/// The possible types and the unit of a CSV field in a localized `notation`. `None` if the field is in
/// standard notation, or is neither a number nor a date.
fn localized_types(text: &[u8], notation: Notation, normalized: &mut Vec<u8>) -> Option<(ValueTypes, Unit)> {
    if let Some(decimal) = notation.decimal {
        normalized.clear();
        if let Some(unit) = notation::number(text, decimal, normalized) {
            return Some((types_of(normalized), unit));
        }
        // Allow no type for a number with the other separator: the decoder would misread or reject it.
        let is_number = types_of(text).types & (BIGINT | DOUBLE | DECIMAL) != 0;
        if is_number {
            return Some((ValueTypes::default(), None));
        }
    }
    Some((localized_time_types(text, notation.dates?)?, None))
}

/// The types of a localized date or timestamp. A date also counts as a timestamp at midnight.
fn localized_time_types(text: &[u8], order: DateOrder) -> Option<ValueTypes> {
    let (days, nanos, is_zoned) = notation::moment(text, order)?;
    let mut fraction = nanos.unwrap_or(0) % 1_000_000_000;
    let mut digits = if fraction == 0 { 0 } else { 9 };
    while fraction != 0 && fraction % 10 == 0 {
        (fraction, digits) = (fraction / 10, digits - 1);
    }
    let types = match (nanos, is_zoned) {
        (None, _) => DATE | TIMESTAMP,
        (_, false) => TIMESTAMP,
        (_, true) => TIMESTAMP_LTZ,
    };
    Some(ValueTypes {
        types,
        fraction_digits: digits,
        days,
        nanos: nanos.unwrap_or(0),
        ..ValueTypes::default()
    })
}

fn types_of(text: &[u8]) -> ValueTypes {
    let trimmed = trim(text);
    let found = match trimmed.first() {
        Some(b'0'..=b'9' | b'-' | b'.') => number_types(trimmed).or_else(|| temporal_types(text)),
        Some(b't' | b'T' | b'f' | b'F') => {
            is_boolean(trimmed).then(|| ValueTypes { types: BOOLEAN, ..ValueTypes::default() })
        }
        _ => None,
    };
    let mut found = found.unwrap_or_default();
    if trimmed.len() < text.len() {
        // Rule out DECIMAL, the only type for which the decoder does not ignore surrounding whitespace.
        found.types &= !DECIMAL;
    }
    found
}

fn is_boolean(text: &[u8]) -> bool {
    text.eq_ignore_ascii_case(b"true") || text.eq_ignore_ascii_case(b"false")
}

fn number_types(text: &[u8]) -> Option<ValueTypes> {
    let digits = text.strip_prefix(b"-").unwrap_or(text);
    let integer_digits = digits.iter().take_while(|byte| byte.is_ascii_digit()).count();
    if integer_digits > 1 && digits[0] == b'0' {
        return None;
    }
    if integer_digits == digits.len() && integer_digits == 0 {
        return None;
    }

    let found = |types, scale| Some(ValueTypes { types, integer_digits, scale, ..ValueTypes::default() });
    if integer_digits == digits.len() && integer_digits <= DOUBLE_DIGITS && text != b"-0" {
        return found(BIGINT | DOUBLE | DECIMAL, 0);
    }

    let text = std::str::from_utf8(text).ok()?;
    match &digits[integer_digits..] {
        [] if text == "-0" => found(DOUBLE, 0),
        [] => found(text.parse::<i64>().map_or(0, |_| BIGINT) | DECIMAL, 0),
        [b'.', fraction @ ..] if !fraction.is_empty() && fraction.iter().all(u8::is_ascii_digit) => {
            let significant = integer_digits + fraction.len();
            let double =
                if significant <= DOUBLE_DIGITS || round_trips_through_double(text) { DOUBLE } else { 0 };
            let decimal = if integer_digits > 0 && significant <= MAX_PRECISION { DECIMAL } else { 0 };
            found(double | decimal, fraction.len())
        }
        // Scientific notation.
        _ if digits.iter().all(|byte| byte.is_ascii_digit() || b".eE+-".contains(byte)) => {
            let value: f64 = text.parse().ok()?;
            // Reject a long value without a decimal point, which is more likely a hexadecimal id.
            let mantissa = digits.iter().take_while(|byte| !byte.eq_ignore_ascii_case(&b'e')).count();
            let is_printed_double =
                digits.get(integer_digits) == Some(&b'.') && mantissa <= MAX_MANTISSA_DIGITS + 1;
            let fits = digits.len() <= DOUBLE_DIGITS || is_printed_double;
            found(if value.is_finite() && fits { DOUBLE } else { 0 }, 0)
        }
        _ => None,
    }
}

/// Whether the digits survive a round trip through a double, which suggests that they were printed from one.
fn round_trips_through_double(text: &str) -> bool {
    text.parse::<f64>().is_ok_and(|value| value.to_string() == text.trim_end_matches('0'))
}

/// Parses `yyyy-MM-dd` into days since 1970. Unlike Flink's parser, it rejects February 30.
pub(crate) fn parse_calendar_date(text: &[u8]) -> Option<i64> {
    let days = parse_date(text)?;
    let day = (text[8] - b'0') * 10 + (text[9] - b'0');
    (day <= 28 || civil_from_days(days).2 == u32::from(day)).then_some(days)
}

fn temporal_types(text: &[u8]) -> Option<ValueTypes> {
    let days = parse_calendar_date(text.get(..10)?)?;
    if text.len() == 10 {
        return Some(ValueTypes { types: DATE, days, ..ValueTypes::default() });
    }

    let format = if text[10] == b'T' { TimestampFormat::Iso8601 } else { TimestampFormat::Sql };
    let zoned = text.last() == Some(&b'Z');
    let (_, nanos) = parse_timestamp(text, format, zoned)?;
    // Reject 24:00, which would be read as midnight of the next day.
    if text[11..].starts_with(b"24") {
        return None;
    }

    let fraction = text.iter().position(|byte| *byte == b'.').map_or(0, |point| text.len() - point - 1);
    let types = match (format, zoned) {
        (TimestampFormat::Sql, false) => TIMESTAMP,
        (TimestampFormat::Sql, true) => TIMESTAMP_LTZ,
        (TimestampFormat::Iso8601, false) => ISO_TIMESTAMP,
        (TimestampFormat::Iso8601, true) => ISO_TIMESTAMP_LTZ,
    };
    Some(ValueTypes {
        types,
        fraction_digits: fraction - usize::from(zoned && fraction > 0),
        days,
        nanos,
        ..ValueTypes::default()
    })
}

/// Whether a column of an inferred type holds this text without loss. The decoders are more lenient, as
/// Flink's are: they read `yes` as false, and `007` as 7. With `may_truncate`, a timestamp may have more
/// fractional digits than its column.
pub(crate) fn is_lossless(column: &Column, text: &[u8], may_truncate: bool) -> bool {
    let has = |types: TypeSet| types_of(text).types & types != 0;
    match column {
        Column::Boolean(_) => is_boolean(trim(text)),
        Column::BigInt(_) => has(BIGINT),
        Column::Double(_) => has(DOUBLE),
        Column::Decimal { scale, .. } => {
            let found = types_of(text);
            found.types & DECIMAL != 0 && found.scale <= usize::from(*scale)
        }
        Column::Date(_) => has(DATE),
        Column::Timestamp { per_second, .. } => {
            let found = types_of(text);
            found.types != 0 && (may_truncate || found.nanos % (1_000_000_000 / *per_second) == 0)
        }
        _ => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn inferred_csv_type(texts: &[&str]) -> String {
        let mut candidates = TypeCandidates::default();
        texts.iter().for_each(|text| candidates.add(text.as_bytes(), ValueContext::Csv));
        candidates.data_type(TimestampFormat::Sql).to_string()
    }

    #[test]
    fn inferred_type_holds_every_value_losslessly() {
        for (texts, expected) in [
            (&["1", "-20", " 3"][..], "BIGINT"),
            (&["9223372036854775807"], "BIGINT"),
            (&["12345678901234567890"], "STRING"),
            (&["00123", "456"], "STRING"),
            (&["+49123"], "STRING"),
            (&["1", "-"], "STRING"),
            (&["1", "2.5", ".5", "1e3"], "DOUBLE"),
            (&["0.30000000000000004"], "DOUBLE"),
            (&["0.1234567890123456789", "12"], "DECIMAL(38, 19)"),
            (&["12345678901234567890", "0.5"], "DECIMAL(38, 1)"),
            (&["12e4567"], "STRING"),
            (&["0.5", "1.2345678901234568e-05", "1.000000000000000000e+00"], "DOUBLE"),
            (&["2024-01-01 10:00:00.1234567"], "TIMESTAMP(9)"),
            (&["2024-01-01 10:00:00.1234567", "9999-12-31 00:00:00"], "STRING"),
            (&["2024-01-01 10:00:00.1234560", "9999-12-31 00:00:00"], "TIMESTAMP(6)"),
            (&["true", "FALSE"], "BOOLEAN"),
            (&["true", "yes"], "STRING"),
            (&["true", "1"], "STRING"),
            (&["2024-02-29", "2024-01-01"], "DATE"),
            (&["2024-02-30"], "STRING"),
            (&["2024-1-1"], "STRING"),
            (&["2024-01-01 10:00:00", "2024-01-01 10:00:00.5"], "TIMESTAMP(3)"),
            (&["2024-01-01 10:00:00.123456"], "TIMESTAMP(6)"),
            (&["2024-01-01 10:00:00.123Z"], "TIMESTAMP_LTZ(3)"),
            (&["2024-01-01T10:00:00"], "STRING"),
            (&["2024-01-01 10:00"], "STRING"),
            (&["2024-01-01", "2024-01-01 10:00:00"], "STRING"),
            (&["1,5"], "STRING"),
            (&[], "STRING"),
        ] {
            assert_eq!(inferred_csv_type(texts), expected, "{texts:?}");
        }
    }

    #[test]
    fn types_of_localized_numbers_and_dates_are_inferred() {
        let german = Notation { decimal: Some(b','), dates: Some(DateOrder::Dmy) };
        let inferred_type = |texts: &[&str]| {
            let mut candidates = TypeCandidates::default();
            let mut normalized = Vec::new();
            texts.iter().for_each(|text| candidates.add_localized(text.as_bytes(), german, &mut normalized));
            candidates.data_type(TimestampFormat::Sql).to_string()
        };
        for (texts, expected) in [
            (&["1.234,50", "0,5", "7"][..], "DOUBLE"),
            (&["1.234", "7"], "BIGINT"),
            (&["5 €", "1,50 €"], "DOUBLE"),
            (&["5 €", "$ 5"], "STRING"),
            (&["5 %", "5"], "STRING"),
            (&["5 €", " -   € "], "BIGINT"),
            (&["31.12.2025", "1.1.2026"], "DATE"),
            (&["31.12.2025", "1.1.2026 10:30"], "TIMESTAMP(3)"),
            (&["2025-01-01T10:00:00.123456"], "TIMESTAMP(6)"),
            (&["2025-01-01T10:00:00+01:00"], "TIMESTAMP_LTZ(3)"),
            (&["007"], "STRING"),
        ] {
            assert_eq!(inferred_type(texts), expected, "{texts:?}");
        }
    }

    #[test]
    fn json_strings_are_not_inferred_as_numbers() {
        let inferred_type = |text: &str, context| {
            let mut candidates = TypeCandidates::default();
            candidates.add(text.as_bytes(), context);
            let [_, iso, any] = candidates.times();
            let times = match (iso, any) {
                (true, _) => JsonTimestampFormat::Uniform(TimestampFormat::Iso8601),
                (_, true) => JsonTimestampFormat::Any,
                _ => JsonTimestampFormat::Uniform(TimestampFormat::Sql),
            };
            candidates.json_type(times).to_string()
        };
        assert_eq!(inferred_type("12", ValueContext::JsonNumber), "BIGINT");
        assert_eq!(inferred_type("12", ValueContext::JsonString), "STRING");
        assert_eq!(inferred_type("2024-01-01T10:00:00Z", ValueContext::JsonString), "TIMESTAMP_LTZ(3)");
        assert_eq!(inferred_type("2024-01-01T10:00:00+02:00", ValueContext::JsonString), "TIMESTAMP_LTZ(3)");
        assert_eq!(inferred_type("2024-01-01", ValueContext::JsonString), "DATE");
    }
}
