//! Finds the rows that a job may have read from an Iceberg table, but that a new scan would lack.

use streamkeeper_connector_api::table::TableDescriptor;
use streamkeeper_dataflow::api::source::SourceProgress;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_formats::options::Options;

use super::super::catalog::{History, IcebergTableRef};
use super::incremental::{ReadPosition, deletes_rows};
use super::metadata_tables::MetadataTable;
use super::reader::IcebergSplit;
use super::snapshot_selection::{SnapshotRange, SnapshotSelection};

/// Describes the missing rows, if there are any. A scan from an expired snapshot id reports its gap itself.
pub(crate) fn find_gap(
    table: &TableDescriptor,
    options: &Options<'_>,
    sources: &[SourceProgress],
) -> OperatorResult<Option<String>> {
    let table_ref = IcebergTableRef::of(table, options).map_err(OperatorError::fatal)?;
    let may_have_read = sources.is_empty()
        || sources.iter().any(|source| source.table.as_ref().is_none_or(|name| *name == table.name));
    if !may_have_read || MetadataTable::parse_name(&table_ref.name).is_some() {
        return Ok(None);
    }

    let streams = options.bool("streaming", false).map_err(OperatorError::fatal)?;
    let selection =
        SnapshotSelection::from_options(&table.name, options, streams).map_err(OperatorError::fatal)?;
    let loaded = table_ref.load(History::All)?;
    let metadata = &loaded.metadata;

    Ok(match selection.resolve_range(metadata) {
        Err(reason) => Some(reason),
        // A stream cannot follow deletes, whereas the scan with which it starts applies them.
        Ok(SnapshotRange::Whole(head)) if streams => {
            let retained = metadata.ancestors(head).find(|snapshot| deletes_rows(snapshot));
            let deleting =
                retained.map(|snapshot| snapshot.id).or_else(|| skipped_delete(sources, &metadata.uuid));
            deleting.map(|id| format!("snapshot {id} has deleted or overwritten rows"))
        }
        Ok(SnapshotRange::Between(ReadPosition { snapshot, sequence }, _)) if selection.starts_at_time() => {
            let has_expired = snapshot.map_or(sequence > Some(0), |id| metadata.find(id).is_none());
            has_expired.then(|| "snapshots after its 'start-snapshot-timestamp' may have expired".to_owned())
        }
        Ok(_) => None,
    })
}

/// A snapshot whose deletes a stream of the table `uuid` has skipped. It may have expired since.
fn skipped_delete(sources: &[SourceProgress], uuid: &str) -> Option<i64> {
    // The splits of other connectors do not decode.
    let splits = sources.iter().flat_map(|source| &source.splits);
    let decoded = splits.filter_map(|split| IcebergSplit::decode(&split.payload).ok());
    decoded.filter(|(table, _)| table == uuid).find_map(|(_, split)| split.skipped_delete())
}
