//! Handles database-specific values: `infinity` and other times outside a column's range, years that do not
//! have four digits, and money amounts.

use streamkeeper_dataflow::base::notice;
use streamkeeper_diagnostics::{OptIn, WarningKind};
use streamkeeper_text::calendar::days_from_civil;
use streamkeeper_types::ConnectorError;
use streamkeeper_types::text::time::{parse_time, to_epoch};

use super::column::Column;
use crate::declared::{OptionSpec, choice};
use crate::options::Options;

const MODE_OPTION: &str = "scan.infinity.mode";

pub const INFINITY: OptionSpec = choice(
    MODE_OPTION,
    &["FAIL", "LIMIT", "NULL"],
    "`infinity`, `-infinity` and times outside the column type's range are bad rows, are clamped to that range \
     (9999-12-31, 0001-01-01), or are read as NULL",
);

const NANOS_PER_DAY: i64 = 86_400_000_000_000;
/// The first and last day of SQL's date range, in days since 1970.
const MIN_EPOCH_DAY: i64 = -719_162;
const MAX_EPOCH_DAY: i64 = 2_932_896;

/// How to handle a time outside the column type's range.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum InfinityMode {
    /// Clamp it to the type's minimum or maximum.
    Limit,
    Null,
    #[default]
    Fail,
}

/// A parsed time, which may be infinite.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ParsedTime {
    /// Days since 1970, and nanoseconds of the day.
    Time(i64, i64),
    /// Positive infinity.
    PositiveInfinity,
    /// Negative infinity.
    NegativeInfinity,
}

impl InfinityMode {
    pub fn of(options: &Options<'_>) -> Result<Self, ConnectorError> {
        match options.get(MODE_OPTION).map(str::to_ascii_uppercase).as_deref() {
            Some("LIMIT") => Ok(Self::Limit),
            Some("NULL") => Ok(Self::Null),
            None | Some("FAIL") => Ok(Self::Fail),
            Some(other) => Err(options.invalid(MODE_OPTION, other, "LIMIT, NULL or FAIL")),
        }
    }

    /// Appends a value in a database-specific notation. Returns false if the value is invalid, or is out of
    /// range in `FAIL` mode.
    #[cold]
    pub fn push(self, column: &mut Column, name: &str, text: &[u8]) -> bool {
        if matches!(column, Column::Decimal { .. } | Column::Double(_)) {
            return parse_money(text).is_some_and(|number| column.push_number(&number));
        }
        let Some(parsed) = parse_postgres_time(text) else { return false };
        let value = match (&*column, parsed) {
            (Column::Date(_), ParsedTime::Time(days, _)) => {
                Some(days).filter(|days| i32::try_from(*days).is_ok())
            }
            (Column::Timestamp { per_second, .. }, ParsedTime::Time(days, nanos)) => {
                to_epoch(days, nanos, *per_second)
            }
            (
                Column::Date(_) | Column::Time(_) | Column::Timestamp { .. },
                ParsedTime::NegativeInfinity | ParsedTime::PositiveInfinity,
            ) => None,
            _ => return false,
        };
        let value = match value {
            Some(value) => Some(value),
            None if self == Self::Fail => return false,
            None => {
                let is_max =
                    parsed == ParsedTime::PositiveInfinity || matches!(parsed, ParsedTime::Time(1.., _));
                let becomes = match (self, is_max) {
                    (Self::Null, _) => "NULL",
                    (_, true) => "the maximum of its type",
                    (_, false) => "the minimum of its type",
                };
                let text = String::from_utf8_lossy(text.strip_suffix(b"Z").unwrap_or(text));
                notice::warn(
                    WarningKind::Chosen(OptIn::InfinityMode),
                    format_args!(
                        "column `{name}` has {text}, which is read as {becomes}; set '{MODE_OPTION}' to \
                     change this"
                    ),
                );
                (self == Self::Limit).then(|| time_limit(column, is_max))
            }
        };
        match (column, value) {
            (column, None) => column.push_null(),
            (Column::Date(column) | Column::Time(column), Some(value)) => column.values.push(value as i32),
            (Column::Timestamp { values, .. }, Some(value)) => values.values.push(value),
            _ => return false,
        }
        true
    }
}

/// Extracts the number from a money amount such as `-$1,234.50`, as PostgreSQL's JDBC driver does.
fn parse_money(text: &[u8]) -> Option<Vec<u8>> {
    let (sign, digits) = match text {
        [b'$', digits @ ..] => (None, digits),
        [b'-', b'$', digits @ ..] => (Some(b'-'), digits),
        _ => return None,
    };
    Some(sign.into_iter().chain(digits.iter().copied().filter(|byte| *byte != b',')).collect())
}

/// The maximum or minimum time of a column's type.
fn time_limit(column: &Column, is_max: bool) -> i64 {
    match (column, is_max) {
        (Column::Timestamp { per_second, .. }, true) => {
            to_epoch(MAX_EPOCH_DAY, NANOS_PER_DAY - 1, *per_second).unwrap_or(i64::MAX)
        }
        (Column::Timestamp { per_second, .. }, false) => {
            to_epoch(MIN_EPOCH_DAY, 0, *per_second).unwrap_or(i64::MIN / per_second * per_second)
        }
        (Column::Time(_), true) => NANOS_PER_DAY / 1_000_000 - 1,
        (Column::Time(_), false) => 0,
        (_, true) => MAX_EPOCH_DAY,
        (_, false) => MIN_EPOCH_DAY,
    }
}

/// Parses a time as PostgreSQL writes it: `infinity`, `24:00:00`, `12345-01-01 00:00:00`, `0044-03-15 BC`.
/// The zone must be UTC or absent.
fn parse_postgres_time(text: &[u8]) -> Option<ParsedTime> {
    let text = text.strip_suffix(b"Z").unwrap_or(text);
    let (text, is_before_christ) = text.strip_suffix(b" BC").map_or((text, false), |text| (text, true));
    let text = text.strip_suffix(b"+00").unwrap_or(text);
    match text {
        b"infinity" | b"24:00:00" => return Some(ParsedTime::PositiveInfinity),
        b"-infinity" => return Some(ParsedTime::NegativeInfinity),
        _ => {}
    }

    let (date, nanos) = match text.iter().position(|byte| *byte == b' ') {
        Some(at) => (&text[..at], parse_time(&text[at + 1..])?),
        None => (text, 0),
    };

    let number = |digits: &[u8]| {
        let is_number = (1..=7).contains(&digits.len()) && digits.iter().all(u8::is_ascii_digit);
        is_number.then(|| digits.iter().fold(0, |number, digit| number * 10 + i64::from(digit - b'0')))
    };
    let mut parts = date.split(|byte| *byte == b'-').map(number);
    let year = parts.next()??;
    let month = parts.next()??;
    let day = parts.next()??;
    if parts.next().is_some() || year == 0 || !(1..=12).contains(&month) || !(1..=31).contains(&day) {
        return None;
    }
    // 1 BC is year 0.
    let year = if is_before_christ { 1 - year } else { year };
    Some(ParsedTime::Time(days_from_civil(year, month as u32, day as u32), nanos))
}

#[cfg(test)]
mod tests {
    use streamkeeper_types::schema::TypeKind;

    use super::*;

    #[test]
    fn postgresql_time_notations_are_parsed() {
        assert_eq!(parse_postgres_time(b"infinityZ"), Some(ParsedTime::PositiveInfinity));
        assert_eq!(parse_postgres_time(b"-infinity"), Some(ParsedTime::NegativeInfinity));
        assert_eq!(parse_postgres_time(b"0001-01-01"), Some(ParsedTime::Time(MIN_EPOCH_DAY, 0)));
        assert_eq!(
            parse_postgres_time(b"9999-12-31 00:00:01+00"),
            Some(ParsedTime::Time(MAX_EPOCH_DAY, 1_000_000_000))
        );
        assert_eq!(
            parse_postgres_time(b"10000-01-01 00:00:00Z"),
            Some(ParsedTime::Time(MAX_EPOCH_DAY + 1, 0))
        );
        assert_eq!(
            parse_postgres_time(b"0001-12-31 00:00:00+00 BC"),
            Some(ParsedTime::Time(MIN_EPOCH_DAY - 1, 0))
        );
        assert_eq!(
            parse_postgres_time(b"0005-02-29 BC"),
            Some(ParsedTime::Time(days_from_civil(-4, 2, 29), 0))
        );
        for other in [&b"0000-00-00"[..], b"2024-13-01", b"today", b"", b"2024-01-01 x"] {
            assert_eq!(parse_postgres_time(other), None, "{}", String::from_utf8_lossy(other));
        }
    }

    #[test]
    fn money_amounts_are_parsed_as_numbers() {
        let mut column = Column::new(&TypeKind::Decimal { precision: 10, scale: 2 }.into());
        assert!(InfinityMode::Fail.push(&mut column, "c", b"-$1,234.50"));
        assert!(InfinityMode::Fail.push(&mut column, "c", b"$0.05"));
        assert!(!InfinityMode::Limit.push(&mut column, "c", b"1.234,50 \xe2\x82\xac"));
        let Column::Decimal { values, .. } = column else { panic!("expected a decimal column") };
        assert_eq!(values.values, [-123_450, 5]);
    }

    #[test]
    fn out_of_range_time_is_clamped_set_to_null_or_rejected() {
        let read = |kind: TypeKind, infinity: InfinityMode, text: &[u8]| {
            let mut column = Column::new(&kind.into());
            infinity.push(&mut column, "c", text).then(|| match &column {
                Column::Date(days) if !days.ends_with_null() => i64::from(days.values[0]),
                Column::Time(millis) if !millis.ends_with_null() => i64::from(millis.values[0]),
                Column::Timestamp { values, .. } if !values.ends_with_null() => values.values[0],
                _ => -1,
            })
        };

        use InfinityMode::{Fail, Limit, Null};
        assert_eq!(read(TypeKind::Date, Limit, b"infinity"), Some(MAX_EPOCH_DAY));
        assert_eq!(read(TypeKind::Date, Limit, b"-infinity"), Some(MIN_EPOCH_DAY));
        assert_eq!(read(TypeKind::Date, Null, b"infinity"), Some(-1));
        assert_eq!(read(TypeKind::Date, Fail, b"infinity"), None);
        assert_eq!(
            read(TypeKind::Date, Fail, b"10000-01-01"),
            Some(MAX_EPOCH_DAY + 1),
            "the DATE column can store this day"
        );
        assert_eq!(read(TypeKind::Time(0), Limit, b"24:00:00"), Some(86_399_999));
        assert_eq!(read(TypeKind::TimestampLtz(3), Limit, b"infinityZ"), Some(253_402_300_799_999));
        assert_eq!(read(TypeKind::Timestamp(9), Limit, b"infinity"), Some(i64::MAX));
        assert_eq!(read(TypeKind::Timestamp(9), Limit, b"3000-01-01 00:00:00"), Some(i64::MAX));
        assert_eq!(read(TypeKind::Int, Limit, b"infinity"), None);
    }
}
