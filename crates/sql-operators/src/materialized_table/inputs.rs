//! Records which versions of its input tables each checkpoint of a derived table reflects.
//!
//! The job's table sources write the record and its first shard reads it. They are subtask 0 of their
//! vertices, so they run in the same process. The record is not checkpointed: a restored table reflects
//! unknown versions until its next checkpoint.

use std::fmt;
use std::sync::{Arc, OnceLock};

use parking_lot::{Mutex, MutexGuard};
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_queryable::TableName;
use streamkeeper_queryable::versions::InputVersions;

use super::resumable::ResumableSubscriber;

/// The materialized tables whose changes a job reads, one entry per source.
#[derive(Default)]
pub struct FollowedTables {
    sources: Mutex<Vec<FollowedTable>>,
    subscriber: OnceLock<Arc<dyn ResumableSubscriber>>,
}

impl fmt::Debug for FollowedTables {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("FollowedTables").field(&self.sources).finish()
    }
}

#[derive(Debug)]
struct FollowedTable {
    name: TableName,
    /// The source's latest barrier, and the versions that it had emitted by then.
    last_barrier: Option<(CheckpointId, InputVersions)>,
}

impl FollowedTables {
    fn lock(&self) -> MutexGuard<'_, Vec<FollowedTable>> {
        self.sources.lock()
    }

    /// Sets the subscriber of a job that has one source, before the job starts.
    pub fn set_subscriber(&self, subscriber: Arc<dyn ResumableSubscriber>) {
        debug_assert_eq!(self.lock().len(), 1);
        self.subscriber.get_or_init(|| subscriber);
    }

    pub(super) fn subscriber(&self) -> Option<&dyn ResumableSubscriber> {
        self.subscriber.get().map(Arc::as_ref)
    }

    /// Adds a source while the job is planned, and returns its index.
    pub fn add(&self, name: TableName) -> usize {
        let mut sources = self.lock();
        sources.push(FollowedTable { name, last_barrier: None });
        sources.len() - 1
    }

    /// Records a source's versions at a barrier. `None` means that the source is between two versions.
    pub(super) fn record(&self, source: usize, checkpoint: CheckpointId, versions: Option<InputVersions>) {
        self.lock()[source].last_barrier = versions.map(|versions| (checkpoint, versions));
    }

    /// The versions that a checkpoint reflects, after all sources have passed its barrier.
    pub(super) fn versions_at(&self, checkpoint: CheckpointId) -> InputVersions {
        let versions_of = |source: &FollowedTable| match &source.last_barrier {
            Some((at, versions)) if *at == checkpoint => versions.clone(),
            _ => vec![(source.name.clone(), None)],
        };
        let mut all = InputVersions::new();
        for input in self.lock().iter().flat_map(versions_of) {
            if !all.contains(&input) {
                all.push(input);
            }
        }
        all
    }
}
