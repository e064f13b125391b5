//! Collects the snapshots of the local tasks, and writes them as one state object per process and checkpoint.
//!
//! Invariant: a checkpoint is written at most once, after all tasks have delivered their snapshots. An
//! aborted checkpoint is dropped, and its object deleted, once no write is in progress.

use std::collections::{BTreeMap, BTreeSet};
use std::thread::JoinHandle;

use super::order::Report;
use super::{Event, ExecutorLoop};
use crate::base::ids::{CheckpointId, TaskId};
use crate::checkpoint::savepoint;
use crate::checkpoint::shared_files::ProcessSnapshot;
use crate::snapshot::acknowledgement::{SnapshotStatus, WrittenState};
use crate::snapshot::fingerprints;
use crate::snapshot::state::SnapshotFn;
use crate::task::TaskEvent;

#[derive(Default)]
struct PendingSnapshot {
    tasks: BTreeSet<TaskId>,
    snapshots: Vec<(String, SnapshotFn)>,
    status: SnapshotStatus,
    /// The thread that is writing the state.
    writer: Option<JoinHandle<()>>,
    /// The write has started, and may have finished.
    is_write_started: bool,
    aborted: bool,
    /// The base of a checkpoint that may list shared files.
    base: Option<CheckpointId>,
    /// The savepoint directory, or `None` for a checkpoint.
    savepoint: Option<String>,
}

/// The checkpoints that have not completed.
#[derive(Default)]
pub(super) struct Snapshots {
    pending: BTreeMap<CheckpointId, PendingSnapshot>,
    /// Snapshots of this checkpoint and earlier ones are ignored.
    last_closed_checkpoint: CheckpointId,
}

impl Snapshots {
    pub(super) fn add(
        &mut self,
        checkpoint: CheckpointId,
        task: TaskId,
        state: Vec<(String, SnapshotFn)>,
        status: SnapshotStatus,
        base: Option<CheckpointId>,
        savepoint: Option<String>,
    ) {
        if checkpoint > self.last_closed_checkpoint {
            let pending = self.pending.entry(checkpoint).or_default();
            pending.tasks.insert(task);
            pending.snapshots.extend(state);
            pending.status.merge(status);
            pending.base = base;
            pending.savepoint = savepoint;
        }
    }

    pub(super) fn has_snapshot(&self, checkpoint: CheckpointId, task: TaskId) -> bool {
        self.pending.get(&checkpoint).is_some_and(|pending| pending.tasks.contains(&task))
    }

    /// The highest checkpoint whose snapshots are ignored.
    pub(super) fn last_closed_checkpoint(&self) -> CheckpointId {
        self.last_closed_checkpoint
    }

    /// Stops tracking a completed checkpoint and all earlier ones.
    pub(super) fn close_completed(&mut self, checkpoint: CheckpointId) {
        self.last_closed_checkpoint = self.last_closed_checkpoint.max(checkpoint);
        self.pending.retain(|id, _| *id > checkpoint);
    }

    /// Aborts all checkpoints up to `checkpoint`, and returns those whose objects can be deleted now. Only
    /// the master deletes an acknowledged savepoint, because it may already have reported it to the user.
    pub(super) fn abort(&mut self, checkpoint: CheckpointId) -> Vec<CheckpointId> {
        self.last_closed_checkpoint = self.last_closed_checkpoint.max(checkpoint);
        let mut written = Vec::new();
        self.pending.retain(|id, pending| {
            if *id > checkpoint {
                return true;
            }
            pending.aborted = true;
            pending.snapshots.clear();
            if pending.is_write_started && pending.writer.is_none() && pending.savepoint.is_none() {
                written.push(*id);
            }
            pending.writer.is_some()
        });
        written
    }

    /// Ignores further snapshots up to `checkpoint`, but retains the checkpoints whose write has started.
    pub(super) fn interrupt(&mut self, checkpoint: CheckpointId) {
        self.last_closed_checkpoint = self.last_closed_checkpoint.max(checkpoint);
        self.pending.retain(|id, pending| *id > checkpoint || pending.is_write_started);
    }

    /// Waits for all writes. Returns the checkpoints that were aborted meanwhile, whose objects can now be
    /// deleted.
    pub(super) fn join(&mut self) -> Vec<CheckpointId> {
        for pending in self.pending.values_mut() {
            if let Some(writer) = pending.writer.take() {
                // Ignore the result, because the writer reports its errors as an event.
                let _ = writer.join();
            }
        }
        let to_delete =
            self.pending.iter().filter(|(_, pending)| pending.aborted && pending.savepoint.is_none());
        to_delete.map(|(checkpoint, _)| *checkpoint).collect()
    }
}

impl ExecutorLoop {
    /// Writes the collected snapshots on a separate thread.
    pub(super) fn write(&mut self, checkpoint: CheckpointId) {
        let Some(pending) = self.snapshots.pending.get_mut(&checkpoint).filter(|p| !p.is_write_started)
        else {
            return;
        };
        pending.is_write_started = true;

        let operators = std::mem::take(&mut pending.snapshots);
        let snapshot = ProcessSnapshot { checkpoint, base: pending.base, operators };
        let storage = self.setup.storage.clone();
        let events = self.events.clone();
        let files = self.shared_files.clone();
        let savepoint = pending.savepoint.clone();

        let write = move || {
            // Ignore failed sends, which mean that the executor has exited.
            let extend_timeout = || drop(events.send(Event::Task(TaskEvent::Restoring)));
            let written = match savepoint {
                None => files.write_checkpoint(&storage, snapshot, &extend_timeout),
                Some(path) => savepoint::storage(&path)
                    .and_then(|target| files.write_savepoint(&storage, &target, snapshot))
                    .map(WrittenState::from),
            };
            let _ = events.send(Event::Written(checkpoint, written.map_err(|e| e.to_string())));
        };

        if self.unscheduled_tasks.is_some() {
            return write();
        }
        match std::thread::Builder::new().name("checkpoint".into()).spawn(write) {
            Ok(writer) => pending.writer = Some(writer),
            Err(e) => self.on_written(checkpoint, Err(format!("cannot start a thread: {e}"))),
        }
    }

    pub(super) fn on_written(&mut self, checkpoint: CheckpointId, result: Result<WrittenState, String>) {
        let Some(pending) = self.snapshots.pending.get_mut(&checkpoint) else { return };
        if let Some(writer) = pending.writer.take() {
            // Join the writer, which has sent its result and is about to exit.
            let _ = writer.join();
        }
        if pending.aborted {
            let savepoint = self.snapshots.pending.remove(&checkpoint).and_then(|pending| pending.savepoint);
            let worker = &self.setup.worker.id;
            match savepoint {
                None => self.setup.storage.delete_state(checkpoint, worker),
                // Delete the state: it was never acknowledged to the master, so the savepoint cannot be
                // complete.
                Some(savepoint) => savepoint::abandon_state(&savepoint, worker),
            }
            return;
        }

        let tasks = pending.tasks.iter().copied().collect();
        let status = std::mem::take(&mut pending.status);
        self.report(match result {
            Ok(mut state) => {
                fingerprints::deduplicate(&mut state.entries);
                Report::Snapshot { checkpoint, tasks, state, status }
            }
            Err(reason) => Report::SnapshotFailed { checkpoint, reason },
        });
    }
}
