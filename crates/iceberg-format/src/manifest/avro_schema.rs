//! The Avro schemas of manifests and manifest lists.

use serde_json::{Value, json};

use super::COUNT_FIELDS;
use crate::partition::PartitionSpec;
use crate::schema::{TIMESTAMPTZ_NS, Type};

/// The number of bytes needed for a decimal of this precision.
pub(super) fn decimal_bytes(precision: u8) -> usize {
    (1..16).find(|bytes| 10i128.pow(precision.into()) <= 1 << (8 * bytes - 1)).unwrap_or(16)
}

/// The partition field names, sanitized for Avro.
pub(super) fn avro_names(spec: &PartitionSpec) -> Vec<String> {
    let character = |(at, c): (usize, char)| match c {
        '0'..='9' if at == 0 => format!("_{c}"),
        _ if c.is_ascii_alphanumeric() || c == '_' => c.to_string(),
        _ => format!("_x{:X}", u32::from(c)),
    };
    spec.fields.iter().map(|field| field.name.chars().enumerate().map(character).collect()).collect()
}

fn required_field(id: i32, name: &str, data_type: impl Into<Value>) -> Value {
    json!({"name": name, "type": data_type.into(), "field-id": id})
}

fn optional_field(id: i32, name: &str, data_type: impl Into<Value>) -> Value {
    json!({"name": name, "type": ["null", data_type.into()], "default": null, "field-id": id})
}

fn record_schema(name: &str, fields: Vec<Value>) -> Value {
    json!({"type": "record", "name": name, "fields": fields})
}

fn array_schema(id: i32, items: impl Into<Value>) -> Value {
    json!({"type": "array", "items": items.into(), "element-id": id})
}

/// The Avro schema of a map keyed by column id. The value's field id is `key + 1`.
fn map_schema(key: i32, values: &str) -> Value {
    let fields = vec![required_field(key, "key", "int"), required_field(key + 1, "value", values)];
    let entry = record_schema(&format!("k{key}_v{}", key + 1), fields);
    json!({"type": "array", "logicalType": "map", "items": entry})
}

fn avro_type(id: i32, data_type: &Type) -> Result<Value, String> {
    let name = format!("fixed_{id}");
    Ok(match data_type {
        Type::Boolean | Type::Int | Type::Long | Type::Float | Type::Double | Type::String => {
            json!(data_type.to_string())
        }
        Type::Binary => json!("bytes"),
        Type::Date => json!({"type": "int", "logicalType": "date"}),
        Type::Time => json!({"type": "long", "logicalType": "time-micros"}),
        Type::Timestamp | Type::Timestamptz => {
            json!({"type": "long", "logicalType": "timestamp-micros", "adjust-to-utc": *data_type == Type::Timestamptz})
        }
        Type::Other(name) if data_type.has_nanoseconds() => {
            json!({"type": "long", "logicalType": "timestamp-nanos", "adjust-to-utc": name == TIMESTAMPTZ_NS})
        }
        Type::Uuid => json!({"type": "fixed", "name": name, "size": 16, "logicalType": "uuid"}),
        Type::Fixed(size) => json!({"type": "fixed", "name": name, "size": size}),
        Type::Decimal(precision, scale) => json!({
            "type": "fixed", "name": name, "size": decimal_bytes(*precision), "logicalType": "decimal", "precision": precision, "scale": scale,
        }),
        other => return Err(format!("partitions of type {other} cannot be written")),
    })
}

pub(super) fn entry_schema(
    version: i32,
    spec: &PartitionSpec,
    names: &[String],
    types: &[Type],
) -> Result<Value, String> {
    let partition = spec.fields.iter().zip(names).zip(types);
    let partition = partition.map(|((field, name), data_type)| {
        Ok(optional_field(field.id, name, avro_type(field.id, data_type)?))
    });
    let mut file = vec![
        required_field(134, "content", "int"),
        required_field(100, "file_path", "string"),
        required_field(101, "file_format", "string"),
        required_field(102, "partition", record_schema("r102", partition.collect::<Result<_, String>>()?)),
        required_field(103, "record_count", "long"),
        required_field(104, "file_size_in_bytes", "long"),
        optional_field(108, "column_sizes", map_schema(117, "long")),
        optional_field(109, "value_counts", map_schema(119, "long")),
        optional_field(110, "null_value_counts", map_schema(121, "long")),
        optional_field(137, "nan_value_counts", map_schema(138, "long")),
        optional_field(125, "lower_bounds", map_schema(126, "bytes")),
        optional_field(128, "upper_bounds", map_schema(129, "bytes")),
        optional_field(131, "key_metadata", "bytes"),
        optional_field(132, "split_offsets", array_schema(133, "long")),
        optional_field(135, "equality_ids", array_schema(136, "int")),
        optional_field(140, "sort_order_id", "int"),
        optional_field(143, "referenced_data_file", "string"),
    ];
    if version >= 3 {
        file.push(optional_field(142, "first_row_id", "long"));
        file.push(optional_field(144, "content_offset", "long"));
        file.push(optional_field(145, "content_size_in_bytes", "long"));
    }
    let entry = vec![
        required_field(0, "status", "int"),
        optional_field(1, "snapshot_id", "long"),
        optional_field(3, "sequence_number", "long"),
        optional_field(4, "file_sequence_number", "long"),
        required_field(2, "data_file", record_schema("r2", file)),
    ];
    Ok(record_schema("manifest_entry", entry))
}

pub(super) fn list_schema(version: i32) -> Value {
    let summary = vec![
        required_field(509, "contains_null", "boolean"),
        optional_field(518, "contains_nan", "boolean"),
        optional_field(510, "lower_bound", "bytes"),
        optional_field(511, "upper_bound", "bytes"),
    ];
    let mut fields = vec![
        required_field(500, "manifest_path", "string"),
        required_field(501, "manifest_length", "long"),
        required_field(502, "partition_spec_id", "int"),
        required_field(517, "content", "int"),
        required_field(515, "sequence_number", "long"),
        required_field(516, "min_sequence_number", "long"),
        required_field(503, "added_snapshot_id", "long"),
    ];
    fields.extend(
        COUNT_FIELDS.map(|(name, id, _)| {
            required_field(id, name, if name.contains("rows") { "long" } else { "int" })
        }),
    );
    fields.push(optional_field(507, "partitions", array_schema(508, record_schema("r508", summary))));
    fields.push(optional_field(519, "key_metadata", "bytes"));
    if version >= 3 {
        fields.push(optional_field(520, "first_row_id", "long"));
    }
    record_schema("manifest_file", fields)
}
