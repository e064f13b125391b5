//! Parses Avro schemas, and derives them from a table's columns.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;

use serde_json::{Map, Value, json};
use streamkeeper_types::ConnectorError;
use streamkeeper_types::schema::{DataType, Field, TypeKind};

use super::logical::Logical;

/// Maximum nesting depth of types.
const MAX_DEPTH: usize = 128;

/// The writer schema of records, with its named types.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct WriterSchema {
    pub(super) root: Schema,
    /// The types that [`Schema::Named`] refers to.
    pub(super) named: Vec<Schema>,
}

/// An Avro type.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Schema {
    Null,
    Boolean,
    Int(Logical),
    Long(Logical),
    Float,
    Double,
    Bytes(Logical),
    /// A `fixed` with its size in bytes.
    Fixed(usize, Logical),
    Text,
    Enum(Vec<String>),
    Array(Box<Schema>),
    Map(Box<Schema>),
    Union(Vec<Schema>),
    Record(Arc<[RecordField]>),
    /// A reference to an earlier or enclosing type, as an index into [`WriterSchema::named`].
    Named(usize),
}

/// A field of a record type.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct RecordField {
    pub(super) name: String,
    pub(super) schema: Schema,
    pub(super) aliases: Vec<String>,
    pub(super) default: Option<Value>,
}

/// Formats the type's name for error messages.
impl fmt::Display for Schema {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Null => f.write_str("null"),
            Self::Boolean => f.write_str("boolean"),
            Self::Int(logical) => write!(f, "int{logical}"),
            Self::Long(logical) => write!(f, "long{logical}"),
            Self::Float => f.write_str("float"),
            Self::Double => f.write_str("double"),
            Self::Bytes(logical) => write!(f, "bytes{logical}"),
            Self::Fixed(_, logical) => write!(f, "fixed{logical}"),
            Self::Text => f.write_str("string"),
            Self::Enum(_) => f.write_str("enum"),
            Self::Array(_) => f.write_str("array"),
            Self::Map(_) => f.write_str("map"),
            Self::Union(_) => f.write_str("union"),
            Self::Record(_) | Self::Named(_) => f.write_str("record"),
        }
    }
}

/// The named types of one schema, or of several that reference each other.
#[derive(Debug, Default)]
pub(super) struct NamedTypes {
    indices: HashMap<String, usize>,
    types: Vec<Schema>,
}

impl NamedTypes {
    /// Looks up `name` within a namespace, or as a full name.
    fn find(&self, name: &str, namespace: &str) -> Option<Schema> {
        let in_namespace = self.indices.get(&full_name(name, namespace));
        in_namespace.or_else(|| self.indices.get(name)).map(|number| Schema::Named(*number))
    }
}

pub(super) fn full_name(name: &str, namespace: &str) -> String {
    if name.contains('.') || namespace.is_empty() { name.to_owned() } else { format!("{namespace}.{name}") }
}

impl WriterSchema {
    /// Parses a schema, which may use the types in `names`.
    pub(super) fn parse(text: &str, mut names: NamedTypes) -> Result<Self, String> {
        let root = Schema::parse(text, &mut names)?;
        Ok(Self { root, named: names.types })
    }

    /// The branches of a union, or else the type itself. References are resolved.
    pub(super) fn branches<'a>(&'a self, schema: &'a Schema) -> impl Iterator<Item = &'a Schema> {
        let branches = match schema {
            Schema::Union(branches) => branches.as_slice(),
            other => std::slice::from_ref(other),
        };
        branches.iter().map(|branch| self.resolve(branch))
    }

    /// The fields of a record, which may be nullable or inside arrays and maps. Other types have none.
    pub(super) fn fields<'a>(&'a self, schema: &'a Schema) -> &'a [RecordField] {
        let found = self.branches(schema).find_map(|branch| match branch {
            Schema::Record(fields) => Some(&**fields),
            Schema::Array(item) | Schema::Map(item) => Some(self.fields(item)),
            _ => None,
        });
        found.unwrap_or_default()
    }

    /// Resolves a reference to a named type.
    pub(super) fn resolve<'a>(&'a self, schema: &'a Schema) -> &'a Schema {
        match schema {
            Schema::Named(number) => self.named.get(*number).unwrap_or(&Schema::Null),
            schema => schema,
        }
    }
}

impl Schema {
    /// Parses a schema's text, which may reference the types in `names`. Adds the schema's own named types to
    /// `names`.
    pub(super) fn parse(text: &str, names: &mut NamedTypes) -> Result<Self, String> {
        let value: Value = serde_json::from_str(text).or_else(|error| {
            // A primitive type may be unquoted.
            let is_word = text.chars().all(|c| c.is_ascii_alphabetic());
            if is_word { Ok(Value::String(text.to_owned())) } else { Err(error.to_string()) }
        })?;
        Self::from_json(&value, names, "", 0)
    }

    fn from_json(
        value: &Value,
        named: &mut NamedTypes,
        namespace: &str,
        depth: usize,
    ) -> Result<Self, String> {
        if depth > MAX_DEPTH {
            return Err(format!("a schema's types are nested more than {MAX_DEPTH} deep"));
        }
        match value {
            Value::String(name) => Self::primitive(name)
                .or_else(|| named.find(name, namespace))
                .ok_or_else(|| format!("the schema uses the type '{name}' before defining it")),
            Value::Array(branches) => {
                let branches =
                    branches.iter().map(|branch| Self::from_json(branch, named, namespace, depth + 1));
                branches.collect::<Result<_, _>>().map(Self::Union)
            }
            Value::Object(object) => Self::from_json_object(object, named, namespace, depth),
            other => Err(format!("{other} is not an Avro type")),
        }
    }

    fn primitive(name: &str) -> Option<Self> {
        Some(match name {
            "null" => Self::Null,
            "boolean" => Self::Boolean,
            "int" => Self::Int(Logical::Plain),
            "long" => Self::Long(Logical::Plain),
            "float" => Self::Float,
            "double" => Self::Double,
            "bytes" => Self::Bytes(Logical::Plain),
            "string" => Self::Text,
            _ => return None,
        })
    }

    fn from_json_object(
        object: &Map<String, Value>,
        named: &mut NamedTypes,
        namespace: &str,
        depth: usize,
    ) -> Result<Self, String> {
        let text = |key: &str| object.get(key).and_then(Value::as_str);
        let required = |key: &str| object.get(key).ok_or_else(|| format!("an Avro type lacks '{key}'"));

        let name = text("name").unwrap_or_default();
        // A name may be qualified by its namespace.
        let namespace =
            name.rsplit_once('.').map_or(text("namespace").unwrap_or(namespace), |(namespace, _)| namespace);
        let is_named = matches!(text("type"), Some("record" | "error" | "enum" | "fixed"));
        let type_index = if is_named {
            // Register the name first, because the type may be recursive.
            named.types.push(Self::Null);
            named.indices.insert(full_name(name, namespace), named.types.len() - 1);
            Some(named.types.len() - 1)
        } else {
            None
        };

        let logical = Logical::of(object);
        let schema = match text("type") {
            Some("int") => Self::Int(logical),
            Some("long") => Self::Long(logical),
            Some("bytes") => Self::Bytes(logical),
            Some("fixed") => {
                let size = required("size")?.as_u64().filter(|size| *size < 1 << 20);
                Self::Fixed(size.ok_or("a fixed type lacks its size")? as usize, logical)
            }
            Some("enum") => {
                let symbols = required("symbols")?.as_array().into_iter().flatten();
                Self::Enum(symbols.filter_map(|symbol| symbol.as_str().map(str::to_owned)).collect())
            }
            Some("array") => {
                Self::Array(Box::new(Self::from_json(required("items")?, named, namespace, depth + 1)?))
            }
            Some("map") => {
                Self::Map(Box::new(Self::from_json(required("values")?, named, namespace, depth + 1)?))
            }
            Some("record" | "error") => {
                let field = |field: &Value| {
                    let name = field.get("name").and_then(Value::as_str).ok_or("a field lacks its name")?;
                    let data_type = field.get("type").ok_or("a field lacks its type")?;
                    let aliases = field["aliases"].as_array().into_iter().flatten();
                    Ok(RecordField {
                        name: name.to_owned(),
                        schema: Self::from_json(data_type, named, namespace, depth + 1)?,
                        aliases: aliases.filter_map(Value::as_str).map(str::to_owned).collect(),
                        default: field.get("default").cloned(),
                    })
                };
                let fields = required("fields")?.as_array().into_iter().flatten();
                Self::Record(fields.map(field).collect::<Result<_, String>>()?)
            }
            _ => return Self::from_json(required("type")?, named, namespace, depth + 1),
        };

        if let Some(type_index) = type_index {
            named.types[type_index] = schema.clone();
        }
        Ok(schema)
    }
}

/// The full name of the record that Flink derives from a table's columns.
const DERIVED_NAME: &str = "org.apache.flink.avro.generated.record";

/// Rejects columns that have no derived type. With `is_flink_mapping`, times are limited to milliseconds, and
/// timestamps to microseconds.
pub(super) fn check_types(columns: &[Field], is_flink_mapping: bool) -> Result<(), ConnectorError> {
    match columns.iter().find(|column| !is_supported(&column.data_type, is_flink_mapping)) {
        None => Ok(()),
        Some(Field { name, data_type }) => {
            Err(ConnectorError::invalid(format!("column `{name}`: Avro does not support type {data_type}")))
        }
    }
}

fn is_supported(data_type: &DataType, is_flink_mapping: bool) -> bool {
    use TypeKind as T;
    let is_supported = |inner: &DataType| is_supported(inner, is_flink_mapping);
    match &data_type.kind {
        T::Time(4..) | T::Timestamp(7..) | T::TimestampLtz(7..) => !is_flink_mapping,
        T::Array(item) => is_supported(item),
        T::Map(key, value) => matches!(key.kind, T::Char(_) | T::Varchar(_)) && is_supported(value),
        T::Row(fields) => fields.iter().all(|field| is_supported(&field.data_type)),
        T::Multiset(_) | T::Variant | T::Bitmap | T::IntervalYearMonth | T::IntervalDayTime | T::Null => {
            false
        }
        _ => true,
    }
}

/// The schema that Flink derives from a table's columns.
pub(super) fn derived_schema(columns: &[Field]) -> Result<WriterSchema, String> {
    let mut names = NamedTypes::default();
    let root = Schema::from_json(&record_json(columns, DERIVED_NAME), &mut names, "", 0)?;
    Ok(WriterSchema { root, named: names.types })
}

/// The text of [`derived_schema`].
pub(super) fn schema_json(columns: &[Field]) -> String {
    record_json(columns, DERIVED_NAME).to_string()
}

fn record_json(fields: &[Field], name: &str) -> Value {
    let field = |field: &Field| {
        let data_type = type_json(&field.data_type, &format!("{name}_{}", field.name));
        match field.data_type.nullable {
            true => json!({"name": field.name, "type": data_type, "default": null}),
            false => json!({"name": field.name, "type": data_type}),
        }
    };
    let (namespace, short) = name.rsplit_once('.').unwrap_or(("", name));
    json!({"type": "record", "name": short, "namespace": namespace, "fields": fields.iter().map(field).collect::<Vec<_>>()})
}

fn type_json(data_type: &DataType, name: &str) -> Value {
    let logical = |base: &str, logical: &str| json!({"type": base, "logicalType": logical});
    let value = match &data_type.kind {
        TypeKind::Boolean => json!("boolean"),
        TypeKind::TinyInt | TypeKind::SmallInt | TypeKind::Int => json!("int"),
        TypeKind::BigInt => json!("long"),
        TypeKind::Float => json!("float"),
        TypeKind::Double => json!("double"),
        TypeKind::Binary(_) | TypeKind::Varbinary(_) => json!("bytes"),
        TypeKind::Date => logical("int", "date"),
        TypeKind::Time(_) => logical("int", "time-millis"),
        TypeKind::Timestamp(0..=3) | TypeKind::TimestampLtz(0..=3) => logical("long", "timestamp-millis"),
        TypeKind::Timestamp(7..) | TypeKind::TimestampLtz(7..) => logical("long", "timestamp-nanos"),
        TypeKind::Timestamp(_) | TypeKind::TimestampLtz(_) => logical("long", "timestamp-micros"),
        TypeKind::Decimal { precision, scale } => {
            json!({"type": "bytes", "logicalType": "decimal", "precision": precision, "scale": scale})
        }
        TypeKind::Array(item) => json!({"type": "array", "items": type_json(item, name)}),
        TypeKind::Map(_, value) => json!({"type": "map", "values": type_json(value, name)}),
        TypeKind::Row(fields) => record_json(fields, name),
        _ => json!("string"),
    };
    if data_type.nullable { json!(["null", value]) } else { value }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn derived_schema_round_trips_through_its_text() {
        let row = TypeKind::Row(vec![Field::new("x", TypeKind::Decimal { precision: 5, scale: 2 }.into())]);
        let columns = [
            Field::new("id", DataType::from(TypeKind::BigInt).not_null()),
            Field::new("at", TypeKind::Timestamp(3).into()),
            Field::new("rows", TypeKind::Array(Box::new(row.into())).into()),
        ];
        let parsed = |text: &str| WriterSchema::parse(text, NamedTypes::default());
        assert_eq!(parsed(&schema_json(&columns)), derived_schema(&columns));
        assert_eq!(parsed("\"string\"").map(|writer_schema| writer_schema.root), Ok(Schema::Text));
        assert_eq!(parsed("\"a.B\"").unwrap_err(), "the schema uses the type 'a.B' before defining it");
    }

    #[test]
    fn named_and_recursive_types_are_resolved() {
        let text = r#"{"type": "record", "name": "x.Node", "fields": [
            {"name": "next", "type": ["null", "Node"]},
            {"name": "kind", "type": {"type": "enum", "name": "Kind", "namespace": "y", "symbols": ["A"]}},
            {"name": "other", "type": "y.Kind"}]}"#;
        let writer_schema = WriterSchema::parse(text, NamedTypes::default()).unwrap();
        let Schema::Record(fields) = &writer_schema.root else { panic!("{writer_schema:?}") };
        assert_eq!(fields[0].schema, Schema::Union(vec![Schema::Null, Schema::Named(0)]));
        assert_eq!(writer_schema.resolve(&Schema::Named(0)), &writer_schema.root);
        assert_eq!(
            (&fields[2].schema, writer_schema.resolve(&fields[2].schema)),
            (&Schema::Named(1), &fields[1].schema)
        );
        let unknown = text.replace("\"y.Kind\"", "\"Kind\"");
        assert!(
            WriterSchema::parse(&unknown, NamedTypes::default()).unwrap_err().contains("the type 'Kind'")
        );
    }
}
