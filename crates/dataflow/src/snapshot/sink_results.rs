//! Describes what a version of a SQL job writes, sink by sink.
//!
//! Invariant: two results count as equal only if both versions compute the same rows.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// The names of the columns that are read, by table name.
pub type ScannedColumns = BTreeMap<String, BTreeSet<String>>;

/// Describes the rows that a job writes to one table. Checkpoints store it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SinkResult {
    /// The table's name.
    pub name: String,
    /// Identifies the external table, independently of hosts and credentials.
    pub target: String,
    /// The `target` as 0.3.0 stored it, which depends on the spelling of a path.
    #[serde(skip)]
    pub spelled_target: String,
    /// Identifies the external table and its server.
    pub address: String,
    /// The `address` as 0.3.0 stored it.
    #[serde(skip)]
    pub spelled_address: String,
    /// Fingerprints of the rows, one for each form of the query. Results that share any of them are equal,
    /// unless a cast fails.
    pub fingerprints: BTreeSet<String>,
    /// Identifies the casts that return NULL instead of failing.
    pub try_casts: String,
    /// Whether rows that cause errors are left out, instead of failing the job.
    pub skips_bad_rows: bool,
    /// Whether the rows also depend on user code.
    pub calls_udf: bool,
    /// Whether no written row is ever updated or deleted, or the sink stores none.
    pub is_append_only: bool,
    /// Identifies the snapshots that the sink's tables request, if they do. A restore with another id reads
    /// these tables again, and replaces the sink's contents.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub snapshot_id: Option<String>,
    /// Whether the sink is an external table that is written by key, so that no restore rolls it back.
    #[serde(skip)]
    pub is_upserted: bool,
    /// Whether the undo log reverts all writes since any state, even if the replay gets other input.
    #[serde(skip)]
    pub has_complete_undo_log: bool,
    /// Whether an external system stores the sink's rows.
    #[serde(skip)]
    pub is_external: bool,
    /// Whether a start without state adds a CDC snapshot to the table, which deletes no row.
    #[serde(skip)]
    pub adds_snapshot: bool,
    /// Whether a start without state replaces the table's contents with a CDC snapshot.
    #[serde(skip)]
    pub replaces_contents: bool,
    /// The target of each INSERT's undo log. Empty if the sink needs none.
    #[serde(skip)]
    pub undo_targets: Vec<String>,
    /// Why the sink cannot be backfilled, if it cannot.
    #[serde(skip)]
    pub obstacle: Option<String>,
    /// The part of the query whose rows depend on more than the current contents of its inputs, and what a backfill
    /// would lose or alter. `None` if a backfill reproduces the result.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub irreproducible: Option<String>,
    /// The names of the tables that the query scans.
    #[serde(skip)]
    pub inputs: BTreeSet<String>,
    /// The columns that the query's scans read, including those that only other queries need.
    #[serde(skip)]
    pub scanned_columns: ScannedColumns,
    /// The uids of the sink's operators, and of all operators upstream.
    #[serde(skip)]
    pub operators: BTreeSet<String>,
    /// Those `operators` whose state determines future rows.
    #[serde(skip)]
    pub stateful_operators: BTreeSet<String>,
}

impl SinkResult {
    /// Whether both compute the same rows.
    pub fn has_same_rows(&self, other: &Self) -> bool {
        // A failed CAST has written no row, so TRY_CAST changes nothing unless that row was skipped.
        let skips_bad_rows = self.skips_bad_rows || other.skips_bad_rows;
        !self.fingerprints.is_disjoint(&other.fingerprints)
            && (!skips_bad_rows || self.try_casts == other.try_casts)
    }
}

/// Gives the sinks of a 0.3.0 checkpoint the `target` and the `address` that they have in the `current` version.
pub fn respell_sinks(stored: &mut [SinkResult], current: &[SinkResult]) {
    let current = BTreeMap::from_iter(current.iter().map(|sink| (&sink.name, sink)));
    for old in stored {
        let Some(new) = current.get(&old.name) else { continue };
        if old.target == new.spelled_target {
            old.target.clone_from(&new.target);
        }
        if old.address == new.spelled_address {
            old.address.clone_from(&new.address);
        }
    }
}
