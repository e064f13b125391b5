//! A job master without threads or a clock of its own, for `streamkeeper test` and the data plane's
//! simulation. The caller decides when it handles its next event, when time advances, and when a checkpoint is written.

use std::sync::{Arc, mpsc};

use parking_lot::Mutex;

use super::{Master, MasterEnvironment, MasterEvent, StopReason, WriteHandle, WriteJob};
use crate::base::error::Error;
use crate::base::time::{Clock, Timestamp};
use crate::job::{JobHandle, MasterSetup, start_with};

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

    /// Whether the job's last checkpoint is complete.
    pub fn is_finished(&self) -> bool {
        matches!(self.stop, Some(StopReason::Finished))
    }

    /// The cause of the job's failure, if it has failed.
    pub fn failure(&self) -> Option<String> {
        match &self.stop {
            Some(StopReason::Failed(error)) => Some(error.to_string()),
            _ => None,
        }
    }
}
