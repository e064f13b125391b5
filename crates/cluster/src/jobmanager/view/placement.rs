//! The leader's view of the TaskManagers as targets of placement: their zone, load, and drain or block state.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use streamkeeper_coordination::drains::DrainRequest;

/// Whether a TaskManager accepts new slots.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum PlacementState {
    Active,
    /// Jobs are moving off the TaskManager.
    Draining,
    /// No job depends on the TaskManager, so it can be stopped.
    Drained,
    /// All jobs avoid the TaskManager, because several have failed there, or it does not share the checkpoint
    /// directory.
    Blocked,
}

/// One registered TaskManager.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct TaskManagerPlacement {
    pub id: String,
    pub resource_id: Option<String>,
    pub zone: Option<String>,
    pub state: PlacementState,
    pub is_shutting_down: bool,
    pub slots: usize,
    pub used_slots: usize,
    pub cores: u64,
    /// The average CPU usage of the TaskManager's slots, in cores.
    pub used_cores: f64,
    /// The state size of the TaskManager's slots in their latest checkpoints.
    pub state_bytes: u64,
    /// Why the TaskManager's drain is not complete: one sentence per job.
    pub waits_for: Vec<String>,
    /// One sentence for each peer that the TaskManager cannot reach, and for each checkpoint directory that
    /// it does not share.
    pub problems: Vec<String>,
    /// The ids of the jobs that avoid the TaskManager after failing there.
    pub blocked_jobs: Vec<String>,
}

/// All registered TaskManagers, and the drain requests.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct PlacementView {
    pub taskmanagers: Vec<TaskManagerPlacement>,
    /// The drain requests, by TaskManager id or resource id, including TaskManagers that are not running.
    pub drains: BTreeMap<String, DrainRequest>,
}
