//! Restores a backup on an empty cluster.
//!
//! Invariants: nothing is written before the whole backup has been checked. Each later step skips what exists, so an
//! interrupted restore continues when it is repeated. A table appears in the catalog only together with its job.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use streamkeeper_cluster_access::users::Users;
use streamkeeper_cluster_common::error::{Error, Result};
use streamkeeper_coordination::backup::is_copied;
use streamkeeper_coordination::catalog::{CatalogObject, CatalogStore, Change};
use streamkeeper_coordination::jobs::JobStore;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::job::open;
use streamkeeper_diagnostics::secret::CIPHERTEXT_PREFIX;
use streamkeeper_files::{disk, private};
use streamkeeper_queryable::TableName;
use streamkeeper_zookeeper::block_on;

use super::manifest::{Manifest, SavedJob, backup_error, chunks_directory};
use crate::job_files::content::digest;
use crate::job_files::files_of;
use crate::jobmanager::handle::JobManagerHandle;
use crate::rest::bodies::backup::{RestoreProgress, RestoreRequest, RestoredJob};
use crate::sealed;
use crate::tables::{TableDetails, job_of};

/// A request starts no further job after this time.
const REQUEST_DURATION: Duration = Duration::from_secs(10);

impl JobManagerHandle {
    /// Continues the restore of a backup. `users_file` is this JobManager's.
    pub(crate) fn restore(
        &self,
        request: &RestoreRequest,
        users_file: Option<&Path>,
    ) -> Result<RestoreProgress> {
        let directory = &request.directory;
        let fail = |reason: String| backup_error(directory, reason);
        let manifest = Manifest::read(directory).map_err(fail)?;
        match block_on(self.cluster().unfinished_restore())? {
            Some(backup) if backup == manifest.id => {}
            _ => {
                self.check_is_empty(directory)?;
                check_is_usable(&manifest, directory, users_file).map_err(fail)?;
                block_on(self.cluster().begin_restore(&manifest.id))?;
            }
        }

        let mut progress = RestoreProgress::default();
        if request.handled.is_empty() {
            if let Some(path) = users_file.filter(|_| !manifest.users.is_empty()) {
                add_users(path, &manifest.users).map_err(fail)?;
            }
            self.restore_definitions(&manifest, directory)?;
        }

        let started_at = Instant::now();
        for saved in manifest.jobs.iter().filter(|saved| !request.handled.contains_key(&saved.id)) {
            if started_at.elapsed() > REQUEST_DURATION {
                return Ok(progress);
            }
            progress.jobs.push(match self.restore_job(&manifest, saved, request) {
                // Such an error concerns only this job.
                Err(Error::InvalidJob { reason, .. }) => RestoredJob::failed(saved, reason.to_string()),
                restored => restored?,
            });
        }

        progress.is_done = true;
        if request.handled.values().all(|is_restored| *is_restored)
            && progress.jobs.iter().all(RestoredJob::is_restored)
        {
            progress.warnings = self.drop_unused_slots(&manifest.reader_slots);
            block_on(self.cluster().finish_restore())?;
        }
        Ok(progress)
    }

    fn check_is_empty(&self, directory: &Path) -> Result<()> {
        let catalog = block_on(CatalogStore::new(self.cluster().clone()).watch())?.peek();
        let jobs = block_on(JobStore::new(self.cluster().clone()).list())?;
        let znodes = block_on(self.cluster().copied_znodes())?;

        let object =
            catalog.objects().next().map(|(database, name, _)| format!("{database}.{name} in its catalog"));
        let job = jobs.live().next().map(|(id, _)| format!("the job {id}"));
        let znode = znodes.into_keys().next().map(|path| format!("the document {path}"));
        let restore =
            block_on(self.cluster().unfinished_restore())?.map(|_| "a part of another backup".to_owned());
        match restore.or(object).or(job).or(znode) {
            Some(found) => Err(backup_error(
                directory,
                format!(
                    "the cluster is not empty: it has {found}. Restore on a cluster with new ZooKeeper data"
                ),
            )),
            None => Ok(()),
        }
    }

    /// Restores the configuration documents, and the catalog's entries that have no job.
    fn restore_definitions(&self, manifest: &Manifest, directory: &Path) -> Result<()> {
        for (path, saved) in &manifest.znodes {
            let text = saved.open().ok_or_else(|| backup_error(directory, missing_key_reason()))?;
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
    ) -> Result<RestoredJob> {
        let Some(table) = &saved.table else {
            // The id shows a repeated restore that the job exists, even if it has no name.
            let hash = xxhash_rust::xxh3::xxh3_128(format!("{} {}", manifest.id, saved.id).as_bytes());
            let job = JobId(hash.to_be_bytes());
            return match self.read_job_documents(job)? {
                Some(_) => Ok(RestoredJob::earlier(saved, job)),
                None => self.start_saved_job(job, saved, request),
            };
        };

        if let Some((existing, _)) = self.current_object(table)? {
            let conflict = || {
                Error::invalid_job(saved.spec.name.clone(), "another object has its name: drop that first")
            };
            return job_of(&existing).map(|job| RestoredJob::earlier(saved, job)).ok_or_else(conflict);
        }
        let object = saved_object(manifest, table)
            .ok_or_else(|| backup_error(&request.directory, format!("it lacks the definition of {table}")))?;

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

fn missing_key_reason() -> String {
    "another key has encrypted its secrets: start all processes with the STREAMKEEPER_SECRET_KEY or \
     security.hosts.secret of the original cluster; for `standalone`, STREAMKEEPER_SECRET_KEY_FILE can name a copy of \
     its file secret-key"
        .to_owned()
}

/// Checks that a backup is complete, and that this cluster can use its secrets and its users.
fn check_is_usable(
    manifest: &Manifest,
    directory: &Path,
    users_file: Option<&Path>,
) -> std::result::Result<(), String> {
    let mut chunks = BTreeSet::new();
    for job in &manifest.jobs {
        if let Some(path) = job.savepoint_path(directory) {
            open(&path)
                .and_then(|(storage, savepoint)| storage.check_readable(savepoint.checkpoint))
                .map_err(|error| {
                    format!("it is incomplete: the state of {} is unusable: {error}", job.spec.name)
                })?;
        }
        chunks.extend(files_of(&job.spec)?.into_iter().flat_map(|file| file.chunks));
    }
    for name in chunks {
        let chunk = disk::read(&chunks_directory(directory).join(&name));
        if digest(&chunk.map_err(|error| format!("it is incomplete: cannot read files/{name}: {error}"))?)
            != name
        {
            return Err(format!("files/{name} is corrupt"));
        }
    }
    if let Some(path) = manifest.znodes.keys().find(|path| !is_copied(path)) {
        return Err(format!("it has the unknown znode {path}"));
    }

    let can_open = |change: &Change| match change {
        Change::Object { content: Some(content), .. } => {
            !sealed::opened(&content.statement).contains(CIPHERTEXT_PREFIX)
        }
        _ => true,
    };
    let has_key = manifest.catalog.iter().all(can_open)
        && manifest.jobs.iter().all(|job| sealed::open_job(&job.spec).is_ok())
        && manifest.znodes.values().all(|saved| saved.open().is_some());
    if !has_key {
        return Err(missing_key_reason());
    }
    if !manifest.users.is_empty() && users_file.is_none() {
        return Err(
            "it has users, and the cluster has no users file: create one with `streamkeeper user add NAME \
            --role administer --file FILE`, and start the JobManagers with security.rest.users=FILE"
                .to_owned(),
        );
    }
    Ok(())
}

pub(super) fn read_users_file(path: &Path) -> std::result::Result<Users, String> {
    let users =
        std::fs::read_to_string(path).map_err(|error| error.to_string()).and_then(|text| text.parse());
    users.map_err(|reason| format!("cannot read the users file {}: {reason}", path.display()))
}

/// Adds the saved users to a users file. Its own users keep their passwords, so that the client stays logged in.
fn add_users(path: &Path, saved: &str) -> std::result::Result<(), String> {
    let existing = read_users_file(path)?;
    let mut users: Users = saved.parse()?;
    for (name, role, credential) in existing.iter() {
        users.set(name, role, credential.clone())?;
    }
    if users == existing {
        return Ok(());
    }
    private::write(path, users.to_string().as_bytes())
        .map_err(|error| format!("cannot write the users file {}: {error}", path.display()))
}
