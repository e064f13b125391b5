//! Adopts the running tasks of a previous job master after a failover.
//!
//! Invariants: a region keeps running if all its tasks run as assigned and from the same plan. Any other
//! region restarts from the latest checkpoint, reusing those of its tasks that are paused at that checkpoint.
//! Later checkpoints that the previous master had in flight are aborted, and their ids are not reused. Each
//! split is held either by its reader or by the enumerator.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::{Master, StopReason, Task};
use crate::api::source::{Assignment, SplitEnumerator};
use crate::base::error::Error;
use crate::base::ids::{VertexId, WorkerId};
use crate::checkpoint::coordinator::Event;
use crate::executor::order::{Order, TaskInventory, TaskState, Worker};
use crate::job::JobStatus;
use crate::job::cleaner::Schedule;
use crate::job::master_snapshot::MasterSnapshot;
use crate::job::workers::Adoption;

impl Master {
    /// Adopts the running tasks. If a `snapshot` of the latest checkpoint is given, checkpoint storage is not
    /// accessed.
    pub(super) fn adopt(
        &mut self,
        adoption: Adoption,
        snapshot: Option<Arc<MasterSnapshot>>,
    ) -> Option<StopReason> {
        let highest = adoption.highest_checkpoint();
        let latest = match (snapshot, self.latest) {
            (None, Some(checkpoint)) => {
                match self.storage.read_for_graph(&self.graph, checkpoint, |entry| entry.is_read_by_master())
                {
                    Ok(latest) => Some(Arc::new(MasterSnapshot::from_checkpoint(&self.graph, &latest))),
                    Err(error) => return Some(StopReason::Failed(error)),
                }
            }
            (snapshot, _) => snapshot,
        };

        self.register_reported_tasks(&adoption);
        if latest.as_ref().is_some_and(|latest| latest.has_in_flight) {
            self.coordinator.start_replay(None, self.clock.steady_ms());
        }
        if let Some(checkpoint) = self.latest {
            self.broadcast(&Order::Completed(checkpoint));
        }
        if latest.as_ref().is_some_and(|latest| latest.ends_job) {
            return Some(match self.commit_last() {
                Err(error) if !error.is_recoverable() => StopReason::Failed(error),
                // Finish even after a recoverable error: no region was adopted, so `end` retries the commit.
                Ok(()) | Err(_) => StopReason::Finished,
            });
        }

        self.broadcast(&Order::Aborted(highest.max(self.latest.unwrap_or(0))));
        let regions: BTreeSet<VertexId> = self.regions.iter().copied().collect();
        for region in regions {
            let vertices = self.vertices_of(region);
            let keeps_running = adoption.runs_as_assigned(&self.graph, &vertices);
            if !keeps_running && self.is_paused_at_latest(&vertices, &adoption) {
                self.release_paused_tasks(&vertices);
                continue;
            }
            self.cancel_stale_tasks(&vertices, keeps_running, &adoption);
            if !keeps_running {
                continue;
            }
            self.broadcast(&Order::Adopt(vertices.iter().copied().collect()));
            for &v in &vertices {
                if let Err(error) = self.adopt_vertex(v, latest.as_deref(), &adoption) {
                    // Return no stop reason: the event that stops this master is already in its inbox.
                    if self.is_stopping() {
                        return None;
                    }
                    self.workers.restarts(&error);
                    let all = self.regions.iter().copied();
                    let is_recoverable = error.is_recoverable();
                    return self.restart_regions(all.collect(), error, is_recoverable);
                }
            }
            self.restarting.remove(&region);
            self.schedule_cleanups(&vertices);
        }

        tracing::info!(
            tasks = self.tasks.values().filter(|task| !task.exited).count(),
            restarting = self.restarting.len(),
            "adopted the job's tasks"
        );
        if !self.restarting.is_empty() {
            return None;
        }
        self.set_status(JobStatus::Running);
        self.step_coordinator(Event::Adopted).or_else(|| self.check_all_finished())
    }

    /// Registers the tasks that the workers have reported.
    fn register_reported_tasks(&mut self, adoption: &Adoption) {
        self.attempts.clone_from(&adoption.attempts);
        self.deployed_vertices.extend(adoption.attempts.keys());
        for (slot, worker) in self.slots.iter_mut().zip(&adoption.slots) {
            *slot = worker.clone().filter(|worker| adoption.inventories.contains_key(&worker.id));
        }
        let is_lost = |worker: &Worker| !adoption.inventories.contains_key(&worker.id);
        if !adoption.attempts.is_empty() && adoption.slots.iter().flatten().any(is_lost) {
            self.update_cleanups(Schedule::on_tasks_lost);
        }
        for (worker, inventory) in &adoption.inventories {
            for reported in &inventory.tasks {
                let v = reported.task.vertex;
                let s = reported.task.subtask;
                if self.graph.vertices.get(v).is_none_or(|vertex| s >= vertex.parallelism) {
                    continue;
                }
                let attempt = self.attempts.entry(v).or_insert(reported.task.attempt);
                *attempt = (*attempt).max(reported.task.attempt);
                let is_newest =
                    self.tasks.get(&(v, s)).is_none_or(|task| task.attempt <= reported.task.attempt);
                if is_newest {
                    let task = Task {
                        attempt: reported.task.attempt,
                        worker: worker.clone(),
                        finished: reported.state == TaskState::Finished,
                        exited: matches!(reported.state, TaskState::Exited(_)),
                    };
                    self.tasks.insert((v, s), task);
                }
            }
        }
    }

    /// Cancels a region's tasks, or only those of earlier attempts if the region keeps running. This includes
    /// stale tasks whose subtask now runs on another worker.
    fn cancel_stale_tasks(&mut self, vertices: &[VertexId], keeps_running: bool, adoption: &Adoption) {
        let last_stale_attempt = |v: &VertexId| self.attempts.get(v)?.checked_sub(u32::from(keeps_running));
        let attempts: BTreeMap<VertexId, u32> =
            vertices.iter().filter_map(|v| Some((*v, last_stale_attempt(v)?))).collect();
        for (worker, inventory) in &adoption.inventories {
            let is_stray = |task: &TaskInventory| {
                let last_stale_attempt = attempts.get(&task.task.vertex);
                last_stale_attempt.is_some_and(|last_stale_attempt| task.task.attempt <= *last_stale_attempt)
                    && !matches!(task.state, TaskState::Exited(_))
            };
            if inventory.tasks.iter().any(is_stray) {
                self.workers.send(worker, Order::Cancel(attempts.clone()));
            }
        }
    }

    /// Whether all live tasks of a region are paused after the barrier of the latest checkpoint. Such tasks
    /// do not conflict with a deployment from that checkpoint, and the deployment may reuse them.
    fn is_paused_at_latest(&self, vertices: &[VertexId], adoption: &Adoption) -> bool {
        let tasks = adoption.inventories.values().flat_map(|inventory| &inventory.tasks);
        let running = |task: &&TaskInventory| {
            vertices.contains(&task.task.vertex) && !matches!(task.state, TaskState::Exited(_))
        };
        self.latest.is_some() && tasks.filter(running).all(|task| task.standing == self.latest)
    }

    fn release_paused_tasks(&mut self, vertices: &[VertexId]) {
        for ((v, _), task) in &mut self.tasks {
            task.exited |= vertices.contains(v);
        }
    }

    /// Rebuilds the previous master's state for a vertex: watermark alignment, pending split requests, and
    /// the enumerator without the splits assigned since the checkpoint.
    fn adopt_vertex(
        &mut self,
        v: VertexId,
        latest: Option<&MasterSnapshot>,
        adoption: &Adoption,
    ) -> Result<(), Error> {
        let graph = self.graph.clone();
        let vertex = &graph.vertices[v];
        let reported = reports_of(adoption, v);
        self.observed.lock().vertices[v].finished =
            reported.iter().filter(|(_, task)| task.state == TaskState::Finished).count();
        if let Some(alignment) = &vertex.alignment {
            for s in 0..vertex.parallelism {
                let limits = self.alignment.join((v, s), alignment);
                self.send_watermark_limits(limits);
            }
            for (_, task) in &reported {
                // Report a finished source as idle. It sends no more reports, and must not limit the
                // watermarks of other sources.
                let progress = if task.state == TaskState::Finished { Some(None) } else { task.progress };
                if let Some(progress) = progress {
                    let limits = self.alignment.report((v, task.task.subtask), progress);
                    self.send_watermark_limits(limits);
                }
            }
        }

        let Some(factory) = &vertex.enumerator else { return Ok(()) };
        let restored = latest.and_then(|latest| latest.enumerators.get(&vertex.uid)).cloned();
        let enumerator = self.create_enumerator(factory, vertex.parallelism, restored);
        let mut enumerator = enumerator.map_err(|source| Error::Task {
            operator: vertex.name.clone(),
            subtask: 0,
            attempt: self.attempts.get(&v).copied().unwrap_or(0),
            source,
        })?;

        let assigned = reported.iter().flat_map(|(_, task)| task.splits.iter().map(String::as_str)).collect();
        remove_assigned_splits(&mut *enumerator, vertex.parallelism, &assigned);
        self.enumerators.insert(v, enumerator);
        for (_, task) in reported.iter().filter(|(_, task)| task.wants_split) {
            self.assign_split(task.task);
        }
        Ok(())
    }
}

/// The reported tasks of a vertex's current attempt.
fn reports_of(adoption: &Adoption, v: VertexId) -> Vec<(&WorkerId, &TaskInventory)> {
    let tasks = adoption.inventories.iter().flat_map(|(worker, i)| i.tasks.iter().map(move |t| (worker, t)));
    let attempt = adoption.attempts.get(&v).copied();
    tasks.filter(|(_, t)| t.task.vertex == v && Some(t.task.attempt) == attempt).collect()
}

/// Removes the assigned splits from an enumerator, preserving the order of the others.
fn remove_assigned_splits(
    enumerator: &mut dyn SplitEnumerator,
    parallelism: usize,
    assigned: &BTreeSet<&str>,
) {
    if assigned.is_empty() {
        return;
    }
    let mut unassigned = Vec::new();
    for subtask in 0..parallelism {
        while let Assignment::Split(split) = enumerator.next_split(subtask) {
            if !assigned.contains(split.id.as_str()) {
                unassigned.push(split);
            }
        }
    }
    enumerator.add_splits_back(unassigned);
}
