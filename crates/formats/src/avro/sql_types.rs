//! Maps the schema of an Avro file or subject to table columns, following its logical types.

use std::collections::HashMap;

use serde_json::Value;
use streamkeeper_types::schema::{DataType, Field, MAX_LENGTH, TypeKind};

use super::envelope::{AFTER, NO_ENVELOPE_MESSAGE};
use super::logical::Logical;
use super::schema::full_name;
use crate::widening::common_type;

/// Maximum number of types that a schema may expand to. Named types can make the expansion exponential in the
/// size of the schema.
const MAX_TYPES: usize = 100_000;
/// Maximum nesting depth of a column's type. It also ends the expansion of a recursive type.
const MAX_DEPTH: usize = 64;

/// The columns of a record schema, and the names of the fields that have no SQL type.
pub(super) fn columns(schema: &Value) -> (Vec<Field>, Vec<String>) {
    TypeMapper::new(std::slice::from_ref(schema), false).columns(schema, namespace(schema, ""))
}

/// Like [`columns`], for messages with the last of these schemas. The others are its references.
pub(super) fn message_columns(
    texts: &[String],
    has_envelope: bool,
) -> Result<(Vec<Field>, Vec<String>), String> {
    let schemas = texts.iter().map(|text| serde_json::from_str(text)).collect::<Result<Vec<Value>, _>>();
    let schemas = schemas.map_err(|error| format!("its schema is not JSON: {error}"))?;
    let mut mapper = TypeMapper::new(&schemas, true);

    let root = schemas.last().and_then(|root| mapper.find_record(root, ""));
    let (mut record, mut space) = root.ok_or("its schema is not a record")?;
    if has_envelope {
        let after = fields(record).find(|field| field["name"] == AFTER);
        (record, space) =
            after.and_then(|field| mapper.find_record(&field["type"], space)).ok_or(NO_ENVELOPE_MESSAGE)?;
    }
    Ok(mapper.columns(record, space))
}

fn fields(record: &Value) -> impl Iterator<Item = &Value> {
    record["fields"].as_array().into_iter().flatten()
}

/// The namespace of a type: the prefix of its name, its own attribute, or the enclosing namespace.
fn namespace<'a>(schema: &'a Value, enclosing: &'a str) -> &'a str {
    let prefix = schema["name"].as_str().and_then(|name| name.rsplit_once('.')).map(|(prefix, _)| prefix);
    prefix.or_else(|| schema["namespace"].as_str()).unwrap_or(enclosing)
}

struct TypeMapper<'a> {
    /// The named types by their full names, each with its namespace.
    definitions: HashMap<String, (&'a Value, &'a str)>,
    /// The number of types that the schema may still expand to.
    type_budget: usize,
    /// Whether the types of Kafka Connect and Debezium are mapped. Queries of files without a declared table
    /// have always seen their underlying types.
    maps_connect_types: bool,
}

impl<'a> TypeMapper<'a> {
    fn new(schemas: &'a [Value], maps_connect_types: bool) -> Self {
        let mut mapper = Self { definitions: HashMap::new(), type_budget: MAX_TYPES, maps_connect_types };
        schemas.iter().for_each(|schema| mapper.collect_named_types(schema, ""));
        mapper
    }

    fn columns(&mut self, record: &'a Value, space: &'a str) -> (Vec<Field>, Vec<String>) {
        let mut columns = Vec::new();
        let mut unsupported = Vec::new();
        for field in fields(record) {
            let name = field["name"].as_str().unwrap_or_default();
            match self.data_type(&field["type"], space, 0) {
                Some(data_type) => columns.push(Field::new(name, data_type)),
                None => unsupported.push(name.to_owned()),
            }
        }
        (columns, unsupported)
    }

    fn definition(&self, name: &str, space: &str) -> Option<(&'a Value, &'a str)> {
        self.definitions.get(&full_name(name, space)).or_else(|| self.definitions.get(name)).copied()
    }

    /// The definition and namespace of a record, which may be given by name or be a union's branch.
    fn find_record(&self, schema: &'a Value, space: &'a str) -> Option<(&'a Value, &'a str)> {
        let found = match schema {
            Value::String(name) => self.definition(name, space),
            Value::Array(branches) => branches.iter().find_map(|branch| self.find_record(branch, space)),
            _ => Some((schema, namespace(schema, space))),
        };
        found.filter(|(record, _)| record["fields"].is_array())
    }

    /// Collects the named types. The recursion is bounded, because the JSON parser limits the nesting depth.
    fn collect_named_types(&mut self, schema: &'a Value, enclosing: &'a str) {
        match schema {
            Value::Array(branches) => {
                branches.iter().for_each(|branch| self.collect_named_types(branch, enclosing))
            }
            Value::Object(_) => {
                let space = namespace(schema, enclosing);
                if let Some(name) = schema["name"].as_str() {
                    self.definitions.insert(full_name(name, space), (schema, space));
                }
                let children = [&schema["type"], &schema["items"], &schema["values"]];
                for child in fields(schema).map(|field| &field["type"]).chain(children) {
                    self.collect_named_types(child, space);
                }
            }
            _ => {}
        }
    }

    /// Maps an Avro type in the namespace `space` to its SQL type, if it has one.
    fn data_type(&mut self, schema: &'a Value, space: &'a str, depth: usize) -> Option<DataType> {
        if depth >= MAX_DEPTH {
            return None;
        }
        self.type_budget = self.type_budget.checked_sub(1)?;
        let depth = depth + 1;
        let kind = match schema {
            Value::String(name) => match name.as_str() {
                "boolean" => TypeKind::Boolean,
                "int" => TypeKind::Int,
                "long" => TypeKind::BigInt,
                "float" => TypeKind::Float,
                "double" => TypeKind::Double,
                "bytes" => TypeKind::Varbinary(MAX_LENGTH),
                "string" | "null" => TypeKind::Varchar(MAX_LENGTH),
                name => {
                    let (definition, space) = self.definition(name, space)?;
                    return self.data_type(definition, space, depth);
                }
            },
            Value::Array(branches) => {
                let mut types =
                    branches.iter().filter(|b| *b != "null").map(|b| self.data_type(b, space, depth));
                let first = types.next().unwrap_or_else(|| Some(DataType::string()))?;
                return types.try_fold(first, |common, next| common_type(&common, &next?));
            }
            _ => self.complex_type(schema, namespace(schema, space), depth)?,
        };
        Some(kind.into())
    }

    fn complex_type(&mut self, schema: &'a Value, space: &'a str, depth: usize) -> Option<TypeKind> {
        let is_annotated = self.maps_connect_types || schema["logicalType"].is_string();
        let logical = if is_annotated { Logical::of(schema.as_object()?) } else { Logical::Plain };
        let digits = |per_second: i64| per_second.ilog10() as u8;
        Some(match logical {
            Logical::Date => TypeKind::Date,
            Logical::Time { per_second } => TypeKind::Time(digits(per_second)),
            Logical::Timestamp { per_second, is_instant: true } => TypeKind::TimestampLtz(digits(per_second)),
            Logical::Timestamp { per_second, is_instant: false } => TypeKind::Timestamp(digits(per_second)),
            Logical::Decimal { precision, scale } => {
                // Confluent's converter declares 64 digits where the source has no precision.
                let precision =
                    if self.maps_connect_types { precision.unwrap_or(38).min(38) } else { precision? };
                let precision =
                    u8::try_from(precision).ok().filter(|precision| (1..=38).contains(precision))?;
                TypeKind::Decimal {
                    precision,
                    scale: u8::try_from(scale).ok().filter(|scale| *scale <= precision)?,
                }
            }
            Logical::Plain | Logical::Uuid | Logical::Opaque(_) => {
                self.underlying_type(schema, space, depth)?
            }
        })
    }

    fn underlying_type(&mut self, schema: &'a Value, space: &'a str, depth: usize) -> Option<TypeKind> {
        let connect_name = schema["connect.name"].as_str().filter(|_| self.maps_connect_types);
        Some(match (schema["type"].as_str().unwrap_or_default(), connect_name) {
            ("string", Some("io.debezium.time.ZonedTimestamp")) => TypeKind::TimestampLtz(6),
            ("record", Some("io.debezium.data.VariableScaleDecimal")) => {
                TypeKind::Decimal { precision: 38, scale: 18 }
            }
            ("fixed", _) => TypeKind::Varbinary(MAX_LENGTH),
            ("enum", _) => TypeKind::Varchar(MAX_LENGTH),
            ("array", _) => TypeKind::Array(Box::new(self.data_type(&schema["items"], space, depth)?)),
            ("map", _) => {
                let values = self.data_type(&schema["values"], space, depth)?;
                TypeKind::Map(Box::new(DataType::string()), Box::new(values))
            }
            ("record" | "error", _) => {
                let field = |field: &'a Value| {
                    Some(Field::new(field["name"].as_str()?, self.data_type(&field["type"], space, depth)?))
                };
                let fields: Vec<Field> = fields(schema).map(field).collect::<Option<_>>()?;
                (!fields.is_empty()).then_some(TypeKind::Row(fields))?
            }
            _ => self.data_type(schema.get("type")?, space, depth)?.kind,
        })
    }
}
