//! The interface through which a backfill compares its result with the rows that it would replace.

use std::sync::Arc;

use streamkeeper_dataflow::base::error::OperatorResult;
use streamkeeper_dataflow::snapshot::plan::PlanInfo;

use crate::TableLocation;

/// How a record of a table changes the rows of its key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyChange {
    /// Adds a row. It may follow its own retraction.
    Add,
    /// Retracts a row.
    Retract,
    /// Sets the key's only row.
    Upsert,
    /// Deletes the key's row, if it has one.
    Delete,
}

/// Receives a key as human-readable text. An error ends the scan.
pub type KeyVisitor<'a> = &'a mut dyn FnMut(&str, KeyChange) -> OperatorResult<()>;

/// How much of a sink's table its connector can read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StoredRows {
    /// All keys were visited.
    Visited,
    /// Only the number of rows is known.
    Counted(u64),
    /// The connector can neither read nor count its rows.
    Unknown,
}

/// The rows of a result that a sink's table would reject.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RejectedRows {
    /// The number of rows.
    pub count: u64,
    /// Whether the search has stopped at its limit, so that there may be more.
    pub is_partial: bool,
    /// The keys of the first few.
    pub keys: Vec<String>,
    /// The error of the first.
    pub first_error: String,
}

/// Reads the result that a job serves for one sink, and the sink's table. A shadow job serves its staged rows, and a
/// refresh job serves its materialized table. Equal keys have equal texts.
pub trait SinkAudit: Send + Sync {
    /// The number under which the first subtask serves its shard of the result.
    fn first_shard(&self) -> usize;

    /// Whether the rows have a key. Otherwise, all key texts are empty.
    fn has_key(&self) -> bool;

    /// Visits the key of each served row. `shards` has an entry for each of the job's slots.
    ///
    /// # Errors
    /// When a shard is unavailable.
    fn scan_served(&self, shards: &TableLocation, visit: KeyVisitor<'_>) -> OperatorResult<()>;

    /// Visits the keys in the sink's external table, if its connector can read them.
    ///
    /// # Errors
    /// When the external system fails.
    fn scan_stored(&self, visit: KeyVisitor<'_>) -> OperatorResult<StoredRows>;

    /// Finds up to `limit` served rows that the sink would turn into dead letters. It leaves the table unchanged.
    ///
    /// # Errors
    /// When a shard is unavailable, or the external system fails.
    fn find_rejected(&self, shards: &TableLocation, limit: u64) -> OperatorResult<RejectedRows>;
}

/// Records in a job's plan that the job serves the result of `sink`.
pub fn attach_audit(plan: &mut PlanInfo, sink: String, audit: Arc<dyn SinkAudit>) {
    plan.audits.0.insert(sink, Arc::new(audit));
}

/// The audit of `sink`, if the job serves that sink's result.
pub fn find_audit(plan: &PlanInfo, sink: &str) -> Option<Arc<dyn SinkAudit>> {
    plan.audits.0.get(sink)?.downcast_ref().cloned()
}
