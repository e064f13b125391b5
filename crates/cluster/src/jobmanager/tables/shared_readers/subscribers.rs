//! Finds the refresh jobs that subscribe to shared readers, and marks their tables as stale during a repair.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use streamkeeper_cluster_common::error::Result;
use streamkeeper_coordination::catalog::Catalog;
use streamkeeper_coordination::jobs::{JobSpec, JobsView};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::config::CHECKPOINT_INTERVAL;
use streamkeeper_diagnostics::warn;
use streamkeeper_queryable::TableName;

use crate::jobmanager::documents::retained_spec;
use crate::jobmanager::handle::JobManagerHandle;
use crate::spec_details::duration_setting;
use crate::tables::reader_registry::{ReaderRegistry, Subscriber};
use crate::tables::{Staleness, TableDetails, is_materialized, subscriptions};

/// The delay before a job that could not be planned is planned again.
const RETRY_DELAY: Duration = Duration::from_secs(5);

const CHECKPOINT_DIRECTORY_KEY: &str = "execution.checkpointing.dir";

/// The refresh jobs that the catalog references, by subscriber id.
#[derive(Default)]
pub(super) struct Subscribers {
    /// The catalog and the jobs at the last complete update.
    inputs: Option<(Weak<Catalog>, Weak<JobsView>)>,
    planned: BTreeMap<String, Subscriber>,
    /// The jobs that could not be planned. They keep their subscriptions.
    failed_at: BTreeMap<String, Instant>,
    tables: Vec<ServedTable>,
}

/// A materialized table, as of the last update.
struct ServedTable {
    name: TableName,
    version: i32,
    subscriber: String,
    is_marked: bool,
}

impl Subscribers {
    pub(super) fn awaits_retry(&self) -> bool {
        !self.failed_at.is_empty()
    }

    pub(super) fn update(&mut self, handle: &JobManagerHandle, jobs: &Arc<JobsView>) -> Result<()> {
        let catalog = handle.catalog()?;
        let inputs = (Arc::downgrade(&catalog), Arc::downgrade(jobs));
        if self.inputs.as_ref().is_some_and(|last| last.0.ptr_eq(&inputs.0) && last.1.ptr_eq(&inputs.1)) {
            return Ok(());
        }

        let mut referenced = BTreeSet::new();
        self.tables.clear();
        self.failed_at.retain(|_, at| at.elapsed() < RETRY_DELAY);
        for (database, name, object) in
            catalog.objects().filter(|(.., object)| is_materialized(&object.value))
        {
            let details = TableDetails::from_object(&object.value).unwrap_or_default();
            for job in details.jobs() {
                let Some(subscriber) = self.add_job(handle, jobs, job)? else { continue };
                referenced.insert(subscriber.clone());
                if details.jobs().next() == Some(job) {
                    let name = TableName { database: database.to_owned(), name: name.to_owned() };
                    let is_marked = details.repair.is_some();
                    self.tables.push(ServedTable { name, version: object.version, subscriber, is_marked });
                }
            }
        }

        self.planned.retain(|id, _| referenced.contains(id));
        self.inputs = self.failed_at.is_empty().then_some(inputs);
        Ok(())
    }

    /// Returns the job's subscriber id. A job that has ended keeps its subscriptions for a RESUME.
    fn add_job(&mut self, handle: &JobManagerHandle, jobs: &JobsView, job: JobId) -> Result<Option<String>> {
        let documents = jobs.job(&job.to_string());
        if let Some(spec) = documents.and_then(|documents| documents.spec.as_ref()) {
            return Ok(self.add_spec(handle, &spec.value));
        }
        let spec = match documents.and_then(|documents| documents.result.as_ref()) {
            Some(result) => retained_spec::load(&result.value),
            // The view of the jobs can lag behind the catalog.
            None => handle.spec_of(job)?,
        };
        Ok(spec.and_then(|spec| self.add_spec(handle, &spec)))
    }

    fn add_spec(&mut self, handle: &JobManagerHandle, spec: &JobSpec) -> Option<String> {
        let id = subscriptions::subscriber_of(spec)?.to_owned();
        if self.planned.contains_key(&id) || self.failed_at.contains_key(&id) {
            return Some(id);
        }

        match handle.planner().plan(spec) {
            Ok(plan) => {
                let subscriber = Subscriber {
                    requests: plan.subscriptions,
                    rereads: subscriptions::rereads(spec),
                    checkpoint_interval_ms: duration_setting(spec, CHECKPOINT_INTERVAL).as_millis().max(1)
                        as u64,
                    settings: inherited_settings(spec),
                };
                self.planned.insert(id.clone(), subscriber);
            }
            Err(error) => {
                warn!(Retry, "cannot determine the CDC tables of {}: {error}", spec.name);
                self.failed_at.insert(id.clone(), Instant::now());
            }
        }
        Some(id)
    }

    /// Adds the new subscribers before it removes the old ones, so that a job's successor finds its copies.
    pub(super) fn assign(&self, registry: &mut ReaderRegistry, now_ms: i64) {
        for (id, subscriber) in &self.planned {
            registry.subscribe(id, subscriber, now_ms);
        }
        registry.retain_subscribers(|id| self.planned.contains_key(id) || self.failed_at.contains_key(id));
        registry.mark_served();
    }

    /// Records in the catalog which tables wait for a new snapshot.
    pub(super) fn mark_repairs(&self, handle: &JobManagerHandle, registry: &ReaderRegistry) -> Result<()> {
        let repairs = registry.repairs();
        for table in &self.tables {
            let repair = repairs.get(table.subscriber.as_str());
            if repair.is_some() != table.is_marked {
                let staleness = repair.map(|(cause, since_ms)| Staleness {
                    reason: format!("its shared reader takes a new snapshot, after this error: {cause}"),
                    frozen_ms: u64::try_from(*since_ms).ok(),
                });
                handle.mark_table(&table.name, table.version, |details| details.repair = staleness)?;
            }
        }
        Ok(())
    }
}

/// The settings that a new reader takes from its first subscriber.
fn inherited_settings(spec: &JobSpec) -> BTreeMap<String, String> {
    let mut settings = spec.configuration.clone();
    settings.retain(|key, _| key == CHECKPOINT_DIRECTORY_KEY);
    settings
}
