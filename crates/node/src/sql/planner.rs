//! Plans a SQL job: executes the statements of its spec in a fresh session to build the job graph.
//!
//! Invariant: the graph depends only on the spec, so every process of the cluster builds the same one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use streamkeeper_cluster::config::is_own;
use streamkeeper_cluster::console::SqlConsole;
use streamkeeper_cluster::job_files::{MAX_SIZE_KEY, PackedFile};
use streamkeeper_cluster::pipeline::PipelineController;
use streamkeeper_cluster::tables::plain::{self, InheritedRows, NewRows, WriteSummary};
use streamkeeper_cluster::tables::subscriptions::{self, Connection, CopyDefinition, SubscriptionRequest};
use streamkeeper_cluster::tables::{TableMarker, generation};
use streamkeeper_cluster::{
    ExternalResource, JobPlan, PlanError, Planner, ReplicationSlot, SHADOW_SUFFIX, TableDraft, known_sinks,
    plan_record,
};
use streamkeeper_cluster_common::journal::JobJournal;
use streamkeeper_connectors::change_logs::{SourceSlot, drop_slot, source_slot};
use streamkeeper_connectors::resnapshot::find_gap;
use streamkeeper_coordination::catalog::{Catalog, ObjectName};
use streamkeeper_coordination::jobs::{JobKind, JobRole, JobSpec};
use streamkeeper_dataflow::api::results::Results;
use streamkeeper_dataflow::api::source::SourceProgress;
use streamkeeper_dataflow::config::{
    Config, ZOOKEEPER_QUORUM, is_of_zookeeper_client, parse_memory_size, state_memory,
};
use streamkeeper_dataflow::job::{Reconfigurer, max_parallelism};
use streamkeeper_dataflow::snapshot::generations::Generations;
use streamkeeper_dataflow::snapshot::plan::LATEST_VERSION;
use streamkeeper_dataflow::spill::memory::StateMemory;
use streamkeeper_diagnostics::CodedError;
use streamkeeper_diagnostics::sql_options::OptionList;
use streamkeeper_files::settings::is_setting;
use streamkeeper_queryable::TableName;
use streamkeeper_queryable::writes::TableHost;
use streamkeeper_sql::analysis::subscriptions::has_subscriptions;
use streamkeeper_sql::config::{PLAN_VERSION as PLAN_VERSION_KEY, explicit_plan_version};
use streamkeeper_sql::session::{MaterializedTableMode, PlannedJob, Session, StatementResult, write_summary};
use streamkeeper_sql_parser::error::ErrorKind;
use streamkeeper_sql_parser::parser::postgres::rules::is_rule_option;
use streamkeeper_sql_parser::parser::{Statement, parse_script, parse_statement};
use streamkeeper_sql_parser::planning::{bounded, reserve_stack};
use streamkeeper_sql_planner::catalog::{Database, ExternalChanges, ObjectPath};

use super::Doctor;
use super::catalog_validation::ValidatedCatalog;
use super::job_files::{LocalCopies, collect};
use super::pipelines::{MirrorController, VersionObserver};
use super::scripts::ScriptPlanner;
use super::{lineage, shared_readers, table_inputs};
use crate::config_subscriber;
use crate::live_config::LiveConfig;

/// The minimum checkpoint timeout during a backfill, whose first checkpoint waits for the whole result.
const BACKFILL_CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(7 * 24 * 3600);

/// Plans SQL jobs.
pub struct SqlPlanner {
    /// This process's configuration. When a JobManager accepts a job, these values fill in the keys that the
    /// job has not set.
    defaults: Config,
    /// Whether this process is a JobManager, which reads the jobs' configuration documents.
    is_job_manager: bool,
    doctor: Doctor,
    validated: Mutex<ValidatedCatalog>,
    version_observer: Option<Arc<dyn VersionObserver>>,
}

impl SqlPlanner {
    /// Creates a JobManager's planner.
    pub fn of_job_manager(defaults: Config, doctor: Doctor) -> Self {
        streamkeeper_connector_api::delegation::set_delegate(Arc::new(super::delegation::LocalDelegate));
        Self::new(defaults, true, doctor)
    }

    /// Creates a TaskManager's planner, which gets configuration documents from the JobManager.
    pub fn of_task_manager(defaults: Config, doctor: Doctor) -> Self {
        Self::new(defaults, false, doctor)
    }

    fn new(defaults: Config, is_job_manager: bool, doctor: Doctor) -> Self {
        if crate::address_space::is_address_space_limited() {
            reserve_stack();
        }
        Self { defaults, is_job_manager, doctor, validated: Mutex::default(), version_observer: None }
    }

    /// Reports the versions of pipeline jobs to `observer`.
    #[must_use]
    pub fn with_version_observer(self, observer: Arc<dyn VersionObserver>) -> Self {
        Self { version_observer: Some(observer), ..self }
    }

    /// Returns the spec with this process's current ZooKeeper quorum, which is the default for the job's
    /// tables. The quorum may have changed since the job was submitted.
    fn with_current_quorum(&self, spec: &JobSpec) -> JobSpec {
        let mut spec = spec.clone();
        let quorum = self.defaults.get(ZOOKEEPER_QUORUM);
        spec.configuration.extend(quorum.map(|quorum| (ZOOKEEPER_QUORUM.to_owned(), quorum.to_owned())));
        spec
    }

    /// Plans a job in a fresh session. All of its statements share one step limit (see [`bounded`]).
    pub(super) fn plan_in_new_session(spec: &JobSpec) -> Result<(Session, PlannedJob), PlanError> {
        let copies = LocalCopies::for_job(spec)?;
        // `bounded` reports a failure to spawn its thread as a configuration error, which is retryable.
        let planned = bounded(|| Self::plan_on_this_thread(spec, &copies)).map_err(|error| PlanError {
            may_pass: error.kind == ErrorKind::Configuration,
            reason: error.into(),
        })?;
        let (session, mut job) = planned?;
        job.graph.keep_alive(Arc::new(copies));
        Ok((session, job))
    }

    fn plan_on_this_thread(
        spec: &JobSpec,
        copies: &LocalCopies,
    ) -> Result<(Session, PlannedJob), CodedError> {
        if spec.kind != JobKind::Sql {
            return Err(
                "the job is a compiled program: start the program itself as the cluster's processes".into()
            );
        }

        let mut config = streamkeeper_sql::config::new().and_keys(streamkeeper_cluster::config::KEYS);
        for (key, value) in &spec.configuration {
            config.set(key, value)?;
        }
        if spec.parallelism > 0 {
            config.set("parallelism.default", &spec.parallelism.to_string())?;
        }
        // The spec's details hold the version that was chosen at submission. The setting can only confirm it.
        if explicit_plan_version(&config) != Some(plan_record(spec).version) {
            config.reset(Some(PLAN_VERSION_KEY));
        }
        copies.configure(spec, &mut config)?;
        // Pin the max parallelism that was fixed at submission, so that it does not follow a later
        // parallelism.
        config.set(max_parallelism::KEY, &config.max_parallelism().to_string())?;

        let mut session = Session::new(config);
        session.fix_plan(plan_record(spec))?;
        if let Some(directory) = &spec.details.script_directory {
            session.set_script_directory(directory.clone());
        }

        session.set_external_changes(ExternalChanges::Refused);
        session.defer_writes();
        if let Some(directory) = &spec.details.directory {
            session.set_base_directory(directory.clone());
        }
        if spec.role().is_query() {
            session.keep_results(Results::default());
        }

        let table = TableMarker::of(spec);
        if let Some(marker) = &table {
            session.set_refresh_job(&marker.table.name, generation::of(spec));
            session.allow_subscriptions(subscriptions::name_prefix(spec));
            session.read_replacements(&spec.details.input_jobs);
            session.set_materializing(MaterializedTableMode::Planned);
        }

        let plain_table = plain::table_of(spec);
        if let Some(table) = &plain_table {
            session.define_database(&table.database, Database::default());
            // Switch to the table's database, because a manually stored definition may omit the database
            // name.
            let database = ObjectPath::quoted_database(&table.database);
            let use_db = parse_statement(&format!("USE {database}"));
            use_db.and_then(|use_db| session.execute(&use_db.node))?;
        }

        let mut job = None;
        for text in &spec.statements {
            for mut statement in parse_script(text).map_err(|error| error.render(text, None))? {
                copies.replace_jars(spec, &mut statement.node);
                if let (Some(_), Statement::CreateTable(create)) = (&plain_table, &mut statement.node) {
                    // The writers enforce a table's rules, which may refer to objects that its job lacks.
                    create.options.retain(|(key, _)| !is_rule_option(key));
                }
                match session.execute(&statement.node).map_err(|error| error.render(text, None))? {
                    StatementResult::Job(planned) if job.is_none() => job = Some(*planned),
                    StatementResult::Job(_) => return Err("its statements define more than one job".into()),
                    StatementResult::Ok(_) | StatementResult::Table { .. } | StatementResult::Text(_) => {}
                }
            }
        }

        if let Some(table) = &plain_table {
            job = Some(session.plain_table_job(table)?);
        }
        if let JobRole::SharedReader { copies } = spec.role() {
            let planned = session.shared_reader_job(copies, generation::of(spec));
            job = Some(planned?);
        }
        let mut job = job.ok_or("its statements define no job: there is no INSERT")?;
        job.graph.set_known_sinks(known_sinks(spec));
        job.graph.is_suspended = table.is_some_and(|table| table.is_suspended);
        Ok((session, job))
    }
}

/// The job name whose live configuration a job reads. A shadow job reads that of the job that it upgrades.
fn config_scope<'a>(spec: &JobSpec, name: &'a str) -> &'a str {
    if Generations::of(&plan_record(spec)).is_shadow() {
        name.strip_suffix(SHADOW_SUFFIX).unwrap_or(name)
    } else {
        name
    }
}

impl Planner for SqlPlanner {
    fn is_secret_option(&self, options: &OptionList, name: &str) -> bool {
        streamkeeper_connectors::secrets::is_secret_in(options, name)
    }

    fn inspect(&self, request: &serde_json::Value) -> Result<serde_json::Value, PlanError> {
        Ok(match request["operation"].as_str() {
            Some("print_pipeline") => super::pipelines::print_for_client(request)?,
            Some("check_pipeline") => super::pipelines::check_for_client(request, &self.defaults)?,
            Some("start_pipeline") => super::pipelines::start_for_client(request, &self.defaults)?,
            _ => super::delegation::serve(request).map_err(|error| error.to_string())?,
        })
    }

    fn inherit_definitions(&self, old: &JobSpec, spec: &JobSpec) -> Result<JobSpec, PlanError> {
        let (session, _) = Self::plan_in_new_session(&self.with_current_quorum(old))?;
        let mut definitions = session.dead_letter_definitions();
        definitions.retain(|definition| !spec.statements.contains(definition));

        // The statement that defines the job stays last.
        let mut spec = spec.clone();
        definitions.extend(spec.statements.pop());
        spec.statements.extend(definitions);
        Ok(spec)
    }

    fn resolve(&self, mut spec: JobSpec) -> JobSpec {
        let is_process_key = |key: &str| is_of_zookeeper_client(key) || is_setting(key) || is_own(key);
        for (key, value) in self.defaults.entries().iter().filter(|(key, _)| !is_process_key(key)) {
            spec.configuration.entry(key.clone()).or_insert_with(|| value.clone());
        }
        streamkeeper_sql::config::pin_time_zone(&mut spec.configuration);

        // The JobManager replaces this version with that of the job's state.
        spec.details.plan_version = Some(LATEST_VERSION);
        spec
    }

    fn max_file_bytes(&self) -> u64 {
        let config = self.defaults.clone().and_keys(streamkeeper_cluster::config::KEYS);
        config.get(MAX_SIZE_KEY).and_then(|size| parse_memory_size(size).ok()).unwrap_or(0)
    }

    fn local_files(&self, spec: &JobSpec) -> Result<Vec<PackedFile>, String> {
        Ok(collect(spec, self.max_file_bytes())?)
    }

    fn plan(&self, spec: &JobSpec) -> Result<JobPlan, PlanError> {
        let spec = &self.with_current_quorum(spec);
        let (session, job) = Self::plan_in_new_session(spec)?;
        if job.write().is_some() {
            return Err(
                "a write to a table without a connector is not a job: run it with `streamkeeper sql -m`"
                    .into(),
            );
        }
        let (mut settings, _) = session.config().job_of(&job.graph);
        if Generations::of(&plan_record(spec)).backfill.is_some() {
            settings.checkpoint_timeout = settings.checkpoint_timeout.max(BACKFILL_CHECKPOINT_TIMEOUT);
        }
        let name = if spec.name.is_empty() { job.name } else { spec.name.clone() };
        let config = if self.is_job_manager && !job.config_documents.is_empty() {
            let live = LiveConfig::open(&self.defaults, config_scope(spec, &name), &job.config_documents);
            live.and_then(|live| live.snapshot())?
        } else {
            Arc::default()
        };
        // A shadow job writes no table.
        let writes_tables = spec.is_user_job() && !Generations::of(&plan_record(spec)).is_shadow();
        let flows = if writes_tables { lineage::of_job(spec, job.flows) } else { Vec::new() };
        Ok(JobPlan {
            name,
            graph: job.graph,
            settings,
            config,
            config_documents: job.config_documents,
            flows,
        })
    }

    fn check_catalog(&self, catalog: &Catalog, complete: bool) -> BTreeMap<ObjectName, String> {
        let lock = || self.validated.lock();
        // Work on a copy, so that a slow definition blocks no other caller.
        let mut validated = lock().clone();
        let errors = validated.update(catalog, Session::new(self.defaults.clone()), complete);
        *lock() = validated;
        errors
    }

    fn release(&self, spec: &JobSpec) -> Vec<String> {
        match Self::plan_in_new_session(spec) {
            Ok((session, _)) => session.release_sources(),
            Err(error) => vec![format!("cannot determine its replication slots: {}", error.reason)],
        }
    }

    fn replication_slots(&self, spec: &JobSpec) -> Result<Vec<ReplicationSlot>, PlanError> {
        let (_session, job) = Self::plan_in_new_session(&self.with_current_quorum(spec))?;
        let mut slots: Vec<ReplicationSlot> = Vec::new();
        for table in job.sources() {
            if let Some(SourceSlot { name, place, is_exclusive }) = source_slot(&table.options)
                && !slots.iter().any(|slot| slot.name == name && slot.place == place)
            {
                slots.push(ReplicationSlot { name, place, is_exclusive, options: table.options.clone() });
            }
        }
        Ok(slots)
    }

    fn external_resources(&self, spec: &JobSpec) -> Result<Vec<ExternalResource>, PlanError> {
        let (_session, job) = Self::plan_in_new_session(&self.with_current_quorum(spec))?;
        Ok(super::external_resources::of_job(&job))
    }

    fn drop_slot(&self, name: &str, source: &ReplicationSlot) -> Result<(), String> {
        drop_slot(name, &source.options)
    }

    fn input_gaps(
        &self,
        spec: &JobSpec,
        progress: Vec<SourceProgress>,
    ) -> Result<BTreeMap<String, String>, PlanError> {
        let (_session, job) = Self::plan_in_new_session(&self.with_current_quorum(spec))?;
        let mut gaps = BTreeMap::new();
        for table in job.sources() {
            let gap = find_gap(table, &progress)
                .map_err(|error| format!("cannot check whether {} is complete: {error}", table.name))?;
            gaps.extend(gap.map(|gap| (table.name.clone(), gap)));
        }
        Ok(gaps)
    }

    fn lost_changes(
        &self,
        spec: &JobSpec,
        progress: Vec<SourceProgress>,
    ) -> Result<Option<String>, PlanError> {
        let (_session, job) = Self::plan_in_new_session(&self.with_current_quorum(spec))?;
        Ok(super::external_resources::lost_changes(&job, &progress)?)
    }

    fn subscriptions(&self, spec: &JobSpec) -> Result<Vec<SubscriptionRequest>, PlanError> {
        if !has_subscriptions(plan_record(spec)) {
            return Ok(Vec::new());
        }
        let (_session, job) = Self::plan_in_new_session(&self.with_current_quorum(spec))?;
        Ok(job.subscriptions().iter().map(|(key, tables)| shared_readers::request(key, tables)).collect())
    }

    fn declare_copy(&self, name: &str, copy: &CopyDefinition, connection: &Connection) -> String {
        shared_readers::create_table(name, copy, connection)
    }

    fn adapt_to_inputs(&self, draft: TableDraft, inputs: &[String]) -> Result<TableDraft, PlanError> {
        table_inputs::adapt(draft, inputs)
    }

    fn can_read(&self, spec: &JobSpec, inputs: &[String]) -> Result<bool, PlanError> {
        let (session, job) = Self::plan_in_new_session(&self.with_current_quorum(spec))?;
        for definition in inputs {
            if !session.can_read(&job, definition).map_err(table_inputs::plan_error)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn differ_only_in_query(&self, old: &str, new: &str) -> bool {
        streamkeeper_sql::session::differ_only_in_query(old, new)
    }

    fn input_tables(&self, spec: &JobSpec) -> Vec<TableName> {
        streamkeeper_sql::session::materialized_inputs(&spec.statements)
    }

    fn copy_rows(
        &self,
        tables: Vec<(TableName, InheritedRows)>,
        host: &dyn TableHost,
    ) -> Result<Box<dyn NewRows>, CodedError> {
        super::staged_rows::copy_rows(self.defaults.clone(), tables, host)
    }

    fn write(&self, spec: &JobSpec, host: &dyn TableHost) -> Result<WriteSummary, CodedError> {
        let (_session, mut job) = Self::plan_in_new_session(&self.with_current_quorum(spec))?;
        let write = job.take_write().ok_or("the statement does not write to a table without a connector")?;
        if !StateMemory::is_configured() {
            state_memory(&self.defaults, None).configure();
        }

        let verb = write.verb();
        let rows = write.run(host)?;
        Ok(WriteSummary { rows, message: write_summary(verb, rows) })
    }

    fn pipeline_controller(&self) -> Option<Box<dyn PipelineController>> {
        Some(Box::new(MirrorController::new(self.version_observer.clone())))
    }

    fn console(&self) -> Option<Arc<dyn SqlConsole>> {
        Some(Arc::new(ScriptPlanner::new(self.defaults.clone(), self.doctor)))
    }

    fn follow(
        &self,
        spec: &JobSpec,
        name: &str,
        documents: &BTreeSet<String>,
        reconfigurer: Reconfigurer,
        journal: JobJournal,
    ) -> Option<Box<dyn Send + Sync>> {
        // Use this process's settings and credentials, because the job's configuration is untrusted.
        config_subscriber::subscribe(
            &self.defaults,
            config_scope(spec, name),
            documents,
            reconfigurer,
            journal,
        )
    }
}
