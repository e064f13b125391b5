//! The references between a materialized table and its refresh job, stored in the details of their documents.
//! Performs no I/O.
//!
//! Invariant: a [`RefreshRequest`] is passed inside a catalog change, but is never written to ZooKeeper: it
//! is replaced with the job's id.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use streamkeeper_coordination::catalog::CatalogObject;
use streamkeeper_coordination::jobs::{JobRole, JobSpec, TablePath};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_queryable::TableName;

/// The key of a materialized table's state, or of a refresh request, in a catalog object's details.
pub(super) const MATERIALIZED_KEY: &str = "materialized";

/// Converts a table's name to its form in a [`JobRole`].
pub fn table_path(TableName { database, name }: TableName) -> TablePath {
    TablePath { database, name }
}

/// The inverse of [`table_path`].
pub(crate) fn table_name(path: &TablePath) -> TableName {
    TableName { database: path.database.clone(), name: path.name.clone() }
}

/// The materialized or plain table whose rows a job holds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TableMarker {
    /// The table's name.
    pub table: TableName,
    /// Whether the job only serves the table's rows, and reads no input.
    pub is_suspended: bool,
}

impl TableMarker {
    /// The table of a job; `None` if the job has another role.
    pub fn of(spec: &JobSpec) -> Option<Self> {
        let (table, is_suspended) = match spec.role() {
            JobRole::MaterializedTable { table, is_suspended } => (table, *is_suspended),
            JobRole::PlainTable(table) => (table, false),
            _ => return None,
        };
        Some(Self { table: table_name(table), is_suspended })
    }
}

/// The requested action on a table's refresh job.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RefreshAction {
    /// Leaves the job unchanged.
    #[default]
    Keep,
    /// Starts a new job without state, from the request's spec.
    Create,
    /// Like `Create` if the request's spec has another plan than the current job, which otherwise continues.
    Alter,
    /// Starts a new job without state, with the current job's configuration.
    Refresh,
    /// Stops reading input.
    Suspend,
    /// Resumes reading input, or rebuilds the table if its plan has changed.
    Resume,
}

/// An action on a refresh job, with the spec and settings that it needs.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct RefreshRequest {
    /// The requested action.
    pub wish: RefreshAction,
    /// The job's spec. If it has no statements, the current ones are used.
    pub spec: JobSpec,
    /// Settings that override the job's configuration.
    pub settings: BTreeMap<String, String>,
    /// Whether the job must run with the settings of the spec, and no others. An ALTER then also applies changed
    /// settings, and resumes a job that has failed or was cancelled.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_exact: bool,
}

impl RefreshRequest {
    /// The request that a changed object carries.
    pub fn of(object: &CatalogObject) -> Option<Self> {
        Self::deserialize(object.details.get(MATERIALIZED_KEY)?).ok()
    }

    /// Removes any request from a changed object.
    pub(crate) fn detach(object: &mut CatalogObject) {
        if let Some(details) = object.details.as_object_mut() {
            details.remove(MATERIALIZED_KEY);
        }
    }

    /// Attaches the request to a catalog object.
    pub fn attach(&self, object: &mut CatalogObject) {
        object.details[MATERIALIZED_KEY] = json!(self);
    }
}

/// Removes and returns the refresh request attached to a catalog object; `None` if the object is not a
/// materialized table.
///
/// # Errors
/// When the request is malformed.
pub(crate) fn take_refresh_request(
    object: &mut CatalogObject,
) -> Result<Option<RefreshRequest>, serde_json::Error> {
    let request = object.details.as_object_mut().and_then(|details| details.remove(MATERIALIZED_KEY));
    request.map(RefreshRequest::deserialize).transpose()
}

/// The state of a materialized table in its catalog object.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct TableDetails {
    /// The id of the job that serves the rows.
    pub(crate) job: String,
    /// The materialized tables that the job reads. `None` until the leader has determined them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) inputs: Option<Vec<TableName>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) stale: Option<Staleness>,
    /// Set while the table waits for a new snapshot of its shared reader.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) repair: Option<Staleness>,
    /// Set by the leader while the job, or one of its inputs, is down.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) outage: Option<Outage>,
    /// Since when a statement has suspended the table, in milliseconds since 1970.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) suspended_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) next: Option<Replacement>,
    /// The object's version before the leader's latest writes, if these have left its definition unchanged. A
    /// statement that has read this version or a later one does not conflict with them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) maintained_since: Option<i32>,
}

/// Why a table's rows are not the current result of the query that was last requested.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Staleness {
    pub(crate) reason: String,
    /// Since when the rows have not been updated, in milliseconds since 1970; `None` while they are still
    /// updated.
    pub(crate) frozen_ms: Option<u64>,
}

/// An interruption of a table's updates, which the leader has observed.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Outage {
    /// The id of the job that is down: the table's own, or its shared reader.
    pub(crate) job: String,
    pub(crate) reason: String,
    /// When it began, in milliseconds since 1970.
    pub(crate) since_ms: u64,
}

/// A job that recomputes a table in the background, and the definition that takes effect with it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Replacement {
    pub(crate) job: String,
    pub(crate) inputs: Vec<TableName>,
    pub(crate) definition: CatalogObject,
    /// The ids of the inputs' replacement jobs that the job reads. They [take over together](super::rebuilds).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) input_jobs: Vec<String>,
    /// Since when the job may take over, and be read by its dependents, in milliseconds since 1970.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) filled_ms: Option<i64>,
}

impl TableDetails {
    /// Reads the details of a catalog object; `None` if it is not a materialized table.
    pub(crate) fn from_object(object: &CatalogObject) -> Option<Self> {
        Self::deserialize(object.details.get(MATERIALIZED_KEY)?)
            .ok()
            .filter(|details| !details.job.is_empty())
    }

    /// Stores these details in a catalog object, and returns the object.
    pub(crate) fn attach(&self, mut object: CatalogObject) -> CatalogObject {
        object.details[MATERIALIZED_KEY] = json!(self);
        object
    }

    /// Why the table itself is stale. A reason for which its rows are frozen takes precedence.
    pub(crate) fn staleness(&self) -> Option<&Staleness> {
        self.stale.iter().chain(&self.repair).min_by_key(|staleness| staleness.frozen_ms.is_none())
    }

    /// Since when the table has not read its input, in milliseconds since 1970. `None` while it does.
    pub(crate) fn frozen_since_ms(&self) -> Option<u64> {
        let failed_ms = self.stale.iter().chain(&self.repair).filter_map(|staleness| staleness.frozen_ms);
        failed_ms.chain(self.outage.as_ref().map(|outage| outage.since_ms)).chain(self.suspended_ms).min()
    }

    /// The tables that the replacement reads, or else the serving job.
    pub(crate) fn latest_inputs(&self) -> &[TableName] {
        self.next.as_ref().map(|next| &next.inputs).or(self.inputs.as_ref()).map_or(&[], Vec::as_slice)
    }

    /// The ids of the job that serves the rows and of its replacement job, if any.
    pub(crate) fn jobs(&self) -> impl Iterator<Item = JobId> {
        let next = self.next.iter().map(|next| &next.job);
        [&self.job].into_iter().chain(next).filter_map(|job| job.parse().ok())
    }
}

/// Whether an object's statement defines a materialized table.
pub fn is_materialized(object: &CatalogObject) -> bool {
    object.statement.split_whitespace().nth(1).is_some_and(|word| word.eq_ignore_ascii_case("MATERIALIZED"))
}

/// The definition with which a table is being recomputed, if it differs from the one in effect.
pub fn pending_definition(object: &CatalogObject) -> Option<CatalogObject> {
    let next = TableDetails::from_object(object)?.next?;
    (next.definition.statement != object.statement).then_some(next.definition)
}

/// An object's refresh job; `None` if the object is not a materialized table.
pub fn job_of(object: &CatalogObject) -> Option<JobId> {
    object.details.get(MATERIALIZED_KEY)?.get("job").and_then(Value::as_str)?.parse().ok()
}
