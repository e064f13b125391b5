//! Deploys pipelined regions: assigns their workers, restores their enumerators and sinks, and sends the
//! deployment orders.
//!
//! Invariants: a region starts as a whole, from the latest checkpoint. Before any of its tasks runs, its
//! sinks have committed that checkpoint's output and removed any later output. Readers get their first splits
//! with the deployment. The assignment is durable before a task starts. After that, paused tasks on workers
//! that run none of the region's new tasks are stopped; the other workers reuse or stop their own.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use streamkeeper_diagnostics::{KnownFault, OptIn, WarningKind};
use streamkeeper_files::path::is_remote;

use super::{ENUMERATOR, Event, Master, RestoredConfig, StopReason, Task};
use crate::api::committer::{Committable, Committer};
use crate::api::sink::COMMITTABLES;
use crate::api::source::{Assignment, Split, SplitEnumerator};
use crate::base::error::{Error, OperatorError};
use crate::base::ids::{Subtask, VertexId, WorkerId};
use crate::base::notice;
use crate::checkpoint::backfill::grafted_operators;
use crate::checkpoint::storage::RestoredCheckpoint;
use crate::data::live_config::ConfigSnapshot;
use crate::executor::order::{Deployment, Order, Worker};
use crate::graph::Vertex;
use crate::graph::fence;
use crate::job::master_snapshot::MasterSnapshot;
use crate::processing::pacing::stored::{IN_FLIGHT_UID, has_in_flight};
use crate::snapshot::entry::StateEntry;
use crate::snapshot::event_time::{EventTimeReset, future_watermark_warning, resumed_watermark};
use crate::snapshot::manifest::Manifest;
use crate::snapshot::state::{StateSegment, items};
use crate::task::{SPLITS, decode_split};

impl Master {
    /// Deploys the regions whose restart delay has expired and whose previous tasks have exited.
    pub(super) fn start_due_regions(&mut self) -> Option<StopReason> {
        let now = self.clock.steady_ms();
        self.restarts_checked_at = now;
        let due: Vec<VertexId> = self
            .restarting
            .iter()
            .filter(|(_, r)| r.restart_at <= now && !r.waits_for_slots)
            .map(|(v, _)| *v)
            .collect();
        if self.checkpoint_write.is_some() || self.is_stopping() {
            // Wait, because the checkpoint that is being written may become the one to restart from.
            return None;
        }

        let mut vertices: Vec<VertexId> = Vec::new();
        for region in due {
            let region_vertices = self.vertices_of(region);
            let is_alive = |((v, _), task): (&Subtask, &Task)| region_vertices.contains(v) && !task.exited;
            if !self.tasks.iter().any(is_alive) {
                vertices.extend(region_vertices);
            }
        }
        if vertices.is_empty() {
            return self.serve_until_restart();
        }

        vertices.sort_unstable();
        match self.deploy(&vertices) {
            // Stop this master: the cluster restarts it, and reports why the job waits.
            Err(DeployFailure::Error(error @ Error::CheckpointRead { .. })) if !self.retries_reads() => {
                return Some(StopReason::Failed(error));
            }
            Err(DeployFailure::Error(_)) if self.is_stopping() => return None,
            Err(DeployFailure::Error(error)) => {
                // Backdate the last check, so that a restart without delay still gets a tick.
                self.restarts_checked_at = now - 1;
                self.workers.restarts(&error);
                let regions = vertices.iter().map(|v| self.regions[*v]);
                let is_recoverable = error.is_recoverable();
                return self.restart_regions(regions.collect(), error, is_recoverable);
            }
            Err(DeployFailure::LeadershipLost) => return Some(StopReason::Abandoned),
            Ok(false) => {
                for region in vertices.iter().map(|v| self.regions[*v]) {
                    self.restarting.entry(region).and_modify(|r| r.waits_for_slots = true);
                }
                return None;
            }
            Ok(true) => self.restarting.retain(|region, _| !vertices.contains(region)),
        }
        if self.restarting.is_empty() {
            self.check_running();
            return self.step_coordinator(Event::Resumed);
        }
        None
    }

    /// The lowest attempt of any vertex. All earlier attempts have been replaced.
    pub(super) fn oldest_attempt(&self) -> u32 {
        self.attempts.values().copied().min().unwrap_or(0)
    }

    /// Whether the restart strategy applies to an unreadable checkpoint. Without a cluster, nothing else
    /// retries during an object store outage.
    fn retries_reads(&self) -> bool {
        self.workers.is_in_process()
            && is_remote(self.storage.location())
            && self.storage.fencing_error().is_none()
    }

    /// Deploys `vertices`, which must be whole regions, from the latest checkpoint. Returns false if there
    /// are too few slots.
    fn deploy(&mut self, vertices: &[VertexId]) -> Result<bool, DeployFailure> {
        let next = |attempt: Option<&u32>| attempt.map_or(0, |attempt| attempt + 1);
        let starting: BTreeMap<VertexId, u32> =
            vertices.iter().map(|v| (*v, next(self.attempts.get(v)))).collect();
        let mut attempts = self.attempts.clone();
        attempts.extend(starting.clone());
        let placed = self.workers.place(self.slots.len(), &self.slots, &attempts);
        let Some(slots) = placed.map_err(|_| DeployFailure::LeadershipLost)? else { return Ok(false) };
        self.slots = slots.iter().cloned().map(Some).collect();
        self.order_standby();
        self.attempts = attempts;

        let latest = match self.latest {
            None => None,
            Some(checkpoint) => Some(
                self.storage.read_for_graph(&self.graph, checkpoint, |entry| entry.is_read_by_master())?,
            ),
        };
        let config = self.initial_config(latest.as_ref().map(|latest| &latest.manifest));
        if let Some(RestoredCheckpoint { manifest, .. }) = &latest {
            // Check the state files first, or a missing file would put the tasks into a restart loop.
            let states = states_of(manifest, vertices.iter().map(|v| &self.graph.vertices[*v]));
            self.storage.check_references(states)?.into_result()?;
            self.confirm_before_restore(manifest.checkpoint)?;

            if vertices.iter().any(|v| fence::position_after_restore(&self.graph, manifest, *v).is_some()) {
                // Replay with the deployed configuration only if the whole job restarts: other regions
                // may already run with a newer one.
                let config = (vertices.len() == self.graph.vertices.len()).then(|| config.clone());
                self.coordinator.start_replay(config, self.clock.steady_ms());
            }
        }
        if let Some(recorder) = &self.log_archive {
            recorder.lock().on_restore(latest.as_ref().map(|latest| &latest.manifest))?;
        }
        self.schedule_session_cleanups(starting.clone());
        let splits = self.prepare_all(vertices, latest.as_ref())?;
        self.abort_stale_output(vertices)?;
        self.schedule_cleanups(vertices);
        if self.replaces_sinks(latest.as_ref()) {
            // The replacement's duration grows with the table, so each retry would time out as well.
            self.coordinator.suspend_timeout();
        }

        let mut limits = BTreeMap::new();
        for &v in vertices {
            let Some(alignment) = &self.graph.vertices[v].alignment else { continue };
            for s in 0..self.graph.vertices[v].parallelism {
                limits.extend(self.alignment.join((v, s), alignment));
            }
        }
        let (deployed_limits, other_limits): (Vec<_>, Vec<_>) =
            limits.into_iter().partition(|((v, _), _)| vertices.contains(v));

        let snapshot = latest.as_ref().map(|latest| MasterSnapshot::from_checkpoint(&self.graph, latest));
        let deployment = Deployment {
            vertices: starting.clone(),
            writer: self.config.writer.clone(),
            oldest_attempt: self.oldest_attempt(),
            follows_lost_tasks: self.handover.cleaner().has_lost_tasks(),
            slots: slots.clone(),
            restore: self.latest,
            config,
            splits,
            limits: deployed_limits,
        };
        let workers =
            workers_of(&slots, deployment.vertices.keys().map(|v| self.graph.vertices[*v].parallelism));

        let previous_tasks = self.tasks.iter().filter(|((v, _), _)| starting.contains_key(v));
        let mut vacated_workers: Vec<WorkerId> =
            previous_tasks.map(|(_, task)| task.worker.clone()).collect();
        vacated_workers.sort();
        vacated_workers.dedup();
        vacated_workers.retain(|worker| !workers.contains(worker));
        let earlier =
            starting.iter().filter_map(|(v, attempt)| Some((*v, attempt.checked_sub(1)?))).collect();

        for (v, attempt) in starting {
            self.deployed_vertices.insert(v);
            self.observed.lock().vertices[v].finished = 0;
            for (s, slot) in slots.iter().enumerate().take(self.graph.vertices[v].parallelism) {
                let task = Task { attempt, worker: slot.id.clone(), finished: false, exited: false };
                self.tasks.insert((v, s), task);
                if self.latest.is_some() {
                    self.restoring.insert((v, s));
                }
            }
        }

        for worker in workers {
            self.workers.send(&worker, Order::Deploy(deployment.clone()));
        }
        let cancel_earlier = Order::Cancel(earlier);
        vacated_workers.iter().for_each(|worker| self.workers.send(worker, cancel_earlier.clone()));
        self.send_watermark_limits(other_limits);
        if let Some(snapshot) = snapshot {
            self.share_snapshot(Arc::new(snapshot));
        }
        Ok(true)
    }

    /// The live configuration with which restored tasks start. It is the newest one, because the checkpointed
    /// one may be what failed them.
    ///
    /// An in-flight row between two readers of the configuration would then see two revisions. Such a checkpoint
    /// keeps its configuration until the next barrier, unless that has failed the tasks, or the checkpoint was
    /// imported, as by the rerun of a failed job.
    fn initial_config(&mut self, restored: Option<&Manifest>) -> Arc<ConfigSnapshot> {
        let has_several_readers = self.graph.pacing().is_some_and(|plan| plan.config_readers > 1);
        let may_keep = has_several_readers && !matches!(self.restored_config, RestoredConfig::Rejected);
        match restored {
            Some(manifest) if may_keep && has_in_flight(manifest) && manifest.origin.is_none() => {
                let config = Arc::new(manifest.config.clone());
                self.restored_config = RestoredConfig::Checkpointed(Arc::clone(&config));
                config
            }
            _ => self.coordinator.snapshot().clone(),
        }
    }

    /// Applies a checkpoint's reset of event time to its splits, and warns of a watermark far in the future.
    fn resume_event_time(&self, splits: &mut [Split], restored: Option<&Manifest>) {
        let reset = restored.and_then(EventTimeReset::of);
        for split in splits.iter_mut() {
            split.watermark = resumed_watermark(reset, split.watermark);
        }

        let highest = splits.iter().map(|split| split.watermark).max();
        if let Some(warning) =
            highest.and_then(|highest| future_watermark_warning(highest, self.clock.now_ms()))
        {
            self.notices.warn(WarningKind::Fault(KnownFault::FutureWatermark), warning);
        }
    }

    /// Prepares all vertices, and returns the initial split assignments: the restored splits, then one for
    /// each reader without a split. The initial assignment therefore does not depend on the readers' start
    /// order.
    fn prepare_all(
        &mut self,
        vertices: &[VertexId],
        latest: Option<&RestoredCheckpoint>,
    ) -> Result<Vec<(Subtask, Assignment)>, Error> {
        if latest.is_none() {
            vertices.iter().try_for_each(|v| self.announce_fresh_start(*v))?;
        }

        let none = Vec::new();
        let segments: &[StateSegment] = latest.map_or(&none, |latest| &latest.segments);
        let mut splits = Vec::new();
        for &v in vertices {
            let restored_split_count = self.prepare(v, segments, latest.map(|latest| &latest.manifest))?;
            let Some(enumerator) = self.enumerators.get_mut(&v) else { continue };
            let parallelism = self.graph.vertices[v].parallelism;
            for i in 0..restored_split_count.max(parallelism) {
                let subtask = i % parallelism;
                splits.push(((v, subtask), enumerator.next_split(subtask)));
            }
        }
        Ok(splits)
    }

    fn announce_fresh_start(&self, v: VertexId) -> Result<(), Error> {
        let vertex = &self.graph.vertices[v];
        let attempt = self.attempts.get(&v).copied().unwrap_or(0);
        for (uid, committer) in vertex.committers.clone() {
            let chain_id = self.config.chain_id.clone();
            self.run_committer(move || committer.on_fresh_start(&chain_id, &uid)).map_err(|source| {
                Error::Task { operator: vertex.name.clone(), subtask: 0, attempt, source }
            })?;
        }
        Ok(())
    }

    /// Restores a vertex's enumerator and recovers its sinks, before its tasks start. Returns the number of
    /// splits restored from readers, which the enumerator assigns first.
    fn prepare(
        &mut self,
        v: VertexId,
        segments: &[StateSegment],
        restored: Option<&Manifest>,
    ) -> Result<usize, Error> {
        let graph = self.graph.clone();
        let vertex = &graph.vertices[v];
        let attempt = self.attempts.get(&v).copied().unwrap_or(0);
        let fail = |source: OperatorError| Error::Task {
            operator: vertex.name.clone(),
            subtask: 0,
            attempt,
            source,
        };

        let mut restored_split_count = 0;
        if let Some(factory) = &vertex.enumerator {
            let mut state = items(segments, &vertex.uid, ENUMERATOR.0).into_iter().next();
            if restored.is_none()
                && let Some(replay) = &vertex.replay
            {
                state = self.replay_state(replay).map_err(fail)?;
            }
            let mut enumerator = self.create_enumerator(factory, vertex.parallelism, state).map_err(fail)?;
            if restored.is_none()
                && let Some(first) = self.first_start_position(&*enumerator).map_err(fail)?
            {
                enumerator =
                    self.create_enumerator(factory, vertex.parallelism, Some(first)).map_err(fail)?;
            }

            let splits: Result<Vec<_>, _> =
                items(segments, &vertex.uid, SPLITS.0).iter().map(|bytes| decode_split(bytes)).collect();
            let mut splits = splits.map_err(fail)?;
            self.resume_event_time(&mut splits, restored);
            restored_split_count = splits.len();
            enumerator.add_splits_back(splits);
            self.enumerators.insert(v, enumerator);
        }

        // For attempt 0, recover the output of all attempts. A job that starts from a checkpoint restarts its
        // attempt numbers, so earlier runs may have used any number.
        let before_attempt = (attempt > 0).then_some(attempt);
        if restored.is_some() || attempt > 0 {
            for (uid, committer) in &vertex.committers {
                let mut committables = items(segments, uid, COMMITTABLES.0);
                // The user may also give up expired output when a new run resumes from the job's own checkpoint.
                let may_drop_output =
                    attempt == 0 && self.config.allow_non_restored_state && committer.expires();
                if may_drop_output || restored.is_some_and(|manifest| manifest.origin.is_some()) {
                    self.commit_savepoint_output(committer, std::mem::take(&mut committables))
                        .map_err(fail)?;
                }
                let committer = committer.clone();
                let chain_id = self.config.chain_id.clone();
                let recover = move || committer.recover(&chain_id, before_attempt, &committables);
                self.run_committer(recover).map_err(fail)?;
            }
        }
        Ok(restored_split_count)
    }

    /// Whether the first checkpoint after a restore of `latest` may replace the contents of a sink.
    fn replaces_sinks(&self, latest: Option<&RestoredCheckpoint>) -> bool {
        let Some(plan) = self.graph.plan_info() else { return false };
        let is_unread =
            |uid: &String| latest.is_none_or(|latest| items(&latest.segments, uid, SPLITS.0).is_empty());
        // A stage stays in the plan, but has rows only in the checkpoint into which it was grafted.
        let grafted = latest.map(|latest| grafted_operators(&latest.manifest)).unwrap_or_default();
        !plan.backfill_stages.is_disjoint(&grafted) || plan.replacing_sources.iter().any(is_unread)
    }

    /// The state with which a new enumerator was first deployed, if its start position has moved since.
    fn first_start_position(
        &mut self,
        enumerator: &dyn SplitEnumerator,
    ) -> Result<Option<Vec<u8>>, OperatorError> {
        let Some(id) = enumerator.start_position_id() else { return Ok(None) };
        let current = enumerator.snapshot()?;

        let first = self.handover.pin_start_position(&id, current.clone());
        let first = self.workers.pin_start_position(&id, first)?;
        Ok((first != current).then_some(first))
    }

    /// Commits a savepoint's pending output. That output may be missing: the original run may have failed
    /// later and rewritten the rows, or the files may be on another machine.
    fn commit_savepoint_output(
        &self,
        committer: &Arc<dyn Committer>,
        committables: Vec<Committable>,
    ) -> Result<(), OperatorError> {
        // Try all committables at once first: a committer needs them together to distinguish lost output from
        // output that was consumed.
        if committables.is_empty() || self.commit_or_drop(committer, committables.clone())? {
            return Ok(());
        }
        if committables.len() > 1 {
            for committable in committables {
                self.commit_or_drop(committer, vec![committable])?;
            }
        }
        Ok(())
    }

    /// Commits a savepoint's committables. Returns false if some of the output is lost and
    /// `allow_non_restored_state` lets the job continue without it.
    fn commit_or_drop(
        &self,
        committer: &Arc<dyn Committer>,
        committables: Vec<Committable>,
    ) -> Result<bool, OperatorError> {
        let committer = committer.clone();
        match self.run_committer(move || committer.commit_restored(&committables)) {
            Ok(()) => Ok(true),
            Err(error) if self.is_stopping() || !error.is_output_lost() => Err(error),
            Err(error) if self.config.allow_non_restored_state => {
                notice::warn(
                    WarningKind::Chosen(OptIn::AllowNonRestoredState),
                    format_args!("dropping the savepoint's uncommitted output: {error}"),
                );
                Ok(false)
            }
            Err(error) => Err(error.map_message(|error| format!(
                "{error}; the savepoint was taken before these rows were committed. To continue without them, \
                 restore with --allow-non-restored-state (execution.state-recovery.ignore-unclaimed-state)"
            ))),
        }
    }
}

/// Why a region could not be started.
enum DeployFailure {
    Error(Error),
    LeadershipLost,
}

impl From<Error> for DeployFailure {
    fn from(error: Error) -> Self {
        Self::Error(error)
    }
}

/// The entries of a manifest that `vertices` restore.
pub(in crate::job) fn states_of<'a>(
    manifest: &'a Manifest,
    vertices: impl IntoIterator<Item = &'a Vertex>,
) -> impl Iterator<Item = &'a StateEntry> {
    let uids: BTreeSet<&String> = vertices.into_iter().flat_map(|vertex| &vertex.operators).collect();
    manifest.states.iter().filter(move |entry| uids.contains(&entry.uid) || entry.uid == IN_FLIGHT_UID)
}

/// The workers that run at least one subtask of vertices with these parallelisms.
fn workers_of(slots: &[Worker], parallelisms: impl Iterator<Item = usize>) -> Vec<WorkerId> {
    let highest = parallelisms.max().unwrap_or(0);
    let mut workers: Vec<WorkerId> = slots.iter().take(highest).map(|slot| slot.id.clone()).collect();
    workers.sort();
    workers.dedup();
    workers
}
