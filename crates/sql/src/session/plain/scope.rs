//! Decides where the rows of a table without a connector are stored.

use streamkeeper_sql_planner::catalog::plain::Storage;
use streamkeeper_sql_planner::catalog::{Catalog, DEFAULT_CATALOG, ObjectPath};

/// How the binder treats tables without a connector.
#[derive(Debug, Clone, Copy)]
pub(in crate::session) struct PlainScope {
    pub(super) is_enabled: bool,
    pub(super) has_cluster: bool,
    /// Whether a job can still be running while later statements change the session's local tables.
    pub(in crate::session) follows_local_rows: bool,
}

impl PlainScope {
    pub(in crate::session) const CLUSTER: Self =
        Self { is_enabled: true, has_cluster: true, follows_local_rows: false };

    /// The storage for the rows of a plain table at this path. `None` if plain tables are disabled, or if the
    /// path is in an external catalog and the table is not temporary.
    pub(in crate::session) fn storage(
        self,
        catalog: &Catalog,
        path: &ObjectPath,
        is_temporary: bool,
    ) -> Option<Storage> {
        if !self.is_enabled || !is_temporary && catalog.is_external(&path.catalog) {
            None
        } else if is_temporary {
            Some(Storage::Temporary)
        } else if self.has_cluster && path.catalog == DEFAULT_CATALOG {
            Some(Storage::Cluster)
        } else {
            Some(Storage::Session)
        }
    }
}
