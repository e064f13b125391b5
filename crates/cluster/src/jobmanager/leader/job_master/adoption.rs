//! Decides which slots and running tasks a new job master adopts.
//!
//! Tasks keep running when the leader fails. The new leader reads each job's assignment and checkpoint
//! pointer from ZooKeeper, and waits for a task inventory from every assigned TaskManager
//! (`dispatcher/recovery.rs`). This module combines them into an [`Adoption`]. The job master then keeps each
//! failover region whose tasks all run as assigned, and restarts the others from the latest checkpoint.
//!
//! For example, a job with one vertex at parallelism 2 loses its leader during checkpoint 8:
//!
//! ```text
//! ZooKeeper       slots [tm-a, tm-b], attempt 3, latest completed checkpoint 7
//! tm-a reports    subtask 0, attempt 3, running, has seen checkpoint 8
//!
//! if tm-b reports                  then the new master
//! subtask 1, attempt 3, running    adopts both tasks, and restores no state
//! subtask 1, attempt 3, exited     cancels subtask 0, and restarts both from checkpoint 7 as attempt 4
//! nothing (dead or timed out)      does the same, with slot 1 placed again
//! ```
//!
//! In each case the master announces checkpoint 7 as complete again, so that sinks commit it. It aborts
//! checkpoint 8 and does not reuse that id.
//!
//! A leader replaces one of its own job masters in the same way after a reconnect, rescale or upgrade. After
//! a rescale, tasks that are paused at the latest checkpoint keep their state for the new deployment.
//!
//! Invariant: tasks of an earlier plan, from before a rescale or upgrade, are never adopted as tasks of the
//! new plan.

use std::collections::BTreeMap;

use streamkeeper_cluster_common::journal::{JournalEntry, Kind};
use streamkeeper_cluster_scheduler::placement;
use streamkeeper_dataflow::base::ids::{CheckpointId, WorkerId};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::executor::order::{Inventory, Worker};
use streamkeeper_dataflow::graph::JobGraph;
use streamkeeper_dataflow::job::StartMode;
use streamkeeper_dataflow::job::workers::Adoption;

use super::LeaderContext;
use crate::jobmanager::documents::{AssignmentDetails, RecoveredJob};
use crate::jobmanager::leader::job::journal_entries;
use crate::jobmanager::leader::job::start::are_paused;

/// Why a job master's plan differs from its predecessor's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReplanReason {
    /// No change of plan is known.
    Unchanged,
    Parallelism,
    Version,
}

/// How a job master starts, given the tasks that are already running.
pub(super) struct AdoptionPlan {
    pub(super) start_mode: StartMode,
    /// TaskManagers with tasks of an earlier plan that stay paused until the first placement.
    pub(super) paused_hosts: Vec<WorkerId>,
    /// TaskManagers with tasks of an earlier plan that must stop.
    pub(super) hosts_to_stop: Vec<WorkerId>,
    /// If the plan has changed, the highest attempt number of the earlier plan.
    pub(super) replanned: Option<u32>,
}

/// Builds the adoption plan from a job's documents and task inventories. `restored` is the checkpoint that
/// the job was first started from.
pub(super) fn adopt(
    context: &LeaderContext,
    job: JobId,
    recovered: &RecoveredJob,
    restored: Option<CheckpointId>,
    graph: &JobGraph,
    mut inventories: BTreeMap<WorkerId, Inventory>,
    replan: ReplanReason,
) -> AdoptionPlan {
    let pointer = recovered.pointer();

    let is_version_change = replan == ReplanReason::Version;
    let is_paused = are_paused(&inventories, pointer.latest());
    let outdated =
        remove_outdated_tasks(graph.fingerprint(), is_version_change, pointer.latest(), &mut inventories);
    let OutdatedTaskHosts { paused_hosts, hosts_to_stop } = outdated;

    let Some(assignment) = &recovered.details else {
        let start_mode = restored.map_or(StartMode::Fresh, StartMode::Restore);
        return AdoptionPlan { start_mode, paused_hosts, hosts_to_stop, replanned: None };
    };
    let is_new_plan =
        replan != ReplanReason::Unchanged || !paused_hosts.is_empty() || !hosts_to_stop.is_empty();
    let replanned = is_new_plan.then(|| assignment.highest_attempt());
    let attempts = match replanned {
        // Start all vertices from the earlier plan's highest attempt, because the new plan's vertices have no
        // attempt numbers of their own yet.
        Some(latest) => (0..graph.vertices.len()).map(|vertex| (vertex, latest)).collect(),
        None => assignment.attempts.clone(),
    };

    let retained = match pointer.retained.is_empty() {
        true => restored.into_iter().collect(),
        false => pointer.retained,
    };
    let mut slots = preferred_slot_hosts(context, job, assignment, graph);
    if is_paused {
        // Move only paused tasks off draining TaskManagers, because running tasks would lose progress.
        let manager = context.slots.lock();
        for slot in &mut slots {
            // Also vacate the slots of unregistered TaskManagers: a drained one may have exited since it sent
            // its inventory.
            slot.take_if(|worker| {
                manager.drain_mode(&worker.id).is_some() || manager.member(&worker.id).is_none()
            });
        }
    }

    let adoption = Adoption { slots, attempts, inventories };
    AdoptionPlan {
        start_mode: StartMode::Adopt { retained, adoption },
        paused_hosts,
        hosts_to_stop,
        replanned,
    }
}

/// The TaskManagers that have tasks of an earlier plan.
#[derive(Debug, Default, PartialEq, Eq)]
struct OutdatedTaskHosts {
    /// TaskManagers whose tasks are paused at the checkpoint that the new plan starts from.
    paused_hosts: Vec<WorkerId>,
    /// TaskManagers whose tasks cannot be reused.
    hosts_to_stop: Vec<WorkerId>,
}

/// Removes the tasks of earlier plans from the inventories.
///
/// Tasks that are paused after the barrier of the `latest` checkpoint can be reused by the new plan; all
/// others must stop. After a version change no task is reused, even if the fingerprints are equal.
fn remove_outdated_tasks(
    fingerprint: u64,
    is_version_change: bool,
    latest: Option<CheckpointId>,
    inventories: &mut BTreeMap<WorkerId, Inventory>,
) -> OutdatedTaskHosts {
    let mut outdated = OutdatedTaskHosts::default();
    for (worker, inventory) in
        inventories.iter_mut().filter(|(_, i)| is_version_change || i.fingerprint != fingerprint)
    {
        let is_paused_at_latest =
            latest.is_some() && inventory.tasks.iter().all(|task| task.standing == latest);
        let list = if is_paused_at_latest && !is_version_change {
            &mut outdated.paused_hosts
        } else {
            &mut outdated.hosts_to_stop
        };
        list.push(worker.clone());
        inventory.fingerprint = fingerprint;
        inventory.tasks.clear();
    }
    outdated
}

/// Returns each slot's previous TaskManager or, after a rescale, the one that holds most of the slot's state.
fn preferred_slot_hosts(
    context: &LeaderContext,
    job: JobId,
    assignment: &AssignmentDetails,
    graph: &JobGraph,
) -> Vec<Option<Worker>> {
    let before = assignment.workers();
    let slots = graph.vertices.iter().map(|vertex| vertex.parallelism).max().unwrap_or(0);
    if slots == before.len() || before.is_empty() {
        return before.into_iter().map(Some).collect();
    }

    let hosts = context.slots.lock().spread_host_count(job);
    let best = placement::rescaled(&assignment.slots, slots, graph.max_parallelism, hosts);
    let slots: Vec<Option<Worker>> =
        best.into_iter().map(|slot| slot.map(|slot| before[slot].clone())).collect();

    let ids: Vec<_> = slots.iter().map(|slot| slot.as_ref().map(|worker| worker.id.clone())).collect();
    if let Some(moves) = journal_entries::describe_moves(&journal_entries::worker_ids(&before), &ids) {
        let moved = JournalEntry::new(Kind::AssignmentChanged).job(job).actor("leader");
        context.record(moved.reason(format!("moved to where the state is: {moves}")));
    }
    slots
}

#[cfg(test)]
mod tests {
    use streamkeeper_dataflow::base::ids::TaskId;
    use streamkeeper_dataflow::executor::order::{TaskInventory, TaskState};

    use super::*;

    #[test]
    fn only_tasks_paused_at_the_latest_checkpoint_are_reused_by_a_new_plan() {
        let inventory = |fingerprint, standing| Inventory {
            fingerprint,
            tasks: vec![TaskInventory {
                task: TaskId { vertex: 0, subtask: 0, attempt: 1 },
                state: TaskState::Running,
                wants_split: false,
                splits: Vec::new(),
                progress: None,
                standing,
            }],
            highest_checkpoint: 0,
            completed_checkpoint: 0,
            notices: Vec::new(),
        };

        let all = || {
            let tasks = [("mine", 7, None), ("runs", 3, None), ("late", 3, Some(4)), ("stands", 3, Some(5))];
            tasks.map(|(id, plan, standing)| (id.to_owned(), inventory(plan, standing))).into_iter().collect()
        };
        let workers = |ids: &[&str]| ids.iter().map(|id| (*id).to_owned()).collect::<Vec<_>>();

        let mut inventories: BTreeMap<_, _> = all();
        let outdated = remove_outdated_tasks(7, false, Some(5), &mut inventories);
        assert_eq!(
            (outdated.paused_hosts, outdated.hosts_to_stop),
            (workers(&["stands"]), workers(&["late", "runs"]))
        );
        let kept = inventories.iter().filter(|(_, inventory)| !inventory.tasks.is_empty());
        assert_eq!(kept.map(|(id, _)| id.as_str()).collect::<Vec<_>>(), ["mine"]);
        assert!(inventories.values().all(|inventory| inventory.fingerprint == 7));

        let outdated = remove_outdated_tasks(7, true, Some(5), &mut all());
        assert_eq!(outdated.hosts_to_stop, workers(&["late", "mine", "runs", "stands"]), "another version");
    }
}
