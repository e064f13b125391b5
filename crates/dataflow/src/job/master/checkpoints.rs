//! Takes checkpoints by executing the effects of the
//! [`CheckpointCoordinator`](crate::checkpoint::coordinator::CheckpointCoordinator).
//!
//! Invariants: task state is durable before the tasks acknowledge. One thread writes the enumerators' state,
//! the manifest and the pointer (the list of completed checkpoints), each durable before the next. Only after
//! the pointer is durable and [confirmed](super::confirmation) are the tasks notified and an old checkpoint
//! deleted. The manifest is written only if every file that it refers to exists.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use streamkeeper_diagnostics::{WarningKind, warn};

use super::{ENUMERATOR, Master, MasterEvent, PendingCheckpoint, RestoredConfig, StopReason};
use crate::base::error::Error;
use crate::base::ids::{CheckpointId, TaskId, WorkerId};
use crate::base::time::Timestamp;
use crate::checkpoint::coordinator::{Effect, Event};
use crate::checkpoint::plan::manifest_entry;
use crate::checkpoint::references::ReferenceCheck;
use crate::checkpoint::savepoint;
use crate::data::element::{Barrier, BarrierKind};
use crate::executor::order::Order;
use crate::graph::{JobGraph, fence};
use crate::job::master_snapshot::MasterSnapshot;
use crate::processing::pacing::stored::{has_in_flight, remove_empty_queues};
use crate::snapshot::acknowledgement::{SnapshotStatus, WrittenState};
use crate::snapshot::fingerprints;
use crate::snapshot::manifest::{Manifest, SKIPPED_ROWS_KEY, VERSION};
use crate::snapshot::state::SnapshotFn;

/// The outcome of writing a checkpoint.
pub(in crate::job) enum WriteOutcome {
    /// The checkpoint is complete, and the job can restart from `retained`. `bytes` is the size written for
    /// it.
    Checkpoint { bytes: u64, retained: Vec<CheckpointId> },
    /// The checkpoint pointer lists `retained`, but recording that in checkpoint storage failed. The job can
    /// restart from the newest checkpoint, but must not commit its output yet.
    Unconfirmed { retained: Vec<CheckpointId>, reason: String },
    /// A savepoint was written. The checkpoints from which the job restarts are unchanged.
    Savepoint { bytes: u64 },
    /// Nothing was written, because a file that the checkpoint refers to is missing or truncated.
    FilesLost(Error),
}

/// The writer name of the state object that holds the enumerators' state.
const MASTER_WRITER_NAME: &str = "master";

/// Maximum number of consecutive retries of a checkpoint that refers to lost files. Several are allowed,
/// because an external cleanup may still be deleting files.
const MAX_LOSS_RETRIES: u32 = 3;

impl Master {
    pub(super) fn step_coordinator(&mut self, event: Event) -> Option<StopReason> {
        let now = self.clock.steady_ms();
        let effects = self.coordinator.step(event, now);
        self.apply_effects(effects, now)
    }

    fn apply_effects(&mut self, effects: Vec<Effect>, now: Timestamp) -> Option<StopReason> {
        self.report_idleness();

        let mut stop = None;
        for effect in effects {
            match effect {
                Effect::Trigger(barrier) => self.trigger(barrier, now),
                Effect::Write(_) => self.start_checkpoint_write(),
                Effect::Aborted(checkpoint, reason) => {
                    warn!(Retry, checkpoint, "checkpoint aborted: {reason}");
                    self.metrics.number_of_failed_checkpoints.add(1);
                    if let Some(savepoint) = self.pending.take().and_then(|pending| pending.barrier.savepoint)
                    {
                        savepoint::abandon(&savepoint);
                    }
                    self.broadcast(&Order::Aborted(checkpoint));
                    if let Some(error) = self.storage.fencing_error() {
                        return Some(StopReason::Failed(error));
                    }
                }
                Effect::Completed(barrier) if barrier.kind == BarrierKind::Savepoint => {
                    self.broadcast(&Order::Kept(barrier.checkpoint));
                }
                Effect::Completed(barrier) => {
                    if barrier.config == *self.coordinator.snapshot() {
                        self.restored_config = RestoredConfig::Newest;
                    }
                    self.broadcast(&Order::Completed(barrier.checkpoint));
                    if barrier.kind.ends_job() {
                        stop = Some(StopReason::Finished);
                    }
                }
                Effect::Answered(request, answer) => self.respond(request, answer),
                Effect::TooManyFailed(reason) => return self.on_too_many_failed(reason),
            }
        }

        if self.coordinator.preparation.take_announcement() {
            tracing::debug!("preparing a checkpoint: operators write their changed keys");
            self.broadcast(&Order::PrepareCheckpoint);
        }
        stop
    }

    pub(super) fn on_write_backlog(&mut self, worker: &WorkerId, exists: bool) -> Option<StopReason> {
        // A full snapshot copies all keys, so writing some of them earlier gains nothing.
        let has_backlog = exists && self.config.incremental;
        self.coordinator.preparation.on_report(worker, has_backlog, self.clock.steady_ms());
        self.step_coordinator(Event::Tick)
    }

    fn choose_base(&self, barrier: &mut Barrier) {
        if !self.config.incremental {
            return;
        }
        let is_savepoint = barrier.savepoint.is_some();
        let base = if self.needs_full_checkpoint || is_savepoint { 0 } else { self.latest.unwrap_or(0) };
        barrier.builds_on = Some(base);
    }

    fn trigger(&mut self, mut barrier: Barrier, now: Timestamp) {
        self.choose_base(&mut barrier);

        let mut snapshots: Vec<(String, SnapshotFn)> = Vec::new();
        let mut enumerators = BTreeMap::new();
        for (v, enumerator) in &self.enumerators {
            let captured = enumerator.snapshot();
            if let Ok(state) = &captured {
                enumerators.insert(self.graph.vertices[*v].uid.clone(), state.clone());
            }
            let write: SnapshotFn = Box::new(move |writer| {
                writer.list(ENUMERATOR.0, ENUMERATOR.1, captured?);
                Ok(())
            });
            snapshots.push((self.graph.vertices[*v].uid.clone(), write));
        }

        let master_snapshot = MasterSnapshot {
            checkpoint: barrier.checkpoint,
            fingerprint: self.graph.fingerprint(),
            ends_job: barrier.kind.ends_job(),
            has_in_flight: false,
            config: barrier.config.clone(),
            enumerators,
        };
        self.pending = Some(PendingCheckpoint {
            master_snapshot,
            barrier: barrier.clone(),
            started: now,
            snapshots,
            state: WrittenState::default(),
            status: SnapshotStatus::default(),
            finished: self.finished_vertices(),
        });
        self.broadcast(&Order::Trigger(barrier));
    }

    /// The uids of the vertices whose subtasks have all finished. Such a vertex forwards the barrier only
    /// after its end of input.
    fn finished_vertices(&self) -> Vec<String> {
        let vertices = self.graph.vertices.iter().enumerate();
        vertices
            .filter(|(v, vertex)| {
                (0..vertex.parallelism).all(|s| self.tasks.get(&(*v, s)).is_some_and(|t| t.finished))
            })
            .map(|(_, vertex)| vertex.uid.clone())
            .collect()
    }

    /// Handles a worker's acknowledgement.
    pub(super) fn on_snapshot(
        &mut self,
        checkpoint: CheckpointId,
        tasks: &[TaskId],
        mut state: WrittenState,
        status: SnapshotStatus,
    ) -> Option<StopReason> {
        if !tasks.iter().all(|task| self.is_current(*task)) {
            return None;
        }

        let pending = self.pending.as_mut().filter(|pending| pending.barrier.checkpoint == checkpoint)?;
        fingerprints::expand(&mut state.entries);
        pending.state.merge(state);
        pending.status.merge(status);
        if pending.status.is_declined_at_fence
            && self.coordinator.awaits_only(&tasks.iter().map(|task| (task.vertex, task.subtask)).collect())
        {
            if fence::can_advance(&self.graph, &pending.state.entries, &pending.status.fences) {
                self.broadcast(&Order::AdvanceFences);
            }
            return self.decline(checkpoint);
        }

        for task in tasks {
            let acknowledged = Event::Acknowledged(checkpoint, (task.vertex, task.subtask));
            if let Some(stop) = self.step_coordinator(acknowledged) {
                return Some(stop);
            }
        }
        None
    }

    pub(super) fn decline(&mut self, checkpoint: CheckpointId) -> Option<StopReason> {
        let now = self.clock.steady_ms();
        let effects = self.coordinator.decline(checkpoint, now);
        self.apply_effects(effects, now)
    }

    fn start_checkpoint_write(&mut self) {
        let completion = self.completion();
        let Some(pending) = self.pending.as_mut() else { return };
        let checkpoint = pending.barrier.checkpoint;
        let WrittenState { entries: mut states, reserved_objects } = std::mem::take(&mut pending.state);
        remove_empty_queues(&mut states);
        if pending.status.fences.is_empty() {
            self.coordinator.end_replay();
        }
        let mut manifest = Manifest {
            v: VERSION,
            chain_id: self.config.chain_id.clone(),
            job: self.config.name.clone(),
            checkpoint,
            kind: pending.barrier.kind,
            timestamp_ms: self.clock.at_steady(pending.started),
            max_parallelism: self.graph.max_parallelism,
            config: (*pending.barrier.config).clone(),
            origin: None,
            writer: Some(self.config.writer.clone()),
            operators: self.graph.vertices.iter().flat_map(|v| v.operators.clone()).collect(),
            names: task_names_by_uid(&self.graph),
            meanings: self.graph.meanings.clone(),
            finished: std::mem::take(&mut pending.finished),
            states,
        };
        manifest.reserve(reserved_objects);
        if pending.status.has_skipped_rows {
            manifest.names.insert(SKIPPED_ROWS_KEY.to_owned(), String::new());
        }
        pending.status.progress.record_in(&mut manifest);
        pending.master_snapshot.has_in_flight = has_in_flight(&manifest);

        let snapshots = std::mem::take(&mut pending.snapshots);
        let savepoint = pending.barrier.savepoint.clone();
        let storage = self.storage.clone();
        let handover = self.handover.clone();
        let events = self.events.clone();
        let log_archive = self.log_archive.clone();
        let latest = self.latest;
        let write = move || {
            if let Some(recorder) = log_archive
                && let Err(error) =
                    recorder.lock().on_checkpoint(&mut manifest, latest, savepoint.as_deref().map(Path::new))
            {
                warn!(Speed, "cannot retain the undo log that follows the job's savepoints: {error}");
            }

            let write_all = || {
                let savepoint_storage = savepoint.as_deref().map(savepoint::storage).transpose()?;
                let target = savepoint_storage.as_ref().unwrap_or(&*storage);
                match target.check_references(&manifest.states)? {
                    ReferenceCheck::Broken(error) if savepoint.is_none() => {
                        return Ok(WriteOutcome::FilesLost(error));
                    }
                    references => references.into_result()?,
                }

                let master_entries = target.write_state(checkpoint, MASTER_WRITER_NAME, snapshots)?;
                manifest.states.extend(master_entries);
                manifest.v = manifest.min_format_version();

                let bytes = match &savepoint {
                    None => storage.write_manifest(&manifest)?,
                    Some(path) => {
                        let (bytes, last) = savepoint::write_manifest(path, &manifest)?;
                        if !last.kind.ends_job() {
                            return Ok(WriteOutcome::Savepoint { bytes });
                        }
                        storage.write_manifest(&last)?;
                        bytes
                    }
                };

                completion.complete(&manifest, bytes)
            };

            let written = write_all();
            if let (Ok(_), Some(path)) = (&written, &savepoint) {
                handover.record_savepoint(checkpoint, path);
            }
            // Ignore a failed send, which means that the master has exited.
            let _ = events.send(MasterEvent::Written(checkpoint, written));
        };

        match (self.spawn)(Box::new(write)) {
            Ok(writing) => self.checkpoint_write = Some(writing),
            Err(e) => {
                let reason = format!("cannot start a thread: {e}");
                let error = Error::CheckpointWrite { checkpoint, location: String::new(), reason };
                // The send cannot fail, because this master holds the receiver.
                let _ = self.events.send(MasterEvent::Written(checkpoint, Err(error)));
            }
        }
    }

    pub(super) fn on_written(
        &mut self,
        checkpoint: CheckpointId,
        result: Result<WriteOutcome, Error>,
    ) -> Option<StopReason> {
        if let Some(writing) = self.checkpoint_write.take() {
            writing.join();
        }
        self.update_restore_point(checkpoint, &result);
        let event = match result {
            Err(error) => Event::WriteFailed(checkpoint, error.to_string()),
            Ok(WriteOutcome::FilesLost(error)) => return self.on_files_lost(checkpoint, &error),
            Ok(WriteOutcome::Unconfirmed { reason, .. }) => return self.on_unconfirmed(checkpoint, reason),
            Ok(WriteOutcome::Checkpoint { bytes, .. } | WriteOutcome::Savepoint { bytes }) => {
                let pending = self.pending.take();
                let started = pending.as_ref().map_or(0, |pending| pending.started);
                if let Some(pending) = pending
                    && self.latest == Some(checkpoint)
                {
                    self.share_snapshot(Arc::new(pending.master_snapshot));
                }
                self.metrics.last_checkpoint_duration.set(self.clock.steady_ms() - started);
                self.metrics.last_checkpoint_size.set(bytes as i64);
                self.metrics.last_checkpoint_id.set(checkpoint as i64);
                self.metrics.number_of_completed_checkpoints.add(1);
                Event::Written(checkpoint)
            }
        };
        let stop = self.step_coordinator(event);
        if stop.is_none() && self.latest == Some(checkpoint) {
            return self.end_rescue();
        }
        stop
    }

    /// Retries a checkpoint that refers to a lost file as a full checkpoint. The running tasks still have all
    /// state, whereas a restart would need the lost file. Only repeated losses therefore count as failed
    /// checkpoints.
    fn on_files_lost(&mut self, checkpoint: CheckpointId, error: &Error) -> Option<StopReason> {
        self.needs_full_checkpoint = true;
        // Omit the file name, because a job's number of distinct notices is limited.
        self.notices.warn_of_lost_files(
            WarningKind::Retry,
            self.storage.location(),
            "so earlier checkpoints may not restore; a full checkpoint replaces them. Do not delete `chk-N` \
             directories of a running job, by hand or by a lifecycle rule: later checkpoints refer to their files",
        );
        self.lost_file_failures = self.lost_file_failures.saturating_add(1);
        if self.lost_file_failures > MAX_LOSS_RETRIES {
            return self.step_coordinator(Event::WriteFailed(checkpoint, error.to_string()));
        }
        let now = self.clock.steady_ms();
        let effects = self.coordinator.retry(checkpoint, error.to_string(), now);
        self.apply_effects(effects, now)
    }

    /// Updates the checkpoint from which a restart restores.
    pub(super) fn update_restore_point(
        &mut self,
        checkpoint: CheckpointId,
        result: &Result<WriteOutcome, Error>,
    ) {
        let (retained, needs_full) = match result {
            Ok(WriteOutcome::Checkpoint { retained, .. }) => (retained, false),
            // The tasks are never notified of an unconfirmed checkpoint, so the next one must be full.
            Ok(WriteOutcome::Unconfirmed { retained, .. }) => (retained, true),
            Ok(WriteOutcome::Savepoint { .. } | WriteOutcome::FilesLost(_)) | Err(_) => return,
        };
        self.needs_full_checkpoint = needs_full;
        self.lost_file_failures = 0;
        self.latest = Some(checkpoint);
        self.retained.clone_from(retained);
    }
}

fn task_names_by_uid(graph: &JobGraph) -> BTreeMap<String, String> {
    let names_in_vertex = |vertex: &crate::graph::Vertex| {
        let name = vertex.name.clone();
        vertex.operators.clone().into_iter().map(move |uid| (uid, name.clone()))
    };
    graph.vertices.iter().flat_map(names_in_vertex).chain(manifest_entry(graph)).collect()
}
