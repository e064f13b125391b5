//! Converts Arrow columns to the types of Iceberg's data files, and attaches field ids.

use std::collections::HashMap;
use std::sync::Arc;

use arrow::array::{
    Array, ArrayRef, AsArray, FixedSizeBinaryArray, ListArray, MapArray, StructArray, UInt32Array,
    new_null_array,
};
use arrow::compute::take;
use arrow::datatypes::{
    DataType, Field, FieldRef, Int64Type, Time32MillisecondType, Time64MicrosecondType, TimeUnit,
};
use arrow::error::ArrowError;
use parquet::arrow::{ArrowSchemaConverter, PARQUET_FIELD_ID_META_KEY};
use parquet::basic::{LogicalType, Type as PhysicalType};
use parquet::errors::ParquetError;
use parquet::schema::types::{SchemaDescriptor, Type as ParquetType, TypePtr};
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_formats::parquet::held;

use super::super::format::defaults::DefaultKind;
use super::super::format::schema::{Column, Schema, Type};
use super::super::read::{constant_array, lossless_fields};
use super::super::table::Table;

fn invalid_argument(reason: String) -> ArrowError {
    ArrowError::InvalidArgumentError(reason)
}

/// The Arrow field, with its Iceberg field id, that the Parquet writer uses for a column.
pub(super) fn field(column: &Column) -> Result<FieldRef, ArrowError> {
    let inner = || column.data_type.inner().iter().map(field).collect::<Result<Vec<_>, _>>();
    let data_type = match &column.data_type {
        Type::Time => DataType::Time64(TimeUnit::Microsecond),
        Type::Uuid => DataType::FixedSizeBinary(16),
        Type::Fixed(length) => DataType::FixedSizeBinary(*length as i32),
        Type::Struct(_) => DataType::Struct(inner()?.into()),
        Type::List(element) => DataType::List(field(element)?),
        Type::Map(_) => DataType::Map(Arc::new(Field::new_struct("key_value", inner()?, false)), false),
        _ => column.to_sql().map_err(invalid_argument)?.data_type.to_arrow(),
    };
    let id = HashMap::from([(PARQUET_FIELD_ID_META_KEY.to_owned(), column.id.to_string())]);
    Ok(Arc::new(Field::new(&column.name, data_type, !column.required).with_metadata(id)))
}

/// The Parquet schema of a file with these [`field`]s. Adds the UUID annotation, which Arrow's types do not
/// carry.
pub(super) fn parquet_schema(
    fields: &arrow::datatypes::Schema,
    schema: &Schema,
) -> Result<SchemaDescriptor, ParquetError> {
    let converted = ArrowSchemaConverter::new().schema_root("table").convert(fields)?;
    Ok(SchemaDescriptor::new(annotate_uuids(&converted.root_schema_ptr(), schema)?))
}

fn annotate_uuids(node: &TypePtr, schema: &Schema) -> Result<TypePtr, ParquetError> {
    let info = node.get_basic_info();
    let is_uuid =
        info.has_id() && schema.find(info.id()).is_some_and(|column| column.data_type == Type::Uuid);
    Ok(match &**node {
        ParquetType::GroupType { fields, .. } => {
            let fields =
                fields.iter().map(|field| annotate_uuids(field, schema)).collect::<Result<_, _>>()?;
            Arc::new(ParquetType::GroupType { basic_info: info.clone(), fields })
        }
        ParquetType::PrimitiveType { .. } if is_uuid => Arc::new(
            ParquetType::primitive_type_builder(info.name(), PhysicalType::FIXED_LEN_BYTE_ARRAY)
                .with_length(16)
                .with_logical_type(Some(LogicalType::Uuid))
                .with_repetition(info.repetition())
                .with_id(Some(info.id()))
                .build()?,
        ),
        ParquetType::PrimitiveType { .. } => node.clone(),
    })
}

/// The values of the fields that a job does not write, as one-element arrays by field id.
#[derive(Default)]
pub(super) struct WriteDefaults(HashMap<i32, ArrayRef>);

impl WriteDefaults {
    /// Adds the write defaults of these columns and their nested fields.
    pub(super) fn add(&mut self, table: &Table, columns: &[Column]) -> OperatorResult<()> {
        for column in columns {
            self.add(table, column.data_type.inner())?;
            let value = table.metadata.default_value(column, DefaultKind::Write);
            let Some(value) = value.map_err(|reason| table.fatal_error(reason))? else { continue };

            let (declared, _) = lossless_fields(table, vec![column.clone()])?.remove(0);
            let value = constant_array(&value, column, &declared.data_type)?;
            self.0.insert(column.id, to_storage_type(&value, column, &*field(column)?, self)?);
        }
        Ok(())
    }

    /// Repeats a column's default, or NULL if it has none.
    pub(super) fn array(&self, column: &Column, field: &Field, rows: usize) -> Result<ArrayRef, ArrowError> {
        match self.0.get(&column.id) {
            Some(value) => take(value, &UInt32Array::from(vec![0; rows]), None),
            None => Ok(new_null_array(field.data_type(), rows)),
        }
    }
}

/// Converts an array of the declared type to the storage type `to`, which is the column's [`field`].
pub(super) fn to_storage_type(
    array: &ArrayRef,
    column: &Column,
    to: &Field,
    defaults: &WriteDefaults,
) -> Result<ArrayRef, ArrowError> {
    let inner = column.data_type.inner();
    Ok(match (array.data_type(), to.data_type()) {
        (from, to) if from == to => array.clone(),
        (DataType::Time32(_), DataType::Time64(_)) => {
            let times = array.as_primitive::<Time32MillisecondType>();
            Arc::new(times.unary::<_, Time64MicrosecondType>(|time| i64::from(time) * 1_000))
        }
        (DataType::Int64, DataType::Time64(_)) => {
            Arc::new(array.as_primitive::<Int64Type>().reinterpret_cast::<Time64MicrosecondType>())
        }
        (DataType::Binary, DataType::FixedSizeBinary(length)) => {
            let values = array.as_binary::<i32>();
            if values.iter().flatten().any(|value| value.len() != *length as usize) {
                return Err(invalid_argument(format!("a value is not exactly {length} bytes long")));
            }
            Arc::new(FixedSizeBinaryArray::try_from_sparse_iter_with_size(values.iter(), *length)?)
        }
        (DataType::Struct(_), DataType::Struct(fields)) => {
            let rows = array.as_struct();
            let values =
                inner.iter().zip(fields).map(|(column, field)| match rows.column_by_name(&column.name) {
                    Some(values) => to_storage_type(values, column, field, defaults),
                    None => defaults.array(column, field, rows.len()),
                });
            Arc::new(StructArray::try_new(
                fields.clone(),
                values.collect::<Result<_, _>>()?,
                rows.nulls().cloned(),
            )?)
        }
        (DataType::List(_), DataType::List(field)) => {
            let list = array.as_list::<i32>();
            let items = to_storage_type(list.values(), &inner[0], field, defaults)?;
            Arc::new(ListArray::try_new(field.clone(), list.offsets().clone(), items, list.nulls().cloned())?)
        }
        (DataType::Map(..), DataType::Map(field, _)) => {
            let map = array.as_map();
            let entries = Column::new(column.id, &column.name, true, Type::Struct(inner.to_vec()));
            let entries =
                to_storage_type(&(Arc::new(map.entries().clone()) as ArrayRef), &entries, field, defaults)?;
            let offsets = map.offsets().clone();
            let nulls = map.nulls().cloned();
            Arc::new(MapArray::try_new(field.clone(), offsets, entries.as_struct().clone(), nulls, false)?)
        }
        _ => held(array, &column.to_sql().map_err(invalid_argument)?.data_type)?,
    })
}
