//! The fence that keeps two applies of a project apart.
//!
//! An apply begins by writing its project's record, and names the record's new version in each further request. The
//! next apply writes the record again, so it needs no lease to supersede a client that was killed.
//! Invariant: on one leader, that write waits for the step in progress, and no step of the earlier apply follows it.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::http::StatusCode;
use parking_lot::Mutex;
use streamkeeper_cluster_common::error::Error;
use streamkeeper_zookeeper::block_on;

use super::reply::{Reply, RestError};
use crate::jobmanager::JobManagerHandle;
use crate::projects::FENCE_PARAMETER;

/// The lock of each project with a request in progress.
#[derive(Default)]
pub(super) struct ProjectLocks(Mutex<BTreeMap<String, Arc<Mutex<()>>>>);

impl ProjectLocks {
    pub(super) fn of(&self, project: &str) -> Arc<Mutex<()>> {
        let mut locks = self.0.lock();
        locks.retain(|_, project_lock| Arc::strong_count(project_lock) > 1);
        locks.entry(project.to_owned()).or_default().clone()
    }

    /// Runs a request. One with a fence is a step of an apply, which must still be its project's latest one.
    pub(super) fn run_fenced(
        &self,
        handle: &JobManagerHandle,
        fence: Option<&str>,
        step: impl FnOnce() -> Result<Reply, RestError>,
    ) -> Result<Reply, RestError> {
        let Some(fence) = fence else { return step() };
        let parsed =
            fence.rsplit_once(':').and_then(|(project, version)| Some((project, version.parse().ok()?)));
        let (project, version) = parsed.ok_or_else(|| {
            RestError::bad_request(format!(
                "the parameter `{FENCE_PARAMETER}` must be PROJECT:VERSION, not `{fence}`"
            ))
        })?;

        let project_lock = self.of(project);
        let _step_guard = project_lock.lock();
        if block_on(handle.cluster().project_version(project)).map_err(Error::from)? != Some(version) {
            let message =
                format!("another apply of the project `{project}` has started, so this one ends here");
            return Err(RestError::new(StatusCode::CONFLICT, message));
        }
        step()
    }
}
