//! Decodes and builds a job's ZooKeeper documents: the input of a job master, and the leader's updates.
//! Performs no I/O.
//!
//! - `desired`: rescale and upgrade requests, and the outcome of an upgrade
//! - `retained_spec`: the spec that a result retains for a rerun; `expiry`: how long it retains checkpoints
//! - `start_positions`: where the sources of a job without a checkpoint start
//! - `final_takeover`: whether a job that was stopped during a backfill's takeover had completed it
//! - `shadow_checkpoint`: the state that a new version takes over from its backfill
//! - `successors`: the job that continues an ended one; `stop_savepoint`: the state of a stopped one
//! - `writers`: where a job's fencing tokens start
//!
//! Invariant: a corrupt document is never treated as an empty one, because the job would then restart without
//! its state.

pub(crate) mod desired;
pub(crate) mod expiry;
pub(crate) mod final_takeover;
pub(crate) mod retained_spec;
pub(crate) mod shadow_checkpoint;
pub(crate) mod shadow_spec;
pub(crate) mod start_positions;
pub(crate) mod stop_savepoint;
pub(crate) mod successors;
pub(crate) mod writers;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use streamkeeper_coordination::jobs::{
    Assignment, CheckpointPointer, Job, JobResult, JobSpec, JobState, JobStatus, RegionAssignment,
};
use streamkeeper_coordination::layout::JobPart;
use streamkeeper_dataflow::base::fencing::Writer;
use streamkeeper_dataflow::base::ids::{CheckpointId, VertexId, WorkerId};
use streamkeeper_dataflow::checkpoint::location::CheckpointLocation;
use streamkeeper_dataflow::executor::order::Worker;
use streamkeeper_dataflow::graph::JobGraph;

/// A job's `status` document as stored in ZooKeeper. The job master writes it, and the dispatcher reads it.
pub(crate) type SharedStatus = Arc<Mutex<JobStatus>>;

/// The details of an assignment, from which a new leader recovers the job's deployment.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub(crate) struct AssignmentDetails {
    /// The TaskManager of each slot.
    pub(crate) slots: Vec<WorkerId>,
    /// The data exchange address of each TaskManager.
    pub(crate) exchange: BTreeMap<WorkerId, String>,
    /// The attempt number of each vertex.
    pub(crate) attempts: BTreeMap<VertexId, u32>,
    /// The base checkpoint directory.
    pub(crate) directory: PathBuf,
    /// The job's subdirectory of `directory`.
    #[serde(rename = "lineage")]
    pub(crate) chain_id: String,
    /// The source of the job's fencing tokens. Absent before 0.5.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) writer: Option<Writer>,
    /// The checkpoint that the job was first started from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) restored: Option<CheckpointId>,
    /// Overrides the spec's parallelism, unless it is 0.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(crate) parallelism: u32,
    /// The version to roll back to if the current one completes no checkpoint.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) before: Option<PreviousVersion>,
}

/// The job version to roll back to if an upgraded version fails before its first checkpoint.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub(crate) struct PreviousVersion {
    pub(crate) spec: JobSpec,
    /// Overrides the spec's parallelism, unless it is 0.
    pub(crate) parallelism: u32,
    /// This version's last checkpoint, from which the new version started.
    pub(crate) checkpoint: Option<CheckpointId>,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde asks so")]
fn is_zero(parallelism: &u32) -> bool {
    *parallelism == 0
}

impl AssignmentDetails {
    /// Decodes an assignment's details; `None` if the job was never placed.
    ///
    /// # Errors
    /// If the details are corrupt.
    pub(crate) fn from_assignment(assignment: &Assignment) -> Result<Option<Self>, String> {
        if assignment.regions.is_empty() {
            return Ok(None);
        }
        let details = serde_json::from_value(assignment.details.clone());
        details.map(Some).map_err(|e| format!("the job's assignment is corrupt: {e}"))
    }

    /// Reassigns the slots. The next master redeploys the tasks that do not run on their new TaskManager.
    pub(crate) fn move_to(&mut self, workers: &[Worker]) {
        self.slots = workers.iter().map(|worker| worker.id.clone()).collect();
        self.exchange = workers.iter().map(|w| (w.id.clone(), w.exchange_address.clone())).collect();
    }

    /// The highest attempt number of any vertex.
    pub(crate) fn highest_attempt(&self) -> u32 {
        self.attempts.values().copied().max().unwrap_or(0)
    }

    /// The slots' TaskManagers.
    pub(crate) fn workers(&self) -> Vec<Worker> {
        let address = |id| self.exchange.get(id).cloned().unwrap_or_default();
        self.slots.iter().map(|id| Worker { id: id.clone(), exchange_address: address(id) }).collect()
    }
}

/// The checkpoint from which a job resumes, whether it has ended or not.
pub(crate) fn restore_point(job: &Job, now_ms: i64) -> Option<CheckpointLocation> {
    let pointer = match &job.result {
        Some(result) => expiry::unexpired_checkpoints(&result.value, now_ms),
        None => job.checkpoint.as_ref()?.value.clone(),
    };
    if let Some(checkpoint) = pointer.latest() {
        return Some(CheckpointLocation {
            directory: pointer.directory.into(),
            chain_id: pointer.chain_id,
            checkpoint,
        });
    }

    let details = AssignmentDetails::from_assignment(&job.assignment.as_ref()?.value).ok()??;
    Some(CheckpointLocation {
        checkpoint: details.restored?,
        directory: details.directory,
        chain_id: details.chain_id,
    })
}

/// The spec of a job, or the one that its result retains.
pub(crate) fn current_spec(job: &Job) -> Option<JobSpec> {
    match &job.result {
        Some(result) => retained_spec::load(&result.value),
        None => job.spec.as_ref().map(|spec| spec.value.clone()),
    }
}

/// A message for each invalid document of a job.
pub(crate) fn document_problems(job: &Job) -> Vec<String> {
    let unreadable = job.problems.iter().map(|(part, reason)| unreadable_document_message(*part, reason));
    let request_error =
        if job.problems.contains_key(&JobPart::Desired) { None } else { desired::check(job).err() };
    unreadable
        .chain(request_error.map(|reason| unreadable_document_message(JobPart::Desired, &reason)))
        .collect()
}

fn unreadable_document_message(part: JobPart, reason: &str) -> String {
    format!("the job's `{part}` in ZooKeeper is not valid: {reason}")
}

/// A job as read from its documents: the input for starting its job master.
#[derive(Debug)]
pub(crate) struct RecoveredJob {
    pub(crate) documents: Job,
    pub(crate) spec: JobSpec,
    /// The assignment's details; `None` if the job was never placed.
    pub(crate) details: Option<AssignmentDetails>,
}

impl RecoveredJob {
    /// Decodes a job's documents.
    ///
    /// # Errors
    /// If a required document is missing or corrupt.
    pub(crate) fn from_documents(documents: Job) -> Result<Self, String> {
        for part in [JobPart::Spec, JobPart::Assignment, JobPart::Checkpoint] {
            if let Some(reason) = documents.problems.get(&part) {
                return Err(unreadable_document_message(part, reason));
            }
        }
        let spec = documents.spec.as_ref().ok_or("the job's `spec` in ZooKeeper is missing")?.value.clone();
        let details = documents
            .assignment
            .as_ref()
            .map(|assignment| AssignmentDetails::from_assignment(&assignment.value));
        let details = details.transpose()?.flatten();
        let ran = documents.status.as_ref().is_some_and(|status| status.value.started_ms != 0);
        if ran && (details.is_none() || documents.checkpoint.is_none()) {
            return Err(
                "the job's `assignment` or `checkpoint` in ZooKeeper is missing, although the job has run"
                    .into(),
            );
        }
        Ok(Self { documents, spec, details })
    }

    /// The job's record of its retained checkpoints, which is empty before the first checkpoint.
    pub(crate) fn pointer(&self) -> CheckpointPointer {
        self.documents.checkpoint.as_ref().map(|pointer| pointer.value.clone()).unwrap_or_default()
    }

    /// The job's latest completed checkpoint.
    pub(crate) fn completed_checkpoint(&self) -> Option<CheckpointId> {
        self.documents.checkpoint.as_ref().and_then(|pointer| pointer.value.latest())
    }

    /// The checkpoint to resume from: the latest completed one, or else the one that the job started from.
    pub(crate) fn resume_checkpoint(&self) -> Option<CheckpointId> {
        self.completed_checkpoint().or(self.details.as_ref().and_then(|details| details.restored))
    }

    /// The version to roll back to, until the current one completes a checkpoint.
    pub(crate) fn previous_version(&self) -> Option<&PreviousVersion> {
        let previous = self.details.as_ref()?.before.as_ref()?;
        (self.resume_checkpoint() == previous.checkpoint).then_some(previous)
    }
}

/// Builds a job's `assignment` document.
pub(crate) fn assignment(graph: &JobGraph, details: &AssignmentDetails) -> Assignment {
    let attempt = |vertex: &VertexId| details.attempts.get(vertex).copied().unwrap_or(0);
    let mut regions: BTreeMap<VertexId, RegionAssignment> = BTreeMap::new();
    for (vertex, region) in graph.regions().into_iter().enumerate() {
        let region_assignment = regions.entry(region).or_insert_with(|| RegionAssignment {
            region: u32::try_from(region).unwrap_or(u32::MAX),
            ..RegionAssignment::default()
        });
        region_assignment.attempt = region_assignment.attempt.max(attempt(&vertex));
        region_assignment.generation = u64::from(region_assignment.attempt) + 1;
        let workers = details.slots.iter().take(graph.vertices[vertex].parallelism).cloned();
        region_assignment.subtasks.insert(vertex.to_string(), workers.collect());
    }

    let details = serde_json::to_value(details).unwrap_or_default();
    Assignment { regions: regions.into_values().collect(), details }
}

/// The job's status after its slots have been placed. As in Flink, the job is RUNNING from then on, even
/// while its tasks start, so the status needs no separate ZooKeeper write.
pub(crate) fn status_after_placement(before: &JobStatus, now_ms: u64) -> JobStatus {
    let has_started = before.started_ms != 0;
    JobStatus {
        state: JobState::Running,
        since_ms: if before.state == JobState::Running { before.since_ms } else { now_ms },
        started_ms: if has_started { before.started_ms } else { now_ms },
        restarts: before.restarts + u32::from(has_started),
        ..before.clone()
    }
}

/// The key that marks the result of a query.
pub(crate) const QUERY_KEY: &str = "query";

/// The key that marks the result of a backfill's shadow job.
pub(crate) const SHADOW_KEY: &str = "shadow";

/// Whether a result is that of a backfill's shadow job.
pub(crate) fn is_shadow_result(result: &JobResult) -> bool {
    result.details[SHADOW_KEY] == true
}

/// The key in a status's details that marks a job which paused for a move, and waits for slots.
const SUSPENDED_KEY: &str = "suspended";

/// Whether a job waits for slots after a planned pause, so that its next placement is not a restart.
pub(crate) fn is_suspended(status: &JobStatus) -> bool {
    status.details[SUSPENDED_KEY] == true
}

/// Sets or clears the flag that [`is_suspended`] reads.
pub(crate) fn with_suspended(mut status: JobStatus, is_suspended: bool) -> JobStatus {
    if is_suspended {
        status.details = desired::with_detail(status.details, SUSPENDED_KEY, true.into());
    } else if let Some(details) = status.details.as_object_mut() {
        details.remove(SUSPENDED_KEY);
    }
    status
}

/// The job's status when there are not enough slots; `None` if the status is unchanged.
pub(crate) fn status_without_slots(before: &JobStatus, now_ms: u64) -> Option<JobStatus> {
    (before.state == JobState::Running).then(|| JobStatus {
        state: JobState::Restarting,
        since_ms: now_ms,
        ..before.clone()
    })
}

#[cfg(test)]
mod tests {
    use streamkeeper_coordination::Versioned;
    use streamkeeper_coordination::jobs::{CheckpointPointer, Desired};

    use super::*;

    #[test]
    fn first_placement_starts_the_job_and_later_placements_count_as_restarts() {
        let created = JobStatus { state: JobState::Created, since_ms: 1, ..JobStatus::default() };
        assert_eq!(status_without_slots(&created, 2), None, "a job that never ran should stay CREATED");
        let first = status_after_placement(&created, 5);
        assert_eq!(
            (first.state, first.since_ms, first.started_ms, first.restarts),
            (JobState::Running, 5, 5, 0)
        );
        let waiting = status_without_slots(&first, 7).expect("the status of a running job should change");
        assert_eq!(
            (waiting.state, waiting.since_ms, status_without_slots(&waiting, 8)),
            (JobState::Restarting, 7, None)
        );
        let again = status_after_placement(&waiting, 9);
        assert_eq!(
            (again.state, again.since_ms, again.started_ms, again.restarts),
            (JobState::Running, 9, 5, 1)
        );
    }

    #[test]
    fn assignment_details_round_trip() {
        let worker = |id: &str| Worker { id: id.into(), exchange_address: format!("{id}:1") };
        let slots = [worker("a"), worker("b"), worker("a")];
        let attempts = BTreeMap::from([(0, 2), (1, 2)]);
        let mut stored = AssignmentDetails {
            attempts: attempts.clone(),
            restored: Some(7),
            parallelism: 3,
            ..AssignmentDetails::default()
        };
        stored.move_to(&slots);
        let mut written = assignment(&JobGraph::new(8), &stored);
        assert_eq!(AssignmentDetails::from_assignment(&written), Ok(None), "no regions: never placed");
        written.regions.push(RegionAssignment::default());
        let details = AssignmentDetails::from_assignment(&written).expect("readable").expect("placed");
        assert_eq!(
            (details.workers(), details.attempts, details.restored, details.parallelism),
            (slots.to_vec(), attempts, Some(7), 3)
        );
        written.details = serde_json::json!({"slots": 3});
        assert!(AssignmentDetails::from_assignment(&written).is_err());
    }

    #[test]
    fn corrupt_or_missing_document_fails_recovery_of_a_started_job() {
        fn versioned<T>(value: T) -> Option<Versioned<T>> {
            Some(Versioned { value, version: 0 })
        }

        let status = JobStatus { started_ms: 5, ..JobStatus::default() };
        let placed = assignment(&JobGraph::new(8), &AssignmentDetails::default());
        let placed = Assignment { regions: vec![RegionAssignment::default()], ..placed };
        let job = Job {
            spec: versioned(JobSpec::default()),
            assignment: versioned(placed),
            status: versioned(status),
            checkpoint: versioned(CheckpointPointer::default()),
            ..Job::default()
        };

        let read = RecoveredJob::from_documents;
        assert!(read(job.clone()).is_ok_and(|job| job.details.is_some()));

        for part in [JobPart::Spec, JobPart::Assignment, JobPart::Checkpoint] {
            let problems = BTreeMap::from([(part, "it is no JSON".to_owned())]);
            let reason = read(Job { problems, ..job.clone() }).expect_err("damaged");
            assert!(reason.contains(&format!("`{part}`")) && reason.contains("no JSON"), "{reason}");
        }

        assert!(read(Job { spec: None, ..job.clone() }).is_err());
        assert!(read(Job { checkpoint: None, ..job.clone() }).is_err());
        assert!(read(Job { assignment: versioned(Assignment::default()), ..job.clone() }).is_err());

        let new = Job { assignment: None, status: None, checkpoint: None, ..job };
        assert!(
            read(new).is_ok_and(|job| job.details.is_none()),
            "an unplaced job should have no assignment details"
        );
    }

    #[test]
    fn invalid_desired_document_is_reported() {
        let problems_for = |details: serde_json::Value| {
            let desired = Some(Versioned { value: Desired { details, ..Desired::default() }, version: 0 });
            document_problems(&Job { desired, ..Job::default() }).concat()
        };
        assert_eq!(problems_for(serde_json::json!({ "parallelism": 3, "other": "x" })), "");
        assert_eq!(
            problems_for(serde_json::json!({ "parallelism": "3" })),
            "the job's `desired` in ZooKeeper is not valid: `parallelism` is \"3\", which is not a number"
        );
        let upgrade = problems_for(serde_json::json!({ "upgrade": { "id": "a" } }));
        assert!(upgrade.ends_with("`upgrade`: missing field `spec`"), "{upgrade}");
        let problems_of = BTreeMap::from([(JobPart::Desired, "unknown variant `cancelled`".to_owned())]);
        let job = Job { problems: problems_of, ..Job::default() };
        assert_eq!(
            document_problems(&job),
            ["the job's `desired` in ZooKeeper is not valid: unknown variant `cancelled`"]
        );
    }
}
