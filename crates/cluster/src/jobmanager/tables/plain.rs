//! Starts and restores the jobs of plain tables, and runs writes to them. This works on standbys too.
//!
//! A plain table gets its rows from statements instead of a query, and stores them in a dedicated job.
//!
//! Invariant: a plain table's job is replaced only by one that restores its latest checkpoint, unless the table
//! is dropped or [swapped](super::swap). No request can cancel or stop the job.

use streamkeeper_cluster_common::error::{Error, Result};
use streamkeeper_coordination::catalog::{CatalogObject, CatalogStore, Change};
use streamkeeper_coordination::jobs::{Job, JobRole, JobSpec};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::config::RECOVERY_PATH;
use streamkeeper_diagnostics::CodedError;
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_queryable::TableName;
use streamkeeper_queryable::writes::TableHost;
use streamkeeper_zookeeper::block_on;

use crate::jobmanager::documents::retained_spec;
use crate::jobmanager::handle::JobManagerHandle;
use crate::tables::job_of;
use crate::tables::plain::{self, WriteSummary};

/// A callback that returns an error once the statement has been cancelled.
type CancellationCheck<'a> = &'a dyn Fn() -> std::result::Result<(), CodedError>;

struct ClusterHost<'a> {
    handle: JobManagerHandle,
    check_cancelled: CancellationCheck<'a>,
}

impl TableHost for ClusterHost<'_> {
    fn start_table(&self, table: &TableName) -> std::result::Result<(), CodedError> {
        self.handle.start_plain_table(table).map_err(CodedError::from)
    }

    fn flush(&self) -> std::result::Result<(), CodedError> {
        self.handle.flush(self.check_cancelled)
    }

    fn check_cancelled(&self) -> std::result::Result<(), CodedError> {
        (self.check_cancelled)()
    }
}

fn object_change(table: &TableName, content: Option<CatalogObject>, version: i32) -> Change {
    Change::Object {
        database: table.database.clone(),
        object: table.name.clone(),
        content,
        version: Some(version),
    }
}

impl JobManagerHandle {
    /// Returns the cluster services that a write to a plain table needs in this process.
    pub fn table_host<'a>(&self, check_cancelled: CancellationCheck<'a>) -> Box<dyn TableHost + 'a> {
        Box::new(ClusterHost { handle: self.clone(), check_cancelled })
    }

    /// Plans and runs a statement that writes to a plain table. `spec` has the role [`JobRole::Write`].
    pub(crate) fn write(
        &self,
        spec: JobSpec,
        check_cancelled: CancellationCheck<'_>,
    ) -> std::result::Result<WriteSummary, CodedError> {
        let mut spec = self.planner().resolve(spec);
        let _deletion_guard = self.files().block_deletion();
        self.files().claim_uploads(&spec);

        // A short write would commit before it notices a cancellation that preceded it.
        let admitted = check_cancelled().and_then(|()| Ok(self.admit_files(&mut spec, None)?));
        let written = admitted.and_then(|_| {
            self.planner().sql()?.write(&crate::sealed::open_job(&spec)?, &*self.table_host(check_cancelled))
        });
        let created_table = match spec.role() {
            JobRole::Write { creates } => creates.as_ref().map(crate::tables::table_name),
            _ => None,
        };
        match created_table {
            Some(table) => written.map_err(|reason| self.drop_unfilled_table(&table, reason)),
            None => written,
        }
    }

    /// Drops a table whose `CREATE TABLE … AS` has failed for `reason`. The table stays if the outcome of the
    /// write is unknown. Returns the error for the user.
    pub fn drop_unfilled_table(&self, table: &TableName, reason: CodedError) -> CodedError {
        if reason.state == Some(SqlState::StatementCompletionUnknown) {
            return reason;
        }
        let dropped = self.current_object(table).and_then(|found| match found {
            Some((object, version)) if plain::is_plain(&object) => {
                self.change_catalog(&[object_change(table, None, version)])
            }
            _ => Ok(()),
        });
        match dropped {
            Ok(()) => reason,
            Err(error) => reason.context(format_args!("the empty table `{table}` remains ({error}), after")),
        }
    }

    /// Reads a catalog object and its version from ZooKeeper, bypassing the cache.
    pub(crate) fn current_object(&self, table: &TableName) -> Result<Option<(CatalogObject, i32)>> {
        block_on(self.cluster().sync())?;
        let found = block_on(CatalogStore::new(self.cluster().clone()).get(&table.database, &table.name))?;
        Ok(found.map(|found| (found.value, found.version)))
    }

    /// Starts a plain table's first job. Succeeds too if another JobManager has just started it.
    fn start_plain_table(&self, table: &TableName) -> Result<()> {
        let unstarted =
            || Ok::<_, Error>(self.current_object(table)?.filter(|(object, _)| job_of(object).is_none()));
        let Some((object, version)) = unstarted()? else { return Ok(()) };

        let job = JobId::random();
        let started = self.submit_plain_job(table, &object, job, None);
        let stored =
            started.and_then(|object| self.write_catalog(&[object_change(table, Some(object), version)]));
        if stored.is_err() {
            self.retire(table, job);
            if unstarted()?.is_none_or(|(_, current)| current != version) {
                return Ok(());
            }
        }
        stored
    }

    /// Submits the job of a plain table, and returns the table's catalog object, linked to that job.
    pub(crate) fn submit_plain_job(
        &self,
        table: &TableName,
        definition: &CatalogObject,
        job: JobId,
        restore_path: Option<&str>,
    ) -> Result<CatalogObject> {
        self.submit(job, plain::job_spec(table, definition, restore_path))?;
        Ok(plain::with_job(definition, job))
    }

    /// Replaces a plain table's job, which has ended, with one that restores its rows.
    pub(crate) fn restore_plain_table(
        &self,
        table: &TableName,
        object: &CatalogObject,
        version: i32,
        ended: &Job,
    ) -> Result<()> {
        let Some(result) = ended.result.as_ref().map(|result| &result.value) else { return Ok(()) };

        let pointer = &result.checkpoint;
        let latest =
            pointer.latest().map(|latest| format!("{}/{}/chk-{latest}", pointer.directory, pointer.chain_id));
        // Fail if there is neither a checkpoint nor a retained spec: the job may have started from restored
        // rows, which would be lost.
        let Some(restore_path) = latest
            .map(Some)
            .or_else(|| Some(retained_spec::load(result)?.configuration.remove(RECOVERY_PATH)))
        else {
            let reason = "its job has ended without a checkpoint: restore the table from a backup".to_owned();
            return Err(Error::InvalidObject { object: table.to_string(), reason: reason.into() });
        };

        let job = JobId::random();
        let restored = self.submit_plain_job(table, object, job, restore_path.as_deref())?;
        self.write_catalog(&[object_change(table, Some(restored), version)])
    }

    /// Fails if `job` holds the rows of a plain table.
    pub(crate) fn check_not_plain_table_job(&self, job: JobId) -> Result<()> {
        let Some(spec) = self.read_job_documents(job)?.and_then(|job| job.spec) else { return Ok(()) };
        let Some(table) = plain::table_of(&spec.value) else { return Ok(()) };
        if self.current_object(&table)?.is_none_or(|(object, _)| job_of(&object) != Some(job)) {
            return Ok(());
        }
        let reason = "it holds the table's rows, and ends only with DROP TABLE".to_owned();
        Err(Error::invalid_job(spec.value.name, reason))
    }
}
