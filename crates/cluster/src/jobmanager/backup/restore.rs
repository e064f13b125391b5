//! Restores a backup on an empty cluster.
//!
//! Invariants: nothing is written before the whole backup has been checked. Each later step skips what exists, so an
//! interrupted restore continues when it is repeated. A table appears in the catalog only together with its job.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use streamkeeper_cluster_access::users::Users;
use streamkeeper_cluster_common::error::{Error, Result};
use streamkeeper_coordination::backup::{RestoreStage, is_copied};
use streamkeeper_coordination::catalog::{CatalogObject, CatalogStore, Change};
use streamkeeper_coordination::jobs::JobStore;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::job::open;
use streamkeeper_diagnostics::secret::CIPHERTEXT_PREFIX;
use streamkeeper_files::private;
use streamkeeper_queryable::TableName;
use streamkeeper_zookeeper::block_on;

use super::error::{BackupError, BackupResult};
use super::manifest::{Manifest, SavedJob, read_chunk};
use super::znodes::SavedSubtree;
use crate::job_files::files_of;
use crate::jobmanager::handle::JobManagerHandle;
use crate::rest::bodies::backup::{RestoreOutcome, RestoreProgress, RestoreRequest, RestoredJob};
use crate::sealed;
use crate::tables::{TableDetails, job_of};

/// A request starts no further job after this time.
const REQUEST_DURATION: Duration = Duration::from_secs(10);

/// The files that a restore writes.
pub(crate) struct RestoreTarget<'a> {
    /// This JobManager's users file.
    pub(crate) users_file: Option<&'a Path>,
    /// The directory for the state of the ended jobs.
    pub(crate) savepoints: Option<PathBuf>,
}

impl JobManagerHandle {
    /// Continues the restore of a backup.
    pub(crate) fn restore(
        &self,
        request: &RestoreRequest,
        target: &RestoreTarget<'_>,
    ) -> Result<RestoreProgress> {
        self.continue_restore(request, target).map_err(|error| error.at(&request.directory))
    }

    fn continue_restore(
        &self,
        request: &RestoreRequest,
        target: &RestoreTarget<'_>,
    ) -> BackupResult<RestoreProgress> {
        let directory = &request.directory;
        let manifest = Manifest::read(directory)?;
        let stage = match block_on(self.cluster().unfinished_restore())? {
            Some(restore) if restore.backup == manifest.id => restore.stage,
            _ => {
                self.check_is_empty()?;
                check_is_usable(&manifest, directory, target.users_file)?;
                block_on(self.cluster().begin_restore(&manifest.id))?;
                RestoreStage::Begun
            }
        };

        // This is not repeated once jobs run, because it would undo what they and the users have deleted.
        let mut progress = RestoreProgress::default();
        if stage == RestoreStage::Begun {
            if let Some(path) = target.users_file.filter(|_| !manifest.users.is_empty()) {
                add_users(path, &manifest.users)?;
            }
            self.restore_definitions(&manifest)?;
            progress.warnings = self.restore_table_znodes(&manifest.table_znodes, directory)?;
            block_on(self.cluster().advance_restore(&manifest.id, RestoreStage::Defined))?;
        }

        let started_at = Instant::now();
        for saved in manifest.jobs.iter().filter(|saved| !request.handled.contains_key(&saved.id)) {
            progress.jobs.push(match self.restore_job(&manifest, saved, request, target, stage) {
                // Such an error concerns only this job.
                Err(BackupError::Cluster(Error::InvalidJob { reason, .. })) => {
                    RestoredJob::failed(saved, reason.to_string())
                }
                Err(BackupError::Cluster(error @ Error::Resumable(_))) => {
                    RestoredJob::failed(saved, error.to_string())
                }
                restored => restored?,
            });
            if started_at.elapsed() > REQUEST_DURATION {
                break;
            }
        }
        if progress.jobs.is_empty() {
            self.conclude_restore(&manifest, request, stage, &mut progress)?;
        }
        Ok(progress)
    }

    /// Waits for the jobs, all of which earlier requests have handled.
    fn conclude_restore(
        &self,
        manifest: &Manifest,
        request: &RestoreRequest,
        stage: RestoreStage,
        progress: &mut RestoreProgress,
    ) -> BackupResult<()> {
        let are_all_submitted = request.handled.values().all(|is_restored| *is_restored);
        if are_all_submitted && stage < RestoreStage::Submitted {
            progress.warnings.extend(self.drop_unused_slots(&manifest.reader_slots));
            block_on(self.cluster().advance_restore(&manifest.id, RestoreStage::Submitted))?;
        }

        let should_run =
            |saved: &&SavedJob| saved.result.is_none() && request.handled.get(&saved.id) == Some(&true);
        let restored = Vec::from_iter(manifest.jobs.iter().filter(should_run));
        let waited = Duration::from_millis(request.waited_ms);
        let Some(problems) = self.await_restored_jobs(manifest, &restored, waited)? else { return Ok(()) };
        if are_all_submitted && problems.is_empty() {
            block_on(self.cluster().finish_restore())?;
        }
        progress.not_running = problems;
        progress.is_done = true;
        Ok(())
    }

    fn check_is_empty(&self) -> BackupResult<()> {
        let catalog = block_on(CatalogStore::new(self.cluster().clone()).watch())?.peek();
        let jobs = block_on(JobStore::new(self.cluster().clone()).list())?;
        let znodes = block_on(self.cluster().copied_znodes())?;

        let object =
            catalog.objects().next().map(|(database, name, _)| format!("{database}.{name} in its catalog"));
        let job = jobs.live().next().map(|(id, _)| format!("the job {id}"));
        let znode = znodes.into_keys().next().map(|path| format!("the document {path}"));
        let restore =
            block_on(self.cluster().unfinished_restore())?.map(|_| "a part of another backup".to_owned());
        restore.or(object).or(job).or(znode).map_or(Ok(()), |found| Err(BackupError::ClusterInUse(found)))
    }

    /// Restores the configuration documents, and the catalog's entries that have no job.
    fn restore_definitions(&self, manifest: &Manifest) -> BackupResult<()> {
        for (path, saved) in &manifest.znodes {
            let text = saved.open().ok_or(BackupError::MissingKey)?;
            block_on(self.cluster().restore_znode(path, text.into_bytes()))?;
        }

        let store = CatalogStore::new(self.cluster().clone());
        let existing = block_on(store.watch())?.peek();
        for change in &manifest.catalog {
            let is_due = match change {
                Change::Database { database, .. } => existing.databases().all(|(name, _)| name != database),
                Change::Object { database, object, content, .. } => {
                    existing.get(database, object).is_none() && content.as_ref().and_then(job_of).is_none()
                }
            };
            if is_due {
                block_on(store.apply(std::slice::from_ref(change)))?;
            }
        }
        Ok(())
    }

    fn restore_job(
        &self,
        manifest: &Manifest,
        saved: &SavedJob,
        request: &RestoreRequest,
        target: &RestoreTarget<'_>,
        stage: RestoreStage,
    ) -> BackupResult<RestoredJob> {
        let job = manifest.restored_id(saved);
        let existing = match &saved.table {
            Some(table) => self.restored_table_job(table, saved)?,
            None => self.read_job_documents(job)?.map(|_| job),
        };

        Ok(match (existing, &saved.table, &saved.result) {
            (Some(job), None, None) => self.rerun_if_failed(job, saved, request)?,
            (Some(job), ..) => RestoredJob::earlier(saved, job),
            // The user has dropped the table since, or the job's result has been evicted.
            _ if stage == RestoreStage::Submitted => {
                RestoredJob::new(saved, None, RestoreOutcome::Earlier, None)
            }
            (None, Some(table), _) => self.restore_table(manifest, table, saved, request)?,
            (None, None, Some(result)) => {
                self.restore_ended_job(
                    job,
                    saved,
                    result.clone(),
                    &request.directory,
                    target.savepoints.as_deref(),
                )?;
                RestoredJob::new(saved, Some(job), RestoreOutcome::Ended, None)
            }
            (None, None, None) => self.start_saved_job(job, saved, request)?,
        })
    }

    /// The job of a table that an earlier attempt has restored.
    fn restored_table_job(&self, table: &TableName, saved: &SavedJob) -> Result<Option<JobId>> {
        let Some((existing, _)) = self.current_object(table)? else { return Ok(None) };
        let conflict =
            || Error::invalid_job(saved.spec.name.clone(), "another object has its name: drop that first");
        job_of(&existing).map(Some).ok_or_else(conflict)
    }

    fn restore_table(
        &self,
        manifest: &Manifest,
        table: &TableName,
        saved: &SavedJob,
        request: &RestoreRequest,
    ) -> BackupResult<RestoredJob> {
        let object = saved_object(manifest, table)
            .ok_or_else(|| BackupError::corrupt_manifest(format!("it lacks the definition of {table}")))?;

        // If this attempt is interrupted, the leader cancels the unreferenced job.
        let job = JobId::random();
        let restored = self.start_saved_job(job, saved, request)?;
        let mut details = TableDetails::from_object(object).unwrap_or_default();
        details.job = job.to_string();
        details.stale = restored.staleness().or(details.stale);
        let store = CatalogStore::new(self.cluster().clone());
        block_on(store.create(&table.database, &table.name, &details.attach(object.clone())))?;
        Ok(restored)
    }
}

fn saved_object<'a>(manifest: &'a Manifest, table: &TableName) -> Option<&'a CatalogObject> {
    manifest.catalog.iter().find_map(|change| match change {
        Change::Object { database, object, content, .. }
            if *database == table.database && *object == table.name =>
        {
            content.as_ref()
        }
        _ => None,
    })
}

/// Checks that a backup is complete, and that this cluster can use its secrets and its users.
fn check_is_usable(manifest: &Manifest, directory: &Path, users_file: Option<&Path>) -> BackupResult<()> {
    let mut chunks = BTreeSet::from_iter(manifest.table_znodes.iter().map(|subtree| subtree.file.clone()));
    for job in &manifest.jobs {
        if let Some(path) = job.savepoint_path(directory) {
            open(&path)
                .and_then(|(storage, savepoint)| storage.check_readable(savepoint.checkpoint))
                .map_err(|error| {
                    BackupError::Incomplete(format!("the state of {} is unusable: {error}", job.spec.name))
                })?;
        }
        let files =
            files_of(&job.spec).map_err(|error| BackupError::corrupt_manifest(String::from(error)))?;
        chunks.extend(files.into_iter().flat_map(|file| file.chunks));
    }
    for name in chunks {
        read_chunk(directory, &name)?;
    }
    if let Some(path) = manifest.znodes.keys().find(|path| !is_copied(path)) {
        return Err(BackupError::corrupt_manifest(format!("it has the unknown znode {path}")));
    }

    let can_open = |change: &Change| match change {
        Change::Object { content: Some(content), .. } => {
            !sealed::opened(&content.statement).contains(CIPHERTEXT_PREFIX)
        }
        _ => true,
    };
    let has_key = manifest.catalog.iter().all(can_open)
        && manifest.jobs.iter().all(|job| sealed::open_job(&job.spec).is_ok())
        && manifest.znodes.values().all(|saved| saved.open().is_some())
        && manifest.table_znodes.iter().all(SavedSubtree::can_open);
    if !has_key {
        return Err(BackupError::MissingKey);
    }
    if !manifest.users.is_empty() && users_file.is_none() {
        return Err(BackupError::NoUsersFile);
    }
    Ok(())
}

fn users_file_error(path: &Path, reason: impl ToString) -> BackupError {
    BackupError::UsersFile { path: path.to_owned(), reason: reason.to_string() }
}

pub(super) fn read_users_file(path: &Path) -> BackupResult<Users> {
    let text = std::fs::read_to_string(path).map_err(|error| users_file_error(path, error))?;
    text.parse::<Users>().map_err(|reason| users_file_error(path, reason))
}

/// Adds the saved users to a users file. Its own users keep their passwords, so that the client stays logged in.
fn add_users(path: &Path, saved: &str) -> BackupResult<()> {
    let existing = read_users_file(path)?;
    let mut users = saved.parse::<Users>().map_err(BackupError::corrupt_manifest)?;
    for (name, role, credential) in existing.iter() {
        users.set(name, role, credential.clone()).map_err(|reason| users_file_error(path, reason))?;
    }
    if users == existing {
        return Ok(());
    }
    private::write(path, users.to_string().as_bytes()).map_err(|error| users_file_error(path, error))
}
