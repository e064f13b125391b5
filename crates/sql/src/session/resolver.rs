//! Finds the tables, views and files that a statement names, for the binder.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use sqlparser::ast::{Ident, ObjectName};
use sqlparser::tokenizer::Span;
use streamkeeper_connector_api::capabilities::Capabilities;
use streamkeeper_connector_api::connector::Connector;
use streamkeeper_connectors::resolution;
use streamkeeper_diagnostics::WarningKind;
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_flink_connectors::{JarConnectors, LAKE_TARGET_OPTIONS};
use streamkeeper_sql_expr::expr::EvalContext;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::postgres::rules::TableRules;
use streamkeeper_sql_planner::binder::settings::QuerySettings;
use streamkeeper_sql_planner::binder::{RelationResolver, ResolvedRelation};
use streamkeeper_sql_planner::catalog::materialized::CONNECTOR;
use streamkeeper_sql_planner::catalog::plain::{STORAGE, Storage};
use streamkeeper_sql_planner::catalog::{
    Catalog, CatalogObject, CatalogTable, DEFAULT_CATALOG, DatabasePath, ObjectPath,
};
use streamkeeper_sql_planner::plan::Plan;
use streamkeeper_sql_planner::plan::batch::scan_snapshots;
use streamkeeper_sql_planner::plan::legacy::PlanChange;
use streamkeeper_sql_planner::plan::table::{SCAN_MODE, SNAPSHOT, Table};
use streamkeeper_text::nearest;

use crate::analysis::tables::{has_bounded_input, tables};
use crate::session::connections::connected;
use crate::session::fixtures::Fixtures;
use crate::session::materialized::scan_hints;
use crate::session::plain::PlainScope;
use crate::session::postgres::{path_from, respell};
use crate::session::streams::RegisteredStream;
use crate::session::tables::{is_declared_plain, path_of, permission_denied, resolve};
use crate::session::{StatementLookups, files};

/// Resolves the binder's table and view names in the session's catalog.
pub(super) struct CatalogResolver<'a> {
    pub(super) catalog: &'a Catalog,
    pub(super) ctx: &'a EvalContext,
    pub(super) jars: Arc<JarConnectors>,
    pub(super) streams: &'a [RegisteredStream],
    /// Records the objects and files that are resolved.
    pub(super) lookups: &'a Mutex<StatementLookups>,
    /// The directory against which relative paths are resolved.
    pub(super) base_dir: &'a Path,
    /// Where unqualified names are looked up, if not in the current database.
    pub(super) base_database: Option<&'a DatabasePath>,
    /// The database that a PostgreSQL client is connected to.
    pub(super) client_database: Option<&'a str>,
    /// Whether `now()` is the start of the client's transaction.
    pub(super) has_transaction_time: bool,
    /// Whether materialized tables are read as changelogs, unless a hint says otherwise.
    pub(super) reads_changelogs: bool,
    /// Whether only materialized tables may be read.
    pub(super) is_confined: bool,
    /// The user whose grants must cover each relation that the statement itself names.
    pub(super) grantee: Option<&'a str>,
    pub(super) plain: PlainScope,
    pub(super) settings: QuerySettings,
    pub(super) has_dead_letters: bool,
    pub(super) fixtures: Option<&'a dyn Fixtures>,
}

impl RelationResolver for CatalogResolver<'_> {
    fn connector_names(&self, predicate: fn(&Connector, &Capabilities) -> bool) -> String {
        resolution::connector_names(predicate)
    }

    fn is_bounded(&self, plan: &Plan) -> bool {
        let plan = if self.ctx.streaming { plan.clone() } else { scan_snapshots(plan.clone()) };
        if let Some(fixtures) = self.fixtures {
            return tables(&plan).into_iter().all(|table| fixtures.is_bounded(table, !self.ctx.streaming));
        }
        // An invalid table is reported when its source is created.
        has_bounded_input(&plan, self.base_dir) == Ok(true)
    }

    fn settings(&self) -> QuerySettings {
        self.settings
    }

    fn has_dead_letters(&self) -> bool {
        self.has_dead_letters
    }

    fn needs_view_barriers(&self) -> bool {
        self.grantee.is_some()
    }

    fn table_rules(&self, table: &Table) -> Result<TableRules, SqlError> {
        match self.catalog.object(&path_of(table)) {
            Some(CatalogObject::Table(table)) => table.rules(),
            _ => Ok(TableRules::default()),
        }
    }

    fn referencing_tables(&self, table: &Table) -> Vec<String> {
        self.catalog.referencing_tables(&path_of(table)).into_iter().map(|path| path.object).collect()
    }

    fn lookup_count(&self) -> usize {
        self.lookups.lock().object_paths.len()
    }

    fn repeat_lookups(&self, lookups: Range<usize>) {
        let paths = &mut self.lookups.lock().object_paths;
        // Repeat only the last lookup of each object, which determines the dependency order. Repeating all
        // lookups would double the list with each level of views.
        let mut seen = BTreeSet::new();
        let latest: Vec<_> = paths[lookups].iter().rev().filter(|path| seen.insert(*path)).cloned().collect();
        paths.extend(latest.into_iter().rev());
    }

    fn respell(&self, database: Option<&DatabasePath>, name: &mut ObjectName) {
        // A stored query names the database of the client that has created it, and was checked then.
        let stored_in = database.or(self.base_database);
        let is_client_database = |first: &str| {
            if stored_in.is_some() {
                return true;
            }
            if self.client_database.is_none() {
                self.ctx.warn(
                    WarningKind::NoEffect,
                    format!("`{first}` is not a catalog, and is read as the current catalog"),
                );
                return true;
            }
            self.is_client_database(first)
        };
        respell(self.catalog, stored_in, name, is_client_database);
    }

    fn respell_target(&self, name: &mut ObjectName) {
        respell(self.catalog, None, name, |first| self.is_client_database(first));
    }

    fn has_exact_names(&self, table: &Table) -> bool {
        self.catalog.has_exact_names(&table.path[0])
    }

    fn statement_time(&self) -> Option<String> {
        if !self.has_transaction_time || self.ctx.streaming {
            return None;
        }
        let now = || chrono::Utc::now().format("%Y-%m-%d %H:%M:%S%.3f+00").to_string();
        Some(self.lookups.lock().statement_time.get_or_insert_with(now).clone())
    }

    fn find(
        &self,
        database: Option<&DatabasePath>,
        name: &[String],
        hints: &BTreeMap<String, String>,
        span: Span,
    ) -> Result<ResolvedRelation, SqlError> {
        let parts: Vec<Ident> = name.iter().map(|part| Ident::with_span(span, part)).collect();
        let path = path_from(self.catalog, database.or(self.base_database), &ObjectName::from(parts))?;
        // The binder passes a database only within a view, whose grant covers the relations that it reads.
        if let (Some(user), None) = (self.grantee, database)
            && !self.catalog.is_granted(user, &path)
        {
            let message = format!("permission denied for table {}: {user} has no grant on it", path.object);
            return Err(SqlError::validation(SqlState::InsufficientPrivilege.error(message), span));
        }
        if let Some(connection) = self.catalog.connection_of_catalog(&path.catalog) {
            self.lookups.lock().object_paths.push(connection);
            if self.is_confined {
                return Err(permission_denied(&path.object, span));
            }
            if self.fixtures.is_some() {
                let message = format!("a test reads no database: declare `{path}` in a SQL file in tests/");
                return Err(SqlError::validation(message, span));
            }
        }
        let object = self.catalog.find(&path, span).map_err(|error| self.with_suggestion(error, &path))?;

        self.lookups.lock().object_paths.push(path.clone());
        if database.is_none() {
            self.lookups.lock().references.push((path.clone(), span));
            if name.len() == 1 {
                self.lookups.lock().unqualified_references.push((path.clone(), span));
            }
        }
        let names = [path.catalog.clone(), path.database.clone(), path.object.clone()];

        if let Some(table) = self.find_plain(&path, &object, hints, span)? {
            return Ok(ResolvedRelation::Table(Arc::new(table)));
        }

        match &*object {
            CatalogObject::Table(table)
                if table.materialized.is_some() || table.option("connector") == Some(CONNECTOR) =>
            {
                let hints =
                    scan_hints(&path, hints, self.reads_changelogs).map_err(|error| error.at(span))?;
                if hints[SCAN_MODE] == SNAPSHOT {
                    self.lookups.lock().snapshot_tables.insert(path.clone());
                }
                Ok(ResolvedRelation::Table(Arc::new(resolve(
                    &path,
                    &table.for_snapshot_readers(),
                    &hints,
                    self.ctx,
                    &self.jars,
                )?)))
            }
            CatalogObject::Table(_) if self.is_confined => Err(permission_denied(&path.object, span)),
            CatalogObject::Table(table) => {
                let slot_owner = self.lookups.lock().slot_owner.clone();
                let table = connected(self.catalog, table, &slot_owner, span)?;
                let mut resolved = self.resolve(&path, &table, hints)?;
                if let Some(stream) = table.stream.and_then(|number| self.streams.get(number)) {
                    resolved.stream = Some(stream.input);
                    // The option makes the stream's uid part of the digests of downstream operators.
                    resolved.options.insert("stream".to_owned(), stream.uid.clone());
                }
                Ok(ResolvedRelation::Table(Arc::new(resolved)))
            }
            CatalogObject::View(view) => Ok(ResolvedRelation::View {
                path: names,
                query: view.query.clone(),
                columns: view.columns.clone(),
                database: view.database.clone(),
            }),
            CatalogObject::Connection(_) => Err(SqlError::validation(
                SqlState::WrongObjectType.error(format!("`{path}` is a connection, not a table")),
                span,
            )),
        }
    }

    fn find_files(
        &self,
        database: Option<&DatabasePath>,
        path: &str,
        hints: &BTreeMap<String, String>,
        rowtime: Option<&str>,
        span: Span,
    ) -> Result<ResolvedRelation, SqlError> {
        if self.is_confined {
            return Err(permission_denied(path, span));
        }
        if self.fixtures.is_some() {
            let message =
                format!("a test cannot replace the path '{path}' by a fixture: declare a table for it");
            return Err(SqlError::validation(message, span));
        }

        let is_in_view = database.is_some();
        let database = database.or(self.base_database);
        let (name, table) =
            files::find(self.catalog, self.lookups, database, path, hints, self.base_dir, span)?;

        match table {
            Some(mut table) => {
                self.lookups.lock().object_paths.push(name.clone());
                if !is_in_view {
                    self.lookups.lock().file_references.insert(path.to_owned());
                }
                if let Some(column) = rowtime {
                    files::make_rowtime(&mut table, column);
                }
                let resolved = self.resolve(&name, &table, hints)?;
                Ok(ResolvedRelation::Table(Arc::new(Table { inferred: true, ..resolved })))
            }
            None if self.settings.features.includes(PlanChange::StrictStatements) => {
                Err(files::ambiguous_path(path, span))
            }
            // A job of an earlier plan version has read the table, and must still restore.
            None => self.find(database, &[path.to_owned()], hints, span),
        }
    }
}

impl CatalogResolver<'_> {
    /// Like [`resolve`], with the connector capabilities of the statement's plan version.
    pub(super) fn resolve(
        &self,
        path: &ObjectPath,
        table: &CatalogTable,
        hints: &BTreeMap<String, String>,
    ) -> Result<Table, SqlError> {
        let mut table = resolve(path, table, hints, self.ctx, &self.jars)?;
        if !self.settings.features.includes(PlanChange::DeclaredCapabilities) {
            let name = table.connector().to_owned();
            resolution::assume_legacy_capabilities(
                &name,
                table.jar.is_some(),
                &mut table.provider.capabilities,
            );
        } else if table.is_hosted_lake_table() {
            table.provider.capabilities.target_options = LAKE_TARGET_OPTIONS;
        }
        Ok(table)
    }

    fn is_client_database(&self, name: &str) -> bool {
        self.client_database.is_some_and(|database| database.eq_ignore_ascii_case(name))
    }

    /// Resolves an object if it is a plain table whose rows this session has access to.
    fn find_plain(
        &self,
        path: &ObjectPath,
        object: &CatalogObject,
        hints: &BTreeMap<String, String>,
        span: Span,
    ) -> Result<Option<Table>, SqlError> {
        let CatalogObject::Table(table) = object else { return Ok(None) };
        if is_declared_plain(object) && table.option(STORAGE) != Some(Storage::Cluster.name()) {
            let message = format!(
                "the rows of `{}` exist only in the session that has created it, where a cluster's job cannot use \
                 them: create it in {DEFAULT_CATALOG}, without TEMPORARY",
                path.object
            );
            return Err(SqlError::validation(SqlState::FeatureNotSupported.error(message), span));
        }

        // A table whose connector comes from a hint is not read as a plain table.
        if !table.is_plain() || hints.contains_key("connector") {
            return Ok(None);
        }
        let Some(storage) = self.plain.storage(self.catalog, path, self.catalog.is_temporary(path)) else {
            return Ok(None);
        };
        self.lookups.lock().plain_tables.insert(path.clone(), storage);

        // Read a snapshot if nothing can change the rows, because a changelog would make the job unbounded.
        let can_change = storage == Storage::Cluster || self.plain.follows_local_rows;
        let hints =
            scan_hints(path, hints, self.reads_changelogs && can_change).map_err(|error| error.at(span))?;
        resolve(path, &table.stored_in(storage), &hints, self.ctx, &self.jars).map(Some)
    }

    /// Extends the error for a missing table with the file or table that was probably meant.
    fn with_suggestion(&self, mut error: SqlError, path: &ObjectPath) -> SqlError {
        let name = &path.object;
        // Suggest nothing to a confined session, which must not learn which files exist.
        if self.is_confined
            || error.state != Some(SqlState::UndefinedTable)
            || self.catalog.spelling_hint(path).is_some()
        {
            return error;
        }
        let files = ["", ".csv", ".parquet", ".json", ".jsonl", ".tsv", ".xlsx", ".arrow", ".csv.gz"];
        let mut files = files.iter().map(|extension| format!("{name}{extension}"));
        let tables = self.catalog.names(&path.parent());
        if let Some(file) = files.find(|file| self.base_dir.join(file).is_file()) {
            error.message += &format!("; to read the file, quote its path: '{file}'");
        } else if let Some(near) = nearest(name, tables.iter().map(|(table, _)| &**table), name.len() / 4) {
            error.message += &format!("; did you mean `{near}`?");
        }
        error
    }
}
