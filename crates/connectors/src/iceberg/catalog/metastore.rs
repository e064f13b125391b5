//! Catalogs whose server stores only a pointer to each table's current metadata file. A commit writes the
//! next file, and then swaps the pointer.
//!
//! Invariant: a metadata file is never deleted after a failed swap, because the server may have applied it.

use std::path::Path;

use serde_json::Value;
use streamkeeper_connector_api::connector::OptionMap;
use streamkeeper_dataflow::base::notice;
use streamkeeper_dataflow::base::time::{Clock, SystemClock};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::WarningKind;

use super::super::format::metadata::{Metadata, NewTable};
use super::super::random_uuid_text;
use super::super::storage::Storage;
use super::super::table::Table;
use super::{Catalog, History, MetadataChange};

/// A table's entry in a metastore, at one moment.
pub(super) struct TablePointer {
    /// `None` if the table does not exist.
    pub(super) metadata_file: Option<String>,
    /// The server's response, if it has a version of the entry that a swap must still find unchanged.
    pub(super) response: Value,
}

/// The metadata that a commit publishes.
pub(super) struct NextMetadata<'a> {
    pub(super) file: &'a str,
    pub(super) metadata: &'a Metadata,
    /// The metadata that it replaces. `None` for a new table.
    pub(super) base: Option<&'a Metadata>,
}

impl NextMetadata<'_> {
    pub(super) fn changes_schema(&self) -> bool {
        self.base.is_none_or(|base| base.schema.id != self.metadata.schema.id)
    }
}

/// A server that stores databases and table pointers.
pub(super) trait Metastore: Send + Sync {
    /// Whether other branches of the catalog may refer to files that a table no longer needs.
    const SHARES_FILES: bool;

    /// Implements [`Catalog::check_connection`].
    fn check_connection(&self) -> OperatorResult<()>;

    fn databases(&self) -> OperatorResult<Vec<String>>;

    /// The properties of a database, if it exists.
    fn database(&self, database: &str) -> OperatorResult<Option<OptionMap>>;

    /// Creates a database. Succeeds if it already exists.
    fn create_database(&self, database: &str, properties: &OptionMap) -> OperatorResult<()>;

    /// Drops a database. Fails if it is not empty.
    fn drop_database(&self, database: &str) -> OperatorResult<()>;

    fn tables(&self, database: &str) -> OperatorResult<Vec<String>>;

    /// The default directory of a database, relative to the warehouse.
    fn database_directory(&self, database: &str) -> String;

    /// The default directory of a new table, relative to its database. Rejects invalid names.
    fn table_directory(&self, name: &str) -> OperatorResult<String> {
        Ok(name.to_owned())
    }

    fn pointer(&self, database: &str, name: &str) -> OperatorResult<TablePointer>;

    /// Points a new or existing table to `next`. Returns false if its entry is no longer `expected`.
    fn swap_pointer(
        &self,
        database: &str,
        name: &str,
        expected: &TablePointer,
        next: &NextMetadata<'_>,
    ) -> OperatorResult<bool>;

    /// Removes a table from the metastore, and leaves its files in place.
    fn drop_table(&self, database: &str, name: &str) -> OperatorResult<()>;
}

pub(super) struct MetastoreCatalog<M> {
    metastore: M,
    storage: Storage,
    warehouse: Option<String>,
}

/// The version in a metadata file's name, such as `00007-UUID.metadata.json`.
fn metadata_version(file: &str) -> Option<u32> {
    file.rsplit('/').next()?.split_once('-')?.0.parse().ok()
}

impl<M: Metastore> MetastoreCatalog<M> {
    pub(super) fn new(metastore: M, options: &OptionMap, base_dir: &Path) -> Result<Self, String> {
        Ok(Self {
            metastore,
            storage: Storage::from_options(options)?,
            warehouse: super::warehouse(options, base_dir)?,
        })
    }

    fn database_location(&self, database: &str) -> OperatorResult<String> {
        let properties = self.metastore.database(database)?.unwrap_or_default();
        match (properties.get("location").filter(|location| !location.is_empty()), &self.warehouse) {
            (Some(location), _) => Ok(location.trim_end_matches('/').to_owned()),
            (None, Some(warehouse)) => {
                Ok(format!("{warehouse}/{}", self.metastore.database_directory(database)))
            }
            (None, None) => Err(OperatorError::fatal(format!(
                "cannot create a table in `{database}`, which has no location: set the catalog's 'warehouse', \
                 or the table's 'location'"
            ))),
        }
    }

    /// Writes `document`, and makes it the table's metadata if the current metadata file is still
    /// that of `base`. Returns false otherwise.
    fn publish(
        &self,
        database: &str,
        name: &str,
        base: Option<&Table>,
        document: Vec<u8>,
    ) -> OperatorResult<bool> {
        let metadata = Metadata::parse_file(document.clone()).map_err(OperatorError::fatal)?;
        let directory = match metadata.property("write.metadata.path") {
            Some(path) => path.trim_end_matches('/').to_owned(),
            None => format!("{}/metadata", metadata.location),
        };
        let base_file = base.map(|base| base.file.as_str());
        let version = base_file.and_then(metadata_version).map_or(0, |version| version.saturating_add(1));
        let file = format!("{directory}/{version:05}-{}.metadata.json", random_uuid_text()?);
        self.storage.write(&file, document)?;

        let pointer = self.metastore.pointer(database, name)?;
        if pointer.metadata_file.as_deref() != base_file {
            self.remove_unused(&file);
            return Ok(false);
        }
        let next = NextMetadata { file: &file, metadata: &metadata, base: base.map(|base| &base.metadata) };
        self.metastore.swap_pointer(database, name, &pointer, &next)
    }

    fn remove_unused(&self, file: &str) {
        if let Err(error) = self.storage.remove(file) {
            notice::warn(WarningKind::Growth, format_args!("cannot delete an unused metadata file: {error}"));
        }
    }

    /// Sets `gc.enabled` to false by default if other branches may refer to the table's files.
    fn protect_shared_files(properties: &mut OptionMap) {
        if M::SHARES_FILES {
            properties.entry("gc.enabled".to_owned()).or_insert_with(|| "false".to_owned());
        }
    }
}

impl<M: Metastore> Catalog for MetastoreCatalog<M> {
    fn check_connection(&self, _: &str) -> OperatorResult<()> {
        self.metastore.check_connection()
    }

    fn databases(&self) -> OperatorResult<Vec<String>> {
        self.metastore.databases()
    }

    fn has_database(&self, database: &str) -> OperatorResult<bool> {
        Ok(self.metastore.database(database)?.is_some())
    }

    fn create_database(&self, database: &str, properties: &OptionMap) -> OperatorResult<()> {
        self.metastore.create_database(database, properties)
    }

    fn drop_database(&self, database: &str) -> OperatorResult<()> {
        self.metastore.drop_database(database)
    }

    fn tables(&self, database: &str) -> OperatorResult<Vec<String>> {
        self.metastore.tables(database)
    }

    fn load(&self, database: &str, name: &str, _: History) -> OperatorResult<Option<Table>> {
        let Some(file) = self.metastore.pointer(database, name)?.metadata_file else { return Ok(None) };
        let mut metadata = Metadata::parse_file(self.storage.read(&file)?)
            .map_err(|reason| OperatorError::fatal(format!("{file} cannot be read: {reason}")))?;
        Self::protect_shared_files(&mut metadata.properties);

        let name = format!("{database}.{name}");
        Ok(Some(Table {
            name,
            metadata,
            file,
            storage: self.storage.clone(),
            is_partial: false,
            token: None,
        }))
    }

    fn create(&self, database: &str, name: &str, table: &NewTable) -> OperatorResult<bool> {
        let directory = self.metastore.table_directory(name)?;
        let location = match &table.location {
            Some(location) => location.trim_end_matches('/').to_owned(),
            None => format!("{}/{directory}", self.database_location(database)?),
        };

        let mut table = table.clone();
        Self::protect_shared_files(&mut table.properties);
        let document = table.document(&random_uuid_text()?, &location, SystemClock.now_ms());
        self.publish(database, name, None, document.to_string().into())
    }

    fn drop_table(&self, database: &str, name: &str) -> OperatorResult<()> {
        self.metastore.drop_table(database, name)
    }

    fn commit(
        &self,
        database: &str,
        name: &str,
        base: &Table,
        change: MetadataChange<'_>,
    ) -> OperatorResult<Option<usize>> {
        let (document, unlisted_files) = change.apply(base);
        let bytes = document.len();
        if !self.publish(database, name, Some(base), document)? {
            return Ok(None);
        }

        let deletes = base.metadata.property("write.metadata.delete-after-commit.enabled");
        if !M::SHARES_FILES && deletes.is_some_and(|value| value.eq_ignore_ascii_case("true")) {
            unlisted_files.iter().for_each(|file| self.remove_unused(file));
        }
        Ok(Some(bytes))
    }
}
