//! Keeps a sink's keys distinct in the database. Does no I/O.
//!
//! A column converts `'01'` and `'1'` to the same `int`, so the second key would overwrite the row of the first.
//! A key must therefore have the one spelling in which the source reads that column.
//!
//! Invariant: two different keys that have their column's [`KeyForm`] are stored as different values. The
//! statements of an upsert detect those that still compare as equal, such as `Ann` and `ann`.

use std::io::Write as _;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use streamkeeper_formats::cells::TypedArray;
use streamkeeper_types::schema::TypeKind;
use streamkeeper_types::zone::Zone;

use super::stored::{StoredColumn, StoredTable};
use crate::db::values::{StoredType, split_type_parameters};

/// The number of decimal digits that each floating-point type retains.
const FLOAT_DIGITS: u8 = 6;
const DOUBLE_DIGITS: u8 = 15;

pub(super) const UUID_PATTERN: &[u8] = b"xxxxxxxx-xxxx-xxxx-xxxx-xxxxxxxxxxxx";

/// The values that a key may have.
#[derive(Debug, Clone)]
pub(super) enum KeyForm {
    /// The column stores different values differently.
    Any,
    /// A string without trailing spaces.
    Unpadded,
    /// A number with this many fractional digits, if the column has a scale.
    Number(Option<usize>),
    /// An integer of at most 2 to this power, up to which a floating-point column has every integer.
    IntegerBits(u32),
    Date,
    Time(Fraction),
    TimeWithOffset,
    /// A timestamp with this suffix.
    Timestamp(Fraction, &'static str),
    /// A text that [matches](matches_pattern) this pattern.
    Pattern(&'static [u8]),
    Address(AddressType),
    BitString,
    /// PostgreSQL's `"char"`, which also takes an ASCII character in octal.
    Byte,
    /// This many bytes.
    Bytes(usize),
    OneOf(Vec<String>),
    /// Some of these labels, in this order and separated by commas.
    SubsetOf(Vec<String>),
    /// An instant that is the first with its local time in this zone.
    FirstInstant(Zone),
}

/// How the fractional digits of a second are spelled.
#[derive(Debug, Clone, Copy)]
pub(super) enum Fraction {
    Trimmed,
    Digits(usize),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AddressType {
    Inet,
    Cidr,
    MariaDbInet4,
    MariaDbInet6,
}

impl KeyForm {
    /// The form for keys of the declared type. `None` if no simple check can keep them distinct.
    pub(super) fn of(declared: &TypeKind, column: &StoredColumn, table: &StoredTable) -> Option<Self> {
        let is_text_column = |name: &str| name.ends_with("char") || name.ends_with("text");
        let (name, numbers) = split_type_parameters::<usize>(&column.data_type);

        match (declared, &column.stored_type) {
            // Padding is no part of a CHAR value.
            (TypeKind::Char(_), _) if matches!(name.as_str(), "char" | "character" | "bpchar") => {
                Some(Self::Any)
            }
            (TypeKind::Char(_) | TypeKind::Varchar(_), _) if table.is_mysql => {
                Self::of_mysql_string(column, table)
            }
            (TypeKind::Char(_) | TypeKind::Varchar(_), _) => Self::of_postgres_string(column),

            // MySQL takes bytes for a text, which it converts and collates.
            (TypeKind::Binary(_) | TypeKind::Varbinary(_), stored) if table.is_mysql => match stored {
                StoredType::Bits => Some(Self::Bytes(numbers.first()?.div_ceil(8))),
                StoredType::FixedBytes(_) | StoredType::Geometry => Some(Self::Any),
                _ if name == "uuid" || name == "inet6" => Some(Self::Bytes(16)),
                StoredType::Other if !is_text_column(&name) => Some(Self::Any),
                _ => None,
            },
            (TypeKind::Array(element), StoredType::Array(stored_element)) => {
                let element_column = StoredColumn {
                    data_type: column.data_type.trim_end_matches("[]").to_owned(),
                    stored_type: (**stored_element).clone(),
                    ..column.clone()
                };
                let form = Self::of(&element.kind, &element_column, table)?;
                matches!(form, Self::Any).then_some(form)
            }

            (TypeKind::Int | TypeKind::BigInt, StoredType::Float(_)) => {
                Some(Self::IntegerBits(f32::MANTISSA_DIGITS))
            }
            (TypeKind::Int | TypeKind::BigInt, StoredType::Double(_)) => {
                Some(Self::IntegerBits(f64::MANTISSA_DIGITS))
            }
            (_, StoredType::Float(_)) => fits_digits(declared, FLOAT_DIGITS).then_some(Self::Any),
            (TypeKind::Double, StoredType::Double(_)) => Some(Self::Any),
            (_, StoredType::Double(_)) => fits_digits(declared, DOUBLE_DIGITS).then_some(Self::Any),

            (TypeKind::TimestampLtz(_), StoredType::Date | StoredType::Timestamp(_)) if table.is_mysql => {
                Some(Self::FirstInstant(table.times.zone()))
            }
            (TypeKind::Date | TypeKind::Time(_) | TypeKind::Timestamp(_) | TypeKind::TimestampLtz(_), _) => {
                Some(Self::Any)
            }
            // The numbers 240229 and 20240229 are the same date.
            (
                _,
                StoredType::Date | StoredType::Time(_) | StoredType::Timestamp(_) | StoredType::Instant(_),
            ) => None,
            _ => Some(Self::Any),
        }
    }

    fn of_postgres_string(column: &StoredColumn) -> Option<Self> {
        let (name, _) = split_type_parameters::<i64>(&column.data_type);
        // The type of an extension may be qualified with its schema.
        let name = name.rsplit('.').next()?;

        Some(match (name, &column.stored_type) {
            ("text" | "character varying" | "name" | "citext" | "ltree", _) => Self::Any,
            _ if column.is_enum => Self::Any,
            ("character" | "bpchar", _) => Self::Unpadded,
            ("\"char\"", _) => Self::Byte,
            ("boolean", _) => Self::OneOf(vec!["t".to_owned(), "f".to_owned()]),
            ("smallint" | "integer" | "bigint" | "oid", _) => Self::Number(Some(0)),
            ("numeric", StoredType::Decimal(scale)) => Self::of_scale(*scale),
            ("date", _) => Self::Date,
            ("time without time zone", _) => Self::Time(Fraction::Trimmed),
            ("time with time zone", _) => Self::TimeWithOffset,
            ("timestamp without time zone", _) => Self::Timestamp(Fraction::Trimmed, ""),
            ("timestamp with time zone", _) => Self::Timestamp(Fraction::Trimmed, "+00"),
            ("uuid", _) => Self::Pattern(UUID_PATTERN),
            ("macaddr", _) => Self::Pattern(b"xx:xx:xx:xx:xx:xx"),
            ("macaddr8", _) => Self::Pattern(b"xx:xx:xx:xx:xx:xx:xx:xx"),
            ("inet", _) => Self::Address(AddressType::Inet),
            ("cidr", _) => Self::Address(AddressType::Cidr),
            ("bit" | "bit varying", _) => Self::BitString,
            _ => return None,
        })
    }

    fn of_mysql_string(column: &StoredColumn, table: &StoredTable) -> Option<Self> {
        let data_type = column.data_type.as_str();
        Some(match &column.stored_type {
            StoredType::Integer | StoredType::Bits | StoredType::Year => Self::Number(Some(0)),
            StoredType::Decimal(scale) => Self::of_scale(*scale),
            StoredType::Date => Self::Date,
            StoredType::Time(digits) => Self::Time(Fraction::Digits(*digits as usize)),
            StoredType::Timestamp(digits) => Self::Timestamp(Fraction::Digits(*digits as usize), ""),
            StoredType::Instant(digits) if table.has_verbatim_timestamps => {
                Self::Timestamp(Fraction::Digits(*digits as usize), "")
            }
            StoredType::Instant(_) => Self::Timestamp(Fraction::Trimmed, ""),
            StoredType::Labels(_) if data_type.starts_with("enum") => Self::OneOf(parse_labels(data_type)?),
            StoredType::Labels(_) => Self::SubsetOf(parse_labels(data_type)?),
            _ if data_type.starts_with("char(") => Self::Unpadded,
            _ if data_type == "uuid" => Self::Pattern(UUID_PATTERN),
            _ if data_type == "inet4" => Self::Address(AddressType::MariaDbInet4),
            _ if data_type == "inet6" => Self::Address(AddressType::MariaDbInet6),
            StoredType::Text(_) | StoredType::FixedBytes(_) | StoredType::Other => Self::Any,
            _ => return None,
        })
    }

    fn of_scale(scale: Option<i64>) -> Self {
        Self::Number(scale.map(|scale| usize::try_from(scale).unwrap_or(0)))
    }

    /// Whether a value that is not NULL has this form.
    #[inline]
    pub(super) fn accepts(&self, cells: &TypedArray<'_>, row: usize) -> bool {
        match (self, cells) {
            (Self::Any, _) => true,
            (Self::IntegerBits(bits), TypedArray::Int(values)) => {
                u64::from(values.value(row).unsigned_abs()) <= 1 << bits
            }
            (Self::IntegerBits(bits), TypedArray::BigInt(values)) => {
                values.value(row).unsigned_abs() <= 1 << bits
            }
            (Self::Bytes(length), TypedArray::Binary(values)) => values.value(row).len() == *length,
            (Self::FirstInstant(zone), TypedArray::Timestamp(values, per_second, _)) => {
                let instant_ms = values[row].div_euclid(per_second / 1000);
                zone.first_instant(instant_ms + zone.offset_ms(instant_ms)) == instant_ms
            }
            (_, TypedArray::Text(texts)) => self.accepts_text(texts.value(row)),
            _ => true,
        }
    }

    fn accepts_text(&self, text: &str) -> bool {
        match self {
            Self::Any | Self::IntegerBits(_) | Self::Bytes(_) | Self::FirstInstant(_) => true,
            Self::Unpadded => !text.ends_with(' '),
            Self::Number(scale) => is_number(text, *scale),
            Self::Date | Self::Timestamp(..) if matches!(text, "infinity" | "-infinity") => true,
            Self::Date => is_date(without_era(text)),
            Self::Time(fraction) => is_time(text, *fraction),
            Self::TimeWithOffset => is_time_with_offset(text),
            Self::Timestamp(fraction, suffix) => {
                without_era(text).strip_suffix(suffix).is_some_and(|local| is_timestamp(local, *fraction))
            }
            Self::Pattern(pattern) => matches_pattern(text, pattern),
            Self::Address(address_type) => is_address(text, *address_type).unwrap_or(false),
            Self::BitString => text.bytes().all(|byte| matches!(byte, b'0' | b'1')),
            Self::Byte => !text.starts_with("\\0") && !text.starts_with("\\1"),
            Self::OneOf(labels) => labels.iter().any(|label| label == text),
            Self::SubsetOf(labels) => {
                let mut remaining = labels.iter();
                text.is_empty() || text.split(',').all(|part| remaining.any(|label| label == part))
            }
        }
    }

    /// The end of the sentence about a key that lacks this form.
    pub(super) fn remedy(&self) -> String {
        let fraction_of = |fraction: &Fraction| match fraction {
            Fraction::Trimmed | Fraction::Digits(0) => String::new(),
            Fraction::Digits(digits) => format!(".{}", "0".repeat(*digits)),
        };
        let example = match self {
            Self::Any => return String::new(),
            Self::Unpadded => {
                return " as a key, because it ignores trailing spaces (use RTRIM, or declare the key as CHAR)"
                    .to_owned();
            }
            Self::IntegerBits(bits) => {
                return format!(" as a key, because it merges integers above 2^{bits}");
            }
            Self::Bytes(length) => return format!(" as a key, unless it has {length} bytes"),
            Self::FirstInstant(_) => {
                return " as a key, because its local time occurs twice (set serverTimezone=UTC in the URL)"
                    .to_owned();
            }
            Self::Number(scale) => format!("7{}", fraction_of(&Fraction::Digits(scale.unwrap_or(0)))),
            Self::Date => "2024-02-09".to_owned(),
            Self::Time(fraction) => format!("09:30:00{}", fraction_of(fraction)),
            Self::TimeWithOffset => "09:30:00+02".to_owned(),
            Self::Timestamp(fraction, suffix) => {
                format!("2024-02-09 09:30:00{}{suffix}", fraction_of(fraction))
            }
            Self::Pattern(pattern) => String::from_utf8_lossy(pattern).replace("xx", "0a"),
            Self::Address(AddressType::Cidr) => "10.0.0.0/8".to_owned(),
            Self::Address(AddressType::MariaDbInet6) => "fe80::1".to_owned(),
            Self::Address(_) => "10.0.0.1".to_owned(),
            Self::BitString => "101".to_owned(),
            Self::Byte => "a".to_owned(),
            Self::OneOf(labels) => labels.first().cloned().unwrap_or_default(),
            Self::SubsetOf(labels) => labels[..labels.len().min(2)].join(","),
        };
        format!(
            " as a key, because it would merge different spellings (use the one that the database prints, such as \
             '{example}')"
        )
    }
}

/// Whether a floating-point type that retains `digits` keeps all values of the declared type distinct.
fn fits_digits(declared: &TypeKind, digits: u8) -> bool {
    match declared {
        TypeKind::Boolean | TypeKind::TinyInt | TypeKind::SmallInt | TypeKind::Float => true,
        TypeKind::Decimal { precision, .. } => *precision <= digits,
        _ => false,
    }
}

/// The labels of a type such as `enum('a','it''s')`.
fn parse_labels(data_type: &str) -> Option<Vec<String>> {
    let list = data_type.split_once("('")?.1.strip_suffix("')")?;
    Some(list.split("','").map(|label| label.replace("''", "'").replace("\\\\", "\\")).collect())
}

/// Whether a text equals a pattern, in which `9` is any digit and `x` is any lowercase hex digit.
pub(super) fn matches_pattern(text: &str, pattern: &[u8]) -> bool {
    let matches_byte = |(byte, expected): (u8, &u8)| match expected {
        b'9' => byte.is_ascii_digit(),
        b'x' => matches!(byte, b'0'..=b'9' | b'a'..=b'f'),
        _ => byte == *expected,
    };
    text.len() == pattern.len() && text.bytes().zip(pattern).all(matches_byte)
}

/// Whether a text has only digits, and leading zeros only to reach `width`.
fn is_padded_integer(text: &str, width: usize) -> bool {
    let has_width = text.len() == width || (text.len() > width && !text.starts_with('0'));
    has_width && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// Removes a minus sign, unless the value is zero.
fn without_sign(text: &str) -> &str {
    text.strip_prefix('-').filter(|rest| rest.bytes().any(|byte| matches!(byte, b'1'..=b'9'))).unwrap_or(text)
}

/// Splits `1.50` into `1` and `50`. `None` if there is a point that is not followed by only digits.
fn split_fraction(text: &str) -> Option<(&str, &str)> {
    let Some((whole, fraction)) = text.split_once('.') else { return Some((text, "")) };
    (!fraction.is_empty() && fraction.bytes().all(|byte| byte.is_ascii_digit())).then_some((whole, fraction))
}

fn is_number(text: &str, scale: Option<usize>) -> bool {
    let Some((whole, fraction)) = split_fraction(without_sign(text)) else { return false };
    let is_finite = is_padded_integer(whole, 1) && scale.is_none_or(|scale| fraction.len() == scale);
    is_finite || matches!(text, "NaN" | "Infinity" | "-Infinity")
}

/// Removes PostgreSQL's era. MySQL's year 0000 is 1 BC, so that year retains it and is rejected.
fn without_era(text: &str) -> &str {
    match text.strip_suffix(" BC") {
        Some(rest) if !rest.starts_with("0000") && !rest.starts_with("0001") => rest,
        _ => text,
    }
}

fn is_date(text: &str) -> bool {
    text.split_once('-')
        .is_some_and(|(year, rest)| is_padded_integer(year, 4) && matches_pattern(rest, b"99-99"))
}

/// Whether a text is a time such as `09:30:00`, or MySQL's `-838:59:59`.
fn is_time(text: &str, expected: Fraction) -> bool {
    let Some((clock, fraction)) = split_fraction(without_sign(text)) else { return false };
    let Some((hours, rest)) = clock.split_once(':') else { return false };
    let has_fraction = match expected {
        Fraction::Trimmed => !fraction.ends_with('0'),
        Fraction::Digits(digits) => fraction.len() == digits,
    };
    // PostgreSQL takes second 60 for the next minute.
    has_fraction && is_padded_integer(hours, 2) && matches_pattern(rest, b"99:99") && &rest[3..] < "60"
}

fn is_time_with_offset(text: &str) -> bool {
    let Some((time, offset)) = text.split_once(['+', '-']) else { return false };
    let has_minutes = matches_pattern(offset, b"99:99") || matches_pattern(offset, b"99:99:99");
    let is_offset = matches_pattern(offset, b"99") || (has_minutes && !offset.ends_with("00"));
    is_time(time, Fraction::Trimmed) && is_offset && !text.ends_with("-00")
}

fn is_timestamp(text: &str, fraction: Fraction) -> bool {
    let Some((date, time)) = text.split_once(' ') else { return false };
    // PostgreSQL takes hour 24 for the next day.
    let is_within_day =
        time.split_once(':').is_some_and(|(hours, _)| matches_pattern(hours, b"99") && hours < "24");
    is_date(date) && is_within_day && is_time(time, fraction)
}

/// Whether an IP address is spelled as the server prints it. `None` if it is invalid.
fn is_address(text: &str, address_type: AddressType) -> Option<bool> {
    let (host, prefix) = match text.split_once('/') {
        Some((host, prefix)) => (host, Some(prefix)),
        None => (text, None),
    };
    // This parser takes only one spelling of an IPv4 address.
    let (is_printed_form, full_prefix) = match host.parse().ok()? {
        IpAddr::V4(_) => (address_type != AddressType::MariaDbInet6, "32"),
        IpAddr::V6(address) => {
            let mut buffer = [0; 48];
            let mut printed = std::io::Cursor::new(&mut buffer[..]);
            write_ipv6(address, address_type, &mut printed).ok()?;
            let length = printed.position() as usize;
            (address_type != AddressType::MariaDbInet4 && buffer[..length] == *host.as_bytes(), "128")
        }
    };

    let has_prefix_form = match (address_type, prefix) {
        (AddressType::Cidr, None) => false,
        (_, None) => true,
        (AddressType::Inet, Some(prefix)) => is_padded_integer(prefix, 1) && prefix != full_prefix,
        (_, Some(prefix)) => is_padded_integer(prefix, 1),
    };
    Some(is_printed_form && has_prefix_form)
}

/// Writes an address as the server does, which differs from Rust in two cases.
fn write_ipv6(
    address: Ipv6Addr,
    address_type: AddressType,
    out: &mut std::io::Cursor<&mut [u8]>,
) -> std::io::Result<()> {
    let groups = address.segments();
    if let [0, 0, 0, 0, 0, 0, 1..=u16::MAX, _] = groups {
        return write!(out, "::{}", Ipv4Addr::from_bits(address.to_bits() as u32));
    }

    // MariaDB also abbreviates a single group of zeros.
    let has_longer_gap = groups.windows(2).any(|pair| pair == [0, 0]);
    match groups.iter().position(|group| *group == 0) {
        Some(gap) if address_type == AddressType::MariaDbInet6 && !has_longer_gap => {
            for (index, group) in groups.iter().enumerate() {
                match index {
                    _ if index == gap => write!(out, "::")?,
                    _ if index == 0 || index == gap + 1 => write!(out, "{group:x}")?,
                    _ => write!(out, ":{group:x}")?,
                }
            }
            Ok(())
        }
        _ => write!(out, "{address}"),
    }
}
