//! Converts catalog objects to and from DDL statements, to persist them outside the session and to include
//! them in a job.
//!
//! Invariant: a definition that one session exports can be imported by another, which exports the same text
//! again.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;
use sqlparser::ast::Spanned;
use sqlparser::tokenizer::Span;
use streamkeeper_connectors::connections::SlotOwner;
use streamkeeper_flink_connectors::JarConnectors;
use streamkeeper_sql_expr::expr::EvalContext;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::{CreateView, Statement, parse_statement};
use streamkeeper_sql_parser::planning::bounded;
use streamkeeper_sql_planner::binder::settings::QuerySettings;
use streamkeeper_sql_planner::catalog::{
    Catalog, CatalogObject, CatalogSnapshot, CatalogView, DEFAULT_CATALOG, DEFAULT_DATABASE, Database,
    DatabasePath, Definition, DefinitionParser, ObjectPath, ParsedDefinition, permanent_path, stand_in,
};

use super::connections::{build_connection, connected};
use super::plain::PlainScope;
use super::resolver::CatalogResolver;
use super::{Result, Session, materialized, tables};
use crate::config::query_settings;

impl Session {
    /// The databases, with comment, options and grants.
    pub fn databases(&self) -> BTreeMap<String, Database> {
        self.catalog.bare_databases().map(|(name, database)| (name.to_owned(), database)).collect()
    }

    /// The permanent tables and views, by database and name.
    pub fn definitions(&self) -> BTreeMap<(String, String), Definition> {
        self.catalog
            .permanent()
            .map(|(path, definition)| ((path.database, path.object), definition))
            .collect()
    }

    /// Removes all databases, permanent tables and views, so that new definitions can be loaded.
    pub fn forget_definitions(&mut self) {
        self.catalog.forget();
        self.table_jobs.clear();
        self.plain.clear_cluster_state();
    }

    /// Removes a permanent object with its grants, whatever depends on it.
    pub fn forget_object(&mut self, path: &ObjectPath) {
        self.catalog.forget_object(path);
    }

    /// Removes only the definition of a permanent object, so that a statement can define it again.
    pub fn forget_definition(&mut self, path: &ObjectPath) {
        self.catalog.forget_definition(path);
    }

    /// Creates a database, or replaces its comment, options and grants.
    pub fn define_database(&mut self, name: &str, database: Database) {
        self.catalog.put_database(name, database);
    }

    /// Declares permanent tables and views, in any order. Each definition is parsed when a statement first
    /// uses it, and an invalid one fails only then.
    pub fn declare<'a>(&mut self, definitions: impl IntoIterator<Item = ((String, String), &'a Definition)>) {
        let parser = self.definition_parser();
        for ((database, object), definition) in definitions {
            self.catalog.tell((&database, &object), definition.clone(), parser.clone());
        }
    }

    /// Like [`Self::declare`], for all tables and views of a snapshot. The cost does not depend on their number.
    pub fn attach_catalog(&mut self, snapshot: Arc<dyn CatalogSnapshot>) {
        self.catalog.attach(snapshot, self.definition_parser());
    }

    fn definition_parser(&self) -> Arc<dyn DefinitionParser> {
        Arc::new(DefinitionReader {
            ctx: self.context(),
            jars: self.jar_connectors(),
            settings: query_settings(&self.config, self.features()),
            base_dir: self.base_dir.clone(),
        })
    }

    /// Like [`Self::declare`], but parses all definitions at once. Returns the invalid definitions with their
    /// errors. A view over missing tables is accepted, because the tables may be created later. Such a view
    /// is rejected if `strict` returns true for its name.
    pub fn define<'a>(
        &mut self,
        definitions: impl IntoIterator<Item = ((String, String), &'a Definition)>,
        strict: impl Fn(&(String, String)) -> bool,
    ) -> BTreeMap<(String, String), SqlError> {
        let definitions: BTreeMap<_, _> = definitions.into_iter().collect();
        self.declare(definitions.iter().map(|(name, definition)| (name.clone(), *definition)));
        let error_of = |name: &(String, String)| self.examine(name, strict(name)).err();
        let problems: BTreeMap<_, _> =
            definitions.into_keys().filter_map(|name| Some((name.clone(), error_of(&name)?))).collect();
        for (database, object) in problems.keys() {
            self.catalog.forget_object(&permanent_path(database, object));
        }
        problems
    }

    /// Parses a declared table or view, and returns the names of its transitive dependencies.
    ///
    /// # Errors
    /// When the definition is invalid. With `strict`, also when a dependency is missing or invalid.
    pub fn examine(
        &self,
        (database, object): &(String, String),
        strict: bool,
    ) -> Result<Vec<(String, String)>> {
        let missing = || SqlError::catalog(format!("database `{database}` does not exist"));
        let defined = self.catalog.read(&permanent_path(database, object)).ok_or_else(missing)?.as_ref();
        let ParsedDefinition { unbound, uses, .. } = defined.map_err(Clone::clone)?;
        match unbound {
            Some(reason) if strict => Err(reason.clone()),
            _ => Ok(uses.iter().map(|path| (path.database.clone(), path.object.clone())).collect()),
        }
    }

    /// The options of a table, with those of its connection. `None` unless `path` names a valid table.
    pub fn table_options(&self, path: &ObjectPath) -> Option<BTreeMap<String, String>> {
        let CatalogObject::Table(table) = self.catalog.object(path)? else { return None };
        let table = connected(&self.catalog, table, &SlotOwner::default(), Span::empty()).ok()?;
        Some(table.options.iter().cloned().collect())
    }

    /// The statements that recreate all tables and views that the current statement has resolved, in
    /// dependency order. Temporary objects are included. The list ends by selecting the current database.
    pub(super) fn required_definitions(&self) -> Vec<String> {
        let lookups = self.lookups.lock();
        let object_paths = &lookups.object_paths;
        let mut seen = BTreeSet::new();
        // Reverse the lookups to get a dependency order, because a view's dependencies are always resolved
        // after the view.
        let in_dependency_order = object_paths.iter().rev().filter(|path| seen.insert(*path));
        let files: BTreeMap<_, _> = lookups
            .files
            .iter()
            .map(|(path, (table, _))| (path, CatalogObject::Table(table.clone())))
            .collect();
        let object =
            |path| files.get(path).map(Cow::Borrowed).or_else(|| self.catalog.find(path, Span::empty()).ok());
        let objects: Vec<_> = in_dependency_order
            .filter(|path| !self.catalog.is_connection(path))
            .filter_map(|path| Some((path, object(path)?)))
            .collect();

        let current_database = self.catalog.current();
        let mut databases: BTreeSet<DatabasePath> = objects.iter().map(|(path, _)| path.parent()).collect();
        databases.insert(current_database.clone());
        let default_database = DatabasePath::of_default(DEFAULT_DATABASE);

        let mut current = default_database.clone();
        let mut body = Vec::new();
        for (path, object) in objects {
            if let CatalogObject::View(view) = &*object {
                databases.insert(view.database.clone());
                push_use_statement(&mut current, &view.database, &mut body);
            }
            let temporary = files.contains_key(path) || self.catalog.is_temporary(path);
            body.push(match &*object {
                CatalogObject::Table(table) => match lookups.plain_tables.get(path) {
                    Some(storage) => table.stored_in(*storage).show_create(path, temporary),
                    None if lookups.snapshot_tables.contains(path) => {
                        table.for_snapshot_readers().show_create(path, temporary)
                    }
                    // Binding has reported an invalid connection.
                    None => connected(&self.catalog, table, &lookups.slot_owner, Span::empty())
                        .unwrap_or(Cow::Borrowed(table))
                        .for_readers()
                        .show_create(path, temporary),
                },
                other => other.show_create(path, temporary),
            });
        }
        push_use_statement(&mut current, current_database, &mut body);

        let functions = self.context().functions;
        let connectors = self.jar_connectors();
        let connector_jars =
            if connectors.is_used() { Some(connectors.settings().jars.as_slice()) } else { None };
        databases.remove(&default_database);

        // The job replaces each catalog with an in-memory one of the same name, which holds the current table
        // definitions.
        let catalogs: BTreeSet<&str> = databases
            .iter()
            .map(|path| path.catalog.as_str())
            .filter(|name| *name != DEFAULT_CATALOG)
            .collect();
        let database = |path: &DatabasePath| match path.catalog.as_str() {
            DEFAULT_CATALOG => format!("CREATE DATABASE {}", ObjectPath::quoted_database(&path.database)),
            _ => format!("CREATE DATABASE IF NOT EXISTS {}", path.quoted()),
        };
        let catalogs = catalogs.into_iter().map(stand_in);
        catalogs
            .chain(databases.iter().map(database))
            .chain(functions.statements(connector_jars))
            .chain(self.models.statements())
            .chain(body)
            .collect()
    }
}

/// Parses the definitions in a persisted catalog.
struct DefinitionReader {
    ctx: EvalContext,
    jars: Arc<JarConnectors>,
    settings: QuerySettings,
    /// The directory against which relative paths are resolved.
    base_dir: PathBuf,
}

impl DefinitionParser for DefinitionReader {
    fn define(
        &self,
        catalog: &Catalog,
        path: &ObjectPath,
        definition: &Definition,
    ) -> Result<ParsedDefinition> {
        bounded(|| self.read(catalog, path, definition))?
    }
}

impl DefinitionReader {
    fn read(
        &self,
        catalog: &Catalog,
        path: &ObjectPath,
        definition: &Definition,
    ) -> Result<ParsedDefinition> {
        let statement = parse_statement(&definition.statement)?.node;
        let (is_view, declared_name, temporary) = match &statement {
            Statement::CreateTable(create) if create.like.is_some() => {
                return Err(SqlError::catalog(
                    "a stored table definition must list all its columns and cannot use LIKE",
                ));
            }
            Statement::CreateTable(create) => (false, &create.name.0, create.temporary),
            Statement::CreateMaterializedTable(create) => (false, &create.table.name.0, false),
            Statement::CreateView(create) => (true, &create.name, create.temporary),
            Statement::CreateConnection(create) => (false, &create.name, create.temporary),
            _ => return Err(SqlError::catalog("the stored statement is not CREATE TABLE or CREATE VIEW")),
        };

        if is_view != definition.is_view || temporary {
            let kind = if definition.is_view { "CREATE VIEW" } else { "CREATE TABLE" };
            return Err(SqlError::catalog(format!(
                "the stored statement is not a {kind} for a permanent object"
            )));
        }
        let declared_path = catalog.path_in(&path.parent(), declared_name)?;
        if declared_path != *path {
            let message = format!(
                "the stored statement defines {declared_path}, not {}.{}",
                path.database, path.object
            );
            return Err(SqlError::catalog(message).at(declared_name.span()));
        }

        let ctx = EvalContext { database: definition.database.clone(), ..self.ctx.clone() };
        match &statement {
            Statement::CreateTable(create) => {
                let table = tables::build_catalog_table(catalog, create, &ctx, &self.jars)?;
                Ok(ParsedDefinition { object: CatalogObject::Table(table), unbound: None, uses: Vec::new() })
            }
            Statement::CreateMaterializedTable(create) => {
                let table = materialized::build_catalog_table(
                    catalog,
                    create,
                    DatabasePath::of_default(&ctx.database),
                    &ctx,
                    &self.jars,
                )?;
                Ok(ParsedDefinition { object: CatalogObject::Table(table), unbound: None, uses: Vec::new() })
            }
            Statement::CreateView(create) => Ok(self.parse_view(catalog, create, &ctx)),
            Statement::CreateConnection(create) => {
                let object = CatalogObject::Connection(build_connection(catalog, create)?);
                Ok(ParsedDefinition { object, unbound: None, uses: Vec::new() })
            }
            _ => Err(SqlError::catalog("the stored statement is not CREATE TABLE or CREATE VIEW")),
        }
    }

    fn parse_view(&self, catalog: &Catalog, create: &CreateView, ctx: &EvalContext) -> ParsedDefinition {
        let lookups = Mutex::default();
        let base_database = DatabasePath::of_default(&ctx.database);
        let names = CatalogResolver {
            catalog,
            ctx,
            jars: Arc::clone(&self.jars),
            streams: &[],
            lookups: &lookups,
            base_dir: &self.base_dir,
            base_database: Some(&base_database),
            client_database: None,
            has_transaction_time: false,
            reads_changelogs: false,
            is_confined: false,
            grantee: None,
            plain: PlainScope::CLUSTER,
            settings: self.settings,
            has_dead_letters: false,
            fixtures: None,
        };
        let (schema, unbound) = match super::create::view_fields(create, &names, ctx) {
            Ok(fields) => (Some(fields), None),
            Err(reason) => (None, Some(reason)),
        };
        let uses = std::mem::take(&mut lookups.lock().object_paths);
        let follows_database = uses.iter().any(|path| catalog.is_connection(path));
        let object = CatalogObject::View(CatalogView {
            follows_database,
            ..CatalogView::new(create, &base_database, schema)
        });
        let needs_database =
            catalog.is_offline() && uses.last().is_some_and(|path| catalog.is_connection(path));
        ParsedDefinition { object, unbound: unbound.filter(|_| !needs_database), uses }
    }
}

/// Appends a USE statement, unless `database` is already current.
fn push_use_statement(current: &mut DatabasePath, database: &DatabasePath, statements: &mut Vec<String>) {
    if current != database {
        let is_same_catalog = current.catalog == database.catalog;
        let name =
            if is_same_catalog { ObjectPath::quoted_database(&database.database) } else { database.quoted() };
        statements.push(format!("USE {name}"));
        current.clone_from(database);
    }
}
