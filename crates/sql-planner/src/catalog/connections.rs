//! Connections: named addresses and credentials, which share a namespace with tables and views.
//!
//! A connection to a database is also a catalog. That catalog has the connection's name, after `DATABASE.` if the
//! connection is not in the default database.
//!
//! Invariant: a session's own catalog hides a connection's catalog of the same name.

use sqlparser::ast::{Ident, ObjectName, Spanned as _};
use sqlparser::tokenizer::Span;
use streamkeeper_connector_api::connector::OptionMap;
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::CreateConnection;

use super::catalogs::CatalogEntry;
use super::lazy_entry::LazyEntry;
use super::{
    Backend, Catalog, CatalogObject, CatalogTable, CreateOutcome, DEFAULT_CATALOG, DEFAULT_DATABASE,
    DatabasePath, ObjectPath, Result, permanent_path,
};

/// A connection.
#[derive(Debug, Clone, PartialEq)]
pub struct CatalogConnection {
    /// The text of the `COMMENT` clause.
    pub comment: Option<String>,
    /// The options of the `WITH` clause.
    pub options: OptionMap,
    catalog: Option<Box<CatalogEntry>>,
}

impl CatalogConnection {
    /// The statement that creates this connection.
    pub fn to_statement(&self, path: &ObjectPath, temporary: bool) -> CreateConnection {
        let parts = [&path.catalog, &path.database, &path.object].map(|part| Ident::with_quote('`', part));
        CreateConnection {
            temporary,
            if_not_exists: false,
            name: ObjectName::from(parts.to_vec()),
            comment: self.comment.clone(),
            options: self.options.clone().into_iter().collect(),
        }
    }
}

impl Catalog {
    /// Builds the connection that a statement declares. `backend` is its catalog, if it has one.
    pub fn new_connection(&self, create: &CreateConnection, backend: Option<Backend>) -> CatalogConnection {
        let name = create.name.0.last().and_then(|part| part.as_ident()).map_or("", |name| &name.value);
        let catalog =
            backend.map(|backend| CatalogEntry::of_connection(name, backend, &self.connection_tables));
        CatalogConnection {
            comment: create.comment.clone(),
            options: create.options.iter().cloned().collect(),
            catalog: catalog.map(Box::new),
        }
    }

    /// Adds a connection. With IF NOT EXISTS, an existing one is left unchanged.
    ///
    /// # Errors
    /// When the name is taken, or is not in a database of the default catalog.
    pub fn add_connection(
        &mut self,
        create: &CreateConnection,
        connection: CatalogConnection,
    ) -> Result<CreateOutcome> {
        if self.path(&create.name)?.catalog != DEFAULT_CATALOG {
            let message = format!("a connection must be created in `{DEFAULT_CATALOG}`");
            return Err(SqlError::catalog(message).at(create.name.span()));
        }
        self.add(&create.name, create.temporary, create.if_not_exists, CatalogObject::Connection(connection))
    }

    /// Resolves a connection's name. An unqualified one is looked up in the current database, then in the default one.
    pub fn connection_path(&self, name: &ObjectName) -> Result<ObjectPath> {
        let path = self.path(name)?;
        let in_default_database = permanent_path(DEFAULT_DATABASE, &path.object);
        let falls_back =
            name.0.len() == 1 && !self.is_connection(&path) && self.is_connection(&in_default_database);
        Ok(if falls_back { in_default_database } else { path })
    }

    /// Whether an object is a connection. Does not parse its definition.
    pub fn is_connection(&self, path: &ObjectPath) -> bool {
        match self.temporary.get(path) {
            Some(object) => matches!(object, CatalogObject::Connection(_)),
            None => self.permanent_entry(path).is_some_and(LazyEntry::is_connection),
        }
    }

    /// Looks up a connection.
    ///
    /// # Errors
    /// When there is no such connection.
    pub fn connection(&self, path: &ObjectPath, span: Span) -> Result<&CatalogConnection> {
        if let Some(CatalogObject::Connection(connection)) = self.object(path) {
            return Ok(connection);
        }
        let message = SqlState::UndefinedObject.error(format!("connection `{path}` does not exist"));
        Err(SqlError::catalog(message).at(span))
    }

    /// The sorted names of a database's connections, including temporary ones.
    pub fn connection_names(&self, database: &DatabasePath) -> Vec<String> {
        let permanent = self.database(database).into_iter().flat_map(|content| content.objects.list());
        let permanent = permanent.filter(|object| object.is_connection).map(|object| object.name);
        let temporary =
            self.temporary.keys().filter(|path| path.parent() == *database && self.is_connection(path));
        let mut names =
            Vec::from_iter(permanent.chain(temporary.map(|path| &*path.object)).map(str::to_owned));
        names.sort_unstable();
        names.dedup();
        names
    }

    /// Sets the connection of a new table. Its type is the table's default connector.
    pub(super) fn set_connection(&self, table: &mut CatalogTable, name: &ObjectName) -> Result<()> {
        let path = self.connection_path(name)?;
        if table.option("connector").is_none() {
            let connector = self.connection(&path, name.span())?.options.get("type").cloned();
            table.options.push(("connector".to_owned(), connector.unwrap_or_default()));
        }
        table.connection = Some(path);
        Ok(())
    }

    /// The connection that provides a catalog, if any.
    pub fn connection_of_catalog(&self, catalog: &str) -> Option<ObjectPath> {
        self.connection_catalog(catalog).map(|(path, _)| path)
    }

    pub(super) fn connection_catalog(&self, catalog: &str) -> Option<(ObjectPath, &CatalogEntry)> {
        if self.catalogs.contains_key(catalog) {
            return None;
        }
        let names = [(DEFAULT_DATABASE, catalog)].into_iter().chain(catalog.split_once('.'));
        let path = names
            .map(|(database, name)| permanent_path(database, name))
            .find(|path| self.is_connection(path))?;
        let entry = self.connection(&path, Span::empty()).ok()?.catalog.as_deref()?;
        Some((path, entry))
    }

    /// The catalog that `name` denotes in the database `current`, whose connections come first.
    pub(super) fn catalog_name_in(&self, current: &DatabasePath, name: &str) -> String {
        if name != DEFAULT_CATALOG
            && current.catalog == DEFAULT_CATALOG
            && current.database != DEFAULT_DATABASE
        {
            let qualified = format!("{}.{name}", current.database);
            if self.find_entry(&qualified).is_some() {
                return qualified;
            }
        }
        name.to_owned()
    }

    /// Makes lookups in the catalogs of connections fail, for a caller that must not wait for a database.
    pub fn set_offline(&mut self) {
        self.is_offline = true;
    }

    /// Whether [`Self::set_offline`] was called.
    pub fn is_offline(&self) -> bool {
        self.is_offline
    }
}
