//! Plans a SQL job: executes the statements of its spec in a fresh session to build the job graph.
//!
//! Invariant: the graph depends only on the spec, so every process of the cluster builds the same one.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use streamkeeper_cluster::config::is_own;
use streamkeeper_cluster::console::RowSerializer;
use streamkeeper_cluster::tables::{TableMarker, generation, plain, subscriptions};
use streamkeeper_cluster::{JobPlan, PlanError, Planner, SHADOW_SUFFIX, SqlServices, plan_record};
use streamkeeper_cluster_common::journal::JobJournal;
use streamkeeper_coordination::jobs::{JobKind, JobRole, JobSpec};
use streamkeeper_dataflow::api::results::Results;
use streamkeeper_dataflow::config::{Config, ZOOKEEPER_QUORUM, is_of_zookeeper_client};
use streamkeeper_dataflow::data::live_config::ConfigSnapshot;
use streamkeeper_dataflow::job::{Reconfigurer, max_parallelism};
use streamkeeper_dataflow::snapshot::generations::Generations;
use streamkeeper_dataflow::snapshot::plan::LATEST_VERSION;
use streamkeeper_diagnostics::CodedError;
use streamkeeper_files::settings::is_setting;
use streamkeeper_sql::config::{PLAN_VERSION as PLAN_VERSION_KEY, explicit_plan_version, time_zone};
use streamkeeper_sql::session::{MaterializedTableMode, PlannedJob, Session, StatementResult};
use streamkeeper_sql_parser::error::ErrorKind;
use streamkeeper_sql_parser::parser::postgres::rules::is_rule_option;
use streamkeeper_sql_parser::parser::{Statement, parse_script, parse_statement};
use streamkeeper_sql_parser::planning::{bounded, reserve_stack};
use streamkeeper_sql_planner::catalog::{Database, ExternalChanges, ObjectPath};

use super::gateway_rows::GatewayRows;
use super::job_files::LocalCopies;
use super::pipelines::VersionObserver;
use super::services::Services;
use super::table_inputs::PlannedInputs;
use super::{Doctor, external_resources, lineage, shared_readers};
use crate::config_subscriber;
use crate::live_config::LiveConfig;

/// The minimum checkpoint timeout during a backfill, whose first checkpoint waits for the whole result.
const BACKFILL_CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(7 * 24 * 3600);

/// Plans SQL jobs.
pub struct SqlPlanner {
    /// This process's configuration. When a JobManager accepts a job, these values fill in the keys that the
    /// job has not set.
    defaults: Config,
    doctor: Doctor,
    version_observer: Option<Arc<dyn VersionObserver>>,
}

impl SqlPlanner {
    /// Creates a JobManager's planner.
    pub fn of_job_manager(defaults: Config, doctor: Doctor) -> Self {
        streamkeeper_connector_api::delegation::set_delegate(Arc::new(super::delegation::LocalDelegate));
        Self::of_task_manager(defaults, doctor)
    }

    /// Creates a TaskManager's planner.
    pub fn of_task_manager(defaults: Config, doctor: Doctor) -> Self {
        if crate::address_space::is_address_space_limited() {
            reserve_stack();
        }
        Self { defaults, doctor, version_observer: None }
    }

    /// Reports the versions of pipeline jobs to `observer`.
    #[must_use]
    pub fn with_version_observer(self, observer: Arc<dyn VersionObserver>) -> Self {
        Self { version_observer: Some(observer), ..self }
    }

    /// Plans a job in a fresh session. All of its statements share one step limit (see [`bounded`]).
    pub(super) fn plan_in_new_session(spec: &JobSpec) -> Result<(Session, PlannedJob), PlanError> {
        tracing::debug!(job = spec.name, "planning a job");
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

        // All tasks of a batch job see one current time, wherever and whenever they are planned.
        if spec.submitted_ms > 0 && (spec.is_user_job() || spec.role().is_query()) {
            session.set_query_start(spec.submitted_ms.cast_signed());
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

/// Returns the spec with this process's current ZooKeeper quorum, which is the default for the job's
/// tables. The quorum may have changed since the job was submitted.
pub(super) fn with_current_quorum(spec: &JobSpec, process: &Config) -> JobSpec {
    let mut spec = spec.clone();
    let quorum = process.get(ZOOKEEPER_QUORUM);
    spec.configuration.extend(quorum.map(|quorum| (ZOOKEEPER_QUORUM.to_owned(), quorum.to_owned())));
    spec
}

impl Planner for SqlPlanner {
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

    fn plan(&self, spec: &JobSpec) -> Result<JobPlan, PlanError> {
        let spec = &with_current_quorum(spec, &self.defaults);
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
        // A shadow job writes no table.
        let writes_tables = spec.is_user_job() && !Generations::of(&plan_record(spec)).is_shadow();
        let zone = time_zone(session.config());
        let serializer = |columns| Arc::new(GatewayRows::new(columns, zone, zone)) as Arc<dyn RowSerializer>;
        let subscriptions = job.subscriptions().iter();
        Ok(JobPlan {
            name: if spec.name.is_empty() { &job.name } else { &spec.name }.clone(),
            graph: job.graph.clone(),
            settings,
            default_parallelism: Some(session.config().parallelism()),
            config_documents: job.config_documents.clone(),
            flows: if writes_tables { lineage::of_job(spec, job.flows.clone()) } else { Vec::new() },
            result: job.query.as_ref().map(|query| serializer(query.columns.clone())),
            slots: external_resources::replication_slots(&job, spec.given_name()),
            resources: external_resources::of_job(&job),
            subscriptions: subscriptions.map(|(key, tables)| shared_readers::request(key, tables)).collect(),
            setting_definitions: session.dead_letter_definitions(),
            inputs: Some(Arc::new(PlannedInputs::new(session, job))),
        })
    }

    fn read_config(&self, spec: &JobSpec, plan: &JobPlan) -> Result<Arc<ConfigSnapshot>, PlanError> {
        let scope = config_scope(spec, &plan.name);
        Ok(LiveConfig::open(&self.defaults, scope, &plan.config_documents)?.snapshot()?)
    }

    fn follow_config(
        &self,
        spec: &JobSpec,
        plan: &JobPlan,
        reconfigurer: Reconfigurer,
        journal: JobJournal,
    ) -> Option<Box<dyn Send + Sync>> {
        // Use this process's settings and credentials, because the job's configuration is untrusted.
        let scope = config_scope(spec, &plan.name);
        config_subscriber::subscribe(&self.defaults, scope, &plan.config_documents, reconfigurer, journal)
    }

    fn sql(&self) -> Option<Arc<dyn SqlServices>> {
        Some(Arc::new(Services {
            defaults: self.defaults.clone(),
            doctor: self.doctor,
            version_observer: self.version_observer.clone(),
            validated: Mutex::default(),
        }))
    }
}
