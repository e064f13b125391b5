//! Assigns the sinks of a SQL job to *generations*. The sinks of one generation share their sources and operators,
//! and have read their input from the same start. Each backfill starts a new generation.
//!
//! The assignment is stored among the decisions of a [`PlanRecord`], so specs and checkpoints carry it.
//!
//! Invariant: generations share no operator or state. They share only the reader of a database, which stores its
//! progress with each table.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::plan::PlanRecord;
use super::sink_results::ScannedColumns;

/// The id of the generation with which a job starts.
pub const FIRST_GENERATION: &str = "";

const DECISION_KEY: &str = "generations";

/// The generations of a job. The default describes a job that was never backfilled.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Generations {
    /// The generation of each sink, by table name. Other sinks are in the first generation.
    pub sinks: BTreeMap<String, String>,
    /// The optimizer's decisions for each generation but the first.
    pub decisions: BTreeMap<String, BTreeMap<String, String>>,
    /// The backfill that this version of the job performs.
    pub backfill: Option<Backfill>,
    /// The operators that an upgrade has removed, and whose state may be dropped.
    pub retired_operators: BTreeSet<String>,
    /// The addresses of keyed sinks that an earlier version wrote.
    pub former_targets: BTreeSet<String>,
    /// Whether an earlier version has left out bad rows, although the current one does not.
    pub has_skipped_rows: bool,
    /// The columns that a sink's scans must keep reading because its state stores them, by sink name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub pinned_columns: BTreeMap<String, ScannedColumns>,
    /// Maps the undo target of an INSERT to that of an earlier version without a checkpoint, whose log it continues.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub undo_targets: BTreeMap<String, String>,
}

/// A generation whose result is not in its sinks yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backfill {
    /// The generation's id.
    pub generation: String,
    /// Whether this is the shadow job, which runs only this generation, and stores its result instead of writing it.
    pub is_shadow: bool,
    /// The sinks whose contents the result replaces. The generation's other sinks retain their existing rows.
    pub replaced_sinks: BTreeSet<String>,
}

impl Generations {
    /// The generations that a plan records.
    pub fn of(record: &PlanRecord) -> Self {
        record
            .decisions
            .get(DECISION_KEY)
            .and_then(|text| serde_json::from_str(text).ok())
            .unwrap_or_default()
    }

    /// Replaces the generations that a plan records.
    pub fn store(&self, record: &mut PlanRecord) {
        if *self == Self::default() {
            record.decisions.remove(DECISION_KEY);
        } else {
            record.decisions.insert(DECISION_KEY.to_owned(), serde_json::json!(self).to_string());
        }
    }

    /// The generation of a sink.
    pub fn of_sink(&self, name: &str) -> &str {
        self.sinks.get(name).map_or(FIRST_GENERATION, String::as_str)
    }

    /// Whether any sink is in this generation, which must not be the first.
    pub fn contains(&self, generation: &str) -> bool {
        self.sinks.values().any(|assigned| assigned == generation)
    }

    /// Whether the plan is that of a backfill's shadow job.
    pub fn is_shadow(&self) -> bool {
        self.backfill.as_ref().is_some_and(|backfill| backfill.is_shadow)
    }
}
