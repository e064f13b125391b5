//! Plain tables: tables that are declared without a connector, and store the rows that statements write.
//!
//! Jobs read a plain table through the materialized-table connector, with the option [`STORAGE`].
//!
//! Invariant: whether a table is plain follows from its definition alone, so a definition that an earlier
//! release stored as a template for `LIKE` is an empty plain table.

use super::lazy_entry::LazyEntry;
use super::materialized::CONNECTOR;
use super::{Catalog, CatalogObject, CatalogTable, ColumnSource, ObjectPath};

/// Option that marks a table as plain for the jobs that read it. Its value is the table's [`Storage`].
pub const STORAGE: &str = "plain";

/// Where the rows of a plain table are stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Storage {
    /// In the state of a job.
    Cluster,
    /// In a session without a cluster.
    Session,
    /// In the session that has created the temporary table.
    Temporary,
}

impl Storage {
    /// This storage's name, as a value of the [`STORAGE`] option.
    pub fn name(self) -> &'static str {
        match self {
            Self::Cluster => "cluster",
            Self::Session => "session",
            Self::Temporary => "temporary",
        }
    }

    /// Parses a value of [`STORAGE`].
    pub(crate) fn named(name: &str) -> Option<Self> {
        [Self::Cluster, Self::Session, Self::Temporary].into_iter().find(|storage| storage.name() == name)
    }
}

impl CatalogTable {
    /// Whether this defines a plain table. That requires a definition without any option or clause that needs a
    /// connector.
    pub fn is_plain(&self) -> bool {
        let has_metadata =
            self.columns.iter().any(|column| matches!(column.source, ColumnSource::Metadata { .. }));
        !self.has_connector_options()
            && self.stream.is_none()
            && self.materialized.is_none()
            && self.partition_keys.is_empty()
            && !has_metadata
            && self.columns.iter().any(|column| column.source == ColumnSource::Physical)
    }

    /// The definition of a plain table for the jobs that read it from `storage`.
    pub fn stored_in(&self, storage: Storage) -> Self {
        let options = [("connector", CONNECTOR), (STORAGE, storage.name())];
        let mut table = self.clone();
        table.options.extend(options.map(|(key, value)| (key.to_owned(), value.to_owned())));
        table
    }
}

impl Catalog {
    /// Whether the catalog may have a plain table.
    pub fn may_have_plain(&self) -> bool {
        let databases = self.catalogs.values().flat_map(|entry| entry.databases.values());
        let is_plain =
            |object: &CatalogObject| matches!(object, CatalogObject::Table(table) if table.is_plain());
        self.temporary.values().any(is_plain)
            || databases.map(|database| &database.objects).any(|objects| {
                objects.own().values().any(LazyEntry::may_be_plain)
                    || objects.list_stored().any(|object| !object.is_view)
            })
    }

    /// The paths of the objects that are not in an external catalog, each with whether it is temporary.
    pub fn own_objects(&self) -> Vec<(ObjectPath, bool)> {
        let mut paths: Vec<_> = self.temporary.keys().map(|path| (path.clone(), true)).collect();
        for (catalog, entry) in &self.catalogs {
            for (database, content) in &entry.databases {
                let path = |object: &str| ObjectPath {
                    catalog: catalog.clone(),
                    database: database.clone(),
                    object: object.to_owned(),
                };
                paths.extend(content.objects.list().map(|object| (path(object.name), false)));
            }
        }
        paths
    }

    /// Removes a temporary table or view.
    pub fn forget_temporary(&mut self, path: &ObjectPath) {
        self.temporary.remove(path);
    }
}
