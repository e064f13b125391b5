//! Skips periodic checkpoints while all workers report that their tasks are idle.
//!
//! Invariant: an idle report is valid until its worker withdraws it, or a region restarts. A later checkpoint
//! does not invalidate it, because with back-to-back checkpoints each report arrives after the next trigger.
//!
//! An idle job writes nothing. The master only checks at intervals that its latest checkpoint still exists.

use streamkeeper_diagnostics::warn;

use super::{Master, StopReason};
use crate::base::ids::{CheckpointId, WorkerId};
use crate::checkpoint::coordinator::Event;
use crate::checkpoint::references::ReferenceCheck;
use crate::job::trigger::{Reply, Trigger};

/// How often an idle job checks its latest checkpoint in a directory.
const LOCAL_CHECK_INTERVAL_MS: i64 = 10_000;

/// That interval in an object store, which charges for requests.
const REMOTE_CHECK_INTERVAL_MS: i64 = 300_000;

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
        self.set_idle(is_idle);
        self.step_coordinator(Event::Tick)
    }

    fn set_idle(&mut self, is_idle: bool) {
        let now = self.clock.steady_ms();
        self.coordinator.set_idle(is_idle, now);
        self.idle_check_at = is_idle.then_some(now + self.idle_check_interval_ms());
    }

    fn idle_check_interval_ms(&self) -> i64 {
        if self.storage.is_remote() { REMOTE_CHECK_INTERVAL_MS } else { LOCAL_CHECK_INTERVAL_MS }
    }

    /// Reports the coordinator's idleness if it has changed. The first report replaces that of the previous master.
    pub(super) fn report_idleness(&mut self) {
        let is_idle = self.coordinator.is_idle();
        if self.reported_idleness.replace(is_idle) != Some(is_idle) {
            self.workers.report_idleness(is_idle);
        }
    }

    /// Checks the latest checkpoint of an idle job, if that is due.
    pub(super) fn check_idle_job(&mut self) -> Option<StopReason> {
        let now = self.clock.steady_ms();
        self.idle_check_at.filter(|due| now >= *due)?;
        self.idle_check_at = Some(now + self.idle_check_interval_ms());
        self.replace_lost_checkpoint()
    }

    /// Takes a full checkpoint if files of the latest one are missing. That ends an idle period, and the workers
    /// report again when it completes.
    pub(super) fn replace_lost_checkpoint(&mut self) -> Option<StopReason> {
        if self.has_checkpoint_files() {
            return None;
        }
        self.needs_full_checkpoint = true;
        self.idle_workers.clear();
        self.set_idle(false);
        // The coordinator reports a failure, and the periodic checkpoints follow.
        self.on_trigger(Trigger::Checkpoint, Reply::new(drop))
    }

    /// Whether the files of the latest checkpoint exist. A lifecycle rule may have expired them.
    fn has_checkpoint_files(&mut self) -> bool {
        let checked = self.check_latest_checkpoint(|storage, latest| {
            let references =
                storage.manifest(latest).and_then(|manifest| storage.check_references(&manifest.states));
            references.and_then(ReferenceCheck::into_result).map_err(|error| error.to_string())
        });
        if let Err(reason) = &checked {
            warn!(Retry, "replacing the latest checkpoint of the job: {reason}");
        }
        checked.is_ok()
    }
}
