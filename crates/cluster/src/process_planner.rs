//! The planner as a JobManager or a TaskManager uses it: isolated from the process, and with each version of a job
//! planned [once](crate::known_plans).
//!
//! Invariant: the planner sees decrypted passwords, and the caller stores only encrypted (sealed) ones.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use streamkeeper_cluster_common::error::Error;
use streamkeeper_cluster_common::journal::JobJournal;
use streamkeeper_coordination::catalog::{Catalog, ObjectName};
use streamkeeper_coordination::jobs::{JobKind, JobSpec};
use streamkeeper_dataflow::api::source::SourceProgress;
use streamkeeper_dataflow::data::live_config::ConfigSnapshot;
use streamkeeper_dataflow::job::Reconfigurer;
use streamkeeper_diagnostics::sql_options::{OptionList, is_secret_by_name};
use streamkeeper_queryable::TableName;

use crate::isolated_planning::Isolation;
use crate::job_files::content::PackedFile;
use crate::known_plans::{DRAFT_LIFETIME, KnownPlan, KnownPlans, Version};
use crate::plan_version::known_sinks;
use crate::planner::{JobInputs, JobPlan, PlanError, Planner, ReplicationSlot};
use crate::sealed;
use crate::sql_services::{SqlServices, TableDraft};

/// Plans the jobs of one JobManager or TaskManager.
pub(crate) struct ProcessPlanner {
    planner: Arc<dyn Planner>,
    sql: Option<Arc<dyn SqlServices>>,
    isolation: Isolation,
    known: Mutex<KnownPlans>,
    opened_catalog: Mutex<sealed::OpenedCatalog>,
}

impl ProcessPlanner {
    pub(crate) fn new(planner: Arc<dyn Planner>) -> Arc<Self> {
        Arc::new(Self {
            sql: planner.sql(),
            planner,
            isolation: Isolation::new(),
            known: Mutex::default(),
            opened_catalog: Mutex::default(),
        })
    }

    /// Starts the thread that drops expired drafts. It ends after the planner is dropped.
    pub(crate) fn expire_drafts(self: &Arc<Self>) -> Result<(), Error> {
        let planner = Arc::downgrade(self);
        let run = move || {
            loop {
                std::thread::sleep(DRAFT_LIFETIME / 10);
                let Some(planner) = planner.upgrade() else { return };
                let _expired = planner.known.lock().take_expired_drafts();
            }
        };
        std::thread::Builder::new().name("plan-expiry".into()).spawn(run).map(drop).map_err(Error::Thread)
    }

    /// Fills in the cluster's defaults, and seals the passwords.
    pub(crate) fn resolve(&self, spec: JobSpec) -> JobSpec {
        sealed::seal_job(self.planner.resolve(spec), self)
    }

    /// The plan of a spec, for inspection. A running job may be using its graph.
    pub(crate) fn plan(&self, spec: &JobSpec) -> Result<JobPlan, PlanError> {
        if let Some(plan) = self.known_plan(spec) {
            return Ok(plan);
        }
        let version = Version::of(spec);
        let plan = self.call_planner(spec)?;
        let _evicted = self.known.lock().add_draft(KnownPlan { version, plan: plan.clone() });
        Ok(with_known_sinks(plan, spec))
    }

    /// The plan of a spec, if this process has one.
    pub(crate) fn known_plan(&self, spec: &JobSpec) -> Option<JobPlan> {
        let plan = self.known.lock().find(&Version::of(spec))?;
        Some(with_known_sinks(plan, spec))
    }

    /// A plan of a spec that no run has used, and that no other run will get.
    pub(crate) fn take_plan(&self, spec: &JobSpec) -> Result<JobPlan, PlanError> {
        let version = Version::of(spec);
        let draft = self.known.lock().take_draft(&version);
        let (known, mut plan) = match draft {
            Some(draft) => draft,
            None => {
                let plan = self.call_planner(spec)?;
                (Arc::new(KnownPlan { version, plan: plan.clone() }), plan)
            }
        };
        self.known.lock().add_started(&known);
        plan.graph.keep_alive(known);
        Ok(with_known_sinks(plan, spec))
    }

    /// Drops the draft of a spec that will not run.
    pub(crate) fn discard_draft(&self, spec: &JobSpec) {
        let _draft = self.known.lock().take_draft(&Version::of(spec));
    }

    fn call_planner(&self, spec: &JobSpec) -> Result<JobPlan, PlanError> {
        let opened = sealed::open_job(spec)?;
        let planner = self.planner.clone();
        let mut plan = self.isolation.run(move || planner.plan(&opened))?;

        let rule = |options: &OptionList, name: &str| self.is_secret_option(options, name);
        plan.slots.iter_mut().for_each(|slot| sealed::seal_options(&mut slot.options, &rule));
        for request in &mut plan.subscriptions {
            sealed::seal_options(&mut request.connection.credentials, &|_, _| true);
            request.copies.iter_mut().for_each(|copy| sealed::seal_options(&mut copy.options, &rule));
        }
        Ok(plan)
    }

    /// See [`Planner::read_config`].
    pub(crate) fn read_config(
        &self,
        spec: &JobSpec,
        plan: &JobPlan,
    ) -> Result<Arc<ConfigSnapshot>, PlanError> {
        if plan.config_documents.is_empty() {
            return Ok(Arc::default());
        }
        let (planner, spec, plan) = (self.planner.clone(), spec.clone(), plan.clone());
        self.isolation.run(move || planner.read_config(&spec, &plan))
    }

    /// See [`Planner::follow_config`].
    pub(crate) fn follow_config(
        &self,
        spec: &JobSpec,
        plan: &JobPlan,
        job: Reconfigurer,
        journal: JobJournal,
    ) -> Option<Box<dyn Send + Sync>> {
        self.planner.follow_config(spec, plan, job, journal)
    }

    /// Adds to `spec`, which has new statements but the settings of `old`, the definitions that only those settings
    /// refer to.
    pub(crate) fn inherit_definitions(&self, old: &JobSpec, spec: &JobSpec) -> Result<JobSpec, PlanError> {
        let mut spec = sealed::open_job(spec)?;
        let mut definitions = self.plan(old)?.setting_definitions;
        definitions.retain(|definition| !spec.statements.contains(definition));

        // The statement that defines the job stays last.
        definitions.extend(spec.statements.pop());
        spec.statements.extend(definitions);
        Ok(sealed::seal_job(spec, self))
    }

    /// Examines the inputs of a plan. A job without input tables yields `None`.
    fn examine_inputs<T: Send + 'static>(
        &self,
        plan: JobPlan,
        examine: impl FnOnce(&dyn JobInputs) -> Result<T, PlanError> + Send + 'static,
    ) -> Result<Option<T>, PlanError> {
        self.isolation.run(move || plan.inputs.as_deref().map(examine).transpose())
    }

    /// See [`JobInputs::gaps`].
    pub(crate) fn input_gaps(
        &self,
        spec: &JobSpec,
        progress: Vec<SourceProgress>,
    ) -> Result<BTreeMap<String, String>, PlanError> {
        Ok(self.examine_inputs(self.plan(spec)?, move |inputs| inputs.gaps(&progress))?.unwrap_or_default())
    }

    /// See [`JobInputs::lost_changes`].
    pub(crate) fn lost_changes(
        &self,
        spec: &JobSpec,
        progress: Vec<SourceProgress>,
    ) -> Result<Option<String>, PlanError> {
        Ok(self.examine_inputs(self.plan(spec)?, move |inputs| inputs.lost_changes(&progress))?.flatten())
    }

    /// See [`JobInputs::can_read`].
    pub(crate) fn can_read(&self, spec: &JobSpec, definitions: &[String]) -> Result<bool, PlanError> {
        let definitions = definitions.to_vec();
        Ok(self
            .examine_inputs(self.plan(spec)?, move |inputs| inputs.can_read(&definitions))?
            .unwrap_or(true))
    }

    /// See [`JobInputs::release`].
    pub(crate) fn release(&self, spec: &JobSpec) -> Result<Vec<String>, PlanError> {
        Ok(self.examine_inputs(self.take_plan(spec)?, |inputs| Ok(inputs.release()))?.unwrap_or_default())
    }
}

/// The calls of [`SqlServices`] that need isolation or decrypted passwords, or that have a result without SQL.
impl ProcessPlanner {
    /// The SQL engine, without isolation: for work that may take long, and whose caller handles panics.
    pub(crate) fn sql(&self) -> Result<&Arc<dyn SqlServices>, PlanError> {
        self.sql.as_ref().ok_or_else(|| "this cluster runs a compiled program, and has no tables".into())
    }

    fn isolated_sql<T: Send + 'static>(
        &self,
        work: impl FnOnce(&dyn SqlServices) -> Result<T, PlanError> + Send + 'static,
    ) -> Result<T, PlanError> {
        let sql = self.sql()?.clone();
        self.isolation.run(move || work(&*sql))
    }

    pub(crate) fn is_secret_option(&self, options: &OptionList, name: &str) -> bool {
        match &self.sql {
            Some(sql) => sql.is_secret_option(options, name),
            None => is_secret_by_name(options, name),
        }
    }

    pub(crate) fn max_file_bytes(&self) -> u64 {
        self.sql.as_ref().map_or(0, |sql| sql.max_file_bytes())
    }

    pub(crate) fn local_files(&self, spec: &JobSpec) -> Result<Vec<PackedFile>, PlanError> {
        let spec = sealed::open_job(spec)?;
        self.isolated_sql(move |sql| sql.local_files(&spec))
    }

    pub(crate) fn check_catalog(&self, catalog: &Catalog, complete: bool) -> BTreeMap<ObjectName, String> {
        if self.sql.is_none() {
            return BTreeMap::new();
        }
        let decrypted = self.opened_catalog.lock().update(catalog);
        self.isolated_sql(move |sql| Ok(sql.check_catalog(&decrypted, complete))).unwrap_or_else(|error| {
            let names =
                catalog.objects().map(|(database, object, _)| (database.to_owned(), object.to_owned()));
            names.map(|name| (name, error.to_string())).collect()
        })
    }

    pub(crate) fn input_tables(&self, spec: &JobSpec) -> Result<Vec<TableName>, PlanError> {
        if self.sql.is_none() || spec.kind != JobKind::Sql {
            return Ok(Vec::new());
        }
        let spec = spec.clone();
        self.isolated_sql(move |sql| sql.input_tables(&spec))
    }

    pub(crate) fn adapt_to_inputs(
        &self,
        draft: TableDraft,
        inputs: &[String],
    ) -> Result<TableDraft, PlanError> {
        let draft = TableDraft { spec: sealed::open_job(&draft.spec)?, ..draft };
        let inputs = inputs.to_vec();
        let adapted = self.isolated_sql(move |sql| sql.adapt_to_inputs(draft, &inputs))?;
        Ok(TableDraft { spec: sealed::seal_job(adapted.spec, self), ..adapted })
    }

    pub(crate) fn differ_only_in_query(&self, old: &str, new: &str) -> Result<bool, PlanError> {
        let (old, new) = (old.to_owned(), new.to_owned());
        self.isolated_sql(move |sql| Ok(sql.differ_only_in_query(&old, &new)))
    }

    pub(crate) fn drop_slot(&self, name: &str, source: &ReplicationSlot) -> Result<(), PlanError> {
        let name = name.to_owned();
        let mut source = source.clone();
        sealed::open_options(&mut source.options);
        self.isolated_sql(move |sql| sql.drop_slot(&name, &source))
    }
}

/// Adds what the decision to start a SQL job has found. The job's checkpoints record it.
fn with_known_sinks(mut plan: JobPlan, spec: &JobSpec) -> JobPlan {
    if spec.kind == JobKind::Sql {
        plan.graph.set_known_sinks(known_sinks(spec));
    }
    plan
}
