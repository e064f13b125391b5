//! Resolves a scan's columns against a file's schema: which leaf columns are read, and by which reader.
//!
//! Invariant: at least one leaf of each ROW on a needed path is read, because only its leaves store whether a
//! ROW is NULL.

use std::collections::BTreeSet;
use std::sync::Arc;

use arrow::array::new_empty_array;
use arrow::datatypes::{DataType as ArrowType, TimeUnit};
use parquet::arrow::{FieldLevels, ProjectionMask, parquet_to_arrow_field_levels, parquet_to_arrow_schema};
use parquet::basic::{Compression, ConvertedType};
use parquet::errors::ParquetError;
use parquet::schema::types::{SchemaDescriptor, Type, TypePtr};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_types::pushdown::Pushdown;
use streamkeeper_types::schema::{DataType, Field, TypeKind, to_arrow_schema};

use super::coerce::held;
use super::file::{ParquetFile, catch_panic, operator_error};
use super::int96::{self, UnitHints};
use super::plain::PlainType;

/// How the columns of a scan are read from one file.
pub(super) struct FileProjection {
    /// The source of each column of the scan.
    pub(super) sources: Vec<ColumnSource>,
    /// The indices of the leaf columns that are read for each column of the scan.
    pub(super) leaves: Vec<Vec<usize>>,
    /// Describes the columns that the `parquet` crate decodes. `None` if it decodes no column.
    pub(super) levels: Option<FieldLevels>,
    /// The INT96 leaf columns that are read, each with the time unit that it is decoded in.
    pub(super) int96_units: Vec<(usize, TimeUnit)>,
}

#[derive(Debug, Clone)]
pub(super) enum ColumnSource {
    /// The file has no such column, so all its values are NULL.
    Missing,
    /// A [`FlatColumn`](super::flat::FlatColumn) reads the column.
    Flat { leaf: usize, plain_type: PlainType },
    /// The `parquet` crate decodes the column, which is at `index` in the crate's batches.
    Decoded { index: usize, is_int96: bool },
}

impl FileProjection {
    /// Matches the scan's columns to the file's by name. `decoded_columns` are the columns that the `parquet`
    /// crate must decode in place of a [`FlatColumn`](super::flat::FlatColumn).
    ///
    /// # Errors
    /// When a column's type is incompatible with the table's, or its compression is not supported.
    pub(super) fn new(
        file: &ParquetFile,
        columns: &[Field],
        pushdown: &Pushdown,
        decoded_columns: &BTreeSet<usize>,
    ) -> OperatorResult<Self> {
        let schema = file.schema();
        let corrupt = |error| operator_error(file.path(), &error);
        let stored = catch_panic(|| parquet_to_arrow_schema(schema, None)).map_err(corrupt)?.fields;

        // The index of each top-level field's first leaf column, followed by the number of leaves.
        let mut first_leaves = vec![0];
        for field in &stored {
            first_leaves.push(first_leaves[first_leaves.len() - 1] + leaf_count(field.data_type()));
        }
        if first_leaves[stored.len()] != schema.num_columns() {
            return Err(corrupt(ParquetError::General("its schema has an invalid nested type".to_owned())));
        }

        let mut sources = vec![ColumnSource::Missing; columns.len()];
        let mut leaves = vec![Vec::new(); columns.len()];
        let mut decoded = Vec::new();
        for (index, column) in columns.iter().enumerate() {
            let Some((root, field)) = stored.find(&column.name) else { continue };
            // Report a type mismatch before the first row, even for an empty file.
            let no_rows = catch_panic(|| Ok(new_empty_array(field.data_type()))).map_err(corrupt)?;
            held(&no_rows, &column.data_type).map_err(|error| file.conversion_error(column, error))?;

            let leaf = first_leaves[root];
            let is_needed = |path: &[usize]| pushdown.needs_field(index, path);
            leaves[index] = needed_leaves(field.data_type(), leaf, &column.data_type, &[], &is_needed);
            check_compression(file, &leaves[index])?;
            match schema
                .columns()
                .get(leaf)
                .and_then(|stored| PlainType::from_column(stored, field.data_type()))
            {
                Some(plain_type) if !decoded_columns.contains(&index) => {
                    sources[index] = ColumnSource::Flat { leaf, plain_type };
                }
                _ => decoded.push((index, root)),
            }
        }

        // The `parquet` crate returns its columns in the file's order.
        let roots: BTreeSet<usize> = decoded.iter().map(|(_, root)| *root).collect();
        let int96_leaves: BTreeSet<usize> = int96::leaf_indices(schema).collect();
        let mut decoded_leaves = BTreeSet::new();
        for (column, root) in decoded {
            let is_int96 = int96_leaves.range(first_leaves[root]..first_leaves[root + 1]).next().is_some();
            sources[column] = ColumnSource::Decoded { index: roots.range(..root).count(), is_int96 };
            decoded_leaves.extend(leaves[column].iter().copied());
        }

        let schema = &SchemaDescriptor::new(strings_as_bytes(&schema.root_schema_ptr()).map_err(corrupt)?);
        let stored = catch_panic(|| parquet_to_arrow_schema(schema, None)).map_err(corrupt)?.fields;
        let mut hints = UnitHints::new(schema);
        let hinted = hints.convert_fields(&stored, Some(to_arrow_schema(columns).fields()));
        hints.units.retain(|(leaf, _)| decoded_leaves.contains(leaf));
        let mask = ProjectionMask::leaves(schema, decoded_leaves);
        let levels =
            catch_panic(|| parquet_to_arrow_field_levels(schema, mask, Some(&hinted))).map_err(corrupt)?;
        Ok(Self { sources, leaves, levels: (!roots.is_empty()).then_some(levels), int96_units: hints.units })
    }
}

/// Removes the annotation of strings. The `parquet` crate would reject a whole page for one string that is not
/// UTF-8, whereas the conversion to the column's type can isolate it.
fn strings_as_bytes(stored: &TypePtr) -> Result<TypePtr, ParquetError> {
    let converted = match &**stored {
        Type::GroupType { basic_info, fields } => {
            let fields = fields.iter().map(strings_as_bytes).collect::<Result<_, _>>()?;
            Type::GroupType { basic_info: basic_info.clone(), fields }
        }
        Type::PrimitiveType { basic_info, physical_type, .. }
            if matches!(basic_info.converted_type(), ConvertedType::UTF8 | ConvertedType::JSON) =>
        {
            let bytes = Type::primitive_type_builder(basic_info.name(), *physical_type);
            bytes.with_repetition(basic_info.repetition()).build()?
        }
        Type::PrimitiveType { .. } => return Ok(Arc::clone(stored)),
    };
    Ok(Arc::new(converted))
}

fn leaf_count(data_type: &ArrowType) -> usize {
    match data_type {
        ArrowType::Struct(fields) => fields.iter().map(|field| leaf_count(field.data_type())).sum(),
        ArrowType::List(item) | ArrowType::Map(item, _) => leaf_count(item.data_type()),
        _ => 1,
    }
}

/// The leaves to read for the field at `path`, whose own leaves start at `first_leaf`.
fn needed_leaves(
    stored: &ArrowType,
    first_leaf: usize,
    declared: &DataType,
    path: &[usize],
    is_needed: &dyn Fn(&[usize]) -> bool,
) -> Vec<usize> {
    let (ArrowType::Struct(stored_fields), TypeKind::Row(declared_fields)) = (stored, &declared.kind) else {
        return (first_leaf..first_leaf + leaf_count(stored)).collect();
    };

    let mut leaves = Vec::new();
    let mut leaf = first_leaf;
    for field in stored_fields {
        for (index, declared) in declared_fields.iter().enumerate() {
            if declared.name == *field.name() {
                let path = [path, &[index]].concat();
                if is_needed(&path) {
                    leaves.extend(needed_leaves(
                        field.data_type(),
                        leaf,
                        &declared.data_type,
                        &path,
                        is_needed,
                    ));
                }
            }
        }
        leaf += leaf_count(field.data_type());
    }

    if leaves.is_empty() {
        // No nested field is needed, so read the first one. Read all its leaves, because a part of an array
        // or a map cannot be read alone.
        let count = stored_fields.first().map_or(0, |field| leaf_count(field.data_type()));
        leaves.extend(first_leaf..first_leaf + count);
    }
    leaves
}

fn check_compression(file: &ParquetFile, leaves: &[usize]) -> OperatorResult<()> {
    for group in file.metadata.row_groups() {
        let mut chunks = leaves.iter().filter_map(|leaf| group.columns().get(*leaf));
        if let Some(chunk) = chunks.find(|chunk| chunk.compression() == Compression::LZO) {
            return Err(OperatorError::fatal(format!(
                "{}, column `{}`: it is compressed with LZO, which is not supported; the supported codecs \
                 are SNAPPY, GZIP, LZ4, LZ4_RAW, ZSTD and BROTLI",
                file.path().display(),
                chunk.column_path().string(),
            )));
        }
    }
    Ok(())
}
