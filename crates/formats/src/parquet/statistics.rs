//! Reads the statistics of column chunks from a file's footer, as values of the table's column types.
//!
//! Invariant: a bound that a writer may have computed in another order than SQL's is reported as unknown.

use arrow::array::ArrayRef;
use parquet::arrow::arrow_reader::statistics::StatisticsConverter;
use parquet::arrow::{ProjectionMask, parquet_to_arrow_schema_by_columns};
use parquet::basic::{SortOrder, Type as PhysicalType};
use parquet::errors::Result as FileResult;
use parquet::file::statistics::Statistics;
use streamkeeper_types::schema::Field;

use super::coerce::held;
use super::file::{ParquetFile, catch_panic};

/// The statistics of one column in one row group. A field is `None` if its value is unknown.
#[derive(Debug, Clone, Default)]
pub struct ChunkStatistics {
    /// The number of rows in the row group.
    pub row_count: u64,
    /// The lower and upper bound, each as a one-element array that is NULL if the bound is unknown.
    pub bounds: Option<(ArrayRef, ArrayRef)>,
    /// The number of NULLs.
    pub null_count: Option<u64>,
    /// The number of distinct values.
    pub distinct_count: Option<u64>,
}

impl ParquetFile {
    /// The number of rows in the file.
    pub fn row_count(&self) -> u64 {
        (0..self.metadata.num_row_groups())
            .map(|group| self.group_row_count(group))
            .fold(0, u64::saturating_add)
    }

    /// The statistics of a column of a primitive type in each of `groups`. Empty if the file has no such
    /// column, or its statistics are corrupt.
    pub fn statistics(&self, column: &Field, groups: &[usize]) -> Vec<ChunkStatistics> {
        catch_panic(|| self.read_statistics(column, groups)).unwrap_or_default()
    }

    fn read_statistics(&self, column: &Field, groups: &[usize]) -> FileResult<Vec<ChunkStatistics>> {
        let schema = self.schema();
        let is_column = |leaf: &usize| {
            let leaf = schema.column(*leaf);
            leaf.max_rep_level() == 0 && leaf.path().parts() == [column.name.as_str()]
        };
        let Some(leaf) = (0..schema.num_columns()).find(is_column) else { return Ok(Vec::new()) };
        let arrow_schema =
            parquet_to_arrow_schema_by_columns(schema, ProjectionMask::leaves(schema, [leaf]), None)?;
        let converter = StatisticsConverter::from_column_index(leaf, arrow_schema.field(0), schema)?;
        let order = schema.column(leaf).sort_order();

        let mut chunks = Vec::with_capacity(groups.len());
        for group in groups {
            let row_group = self.metadata.row_group(*group);
            let statistics = row_group.column(leaf).statistics();
            let mut bounds = None;
            if statistics.is_some_and(|statistics| has_ordered_bounds(statistics, order)) {
                let min = held(&converter.row_group_mins([row_group])?, &column.data_type);
                let max = held(&converter.row_group_maxes([row_group])?, &column.data_type);
                bounds = min.ok().zip(max.ok());
            }
            chunks.push(ChunkStatistics {
                row_count: self.group_row_count(*group),
                bounds,
                null_count: statistics.and_then(Statistics::null_count_opt),
                distinct_count: statistics.and_then(Statistics::distinct_count_opt),
            });
        }
        Ok(chunks)
    }
}

/// Whether the writer has computed the minimum and maximum in the order of the column's logical type.
fn has_ordered_bounds(statistics: &Statistics, order: SortOrder) -> bool {
    match statistics.physical_type() {
        PhysicalType::INT96 => false,
        _ if !statistics.is_min_max_deprecated() => true,
        // Distrust deprecated bounds of unsigned types: early writers compared bytes and integers as signed.
        PhysicalType::BYTE_ARRAY | PhysicalType::FIXED_LEN_BYTE_ARRAY => false,
        _ => order != SortOrder::UNSIGNED,
    }
}
