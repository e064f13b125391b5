//! The leader's periodic maintenance of materialized tables:
//!
//! - A job that recomputes a table becomes the shadow job of a [backfill](super::backfill).
//! - A serving job that fails is replaced by a suspended job, which serves its last checkpoint.
//! - A plain table's job that has ended is replaced by one that restores its rows.
//! - A new leader retires the jobs that its predecessor has replaced, but not cancelled.
//! - If the catalog does not record a table's input tables, they are added.
//!
//! Invariant: each step is one conditional write of the table's catalog object, and all progress is in that
//! object. A concurrent statement or a new leader therefore loses nothing.

use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError, Weak};
use std::time::{Duration, Instant};

use streamkeeper_cluster_common::error::Result;
use streamkeeper_coordination::catalog::{Catalog, CatalogObject, Change};
use streamkeeper_coordination::jobs::{Job, JobState, JobsView};
use streamkeeper_dataflow::backend::queryable::TableName;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::config::RECOVERY_PATH;

use super::documents::retained_spec;
use super::handle::JobManagerHandle;
use super::tables::NextRefreshJob;
use crate::tables::{RefreshAction, RefreshRequest, Staleness, TableDetails, TableMarker, plain};

/// The delay before a table whose maintenance has failed is tried again.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Maximum length of a job's error in the catalog.
const MAX_ERROR_CHARS: usize = 1_000;

/// The supervisor's state between checks, cached only to avoid redundant work.
#[derive(Default)]
pub(super) struct TableSupervisor {
    /// The catalog and the jobs at the last check that left nothing to do.
    last_idle_inputs: Option<(Weak<Catalog>, Weak<JobsView>)>,
    failed_at: BTreeMap<TableName, Instant>,
    /// The epoch in which the replaced jobs were last retired.
    swept_epoch: Option<u64>,
}

/// A table's catalog object, at the version that was read.
pub(super) struct TableEntry<'a> {
    pub(super) name: TableName,
    pub(super) object: &'a CatalogObject,
    pub(super) version: i32,
    pub(super) details: TableDetails,
}

impl TableSupervisor {
    /// Runs any maintenance that the tables need. An error in one table does not affect the others.
    pub(super) fn check(&mut self, handle: &JobManagerHandle) -> Result<()> {
        let Some(jobs) = handle.job_documents()? else { return Ok(()) };
        let catalog = handle.catalog()?;
        let inputs = (Arc::downgrade(&catalog), Arc::downgrade(&jobs));
        if self
            .last_idle_inputs
            .as_ref()
            .is_some_and(|last| last.0.ptr_eq(&inputs.0) && last.1.ptr_eq(&inputs.1))
        {
            return Ok(());
        }

        let epoch = handle.leader()?.map(|leader| leader.epoch);
        if std::mem::replace(&mut self.swept_epoch, epoch) != epoch {
            handle.retire_replaced_jobs(&catalog, &jobs);
        }

        self.failed_at.retain(|_, at| at.elapsed() < RETRY_DELAY);
        let mut result = Ok(());
        for (database, name, object) in catalog.objects() {
            let Some(details) = TableDetails::from_object(&object.value) else { continue };
            let name = TableName { database: database.to_owned(), name: name.to_owned() };
            let table = TableEntry { name, object: &object.value, version: object.version, details };
            if self.failed_at.contains_key(&table.name) {
                continue;
            }

            let ended = jobs.job(&table.details.job).filter(|job| job.result.is_some());
            if let Some(ended) = ended
                && plain::is_plain(table.object)
            {
                // The new job may fail in the same way, so back off even if the restore succeeds.
                result =
                    handle.restore_plain_table(&table.name, table.object, table.version, ended).and(result);
                self.failed_at.insert(table.name, Instant::now());
            } else if let Err(error) = handle.maintain(&table, &jobs) {
                self.failed_at.insert(table.name, Instant::now());
                result = Err(error);
            }
        }
        self.last_idle_inputs = self.failed_at.is_empty().then_some(inputs);
        result
    }
}

impl JobManagerHandle {
    /// Retires the refresh jobs that are older than the job that serves their table. Unlike other unreferenced
    /// jobs, they need no grace period: no pending catalog change can still reference them.
    fn retire_replaced_jobs(&self, catalog: &Catalog, jobs: &JobsView) {
        let submitted_ms = |job: JobId| Some(jobs.job(&job.to_string())?.spec.as_ref()?.value.submitted_ms);
        for (id, job) in jobs.live() {
            let marker = job.spec.as_ref().and_then(|spec| TableMarker::of(&spec.value));
            let (Some(TableMarker { table, .. }), Ok(id)) = (marker, id.parse()) else { continue };
            let object =
                catalog.get(&table.database, &table.name).filter(|object| !plain::is_plain(&object.value));
            let Some(details) = object.and_then(|object| TableDetails::from_object(&object.value)) else {
                continue;
            };

            let is_referenced = details.jobs().any(|referenced| referenced == id);
            if !is_referenced && details.jobs().next().and_then(submitted_ms) > submitted_ms(id) {
                self.retire(&table, id);
            }
        }
    }

    fn maintain(&self, table: &TableEntry<'_>, jobs: &JobsView) -> Result<()> {
        let details = &table.details;
        let serving = jobs.job(&details.job);
        if let Some(failed) = serving.filter(|job| has_failed_with_rows(job)) {
            return self.serve_last_checkpoint(table, failed);
        }
        if details.next.is_some() {
            return self.start_table_backfill(table);
        }
        if details.inputs.is_some() {
            return Ok(());
        }

        match serving.and_then(|job| job.spec.as_ref()) {
            Some(spec) => {
                let inputs = Some(self.input_tables(&spec.value));
                self.update_table(table, table.object, &TableDetails { inputs, ..details.clone() })
            }
            None => Ok(()),
        }
    }

    /// Writes a table's definition and details, and cancels the jobs that it no longer references.
    pub(super) fn update_table(
        &self,
        table: &TableEntry<'_>,
        definition: &CatalogObject,
        details: &TableDetails,
    ) -> Result<()> {
        let mut details = details.clone();
        if definition.statement == table.object.statement {
            details.maintained_since = table.details.maintained_since.or(Some(table.version));
        }

        table.details.jobs().try_for_each(|job| self.schedule_table_releases(&table.name, job))?;
        let written = self.write_catalog(&[Change::Object {
            database: table.name.database.clone(),
            object: table.name.name.clone(),
            content: Some(details.attach(definition.clone())),
            version: Some(table.version),
        }]);
        streamkeeper_dataflow::base::fault::point("table-updated");
        table.details.jobs().chain(details.jobs()).for_each(|job| self.retire(&table.name, job));
        written
    }

    fn serve_last_checkpoint(&self, table: &TableEntry<'_>, failed: &Job) -> Result<()> {
        let _statement_guard = self.statement_lock.write().unwrap_or_else(PoisonError::into_inner);
        // A statement may have resumed the table meanwhile.
        if self.current_object(&table.name)?.is_none_or(|(_, version)| version != table.version) {
            return Ok(());
        }

        let request = RefreshRequest { wish: RefreshAction::Suspend, ..RefreshRequest::default() };
        let next = self.apply_refresh(&table.name, table.details.jobs().next(), Some(failed), &request)?;
        let NextRefreshJob::New(spec) = next else { return Ok(()) };
        let job = JobId::random();
        self.submit(job, *spec)?;
        let stale = Staleness {
            reason: format!(
                "its job {}. Its rows are those of the last checkpoint; after a fix, ALTER MATERIALIZED \
                 TABLE … RESUME continues from there, and REFRESH recomputes them",
                describe_ending(failed)
            ),
            frozen_ms: failed.result.as_ref().map(|result| result.value.ended_ms),
        };
        let details = TableDetails { job: job.to_string(), stale: Some(stale), ..table.details.clone() };
        self.update_table(table, table.object, &details)
    }
}

/// Whether a job has failed and left a checkpoint. Suspended jobs are excluded, because a suspended
/// replacement would only fail again.
fn has_failed_with_rows(job: &Job) -> bool {
    let failed =
        job.result.as_ref().map(|result| &result.value).filter(|result| result.state == JobState::Failed);
    failed.is_some_and(|result| {
        retained_spec::load(result).is_some_and(|spec| {
            TableMarker::of(&spec).is_some_and(|marker| !marker.is_suspended)
                && (result.checkpoint.latest().is_some() || spec.configuration.contains_key(RECOVERY_PATH))
        })
    })
}

/// Describes how a job has ended, as a verb phrase.
pub(super) fn describe_ending(job: &Job) -> String {
    match job.result.as_ref().and_then(|result| result.value.failure()) {
        Some(error) => {
            format!("has failed ({})", error.to_string().chars().take(MAX_ERROR_CHARS).collect::<String>())
        }
        None => "was cancelled or stopped".to_owned(),
    }
}
