//! A model of the data in ZooKeeper, and the leader's store on top of it.
//!
//! Each write checks these invariants: its epoch is the latest (which the real store's version check
//! guarantees), the checkpoint pointer only advances, a completed checkpoint contains all subtasks of the
//! assigned attempt, attempt numbers never decrease, and a new version replaces the one that its client saw.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use streamkeeper_coordination::catalog::CatalogObject;
use streamkeeper_coordination::drains::Drains;
use streamkeeper_coordination::election::LeaderDocument;
use streamkeeper_coordination::jobs::{
    Assignment, CheckpointPointer, Desired, DesiredState, Job, JobResult, JobSpec, JobState, JobStatus,
    JobUpdate, JobsView,
};
use streamkeeper_coordination::membership::{TaskManagerDocument, TaskManagers};
use streamkeeper_coordination::{Error, Versioned};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::job::master::stepped::committables;

use super::job::{SimulatedJob, Transaction, version_of};
use super::storages::Storages;
use crate::jobmanager::changes::backfill::record::BackfillRecord;
use crate::jobmanager::changes::slot_releases::steps::SlotRelease;
use crate::jobmanager::documents::AssignmentDetails;
use crate::jobmanager::documents::desired::{
    UpgradeRequest, parallelism, with_parallelism, with_upgrade_request, with_vertex_bounds,
};
use crate::jobmanager::leader::store::{LeaderStore, StoreError};

/// The panic payload that aborts a deposed leader's write. A real write would block until the process learns
/// that it was deposed.
pub(super) struct DeposedWrite;

#[derive(Clone)]
pub(super) struct ZooKeeper {
    /// The first job. Most scenarios have no other.
    pub(super) id: JobId,
    pub(super) leader: LeaderDocument,
    /// The version of the leader's document.
    pub(super) version: i32,
    pub(super) jobs: BTreeMap<JobId, Arc<Job>>,
    pub(super) backfills: BTreeMap<JobId, Versioned<BackfillRecord>>,
    pub(super) releases: BTreeMap<JobId, Versioned<SlotRelease>>,
    /// The catalog's objects, by name.
    pub(super) tables: BTreeMap<String, Versioned<CatalogObject>>,
    pub(super) members: BTreeMap<String, TaskManagerDocument>,
    pub(super) drains: Drains,
    pub(super) writes: usize,
    /// How often the assignment has changed its parallelism.
    pub(super) rescales: u64,
    /// Whether the next leader to write the checkpoint pointer is deposed before it gets the response.
    pub(super) loses_pointer_response: bool,
}

impl ZooKeeper {
    pub(super) fn new(id: JobId, spec: JobSpec) -> Self {
        let mut zookeeper = Self {
            id,
            leader: LeaderDocument::default(),
            version: 0,
            jobs: BTreeMap::new(),
            backfills: BTreeMap::new(),
            releases: BTreeMap::new(),
            tables: BTreeMap::new(),
            members: BTreeMap::new(),
            drains: Drains::default(),
            writes: 0,
            rescales: 0,
            loses_pointer_response: false,
        };
        zookeeper.submit(id, spec);
        zookeeper
    }

    pub(super) fn submit(&mut self, id: JobId, spec: JobSpec) {
        let mut job = Job::default();
        set_document(&mut job.spec, spec);
        set_document(&mut job.desired, Desired::default());
        set_document(&mut job.assignment, Assignment::default());
        set_document(&mut job.status, JobStatus { state: JobState::Created, ..JobStatus::default() });
        set_document(&mut job.checkpoint, CheckpointPointer::default());
        self.jobs.insert(id, Arc::new(job));
    }

    /// The documents of the first job.
    pub(super) fn job(&self) -> &Job {
        &self.jobs[&self.id]
    }

    pub(super) fn live_job(&self, id: JobId) -> Result<&Job, Error> {
        let job = self.jobs.get(&id).ok_or_else(|| Error::NoJob { job: id.to_string() })?;
        match &job.result {
            Some(result) => {
                Err(Error::JobEnded { job: id.to_string(), result: Box::new(result.value.clone()) })
            }
            None => Ok(job),
        }
    }

    pub(super) fn live_job_mut(&mut self, id: JobId) -> Result<&mut Job, Error> {
        self.live_job(id)?;
        Ok(Arc::make_mut(self.jobs.get_mut(&id).expect("a live job")))
    }

    pub(super) fn jobs(&self) -> Arc<JobsView> {
        Arc::new(self.jobs.iter().map(|(id, job)| (id.to_string(), job.clone())).collect())
    }

    pub(super) fn task_managers(&self) -> Arc<TaskManagers> {
        Arc::new(self.members.values().cloned().collect())
    }

    /// The latest completed checkpoint.
    pub(super) fn latest_checkpoint(&self) -> u64 {
        latest_checkpoint(self.job())
    }

    /// The parallelism in the assignment; 0 before the first one.
    pub(super) fn parallelism(&self) -> usize {
        self.assignment_details().map_or(0, |details| details.slots.len())
    }

    /// Writes resource requirements, as a client does.
    pub(super) fn request_parallelism(&mut self, lower: usize, upper: usize) {
        let bounds = BTreeMap::from([(String::new(), (lower as u32, upper as u32))]);
        let change = |details| with_vertex_bounds(with_parallelism(details, upper as u32), &bounds);
        self.desire_of_running(self.id, change).expect("the job should run");
    }

    /// Writes an upgrade request, as a JobManager does for a client.
    pub(super) fn request_upgrade(&mut self, request: &UpgradeRequest) {
        let base = self.job().spec.as_ref().map(|spec| spec.value.clone());
        self.request_upgrade_of(self.id, request, base.as_ref()).expect("the job should run");
    }

    pub(super) fn request_upgrade_of(
        &mut self,
        id: JobId,
        request: &UpgradeRequest,
        base: Option<&JobSpec>,
    ) -> Result<(), Error> {
        let interim = parallelism(&self.desired(id)?);
        self.desire_of_running(id, |details| with_upgrade_request(details, request, base, interim))
    }

    /// Changes the details of a job's desired state, unless the job is being cancelled.
    pub(super) fn desire_of_running(
        &mut self,
        id: JobId,
        change: impl FnOnce(serde_json::Value) -> serde_json::Value,
    ) -> Result<(), Error> {
        let Desired { state, details } = self.desired(id)?;
        if state != DesiredState::Running {
            return Err(Error::InvalidDocument {
                scope: id.to_string(),
                reason: "it is being canceled".into(),
            });
        }
        self.desire(id, Desired { state, details: change(details) }).map(drop)
    }

    /// Returns whether the desired state has changed.
    pub(super) fn desire(&mut self, id: JobId, desired: Desired) -> Result<bool, Error> {
        let is_new = self.desired(id)? != desired;
        if is_new {
            set_document(&mut self.live_job_mut(id)?.desired, desired);
        }
        Ok(is_new)
    }

    fn desired(&self, id: JobId) -> Result<Desired, Error> {
        Ok(self.live_job(id)?.desired.as_ref().map(|desired| desired.value.clone()).unwrap_or_default())
    }

    pub(super) fn assignment_details(&self) -> Option<AssignmentDetails> {
        assignment_details(self.job())
    }
}

fn latest_checkpoint(job: &Job) -> u64 {
    job.checkpoint.as_ref().and_then(|pointer| pointer.value.latest()).unwrap_or(0)
}

fn assignment_details(job: &Job) -> Option<AssignmentDetails> {
    AssignmentDetails::from_assignment(&job.assignment.as_ref()?.value).expect("readable")
}

fn job_id(text: &str) -> JobId {
    text.parse().expect("a job id")
}

fn set_document<T>(document: &mut Option<Versioned<T>>, value: T) {
    let version = document.as_ref().map_or(0, |old| old.version + 1);
    *document = Some(Versioned { value, version });
}

/// The store of the leader of one epoch.
pub(super) struct SimulatedStore {
    pub(super) zookeeper: Arc<Mutex<ZooKeeper>>,
    pub(super) storages: Storages,
    pub(super) job: SimulatedJob,
    pub(super) epoch: u64,
    pub(super) version: i32,
    pub(super) revoked: AtomicBool,
}

impl SimulatedStore {
    fn is_revoked(&self) -> bool {
        self.revoked.load(Ordering::Relaxed)
    }

    fn write<T>(&self, write: impl FnOnce(&mut ZooKeeper) -> Result<T, Error>) -> Result<T, StoreError> {
        let mut zookeeper = self.zookeeper.lock();
        if self.is_revoked() || zookeeper.version != self.version {
            return Err(StoreError::Deposed);
        }
        assert_eq!(zookeeper.leader.epoch, self.epoch, "two leaders write");
        zookeeper.writes += 1;
        write(&mut zookeeper).map_err(StoreError::Refused)
    }

    /// Records a checkpoint's transactions as durable.
    fn mark_transactions_durable(&self, job: &str, checkpoint: u64, details: Option<&AssignmentDetails>) {
        let assigned_attempt = details.and_then(|details| details.attempts.get(&1)).copied();
        let mut ledger = self.job.ledger.lock();
        let mut attempt_by_subtask: BTreeMap<usize, u32> = BTreeMap::new();
        for bytes in
            committables(&self.storages.of(job), checkpoint).expect("a completed checkpoint can be read")
        {
            let transaction: Transaction = serde_json::from_slice(&bytes).expect("a transaction");
            let attempt = *attempt_by_subtask.entry(transaction.subtask).or_insert(transaction.attempt);
            assert_eq!(attempt, transaction.attempt, "two generations of a task in checkpoint {checkpoint}");
            assert_eq!(
                Some(attempt),
                assigned_attempt,
                "checkpoint {checkpoint} is of another attempt than is assigned"
            );
            ledger.trace(|| format!("checkpoint {checkpoint} of epoch {} holds {transaction:?}", self.epoch));
            ledger.durable.insert(transaction.id.clone(), transaction);
        }
        let expected: Vec<usize> = (0..details.map_or(0, |details| details.slots.len())).collect();
        assert_eq!(
            attempt_by_subtask.into_keys().collect::<Vec<_>>(),
            expected,
            "checkpoint {checkpoint} is not whole"
        );
    }
}

impl LeaderStore for SimulatedStore {
    fn epoch(&self) -> u64 {
        self.epoch
    }

    fn read(&self, job: &str) -> Result<Job, StoreError> {
        if self.is_revoked() {
            return Err(StoreError::Deposed);
        }
        Ok(Job::clone(&self.zookeeper.lock().jobs[&job_id(job)]))
    }

    fn update(&self, update: JobUpdate) -> Result<(), StoreError> {
        let id = job_id(&update.job);
        self.write(|zookeeper| {
            let job = zookeeper.live_job_mut(id)?;
            if let Some(spec) = update.spec {
                let stored = job.spec.as_ref().map_or(0, |stored| version_of(&stored.value));
                if version_of(&spec) > stored {
                    assert_eq!(
                        spec.details.unknown["compared_with"], stored,
                        "the upgrade replaces another version"
                    );
                }
                self.job
                    .ledger
                    .lock()
                    .trace(|| format!("job {id} switches to version {}", version_of(&spec)));
                set_document(&mut job.spec, spec);
            }
            if let Some(status) = update.status {
                set_document(&mut job.status, status);
            }

            let Some(assignment) = update.assignment else { return Ok(()) };
            let new = AssignmentDetails::from_assignment(&assignment).expect("readable").expect("placed");
            let old = assignment_details(job).unwrap_or_default();
            for (vertex, attempt) in &old.attempts {
                assert!(new.attempts.get(vertex) >= Some(attempt), "an attempt is used again");
            }
            let ledger = self.job.ledger.lock();
            let committed = ledger.committed.iter().map(|transaction| &ledger.durable[transaction]);
            let committed = committed.filter(|found| found.job == id).map(|found| found.attempt).max();
            assert!(
                Some(new.highest_attempt()) > committed || self.job.trusts_pointer,
                "attempt {committed:?} has already committed"
            );
            set_document(&mut job.assignment, assignment);
            zookeeper.rescales += u64::from(![0, new.slots.len()].contains(&old.slots.len()));
            Ok(())
        })
    }

    fn restore_modified_spec(&self, job: &str, spec: &JobSpec) -> Result<bool, StoreError> {
        // A leader's watch can lag behind its own upgrade, but no client modifies the spec.
        self.write(|zookeeper| {
            let stored = zookeeper.live_job(job_id(job))?.spec.as_ref();
            assert!(stored.is_some_and(|stored| stored.version > 0), "never changed: {spec:?}");
            Ok(false)
        })
    }

    fn complete_checkpoint(&self, id: &str, pointer: &CheckpointPointer) -> Result<(), StoreError> {
        let written = self.write(|zookeeper| {
            let job = zookeeper.live_job_mut(job_id(id)).expect("an ended job should take no checkpoint");
            let latest = pointer.latest().expect("the pointer should name a checkpoint");
            let previous = latest_checkpoint(job);
            assert!(latest > previous, "the pointer goes from {previous} to {latest}");
            self.mark_transactions_durable(id, latest, assignment_details(job).as_ref());
            set_document(&mut job.checkpoint, pointer.clone());
            if std::mem::take(&mut zookeeper.loses_pointer_response) {
                zookeeper.version += 1;
                zookeeper.leader.leader.clear();
            }
            Ok(())
        });
        if written.is_err() || self.zookeeper.lock().version != self.version {
            std::panic::resume_unwind(Box::new(DeposedWrite));
        }
        written
    }

    fn end(&self, id: &str, result: &JobResult) -> Result<(), StoreError> {
        assert!(self.job.may_end, "the job has ended: {result:?}");
        self.write(|zookeeper| {
            let job = zookeeper.live_job_mut(job_id(id))?;
            self.job.ledger.lock().trace(|| format!("job {id} has ended: {}", result.state));
            *job = Job::default();
            set_document(&mut job.result, result.clone());
            Ok(())
        })
    }
}
