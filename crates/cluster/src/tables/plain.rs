//! The documents of plain tables, whose rows come from statements instead of a query. Performs no I/O.
//!
//! A plain table gets its job with its first write, so a definition that only serves as a template for `LIKE`
//! never has one. From then on, the job's checkpoints are the only copy of the rows.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use streamkeeper_coordination::catalog::{CatalogObject, ObjectKind};
use streamkeeper_coordination::jobs::{Job, JobDetails, JobKind, JobRole, JobSpec};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::config::RECOVERY_PATH;
use streamkeeper_diagnostics::CodedError;
use streamkeeper_diagnostics::sql_options::sets_option;
use streamkeeper_queryable::writes::TableHost;
use streamkeeper_queryable::{Directory, TableName};

use super::documents::MATERIALIZED_KEY;
use super::{TableDetails, is_materialized, job_of, table_name, table_path};

/// The key that marks the result of a plain table's job.
pub(crate) const PLAIN_MARKER_KEY: &str = "plain";

/// The settings of a plain table's job, which override the cluster's.
const SETTINGS: [(&str, &str); 10] = [
    ("parallelism.default", "1"),
    ("execution.runtime-mode", "streaming"),
    // An idle job takes no checkpoints, so the interval only limits how often writes are committed.
    ("execution.checkpointing.interval", "1 ms"),
    // The pause gives the job time to report that it is idle, which avoids a checkpoint without changes.
    ("execution.checkpointing.min-pause", "2 ms"),
    ("execution.checkpointing.externalized-checkpoint-retention", "RETAIN_ON_CANCELLATION"),
    ("restart-strategy.type", "exponential-delay"),
    ("restart-strategy.exponential-delay.initial-backoff", "100 ms"),
    ("restart-strategy.exponential-delay.max-backoff", "5 s"),
    // Fail the restore, rather than drop rows, if the restored table has different columns.
    ("execution.state-recovery.ignore-unclaimed-state", "false"),
    ("execution.state-recovery.claim-mode", "NO_CLAIM"),
];

/// Whether an object is a plain table: a non-materialized table that has a job or no `connector` option.
pub fn is_plain(object: &CatalogObject) -> bool {
    let may_store_rows = || job_of(object).is_some() || !sets_option(&object.statement, "connector");
    object.kind == ObjectKind::Table && !is_materialized(object) && may_store_rows()
}

/// Builds the spec of a plain table's job, which restores from `restore_path` if one is given.
pub(crate) fn job_spec(table: &TableName, definition: &CatalogObject, restore_path: Option<&str>) -> JobSpec {
    let settings = SETTINGS.into_iter().chain(restore_path.map(|path| (RECOVERY_PATH, path)));
    JobSpec {
        name: format!("table {table}"),
        kind: JobKind::Sql,
        statements: vec![definition.statement.clone()],
        configuration: settings.map(|(key, value)| (key.to_owned(), value.to_owned())).collect(),
        details: JobDetails::with_role(JobRole::PlainTable(table_path(table.clone()))),
        ..JobSpec::default()
    }
}

/// Links a plain table's definition to the job that holds its rows.
pub(crate) fn with_job(definition: &CatalogObject, job: JobId) -> CatalogObject {
    let details = TableDetails { job: job.to_string(), inputs: Some(Vec::new()), ..TableDetails::default() };
    details.attach(definition.clone())
}

/// The plain table whose rows a job holds.
pub fn table_of(spec: &JobSpec) -> Option<TableName> {
    let JobRole::PlainTable(table) = spec.role() else { return None };
    Some(table_name(table))
}

/// Whether a job holds, or has held, the rows of a plain table.
pub(crate) fn is_table_job(job: &Job) -> bool {
    match &job.spec {
        Some(spec) => matches!(spec.value.role(), JobRole::PlainTable(_)),
        None => job.result.as_ref().is_some_and(|result| result.value.details[PLAIN_MARKER_KEY] == true),
    }
}

/// The request of an altered or renamed plain table for the rows of its predecessor.
///
/// It takes the place of a [`RefreshRequest`](super::RefreshRequest).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "wish", rename_all = "lowercase")]
pub enum InheritedRows {
    /// The table's job continues.
    Retain,
    /// A new job gets a copy of the rows. Only the planner interprets `rewrite`.
    Copy { rewrite: Value },
}

impl InheritedRows {
    /// The request that a changed object carries.
    pub fn of(object: &CatalogObject) -> Option<Self> {
        Self::deserialize(object.details.get(MATERIALIZED_KEY)?).ok()
    }

    /// Attaches the request to a changed object.
    pub fn attach(&self, object: &mut CatalogObject) {
        object.details[MATERIALIZED_KEY] = json!(self);
    }
}

/// The rows with which plain tables appear in a catalog change.
pub trait NewRows {
    /// The tables that have rows.
    fn tables(&self) -> Vec<TableName>;

    /// Writes a table's rows to the empty job that `job` locates.
    ///
    /// # Errors
    /// When the job is unavailable, or the statement is cancelled.
    fn load(
        &self,
        table: &TableName,
        job: Box<dyn Directory>,
        host: &dyn TableHost,
    ) -> Result<(), CodedError>;

    /// The existing tables whose locks the caller holds.
    fn locked_tables(&self) -> Vec<TableName>;

    /// Checks that the rows are still current.
    ///
    /// # Errors
    /// When another session may have changed a table that they replace.
    fn confirm(&self) -> Result<(), CodedError>;
}

/// The result of a statement that writes to a plain table.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteSummary {
    /// The number of inserted, updated or deleted rows.
    pub rows: u64,
    /// A human-readable summary, such as `2 rows updated`.
    pub message: String,
}
