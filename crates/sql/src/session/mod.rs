//! A SQL session: executes statements against its configuration and catalog. Queries are planned into jobs,
//! which the caller runs.
//!
//! - [`Session`]: executes statements in order; `resolver`, `tables`: the binder's view of the catalog; `show`: SHOW and
//!   DESCRIBE
//! - `dispatch`: selects the code for a statement; `statement_plan`: plans it; `job`: builds its job
//! - `definitions`: the catalog as DDL statements, for persistence and for jobs that are planned in other
//!   processes
//! - `catalogs`: the statements that may concern a catalog from a JAR
//! - `change_logs`: the CDC sources of materialized tables
//! - `connections`: named addresses and credentials
//! - `compiled`: COMPILE PLAN and EXECUTE PLAN
//! - `explain`: EXPLAIN; `modules`: LOAD, UNLOAD, USE and SHOW of modules
//! - `files`: files queried by path; `fixtures`: tables that a test replaces
//! - `table_as`: CREATE TABLE … AS; `materialized`: materialized tables; `plain`: tables without a connector
//! - `ddl`: DDL with PostgreSQL's rules
//! - `dependents`: what DROP and ALTER break, and which tables are stale; `flows`: the lineage of a job
//! - `queries`: SELECT and EXPLAIN ANALYZE; `direct`: prepared queries that run without a job
//! - `effects`: what a statement does to stored rows, which decides when a script may run it
//! - `plan_choice`: the plan version of each job
//! - `postgres`: the PostgreSQL dialect; `dialect_hint`: errors that point to it
//! - `qualification`: frees the statements of a PostgreSQL client from its search path
//! - `streams`: conversions between streams and tables in a shared job graph
//! - `verification`: the jobs that compare a copy with its source

mod call;
mod catalogs;
mod change_logs;
mod compiled;
mod connections;
mod create;
mod ddl;
mod dead_letters;
pub(crate) mod definitions;
mod dependents;
mod dialect_hint;
mod direct;
mod dispatch;
mod effects;
mod explain;
mod files;
mod fixtures;
mod flows;
mod functions;
mod inference;
mod job;
mod materialized;
mod modules;
mod pending;
mod plain;
mod plan_choice;
mod postgres;
mod qualification;
mod queries;
mod resolver;
mod shared_reader;
pub mod show;
mod statement_plan;
mod streams;
mod table_as;
mod table_inputs;
mod tables;
mod truncate;
mod verification;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use sqlparser::ast::Query;
use sqlparser::tokenizer::Span;
use streamkeeper_connector_api::collect::{CollectSink, RowConsumer};
use streamkeeper_connectors::connections::SlotOwner;
use streamkeeper_dataflow::api::results::Results;
use streamkeeper_dataflow::config::Config;
use streamkeeper_diagnostics::WarningKind;
use streamkeeper_diagnostics::sql_options::redact_in_messages;
use streamkeeper_files::settings::{configure, is_setting};
use streamkeeper_flink_connectors::JarConnectors;
use streamkeeper_formats::warnings::Warnings;
use streamkeeper_sql_expr::expr::{EvalContext, LegacyRules};
use streamkeeper_sql_expr::models::Models;
use streamkeeper_sql_expr::udf::closure::ScalarFunction;
use streamkeeper_sql_expr::udf::java::JavaRuntime;
use streamkeeper_sql_expr::udf::python::PythonRuntime;
use streamkeeper_sql_expr::udf::{LanguageRuntimes, UserFunctions};
use streamkeeper_sql_parser::error::{ErrorKind, SqlError};
use streamkeeper_sql_parser::parser::{Insert, Statement};
use streamkeeper_sql_parser::planning::bounded;
use streamkeeper_sql_planner::binder::Binder;
use streamkeeper_sql_planner::catalog::plain::Storage;
use streamkeeper_sql_planner::catalog::{Catalog, CatalogTable, ExternalChanges, ObjectPath};
use streamkeeper_sql_planner::plan::Plan;
use streamkeeper_sql_planner::plan::legacy::PlanChange;
use streamkeeper_sql_planner::plan::sink::{ResultDestination, SinkPlan};
use streamkeeper_types::zone::Zone;

pub use self::dependents::{Lineage, materialized_inputs};
pub use self::dialect_hint::DialectHint;
pub use self::direct::arguments::Arguments;
pub use self::direct::read::PreparedRead;
pub use self::effects::{RowEffect, UsedTables, error_at};
pub use self::fixtures::Fixtures;
use self::flows::BoundInsert;
pub use self::flows::{Flow, FlowRelation};
pub use self::functions::function_names;
pub use self::job::{PlannedJob, QueryRows, ResultSortKey};
pub use self::materialized::differ_only_in_query;
pub use self::materialized::{MaterializedTableMode, TableJob, TableJobAction};
use self::plain::PlainTables;
pub use self::plain::{
    CopyError, CreatedTable, DdlMode, PlannedWrite, PreparedWrite, RowsRequest, SessionObjects, TableRewrite,
    Transaction, WriteOutcome, write_summary,
};
use self::plan_choice::PlanChoice;
pub use self::queries::QueryDescription;
use self::resolver::CatalogResolver;
use self::streams::RegisteredStream;
pub use self::streams::{BoundQuery, QueryStream, StreamTable};
pub use self::table_inputs::TableStatements;
pub use self::verification::{CopiedTable, JobCopies, TableCopy};
use crate::config;
pub use crate::local_tables::StagedNames;

/// The result of executing a statement.
#[derive(Debug)]
pub enum StatementResult {
    /// The statement succeeded, with a one-line message for the user.
    Ok(String),
    /// Rows to show.
    Table {
        /// Names of the columns.
        columns: Vec<String>,
        /// The rows, with each value formatted as text.
        rows: Vec<Vec<String>>,
    },
    /// Multi-line text, such as the output of EXPLAIN.
    Text(String),
    /// A job to run.
    Job(Box<PlannedJob>),
}

/// Executes statements.
#[derive(Debug)]
pub struct Session {
    config: Config,
    initial_config: Config,
    catalog: Catalog,
    streams: Vec<RegisteredStream>,
    warnings: Vec<String>,
    refresh_job: Option<crate::planner_config::RefreshJobSources>,
    /// Warnings from the planner and from the connectors of the tables that statements use.
    planner_warnings: Warnings,
    /// Whether the cluster sets the session time zone, or a warning has named it.
    is_zone_known: bool,
    /// Whether a statement has depended on the session time zone.
    uses_zone: Arc<AtomicBool>,
    /// The INSERTs since BEGIN STATEMENT SET.
    open_statement_set: Option<Vec<Insert>>,
    lookups: Mutex<StatementLookups>,
    functions: UserFunctions,
    models: Models,
    modules: modules::Modules,
    /// The UDF runtimes of the previous statement. Their workers are reused until the configuration changes.
    languages: Mutex<LanguageRuntimes>,
    jar_connectors: Mutex<Arc<JarConnectors>>,
    /// The directory against which relative paths are resolved.
    base_dir: PathBuf,
    /// The script's directory, which is searched for Python modules.
    script_dir: Option<PathBuf>,
    /// The destination of SELECT results. If `None`, they are printed.
    collect: Option<ResultDestination>,
    materialized_table_mode: MaterializedTableMode,
    table_jobs: BTreeMap<(String, String), TableJob>,
    /// Whether queries may read only materialized tables.
    is_confined: bool,
    /// The user whose grants restrict the relations that queries may name.
    grantee: Option<String>,
    /// Whether queries read materialized tables as changelogs.
    follows_tables: bool,
    /// Whether the client uses the PostgreSQL wire protocol.
    has_postgres_client: bool,
    /// The database that a PostgreSQL client is connected to.
    client_database: Option<String>,
    /// When the client's transaction started, in milliseconds since the epoch. It is `now()` in batch mode.
    transaction_start_ms: Option<i64>,
    /// The current time of a batch job that several processes plan, in milliseconds since the epoch.
    query_start_ms: Option<i64>,
    plan_choice: PlanChoice,
    plain: PlainTables,
    fixtures: Option<Arc<dyn Fixtures>>,
}

/// The catalog objects and files that the binder has resolved for the current statement.
#[derive(Debug, Default)]
struct StatementLookups {
    /// The paths of the resolved objects, in lookup order.
    object_paths: Vec<ObjectPath>,
    /// The objects that the statement itself names, rather than its views, each with the name's source location.
    references: Vec<(ObjectPath, Span)>,
    /// The references that have neither a database nor a catalog.
    unqualified_references: Vec<(ObjectPath, Span)>,
    /// The paths of the files that the statement itself names.
    file_references: BTreeSet<String>,
    /// The statement's start, if its plan has that as a literal.
    statement_time: Option<String>,
    /// The resolved plain tables, each with the storage of its rows.
    plain_tables: BTreeMap<ObjectPath, Storage>,
    /// The materialized tables of which a snapshot is read.
    snapshot_tables: BTreeSet<ObjectPath>,
    /// The tables inferred from files, by their catalog path, each with its `OPTIONS` hint.
    files: BTreeMap<ObjectPath, (CatalogTable, BTreeMap<String, String>)>,
    /// The consumer of the replication slots that the tables do not name.
    slot_owner: SlotOwner,
    /// The notes that have not been returned to the user yet.
    notes: Vec<String>,
    /// All inference notes so far, so that each is reported once.
    reported_notes: BTreeSet<String>,
    /// The warnings of schema inference.
    warnings: Warnings,
}

type Result<T> = std::result::Result<T, SqlError>;

impl Session {
    /// A session with an empty catalog.
    pub fn new(config: Config) -> Self {
        redact_in_messages(streamkeeper_connectors::secrets::is_secret_in);
        let initial_config = config.clone();
        Self {
            config,
            initial_config,
            catalog: Catalog::new(),
            streams: Vec::new(),
            warnings: Vec::new(),
            refresh_job: None,
            planner_warnings: Warnings::default(),
            is_zone_known: false,
            uses_zone: Arc::default(),
            open_statement_set: None,
            lookups: Mutex::default(),
            functions: UserFunctions::default(),
            models: Models::default(),
            modules: modules::Modules::default(),
            languages: Mutex::default(),
            jar_connectors: Mutex::default(),
            base_dir: PathBuf::new(),
            script_dir: None,
            collect: None,
            materialized_table_mode: MaterializedTableMode::default(),
            table_jobs: BTreeMap::new(),
            is_confined: false,
            grantee: None,
            follows_tables: false,
            has_postgres_client: false,
            client_database: None,
            transaction_start_ms: None,
            query_start_ms: None,
            plan_choice: PlanChoice::default(),
            plain: PlainTables::default(),
            fixtures: None,
        }
    }

    /// A copy of the session's settings and objects, in which the later statements of a script can be planned. It
    /// changes no external catalog.
    pub fn fork(&self) -> Self {
        let mut fork = Self {
            initial_config: self.initial_config.clone(),
            catalog: self.catalog.clone(),
            functions: self.functions.clone(),
            models: self.models.clone(),
            base_dir: self.base_dir.clone(),
            script_dir: self.script_dir.clone(),
            materialized_table_mode: self.materialized_table_mode,
            ..Self::new(self.config.clone())
        };
        fork.set_external_changes(ExternalChanges::Skipped);
        fork.plan_provisionally();
        fork
    }

    /// The directory against which relative table paths are resolved.
    pub fn base_directory(&self) -> &std::path::Path {
        &self.base_dir
    }

    /// Sets the directory against which relative table paths are resolved. The default is the working
    /// directory.
    pub fn set_base_directory(&mut self, directory: PathBuf) {
        self.base_dir = directory;
    }

    /// Sets the script's directory, which is also searched for the modules of Python UDFs.
    pub fn set_script_directory(&mut self, directory: PathBuf) {
        self.script_dir = Some(directory);
    }

    /// The directory that was given to [`Session::set_script_directory`].
    pub fn script_directory(&self) -> Option<&std::path::Path> {
        self.script_dir.as_deref()
    }

    /// Fixes the current time of batch jobs, in milliseconds since the epoch. The default is the time of planning.
    pub fn set_query_start(&mut self, start_ms: i64) {
        self.query_start_ms = Some(start_ms);
    }

    /// Sets how the session handles statements that change an external catalog.
    pub fn set_external_changes(&mut self, changes: ExternalChanges) {
        self.catalog.set_external_changes(changes);
    }

    /// Sends the rows of subsequent SELECTs to `consumer`. With `None`, they are printed in the format of the
    /// print connector. [`PlannedJob::query`] describes their columns.
    pub fn collect_into(&mut self, consumer: Option<Arc<dyn RowConsumer>>) {
        self.collect = consumer.map(|consumer| ResultDestination::Consumer(CollectSink::new(consumer)));
    }

    /// Like [`Session::collect_into`], for a consumer that does not need a changelog. An updating query that
    /// reads only files by path emits just its final rows.
    pub fn collect_final_rows_into(&mut self, consumer: Arc<dyn RowConsumer>) {
        self.collect = Some(ResultDestination::Reader(CollectSink::new(consumer)));
    }

    /// Buffers the rows of subsequent SELECTs in `results`, from which a client fetches them.
    pub fn keep_results(&mut self, results: Results) {
        self.collect = Some(ResultDestination::Client(results));
    }

    /// Sets a configuration key, as [`Config::set`] does. Returns a warning for the user, if there is one.
    ///
    /// # Errors
    /// When the value is not of the key's type.
    pub fn set(&mut self, key: &str, value: &str) -> Result<Option<String>> {
        let warning = match self.config.set(key, value) {
            Ok(warning) => warning,
            Err(reason)
                if !self.features().includes(PlanChange::StrictStatements)
                    && config::legacy::ignores_invalid_value(key) =>
            {
                Some(format!("{reason}. The setting is ignored"))
            }
            Err(reason) => return Err(SqlError::new(ErrorKind::Configuration, reason)),
        };
        if is_setting(key) {
            configure(self.config.entries());
        }
        Ok(warning)
    }

    /// The current configuration, including the changes made by SET.
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// Plans with the settings that a cluster will add to this session's jobs. They survive `RESET`.
    pub fn inherit_settings(&mut self, settings: &[(String, String)]) {
        for (key, value) in settings {
            self.is_zone_known |= key == config::TIME_ZONE;
            self.config.inherit(key, value);
            self.initial_config.inherit(key, value);
        }
    }

    /// The tables and views that statements can name.
    pub fn catalog(&self) -> &Catalog {
        &self.catalog
    }

    /// Adds a warning to the current statement. The kind states why it is safe to continue, and is not shown.
    fn warn(&mut self, _kind: WarningKind, text: impl Into<String>) {
        self.warnings.push(text.into());
    }

    /// Adds a one-line note to the current statement.
    fn note(&self, note: String) {
        self.lookups.lock().notes.push(note);
    }

    /// Returns the warnings raised since the last call.
    pub fn take_warnings(&mut self) -> Vec<String> {
        let mut warnings = std::mem::take(&mut self.warnings);
        warnings.append(&mut self.lookups.lock().warnings.take());
        warnings.append(&mut self.planner_warnings.take());
        warnings.extend(self.take_zone_warning());
        warnings
    }

    /// Returns the one-line notes, such as inferred schemas, added since the last call.
    pub fn take_notes(&mut self) -> Vec<String> {
        std::mem::take(&mut self.lookups.lock().notes)
    }

    /// Executes a statement. A write to a table without a connector is complete when this returns.
    ///
    /// # Errors
    /// When the statement is invalid or unsupported. The error has the source location.
    pub fn execute(&mut self, statement: &Statement) -> Result<StatementResult> {
        let result = bounded(|| self.execute_on_current_thread(statement))??;
        self.run_local_write(result)
    }

    /// Clears the per-statement caches, so that each statement sees the current files and external tables.
    fn reset_statement_state(&self) {
        self.catalog.forget_seen();
        let mut lookups = self.lookups.lock();
        lookups.object_paths.clear();
        lookups.references.clear();
        lookups.unqualified_references.clear();
        lookups.file_references.clear();
        lookups.statement_time = None;
        lookups.plain_tables.clear();
        lookups.files.clear();
        lookups.slot_owner = SlotOwner::default();
        self.models.forget_used();
        self.plan_choice.reset();
    }

    /// The session time zone. A job whose state was written in UTC stays in UTC, whatever its JVM options say.
    fn time_zone(&self) -> Zone {
        if self.features().includes(PlanChange::JvmTimeZone) || config::has_time_zone(&self.config) {
            config::time_zone(&self.config)
        } else {
            Zone::UTC
        }
    }

    /// Warns once that a statement has used the default time zone. The PostgreSQL protocol reports the zone.
    fn take_zone_warning(&mut self) -> Option<String> {
        let uses_zone = self.uses_zone.swap(false, Ordering::Relaxed);
        if !uses_zone || self.is_zone_known || self.has_postgres_client {
            return None;
        }

        let warning = config::unset_zone_warning(&self.config, self.time_zone());
        self.is_zone_known = warning.is_some();
        warning.map(|warning| warning.text)
    }

    fn context(&self) -> EvalContext {
        let features = self.features();
        let legacy = LegacyRules {
            parses_only_millis: !features.includes(PlanChange::ParsedTimestampPrecision),
            has_earlier_postgres_results: !features.includes(PlanChange::PostgresResults),
            has_earlier_postgres_types: !features.includes(PlanChange::PostgresColumns),
            has_signed_zero_keys: !features.includes(PlanChange::PostgresFloatKeys),
            has_legacy_names: !features.includes(PlanChange::StrictStatements),
        };
        let defaults = EvalContext::new(self.time_zone());
        EvalContext {
            query_start_ms: self
                .transaction_start_ms
                .or(self.query_start_ms)
                .unwrap_or(defaults.query_start_ms),
            streaming: !config::is_batch(&self.config),
            database: self.catalog.current().database.clone(),
            functions: self.functions.running_in(self.languages()),
            models: self.models.asked(config::predict_options(&self.config)),
            legacy,
            warnings: self.planner_warnings.clone(),
            uses_zone: Arc::clone(&self.uses_zone),
            ..defaults
        }
    }

    /// The connectors in the session's JARs. They are reused until their settings change.
    pub fn jar_connectors(&self) -> Arc<JarConnectors> {
        if self.fixtures.is_some() {
            return Arc::default();
        }

        let java = config::java_settings(&self.config, &self.base_dir);
        let settings = config::jar_connectors(&self.config, &java, self.functions.jars());

        let mut connectors = self.jar_connectors.lock();
        if *connectors.settings() != settings {
            *connectors = Arc::new(JarConnectors::new(settings));
        }
        Arc::clone(&connectors)
    }

    fn languages(&self) -> LanguageRuntimes {
        let mut python = config::python_settings(&self.config, &self.base_dir);
        python.paths.extend(self.script_dir.clone());
        let archives = config::python_archives(&self.config, &self.base_dir);
        let requirements = config::python_requirements(&self.config, &self.base_dir);
        let java = config::java_settings(&self.config, &self.base_dir);

        let mut languages = self.languages.lock();
        if languages.python.settings != python
            || languages.python.archives() != archives
            || languages.python.requirements() != requirements.as_ref()
        {
            let mut runtime = if archives.is_empty() {
                PythonRuntime::new(python)
            } else {
                PythonRuntime::with_archives(python, archives, config::temporary_directory(&self.config))
            };
            if let Some(requirements) = requirements {
                runtime.require(requirements, config::temporary_directory(&self.config));
            }
            languages.python = Arc::new(runtime);
        }
        if languages.java.settings != java {
            languages.java = Arc::new(JavaRuntime::new(java));
        }
        languages.clone()
    }

    /// Registers a closure as a function that statements can call; a built-in function of that name takes
    /// precedence.
    ///
    /// ```
    /// # use streamkeeper_sql::{config, session::Session};
    /// let mut session = Session::new(config::new());
    /// session.create_temporary_function("plus", |a: i64, b: Option<i64>| a + b.unwrap_or(0))?;
    /// # Ok::<(), streamkeeper_sql_parser::error::SqlError>(())
    /// ```
    ///
    /// # Errors
    /// When the name is taken.
    pub fn create_temporary_function<Args: 'static>(
        &mut self,
        name: &str,
        function: impl ScalarFunction<Args>,
    ) -> Result<()> {
        self.functions.add(name, function)
    }

    fn resolver<'a>(&'a self, ctx: &'a EvalContext) -> CatalogResolver<'a> {
        CatalogResolver {
            catalog: &self.catalog,
            ctx,
            jars: self.jar_connectors(),
            streams: &self.streams,
            lookups: &self.lookups,
            base_dir: &self.base_dir,
            base_database: None,
            client_database: self.client_database.as_deref(),
            has_transaction_time: self.transaction_start_ms.is_some(),
            reads_changelogs: self.follows_tables,
            is_confined: self.is_confined,
            grantee: self.grantee.as_deref(),
            plain: self.plain_scope(),
            settings: config::query_settings(&self.config, self.features()),
            fixtures: self.fixtures.as_deref(),
            has_dead_letters: !self.dead_letter_table_name().is_empty(),
        }
    }

    /// The resolver for a job that writes to tables. In streaming mode, it reads materialized tables as
    /// changelogs.
    fn resolver_for_writing<'a>(&'a self, ctx: &'a EvalContext) -> CatalogResolver<'a> {
        CatalogResolver { reads_changelogs: ctx.streaming, ..self.resolver(ctx) }
    }

    /// Executes RESET: restores the session's initial value of one key, or of all keys.
    fn reset(&mut self, key: Option<&str>) -> Result<()> {
        match key {
            None => self.config = self.initial_config.clone(),
            Some(key) => {
                self.config.reset(Some(key));
                if let Some(value) = self.initial_config.entries().get(key).cloned() {
                    self.set(key, &value)?;
                }
            }
        }
        if key.is_none_or(is_setting) {
            configure(self.config.entries());
        }
        Ok(())
    }

    fn bind(&self, inserts: &[Insert]) -> Result<Vec<SinkPlan>> {
        Ok(self.bind_with_lookups(inserts)?.into_iter().map(|insert| insert.sink).collect())
    }

    fn bind_with_lookups(&self, inserts: &[Insert]) -> Result<Vec<BoundInsert>> {
        self.use_slots_of_job(inserts);
        let ctx = self.context();
        let names = self.resolver_for_writing(&ctx);
        let bind_insert = |insert| {
            let first_lookup = self.lookups.lock().object_paths.len();
            let sink = Binder::new(&names, &ctx).insert(insert)?;
            let object_paths = self.lookups.lock().object_paths[first_lookup..].to_vec();
            Ok(BoundInsert { sink, object_paths })
        };
        inserts.iter().map(bind_insert).collect()
    }

    fn bind_query(&self, query: &Query) -> Result<Plan> {
        let ctx = self.context();
        let names = self.resolver(&ctx);
        Binder::new(&names, &ctx).query(query)
    }
}
