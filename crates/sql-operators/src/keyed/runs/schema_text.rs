//! The stored description of a column, as JSON: `[name, is nullable, type, parameters of the type…]`.

use std::sync::Arc;

use arrow::datatypes::{DataType as ArrowType, Field, FieldRef, TimeUnit};
use serde_json::{Value, json};

static PLAIN_TYPES: [(&str, ArrowType); 14] = [
    ("null", ArrowType::Null),
    ("boolean", ArrowType::Boolean),
    ("i8", ArrowType::Int8),
    ("i16", ArrowType::Int16),
    ("i32", ArrowType::Int32),
    ("i64", ArrowType::Int64),
    ("u32", ArrowType::UInt32),
    ("u64", ArrowType::UInt64),
    ("f32", ArrowType::Float32),
    ("f64", ArrowType::Float64),
    ("text", ArrowType::Utf8),
    ("binary", ArrowType::Binary),
    ("date", ArrowType::Date32),
    ("time", ArrowType::Time32(TimeUnit::Millisecond)),
];

const TIME_UNITS: [(&str, TimeUnit); 3] =
    [("ms", TimeUnit::Millisecond), ("us", TimeUnit::Microsecond), ("ns", TimeUnit::Nanosecond)];

/// Returns `None` if a type has no [encoding](super::row_codec).
pub(super) fn describe_fields(fields: &[FieldRef]) -> Option<Value> {
    fields.iter().map(describe_field).collect()
}

fn describe_field(field: &FieldRef) -> Option<Value> {
    let (kind, parameters) = match field.data_type() {
        ArrowType::Decimal128(precision, scale) => ("decimal", vec![json!(precision), json!(scale)]),
        ArrowType::Timestamp(unit, zone) => {
            let (unit, _) = TIME_UNITS.iter().find(|(_, known)| known == unit)?;
            ("timestamp", vec![json!(unit), json!(zone.as_deref())])
        }
        ArrowType::Struct(fields) => ("row", vec![describe_fields(fields)?]),
        ArrowType::List(element) => ("array", vec![describe_field(element)?]),
        ArrowType::Map(entry, false) => ("map", vec![describe_field(entry)?]),
        plain => (PLAIN_TYPES.iter().find(|(_, known)| known == plain)?.0, Vec::new()),
    };
    Some(
        [json!(field.name()), json!(field.is_nullable()), json!(kind)]
            .into_iter()
            .chain(parameters)
            .collect(),
    )
}

/// The inverse of [`describe_fields`].
pub(super) fn parse_fields(fields: &Value) -> Option<Vec<FieldRef>> {
    fields.as_array()?.iter().map(parse_field).collect()
}

fn parse_field(field: &Value) -> Option<FieldRef> {
    let [name, is_nullable, kind, parameters @ ..] = field.as_array()?.as_slice() else { return None };
    let data_type = match (kind.as_str()?, parameters) {
        ("decimal", [precision, scale]) => {
            ArrowType::Decimal128(precision.as_u64()?.try_into().ok()?, scale.as_i64()?.try_into().ok()?)
        }
        ("timestamp", [unit, zone]) => {
            let (_, unit) = TIME_UNITS.into_iter().find(|(known, _)| unit == known)?;
            ArrowType::Timestamp(unit, zone.as_str().map(Arc::from))
        }
        ("row", [fields]) => ArrowType::Struct(parse_fields(fields)?.into()),
        ("array", [element]) => ArrowType::List(parse_field(element)?),
        ("map", [entry]) => ArrowType::Map(parse_field(entry)?, false),
        (plain, _) => PLAIN_TYPES.iter().find(|(known, _)| *known == plain)?.1.clone(),
    };
    Some(Arc::new(Field::new(name.as_str()?, data_type, is_nullable.as_bool()?)))
}

#[cfg(test)]
mod tests {
    use super::super::row_codec::tests::sample_columns;
    use super::*;

    #[test]
    fn descriptions_round_trip() {
        let nested = sample_columns().into_iter().map(|column| column.data_type().clone());
        let types = nested.chain(PLAIN_TYPES.iter().map(|(_, plain)| plain.clone()));
        let fields: Vec<_> =
            types.map(|data_type| Arc::new(Field::new("a \"b\"", data_type, true))).collect();
        assert_eq!(parse_fields(&describe_fields(&fields).unwrap()), Some(fields));
    }
}
