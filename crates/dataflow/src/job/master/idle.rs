//! Skips periodic checkpoints while all workers report that their tasks are idle.
//!
//! Invariant: an idle report is valid until its worker withdraws it, or a region restarts. A later checkpoint
//! does not invalidate it, because with back-to-back checkpoints each report arrives after the next trigger.
//! A worker of an earlier release never reports, so its jobs take every checkpoint.

use super::{Master, StopReason};
use crate::base::ids::{CheckpointId, WorkerId};
use crate::checkpoint::coordinator::Event;

impl Master {
    /// Handles a worker's report of the checkpoint since which its tasks are unchanged. `None` means that the
    /// tasks have changed.
    pub(super) fn on_idle(&mut self, worker: WorkerId, since: Option<CheckpointId>) -> Option<StopReason> {
        if since.is_some() && since <= self.latest && self.restarting.is_empty() {
            self.idle_workers.insert(worker);
        } else {
            self.idle_workers.remove(&worker);
        }
        let is_idle = !self.idle_workers.is_empty()
            && self.tasks.values().all(|task| self.idle_workers.contains(&task.worker));
        self.coordinator.set_idle(is_idle, self.clock.steady_ms());
        self.step_coordinator(Event::Tick)
    }
}
