//! Observes the job of a shared reader, and records which of its copies are ready, and which have failed.

use std::collections::BTreeSet;

use streamkeeper_cluster_common::error::Result;
use streamkeeper_cluster_common::journal::{JournalEntry, Kind};
use streamkeeper_cluster_common::time::now_ms;
use streamkeeper_coordination::jobs::{Job, JobRole, JobSpec, JobsView};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_diagnostics::warn;
use streamkeeper_queryable::{ExpectedSchema, ShardError, ShardQuery};

use crate::jobmanager::changes::backfill::BackfillProgress;
use crate::jobmanager::documents::desired::last_upgrade;
use crate::jobmanager::handle::JobManagerHandle;
use crate::jobmanager::tables::supervisor::describe_ending;
use crate::tables::reader_registry::{Extension, ReaderRegistry};

/// A job keeps restarting if this many attempts have failed within [`RESTART_WINDOW_MS`].
const MIN_FAILED_ATTEMPTS: usize = 2;
const RESTART_WINDOW_MS: i64 = 300_000;

/// An older failure is not the reason why a job is starting.
const RECENT_FAILURE_MS: i64 = 5_000;

/// After this long, a probe skips the remaining copies of a job that does not respond.
const PROBE_TIMEOUT_MS: i64 = 1_000;

/// The state of a reader's job.
pub(super) enum ReaderState {
    Unsubmitted,
    /// It is being upgraded or replaced.
    Changing,
    /// It runs this version.
    Stable(Box<JobSpec>),
}

pub(super) fn deployed_copies(spec: &JobSpec) -> BTreeSet<usize> {
    match spec.role() {
        JobRole::SharedReader { copies } => copies.values().copied().collect(),
        _ => BTreeSet::new(),
    }
}

impl JobManagerHandle {
    pub(super) fn observe_reader(
        &self,
        job: JobId,
        jobs: &JobsView,
        registry: &mut ReaderRegistry,
    ) -> Result<ReaderState> {
        let was_settled = registry.readers[&job].is_settled();
        let is_extending = match registry.readers[&job].extension.clone() {
            Some(extension) => self.observe_extension(job, &extension, registry)?,
            None => false,
        };

        let reader = &registry.readers[&job];
        let documents = match jobs.job(&job.to_string()) {
            Some(cached) if was_settled => Some(Job::clone(cached)),
            _ => self.read_job_documents(job)?,
        };
        if documents.is_none() && reader.ready.is_empty() {
            return Ok(ReaderState::Unsubmitted);
        }
        let Some(live @ Job { spec: Some(spec), result: None, .. }) = &documents else {
            self.replace_ended_reader(job, documents.as_ref(), registry)?;
            return Ok(ReaderState::Changing);
        };

        let deployed = deployed_copies(&spec.value);
        let complete = self.probe_copies(job, (job, live), &deployed, registry);
        let is_changing = is_extending || last_upgrade(live).is_some_and(|upgrade| !upgrade.has_ended());
        let reader = registry.reader_mut(job);
        reader.problem = self.restart_cause(job, reader.problem.as_ref())?;
        reader.ready.extend(complete);

        // An unwanted snapshot may never end, and a job without ready copies has nothing to preserve.
        if reader.ready.is_empty()
            && !is_changing
            && deployed.iter().any(|copy| !reader.copies.contains_key(copy))
        {
            registry.replace_job(job);
            return Ok(ReaderState::Changing);
        }
        Ok(if is_changing {
            ReaderState::Changing
        } else {
            ReaderState::Stable(Box::new(spec.value.clone()))
        })
    }

    fn replace_ended_reader(
        &self,
        job: JobId,
        ended: Option<&Job>,
        registry: &mut ReaderRegistry,
    ) -> Result<()> {
        let ending = ended.map_or_else(|| "has disappeared".to_owned(), describe_ending);
        let mut lost = registry.readers[&job].ready.clone();
        match self.spec_of(job)? {
            Some(spec) => lost.extend(deployed_copies(&spec)),
            None => lost.extend(registry.readers[&job].copies.keys()),
        }
        self.fail_copies(job, &lost, &format!("job {job} {ending}"), registry);
        registry.replace_job(job);
        Ok(())
    }

    /// Follows the backfill that adds copies. Returns whether it is still in progress.
    fn observe_extension(
        &self,
        job: JobId,
        extension: &Extension,
        registry: &mut ReaderRegistry,
    ) -> Result<bool> {
        let is_wanted = |registry: &ReaderRegistry| {
            extension.copies.iter().all(|copy| registry.readers[&job].copies.contains_key(copy))
        };
        match self.backfill_progress(job, &extension.upgrade)? {
            BackfillProgress::Filling(_) if !is_wanted(registry) => drop(self.cancel_backfill(job)?),
            BackfillProgress::Filling(shadow) => {
                if let Some(documents) = self.read_job_documents(shadow)? {
                    self.probe_copies(job, (shadow, &documents), &extension.copies, registry);
                }
            }
            BackfillProgress::Ending => {}
            BackfillProgress::Ended(failure) => {
                if let Some(cause) = failure
                    && is_wanted(registry)
                {
                    self.fail_copies(job, &extension.copies, &cause, registry);
                }
                registry.reader_mut(job).extension = None;
            }
        }
        Ok(registry.readers[&job].extension.is_some())
    }

    /// Discards the failed ones of a reader's `copies`, and returns the complete ones. `host` is the reader's job or
    /// its shadow job.
    fn probe_copies(
        &self,
        job: JobId,
        host: (JobId, &Job),
        copies: &BTreeSet<usize>,
        registry: &mut ReaderRegistry,
    ) -> Vec<usize> {
        let wanted = copies.iter().filter(|copy| registry.readers[&job].copies.contains_key(copy));
        let wanted = Vec::from_iter(wanted.copied());
        // A job that is starting or restarting does not respond, and is probed again later.
        let Ok(location) = self.directory().locate_copies(host.0, host.1, wanted.clone()) else {
            return Vec::new();
        };
        let is_complete = |shard: usize| -> std::result::Result<bool, ShardError> {
            let mut response = location.ask(shard, &ExpectedSchema::default(), ShardQuery::Status)?;
            response.head()?;
            let latest = response.details().and_then(|details| details.versions.first());
            let is_committed_state = latest.is_some_and(|version| version.inputs.is_empty());
            response.read(&mut |_| true).map(|()| is_committed_state)
        };

        let started_ms = now_ms();
        let mut complete = Vec::new();
        for (shard, copy) in wanted.into_iter().enumerate() {
            match is_complete(shard) {
                Ok(true) => complete.push(copy),
                Err(ShardError::Gone(cause)) => {
                    self.fail_copies(job, &[copy].into(), &cause.to_string(), registry)
                }
                Err(_) if now_ms() - started_ms > PROBE_TIMEOUT_MS => break,
                Ok(false) | Err(_) => {}
            }
        }
        complete
    }

    pub(super) fn fail_copies(
        &self,
        job: JobId,
        copies: &BTreeSet<usize>,
        cause: &str,
        registry: &mut ReaderRegistry,
    ) {
        let definitions = copies.iter().filter_map(|copy| registry.readers[&job].copies.get(copy));
        let tables = BTreeSet::from_iter(definitions.map(|copy| copy.table.as_str()));
        let reason = format!("discards its copies of {tables:?}: {cause}");
        warn!(Retry, "the shared reader {job} {reason}");
        let entry = JournalEntry::new(Kind::Request).job(job).actor("leader").subject("shared reader");
        self.journal().record(entry.reason(reason));

        for copy in copies {
            registry.fail_copy(job, *copy, cause, now_ms());
        }
    }

    /// The error with which a job keeps restarting, if it does. A `known` problem lasts until the job has recovered.
    fn restart_cause(&self, job: JobId, known: Option<&String>) -> Result<Option<String>> {
        let Some(view) = self.job(job)? else { return Ok(known.cloned()) };
        let Some(last) = view.failures.entries.back() else { return Ok(None) };

        let repeats = view.failures.entries.iter().filter(|failure| {
            failure.message == last.message && last.at_ms - failure.at_ms < RESTART_WINDOW_MS
        });
        let attempts = BTreeSet::from_iter(repeats.filter_map(|failure| Some(failure.task.as_ref()?.2)));
        let is_new = attempts.len() >= MIN_FAILED_ATTEMPTS && now_ms() - last.at_ms < RECENT_FAILURE_MS;
        if (is_new || known.is_some()) && !self.has_recovered(job)? {
            return Ok(Some(last.message.clone()));
        }
        Ok(None)
    }
}
