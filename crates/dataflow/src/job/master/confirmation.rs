//! Completes a written checkpoint: publishes the [`Pointer`] (the list of completed checkpoints), and
//! [confirms](CheckpointStore::confirm) it by recording it in checkpoint storage too.
//!
//! A cluster's pointer is in ZooKeeper, which may be restored from a backup. The job then resumes from its
//! newest confirmed checkpoint, and would repeat any later output. A published checkpoint cannot be aborted
//! any more, so one whose confirmation fails stays the restore point, but counts as failed. A later
//! checkpoint commits its output.
//!
//! Invariant: a job neither commits a checkpoint nor deletes its predecessor before it is confirmed.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use streamkeeper_diagnostics::WarningKind;

use super::checkpoints::WriteOutcome;
use super::lost_commits::min_retained;
use super::{Master, StopReason};
use crate::base::error::{Error, PointerError};
use crate::base::ids::CheckpointId;
use crate::base::notice::Notices;
use crate::checkpoint::cleaner::CheckpointCleaner;
use crate::checkpoint::coordinator::Event;
use crate::checkpoint::storage::{CheckpointStore, Pointer};
use crate::executor::order::Order;
use crate::job::ObservedJobState;
use crate::snapshot::manifest::{Manifest, VERSION};

/// The delay between attempts to confirm a job's last checkpoint.
const CONFIRM_RETRY_DELAY: Duration = Duration::from_millis(500);

/// The state that the checkpoint writer thread needs to complete a checkpoint.
pub(super) struct Completion {
    pointer: Arc<dyn CheckpointStore>,
    cleaner: Arc<CheckpointCleaner>,
    retained: Vec<CheckpointId>,
    pinned_checkpoints: Vec<CheckpointId>,
    num_retained: usize,
    observed: Arc<Mutex<ObservedJobState>>,
    notices: Notices,
}

impl Completion {
    /// Adds the checkpoint of `manifest` to the published [`Pointer`]. Schedules the deletion of the
    /// checkpoints that exceed the retention limit, except those in `pinned_checkpoints`.
    pub(super) fn complete(&self, manifest: &Manifest, bytes: u64) -> Result<WriteOutcome, Error> {
        let checkpoint = manifest.checkpoint;
        let mut all = self.retained.clone();
        all.push(checkpoint);
        debug_assert!(all.is_sorted_by(|earlier, later| earlier < later), "the pointer goes back: {all:?}");
        let (expired, retained) = all.split_at(all.len().saturating_sub(self.num_retained));

        let latest =
            Pointer { v: VERSION, retained: retained.to_vec(), kept: self.pinned_checkpoints.clone() };
        self.pointer.publish(&latest).map_err(|reason| Error::CheckpointWrite {
            checkpoint,
            location: "pointer".into(),
            reason: reason.into(),
        })?;
        let confirmed = if manifest.kind.ends_job() { self.confirm_last() } else { self.pointer.confirm() };
        if let Err(reason) = confirmed {
            return Ok(WriteOutcome::Unconfirmed { retained: all, reason: reason.into() });
        }

        let expired = expired.iter().copied().filter(|old| !self.pinned_checkpoints.contains(old)).collect();
        self.cleaner.expire(expired, retained.iter().chain(&self.pinned_checkpoints).copied().collect());
        Ok(WriteOutcome::Checkpoint { bytes, retained: latest.retained })
    }

    /// Confirms a job's last checkpoint. No later checkpoint can make up for a failure, so this retries until
    /// the master stops.
    fn confirm_last(&self) -> Result<(), PointerError> {
        loop {
            match self.pointer.confirm() {
                Err(reason) if !self.observed.lock().is_stopping => {
                    self.notices.warn(
                        WarningKind::Retry,
                        format_args!("the job waits to commit its last checkpoint: {reason}"),
                    );
                    std::thread::sleep(CONFIRM_RETRY_DELAY);
                }
                result => return result,
            }
        }
    }
}

impl Master {
    pub(super) fn completion(&self) -> Completion {
        Completion {
            pointer: self.pointer.clone(),
            cleaner: self.cleaner.clone(),
            retained: self.retained.clone(),
            pinned_checkpoints: self.pinned_checkpoints.clone(),
            num_retained: self.config.num_retained.max(min_retained(&self.graph)),
            observed: self.observed.clone(),
            notices: self.notices.clone(),
        }
    }

    /// Fails a checkpoint whose confirmation failed. The published [`Pointer`] already lists it, so its files
    /// must not be deleted.
    pub(super) fn on_unconfirmed(&mut self, checkpoint: CheckpointId, reason: String) -> Option<StopReason> {
        self.pending = None;
        self.broadcast(&Order::Kept(checkpoint));
        self.step_coordinator(Event::WriteFailed(checkpoint, reason))
    }

    /// Confirms the latest checkpoint, whose output a restore commits. If that fails, the job waits as it does for
    /// an unreadable checkpoint.
    pub(super) fn confirm_before_restore(&self, latest: CheckpointId) -> Result<(), Error> {
        let location = self.storage.path_of(latest);
        self.pointer.confirm().map_err(|reason| Error::CheckpointRead { location, reason: reason.into() })
    }

    /// Confirms the latest checkpoint of a job that ends, and returns whether its output may be committed. A
    /// restore from the job's directory would otherwise use an earlier checkpoint, and repeat that output.
    pub(super) fn confirm_before_end(&self) -> bool {
        let confirmed = self.pointer.confirm();
        if let Err(reason) = &confirmed {
            self.notices.warn(
                WarningKind::Growth,
                format_args!(
                    "the job's pending output (transactions, uploads, hidden files) is left for a restore, because \
                     only ZooKeeper records that its latest checkpoint is complete: {reason}"
                ),
            );
        }
        confirmed.is_ok()
    }
}
