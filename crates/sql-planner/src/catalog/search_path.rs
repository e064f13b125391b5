//! PostgreSQL's search path: resolves the unqualified names in the statements of a PostgreSQL client.
//!
//! Invariant: a stored query never depends on a search path. Its unqualified names belong to the one database that
//! is stored with it.

use sqlparser::ast::ObjectName;

use super::{Catalog, DEFAULT_CATALOG, DEFAULT_DATABASE, DatabasePath, ObjectPath, Result};

/// The database of a PostgreSQL client's temporary plain tables and views.
pub const TEMPORARY_DATABASE: &str = "pg_temp";

/// The current database and the search path that [`Catalog::enter`] has replaced.
#[derive(Debug)]
#[must_use]
pub struct NameScope {
    current: DatabasePath,
    search_path: Option<Vec<String>>,
}

impl Catalog {
    /// Sets the search path to these existing databases of the default catalog, which may include
    /// [`TEMPORARY_DATABASE`]. The first permanent one becomes current, unless another catalog is in use.
    pub fn set_search_path(&mut self, databases: Vec<String>) {
        if self.current.catalog == DEFAULT_CATALOG {
            let first = databases.iter().map(String::as_str).find(|name| *name != TEMPORARY_DATABASE);
            first.unwrap_or(DEFAULT_DATABASE).clone_into(&mut self.current.database);
        }
        self.search_path = Some(databases);
    }

    /// The search path, or `None` if names resolve by Flink's rules, as they do in any other catalog.
    pub fn search_path(&self) -> Option<&[String]> {
        self.search_path.as_deref().filter(|_| self.current.catalog == DEFAULT_CATALOG)
    }

    /// Whether the names of a catalog's objects and columns must match exactly, as in PostgreSQL.
    pub fn has_exact_names(&self, catalog: &str) -> bool {
        catalog == DEFAULT_CATALOG && self.search_path().is_some()
    }

    /// The databases in which an unqualified name is looked up, in order.
    pub fn searched_databases(&self) -> Vec<DatabasePath> {
        let Some(listed) = self.search_path() else { return vec![self.current.clone()] };
        let implicit =
            Some(TEMPORARY_DATABASE).filter(|temporary| listed.iter().all(|name| name != temporary));
        implicit.into_iter().chain(listed.iter().map(String::as_str)).map(DatabasePath::of_default).collect()
    }

    /// Whether a temporary or permanent object exists. An external catalog is not contacted.
    pub fn contains(&self, path: &ObjectPath) -> bool {
        self.is_temporary(path) || self.has_permanent(path)
    }

    /// Like [`Self::path`], where `exists` decides which objects the search finds.
    ///
    /// # Errors
    /// When the name has more than three parts, or there is no such catalog.
    pub fn path_where(&self, name: &ObjectName, exists: impl Fn(&ObjectPath) -> bool) -> Result<ObjectPath> {
        let in_current = self.path_in(&self.current, name)?;
        let Some(listed) = self.search_path().filter(|_| name.0.len() == 1) else { return Ok(in_current) };

        let candidates = self.searched_databases().into_iter();
        let found = candidates.map(|database| database.object(&in_current.object)).find(exists);
        // The path of a missing object must be one that was searched, so that it names no other object.
        let first = listed.first().map_or(TEMPORARY_DATABASE, String::as_str);
        Ok(found.unwrap_or_else(|| DatabasePath::of_default(first).object(in_current.object)))
    }

    /// Resolves unqualified names only in `database`, as those of a stored query, until [`Self::leave`].
    pub fn enter(&mut self, database: DatabasePath) -> NameScope {
        NameScope {
            current: std::mem::replace(&mut self.current, database),
            search_path: self.search_path.take(),
        }
    }

    /// Undoes [`Self::enter`].
    pub fn leave(&mut self, previous: NameScope) {
        self.current = previous.current;
        self.search_path = previous.search_path;
    }
}
