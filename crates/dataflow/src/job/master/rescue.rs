//! Handles too many failed checkpoints: restarts the job, or keeps the tasks running to rescue their state.
//!
//! Invariant: failed checkpoints restart the tasks only if the latest checkpoint is readable. Otherwise the
//! tasks hold the only copy of the state. They keep running and serve savepoints until a full checkpoint
//! succeeds.

use std::sync::mpsc;
use std::thread::JoinHandle;
use std::time::Duration;

use streamkeeper_diagnostics::{WarningKind, warn};

use super::{Master, StopReason};
use crate::base::error::Error;
use crate::base::ids::CheckpointId;
use crate::checkpoint::coordinator::Event;
use crate::checkpoint::storage::CheckpointStorage;

/// A checkpoint counts as unreadable if its check takes longer than this.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// The master's state while the latest checkpoint may be unreadable.
#[derive(Default)]
pub(super) struct Rescue {
    /// Whether a restart was skipped, and no checkpoint has completed since.
    is_active: bool,
    /// The thread of the latest checkpoint check. A check may hang on a dead mount, so no other check starts
    /// before it ends.
    check_thread: Option<JoinHandle<()>>,
}

impl Master {
    pub(super) fn on_too_many_failed(&mut self, reason: String) -> Option<StopReason> {
        // Always restart while a region is down, because no checkpoint or savepoint could save the state.
        let checked = if self.restarting.is_empty() { self.check_restore_point() } else { Ok(()) };
        let Err(cause) = checked else {
            let error = Error::InvalidJob(reason);
            self.workers.restarts(&error);
            let regions = self.regions.iter().copied().collect();
            return self.restart_regions(regions, error, true);
        };

        if !self.rescue.is_active {
            warn!(Retry, "{reason}; the tasks are not restarted: {cause}");
        }
        self.notices.warn_of_lost_files(
            WarningKind::Retry,
            self.storage.location(),
            "or it is unreachable, and checkpoints fail. The tasks keep their state, but \
             commit nothing. Repair the storage, or take a savepoint in another directory",
        );
        self.rescue.is_active = true;
        self.needs_full_checkpoint = true;
        self.coordinator.resume_without_restart(self.clock.steady_ms());
        self.step_coordinator(Event::Tick)
    }

    /// Restarts all tasks without counting a failure, unless they hold the only copy of the state.
    pub(super) fn relocate(&mut self, reason: String) -> Option<StopReason> {
        if let Err(cause) = self.check_restore_point() {
            warn!(Retry, "{reason}; the tasks are not restarted: {cause}");
            return None;
        }
        self.schedule_restart(self.regions.iter().copied().collect(), &Error::InvalidJob(reason), 0)
    }

    /// Ends a rescue after a completed checkpoint. A job whose input has ended can now take its final
    /// checkpoint.
    pub(super) fn end_rescue(&mut self) -> Option<StopReason> {
        if std::mem::take(&mut self.rescue.is_active) { self.check_all_finished() } else { None }
    }

    /// Checks that a restart could restore and commit the latest checkpoint, if there is one.
    fn check_restore_point(&mut self) -> Result<(), String> {
        let pointer = self.pointer.clone();
        self.check_latest_checkpoint(move |storage, latest| {
            storage.check_readable(latest).map_err(|error| error.to_string())?;
            Ok(pointer.confirm()?)
        })
    }

    /// Runs a check of the latest durable checkpoint, if there is one, for at most [`CHECK_TIMEOUT`].
    pub(super) fn check_latest_checkpoint(
        &mut self,
        check: impl FnOnce(&CheckpointStorage, CheckpointId) -> Result<(), String> + Send + 'static,
    ) -> Result<(), String> {
        let Some(latest) = self.latest else { return Ok(()) };
        if !self.storage.is_durable() {
            return Ok(());
        }

        let storage = self.storage.clone();
        let check = move || check(&storage, latest);
        if !self.has_threads {
            return check();
        }

        let timed_out = || format!("reading checkpoint {latest} timed out");
        if self.rescue.check_thread.as_ref().is_some_and(|thread| !thread.is_finished()) {
            return Err(timed_out());
        }
        let (sender, receiver) = mpsc::channel();
        let thread = std::thread::Builder::new().name("checkpoint-check".into());
        let thread = thread.spawn(move || drop(sender.send(check())));
        self.rescue.check_thread = Some(thread.map_err(|error| format!("cannot start a thread: {error}"))?);

        let checked = receiver.recv_timeout(CHECK_TIMEOUT).map_err(|_| timed_out())?;
        self.rescue.check_thread = None;
        checked
    }
}
