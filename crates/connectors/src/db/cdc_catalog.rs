//! The read-only catalog of a `postgres-cdc` or `mysql-cdc` connection: exposes PostgreSQL's schemas or MySQL's
//! databases, and their tables as CDC tables.

use std::collections::BTreeSet;
use std::sync::Arc;

use streamkeeper_connector_api::catalog::{Change, ExternalCatalog, ExternalTable};
use streamkeeper_connector_api::connector::{Connector, OptionMap};
use streamkeeper_connector_api::create::options;
use streamkeeper_connector_api::table::TableDescriptor;
use streamkeeper_types::ConnectorError;

use super::definition::{MYSQL_SYSTEM_DATABASES, Vendor};
use super::values::INFERRED_TYPES;
use super::{mysql, postgres};

struct CdcCatalog {
    vendor: Vendor,
    /// The options that all tables have.
    options: OptionMap,
}

/// Opens the catalog without contacting the server. `connector` is the name of a CDC connector.
pub(crate) fn open(connector: &str, options: &OptionMap) -> Arc<dyn ExternalCatalog> {
    let vendor = if connector == mysql::cdc::CONNECTOR.name { Vendor::MySql } else { Vendor::Postgres };
    let mut options = options.clone();
    options.remove("type");
    options.insert("connector".to_owned(), connector.to_owned());
    Arc::new(CdcCatalog { vendor, options })
}

impl CdcCatalog {
    fn connector(&self) -> &'static Connector {
        match self.vendor {
            Vendor::MySql => &mysql::cdc::CONNECTOR,
            Vendor::Postgres => &postgres::cdc::CONNECTOR,
        }
    }

    fn descriptor(&self, name: &str) -> TableDescriptor {
        TableDescriptor { name: name.to_owned(), options: self.options.clone(), ..TableDescriptor::default() }
    }

    /// The database and the name of each table.
    fn all_tables(&self) -> Result<Vec<(String, String)>, ConnectorError> {
        let table = self.descriptor("*");
        let options = options(&table, self.connector());
        let rows = match self.vendor {
            Vendor::MySql => mysql::cdc::inference::list_tables(&options)?,
            Vendor::Postgres => postgres::cdc::inference::list_tables(&options)?,
        };

        let mut tables = Vec::new();
        for row in rows {
            if let Ok([Some(database), Some(name)]) = <[_; 2]>::try_from(row)
                && !(self.vendor == Vendor::MySql && MYSQL_SYSTEM_DATABASES.contains(&database.as_str()))
            {
                tables.push((database, name));
            }
        }
        Ok(tables)
    }
}

impl ExternalCatalog for CdcCatalog {
    fn default_database(&self) -> &str {
        let option = if self.vendor == Vendor::MySql { "database-name" } else { "schema-name" };
        self.options.get(option).map_or("public", String::as_str)
    }

    fn databases(&self) -> Result<Vec<String>, ConnectorError> {
        let databases = BTreeSet::from_iter(self.all_tables()?.into_iter().map(|(database, _)| database));
        Ok(Vec::from_iter(databases))
    }

    fn tables(&self, database: &str) -> Result<Vec<String>, ConnectorError> {
        let tables = self.all_tables()?.into_iter().filter(|(other, _)| other == database);
        Ok(tables.map(|(_, name)| name).collect())
    }

    fn table(&self, database: &str, name: &str) -> Result<Option<ExternalTable>, ConnectorError> {
        let mut similar = self.all_tables()?;
        similar.retain(|(other_database, other)| {
            other_database.to_lowercase() == database.to_lowercase()
                && other.to_lowercase() == name.to_lowercase()
        });
        if !similar.iter().any(|(other_database, other)| other_database == database && other == name) {
            return Ok(None);
        }

        // MySQL's patterns ignore case. A flag would prevent sharing the reader, so add it only where it matters.
        let flag = if self.vendor == Vendor::MySql && similar.len() > 1 { "(?-i)" } else { "" };
        let database_option = if self.vendor == Vendor::MySql { "database-name" } else { "schema-name" };
        let mut descriptor = self.descriptor(name);
        for (option, value) in [(database_option, database), ("table-name", name)] {
            descriptor.options.insert(option.to_owned(), format!("{flag}{}", regex::escape(value)));
        }

        let infer_schema = match self.vendor {
            Vendor::MySql => mysql::cdc::inference::infer_schema,
            Vendor::Postgres => postgres::cdc::inference::infer_schema,
        };
        let mut table = infer_schema(&descriptor, &options(&descriptor, self.connector()))?;
        table.options = descriptor.options;
        table.options.insert(INFERRED_TYPES.name.to_owned(), "true".to_owned());
        if self.vendor == Vendor::Postgres {
            adapt_to_replica_identity(&mut table);
        }
        Ok(Some(table))
    }

    fn change(&self, _: &str, _: Change<'_>) -> Result<(), ConnectorError> {
        Err(ConnectorError::invalid(
            "a connection's catalog is read-only: use the database's own client to change it",
        ))
    }
}

/// Reads a table with a key as upserts by default, which works with each replica identity.
fn adapt_to_replica_identity(table: &mut ExternalTable) {
    const CHANGELOG_MODE: &str = "changelog-mode";
    if table.primary_key.is_empty() {
        table.options.remove(CHANGELOG_MODE);
        return;
    }

    let mode = table.options.entry(CHANGELOG_MODE.to_owned()).or_insert_with(|| "upsert".to_owned());
    if mode.eq_ignore_ascii_case("upsert") {
        // A deleted row has only its key.
        for (field, _) in &mut table.columns {
            field.data_type.nullable = !table.primary_key.contains(&field.name);
        }
    }
}
