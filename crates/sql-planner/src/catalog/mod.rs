//! The catalogs of a session, with their databases, tables and views, and the session's temporary objects.
//!
//! - `mod`: resolves, creates and drops tables and views;
//! - `catalogs`, `databases`: catalogs and databases; `external`: external catalogs, which are `built_in` or
//!   come from a `jar`;
//! - `connections`: named addresses and credentials; `secrets`: compares definitions with encrypted secrets;
//! - `table`: table definitions and their validation; `grants`: the users who may read a table or view;
//! - `like`: `CREATE TABLE … LIKE`; `materialized`: materialized tables;
//! - `alter`: `ALTER TABLE` and `ALTER VIEW`; `partitions`: the partition statements and `ANALYZE TABLE`;
//! - `altered_table`: `ALTER TABLE` with PostgreSQL's rules;
//! - `show`: `SHOW CREATE …` and `DESCRIBE`, in Flink's format;
//! - `permanent`: the part of `default_catalog` that a cluster persists; `lazy_entry`: a lazily parsed table
//!   or view; `objects`: a database's objects, which sessions share;
//! - `search_path`: how a PostgreSQL client's unqualified names resolve;
//! - `temporary`: objects that are registered through the API instead of by statements.
//!
//! Invariant: every table in the catalog is valid with respect to its declared types. The types of computed
//! columns come from the binder: it calls [`Catalog::resolve_table`], sets the types
//! ([`CatalogTable::set_type`]), calls [`CatalogTable::check_watermark`] and adds the table with
//! [`Catalog::add_table`].
mod alter;
pub mod altered_table;
mod built_in;
mod catalogs;
mod connections;
mod databases;
mod external;
mod grants;
pub mod inferred;
mod jar;
mod lazy_entry;
mod like;
pub mod materialized;
mod objects;
mod partitions;
mod permanent;
pub mod plain;
mod search_path;
mod secrets;
mod show;
mod table;
mod table_rules;
mod temporary;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use sqlparser::ast::{ObjectName, Query, Spanned as _};
use sqlparser::tokenizer::Span;
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::{CreateTable, CreateView, Drop, DropKind, postgres_source};
use streamkeeper_types::schema::Field;

use self::catalogs::CatalogEntry;
pub use self::catalogs::stand_in;
pub use self::catalogs::{DatabasePath, ToDatabasePath};
pub use self::connections::CatalogConnection;
pub use self::databases::Database;
pub use self::external::Backend;
pub use self::external::ExternalChanges;
use self::external::SharedTableCache;
pub use self::grants::Grants;
pub use self::lazy_entry::Definition;
use self::lazy_entry::LazyEntry;
pub use self::lazy_entry::{DefinitionParser, ParsedDefinition};
pub use self::materialized::MaterializedTableDefinition;
use self::objects::AttachedSnapshot;
pub use self::objects::{CatalogSnapshot, ListedObject};
pub use self::permanent::permanent_path;
pub use self::search_path::{NameScope, TEMPORARY_DATABASE};
use self::secrets::{Difference, difference};
pub use show::DescribeRow;
pub use table::{CatalogTable, Column, ColumnSource, UniqueKey};

/// The built-in catalog, which is the current one when a session starts.
pub const DEFAULT_CATALOG: &str = "default_catalog";
/// The current database when a session starts.
pub const DEFAULT_DATABASE: &str = "default_database";

/// Name suffixes that suggest a file rather than a table.
const FILE_EXTENSIONS: &[&str] =
    &["csv", "tsv", "txt", "json", "jsonl", "ndjson", "gz", "parquet", "arrow", "xlsx"];

type Result<T> = std::result::Result<T, SqlError>;

/// The full name of a table or view.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ObjectPath {
    /// The catalog name.
    pub catalog: String,
    /// The database name.
    pub database: String,
    /// The table or view name.
    pub object: String,
}

/// Formats the path as `catalog.database.object`, without quotes.
impl fmt::Display for ObjectPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.catalog, self.database, self.object)
    }
}

impl ObjectPath {
    /// The path with each part in backquotes, as Flink prints it in statements.
    pub fn quoted(&self) -> String {
        format!(
            "{}.{}.{}",
            show::quoted_name(&self.catalog),
            show::quoted_name(&self.database),
            show::quoted_name(&self.object)
        )
    }
}

/// A view.
#[derive(Debug, Clone, PartialEq)]
pub struct CatalogView {
    /// SQL text that parses to `query`.
    pub text: String,
    /// The view's query.
    pub query: Box<Query>,
    /// The declared column names. If empty, the query's names apply.
    pub columns: Vec<String>,
    /// The text of the `COMMENT` clause.
    pub comment: Option<String>,
    /// The database in which the query's unqualified names are looked up.
    pub database: DatabasePath,
    /// Whether the view depends on a catalog other than `default_catalog`. Other sessions lack that catalog,
    /// so a cluster does not persist the view.
    pub needs_session: bool,
    /// Whether the view reads the catalog of a connection, whose tables can get other columns at any time. Its
    /// definition then omits the derived column names, which would be matched by position.
    pub follows_database: bool,
    /// The resolved columns, once the binder has set them.
    pub schema: Option<Vec<Field>>,
}

/// A table, view or connection in a catalog.
#[derive(Debug, Clone, PartialEq)]
#[allow(clippy::large_enum_variant, reason = "a catalog has few objects")]
pub enum CatalogObject {
    /// A table.
    Table(CatalogTable),
    /// A view.
    View(CatalogView),
    /// A connection.
    Connection(CatalogConnection),
}

/// The outcome of a CREATE statement.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CreateOutcome {
    /// The object was created.
    Now,
    /// The object already existed with the same definition.
    Before,
    /// The object already existed with other secrets, which are now replaced.
    WithNewSecrets(ObjectPath),
    /// An object of this name already existed with a different definition, and is unchanged.
    BeforeAsAnother(ObjectPath),
}

impl CatalogObject {
    /// `table`, `materialized table`, `view` or `connection`.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Table(CatalogTable { materialized: Some(_), .. }) => "materialized table",
            Self::Table(_) => "table",
            Self::View(_) => "view",
            Self::Connection(_) => "connection",
        }
    }

    /// Whether PostgreSQL's rules apply: this is a plain table, or has a query in the PostgreSQL dialect.
    pub fn has_postgres_rules(&self) -> bool {
        matches!(self, Self::Table(table) if table.is_plain())
            || self.query().is_some_and(|(query, _)| postgres_source(query).is_some())
    }

    fn has_kind(&self, kind: DropKind) -> bool {
        matches!((self, kind), (Self::Table(_), DropKind::Table) | (Self::View(_), DropKind::View))
    }
}

/// The catalogs as one session sees them.
#[derive(Debug, Clone, PartialEq)]
pub struct Catalog {
    catalogs: BTreeMap<String, CatalogEntry>,
    temporary: BTreeMap<ObjectPath, CatalogObject>,
    current: DatabasePath,
    /// The databases that a PostgreSQL client's `search_path` selects.
    search_path: Option<Vec<String>>,
    external_changes: ExternalChanges,
    /// The cluster's catalog, while it is loaded.
    attached: Option<AttachedSnapshot>,
    /// The database of a PostgreSQL client. It stands for the current catalog, unless a catalog has that name.
    client_database: Option<String>,
    /// The tables that the current statement has read from the catalogs of connections.
    connection_tables: SharedTableCache,
    is_offline: bool,
}

impl Default for Catalog {
    fn default() -> Self {
        Self::new()
    }
}

impl Catalog {
    /// An empty `default_catalog` with an empty `default_database`.
    pub fn new() -> Self {
        Self {
            catalogs: BTreeMap::from([(DEFAULT_CATALOG.to_owned(), CatalogEntry::built_in())]),
            temporary: BTreeMap::new(),
            current: DatabasePath::of_default(DEFAULT_DATABASE),
            search_path: None,
            external_changes: ExternalChanges::default(),
            attached: None,
            client_database: None,
            connection_tables: SharedTableCache::default(),
            is_offline: false,
        }
    }

    /// Resolves a name of one to three parts to a full path.
    ///
    /// # Errors
    /// When the name has more parts, or there is no such catalog.
    pub fn path(&self, name: &ObjectName) -> Result<ObjectPath> {
        self.path_where(name, |path| self.contains(path))
    }

    /// Like [`Self::path`], but relative to the database `current`, without a search path.
    pub fn path_in(&self, current: &DatabasePath, name: &ObjectName) -> Result<ObjectPath> {
        let parts = name_parts(name)?;
        let (catalog, database, object) = match &parts[..] {
            [object] => (&current.catalog, &current.database, object),
            [database, object] => (&current.catalog, database, object),
            [first, database, object] if self.is_client_database(first) => {
                (&current.catalog, database, object)
            }
            [catalog, database, object] => (catalog, database, object),
            _ => {
                let message = format!(
                    "invalid name {name}: expected object, database.object or catalog.database.object"
                );
                return Err(SqlError::validation(message, name.span()));
            }
        };
        let catalog = &self.catalog_name_in(current, catalog);
        self.entry(catalog, name.span())?;
        let mut path =
            ObjectPath { catalog: catalog.clone(), database: database.clone(), object: object.clone() };
        // Map `public` to the default database, because PostgreSQL clients know it by that schema name.
        if catalog == DEFAULT_CATALOG && database == "public" && self.database(&path.parent()).is_none() {
            DEFAULT_DATABASE.clone_into(&mut path.database);
        }
        Ok(path)
    }

    /// Looks up a table or view without contacting an external catalog. Temporary objects hide permanent
    /// ones.
    pub fn object(&self, path: &ObjectPath) -> Option<&CatalogObject> {
        self.temporary.get(path).or_else(|| self.read(path)?.as_ref().ok().map(|defined| &defined.object))
    }

    fn permanent_entry(&self, path: &ObjectPath) -> Option<&LazyEntry> {
        self.database(&path.parent())?.objects.get(&path.object)
    }

    /// The parsed definition of a permanent table or view, or the error from parsing it.
    pub fn read(&self, path: &ObjectPath) -> Option<&Result<ParsedDefinition>> {
        self.permanent_entry(path)?.read(self, path)
    }

    /// Like [`Self::object`], but returns the object for modification.
    pub fn object_mut(&mut self, path: &ObjectPath) -> Option<&mut CatalogObject> {
        if self.temporary.contains_key(path) {
            return self.temporary.get_mut(path);
        }
        self.read(path)?;
        self.database_mut(&path.parent())?.objects.get_mut(&path.object)?.modify()
    }

    /// True for a temporary table or view.
    pub fn is_temporary(&self, path: &ObjectPath) -> bool {
        self.temporary.contains_key(path)
    }

    /// Looks up a table or view by name.
    ///
    /// # Errors
    /// When there is no such table or view, or the request to its catalog fails.
    pub fn resolve(&self, name: &ObjectName) -> Result<(ObjectPath, Cow<'_, CatalogObject>)> {
        let path = self.path(name)?;
        let object = self.find(&path, name.span())?;
        Ok((path, object))
    }

    /// Like [`Self::resolve`], but takes a full path.
    pub fn find(&self, path: &ObjectPath, span: Span) -> Result<Cow<'_, CatalogObject>> {
        if let Some(object) = self.object(path) {
            return Ok(Cow::Borrowed(object));
        }
        if let Some(Err(reason)) = self.read(path) {
            return Err(SqlError::catalog(format!("`{path}` cannot be used: {}", reason.message)).at(span));
        }
        if self.is_offline && self.connection_catalog(&path.catalog).is_some() {
            return Err(
                SqlError::catalog(format!("the columns of `{path}` are known only to its database")).at(span)
            );
        }
        let object = self.external(&path.catalog).map(|external| external.object(path, span)).transpose()?;
        object.flatten().map(Cow::Owned).ok_or_else(|| self.not_found(path, span))
    }

    /// Advice for a missing table, if its name looks like a file name or differs from an existing name only
    /// in case.
    pub fn spelling_hint(&self, path: &ObjectPath) -> Option<String> {
        let wanted = path.object.to_lowercase();
        let similar = self.names(&path.parent()).into_iter().find(|(name, _)| name.to_lowercase() == wanted);
        match similar {
            Some((name, _)) => Some(format!("; names are case-sensitive: did you mean `{name}`?")),
            None if FILE_EXTENSIONS.contains(&wanted.as_str()) => {
                Some(format!("; to read a file, quote its path: '{}.{}'", path.database, path.object))
            }
            None => None,
        }
    }

    fn not_found(&self, path: &ObjectPath, span: Span) -> SqlError {
        let hint = self.spelling_hint(path).unwrap_or_default();
        SqlError::catalog(SqlState::UndefinedTable.error(format!("table or view `{path}` does not exist")))
            .of_undefined(path, hint)
            .at(span)
    }

    /// The sorted names of a database's tables and views, each with whether it is a view. Includes temporary
    /// objects, but not the tables of an external catalog.
    pub fn names(&self, database: &(impl ToDatabasePath + ?Sized)) -> Vec<(String, bool)> {
        let database = &database.to_database_path();
        let mut names: BTreeMap<String, bool> = BTreeMap::new();
        let is_view = |object: &CatalogObject| matches!(object, CatalogObject::View(_));
        if let Some(database) = self.database(database) {
            names.extend(
                database
                    .objects
                    .list()
                    .filter(|object| !object.is_connection)
                    .map(|object| (object.name.to_owned(), object.is_view)),
            );
        }
        for (path, object) in
            self.temporary.iter().filter(|(path, _)| path.parent() == *database && !self.is_connection(path))
        {
            names.insert(path.object.clone(), is_view(object));
        }
        names.into_iter().collect()
    }

    /// Like [`Self::names`], but includes the tables of an external catalog.
    pub fn all_names(&self, database: &DatabasePath, span: Span) -> Result<Vec<(String, bool)>> {
        let mut names = BTreeMap::new();
        if let Some(external) = self.external(&database.catalog) {
            names.extend(external.tables(&database.database, span)?.into_iter().map(|name| (name, false)));
        }
        names.extend(self.names(database));
        Ok(names.into_iter().collect())
    }

    /// The sorted names of a database's views, including those of an external catalog.
    pub fn view_names(&self, database: &DatabasePath, span: Span) -> Result<Vec<String>> {
        let own_views = self.names(database).into_iter().filter(|(_, is_view)| *is_view);
        let mut names: BTreeSet<String> = own_views.map(|(name, _)| name).collect();
        if let Some(external) = self.external(&database.catalog) {
            names.extend(external.views(&database.database, span)?);
        }
        Ok(names.into_iter().collect())
    }

    /// The table that a `CREATE TABLE` declares, with LIKE applied; the types of computed columns are
    /// missing.
    ///
    /// # Errors
    /// When the declaration is not valid.
    pub fn resolve_table(&self, create: &CreateTable) -> Result<CatalogTable> {
        let mut table = match &create.like {
            None => CatalogTable::new(create)?,
            Some(like) => {
                let (_, base) = self.resolve(&like.table)?;
                let CatalogObject::Table(base) = &*base else {
                    let message = format!("LIKE needs a table; `{}` is a {}", like.table, base.kind());
                    return Err(SqlError::validation(message, like.table.span()));
                };
                let mut base = base.clone();
                base.remove_catalog_options();
                if inferred::has_physical_columns(create) {
                    base.reduce_to_template();
                }
                if create.connection.is_some() || create.options.iter().any(|(key, _)| key == "connector") {
                    base.remove_rules();
                }
                like::merge(&base, create, &like.options)?
            }
        };
        if let Some(name) = &create.connection {
            self.set_connection(&mut table, name)?;
        }
        table.check()?;
        Ok(table)
    }

    /// Adds a table. With IF NOT EXISTS, an existing table is left unchanged.
    ///
    /// # Errors
    /// When the table's name is taken or its database does not exist.
    pub fn add_table(&mut self, create: &CreateTable, table: CatalogTable) -> Result<CreateOutcome> {
        self.add(&create.name, create.temporary, create.if_not_exists, CatalogObject::Table(table))
    }

    /// Executes `CREATE TABLE` in one step, without deriving the types of computed columns.
    ///
    /// # Errors
    /// As [`Self::resolve_table`] and [`Self::add_table`].
    pub fn create_table(&mut self, create: &CreateTable) -> Result<CreateOutcome> {
        let table = self.resolve_table(create)?;
        self.add_table(create, table)
    }

    /// Executes `CREATE VIEW`. `schema` has the view's columns, if the binder has resolved them.
    ///
    /// # Errors
    /// When the view's name is taken or its database does not exist.
    pub fn create_view(&mut self, create: &CreateView, schema: Option<Vec<Field>>) -> Result<CreateOutcome> {
        self.add_view(create, CatalogView::new(create, &self.current, schema))
    }

    /// Like [`Self::create_view`], but takes a view that is already built.
    pub fn add_view(&mut self, create: &CreateView, view: CatalogView) -> Result<CreateOutcome> {
        if create.or_replace {
            let path = self.path(&create.name)?;
            if !create.temporary && self.is_from_jar(&path.catalog) {
                let construct = "CREATE OR REPLACE VIEW in a catalog from a JAR";
                return Err(SqlError::unsupported(construct, create.name.span()));
            }
            if create.temporary && matches!(self.temporary.get(&path), Some(CatalogObject::View(_))) {
                self.temporary.remove(&path);
            } else if !create.temporary && self.permanent_entry(&path).is_some_and(LazyEntry::is_view) {
                self.forget_definition(&path);
            }
        }
        self.add(&create.name, create.temporary, create.if_not_exists, CatalogObject::View(view))
    }

    fn add(
        &mut self,
        name: &ObjectName,
        temporary: bool,
        if_not_exists: bool,
        object: CatalogObject,
    ) -> Result<CreateOutcome> {
        let path = self.path(name)?;
        if !temporary {
            if let Some(external) = self.external(&path.catalog) {
                return external.add(self.external_changes, (&path, if_not_exists), &object, name.span());
            }
            self.check_database(&path.parent(), name.span())?;
        }

        let entry = self.permanent_entry(&path);
        let existing = match temporary {
            true => self.temporary.get(&path).map(CatalogObject::kind),
            false => entry.map(LazyEntry::kind),
        };
        if let Some(kind) = existing {
            // Accept an object that is identical to one that the cluster has persisted, so that a script can
            // be rerun.
            let is_persisted = !temporary && entry.is_some_and(|entry| entry.definition().is_some());
            if if_not_exists || is_persisted {
                let existing = match temporary {
                    true => self.temporary.get(&path),
                    false => self.read(&path).and_then(|read| Some(&read.as_ref().ok()?.object)),
                };
                let text = |object: &CatalogObject| object.show_create(&path, temporary);
                let stored = existing.map(text).unwrap_or_default();
                let new = text(&object);
                let difference = difference(&stored, &new)?;
                if stored == new || if_not_exists && difference == Difference::None {
                    return Ok(CreateOutcome::Before);
                }
                if if_not_exists {
                    return Ok(CreateOutcome::BeforeAsAnother(path));
                }
                // Take even unchanged secrets from the script, because a connector JAR may need them for planning.
                if difference != Difference::Other
                    && let Some(database) = self.database_mut(&path.parent())
                {
                    database.objects.insert(path.object.clone(), LazyEntry::new(object));
                    let is_same = difference == Difference::None;
                    return Ok(if is_same {
                        CreateOutcome::Before
                    } else {
                        CreateOutcome::WithNewSecrets(path)
                    });
                }
            }
            let message = SqlState::DuplicateTable
                .error(format!("the {kind} `{path}` already exists; drop it first, or use IF NOT EXISTS"));
            return Err(SqlError::catalog(message).at(name.span()));
        }
        if temporary {
            self.temporary.insert(path, object);
        } else if let Some(database) = self.database_mut(&path.parent()) {
            database.objects.insert(path.object, LazyEntry::new(object));
        }
        Ok(CreateOutcome::Now)
    }

    /// `DROP TABLE | VIEW | DATABASE | CATALOG`.
    ///
    /// # Errors
    /// When the object does not exist (and IF EXISTS is missing), is of another kind, or is in use.
    pub fn drop(&mut self, drop: &Drop) -> Result<()> {
        match drop.kind {
            DropKind::Catalog => self.drop_catalog(drop),
            DropKind::Database => self.drop_database(drop),
            DropKind::MaterializedTable => self.drop_materialized(drop),
            DropKind::Table | DropKind::View => self.drop_object(drop),
            kind => Err(SqlError::unsupported(format!("DROP {kind:?}").to_uppercase(), drop.name.span())),
        }
    }

    fn drop_object(&mut self, drop: &Drop) -> Result<()> {
        let path = self.path(&drop.name)?;
        let span = drop.name.span();
        let kind = if drop.kind == DropKind::Table { "table" } else { "view" };
        let is_temporary = self.temporary.get(&path).is_some_and(|object| object.has_kind(drop.kind));
        if drop.temporary {
            if is_temporary {
                self.temporary.remove(&path);
                return Ok(());
            }
        } else if is_temporary {
            let message =
                format!("`{path}` is a temporary {kind}; use DROP TEMPORARY {}", kind.to_uppercase());
            return Err(SqlError::catalog(message).at(span));
        } else if let Some(external) = self.external(&path.catalog) {
            if external.drop_object(self.external_changes, &path, drop.kind, span)? {
                return Ok(());
            }
        } else if self.permanent_entry(&path).is_some_and(|entry| entry.kind() == kind) {
            self.reject_materialized("DROP", &drop.name)?;
            self.forget_object(&path);
            return Ok(());
        }
        if drop.if_exists {
            return Ok(());
        }
        let temporary = if drop.temporary { "temporary " } else { "" };
        Err(SqlError::catalog(
            SqlState::UndefinedTable.error(format!("{temporary}{kind} `{path}` does not exist")),
        )
        .of_undefined(&path, String::new())
        .at(span))
    }
}

fn name_parts(name: &ObjectName) -> Result<Vec<String>> {
    let part = |part: &sqlparser::ast::ObjectNamePart| part.as_ident().map(|ident| ident.value.clone());
    let parts: Option<Vec<String>> = name.0.iter().map(part).collect();
    parts.ok_or_else(|| SqlError::validation(format!("{name} is not a valid identifier"), name.span()))
}
