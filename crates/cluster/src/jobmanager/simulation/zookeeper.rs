//! A model of the data in ZooKeeper, and the leader's store on top of it.
//!
//! Each write checks these invariants: its epoch is the latest (which the real store's version check
//! guarantees), the checkpoint pointer only advances, a completed checkpoint contains all subtasks of the
//! assigned attempt, attempt numbers never decrease, and a new version replaces the one that its client saw.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use streamkeeper_cluster_common::lock::lock;
use streamkeeper_coordination::Versioned;
use streamkeeper_coordination::drains::Drains;
use streamkeeper_coordination::election::LeaderDocument;
use streamkeeper_coordination::jobs::{
    Assignment, CheckpointPointer, Desired, Job, JobResult, JobSpec, JobUpdate, JobsView,
};
use streamkeeper_coordination::membership::{TaskManagerDocument, TaskManagers};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::checkpoint::storage::CheckpointStorage;
use streamkeeper_dataflow::job::master::stepped::committables;

use super::job::{SimulatedJob, Transaction, version_of};
use crate::jobmanager::documents::AssignmentDetails;
use crate::jobmanager::documents::desired::{
    UpgradeRequest, parallelism, with_parallelism, with_upgrade_request, with_vertex_bounds,
};
use crate::jobmanager::leader_store::{LeaderStore, StoreError};

/// The panic payload that aborts a deposed leader's write. A real write would block until the process learns
/// that it was deposed.
pub(super) struct DeposedWrite;

#[derive(Clone)]
pub(super) struct ZooKeeper {
    pub(super) id: JobId,
    pub(super) leader: LeaderDocument,
    /// The version of the leader's document.
    pub(super) version: i32,
    pub(super) job: Job,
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
        let mut job = Job::default();
        set_document(&mut job.spec, spec);
        set_document(&mut job.assignment, Assignment::default());
        set_document(&mut job.checkpoint, CheckpointPointer::default());
        Self {
            id,
            leader: LeaderDocument::default(),
            version: 0,
            job,
            members: BTreeMap::new(),
            drains: Drains::default(),
            writes: 0,
            rescales: 0,
            loses_pointer_response: false,
        }
    }

    pub(super) fn jobs(&self) -> Arc<JobsView> {
        Arc::new([(self.id.to_string(), Arc::new(self.job.clone()))].into_iter().collect())
    }

    pub(super) fn task_managers(&self) -> Arc<TaskManagers> {
        Arc::new(self.members.values().cloned().collect())
    }

    /// The latest completed checkpoint.
    pub(super) fn latest_checkpoint(&self) -> u64 {
        self.job.checkpoint.as_ref().and_then(|pointer| pointer.value.latest()).unwrap_or(0)
    }

    /// The parallelism in the assignment; 0 before the first one.
    pub(super) fn parallelism(&self) -> usize {
        self.assignment_details().map_or(0, |details| details.slots.len())
    }

    /// Writes resource requirements, as a client does.
    pub(super) fn request_parallelism(&mut self, lower: usize, upper: usize) {
        let bounds = BTreeMap::from([(String::new(), (lower as u32, upper as u32))]);
        let details = with_vertex_bounds(with_parallelism(self.requests(), upper as u32), &bounds);
        set_document(&mut self.job.desired, Desired { details, ..Desired::default() });
    }

    /// Writes an upgrade request, as a JobManager does for a client.
    pub(super) fn request_upgrade(&mut self, request: &UpgradeRequest) {
        let interim = self.job.desired.as_ref().map_or(0, |desired| parallelism(&desired.value));
        let base = self.job.spec.as_ref().map(|spec| &spec.value);
        let details = with_upgrade_request(self.requests(), request, base, interim);
        set_document(&mut self.job.desired, Desired { details, ..Desired::default() });
    }

    fn requests(&self) -> serde_json::Value {
        self.job.desired.as_ref().map(|desired| desired.value.details.clone()).unwrap_or_default()
    }

    pub(super) fn assignment_details(&self) -> Option<AssignmentDetails> {
        AssignmentDetails::from_assignment(&self.job.assignment.as_ref()?.value).expect("readable")
    }
}

fn set_document<T>(document: &mut Option<Versioned<T>>, value: T) {
    let version = document.as_ref().map_or(0, |old| old.version + 1);
    *document = Some(Versioned { value, version });
}

/// The store of the leader of one epoch.
pub(super) struct SimulatedStore {
    pub(super) zookeeper: Arc<Mutex<ZooKeeper>>,
    pub(super) storage: Arc<CheckpointStorage>,
    pub(super) job: SimulatedJob,
    pub(super) epoch: u64,
    pub(super) version: i32,
    pub(super) revoked: AtomicBool,
}

impl SimulatedStore {
    fn is_revoked(&self) -> bool {
        self.revoked.load(Ordering::Relaxed)
    }

    fn write<T>(&self, write: impl FnOnce(&mut ZooKeeper) -> T) -> Result<T, StoreError> {
        let mut zookeeper = lock(&self.zookeeper);
        if self.is_revoked() || zookeeper.version != self.version {
            return Err(StoreError::Deposed);
        }
        assert_eq!(zookeeper.leader.epoch, self.epoch, "two leaders write");
        zookeeper.writes += 1;
        Ok(write(&mut zookeeper))
    }

    /// Records a checkpoint's transactions as durable.
    fn mark_transactions_durable(&self, checkpoint: u64, details: Option<&AssignmentDetails>) {
        let assigned_attempt = details.and_then(|details| details.attempts.get(&1)).copied();
        let mut ledger = lock(&self.job.ledger);
        let mut attempt_by_subtask: BTreeMap<usize, u32> = BTreeMap::new();
        for bytes in committables(&self.storage, checkpoint).expect("a completed checkpoint can be read") {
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

    fn read(&self, _: &str) -> Result<Job, StoreError> {
        if self.is_revoked() { Err(StoreError::Deposed) } else { Ok(lock(&self.zookeeper).job.clone()) }
    }

    fn update(&self, update: JobUpdate) -> Result<(), StoreError> {
        self.write(|zookeeper| {
            if let Some(spec) = update.spec {
                let stored = zookeeper.job.spec.as_ref().map_or(0, |stored| version_of(&stored.value));
                if version_of(&spec) > stored {
                    assert_eq!(
                        spec.details.unknown["compared_with"], stored,
                        "the upgrade replaces another version"
                    );
                }
                set_document(&mut zookeeper.job.spec, spec);
            }
            if let Some(assignment) = update.assignment {
                let new = AssignmentDetails::from_assignment(&assignment).expect("readable").expect("placed");
                for (vertex, attempt) in
                    zookeeper.assignment_details().map(|old| old.attempts).unwrap_or_default()
                {
                    assert!(new.attempts.get(&vertex) >= Some(&attempt), "an attempt is used again");
                }
                let ledger = lock(&self.job.ledger);
                let committed = ledger.committed.iter().map(|id| ledger.durable[id].attempt).max();
                assert!(
                    Some(new.highest_attempt()) > committed || self.job.trusts_pointer,
                    "attempt {committed:?} has already committed"
                );
                zookeeper.rescales += u64::from(![0, new.slots.len()].contains(&zookeeper.parallelism()));
                set_document(&mut zookeeper.job.assignment, assignment);
            }
            if let Some(status) = update.status {
                set_document(&mut zookeeper.job.status, status);
            }
        })
    }

    fn restore_modified_spec(&self, _: &str, spec: &JobSpec) -> Result<bool, StoreError> {
        // A leader's watch can lag behind its own upgrade, but no client modifies the spec.
        self.write(|zookeeper| {
            assert!(
                zookeeper.job.spec.as_ref().is_some_and(|stored| stored.version > 0),
                "never changed: {spec:?}"
            );
            false
        })
    }

    fn complete_checkpoint(&self, _: &str, pointer: &CheckpointPointer) -> Result<(), StoreError> {
        let written = self.write(|zookeeper| {
            let latest = pointer.latest().expect("the pointer should name a checkpoint");
            assert!(
                latest > zookeeper.latest_checkpoint(),
                "the pointer goes from {} to {latest}",
                zookeeper.latest_checkpoint()
            );
            self.mark_transactions_durable(latest, zookeeper.assignment_details().as_ref());
            set_document(&mut zookeeper.job.checkpoint, pointer.clone());
            if std::mem::take(&mut zookeeper.loses_pointer_response) {
                zookeeper.version += 1;
                zookeeper.leader.leader.clear();
            }
        });
        if written.is_err() || lock(&self.zookeeper).version != self.version {
            std::panic::resume_unwind(Box::new(DeposedWrite));
        }
        written
    }

    fn end(&self, _: &str, result: &JobResult) -> Result<(), StoreError> {
        panic!("the job has ended: {result:?}");
    }
}
