//! Infers the columns of JSON change events, from the types that an event declares, or else from its rows.

use serde_json::Value;
use streamkeeper_types::schema::{Field, MAX_LENGTH, TypeKind};

use super::{InferredFormat, Sample, json};
use crate::options::Options;

/// The members of an event that hold whole rows.
const IMAGES: [&str; 3] = ["after", "data", "before"];

/// The option for the notation of timestamps, in each format.
const TIMESTAMP_OPTIONS: [&str; 4] = [
    "canal-json.timestamp-format.standard",
    "debezium-json.timestamp-format.standard",
    "maxwell-json.timestamp-format.standard",
    "ogg-json.timestamp-format.standard",
];

const MAX_DECIMAL_DIGITS: u8 = 38;

/// Skips malformed events, to which the job applies its own policy.
pub(super) fn infer<'a>(
    options: &Options<'_>,
    events: impl Iterator<Item = &'a [u8]>,
) -> Result<InferredFormat, String> {
    let format = options.get("format").unwrap_or_default();
    let mut events: Vec<Value> = events.filter_map(|event| serde_json::from_slice(event).ok()).collect();
    for member in ["database", "table"] {
        if let Some(pattern) = options.get(&format!("{format}.{member}.include")) {
            let pattern =
                regex::Regex::new(&format!("^(?:{pattern})$")).map_err(|error| error.to_string())?;
            events.retain(|event| event[member].as_str().is_some_and(|name| pattern.is_match(name)));
        }
    }

    let payloads = events.iter().map(|event| event.get("payload").unwrap_or(event));
    let images = payloads.flat_map(|payload| IMAGES.map(|name| &payload[name]));
    let rows = images.flat_map(|image| image.as_array().map_or(std::slice::from_ref(image), Vec::as_slice));
    let lines = Vec::from_iter(rows.filter(|row| row.is_object()).map(|row| row.to_string().into_bytes()));
    let mut inferred = json::infer(&[Sample::of_lines(&lines)], 0)?;

    for Field { name, data_type } in &mut inferred.columns {
        if let Some(kind) = events.iter().rev().find_map(|event| declared_type(event, name)) {
            data_type.kind = kind;
        }
    }

    let notation = inferred.options.iter().find(|(name, _)| *name == "json.timestamp-format.standard");
    let option = TIMESTAMP_OPTIONS.into_iter().find(|option| option.starts_with(format));
    inferred.options = Vec::from_iter(option.zip(notation.map(|(_, notation)| notation.clone())));
    inferred.options.push(("format", format.to_owned()));
    if events.iter().any(|event| event.get("payload").is_some()) {
        inferred.options.push(("debezium-json.schema-include", "true".to_owned()));
    }
    Ok(InferredFormat { format: format.to_owned(), ..inferred })
}

fn declared_type(event: &Value, column: &str) -> Option<TypeKind> {
    if let Some(mysql_type) = event["mysqlType"][column].as_str() {
        return canal_type(&mysql_type.to_ascii_lowercase());
    }
    connect_type(connect_field(connect_field(&event["schema"], "after")?, column)?)
}

fn decimal_type(precision: &str, scale: &str) -> Option<TypeKind> {
    let precision = precision.trim().parse().unwrap_or(MAX_DECIMAL_DIGITS).clamp(1, MAX_DECIMAL_DIGITS);
    let scale = scale.trim().parse().ok()?;
    (scale <= precision).then_some(TypeKind::Decimal { precision, scale })
}

/// Canal writes numbers as strings, so only their MySQL type identifies them.
fn canal_type(mysql_type: &str) -> Option<TypeKind> {
    let mut parts = mysql_type.split(['(', ',', ')']);
    match parts.next()?.split(' ').next()? {
        "bigint" if mysql_type.contains("unsigned") => decimal_type("20", "0"),
        "tinyint" | "smallint" | "mediumint" | "int" | "integer" | "bigint" => Some(TypeKind::BigInt),
        "float" | "double" => Some(TypeKind::Double),
        "decimal" => decimal_type(parts.next()?, parts.next()?),
        "char" | "varchar" | "text" => Some(TypeKind::Varchar(MAX_LENGTH)),
        _ => None,
    }
}

fn connect_field<'a>(schema: &'a Value, name: &str) -> Option<&'a Value> {
    schema["fields"].as_array()?.iter().find(|field| field["field"] == name)
}

/// The type of a field in a Kafka Connect schema.
fn connect_type(field: &Value) -> Option<TypeKind> {
    let logical_type = field["name"].as_str().and_then(|name| name.rsplit('.').next());
    let parameter = |name: &str| field["parameters"][name].as_str().unwrap_or_default();
    Some(match (logical_type.unwrap_or_default(), field["type"].as_str()?) {
        ("Decimal", _) => decimal_type(parameter("connect.decimal.precision"), parameter("scale"))?,
        ("VariableScaleDecimal", _) => decimal_type("38", "18")?,
        ("Date", _) => TypeKind::Date,
        ("Time" | "MicroTime" | "NanoTime", _) => TypeKind::Time(3),
        ("Timestamp", _) => TypeKind::Timestamp(3),
        ("MicroTimestamp", _) => TypeKind::Timestamp(6),
        ("NanoTimestamp", _) => TypeKind::Timestamp(9),
        ("ZonedTimestamp", _) => TypeKind::TimestampLtz(6),
        (_, "boolean") => TypeKind::Boolean,
        (_, "int8" | "int16") => TypeKind::SmallInt,
        (_, "int32") => TypeKind::Int,
        (_, "int64") => TypeKind::BigInt,
        (_, "float" | "float32") => TypeKind::Float,
        (_, "double" | "float64") => TypeKind::Double,
        (_, "string") => TypeKind::Varchar(MAX_LENGTH),
        (_, "bytes") => TypeKind::Varbinary(MAX_LENGTH),
        _ => return None,
    })
}
