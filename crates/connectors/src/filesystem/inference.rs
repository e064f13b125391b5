//! Infers the columns of a `filesystem` table from its files.

use streamkeeper_connector_api::catalog::ExternalTable;
use streamkeeper_connector_api::table::TableDescriptor;
use streamkeeper_formats::infer::infer_table;
use streamkeeper_formats::options::Options;
use streamkeeper_types::ConnectorError;

pub(super) fn infer_schema(
    table: &TableDescriptor,
    options: &Options<'_>,
) -> Result<ExternalTable, ConnectorError> {
    let inferred = infer_table(options.required("path")?, &table.base_dir, &table.options, &table.warnings)?;
    let partitions = &inferred.columns[inferred.columns.len() - inferred.partitions..];
    Ok(ExternalTable {
        partition_keys: partitions.iter().map(|field| field.name.clone()).collect(),
        columns: inferred.columns.into_iter().map(|field| (field, None)).collect(),
        options: inferred.options.into_iter().collect(),
        ..ExternalTable::default()
    })
}
