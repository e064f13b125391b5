//! Executes the statements on connections, and gives tables the options of their connections.
//!
//! Invariant: a job has its own copy of each table, with the connection's options in it. A changed connection
//! therefore reaches a job only through a new plan, which is compared with the job's state like any other.

use std::borrow::Cow;
use std::path::Path;

use sqlparser::ast::{Ident, ObjectName, Spanned};
use sqlparser::tokenizer::Span;
use streamkeeper_connector_api::connector::OptionMap;
use streamkeeper_connectors::catalog::{self, CDC_TYPES};
use streamkeeper_connectors::connections::{self, SLOT_PREFIX, SlotOwner};
use streamkeeper_connectors::secrets::{check_references, is_secret_in};
use streamkeeper_diagnostics::sql_options::redacted;
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::{AlterConnection, CreateConnection, CreateTable, Drop, Insert, Show};
use streamkeeper_sql_planner::catalog::{
    Backend, Catalog, CatalogConnection, CatalogObject, CatalogTable, ObjectPath,
};
use streamkeeper_types::ConnectorError;

use super::dependents::format_paths;
use super::{Result, Session, StatementResult, show};

fn connection_error(path: &ObjectPath, error: &ConnectorError, span: Span) -> SqlError {
    SqlError::validation(format!("connection `{}`: {error}", path.object), span)
}

/// Builds the connection that a statement declares, without contacting its server.
pub(super) fn build_connection(catalog: &Catalog, create: &CreateConnection) -> Result<CatalogConnection> {
    let options: OptionMap = create.options.iter().cloned().collect();
    if options.get("type").is_none_or(|kind| !CDC_TYPES.contains(&kind.as_str())) {
        return Ok(catalog.new_connection(create, None));
    }

    let path = catalog.path(&create.name)?;
    let opened = connections::catalog_options(&options, &OptionMap::new())
        .and_then(|options| catalog::open(&path.object, &options, Path::new("")))
        .map_err(|error| connection_error(&path, &error, create.name.span()))?;
    Ok(catalog.new_connection(create, opened.map(Backend::BuiltIn)))
}

/// Returns a table as jobs see it: with the options of its connection, and the replication slot of `owner`.
pub(super) fn connected<'a>(
    catalog: &Catalog,
    table: &'a CatalogTable,
    owner: &SlotOwner,
    span: Span,
) -> Result<Cow<'a, CatalogTable>> {
    let mut options = match &table.connection {
        Some(path) => {
            let connector = table.option("connector").unwrap_or_default();
            connections::table_options(&catalog.connection(path, span)?.options, connector)
                .map_err(|error| connection_error(path, &error, span))?
        }
        None if table.option(SLOT_PREFIX).is_some() => OptionMap::new(),
        None => return Ok(Cow::Borrowed(table)),
    };
    options.extend(table.options.iter().cloned());
    connections::assign_slot(&mut options, owner);
    Ok(Cow::Owned(CatalogTable { connection: None, options: options.into_iter().collect(), ..table.clone() }))
}

impl Session {
    pub(super) fn create_connection(&mut self, create: &CreateConnection) -> Result<()> {
        let connection = self.checked_connection(create)?;
        let created = self.catalog.add_connection(create, connection)?;
        self.report_outcome(&created);
        Ok(())
    }

    fn checked_connection(&self, create: &CreateConnection) -> Result<CatalogConnection> {
        let path = self.catalog.path(&create.name)?;
        let has_jars = !self.jar_connectors().settings().jars.is_empty();
        connections::check(&create.options.iter().cloned().collect(), has_jars)
            .map_err(|error| connection_error(&path, &error, create.name.span()))?;
        build_connection(&self.catalog, create)
    }

    pub(super) fn alter_connection(
        &mut self,
        name: &ObjectName,
        if_exists: bool,
        operation: &AlterConnection,
    ) -> Result<()> {
        let span = name.span();
        let path = self.catalog.connection_path(name)?;
        if if_exists && !self.catalog.is_connection(&path) {
            return Ok(());
        }

        let mut changed = self.catalog.connection(&path, span)?.clone();
        let kind = changed.options.get("type").cloned();
        match operation {
            AlterConnection::Set(options) => changed.options.extend(options.iter().cloned()),
            AlterConnection::Reset(keys) => changed.options.retain(|key, _| !keys.contains(key)),
            AlterConnection::RenameTo(new) => {
                self.check_unused(&path, "rename", span)?;
                let new_path = self.catalog.renamed_path(&path, new)?;
                return self.catalog.move_object(&path, &new_path).map_err(|error| error.at(new.span()));
            }
        }
        if changed.options.get("type") != kind.as_ref() {
            return Err(SqlError::validation(
                "cannot change the 'type' of a connection: create another one",
                span,
            ));
        }

        let connection = self.checked_connection(&changed.to_statement(&path, false))?;
        if let Some(object) = self.catalog.object_mut(&path) {
            *object = CatalogObject::Connection(connection);
        }
        self.note_unchanged_jobs(&path);
        Ok(())
    }

    /// Reports that a change of options does not reach the jobs that are running.
    pub(super) fn note_unchanged_jobs(&self, path: &ObjectPath) {
        if self.catalog.snapshot().is_some() {
            self.lookups.lock().notes.push(format!(
                "`{}` has changed. Existing jobs keep its previous options until they are upgraded or resumed.",
                path.object
            ));
        }
    }

    pub(super) fn drop_connection(&mut self, drop: &Drop) -> Result<()> {
        let span = drop.name.span();
        let path = self.catalog.connection_path(&drop.name)?;
        if drop.if_exists && !self.catalog.is_connection(&path) {
            return Ok(());
        }
        self.catalog.connection(&path, span)?;
        if drop.temporary != self.catalog.is_temporary(&path) {
            let (kind, keyword) =
                if drop.temporary { ("permanent", "") } else { ("temporary", "TEMPORARY ") };
            let message = format!("`{path}` is a {kind} connection; use DROP {keyword}CONNECTION");
            return Err(SqlError::catalog(message).at(span));
        }

        self.check_unused(&path, "drop", span)?;
        if drop.temporary {
            self.catalog.forget_temporary(&path);
        } else {
            self.catalog.forget_object(&path);
        }
        Ok(())
    }

    /// Rejects an operation that would leave a table, a view or the session without its connection.
    fn check_unused(&self, path: &ObjectPath, operation: &str, span: Span) -> Result<()> {
        if self.catalog.connection_of_catalog(&self.catalog.current().catalog).as_ref() == Some(path) {
            let message = format!("cannot {operation} connection `{path}`: it is the current catalog");
            return Err(SqlError::catalog(message).at(span));
        }

        let is_temporary = self.catalog.is_temporary(path);
        let mut users = Vec::from_iter(self.all_dependents(path).into_iter().map(|dependent| dependent.path));
        for (other, is_other_temporary) in self.catalog.own_objects() {
            // Parsing a view may contact its database.
            let is_view = self.catalog.definition(&other).is_some_and(|definition| definition.is_view);
            if (is_other_temporary || !is_temporary && !is_view)
                && let Some(CatalogObject::Table(table)) = self.catalog.object(&other)
                && table.connection.as_ref() == Some(path)
            {
                users.push(other);
            }
        }
        if users.is_empty() {
            return Ok(());
        }
        let message = SqlState::DependentObjectsStillExist.error(format!(
            "cannot {operation} connection `{path}` because other objects depend on it: {}. Drop them first",
            format_paths(users.iter())
        ));
        Err(SqlError::catalog(message).at(span))
    }

    /// Validates the connection and the secret references of a new table.
    pub(super) fn check_connection(&self, create: &CreateTable, table: &CatalogTable) -> Result<()> {
        let span = create.connection.as_ref().unwrap_or(&create.name.0).span();
        let options =
            connected(&self.catalog, table, &SlotOwner::Query, span)?.options.iter().cloned().collect();
        check_references(&options, self.jar_connectors().reason(&options).is_some())
            .map_err(|error| SqlError::validation(error.to_string(), create.name.span()))?;

        let Some(connection) = table.connection.as_ref().filter(|_| !create.temporary) else { return Ok(()) };
        let reason = if self.catalog.is_temporary(connection) {
            "a temporary connection"
        } else if self.catalog.is_external(&self.catalog.path(&create.name)?.catalog) {
            "a connection in an external catalog"
        } else {
            return Ok(());
        };
        Err(SqlError::validation(format!("only a TEMPORARY table can use {reason}"), span))
    }

    /// The options of a new catalog, including those of its connection.
    pub(super) fn catalog_options(
        &self,
        connection: Option<&ObjectName>,
        options: &[(String, String)],
    ) -> Result<Vec<(String, String)>> {
        let Some(name) = connection else { return Ok(options.to_vec()) };
        let path = self.catalog.connection_path(name)?;
        let connection = self.catalog.connection(&path, name.span())?;
        let merged = connections::catalog_options(&connection.options, &options.iter().cloned().collect());
        Ok(merged.map_err(|error| connection_error(&path, &error, name.span()))?.into_iter().collect())
    }

    /// The options of a connection, for a pipeline. `name` is `CONNECTION` or `DATABASE.CONNECTION`.
    ///
    /// # Errors
    /// When there is no such connection.
    pub fn connection_options(&self, name: &str) -> Result<OptionMap> {
        let name = ObjectName::from(Vec::from_iter(name.split('.').map(Ident::new)));
        let path = self.catalog.connection_path(&name)?;
        Ok(self.catalog.connection(&path, Span::empty())?.options.clone())
    }

    /// Prevents this session from asking the databases of connections for their tables. A stored view over such a
    /// table then counts as valid.
    pub fn set_offline(&mut self) {
        self.catalog.set_offline();
    }

    /// Gives the current statement the replication slots of the job that runs these INSERTs.
    pub(super) fn use_slots_of_job(&self, inserts: &[Insert]) {
        let sink = inserts.first().and_then(|insert| self.catalog.path(&insert.table).ok());
        let given_name = self.config.entries().get("pipeline.name").cloned();
        let name = given_name.or_else(|| sink.map(|path| path.to_string())).unwrap_or_default();
        self.lookups.lock().slot_owner = SlotOwner::Job(name);
    }

    /// Gives the current statement the replication slots of a materialized table.
    pub(super) fn use_slots_of_materialized_table(&self) {
        self.lookups.lock().slot_owner = SlotOwner::MaterializedTable;
    }

    /// Executes `SHOW CONNECTIONS`.
    pub(super) fn show_connections(&self, show: &Show) -> Result<StatementResult> {
        let database = match &show.name {
            Some(name) => self.catalog.existing_database(name)?,
            None => self.catalog.current().clone(),
        };
        let mut names = self.catalog.connection_names(&database);
        names.retain(|name| show.like.as_ref().is_none_or(|like| show::matches(like, name)));
        Ok(show::table_result(&["connection name"], names.into_iter().map(|name| vec![name]).collect()))
    }

    /// Executes `SHOW CREATE CONNECTION`.
    pub(super) fn show_create_connection(&self, name: &ObjectName) -> Result<StatementResult> {
        let path = self.catalog.connection_path(name)?;
        let statement = self
            .catalog
            .connection(&path, name.span())?
            .to_statement(&path, self.catalog.is_temporary(&path));
        Ok(StatementResult::Text(redacted(&statement.to_string(), &is_secret_in)))
    }

    /// Executes `DESCRIBE CONNECTION`.
    pub(super) fn describe_connection(&self, name: &ObjectName) -> Result<StatementResult> {
        let path = self.catalog.connection_path(name)?;
        let connection = self.catalog.connection(&path, name.span())?;
        let mut rows = vec![vec!["name".to_owned(), path.object.clone()]];
        rows.push(vec!["comment".to_owned(), connection.comment.clone().unwrap_or_default()]);

        let options = show::shown_catalog_options(&Vec::from_iter(connection.options.clone()));
        rows.extend(options.into_iter().map(|(key, value)| vec![format!("option:{key}"), value]));
        Ok(show::table_result(&["info name", "info value"], rows))
    }
}
