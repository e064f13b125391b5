//! Loads and exports the part of `default_catalog` that a cluster persists: databases, and permanent tables
//! and views.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sqlparser::ast::Query;
use streamkeeper_queryable::TableName;
use streamkeeper_sql_parser::parser::{CreateView, to_sql};
use streamkeeper_types::schema::Field;

use super::lazy_entry::{Definition, DefinitionParser, LazyEntry};
use super::objects::{AttachedSnapshot, CatalogSnapshot, ListedObject};
use super::{
    Catalog, CatalogObject, CatalogView, DEFAULT_CATALOG, DEFAULT_DATABASE, Database, DatabasePath, Grants,
    ObjectPath, show,
};

impl ObjectPath {
    /// The name of a database in backquotes.
    pub fn quoted_database(database: &str) -> String {
        show::quoted_name(database)
    }
}

impl CatalogObject {
    /// The query of a view or materialized table, and the database of its unqualified names.
    pub fn query(&self) -> Option<(&Query, &DatabasePath)> {
        match self {
            Self::View(view) => Some((&view.query, &view.database)),
            Self::Connection(_) => None,
            Self::Table(table) => {
                table.materialized.as_ref().map(|definition| (&*definition.query, &definition.database))
            }
        }
    }

    /// The statement that creates the object, with its secrets.
    pub fn show_create(&self, path: &ObjectPath, temporary: bool) -> String {
        match self {
            Self::Table(table) => table.show_create(path, temporary),
            Self::View(view) => view.show_create(path, temporary),
            Self::Connection(connection) => connection.to_statement(path, temporary).to_string(),
        }
    }
}

impl CatalogView {
    /// The view that `create` declares in `database`. `schema` has its columns, if the binder has resolved
    /// them.
    pub fn new(create: &CreateView, database: &DatabasePath, schema: Option<Vec<Field>>) -> Self {
        Self {
            text: to_sql(&*create.query),
            query: create.query.clone(),
            columns: create.columns.iter().map(|c| c.value.clone()).collect(),
            comment: create.comment.clone(),
            database: database.clone(),
            needs_session: database.catalog != DEFAULT_CATALOG,
            follows_database: false,
            schema,
        }
    }
}

impl Catalog {
    fn default_databases(&self) -> impl Iterator<Item = (&String, &Database)> {
        self.catalogs.get(DEFAULT_CATALOG).into_iter().flat_map(|entry| &entry.databases)
    }

    fn default_databases_mut(&mut self) -> &mut BTreeMap<String, Database> {
        &mut self
            .catalogs
            .entry(DEFAULT_CATALOG.to_owned())
            .or_insert_with(super::CatalogEntry::built_in)
            .databases
    }

    /// The databases of the default catalog, without their tables and views.
    pub fn bare_databases(&self) -> impl Iterator<Item = (&str, Database)> {
        self.default_databases().map(|(name, database)| {
            let comment = database.comment.clone();
            let options = database.options.clone();
            let grants = database.grants.clone();
            (name.as_str(), Database { comment, options, grants, ..Database::default() })
        })
    }

    /// Creates a database, or replaces its comment, options and grants. Its tables and views are retained.
    pub fn put_database(&mut self, name: &str, database: Database) {
        let stored = self.default_databases_mut().entry(name.to_owned()).or_default();
        stored.comment = database.comment;
        stored.options = database.options;
        stored.grants = database.grants;
    }

    /// Removes the databases and permanent objects of the default catalog, except for views that depend on
    /// this session.
    pub fn forget(&mut self) {
        self.attached = None;
        let databases = self.default_databases_mut();
        for database in databases.values_mut() {
            database.objects.retain_session_views();
            database.grants = Grants::default();
        }
        databases.retain(|_, database| !database.objects.is_empty());
        databases.entry(DEFAULT_DATABASE.to_owned()).or_default();
    }

    /// Adds the tables and views of a snapshot to the existing databases, without copying them.
    pub fn attach(&mut self, snapshot: Arc<dyn CatalogSnapshot>, parser: Arc<dyn DefinitionParser>) {
        let attached = AttachedSnapshot { snapshot, parser };
        for (name, database) in self.default_databases_mut() {
            database.objects.attach(attached.clone(), name);
        }
        self.attached = Some(attached);
    }

    /// The [attached](Self::attach) snapshot, without the session's changes.
    pub fn snapshot(&self) -> Option<&dyn CatalogSnapshot> {
        self.attached.as_ref().map(|attached| &*attached.snapshot)
    }

    /// The warning for a read of this table, if it is a stale materialized table.
    pub fn stale_notice(&self, table: &TableName) -> Option<String> {
        let reason = self.snapshot()?.stale_reason(table)?;
        Some(format!("materialized table `{table}` is stale: {reason}"))
    }

    /// The objects of a database that the session may have created, altered or dropped since it attached a snapshot.
    /// `None` if it has created or dropped the database itself.
    pub fn changed_names(&self, database: &str) -> Option<&BTreeSet<String>> {
        self.database(&DatabasePath::of_default(database))?.objects.changed_names()
    }

    /// Whether a permanent table or view exists, valid or not.
    pub fn has_permanent(&self, path: &ObjectPath) -> bool {
        self.permanent_entry(path).is_some()
    }

    /// The permanent tables and views of all databases that have this name, ignoring case.
    pub fn permanent_ignoring_case(&self, name: &str) -> BTreeSet<ObjectPath> {
        let stored = self.snapshot().map(|snapshot| snapshot.names_ignoring_case(name)).unwrap_or_default();
        let mut paths: BTreeSet<_> =
            stored.iter().map(|(database, name)| permanent_path(database, name)).collect();
        paths.retain(|path| self.has_permanent(path));

        let lower_case = name.to_lowercase();
        for (database, content) in self.default_databases() {
            let own = content.objects.own().keys().filter(|own| own.to_lowercase() == lower_case);
            paths.extend(own.map(|own| permanent_path(database, own)));
        }
        paths
    }

    /// The definitions of the permanent tables and views. Invalid objects are omitted.
    pub fn permanent(&self) -> impl Iterator<Item = (ObjectPath, Definition)> {
        self.permanent_where(|_| true)
    }

    /// Like [`Self::permanent`], for the selected objects.
    pub fn permanent_where(
        &self,
        is_selected: fn(&ListedObject<'_>) -> bool,
    ) -> impl Iterator<Item = (ObjectPath, Definition)> {
        let paths = self.default_databases().flat_map(move |(database, content)| {
            let names: BTreeSet<&str> =
                content.objects.list().filter(is_selected).map(|object| object.name).collect();
            names.into_iter().map(move |name| permanent_path(database, name))
        });
        paths.filter_map(|path| self.definition(&path).map(|definition| (path, definition)))
    }

    /// The definition of a permanent table or view, unless a cluster cannot store it.
    pub fn definition(&self, path: &ObjectPath) -> Option<Definition> {
        let entry = self.permanent_entry(path)?;
        if let Some(definition) = entry.definition() {
            return Some(definition.clone());
        }
        if entry.needs_session() {
            return None;
        }

        let object = &entry.read(self, path)?.as_ref().ok()?.object;
        let (is_view, database) = match object {
            CatalogObject::Table(table) => (
                false,
                table
                    .materialized
                    .as_ref()
                    .map_or(&path.database, |materialized| &materialized.database.database)
                    .clone(),
            ),
            CatalogObject::View(view) => (true, view.database.database.clone()),
            CatalogObject::Connection(_) => (false, path.database.clone()),
        };

        Some(Definition { is_view, statement: object.show_create(path, false), database })
    }

    /// Registers the stored definition of a permanent table or view, which `parser` parses on first access.
    /// Returns false if the database does not exist.
    pub fn tell(
        &mut self,
        (database, object): (&str, &str),
        definition: Definition,
        parser: Arc<dyn DefinitionParser>,
    ) -> bool {
        let Some(stored) = self.default_databases_mut().get_mut(database) else { return false };
        stored.objects.insert(object.to_owned(), LazyEntry::from_definition(definition, parser));
        true
    }

    /// Removes a permanent table or view, with its grants.
    pub fn forget_object(&mut self, path: &ObjectPath) {
        self.forget_definition(path);
        self.take_grants(path);
    }

    /// Removes a permanent table or view that the caller defines again, and retains its grants.
    pub fn forget_definition(&mut self, path: &ObjectPath) {
        if let Some(database) = self.database_mut(&path.parent()) {
            database.objects.remove(&path.object);
        }
    }
}

/// The full path of a permanent object in the default catalog.
pub fn permanent_path(database: &str, object: &str) -> ObjectPath {
    ObjectPath { catalog: DEFAULT_CATALOG.into(), database: database.into(), object: object.into() }
}
