//! The TaskManager's checks of the checkpoint storage and of its jobs' services. Each runs on its own thread,
//! because it may hang.

use std::collections::BTreeSet;
use std::path::PathBuf;

use streamkeeper_diagnostics::warn;
use streamkeeper_net::endpoints;

use super::{Event, TaskManagerThread};
use crate::rpc::message::FromTaskManager;
use crate::storage_probe;

/// Maximum number of concurrent probes. A probe of a hung mount never returns.
const MAX_RUNNING_PROBES: usize = 64;

/// How often suspect endpoints are reported.
const SUSPECT_INTERVAL_MS: u64 = 1_500;

impl TaskManagerThread {
    /// Looks for the leader's probe file, in a directory that must have the id `storage_id`.
    pub(super) fn probe_storage(&mut self, attempt: u64, file: PathBuf, storage_id: Option<String>) {
        // Apply the id here, in the order of the leader's commands.
        let expected = storage_probe::expect(&file, storage_id.as_deref());
        self.spawn_probe(attempt, move || {
            let is_shared = storage_probe::is_shared(&file, storage_id.as_deref());
            drop(expected);
            Some(FromTaskManager::StorageProbed(file, is_shared))
        });
    }

    pub(super) fn probe_endpoints(&mut self, attempt: u64, probe_id: u64, all: BTreeSet<String>) {
        self.spawn_probe(attempt, move || {
            let is_reachable = all.iter().all(|endpoint| endpoints::is_reachable(endpoint));
            Some(FromTaskManager::EndpointsProbed(probe_id, is_reachable))
        });
    }

    /// Reports the endpoints that this host seems unable to reach, if a check is due.
    pub(super) fn report_suspects(&mut self, attempt: u64, now: u64) {
        if now < self.next_suspect_check_at {
            return;
        }
        self.next_suspect_check_at = now + SUSPECT_INTERVAL_MS;
        if endpoints::expire(|job| job.parse().is_ok_and(|job| self.jobs.contains_key(&job))) {
            self.spawn_probe(attempt, || {
                let suspects = endpoints::suspects();
                (!suspects.is_empty()).then_some(FromTaskManager::SuspectEndpoints(suspects))
            });
        }
    }

    /// Runs `probe`, and sends its result on the connection of `attempt`.
    fn spawn_probe(
        &mut self,
        attempt: u64,
        probe: impl FnOnce() -> Option<FromTaskManager> + Send + 'static,
    ) {
        if self.running_probes >= MAX_RUNNING_PROBES {
            return;
        }
        let events = self.events.clone();
        // Ignore a send error: the receiver is gone once the TaskManager has stopped.
        let run = move || drop(events.send(Event::Probed(attempt, probe().map(Box::new))));
        match std::thread::Builder::new().name("probe".into()).spawn(run) {
            Ok(_) => self.running_probes += 1,
            Err(error) => warn!(Retry, "cannot start a thread for a probe: {error}"),
        }
    }
}
