//! Decides whether the cluster's checkpoints may list shared files, which release 0.2.0 cannot restore.
//!
//! Invariant: they may only while every live JobManager and TaskManager supports them, and no JobManager holds
//! them back for a rollback. Each barrier uses the current decision, so running jobs follow it in both directions.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::{Value, json};
use streamkeeper_coordination::membership::{JobManagers, TaskManagers};
use streamkeeper_dataflow::snapshot::plan::LATEST_VERSION;

use crate::rpc::version::SHARED_FILES;

/// The details that a JobManager publishes in its latch node.
pub(super) fn job_manager_details(permits_shared_files: bool) -> Value {
    json!({ crate::PLAN_VERSION: LATEST_VERSION, SHARED_FILES: permits_shared_files })
}

/// The current decision. Clones share it.
#[derive(Debug, Clone, Default)]
pub(crate) struct SharedFilesGate(Arc<AtomicBool>);

impl SharedFilesGate {
    pub(super) fn is_open(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    pub(super) fn update(&self, job_managers: &JobManagers, task_managers: &TaskManagers) {
        let task_managers = task_managers.iter().map(|(_, member)| &member.details);
        let is_open =
            job_managers.details().chain(task_managers).all(|details| details[SHARED_FILES] == true);
        if self.0.swap(is_open, Ordering::Relaxed) && !is_open {
            tracing::warn!(
                "checkpoints are written in full from now on: a process runs release 0.2.0, or a JobManager sets \
                 execution.checkpointing.shared-files to false"
            );
        }
    }
}
