//! Row group pruning: skips the row groups that cannot match a filter, using the min/max statistics in the
//! footer.

use parquet::arrow::arrow_reader::statistics::StatisticsConverter;
use parquet::arrow::parquet_to_arrow_schema;
use parquet::basic::Type as Physical;
use parquet::errors::Result;
use parquet::file::metadata::ParquetMetaData;
use streamkeeper_types::filter::Filter;

use super::coerce::coerce;
use super::file::ParquetScanConfig;

/// Whether the row group may contain a matching row. `root_of` maps a requested column to its index in the
/// file.
pub(super) fn may_match(
    metadata: &ParquetMetaData,
    group: usize,
    wanted: &ParquetScanConfig,
    root_of: impl Fn(usize) -> Option<usize>,
) -> bool {
    let may_hold = |filter: &Filter| {
        let Some(root) = root_of(filter.column) else { return true };
        bounds(metadata, group, wanted, filter, root).ok().flatten().unwrap_or(true)
    };
    wanted.filters.iter().all(may_hold)
}

/// A column's minimum and maximum in a row group; `None` if they are unknown.
fn bounds(
    metadata: &ParquetMetaData,
    group: usize,
    scan: &ParquetScanConfig,
    filter: &Filter,
    root: usize,
) -> Result<Option<bool>> {
    let schema = metadata.file_metadata().schema_descr();
    let Some(leaf) = (0..schema.num_columns()).find(|leaf| schema.get_column_root_idx(*leaf) == root) else {
        return Ok(None);
    };

    let row_group = metadata.row_group(group);
    let Some(statistics) = row_group.column(leaf).statistics() else { return Ok(None) };
    let is_reliable = match schema.column(leaf).physical_type() {
        Physical::INT96 => false,
        // Early writers compared texts by signed bytes.
        Physical::BYTE_ARRAY | Physical::FIXED_LEN_BYTE_ARRAY => !statistics.is_min_max_deprecated(),
        _ => true,
    };
    if !is_reliable || !schema.root_schema().get_fields()[root].is_primitive() {
        return Ok(None);
    }
    if statistics.null_count_opt() == Some(row_group.num_rows().unsigned_abs()) {
        return Ok(Some(false));
    }

    let arrow = parquet_to_arrow_schema(schema, None)?;
    let values = StatisticsConverter::from_column_index(leaf, arrow.field(root), schema)?;
    let data_type = &scan.columns[filter.column].data_type;
    let min = coerce(&values.row_group_mins([row_group])?, data_type, &mut None)?;
    let max = coerce(&values.row_group_maxes([row_group])?, data_type, &mut None)?;
    Ok(Some(filter.may_hold(&min, &max)))
}
