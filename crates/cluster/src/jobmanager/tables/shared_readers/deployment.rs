//! Submits, upgrades and retires the jobs of shared readers, so that they match the registry.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use streamkeeper_cluster_common::error::{Error, Result};
use streamkeeper_coordination::intents::IntentKind;
use streamkeeper_coordination::jobs::{JobKind, JobRole, JobSpec};
use streamkeeper_dataflow::base::fault;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::checkpoint::storage::CheckpointStorage;
use streamkeeper_dataflow::config::CHECKPOINT_INTERVAL;
use streamkeeper_dataflow::config::Choice;
use streamkeeper_diagnostics::warn;

use super::observation::{ReaderState, deployed_copies};
use crate::jobmanager::changes::slot_releases::ReleaseCondition;
use crate::jobmanager::documents::desired::UpgradeRequest;
use crate::jobmanager::handle::JobManagerHandle;
use crate::plan_version::{CONFIG_KEY, generations, store_generations};
use crate::tables::generation;
use crate::tables::reader_registry::{Extension, REGISTRY_NAME, ReaderRegistry, SharedReader};

/// The settings that override the cluster's defaults in the job of a reader.
const SETTINGS: [(&str, &str); 7] = [
    ("parallelism.default", "1"),
    ("job.autoscaler.enabled", "false"),
    ("execution.runtime-mode", "streaming"),
    ("execution.checkpointing.min-pause", "10 ms"),
    ("restart-strategy.type", "exponential-delay"),
    ("restart-strategy.exponential-delay.initial-backoff", "500 ms"),
    ("restart-strategy.exponential-delay.max-backoff", "10 s"),
];

/// The registry as ZooKeeper stores it.
#[derive(Default)]
pub(super) struct StoredRegistry {
    pub(super) registry: ReaderRegistry,
    version: Option<i32>,
}

impl StoredRegistry {
    pub(super) fn read(handle: &JobManagerHandle) -> Result<Self> {
        let stored = handle.intents(IntentKind::SharedReaders)?.remove(REGISTRY_NAME);
        Ok(stored
            .map(|stored| Self { registry: stored.value, version: Some(stored.version) })
            .unwrap_or_default())
    }

    pub(super) fn write(&mut self, handle: &JobManagerHandle, registry: ReaderRegistry) -> Result<()> {
        if registry != self.registry {
            handle.write_intent(IntentKind::SharedReaders, REGISTRY_NAME, &registry, self.version)?;
            fault::point("readers-stored");
            *self = Self { registry, version: Some(self.version.map_or(0, |version| version + 1)) };
        }
        Ok(())
    }

    fn update(&mut self, handle: &JobManagerHandle, change: impl FnOnce(&mut ReaderRegistry)) -> Result<()> {
        let mut registry = self.registry.clone();
        change(&mut registry);
        self.write(handle, registry)
    }
}

fn checkpoint_interval(reader: &SharedReader) -> String {
    format!("{} ms", reader.checkpoint_interval_ms)
}

impl JobManagerHandle {
    /// Starts the next change of a reader's job, if it needs one.
    pub(super) fn deploy_reader(
        &self,
        job: JobId,
        state: ReaderState,
        stored: &mut StoredRegistry,
    ) -> Result<()> {
        let Some(reader) = stored.registry.readers.get(&job) else { return Ok(()) };
        let current = match state {
            ReaderState::Changing => return Ok(()),
            ReaderState::Unsubmitted => None,
            ReaderState::Stable(spec) => Some(*spec),
        };
        let deployed = current.as_ref().map(deployed_copies).unwrap_or_default();
        let copies = stored.registry.next_copies(job, &deployed);
        let added = &copies - &deployed;

        let started = match current {
            None => self.submit_reader(job, &copies, stored),
            // The job may have no checkpoint to upgrade from before its first snapshot has ended.
            Some(_) if reader.ready.is_empty() => return Ok(()),
            Some(current) => {
                let has_interval =
                    current.configuration.get(CHECKPOINT_INTERVAL) == Some(&checkpoint_interval(reader));
                if copies == deployed && has_interval {
                    return Ok(());
                }
                self.upgrade_reader(job, &current, &copies, stored)
            }
        };
        fault::point("reader-deployed");
        match started {
            Err(Error::InvalidJob { reason, .. }) if !added.is_empty() => {
                stored.update(self, |registry| self.fail_copies(job, &added, &reason.to_string(), registry))
            }
            started => started,
        }
    }

    fn reader_spec(&self, job: JobId, reader: &SharedReader, copies: &BTreeSet<usize>) -> Result<JobSpec> {
        let mut spec = JobSpec {
            name: format!("shared reader {}", reader.connection.description),
            kind: JobKind::Sql,
            configuration: SETTINGS.map(|(key, value)| (key.to_owned(), value.to_owned())).into(),
            ..JobSpec::default()
        };
        spec.configuration.insert(CHECKPOINT_INTERVAL.to_owned(), checkpoint_interval(reader));
        spec.configuration.extend(reader.settings.clone());
        // A registry that 0.3.0 stored names a plan version, but the reader's state decides it.
        spec.configuration.remove(CONFIG_KEY);

        let sql = self.planner().sql().map_err(|error| Error::invalid_job(spec.name.clone(), error))?;
        let mut numbers = BTreeMap::new();
        for number in copies {
            let copy = &reader.copies[number];
            let name = format!("{}_{number}", copy.table);
            spec.statements.push(sql.declare_copy(&name, copy, &reader.connection));
            numbers.insert(name, *number);
        }
        spec.details.role = JobRole::SharedReader { copies: numbers };
        generation::derive_from(&mut spec, job);
        Ok(spec)
    }

    fn submit_reader(&self, job: JobId, copies: &BTreeSet<usize>, stored: &mut StoredRegistry) -> Result<()> {
        let spec = self.reader_spec(job, &stored.registry.readers[&job], copies)?;
        let slots = self.slots_of(&self.planner().resolve(spec.clone()))?;
        stored.update(self, |registry| registry.reader_mut(job).slots = slots)?;
        self.submit(job, spec).map(drop)
    }

    /// Removes copies, and adds others through a backfill, during which the job keeps serving.
    fn upgrade_reader(
        &self,
        job: JobId,
        current: &JobSpec,
        copies: &BTreeSet<usize>,
        stored: &mut StoredRegistry,
    ) -> Result<()> {
        let id = JobId::random().to_string();
        let mut spec = self.reader_spec(job, &stored.registry.readers[&job], copies)?;
        // Keep the defaults of the first leader, because another time zone would backfill every copy.
        spec.configuration = current.configuration.clone().into_iter().chain(spec.configuration).collect();
        let request =
            UpgradeRequest { id: id.clone(), spec, parallelism: 0, savepoint_directory: PathBuf::new() };
        let mut planned = self.plan_upgrade(job, request, Choice::Automatic)?;

        // A removed copy never returns, so the spec need not remember it.
        let mut history = generations(&planned.request.spec);
        history.former_targets.clear();
        store_generations(&mut planned.request.spec, &history);

        let added = copies - &deployed_copies(current);
        stored.update(self, |registry| {
            registry.reader_mut(job).extension = Some(Extension { upgrade: id, copies: added });
        })?;
        if !self.begin_upgrade(job, &planned)? {
            self.request_upgrade(job, planned.current.as_ref(), planned.request)?;
        }
        Ok(())
    }

    /// Cancels a retired reader. Once it has ended, releases its slots and its checkpoints.
    pub(super) fn retire_reader(&self, job: JobId, stored: &mut StoredRegistry) -> Result<()> {
        self.cancel_backfill(job)?;
        if let Some(documents) = self.read_job_documents(job)? {
            let Some(result) = documents.result else { return self.cancel(job) };

            let mut slots = stored.registry.retired[&job].clone();
            if let Some(spec) = self.spec_of(job)? {
                slots.extend(self.slots_of(&spec)?);
            }
            self.schedule_releases(&slots, &ReleaseCondition::Unused)?;

            let pointer = result.value.checkpoint;
            if !pointer.retained.is_empty() {
                match CheckpointStorage::unchecked(Path::new(&pointer.directory), &pointer.chain_id) {
                    Ok(storage) => storage.delete_after_end(&pointer.retained, &[], false),
                    Err(error) => warn!(Growth, "cannot delete the checkpoints of job {job}: {error}"),
                }
            }
        } else {
            self.schedule_releases(&stored.registry.retired[&job], &ReleaseCondition::Unused)?;
        }
        stored.update(self, |registry| drop(registry.retired.remove(&job)))
    }
}
