//! Identifies an Iceberg table by its UUID, which is the same in each catalog that lists the table.

use streamkeeper_connector_api::table::TableDescriptor;
use streamkeeper_dataflow::snapshot::table_identity::TableIdentity;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_formats::options::{Options, TableUsage};

use super::catalog::{IcebergTableRef, warehouse};
use super::format::metadata::MAIN;
use super::read::metadata_tables::MetadataTable;

pub(super) fn identify(
    table: &TableDescriptor,
    _: TableUsage,
    options: &Options<'_>,
) -> OperatorResult<Option<TableIdentity>> {
    let table_ref = IcebergTableRef::of(table, options).map_err(OperatorError::fatal)?;
    if MetadataTable::parse_name(&table_ref.name).is_some() {
        return Ok(None);
    }

    // Each branch of the table, and of a Nessie catalog, has its own rows.
    let branches = ["ref", "branch"].map(|name| options.get(name).unwrap_or(MAIN)).join("/");
    let uuid = table_ref.find()?.map(|table| table.metadata.uuid).filter(|uuid| !uuid.is_empty());

    // A catalog has no id. Until the first INSERT creates the table, only its address distinguishes it.
    let catalog = match options.get("uri") {
        Some(uri) => format!("{} {}", without_credentials(uri), options.get("warehouse").unwrap_or_default()),
        None => warehouse(&table.options, &table.base_dir).map_err(OperatorError::fatal)?.unwrap_or_default(),
    };
    Ok(Some(TableIdentity {
        server: "iceberg".to_owned(),
        name: format!("{}.{} ({branches}) in {}", table_ref.database, table_ref.name, catalog.trim_end()),
        id: uuid.map(|uuid| format!("{uuid}/{branches}")),
    }))
}

/// The hosts and the path of a URI.
fn without_credentials(uri: &str) -> &str {
    let location = uri.split('?').next().unwrap_or_default();
    location.rsplit('@').next().unwrap_or_default().trim_end_matches('/')
}
