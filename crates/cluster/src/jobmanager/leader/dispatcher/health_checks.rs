//! The state of the dispatcher's health checks. The decision logic is in `health`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::mpsc::Sender;

use streamkeeper_dataflow::base::ids::WorkerId;

use crate::storage_probe::ProbeResponse;

/// The dispatcher's health checks.
#[derive(Default)]
pub(super) struct HealthChecks {
    pub(super) epoch: u64,
    /// The default checkpoint directory; `None` disables storage probes.
    pub(super) default_directory: Option<PathBuf>,
    pub(super) directories: BTreeMap<PathBuf, DirectoryProbes>,
    /// The deadline for offering the new TaskManagers to waiting jobs.
    pub(super) offer_at: Option<u64>,
    /// The live TaskManagers that report that they cannot reach the leader.
    pub(super) cut_off_from_leader: BTreeSet<WorkerId>,
}

#[derive(Default)]
pub(super) struct DirectoryProbes {
    /// The TaskManagers to include in the next probe.
    pub(super) workers_to_probe: BTreeSet<WorkerId>,
    /// Passes responses to the running probe.
    pub(super) running_probe: Option<Sender<ProbeResponse>>,
    pub(super) reprobe_at: Option<u64>,
}

impl HealthChecks {
    /// The time of the next timer.
    pub(super) fn next_tick(&self) -> Option<u64> {
        self.directories.values().filter_map(|probes| probes.reprobe_at).chain(self.offer_at).min()
    }
}
