//! Drops the replication slots of replaced jobs and versions, which would otherwise retain WAL forever.
//!
//! Invariants: the intent to drop a slot is stored before the slot can become unused, and deleted only after the
//! drop has succeeded. No slot that a live job reads is dropped.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use streamkeeper_cluster_common::error::{Error, Result};
use streamkeeper_cluster_common::time::now_ms;
use streamkeeper_coordination::Versioned;
use streamkeeper_coordination::intents::IntentKind;
use streamkeeper_coordination::jobs::{JobKind, JobSpec, JobsView};
use streamkeeper_dataflow::backend::queryable::TableName;
use streamkeeper_dataflow::base::job_id::JobId;

use super::documents::desired::last_upgrade;
use super::handle::JobManagerHandle;
use crate::planner::ReplicationSlot;
use crate::tables::{generation, plain};

const RETRY_DELAY: Duration = Duration::from_secs(5);

/// An upgrade that has not been stored this long after its releases never will be.
const REQUEST_TIMEOUT_MS: i64 = 120_000;

/// When a slot may be dropped.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum ReleaseCondition {
    /// As soon as no job reads it.
    Unused,
    /// After this upgrade has ended, unless the job still reads it.
    Upgraded { job: JobId, upgrade: String, requested_ms: i64 },
    /// Once the table no longer needs this refresh job.
    Retired { table: TableName, job: JobId, generation: Option<String>, submitted_ms: u64 },
}

#[derive(Serialize, Deserialize)]
struct SlotRelease {
    slot: ReplicationSlot,
    condition: ReleaseCondition,
}

/// The `old` slots that a version with the `new` slots does not read.
pub(super) fn replaced_slots(old: Vec<ReplicationSlot>, new: &[ReplicationSlot]) -> Vec<ReplicationSlot> {
    // A slot with an old name at a new address may be the same slot.
    let moved = Vec::from_iter(new.iter().filter(|slot| !old.iter().any(|old| old.is_same(slot))));
    let is_read = |slot: &ReplicationSlot| {
        new.iter().any(|new| new.is_same(slot)) || moved.iter().any(|moved| moved.name == slot.name)
    };
    old.into_iter().filter(|slot| !is_read(slot)).collect()
}

impl JobManagerHandle {
    pub(crate) fn slots_of(&self, spec: &JobSpec) -> Result<Vec<ReplicationSlot>> {
        if spec.kind != JobKind::Sql || plain::table_of(spec).is_some() {
            return Ok(Vec::new());
        }
        let slots = self.planner.replication_slots(spec);
        slots.map_err(|error| Error::invalid_job(spec.name.clone(), error))
    }

    /// Stores the intent to drop these slots, in place of any earlier one.
    pub(super) fn schedule_releases(
        &self,
        slots: &[ReplicationSlot],
        condition: &ReleaseCondition,
    ) -> Result<()> {
        for slot in slots {
            let stored = self.intents::<SlotRelease>(IntentKind::SlotRelease)?;
            let (name, version) =
                match stored.into_iter().find(|(_, earlier)| earlier.value.slot.is_same(slot)) {
                    Some((name, earlier)) => (name, Some(earlier.version)),
                    None => (JobId::random().to_string(), None),
                };
            let release = SlotRelease { slot: slot.clone(), condition: condition.clone() };
            self.write_intent(IntentKind::SlotRelease, &name, &release, version)?;
        }
        Ok(())
    }

    /// Stores the intent to drop the slots of a refresh job, before a change that may retire it.
    pub(super) fn schedule_table_releases(&self, table: &TableName, job: JobId) -> Result<()> {
        let Some(spec) = self.spec_of(job)? else { return Ok(()) };
        // A table can be dropped even if its job cannot be planned. Retiring the job reports that.
        let mut slots = self.slots_of(&spec).unwrap_or_default();
        slots.retain(|slot| slot.is_exclusive);

        let generation = generation::of(&spec).map(str::to_owned);
        let condition = ReleaseCondition::Retired {
            table: table.clone(),
            job,
            generation,
            submitted_ms: spec.submitted_ms,
        };
        self.schedule_releases(&slots, &condition)
    }
}

/// Executes the stored releases. Its state only avoids redundant work.
#[derive(Default)]
pub(super) struct SlotReleaser {
    /// The slots of each live job, with the version of its spec.
    live_slots: BTreeMap<String, (i32, Vec<ReplicationSlot>)>,
    failed_at: Option<Instant>,
    /// The slots whose failed drop has been logged.
    reported: BTreeSet<String>,
}

impl SlotReleaser {
    pub(super) fn check(&mut self, handle: &JobManagerHandle) -> Result<()> {
        let Some(jobs) = handle.job_documents()? else { return Ok(()) };
        if self.failed_at.is_some_and(|at| at.elapsed() < RETRY_DELAY)
            || !handle.are_intents_due(IntentKind::SlotRelease)?
        {
            return Ok(());
        }

        let mut result = Ok(());
        for (name, Versioned { value, version }) in handle.intents::<SlotRelease>(IntentKind::SlotRelease)? {
            match self.release(handle, &jobs, &value) {
                Ok(true) => {
                    self.reported.remove(&value.slot.to_string());
                    result = handle.delete_intent(IntentKind::SlotRelease, &name, version).and(result);
                }
                // Retiring a refresh job triggers the next check.
                Ok(false) if matches!(value.condition, ReleaseCondition::Retired { .. }) => {}
                Ok(false) => handle.revisit_intents(IntentKind::SlotRelease),
                Err(error) => result = Err(error),
            }
        }
        if result.is_err() {
            self.failed_at = Some(Instant::now());
            handle.revisit_intents(IntentKind::SlotRelease);
        }
        result
    }

    /// Drops the slot if that is due. Returns whether the intent is settled.
    fn release(&mut self, handle: &JobManagerHandle, jobs: &JobsView, release: &SlotRelease) -> Result<bool> {
        let SlotRelease { slot, condition } = release;
        match condition {
            ReleaseCondition::Unused => {}
            ReleaseCondition::Retired { table, job, generation, submitted_ms } => {
                if !handle.is_retired(table, *job, generation.as_deref(), *submitted_ms)? {
                    return Ok(false);
                }
            }
            ReleaseCondition::Upgraded { job, upgrade, requested_ms } => {
                // An ended job is resumed under the id of its upgrade.
                let successor = jobs.job(upgrade);
                let documents = successor.or(jobs.job(&job.to_string()));
                let last = documents.and_then(|documents| last_upgrade(documents));
                let is_stored = successor.is_some() || last.as_ref().is_some_and(|last| last.id == *upgrade);
                if last.is_some_and(|last| !last.has_ended())
                    || (!is_stored && now_ms() < requested_ms + REQUEST_TIMEOUT_MS)
                {
                    return Ok(false);
                }

                let Some(spec) = documents.and_then(|documents| documents.spec.as_ref()) else {
                    tracing::warn!(
                        "job {job} may need the replication slot {slot} to resume, so it still retains WAL"
                    );
                    return Ok(true);
                };
                if handle.slots_of(&spec.value)?.iter().any(|read| read.name == slot.name) {
                    return Ok(true);
                }
            }
        }

        self.update_live_slots(handle, jobs);
        let live = || self.live_slots.values().flat_map(|(_, slots)| slots);
        if live().any(|read| read.is_same(slot)) {
            // Another job has adopted a slot that the user has named.
            return Ok(!slot.is_exclusive);
        }

        // The slot's own password may have been rotated, so also try that of a live job.
        let Err(reason) = handle.planner.drop_slot(&slot.name, slot) else { return Ok(true) };
        if live().any(|peer| peer.place == slot.place && handle.planner.drop_slot(&slot.name, peer).is_ok()) {
            return Ok(true);
        }
        if self.reported.insert(slot.to_string()) {
            tracing::warn!("{reason} The leader keeps retrying");
        }
        self.failed_at = Some(Instant::now());
        handle.revisit_intents(IntentKind::SlotRelease);
        Ok(false)
    }

    fn update_live_slots(&mut self, handle: &JobManagerHandle, jobs: &JobsView) {
        let mut known = std::mem::take(&mut self.live_slots);
        for (id, job) in jobs.live() {
            let Some(spec) = &job.spec else { continue };
            let cached = known.remove(id).filter(|(version, _)| *version == spec.version);
            // A job that cannot be planned reports that itself. The server protects any slot that it is reading.
            let slots = cached.or_else(|| Some((spec.version, handle.slots_of(&spec.value).ok()?)));
            self.live_slots.extend(slots.map(|slots| (id.to_owned(), slots)));
        }
    }
}
