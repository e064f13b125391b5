//! Pipeline jobs: SQL jobs whose statements are generated, and replaced when their source's schema changes.

use std::time::Duration;

use serde_json::Value;
use streamkeeper_coordination::jobs::JobSpec;
use streamkeeper_dataflow::base::error::BadValue;
use streamkeeper_dataflow::monitoring::table_status::TableStatus;

use crate::planner::PlanError;

/// Why a pipeline is compared with its source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RevisionCause {
    /// The periodic check.
    Check,
    /// The user wants these SQL tables to be read again.
    Reread(Vec<String>),
    /// The user has replaced the definition.
    Edit,
}

/// The current version of a pipeline job.
pub struct PipelineJob<'a> {
    /// The stored spec.
    pub spec: &'a JobSpec,
    /// The definition, with decrypted secrets.
    pub definition: Value,
    /// The status of the source tables, unless the job has ended.
    pub tables: Option<Vec<TableStatus>>,
    /// Whether this version has completed a checkpoint.
    pub has_checkpoint: bool,
    /// Whether a suspended table blocks this version's checkpoints.
    pub is_blocked: bool,
    /// Whether a task has failed, and the job waits for its next attempt.
    pub is_restarting: bool,
    /// Whether the job has ended without a checkpoint, so that its successor starts over.
    pub starts_over: bool,
    /// The values that have failed the job, or the version that was rolled back.
    pub bad_values: Vec<BadValue>,
    /// The latest version and its error, if it has failed before its first checkpoint.
    pub failed_version: Option<(JobSpec, String)>,
}

/// What the leader must do with a pipeline job.
pub enum PipelineAction {
    /// Nothing.
    Keep,
    /// Upgrade it to this spec, for the given reason.
    Upgrade(Box<JobSpec>, String),
    /// Fail it with this error.
    Fail(String),
}

/// Compares one pipeline job with its source. It is implemented outside this crate.
pub trait PipelineController {
    /// Prepares the job's targets, and decides on its next version.
    ///
    /// # Errors
    /// If the source or the target fails, or the request is invalid.
    fn revise(&mut self, job: &PipelineJob<'_>, cause: RevisionCause) -> Result<PipelineAction, PlanError>;

    /// Is called before the version that [`Self::revise`] has returned last is requested.
    ///
    /// # Errors
    /// If that version must not start.
    fn before_upgrade(&mut self) -> Result<(), PlanError>;

    /// Whether jobs with these definitions may write the same targets. A job that is no pipeline has `null`.
    fn may_overlap(&self, definition: &Value, other: &Value) -> bool;

    /// Why some tables are not mirrored.
    fn problems(&self) -> Vec<String>;

    /// The time until the next check.
    fn interval(&self) -> Duration;
}
