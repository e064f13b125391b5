//! A SQL session: executes statements against its configuration and catalog. Queries are planned into jobs,
//! which the caller runs.
//!
//! - [`Session`]: executes statements in order; `tables`: the binder's view of the catalog; `show`: SHOW and
//!   DESCRIBE
//! - `definitions`: the catalog as DDL statements, for persistence and for jobs that are planned in other
//!   processes
//! - `change_logs`: the CDC sources of materialized tables
//! - `compiled`: COMPILE PLAN and EXECUTE PLAN
//! - `explain`: EXPLAIN; `modules`: LOAD, UNLOAD, USE and SHOW of modules
//! - `files`: files queried by path
//! - `table_as`: CREATE TABLE … AS; `materialized`: materialized tables
//! - `dependents`: what DROP and ALTER break, and which tables are stale
//! - `queries`: SELECT and EXPLAIN ANALYZE
//! - `plan_choice`: the plan version of each job
//! - `postgres`: the PostgreSQL dialect
//! - `streams`: conversions between streams and tables in a shared job graph

mod call;
mod change_logs;
mod compiled;
mod create;
mod definitions;
mod dependents;
mod explain;
mod files;
mod functions;
mod materialized;
mod modules;
mod optimize;
mod plan_choice;
mod postgres;
mod queries;
mod show;
mod streams;
mod table_as;
mod tables;
mod truncate;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use sqlparser::ast::{Query, Spanned};
use sqlparser::tokenizer::Span;
use streamkeeper_connectors::collect::{CollectSink, RowConsumer};
use streamkeeper_connectors::table::{TableDescriptor, earlier_output};
use streamkeeper_dataflow::graph::JobGraph;
use streamkeeper_dataflow::max_parallelism;
use streamkeeper_dataflow::plan::PlanRecord;
use streamkeeper_dataflow::queryable::TableName;
use streamkeeper_dataflow::results::Results;
use streamkeeper_files::settings::{configure, is_setting};
use streamkeeper_flink_connectors::JarConnectors;
use streamkeeper_formats::warnings::Warnings;
use streamkeeper_types::schema::Field;

pub use self::dependents::materialized_inputs;
pub use self::functions::function_names;
pub use self::materialized::{MaterializedTableMode, TableJob, TableJobAction};
use self::optimize::Statistics;
use self::plan_choice::PlanChoice;
use self::streams::RegisteredStream;
pub use self::streams::{BoundQuery, QueryStream, StreamTable};
use self::tables::CatalogResolver;
pub use self::tables::DENIED;
use crate::binder::Binder;
pub use crate::binder::file_stem;
use crate::catalog::{Catalog, CatalogTable, ObjectPath};
pub use crate::catalog::{Definition, ExternalChanges};
use crate::config::{self, Config, ZOOKEEPER_QUORUM};
use crate::error::{ErrorKind, SqlError};
use crate::expr::EvalContext;
use crate::models::Models;
use crate::parser::{DescribeObject, DropKind, ExplainDetail, Insert, ShowKind, Statement};
use crate::physical::{PhysicalConfig, PlannedSinks, descriptor, plan_sinks};
use crate::plan::Plan;
use crate::plan::features::Feature;
use crate::plan::sink::{ResultDestination, SinkPlan};
use crate::planning::bounded;
use crate::udf::closure::ScalarFunction;
use crate::udf::java::JavaRuntime;
use crate::udf::python::PythonRuntime;
use crate::udf::{LanguageRuntimes, UserFunctions};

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

/// A job that is ready to run.
pub struct PlannedJob {
    /// The job name: `pipeline.name`, or a name derived from the sink tables.
    pub name: String,
    /// The job graph.
    pub graph: JobGraph,
    /// The names of the sink tables, in statement order.
    pub sinks: Vec<String>,
    /// The descriptors of the sink tables, for [`PlannedJob::earlier_output`].
    outputs: Vec<TableDescriptor>,
    /// The paths of the `filesystem` tables that it reads.
    input_paths: Vec<PathBuf>,
    /// The live configuration documents that the job reads, as named in CONFIG calls.
    pub config_documents: BTreeSet<String>,
    /// The statements that create the job's tables and views in an empty catalog, in dependency order.
    pub definitions: Vec<String>,
    /// The statement that recreates the job after `definitions`, if it differs from the executed one. For
    /// CREATE TABLE … AS, this is the INSERT.
    pub statement: Option<String>,
    /// The result of a SELECT. `None` if the job only writes to tables.
    pub query: Option<QueryRows>,
    /// Set for `EXPLAIN ANALYZE`: the job discards its rows, and is run only for its metrics.
    pub analyzes: bool,
    changelog_sample: Option<u64>,
}

/// Describes the result of a SELECT before it runs.
#[derive(Debug, Clone)]
pub struct QueryRows {
    /// Names and types of the columns.
    pub columns: Vec<Field>,
    /// Whether rows are updated or deleted. If so, each batch has the row kind as its last column.
    pub changelog: bool,
    /// Whether the result is bounded.
    pub bounded: bool,
    /// The number of rows after which the result is complete, and the job can be cancelled even if input
    /// remains.
    pub limit: Option<u64>,
}

impl PlannedJob {
    /// Describes each sink that already has rows, in one line, to warn the user before the job starts without
    /// state.
    pub fn earlier_output(&self) -> BTreeSet<String> {
        self.outputs.iter().filter_map(earlier_output).collect()
    }

    /// The files, directories and globs that the job reads.
    #[doc(hidden)]
    pub fn input_paths(&self) -> &[PathBuf] {
        &self.input_paths
    }
}

impl std::fmt::Debug for PlannedJob {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let tasks: Vec<_> = self.graph.vertices.iter().map(|v| (&v.name, v.parallelism)).collect();
        f.debug_struct("PlannedJob").field("name", &self.name).field("tasks", &tasks).finish_non_exhaustive()
    }
}

/// Executes statements.
#[derive(Debug)]
pub struct Session {
    config: Config,
    initial_config: Config,
    catalog: Catalog,
    streams: Vec<RegisteredStream>,
    warnings: Vec<String>,
    refresh_job: Option<crate::physical::RefreshJobSources>,
    /// Warnings from the planner and from the connectors of the tables that statements use.
    planner_warnings: Warnings,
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
    /// The cluster's stale materialized tables, each with the reason.
    stale_tables: BTreeMap<TableName, String>,
    /// Queries read materialized tables only.
    is_confined: bool,
    /// Queries read materialized tables as changelogs.
    follows_tables: bool,
    plan_choice: PlanChoice,
}

/// The catalog objects and files that the binder has resolved for the current statement.
#[derive(Debug, Default)]
struct StatementLookups {
    /// The paths of the resolved objects, in lookup order.
    object_paths: Vec<ObjectPath>,
    /// The tables inferred from files, by their catalog path, each with its `OPTIONS` hint.
    files: BTreeMap<ObjectPath, (CatalogTable, BTreeMap<String, String>)>,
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
        let initial_config = config.clone();
        Self {
            config,
            initial_config,
            catalog: Catalog::new(),
            streams: Vec::new(),
            warnings: Vec::new(),
            refresh_job: None,
            planner_warnings: Warnings::default(),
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
            stale_tables: BTreeMap::new(),
            is_confined: false,
            follows_tables: false,
            plan_choice: PlanChoice::default(),
        }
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
    #[doc(hidden)]
    pub fn script_directory(&self) -> Option<&std::path::Path> {
        self.script_dir.as_deref()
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

    /// Sets a key; see [`Config::set`].
    ///
    /// # Errors
    /// When the value is not of the key's type.
    pub fn set(&mut self, key: &str, value: &str) -> Result<Option<String>> {
        let warning = match self.config.set(key, value) {
            Ok(warning) => warning,
            Err(reason) if config::was_unchecked(key) => Some(format!("{reason}. The setting is ignored")),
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

    /// The tables and views that statements can name.
    pub fn catalog(&self) -> &Catalog {
        &self.catalog
    }

    /// Returns the warnings raised since the last call.
    pub fn take_warnings(&mut self) -> Vec<String> {
        let mut warnings = std::mem::take(&mut self.warnings);
        warnings.append(&mut lock_lookups(&self.lookups).warnings.take());
        warnings.append(&mut self.planner_warnings.take());
        warnings
    }

    /// Returns the one-line notes, such as inferred schemas, added since the last call.
    pub fn take_notes(&mut self) -> Vec<String> {
        std::mem::take(&mut lock_lookups(&self.lookups).notes)
    }

    /// Executes a statement.
    ///
    /// # Errors
    /// When the statement is invalid or unsupported. The error has the source location.
    pub fn execute(&mut self, statement: &Statement) -> Result<StatementResult> {
        bounded(|| self.execute_on_current_thread(statement))?
    }

    fn execute_on_current_thread(&mut self, statement: &Statement) -> Result<StatementResult> {
        self.reset_statement_state();
        let done = || Ok(StatementResult::Ok("OK".to_owned()));
        match statement {
            Statement::Query(query) => Ok(StatementResult::Job(Box::new(self.query_job(query)?))),
            Statement::Insert(insert) => {
                if let Some(set) = &mut self.open_statement_set {
                    set.push((**insert).clone());
                    return Ok(StatementResult::Ok("Added to the statement set".to_owned()));
                }
                self.execute_inserts(std::slice::from_ref(&**insert))
            }
            Statement::StatementSet(inserts) => self.execute_inserts(inserts),
            Statement::BeginStatementSet => {
                if self.open_statement_set.replace(Vec::new()).is_some() {
                    return Err(SqlError::new(
                        ErrorKind::Validation,
                        "A statement set is already open; END it first",
                    ));
                }
                Ok(StatementResult::Ok("Begin a statement set".to_owned()))
            }
            Statement::EndStatementSet => match self.open_statement_set.take() {
                Some(inserts) if !inserts.is_empty() => self.execute_inserts(&inserts),
                _ => Err(SqlError::new(
                    ErrorKind::Validation,
                    "Cannot END the statement set: there is no INSERT in it",
                )),
            },
            Statement::Execute(statement) => self.execute_on_current_thread(statement),
            Statement::Explain { details, statement } if details.contains(&ExplainDetail::Analyze) => {
                self.analyze(statement)
            }
            Statement::Explain { details, statement } => match &**statement {
                Statement::Query(query) => {
                    self.in_mode_of(query, |session| session.explain(details, statement))
                }
                _ => self.explain(details, statement),
            },
            Statement::CompilePlan { execute, path, if_not_exists, statement } => {
                self.compile_plan(path, *if_not_exists, statement)?;
                if *execute { self.execute_plan(path) } else { done() }
            }
            Statement::ExecutePlan(path) => self.execute_plan(path),
            Statement::CreateTable(create) => match &create.as_query {
                Some(query) => self.create_table_as(create, query),
                None => self.create_table(create).and_then(|_| done()),
            },
            Statement::CreateMaterializedTable(create) => self.create_materialized(create),
            Statement::AlterMaterializedTable { name, operation } => self.alter_materialized(name, operation),
            Statement::CreateView(create) => self.create_view(create).and_then(|()| done()),
            Statement::CreateDatabase { if_not_exists, name, comment, options } => {
                let mut database = crate::catalog::Database::default();
                database.comment.clone_from(comment);
                database.options.clone_from(options);
                self.catalog.create_database(name, *if_not_exists, database).and_then(|()| done())
            }
            Statement::CreateFunction(create) => {
                self.functions.create(create, &self.base_dir).and_then(|()| done())
            }
            Statement::AlterFunction(alter) => {
                self.functions.alter(alter, &self.base_dir).and_then(|()| done())
            }
            Statement::AddJar(jar) => self.functions.add_jar(jar, &self.base_dir).and_then(|()| done()),
            Statement::RemoveJar(jar) => self.functions.remove_jar(jar, &self.base_dir).and_then(|()| done()),
            Statement::Show(show) if show.kind == ShowKind::Jars => Ok(show::table(
                &["jars"],
                self.functions.jars().iter().map(|jar| vec![jar.clone()]).collect(),
            )),
            Statement::Drop(drop) if drop.kind == DropKind::Function => {
                self.functions.drop(drop).and_then(|()| done())
            }
            Statement::CreateModel(create) => self.models.create(create).and_then(|()| done()),
            Statement::Drop(drop) if drop.kind == DropKind::Model => {
                self.models.drop(drop).and_then(|()| done())
            }
            Statement::Show(show) if matches!(show.kind, ShowKind::Models | ShowKind::CreateModel) => {
                show::models(show, &self.models)
            }
            Statement::Describe { object: DescribeObject::Model, name, .. } => {
                Ok(show::describe_model(&*self.models.find(name)?))
            }
            Statement::Drop(drop) => {
                self.note_replication_slots(drop);
                self.drop_with_dependents(drop).and_then(|()| done())
            }
            Statement::AlterTable { if_exists, name, operation } => {
                self.catalog.alter_table(name, *if_exists, operation).and_then(|()| done())
            }
            Statement::AlterView { name, operation } => {
                self.alter_view(name, operation).and_then(|()| done())
            }
            Statement::AlterDatabase { name, options } => {
                self.catalog.alter_database(name, options).and_then(|()| done())
            }
            Statement::CreateCatalog { if_not_exists, name, comment, options } => {
                self.catalog.create_catalog(
                    (name, *if_not_exists),
                    comment.as_ref(),
                    options,
                    &self.base_dir,
                )?;
                done()
            }
            Statement::AlterCatalog { name, operation } => {
                self.catalog.alter_catalog(name, operation, &self.base_dir).and_then(|()| done())
            }
            Statement::Describe { object: DescribeObject::Catalog, extended, name } => {
                show::describe_catalog(&self.catalog, name, *extended)
            }
            Statement::LoadModule { name, .. } => self.modules.load(name).and_then(|()| done()),
            Statement::UnloadModule(name) => self.modules.unload(name).and_then(|()| done()),
            Statement::UseModules(names) => self.modules.enable(names).and_then(|()| done()),
            Statement::Show(show) if matches!(show.kind, ShowKind::Modules | ShowKind::FullModules) => {
                Ok(self.modules.show(show.kind == ShowKind::FullModules))
            }
            Statement::Analyze { table, partition, columns } => {
                self.catalog.check_analyze(table, partition, columns).and_then(|()| done())
            }
            Statement::Truncate(name) => self.truncate(name).and_then(|()| done()),
            Statement::Call(call) => self.call(call),
            Statement::UseCatalog(name) => self.catalog.use_catalog(name).and_then(|()| done()),
            Statement::Use(name) => self.catalog.use_database(name).and_then(|()| done()),
            Statement::Set(None) => Ok(show::configuration(&self.config)),
            Statement::Set(Some((key, value))) => {
                let warning = self.set(key, value)?;
                self.warnings.extend(warning);
                done()
            }
            Statement::Reset(key) => {
                self.reset(key.as_deref())?;
                done()
            }
            Statement::Show(show) if matches!(show.kind, ShowKind::Functions | ShowKind::UserFunctions) => {
                Ok(show::functions(show, self.functions.names().cloned()))
            }
            Statement::Show(show) => match self.with_files(show.name.as_ref())? {
                Some((catalog, name)) => show::show_files(show, &catalog, &name),
                None if show.kind == ShowKind::Columns => {
                    Ok(self.with_time_attributes(show::show(show, &self.catalog)?, show.name.as_ref()))
                }
                None => show::show(show, &self.catalog),
            },
            Statement::Describe { object: DescribeObject::Table, name, .. } => {
                match self.with_files(Some(name))? {
                    Some((catalog, _)) => show::describe(&catalog, name),
                    None => Ok(self.with_time_attributes(show::describe(&self.catalog, name)?, Some(name))),
                }
            }
            Statement::Describe { object: DescribeObject::Function, extended, name } => {
                functions::describe(name, *extended, &self.functions)
            }
            other => Err(unsupported(other)),
        }
    }

    /// Clears the per-statement caches, so that each statement sees the current files and external tables.
    fn reset_statement_state(&self) {
        self.catalog.forget_seen();
        let mut lookups = lock_lookups(&self.lookups);
        lookups.object_paths.clear();
        lookups.files.clear();
        self.models.forget_used();
        self.plan_choice.reset();
    }

    fn context(&self) -> EvalContext {
        let streaming = !config::is_batch(&self.config);
        let mut functions = self.functions.running_in(self.languages());
        functions.warnings = self.planner_warnings.clone();
        functions.parses_only_millis = !self.features().has(Feature::ParsedTimestampPrecision);
        let database = self.catalog.current().database.clone();
        let models = self.models.asked(config::predict_options(&self.config));
        EvalContext {
            streaming,
            functions,
            models,
            database,
            ..EvalContext::new(config::time_zone(&self.config))
        }
    }

    /// The connectors in the session's JARs. They are reused until their settings change.
    fn jar_connectors(&self) -> Arc<JarConnectors> {
        let java = config::java(&self.config, &self.base_dir);
        let settings = config::jar_connectors(&self.config, &java, self.functions.jars());

        let mut connectors = self.jar_connectors.lock().unwrap_or_else(PoisonError::into_inner);
        if *connectors.settings() != settings {
            *connectors = Arc::new(JarConnectors::new(settings));
        }
        Arc::clone(&connectors)
    }

    fn languages(&self) -> LanguageRuntimes {
        let mut python = config::python(&self.config, &self.base_dir);
        python.paths.extend(self.script_dir.clone());
        let java = config::java(&self.config, &self.base_dir);
        let mut languages = self.languages.lock().unwrap_or_else(PoisonError::into_inner);
        if languages.python.settings != python {
            languages.python = Arc::new(PythonRuntime::new(python));
        }
        if languages.java.settings != java {
            languages.java = Arc::new(JavaRuntime::new(java));
        }
        languages.clone()
    }

    /// Registers a closure as a function that statements can call; a built-in one of that name comes first.
    ///
    /// ```
    /// # use streamkeeper_sql::{config, session::Session};
    /// let mut session = Session::new(config::new());
    /// session.create_temporary_function("plus", |a: i64, b: Option<i64>| a + b.unwrap_or(0))?;
    /// # Ok::<(), streamkeeper_sql::error::SqlError>(())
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
            reads_changelogs: self.follows_tables,
            is_confined: self.is_confined,
            settings: config::query_settings(&self.config, self.features()),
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
        let ctx = self.context();
        let names = self.resolver_for_writing(&ctx);
        inserts.iter().map(|insert| Binder::new(&names, &ctx).insert(insert)).collect()
    }

    fn bind_query(&self, query: &Query) -> Result<Plan> {
        let ctx = self.context();
        let names = self.resolver(&ctx);
        Binder::new(&names, &ctx).query(query)
    }

    fn execute_inserts(&mut self, inserts: &[Insert]) -> Result<StatementResult> {
        if config::is_resnapshot(&self.config) && self.config.job().recovery_path.is_some() {
            self.warnings.push(
                "--resnapshot has no effect, because 'execution.state-recovery.path' is set".to_owned(),
            );
        }
        self.choose_job_plan(|| self.bind(inserts))?;
        let sinks = self.bind(inserts)?;
        let names: Vec<String> = sinks.iter().map(|s| s.table.name()).collect();
        let (job, _) = self.job(sinks, &format!("insert-into_{}", names.join(",")))?;
        Ok(StatementResult::Job(Box::new(job)))
    }

    /// Plans a job. Also returns the properties that the planner has derived for it.
    fn job(&mut self, sinks: Vec<SinkPlan>, name: &str) -> Result<(PlannedJob, PlannedSinks)> {
        let names = sinks.iter().map(|s| s.table.name()).collect();
        let outputs = sinks
            .iter()
            .filter(|s| !s.overwrites && s.table.jar.is_none())
            .map(|s| descriptor(&s.table, &self.base_dir))
            .collect();
        let input_paths =
            sinks.iter().flat_map(|sink| crate::physical::input_paths(&sink.plan, &self.base_dir)).collect();

        let mut graph = JobGraph::new(max_parallelism::for_planning(&self.config));
        let planned = self.plan(sinks, &mut graph, Statistics::Read)?;
        max_parallelism::resolve(&mut graph, &self.config, None);

        let config_documents = planned.config_documents.clone();
        let name = self.config.get("pipeline.name").unwrap_or(name).to_owned();
        let definitions = self.required_definitions();
        self.warn_of_stale_tables();
        self.warn_of_old_plan(&graph);

        let job = PlannedJob {
            name,
            graph,
            sinks: names,
            outputs,
            input_paths,
            config_documents,
            definitions,
            statement: None,
            query: None,
            analyzes: false,
            changelog_sample: None,
        };
        Ok((job, planned))
    }

    fn plan(
        &self,
        sinks: Vec<SinkPlan>,
        graph: &mut JobGraph,
        statistics: Statistics,
    ) -> Result<PlannedSinks> {
        let (sinks, record) = self.optimized_sinks(sinks, statistics);
        self.plan_optimized(sinks, record, graph)
    }

    fn plan_optimized(
        &self,
        mut sinks: Vec<SinkPlan>,
        plan_record: PlanRecord,
        graph: &mut JobGraph,
    ) -> Result<PlannedSinks> {
        for sink in &sinks {
            sink.plan.check_height().map_err(|e| e.at(sink.span))?;
        }

        let truncation = crate::plan::truncation::warning(sinks.iter_mut().map(|sink| &mut sink.plan));
        let physical = PhysicalConfig { plan_record, ..self.physical_config() }.for_sinks(&sinks);
        let planned = plan_sinks(sinks, graph, &physical, &self.context())?;
        if let Some(warning) = truncation {
            self.planner_warnings.add(warning);
        }
        Ok(planned)
    }

    fn physical_config(&self) -> PhysicalConfig {
        PhysicalConfig {
            parallelism: config::parallelism(&self.config),
            idle_timeout: config::source_idle_timeout(&self.config),
            checkpoint_interval: config::checkpoint_interval(&self.config),
            watermark_interval: config::watermark_interval(&self.config),
            sinks: config::sink_settings(&self.config),
            pacing: self.config.pacing(),
            write_ahead: config::write_ahead_settings(&self.config),
            duplicate_cdc_events: config::has_duplicate_cdc_events(&self.config),
            deferred_errors_timeout: config::deferred_errors_timeout(&self.config),
            mini_batch: config::mini_batch(&self.config),
            aggregate_phases: config::aggregate_phases(&self.config),
            fires_early_or_late: config::query_settings(&self.config, self.features()).emit.is_enabled(),
            base_dir: self.base_dir.clone(),
            batch: config::is_batch(&self.config),
            state_ttl: config::state_ttl(&self.config),
            features: self.features(),
            plan_record: self.plan_record(),
            warnings: self.planner_warnings.clone(),
            zookeeper_quorum: self.config.get(ZOOKEEPER_QUORUM).map(str::to_owned),
            resnapshot: config::is_resnapshot(&self.config),
            refresh_job: self.refresh_job.clone(),
        }
    }
}

/// Locks the lookups. Poisoning is ignored: entries are added one at a time, so a panic leaves them
/// consistent.
fn lock_lookups(lookups: &Mutex<StatementLookups>) -> MutexGuard<'_, StatementLookups> {
    lookups.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The error for a Flink statement that Streamkeeper does not support.
fn unsupported(statement: &Statement) -> SqlError {
    let with_advice = |construct: &str, span, advice: &str| {
        let mut error = SqlError::unsupported(construct, span);
        error.message = format!("{}: {advice}", error.message);
        error
    };
    let rewrite =
        "upsert the rows into a table with a PRIMARY KEY, or rewrite the table with INSERT OVERWRITE";
    let (construct, span) = match statement {
        Statement::Describe { name, .. } => {
            ("DESCRIBE of an object other than a table, catalog, function or model", name.span())
        }
        Statement::Delete { table, .. } => {
            return with_advice("DELETE", table.span(), "write the remaining rows with INSERT OVERWRITE");
        }
        Statement::Update { table, .. } => return with_advice("UPDATE", table.span(), rewrite),
        Statement::StopJob { .. } => ("STOP JOB", Span::empty()),
        _ => ("This statement", Span::empty()),
    };
    SqlError::unsupported(construct, span)
}

#[deprecated(note = "renamed to `MaterializedTableMode`")]
#[doc(hidden)]
pub use self::MaterializedTableMode as Materializing;
#[deprecated(note = "renamed to `TableJobAction`")]
#[doc(hidden)]
pub use self::TableJobAction as Wish;
