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
use streamkeeper_dataflow::queryable::TableName;
use streamkeeper_dataflow::results::Results;
use streamkeeper_files::settings::{configure, is_setting};
use streamkeeper_flink_connectors::JarConnectors;
use streamkeeper_formats::warnings::Warnings;
use streamkeeper_types::schema::Field;

pub use self::dependents::materialized_inputs;
pub use self::functions::function_names;
pub use self::materialized::{MaterializedTableMode, TableJob, TableJobAction};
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
use crate::optimizer::{optimize, rank_by_variable_bounds};
use crate::parser::{DescribeObject, DropKind, ExplainDetail, Insert, ShowKind, Statement};
use crate::physical::{PhysicalConfig, PlannedSinks, descriptor, keep_first_rows, plan_sinks};
use crate::plan::Plan;
use crate::plan::batch::{finalize, limit_sorts, scan_snapshots};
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
    /// Done; a line for a person.
    Ok(String),
    /// Rows to show.
    Table {
        /// Names of the columns.
        columns: Vec<String>,
        /// A text per column.
        rows: Vec<Vec<String>>,
    },
    /// A text of many lines.
    Text(String),
    /// A job to run.
    Job(Box<PlannedJob>),
}

/// A job that is ready to run.
pub struct PlannedJob {
    /// `pipeline.name`, or what the job inserts into.
    pub name: String,
    /// Its tasks.
    pub graph: JobGraph,
    /// The tables that it writes to, in order.
    pub sinks: Vec<String>,
    /// Their definitions, for [`PlannedJob::earlier_output`].
    outputs: Vec<TableDescriptor>,
    /// The paths of the `filesystem` tables that it reads.
    input_paths: Vec<PathBuf>,
    /// The configuration documents that it reads, by the names that CONFIG gives them.
    pub config_documents: BTreeSet<String>,
    /// The statements that make, in an empty catalog, the tables and views that it needs, in an order in which they can be executed.
    pub definitions: Vec<String>,
    /// What makes the job behind these, if not the statement that was executed: the INSERT of a CREATE TABLE … AS, whose table is made.
    pub statement: Option<String>,
    /// What a SELECT gives; `None`: the job only writes to tables.
    pub query: Option<QueryRows>,
    /// `EXPLAIN ANALYZE`: the job keeps no rows, and is to be run for what it takes.
    pub analyzes: bool,
    changelog_sample: Option<u64>,
}

/// Describes the result of a SELECT before it runs.
#[derive(Debug, Clone)]
pub struct QueryRows {
    /// Names and types of the columns.
    pub columns: Vec<Field>,
    /// Rows are updated and deleted, so that batches have the row kind behind the columns.
    pub changelog: bool,
    /// The rows end.
    pub bounded: bool,
    /// The rows end after this many, although the input may go on: the job can be cancelled then.
    pub limit: Option<u64>,
}

impl PlannedJob {
    /// What a person should know before the job is begun anew: each place that has rows already, in a line.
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
    initial: Config,
    catalog: Catalog,
    streams: Vec<RegisteredStream>,
    warnings: Vec<String>,
    refresh_job: Option<crate::physical::RefreshJobSources>,
    /// The same, of the tables that statements use.
    of_tables: Warnings,
    /// The INSERTs since BEGIN STATEMENT SET.
    open_set: Option<Vec<Insert>>,
    found: Mutex<StatementLookups>,
    functions: UserFunctions,
    models: Models,
    modules: modules::Modules,
    /// Those of the statement before: their workers go on while the configuration is the same.
    languages: Mutex<LanguageRuntimes>,
    jar_connectors: Mutex<Arc<JarConnectors>>,
    /// What relative paths are relative to.
    base_dir: PathBuf,
    /// Where the script is: modules of Python stand beside it.
    script_dir: Option<PathBuf>,
    /// Takes the rows of SELECTs; `None`: they are printed.
    collect: Option<ResultDestination>,
    materializing: MaterializedTableMode,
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
    /// In order.
    lookups: Vec<ObjectPath>,
    /// The tables that are files, by the names that they would have in the catalog, each with the options that were given for it.
    files: BTreeMap<ObjectPath, (CatalogTable, BTreeMap<String, String>)>,
    /// What a person has not been told yet, and what was.
    notes: Vec<String>,
    told: BTreeSet<String>,
    /// The warnings of schema inference.
    warnings: Warnings,
}

type Result<T> = std::result::Result<T, SqlError>;

impl Session {
    /// A session with an empty catalog.
    pub fn new(config: Config) -> Self {
        let initial = config.clone();
        Self {
            config,
            initial,
            catalog: Catalog::new(),
            streams: Vec::new(),
            warnings: Vec::new(),
            refresh_job: None,
            of_tables: Warnings::default(),
            open_set: None,
            found: Mutex::default(),
            functions: UserFunctions::default(),
            models: Models::default(),
            modules: modules::Modules::default(),
            languages: Mutex::default(),
            jar_connectors: Mutex::default(),
            base_dir: PathBuf::new(),
            script_dir: None,
            collect: None,
            materializing: MaterializedTableMode::default(),
            table_jobs: BTreeMap::new(),
            stale_tables: BTreeMap::new(),
            is_confined: false,
            follows_tables: false,
            plan_choice: PlanChoice::default(),
        }
    }

    /// Makes the paths of tables that are relative be relative to `directory`; otherwise they are to the process's.
    pub fn set_base_directory(&mut self, directory: PathBuf) {
        self.base_dir = directory;
    }

    /// Says where the script is whose statements are executed: functions of Python are looked for there, too.
    pub fn set_script_directory(&mut self, directory: PathBuf) {
        self.script_dir = Some(directory);
    }

    /// The directory that was given to [`Session::set_script_directory`].
    #[doc(hidden)]
    pub fn script_directory(&self) -> Option<&std::path::Path> {
        self.script_dir.as_deref()
    }

    /// Says what becomes of statements that change a catalog which somebody else keeps, from now on.
    pub fn set_external_changes(&mut self, changes: ExternalChanges) {
        self.catalog.set_external_changes(changes);
    }

    /// Gives the rows of the SELECTs that are executed from now on to `consumer`; `None`: they are printed, in the form of the print
    /// connector. [`PlannedJob::query`] says which columns they have.
    pub fn collect_into(&mut self, consumer: Option<Arc<dyn RowConsumer>>) {
        self.collect = consumer.map(|consumer| ResultDestination::Consumer(CollectSink::new(consumer)));
    }

    /// As [`Session::collect_into`], for who has no use for changes: the totals of files that nobody has declared come once, when they are final.
    pub fn collect_final_rows_into(&mut self, consumer: Arc<dyn RowConsumer>) {
        self.collect = Some(ResultDestination::Reader(CollectSink::new(consumer)));
    }

    /// Keeps the rows of the SELECTs that are executed from now on in `results`, from where a client fetches them.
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

    /// The configuration, with all that SET changed.
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// The tables and views that statements can name.
    pub fn catalog(&self) -> &Catalog {
        &self.catalog
    }

    /// What a person should know of the statements since the last call.
    pub fn take_warnings(&mut self) -> Vec<String> {
        let mut warnings = std::mem::take(&mut self.warnings);
        warnings.append(&mut found(&self.found).warnings.take());
        warnings.append(&mut self.of_tables.take());
        warnings
    }

    /// What was inferred since the last call, in a line each.
    pub fn take_notes(&mut self) -> Vec<String> {
        std::mem::take(&mut found(&self.found).notes)
    }

    /// Executes a statement.
    ///
    /// # Errors
    /// When it means nothing, or is not supported; with its place in the text.
    pub fn execute(&mut self, statement: &Statement) -> Result<StatementResult> {
        bounded(|| self.execute_here(statement))?
    }

    fn execute_here(&mut self, statement: &Statement) -> Result<StatementResult> {
        self.forget_found();
        let done = || Ok(StatementResult::Ok("OK".to_owned()));
        match statement {
            Statement::Query(query) => Ok(StatementResult::Job(Box::new(self.query_job(query)?))),
            Statement::Insert(insert) => {
                if let Some(set) = &mut self.open_set {
                    set.push((**insert).clone());
                    return Ok(StatementResult::Ok("Added to the statement set".to_owned()));
                }
                self.inserts(std::slice::from_ref(&**insert))
            }
            Statement::StatementSet(inserts) => self.inserts(inserts),
            Statement::BeginStatementSet => {
                if self.open_set.replace(Vec::new()).is_some() {
                    return Err(SqlError::new(
                        ErrorKind::Validation,
                        "A statement set is already open; END it first",
                    ));
                }
                Ok(StatementResult::Ok("Begin a statement set".to_owned()))
            }
            Statement::EndStatementSet => match self.open_set.take() {
                Some(inserts) if !inserts.is_empty() => self.inserts(&inserts),
                _ => Err(SqlError::new(
                    ErrorKind::Validation,
                    "Cannot END the statement set: there is no INSERT in it",
                )),
            },
            Statement::Execute(statement) => self.execute_here(statement),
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

    /// Each statement sees files, and the tables that others keep, as they are.
    fn forget_found(&self) {
        self.catalog.forget_seen();
        let mut found = found(&self.found);
        found.lookups.clear();
        found.files.clear();
        self.models.forget_used();
        self.plan_choice.reset();
    }

    fn context(&self) -> EvalContext {
        let streaming = !config::is_batch(&self.config);
        let mut functions = self.functions.running_in(self.languages());
        functions.warnings = self.of_tables.clone();
        functions.parses_only_millis = !self.features().has(Feature::ParsedTimestampPrecision);
        let database = self.catalog.current().database.clone();
        let models = self.models.asked(config::asking(&self.config));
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

    fn names<'a>(&'a self, ctx: &'a EvalContext) -> CatalogResolver<'a> {
        CatalogResolver {
            catalog: &self.catalog,
            ctx,
            jars: self.jar_connectors(),
            streams: &self.streams,
            found: &self.found,
            base_dir: &self.base_dir,
            here: None,
            follows: self.follows_tables,
            is_confined: self.is_confined,
            settings: config::query_settings(&self.config, self.features()),
        }
    }

    /// The same for a job that writes: a stream follows materialized tables.
    fn names_for_writing<'a>(&'a self, ctx: &'a EvalContext) -> CatalogResolver<'a> {
        CatalogResolver { follows: ctx.streaming, ..self.names(ctx) }
    }

    /// RESET goes back to what the session began with.
    fn reset(&mut self, key: Option<&str>) -> Result<()> {
        match key {
            None => self.config = self.initial.clone(),
            Some(key) => {
                self.config.reset(Some(key));
                if let Some(value) = self.initial.entries().get(key).cloned() {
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
        let names = self.names_for_writing(&ctx);
        inserts.iter().map(|insert| Binder::new(&names, &ctx).insert(insert)).collect()
    }

    fn bind_query(&self, query: &Query) -> Result<Plan> {
        let ctx = self.context();
        let names = self.names(&ctx);
        Binder::new(&names, &ctx).query(query)
    }

    fn inserts(&mut self, inserts: &[Insert]) -> Result<StatementResult> {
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

    /// A job, and what is known of its sinks.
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
        let planned = self.plan(sinks, &mut graph)?;
        max_parallelism::resolve(&mut graph, &self.config, None);
        let config_documents = planned.config_documents.clone();
        let name = self.config.get("pipeline.name").unwrap_or(name).to_owned();
        let definitions = self.looked_up();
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

    fn plan(&self, sinks: Vec<SinkPlan>, graph: &mut JobGraph) -> Result<PlannedSinks> {
        let optimized = |sink: SinkPlan| -> Result<SinkPlan> {
            let plan = self.optimized(sink.plan);
            plan.check_height().map_err(|e| e.at(sink.span))?;
            Ok(SinkPlan { plan, ..sink })
        };
        let mut sinks: Vec<SinkPlan> = sinks.into_iter().map(optimized).collect::<Result<_>>()?;
        let truncation = crate::plan::truncation::warning(sinks.iter_mut().map(|sink| &mut sink.plan));
        let physical = self.physical().for_sinks(&sinks);
        let planned = plan_sinks(sinks, graph, &physical, &self.context())?;
        if let Some(warning) = truncation {
            self.of_tables.add(warning);
        }
        Ok(planned)
    }

    fn optimized(&self, plan: Plan) -> Plan {
        let plan = if config::is_batch(&self.config) { scan_snapshots(plan) } else { plan };
        // Before the optimizer, which pushes filters below a sort without a limit.
        let plan = optimize(match config::default_sort_limit(&self.config) {
            Some(limit) if config::is_batch(&self.config) => limit_sorts(plan, limit),
            _ => plan,
        });
        if !config::is_batch(&self.config) {
            return keep_first_rows(rank_by_variable_bounds(plan), &self.base_dir);
        }
        finalize(if self.features().has(Feature::TableReadsByKey) {
            crate::physical::read_by_key(plan)
        } else {
            plan
        })
    }

    fn physical(&self) -> PhysicalConfig {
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
            mini_batch: config::is_mini_batch(&self.config),
            fires_early_or_late: config::query_settings(&self.config, self.features()).emit.is_enabled(),
            base_dir: self.base_dir.clone(),
            batch: config::is_batch(&self.config),
            state_ttl: config::state_ttl(&self.config),
            features: self.features(),
            plan_record: self.plan_record(),
            warnings: self.of_tables.clone(),
            zookeeper_quorum: self.config.get(ZOOKEEPER_QUORUM).map(str::to_owned),
            resnapshot: config::is_resnapshot(&self.config),
            refresh_job: self.refresh_job.clone(),
        }
    }
}

/// What the binder has asked for; it is added to one by one, so a panic leaves it whole.
fn found(found: &Mutex<StatementLookups>) -> MutexGuard<'_, StatementLookups> {
    found.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Names a statement that Flink has and Streamkeeper has not.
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
