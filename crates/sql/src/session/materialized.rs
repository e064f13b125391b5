//! Executes the MATERIALIZED TABLE statements.
//!
//! Each statement changes the catalog and requests an action on the table's job ([`TableJob`]); the cluster
//! applies both together. The job's statement is the table's definition, which the job's processes plan.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use arrow::array::AsArray;
use arrow::datatypes::Int64Type;
use sqlparser::ast::{Expr, ObjectName, Query, Spanned};
use streamkeeper_dataflow::api::bad_rows::DEAD_LETTER_TABLE;
use streamkeeper_dataflow::config::{CHECKPOINT_INTERVAL, Config};
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_diagnostics::{KnownFault, WarningKind};
use streamkeeper_flink_connectors::JarConnectors;
use streamkeeper_sql_expr::expr::{EvalContext, ScalarExpr};
use streamkeeper_sql_parser::error::{ErrorKind, SqlError};
use streamkeeper_sql_parser::parser::postgres::rules::{TableRules, is_index_option};
use streamkeeper_sql_parser::parser::{
    AlterMaterializedTable, CreateMaterializedTable, CreateTable, Statement, parse_statement, to_sql,
};
use streamkeeper_sql_planner::binder::Binder;
use streamkeeper_sql_planner::binder::scope::Scope;
use streamkeeper_sql_planner::catalog::materialized::{DIRECTORY, KEY, key_positions};
use streamkeeper_sql_planner::catalog::{
    Catalog, CatalogObject, CatalogTable, DatabasePath, MaterializedTableDefinition, ObjectPath,
};
use streamkeeper_sql_planner::plan::Plan;
use streamkeeper_sql_planner::plan::clock_series::with_clock_series;
use streamkeeper_sql_planner::plan::correlated::{with_empty_group_rows, with_fallible_seed_rows};
use streamkeeper_sql_planner::plan::features::PlanFeatures;
use streamkeeper_sql_planner::plan::keys::Keys;
use streamkeeper_sql_planner::plan::legacy::PlanChange;
use streamkeeper_sql_planner::plan::table::{CHANGES, SCAN_MODE, SNAPSHOT};
use streamkeeper_sql_planner::plan::temporal_filter::{time_dependent_expression, with_temporal_filters};
use streamkeeper_sql_planner::plan::versions::row_key;
use streamkeeper_types::schema::TypeKind;

use super::dependents::is_materialized_view;
use super::table_as::insert_by_column_name;
use super::{PlannedJob, Result, Session, StatementResult, tables};
use crate::config::RUNTIME_MODE;

/// The default and the maximum checkpoint interval of a materialized table's job. There is a maximum because
/// readers see only checkpointed data, and the table retains replaced rows until the next checkpoint.
const CHECKPOINT_INTERVAL_BOUNDS: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(10));

/// How a session handles CREATE MATERIALIZED TABLE.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum MaterializedTableMode {
    /// The statement is rejected, because there is no cluster to store the table.
    #[default]
    Refused,
    /// The statement changes the catalog, and records a [`TableJob`] for the cluster.
    Kept,
    /// The statement returns the planned refresh job.
    Planned,
}

/// The action that a statement requests for a materialized table's job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TableJobAction {
    /// Start the job without state, with the session's settings.
    Create,
    /// Give an existing table this definition. The cluster compares the plans, and rebuilds the table if they differ.
    Alter,
    /// Restart the job without state, with its existing settings.
    Refresh,
    /// Stop reading the sources.
    Suspend,
    /// Resume a suspended job, or rebuild the table if its plan has changed.
    Resume,
}

/// The job of a materialized table, and the action requested for it.
#[derive(Debug, Clone)]
pub struct TableJob {
    /// The requested action.
    pub wish: TableJobAction,
    /// The name of the job.
    pub name: String,
    /// The statements from which the job is planned. If empty, the job retains its previous statements.
    pub statements: Vec<String>,
    /// The session's configuration.
    pub config: Config,
    /// Settings that override the rest of the job's configuration.
    pub settings: BTreeMap<String, String>,
    /// The directory against which the job's relative paths are resolved.
    pub directory: PathBuf,
}

/// Validates the `OPTIONS` hints on a scan of a materialized table, and fills in the default scan mode.
pub(super) fn scan_hints(
    path: &ObjectPath,
    hints: &BTreeMap<String, String>,
    reads_changelogs: bool,
) -> Result<BTreeMap<String, String>> {
    if let Some((key, value)) =
        hints.iter().find(|(key, value)| *key != SCAN_MODE || ![SNAPSHOT, CHANGES].contains(&value.as_str()))
    {
        let message = format!(
            "invalid option '{key}' = '{value}' for materialized table `{path}`: only '{SCAN_MODE}' \
             is supported, with the value '{SNAPSHOT}' or '{CHANGES}'"
        );
        return Err(SqlError::new(ErrorKind::Configuration, message));
    }
    let mode = hints.get(SCAN_MODE).map_or(if reads_changelogs { CHANGES } else { SNAPSHOT }, String::as_str);
    Ok(BTreeMap::from([(SCAN_MODE.to_owned(), mode.to_owned())]))
}

/// Builds the catalog table of a statement that lists all its columns.
pub(super) fn build_catalog_table(
    catalog: &Catalog,
    create: &CreateMaterializedTable,
    database: DatabasePath,
    ctx: &EvalContext,
    jars: &Arc<JarConnectors>,
) -> Result<CatalogTable> {
    let span = create.table.name.span();
    let reject = |message: &str| Err(SqlError::validation(message, span));

    if create.refresh_mode.as_deref() == Some("FULL") {
        return Err(SqlError::unsupported(
            "REFRESH_MODE = FULL (use ALTER MATERIALIZED TABLE … REFRESH to recompute a table)",
            span,
        ));
    }
    if create.table.watermark.is_some() {
        return reject("a materialized table cannot have a WATERMARK: its rows are not read in time order");
    }
    let is_supported = |key: &str| key == KEY || key == DIRECTORY || is_index_option(key);
    if let Some((key, _)) = create.table.options.iter().find(|(key, _)| !is_supported(key)) {
        return reject(&format!(
            "option '{key}' is not supported for a materialized table, whose rows are stored in its \
             job's state. To write them to external storage, use CREATE TABLE … WITH (…) AS SELECT …"
        ));
    }

    let Some(query) = create.table.as_query.clone() else {
        return reject("a materialized table requires a query");
    };

    let materialized =
        Some(MaterializedTableDefinition { query, freshness: create.freshness.clone(), database });
    let table =
        CatalogTable { materialized, ..tables::build_catalog_table(catalog, &create.table, ctx, jars)? };
    if table.rules()?.unique_keys().next().is_some() {
        return reject(
            "a materialized table cannot have a unique index: its query decides which rows it has",
        );
    }
    let persisted_columns = table.columns.iter().filter(|column| column.is_persisted()).count();
    match table.option(KEY).filter(|key| key_positions(key, persisted_columns).is_none()) {
        Some(key) => reject(&format!(
            "'{KEY}' = '{key}' is not a list of valid column positions; declare a PRIMARY KEY instead"
        )),
        None => Ok(table),
    }
}

/// Whether two stored definitions of a materialized table are equal except for their queries.
pub fn differ_only_in_query(old: &str, new: &str) -> bool {
    text_before_query(old).is_some_and(|old| text_before_query(new) == Some(old))
}

fn text_before_query(definition: &str) -> Option<&str> {
    let Statement::CreateMaterializedTable(create) = parse_statement(definition).ok()?.node else {
        return None;
    };
    definition.trim_end().strip_suffix(&to_sql(&*create.table.as_query?))
}

impl Session {
    /// Sets how the session handles CREATE MATERIALIZED TABLE.
    pub fn set_materializing(&mut self, mode: MaterializedTableMode) {
        self.materialized_table_mode = mode;
    }

    /// The job actions requested since the definitions were last [cleared](Session::forget_definitions), by
    /// database and table name.
    pub fn table_jobs(&self) -> &BTreeMap<(String, String), TableJob> {
        &self.table_jobs
    }

    /// Removes the action that was requested for a table's job, for a caller that applies it itself.
    pub fn remove_table_job(&mut self, table: &(String, String)) {
        self.table_jobs.remove(table);
    }

    /// Restricts queries to materialized tables, or lifts that restriction.
    pub fn confine(&mut self, is_confined: bool) {
        self.is_confined = is_confined;
    }

    pub(super) fn create_materialized(
        &mut self,
        create: &CreateMaterializedTable,
    ) -> Result<StatementResult> {
        let name = &create.table.name.0;
        if self.materialized_table_mode == MaterializedTableMode::Refused {
            let message = "a materialized table requires a cluster: start one with `streamkeeper standalone`, and \
             submit the statement with `streamkeeper sql -m localhost:8081`";
            return Err(SqlError::validation(message, name.span()));
        }

        let path = self.catalog.place_for_materialized(name)?;
        if create.table.if_not_exists && self.catalog.is_materialized(&path) {
            self.warn(WarningKind::NoEffect, format!("`{path}` already exists, skipping"));
            return Ok(StatementResult::Ok("OK".to_owned()));
        }

        let (table, job) = self.plan_materialized(&path, create, self.catalog.current().clone())?;
        if self.materialized_table_mode == MaterializedTableMode::Planned {
            return Ok(StatementResult::Job(Box::new(job)));
        }
        if self.catalog.is_materialized(&path) {
            let is_repeated = self.has_definition(&path, &table);
            if !create.or_alter && !is_repeated {
                let message = SqlState::DuplicateTable.error(format!(
                    "the materialized table `{path}` already exists; use CREATE OR ALTER to redefine it"
                ));
                return Err(SqlError::catalog(message).at(name.span()));
            }

            // A repeated definition supersedes neither a REFRESH, nor a pending ALTER without OR ALTER.
            let requested = self.table_jobs.get(&(path.database.clone(), path.object.clone()));
            let is_other_request = requested
                .is_some_and(|job| !matches!(job.wish, TableJobAction::Create | TableJobAction::Alter));
            if is_repeated
                && (is_other_request || !create.or_alter && self.pending_definition(&path).is_some())
            {
                return Ok(StatementResult::Ok("OK".to_owned()));
            }
        }
        self.store_table_and_job(name, table, job)
    }

    fn has_definition(&self, path: &ObjectPath, table: &CatalogTable) -> bool {
        let existing = self.catalog.object(path);
        existing.is_some_and(|existing| existing.show_create(path, false) == table.show_create(path, false))
    }

    pub(super) fn alter_materialized(
        &mut self,
        name: &ObjectName,
        operation: &AlterMaterializedTable,
    ) -> Result<StatementResult> {
        let (path, table, definition) = self.catalog.materialized(name)?;
        let Statement::CreateMaterializedTable(mut create) =
            parse_statement(&table.show_create(&path, false))?.node
        else {
            return Err(SqlError::catalog(format!("the definition of `{path}` cannot be read")));
        };

        let (wish, options) = match operation {
            AlterMaterializedTable::As(query) => {
                create.table = CreateTable {
                    columns: Vec::new(),
                    options: Vec::new(),
                    as_query: Some(query.clone()),
                    ..create.table
                };
                // Use the name from the user's statement, so that error locations do not refer to the stored
                // definition.
                create.table.name.0 = name.clone();
                let (table, job) = self.plan_materialized(&path, &create, self.catalog.current().clone())?;
                return self.store_table_and_job(name, table, job);
            }
            AlterMaterializedTable::Refresh(partition) if !partition.is_empty() => {
                return Err(SqlError::unsupported(
                    "REFRESH PARTITION (omit PARTITION to recompute the whole table)",
                    name.span(),
                ));
            }
            AlterMaterializedTable::Refresh(_) => (TableJobAction::Refresh, &[][..]),
            AlterMaterializedTable::Suspend => (TableJobAction::Suspend, &[][..]),
            AlterMaterializedTable::Resume(options) => (TableJobAction::Resume, &options[..]),
        };

        let key = (path.database.clone(), path.object.clone());
        let stored =
            self.catalog.snapshot().and_then(|stored| stored.definition(&path.database, &path.object));
        let is_unchanged = stored.is_some_and(|stored| stored.statement == table.show_create(&path, false));
        if self.table_jobs.get(&key).is_some_and(|job| job.wish != TableJobAction::Alter || !is_unchanged) {
            let message = format!(
                "this script has already changed `{path}`, and all changes of a script are applied \
                 together: run this statement in a separate script"
            );
            return Err(SqlError::validation(message, name.span()));
        }

        let mut table_job = self.new_table_job(&path, &table, wish)?;
        for (key, value) in options {
            let key = if key == "sink.parallelism" { "parallelism.default" } else { key };
            let warning = table_job
                .config
                .set(key, value)
                .map_err(|reason| SqlError::new(ErrorKind::Configuration, reason))?;
            self.warnings.extend(warning);
            table_job.settings.insert(key.to_owned(), value.clone());
        }
        // As in Flink, the job is replanned with the current definitions of its input tables.
        if wish != TableJobAction::Suspend {
            // The options can name a dead-letter table, whose definition the job needs too.
            let session_config = self.config.clone();
            if let Some(name) = table_job.settings.get(DEAD_LETTER_TABLE) {
                self.config
                    .set(DEAD_LETTER_TABLE, name)
                    .map_err(|reason| SqlError::new(ErrorKind::Configuration, reason))?;
            }
            let planned = self.plan_materialized(&path, &create, definition.database);
            self.config = session_config;

            match planned {
                Ok((replanned, job)) => {
                    // A view that the query reads may have changed.
                    self.check_for_cycle(&path)?;
                    table_job.statements = job_statements(&path, &replanned, job);
                    if replanned.shape() != table.shape() {
                        self.catalog.put_materialized(name, replanned)?;
                    }
                    if let Some(name) = table_job.config.entries().get(DEAD_LETTER_TABLE) {
                        table_job.settings.insert(DEAD_LETTER_TABLE.to_owned(), name.clone());
                    }
                }
                Err(error) => self.warn(
                    WarningKind::NoEffect,
                    format!(
                        "the job of `{path}` keeps its previous table and function definitions: {}",
                        error.message
                    ),
                ),
            }
        }
        self.table_jobs.insert(key, table_job);
        Ok(StatementResult::Ok("OK".to_owned()))
    }

    /// Stores a table in the catalog, and records the action for its job.
    fn store_table_and_job(
        &mut self,
        name: &ObjectName,
        table: CatalogTable,
        job: PlannedJob,
    ) -> Result<StatementResult> {
        let path = self.catalog.path(name)?;
        let requested = self.table_jobs.get(&(path.database.clone(), path.object.clone()));
        let is_new = !self.catalog.is_materialized(&path)
            || requested.is_some_and(|job| job.wish == TableJobAction::Create);
        let action = if is_new { TableJobAction::Create } else { TableJobAction::Alter };

        if !self.has_definition(&path, &table) && !job.graph.vertices.iter().any(|vertex| vertex.unbounded) {
            self.lookups.lock().notes.push(format!(
                "All inputs of `{}` are bounded, so they are read once: ALTER MATERIALIZED TABLE … \
                 REFRESH reads them again. To monitor a directory, set 'source.monitor-interval'",
                path.object
            ));
        }

        let table_job = TableJob {
            statements: job_statements(&path, &table, job),
            ..self.new_table_job(&path, &table, action)?
        };

        self.check_for_cycle(&path)?;
        self.catalog.put_materialized(name, table)?;
        self.table_jobs.insert((path.database, path.object), table_job);
        Ok(StatementResult::Ok("OK".to_owned()))
    }

    pub(super) fn new_table_job(
        &self,
        path: &ObjectPath,
        table: &CatalogTable,
        wish: TableJobAction,
    ) -> Result<TableJob> {
        let freshness = table.materialized.as_ref().and_then(|definition| definition.freshness.as_ref());
        let interval = freshness
            .map(|freshness| self.freshness(freshness))
            .transpose()?
            .unwrap_or(CHECKPOINT_INTERVAL_BOUNDS.0)
            .min(CHECKPOINT_INTERVAL_BOUNDS.1);
        let settings = [
            (CHECKPOINT_INTERVAL, format!("{} ms", interval.as_millis())),
            // The checkpoints hold the table's rows, which only DROP may delete.
            (
                "execution.checkpointing.externalized-checkpoint-retention",
                "RETAIN_ON_CANCELLATION".to_owned(),
            ),
            (RUNTIME_MODE, "streaming".to_owned()),
        ];
        Ok(TableJob {
            wish,
            name: format!("materialized table {}.{}", path.database, path.object),
            statements: Vec::new(),
            config: self.config.clone(),
            settings: settings.map(|(key, value)| (key.to_owned(), value)).into(),
            directory: table.option(DIRECTORY).map_or_else(|| self.base_dir.clone(), PathBuf::from),
        })
    }

    fn freshness(&self, interval: &Expr) -> Result<Duration> {
        let ctx = self.context();
        let ms = match Binder::new(&self.resolver(&ctx), &ctx).scalar(interval, &Scope::default())? {
            ScalarExpr::Literal { value, data_type } if data_type.kind == TypeKind::IntervalDayTime => {
                value.as_primitive::<Int64Type>().value(0)
            }
            _ => 0,
        };
        let invalid = || {
            SqlError::validation(
                "FRESHNESS must be a positive interval of seconds, minutes, hours or days",
                interval.span(),
            )
        };
        u64::try_from(ms).ok().filter(|ms| *ms > 0).map(Duration::from_millis).ok_or_else(invalid)
    }

    /// Builds the table that a statement declares, and plans its job in streaming mode. Names are resolved in
    /// `database`, and relative paths in the table's own directory. An input that is being rebuilt has its pending
    /// definition, because the job reads its replacement.
    pub(super) fn plan_materialized(
        &mut self,
        path: &ObjectPath,
        create: &CreateMaterializedTable,
        database: DatabasePath,
    ) -> Result<(CatalogTable, PlannedJob)> {
        let config = self.config.clone();
        let base_dir = self.base_dir.clone();

        let catalog_in_effect = self.assume_pending_definitions(path);
        let previous_scope = self.catalog.enter(database);
        self.config.reset(Some(RUNTIME_MODE));
        if let Some((_, directory)) = create.table.options.iter().find(|(key, _)| key == DIRECTORY) {
            self.base_dir = base_dir.join(directory);
        }

        let planned = self.plan_materialized_in_current_context(path, create);

        (self.config, self.base_dir) = (config, base_dir);
        self.catalog.leave(previous_scope);
        if let Some(catalog) = catalog_in_effect {
            self.catalog = catalog;
        }

        let (mut table, job) = planned?;
        if let Some(CatalogObject::Table(previous)) = self.catalog.object(path)
            && previous.materialized.is_some()
        {
            table.inherit_indexes(previous)?;
        }
        Ok((table, job))
    }

    fn plan_materialized_in_current_context(
        &mut self,
        path: &ObjectPath,
        create: &CreateMaterializedTable,
    ) -> Result<(CatalogTable, PlannedJob)> {
        let name = &create.table.name.0;
        let query: &Query = create
            .table
            .as_query
            .as_deref()
            .ok_or_else(|| SqlError::validation("a materialized table requires a query", name.span()))?;

        self.use_slots_of_materialized_table();
        let ctx = self.context();
        let names = self.resolver_for_writing(&ctx);
        let plan = Binder::new(&names, &ctx).query(query)?;

        if self.lookups.lock().object_paths.contains(path) {
            return Err(SqlError::validation(
                format!("the query of materialized table `{path}` cannot read the table itself"),
                name.span(),
            ));
        }
        super::postgres::check_column_names(query, &plan)?;

        let mut declared = CreateTable {
            as_query: create.table.as_query.clone(),
            ..super::table_as::with_query_columns(&create.table, &plan, query.span())?
        };
        let declares_all_columns = plan.schema.iter().all(|column| {
            create.table.columns.iter().any(|declared_column| declared_column.name.value == column.name)
        });
        if declares_all_columns {
            declared.columns.clone_from(&create.table.columns);
        }
        declared.options.retain(|(key, _)| key != DIRECTORY);
        declared.options.push((DIRECTORY.to_owned(), self.base_dir.display().to_string()));
        let mut table = build_catalog_table(
            &self.catalog,
            &CreateMaterializedTable { table: declared, ..create.clone() },
            self.catalog.current().clone(),
            &ctx,
            &names.jars,
        )?;

        let sink = |table: &CatalogTable| {
            let resolved = tables::resolve(path, &table.for_readers(), &BTreeMap::new(), &ctx, &names.jars)?;
            let mut sink = Binder::new(&names, &ctx)
                .insert_into(Arc::new(resolved), &insert_by_column_name(name, query, &plan))?;
            if is_materialized_view(query) {
                if self.features().includes(PlanChange::PostgresResults) {
                    sink.plan = with_clock_series(sink.plan, &ctx)?;
                }
                if self.features().includes(PlanChange::LazySubqueryErrors) {
                    sink.plan = with_fallible_seed_rows(sink.plan);
                }
                sink.plan = with_empty_group_rows(with_temporal_filters(sink.plan, &ctx)?);
            }
            Ok::<_, SqlError>(sink)
        };

        // A stored definition is planned with its stored key, or without a key, even if a newer planner would
        // derive a different one. But a changed view or input may have made that key ambiguous.
        let mut derives_key = !declares_all_columns;
        if declares_all_columns
            && self.materialized_table_mode == MaterializedTableMode::Kept
            && table.option(KEY).is_some()
            && let Some(shape) = table.shape()
        {
            derives_key = !is_unique(&self.optimized(sink(&table)?.plan), self.features(), &shape.key);
        }
        if table.primary_key.is_none() && derives_key {
            let key = derived_key(&self.optimized(sink(&table)?.plan), self.features());
            let key: Vec<String> = key.iter().map(|at| (at + 1).to_string()).collect();
            table.options.retain(|(option, _)| option != KEY);
            if !key.is_empty() {
                table.options.push((KEY.to_owned(), key.join(",")));
            }
        }

        let sink = sink(&table)?;
        if let Some(expr) = time_dependent_expression(&sink.plan) {
            self.warn(WarningKind::Fault(KnownFault::FrozenClock), format!(
                "materialized table `{}` evaluates `{expr}` once for each row, when the row arrives: NOW() and \
                 CURRENT_TIMESTAMP do not retract rows as time passes. For that, use CREATE MATERIALIZED VIEW \
                 in the PostgreSQL dialect",
                path.object
            ));
        }
        Ok((table, self.job_for_sinks(vec![sink], &path.object)?))
    }
}

/// The smallest unique key of a query, or none. Readers identify rows by it, so an added column must not change it.
fn derived_key(plan: &Plan, features: PlanFeatures) -> Vec<usize> {
    if let Some(key) = row_key(plan) {
        return key;
    }
    // Older plans cannot order the changes of such a key, and an append-only source may repeat its declared key.
    if !features.includes(PlanChange::UpsertKeys)
        || !streamkeeper_sql_planner::plan::changelog::is_changelog(plan)
    {
        return Vec::new();
    }
    let keys = Keys::of(plan);
    let smallest = keys.unique().iter().min_by_key(|key| (key.len(), *key));
    smallest.into_iter().flatten().copied().collect()
}

/// Whether the columns of `key` identify the rows of a query.
fn is_unique(plan: &Plan, features: PlanFeatures, key: &[usize]) -> bool {
    let derived = derived_key(plan, features);
    !derived.is_empty() && derived.iter().all(|column| key.contains(column))
        || Keys::of(plan).unique().iter().any(|unique| unique.iter().all(|column| key.contains(column)))
}

/// The statements of a table's job. They omit its indexes, which can therefore change without a restart.
pub(super) fn job_statements(path: &ObjectPath, table: &CatalogTable, job: PlannedJob) -> Vec<String> {
    let mut table = table.clone();
    table.set_rules(&TableRules::default());
    job.definitions.into_iter().chain([table.show_create(path, false)]).collect()
}
