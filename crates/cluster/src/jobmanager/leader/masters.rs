//! The leader's job masters, each on its own thread.
//!
//! Invariant: a job has one master at a time. A replaced master sends nothing once [`Masters::replace`] has
//! returned.

use std::collections::BTreeMap;
use std::sync::Arc;

use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::job::JobHandle;

use super::fence::Fence;
use super::job::messages::MasterId;

/// A started job master that the leader has not stored yet. Dropping this guard abandons the master.
pub(crate) struct StartedMaster(Option<JobHandle>);

impl StartedMaster {
    pub(crate) fn new(master: JobHandle) -> Self {
        Self(Some(master))
    }
}

impl Drop for StartedMaster {
    fn drop(&mut self) {
        if let Some(master) = &self.0 {
            master.abandon();
        }
    }
}

/// The job masters, by job.
#[derive(Default)]
pub(crate) struct Masters(BTreeMap<JobId, Master>);

struct Master {
    id: MasterId,
    fence: Arc<Fence>,
    /// `None` before the master has started, and after [`Masters::take_handle`] has taken the handle.
    handle: Option<JobHandle>,
}

impl Masters {
    /// Registers a master that is being started, and returns its fence.
    pub(crate) fn register_starting(&mut self, job: JobId, id: MasterId) -> Arc<Fence> {
        debug_assert!(self.get(job).is_none(), "job {job} has a master already");
        let fence: Arc<Fence> = Arc::default();
        self.0.insert(job, Master { id, fence: fence.clone(), handle: None });
        fence
    }

    /// Stores a started master, or abandons it if it was replaced in the meantime.
    pub(crate) fn on_started(&mut self, job: JobId, id: MasterId, mut started: StartedMaster) {
        if let Some(master) = self.0.get_mut(&job).filter(|master| master.id == id) {
            master.handle = started.0.take();
        }
    }

    /// A job's master, if it runs.
    pub(crate) fn get(&self, job: JobId) -> Option<&JobHandle> {
        self.0.get(&job)?.handle.as_ref()
    }

    pub(crate) fn running(&self) -> impl Iterator<Item = &JobHandle> {
        self.0.values().filter_map(|master| master.handle.as_ref())
    }

    /// Takes the handle of a terminating master, for the caller to wait on. The fence stays registered,
    /// because the master's last write may block until the fence is closed.
    pub(crate) fn take_handle(&mut self, job: JobId) -> Option<JobHandle> {
        self.0.get_mut(&job)?.handle.take()
    }

    /// Abandons and fences a job's master, if any. Returns its handle for the caller to wait on.
    pub(crate) fn replace(&mut self, job: JobId) -> Option<JobHandle> {
        let Master { fence, handle, .. } = self.0.remove(&job)?;
        if let Some(master) = &handle {
            master.abandon();
        }
        fence.close();
        handle
    }

    /// Abandons all masters. Their tasks keep running.
    pub(crate) fn abandon(mut self) {
        let jobs: Vec<JobId> = self.0.keys().copied().collect();
        jobs.into_iter().for_each(|job| drop(self.replace(job)));
    }
}
