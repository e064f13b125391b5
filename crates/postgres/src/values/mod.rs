//! Converts values between PostgreSQL's and Flink's types. Performs no I/O.
//!
//! - `write`: encodes result columns, in text or binary format
//! - `binary`: converts binary parameters to text
//! - `time`: formats dates, times and intervals

mod binary;
mod time;
mod write;

use streamkeeper_pg_catalog::{Error, Type};
use streamkeeper_sql_expr::expr::postgres::{UNCONSTRAINED_NUMERIC, is_interval};
use streamkeeper_sql_parser::parser::TextType;
use streamkeeper_types::schema::{DataType, TypeKind};

pub(crate) use self::binary::decode_as_text;
pub(crate) use self::write::Writer;
use crate::error::error;

/// Days from the Unix epoch to PostgreSQL's epoch, 2000-01-01.
const POSTGRES_EPOCH_DAYS: i64 = 10_957;
const DAY_MICROS: i64 = 86_400_000_000;

/// The PostgreSQL type that is reported for a column. Types without an equivalent are reported as JSON.
pub(crate) fn type_of(kind: &TypeKind) -> Type {
    use TypeKind as T;
    match kind {
        T::Char(_) | T::Varchar(_) | T::Null => match TextType::of(kind) {
            Some(TextType::Uuid) => Type::UUID,
            Some(TextType::Json) => Type::JSON,
            Some(TextType::Jsonb) => Type::JSONB,
            None => Type::TEXT,
        },
        T::Boolean => Type::BOOL,
        T::TinyInt | T::SmallInt => Type::INT2,
        T::Int => Type::INT4,
        T::BigInt => Type::INT8,
        T::Float => Type::FLOAT4,
        T::Double => Type::FLOAT8,
        T::Decimal { .. } => Type::NUMERIC,
        T::Binary(_) | T::Varbinary(_) | T::Bitmap => Type::BYTEA,
        T::Date => Type::DATE,
        T::Time(_) => Type::TIME,
        T::Timestamp(_) => Type::TIMESTAMP,
        T::TimestampLtz(_) => Type::TIMESTAMPTZ,
        T::IntervalYearMonth | T::IntervalDayTime => Type::INTERVAL,
        T::Array(item) => Some(type_of(&item.kind))
            .filter(|item| *item != Type::JSON && item.element().is_none())
            .and_then(Type::array)
            .unwrap_or(Type::JSON),
        T::Row(_) if is_interval(kind) => Type::INTERVAL,
        T::Map(..) | T::Multiset(_) | T::Row(_) | T::Variant => Type::JSON,
    }
}

/// The type modifier (`atttypmod`) of a column, or -1 if it has none.
pub(crate) fn type_modifier(kind: &TypeKind) -> i32 {
    match kind {
        _ if *kind == UNCONSTRAINED_NUMERIC => -1,
        TypeKind::Decimal { precision, scale } => (i32::from(*precision) << 16 | i32::from(*scale)) + 4,
        TypeKind::Time(digits) | TypeKind::Timestamp(digits) | TypeKind::TimestampLtz(digits) => {
            i32::from(*digits).min(6)
        }
        _ => -1,
    }
}

/// The Flink type of a parameter's values.
pub(crate) fn kind_of(data_type: Type) -> Option<TypeKind> {
    match data_type {
        Type::JSON => Some(TextType::Json.kind()),
        Type::JSONB => Some(TextType::Jsonb.kind()),
        other => element_kind_of(other),
    }
}

fn element_kind_of(data_type: Type) -> Option<TypeKind> {
    use TypeKind as T;
    Some(match data_type {
        Type::TEXT
        | Type::VARCHAR
        | Type::BPCHAR
        | Type::NAME
        | Type::CHAR
        | Type::JSON
        | Type::JSONB
        | Type::UUID => DataType::string().kind,
        Type::BOOL => T::Boolean,
        Type::INT2 => T::SmallInt,
        Type::INT4 => T::Int,
        Type::INT8 | Type::OID => T::BigInt,
        Type::FLOAT4 => T::Float,
        Type::FLOAT8 => T::Double,
        Type::NUMERIC => T::Decimal { precision: 38, scale: 9 },
        Type::BYTEA => T::Varbinary(i32::MAX as u32),
        Type::DATE => T::Date,
        Type::TIME => T::Time(3),
        Type::TIMESTAMP => T::Timestamp(6),
        Type::TIMESTAMPTZ => T::TimestampLtz(6),
        Type::INTERVAL => T::IntervalDayTime,
        other => T::Array(Box::new(element_kind_of(other.element()?)?.into())),
    })
}

/// Appends the output of `write` with a 4-byte length prefix, to which `extra_length` is added.
pub(crate) fn write_length_prefixed(
    out: &mut Vec<u8>,
    extra_length: usize,
    write: impl FnOnce(&mut Vec<u8>),
) {
    let start = out.len();
    out.extend([0; 4]);
    write(out);
    let length = (out.len() - start - 4 + extra_length) as u32;
    out[start..start + 4].copy_from_slice(&length.to_be_bytes());
}

pub(crate) fn invalid_utf8_error() -> Error {
    error("22021", "invalid byte sequence for encoding \"UTF8\"")
}
