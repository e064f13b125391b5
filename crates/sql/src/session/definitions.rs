//! Converts catalog objects to and from DDL statements, to persist them outside the session and to include
//! them in a job.
//!
//! Invariant: a definition that one session exports can be imported by another, which exports the same text
//! again.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use sqlparser::ast::Spanned;
use sqlparser::tokenizer::Span;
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

use super::plain::PlainScope;
use super::tables::CatalogResolver;
use super::{Result, Session, materialized, tables};
use crate::config::query_settings;

impl Session {
    /// The databases, with comment and options.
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

    /// Creates a database, or replaces its comment and options.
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

    /// The statements that recreate all tables and views that the current statement has resolved, in
    /// dependency order. Temporary objects are included. The list ends by selecting the current database.
    pub(super) fn required_definitions(&self) -> Vec<String> {
        let lookups = super::lock_lookups(&self.lookups);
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
        let objects: Vec<_> = in_dependency_order.filter_map(|path| Some((path, object(path)?))).collect();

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
                    None => table.for_readers().show_create(path, temporary),
                },
                CatalogObject::View(view) => view.show_create(path, temporary),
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
            reads_changelogs: false,
            is_confined: false,
            plain: PlainScope::CLUSTER,
            settings: self.settings,
            has_dead_letters: false,
        };
        let (schema, unbound) = match super::create::view_fields(create, &names, ctx) {
            Ok(fields) => (Some(fields), None),
            Err(reason) => (None, Some(reason)),
        };
        let object = CatalogObject::View(CatalogView::new(create, &base_database, schema));
        let uses = std::mem::take(&mut super::lock_lookups(&lookups).object_paths);
        ParsedDefinition { object, unbound, uses }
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

#[cfg(test)]
mod tests {
    use streamkeeper_sql_parser::parser::parse_script;

    use super::*;
    use crate::config;
    use crate::session::StatementResult;

    fn run(session: &mut Session, script: &str) -> Vec<StatementResult> {
        let statements = parse_script(script).expect("SQL");
        statements.iter().map(|statement| session.execute(&statement.node).expect("valid")).collect()
    }

    const OBJECTS: &str = "
        CREATE DATABASE `o'db` COMMENT 'it''s' WITH ('a' = 'b');
        CREATE TABLE a (
            id BIGINT NOT NULL, name VARCHAR(10) COMMENT 'a ''name''', at TIMESTAMP_LTZ(3), r ROW<x INT, y ARRAY<STRING>>,
            m MAP<STRING, DECIMAL(10, 2)>, twice AS id * 2, p AS PROCTIME(),
            WATERMARK FOR at AS at - INTERVAL '5' SECOND, PRIMARY KEY (id) NOT ENFORCED
        ) COMMENT 'c' WITH ('connector' = 'filesystem', 'path' = 'src', 'format' = 'json');
        CREATE VIEW v (n, x) COMMENT 'w' AS SELECT name, r.x FROM a WHERE id > 1 OR name LIKE 'it''s%';
        USE `o'db`;
        CREATE TABLE b (n STRING, x INT) WITH ('connector' = 'blackhole');
        CREATE VIEW u AS SELECT * FROM default_database.v;
        CREATE VIEW aa AS SELECT n FROM u";

    #[test]
    fn exported_definitions_round_trip_through_another_session() {
        let mut first = Session::new(config::new());
        run(&mut first, OBJECTS);
        let databases = first.databases();
        let definitions = first.definitions();
        assert_eq!(definitions.len(), 5);

        let mut second = Session::new(config::new());
        for (name, database) in &databases {
            second.define_database(name, database.clone());
        }
        let by_name = definitions.iter().map(|(name, definition)| (name.clone(), definition));
        assert!(second.define(by_name.clone(), |_| true).is_empty());
        assert_eq!(second.definitions(), definitions);

        second.forget_definitions();
        assert!(second.definitions().is_empty() && !second.databases().contains_key("o'db"));
        databases.iter().for_each(|(name, database)| second.define_database(name, database.clone()));
        assert!(second.define(by_name, |_| true).is_empty());
        assert_eq!((second.databases(), second.definitions()), (databases, definitions.clone()));

        // A script may recreate an identical table that another session has persisted.
        run(&mut second, "CREATE TABLE c (n INT) WITH ('connector' = 'blackhole')");
        let twice =
            parse_statement("CREATE TABLE c (n INT) WITH ('connector' = 'blackhole')").expect("valid");
        assert!(second.execute(&twice.node).is_err(), "creating a table twice in one session must fail");

        let stored = second.definitions();
        let mut third = Session::new(config::new());
        third.declare(
            stored.iter().filter(|(name, _)| name.1 == "c").map(|(name, stored)| (name.clone(), stored)),
        );
        run(&mut third, "CREATE TABLE c (n INT) WITH ('connector' = 'blackhole')");
        let another =
            parse_statement("CREATE TABLE c (n STRING) WITH ('connector' = 'blackhole')").expect("valid");
        assert!(third.execute(&another.node).is_err());

        assert_eq!(second.catalog.current().database, DEFAULT_DATABASE);
    }

    #[test]
    fn job_definitions_include_only_its_transitive_dependencies() {
        let script = "CREATE TABLE not_needed (n STRING) WITH ('connector' = 'blackhole');
            CREATE TEMPORARY VIEW t AS SELECT n FROM aa UNION ALL SELECT n FROM u";
        let insert = "INSERT INTO b (n) SELECT n FROM t";

        let mut session = Session::new(config::new());
        let Some(StatementResult::Job(job)) =
            run(&mut session, &format!("{OBJECTS}; {script}; {insert}")).pop()
        else {
            panic!("a job")
        };

        let mut first_lines: Vec<&str> =
            job.definitions.iter().filter_map(|text| text.lines().next()).collect();
        first_lines.sort_unstable();
        let db = "`default_catalog`.`o'db`";
        let expected = [
            "CREATE DATABASE `o'db`".to_owned(),
            "CREATE TABLE `default_catalog`.`default_database`.`a` (".into(),
            format!("CREATE TABLE {db}.`b` ("),
            format!("CREATE TEMPORARY VIEW {db}.`t` ("),
            "CREATE VIEW `default_catalog`.`default_database`.`v` (".into(),
            format!("CREATE VIEW {db}.`aa` ("),
            format!("CREATE VIEW {db}.`u` ("),
        ];
        first_lines.retain(|head| !head.starts_with("USE"));
        assert_eq!(first_lines, expected);

        let text = format!("{}; {insert}", job.definitions.join(";\n"));
        let Some(StatementResult::Job(again)) = run(&mut Session::new(config::new()), &text).pop() else {
            panic!("the definitions did not produce a job: {text}")
        };
        assert_eq!(again.definitions, job.definitions);
    }

    #[test]
    fn declared_definitions_are_parsed_lazily_and_exported_unchanged() {
        let definition = |is_view, statement: &str| Definition {
            is_view,
            statement: statement.into(),
            database: DEFAULT_DATABASE.into(),
        };
        let name = |name: &str| (DEFAULT_DATABASE.to_owned(), name.to_owned());
        let definitions = BTreeMap::from([
            (name("t"), definition(false, "create table t (a int) with ('connector' = 'datagen')")),
            (name("v"), definition(true, "create view v as select a from t")),
            (name("garbage"), definition(false, "CREATE TABLE garbage (")),
            (name("itself"), definition(true, "CREATE VIEW itself AS SELECT * FROM itself")),
        ]);

        let mut session = Session::new(config::new());
        session.declare(definitions.iter().map(|(name, definition)| (name.clone(), definition)));
        let execute = |session: &mut Session, statement: &str| {
            let statement = parse_script(statement).expect("SQL").remove(0);
            session.execute(&statement.node).map(drop).map_err(|error| error.message)
        };

        assert_eq!(execute(&mut session, "DESCRIBE v"), Ok(()));
        assert_eq!(session.definitions(), definitions, "parsing must not change the definitions");

        let error =
            execute(&mut session, "SELECT * FROM garbage").expect_err("the stored definition is invalid");
        assert!(error.contains("garbage") && error.contains("cannot be used"), "{error}");
        assert!(execute(&mut session, "SELECT * FROM itself").is_err());
        assert!(execute(&mut session, "CREATE TABLE v (a INT) WITH ('connector' = 'print')").is_err());

        assert_eq!(execute(&mut session, "ALTER TABLE t RENAME TO s"), Ok(()));
        assert_eq!(execute(&mut session, "DROP TABLE garbage"), Ok(()));
        let now = session.definitions();
        assert!(now[&name("s")].statement.contains("`s`") && !now.contains_key(&name("garbage")), "{now:?}");
        assert_eq!(now[&name("v")], definitions[&name("v")]);
        assert!(
            session.examine(&name("v"), true).is_ok(),
            "the view was parsed before its table was renamed"
        );
    }

    #[test]
    fn invalid_definitions_are_reported_and_a_view_may_precede_its_tables() {
        let definition = |is_view, statement: &str| Definition {
            is_view,
            statement: statement.into(),
            database: DEFAULT_DATABASE.into(),
        };
        let name = |name: &str| (DEFAULT_DATABASE.to_owned(), name.to_owned());
        let definitions = BTreeMap::from([
            (name("garbage"), definition(false, "CREATE TABLE garbage (")),
            (name("other"), definition(false, "CREATE TABLE another (a INT) WITH ('connector' = 'print')")),
            (name("kind"), definition(true, "CREATE TABLE kind (a INT) WITH ('connector' = 'print')")),
            (name("drop"), definition(false, "DROP TABLE drop")),
            (name("early"), definition(true, "CREATE VIEW early AS SELECT a FROM missing")),
            (name("checked"), definition(true, "CREATE VIEW checked AS SELECT a FROM missing")),
        ]);

        let mut session = Session::new(config::new());
        let by_name = definitions.iter().map(|(name, definition)| (name.clone(), definition));
        let problems = session.define(by_name, |name| name.1 == "checked");

        let invalid: Vec<&str> = problems.keys().map(|(_, name)| name.as_str()).collect();
        assert_eq!(invalid, ["checked", "drop", "garbage", "kind", "other"]);
        assert_eq!(session.definitions().len(), 1);
    }
}
