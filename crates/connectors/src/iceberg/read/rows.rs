//! Reads a Parquet data file with the table's schema. Columns are matched by field id, whatever their names
//! were when the file was written.

use std::collections::HashMap;
use std::sync::Arc;

use arrow::array::{ArrayData, ArrayRef, RecordBatch, UInt32Array, make_array, new_null_array};
use arrow::compute::take;
use arrow::datatypes::{DataType as ArrowType, FieldRef};
use arrow::error::ArrowError;
use parquet::arrow::{PARQUET_FIELD_ID_META_KEY, parquet_to_arrow_schema};
use serde_json::Value;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_formats::codec::BATCH_ROWS;
use streamkeeper_formats::parquet::{ParquetFile, ParquetOptions, ParquetRows, ParquetScanConfig, held};
use streamkeeper_types::predicate::{Bounds, Predicate};
use streamkeeper_types::pushdown::Pushdown;
use streamkeeper_types::schema::{DataType, Field, TypeKind};

use super::super::format::defaults::DefaultKind;
use super::super::format::literal::Literal;
use super::super::format::manifest::ManifestEntry;
use super::super::format::metadata::Metadata;
use super::super::format::partition::Transform;
use super::super::format::schema::{Column, Type, items};
use super::super::storage::redacted;
use super::super::table::Table;
use super::lineage::Inherited;
use super::plan::{FileScanTask, check_readable};

/// A column name that occurs in no file.
const ABSENT_COLUMN_NAME: &str = "\0";

/// A batch of rows. Unless a predicate has dropped rows, `first` is the position of the first one in its file.
pub(in crate::iceberg) struct Chunk {
    pub(in crate::iceberg) columns: Vec<ArrayRef>,
    pub(in crate::iceberg) rows: usize,
    pub(in crate::iceberg) first: u64,
}

pub(in crate::iceberg) struct DataFileReader {
    rows: ParquetRows,
    columns: Vec<ColumnSource>,
    defaults: InitialDefaults,
}

enum ColumnSource {
    /// The file's values, as this type.
    Stored(ArrowType),
    /// The partition value or the default of a column that the file lacks.
    Constant(ArrayRef),
    Lineage(Inherited),
}

/// The defaults of the fields that a file lacks, by the placeholder names under which they are read as NULL.
type InitialDefaults = HashMap<String, ArrayRef>;

/// The fields at one nesting level of a file's schema, and the table's name mapping for that level.
#[derive(Clone, Copy)]
struct SchemaLevel<'a> {
    fields: &'a [FieldRef],
    mapping: &'a Value,
    table: &'a Metadata,
}

impl<'a> SchemaLevel<'a> {
    /// Finds a column by field id, or by name in imported files, which have no ids.
    fn find(self, column: &Column) -> Option<&'a FieldRef> {
        let id = |field: &FieldRef| field.metadata().get(PARQUET_FIELD_ID_META_KEY)?.parse::<i32>().ok();
        self.fields.iter().find(|field| match id(field) {
            Some(id) => id == column.id,
            None if self.mapping.is_null() => *field.name() == column.name,
            None => items(&self.name_mapping_of(column)["names"]).iter().any(|name| name == field.name()),
        })
    }

    fn name_mapping_of(self, column: &Column) -> &'a Value {
        items(self.mapping).iter().find(|mapped| mapped["field-id"] == column.id).unwrap_or(&Value::Null)
    }

    /// Renames a declared column and its nested fields to the names that they have in the file.
    fn field(
        self,
        declared: &Field,
        column: &Column,
        defaults: &mut InitialDefaults,
    ) -> Result<Field, String> {
        match self.find(column) {
            Some(found) => {
                Ok(Field::new(found.name(), self.stored_type(&declared.data_type, column, found, defaults)?))
            }
            None if column.has_default => {
                let placeholder = format!("{ABSENT_COLUMN_NAME}{}", defaults.len());
                let value = self.table.default_value(column, DefaultKind::Initial)?.unwrap_or(Literal::Null);
                let value =
                    constant_array(&value, column, &declared.data_type).map_err(|error| error.to_string())?;
                defaults.insert(placeholder.clone(), value);
                Ok(Field::new(&placeholder, DataType { nullable: true, ..declared.data_type.clone() }))
            }
            None => Ok(Field::new(ABSENT_COLUMN_NAME, declared.data_type.clone())),
        }
    }

    fn stored_type(
        self,
        declared: &DataType,
        column: &Column,
        found: &'a FieldRef,
        defaults: &mut InitialDefaults,
    ) -> Result<DataType, String> {
        let fields: &[FieldRef] = match found.data_type() {
            ArrowType::Struct(fields) => fields,
            ArrowType::List(item) => std::slice::from_ref(item),
            ArrowType::Map(entries, _) => match entries.data_type() {
                ArrowType::Struct(fields) => fields,
                _ => &[],
            },
            _ => &[],
        };

        let level = SchemaLevel { fields, mapping: &self.name_mapping_of(column)["fields"], ..self };
        let columns = column.data_type.inner();
        let mut part = |at: usize, declared: &DataType| match columns.get(at).zip(fields.get(at)) {
            Some((column, found)) => level.stored_type(declared, column, found, defaults).map(Box::new),
            None => Ok(Box::new(declared.clone())),
        };

        let kind = match &declared.kind {
            TypeKind::Array(item) => TypeKind::Array(part(0, item)?),
            TypeKind::Multiset(item) => TypeKind::Multiset(part(0, item)?),
            TypeKind::Map(key, value) => TypeKind::Map(part(0, key)?, part(1, value)?),
            TypeKind::Row(declared) => {
                let field = |field: &Field| match columns.iter().find(|column| column.name == field.name) {
                    Some(column) => level.field(field, column, defaults),
                    None => Ok(Field::new(ABSENT_COLUMN_NAME, field.data_type.clone())),
                };
                TypeKind::Row(declared.iter().map(field).collect::<Result<_, _>>()?)
            }
            // A catalog declares TIME(3) for the user, so that precision is no request to truncate.
            TypeKind::Time(_) => TypeKind::Time(6),
            other => other.clone(),
        };
        Ok(DataType { kind, nullable: declared.nullable })
    }
}

impl DataFileReader {
    /// Opens a delete file for reading all its rows.
    pub(in crate::iceberg) fn open_whole(
        table: &Table,
        location: &str,
        columns: &[(Field, Column)],
    ) -> OperatorResult<Self> {
        Self::open(table, location, (columns, &Pushdown::default()), None)
    }

    /// Opens a data file for reading all its rows, including deleted ones.
    pub(in crate::iceberg) fn of_entry(
        table: &Table,
        entry: &ManifestEntry,
        columns: &[(Field, Column)],
    ) -> OperatorResult<Self> {
        Self::pruned(table, entry, columns, Predicate::TRUE)
    }

    /// Like [`Self::of_entry`], but skips the parts of the file whose statistics rule out the predicate.
    pub(in crate::iceberg) fn pruned(
        table: &Table,
        entry: &ManifestEntry,
        columns: &[(Field, Column)],
        predicate: Predicate,
    ) -> OperatorResult<Self> {
        check_readable(table, &entry.file)?;
        let pushdown = Pushdown { predicate, filters_rows: false, ..Pushdown::default() };
        Self::for_task(table, &FileScanTask::from_entry(entry), (columns, &pushdown), None)
    }

    /// Opens a task's file at a position. Rows that cannot match the predicate may be skipped.
    pub(super) fn for_task(
        table: &Table,
        task: &FileScanTask,
        projection: (&[(Field, Column)], &Pushdown),
        position: Option<u64>,
    ) -> OperatorResult<Self> {
        Self::open(table, &task.path, projection, Some((task, position)))
    }

    fn open(
        table: &Table,
        location: &str,
        (columns, pushdown): (&[(Field, Column)], &Pushdown),
        task: Option<(&FileScanTask, Option<u64>)>,
    ) -> OperatorResult<Self> {
        let invalid = |reason: &dyn std::fmt::Display| table.fatal_error(format!("{location}: {reason}"));
        let file = ParquetFile::open(&table.storage.path(location)?).map_err(|error| redacted(&error))?;
        let schema = parquet_to_arrow_schema(file.schema(), None).map_err(|error| invalid(&error))?;

        let mapping =
            table.metadata.property("schema.name-mapping.default").map(serde_json::from_str::<Value>);
        let mapping =
            mapping.transpose().map_err(|error| invalid(&format!("invalid name mapping: {error}")))?;
        let level = SchemaLevel {
            fields: schema.fields(),
            mapping: mapping.as_ref().unwrap_or(&Value::Null),
            table: &table.metadata,
        };

        let mut stored = Vec::new();
        let mut output = Vec::new();
        let mut defaults = InitialDefaults::new();
        for (declared, column) in columns {
            let field = level.field(declared, column, &mut defaults).map_err(|reason| invalid(&reason))?;
            let inherited =
                task.and_then(|(task, _)| Inherited::of(column, task.first_row_id, task.sequence));
            let partition = task.and_then(|(task, _)| partition_value(table, task, column));
            output.push(match (inherited, partition, defaults.get(&field.name)) {
                (Some(inherited), ..) => ColumnSource::Lineage(inherited),
                (_, Some(value), _) if field.name.starts_with(ABSENT_COLUMN_NAME) => ColumnSource::Constant(
                    constant_array(value, column, &declared.data_type).map_err(|error| invalid(&error))?,
                ),
                (.., Some(default)) => ColumnSource::Constant(default.clone()),
                _ => ColumnSource::Stored(declared.data_type.to_arrow()),
            });
            stored.push(field);
        }

        let ((part, parts), position) = task.map_or(((0, 1), None), |(task, position)| (task.part, position));
        let groups = file.row_group_bytes().count();
        let groups = (part * groups / parts.max(1), Some((part + 1) * groups / parts.max(1)));
        let mut pushdown = pushdown.clone();
        pushdown.predicate = pushdown.predicate.rewrite(&|column, domain| match output.get(column) {
            Some(ColumnSource::Constant(constant)) => {
                Predicate::constant(domain.may_overlap(&Bounds::exactly(constant)))
            }
            _ => Predicate::Column(column, domain.clone()),
        });
        // Do not filter rows in the reader if there are deletes, because position deletes need chunks of
        // consecutive rows.
        pushdown.filters_rows &= task.is_some_and(|(task, _)| task.deletes.is_none());

        let config =
            ParquetScanConfig { columns: stored, options: ParquetOptions::default(), filters: Vec::new() };
        let rows = ParquetRows::with_pushdown(file, Arc::new(config), pushdown, groups, position)
            .map_err(|error| redacted(&error))?;
        Ok(Self { rows, columns: output, defaults })
    }

    /// The number of the file's rows that were read or skipped.
    pub(super) fn position(&self) -> u64 {
        self.rows.position()
    }

    pub(in crate::iceberg) fn next(&mut self) -> OperatorResult<Option<Chunk>> {
        let batch: Option<RecordBatch> = self.rows.next(BATCH_ROWS).map_err(|error| redacted(&error))?;
        let Some(batch) = batch else { return Ok(None) };
        let rows = batch.num_rows();
        let first = self.position() - rows as u64;
        let column = |(read, source): (&ArrayRef, &ColumnSource)| match source {
            ColumnSource::Constant(value) => repeat(value, rows),
            ColumnSource::Lineage(inherited) => Ok(inherited.fill(read, first)),
            ColumnSource::Stored(data_type) if read.data_type() == data_type => Ok(read.clone()),
            ColumnSource::Stored(data_type) => {
                with_declared_fields(read.to_data(), data_type, &self.defaults).map(make_array)
            }
        };
        let columns = batch.columns().iter().zip(&self.columns).map(column).collect::<Result<_, _>>()?;
        Ok(Some(Chunk { columns, rows, first }))
    }
}

/// Pairs columns with SQL types that hold all their values. A `time` is a BIGINT, because TIME has no
/// microseconds.
pub(in crate::iceberg) fn lossless_fields(
    table: &Table,
    columns: Vec<Column>,
) -> OperatorResult<Vec<(Field, Column)>> {
    fn replace_times(column: &mut Column) {
        match &mut column.data_type {
            Type::Time => column.data_type = Type::Long,
            Type::Struct(fields) => fields.iter_mut().for_each(replace_times),
            Type::List(element) => replace_times(element),
            Type::Map(entry) => entry.iter_mut().for_each(replace_times),
            _ => {}
        }
    }

    let with_field = |column: Column| {
        let mut declared = column.clone();
        replace_times(&mut declared);
        Ok((declared.to_sql().map_err(|reason| table.fatal_error(reason))?, column))
    };
    columns.into_iter().map(with_field).collect()
}

/// The value that all rows of a task's file have in a column, if the column is an identity partition field.
fn partition_value<'a>(
    table: &Table,
    task: &'a FileScanTask,
    column: &Column,
) -> Option<&'a Literal<'static>> {
    let fields = table.metadata.spec_of(task.spec).ok()?.fields.iter();
    let mut values = fields.zip(&task.partition);
    let (_, value): (_, &Literal<'_>) =
        values.find(|(field, _)| field.source == column.id && field.transform == Transform::Identity)?;
    Some(value)
}

/// Converts a column's value to a one-element array of the declared type.
pub(in crate::iceberg) fn constant_array(
    value: &Literal<'_>,
    column: &Column,
    declared: &DataType,
) -> Result<ArrayRef, ArrowError> {
    // In `lossless_fields`, a `time` is a BIGINT too.
    let data_type = if declared.kind == TypeKind::BigInt { &Type::Long } else { &column.data_type };
    match value.to_array(data_type) {
        Some(array) => held(&array, declared),
        None => Ok(new_null_array(&declared.to_arrow(), 1)),
    }
}

fn repeat(value: &ArrayRef, count: usize) -> Result<ArrayRef, ArrowError> {
    take(value, &UInt32Array::from(vec![0; count]), None)
}

fn child_fields(data_type: &ArrowType) -> &[FieldRef] {
    match data_type {
        ArrowType::Struct(fields) => fields,
        ArrowType::List(field) | ArrowType::Map(field, _) => std::slice::from_ref(field),
        _ => &[],
    }
}

/// Renames an array's nested fields to those of `to`, and fills in the defaults of the missing ones.
fn with_declared_fields(
    data: ArrayData,
    to: &ArrowType,
    defaults: &InitialDefaults,
) -> Result<ArrayData, ArrowError> {
    if !to.is_nested() {
        return Ok(data);
    }

    let fields = child_fields(data.data_type()).iter().zip(child_fields(to));
    let children = data.child_data().iter().zip(fields).map(|(child, (stored, declared))| {
        match defaults.get(stored.name()) {
            Some(default) => Ok(repeat(default, child.len())?.to_data()),
            None => with_declared_fields(child.clone(), declared.data_type(), defaults),
        }
    });
    let children = children.collect::<Result<_, _>>()?;
    data.into_builder().data_type(to.clone()).child_data(children).build()
}
