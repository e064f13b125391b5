//! Takes the columns of a `mysql-cdc` table from the tables that it captures.

use streamkeeper_connector_api::catalog::ExternalTable;
use streamkeeper_connector_api::table::TableDescriptor;
use streamkeeper_formats::options::Options;
use streamkeeper_types::ConnectorError;

use super::server::endpoint;
use crate::db::TargetServerType;
use crate::db::definition::{Rows, Vendor, common_definition};
use crate::db::mysql::client::Connection;

const TABLES_QUERY: &str = "SELECT TABLE_SCHEMA, TABLE_NAME FROM information_schema.TABLES WHERE TABLE_TYPE NOT LIKE '%VIEW' ORDER BY 1, 2";

/// Lists the database and the name of each table.
pub(crate) fn list_tables(options: &Options<'_>) -> Result<Rows, ConnectorError> {
    let address = super::address("", options)?;
    let rows = Connection::open(&address, TargetServerType::Any)
        .and_then(|mut connection| connection.query(TABLES_QUERY));
    rows.map_err(|failure| ConnectorError::invalid(failure.during(endpoint(&address)).to_string()))
}

pub(crate) fn infer_schema(
    table: &TableDescriptor,
    options: &Options<'_>,
) -> Result<ExternalTable, ConnectorError> {
    let address = super::address(&table.name, options)?;
    let pattern = super::table_pattern(options)?;

    let definition = Connection::open(&address, TargetServerType::Any).and_then(|mut connection| {
        let mut tables = Vec::new();
        for row in connection.query(TABLES_QUERY)? {
            if let [Some(database), Some(table)] = &row[..]
                && pattern.matches_table(database, table)
            {
                tables.push(format!("`{}`.`{}`", database.replace('`', "``"), table.replace('`', "``")));
            }
        }
        common_definition(Vendor::MySql, &tables, |query| connection.query(query))
    });
    definition.map_err(|failure| ConnectorError::invalid(failure.during(endpoint(&address)).to_string()))
}
