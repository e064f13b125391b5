//! Iceberg's Hadoop catalog, which is stored in a directory. A table's current metadata is the
//! `DATABASE/TABLE/metadata/v7.metadata.json` file with the highest version.
//!
//! Invariant: the commit that creates the next version's file wins. `version-hint.text` is only the starting
//! point of the search.

use std::path::Path;

use streamkeeper_connector_api::connector::OptionMap;
use streamkeeper_dataflow::base::time::{Clock, SystemClock};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::WarningKind;
use streamkeeper_files::metadata::Kind;
use streamkeeper_files::path::is_remote;

use super::super::format::metadata::{Metadata, NewTable};
use super::super::random_uuid_text;
use super::super::storage::Storage;
use super::super::table::Table;
use super::{Catalog, History, MetadataChange};

/// Suffixes of metadata files. New files use the first.
const METADATA_SUFFIXES: [&str; 2] = [".metadata.json", ".gz.metadata.json"];
/// Marker file that represents a database, because S3 has no empty directories.
const DATABASE_MARKER: &str = ".database";

pub(super) struct HadoopCatalog {
    warehouse: String,
    storage: Storage,
}

/// The version number in a metadata file's name.
fn metadata_version(file: &str) -> Option<u64> {
    let name = file.rsplit('/').next()?.strip_prefix('v')?;
    METADATA_SUFFIXES.iter().find_map(|end| name.strip_suffix(end)?.parse().ok())
}

impl HadoopCatalog {
    pub(super) fn new(options: &OptionMap, base: &[String], base_dir: &Path) -> Result<Self, String> {
        let warehouse = super::warehouse(options, base_dir)?.ok_or(
            "the option 'warehouse' is missing: set it to the directory that contains the databases",
        )?;
        let storage = Storage::from_options(options)?;
        storage.path(&format!("{warehouse}/")).map_err(|error| error.to_string())?;
        let mut catalog = Self { warehouse, storage };
        let base: Vec<&str> = base.iter().map(String::as_str).collect();
        catalog.warehouse = catalog.directory(&base).map_err(|error| error.to_string())?;
        Ok(catalog)
    }

    fn directory(&self, names: &[&str]) -> OperatorResult<String> {
        if let Some(name) = names.iter().find(|name| matches!(**name, "" | "." | "..") || name.contains('/'))
        {
            return Err(OperatorError::fatal(format!(
                "`{name}` is not a valid directory name in {}",
                self.warehouse
            )));
        }
        Ok(names.iter().fold(self.warehouse.clone(), |path, name| format!("{path}/{name}")))
    }

    fn find_metadata_file(&self, table: &str, version: u64) -> OperatorResult<Option<String>> {
        for file in METADATA_SUFFIXES.map(|end| format!("{table}/metadata/v{version}{end}")) {
            if self.storage.has_file(&file)? {
                return Ok(Some(file));
            }
        }
        Ok(None)
    }

    /// The latest metadata file of the table in this directory.
    fn latest_metadata_file(&self, table: &str) -> OperatorResult<Option<String>> {
        let hint = self.storage.read_if_exists(&format!("{table}/metadata/version-hint.text"))?;
        let hint: Option<u32> = hint.and_then(|hint| String::from_utf8_lossy(&hint).trim().parse().ok());
        let mut newest = None;
        for version in hint.into_iter().flat_map(|hint| u64::from(hint)..) {
            let Some(file) = self.find_metadata_file(table, version)? else { break };
            newest = Some(file);
        }
        if newest.is_some() {
            return Ok(newest);
        }
        let files = self.storage.list(&format!("{table}/metadata"), Kind::File)?;
        let newest = files.iter().filter_map(|name| Some((metadata_version(name)?, name))).max();
        Ok(newest.map(|(_, name)| format!("{table}/metadata/{name}")))
    }

    fn write_metadata_file(&self, table: &str, version: u64, document: Vec<u8>) -> OperatorResult<bool> {
        let [plain, compressed] = METADATA_SUFFIXES.map(|end| format!("{table}/metadata/v{version}{end}"));
        Ok(!self.storage.has_file(&compressed)? && self.storage.write_new(&plain, document)?)
    }

    /// Updates the version hint and deletes obsolete files. The commit has succeeded, so a failure is only a
    /// warning.
    fn clean_up_after_commit(&self, table: &str, version: u64, obsolete: &[String]) {
        // Hadoop stores a checksum beside each local file. The hint's checksum would be stale, so remove it.
        let checksum = (!is_remote(table)).then(|| format!("{table}/metadata/.version-hint.text.crc"));
        let hint = format!("{table}/metadata/version-hint.text");
        let removed = checksum.iter().chain(obsolete).try_for_each(|file| self.storage.remove(file));
        if let Err(error) = self.storage.write(&hint, version.to_string().into()).and(removed) {
            streamkeeper_dataflow::base::notice::warn(
                WarningKind::Growth,
                format_args!("the commit succeeded, but the cleanup after it failed: {error}"),
            );
        }
    }
}

impl Catalog for HadoopCatalog {
    fn databases(&self) -> OperatorResult<Vec<String>> {
        self.storage.list(&self.warehouse, Kind::Directory)
    }

    fn has_database(&self, database: &str) -> OperatorResult<bool> {
        self.storage.has_directory(&self.directory(&[database])?)
    }

    fn create_database(&self, database: &str, properties: &OptionMap) -> OperatorResult<()> {
        if !properties.is_empty() {
            return Err(OperatorError::fatal(
                "a Hadoop catalog does not support database comments or options",
            ));
        }
        let marker = self.directory(&[database, DATABASE_MARKER])?;
        self.storage.write(&marker, Vec::new())?;
        if is_remote(&marker) { Ok(()) } else { self.storage.remove(&marker) }
    }

    fn drop_database(&self, database: &str) -> OperatorResult<()> {
        let directory = self.directory(&[database])?;
        let mut entries = self.storage.list(&directory, Kind::Directory)?;
        entries.extend(self.storage.list(&directory, Kind::File)?);
        match entries.iter().find(|name| *name != DATABASE_MARKER) {
            Some(name) => {
                Err(OperatorError::fatal(format!("{directory} is not empty: it contains `{name}`")))
            }
            None => self.storage.remove_all(&directory),
        }
    }

    fn tables(&self, database: &str) -> OperatorResult<Vec<String>> {
        let mut tables = Vec::new();
        for name in self.storage.list(&self.directory(&[database])?, Kind::Directory)? {
            tables.extend(self.latest_metadata_file(&self.directory(&[database, &name])?)?.map(|_| name));
        }
        Ok(tables)
    }

    fn load(&self, database: &str, name: &str, _: History) -> OperatorResult<Option<Table>> {
        let Some(file) = self.latest_metadata_file(&self.directory(&[database, name])?)? else {
            return Ok(None);
        };
        let metadata = Metadata::parse_file(self.storage.read(&file)?)
            .map_err(|reason| OperatorError::fatal(format!("{file} cannot be read: {reason}")))?;
        let name = format!("{database}.{name}");
        let storage = self.storage.clone();
        Ok(Some(Table { name, metadata, file, storage, is_partial: false, token: None }))
    }

    fn create(&self, database: &str, name: &str, table: &NewTable) -> OperatorResult<bool> {
        let directory = self.directory(&[database, name])?;
        if table.location.as_ref().is_some_and(|location| location.trim_end_matches('/') != directory) {
            return Err(OperatorError::fatal(format!(
                "a Hadoop catalog does not support a custom 'location': it must be {directory}"
            )));
        }
        let document = table.document(&random_uuid_text()?, &directory, SystemClock.now_ms());
        let is_created = self.latest_metadata_file(&directory)?.is_none()
            && self.write_metadata_file(&directory, 1, document.to_string().into())?;
        if is_created {
            self.clean_up_after_commit(&directory, 1, &[]);
        }
        Ok(is_created)
    }

    fn drop_table(&self, database: &str, name: &str) -> OperatorResult<()> {
        self.storage.remove_all(&self.directory(&[database, name])?)
    }

    fn commit(
        &self,
        database: &str,
        name: &str,
        base: &Table,
        change: MetadataChange<'_>,
    ) -> OperatorResult<Option<usize>> {
        let directory = self.directory(&[database, name])?;
        let version = metadata_version(&base.file)
            .ok_or_else(|| base.fatal_error("the name of its metadata file has no version number"))?
            + 1;
        let (document, mut obsolete) = change.apply(base);
        let bytes = document.len();

        // Deleting old metadata can free the next version's file name. The base file is then missing too, so
        // check that it still exists.
        if !self.storage.has_file(&base.file)? || !self.write_metadata_file(&directory, version, document)? {
            return Ok(None);
        }
        if !base
            .metadata
            .property("write.metadata.delete-after-commit.enabled")
            .is_some_and(|value| value.eq_ignore_ascii_case("true"))
        {
            obsolete.clear();
        } else if !self.storage.has_file(&base.file)? {
            return Ok(None);
        }

        // A copied table lists the original's files, so delete only within this table's directory.
        let in_table_directory =
            |file: &String| Some(format!("{directory}/metadata/{}", file.rsplit('/').next()?));
        let obsolete: Vec<String> = obsolete
            .iter()
            .filter(|file| metadata_version(file).is_some())
            .filter_map(in_table_directory)
            .collect();
        self.clean_up_after_commit(&directory, version, &obsolete);
        Ok(Some(bytes))
    }
}
