//! Replaces what only servers know. Catalogs and connections become in-memory catalogs, and the SQL files in
//! `tests/` declare their tables.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::rc::Rc;

use sqlparser::ast::{Ident, ObjectName};
use sqlparser::tokenizer::{Location, Span};
use streamkeeper_sql::session::Session;
use streamkeeper_sql_parser::parser::{CreateTable, Dialect, Statement, parse_statement};
use streamkeeper_sql_planner::catalog::{DEFAULT_CATALOG, ObjectPath};

use crate::Failure;
use crate::project::{Content, Project, default_path};
use crate::script::{Script, read_script};

const CONNECTOR: &str = "connector";
const IN_MEMORY: &str = "generic_in_memory";

type Options = Vec<(String, String)>;

/// A CREATE TABLE in `tests/`.
struct Declaration {
    script: Rc<Script>,
    position: usize,
    create: CreateTable,
}

/// The tables that the tests declare, and the servers of the project.
pub(super) struct Declarations {
    tables: BTreeMap<ObjectPath, Declaration>,
    /// The options of the project's connections and catalogs, by their unqualified names.
    connections: BTreeMap<String, Options>,
    catalogs: BTreeMap<String, Options>,
}

fn option<'a>(options: &'a Options, key: &str) -> Option<&'a String> {
    options.iter().find(|(name, _)| name == key).map(|(_, value)| value)
}

fn unqualified(name: &ObjectName) -> String {
    name.0.last().and_then(|part| part.as_ident()).map(|name| name.value.clone()).unwrap_or_default()
}

fn quoted(parts: &[&String]) -> ObjectName {
    ObjectName::from(Vec::from_iter(parts.iter().map(|part| Ident::with_quote('`', *part))))
}

fn execute(statement: &str, session: &mut Session) -> Result<(), Failure> {
    let result = parse_statement(statement).and_then(|statement| session.execute(&statement.node));
    result.map(|_| ()).map_err(|error| Failure::usage(error.message))
}

impl Declarations {
    /// Reads the SQL files of `tests/`.
    pub(super) fn read(project: &Project, files: &[PathBuf]) -> Result<Self, Failure> {
        let mut declarations =
            Self { tables: BTreeMap::new(), connections: BTreeMap::new(), catalogs: BTreeMap::new() };
        for object in &project.objects {
            let Content::Sql(sql) = &object.content else { continue };
            match sql.statement() {
                Statement::CreateConnection(create) => {
                    declarations.connections.insert(unqualified(&create.name), create.options.clone());
                }
                Statement::CreateCatalog { name, options, connection, .. } => {
                    let options = declarations.with_connection(options, connection.as_ref(), "type");
                    declarations.catalogs.insert(name.value.clone(), options);
                }
                _ => {}
            }
        }

        for path in files {
            let name = path.display().to_string();
            let text = project.variables.expand_sql(&read_script(Some(path), None)?.0, &name)?;
            let script = Rc::new(Script::parse((text, Some(name.clone())), Dialect::Flink, None)?);
            for (position, statement) in script.statements.iter().enumerate() {
                let invalid = |reason: &str| Failure::usage(format!("{name}:{}: {reason}", statement.line));
                let create = match &statement.node {
                    Statement::CreateTable(create) if create.as_query.is_none() => (**create).clone(),
                    _ => {
                        return Err(invalid(
                            "a SQL file in tests/ can only have CREATE TABLE, without a query",
                        ));
                    }
                };
                let table = default_path(&create.name);
                let declaration = Declaration { script: script.clone(), position, create };
                if declarations.tables.insert(table, declaration).is_some() {
                    return Err(invalid("this table is already declared in tests/"));
                }
            }
        }
        Ok(declarations)
    }

    /// The declared tables.
    pub(super) fn paths(&self) -> impl Iterator<Item = &ObjectPath> {
        self.tables.keys()
    }

    /// Creates an empty catalog for each connection and catalog, so that no name leads to a server.
    pub(super) fn create_catalogs(&self, session: &mut Session) -> Result<(), Failure> {
        let declared = self.paths().map(|table| &table.catalog).filter(|name| *name != DEFAULT_CATALOG);
        for name in self.connections.keys().chain(self.catalogs.keys()).chain(declared) {
            let database = self.catalogs.get(name).and_then(|options| option(options, "default-database"));
            let database = database.map_or("default", String::as_str).replace('\'', "''");
            let options = format!("'type' = '{IN_MEMORY}', 'default-database' = '{database}'");
            execute(&format!("CREATE CATALOG IF NOT EXISTS {} WITH ({options})", quoted(&[name])), session)?;
        }
        Ok(())
    }

    /// Creates the database of a declared table or of one in a replaced catalog, which a server would have.
    pub(super) fn create_database(&self, table: &ObjectPath, session: &mut Session) -> Result<(), Failure> {
        if !self.tables.contains_key(table) && !self.catalogs.contains_key(&table.catalog) {
            return Ok(());
        }
        execute(&format!("CREATE DATABASE IF NOT EXISTS {}", table.parent().quoted()), session)
    }

    /// Creates a declared table, and returns whether there is one. A declaration without options takes those of
    /// the project's table.
    pub(super) fn create_table(
        &self,
        path: &ObjectPath,
        in_project: Option<&CreateTable>,
        session: &mut Session,
    ) -> Result<bool, Failure> {
        let Some(Declaration { script, position, create }) = self.tables.get(path) else { return Ok(false) };
        let mut create = create.clone();
        create.name.0 = quoted(&[&path.catalog, &path.database, &path.object]);
        if let Some(table) = in_project.filter(|_| create.options.is_empty() && create.connection.is_none()) {
            create.options.clone_from(&table.options);
            create.connection.clone_from(&table.connection);
        }

        let written = &script.statements[*position];
        let start = Location::new(written.line, written.column);
        let result = session.execute(&self.self_contained(path, &create));
        let located = result.map_err(|error| error.at(Span::new(start, start)));
        located.map(|_| true).map_err(|error| script.rejection(error, written, session))
    }

    /// The statement for a table that names the connector of its connection or catalog itself.
    pub(super) fn self_contained(&self, path: &ObjectPath, create: &CreateTable) -> Statement {
        let mut options = self.with_connection(&create.options, create.connection.as_ref(), CONNECTOR);
        let server = self.catalogs.get(&path.catalog).or(self.connections.get(&path.catalog));
        let connector = server.and_then(|server| option(server, "type")).filter(|kind| *kind != IN_MEMORY);
        if path.catalog != DEFAULT_CATALOG && option(&options, CONNECTOR).is_none() {
            options.extend(connector.map(|connector| (CONNECTOR.to_owned(), connector.clone())));
        }
        // The session rejects a connection that the project lacks.
        let connection =
            create.connection.clone().filter(|name| !self.connections.contains_key(&unqualified(name)));
        Statement::CreateTable(Box::new(CreateTable { options, connection, ..create.clone() }))
    }

    /// Adds the options of a connection that `options` lack. Its type becomes the option `type_key`.
    fn with_connection(&self, options: &Options, connection: Option<&ObjectName>, type_key: &str) -> Options {
        let mut merged = options.clone();
        for (key, value) in
            connection.and_then(|name| self.connections.get(&unqualified(name))).into_iter().flatten()
        {
            let key = if key == "type" { type_key } else { key };
            if option(&merged, key).is_none() {
                merged.push((key.to_owned(), value.clone()));
            }
        }
        merged
    }
}
