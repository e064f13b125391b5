//! Writes a backup. The client takes the savepoints of the running jobs, which can take any time.
//!
//! Invariant: a job is saved only with state that its saved version has written.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use streamkeeper_cluster_common::error::Result;
use streamkeeper_cluster_common::time::now_ms;
use streamkeeper_coordination::backup::RestoreStage;
use streamkeeper_coordination::catalog::{Catalog, Change};
use streamkeeper_coordination::intents::IntentKind;
use streamkeeper_coordination::jobs::{
    DesiredState, Job, JobKind, JobRole, JobSpec, JobState, JobStore, JobsView,
};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::checkpoint::export::copy_state;
use streamkeeper_dataflow::checkpoint::savepoint::{self, is_savepoint};
use streamkeeper_dataflow::config::{RECOVERY_PATH, RESET_EVENT_TIME};
use streamkeeper_dataflow::job::{has_pending_output, open};
use streamkeeper_files::disk;
use streamkeeper_queryable::TableName;
use streamkeeper_zookeeper::block_on;

use super::VERSION;
use super::ended_jobs::{portable_result, resumable_jobs};
use super::error::{BackupError, BackupResult};
use super::manifest::{Manifest, SavedJob, SavedText, savepoints_directory, write_chunk};
use super::restore::read_users_file;
use super::savepoints::{discard, taken_savepoint};
use crate::job_files::{files_of, store_of};
use crate::jobmanager::documents::{current_spec, desired, restore_point, stop_savepoint};
use crate::jobmanager::handle::JobManagerHandle;
use crate::jobmanager::submission::ended_claims::resumable_state;
use crate::plan_version::generations;
use crate::rest::bodies::backup::{BackupProgress, TakenSavepoint};
use crate::sealed;
use crate::tables::reader_registry::{REGISTRY_NAME, ReaderRegistry};
use crate::tables::{TableDetails, job_of, plain};

/// The settings in which a job inherits its cluster's directories.
const LOCATION_KEYS: [&str; 2] = ["execution.checkpointing.dir", "execution.checkpointing.savepoint-dir"];

/// A job that belongs into the backup.
pub(super) struct SourceJob {
    pub(super) id: JobId,
    pub(super) documents: Arc<Job>,
    pub(super) spec: JobSpec,
    pub(super) table: Option<TableName>,
}

impl SourceJob {
    fn is_plain_table(&self) -> bool {
        plain::table_of(&self.spec).is_some()
    }

    /// Whether the job is restored as an ended one. The ended job of a table is restored as a live one.
    fn has_ended(&self) -> bool {
        self.table.is_none() && self.documents.result.is_some()
    }

    /// The version of the job's spec, if the job can take a savepoint.
    pub(super) fn running_version(&self) -> Option<i32> {
        let is_running = self.documents.status.as_ref()?.value.state == JobState::Running;
        self.documents.spec.as_ref().filter(|_| is_running).map(|spec| spec.version)
    }

    /// The checkpoint or savepoint from which the job would resume.
    fn state(&self) -> Option<PathBuf> {
        if self.has_ended() {
            return resumable_state(&self.documents);
        }
        let own = restore_point(&self.documents, now_ms()).map(|point| point.path());
        own.or_else(|| self.spec.configuration.get(RECOVERY_PATH).map(PathBuf::from))
    }

    /// Whether the job has written state of its own, as opposed to that from which it has started.
    fn has_progressed(&self) -> bool {
        match &self.documents.result {
            Some(result) => {
                result.value.checkpoint.latest().is_some() || stop_savepoint::load(&result.value).is_some()
            }
            None => {
                self.documents.checkpoint.as_ref().is_some_and(|pointer| pointer.value.latest().is_some())
            }
        }
    }

    /// The paths of the chunks of the job's files.
    fn chunks(&self) -> BackupResult<Vec<PathBuf>> {
        let Some(store) = store_of(&self.spec) else { return Ok(Vec::new()) };
        let files = files_of(&self.spec).map_err(|error| self.error(String::from(error)))?;
        Ok(files.into_iter().flat_map(|file| file.chunks).map(|name| store.join(name)).collect())
    }

    /// Checks that the job's state and files still exist.
    fn check_resumable(&self) -> BackupResult<()> {
        if let Some(state) = self.state() {
            let readable =
                open(&state).and_then(|(storage, manifest)| storage.check_readable(manifest.checkpoint));
            readable.map_err(|error| self.error(error))?;
        }
        for chunk in self.chunks()? {
            disk::about(&chunk).map_err(|error| self.error(format!("cannot read its files: {error}")))?;
        }
        Ok(())
    }

    pub(super) fn error(&self, reason: impl ToString) -> BackupError {
        BackupError::Job { id: self.id.to_string(), name: self.spec.name.clone(), reason: reason.to_string() }
    }
}

impl JobManagerHandle {
    /// Completes a backup, or returns the savepoints that it still lacks. `taken` has the others, by job id.
    pub(crate) fn back_up(
        &self,
        directory: &Path,
        taken: &BTreeMap<String, TakenSavepoint>,
        users_file: Option<&Path>,
    ) -> Result<BackupProgress> {
        self.continue_backup(directory, taken, users_file).map_err(|error| error.at(directory))
    }

    fn continue_backup(
        &self,
        directory: &Path,
        taken: &BTreeMap<String, TakenSavepoint>,
        users_file: Option<&Path>,
    ) -> BackupResult<BackupProgress> {
        check_unused(directory, taken.is_empty())?;
        let restore = block_on(self.cluster().unfinished_restore())?;
        if restore.is_some_and(|restore| restore.stage < RestoreStage::Submitted) {
            return Err(BackupError::UnfinishedRestore);
        }

        // The catalog references only jobs that exist already, so it is read first.
        let catalog = self.read_catalog()?;
        let all_jobs = self.list_after_cancellations()?;
        let mut progress = BackupProgress::default();
        let user_jobs = self.live_user_jobs(&all_jobs, &mut progress.warnings)?;

        // A reader's state should not be newer than that of its input, so readers come first.
        let tables = table_jobs(&catalog, &all_jobs, &mut Vec::new())?;
        for job in tables.iter().chain(&user_jobs).rev().filter(|job| !job.is_plain_table()) {
            progress.pending.extend(self.pending_savepoint(job, taken, directory)?);
        }
        if !progress.pending.is_empty() {
            return Ok(progress);
        }

        let mut cut = self.save_plain_tables(&savepoints_directory(directory))?;
        let live_ids = BTreeSet::from_iter(user_jobs.iter().map(|job| job.id.to_string()));
        let mut jobs = table_jobs(&cut.catalog, &cut.jobs, &mut progress.warnings)?;
        jobs.extend(user_jobs);
        jobs.extend(resumable_jobs(&all_jobs, &live_ids, &mut progress.warnings));

        let mut manifest = self.save_definitions(&cut.catalog, users_file)?;
        for job in jobs {
            if job.has_ended()
                && let Err(error) = job.check_resumable()
            {
                progress.warnings.push(format!("the backup omits an ended job that cannot resume: {error}"));
                continue;
            }
            let savepoint =
                cut.savepoints.remove(&job.id).or_else(|| taken_savepoint(&job, taken, directory));
            manifest.jobs.push(self.save_job(directory, job, savepoint, &mut progress.warnings)?);
        }
        discard_unused_savepoints(&manifest, taken, directory);

        // The znodes come last, so that they have all that the jobs' state has committed.
        let specs = Vec::from_iter(manifest.jobs.iter().map(|job| &job.spec));
        manifest.table_znodes =
            self.save_table_znodes(&cut.catalog, &specs, directory, &mut progress.warnings)?;

        manifest.write(directory)?;
        progress.objects = cut.catalog.objects().count();
        progress.jobs = manifest.jobs.len();
        progress.needs_key = manifest.needs_key();
        Ok(progress)
    }

    /// A manifest that lacks only the jobs and the tables' znodes.
    fn save_definitions(&self, catalog: &Catalog, users_file: Option<&Path>) -> BackupResult<Manifest> {
        let users = users_file.map(read_users_file).transpose()?;
        let mut manifest = Manifest {
            version: VERSION,
            id: JobId::random().to_string(),
            created_ms: now_ms(),
            catalog: catalog_changes(catalog),
            users: users.map(|users| users.to_string()).unwrap_or_default(),
            ..Manifest::default()
        };
        sealed::seal_changes(&mut manifest.catalog, self.planner())?;
        for (path, data) in block_on(self.cluster().copied_znodes())? {
            let text = SavedText::new(&path, data)?;
            manifest.znodes.insert(path, text);
        }
        if let Some(registry) =
            self.intents::<ReaderRegistry>(IntentKind::SharedReaders)?.remove(REGISTRY_NAME)
        {
            manifest.reader_slots =
                registry.value.readers.into_values().flat_map(|reader| reader.slots).collect();
        }
        Ok(manifest)
    }

    /// Lists the jobs once those that users are cancelling have ended, because they may retain a checkpoint.
    fn list_after_cancellations(&self) -> BackupResult<Arc<JobsView>> {
        let store = JobStore::new(self.cluster().clone());
        let jobs = block_on(store.list())?;
        let is_user_job = |job: &Job| job.spec.as_ref().is_some_and(|spec| spec.value.is_user_job());
        let cancelled = jobs.live().filter(|(_, job)| is_user_job(job) && is_cancelled(job));
        let cancelled = Vec::from_iter(cancelled.filter_map(|(id, _)| id.parse::<JobId>().ok()));
        for job in &cancelled {
            self.wait_for(*job, |job| job.result.is_some())?;
        }
        Ok(if cancelled.is_empty() { jobs } else { block_on(store.list())? })
    }

    /// The live INSERT jobs and mirrors, except bounded ones that have nothing to resume from.
    fn live_user_jobs(&self, jobs: &JobsView, warnings: &mut Vec<String>) -> BackupResult<Vec<SourceJob>> {
        let mut saved = Vec::new();
        for (id, documents) in jobs.live() {
            let (Ok(id), Some(spec)) = (id.parse::<JobId>(), current_spec(documents)) else {
                return Err(BackupError::CorruptSpec(id.to_owned()));
            };
            if spec.kind == JobKind::Program {
                return Err(BackupError::CompiledProgram);
            }
            if !spec.is_user_job() || generations(&spec).is_shadow() {
                continue;
            }

            let job = SourceJob { id, documents: documents.clone(), spec, table: None };
            let name = &job.spec.name;
            // A job that cannot be planned now is saved.
            let is_bounded = || self.planner().plan(&job.spec).is_ok_and(|plan| !plan.graph.is_unbounded());
            if is_cancelled(documents) {
                warnings.push(format!("job {id} ({name}) is being cancelled, so the backup omits it"));
            } else if job.state().is_none() && is_bounded() {
                warnings.push(format!(
                    "job {id} ({name}) is bounded and has no checkpoint, so the backup omits it"
                ));
            } else {
                saved.push(job);
            }
        }
        Ok(saved)
    }

    /// Copies a job's files. Without a `savepoint`, also the state from which it would resume.
    fn save_job(
        &self,
        directory: &Path,
        mut job: SourceJob,
        savepoint: Option<PathBuf>,
        warnings: &mut Vec<String>,
    ) -> BackupResult<SavedJob> {
        // A job that was restarting may have replaced its checkpoint since it was listed.
        if savepoint.is_none()
            && job.documents.spec.is_some()
            && let Some(current) = self.read_job_documents(job.id)?
            && current.spec == job.documents.spec
        {
            job.documents = Arc::new(current);
        }

        let mut spec = self.portable_spec(&job);
        if savepoint.is_some() || job.has_progressed() {
            spec.configuration.remove(RESET_EVENT_TIME);
        }
        let savepoint = match savepoint {
            Some(savepoint) => Some(savepoint),
            None => copy_last_state(&job, directory, warnings)?,
        };
        if savepoint.as_ref().is_some_and(|path| !is_savepoint(path)) {
            return Err(
                job.error("the JobManager cannot read its savepoint: all hosts must share the directory")
            );
        }

        for path in job.chunks()? {
            let chunk =
                disk::read(&path).map_err(|error| job.error(format!("cannot copy its files: {error}")))?;
            if !path.ends_with(write_chunk(directory, chunk)?) {
                return Err(job.error(format!("its file {} is corrupt: upgrade the job", path.display())));
            }
        }

        let spec = sealed::seal_job(spec, self.planner());
        sealed::check_job(&spec, self.planner())?;
        let savepoint = savepoint.and_then(|path| Some(path.file_name()?.to_string_lossy().into_owned()));
        let result = portable_result(&job.documents).filter(|_| job.has_ended());
        Ok(SavedJob { id: job.id.to_string(), spec, table: job.table, savepoint, result })
    }

    /// A job's spec with its current parallelism, and without what refers to this cluster or to the job's start.
    fn portable_spec(&self, job: &SourceJob) -> JobSpec {
        let mut spec = JobSpec { submitted_ms: 0, ..job.spec.clone() };
        let requested =
            job.documents.desired.as_ref().map_or(0, |request| desired::parallelism(&request.value));
        if requested > 0 {
            spec.parallelism = requested;
        }
        if let JobRole::MaterializedTable { is_suspended, .. } = &mut spec.details.role {
            *is_suspended |=
                job.documents.result.is_some() && restore_point(&job.documents, now_ms()).is_some();
        }

        let defaults = self.planner().resolve(JobSpec::default()).configuration;
        spec.configuration.retain(|key, value| {
            let is_location = LOCATION_KEYS.contains(&key.as_str()) || key.starts_with("high-availability.");
            let is_of_cluster = is_location && defaults.get(key) == Some(value);
            !is_of_cluster && key != RECOVERY_PATH
        });

        let details = &mut spec.details;
        (details.resumes, details.reruns, details.predecessor) = (None, None, None);
        (details.file_store, details.shadow_checkpoint) = (None, None);
        details.input_jobs.clear();
        spec
    }
}

fn is_cancelled(job: &Job) -> bool {
    job.desired.as_ref().is_some_and(|desired| desired.value.state == DesiredState::Canceled)
}

/// Copies the state of a job that cannot take a savepoint, if it has any.
fn copy_last_state(
    job: &SourceJob,
    directory: &Path,
    warnings: &mut Vec<String>,
) -> BackupResult<Option<PathBuf>> {
    let Some(state) = job.state() else { return Ok(None) };
    let path = savepoints_directory(directory).join(format!("checkpoint-{}", JobId::random()));
    copy_state(&state, &path).map_err(|error| job.error(error))?;
    if savepoint::read(&path).is_ok_and(|manifest| has_pending_output(&manifest)) {
        warnings.push(format!(
            "job {} ({}) is not running, and may have uncommitted output. Once its sink has expired that output, it \
             resumes only with --allow-non-restored-state",
            job.id, job.spec.name
        ));
    }
    Ok(Some(path))
}

/// Deletes the savepoints of the jobs that have ended or changed during the backup.
fn discard_unused_savepoints(
    manifest: &Manifest,
    taken: &BTreeMap<String, TakenSavepoint>,
    directory: &Path,
) {
    let used = BTreeSet::from_iter(manifest.jobs.iter().filter_map(|job| job.savepoint_path(directory)));
    let names = taken.values().filter_map(|taken| Path::new(&taken.name).file_name());
    let paths = names.map(|name| savepoints_directory(directory).join(name));
    paths.filter(|path| !used.contains(path)).for_each(|path| discard(&path));
}

/// Fails if the directory has anything but the savepoints that this backup has begun to take.
fn check_unused(directory: &Path, is_first_request: bool) -> BackupResult<()> {
    let entries = match disk::list(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        listed => {
            listed.map_err(|source| BackupError::Io { operation: "list the directory".to_owned(), source })?
        }
    };
    let is_own = |name: &String| !is_first_request && directory.join(name) == savepoints_directory(directory);
    match entries.iter().all(|(name, _)| is_own(name)) {
        true => Ok(()),
        false => Err(BackupError::DirectoryInUse),
    }
}

/// The jobs that serve the catalog's tables, those of plain tables first.
fn table_jobs(
    catalog: &Catalog,
    jobs: &JobsView,
    warnings: &mut Vec<String>,
) -> BackupResult<Vec<SourceJob>> {
    let mut saved = Vec::new();
    for (database, name, object) in catalog.objects() {
        let Some(id) = job_of(&object.value) else { continue };
        let table = TableName { database: database.to_owned(), name: name.to_owned() };
        let documents = jobs.job(&id.to_string()).cloned().unwrap_or_default();
        let Some(spec) = current_spec(&documents) else {
            return Err(BackupError::TableWithoutJob(table));
        };
        if TableDetails::from_object(&object.value).is_some_and(|details| details.next.is_some()) {
            warnings.push(format!(
                "the table {table} is being backfilled, so the backup has its previous definition"
            ));
        }
        saved.push(SourceJob { id, documents, spec, table: Some(table) });
    }
    saved.sort_by_key(|job| !job.is_plain_table());
    Ok(saved)
}

/// The changes that create the catalog, without the progress of the leader's maintenance.
fn catalog_changes(catalog: &Catalog) -> Vec<Change> {
    let databases = catalog.databases().map(|(name, database)| Change::Database {
        database: name.to_owned(),
        content: Some(database.value.clone()),
        version: None,
    });
    let objects = catalog.objects().map(|(database, name, object)| {
        let mut content = object.value.clone();
        if let Some(TableDetails { job, inputs, stale, .. }) = TableDetails::from_object(&content) {
            content = TableDetails { job, inputs, stale, ..TableDetails::default() }.attach(content);
        }
        Change::Object {
            database: database.to_owned(),
            object: name.to_owned(),
            content: Some(content),
            version: None,
        }
    });
    databases.chain(objects).collect()
}
