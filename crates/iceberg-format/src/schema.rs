//! Iceberg schemas and types. Data files refer to columns by field id, so columns can be renamed.

use std::fmt;

use serde_json::{Value, json};
use streamkeeper_types::schema::{DataType, Field, MAX_LENGTH, TypeKind};

/// An Iceberg data type.
#[derive(Debug, Clone, PartialEq)]
pub enum Type {
    /// `boolean`.
    Boolean,
    /// A 32-bit integer.
    Int,
    /// A 64-bit integer.
    Long,
    /// A 32-bit floating-point number.
    Float,
    /// A 64-bit floating-point number.
    Double,
    /// A decimal, with its precision and scale.
    Decimal(u8, u8),
    /// A calendar date.
    Date,
    /// A time of day. Times and timestamps are in microseconds.
    Time,
    /// A timestamp without a time zone.
    Timestamp,
    /// An instant.
    Timestamptz,
    /// UTF-8 text.
    String,
    /// A 16-byte UUID.
    Uuid,
    /// Bytes of a fixed length.
    Fixed(u32),
    /// Bytes of any length.
    Binary,
    /// A struct, with its fields.
    Struct(Vec<Column>),
    /// A list, with its element.
    List(Box<Column>),
    /// A map, with its key and value.
    Map(Box<[Column; 2]>),
    /// A type from a later format version than 2, by name. Only nanosecond timestamps are supported.
    Other(String),
}

/// A column, a field of a struct, the element of a list, or a map's key or value.
#[derive(Debug, Clone, PartialEq)]
pub struct Column {
    /// The field id, which survives renames.
    pub id: i32,
    /// The column's name.
    pub name: String,
    /// Whether the column rejects NULL.
    pub required: bool,
    /// The column's type.
    pub data_type: Type,
    /// The column's comment.
    pub doc: Option<String>,
    /// Whether files without this column read a non-NULL default, as format version 3 allows.
    pub has_default: bool,
}

/// One version of a table's schema.
#[derive(Debug, Clone, PartialEq)]
pub struct Schema {
    /// The schema id.
    pub id: i32,
    /// The top-level columns.
    pub columns: Vec<Column>,
    /// The identifier field ids, which form the row key.
    pub identifiers: Vec<i32>,
}

const PRIMITIVE_TYPES: [(&str, Type); 12] = [
    ("boolean", Type::Boolean),
    ("int", Type::Int),
    ("long", Type::Long),
    ("float", Type::Float),
    ("double", Type::Double),
    ("date", Type::Date),
    ("time", Type::Time),
    ("timestamp", Type::Timestamp),
    ("timestamptz", Type::Timestamptz),
    ("string", Type::String),
    ("uuid", Type::Uuid),
    ("binary", Type::Binary),
];

pub(crate) const TIMESTAMP_NS: &str = "timestamp_ns";
pub(crate) const TIMESTAMPTZ_NS: &str = "timestamptz_ns";

/// The field id of the row lineage column `_row_id`.
pub const ROW_ID: i32 = 2_147_483_540;
/// The field id of the row lineage column `_last_updated_sequence_number`.
pub const LAST_UPDATED_SEQUENCE: i32 = 2_147_483_539;

/// Reads a 32-bit integer member of a JSON object.
pub(crate) fn int(object: &Value, key: &str) -> Result<i32, String> {
    object[key]
        .as_i64()
        .and_then(|number| number.try_into().ok())
        .ok_or_else(|| format!("'{key}' is missing"))
}

/// The elements of a JSON array; empty for any other value.
pub fn items(array: &Value) -> &[Value] {
    array.as_array().map_or(&[], Vec::as_slice)
}

impl Schema {
    /// Parses a schema's JSON.
    pub fn parse(schema: &Value) -> Result<Self, String> {
        let identifiers = items(&schema["identifier-field-ids"]).iter();
        Ok(Self {
            id: int(schema, "schema-id").unwrap_or(0),
            columns: parse_fields(schema)?,
            identifiers: identifiers.filter_map(|id| id.as_i64()?.try_into().ok()).collect(),
        })
    }

    /// Creates a table's initial schema from SQL columns. Also returns the highest field id.
    pub fn of_sql(columns: &[(Field, Option<String>)], key: &[String]) -> Result<(Self, i32), String> {
        let mut last_id = 0;
        let fields: Vec<Field> = columns.iter().map(|(field, _)| field.clone()).collect();
        let mut assigned = assign_field_ids(&fields, &mut last_id)?;
        assigned.iter_mut().zip(columns).for_each(|(column, (_, doc))| column.doc.clone_from(doc));

        let keys = || assigned.iter().filter(|column| key.contains(&column.name));
        let is_invalid_key = |column: &&Column| {
            !column.data_type.inner().is_empty() || matches!(column.data_type, Type::Float | Type::Double)
        };
        if let Some(column) = keys().find(is_invalid_key) {
            return Err(format!(
                "column `{}`: a primary key cannot be of type {}",
                column.name, column.data_type
            ));
        }

        let identifiers = keys().map(|column| column.id).collect();
        Ok((Self { id: 0, columns: assigned, identifiers }, last_id))
    }

    /// The schema as JSON.
    pub fn to_json(&self) -> Value {
        let fields: Vec<Value> = self.columns.iter().map(Column::to_json).collect();
        json!({"type": "struct", "schema-id": self.id, "identifier-field-ids": self.identifiers, "fields": fields})
    }

    /// Finds the column with this id, at any depth.
    pub fn find(&self, id: i32) -> Option<&Column> {
        fn find_by_id(columns: &[Column], id: i32) -> Option<&Column> {
            columns
                .iter()
                .find_map(|c| if c.id == id { Some(c) } else { find_by_id(c.data_type.inner(), id) })
        }
        find_by_id(&self.columns, id)
    }

    /// The id and the dotted name of each column, at any depth.
    pub(crate) fn full_names(&self) -> Vec<(i32, String)> {
        let mut names = Vec::new();
        let mut levels = std::collections::VecDeque::from([(String::new(), self.columns.as_slice())]);
        while let Some((prefix, columns)) = levels.pop_front() {
            for column in columns {
                let name = format!("{prefix}{}", column.name);
                levels.push_back((format!("{name}."), column.data_type.inner()));
                names.push((column.id, name));
            }
        }
        names
    }

    /// The top-level column with this name.
    pub fn named(&self, name: &str) -> Option<&Column> {
        self.columns.iter().find(|column| column.name == name)
    }
}

fn parse_fields(object: &Value) -> Result<Vec<Column>, String> {
    let field = |field: &Value| {
        let name = field["name"].as_str().ok_or("a field has no name")?;
        let column =
            Column::new(int(field, "id")?, name, field["required"] == true, Type::parse(&field["type"])?);
        let doc = field["doc"].as_str().map(str::to_owned);
        Ok(Column { doc, has_default: !field["initial-default"].is_null(), ..column })
    };
    items(&object["fields"]).iter().map(field).collect()
}

/// Assigns field ids, to siblings before their nested fields, as catalogs do.
pub(crate) fn assign_field_ids(fields: &[Field], last_id: &mut i32) -> Result<Vec<Column>, String> {
    let first = *last_id + 1;
    *last_id += fields.len() as i32;
    let column = |(id, field): (i32, &Field)| {
        let data_type = Type::of_sql(&field.data_type.kind, last_id);
        let data_type = data_type.map_err(|why| format!("column `{}`: {why}", field.name))?;
        Ok(Column::new(id, &field.name, !field.data_type.nullable, data_type))
    };
    (first..).zip(fields).map(column).collect()
}

impl Column {
    /// A column without a comment.
    pub fn new(id: i32, name: &str, required: bool, data_type: Type) -> Self {
        Self { id, name: name.to_owned(), required, data_type, doc: None, has_default: false }
    }

    fn to_json(&self) -> Value {
        let mut field = json!({"id": self.id, "name": self.name, "required": self.required, "type": self.data_type.to_json()});
        if let Some(doc) = &self.doc {
            field["doc"] = json!(doc);
        }
        field
    }

    /// Uses the nanosecond types of format version 3 for the timestamps that are declared with a precision
    /// above 6. Fields with ids up to `last_existing_id` retain their types.
    pub fn use_nanoseconds(&mut self, declared: &DataType, last_existing_id: i32) {
        let is_new = self.id > last_existing_id;
        match (&mut self.data_type, &declared.kind) {
            (Type::Timestamp, TypeKind::Timestamp(7..)) if is_new => {
                self.data_type = Type::Other(TIMESTAMP_NS.to_owned());
            }
            (Type::Timestamptz, TypeKind::TimestampLtz(7..)) if is_new => {
                self.data_type = Type::Other(TIMESTAMPTZ_NS.to_owned());
            }
            (Type::Struct(columns), TypeKind::Row(fields)) => {
                for (column, field) in columns.iter_mut().zip(fields) {
                    column.use_nanoseconds(&field.data_type, last_existing_id);
                }
            }
            (Type::List(element), TypeKind::Array(item)) => element.use_nanoseconds(item, last_existing_id),
            (Type::Map(entry), TypeKind::Multiset(key)) => entry[0].use_nanoseconds(key, last_existing_id),
            (Type::Map(entry), TypeKind::Map(key, value)) => {
                entry[0].use_nanoseconds(key, last_existing_id);
                entry[1].use_nanoseconds(value, last_existing_id);
            }
            _ => {}
        }
    }

    /// Converts the column to a SQL field.
    pub fn to_sql(&self) -> Result<Field, String> {
        let inner = |column: &Self| column.to_sql().map(|field| Box::new(field.data_type));
        let kind = match &self.data_type {
            Type::Boolean => TypeKind::Boolean,
            Type::Int => TypeKind::Int,
            Type::Long => TypeKind::BigInt,
            Type::Float => TypeKind::Float,
            Type::Double => TypeKind::Double,
            Type::Decimal(precision, scale) => TypeKind::Decimal { precision: *precision, scale: *scale },
            Type::Date => TypeKind::Date,
            Type::Time => TypeKind::Time(3),
            Type::Timestamp => TypeKind::Timestamp(6),
            Type::Timestamptz => TypeKind::TimestampLtz(6),
            Type::String => TypeKind::Varchar(MAX_LENGTH),
            Type::Uuid => TypeKind::Binary(16),
            Type::Fixed(length) => TypeKind::Binary(*length),
            Type::Binary => TypeKind::Varbinary(MAX_LENGTH),
            Type::Struct(fields) => TypeKind::Row(fields.iter().map(Self::to_sql).collect::<Result<_, _>>()?),
            Type::List(element) => TypeKind::Array(inner(element)?),
            Type::Map(entry) => TypeKind::Map(inner(&entry[0])?, inner(&entry[1])?),
            Type::Other(name) if name == TIMESTAMP_NS => TypeKind::Timestamp(9),
            Type::Other(name) if name == TIMESTAMPTZ_NS => TypeKind::TimestampLtz(9),
            Type::Other(name) => {
                return Err(format!(
                    "column `{}` has the format version 3 type {name}, which is not supported: \
                     declare a TEMPORARY table with 'connector' = 'iceberg' and only the other \
                     columns",
                    self.name
                ));
            }
        };
        Ok(Field::new(&self.name, DataType { kind, nullable: !self.required }))
    }

    /// Checks that the declared SQL type is compatible with this column.
    pub fn check(&self, declared: &DataType) -> Result<(), String> {
        use TypeKind as K;
        let is_compatible = match (&self.data_type, &declared.kind) {
            (Type::Struct(columns), K::Row(fields)) => {
                return fields.iter().try_for_each(|field| {
                    let column = columns.iter().find(|column| column.name == field.name);
                    let missing = || format!("column `{}` has no field `{}`", self.name, field.name);
                    column.ok_or_else(missing)?.check(&field.data_type)
                });
            }
            (Type::List(element), K::Array(item)) => return element.check(item),
            (Type::Map(entry), K::Map(key, value)) => return entry[0].check(key).and(entry[1].check(value)),
            (Type::Map(entry), K::Multiset(key)) => {
                return entry[0].check(key).and(entry[1].check(&K::Int.into()));
            }
            (Type::Other(_), kind) => matches!(
                (self.to_sql()?.data_type.kind, kind),
                (K::Timestamp(_), K::Timestamp(_)) | (K::TimestampLtz(_), K::TimestampLtz(_))
            ),
            (Type::Decimal(_, stored), K::Decimal { scale, .. }) => stored == scale,
            (Type::Int | Type::Long, K::TinyInt | K::SmallInt | K::Int | K::BigInt)
            | (Type::Time, K::BigInt)
            | (Type::Uuid | Type::Fixed(_) | Type::Binary, K::Binary(_) | K::Varbinary(_)) => true,
            (stored, kind) => Type::of_sql(kind, &mut 0).is_ok_and(|converted| converted == *stored),
        };
        if is_compatible {
            return Ok(());
        }
        Err(format!("`{}` is declared as {}, but is of type {}", self.name, declared.kind, self.data_type))
    }
}

impl Type {
    fn parse(value: &Value) -> Result<Self, String> {
        let part = |name: &str| {
            let required = name == "key" || value[format!("{name}-required")] == true;
            let id = int(value, &format!("{name}-id"))?;
            let data_type = Self::parse(&value[name])?;
            Ok::<_, String>(Column::new(id, name, required, data_type))
        };
        match (value.as_str(), value["type"].as_str()) {
            (Some(name), _) => {
                Ok(Self::parse_primitive(name).unwrap_or_else(|| Self::Other(name.to_owned())))
            }
            (_, Some("struct")) => parse_fields(value).map(Self::Struct),
            (_, Some("list")) => Ok(Self::List(Box::new(part("element")?))),
            (_, Some("map")) => Ok(Self::Map(Box::new([part("key")?, part("value")?]))),
            _ => Err("a field has no type".to_owned()),
        }
    }

    fn parse_primitive(name: &str) -> Option<Self> {
        if let Some(length) = name.strip_prefix("fixed[") {
            let length = length.strip_suffix(']')?.trim().parse().ok();
            return length.filter(|length| (1..1 << 20).contains(length)).map(Self::Fixed);
        }
        if let Some(digits) = name.strip_prefix("decimal(") {
            let (precision, scale) = digits.strip_suffix(')')?.split_once(',')?;
            let precision = precision.trim().parse().ok()?;
            let scale = scale.trim().parse().ok()?;
            return ((1..=38).contains(&precision) && scale <= precision)
                .then_some(Self::Decimal(precision, scale));
        }
        PRIMITIVE_TYPES.into_iter().find(|(type_name, _)| *type_name == name).map(|(_, primitive)| primitive)
    }

    pub(crate) fn of_sql(kind: &TypeKind, last_id: &mut i32) -> Result<Self, String> {
        let mut map = |key: &DataType, value: DataType| {
            let entry = [Field::new("key", key.clone().not_null()), Field::new("value", value)];
            let entry = assign_field_ids(&entry, last_id)?.try_into().map_err(|_| "a map has no key")?;
            Ok::<_, String>(Self::Map(Box::new(entry)))
        };
        Ok(match kind {
            TypeKind::Boolean => Self::Boolean,
            TypeKind::TinyInt | TypeKind::SmallInt | TypeKind::Int => Self::Int,
            TypeKind::BigInt => Self::Long,
            TypeKind::Float => Self::Float,
            TypeKind::Double => Self::Double,
            TypeKind::Decimal { precision, scale } => Self::Decimal(*precision, *scale),
            TypeKind::Date => Self::Date,
            TypeKind::Time(_) => Self::Time,
            TypeKind::Timestamp(_) => Self::Timestamp,
            TypeKind::TimestampLtz(_) => Self::Timestamptz,
            TypeKind::Char(_) | TypeKind::Varchar(_) => Self::String,
            TypeKind::Binary(length) => Self::Fixed(*length),
            TypeKind::Varbinary(_) => Self::Binary,
            TypeKind::Map(key, value) => map(key, (**value).clone())?,
            TypeKind::Multiset(key) => map(key, DataType::from(TypeKind::Int).not_null())?,
            TypeKind::Row(fields) if !fields.is_empty() => Self::Struct(assign_field_ids(fields, last_id)?),
            TypeKind::Array(item) => Self::List(Box::new(
                assign_field_ids(&[Field::new("element", (**item).clone())], last_id)?.remove(0),
            )),
            other => return Err(format!("Iceberg has no type for {other}")),
        })
    }

    fn to_json(&self) -> Value {
        match self {
            Self::Struct(fields) => {
                json!({"type": "struct", "fields": fields.iter().map(Column::to_json).collect::<Vec<_>>()})
            }
            Self::List(element) => json!({
                "type": "list", "element-id": element.id, "element": element.data_type.to_json(), "element-required": element.required,
            }),
            Self::Map(entry) => json!({
                "type": "map", "key-id": entry[0].id, "key": entry[0].data_type.to_json(),
                "value-id": entry[1].id, "value": entry[1].data_type.to_json(), "value-required": entry[1].required,
            }),
            primitive => json!(primitive.to_string()),
        }
    }

    /// Whether this is `timestamp_ns` or `timestamptz_ns`.
    pub fn has_nanoseconds(&self) -> bool {
        matches!(self, Self::Other(name) if name == TIMESTAMP_NS || name == TIMESTAMPTZ_NS)
    }

    /// The nested fields of a struct, list or map.
    pub fn inner(&self) -> &[Column] {
        match self {
            Self::Struct(fields) => fields,
            Self::List(element) => std::slice::from_ref(element),
            Self::Map(entry) => entry.as_slice(),
            _ => &[],
        }
    }
}

impl fmt::Display for Type {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Decimal(precision, scale) => write!(f, "decimal({precision}, {scale})"),
            Self::Fixed(length) => write!(f, "fixed[{length}]"),
            Self::Struct(_) => f.write_str("struct"),
            Self::List(_) => f.write_str("list"),
            Self::Map(_) => f.write_str("map"),
            Self::Other(name) => f.write_str(name),
            primitive => f.write_str(
                PRIMITIVE_TYPES
                    .iter()
                    .find(|(_, candidate)| candidate == primitive)
                    .map_or("", |(name, _)| name),
            ),
        }
    }
}

/// The columns of a position delete file.
pub fn position_columns() -> Vec<Column> {
    vec![
        Column::new(2_147_483_546, "file_path", true, Type::String),
        Column::new(2_147_483_545, "pos", true, Type::Long),
    ]
}

/// The row lineage columns of format version 3. A NULL or missing value is inherited from the manifest entry.
pub fn lineage_columns() -> [Column; 2] {
    [
        Column::new(ROW_ID, "_row_id", false, Type::Long),
        Column::new(LAST_UPDATED_SEQUENCE, "_last_updated_sequence_number", false, Type::Long),
    ]
}
