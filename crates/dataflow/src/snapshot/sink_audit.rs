//! The interface through which a backfill compares its result with the rows that it would replace.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use crate::base::error::OperatorResult;
use crate::queryable::TableLocation;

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

/// The audits of the sinks whose results a job serves, by sink name.
#[derive(Clone, Default)]
pub struct SinkAudits(pub BTreeMap<String, Arc<dyn SinkAudit>>);

impl fmt::Debug for SinkAudits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}

impl PartialEq for SinkAudits {
    fn eq(&self, other: &Self) -> bool {
        self.0.keys().eq(other.0.keys())
    }
}

impl Eq for SinkAudits {}
