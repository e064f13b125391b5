//! Estimates the contents of a snapshot from its manifest list and a few of its manifests. No data file is
//! opened.

use arrow::array::ArrayRef;
use streamkeeper_connector_api::statistics::TableStatistics;
use streamkeeper_connector_api::table::TableDescriptor;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_formats::options::Options;
use streamkeeper_formats::parquet::ChunkStatistics;

use super::super::catalog::{History, IcebergTableRef};
use super::super::format::literal::of_bound;
use super::super::format::manifest::{ContentFile, Manifest};
use super::super::format::schema::Column;
use super::metadata_tables::MetadataTable;
use super::snapshot_selection::{SnapshotRange, SnapshotSelection};
use crate::statistics::{column_statistics, sample_indices};

const MAX_SAMPLED_MANIFESTS: usize = 4;
/// Maximum number of data files per manifest whose column statistics are used.
const MAX_SAMPLED_FILES: usize = 64;

/// Estimates the statistics of a bounded read of one snapshot. Rows removed by delete files are still
/// counted.
pub(crate) fn statistics(
    descriptor: &TableDescriptor,
    options: &Options<'_>,
) -> OperatorResult<Option<TableStatistics>> {
    let table_ref = IcebergTableRef::of(descriptor, options).map_err(OperatorError::fatal)?;
    let is_streaming = options.bool("streaming", false).map_err(OperatorError::fatal)?;
    if is_streaming || MetadataTable::parse_name(&table_ref.name).is_some() {
        return Ok(None);
    }

    let selection =
        SnapshotSelection::from_options(&descriptor.name, options, false).map_err(OperatorError::fatal)?;
    let table = table_ref.load(History::All)?;
    let mut manifests =
        match selection.resolve_range(&table.metadata).map_err(|reason| table.fatal_error(reason))? {
            SnapshotRange::Whole(Some(id)) => table.manifests(table.snapshot(id)?)?,
            SnapshotRange::Whole(None) => Vec::new(),
            SnapshotRange::Between(..) => return Ok(None),
        };
    manifests.retain(|manifest| !manifest.has_deletes && manifest.has_live_files());
    let row_counts = manifests.iter().map(Manifest::live_rows);
    let Some(row_count) = row_counts.map(|rows| Some(rows?.max(0) as f64)).sum::<Option<f64>>() else {
        return Ok(None);
    };

    let mut sample = Vec::new();
    for index in sample_indices(manifests.len(), MAX_SAMPLED_MANIFESTS) {
        let manifest = &manifests[index];
        let sampled = sample_indices(manifest.live_files().max(0) as usize, MAX_SAMPLED_FILES);
        let mut position = 0;
        table.for_each_live_entry(manifest, |entry| {
            if sampled.binary_search(&position).is_ok() {
                sample.push(entry.file);
            }
            position += 1;
        })?;
    }

    let schema = table.schema(table_ref.schema);
    let mut columns = Vec::new();
    for field in &descriptor.columns {
        let column = table.declared_column(schema, field)?;
        let chunks: Vec<_> = sample.iter().map(|file| file_statistics(file, column)).collect();
        columns.push(column_statistics(&chunks, row_count));
    }
    Ok(Some(TableStatistics { row_count, columns }))
}

fn file_statistics(file: &ContentFile, column: &Column) -> ChunkStatistics {
    let bound = |bounds: &[(i32, Vec<u8>)]| -> Option<ArrayRef> {
        let (_, bytes) = bounds.iter().find(|(id, _)| *id == column.id)?;
        of_bound(bytes, &column.data_type)?.to_array(&column.data_type)
    };
    let null_count = file.nulls.iter().find(|(id, _)| *id == column.id);
    ChunkStatistics {
        row_count: file.records.unsigned_abs(),
        bounds: bound(&file.lower).zip(bound(&file.upper)),
        null_count: null_count.map(|(_, count)| count.unsigned_abs()),
        distinct_count: None,
    }
}
