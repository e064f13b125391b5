//! A job master without threads or a clock of its own, for cluster simulations. The caller decides when it
//! handles its next event, when time advances, and when a checkpoint is written.

use std::sync::{Arc, mpsc};

use parking_lot::Mutex;

use super::{Master, MasterEnvironment, MasterEvent, StopReason, WriteHandle, WriteJob};
use crate::api::sink::COMMITTABLES;
use crate::api::source::Split;
use crate::base::error::Error;
use crate::base::ids::CheckpointId;
use crate::base::time::{Clock, Timestamp};
use crate::checkpoint::storage::CheckpointStorage;
use crate::executor::order::Order;
use crate::job::{JobHandle, JobStatus, MasterSetup, start_with};
use crate::snapshot::entry::StateEntry;
use crate::snapshot::state::SnapshotFn;
use crate::task::{SPLITS, encode_split};

/// The state of a subtask in a simulation that runs no real tasks.
#[derive(Debug, Clone)]
pub enum ModelState {
    /// A split that a reader holds.
    Split(Split),
    /// A sink's uncommitted output.
    Committable(Vec<u8>),
}

/// Writes a simulated worker's state for a checkpoint, each item under its operator's uid.
///
/// # Errors
/// When the storage fails.
pub fn write_model_state(
    storage: &CheckpointStorage,
    checkpoint: CheckpointId,
    worker: &str,
    states: Vec<(String, ModelState)>,
) -> Result<Vec<StateEntry>, Error> {
    let snapshot = |(uid, state): (String, ModelState)| {
        let write: SnapshotFn = Box::new(move |writer| {
            match state {
                ModelState::Split(split) => writer.list(SPLITS.0, SPLITS.1, encode_split(&split)?),
                ModelState::Committable(bytes) => writer.list(COMMITTABLES.0, COMMITTABLES.1, bytes),
            }
            Ok(())
        });
        (uid, write)
    };
    storage.write_state(checkpoint, worker, states.into_iter().map(snapshot).collect())
}

/// The committables in a checkpoint.
///
/// # Errors
/// When the checkpoint cannot be read.
pub fn committables(storage: &CheckpointStorage, checkpoint: CheckpointId) -> Result<Vec<Vec<u8>>, Error> {
    let restored = storage.read_where(checkpoint, |entry| entry.name == COMMITTABLES.0)?;
    Ok(restored.segments.iter().flat_map(|s| s.frames.iter().map(|(_, bytes)| bytes.to_vec())).collect())
}

/// A job master that the caller drives step by step. Dropping it simulates a crash.
pub struct SteppedMaster {
    master: Master,
    inbox: mpsc::Receiver<MasterEvent>,
    pending_writes: Arc<Mutex<Vec<WriteJob>>>,
    stop: Option<StopReason>,
}

impl SteppedMaster {
    /// Creates a stepped master, and the handle that sends it events.
    ///
    /// # Errors
    /// As [`start_master`](super::super::start_master).
    pub fn start(setup: MasterSetup, clock: Arc<dyn Clock>) -> Result<(JobHandle, Self), Error> {
        let (events, inbox) = mpsc::channel();
        let pending_writes: Arc<Mutex<Vec<WriteJob>>> = Arc::default();
        let begin = setup.begin.clone();
        let queue = pending_writes.clone();
        let spawn = Box::new(move |write_job| {
            queue.lock().push(write_job);
            Ok(WriteHandle(None))
        });
        let environment = MasterEnvironment { clock, spawn, has_threads: false };
        let (mut master, handle) = start_with(setup, events, environment)?;
        let stop = master.begin(begin);
        Ok((handle, Self { master, inbox, pending_writes, stop }))
    }

    /// Handles the next event. Returns false if there is none.
    pub fn step(&mut self) -> bool {
        let Ok(event) = self.inbox.try_recv() else { return false };
        self.handle_event_or_tick(Some(event));
        true
    }

    /// Handles the deadlines that have expired.
    pub fn tick(&mut self) {
        self.handle_event_or_tick(None);
    }

    fn handle_event_or_tick(&mut self, event: Option<MasterEvent>) {
        if self.stop.is_none() {
            self.stop = self.master.handle_event_or_tick(event);
        }
    }

    /// The master's next deadline, in monotonic time.
    pub fn next_tick(&self) -> Option<Timestamp> {
        if self.stop.is_some() { None } else { self.master.next_tick() }
    }

    /// Whether a checkpoint write is pending.
    pub fn has_chore(&self) -> bool {
        !self.pending_writes.lock().is_empty()
    }

    /// Runs the pending checkpoint write. Omitting the call simulates a crash before the write.
    pub fn do_chore(&self) {
        let write_job = self.pending_writes.lock().pop();
        if let Some(write_job) = write_job {
            write_job();
        }
    }

    /// Whether the master has stopped because its job was cancelled or has failed.
    pub fn is_ending(&self) -> bool {
        matches!(self.stop, Some(StopReason::Canceled | StopReason::Failed(_)))
    }

    /// Ends the job of a master that [is ending](Self::is_ending), without waiting for its tasks.
    pub fn end(&mut self) {
        self.master.broadcast(&Order::Cancel(self.master.attempts.clone()));
        let status = if self.failure().is_some() { JobStatus::Failed } else { JobStatus::Canceled };
        self.master.set_status(status);
    }

    /// Whether the master has stopped because it lost leadership.
    pub fn is_abandoned(&self) -> bool {
        matches!(self.stop, Some(StopReason::Abandoned))
    }

    /// Whether the job's last checkpoint is complete.
    pub fn is_finished(&self) -> bool {
        matches!(self.stop, Some(StopReason::Finished))
    }

    /// Whether the master has stopped because it cannot read the latest checkpoint.
    pub fn cannot_restore(&self) -> bool {
        matches!(self.stop, Some(StopReason::Failed(Error::CheckpointRead { .. })))
    }

    /// The cause of the job's failure, if it has failed.
    pub fn failure(&self) -> Option<String> {
        match &self.stop {
            Some(StopReason::Failed(error)) => Some(error.to_string()),
            _ => None,
        }
    }
}
