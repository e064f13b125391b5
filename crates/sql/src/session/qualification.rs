//! Qualifies the names in a PostgreSQL client's statement, where its search path must not decide their meaning later.
//!
//! ```text
//! SET search_path = app, shared
//! CREATE VIEW v AS SELECT * FROM t      becomes      CREATE VIEW app.v AS SELECT * FROM shared.t
//! ```
//!
//! A new object goes to the first schema, even if a later one has that name. Views and jobs are planned again from
//! their text, by sessions without this search path.

use sqlparser::ast::{Ident, ObjectName, Query, Spanned};
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::postgres::rules::is_rule_option;
use streamkeeper_sql_parser::parser::{
    AlterMaterializedTable, AlterView, CreateTable, CreateView, Insert, QueryText, Statement, postgres_source,
};
use streamkeeper_sql_planner::catalog::{DEFAULT_CATALOG, DatabasePath, ObjectPath, TEMPORARY_DATABASE};

use super::{Result, Session};

fn qualified_name(path: &ObjectPath, written: &ObjectName) -> ObjectName {
    let part = |part: &String| Ident::with_quote_and_span('`', written.span(), part);
    ObjectName::from([&path.catalog, &path.database, &path.object].map(part).to_vec())
}

/// Whether a statement declares a table without a connector.
fn declares_plain_table(create: &CreateTable) -> bool {
    create.connection.is_none()
        && create.like.is_none()
        && create.options.iter().all(|(key, _)| is_rule_option(key))
}

impl Session {
    /// Whether [`Self::qualified`] can change a statement. This does not need the cluster's tables.
    pub fn needs_qualification(&self, statement: &Statement) -> bool {
        match statement {
            _ if self.catalog.search_path().is_none() => false,
            Statement::CreateTable(_)
            | Statement::CreateView(_)
            | Statement::CreateMaterializedTable(_)
            | Statement::CreateConnection(_) => true,
            Statement::Insert(_)
            | Statement::StatementSet(_)
            | Statement::AlterView { .. }
            | Statement::AlterMaterializedTable { .. } => !self.searches_only_current_database(),
            Statement::Execute(inner) => self.needs_qualification(inner),
            _ => false,
        }
    }

    fn searches_only_current_database(&self) -> bool {
        self.catalog.search_path().is_some_and(|listed| listed == [&*self.catalog.current().database])
            && self.catalog.temporary_objects().all(|(path, _)| path.database != TEMPORARY_DATABASE)
    }

    /// Returns a statement with the same meaning that does not depend on the search path, if it creates an object,
    /// stores a query or starts a job.
    ///
    /// # Errors
    /// When there is no schema for a new object, or a query reads a missing table.
    pub fn qualified(&self, statement: &Statement) -> Result<Statement> {
        self.reset_statement_state();
        let mut statement = statement.clone();
        let writes_plain_table = self.writes_plain_table(&statement);
        match &mut statement {
            _ if writes_plain_table => {}
            Statement::CreateTable(create) => self.qualify_table(create)?,
            Statement::CreateView(create) => self.qualify_view(create)?,
            Statement::CreateMaterializedTable(create) => {
                self.qualify_new_name(&mut create.table.name.0)?;
                if let Some(query) = &mut create.table.as_query {
                    // The job is planned as a stored query, in which a name also matches in another letter case.
                    if postgres_source(query).is_some() || !self.searches_only_current_database() {
                        self.qualify_query_except(query, Some(self.catalog.current()))?;
                    }
                }
            }
            Statement::CreateConnection(create) => self.qualify_new_name(&mut create.name)?,
            Statement::AlterView { operation: AlterView::As(query), .. } => _ = self.qualify_query(query)?,
            Statement::AlterMaterializedTable { name, operation } => {
                self.qualify_existing_name(name)?;
                if let AlterMaterializedTable::As(query) = operation {
                    self.qualify_query(query)?;
                }
            }
            Statement::Insert(insert) => self.qualify_insert(insert)?,
            Statement::StatementSet(inserts) => {
                inserts.iter_mut().try_for_each(|insert| self.qualify_insert(insert))?
            }
            Statement::Execute(inner) => **inner = self.qualified(inner)?,
            _ => {}
        }
        Ok(statement)
    }

    fn qualify_table(&self, create: &mut CreateTable) -> Result<()> {
        // A temporary table with a connector keeps its name in Flink, on which the state of its jobs depends.
        if create.temporary && declares_plain_table(create) {
            self.qualify_temporary_name(&mut create.name.0)?;
        } else {
            self.qualify_new_name(&mut create.name.0)?;
        }
        let is_in_temporary_database = self.catalog.path(&create.name)?.database == TEMPORARY_DATABASE;
        create.temporary |= is_in_temporary_database;

        if let Some(query) = &mut create.as_query {
            if is_in_temporary_database {
                // The query is bound again when the table exists, which then hides an input of the same name.
                self.qualify_query_except(query, None)?;
            } else {
                self.qualify_query(query)?;
            }
        }
        Ok(())
    }

    fn qualify_view(&self, create: &mut CreateView) -> Result<()> {
        let reads_temporary_object = self.qualify_query(&mut create.query)?;
        if create.temporary || reads_temporary_object {
            self.qualify_temporary_name(&mut create.name)?;
        } else {
            self.qualify_new_name(&mut create.name)?;
        }

        if !create.temporary && self.catalog.path(&create.name)?.database == TEMPORARY_DATABASE {
            create.temporary = true;
            self.note(format!("view {} will be a temporary view", self.catalog.path(&create.name)?.object));
        }
        Ok(())
    }

    fn qualify_insert(&self, insert: &mut Insert) -> Result<()> {
        self.qualify_existing_name(&mut insert.table)?;
        self.qualify_query(&mut insert.source).map(drop)
    }

    fn qualify_existing_name(&self, name: &mut ObjectName) -> Result<()> {
        let path = self.catalog.path(name)?;
        if name.0.len() == 1 && path.parent() != *self.catalog.current() {
            *name = qualified_name(&path, name);
        }
        Ok(())
    }

    fn qualify_new_name(&self, name: &mut ObjectName) -> Result<()> {
        let no_schema = |message: String| {
            Err(SqlError::catalog(SqlState::InvalidSchemaName.error(message)).at(name.span()))
        };
        // With no existing object to find, an unqualified name resolves to the first schema.
        let path = self.catalog.path_where(name, |_| false)?;
        if name.0.len() > 1 {
            let is_missing = path.catalog == DEFAULT_CATALOG
                && path.database != TEMPORARY_DATABASE
                && !self.catalog.databases().contains(&&*path.database);
            return if is_missing {
                no_schema(format!("schema \"{}\" does not exist", path.database))
            } else {
                Ok(())
            };
        }

        if self.catalog.search_path().is_some_and(<[String]>::is_empty) {
            return no_schema(
                "no schema has been selected to create in: create one that search_path lists".to_owned(),
            );
        }
        if !self.searches_only_current_database() {
            *name = qualified_name(&path, name);
        }
        Ok(())
    }

    fn qualify_temporary_name(&self, name: &mut ObjectName) -> Result<()> {
        let path = self.catalog.path(name)?;
        if name.0.len() == 1 {
            *name = qualified_name(&DatabasePath::of_default(TEMPORARY_DATABASE).object(path.object), name);
        } else if path.catalog == DEFAULT_CATALOG && path.database != TEMPORARY_DATABASE {
            let message = "cannot create temporary relation in non-temporary schema: omit the schema";
            return Err(SqlError::catalog(SqlState::InvalidTableDefinition.error(message)).at(name.span()));
        }
        Ok(())
    }

    /// Qualifies the names that are not in the current database. Returns whether the query reads from `pg_temp`.
    fn qualify_query(&self, query: &mut Query) -> Result<bool> {
        if self.searches_only_current_database() {
            return Ok(false);
        }
        self.qualify_query_except(query, Some(self.catalog.current()))
    }

    fn qualify_query_except(&self, query: &mut Query, implied: Option<&DatabasePath>) -> Result<bool> {
        let mut text = QueryText::of(query)?;
        loop {
            let (plan, lookups) = self.bind_in(&text.query, None, false);
            // The statement itself reports any other error, with its location.
            if let Err(error) = plan
                && error.state == Some(SqlState::UndefinedTable)
            {
                return Err(error.without_location().at(query.span()));
            }

            // An edit moves the later names, so qualify one table at a time.
            let names = &lookups.unqualified_references;
            let Some((path, _)) = names.iter().find(|(path, _)| Some(&path.parent()) != implied) else {
                return Ok(lookups.object_paths.iter().any(|path| path.database == TEMPORARY_DATABASE));
            };
            let ends: Vec<_> =
                names.iter().filter(|(other, _)| other == path).map(|(_, span)| span.end).collect();
            let edited = self.with_table_renamed(&text, &ends, path)?;
            if edited.query == text.query {
                let message = format!("cannot store a reference to `{path}`: name its schema");
                return Err(SqlError::catalog(SqlState::FeatureNotSupported.error(message)).at(query.span()));
            }
            text = edited;
            query.clone_from(&text.query);
        }
    }
}
