//! Job handle extensions that the DataStream API needs for in-process jobs: waiting for the restore,
//! triggering checkpoints, and running hooks before a stop.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use super::master::MasterEvent;
use super::trigger::{Reply, Trigger};
use super::{JobHandle, JobStatus};
use crate::base::error::{Error, TriggerError};

const RESTORE_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Runs before [`JobHandle::stop`] triggers its savepoint. An error cancels the stop, and the job keeps running.
pub type BeforeStop = Box<dyn Fn(&JobHandle) -> Result<AfterStop, TriggerError> + Send + Sync>;

/// Runs after a stop was attempted. Its argument is whether the job has stopped.
pub type AfterStop = Box<dyn FnOnce(bool)>;

#[derive(Default)]
pub(super) struct Hooks {
    /// How many tasks have opened their operators. Counted only in a local job.
    pub(super) opened_tasks: Arc<AtomicUsize>,
    before_stop: Vec<BeforeStop>,
}

impl JobHandle {
    /// Waits until all tasks of a local job have restored their state, or until a failure has scheduled a
    /// restart.
    ///
    /// # Errors
    /// The cause, if the job fails first.
    pub fn restored(self) -> Result<Self, Error> {
        let tasks: usize = self.vertices().iter().map(|vertex| vertex.subtasks.len()).sum();
        loop {
            let is_done = self.is_done();
            if self.hooks.opened_tasks.load(Ordering::Relaxed) >= tasks {
                return Ok(self);
            }
            if is_done && self.status() == JobStatus::Failed {
                return self
                    .wait()
                    .and(Err(Error::InvalidJob("the job failed while restoring its state".into())));
            }
            if is_done || self.metrics.num_restarts.get() > 0 {
                return Ok(self);
            }
            std::thread::sleep(RESTORE_POLL_INTERVAL);
        }
    }

    /// Returns a function that requests a checkpoint from any thread.
    pub fn checkpoint_requester(&self) -> impl Fn(Reply) + Send + Sync + use<> {
        let events = self.events.clone();
        move |reply| {
            // Ignore a failed send: the job has ended, and dropping `reply` reports that to the caller.
            let _ = events.send(MasterEvent::Trigger(Trigger::Checkpoint, reply));
        }
    }

    /// Adds a step that runs before each [`JobHandle::stop`].
    pub fn before_stop(&mut self, hook: BeforeStop) {
        self.hooks.before_stop.push(hook);
    }

    /// Runs `stop` between the hooks.
    pub(super) fn with_stop_hooks(
        &self,
        stop: impl FnOnce() -> Result<PathBuf, Error>,
    ) -> Result<PathBuf, Error> {
        let mut after_hooks = Vec::new();
        let prepared = self
            .hooks
            .before_stop
            .iter()
            .try_for_each(|hook| hook(self).map(|after_hook| after_hooks.push(after_hook)));
        let result = prepared.map_err(|error| Error::InvalidJob(error.into())).and_then(|()| stop());
        after_hooks.into_iter().for_each(|hook| hook(result.is_ok()));
        result
    }
}
