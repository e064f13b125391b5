//! The [`Planner`] trait, which turns a job's spec into its graph. It is implemented outside this crate.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use streamkeeper_cluster_common::journal::JobJournal;
use streamkeeper_coordination::catalog::{Catalog, ObjectName};
use streamkeeper_coordination::jobs::JobSpec;
use streamkeeper_dataflow::api::source::SourceProgress;
use streamkeeper_dataflow::base::error::ConfigError;
use streamkeeper_dataflow::config::JobSettings;
use streamkeeper_dataflow::data::live_config::ConfigSnapshot;
use streamkeeper_dataflow::graph::JobGraph;
use streamkeeper_dataflow::job::Reconfigurer;
use streamkeeper_diagnostics::CodedError;
use streamkeeper_diagnostics::sql_options::OptionList;
use streamkeeper_queryable::TableName;
use streamkeeper_queryable::writes::TableHost;

use crate::console::SqlConsole;
use crate::job_files::content::PackedFile;
use crate::lineage::Flow;
use crate::pipeline::PipelineController;
use crate::tables::plain::{InheritedRows, NewRows, WriteSummary};
use crate::tables::subscriptions::{Connection, CopyDefinition, SubscriptionRequest};

/// The key under which a process advertises its newest plan version.
pub(crate) const PLAN_VERSION: &str = "plan_version";

/// A planned job: its graph and settings.
pub struct JobPlan {
    /// The job's name.
    pub name: String,
    /// The job graph.
    pub graph: JobGraph,
    /// The job's runtime settings.
    pub settings: JobSettings,
    /// The initial snapshot of the live configuration.
    pub config: Arc<ConfigSnapshot>,
    /// The names of the live configuration documents that the job reads.
    pub config_documents: BTreeSet<String>,
    /// The tables that a user's SQL job or mirror reads and writes. Empty for any other job.
    pub flows: Vec<Flow>,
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

/// A materialized table's job, and the statement of its catalog object.
#[derive(Debug, Clone)]
pub struct TableDraft {
    /// The job's spec.
    pub spec: JobSpec,
    /// The `CREATE MATERIALIZED TABLE` statement.
    pub definition: String,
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

    /// Whether the value of the option `name` must be encrypted, in a list of these `options`.
    fn is_secret_option(&self, options: &OptionList, name: &str) -> bool {
        streamkeeper_diagnostics::sql_options::is_secret_by_name(options, name)
    }

    /// Plans a job.
    ///
    /// # Errors
    /// When the job cannot be planned.
    fn plan(&self, spec: &JobSpec) -> Result<JobPlan, PlanError>;

    /// Adds to `spec`, which has new statements but the settings of `old`, the definitions that only those
    /// settings refer to.
    ///
    /// # Errors
    /// When `old` cannot be planned.
    fn inherit_definitions(&self, _old: &JobSpec, spec: &JobSpec) -> Result<JobSpec, PlanError> {
        Ok(spec.clone())
    }

    /// The size limit of the files that one job carries; 0: jobs carry none.
    fn max_file_bytes(&self) -> u64 {
        0
    }

    /// Reads those files of a job that exist on this host.
    ///
    /// # Errors
    /// When the files are unreadable or too large.
    fn local_files(&self, _spec: &JobSpec) -> Result<Vec<PackedFile>, String> {
        Ok(Vec::new())
    }

    /// Validates tables and views, and returns the error of each one that must not be used. A view over
    /// missing tables is invalid only if `complete` is set.
    fn check_catalog(&self, _catalog: &Catalog, _complete: bool) -> BTreeMap<ObjectName, String> {
        BTreeMap::new()
    }

    /// Releases an ended job's resources in external systems, such as replication slots. Returns a message
    /// for each resource that remains.
    fn release(&self, _spec: &JobSpec) -> Vec<String> {
        Vec::new()
    }

    /// The replication slots that a job reads.
    ///
    /// # Errors
    /// When the job cannot be planned.
    fn replication_slots(&self, _spec: &JobSpec) -> Result<Vec<ReplicationSlot>, PlanError> {
        Ok(Vec::new())
    }

    /// The replication slots and transactional id prefixes of a job.
    ///
    /// # Errors
    /// When the job cannot be planned.
    fn external_resources(&self, _spec: &JobSpec) -> Result<Vec<ExternalResource>, PlanError> {
        Ok(Vec::new())
    }

    /// Drops a slot, if it exists, in the database of the `source` slot, and with its credentials.
    ///
    /// # Errors
    /// When the slot remains.
    fn drop_slot(&self, _name: &str, _source: &ReplicationSlot) -> Result<(), String> {
        Ok(())
    }

    /// Describes the rows that a job's input tables have discarded, by table name. `progress` is what the job's
    /// previous version has read.
    ///
    /// # Errors
    /// When the job cannot be planned, or an input cannot be reached.
    fn input_gaps(
        &self,
        _spec: &JobSpec,
        _progress: Vec<SourceProgress>,
    ) -> Result<BTreeMap<String, String>, PlanError> {
        Ok(BTreeMap::new())
    }

    /// Describes why a job's sources cannot resume from their `progress`, because a change log has moved past it.
    ///
    /// # Errors
    /// When the job cannot be planned, or an input cannot be reached.
    fn lost_changes(
        &self,
        _spec: &JobSpec,
        _progress: Vec<SourceProgress>,
    ) -> Result<Option<String>, PlanError> {
        Ok(None)
    }

    /// What a refresh job needs of shared readers.
    ///
    /// # Errors
    /// When the job cannot be planned.
    fn subscriptions(&self, _spec: &JobSpec) -> Result<Vec<SubscriptionRequest>, PlanError> {
        Ok(Vec::new())
    }

    /// The statement that declares the source of a copy in the spec of a shared reader.
    fn declare_copy(&self, _name: &str, _copy: &CopyDefinition, _connection: &Connection) -> String {
        String::new()
    }

    /// The materialized tables that a job reads.
    fn input_tables(&self, _spec: &JobSpec) -> Vec<TableName> {
        Vec::new()
    }

    /// Adapts a materialized table to these definitions of the materialized tables that it reads. If they differ
    /// from its job's, its columns and key are derived again.
    ///
    /// # Errors
    /// When its query does not fit them.
    fn adapt_to_inputs(&self, draft: TableDraft, _inputs: &[String]) -> Result<TableDraft, PlanError> {
        Ok(draft)
    }

    /// Whether a job can keep running if the materialized tables that it reads get these definitions.
    ///
    /// # Errors
    /// When the job cannot be planned.
    fn can_read(&self, _spec: &JobSpec, _inputs: &[String]) -> Result<bool, PlanError> {
        Ok(true)
    }

    /// Whether two statements that define a materialized table are equal except for their queries.
    fn differ_only_in_query(&self, _old: &str, _new: &str) -> bool {
        false
    }

    /// Plans and runs a write to a plain table, or a FLUSH.
    ///
    /// # Errors
    /// When the statement is invalid, or fails.
    fn write(&self, _spec: &JobSpec, _host: &dyn TableHost) -> Result<WriteSummary, CodedError> {
        Err("this cluster runs a compiled program, and has no tables".into())
    }

    /// Copies the rows of altered plain tables. Their predecessors stay locked until the result is dropped.
    ///
    /// # Errors
    /// When a table is unavailable, or a row does not fit its new definition.
    fn copy_rows(
        &self,
        _tables: Vec<(TableName, InheritedRows)>,
        _host: &dyn TableHost,
    ) -> Result<Box<dyn NewRows>, CodedError> {
        Err("this cluster runs a compiled program, and has no tables".into())
    }

    /// Executes a client's planning step that needs the values of secrets, such as reading a table's columns.
    ///
    /// # Errors
    /// When the request is invalid, or the external system fails.
    fn inspect(&self, _request: &serde_json::Value) -> Result<serde_json::Value, PlanError> {
        Err("this cluster runs a compiled program, and has no tables".into())
    }

    /// Creates the controller of a pipeline job; `None` if the cluster does not run SQL jobs.
    fn pipeline_controller(&self) -> Option<Box<dyn PipelineController>> {
        None
    }

    /// The server-side SQL console; `None` if the cluster does not run SQL jobs.
    fn console(&self) -> Option<Arc<dyn SqlConsole>> {
        None
    }

    /// Watches the configuration documents that a running job reads, until the returned guard is dropped.
    /// The `name` and the `documents` are those of the job's plan. The outcome of each update is journaled.
    fn follow(
        &self,
        _spec: &JobSpec,
        _name: &str,
        _documents: &BTreeSet<String>,
        _job: Reconfigurer,
        _journal: JobJournal,
    ) -> Option<Box<dyn Send + Sync>> {
        None
    }
}

/// The directory and chain id of a job's checkpoints.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct JobCheckpointLocation {
    /// `execution.checkpointing.dir`.
    pub(crate) directory: PathBuf,
    /// The job's subdirectory of `directory`.
    pub(crate) chain_id: String,
}
