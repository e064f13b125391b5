//! Maps a job's columns to those of the table's data files and partition fields.

use arrow::array::{Array, ArrayRef, AsArray, RecordBatch};
use streamkeeper_dataflow::OperatorResult;

use super::IcebergWriteTarget;
use crate::iceberg::format::literal::{Literal, literals};
use crate::iceberg::format::partition::Transform;
use crate::iceberg::format::schema::{Column, Type};
use crate::iceberg::table::Table;

/// The columns of the job's data files, and whether the input provides each of them.
pub(super) fn written_columns(
    table: &Table,
    target: &IcebergWriteTarget,
) -> OperatorResult<(Vec<Column>, Vec<bool>)> {
    let metadata = &table.metadata;
    let schema = table.schema(target.table_ref.schema);
    let mut columns = Vec::new();
    let mut is_provided = Vec::new();
    for (index, (field, _)) in target.declared.columns.iter().enumerate() {
        let column = table.declared_column(schema, field)?;
        is_provided.push(!(target.unnamed.contains(&index) && metadata.has_write_default(column)));
        columns.push(column.clone());
    }

    for column in &metadata.schema.columns {
        if columns.iter().any(|written| written.id == column.id) {
            continue;
        }
        if metadata.needs_value(column) {
            return Err(table.fatal_error(format!(
                "column `{}` is required, but the job does not write it",
                column.name
            )));
        }
        // A file without the column would be read with the initial default, which may differ.
        if column.has_default || metadata.has_write_default(column) {
            columns.push(column.clone());
            is_provided.push(false);
        }
    }
    Ok((columns, is_provided))
}

/// Fails if the table has a key, and the job's key, given as field ids, is another one.
pub(super) fn require_table_key(table: &Table, key_ids: &[i32]) -> OperatorResult<()> {
    let schema = &table.metadata.schema;
    let is_same =
        key_ids.len() == schema.identifiers.len() && key_ids.iter().all(|id| schema.identifiers.contains(id));
    if is_same || schema.identifiers.is_empty() {
        return Ok(());
    }

    let identifiers = schema.identifiers.iter().filter_map(|id| schema.find(*id));
    let names: Vec<String> = identifiers.map(|column| format!("`{}`", column.name)).collect();
    Err(table.fatal_error(format!(
        "it has the key ({}), but the job declares another key or none, so its updates would duplicate rows or \
         replace the wrong ones. Declare these columns as the PRIMARY KEY",
        names.join(", ")
    )))
}

/// The index path to a column through nested structs, and the column's type.
fn column_path(columns: &[Column], id: i32) -> Option<(Vec<usize>, Type)> {
    columns.iter().enumerate().find_map(|(at, column)| match &column.data_type {
        data_type if column.id == id => Some((vec![at], data_type.clone())),
        Type::Struct(fields) => {
            column_path(fields, id).map(|(path, data_type)| ([vec![at], path].concat(), data_type))
        }
        _ => None,
    })
}

/// For each partition field, the path to its source column and that column's type.
pub(super) fn partition_sources(
    table: &Table,
    columns: &[Column],
) -> OperatorResult<Vec<(Vec<usize>, Type)>> {
    let sources = table.metadata.spec.fields.iter().map(|field| {
        let void_source = (field.transform == Transform::Void).then(|| (Vec::new(), Type::Int));
        void_source.or_else(|| column_path(columns, field.source)).ok_or_else(|| {
            table.fatal_error(format!(
                "the table is partitioned by `{}`, but the job does not write its source column",
                field.name
            ))
        })
    });
    sources.collect()
}

/// The values of the nested column at this index path. An empty path yields NULLs.
pub(super) fn values_at<'a>(batch: &'a RecordBatch, path: &[usize]) -> Option<Vec<Literal<'a>>> {
    fn nested_values<'a>(array: &'a ArrayRef, path: &[usize]) -> Option<Vec<Literal<'a>>> {
        let Some((first, rest)) = path.split_first() else { return literals(array) };
        let mut values = nested_values(array.as_struct_opt()?.column(*first), rest)?;
        (0..values.len()).filter(|row| array.is_null(*row)).for_each(|row| values[row] = Literal::Null);
        Some(values)
    }
    match path.split_first() {
        Some((first, rest)) => nested_values(batch.column(*first), rest),
        None => Some(vec![Literal::Null; batch.num_rows()]),
    }
}
