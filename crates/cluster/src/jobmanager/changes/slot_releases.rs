//! Drops the replication slots of replaced or expired jobs and versions, which would otherwise retain WAL forever.
//!
//! Invariants: the intent to drop a slot is stored before the slot can become unused, and deleted only after the
//! drop has succeeded. No slot that a live job reads is dropped.

mod expiry;
pub(crate) mod steps;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use streamkeeper_cluster_common::error::{Error, Result};
use streamkeeper_cluster_common::time::now_ms;
use streamkeeper_coordination::Versioned;
use streamkeeper_coordination::intents::IntentKind;
use streamkeeper_coordination::jobs::{JobKind, JobSpec, JobsView};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_diagnostics::warn;
use streamkeeper_queryable::TableName;

use self::expiry::InsertJobSlots;
pub(crate) use self::steps::{ReleaseCondition, replaced_slots};
use self::steps::{SlotRelease, Step, check_condition, check_readers};
use crate::jobmanager::handle::JobManagerHandle;
use crate::planner::ReplicationSlot;
use crate::tables::plain;

const RETRY_DELAY: Duration = Duration::from_secs(5);

impl JobManagerHandle {
    pub(crate) fn slots_of(&self, spec: &JobSpec) -> Result<Vec<ReplicationSlot>> {
        if spec.kind != JobKind::Sql || plain::table_of(spec).is_some() {
            return Ok(Vec::new());
        }
        let slots = self.planner.plan(spec).map(|plan| plan.slots);
        slots.map_err(|error| Error::invalid_job(spec.name.clone(), error))
    }

    /// Stores the intent to drop these slots, in place of any earlier one.
    pub(crate) fn schedule_releases(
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
    pub(crate) fn schedule_table_releases(&self, table: &TableName, job: JobId) -> Result<()> {
        let Some(spec) = self.spec_of(job)? else { return Ok(()) };
        // A table can be dropped even if its job cannot be planned. Retiring the job reports that.
        let mut slots = self.slots_of(&spec).unwrap_or_default();
        slots.retain(|slot| slot.is_exclusive);
        self.schedule_releases(&slots, &ReleaseCondition::retired(table, job, &spec))
    }
}

/// Executes the stored releases. Its state only avoids redundant work.
#[derive(Default)]
pub(crate) struct SlotReleaser {
    /// The slots of each live job, with the version of its spec.
    live_slots: BTreeMap<String, (i32, Vec<ReplicationSlot>)>,
    insert_job_slots: InsertJobSlots,
    failed_at: Option<Instant>,
    /// The slots whose failed drop has been logged.
    reported: BTreeSet<String>,
}

impl SlotReleaser {
    pub(crate) fn awaits_retry(&self) -> bool {
        // The last check must come after the delay.
        let failures = [self.failed_at, self.insert_job_slots.planning_failed_at];
        failures.into_iter().flatten().any(|at| at.elapsed() < 2 * RETRY_DELAY)
    }

    pub(crate) fn check(&mut self, handle: &JobManagerHandle) -> Result<()> {
        let Some(jobs) = handle.job_documents()? else { return Ok(()) };
        if self.insert_job_slots.update(handle, &jobs) {
            handle.revisit_intents(IntentKind::SlotRelease);
        }
        if self.failed_at.is_some_and(|at| at.elapsed() < RETRY_DELAY)
            || !handle.are_intents_due(IntentKind::SlotRelease)?
        {
            return Ok(());
        }

        // No intent of an earlier job may be executed while its successor has yet to take it over.
        self.insert_job_slots.store_intents(handle).inspect_err(|_| self.failed_at = Some(Instant::now()))?;

        let mut result = Ok(());
        for (name, stored) in handle.intents::<SlotRelease>(IntentKind::SlotRelease)? {
            if let ReleaseCondition::Running { job } = stored.value.condition {
                let documents = jobs.job(&job.to_string());
                if !documents.is_some_and(|documents| documents.is_live()) {
                    let job_result = documents.and_then(|documents| Some(&documents.result.as_ref()?.value));
                    result = handle.record_job_end(&name, stored, job, job_result).and(result);
                }
                continue;
            }

            let Versioned { value, version } = stored;
            match self.release(handle, &jobs, &value) {
                Ok(true) => {
                    self.reported.remove(&value.slot.to_string());
                    result = handle.delete_intent(IntentKind::SlotRelease, &name, version).and(result);
                }
                // Retiring a refresh job triggers the next check.
                Ok(false) if matches!(value.condition, ReleaseCondition::Retired { .. }) => {}
                // The idle check is frequent enough for a retention of hours or days.
                Ok(false) if matches!(value.condition, ReleaseCondition::Checkpointed { .. }) => {}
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
        let is_obsolete = match condition {
            ReleaseCondition::Retired { table, job, generation, submitted_ms } => {
                handle.is_retired(table, *job, generation.as_deref(), *submitted_ms)?
            }
            ReleaseCondition::Checkpointed { checkpoint, expires_ms } => {
                expiry::is_gone(checkpoint, *expires_ms)
            }
            _ => false,
        };
        let mut step = check_condition(release, jobs, is_obsolete, |spec| handle.slots_of(spec), now_ms())?;
        if step == Step::Drop {
            self.update_live_slots(handle, jobs);
            step = check_readers(slot, self.live_slots.values().flat_map(|(_, slots)| slots));
        }

        match step {
            Step::Wait => Ok(false),
            Step::Dismiss => Ok(true),
            Step::Retain(job) => {
                warn!(
                    Growth,
                    "job {job} may need the replication slot {slot} to resume, so it still retains WAL"
                );
                Ok(true)
            }
            Step::Drop => Ok(self.drop_slot(handle, slot)),
        }
    }

    /// Returns whether the slot was dropped. Otherwise, the drop is retried after a delay.
    fn drop_slot(&mut self, handle: &JobManagerHandle, slot: &ReplicationSlot) -> bool {
        // The slot's own password may have been rotated, so also try that of a live job.
        let Err(reason) = handle.planner.drop_slot(&slot.name, slot) else { return true };
        let mut live = self.live_slots.values().flat_map(|(_, slots)| slots);
        if live.any(|peer| peer.place == slot.place && handle.planner.drop_slot(&slot.name, peer).is_ok()) {
            return true;
        }
        if self.reported.insert(slot.to_string()) {
            warn!(Retry, "{reason} The leader keeps retrying");
        }
        self.failed_at = Some(Instant::now());
        handle.revisit_intents(IntentKind::SlotRelease);
        false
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
