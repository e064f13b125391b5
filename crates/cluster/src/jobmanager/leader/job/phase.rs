//! The phases of a job's lifecycle in the dispatcher, each with its own data.
//!
//! ```text
//! Recovering ─→ Reconciling ─→ Starting ─→ Running ─→ Ending
//!     ↑             └─────────────┴───────────┴──→ Waiting (it cannot be started now) ─┐
//!     └────────────────────────────────────────────────────────────────────────────────┘
//! ```
//!
//! From `Starting` and `Running`, a job returns to `Recovering` whenever it needs a new job master. A job
//! that is cancelled, or can never be started, ends from any phase.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;
use streamkeeper_coordination::jobs::JobState;
use streamkeeper_dataflow::base::ids::WorkerId;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::config::JobSettings;
use streamkeeper_dataflow::executor::order::Inventory;
use streamkeeper_diagnostics::CodedError;

use super::messages::MasterCommand;
use crate::jobmanager::documents::RecoveredJob;

/// How long a job waits for disconnected TaskManagers that may run its tasks.
const DISCONNECTED_TIMEOUT_MS: u64 = 5_000;

/// How long a job waits for connected TaskManagers. One that is restoring a large state responds only
/// afterwards, and a job master that started without it would restart the restore.
const CONNECTED_TIMEOUT_MS: u64 = 600_000;

/// The lifecycle phase of a job.
pub(crate) enum Phase {
    /// The job's documents are being read from ZooKeeper.
    Recovering(BufferedReports),
    /// The job is waiting for its TaskManagers' task inventories.
    Reconciling(Box<ReconcilingJob>),
    /// The job is being planned, and its master is starting.
    Starting(StartingJob),
    /// The job has a master.
    Running(MasterState),
    /// The start failed, and is retried at this time. All inventories are then requested again.
    Waiting(u64),
    /// The job's result is being written.
    Ending(Option<PendingTermination>),
}

/// The TaskManager reports that are buffered while a job has no master.
#[derive(Default)]
pub(crate) struct BufferedReports {
    pub(crate) inventories: BTreeMap<WorkerId, Inventory>,
    /// The commands that are buffered for the master.
    pub(crate) undelivered: Vec<MasterCommand>,
}

/// A job whose documents were read, and that is waiting for the TaskManagers' task inventories.
pub(crate) struct ReconcilingJob {
    pub(crate) recovered: RecoveredJob,
    pub(crate) since_ms: u64,
    pub(crate) reports: BufferedReports,
}

/// A job whose job master is being started.
#[derive(Default)]
pub(crate) struct StartingJob {
    pub(crate) undelivered: Vec<MasterCommand>,
    pub(crate) master: MasterState,
}

/// The status that a job master has reported since it started.
#[derive(Default)]
pub(crate) struct MasterState {
    /// Whether all tasks are running, which implies that their assignment is stored.
    pub(crate) all_tasks_run: bool,
    /// When the master started, on the monotonic clock.
    pub(crate) started_ms: u64,
    /// A human-readable description of the slots that the job is waiting for.
    pub(crate) slot_shortage: Arc<Mutex<Option<String>>>,
}

/// How a job ended.
pub(crate) struct Termination {
    pub(crate) job: JobId,
    pub(crate) state: JobState,
    pub(crate) error: Option<CodedError>,
    /// The job's settings. If they are unknown, all checkpoints are retained.
    pub(crate) settings: Option<JobSettings>,
    /// The savepoint of a stop. Unless the job has finished, its last checkpoint is exported there.
    pub(crate) savepoint: Option<PathBuf>,
}

/// A termination whose write ZooKeeper rejected, or that waits for a lease. The job has not ended until it is stored.
pub(crate) struct PendingTermination {
    pub(crate) termination: Box<Termination>,
    /// When the write is retried.
    pub(crate) retry_at_ms: u64,
}

/// Whether a TaskManager has reported its tasks of a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum InventoryStatus {
    /// The inventory has arrived, or the TaskManager is dead.
    Settled,
    /// The TaskManager is connected, or the leader may be cut off from it, so its inventory is expected.
    Expected,
    /// The TaskManager is not connected, but may still hold its lease.
    Leased,
    /// The TaskManager is not connected, and may never report.
    Disconnected,
}

impl Phase {
    /// The buffered reports, in the phases that collect inventories.
    pub(crate) fn reported(&mut self) -> Option<&mut BufferedReports> {
        match self {
            Self::Recovering(reported) => Some(reported),
            Self::Reconciling(waiting) => Some(&mut waiting.reports),
            Self::Starting(_) | Self::Running(_) | Self::Waiting(_) | Self::Ending(_) => None,
        }
    }

    /// The commands that are buffered until the master has started.
    pub(crate) fn undelivered(&mut self) -> Option<&mut Vec<MasterCommand>> {
        match self {
            Self::Starting(starting) => Some(&mut starting.undelivered),
            _ => self.reported().map(|reported| &mut reported.undelivered),
        }
    }

    /// The state of the job's master, if one is starting or running.
    pub(crate) fn master(&self) -> Option<&MasterState> {
        match self {
            Self::Starting(StartingJob { master, .. }) | Self::Running(master) => Some(master),
            Self::Recovering(_) | Self::Reconciling(_) | Self::Waiting(_) | Self::Ending(_) => None,
        }
    }

    /// The mutable counterpart of [`Self::master`].
    pub(crate) fn master_mut(&mut self) -> Option<&mut MasterState> {
        match self {
            Self::Starting(StartingJob { master, .. }) | Self::Running(master) => Some(master),
            Self::Recovering(_) | Self::Reconciling(_) | Self::Waiting(_) | Self::Ending(_) => None,
        }
    }
}

impl ReconcilingJob {
    /// Whether every assigned TaskManager has reported, died or timed out.
    pub(crate) fn is_done_waiting(
        &self,
        now_ms: u64,
        inventory_status: impl Fn(&WorkerId) -> InventoryStatus,
    ) -> bool {
        let waited = now_ms.saturating_sub(self.since_ms);
        let slots: BTreeSet<_> = self.recovered.details.iter().flat_map(|details| &details.slots).collect();
        slots.into_iter().all(|worker| match inventory_status(worker) {
            InventoryStatus::Settled => true,
            InventoryStatus::Leased => false,
            InventoryStatus::Expected => waited >= CONNECTED_TIMEOUT_MS,
            InventoryStatus::Disconnected => waited >= DISCONNECTED_TIMEOUT_MS,
        })
    }

    /// When the next inventory timeout expires.
    pub(crate) fn next_due(&self, now_ms: u64) -> Option<u64> {
        let deadlines =
            [DISCONNECTED_TIMEOUT_MS, CONNECTED_TIMEOUT_MS].into_iter().map(|wait| self.since_ms + wait);
        deadlines.into_iter().find(|due| *due > now_ms)
    }
}

#[cfg(test)]
mod tests {
    use streamkeeper_coordination::jobs::{Job, JobSpec};

    use super::*;
    use crate::jobmanager::documents::AssignmentDetails;

    #[test]
    fn inventory_timeout_is_longer_for_connected_task_managers() {
        let details =
            AssignmentDetails { slots: vec!["a".into(), "b".into()], ..AssignmentDetails::default() };
        let documents = Job::default();
        let spec = JobSpec::default();
        let recovered = RecoveredJob { documents, spec, details: Some(details) };
        let job = ReconcilingJob { recovered, since_ms: 1_000, reports: BufferedReports::default() };

        let done_after_ms = |b: InventoryStatus| {
            let inventory_status =
                move |worker: &WorkerId| if worker == "a" { InventoryStatus::Settled } else { b };
            (0..=CONNECTED_TIMEOUT_MS)
                .step_by(1_000)
                .find(|waited| job.is_done_waiting(1_000 + waited, inventory_status))
        };

        assert_eq!(done_after_ms(InventoryStatus::Settled), Some(0));
        assert_eq!(done_after_ms(InventoryStatus::Leased), None);
        assert_eq!(done_after_ms(InventoryStatus::Disconnected), Some(DISCONNECTED_TIMEOUT_MS));
        assert_eq!(done_after_ms(InventoryStatus::Expected), Some(CONNECTED_TIMEOUT_MS));
        assert_eq!((job.next_due(1_000), job.next_due(6_000)), (Some(6_000), Some(601_000)));
    }
}
