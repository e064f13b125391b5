//! Runs one [shared reader](crate::tables::subscriptions) for each database that materialized tables read.
//!
//! No statement starts or stops a reader. The leader derives them from the jobs that the catalog references:
//!
//! - `subscribers`: what those jobs need, and which of their tables are stale
//! - `observation`: updates the [registry](crate::tables::reader_registry) from the state of the readers' jobs
//! - `deployment`: submits, upgrades and retires those jobs
//!
//! Invariant: a decision is stored before it is executed, and every step can be repeated by the next leader.

mod deployment;
mod observation;
mod subscribers;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use streamkeeper_cluster_common::error::Result;
use streamkeeper_cluster_common::time::now_ms;
use streamkeeper_coordination::intents::IntentKind;
use streamkeeper_coordination::jobs::JobsView;
use streamkeeper_dataflow::base::job_id::JobId;

use self::deployment::StoredRegistry;
use self::subscribers::Subscribers;
use crate::jobmanager::handle::JobManagerHandle;
use crate::plan_version::generations;
use crate::tables::reader_registry::ReaderRegistry;

/// How often a reader is checked while all its copies are ready.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The supervisor's state between checks, cached only to avoid redundant work.
#[derive(Default)]
pub(crate) struct ReaderSupervisor {
    stored: Option<StoredRegistry>,
    subscribers: Subscribers,
    checked_at: BTreeMap<JobId, Instant>,
}

impl ReaderSupervisor {
    pub(crate) fn has_work(&self) -> bool {
        let has_readers = |stored: &StoredRegistry| {
            !stored.registry.readers.is_empty() || !stored.registry.retired.is_empty()
        };
        self.stored.as_ref().is_some_and(has_readers) || self.subscribers.awaits_retry()
    }

    /// Advances all readers. An error in one does not affect the others.
    pub(crate) fn check(&mut self, handle: &JobManagerHandle) -> Result<()> {
        let Some(jobs) = handle.job_documents()? else { return Ok(()) };
        let is_outdated = handle.are_intents_due(IntentKind::SharedReaders)?;
        let stored = match &mut self.stored {
            Some(stored) if !is_outdated => stored,
            outdated => outdated.insert(StoredRegistry::read(handle)?),
        };
        self.subscribers.update(handle, &jobs)?;

        let mut registry = stored.registry.clone();
        let mut result = Ok(());
        let mut observed = BTreeMap::new();
        self.checked_at.retain(|_, at| at.elapsed() < IDLE_CHECK_INTERVAL);
        for (job, reader) in &stored.registry.readers {
            if reader.is_settled() && self.checked_at.contains_key(job) {
                continue;
            }
            self.checked_at.insert(*job, Instant::now());
            match handle.observe_reader(*job, &jobs, &mut registry) {
                Ok(state) => drop(observed.insert(*job, state)),
                Err(error) => result = Err(error),
            }
        }

        self.subscribers.assign(&mut registry, now_ms());
        retire_unknown_readers(&jobs, &mut registry);
        stored.write(handle, registry)?;

        for (job, state) in observed {
            result = handle.deploy_reader(job, state, stored).and(result);
        }
        for job in Vec::from_iter(stored.registry.retired.keys().copied()) {
            result = handle.retire_reader(job, stored).and(result);
        }
        self.subscribers.mark_repairs(handle, &stored.registry).and(result)
    }
}

/// Retires the readers that a rerun, a backfill or a deposed leader has started.
fn retire_unknown_readers(jobs: &JobsView, registry: &mut ReaderRegistry) {
    for (id, documents) in jobs.live() {
        let (Some(spec), Ok(job)) = (&documents.spec, id.parse()) else { continue };
        if !registry.readers.contains_key(&job)
            && spec.value.role().is_shared_reader()
            && !generations(&spec.value).is_shadow()
        {
            registry.retired.entry(job).or_default();
        }
    }
}
