//! The messages with which `streamkeeper apply` compares a project with a cluster.

use serde::{Deserialize, Serialize};
use serde_json::Value;
use streamkeeper_coordination::catalog::Change;
use streamkeeper_coordination::jobs::JobSpec;
use streamkeeper_dataflow::base::refusal::Refusal;
use streamkeeper_queryable::TableName;

/// The query parameter that marks a request as a step of an apply. Its value is `PROJECT:VERSION`.
pub const FENCE_PARAMETER: &str = "apply";

/// What a project wants one object to be.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DesiredObject {
    /// An entry of the catalog. That of a materialized table has the request for its job.
    Definition(Change),
    /// A named job.
    Job(Box<JobSpec>),
    /// A named pipeline.
    Mirror {
        /// The name of its job.
        name: String,
        /// The pipeline's definition.
        definition: Value,
    },
    /// A configuration document.
    Document {
        /// Its scope.
        scope: String,
        /// Its content.
        data: Value,
        /// Its schema.
        schema: Option<Value>,
    },
}

/// How the cluster differs from a [`DesiredObject`].
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Comparison {
    /// Whether the cluster has an object of that name.
    pub exists: bool,
    /// Whether that object has the desired definition, or is being upgraded to it.
    pub is_same: bool,
    /// Why the desired object cannot be stored.
    pub refusal: Option<String>,
    /// The job that has the name, or else the one that had it last.
    pub job: Option<NamedJob>,
    /// Whether a materialized table is being backfilled.
    pub is_backfilling: bool,
}

/// The job of a name.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct NamedJob {
    /// The job's id.
    pub id: String,
    /// Whether and how the job can continue.
    pub status: NamedJobStatus,
    /// Whether the job is a pipeline.
    pub is_mirror: bool,
    /// The desired `parallelism.default`, if the job has another.
    pub new_parallelism: Option<u32>,
}

/// Whether and how a job can continue.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NamedJobStatus {
    /// It has not ended.
    Live,
    /// The upgrade with this id is giving it the desired definition.
    Upgrading(String),
    /// Likewise, with a backfill.
    Backfilling(String),
    /// It has failed or was cancelled, and an upgrade can resume it.
    Interrupted,
    /// It was stopped with a savepoint, from which it can be rerun.
    Stopped,
    /// It has ended, and cannot be resumed.
    Lost,
}

/// What a catalog change would do to materialized tables.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct CatalogPreview {
    /// The tables that a new job would compute.
    pub rebuilt: Vec<TableName>,
    /// The tables that would change, and keep their state.
    pub continued: Vec<TableName>,
    /// The ids of the replaced jobs that could not read the changed tables, so they must end first.
    pub blocking_jobs: Vec<String>,
    /// The tables that need another option. The other fields assume the first remedy of each.
    pub refused: Vec<RefusedTable>,
    /// The `database.name` of the first object that no option would let pass, and why.
    pub refusal: Option<(String, String)>,
}

/// A materialized table whose change needs another option.
#[derive(Debug, Serialize, Deserialize)]
pub struct RefusedTable {
    /// The refused table.
    pub table: TableName,
    /// The table that takes the option: the refused one, or a changed table that is decided before it.
    pub requester: TableName,
    /// The cause and the remedies.
    pub refusal: Refusal,
}
