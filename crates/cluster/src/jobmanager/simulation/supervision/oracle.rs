//! Follows the documents in ZooKeeper, derives the state of the sink and of the replication slots from them, and
//! asserts the supervisors' invariants. It uses none of their cores.
//!
//! At all times:
//!
//! - One job writes the sink. It takes over only the last checkpoint of a shadow job that has caught up and ended.
//! - A backfill that the gate holds back takes over only after a confirmation.
//! - A sink that may be mixed is being repaired, or is reported.
//! - No slot is dropped that a live job reads, or that a rollback, a resumed job or a takeover would read.
//! - A table's definition is that of its job. Only a user cancels a job that a table references, unless the
//!   write of that reference has overlapped a DROP of the table.
//!
//! Once the faults stop:
//!
//! - Every backfill ends, and no shadow job or unreferenced refresh job remains.
//! - Every unused slot is dropped, unless a warning has named it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use streamkeeper_coordination::Versioned;
use streamkeeper_coordination::catalog::CatalogObject;
use streamkeeper_coordination::jobs::{DesiredState, Job, JobSpec, JobState};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::checkpoint::location::CheckpointLocation;

use super::versions::{Defect, TARGET, defect_of, slots_of};
use crate::jobmanager::changes::backfill::phases::{Outcome, Phase};
use crate::jobmanager::documents::desired::last_upgrade;
use crate::jobmanager::documents::{RecoveredJob, current_spec};
use crate::jobmanager::simulation::zookeeper::ZooKeeper;
use crate::plan_version::generations;
use crate::planner::ReplicationSlot;
use crate::tables::{TableDetails, TableMarker};

pub(super) fn details_of(object: Option<&Versioned<CatalogObject>>) -> TableDetails {
    object.and_then(|object| TableDetails::from_object(&object.value)).unwrap_or_default()
}

/// Whether a job whose latest checkpoint is this one has caught up with its input.
pub(super) fn is_caught_up(checkpoint: Option<u64>) -> bool {
    checkpoint >= Some(2)
}

#[derive(Default)]
pub(super) struct Oracle {
    observed_writes: usize,
    observed_jobs: BTreeMap<JobId, Arc<Job>>,
    /// The job that writes the sink, or has written it last.
    current_job: Option<JobId>,
    /// The generation whose result the sink has held at the last checkpoint.
    published_generation: String,
    /// Whether another generation may have written to the sink since.
    is_mixed: bool,
    has_failed_repair: bool,
    /// The shadow job of each generation.
    shadows: BTreeMap<String, JobId>,
    existing_slots: BTreeSet<String>,
    dropped_slots: BTreeSet<String>,
    /// The slots that may outlast their use.
    retained_slots: BTreeSet<String>,
    cancellable_jobs: BTreeSet<JobId>,
    confirmed_shadows: BTreeSet<JobId>,
}

fn latest_checkpoint(job: &Job) -> Option<u64> {
    job.checkpoint.as_ref()?.value.latest()
}

fn slot_names(spec: &JobSpec) -> impl Iterator<Item = String> + use<> {
    slots_of(spec).into_iter().map(|slot| slot.name)
}

fn referenced_jobs(zookeeper: &ZooKeeper) -> BTreeSet<JobId> {
    zookeeper.tables.values().flat_map(|object| Vec::from_iter(details_of(Some(object)).jobs())).collect()
}

impl Oracle {
    pub(super) fn current_job(&self) -> JobId {
        self.current_job.expect("a job should have been submitted")
    }

    pub(super) fn allow_cancellation(&mut self, job: JobId) {
        self.cancellable_jobs.insert(job);
    }

    pub(super) fn confirm(&mut self, shadow: JobId) {
        self.confirmed_shadows.insert(shadow);
    }

    /// The leader warns that these slots still retain WAL.
    pub(super) fn report_retained<'a>(&mut self, slots: impl IntoIterator<Item = &'a ReplicationSlot>) {
        self.retained_slots.extend(slots.into_iter().map(|slot| slot.name.clone()));
    }

    /// The leader logs that it cannot start a repair.
    pub(super) fn report_failed_repair(&mut self) {
        self.has_failed_repair = true;
    }

    /// Checks the writes since the last call. Returns whether there were any.
    pub(super) fn observe(&mut self, zookeeper: &ZooKeeper) -> bool {
        if std::mem::replace(&mut self.observed_writes, zookeeper.writes) == zookeeper.writes {
            return false;
        }

        for (id, job) in &zookeeper.jobs {
            let before = self.observed_jobs.insert(*id, job.clone());
            if before.as_ref().is_none_or(|before| !Arc::ptr_eq(before, job)) {
                self.observe_job(zookeeper, *id, before.as_deref(), job);
            }
        }
        self.check_gates(zookeeper);
        self.check_mixed_sink(zookeeper);
        self.check_tables(zookeeper);
        true
    }

    fn observe_job(&mut self, zookeeper: &ZooKeeper, id: JobId, before: Option<&Job>, job: &Job) {
        let Some(spec) = job.spec.as_ref().map(|spec| &spec.value) else { return };
        let generations = generations(spec);
        let generation = generations.of_sink(TARGET);
        let writes_sink = !generations.is_shadow() && !spec.role().is_table();
        let Some(before) = before else {
            if writes_sink {
                self.observe_new_writer(zookeeper, id, spec);
            } else if generations.is_shadow() {
                self.shadows.insert(generation.to_owned(), id);
            }
            return;
        };

        // The tasks start after their assignment is stored.
        if job.assignment != before.assignment {
            for slot in slot_names(spec) {
                assert!(
                    !writes_sink || !self.dropped_slots.contains(&slot),
                    "job {id} reads the dropped slot {slot}"
                );
                self.existing_slots.insert(slot);
            }
            if writes_sink && generation != self.published_generation {
                let shadow = &zookeeper.jobs[&self.shadows[generation]];
                assert!(shadow.result.is_some(), "job {id} takes over while its shadow job runs");
                self.is_mixed = true;
            }
        }

        let has_checkpointed = latest_checkpoint(job) > latest_checkpoint(before);
        if writes_sink && has_checkpointed && generation != self.published_generation {
            generation.clone_into(&mut self.published_generation);
            self.is_mixed = false;
        }
    }

    fn observe_new_writer(&mut self, zookeeper: &ZooKeeper, id: JobId, spec: &JobSpec) {
        let Some(previous) = self.current_job.replace(id) else { return };
        assert!(zookeeper.live_job(previous).is_err(), "jobs {previous} and {id} write the sink");

        // The user has resumed an earlier job again. Like any ended job, the previous one retains its slots.
        if spec.details.resumes != Some(previous.to_string()) {
            self.retained_slots.extend(current_spec(&zookeeper.jobs[&previous]).iter().flat_map(slot_names));
        }
    }

    fn check_gates(&self, zookeeper: &ZooKeeper) {
        let records = zookeeper.backfills.values().map(|stored| &stored.value);
        for record in records.filter(|record| record.phase == Phase::TakingOver) {
            let defect = current_spec(&zookeeper.jobs[&record.shadow]).as_ref().and_then(defect_of);
            if matches!(defect, Some(Defect::DeletesRows | Defect::LagsBehind)) {
                assert!(self.confirmed_shadows.contains(&record.shadow), "a backfill takes over unconfirmed");
            }
        }
    }

    fn check_tables(&self, zookeeper: &ZooKeeper) {
        for id in referenced_jobs(zookeeper) {
            let job = zookeeper.jobs.get(&id).expect("a table should reference only submitted jobs");
            let is_cancelled =
                job.desired.as_ref().is_some_and(|desired| desired.value.state == DesiredState::Canceled)
                    || job.result.as_ref().is_some_and(|result| result.value.state == JobState::Canceled);
            assert!(
                !is_cancelled || self.cancellable_jobs.contains(&id),
                "a table references the retired job {id}"
            );
        }

        for object in zookeeper.tables.values() {
            let serving = details_of(Some(object)).jobs().next().expect("a table should have a job");
            if let Some(spec) = current_spec(&zookeeper.jobs[&serving]) {
                assert_eq!(
                    spec.statements.concat(),
                    object.value.statement,
                    "a job serves another definition"
                );
            }
        }
    }

    /// Checks the checkpoint that a takeover is about to graft.
    pub(super) fn check_staged(
        &self,
        zookeeper: &ZooKeeper,
        shadow: JobId,
        staged: Option<&CheckpointLocation>,
    ) {
        let result = zookeeper.jobs[&shadow].result.as_ref().expect("the shadow job should have ended");
        let staged = staged.map(|location| location.checkpoint);
        assert_eq!(staged, result.value.checkpoint.latest(), "the takeover is not from the last checkpoint");
        assert!(is_caught_up(staged), "the shadow job has not caught up");
    }

    /// The slots of the versions that run, or that may run again.
    fn needed_slots(&self, zookeeper: &ZooKeeper) -> BTreeSet<String> {
        let mut needed = BTreeSet::new();
        let serving = zookeeper.tables.values().filter_map(|object| details_of(Some(object)).jobs().next());
        let live = referenced_jobs(zookeeper).into_iter().filter(|id| zookeeper.live_job(*id).is_ok());
        for id in self.current_job.into_iter().chain(serving).chain(live) {
            let job = &zookeeper.jobs[&id];
            needed.extend(current_spec(job).iter().flat_map(slot_names));
            if let Ok(recovered) = RecoveredJob::from_documents(Job::clone(job))
                && let Some(previous) = recovered.previous_version()
            {
                needed.extend(slot_names(&previous.spec));
            }
        }

        for record in zookeeper.backfills.values().map(|stored| &stored.value) {
            if record.phase.can_abandon() || record.phase == Phase::TakingOver {
                needed.extend(slot_names(&record.request.spec));
            }
        }
        needed
    }

    pub(super) fn drop_slot(&mut self, zookeeper: &ZooKeeper, slot: &ReplicationSlot) {
        assert!(
            !self.needed_slots(zookeeper).contains(&slot.name),
            "the dropped slot {slot} is still needed"
        );
        self.existing_slots.remove(&slot.name);
        self.dropped_slots.insert(slot.name.clone());
    }

    /// Describes what the supervisors have yet to do, if anything.
    pub(super) fn unfinished_work(&self, zookeeper: &ZooKeeper) -> Option<String> {
        let mut records = zookeeper.backfills.values().map(|stored| &stored.value);
        if let Some(record) = records.find(|record| !matches!(record.phase, Phase::Done(_))) {
            return Some(format!("the backfill {} stays in the phase {:?}", record.shadow, record.phase));
        }

        let referenced = referenced_jobs(zookeeper);
        for (id, job) in zookeeper.jobs.iter().filter(|(_, job)| job.is_live()) {
            if self.current_job != Some(*id) && !referenced.contains(id) {
                return Some(format!("job {id} is orphaned"));
            }
            if latest_checkpoint(job).is_none() || last_upgrade(job).is_some_and(|last| !last.has_ended()) {
                return Some(format!("the version of job {id} completes no checkpoint"));
            }
        }

        for (name, object) in &zookeeper.tables {
            let [serving] = Vec::from_iter(details_of(Some(object)).jobs())[..] else {
                return Some(format!("the table {name} keeps its replacement"));
            };
            if has_unserved_rows(&zookeeper.jobs[&serving]) {
                return Some(format!("no job serves the last checkpoint of the table {name}"));
            }
        }

        let mut unused = &self.existing_slots - &self.needed_slots(zookeeper);
        unused.retain(|slot| !self.retained_slots.contains(slot));
        (!unused.is_empty()).then(|| format!("the slots {unused:?} are never dropped"))
    }

    fn check_mixed_sink(&self, zookeeper: &ZooKeeper) {
        let is_idle = zookeeper.backfills.values().all(|stored| matches!(stored.value.phase, Phase::Done(_)));
        let Some(job) = self.current_job.filter(|_| self.is_mixed && is_idle) else { return };
        // The new version replaces the sink's contents whenever it resumes.
        let spec = current_spec(&zookeeper.jobs[&job]).expect("an ended job should retain its spec");
        if generations(&spec).of_sink(TARGET) != self.published_generation {
            return;
        }

        let records = zookeeper.backfills.values().map(|stored| &stored.value);
        let last = records.filter(|record| record.concerns(job)).max_by_key(|record| record.requested_ms);
        let last =
            last.filter(|last| last.mixed_targets.contains(TARGET)).expect("a mixed sink should be reported");
        let is_unrepaired =
            matches!(last.phase, Phase::Done(Outcome::RolledBack(_))) && last.repair_attempt == 0;
        assert!(!is_unrepaired || self.has_failed_repair, "no repair follows the rollback");
    }
}

/// Whether a refresh job has failed with a checkpoint, and is not already the suspended replacement of such a job.
fn has_unserved_rows(job: &Job) -> bool {
    let Some(result) = job.result.as_ref().map(|result| &result.value) else { return false };
    let marker = current_spec(job).as_ref().and_then(TableMarker::of);
    result.state == JobState::Failed
        && result.checkpoint.latest().is_some()
        && marker.is_some_and(|marker| !marker.is_suspended)
}
