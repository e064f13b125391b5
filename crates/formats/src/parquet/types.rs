//! Maps SQL types to Parquet types as Flink and Hive do, and Parquet types back to SQL types.

use std::sync::Arc;

use arrow::datatypes::{DataType as ArrowType, TimeUnit};
use parquet::arrow::parquet_to_arrow_schema;
use parquet::basic::{LogicalType, Repetition, TimeUnit as FileUnit, Type as Physical};
use parquet::errors::ParquetError;
use parquet::schema::types::{SchemaDescriptor, Type, TypePtr};
use streamkeeper_types::schema::{DataType, Field, MAX_LENGTH, TypeKind};

/// How timestamps are stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Timestamps {
    /// INT64 in this unit. With `None`, the unit is nanoseconds if the column's precision needs them, and
    /// otherwise microseconds.
    Int64(Option<TimeUnit>),
    Int96,
    /// The twelve bytes of an INT96 as plain bytes, for a writer that does not support that type.
    Bytes,
}

/// The size of an INT96 value.
pub(super) const INT96_BYTES: i32 = 12;

/// Builds the Parquet schema for a table's columns.
pub(super) fn file_schema(columns: &[Field], timestamps: Timestamps) -> Result<TypePtr, ParquetError> {
    let fields = fields(columns, timestamps)?;
    Ok(Arc::new(Type::group_type_builder("flink_schema").with_fields(fields).build()?))
}

fn fields(columns: &[Field], timestamps: Timestamps) -> Result<Vec<TypePtr>, ParquetError> {
    columns.iter().map(|c| file_type(&c.name, &c.data_type, Repetition::OPTIONAL, timestamps)).collect()
}

/// The number of bytes needed for a signed decimal of this precision.
fn decimal_bytes(precision: u8) -> i32 {
    let bits = f64::from(precision) * std::f64::consts::LOG2_10 + 1.0;
    (bits / 8.0).ceil() as i32
}

fn file_type(
    name: &str,
    data_type: &DataType,
    repetition: Repetition,
    timestamps: Timestamps,
) -> Result<TypePtr, ParquetError> {
    let primitive = |physical, logical: Option<LogicalType>| {
        Type::primitive_type_builder(name, physical).with_repetition(repetition).with_logical_type(logical)
    };
    let group = |logical, fields| {
        let group = Type::group_type_builder(name).with_repetition(repetition);
        group.with_logical_type(logical).with_fields(fields).build().map(Arc::new)
    };
    let child = |name, data_type: &DataType| file_type(name, data_type, Repetition::OPTIONAL, timestamps);
    let map_type = |key: &DataType, value: &DataType| {
        let key = file_type("key", key, Repetition::REQUIRED, timestamps)?;
        let pairs = Type::group_type_builder("key_value").with_repetition(Repetition::REPEATED);
        let pairs = pairs.with_fields(vec![key, child("value", value)?]).build()?;
        group(Some(LogicalType::Map), vec![Arc::new(pairs)])
    };

    let primitive = match &data_type.kind {
        TypeKind::Char(_) | TypeKind::Varchar(_) => {
            primitive(Physical::BYTE_ARRAY, Some(LogicalType::String))
        }
        TypeKind::Boolean => primitive(Physical::BOOLEAN, None),
        TypeKind::TinyInt => primitive(Physical::INT32, Some(LogicalType::integer(8, true))),
        TypeKind::SmallInt => primitive(Physical::INT32, Some(LogicalType::integer(16, true))),
        TypeKind::Int => primitive(Physical::INT32, None),
        TypeKind::BigInt => primitive(Physical::INT64, None),
        TypeKind::Float => primitive(Physical::FLOAT, None),
        TypeKind::Double => primitive(Physical::DOUBLE, None),
        TypeKind::Binary(_) | TypeKind::Varbinary(_) => primitive(Physical::BYTE_ARRAY, None),
        TypeKind::Date => primitive(Physical::INT32, Some(LogicalType::Date)),
        TypeKind::Time(_) => primitive(Physical::INT32, Some(LogicalType::time(true, FileUnit::MILLIS))),
        TypeKind::Decimal { precision, scale } => {
            let p = i32::from(*precision);
            let s = i32::from(*scale);
            primitive(Physical::FIXED_LEN_BYTE_ARRAY, Some(LogicalType::decimal(s, p)))
                .with_length(decimal_bytes(*precision))
                .with_precision(p)
                .with_scale(s)
        }
        TypeKind::Timestamp(digits) | TypeKind::TimestampLtz(digits) => match timestamps {
            Timestamps::Int96 => primitive(Physical::INT96, None),
            Timestamps::Bytes => primitive(Physical::FIXED_LEN_BYTE_ARRAY, None).with_length(INT96_BYTES),
            Timestamps::Int64(unit) => {
                let unit = match unit {
                    Some(TimeUnit::Millisecond) => FileUnit::MILLIS,
                    Some(TimeUnit::Nanosecond) => FileUnit::NANOS,
                    None if *digits > 6 => FileUnit::NANOS,
                    Some(TimeUnit::Second | TimeUnit::Microsecond) | None => FileUnit::MICROS,
                };
                let is_instant = matches!(data_type.kind, TypeKind::TimestampLtz(_));
                primitive(Physical::INT64, Some(LogicalType::timestamp(is_instant, unit)))
            }
        },
        TypeKind::Array(item) => {
            let list = Type::group_type_builder("list").with_repetition(Repetition::REPEATED);
            let list = list.with_fields(vec![child("element", item)?]).build()?;
            return group(Some(LogicalType::List), vec![Arc::new(list)]);
        }
        TypeKind::Map(key, value) => return map_type(key, value),
        TypeKind::Multiset(item) => return map_type(item, &TypeKind::Int.into()),
        TypeKind::Row(columns) => return group(None, fields(columns, timestamps)?),
        TypeKind::Null
        | TypeKind::Variant
        | TypeKind::Bitmap
        | TypeKind::IntervalYearMonth
        | TypeKind::IntervalDayTime => {
            return Err(ParquetError::NYI(format!("column `{name}`: Parquet has no type for {data_type}")));
        }
    };
    primitive.build().map(Arc::new)
}

/// The columns of a file's schema, and the names of the fields that have no SQL type.
pub(crate) fn columns_of(schema: &SchemaDescriptor) -> Result<(Vec<Field>, Vec<String>), ParquetError> {
    let mut columns = Vec::new();
    let mut unsupported_names = Vec::new();
    for field in parquet_to_arrow_schema(schema, None)?.fields() {
        match sql_type(field.data_type()) {
            Some(kind) => columns.push(Field::new(field.name(), kind.into())),
            None if field.data_type().is_null() => {
                columns.push(Field::new(field.name(), TypeKind::Null.into()))
            }
            None => unsupported_names.push(field.name().clone()),
        }
    }
    Ok((columns, unsupported_names))
}

/// The SQL type for an Arrow type.
pub(crate) fn sql_type(arrow: &ArrowType) -> Option<TypeKind> {
    let digits = |unit: &TimeUnit| match unit {
        TimeUnit::Second | TimeUnit::Millisecond => 3,
        TimeUnit::Microsecond => 6,
        TimeUnit::Nanosecond => 9,
    };
    let field_type = |field: &arrow::datatypes::Field| sql_type(field.data_type()).map(DataType::from);
    Some(match arrow {
        ArrowType::Boolean => TypeKind::Boolean,
        ArrowType::Int8 => TypeKind::TinyInt,
        ArrowType::Int16 | ArrowType::UInt8 => TypeKind::SmallInt,
        ArrowType::Int32 | ArrowType::UInt16 => TypeKind::Int,
        ArrowType::Int64 | ArrowType::UInt32 => TypeKind::BigInt,
        ArrowType::UInt64 => TypeKind::Decimal { precision: 20, scale: 0 },
        ArrowType::Float16 | ArrowType::Float32 => TypeKind::Float,
        ArrowType::Float64 => TypeKind::Double,
        ArrowType::Utf8 => TypeKind::Varchar(MAX_LENGTH),
        ArrowType::Binary | ArrowType::FixedSizeBinary(_) => TypeKind::Varbinary(MAX_LENGTH),
        ArrowType::Date32 => TypeKind::Date,
        ArrowType::Time32(_) => TypeKind::Time(3),
        ArrowType::Time64(_) => TypeKind::Time(6),
        ArrowType::Timestamp(unit, None) => TypeKind::Timestamp(digits(unit)),
        ArrowType::Timestamp(unit, Some(_)) => TypeKind::TimestampLtz(digits(unit)),
        ArrowType::Decimal128(precision, scale) => {
            TypeKind::Decimal { precision: *precision, scale: u8::try_from(*scale).ok()? }
        }
        ArrowType::List(item) => TypeKind::Array(Box::new(field_type(item)?)),
        ArrowType::Map(entries, _) => {
            let ArrowType::Struct(pair) = entries.data_type() else { return None };
            TypeKind::Map(Box::new(field_type(pair.first()?)?), Box::new(field_type(pair.get(1)?)?))
        }
        ArrowType::Struct(fields) => {
            let fields = fields.iter().map(|field| Some(Field::new(field.name(), field_type(field)?)));
            TypeKind::Row(fields.collect::<Option<Vec<_>>>()?)
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decimals_take_the_fewest_bytes() {
        let bytes: Vec<i32> = [1, 2, 3, 4, 9, 10, 18, 19, 38].into_iter().map(decimal_bytes).collect();
        assert_eq!(bytes, [1, 1, 2, 2, 4, 5, 8, 9, 16]);
    }
}
