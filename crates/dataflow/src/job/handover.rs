//! The state of a job that is in no checkpoint, and must outlive its master.
//!
//! A move, a rescale or a reconnect replaces the master. The owner of the job passes the same [`Handover`] to each.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;

use super::StartMode;
use super::cleaner::BackgroundCleaner;
use super::master_snapshot::MasterSnapshot;
use crate::api::committer::Committer;
use crate::base::ids::CheckpointId;
use crate::base::time::Timestamp;
use crate::graph::JobGraph;
use crate::restart::{RestartStrategy, RestartTracker};

/// The state that the successive masters of a job share.
#[derive(Debug, Clone, Default)]
pub struct Handover(Arc<Mutex<SharedState>>);

#[derive(Debug, Default)]
struct SharedState {
    /// The failures that count towards the restart strategy's limit and backoff.
    restarts: Option<RestartTracker>,
    /// The id and path of the latest completed savepoint.
    savepoint: Option<(CheckpointId, String)>,
    /// The checkpoints that are exempt from retention. The stored checkpoint pointer may not list them yet.
    pinned: BTreeSet<CheckpointId>,
    /// The master's own state (such as split enumerators) in the newest checkpoint that is known to be
    /// confirmed.
    snapshot: Option<Arc<MasterSnapshot>>,
    /// The initial states of the enumerators whose start position depends on time, by id.
    start_positions: BTreeMap<String, Vec<u8>>,
    committers: NamespaceCommitters,
    cleaner: Arc<BackgroundCleaner>,
}

/// A committer for each output namespace in which this or an earlier version of the job may have pending
/// output.
#[derive(Default)]
struct NamespaceCommitters(BTreeMap<String, Arc<dyn Committer>>);

impl std::fmt::Debug for NamespaceCommitters {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}

impl Handover {
    /// The cleaner that repeats the job's cleanups.
    pub fn cleaner(&self) -> Arc<BackgroundCleaner> {
        Arc::clone(&self.0.lock().cleaner)
    }

    /// Clears the failure history, for a new version of the job.
    pub fn reset_restarts(&self) {
        self.0.lock().restarts = None;
    }

    /// The id of the savepoint at `path`, if it is the latest completed one.
    pub fn completed_savepoint(&self, path: &Path) -> Option<CheckpointId> {
        let (checkpoint, latest) = self.savepoint_after(None)?;
        (Path::new(&latest) == path).then_some(checkpoint)
    }

    /// Records that a savepoint is complete.
    pub fn record_savepoint(&self, checkpoint: CheckpointId, path: &str) {
        self.0.lock().savepoint = Some((checkpoint, path.to_owned()));
    }

    /// Records the master's own state in a checkpoint, unless that of a later checkpoint is already recorded.
    pub fn record_snapshot(&self, snapshot: Arc<MasterSnapshot>) {
        let recorded = &mut self.0.lock().snapshot;
        if recorded.as_ref().is_none_or(|recorded| recorded.checkpoint <= snapshot.checkpoint) {
            *recorded = Some(snapshot);
        }
    }

    /// The snapshot from which a master can start in mode `begin` without reading checkpoint storage, if any.
    pub fn snapshot_for(&self, graph: &JobGraph, begin: &StartMode) -> Option<Arc<MasterSnapshot>> {
        let StartMode::Adopt { retained, adoption } = begin else { return None };
        let snapshot = self.0.lock().snapshot.clone()?;
        snapshot.suffices_for(graph, *retained.last()?, adoption).then_some(snapshot)
    }

    /// Returns the savepoint that completed after the checkpoint `latest`, if any. The savepoint's output is
    /// not committed yet.
    pub(super) fn savepoint_after(&self, latest: Option<CheckpointId>) -> Option<(CheckpointId, String)> {
        self.0.lock().savepoint.clone().filter(|(savepoint, _)| Some(*savepoint) > latest)
    }

    /// Records a failure. Returns the restart delay, or `None` to fail the job.
    pub(super) fn on_failure(&self, strategy: &RestartStrategy, now_ms: Timestamp) -> Option<i64> {
        self.0.lock().restarts.get_or_insert_with(|| RestartTracker::new(strategy.clone())).on_failure(now_ms)
    }

    /// Returns the first state that was passed with this id.
    pub(super) fn pin_start_position(&self, id: &str, state: Vec<u8>) -> Vec<u8> {
        self.0.lock().start_positions.entry(id.to_owned()).or_insert(state).clone()
    }

    /// Retains the committers that have an output namespace, for a later version of the job that lacks it.
    pub(super) fn record_committers(&self, graph: &JobGraph) {
        let recorded = &mut self.0.lock().committers.0;
        for (_, committer) in graph.vertices.iter().flat_map(|vertex| &vertex.committers) {
            if let Some(namespace) = committer.output_namespace() {
                recorded.insert(namespace.to_owned(), Arc::clone(committer));
            }
        }
    }

    /// Removes and returns the committers of the namespaces that the job no longer uses.
    pub(super) fn take_committers(&self, is_unused: impl Fn(&str) -> bool) -> Vec<Arc<dyn Committer>> {
        let recorded = &mut self.0.lock().committers.0;
        let unused = Vec::from_iter(recorded.keys().filter(|namespace| is_unused(namespace)).cloned());
        unused.iter().filter_map(|namespace| recorded.remove(namespace)).collect()
    }

    /// Exempts checkpoints from retention, and returns all that are exempt.
    pub(super) fn pin(&self, checkpoints: &[CheckpointId]) -> Vec<CheckpointId> {
        let pinned = &mut self.0.lock().pinned;
        pinned.extend(checkpoints);
        pinned.iter().copied().collect()
    }
}
