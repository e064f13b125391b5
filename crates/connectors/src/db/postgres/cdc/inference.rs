//! Takes the columns of a `postgres-cdc` table from the tables that it captures.

use streamkeeper_connector_api::catalog::ExternalTable;
use streamkeeper_connector_api::table::TableDescriptor;
use streamkeeper_formats::options::Options;
use streamkeeper_types::ConnectorError;

use crate::db::definition::{Rows, Vendor, common_definition};
use crate::db::postgres::client::{Connection, literal};

const CAPTURABLE_TABLES: &str = "pg_class AS c JOIN pg_namespace AS n ON n.oid = relnamespace \
    WHERE relkind IN ('r', 'p') AND relpersistence <> 't' AND nspname NOT IN ('pg_catalog', 'information_schema')";

/// Lists the schema and the name of each table that can be captured.
pub(crate) fn list_tables(options: &Options<'_>) -> Result<Rows, ConnectorError> {
    let address = super::address("", options)?;
    let query = format!("SELECT nspname::text, relname::text FROM {CAPTURABLE_TABLES}");
    let rows = Connection::open(&address).and_then(|mut connection| connection.query(&query));
    rows.map_err(|failure| ConnectorError::invalid(failure.during(address.place()).to_string()))
}

pub(crate) fn infer_schema(
    table: &TableDescriptor,
    options: &Options<'_>,
) -> Result<ExternalTable, ConnectorError> {
    let address = super::address(&table.name, options)?;
    let matches = |column: &str, option: &str| {
        let pattern = literal(options.required(option)?);
        Ok::<_, ConnectorError>(format!("({column} = {pattern} OR {column} ~ ('^(?:' || {pattern} || ')$'))"))
    };
    let query = format!(
        "SELECT c.oid::regclass FROM {CAPTURABLE_TABLES} AND {} AND {} ORDER BY nspname, relname",
        matches("nspname", "schema-name")?,
        matches("relname", "table-name")?
    );

    let definition = Connection::open(&address).and_then(|mut connection| {
        let tables = Vec::from_iter(connection.query(&query)?.into_iter().flatten().flatten());
        common_definition(Vendor::Postgres, &tables, |query| connection.query(query))
    });
    definition.map_err(|failure| ConnectorError::invalid(failure.during(address.place()).to_string()))
}
