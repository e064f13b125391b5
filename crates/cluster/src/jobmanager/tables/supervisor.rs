//! The leader's periodic maintenance of materialized tables:
//!
//! - A job that recomputes a table becomes the shadow job of a [backfill](crate::jobmanager::changes::backfill).
//! - A serving job that fails is replaced by a suspended job, which serves its last checkpoint.
//! - A plain table's job that has ended is replaced by one that restores its rows.
//! - A new leader retires the jobs that its predecessor has replaced, but not cancelled.
//! - If the catalog does not record a table's input tables, they are added.
//!
//! Invariant: each step is one conditional write of the table's catalog object, and all progress is in that
//! object. A concurrent statement or a new leader therefore loses nothing.

pub(crate) mod steps;

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use streamkeeper_cluster_common::error::Result;
use streamkeeper_coordination::catalog::{Catalog, Change};
use streamkeeper_coordination::jobs::{Job, JobsView};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_queryable::TableName;

use self::steps::{Step, frozen_details, next_step, replaced_jobs, table_change};
pub(crate) use self::steps::{TableEntry, describe_ending};
use super::catalog_changes::NextRefreshJob;
use crate::jobmanager::handle::JobManagerHandle;
use crate::jobmanager::submission::submit::Sinks;
use crate::tables::{RefreshAction, RefreshRequest, TableDetails};

/// The delay before a table whose maintenance has failed is tried again.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// The supervisor's state between checks, cached only to avoid redundant work.
#[derive(Default)]
pub(crate) struct TableSupervisor {
    /// The catalog and the jobs at the last check that left nothing to do.
    last_idle_inputs: Option<(Weak<Catalog>, Weak<JobsView>)>,
    failed_at: BTreeMap<TableName, Instant>,
    /// The epoch in which the replaced jobs were last retired.
    swept_epoch: Option<u64>,
}

impl TableSupervisor {
    pub(crate) fn awaits_retry(&self) -> bool {
        !self.failed_at.is_empty()
    }

    /// Runs any maintenance that the tables need. An error in one table does not affect the others.
    pub(crate) fn check(&mut self, handle: &JobManagerHandle) -> Result<()> {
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
            for (table, job) in replaced_jobs(&catalog, &jobs) {
                handle.retire(&table, job);
            }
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

            let Some(step) = next_step(&table, &jobs) else { continue };
            // The new job may fail in the same way, so back off even if a restore succeeds.
            let is_restore = matches!(step, Step::RestorePlainTable(_));
            let executed = handle.maintain(&table, step);
            if is_restore || executed.is_err() {
                self.failed_at.insert(table.name, Instant::now());
            }
            result = executed.and(result);
        }
        self.last_idle_inputs = self.failed_at.is_empty().then_some(inputs);
        result
    }
}

impl JobManagerHandle {
    fn maintain(&self, table: &TableEntry<'_>, step: Step<'_>) -> Result<()> {
        match step {
            Step::RestorePlainTable(ended) => {
                self.restore_plain_table(&table.name, table.object, table.version, ended)
            }
            Step::ServeLastCheckpoint(failed) => self.serve_last_checkpoint(table, failed),
            Step::StartBackfill => self.start_table_backfill(table),
            Step::RecordInputs(spec) => {
                let inputs = Some(self.input_tables(spec)?);
                self.update_table(table, &TableDetails { inputs, ..table.details.clone() })
            }
        }
    }

    /// Changes why a table is stale. Does nothing if the table is no longer at `version`, or a statement is running.
    pub(crate) fn mark_table(
        &self,
        table: &TableName,
        version: i32,
        mark: impl FnOnce(&mut TableDetails),
    ) -> Result<()> {
        // A running statement would conflict with this write, so leave it to a later check.
        let Some(_statement_guard) = self.statement_lock.try_write() else { return Ok(()) };

        let current = self.current_object(table)?.filter(|(_, current)| *current == version);
        let Some((object, _)) = current else { return Ok(()) };
        let Some(mut details) = TableDetails::from_object(&object) else { return Ok(()) };

        mark(&mut details);
        details.maintained_since.get_or_insert(version);
        self.write_catalog(&[Change::Object {
            database: table.database.clone(),
            object: table.name.clone(),
            content: Some(details.attach(object)),
            version: Some(version),
        }])
    }

    fn update_table(&self, table: &TableEntry<'_>, details: &TableDetails) -> Result<()> {
        self.update_tables(&[table_change(table, table.object, details)], std::slice::from_ref(table), ())
    }

    /// Writes the `changes` of `tables` atomically, and cancels the jobs that these no longer reference. `guard` is
    /// dropped after the write.
    pub(crate) fn update_tables<Guard>(
        &self,
        changes: &[Change],
        tables: &[TableEntry<'_>],
        guard: Guard,
    ) -> Result<()> {
        for table in tables {
            table.details.jobs().try_for_each(|job| self.schedule_table_releases(&table.name, job))?;
        }
        let written = self.write_catalog(changes);
        drop(guard);
        streamkeeper_dataflow::base::fault::point("table-updated");

        for (table, change) in tables.iter().zip(changes) {
            let Change::Object { content: Some(content), .. } = change else { continue };
            let details = TableDetails::from_object(content).unwrap_or_default();
            table.details.jobs().chain(details.jobs()).for_each(|job| self.retire(&table.name, job));
        }
        written
    }

    fn serve_last_checkpoint(&self, table: &TableEntry<'_>, failed: &Job) -> Result<()> {
        let _statement_guard = self.statement_lock.write();
        // A statement may have resumed the table meanwhile.
        if self.current_object(&table.name)?.is_none_or(|(_, version)| version != table.version) {
            return Ok(());
        }

        let request = RefreshRequest { wish: RefreshAction::Suspend, ..RefreshRequest::default() };
        let next = self.apply_refresh(&table.name, table.details.jobs().next(), Some(failed), &request)?;
        let NextRefreshJob::New(spec) = next else { return Ok(()) };
        let job = JobId::random();
        self.submit_job(job, *spec, Sinks::Decided)?;
        self.update_table(table, &frozen_details(&table.details, job, failed))
    }
}
