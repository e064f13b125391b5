//! The document of a backfill. Performs no I/O.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use streamkeeper_coordination::jobs::JobSpec;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::config::RESET_EVENT_TIME;
use streamkeeper_queryable::TableName;
use streamkeeper_start::sink_change::SinkChange;

use super::gate::Gate;
use super::phases::{Phase, Takeover};
use crate::jobmanager::documents::desired::{SpecDigest, UpgradeRequest};
use crate::plan_version::{generations, store_generations};
use crate::planner::ReplicationSlot;

/// The intent and the progress of a backfill. It is stored under the shadow job's id.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct BackfillRecord {
    pub(crate) job: JobId,
    pub(crate) shadow: JobId,
    /// The id of the job that takes over if `job` has ended.
    pub(crate) successor: JobId,
    /// The upgrade that takes over.
    pub(crate) request: UpgradeRequest,
    /// The version that the request was compared with, to decide which sinks keep their state.
    #[serde(default)]
    pub(crate) base: Option<SpecDigest>,
    /// The id of the job's last upgrade before this one.
    pub(crate) previous_upgrade: Option<String>,
    pub(crate) phase: Phase,
    #[serde(default)]
    pub(crate) gate: Gate,
    pub(crate) sinks: Vec<SinkChange>,
    pub(crate) requested_ms: i64,
    /// The job's parallelism, unless the request sets one.
    pub(crate) parallelism: u32,
    /// Whether the job had ended before the request. Otherwise, cancelling it abandons the backfill.
    pub(crate) resumes_job: bool,
    /// Counts the attempts to restore the old version's rows after a rollback. It is 0 for a user's upgrade.
    pub(crate) repair_attempt: u32,
    /// Whether the backfill of `mixed_targets` has yet to be planned, once the job has restored its savepoint.
    #[serde(default)]
    pub(crate) awaits_restore: bool,
    /// Whether a later upgrade of the job has been requested.
    pub(crate) is_superseded: bool,
    /// The targets of the backfilled sinks.
    pub(crate) targets: BTreeSet<String>,
    /// The targets that a failed takeover or a restore may have left with a mix of two versions' rows.
    pub(crate) mixed_targets: BTreeSet<String>,
    /// The addresses of the sinks that the job had written before. A repair must not delete rows from any other.
    #[serde(default)]
    pub(crate) addresses: BTreeSet<String>,
    /// The slots that only the old version reads.
    pub(crate) old_slots: Vec<ReplicationSlot>,
    /// The slots that the shadow job creates.
    pub(crate) new_slots: Vec<ReplicationSlot>,
    /// Those `new_slots` whose tables move to a slot of the job during the takeover.
    #[serde(default)]
    pub(crate) merged_slots: Vec<ReplicationSlot>,
    /// The savepoint of the old version.
    pub(crate) savepoint: Option<std::path::PathBuf>,
    /// The materialized table that is recomputed. Its shadow job is also the successor.
    #[serde(default)]
    pub(crate) table: Option<TableName>,
    /// When the supervisor has entered the phase.
    #[serde(default)]
    pub(crate) phase_since_ms: i64,
}

impl BackfillRecord {
    pub(crate) fn takeover(&self) -> Takeover {
        if self.table.is_some() { Takeover::Promotion } else { Takeover::Graft }
    }

    pub(crate) fn concerns(&self, job: JobId) -> bool {
        self.job == job || self.successor == job
    }

    /// Whether this upgrade of the job precedes the backfill, or is a part of it.
    pub(crate) fn subsumes(&self, upgrade: &str) -> bool {
        self.previous_upgrade.as_deref() == Some(upgrade)
            || self.request.id == upgrade
            || self.finish_id() == upgrade
    }

    /// Whether `spec` is the version that this backfill switches to.
    pub(crate) fn is_new_version(&self, spec: &JobSpec) -> bool {
        generations(spec).sinks == generations(&self.request.spec).sinks
    }

    /// Whether `spec` is the version of another upgrade, which was still being planned when this backfill began.
    /// That upgrade may have dropped the state of a sink that the backfill keeps.
    pub(crate) fn is_overtaken_by(&self, spec: &JobSpec) -> bool {
        let is_other_version = self.base.as_ref().is_some_and(|base| *base != SpecDigest::of(spec));
        is_other_version && !self.is_new_version(spec)
    }

    pub(crate) fn finish_id(&self) -> String {
        self.shadow.to_string()
    }

    /// The upgrade that removes the stages and the replacing sinks.
    pub(crate) fn finish_request(&self) -> UpgradeRequest {
        let mut spec = self.request.spec.clone();
        spec.configuration.remove(RESET_EVENT_TIME);
        let mut generations = generations(&spec);
        generations.backfill = None;
        generations.retired_operators.clear();
        store_generations(&mut spec, &generations);
        UpgradeRequest { id: self.finish_id(), spec, parallelism: 0, savepoint_directory: Default::default() }
    }
}
