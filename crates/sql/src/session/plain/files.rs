//! The plain tables of a session that spans several processes, which share the rows through files.

use std::collections::BTreeSet;
use std::path::PathBuf;

use streamkeeper_sql_planner::catalog::CatalogObject;

use crate::local_tables::TableKey;
use crate::session::Session;

impl Session {
    /// Persists the rows of the session's plain tables in a directory, so that later processes can continue
    /// the session.
    pub fn store_rows_in(&mut self, directory: PathBuf) {
        self.plain.rows.local.store_in(directory);
    }

    /// Makes the writes of other processes visible to the next statement.
    pub fn refresh_stored_rows(&mut self) {
        self.plain.rows.local.evict_changed();
    }

    /// Rejects the use of each plain table that is defined differently in `latest`, which has the DDL of all
    /// processes. Its file may have other columns than this session expects.
    pub fn fence_outdated_tables(&mut self, latest: &Session) {
        let own = self.plain_definitions();
        let latest = latest.plain_definitions();
        *self.plain.rows.local.outdated() =
            own.symmetric_difference(&latest).map(|(key, _)| key.clone()).collect();
    }

    fn plain_definitions(&self) -> BTreeSet<(TableKey, String)> {
        let definition = |(path, _)| match self.catalog.object(&path)? {
            CatalogObject::Table(table) => Some((self.plain_key(&path)?, table.show_create(&path, false))),
            _ => None,
        };
        self.catalog.own_objects().into_iter().filter_map(definition).collect()
    }
}
