//! Writes a backup. The client takes the savepoints of the running jobs, which can take any time.
//!
//! Invariant: a job is saved only with state that its saved version has written.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use streamkeeper_cluster_common::error::Result;
use streamkeeper_cluster_common::time::now_ms;
use streamkeeper_coordination::catalog::{Catalog, CatalogStore, Change};
use streamkeeper_coordination::intents::IntentKind;
use streamkeeper_coordination::jobs::{
    DesiredState, Job, JobKind, JobRole, JobSpec, JobState, JobStore, JobsView,
};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::checkpoint::export::export;
use streamkeeper_dataflow::checkpoint::savepoint::is_savepoint;
use streamkeeper_dataflow::config::{RECOVERY_PATH, RESET_EVENT_TIME};
use streamkeeper_files::disk;
use streamkeeper_queryable::TableName;
use streamkeeper_zookeeper::block_on;

use super::manifest::{
    Manifest, SavedJob, SavedText, VERSION, backup_error, chunks_directory, savepoints_directory, write_file,
};
use crate::job_files::{files_of, store_of};
use crate::jobmanager::documents::{current_spec, desired, restore_point};
use crate::jobmanager::handle::JobManagerHandle;
use crate::plan_version::generations;
use crate::rest::bodies::backup::{BackupProgress, PendingSavepoint, TakenSavepoint};
use crate::sealed;
use crate::tables::reader_registry::{REGISTRY_NAME, ReaderRegistry};
use crate::tables::{TableDetails, job_of, plain};

/// The settings in which a job inherits its cluster's directories.
const LOCATION_KEYS: [&str; 2] = ["execution.checkpointing.dir", "execution.checkpointing.savepoint-dir"];

/// The settings that apply only to one start of a job.
const START_KEYS: [&str; 2] = [RECOVERY_PATH, RESET_EVENT_TIME];

/// A job that belongs into the backup.
struct LiveJob {
    id: JobId,
    documents: Arc<Job>,
    spec: JobSpec,
    table: Option<TableName>,
}

impl LiveJob {
    fn is_plain_table(&self) -> bool {
        plain::table_of(&self.spec).is_some()
    }

    /// The version of the job's spec, if the job can take a savepoint.
    fn running_version(&self) -> Option<i32> {
        let is_running = self.documents.status.as_ref()?.value.state == JobState::Running;
        self.documents.spec.as_ref().filter(|_| is_running).map(|spec| spec.version)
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
        let fail = |reason: String| backup_error(directory, reason);
        check_unused(directory, taken.is_empty()).map_err(fail)?;
        if block_on(self.cluster().unfinished_restore())?.is_some() {
            return Err(fail(
                "the cluster's restore is unfinished: repeat `streamkeeper restore` first".to_owned(),
            ));
        }

        // The catalog references only jobs that exist already, so it is read first.
        let catalog = block_on(CatalogStore::new(self.cluster().clone()).watch())?.peek();
        let all_jobs = block_on(JobStore::new(self.cluster().clone()).list())?;
        let mut progress = BackupProgress::default();
        let mut jobs = table_jobs(&catalog, &all_jobs, &mut progress.warnings).map_err(fail)?;
        jobs.extend(self.user_jobs(&all_jobs, &mut progress.warnings).map_err(fail)?);

        // A reader's state should not be newer than that of its input, so readers come first.
        let mut savepoints = BTreeMap::new();
        for job in jobs.iter().rev().filter(|job| !job.is_plain_table()) {
            let Some(version) = job.running_version() else { continue };
            let directory = savepoints_directory(directory);
            match taken.get(&job.id.to_string()).filter(|taken| taken.version == version) {
                Some(taken) => drop(savepoints.insert(job.id, directory.join(&taken.name))),
                None => {
                    let name = job.spec.name.clone();
                    progress.pending.push(PendingSavepoint {
                        jobid: job.id.to_string(),
                        name,
                        version,
                        directory,
                    });
                }
            }
        }
        if !progress.pending.is_empty() {
            return Ok(progress);
        }

        let plain_tables = jobs.iter().filter(|job| job.is_plain_table());
        let plain_tables = plain_tables.filter_map(|job| Some((job.table.clone()?, job.id))).collect();
        savepoints
            .extend(self.save_plain_tables(&plain_tables, &savepoints_directory(directory)).map_err(fail)?);

        let mut manifest = Manifest {
            version: VERSION,
            id: JobId::random().to_string(),
            created_ms: now_ms(),
            catalog: catalog_changes(&catalog),
            users: users_file.map(read_users).transpose().map_err(fail)?.unwrap_or_default(),
            ..Manifest::default()
        };
        sealed::seal_changes(&mut manifest.catalog, self.planner())?;
        for job in jobs {
            let savepoint = savepoints.remove(&job.id);
            manifest.jobs.push(self.save_job(directory, job, savepoint)?);
        }
        for (path, data) in block_on(self.cluster().copied_znodes())? {
            let text = SavedText::new(&path, data).map_err(fail)?;
            manifest.znodes.insert(path, text);
        }
        if let Some(registry) =
            self.intents::<ReaderRegistry>(IntentKind::SharedReaders)?.remove(REGISTRY_NAME)
        {
            manifest.reader_slots =
                registry.value.readers.into_values().flat_map(|reader| reader.slots).collect();
        }

        manifest.write(directory).map_err(|error| fail(format!("cannot write the manifest: {error}")))?;
        progress.objects = catalog.objects().count();
        progress.jobs = manifest.jobs.len();
        progress.needs_key = manifest.needs_key();
        Ok(progress)
    }

    /// The live INSERT jobs and mirrors that run until they are stopped.
    fn user_jobs(
        &self,
        jobs: &JobsView,
        warnings: &mut Vec<String>,
    ) -> std::result::Result<Vec<LiveJob>, String> {
        let mut saved = Vec::new();
        for (id, documents) in jobs.live() {
            let (Ok(id), Some(spec)) = (id.parse::<JobId>(), current_spec(documents)) else {
                return Err(format!("the spec of job {id} is corrupt: cancel that job"));
            };
            if spec.kind == JobKind::Program {
                return Err("the cluster runs a compiled program: back it up with `streamkeeper savepoint`"
                    .to_owned());
            }
            let is_cancelled = documents
                .desired
                .as_ref()
                .is_some_and(|desired| desired.value.state == DesiredState::Canceled);
            if !spec.is_user_job() || generations(&spec).is_shadow() || is_cancelled {
                continue;
            }

            if self.planner().plan(&spec).is_ok_and(|plan| !plan.graph.is_unbounded()) {
                warnings.push(format!("job {id} ({}) is bounded, so the backup omits it", spec.name));
            } else {
                saved.push(LiveJob { id, documents: documents.clone(), spec, table: None });
            }
        }

        let live_names = BTreeSet::from_iter(saved.iter().map(|job| &job.spec.name));
        let results = jobs.jobs().filter_map(|(_, job)| Some((job, &job.result.as_ref()?.value)));
        let failed = results
            .filter(|(_, result)| result.state == JobState::Failed && !live_names.contains(&result.name));
        let omitted = failed.filter_map(|(job, _)| Some(current_spec(job)?.given_name()?.to_owned()));
        for name in BTreeSet::from_iter(omitted) {
            warnings.push(format!(
                "job {name} has failed, so the backup omits it: `streamkeeper rerun` resumes it"
            ));
        }
        Ok(saved)
    }

    /// Copies a job's files. Without a `savepoint`, also its latest checkpoint.
    fn save_job(&self, directory: &Path, job: LiveJob, savepoint: Option<PathBuf>) -> Result<SavedJob> {
        let fail =
            |reason: String| backup_error(directory, format!("job {} ({}): {reason}", job.id, job.spec.name));
        let savepoint = match (savepoint, restore_point(&job.documents, now_ms())) {
            (Some(savepoint), _) => Some(savepoint),
            (None, Some(checkpoint)) => {
                let path = savepoints_directory(directory).join(format!("checkpoint-{}", JobId::random()));
                export(&checkpoint, &path, false).map_err(|error| fail(error.to_string()))?;
                Some(path)
            }
            (None, None) if job.spec.configuration.contains_key(RECOVERY_PATH) => {
                return Err(fail(
                    "it has not restored its state yet: repeat the backup once it runs".to_owned(),
                ));
            }
            (None, None) => None,
        };
        if savepoint.as_ref().is_some_and(|path| !is_savepoint(path)) {
            return Err(fail(
                "the JobManager cannot read its savepoint: all hosts must share the directory".to_owned(),
            ));
        }

        if let Some(store) = store_of(&job.spec) {
            for name in files_of(&job.spec)
                .map_err(|error| fail(String::from(error)))?
                .into_iter()
                .flat_map(|file| file.chunks)
            {
                disk::read(&store.join(&name))
                    .and_then(|chunk| write_file(&chunks_directory(directory), &name, chunk))
                    .map_err(|error| fail(format!("cannot copy its files: {error}")))?;
            }
        }

        let spec = sealed::seal_job(self.portable_spec(&job), self.planner());
        sealed::check_job(&spec, self.planner())?;
        let savepoint = savepoint.and_then(|path| Some(path.file_name()?.to_string_lossy().into_owned()));
        Ok(SavedJob { id: job.id.to_string(), spec, table: job.table, savepoint })
    }

    /// A job's spec with its current parallelism, and without what refers to this cluster or to the job's start.
    fn portable_spec(&self, job: &LiveJob) -> JobSpec {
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
            !is_of_cluster && !START_KEYS.contains(&key.as_str())
        });

        let details = &mut spec.details;
        (details.resumes, details.reruns, details.predecessor) = (None, None, None);
        (details.file_store, details.shadow_checkpoint) = (None, None);
        details.input_jobs.clear();
        spec
    }
}

/// Fails if the directory has anything but the savepoints that this backup has begun to take.
fn check_unused(directory: &Path, is_first_request: bool) -> std::result::Result<(), String> {
    let entries = match disk::list(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        listed => listed.map_err(|error| format!("cannot list the directory: {error}"))?,
    };
    let is_own = |name: &String| !is_first_request && directory.join(name) == savepoints_directory(directory);
    match entries.iter().all(|(name, _)| is_own(name)) {
        true => Ok(()),
        false => Err("the directory is not empty: choose a new one for each backup".to_owned()),
    }
}

/// The jobs that serve the catalog's tables, those of plain tables first.
fn table_jobs(
    catalog: &Catalog,
    jobs: &JobsView,
    warnings: &mut Vec<String>,
) -> std::result::Result<Vec<LiveJob>, String> {
    let mut saved = Vec::new();
    for (database, name, object) in catalog.objects() {
        let Some(id) = job_of(&object.value) else { continue };
        let table = TableName { database: database.to_owned(), name: name.to_owned() };
        let documents = jobs.job(&id.to_string()).cloned().unwrap_or_default();
        let Some(spec) = current_spec(&documents) else {
            return Err(format!(
                "the job of the table {table} was stopped, or is gone: RESUME, REFRESH or drop that table"
            ));
        };
        if TableDetails::from_object(&object.value).is_some_and(|details| details.next.is_some()) {
            warnings.push(format!(
                "the table {table} is being backfilled, so the backup has its previous definition"
            ));
        }
        saved.push(LiveJob { id, documents, spec, table: Some(table) });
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

/// The users in a file, without its comments.
fn read_users(path: &Path) -> std::result::Result<String, String> {
    super::restore::read_users_file(path).map(|users| users.to_string())
}
