//! Describes how the SQL planner built a job graph, so that the same plan can be built again.
//!
//! The runtime does not interpret a [`PlanRecord`]. It stores the record in each checkpoint, where a restore
//! [finds it](crate::checkpoint::plan), and includes it in the graph's fingerprint.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::sink_results::SinkResult;
use super::table_identity::{KnownSinks, TableProbes};
use super::table_names::TableNames;

/// The newest plan version of this build.
pub const LATEST_VERSION: u32 = 6;

/// The newest plan version of the releases that neither record a version in checkpoints nor advertise one.
pub const LAST_UNRECORDED_VERSION: u32 = 2;

/// The decision that records the replication slot of each reader.
pub const READERS: &str = "readers";

/// The decision that marks a job whose tables were read separately before it moved to a newer version. Each
/// keeps its own replication slot.
pub const SEPARATE_READERS: &str = "separate-readers";

/// The decision that marks a job which started in the middle of a changelog, from the offsets in a Flink
/// savepoint. A sink that copies the changelog gets no operator that would need its earlier rows.
pub const CONTINUED_CHANGELOG: &str = "continued-changelog";

/// The decision that marks a job which did not deduplicate change events before it moved to a newer version. It
/// lacks the rows that deduplication would need.
pub const UNCHECKED_EVENTS: &str = "unchecked-events";

/// The first plan version that deduplicates change events by default.
const DEDUPLICATION_VERSION: u32 = 5;

/// The first plan version whose tables share readers.
const SHARED_READERS_VERSION: u32 = 4;

/// Everything that determines a plan, apart from the statements and the configuration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlanRecord {
    /// The plan version, which selects the set of planner rules.
    pub version: u32,
    /// Choices made from inputs that change, such as statistics. The planner replays them instead of choosing
    /// again.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub decisions: BTreeMap<String, String>,
}

impl PlanRecord {
    /// The record of a plan without decisions.
    pub fn of_version(version: u32) -> Self {
        Self { version, decisions: BTreeMap::new() }
    }

    /// The record of a job that moves to `version`. It retains the decisions, because the job's state fits
    /// only those.
    ///
    /// # Errors
    /// When `version` is older than the record's. An unrecorded version is only inferred, so the user may
    /// correct it.
    pub fn moved_to(&self, version: u32) -> Result<Self, OldPlanVersion> {
        if version < self.version && self.version > LAST_UNRECORDED_VERSION {
            return Err(OldPlanVersion { requested: version, oldest: self.version });
        }
        let mut decisions = self.decisions.clone();
        if self.version < SHARED_READERS_VERSION && version >= SHARED_READERS_VERSION {
            decisions.insert(SEPARATE_READERS.to_owned(), true.to_string());
        }
        if self.version < DEDUPLICATION_VERSION && version >= DEDUPLICATION_VERSION {
            decisions.insert(UNCHECKED_EVENTS.to_owned(), true.to_string());
        }
        Ok(Self { version, decisions })
    }
}

/// A job asks for an older plan version than that of its state, or of a new job.
#[derive(Debug, thiserror::Error)]
#[error(
    "cannot plan the job with 'table.plan.version' = '{requested}': only a job that restores state of that plan \
     version or an earlier one can have it. Remove the setting, and the job gets version {oldest}"
)]
pub struct OldPlanVersion {
    requested: u32,
    oldest: u32,
}

impl Default for PlanRecord {
    fn default() -> Self {
        Self::of_version(LATEST_VERSION)
    }
}

/// Whether the query or the planner added a stateful operator that must see its whole input changelog.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChangelogConsumer {
    /// The query specifies the operator. Without its state, its results are wrong. A sink's materializer of
    /// insert-only rows has this kind too, but only misses conflicts.
    Explicit,
    /// The planner added the operator. Without its state, the operator cannot match retractions to the rows
    /// that it has already sent downstream.
    Implicit,
}

/// The planner's description of a graph.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PlanInfo {
    /// The plan version and the decisions with which the graph was planned.
    pub record: PlanRecord,
    /// Describes each feature of the newest version that the plan lacks.
    pub withheld_features: Vec<String>,
    /// Describes those `withheld_features` that correct wrong results.
    pub missing_corrections: Vec<String>,
    /// Describes how the plan can lose rows because it lacks a feature. Each cause is one sentence.
    pub loss_causes: BTreeSet<String>,
    /// Whether a sink needs a protection that the plan lacks. Such a job must not run.
    pub has_unprotected_sink: bool,
    /// A part of the query that loses or retains rows, with its remedy. A new job is rejected for it, and a job of
    /// an earlier release must not run.
    pub lossy_construct: Option<String>,
    /// The stateful operators that read a changelog, by uid.
    pub changelog_consumers: BTreeMap<String, ChangelogConsumer>,
    /// The uids of the operators that emit no changelog.
    pub insert_only_operators: BTreeSet<String>,
    /// An id of each sink table, which does not depend on the query.
    pub sinks: BTreeSet<String>,
    /// Maps the uid of each operator whose state serves only one sink to that sink's id.
    pub sink_state: BTreeMap<String, String>,
    /// Maps an operator's uid to the semantic ids of other state that the operator can migrate, such as rows
    /// with fewer columns.
    pub migrates_from: BTreeMap<String, BTreeSet<String>>,
    /// Whether a source reads a database, so that a new snapshot can rebuild the state.
    pub has_cdc_source: bool,
    /// Whether the job has a database table, whose values depend on the plan version.
    pub converts_database_values: bool,
    /// Describes the rows of each sink table.
    pub results: Vec<SinkResult>,
    /// The tables that a later version can rename.
    pub tables: TableNames,
    /// Identifies the state of operators across equivalent queries, by uid.
    pub canonical_states: BTreeMap<String, CanonicalState>,
    /// The uids of the generation that is being backfilled.
    pub backfill_operators: BTreeSet<String>,
    /// Those `backfill_operators` that hold the rows for a sink.
    pub backfill_stages: BTreeSet<String>,
    /// Reads the rows that a shadow job stages, or that a refresh job serves.
    pub audits: SinkAudits,
    /// The name of the table that each source reads, by uid.
    pub source_tables: BTreeMap<String, String>,
    /// The uids of the sources whose snapshot replaces the contents of a sink, if they start without state.
    pub replacing_sources: BTreeSet<String>,
    /// Asks the servers about the tables that the job scans or writes.
    pub probes: TableProbes,
    /// What the decision to start the job has found. The plan does not depend on it.
    pub known_sinks: KnownSinks,
}

/// The audits of the sinks whose results a job serves, by sink name. The runtime only carries them.
#[derive(Clone, Default)]
pub struct SinkAudits(pub BTreeMap<String, Arc<dyn Any + Send + Sync>>);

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

/// Identifies an operator's state independently of the query's spelling.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CanonicalState {
    /// Operators with the same id have the same state, apart from the ids of their functions.
    pub id: String,
    /// The ids by which the state's fingerprints refer to the operator's functions, in order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub functions: Vec<String>,
}

/// The steps that give a job the newest plan.
const RECOMPUTATION: &str = "stop the job, empty the sink, and run the job from the beginning of its input, \
    without a savepoint; for a materialized table, use ALTER MATERIALIZED TABLE … REFRESH";

impl PlanInfo {
    /// The causes and the repair steps, if the plan can lose rows.
    pub fn loss_warning(&self) -> Option<String> {
        let first = self.loss_causes.first()?.trim_end_matches('.');
        let others = match self.loss_causes.len() - 1 {
            0 => String::new(),
            count => format!(" (and {count} more, which EXPLAIN lists)"),
        };
        Some(format!("{first}{others}. To repair it, {RECOMPUTATION}"))
    }

    /// Why the job must not run, and the remedies.
    pub(crate) fn refusal(&self) -> Option<String> {
        if !self.has_unprotected_sink {
            return self.lossy_construct.as_ref().map(|cause| {
                format!(
                    "the job's query can lose or retain rows: {cause}. To run it as the earlier release did, with \
                     its state, add --set table.plan.version={}",
                    self.record.version
                )
            });
        }
        let loss = self.loss_warning()?;
        if self.record.decisions.contains_key(CONTINUED_CHANGELOG) {
            return Some(format!("the job cannot start in the middle of a changelog. {loss}"));
        }
        Some(format!(
            "the job cannot resume with the plan version of its state, {}. {loss}. To keep the state instead, try \
             --set table.plan.version={LATEST_VERSION} --set table.optimizer.disabled-rules=all, which is rejected \
             if the job needs a materializer",
            self.record.version
        ))
    }

    fn correction_warning(&self) -> Option<String> {
        if self.missing_corrections.is_empty() {
            return None;
        }
        Some(format!(
            "the job's state has plan version {}, so it keeps the results of an earlier release, without: {}. If \
             that affects the query, {RECOMPUTATION}",
            self.record.version,
            self.missing_corrections.join("; ")
        ))
    }

    /// What the user must know about a plan that can lose rows, or lacks corrections of wrong results.
    pub fn warnings(&self) -> impl Iterator<Item = String> {
        self.loss_warning().into_iter().chain(self.correction_warning())
    }
}
