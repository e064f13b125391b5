//! Manages the catalogs of a session and tracks the current one.
//!
//! Invariant: `default_catalog` and the current catalog always exist.

use std::collections::BTreeMap;

use sqlparser::ast::{Ident, ObjectName, Spanned as _};
use sqlparser::tokenizer::Span;
use streamkeeper_connector_api::catalog::IN_MEMORY;
use streamkeeper_connector_api::connector::OptionMap;
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::{AlterCatalog, Drop};
use streamkeeper_types::ConnectorError;

use super::external::{Backend, CachedExternalCatalog, SharedTableCache};
use super::table::set_options;
use super::{Catalog, DEFAULT_CATALOG, DEFAULT_DATABASE, Database, ObjectPath, Result, name_parts, show};

/// The full name of a database.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct DatabasePath {
    /// The catalog name.
    pub catalog: String,
    /// The database name.
    pub database: String,
}

/// A database's path, or the name of a database in the default catalog.
pub trait ToDatabasePath {
    /// Returns the full path.
    fn to_database_path(&self) -> DatabasePath;
}

impl ToDatabasePath for DatabasePath {
    fn to_database_path(&self) -> DatabasePath {
        self.clone()
    }
}

impl ToDatabasePath for str {
    fn to_database_path(&self) -> DatabasePath {
        DatabasePath::of_default(self)
    }
}

impl ToDatabasePath for String {
    fn to_database_path(&self) -> DatabasePath {
        DatabasePath::of_default(self)
    }
}

impl<T: ToDatabasePath + ?Sized> ToDatabasePath for &T {
    fn to_database_path(&self) -> DatabasePath {
        T::to_database_path(self)
    }
}

impl DatabasePath {
    /// The path of a database in `default_catalog`.
    pub fn of_default(database: &str) -> Self {
        Self { catalog: DEFAULT_CATALOG.to_owned(), database: database.to_owned() }
    }

    /// The path of a table or view in this database.
    pub fn object(&self, object: impl Into<String>) -> ObjectPath {
        ObjectPath { catalog: self.catalog.clone(), database: self.database.clone(), object: object.into() }
    }

    /// The full name, with each part in backquotes.
    pub fn quoted(&self) -> String {
        format!("{}.{}", show::quoted_name(&self.catalog), show::quoted_name(&self.database))
    }
}

impl ObjectPath {
    /// The path of the object's database.
    pub fn parent(&self) -> DatabasePath {
        DatabasePath { catalog: self.catalog.clone(), database: self.database.clone() }
    }
}

/// Opens a catalog, given its name and options. Returns `None` for an in-memory catalog.
type CatalogOpener<'a> = &'a dyn Fn(&str, &OptionMap) -> std::result::Result<Option<Backend>, ConnectorError>;

/// A registered catalog.
#[derive(Debug, Clone, PartialEq)]
pub struct CatalogEntry {
    pub comment: Option<String>,
    pub options: Vec<(String, String)>,
    /// The databases of an in-memory catalog. Empty for an external catalog.
    pub(super) databases: BTreeMap<String, Database>,
    pub(super) external: Option<CachedExternalCatalog>,
    default_database: String,
}

impl CatalogEntry {
    /// Creates an empty `default_catalog`.
    pub(super) fn built_in() -> Self {
        let options = vec![("type".to_owned(), IN_MEMORY.to_owned())];
        Self::in_memory(None, options, DEFAULT_DATABASE)
    }

    /// Creates the catalog that a connection provides.
    pub(super) fn of_connection(name: &str, backend: Backend, cache: &SharedTableCache) -> Self {
        let external = CachedExternalCatalog::with_cache(name, backend, cache);
        Self {
            comment: None,
            options: Vec::new(),
            databases: BTreeMap::new(),
            default_database: external.default_database().to_owned(),
            external: Some(external),
        }
    }

    fn in_memory(comment: Option<String>, options: Vec<(String, String)>, database: &str) -> Self {
        let databases = BTreeMap::from([(database.to_owned(), Database::default())]);
        Self { comment, options, databases, external: None, default_database: database.to_owned() }
    }

    fn open(
        name: &Ident,
        comment: Option<String>,
        options: Vec<(String, String)>,
        open: CatalogOpener<'_>,
    ) -> Result<Self> {
        let option_map: OptionMap = options.iter().cloned().collect();
        let opened = open(&name.value, &option_map);
        let opened =
            opened.map_err(|e| SqlError::catalog(format!("catalog `{}`: {e}", name.value)).at(name.span))?;
        Ok(match opened {
            None => Self::in_memory(
                comment,
                options,
                option_map.get("default-database").map_or("default", String::as_str),
            ),
            Some(backend) => {
                let external = CachedExternalCatalog::new(&name.value, backend);
                let default_database = external.default_database().to_owned();
                Self {
                    comment,
                    options,
                    databases: BTreeMap::new(),
                    default_database,
                    external: Some(external),
                }
            }
        })
    }
}

impl Catalog {
    /// The current catalog and database.
    pub fn current(&self) -> &DatabasePath {
        &self.current
    }

    /// The names of all catalogs, sorted.
    pub fn catalogs(&self) -> Vec<&str> {
        self.catalogs.keys().map(String::as_str).collect()
    }

    pub(super) fn find_entry(&self, catalog: &str) -> Option<&CatalogEntry> {
        self.catalogs.get(catalog).or_else(|| Some(self.connection_catalog(catalog)?.1))
    }

    pub fn entry(&self, catalog: &str, span: Span) -> Result<&CatalogEntry> {
        self.find_entry(catalog).ok_or_else(|| {
            let known = self.catalogs().join("`, `");
            let there = if self.catalogs.len() == 1 { "is only" } else { "are" };
            SqlError::catalog(
                SqlState::UndefinedObject
                    .error(format!("catalog `{catalog}` does not exist; there {there} `{known}`")),
            )
            .at(span)
        })
    }

    /// Looks up a catalog by its name, which must be a single identifier.
    pub fn named_catalog(&self, name: &ObjectName) -> Result<(String, &CatalogEntry)> {
        match name_parts(name)?.as_slice() {
            [catalog] => Ok((catalog.clone(), self.entry(catalog, name.span())?)),
            _ => Err(SqlError::validation(
                format!("invalid catalog name {name}: a catalog name must be a single identifier"),
                name.span(),
            )),
        }
    }

    /// Executes `CREATE CATALOG`.
    ///
    /// # Errors
    /// When the catalog exists and `IF NOT EXISTS` is not set, its options are invalid, or it is unreachable.
    pub fn create_catalog(
        &mut self,
        (name, if_not_exists): (&Ident, bool),
        comment: Option<&String>,
        options: &[(String, String)],
        open: CatalogOpener<'_>,
    ) -> Result<()> {
        if !self.catalogs.contains_key(&name.value) {
            self.catalogs.insert(
                name.value.clone(),
                CatalogEntry::open(name, comment.cloned(), options.to_vec(), open)?,
            );
        } else if !if_not_exists {
            let message = SqlState::DuplicateTable.error(format!(
                "catalog `{}` already exists; drop it first, or use IF NOT EXISTS",
                name.value
            ));
            return Err(SqlError::catalog(message).at(name.span));
        }
        Ok(())
    }

    /// Executes `ALTER CATALOG`. An in-memory catalog retains its contents.
    ///
    /// # Errors
    /// As [`Self::create_catalog`]. The catalog is then unchanged.
    pub fn alter_catalog(
        &mut self,
        name: &Ident,
        operation: &AlterCatalog,
        open: CatalogOpener<'_>,
    ) -> Result<()> {
        let old = self.entry(&name.value, name.span)?;
        if !self.catalogs.contains_key(&name.value) {
            let message = format!("`{}` is a connection: use ALTER CONNECTION", name.value);
            return Err(SqlError::catalog(message).at(name.span));
        }

        let mut comment = old.comment.clone();
        let mut options = old.options.clone();
        match operation {
            AlterCatalog::Set(set) => set_options(&mut options, set),
            AlterCatalog::Reset(keys) => options.retain(|(key, _)| !keys.contains(key)),
            AlterCatalog::Comment(text) => comment = Some(text.clone()),
        }

        let kind = |options: &[(String, String)]| options.iter().find(|(key, _)| key == "type").cloned();
        if name.value == DEFAULT_CATALOG || kind(&options) != kind(&old.options) {
            let message = format!("cannot alter `{DEFAULT_CATALOG}`, or change the 'type' of a catalog");
            return Err(SqlError::catalog(message).at(name.span));
        }

        let mut new = CatalogEntry::open(name, comment, options, open)?;
        new.databases.extend(old.databases.clone());
        self.catalogs.insert(name.value.clone(), new);
        Ok(())
    }

    /// Executes `USE CATALOG`. Switching to another catalog selects its default database.
    ///
    /// # Errors
    /// When there is no such catalog.
    pub fn use_catalog(&mut self, name: &Ident) -> Result<()> {
        let catalog = self.catalog_name_in(&self.current, &name.value);
        let database = self.entry(&catalog, name.span)?.default_database.clone();
        if catalog != self.current.catalog {
            self.current = DatabasePath { catalog, database };
        }
        Ok(())
    }

    /// Unregisters a catalog from the session. The contents of an external catalog are not deleted.
    pub(super) fn drop_catalog(&mut self, drop: &Drop) -> Result<()> {
        let name = match self.named_catalog(&drop.name) {
            Err(_) if drop.if_exists => return Ok(()),
            found => found?.0,
        };
        let reject =
            |why: &str| Err(SqlError::catalog(format!("catalog `{name}` {why}")).at(drop.name.span()));
        if name == DEFAULT_CATALOG {
            return reject("cannot be dropped");
        }
        if !self.catalogs.contains_key(&name) && !drop.if_exists {
            return reject("is a connection: use DROP CONNECTION");
        }
        if name == self.current.catalog {
            return reject("is the current catalog; switch to another with USE CATALOG before dropping it");
        }
        self.catalogs.remove(&name);
        self.temporary.retain(|path, _| path.catalog != name);
        Ok(())
    }
}

/// The statement that creates an empty in-memory catalog with this name.
pub fn stand_in(catalog: &str) -> String {
    format!("CREATE CATALOG {} WITH ('type' = '{IN_MEMORY}')", show::quoted_name(catalog))
}
