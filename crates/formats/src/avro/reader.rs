//! Resolves a writer schema against columns once, and reads values with the result.
//!
//! A pair of types without a [conversion](super::convert) is rejected when its first value arrives, since the
//! branch of a union may never occur.

use streamkeeper_types::schema::{DataType, Field, TypeKind};

use super::convert::{BytesConversion, IntegerConversion, Stored, holds_decimals};
use super::defaults::encode_default;
use super::input::Input;
use super::schema::{RecordField, Schema, WriterSchema};
use crate::column::Column;

/// Maximum number of resolved pairs. Unions of named types can make it exponential in the schema's size.
const MAX_PAIRS: usize = 1_000_000;

/// Reads the values of one Avro type into one column.
pub(super) enum Reader {
    Null,
    Boolean,
    Integer(IntegerConversion),
    Float,
    Double,
    Bytes(BytesConversion),
    Fixed(usize, BytesConversion),
    Enum(Vec<String>),
    /// Debezium's record of a scale and an unscaled value.
    VariableScaleDecimal,
    Union(Vec<Reader>),
    Array(Box<Reader>),
    /// The readers of a map's keys and values.
    Map(Box<[Reader; 2]>),
    Record(RecordReader),
    /// A pair without a conversion, with the error.
    Rejected(String),
}

enum Step {
    Skip(Schema),
    Read {
        column: usize,
        reader: Reader,
    },
    /// Fills a column that the writer schema lacks, from the encoded default of the declared schema.
    Default {
        column: usize,
        reader: Reader,
        value: Vec<u8>,
        schema: Box<WriterSchema>,
    },
    Null {
        column: usize,
    },
}

/// Reads the fields of one record type into columns.
pub(super) struct RecordReader {
    /// The steps, each with the name of its column or skipped field.
    steps: Vec<(String, Step)>,
}

/// Builds the readers of one writer schema.
pub(super) struct Resolver<'a> {
    writer: &'a WriterSchema,
    /// The schema from the table's options, which supplies aliases and defaults.
    declared: Option<&'a WriterSchema>,
    remaining_pairs: usize,
}

impl<'a> Resolver<'a> {
    pub(super) fn new(writer: &'a WriterSchema, declared: Option<&'a WriterSchema>) -> Self {
        Self { writer, declared, remaining_pairs: MAX_PAIRS }
    }

    /// Matches a record's fields to columns by name. `declared` is the same record in the declared schema.
    pub(super) fn record(
        &mut self,
        fields: &[RecordField],
        columns: &[Field],
        declared: &[RecordField],
    ) -> RecordReader {
        self.remaining_pairs = self.remaining_pairs.saturating_sub(fields.len());
        let mut steps: Vec<_> =
            fields.iter().map(|field| (field.name.clone(), Step::Skip(field.schema.clone()))).collect();
        for (column, Field { name, data_type }) in columns.iter().enumerate() {
            let declaration = declared.iter().find(|field| field.name == *name);
            let aliases = declaration.into_iter().flat_map(|field| &field.aliases);
            let mut names = std::iter::once(name)
                .chain(aliases.filter(|alias| columns.iter().all(|other| other.name != **alias)));
            let found = names.find_map(|name| fields.iter().position(|field| field.name == *name));
            let Some(at) = found.filter(|at| matches!(steps[*at].1, Step::Skip(_))) else {
                let step = declaration.and_then(|field| self.default_step(field, column, data_type));
                steps.push((name.clone(), step.unwrap_or(Step::Null { column })));
                continue;
            };

            let nested = self.declared.zip(declaration).map(|(schema, field)| schema.fields(&field.schema));
            let reader = self.resolve(&fields[at].schema, data_type, nested.unwrap_or_default());
            steps[at] = (name.clone(), Step::Read { column, reader });
        }
        RecordReader { steps }
    }

    fn default_step(&self, field: &RecordField, column: usize, data_type: &DataType) -> Option<Step> {
        let schema = self.declared?;
        field.default.as_ref().filter(|default| !default.is_null())?;
        let (reader, value) = match encode_default(schema, field) {
            Some(value) => (Resolver::new(schema, None).resolve(&field.schema, data_type, &[]), value),
            None => (Reader::Rejected("its default in the declared schema is invalid".into()), Vec::new()),
        };
        Some(Step::Default { column, reader, value, schema: Box::new(schema.clone()) })
    }

    fn resolve(&mut self, schema: &Schema, data_type: &DataType, declared: &[RecordField]) -> Reader {
        if self.remaining_pairs == 0 {
            return Reader::Rejected(format!("the schema expands to more than {MAX_PAIRS} types"));
        }
        self.remaining_pairs -= 1;

        let schema = self.writer.resolve(schema);
        let mut resolve = |schema: &Schema, data_type: &DataType| self.resolve(schema, data_type, declared);
        match (schema, &data_type.kind) {
            (Schema::Union(branches), _) => Reader::Union(branches.iter().map(|branch| resolve(branch, data_type)).collect()),
            (Schema::Array(items), TypeKind::Array(item)) => Reader::Array(Box::new(resolve(items, item))),
            (Schema::Map(values), TypeKind::Map(key, value)) => {
                Reader::Map(Box::new([resolve(&Schema::Text, key), resolve(values, value)]))
            }
            (Schema::Map(counts), TypeKind::Multiset(key)) => {
                Reader::Map(Box::new([resolve(&Schema::Text, key), resolve(counts, &TypeKind::Int.into())]))
            }
            (Schema::Record(fields), TypeKind::Row(columns)) => Reader::Record(self.record(fields, columns, declared)),
            (_, kind) => resolve_scalar(schema, &Column::new(data_type)).unwrap_or_else(|| {
                Reader::Rejected(format!("Avro's {schema} cannot be converted to {kind}; declare the column with the matching type, and CAST it"))
            }),
        }
    }
}

fn resolve_scalar(schema: &Schema, column: &Column) -> Option<Reader> {
    Some(match (schema, column) {
        (Schema::Null, _) => Reader::Null,
        (Schema::Boolean, Column::Boolean(_)) => Reader::Boolean,
        (Schema::Int(logical), _) => Reader::Integer(IntegerConversion::resolve(*logical, false, column)?),
        (Schema::Long(logical), _) => Reader::Integer(IntegerConversion::resolve(*logical, true, column)?),
        (Schema::Float, Column::Float(_) | Column::Double(_)) => Reader::Float,
        (Schema::Double, Column::Double(_)) => Reader::Double,
        (Schema::Text, _) => Reader::Bytes(BytesConversion::resolve_string(column)?),
        (Schema::Bytes(logical), _) => Reader::Bytes(BytesConversion::resolve(*logical, column)?),
        (Schema::Fixed(size, logical), _) => {
            Reader::Fixed(*size, BytesConversion::resolve(*logical, column)?)
        }
        (Schema::Enum(symbols), Column::Text(_) | Column::Binary(_)) => Reader::Enum(symbols.clone()),
        (Schema::Record(fields), _) if is_variable_scale_decimal(fields) && holds_decimals(column) => {
            Reader::VariableScaleDecimal
        }
        _ => return None,
    })
}

fn is_variable_scale_decimal(fields: &[RecordField]) -> bool {
    let [scale, value] = fields else { return false };
    scale.name == "scale"
        && value.name == "value"
        && matches!((&scale.schema, &value.schema), (Schema::Int(_), Schema::Bytes(_)))
}

impl RecordReader {
    /// Appends a value to each column, and returns the name of a column that has rounded its value. After an
    /// error, the caller must truncate the columns.
    pub(super) fn read(&self, input: &mut Input<'_>, columns: &mut [Column]) -> Result<Option<&str>, String> {
        let mut rounded_column = None;
        for (name, step) in &self.steps {
            let outcome = match step {
                Step::Skip(schema) => input.skip(schema, 0),
                Step::Read { column, reader } => reader.read(input, &mut columns[*column]),
                Step::Default { column, reader, value, schema } => {
                    reader.read(&mut Input::new(value, schema), &mut columns[*column])
                }
                Step::Null { column } => Reader::Null.read(input, &mut columns[*column]),
            };
            outcome.map_err(|reason| format!("column `{name}`: {reason}"))?;
            if std::mem::take(&mut input.has_rounded) {
                rounded_column = Some(name.as_str());
            }
        }
        Ok(rounded_column)
    }
}

/// The warning for a column that has rounded a value.
pub(super) fn rounding_warning(column: &str) -> String {
    format!(
        "column `{column}`: a value has more digits than the column's type holds, and is rounded; declare a more precise type"
    )
}

impl Reader {
    #[inline]
    fn read(&self, input: &mut Input<'_>, column: &mut Column) -> Result<(), String> {
        let mut reader = self;
        while let Self::Union(branches) = reader {
            reader = input.read_choice(branches)?;
        }

        let mut stored = Stored::Exactly;
        match (reader, &mut *column) {
            (Self::Null, column) => column.push_null(),
            (Self::Boolean, Column::Boolean(booleans)) => booleans.values.push(input.take(1)?[0] != 0),
            (Self::Integer(conversion), column) => stored = conversion.push(input.read_long()?, column)?,
            (Self::Float, Column::Float(floats)) => {
                floats.values.push(f32::from_le_bytes(input.take_array()?))
            }
            (Self::Float, Column::Double(doubles)) => {
                doubles.values.push(f32::from_le_bytes(input.take_array()?).into())
            }
            (Self::Double, Column::Double(doubles)) => {
                doubles.values.push(f64::from_le_bytes(input.take_array()?))
            }
            (Self::Bytes(conversion), column) => stored = conversion.push(input.read_bytes()?, column)?,
            (Self::Fixed(size, conversion), column) => {
                stored = conversion.push(input.take(*size)?, column)?
            }
            (Self::Enum(symbols), Column::Text(values) | Column::Binary(values)) => {
                values.push(input.read_choice(symbols)?.as_bytes())
            }
            (Self::VariableScaleDecimal, column) => {
                let scale = input.read_long()?.try_into().map_err(|_| "a decimal's scale is out of range")?;
                stored = BytesConversion::Decimal(scale).push(input.read_bytes()?, column)?;
            }
            (Self::Rejected(reason), _) => return Err(reason.clone()),
            (nested, column) => nested.read_nested(input, column)?,
        }
        if stored == Stored::Rounded {
            if matches!(column, Column::Decimal { .. }) {
                return Err(
                    "a value has more fractional digits than the column; declare a greater scale".into()
                );
            }
            input.has_rounded = true;
        }
        Ok(())
    }

    /// Reads a value that contains other values. The column's type bounds the recursion.
    #[inline(never)]
    fn read_nested(&self, input: &mut Input<'_>, column: &mut Column) -> Result<(), String> {
        match (self, &mut *column) {
            (Self::Array(items), Column::List { item, .. }) => {
                input.for_each_item(|input| items.read(input, item))?
            }
            (Self::Map(readers), Column::Map { key, value, .. }) => {
                let [keys, values] = &**readers;
                input.for_each_item(|input| {
                    keys.read(input, key)?;
                    values.read(input, value)
                })?;
            }
            (Self::Record(record), Column::Row { fields, .. }) => {
                input.has_rounded = record.read(input, fields)?.is_some()
            }
            _ => unreachable!("a reader is resolved for its column's type"),
        }
        column.close_row();
        Ok(())
    }
}
