//! Resolves columns against the schema that a sink writes, and encodes values with the result.
//!
//! Invariant: a value is written unchanged, or rejected with the name of its column.

use arrow::array::Array;
use streamkeeper_types::map_entries::{EntryRange, null_key_message};
use streamkeeper_types::schema::{DataType, Field, TypeKind};

use super::container::{put_bytes, put_long};
use super::convert::{Stored, convert_ticks, rescale};
use super::defaults::encode_default;
use super::logical::Logical;
use super::schema::{RecordField, Schema, WriterSchema};
use crate::cells::{Column, TypedArray};
use crate::codec::shorten;

const MISFIT_MESSAGE: &str = "the value exceeds the range or the precision of its Avro field";

/// Writes the values of one column as one Avro type.
enum Writer {
    /// The type that Flink derives from the column, or one with the same encoding.
    Plain,
    /// A BIGINT as an `int`.
    NarrowInteger,
    /// A FLOAT as a `double`.
    WideFloat,
    Ticks(i64),
    Decimal {
        precision: Option<u32>,
        scale: i16,
        size: Option<usize>,
    },
    Fixed(usize),
    Enum(Vec<String>),
    Union {
        null_branch: Option<usize>,
        branch: usize,
        value: Box<Writer>,
    },
    Array(Box<Writer>),
    Map(Box<Writer>),
    Record(RecordWriter),
}

enum FieldWriter {
    Column {
        name: String,
        index: usize,
        writer: Writer,
    },
    /// The encoded default of a field without a column, or the index of a union's branch.
    Constant(Vec<u8>),
}

/// Writes columns as the fields of one record type.
pub(super) struct RecordWriter(Vec<FieldWriter>);

impl RecordWriter {
    /// Resolves a table's columns against the record at the root of a schema.
    pub(super) fn of_root(schema: &WriterSchema, columns: &[Field]) -> Result<Self, String> {
        match Writer::resolve(schema, &schema.root, &TypeKind::Row(columns.to_vec()).into())? {
            Writer::Record(record) => Ok(record),
            Writer::Union { branch, value, .. } => {
                let Writer::Record(mut record) = *value else {
                    return Err("a union contains a union".into());
                };
                let mut index = Vec::new();
                put_long(branch as i64, &mut index);
                record.0.insert(0, FieldWriter::Constant(index));
                Ok(record)
            }
            _ => Err("it is not a record".into()),
        }
    }

    fn resolve(schema: &WriterSchema, fields: &[RecordField], columns: &[Field]) -> Result<Self, String> {
        check_columns_exist(fields, columns)?;
        let mut writers = Vec::new();
        for field in fields {
            let name = &field.name;
            let Some(index) = columns.iter().position(|column| column.name == *name) else {
                let default = encode_default(schema, field);
                let default = default
                    .ok_or_else(|| format!("field `{name}` has neither a column nor a valid default"))?;
                writers.push(FieldWriter::Constant(default));
                continue;
            };

            let writer = Writer::resolve(schema, &field.schema, &columns[index].data_type);
            let writer = writer.map_err(|reason| format!("column `{name}`: {reason}"))?;
            writers.push(FieldWriter::Column { name: name.clone(), index, writer });
        }
        Ok(Self(writers))
    }

    pub(super) fn write(&self, columns: &[Column<'_>], row: usize, out: &mut Vec<u8>) -> Result<(), String> {
        for field in &self.0 {
            match field {
                FieldWriter::Constant(bytes) => out.extend_from_slice(bytes),
                FieldWriter::Column { name, index, writer } => {
                    let Column { array, cells } = &columns[*index];
                    writer
                        .write(*array, cells, row, out)
                        .map_err(|reason| format!("column `{name}`: {reason}"))?;
                }
            }
        }
        Ok(())
    }
}

/// Rejects a column that is not among a record's fields.
pub(super) fn check_columns_exist(fields: &[RecordField], columns: &[Field]) -> Result<(), String> {
    match columns.iter().find(|column| fields.iter().all(|field| field.name != column.name)) {
        Some(column) => Err(format!("column `{}` is not a field of the schema", column.name)),
        None => Ok(()),
    }
}

impl Writer {
    fn resolve(names: &WriterSchema, schema: &Schema, data_type: &DataType) -> Result<Self, String> {
        use {Schema as S, TypeKind as T};
        Ok(match (names.resolve(schema), &data_type.kind) {
            (S::Union(branches), _) => Self::resolve_union(names, branches, data_type)?,
            (S::Boolean, T::Boolean)
            | (S::Int(_) | S::Long(_), T::TinyInt | T::SmallInt | T::Int)
            | (S::Long(_), T::BigInt)
            | (S::Float, T::Float)
            | (S::Double, T::Double)
            | (S::Text | S::Bytes(Logical::Plain), T::Char(_) | T::Varchar(_))
            | (S::Bytes(_), T::Binary(_) | T::Varbinary(_))
            | (S::Int(Logical::Date), T::Date) => Self::Plain,
            (S::Int(_), T::BigInt) => Self::NarrowInteger,
            (S::Double, T::Float) => Self::WideFloat,
            (
                S::Int(Logical::Time { per_second: per_second @ 1_000 })
                | S::Long(Logical::Time { per_second }),
                T::Time(_),
            )
            | (S::Long(Logical::Timestamp { per_second, .. }), T::Timestamp(_) | T::TimestampLtz(_)) => {
                Self::Ticks(*per_second)
            }
            (&S::Bytes(Logical::Decimal { precision, scale }), T::Decimal { .. }) => {
                Self::Decimal { precision, scale, size: None }
            }
            (&S::Fixed(size, Logical::Decimal { precision, scale }), T::Decimal { .. }) => {
                Self::Decimal { precision, scale, size: Some(size) }
            }
            (S::Fixed(size, _), T::Binary(_) | T::Varbinary(_)) => Self::Fixed(*size),
            (S::Enum(symbols), T::Char(_) | T::Varchar(_)) => Self::Enum(symbols.clone()),
            (S::Array(items), T::Array(item)) => Self::Array(Box::new(Self::resolve(names, items, item)?)),
            (S::Map(values), T::Map(_, value)) => Self::Map(Box::new(Self::resolve(names, values, value)?)),
            (S::Record(fields), T::Row(columns)) => {
                Self::Record(RecordWriter::resolve(names, fields, columns)?)
            }
            (schema, kind) => return Err(format!("{kind} cannot be converted to Avro's {schema}")),
        })
    }

    /// Chooses the first branch that needs no conversion, or else the first that has one.
    fn resolve_union(
        names: &WriterSchema,
        branches: &[Schema],
        data_type: &DataType,
    ) -> Result<Self, String> {
        let candidates = branches.iter().enumerate().filter(|(_, branch)| **branch != Schema::Null);
        let writers = candidates.map(|(index, branch)| (index, Self::resolve(names, branch, data_type)));
        let best = writers.min_by_key(|(_, writer)| (writer.is_err(), !matches!(writer, Ok(Self::Plain))));
        let (branch, writer) = best.ok_or("its field can only be null")?;

        let null_branch = branches.iter().position(|branch| *branch == Schema::Null);
        Ok(Self::Union { null_branch, branch, value: Box::new(writer?) })
    }

    fn write(
        &self,
        array: &dyn Array,
        cells: &TypedArray<'_>,
        row: usize,
        out: &mut Vec<u8>,
    ) -> Result<(), String> {
        let is_null = matches!(cells, TypedArray::Null) || array.is_null(row);
        match (self, cells) {
            (Self::Union { null_branch: Some(branch), .. }, _) if is_null => put_long(*branch as i64, out),
            _ if is_null => return Err("it is NULL, but its Avro field is not nullable".into()),
            (Self::Union { branch, value, .. }, _) => {
                put_long(*branch as i64, out);
                value.write(array, cells, row, out)?;
            }
            (Self::Enum(symbols), TypedArray::Text(texts)) => {
                let text = texts.value(row);
                let index = symbols.iter().position(|symbol| symbol == text);
                let index = index
                    .ok_or_else(|| format!("'{}' is not a symbol of its enum", shorten(text.as_bytes())))?;
                put_long(index as i64, out);
            }
            (Self::Array(writer), TypedArray::List(list, items)) => {
                let offsets = list.value_offsets();
                let range = offsets[row] as usize..offsets[row + 1] as usize;
                write_items(range, out, |at, out| writer.write(list.values().as_ref(), items, at, out))?;
            }
            (Self::Map(writer), TypedArray::Map(map, keys, values)) => {
                let EntryRange { all: range, null_key: None } = EntryRange::of(map, row) else {
                    return Err(null_key_message("Avro"));
                };
                write_items(range, out, |at, out| {
                    Self::Plain.write(map.keys().as_ref(), keys, at, out)?;
                    writer.write(map.values().as_ref(), values, at, out)
                })?;
            }
            (Self::Record(record), TypedArray::Row(_, columns)) => record.write(columns, row, out)?,
            _ => self.write_scalar(cells, row, out).ok_or(MISFIT_MESSAGE)?,
        }
        Ok(())
    }

    #[inline]
    fn write_scalar(&self, cells: &TypedArray<'_>, row: usize, out: &mut Vec<u8>) -> Option<()> {
        match (self, cells) {
            (Self::Plain, TypedArray::Boolean(c)) => out.push(c.value(row).into()),
            (Self::Plain, TypedArray::TinyInt(c)) => put_long(c.value(row).into(), out),
            (Self::Plain, TypedArray::SmallInt(c)) => put_long(c.value(row).into(), out),
            (Self::Plain, TypedArray::Int(c)) => put_long(c.value(row).into(), out),
            (Self::Plain, TypedArray::BigInt(c)) => put_long(c.value(row), out),
            (Self::Plain, TypedArray::Float(c)) => out.extend_from_slice(&c.value(row).to_le_bytes()),
            (Self::Plain, TypedArray::Double(c)) => out.extend_from_slice(&c.value(row).to_le_bytes()),
            (Self::Plain, TypedArray::Text(c)) => put_bytes(c.value(row).as_bytes(), out),
            (Self::Plain, TypedArray::Binary(c)) => put_bytes(c.value(row), out),
            (Self::Plain, TypedArray::Date(c)) => put_long(c.value(row).into(), out),
            (Self::NarrowInteger, TypedArray::BigInt(c)) => {
                put_long(i32::try_from(c.value(row)).ok()?.into(), out)
            }
            (Self::WideFloat, TypedArray::Float(c)) => {
                out.extend_from_slice(&f64::from(c.value(row)).to_le_bytes())
            }
            (Self::Fixed(size), TypedArray::Binary(c)) if c.value(row).len() == *size => {
                out.extend_from_slice(c.value(row))
            }
            (Self::Ticks(to), TypedArray::Time(c)) => {
                put_long(exact(convert_ticks(c.value(row).into(), 1_000, *to))?, out)
            }
            (Self::Ticks(to), TypedArray::Timestamp(values, from, _)) => {
                put_long(exact(convert_ticks(values[row], *from, *to))?, out)
            }
            (Self::Decimal { precision, scale, size }, TypedArray::Decimal(c, from)) => {
                let value = exact(rescale(c.value(row), *from, (*scale).into()))?;
                let limit = precision.and_then(|digits| 10u128.checked_pow(digits));
                if limit.is_some_and(|limit| value.unsigned_abs() >= limit) {
                    return None;
                }
                write_decimal(value, *size, out)?;
            }
            _ => return None,
        }
        Some(())
    }
}

fn exact<T>(converted: Option<(T, Stored)>) -> Option<T> {
    converted.filter(|(_, stored)| *stored == Stored::Exactly).map(|(value, _)| value)
}

/// Writes the items of an array or a map as one block.
fn write_items(
    items: std::ops::Range<usize>,
    out: &mut Vec<u8>,
    write: impl Fn(usize, &mut Vec<u8>) -> Result<(), String>,
) -> Result<(), String> {
    if !items.is_empty() {
        put_long(items.len() as i64, out);
    }
    for item in items {
        write(item, out)?;
    }
    put_long(0, out);
    Ok(())
}

/// Appends a decimal in big-endian two's complement: as a `fixed` of `size` bytes, or as the shortest `bytes`.
fn write_decimal(value: i128, size: Option<usize>, out: &mut Vec<u8>) -> Option<()> {
    let bytes = value.to_be_bytes();
    let shortest = crate::units::without_sign_extension(&bytes);
    match size {
        Some(size) => out
            .extend(std::iter::repeat_n(if value < 0 { 0xff } else { 0 }, size.checked_sub(shortest.len())?)),
        None => put_long(shortest.len() as i64, out),
    }
    out.extend_from_slice(shortest);
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decimals_are_encoded_in_the_fewest_bytes() {
        let written = |value| {
            let mut out = Vec::new();
            write_decimal(value, None, &mut out).unwrap();
            out
        };
        assert_eq!(written(0), [2, 0]);
        assert_eq!(written(127), [2, 127]);
        assert_eq!(written(128), [4, 0, 128]);
        assert_eq!(written(-128), [2, 128]);
        assert_eq!(written(-129), [4, 0xff, 0x7f]);
    }
}
