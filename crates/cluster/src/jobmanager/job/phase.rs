//! The phases of a job's lifecycle in the dispatcher, each with its own data.
//!
//! ```text
//! Recovering ─→ Reconciling ─→ Starting ─→ Running ─→ Ending
//!     ↑             └─────────────┴───────────┴──→ Waiting (it cannot be started now) ─┐
//!     └────────────────────────────────────────────────────────────────────────────────┘
//! ```
//!
//! From `StartingJob` and `Running`, a job returns to `Recovering` whenever it needs a new job master. A job
//! that is cancelled, or can never be started, ends from any phase.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use streamkeeper_coordination::jobs::JobState;
use streamkeeper_dataflow::config::JobSettings;
use streamkeeper_dataflow::executor::order::{Inventory, WorkerId};

use super::messages::MasterCommand;
use crate::job_id::JobId;
use crate::jobmanager::documents::RecoveredJob;

/// How long a job waits for disconnected TaskManagers that may run its tasks.
const DISCONNECTED_TIMEOUT_MS: u64 = 5_000;

/// How long a job waits for connected TaskManagers. One that is restoring a large state responds only
/// afterwards, and a job master that started without it would restart the restore.
const CONNECTED_TIMEOUT_MS: u64 = 600_000;

/// The lifecycle phase of a job.
pub(crate) enum Phase {
    /// Its documents are being read from ZooKeeper.
    Recovering(BufferedReports),
    /// It waits until its TaskManagers have said what they have of it.
    Reconciling(Box<ReconcilingJob>),
    /// It is planned, and its master starts.
    Starting(StartingJob),
    /// It has a master.
    Running(MasterState),
    /// It cannot be started just now, and is tried again at this time. Its TaskManagers will be asked anew for all that they have.
    Waiting(u64),
    /// Its result is being written.
    Ending(Option<PendingTermination>),
}

/// What TaskManagers have reported for a job that has no job master yet.
#[derive(Default)]
pub(crate) struct BufferedReports {
    pub(crate) inventories: BTreeMap<WorkerId, Inventory>,
    /// What has happened since, for the master.
    pub(crate) undelivered: Vec<MasterCommand>,
}

/// A job whose documents were read, and that is waiting for the TaskManagers' task inventories.
pub(crate) struct ReconcilingJob {
    pub(crate) recovered: RecoveredJob,
    pub(crate) since_ms: u64,
    pub(crate) reported: BufferedReports,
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
    /// All tasks run; so their assignment is written.
    pub(crate) all_tasks_run: bool,
    /// The slots that it waits for, as a sentence.
    pub(crate) lacks: Arc<Mutex<Option<String>>>,
}

/// How a job ended.
pub(crate) struct Termination {
    pub(crate) job: JobId,
    pub(crate) state: JobState,
    pub(crate) error: Option<String>,
    /// How it was run; `None`: nobody knows, so all checkpoints outlive it.
    pub(crate) settings: Option<JobSettings>,
}

/// A termination whose write ZooKeeper rejected. The job has not ended until it is stored.
pub(crate) struct PendingTermination {
    pub(crate) termination: Box<Termination>,
    /// When it is tried again.
    pub(crate) retry_ms: u64,
}

/// Whether a TaskManager has reported its tasks of a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum InventoryStatus {
    /// It has, or is dead.
    Here,
    /// It is connected, and will.
    Due,
    /// Nobody knows whether it ever will.
    Unknown,
}

impl Phase {
    /// For whoever reads a log.
    #[cfg(test)]
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Recovering(_) => "recovering",
            Self::Reconciling(_) => "reconciling",
            Self::Starting(_) => "starting",
            Self::Running(_) => "running",
            Self::Waiting(_) => "waiting",
            Self::Ending(_) => "ending",
        }
    }

    /// What TaskManagers have said, as long as it is collected.
    pub(crate) fn reported(&mut self) -> Option<&mut BufferedReports> {
        match self {
            Self::Recovering(reported) => Some(reported),
            Self::Reconciling(waiting) => Some(&mut waiting.reported),
            Self::Starting(_) | Self::Running(_) | Self::Waiting(_) | Self::Ending(_) => None,
        }
    }

    /// What the master is still to be told, as long as there is none.
    pub(crate) fn undelivered(&mut self) -> Option<&mut Vec<MasterCommand>> {
        match self {
            Self::Starting(starting) => Some(&mut starting.undelivered),
            _ => self.reported().map(|reported| &mut reported.undelivered),
        }
    }

    /// What its master has said.
    pub(crate) fn master(&self) -> Option<&MasterState> {
        match self {
            Self::Starting(StartingJob { master, .. }) | Self::Running(master) => Some(master),
            Self::Recovering(_) | Self::Reconciling(_) | Self::Waiting(_) | Self::Ending(_) => None,
        }
    }

    /// As [`Self::master`], to be changed.
    pub(crate) fn master_mut(&mut self) -> Option<&mut MasterState> {
        match self {
            Self::Starting(StartingJob { master, .. }) | Self::Running(master) => Some(master),
            Self::Recovering(_) | Self::Reconciling(_) | Self::Waiting(_) | Self::Ending(_) => None,
        }
    }
}

impl ReconcilingJob {
    /// Whether it has waited long enough; `answer` tells what is known of a TaskManager.
    pub(crate) fn is_over(&self, now_ms: u64, answer: impl Fn(&WorkerId) -> InventoryStatus) -> bool {
        let waited = now_ms.saturating_sub(self.since_ms);
        let slots: BTreeSet<_> = self.recovered.details.iter().flat_map(|details| &details.slots).collect();
        slots.into_iter().all(|worker| match answer(worker) {
            InventoryStatus::Here => true,
            InventoryStatus::Due => waited >= CONNECTED_TIMEOUT_MS,
            InventoryStatus::Unknown => waited >= DISCONNECTED_TIMEOUT_MS,
        })
    }

    /// When it has waited long enough for some.
    pub(crate) fn next_due(&self, now_ms: u64) -> Option<u64> {
        let ends =
            [DISCONNECTED_TIMEOUT_MS, CONNECTED_TIMEOUT_MS].into_iter().map(|wait| self.since_ms + wait);
        ends.into_iter().find(|due| *due > now_ms)
    }
}

#[cfg(test)]
mod tests {
    use streamkeeper_coordination::jobs::{Job, JobSpec};

    use super::*;
    use crate::jobmanager::documents::AssignmentDetails;

    #[test]
    fn a_job_waits_longer_for_who_is_connected_and_for_nobody_who_has_answered() {
        let details =
            AssignmentDetails { slots: vec!["a".into(), "b".into()], ..AssignmentDetails::default() };
        let (documents, spec) = (Job::default(), JobSpec::default());
        let recovered = RecoveredJob { documents, spec, details: Some(details) };
        let job = ReconcilingJob { recovered, since_ms: 1_000, reported: BufferedReports::default() };
        let over_at = |b: InventoryStatus| {
            let answer = move |worker: &WorkerId| if worker == "a" { InventoryStatus::Here } else { b };
            (0..=CONNECTED_TIMEOUT_MS).step_by(1_000).find(|waited| job.is_over(1_000 + waited, answer))
        };
        assert_eq!(over_at(InventoryStatus::Here), Some(0));
        assert_eq!(over_at(InventoryStatus::Unknown), Some(DISCONNECTED_TIMEOUT_MS));
        assert_eq!(over_at(InventoryStatus::Due), Some(CONNECTED_TIMEOUT_MS));
        assert_eq!((job.next_due(1_000), job.next_due(6_000)), (Some(6_000), Some(601_000)));
    }
}
