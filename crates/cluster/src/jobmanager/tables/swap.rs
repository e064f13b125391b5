//! Applies a catalog change that replaces plain tables with new rows: a transaction's DDL, or an `ALTER TABLE`.
//!
//! 1. Each new table gets a job, which is loaded while no table references it.
//! 2. One catalog write changes all definitions, and links the tables to these jobs. This is the commit point.
//! 3. The refresh jobs that read a changed table are started. Earlier, they would find its predecessor.
//!
//! Invariant: a failure before the commit point changes nothing, and one after it loses neither rows nor a definition.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use streamkeeper_cluster_common::error::{Error, Result};
use streamkeeper_coordination::catalog::{CatalogObject, Change};
use streamkeeper_dataflow::base::fault;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_diagnostics::CodedError;
use streamkeeper_queryable::writes::TableHost;
use streamkeeper_queryable::{Directory, ShardError, TableLocation, TableName};

use super::catalog_changes::{NextRefreshJob, TableSwap};
use super::starts::TableStart;
use crate::jobmanager::handle::JobManagerHandle;
use crate::tables::plain::{self, InheritedRows, NewRows};
use crate::tables::{RefreshAction, RefreshRequest, is_materialized, job_of};

/// Locates the shard of a job that no table references yet.
struct JobDirectory {
    handle: JobManagerHandle,
    job: JobId,
}

impl Directory for JobDirectory {
    fn find(
        &self,
        _table: &TableName,
        _is_suspect: bool,
    ) -> std::result::Result<Arc<TableLocation>, ShardError> {
        let job = self.job;
        let documents = self
            .handle
            .read_job_documents(job)
            .map_err(|error| ShardError::Passing(error.to_string().into()))?;
        let Some(running) = documents.filter(|documents| documents.result.is_none()) else {
            return Err(ShardError::Gone(format!("its new job {job} has ended").into()));
        };
        self.handle.directory().locate_job(&job.to_string(), &running).map(Arc::new)
    }
}

pub(super) fn changed_table(change: &Change) -> Option<(TableName, Option<&CatalogObject>)> {
    let Change::Object { database, object, content, .. } = change else { return None };
    Some((TableName { database: database.clone(), name: object.clone() }, content.as_ref()))
}

/// The plain tables among `changes` that inherit the rows of a previous table.
pub(crate) fn inherited_rows(changes: &[Change]) -> Vec<(TableName, InheritedRows)> {
    let tables = changes.iter().filter_map(changed_table);
    tables.filter_map(|(table, content)| Some((table, InheritedRows::of(content?)?))).collect()
}

fn rows_error(reason: impl Into<CodedError>) -> Error {
    Error::InvalidObject { object: "the change of the tables".to_owned(), reason: reason.into() }
}

impl JobManagerHandle {
    /// Applies the changes of a client that has altered plain tables, but cannot copy their rows itself.
    pub(crate) fn change_catalog_and_copy_rows(&self, changes: &[Change]) -> Result<Vec<String>> {
        let host = self.table_host(&|| Ok(()));
        let sql = self.planner().sql().map_err(|error| rows_error(error.reason))?;
        let rows = sql.copy_rows(inherited_rows(changes), &*host).map_err(rows_error)?;
        self.change_catalog_with_rows(changes, &*rows, &*host)
    }

    /// Changes the catalog atomically, so that the plain tables among the changes appear with their new `rows`. The
    /// other changed tables start empty, unless they [retain](InheritedRows::Retain) their job.
    ///
    /// # Errors
    /// As [`JobManagerHandle::change_catalog`], and when the rows cannot be loaded.
    pub fn change_catalog_with_rows(
        &self,
        changes: &[Change],
        rows: &dyn NewRows,
        host: &dyn TableHost,
    ) -> Result<Vec<String>> {
        let mut changes = changes.to_vec();
        let mut jobs = self.take_retained_jobs(&mut changes)?;
        let spared_tables = BTreeSet::from_iter(jobs.keys().cloned().chain(rows.locked_tables()));
        let refreshes = self.take_dependent_refreshes(&mut changes)?;

        let confirm = || rows.confirm().map_err(rows_error);
        let swapped = self.load_rows(&changes, rows, host, &mut jobs).and_then(|()| {
            fault::point("tables-loaded");
            let _locks = self.lock_discarded_tables(&changes, Some(&spared_tables), host)?;
            self.change_catalog_and_link(&changes, Some(TableSwap { jobs: &jobs, confirm: &confirm }))
        });
        if swapped.is_err() {
            jobs.iter().for_each(|(table, job)| self.retire(table, *job));
        }

        let mut notices = swapped?;
        if !refreshes.is_empty() {
            notices.extend(self.change_catalog_and_link(&refreshes, None).unwrap_or_else(|error| {
                vec![format!("the change is committed, but its materialized views need a REFRESH: {error}")]
            }));
        }
        Ok(notices)
    }

    /// Removes the requests for inherited rows, and returns the jobs that stay with their tables.
    fn take_retained_jobs(&self, changes: &mut [Change]) -> Result<BTreeMap<TableName, JobId>> {
        let mut jobs = BTreeMap::new();
        for change in changes {
            let Change::Object { database, object, content: Some(content), .. } = change else { continue };
            let Some(inherited) = InheritedRows::of(content) else { continue };
            RefreshRequest::detach(content);

            let table = TableName { database: database.clone(), name: object.clone() };
            if inherited == InheritedRows::Retain
                && let Some(job) = self.current_object(&table)?.and_then(|(existing, _)| job_of(&existing))
            {
                jobs.insert(table, job);
            }
        }
        Ok(jobs)
    }

    /// Removes the requests for the refresh jobs that must start after the commit point, and returns the changes
    /// that start them.
    fn take_dependent_refreshes(&self, changes: &mut [Change]) -> Result<Vec<Change>> {
        let changed: BTreeSet<TableName> =
            changes.iter().filter_map(changed_table).map(|(table, _)| table).collect();
        let tables = changes.iter().filter_map(changed_table);
        let plain_tables = tables.filter(|(_, content)| content.is_some_and(plain::is_plain));
        let changed_plain = BTreeSet::from_iter(plain_tables.map(|(table, _)| table));
        // A refusal must precede the commit point.
        let starts = self.decide_table_starts(&mut changes.to_vec())?.tables;

        let mut refreshes = Vec::new();
        for change in changes {
            let Change::Object { database, object, content: Some(content), version } = change else {
                continue;
            };
            if !is_materialized(content) {
                continue;
            }
            let Some(mut request) = RefreshRequest::of(content) else { continue };

            let table = TableName { database: database.clone(), name: object.clone() };
            let inputs = self.input_tables(&request.spec)?;
            if request.wish == RefreshAction::Alter
                && matches!(starts.get(&table), Some((TableStart::Rebuild { .. }, _)))
                && inputs.iter().any(|input| changed_plain.contains(input))
            {
                request.wish = RefreshAction::Create;
            }

            let starts_job = matches!(request.wish, RefreshAction::Create | RefreshAction::Refresh);
            let reads_changed_table = inputs.iter().any(|input| changed.contains(input));
            if !starts_job || version.is_none() && !reads_changed_table {
                continue;
            }

            RefreshRequest::detach(content);
            let mut started = content.clone();
            self.with_current_settings(&table, request)?.attach(&mut started);
            let version = Some(version.map_or(0, |version| version + 1));
            refreshes.push(Change::Object {
                database: table.database,
                object: table.name,
                content: Some(started),
                version,
            });
        }
        Ok(refreshes)
    }

    /// Completes a refresh request with the settings of the table's current job, which the commit ends.
    fn with_current_settings(&self, table: &TableName, request: RefreshRequest) -> Result<RefreshRequest> {
        let existing = self.current_object(table)?.filter(|(existing, _)| is_materialized(existing));
        let job = existing.and_then(|(existing, _)| job_of(&existing));
        let documents = job.map(|job| self.read_job_documents(job)).transpose()?.flatten();
        Ok(match self.apply_refresh(table, job, documents.as_ref(), &request)? {
            NextRefreshJob::New(spec) => {
                RefreshRequest { wish: RefreshAction::Create, spec: *spec, ..request }
            }
            NextRefreshJob::Existing(_) => request,
        })
    }

    /// Starts and loads a job for each table that has new rows, and adds it to `jobs`.
    fn load_rows(
        &self,
        changes: &[Change],
        rows: &dyn NewRows,
        host: &dyn TableHost,
        jobs: &mut BTreeMap<TableName, JobId>,
    ) -> Result<()> {
        let definitions: BTreeMap<_, _> = changes.iter().filter_map(changed_table).collect();
        for table in rows.tables() {
            let definition = definitions.get(&table).copied().flatten();
            let definition =
                definition.ok_or_else(|| rows_error(format!("`{table}` has rows, but no definition")))?;

            let job = JobId::random();
            jobs.insert(table.clone(), job);
            self.submit(job, plain::job_spec(&table, definition, None))?;
            rows.load(&table, Box::new(JobDirectory { handle: self.clone(), job }), host)
                .map_err(rows_error)?;
        }
        Ok(())
    }
}
