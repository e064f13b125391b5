//! Maps column types between the source, SQL and the targets.
//!
//! Invariant: no mapping rounds a value. A type that SQL cannot hold exactly is copied as text.

use serde::{Deserialize, Serialize};
use streamkeeper_types::schema::{MAX_LENGTH, TypeKind};

const MAX_DECIMAL_DIGITS: u8 = 38;
/// The fractional digits of timestamps in all targets.
const MAX_TIMESTAMP_DIGITS: u8 = 6;
const MAX_POSTGRES_VARCHAR: u32 = 10 << 20;
/// Longer strings become `longtext`, because MySQL limits the declared size of a row.
const MAX_MYSQL_VARCHAR: u32 = 255;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ColumnType {
    Boolean,
    TinyInt,
    SmallInt,
    Int,
    BigInt,
    Float,
    Double,
    /// The precision and the scale.
    Decimal(u8, u8),
    Varchar(u32),
    String,
    Bytes,
    Date,
    Time,
    Timestamp(u8),
    TimestampLtz(u8),
    Array(Box<ColumnType>),
    /// A built-in type of the source, such as `uuid`. SQL sees its text, and the target has the same type.
    Native(String),
    /// A spatial type of MySQL, such as `point`. A transform sees it as GeoJSON, and the target has the same type.
    Geometry(String),
}

/// Splits `decimal(10,2) unsigned` into `decimal unsigned` and the numbers.
fn split_parameters(declared: &str) -> (String, Vec<i64>) {
    let Some((name, rest)) = declared.split_once('(') else { return (declared.to_owned(), Vec::new()) };
    let (numbers, suffix) = rest.rsplit_once(')').unwrap_or_default();
    (format!("{name}{suffix}"), numbers.split(',').filter_map(|number| number.trim().parse().ok()).collect())
}

fn is_decimal(precision: i64, scale: i64) -> bool {
    precision <= i64::from(MAX_DECIMAL_DIGITS) && (0..=precision).contains(&scale)
}

impl ColumnType {
    /// Maps a built-in type, as `format_type` prints it.
    pub(crate) fn from_postgres(declared: &str) -> Self {
        let (name, numbers) = split_parameters(declared);
        let digits = numbers.first().map_or(MAX_TIMESTAMP_DIGITS, |digits| *digits as u8);
        match (name.as_str(), numbers.as_slice()) {
            ("boolean", _) => Self::Boolean,
            ("smallint", _) => Self::SmallInt,
            ("integer", _) => Self::Int,
            ("bigint", _) => Self::BigInt,
            ("real", _) => Self::Float,
            ("double precision", _) => Self::Double,
            ("numeric", &[precision, scale]) if is_decimal(precision, scale) => {
                Self::Decimal(precision as u8, scale as u8)
            }
            ("character varying", &[length]) => Self::Varchar(length as u32),
            ("text" | "character varying", _) => Self::String,
            ("bytea", _) => Self::Bytes,
            ("date", _) => Self::Date,
            ("time without time zone", [..=3]) => Self::Time,
            ("timestamp without time zone", _) => Self::Timestamp(digits),
            ("timestamp with time zone", _) => Self::TimestampLtz(digits),
            // `regclass` and its kin name objects that the target lacks.
            _ if name.starts_with("reg") => Self::String,
            _ => Self::Native(declared.to_owned()),
        }
    }

    /// Maps a `COLUMN_TYPE` of MySQL's or MariaDB's information schema.
    pub(crate) fn from_mysql(declared: &str) -> Self {
        let (name, numbers) = split_parameters(declared);
        let is_unsigned = name.contains("unsigned");
        let digits = numbers.first().map_or(0, |digits| *digits as u8);
        match (name.split(' ').next().unwrap_or_default(), numbers.as_slice()) {
            ("bit", [1]) => Self::Boolean,
            ("tinyint", _) if !is_unsigned => Self::TinyInt,
            ("tinyint", _) => Self::SmallInt,
            ("smallint", _) if !is_unsigned => Self::SmallInt,
            ("smallint" | "mediumint" | "year", _) => Self::Int,
            ("int", _) if !is_unsigned => Self::Int,
            ("int", _) | ("bit", [..=63]) => Self::BigInt,
            ("bigint", _) if !is_unsigned => Self::BigInt,
            ("bigint" | "bit", _) => Self::Decimal(20, 0),
            ("float", _) => Self::Float,
            ("double", _) => Self::Double,
            ("decimal", &[precision, scale]) if is_decimal(precision, scale) => {
                Self::Decimal(precision as u8, scale as u8)
            }
            ("decimal", [precision, scale]) => Self::Native(format!("decimal({precision},{scale})")),
            ("char" | "varchar", &[length]) if length > 0 => Self::Varchar(length as u32),
            ("binary" | "varbinary" | "tinyblob" | "blob" | "mediumblob" | "longblob" | "vector", _) => {
                Self::Bytes
            }
            ("date", _) => Self::Date,
            ("time", _) => Self::Native(format!("time({digits})")),
            ("datetime", _) => Self::Timestamp(digits),
            ("timestamp", _) => Self::TimestampLtz(digits),
            ("json", _) => Self::Native("json".to_owned()),
            // MariaDB lacks MySQL's short name.
            ("geometrycollection" | "geomcollection", _) => Self::Geometry("geometrycollection".to_owned()),
            (
                name @ ("geometry" | "point" | "linestring" | "polygon" | "multipoint" | "multilinestring"
                | "multipolygon"),
                _,
            ) => Self::Geometry(name.to_owned()),
            _ => Self::String,
        }
    }

    /// Maps the type of a computed column, if targets can store it.
    pub(crate) fn from_sql(kind: &TypeKind) -> Option<Self> {
        Some(match kind {
            TypeKind::Boolean => Self::Boolean,
            TypeKind::TinyInt => Self::TinyInt,
            TypeKind::SmallInt => Self::SmallInt,
            TypeKind::Int => Self::Int,
            TypeKind::BigInt => Self::BigInt,
            TypeKind::Float => Self::Float,
            TypeKind::Double => Self::Double,
            TypeKind::Decimal { precision, scale } => Self::Decimal(*precision, *scale),
            TypeKind::Char(_) | TypeKind::Varchar(_) => Self::String,
            TypeKind::Binary(_) | TypeKind::Varbinary(_) => Self::Bytes,
            TypeKind::Date => Self::Date,
            TypeKind::Time(_) => Self::Time,
            TypeKind::Timestamp(digits) => Self::Timestamp(MAX_TIMESTAMP_DIGITS.min(*digits)),
            TypeKind::TimestampLtz(digits) => Self::TimestampLtz(MAX_TIMESTAMP_DIGITS.min(*digits)),
            TypeKind::Array(element) => Self::Array(Box::new(Self::from_sql(&element.kind)?)),
            _ => return None,
        })
    }

    /// The type for a target of another kind than the source.
    pub(crate) fn portable(self) -> Self {
        if matches!(self, Self::Native(_) | Self::Geometry(_)) { Self::String } else { self }
    }

    pub(crate) fn to_sql(&self) -> TypeKind {
        match self {
            Self::Boolean => TypeKind::Boolean,
            Self::TinyInt => TypeKind::TinyInt,
            Self::SmallInt => TypeKind::SmallInt,
            Self::Int => TypeKind::Int,
            Self::BigInt => TypeKind::BigInt,
            Self::Float => TypeKind::Float,
            Self::Double => TypeKind::Double,
            Self::Decimal(precision, scale) => TypeKind::Decimal { precision: *precision, scale: *scale },
            Self::Varchar(_) | Self::String | Self::Native(_) | Self::Geometry(_) => {
                TypeKind::Varchar(MAX_LENGTH)
            }
            Self::Bytes => TypeKind::Varbinary(MAX_LENGTH),
            Self::Date => TypeKind::Date,
            Self::Time => TypeKind::Time(3),
            Self::Timestamp(digits) => TypeKind::Timestamp(*digits),
            Self::TimestampLtz(digits) => TypeKind::TimestampLtz(*digits),
            Self::Array(element) => TypeKind::Array(Box::new(element.to_sql().into())),
        }
    }

    pub(crate) fn to_postgres(&self) -> String {
        match self {
            Self::TinyInt => "smallint".to_owned(),
            Self::Float => "real".to_owned(),
            Self::Double => "double precision".to_owned(),
            Self::Varchar(length @ ..=MAX_POSTGRES_VARCHAR) => format!("varchar({length})"),
            Self::Varchar(_) | Self::String | Self::Geometry(_) => "text".to_owned(),
            Self::Bytes => "bytea".to_owned(),
            Self::TimestampLtz(digits) => format!("timestamptz({digits})"),
            Self::Array(element) => format!("{}[]", element.to_postgres()),
            Self::Native(declared) => declared.clone(),
            standard => standard.to_sql().to_string().to_lowercase(),
        }
    }

    /// `key_length` is the room that the primary key's index has for this column, if it is part of that.
    pub(crate) fn to_mysql(&self, key_length: Option<u32>) -> String {
        match (self, key_length) {
            // MySQL prints only six digits of a `float`.
            (Self::Float, _) => "double".to_owned(),
            (Self::Varchar(length), Some(_)) => format!("varchar({length})"),
            (Self::String, Some(room)) => format!("varchar({room})"),
            (Self::Varchar(length @ ..=MAX_MYSQL_VARCHAR), None) => format!("varchar({length})"),
            (Self::Varchar(_) | Self::String | Self::Array(_), _) => "longtext".to_owned(),
            (Self::Bytes, Some(room)) => format!("varbinary({room})"),
            (Self::Bytes, None) => "longblob".to_owned(),
            // The sink writes instants in UTC. MySQL's `timestamp` would end in 2038.
            (Self::Timestamp(digits) | Self::TimestampLtz(digits), _) => format!("datetime({digits})"),
            (Self::Native(declared) | Self::Geometry(declared), _) => declared.clone(),
            (standard, _) => standard.to_sql().to_string().to_lowercase(),
        }
    }

    /// The digits of an exact number before and after the point.
    fn exact_digits(&self) -> Option<(u8, u8)> {
        match self {
            Self::TinyInt => Some((3, 0)),
            Self::SmallInt => Some((5, 0)),
            Self::Int => Some((10, 0)),
            Self::BigInt => Some((19, 0)),
            Self::Decimal(precision, scale) => Some((precision - scale, *scale)),
            _ => None,
        }
    }

    /// The narrowest type that holds all values of both types.
    pub(crate) fn widened(&self, other: &Self) -> Self {
        if self == other {
            return self.clone();
        }
        if let (Some(own), Some(others)) = (self.exact_digits(), other.exact_digits()) {
            if !matches!(self, Self::Decimal(..)) && !matches!(other, Self::Decimal(..)) {
                return if own > others { self.clone() } else { other.clone() };
            }
            let scale = own.1.max(others.1);
            let precision = own.0.max(others.0) + scale;
            return if precision <= MAX_DECIMAL_DIGITS {
                Self::Decimal(precision, scale)
            } else {
                Self::String
            };
        }

        let fits_double = |kind: &Self| {
            matches!(kind, Self::TinyInt | Self::SmallInt | Self::Int | Self::Float | Self::Double)
        };
        match (self, other) {
            _ if fits_double(self) && fits_double(other) => Self::Double,
            (Self::Varchar(a), Self::Varchar(b)) => Self::Varchar(*a.max(b)),
            (Self::Timestamp(a), Self::Timestamp(b)) => Self::Timestamp(*a.max(b)),
            (Self::TimestampLtz(a), Self::TimestampLtz(b)) => Self::TimestampLtz(*a.max(b)),
            (Self::Date, Self::Timestamp(digits)) | (Self::Timestamp(digits), Self::Date) => {
                Self::Timestamp(*digits)
            }
            (Self::Bytes, Self::Varchar(_) | Self::String)
            | (Self::Varchar(_) | Self::String, Self::Bytes) => Self::Bytes,
            (Self::Array(a), Self::Array(b)) => Self::Array(Box::new(a.widened(b))),
            _ => Self::String,
        }
    }

    pub(crate) fn holds(&self, other: &Self) -> bool {
        self.widened(other) == *self
    }
}
