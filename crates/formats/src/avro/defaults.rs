//! Converts the default value of a field from JSON to Avro's binary encoding.

use serde_json::Value;

use super::container::{put_bytes, put_long};
use super::schema::{RecordField, Schema, WriterSchema};

/// Maximum number of values in a default. The defaults of a recursive type can be endless.
const MAX_VALUES: usize = 500;

/// Encodes a field's default. Returns `None` if it is missing, or does not match the field's type.
pub(super) fn encode_default(schema: &WriterSchema, field: &RecordField) -> Option<Vec<u8>> {
    let mut encoder = DefaultEncoder { schema, remaining_values: MAX_VALUES, out: Vec::new() };
    encoder.put(&field.schema, field.default.as_ref()?)?;
    Some(encoder.out)
}

struct DefaultEncoder<'a> {
    schema: &'a WriterSchema,
    remaining_values: usize,
    out: Vec<u8>,
}

impl DefaultEncoder<'_> {
    fn put(&mut self, schema: &Schema, value: &Value) -> Option<()> {
        self.remaining_values = self.remaining_values.checked_sub(1)?;
        // JSON represents each byte as the character with that code.
        let bytes = || value.as_str()?.chars().map(|c| u8::try_from(c).ok()).collect::<Option<Vec<u8>>>();
        match self.schema.resolve(schema) {
            Schema::Null | Schema::Named(_) => value.as_null()?,
            Schema::Boolean => self.out.push(value.as_bool()?.into()),
            Schema::Int(_) | Schema::Long(_) => put_long(value.as_i64()?, &mut self.out),
            Schema::Float => self.out.extend((value.as_f64()? as f32).to_le_bytes()),
            Schema::Double => self.out.extend(value.as_f64()?.to_le_bytes()),
            Schema::Text => put_bytes(value.as_str()?.as_bytes(), &mut self.out),
            Schema::Bytes(_) => put_bytes(&bytes()?, &mut self.out),
            Schema::Fixed(size, _) => self.out.extend(bytes().filter(|bytes| bytes.len() == *size)?),
            Schema::Enum(symbols) => {
                put_long(symbols.iter().position(|symbol| value == symbol)? as i64, &mut self.out)
            }
            Schema::Array(item) => {
                for value in value.as_array()? {
                    put_long(1, &mut self.out);
                    self.put(item, value)?;
                }
                put_long(0, &mut self.out);
            }
            Schema::Map(item) => {
                for (key, value) in value.as_object()? {
                    put_long(1, &mut self.out);
                    put_bytes(key.as_bytes(), &mut self.out);
                    self.put(item, value)?;
                }
                put_long(0, &mut self.out);
            }
            Schema::Record(fields) => {
                for field in fields.iter() {
                    self.put(&field.schema, value.as_object()?.get(&field.name).or(field.default.as_ref())?)?;
                }
            }
            Schema::Union(branches) => {
                let start = self.out.len();
                return (0..).zip(branches).find_map(|(index, branch)| {
                    self.out.truncate(start);
                    put_long(index, &mut self.out);
                    self.put(branch, value)
                });
            }
        }
        Some(())
    }
}
