//! The SQL catalog of `'type' = 'iceberg'`: lists the tables of an Iceberg catalog and applies DDL statements
//! to it.

use std::path::Path;
use std::sync::Arc;

use streamkeeper_connector_api::catalog::{
    ADDED_COLUMNS, Change, ColumnChange, ExternalCatalog, ExternalTable, ProcedureArguments, ProcedureResult,
};
use streamkeeper_connector_api::connector::OptionMap;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_types::ConnectorError;

use super::catalog::{self, Catalog, History, MetadataChange, is_catalog_option};
use super::definition::new_table;
use super::format::evolution::SchemaUpdate;
use super::format::metadata::MAIN;
use super::format::partition::Transform;
use super::format::update::{TableUpdate, Update};
use super::read::metadata_tables::MetadataTable;
use super::write::{check_format, default_maintenance, procedures};

/// Maximum attempts to alter a table when concurrent commits conflict.
const MAX_ALTER_ATTEMPTS: usize = 20;

struct IcebergCatalog {
    name: String,
    catalog: Arc<dyn Catalog>,
    default_database: String,
    /// The options added to each table, so that a job can access it without the session.
    options: OptionMap,
}

fn to_connector_error(error: OperatorError) -> ConnectorError {
    ConnectorError::invalid(error.to_string())
}

fn conflict_error(database: &str, name: &str) -> ConnectorError {
    ConnectorError::invalid(format!(
        "cannot alter `{database}.{name}`: the change conflicted with concurrent commits; retry"
    ))
}

/// Whether setting `format-version` upgrades a table from version 2 to 3, which is the only supported change.
fn is_upgrade(current: i32, requested: Option<&str>) -> Result<bool, ConnectorError> {
    match (current, requested) {
        (2, Some("3")) => Ok(true),
        (_, Some(version)) if version != current.to_string() => Err(ConnectorError::invalid(format!(
            "ALTER TABLE cannot change the property 'format-version' from '{current}' to '{version}', only \
             from '2' to '3'"
        ))),
        _ => Ok(false),
    }
}

/// Opens the catalog, and checks that it is reachable.
pub(crate) fn open_catalog(
    name: &str,
    given: &OptionMap,
    base_dir: &Path,
) -> Result<Arc<dyn ExternalCatalog>, ConnectorError> {
    let mut options = given.clone();
    options.entry("catalog-name".to_owned()).or_insert_with(|| name.to_owned());
    let catalog = catalog::create_catalog(&options, base_dir).map_err(ConnectorError::invalid)?;
    let default_database = options.remove("default-database").unwrap_or_else(|| "default".to_owned());
    catalog.check_connection(&default_database).map_err(to_connector_error)?;

    options.retain(|option, _| !matches!(option.as_str(), "type" | "property-version"));
    options.insert("connector".to_owned(), "iceberg".to_owned());
    Ok(Arc::new(IcebergCatalog { name: name.to_owned(), catalog, default_database, options }))
}

/// Whether the main branch of a catalog's table has data files. `options` are those of the table.
pub fn has_data_files(
    options: &OptionMap,
    base_dir: &Path,
    database: &str,
    name: &str,
) -> OperatorResult<bool> {
    let catalog = catalog::create_catalog(options, base_dir).map_err(OperatorError::fatal)?;
    catalog.load(database, name, History::Heads)?.map_or(Ok(false), |table| table.has_data_files(MAIN))
}

impl IcebergCatalog {
    /// The options with which the connector locates a table and resolves its columns.
    fn access_options(&self, database: &str, name: &str, schema: i32) -> OptionMap {
        let identity =
            [("catalog-database", database), ("catalog-table", name), ("schema-id", &schema.to_string())];
        let mut options = self.options.clone();
        options.extend(identity.map(|(key, value)| (key.to_owned(), value.to_owned())));
        options
    }

    fn create_table(&self, database: &str, name: &str, table: &ExternalTable) -> Result<(), ConnectorError> {
        let mut table = table.clone();
        // Drop the options that locate another table, which `CREATE TABLE … LIKE` has copied.
        if table.options.contains_key("schema-id") {
            table.options.retain(|option, _| !is_catalog_option(option));
        }
        if let Some(connector) = table.options.get("connector") {
            return Err(ConnectorError::invalid(format!(
                "the catalog stores only Iceberg tables, which need no 'connector': create a \
                 '{connector}' table with CREATE TEMPORARY TABLE, or in `default_catalog`"
            )));
        }
        check_format(&table.options).map_err(ConnectorError::invalid)?;

        table.options.extend(default_maintenance(&table));
        let new = new_table(&table).map_err(ConnectorError::invalid)?;
        if !self.catalog.has_database(database).map_err(to_connector_error)? {
            if database != self.default_database {
                return Err(ConnectorError::invalid(format!("database `{database}` does not exist")));
            }
            self.catalog.create_database(database, &OptionMap::new()).map_err(to_connector_error)?;
        }

        match self.catalog.create(database, name, &new).map_err(to_connector_error)? {
            true => Ok(()),
            false => Err(ConnectorError::TableExists(format!("{database}.{name}"))),
        }
    }

    fn alter(
        &self,
        database: &str,
        name: &str,
        set: &OptionMap,
        reset: &[String],
    ) -> Result<(), ConnectorError> {
        let mut set = set.clone();
        let version = set.remove("format-version");
        let is_reserved = |option: &&String| {
            is_catalog_option(option)
                || matches!(
                    option.as_str(),
                    "format-version" | "location" | "current-snapshot-id" | "cherry-pick-snapshot-id"
                )
        };
        if let Some(option) = set.keys().chain(reset).find(is_reserved) {
            return Err(ConnectorError::invalid(format!(
                "ALTER TABLE cannot change the property '{option}'"
            )));
        }

        for _ in 0..MAX_ALTER_ATTEMPTS {
            let Some(table) =
                self.catalog.load(database, name, History::Heads).map_err(to_connector_error)?
            else {
                break;
            };
            let update = TableUpdate {
                upgrades_to_version_3: is_upgrade(table.metadata.version, version.as_deref())?,
                ..Update::Properties(&set, reset).into()
            };
            if self
                .catalog
                .commit(database, name, &table, MetadataChange::Update(update))
                .map_err(to_connector_error)?
                .is_some()
            {
                return Ok(());
            }
        }
        Err(conflict_error(database, name))
    }
}

impl ExternalCatalog for IcebergCatalog {
    fn default_database(&self) -> &str {
        &self.default_database
    }

    fn databases(&self) -> Result<Vec<String>, ConnectorError> {
        self.catalog.databases().map_err(to_connector_error)
    }

    fn has_database(&self, database: &str) -> Result<bool, ConnectorError> {
        self.catalog.has_database(database).map_err(to_connector_error)
    }

    fn tables(&self, database: &str) -> Result<Vec<String>, ConnectorError> {
        self.catalog.tables(database).map_err(to_connector_error)
    }

    fn table(&self, database: &str, name: &str) -> Result<Option<ExternalTable>, ConnectorError> {
        let metadata_table = MetadataTable::parse_name(name);
        let base = metadata_table.map_or(name, |(base, _)| base);
        let Some(table) = self.catalog.load(database, base, History::Heads).map_err(to_connector_error)?
        else {
            return Ok(None);
        };
        if let Some((_, kind)) = metadata_table {
            let columns = kind.columns(&table.metadata).into_iter().map(|field| (field, None)).collect();
            let options = self.access_options(database, name, 0);
            return Ok(Some(ExternalTable { columns, options, ..ExternalTable::default() }));
        }

        let metadata = &table.metadata;
        let schema = &table.metadata.schema;
        let columns = schema.columns.iter().map(|column| Ok((column.to_sql()?, column.doc.clone())));
        let columns = columns
            .collect::<Result<_, String>>()
            .map_err(|reason| to_connector_error(table.fatal_error(reason)))?;
        let name_of = |id: i32| schema.columns.iter().find(|column| column.id == id).map(|c| c.name.clone());
        let identity_fields =
            metadata.spec.fields.iter().filter(|field| field.transform == Transform::Identity);
        let mut options = metadata.properties.clone();
        let comment = options.remove("comment");

        // Drop properties that look like catalog options, so that a user who can alter a table cannot
        // redirect its readers' credentials.
        options.retain(|option, _| !is_catalog_option(option));
        // As in Flink, properties are also options. But a `tag` property is often just a label, so drop it
        // unless it names a reference.
        options.retain(|option, value| option != "tag" || metadata.reference(value).is_some());
        options.extend(self.access_options(database, name, schema.id));
        let added = metadata.added_columns();
        if !added.is_empty() && added.iter().all(|name| !name.contains(';')) {
            options.insert(ADDED_COLUMNS.to_owned(), added.join(";"));
        }

        Ok(Some(ExternalTable {
            columns,
            // A key on a nested field cannot be a SQL primary key.
            primary_key: schema
                .identifiers
                .iter()
                .map(|id| name_of(*id))
                .collect::<Option<_>>()
                .unwrap_or_default(),
            partition_keys: identity_fields.filter_map(|field| name_of(field.source)).collect(),
            comment,
            options,
        }))
    }

    fn alter_columns(
        &self,
        database: &str,
        name: &str,
        change: ColumnChange<'_>,
    ) -> Result<(), ConnectorError> {
        let load = || {
            let table = self.catalog.load(database, name, History::Heads).map_err(to_connector_error)?;
            table.ok_or_else(|| {
                ConnectorError::invalid(format!("`{database}.{name}` is not a table that can be altered"))
            })
        };
        let mut table = load()?;
        let base_schema = table.metadata.schema.id;

        for _ in 0..MAX_ALTER_ATTEMPTS {
            let update = match change {
                ColumnChange::Rename { from, to } => SchemaUpdate::rename(&table.metadata, from, to),
                // Require an unchanged schema id. Applied to a newer schema, the new definition would drop
                // the columns that were added meanwhile.
                ColumnChange::Redefine { before, after }
                    if before.options.get("schema-id") == Some(&base_schema.to_string()) =>
                {
                    SchemaUpdate::to_columns(&table.metadata, &after.columns)
                }
                _ => break,
            };
            let update = update.map_err(|reason| to_connector_error(table.fatal_error(reason)))?;
            if update.is_applied(&table.metadata)
                || self
                    .catalog
                    .commit(database, name, &table, MetadataChange::Schema(&update))
                    .map_err(to_connector_error)?
                    .is_some()
            {
                return Ok(());
            }

            table = load()?;
            if update.is_applied(&table.metadata) {
                return Ok(());
            }
            if table.metadata.schema.id != base_schema {
                break;
            }
        }
        Err(conflict_error(database, name))
    }

    fn procedures(&self, namespace: &str) -> &'static [(&'static str, &'static [&'static str])] {
        if namespace.eq_ignore_ascii_case("system") { procedures::SIGNATURES } else { &[] }
    }

    fn call(
        &self,
        procedure: &str,
        arguments: ProcedureArguments,
        database: &str,
    ) -> Result<ProcedureResult, ConnectorError> {
        procedures::call(self.catalog.clone(), &self.name, database, procedure, arguments)
            .map_err(|error| ConnectorError::invalid(format!("{procedure}: {error}")))
    }

    fn change(&self, database: &str, change: Change<'_>) -> Result<(), ConnectorError> {
        match change {
            Change::CreateTable { name, .. }
            | Change::DropTable { name }
            | Change::AlterOptions { name, .. }
                if MetadataTable::parse_name(name).is_some() =>
            {
                Err(ConnectorError::invalid(format!(
                    "`{name}` is a read-only metadata table, and cannot be changed"
                )))
            }
            Change::CreateDatabase { comment, options } => {
                let comment = comment.map(|comment| ("comment".to_owned(), comment.to_owned()));
                self.catalog
                    .create_database(database, &options.iter().cloned().chain(comment).collect())
                    .map_err(to_connector_error)
            }
            Change::DropDatabase => self.catalog.drop_database(database).map_err(to_connector_error),
            Change::CreateTable { name, table } => self.create_table(database, name, table),
            Change::DropTable { name } => self.catalog.drop_table(database, name).map_err(to_connector_error),
            Change::AlterOptions { name, set, reset } => {
                self.alter(database, name, &set.iter().cloned().collect(), reset)
            }
        }
    }
}
