//! The types of MySQL's columns, and how a query selects their values.

use serde::{Deserialize, Serialize};

use crate::db::values::split_type_parameters;

/// The logical type of a column. It is stored in checkpoints.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Kind {
    Signed,
    Unsigned,
    Decimal,
    Float,
    /// A BIT column with this many bits.
    Bits(u8),
    Year,
    Date,
    Time,
    DateTime,
    Timestamp,
    /// A string in this character set.
    Text(String),
    Bytes,
    Enum(Vec<String>),
    Set(Vec<String>),
    Json,
    Geometry,
    Uuid,
    Inet4,
    Inet6,
    /// An unsupported type, with its name.
    Other(String),
}

impl Kind {
    /// The kind of a type that needs no parameters, labels or character set.
    pub(crate) fn of_name(name: &str, is_unsigned: bool) -> Self {
        match name {
            "serial" => Self::Unsigned,
            "tinyint" | "smallint" | "mediumint" | "middleint" | "int" | "integer" | "bigint" | "int1"
            | "int2" | "int3" | "int4" | "int8" | "bool" | "boolean" => {
                if is_unsigned {
                    Self::Unsigned
                } else {
                    Self::Signed
                }
            }
            "decimal" | "dec" | "numeric" | "fixed" => Self::Decimal,
            "float" | "double" | "real" | "float4" | "float8" => Self::Float,
            "year" => Self::Year,
            "date" => Self::Date,
            "time" => Self::Time,
            "datetime" => Self::DateTime,
            "timestamp" => Self::Timestamp,
            "binary" | "varbinary" | "tinyblob" | "blob" | "mediumblob" | "longblob" | "vector" => {
                Self::Bytes
            }
            "json" => Self::Json,
            "geometry" | "point" | "linestring" | "polygon" | "multipoint" | "multilinestring"
            | "multipolygon" | "geometrycollection" | "geomcollection" => Self::Geometry,
            "uuid" => Self::Uuid,
            "inet4" => Self::Inet4,
            "inet6" => Self::Inet6,
            _ => Self::Other(name.to_owned()),
        }
    }

    /// The kind of a type as `SHOW COLUMNS` prints it. Strings and labels are [`Self::Other`], because the server
    /// can convert them to UTF-8.
    pub(crate) fn of_column_type(data_type: &str) -> Self {
        let (name, numbers) = split_type_parameters(data_type);
        match name.split(' ').next().unwrap_or_default() {
            "bit" => Self::Bits(numbers.first().copied().unwrap_or(1)),
            first_word => Self::of_name(first_word, name.contains("unsigned")),
        }
    }

    /// The expression that selects the quoted column `name`.
    pub(crate) fn select_sql(&self, name: String) -> String {
        match self {
            // The server prints a FLOAT with only six digits, so convert it to DOUBLE.
            Self::Float => format!("{name} + 0e0"),
            Self::Enum(_) | Self::Set(_) | Self::Bits(_) | Self::Year => format!("CAST({name} AS UNSIGNED)"),
            // Adding 0 removes the padding of ZEROFILL.
            Self::Unsigned | Self::Decimal => format!("{name} + 0"),
            _ => name,
        }
    }
}
