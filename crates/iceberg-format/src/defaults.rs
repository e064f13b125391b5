//! The default values of columns, which format version 3 stores in its schemas.

use chrono::{DateTime, NaiveDate, NaiveDateTime, NaiveTime};
use serde_json::Value;

use crate::literal::Literal;
use crate::metadata::Metadata;
use crate::schema::{Column, Schema, Type, items};

/// The members of a nested type's JSON that hold further types, apart from a struct's `fields`.
const NESTED_TYPES: [&str; 3] = ["element", "key", "value"];

#[derive(Debug, Clone, Copy)]
pub enum DefaultKind {
    /// The value that is read from a file without the column.
    Initial,
    /// The value that is written if a statement omits the column.
    Write,
}

impl DefaultKind {
    fn key(self) -> &'static str {
        match self {
            Self::Initial => "initial-default",
            Self::Write => "write-default",
        }
    }
}

impl Metadata {
    /// A column's default value, or `None` if it is NULL.
    pub fn default_value(
        &self,
        column: &Column,
        kind: DefaultKind,
    ) -> Result<Option<Literal<'static>>, String> {
        let Some(json) = self.default_json(column.id, kind) else { return Ok(None) };
        match parse_value(json, &column.data_type) {
            Some(value) => Ok(Some(value)),
            None => Err(format!(
                "column `{}` has the {} {json}, which is not supported for the type {}",
                column.name,
                kind.key(),
                column.data_type
            )),
        }
    }

    pub fn has_write_default(&self, column: &Column) -> bool {
        self.default_json(column.id, DefaultKind::Write).is_some()
    }

    /// Whether an INSERT must provide a column.
    pub fn needs_value(&self, column: &Column) -> bool {
        column.required && (!self.has_write_default(column) || self.schema.identifiers.contains(&column.id))
    }

    /// The JSON of a schema, with the default values that its columns have in this table.
    pub(crate) fn schema_json(&self, schema: &Schema) -> Value {
        let mut json = schema.to_json();
        self.add_defaults(&mut json);
        json
    }

    fn add_defaults(&self, data_type: &mut Value) {
        for field in data_type.get_mut("fields").and_then(Value::as_array_mut).into_iter().flatten() {
            for kind in [DefaultKind::Initial, DefaultKind::Write] {
                if let Some(value) = field["id"].as_i64().and_then(|id| self.default_json(id as i32, kind)) {
                    field[kind.key()] = value.clone();
                }
            }
            self.add_defaults(&mut field["type"]);
        }
        for member in NESTED_TYPES {
            if let Some(nested) = data_type.get_mut(member) {
                self.add_defaults(nested);
            }
        }
    }

    /// Looks in the current schema, and for a dropped column in the earlier ones.
    fn default_json(&self, id: i32, kind: DefaultKind) -> Option<&Value> {
        let schemas = items(&self.document["schemas"]);
        let current = schemas.iter().filter(|schema| schema["schema-id"] == self.schema.id);
        let field = current.chain(schemas.iter().rev()).find_map(|schema| find_field(schema, id))?;
        field.get(kind.key()).filter(|value| !value.is_null())
    }
}

fn find_field(data_type: &Value, id: i32) -> Option<&Value> {
    let fields = items(&data_type["fields"]);
    if let Some(field) = fields.iter().find(|field| field["id"] == id) {
        return Some(field);
    }

    let members = NESTED_TYPES.into_iter().filter_map(|member| data_type.get(member));
    fields.iter().map(|field| &field["type"]).chain(members).find_map(|nested| find_field(nested, id))
}

/// Parses the JSON single-value serialization of a primitive type.
fn parse_value(json: &Value, data_type: &Type) -> Option<Literal<'static>> {
    let text = json.as_str();
    let timestamp = || match DateTime::parse_from_rfc3339(text?) {
        Ok(instant) => Some(instant.to_utc()),
        Err(_) => Some(text?.parse::<NaiveDateTime>().ok()?.and_utc()),
    };
    Some(match data_type {
        Type::Boolean => Literal::Boolean(json.as_bool()?),
        Type::Int | Type::Long => Literal::Long(json.as_i64()?),
        Type::Float | Type::Double => Literal::double(json.as_f64()?),
        Type::Decimal(_, scale) => Literal::Decimal(parse_decimal(text?, *scale)?),
        Type::Date => Literal::Long((text?.parse::<NaiveDate>().ok()? - NaiveDate::default()).num_days()),
        Type::Time => Literal::Long((text?.parse::<NaiveTime>().ok()? - NaiveTime::MIN).num_microseconds()?),
        Type::Timestamp | Type::Timestamptz => Literal::Long(timestamp()?.timestamp_micros()),
        Type::String => Literal::Bytes(text?.as_bytes().to_vec().into()),
        Type::Uuid | Type::Fixed(_) | Type::Binary => {
            Literal::Bytes(hex::decode(text?.replace('-', "")).ok()?.into())
        }
        _ if data_type.has_nanoseconds() => Literal::Long(timestamp()?.timestamp_nanos_opt()?),
        _ => return None,
    })
}

/// The unscaled value of a decimal, such as `14.20` or `1E-8`.
fn parse_decimal(text: &str, scale: u8) -> Option<i128> {
    let (mantissa, exponent) = text.split_once(['E', 'e']).unwrap_or((text, "0"));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let digits: i128 = format!("{whole}{fraction}").parse().ok()?;
    let shift = i64::from(scale) + i64::from(exponent.parse::<i32>().ok()?) - fraction.len() as i64;
    digits.checked_mul(10_i128.checked_pow(shift.try_into().ok()?)?)
}
