//! The [`Planner`] trait, which turns a job's spec into its [`JobPlan`]. It is implemented outside this crate.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use streamkeeper_cluster_common::journal::JobJournal;
use streamkeeper_coordination::jobs::JobSpec;
use streamkeeper_dataflow::api::source::SourceProgress;
use streamkeeper_dataflow::base::error::ConfigError;
use streamkeeper_dataflow::config::JobSettings;
use streamkeeper_dataflow::data::live_config::ConfigSnapshot;
use streamkeeper_dataflow::graph::JobGraph;
use streamkeeper_dataflow::job::Reconfigurer;
use streamkeeper_diagnostics::CodedError;

use crate::console::RowSerializer;
use crate::lineage::Flow;
use crate::sql_services::SqlServices;
use crate::tables::subscriptions::SubscriptionRequest;

/// The key under which a process advertises its newest plan version.
pub(crate) const PLAN_VERSION: &str = "plan_version";

/// A planned job. It depends only on the spec: secret references, the live configuration and the state of external
/// systems are read when they are used.
#[derive(Clone)]
pub struct JobPlan {
    /// The job's name.
    pub name: String,
    /// The job graph. Its [`plan_info`](JobGraph::plan_info) describes the sinks.
    pub graph: JobGraph,
    /// The job's runtime settings.
    pub settings: JobSettings,
    /// The parallelism of the operators that set none, if the planner reports it.
    pub default_parallelism: Option<usize>,
    /// The names of the live configuration documents that the job reads.
    pub config_documents: BTreeSet<String>,
    /// The tables that a user's SQL job or mirror reads and writes. Empty for any other job.
    pub flows: Vec<Flow>,
    /// The result columns of a query, and the serializer of its rows.
    pub result: Option<Arc<dyn RowSerializer>>,
    /// The replication slots that the job reads.
    pub slots: Vec<ReplicationSlot>,
    /// The replication slots and transactional id prefixes that the job claims.
    pub resources: Vec<ExternalResource>,
    /// What a refresh job needs of shared readers.
    pub subscriptions: Vec<SubscriptionRequest>,
    /// The definitions that only the job's settings refer to. A version that inherits the settings needs them too.
    pub setting_definitions: Vec<String>,
    /// The input tables of a SQL job.
    pub inputs: Option<Arc<dyn JobInputs>>,
}

impl JobPlan {
    /// The plan of a job that has nothing but a graph and settings.
    pub fn new(name: String, graph: JobGraph, settings: JobSettings) -> Self {
        Self {
            name,
            graph,
            settings,
            default_parallelism: None,
            config_documents: BTreeSet::new(),
            flows: Vec::new(),
            result: None,
            slots: Vec::new(),
            resources: Vec::new(),
            subscriptions: Vec::new(),
            setting_definitions: Vec::new(),
            inputs: None,
        }
    }
}

/// The input tables of a planned job. Each call examines their current state.
pub trait JobInputs: Send + Sync {
    /// Describes the rows that the tables have discarded, by table name. `progress` is what the job's previous
    /// version has read.
    ///
    /// # Errors
    /// When an input cannot be reached.
    fn gaps(&self, progress: &[SourceProgress]) -> Result<BTreeMap<String, String>, PlanError>;

    /// Describes why the sources cannot resume from their `progress`, because a change log has moved past it.
    ///
    /// # Errors
    /// When an input cannot be reached.
    fn lost_changes(&self, _progress: &[SourceProgress]) -> Result<Option<String>, PlanError> {
        Ok(None)
    }

    /// Whether the job can keep running if the materialized tables that it reads get these definitions.
    ///
    /// # Errors
    /// When a definition is invalid.
    fn can_read(&self, _definitions: &[String]) -> Result<bool, PlanError> {
        Ok(true)
    }

    /// Drops the replication slots of an ended refresh job. Returns a message for each slot that remains.
    fn release(&self) -> Vec<String> {
        Vec::new()
    }
}

/// Follows a job's name in the name of its backfill's shadow job.
pub const SHADOW_SUFFIX: &str = " (backfill)";

/// A replication slot that a job reads.
#[derive(Debug, Clone, PartialEq, serde::Serialize, serde::Deserialize)]
pub struct ReplicationSlot {
    /// The slot's name.
    pub name: String,
    /// The slot's server and database.
    pub place: String,
    /// Whether the name was derived for one job, instead of being chosen by the user.
    pub is_exclusive: bool,
    /// Whether the name was derived for an `INSERT` job, from a prefix or by a backfill. A later job may read it too.
    #[serde(default)]
    pub is_derived: bool,
    /// The options of the source, with which the planner connects to the database.
    pub options: BTreeMap<String, String>,
}

impl ReplicationSlot {
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        self.name == other.name && self.place == other.place
    }
}

impl std::fmt::Display for ReplicationSlot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "'{}' at {}", self.name, self.place)
    }
}

/// A replication slot or a transactional id prefix that a job uses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExternalResource {
    /// Identifies the resource and its server, in human-readable form.
    pub description: String,
    /// The table option that chooses the resource.
    pub option: &'static str,
    /// The option's value. `None` for a default from which each job derives a resource of its own.
    pub value: Option<String>,
}

/// Why a job cannot be planned.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct PlanError {
    /// The error in the spec, or in a resource that the job needs.
    pub reason: CodedError,
    /// Whether the error is transient: a service that planning needs is unavailable.
    pub may_pass: bool,
}

impl From<CodedError> for PlanError {
    fn from(reason: CodedError) -> Self {
        Self { reason: reason.redacted(), may_pass: false }
    }
}

impl From<String> for PlanError {
    fn from(reason: String) -> Self {
        CodedError::from(reason).into()
    }
}

impl From<&str> for PlanError {
    fn from(reason: &str) -> Self {
        reason.to_owned().into()
    }
}

impl From<ConfigError> for PlanError {
    fn from(error: ConfigError) -> Self {
        CodedError::from(error).into()
    }
}

impl From<PlanError> for CodedError {
    fn from(error: PlanError) -> Self {
        error.reason
    }
}

impl From<PlanError> for String {
    fn from(error: PlanError) -> Self {
        error.to_string()
    }
}

/// Plans jobs. The same spec must yield the same graph in every process of a cluster, because only the spec
/// is sent.
pub trait Planner: Send + Sync {
    /// Fills in the cluster's defaults when a job is submitted, so that all processes plan it identically.
    fn resolve(&self, spec: JobSpec) -> JobSpec {
        spec
    }

    /// Plans a job.
    ///
    /// # Errors
    /// When the job cannot be planned.
    fn plan(&self, spec: &JobSpec) -> Result<JobPlan, PlanError>;

    /// Reads the current configuration documents of a job whose plan names some.
    ///
    /// # Errors
    /// When a document is invalid, or ZooKeeper is unavailable.
    fn read_config(&self, _spec: &JobSpec, _plan: &JobPlan) -> Result<Arc<ConfigSnapshot>, PlanError> {
        Ok(Arc::default())
    }

    /// Watches the configuration documents that a running job reads, until the returned guard is dropped. The
    /// outcome of each update is journaled.
    fn follow_config(
        &self,
        _spec: &JobSpec,
        _plan: &JobPlan,
        _job: Reconfigurer,
        _journal: JobJournal,
    ) -> Option<Box<dyn Send + Sync>> {
        None
    }

    /// The services of a cluster that runs SQL jobs; `None` if it runs a compiled program.
    fn sql(&self) -> Option<Arc<dyn SqlServices>> {
        None
    }
}
