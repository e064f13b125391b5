//! Deletes expired checkpoints in the background, so that commits do not wait for the deletion.
//!
//! Invariant: one deletion runs at a time. Checkpoints that expire meanwhile are deleted together by the next
//! deletion.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use super::storage::CheckpointStorage;
use crate::base::ids::CheckpointId;

/// Maximum number of checkpoints that are queued for deletion. Further checkpoints are left to garbage
/// collection.
const MAX_QUEUED_CHECKPOINTS: usize = 4096;

/// Deletes the expired checkpoints of one job master.
pub(crate) struct CheckpointCleaner {
    storage: Arc<CheckpointStorage>,
    uses_thread: bool,
    /// The first checkpoint of which the master knows whether it is retained.
    first_known: CheckpointId,
    queue: Mutex<DeletionQueue>,
    drained: Condvar,
}

#[derive(Default)]
struct DeletionQueue {
    expired: Vec<CheckpointId>,
    retained: Vec<CheckpointId>,
    is_draining: bool,
}

impl CheckpointCleaner {
    /// Creates a cleaner. It deletes on the caller's thread if `has_threads` is false or the checkpoints are
    /// in memory.
    pub(crate) fn new(
        storage: Arc<CheckpointStorage>,
        has_threads: bool,
        first_known: CheckpointId,
    ) -> Arc<Self> {
        let uses_thread = has_threads && storage.is_durable();
        Arc::new(Self { storage, uses_thread, first_known, queue: Mutex::default(), drained: Condvar::new() })
    }

    /// Schedules the deletion of the `expired` checkpoints, except the files that the `retained` ones refer to.
    pub(crate) fn expire(self: &Arc<Self>, expired: Vec<CheckpointId>, retained: Vec<CheckpointId>) {
        let mut queue = self.queue.lock();
        queue.expired.extend(expired);
        queue.expired.truncate(MAX_QUEUED_CHECKPOINTS);
        queue.retained = retained;
        if queue.expired.is_empty() || queue.is_draining {
            return;
        }
        queue.is_draining = true;
        drop(queue);

        let cleaner = self.clone();
        let thread = std::thread::Builder::new().name("checkpoint-cleaner".into());
        if !self.uses_thread || thread.spawn(move || cleaner.drain()).is_err() {
            self.drain();
        }
    }

    /// Waits until the scheduled deletions are done, for at most `timeout`.
    pub(crate) fn wait(&self, timeout: Duration) {
        self.drained.wait_while_for(&mut self.queue.lock(), |queue| queue.is_draining, timeout);
    }

    fn drain(&self) {
        loop {
            let mut queue = self.queue.lock();
            if queue.expired.is_empty() {
                queue.is_draining = false;
                self.drained.notify_all();
                return;
            }
            let expired = std::mem::take(&mut queue.expired);
            let retained = std::mem::take(&mut queue.retained);
            drop(queue);

            let latest = retained.iter().copied().max().unwrap_or(0);
            self.storage.sweep(&expired, &retained, self.first_known..latest, true);
        }
    }
}
