//! The input and the result of starting a job master.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use streamkeeper_coordination::jobs::JobsView;
use streamkeeper_dataflow::base::ids::{CheckpointId, WorkerId};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::config::JobSettings;
use streamkeeper_dataflow::executor::order::{Inventory, TaskState};
use streamkeeper_dataflow::job::handover::Handover;
use streamkeeper_dataflow::snapshot::plan::PlanInfo;

use super::known_documents::ActiveSpec;
use super::messages::MasterId;
use super::scaling::Elasticity;
use super::upgrade::NextVersion;
use crate::jobmanager::documents::{RecoveredJob, SharedStatus};
use crate::jobmanager::view::VertexDescription;
use crate::lineage::Flow;

/// A request to start a job master.
pub(crate) struct StartRequest {
    pub(crate) job: JobId,
    pub(crate) master: MasterId,
    pub(crate) recovered: RecoveredJob,
    /// The documents of all jobs, among which a new job finds the one that it succeeds.
    pub(crate) jobs: Arc<JobsView>,
    pub(crate) inventories: BTreeMap<WorkerId, Inventory>,
    /// The new parallelism, for a rescale.
    pub(crate) parallelism: Option<u32>,
    /// The version to switch to, for an upgrade or rollback.
    pub(crate) version: Option<NextVersion>,
    pub(crate) status: SharedStatus,
    /// Set by the master to describe the slots that it is waiting for.
    pub(crate) slot_shortage: Arc<Mutex<Option<String>>>,
    pub(crate) handover: Handover,
}

/// The properties of a job that are known once its job master has started.
pub(crate) struct StartedJob {
    pub(crate) name: String,
    pub(crate) spec: ActiveSpec,
    pub(crate) vertices: Vec<Arc<VertexDescription>>,
    pub(crate) max_parallelism: u16,
    pub(crate) parallelism: u32,
    /// If the plan has changed, the highest attempt number of the earlier plan.
    pub(crate) replanned: Option<u32>,
    pub(crate) settings: JobSettings,
    /// How the job can be rescaled, if it uses the adaptive scheduler.
    pub(crate) elasticity: Option<Elasticity>,
    /// How the job's SQL was planned.
    pub(crate) plan: Option<PlanInfo>,
    /// The tables that the job reads and writes.
    pub(crate) flows: Vec<Flow>,
    /// The aligned checkpoint timeout, after which a barrier overtakes queued rows; `None` if it never does.
    pub(crate) aligned_timeout: Option<Duration>,
    /// Whether the job is a query, whose rows a client fetches.
    pub(crate) is_query: bool,
    /// Set while an upgraded version has not completed a checkpoint. The inner value is the checkpoint that
    /// the version started from.
    pub(crate) trial: Option<Option<CheckpointId>>,
}

/// Whether any TaskManager has reported a task of the job that has not exited.
pub(crate) fn has_live_tasks(inventories: &BTreeMap<WorkerId, Inventory>) -> bool {
    let mut tasks = inventories.values().flat_map(|inventory| &inventory.tasks);
    tasks.any(|task| !matches!(task.state, TaskState::Exited(_)))
}

/// Whether the job has running tasks, and all of them are paused at its `latest` checkpoint. They can then be
/// deployed elsewhere without repeating any work.
pub(crate) fn are_paused(inventories: &BTreeMap<WorkerId, Inventory>, latest: Option<CheckpointId>) -> bool {
    let mut tasks = inventories.values().flat_map(|inventory| &inventory.tasks);
    latest.is_some()
        && has_live_tasks(inventories)
        && tasks.all(|task| matches!(task.state, TaskState::Exited(_)) || task.standing == latest)
}
