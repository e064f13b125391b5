//! The text of SQL values, and the kinds of database columns that store them.

use streamkeeper_formats::cells::TypedArray;
use streamkeeper_types::schema::TypeKind;
use streamkeeper_types::text::number::{write_decimal_plain, write_f32, write_f64, write_i64};
use streamkeeper_types::text::time::{TimestampFormat, write_date, write_time, write_timestamp};

/// A column's type in the database, as far as it decides how a value is written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum StoredType {
    Boolean,
    Integer,
    /// A decimal with this scale, if it has a fixed one.
    Decimal(Option<i64>),
    /// A 32-bit number. MySQL can round it to a scale.
    Float(Option<i64>),
    Double(Option<i64>),
    /// An unsigned number to which the server would wrap a negative one: `bit` in MySQL, `oid` in PostgreSQL.
    Bits,
    Year,
    Date,
    /// A time with this many fractional digits.
    Time(u32),
    Timestamp(u32),
    Instant(u32),
    /// A string that the server shortens to this many characters, if that removes only spaces.
    Text(usize),
    /// A string that the server silently cuts after this many bytes.
    ShortText(usize),
    /// Bytes that the server pads to this length.
    FixedBytes(usize),
    /// MySQL's `enum` or `set`, with the quoted labels.
    Labels(String),
    /// A type that would misread the text of a number or a date.
    StringsOnly,
    /// PostgreSQL's `interval`, which takes a number for seconds.
    Interval,
    /// MySQL's `json`, whose numbers have 64 bits.
    Json,
    /// MySQL's spatial types.
    Geometry,
    Array(Box<StoredType>),
    /// A type that takes a value's text unchanged, or rejects it.
    Other,
}

impl StoredType {
    /// The number of spaces that a [`Self::Text`] column removes from the end of a UTF-8 text.
    pub(crate) fn excess_spaces(text: &[u8], max_length: usize) -> usize {
        let spaces = text.iter().rev().take_while(|byte| **byte == b' ').count();
        if spaces == 0 {
            return 0;
        }
        let length = str::from_utf8(text).map_or(text.len(), |text| text.chars().count());
        spaces.min(length.saturating_sub(max_length))
    }

    /// Whether the column can store any value of a SQL type.
    pub(crate) fn accepts(&self, kind: &TypeKind) -> bool {
        use TypeKind::{
            Array, Binary, Boolean, Char, Date, Time, Timestamp, TimestampLtz, Varbinary, Varchar,
        };

        match (self, kind) {
            (Self::Array(stored), Array(element)) => stored.accepts(&element.kind),
            (Self::Array(_) | Self::StringsOnly, _) => matches!(kind, Char(_) | Varchar(_)),
            (Self::Geometry, _) => matches!(kind, Binary(_) | Varbinary(_)),
            (Self::Text(_) | Self::ShortText(_) | Self::FixedBytes(_) | Self::Labels(_) | Self::Other, _) => {
                true
            }
            (_, Array(_)) => false,
            (Self::Interval | Self::Json, _) => true,
            (Self::Date | Self::Timestamp(_) | Self::Instant(_), _) => !matches!(kind, Boolean | Time(_)),
            (Self::Time(_), _) => !matches!(kind, Boolean | Date),
            _ => !matches!(kind, Date | Time(_) | Timestamp(_) | TimestampLtz(_)),
        }
    }
}

/// Appends the text of a scalar that is not NULL. An instant is in UTC, and ends with `Z`.
pub(crate) fn write_text(cells: &TypedArray<'_>, row: usize, out: &mut Vec<u8>) -> Option<()> {
    match cells {
        TypedArray::Text(c) => out.extend_from_slice(c.value(row).as_bytes()),
        TypedArray::Binary(c) => out.extend_from_slice(c.value(row)),
        TypedArray::Boolean(c) => out.extend_from_slice(if c.value(row) { b"true" } else { b"false" }),
        TypedArray::TinyInt(c) => write_i64(c.value(row).into(), out),
        TypedArray::SmallInt(c) => write_i64(c.value(row).into(), out),
        TypedArray::Int(c) => write_i64(c.value(row).into(), out),
        TypedArray::BigInt(c) => write_i64(c.value(row), out),
        TypedArray::Float(c) => write_f32(c.value(row), out),
        TypedArray::Double(c) => write_f64(c.value(row), out),
        TypedArray::Decimal(c, scale) => write_decimal_plain(c.value(row), *scale, out),
        TypedArray::Date(c) => write_date(c.value(row).into(), out),
        TypedArray::Time(c) => write_time(i64::from(c.value(row)) * 1_000_000, out),
        TypedArray::Timestamp(values, per_second, is_instant) => {
            write_timestamp(values[row], *per_second, TimestampFormat::Sql, *is_instant, out);
        }
        TypedArray::List(..) | TypedArray::Map(..) | TypedArray::Row(..) | TypedArray::Null => return None,
    }
    Some(())
}

/// Appends two lowercase hex digits for each byte.
pub(crate) fn write_hex(bytes: &[u8], out: &mut Vec<u8>) {
    let start = out.len();
    out.resize(start + 2 * bytes.len(), 0);
    hex::encode_to_slice(bytes, &mut out[start..]).expect("there is room for two digits per byte");
}

/// Splits a type into its name and parameters: `numeric(10,2) unsigned` into `numeric unsigned`, 10 and 2.
pub(crate) fn split_type_parameters<N: std::str::FromStr>(database_type: &str) -> (String, Vec<N>) {
    let Some((name, rest)) = database_type.split_once('(') else {
        return (database_type.to_owned(), Vec::new());
    };
    let (numbers, suffix) = rest.rsplit_once(')').unwrap_or_default();
    (format!("{name}{suffix}"), numbers.split(',').filter_map(|number| number.trim().parse().ok()).collect())
}
