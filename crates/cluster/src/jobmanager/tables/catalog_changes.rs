//! Applies catalog changes, and starts and stops the refresh jobs of the affected materialized tables.
//!
//! [`super::starts`] decides on each table.
//! The new job is submitted first, then the catalog is updated to reference it, and then the previous job is
//! cancelled. A job that recomputes a readable table is referenced as its replacement instead, and
//! takes over through a `backfill`. If a JobManager dies in between, it leaves an unreferenced job,
//! which the leader cancels later.
//!
//! Invariant: a job's checkpoints are deleted only after ZooKeeper has confirmed that its table has another
//! job, or was dropped.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use streamkeeper_cluster_common::error::{Error, Result};
use streamkeeper_cluster_common::journal::{JournalEntry, Kind};
use streamkeeper_cluster_common::time::now_ms;
use streamkeeper_coordination::Error as CoordinationError;
use streamkeeper_coordination::catalog::{CatalogObject, CatalogStore, Change};
use streamkeeper_coordination::jobs::{Job, JobRole, JobSpec, JobState, JobStore};
use streamkeeper_dataflow::api::bad_rows::DEAD_LETTER_TABLE;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::base::poll::poll;
use streamkeeper_dataflow::config::{RECOVERY_PATH, RESET_EVENT_TIME};
use streamkeeper_diagnostics::warn;
use streamkeeper_queryable::TableName;
use streamkeeper_zookeeper::block_on;

use super::starts::{TableStart, TableStarts};
use super::supervisor::steps::{orphaned_jobs, references};
use crate::jobmanager::documents::desired::{self, UpgradeRequest, UpgradeState, UpgradeStatus};
use crate::jobmanager::documents::{current_spec, retained_spec};
use crate::jobmanager::handle::JobManagerHandle;
use crate::jobmanager::submission::submit::Sinks;
use crate::plan_version::CONFIG_KEY;
use crate::process_planner::ProcessPlanner;
use crate::sealed;
use crate::spec_equality::is_derived_setting;
use crate::tables::{
    RefreshAction, RefreshRequest, Replacement, TableDetails, TableMarker, generation, is_materialized,
    job_of, plain, subscriptions, take_refresh_request,
};

/// How long to wait for a job to apply a request.
const APPLY_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How often SUSPEND or RESUME requests its upgrade, if other upgrades overtake it.
const MAX_UPGRADE_ATTEMPTS: usize = 3;

/// The jobs that a catalog change concerns. After the change, those that no table references are cancelled.
#[derive(Default)]
struct AffectedJobs {
    previous: Vec<(TableName, JobId)>,
    started: Vec<(TableName, JobId)>,
}

/// The part of a catalog change that [replaces plain tables](super::swap).
#[derive(Clone, Copy)]
pub(crate) struct TableSwap<'a> {
    /// The job that holds the rows of each table.
    pub(crate) jobs: &'a BTreeMap<TableName, JobId>,
    /// Checks, just before the catalog is written, that these rows are still current.
    pub(crate) confirm: &'a dyn Fn() -> Result<()>,
}

pub(crate) fn table_error(table: &TableName, reason: impl ToString) -> Error {
    Error::Table { table: table.to_string(), reason: reason.to_string().into(), refusal: None }
}

impl JobManagerHandle {
    /// Changes tables and views atomically, and starts and stops the jobs of materialized ones.
    ///
    /// # Errors
    /// [`Error::InvalidObject`], [`Error::InvalidJob`], [`Error::Table`], and [`Error::Coordination`] after a
    /// concurrent change.
    pub fn change_catalog(&self, changes: &[Change]) -> Result<()> {
        self.change_catalog_with_notices(changes)?.iter().for_each(|notice| tracing::info!("{notice}"));
        Ok(())
    }

    /// Changes the catalog like [`JobManagerHandle::change_catalog`]. Returns notices about the tables whose
    /// new jobs do not serve their rows within a few seconds.
    pub fn change_catalog_with_notices(&self, changes: &[Change]) -> Result<Vec<String>> {
        if super::swap::inherited_rows(changes).is_empty() {
            let _locks = self.lock_discarded_tables(changes, None, &*self.table_host(&|| Ok(())))?;
            self.change_catalog_and_link(changes, None)
        } else {
            self.change_catalog_and_copy_rows(changes)
        }
    }

    /// Changes the catalog, and in the same write links new plain tables to the jobs of a `swap`.
    pub(crate) fn change_catalog_and_link(
        &self,
        changes: &[Change],
        swap: Option<TableSwap<'_>>,
    ) -> Result<Vec<String>> {
        let mut changes = changes.to_vec();
        let mut jobs = AffectedJobs::default();
        sealed::seal_changes(&mut changes, self.planner())?;

        let statement_guard = self.statement_lock.read();
        let mut starts = self.decide_table_starts(&mut changes)?;
        let begun = changes
            .iter_mut()
            .try_for_each(|change| self.begin_change(change, swap.is_some(), &mut starts, &mut jobs));
        for change in &mut changes {
            if let Change::Object { database, object, content: Some(content), .. } = change
                && let Some(swap) = &swap
                && let Some(job) =
                    swap.jobs.get(&TableName { database: database.clone(), name: object.clone() })
            {
                *content = plain::with_job(content, *job);
            }
        }

        let written = begun.and_then(|()| {
            for (table, job) in jobs.previous.iter().chain(&jobs.started) {
                self.schedule_table_releases(table, *job)?;
            }
            changes.iter_mut().try_for_each(|change| self.skip_maintenance(change, &jobs))?;
            let Some(swap) = &swap else { return self.write_catalog(&changes) };
            (swap.confirm)()?;
            self.write_catalog(&changes)
                .inspect(|()| streamkeeper_dataflow::base::fault::point("tables-swapped"))
        });
        drop(statement_guard);

        for (table, job) in jobs.previous.iter().chain(&jobs.started) {
            self.retire(table, *job);
        }
        written?;
        starts.notices.extend(self.await_jobs(&jobs.started, &jobs.previous));
        Ok(starts.notices)
    }

    /// Makes the checks of a catalog change, and changes nothing. Returns the notices.
    pub(crate) fn preview_catalog_change(&self, changes: &[Change]) -> Result<Vec<String>> {
        let mut changes = changes.to_vec();
        sealed::seal_changes(&mut changes, self.planner())?;
        let starts = self.decide_table_starts(&mut changes)?;
        self.validate_catalog_change(&changes)?;
        Ok(starts.notices)
    }

    /// Moves a change past the leader's writes that have left the table's definition and jobs as they were.
    fn skip_maintenance(&self, change: &mut Change, jobs: &AffectedJobs) -> Result<()> {
        let Change::Object { database, object, version: Some(version), .. } = change else { return Ok(()) };
        let table = TableName { database: database.clone(), name: object.clone() };
        let Some((object, current)) = self.object_with_version(&table, Some(*version))? else {
            return Ok(());
        };

        let details = TableDetails::from_object(&object).unwrap_or_default();
        let previous = jobs.previous.iter().filter(|(name, _)| *name == table).map(|(_, job)| *job);
        if details.maintained_since.is_some_and(|since| (since..current).contains(version))
            && details.jobs().eq(previous)
        {
            *version = current;
        }
        Ok(())
    }

    /// Cancels a job unless its table references it, waits for it to end, and releases its sources.
    pub(crate) fn retire(&self, table: &TableName, job: JobId) {
        let spec = self.spec_of(job);
        match self.cancel_unless_referenced(table, job, true) {
            Ok(true) => drop(self.wait_for(job, |job| job.result.is_some())),
            Ok(false) => {}
            Err(error) => warn!(
                Retry,
                "cannot cancel job {job} of table {table} now; it will be cancelled later if it is \
                 unused: {error}"
            ),
        }
        self.release_sources(table, job, spec);
    }

    /// Executes the refresh request in a catalog change, and stores the result in the change. Without a request, only
    /// a swap may replace the definition of a table with rows.
    fn begin_change(
        &self,
        change: &mut Change,
        is_swap: bool,
        starts: &mut TableStarts,
        jobs: &mut AffectedJobs,
    ) -> Result<()> {
        let Change::Object { database, object, content, version } = change else { return Ok(()) };
        let table = TableName { database: database.clone(), name: object.clone() };
        let request = content
            .as_mut()
            .map(take_refresh_request)
            .transpose()
            .map_err(|error| table_error(&table, error))?
            .flatten();
        // The leader may have changed the table since the cache was updated.
        let stored = if request.is_some() {
            self.current_object(&table)?
        } else {
            self.object_with_version(&table, *version)?
        };
        let (existing, existing_version) = stored.unzip();
        let mut old = existing.as_ref().and_then(TableDetails::from_object).unwrap_or_default();
        let maintained_since = old.maintained_since.take();
        jobs.previous.extend(old.jobs().map(|job| (table.clone(), job)));
        let Some(content) = content else { return Ok(()) };

        let has_plain_rows = existing.as_ref().is_some_and(plain::is_plain) && !old.job.is_empty();
        let Some(request) = request else {
            return match existing {
                _ if is_swap => Ok(()),
                Some(existing) if has_plain_rows && existing.statement == content.statement => {
                    *content = existing;
                    Ok(())
                }
                _ if has_plain_rows => {
                    let reason =
                        "it stores rows, which another definition would lose: drop it first".to_owned();
                    Err(Error::InvalidObject { object: table.to_string(), reason: reason.into() })
                }
                _ => Ok(()),
            };
        };

        // The leader's own reaction to a failed job does not conflict with the statement that repairs the table.
        let is_maintained =
            maintained_since.is_some() && (maintained_since..existing_version).contains(version);
        // Nor does a takeover that has put the statement's own definition into effect.
        let is_in_effect = request.wish == RefreshAction::Alter
            && existing.as_ref().is_some_and(|existing| existing.statement == content.statement);
        if is_maintained || is_in_effect {
            *version = existing_version;
        }
        let decided = starts.tables.remove(&table);
        let has_other_jobs =
            !has_plain_rows && decided.as_ref().is_some_and(|(_, jobs)| !old.jobs().eq(jobs.iter().copied()));
        if existing_version != *version || has_other_jobs {
            return Err(table_error(
                &table,
                "it was modified concurrently; check its definition, and try again",
            ));
        }

        // For a plain table, a request discards the rows, or restores them from a snapshot.
        if !is_materialized(content) {
            if let Some(path) = request.settings.get(RECOVERY_PATH) {
                let job = JobId::random();
                jobs.started.push((table.clone(), job));
                *content = self.submit_plain_job(&table, content, job, Some(path))?;
            }
            return Ok(());
        }

        if request.wish == RefreshAction::Keep
            && old.job.is_empty()
            && existing.as_ref().is_some_and(is_materialized)
        {
            // An interrupted swap has left the table without a job. Its definition can change all the same.
            return Ok(());
        }

        let (existing, mut old) =
            if has_plain_rows { (None, TableDetails::default()) } else { (existing, old) };
        // A pending refresh has a copy of the definition, with which its takeover would revert this change.
        if let Some(next) = &mut old.next
            && existing.as_ref().is_some_and(|existing| existing.statement == next.definition.statement)
        {
            next.definition = content.clone();
        }

        let is_refresh = request.wish == RefreshAction::Refresh;
        let start =
            decided.map_or(TableStart::Continue { request, keeps_replacement: true }, |(start, _)| start);
        let (job, spec, awaited_jobs) = match start {
            TableStart::Rebuild { job, spec, awaited_jobs } => (job, spec, awaited_jobs),
            TableStart::Continue { request, keeps_replacement } => {
                if !keeps_replacement {
                    old.next = None;
                    old.stale.take_if(|stale| stale.frozen_ms.is_none());
                }
                *content = self.continue_table(&table, old, &request, jobs)?.attach(content.clone());
                return Ok(());
            }
        };

        let inputs = self.input_tables(&spec)?;
        jobs.started.push((table.clone(), job));
        self.submit(job, spec)?;

        let job = job.to_string();
        *content = match existing.zip(awaited_jobs) {
            Some((existing, input_jobs)) => {
                let next =
                    Replacement { job, inputs, definition: content.clone(), input_jobs, filled_ms: None };
                let stale = old.stale.filter(|stale| stale.frozen_ms.is_some());
                // A refresh edits the query only to follow its inputs. Later statements must see their new names.
                let follows_inputs = is_refresh
                    && self
                        .planner
                        .differ_only_in_query(&existing.statement, &content.statement)
                        .map_err(|error| table_error(&table, error))?;
                let in_effect = if follows_inputs { content.clone() } else { existing };
                TableDetails { next: Some(next), stale, ..old }.attach(in_effect)
            }
            None => {
                TableDetails { job, inputs: Some(inputs), ..TableDetails::default() }.attach(content.clone())
            }
        };
        Ok(())
    }

    /// Applies a request that keeps the table's state, and returns the table's new details.
    fn continue_table(
        &self,
        table: &TableName,
        old: TableDetails,
        request: &RefreshRequest,
        jobs: &mut AffectedJobs,
    ) -> Result<TableDetails> {
        let serving = old.jobs().next();
        let documents = serving.map(|job| self.read_job_documents(job)).transpose()?.flatten();
        let (job, inputs) = match self.apply_refresh(table, serving, documents.as_ref(), request)? {
            // Record the inputs now. Otherwise the supervisor would add them, and conflict with the client's next
            // statement.
            NextRefreshJob::Existing(job) => {
                (job, self.spec_of(job)?.map(|spec| self.input_tables(&spec)).transpose()?)
            }
            NextRefreshJob::New(spec) => {
                let job = JobId::random();
                let inputs = self.input_tables(&spec)?;
                jobs.started.push((table.clone(), job));
                let restores_savepoint = request.settings.contains_key(RECOVERY_PATH);
                self.submit_job(
                    job,
                    *spec,
                    if restores_savepoint { Sinks::Undecided } else { Sinks::Decided },
                )?;
                (job, Some(inputs))
            }
        };
        Ok(match request.wish {
            RefreshAction::Keep => TableDetails { inputs, ..old },
            wish => {
                let suspended_ms = (wish == RefreshAction::Suspend)
                    .then(|| old.frozen_since_ms().unwrap_or_else(|| now_ms().unsigned_abs()));
                let job = job.to_string();
                TableDetails { job, inputs, next: old.next, suspended_ms, ..TableDetails::default() }
            }
        })
    }

    /// Reads a catalog object and its version from ZooKeeper, unless the cache has the `expected` version.
    fn object_with_version(
        &self,
        table: &TableName,
        expected: Option<i32>,
    ) -> Result<Option<(CatalogObject, i32)>> {
        let catalog = self.catalog()?;
        let cached =
            catalog.get(&table.database, &table.name).map(|object| (object.value.clone(), object.version));
        if cached.as_ref().map(|(_, version)| *version) == expected {
            Ok(cached)
        } else {
            self.current_object(table)
        }
    }

    /// Applies a refresh request, and returns the table's next job. `old_documents` belong to the `old` job.
    pub(crate) fn apply_refresh(
        &self,
        table: &TableName,
        old: Option<JobId>,
        old_documents: Option<&Job>,
        request: &RefreshRequest,
    ) -> Result<NextRefreshJob> {
        let old_documents = if request.wish == RefreshAction::Create { None } else { old_documents };
        let spec = || self.requested_job_spec(table, old_documents, request);
        match (request.wish, old, old_documents) {
            (RefreshAction::Create | RefreshAction::Refresh, ..) => {
                let mut spec = spec()?;
                spec.details.predecessor = old.map(|old| old.to_string());
                Ok(NextRefreshJob::New(Box::new(spec)))
            }
            (RefreshAction::Keep, Some(old), _) => Ok(NextRefreshJob::Existing(old)),
            (_, Some(old), Some(old_documents)) if is_running(old_documents) => {
                self.suspend_or_resume(table, old, old_documents, request)?;
                Ok(NextRefreshJob::Existing(old))
            }
            (_, Some(old), Some(old_documents)) => {
                self.resume_from_checkpoint(table, old, old_documents, spec()?, request)
            }
            _ => Err(table_error(table, "it has no refresh job: REFRESH recomputes it")),
        }
    }

    /// Suspends or resumes a running job, by upgrading it without a savepoint. If another upgrade switches first, such
    /// as an interrupted attempt of this statement, the request is derived again from that version.
    fn suspend_or_resume(
        &self,
        table: &TableName,
        job: JobId,
        documents: &Job,
        request: &RefreshRequest,
    ) -> Result<()> {
        let mut documents = documents.clone();
        let mut attempts = 1;
        loop {
            let Some(failed) = self.upgrade_refresh_job(table, job, &documents, request)? else {
                return Ok(());
            };

            let current = self.read_job_documents(job)?.unwrap_or_default();
            let is_overtaken = failed.state == UpgradeState::Refused
                && current.result.is_none()
                && current_spec(&current) != current_spec(&documents);
            if !is_overtaken || attempts == MAX_UPGRADE_ATTEMPTS {
                return Err(table_error(table, failed.reason.unwrap_or_default()));
            }
            documents = current;
            attempts += 1;
        }
    }

    /// Applies a request to the version in `documents`, and to no other. Returns the upgrade's status if it has failed.
    fn upgrade_refresh_job(
        &self,
        table: &TableName,
        job: JobId,
        documents: &Job,
        request: &RefreshRequest,
    ) -> Result<Option<UpgradeStatus>> {
        let mut spec = self.requested_job_spec(table, Some(documents), request)?;
        if !request.settings.contains_key(RESET_EVENT_TIME) {
            spec.configuration.remove(RESET_EVENT_TIME);
        }
        let parallelism =
            request.settings.get("parallelism.default").and_then(|value| value.parse().ok()).unwrap_or(0);
        let id = JobId::random().to_string();
        let upgrade =
            UpgradeRequest { id: id.clone(), spec, parallelism, savepoint_directory: PathBuf::new() };
        if !self.request_upgrade(job, current_spec(documents).as_ref(), upgrade)? {
            return Ok(None);
        }

        let outcome = |job: &Job| desired::last_upgrade(job).filter(|last| last.id == id && last.has_ended());
        let documents = self.wait_for(job, |job| job.result.is_some() || outcome(job).is_some())?;
        match documents.as_ref().map(outcome) {
            Some(Some(last)) if last.state == UpgradeState::Completed => Ok(None),
            Some(Some(last)) => Ok(Some(last)),
            Some(None) => {
                Err(table_error(table, format!("its job {job} has ended in the meantime; try again")))
            }
            None => Err(table_error(
                table,
                format!("its job {job} has not applied the change yet, and will after its next checkpoint"),
            )),
        }
    }

    pub(crate) fn requested_job_spec(
        &self,
        table: &TableName,
        documents: Option<&Job>,
        request: &RefreshRequest,
    ) -> Result<JobSpec> {
        next_spec(&self.planner, table, documents, request)
            .ok_or_else(|| table_error(table, "its refresh job is no longer known: REFRESH the table"))
    }

    /// Chooses the job that resumes a table whose current job is not running, from that job's last
    /// checkpoint. A job in a restart loop is cancelled first.
    fn resume_from_checkpoint(
        &self,
        table: &TableName,
        job: JobId,
        documents: &Job,
        spec: JobSpec,
        request: &RefreshRequest,
    ) -> Result<NextRefreshJob> {
        if request.settings.contains_key(RECOVERY_PATH) {
            return Ok(NextRefreshJob::New(Box::new(spec)));
        }

        if documents.result.is_none() {
            self.cancel(job)?;
        }
        let ended = self.wait_for(job, |job| job.result.is_some())?.and_then(|job| job.result);
        let result = ended
            .ok_or_else(|| table_error(table, format!("its job {job} is being cancelled; try again")))?
            .value;
        if result.state == JobState::Finished {
            return Err(table_error(
                table,
                format!(
                    "its job was stopped: RESUME WITH ('{RECOVERY_PATH}' = '…') resumes from a savepoint, and \
                     REFRESH recomputes the table"
                ),
            ));
        }

        let pointer = &result.checkpoint;
        let latest_path =
            pointer.latest().map(|latest| format!("{}/{}/chk-{latest}", pointer.directory, pointer.chain_id));
        let original_path =
            retained_spec::load(&result).and_then(|mut spec| spec.configuration.remove(RECOVERY_PATH));
        Ok(NextRefreshJob::New(Box::new(retained_spec::for_rerun(
            spec,
            latest_path.or(original_path).as_deref(),
        ))))
    }

    pub(crate) fn read_job_documents(&self, job: JobId) -> Result<Option<Job>> {
        match block_on(JobStore::new(self.cluster().clone()).get(&job.to_string())) {
            Err(CoordinationError::NoJob { .. }) => Ok(None),
            found => Ok(Some(found?)),
        }
    }

    /// Waits until a job's documents satisfy `condition`, and returns them. Returns `None` on timeout.
    pub(crate) fn wait_for(&self, job: JobId, condition: impl Fn(&Job) -> bool) -> Result<Option<Job>> {
        let settled = poll(POLL_INTERVAL, APPLY_TIMEOUT, || -> Result<_> {
            let documents = self.read_job_documents(job)?;
            Ok(documents.as_ref().is_none_or(&condition).then_some(documents))
        })?;
        Ok(settled.flatten())
    }

    /// Cancels a job unless its table references it. Returns whether the job was cancelled. With
    /// `discards_checkpoints`, its checkpoints are deleted, unless another job may have been restored from
    /// them.
    fn cancel_unless_referenced(
        &self,
        table: &TableName,
        job: JobId,
        discards_checkpoints: bool,
    ) -> Result<bool> {
        block_on(self.cluster().sync())?;
        let object = block_on(CatalogStore::new(self.cluster().clone()).get(&table.database, &table.name))?;
        let current_job = object.as_ref().and_then(|object| job_of(&object.value));
        if object.is_some_and(|object| references(&object.value, job)) {
            return Ok(false);
        }
        // A statement that has failed may not have stored the release, and the result may retain no spec.
        self.schedule_table_releases(table, job)?;
        let successor = current_job
            .map(|current_job| self.read_job_documents(current_job))
            .transpose()?
            .flatten()
            .and_then(|successor| successor.spec);
        let discards_checkpoints = discards_checkpoints
            && !successor.is_some_and(|spec| spec.value.configuration.contains_key(RECOVERY_PATH));
        match block_on(
            JobStore::new(self.cluster().clone())
                .desire(&job.to_string(), &desired::cancel_request(discards_checkpoints)),
        ) {
            Err(CoordinationError::NoJob { .. } | CoordinationError::JobEnded { .. }) => Ok(false),
            result => Ok(result.map(|()| true)?),
        }
    }

    /// Cancels the refresh jobs that no table references, and releases their slots. Their checkpoints are retained.
    pub(crate) fn cancel_unreferenced(&self) -> Result<()> {
        let catalog = self.catalog()?;
        let jobs = self.job_documents()?.unwrap_or_default();
        for (table, id) in orphaned_jobs(&catalog, &jobs, now_ms()) {
            if self.cancel_unless_referenced(&table, id, false)? {
                let entry = JournalEntry::new(Kind::Request).job(id).actor("leader").subject("cancel");
                self.journal().record(
                    entry.reason(format!("the catalog does not reference it as the refresh job of {table}")),
                );
            }
        }
        Ok(())
    }
}

/// A table's refresh job after a request: the existing one, or a new one.
pub(crate) enum NextRefreshJob {
    Existing(JobId),
    New(Box<JobSpec>),
}

/// Whether the job has rows to serve, now or after a restart.
pub(crate) fn has_rows(job: &Job) -> bool {
    let has_checkpoint = job.checkpoint.as_ref().is_some_and(|pointer| pointer.value.latest().is_some());
    let is_restored =
        job.spec.as_ref().is_some_and(|spec| spec.value.configuration.contains_key(RECOVERY_PATH));
    job.result.is_none() && (has_checkpoint || is_restored)
}

fn is_running(job: &Job) -> bool {
    job.result.is_none() && job.status.as_ref().is_some_and(|status| status.value.state == JobState::Running)
}

/// The spec of a table's job after a refresh request. Returns `None` if neither the request nor the job's
/// documents contain the SQL statements.
fn next_spec(
    planner: &ProcessPlanner,
    table: &TableName,
    documents: Option<&Job>,
    request: &RefreshRequest,
) -> Option<JobSpec> {
    let retained_spec_of = |job: &Job| retained_spec::load(&job.result.as_ref()?.value);
    let old = documents
        .and_then(|job| job.spec.as_ref().map(|spec| spec.value.clone()).or_else(|| retained_spec_of(job)));
    let mut spec = match old {
        Some(old) if request.spec.statements.is_empty() => old,
        Some(old) => {
            let mut spec = crate::job_files::with_statements_of(old.clone(), &request.spec);
            spec.details.known_sinks.extend(request.spec.details.known_sinks.clone());
            if request.is_exact {
                spec.configuration.retain(|key, _| is_derived_setting(key));
                spec.configuration.extend(request.spec.configuration.clone());
                spec.details.directory.clone_from(&request.spec.details.directory);
                spec
            } else if request.settings.contains_key(DEAD_LETTER_TABLE)
                || !old.configuration.contains_key(DEAD_LETTER_TABLE)
            {
                spec
            } else {
                // If the old job can no longer be planned, planning the new one reports the missing table.
                planner.inherit_definitions(&old, &spec).unwrap_or(spec)
            }
        }
        None => request.spec.clone(),
    };

    // The table's state decides its plan version. That of its previous job is too old if the state is gone.
    spec.configuration.remove(CONFIG_KEY);
    if request.wish != RefreshAction::Create {
        spec.configuration.remove(RECOVERY_PATH);
    }

    if !matches!(request.wish, RefreshAction::Suspend | RefreshAction::Resume)
        || documents.is_none_or(|job| !is_running(job))
    {
        // The new job inherits the parallelism that was requested for the current one.
        let requested = documents
            .and_then(|job| job.desired.as_ref())
            .map_or(0, |document| desired::parallelism(&document.value));
        spec.parallelism = if request.settings.contains_key("parallelism.default") {
            0
        } else {
            Some(requested).filter(|n| *n > 0).unwrap_or(spec.parallelism)
        };
        spec.submitted_ms = 0;
    }

    if matches!(request.wish, RefreshAction::Create | RefreshAction::Refresh) {
        generation::renew(&mut spec);
        spec.details.known_sinks.clear();
        crate::plan_version::clear_decisions(&mut spec);
        let requested = request.spec.configuration.get_key_value(CONFIG_KEY);
        spec.configuration.extend(requested.map(|(key, version)| (key.clone(), version.clone())));
    }

    let is_active = documents.is_some_and(is_running)
        && TableMarker::of(&spec).is_some_and(|marker| !marker.is_suspended);
    if request.wish == RefreshAction::Refresh {
        subscriptions::renew(&mut spec);
        subscriptions::request_reread(&mut spec);
    } else if request.wish == RefreshAction::Resume && !is_active {
        subscriptions::renew(&mut spec);
    }

    spec.configuration.extend(request.settings.clone());
    let table = crate::tables::table_path(table.clone());
    spec.details.role = match spec.role() {
        JobRole::PlainTable(_) => JobRole::PlainTable(table),
        _ => JobRole::MaterializedTable { table, is_suspended: request.wish == RefreshAction::Suspend },
    };
    Some(spec).filter(|spec| !spec.statements.is_empty())
}
