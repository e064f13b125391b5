//! A JobManager's chunk store: `<checkpoint directory>/job-files/<cluster>/<digest>`.
//!
//! Clusters may share a checkpoint directory, so each has its own subdirectory, named after the creation of its
//! root znode. Invariants: a job is accepted only with all its chunks. A chunk is deleted only if ZooKeeper
//! shows no job that needs it, no submission is in progress, and no uploader may still submit a job with it.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use streamkeeper_cluster_common::error::{Error, Result};
use streamkeeper_coordination::Cluster;
use streamkeeper_coordination::jobs::{JobSpec, JobStore, JobsView};
use streamkeeper_files::path::{absolute, is_remote};
use streamkeeper_files::{disk, private};
use streamkeeper_zookeeper::block_on;

use super::content::{MAX_CHUNK_BYTES, PackedFile, digest};
use super::manifest::{files_of, is_digest, store_of};
use super::needs::needed_chunks;
use super::recent_uses::{RecentUses, UPLOAD_TIMEOUT};
use super::too_large;

const STORE_DIRECTORY_NAME: &str = "job-files";

/// The total size of pending uploads is limited to this multiple of one job's size limit.
const MAX_PENDING_JOBS: u64 = 8;

/// A pending chunk counts as at least this size, which bounds their number.
const MIN_CHUNK_COST: u64 = 16 << 10;

/// The store is listed at this interval even if the jobs' needs are unchanged.
const FULL_SWEEP_INTERVAL: Duration = Duration::from_secs(600);

/// Why a chunk was not stored.
#[derive(Debug)]
pub(crate) enum UploadError {
    /// The upload request is invalid.
    Invalid(String),
    /// Too many uploads wait for their jobs.
    Full,
    /// ZooKeeper or the checkpoint directory has failed.
    Failed(Error),
}

/// A chunk that clients have uploaded for jobs that they have not submitted yet.
struct PendingChunk {
    uploads: usize,
    cost: u64,
    since: Instant,
}

/// The chunk store, as one JobManager uses it.
pub(crate) struct ChunkStore {
    cluster: Cluster,
    checkpoint_directory: PathBuf,
    max_bytes: u64,
    /// Shared by uploads and submissions, exclusive for deletion.
    deletion_lock: RwLock<()>,
    pending: Mutex<BTreeMap<String, PendingChunk>>,
    uses: Mutex<RecentUses>,
    /// The needed chunks and the time of the last sweep. `None` if that sweep left unneeded chunks, or a
    /// chunk has been written since.
    last_sweep: Mutex<Option<(BTreeSet<String>, Instant)>>,
}

impl ChunkStore {
    pub(crate) fn new(cluster: Cluster, checkpoint_directory: &Path, max_bytes: u64) -> Self {
        let checkpoint_directory =
            absolute(checkpoint_directory).unwrap_or_else(|_| checkpoint_directory.to_owned());
        Self {
            cluster,
            checkpoint_directory,
            max_bytes,
            deletion_lock: RwLock::default(),
            pending: Mutex::default(),
            uses: Mutex::default(),
            last_sweep: Mutex::default(),
        }
    }

    /// The size limit of one job's files; 0: jobs carry no files.
    pub(crate) fn max_bytes(&self) -> u64 {
        self.max_bytes
    }

    /// Prevents this JobManager from deleting chunks until the result is dropped.
    pub(crate) fn block_deletion(&self) -> RwLockReadGuard<'_, ()> {
        self.deletion_lock.read()
    }

    fn directory(&self) -> Result<PathBuf> {
        let base = self.cluster.layout().base();
        let root = block_on(self.cluster.zookeeper().exists(base))
            .map_err(streamkeeper_coordination::Error::from)?;
        let identity = format!("{base} {:?}", root.map(|stat| (stat.czxid, stat.ctime)));
        let name = format!("{:016x}", xxhash_rust::xxh3::xxh3_64(identity.as_bytes()));
        Ok(self.checkpoint_directory.join(STORE_DIRECTORY_NAME).join(name))
    }

    /// Stores a chunk from a client, which then has [`UPLOAD_TIMEOUT`] to submit its job.
    pub(crate) fn upload(&self, name: &str, chunk: &[u8]) -> std::result::Result<(), UploadError> {
        if chunk.len() > MAX_CHUNK_BYTES {
            return Err(UploadError::Invalid(format!("a chunk can have at most {MAX_CHUNK_BYTES} bytes")));
        }
        if chunk.len() as u64 > self.max_bytes {
            return Err(UploadError::Invalid(too_large(self.max_bytes)));
        }
        if digest(chunk) != name {
            return Err(UploadError::Invalid("`digest` is not the SHA-256 digest of the data".into()));
        }
        let _deletion_guard = self.block_deletion();
        let directory = self.directory().map_err(UploadError::Failed)?;
        self.reserve(name, (chunk.len() as u64).max(MIN_CHUNK_COST))?;
        self.write(&directory, name, chunk).map_err(UploadError::Failed)
    }

    fn reserve(&self, name: &str, cost: u64) -> std::result::Result<(), UploadError> {
        let mut pending = self.pending.lock();
        pending.retain(|_, chunk| chunk.since.elapsed() < UPLOAD_TIMEOUT);
        let budget = self.max_bytes.max(MAX_CHUNK_BYTES as u64).saturating_mul(MAX_PENDING_JOBS);
        let uploads = pending.get(name).map_or(0, |chunk| chunk.uploads);
        if uploads == 0 && pending.values().map(|chunk| chunk.cost).sum::<u64>() + cost > budget {
            return Err(UploadError::Full);
        }
        pending.insert(name.to_owned(), PendingChunk { uploads: uploads + 1, cost, since: Instant::now() });
        Ok(())
    }

    /// Stores files that this JobManager has read from its own disk.
    pub(crate) fn add(&self, files: &[PackedFile]) -> Result<()> {
        if files.is_empty() {
            return Ok(());
        }
        let directory = self.directory()?;
        files
            .iter()
            .flat_map(PackedFile::chunks)
            .try_for_each(|(name, chunk)| self.write(&directory, name, chunk))
    }

    /// Stores a chunk from a backup. The caller must block deletion until the chunk's job is in ZooKeeper.
    pub(crate) fn restore(&self, chunk: &[u8]) -> Result<()> {
        self.write(&self.directory()?, &digest(chunk), chunk)
    }

    /// Writes a chunk even if it exists, which resets its age and repairs a corrupt copy.
    fn write(&self, directory: &Path, name: &str, chunk: &[u8]) -> Result<()> {
        *self.last_sweep.lock() = None;
        let path = directory.join(name);
        let written = match is_remote(directory) {
            true => disk::write_object(&path, chunk.to_vec(), true).map(drop),
            // The directory's permissions restrict access to the chunks, as they do for checkpoints. A
            // replaced file keeps its permissions.
            false => private::create_dir_all(directory)
                .and_then(|()| private::write_new_for_all(&path, chunk))
                .and_then(|is_new| if is_new { Ok(()) } else { private::write(&path, chunk) }),
        };
        written.map_err(|reason| storage_error(directory, reason))
    }

    /// Checks that a job's files are within the limit, and records the store in its spec. Returns the path of a
    /// file whose chunks are missing, if any.
    pub(crate) fn check(&self, spec: &mut JobSpec) -> Result<Option<PathBuf>> {
        let invalid = |reason| Error::invalid_job(spec.name.clone(), reason);
        let files = files_of(spec).map_err(|error| invalid(String::from(error)))?;
        if files.is_empty() {
            return Ok(None);
        }

        let directory = self.directory()?;
        let mut bytes = 0;
        for file in &files {
            for name in &file.chunks {
                bytes += match disk::about(&directory.join(name)) {
                    Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Some(file.path.clone())),
                    about => about.map_err(|reason| storage_error(&directory, reason))?.length,
                };
                if bytes > self.max_bytes {
                    return Err(invalid(too_large(self.max_bytes)));
                }
            }
        }

        self.uses.lock().record(files.iter().flat_map(|file| &file.chunks), SystemTime::now());
        spec.details.file_store = Some(directory.to_path_buf());
        Ok(None)
    }

    /// Releases the pending uploads of a submitted job, whether or not the job was accepted.
    pub(crate) fn claim_uploads(&self, spec: &JobSpec) {
        let files = files_of(spec).unwrap_or_default();
        let chunks: BTreeSet<String> = files.into_iter().flat_map(|file| file.chunks).collect();

        let mut pending = self.pending.lock();
        self.uses.lock().record(chunks.iter().filter(|name| pending.contains_key(*name)), SystemTime::now());
        pending.retain(|name, chunk| {
            chunk.uploads -= usize::from(chunks.contains(name));
            chunk.uploads > 0
        });
    }

    /// Deletes the chunks that no job needs. `cached` is a recent view of the jobs. It is used only to skip
    /// an unnecessary sweep.
    pub(crate) fn sweep(&self, cached: &JobsView) -> Result<()> {
        let Some(needed) = chunks_needed_by(cached) else { return Ok(()) };
        self.uses.lock().record(&needed, SystemTime::now());

        // Record the sweep before deleting, so that a concurrent write resets `last_sweep` and forces another
        // sweep.
        {
            let mut last_sweep = self.last_sweep.lock();
            if last_sweep
                .as_ref()
                .is_some_and(|(swept, at)| *swept == needed && at.elapsed() < FULL_SWEEP_INTERVAL)
            {
                return Ok(());
            }
            *last_sweep = Some((needed.clone(), Instant::now()));
        }

        let is_complete = self.delete_except(&needed);
        if !matches!(is_complete, Ok(true)) {
            *self.last_sweep.lock() = None;
        }
        is_complete.map(drop)
    }

    /// Deletes unneeded chunks. Returns whether only the `expected` chunks are left.
    fn delete_except(&self, expected: &BTreeSet<String>) -> Result<bool> {
        let directory = self.directory()?;
        let listed = match disk::list(&directory) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(true),
            listed => listed.map_err(|reason| storage_error(&directory, reason))?,
        };
        let mut unneeded: Vec<String> = listed.into_iter().map(|(name, _)| name).collect();
        unneeded.retain(|name| is_digest(name) && !expected.contains(name));

        let count = unneeded.len();
        unneeded.retain(|name| !self.may_be_needed_soon(&directory, name));
        if unneeded.is_empty() {
            return Ok(count == 0);
        }

        let Some(_exclusive) = self.deletion_lock.try_write() else { return Ok(false) };
        block_on(self.cluster.sync())?;
        let jobs = block_on(JobStore::new(self.cluster.clone()).list())?;
        let Some(needed) = chunks_needed_by(&jobs) else { return Ok(false) };
        unneeded.retain(|name| !needed.contains(name) && !self.may_be_needed_soon(&directory, name));
        for name in &unneeded {
            disk::remove_file(&directory.join(name)).map_err(|reason| storage_error(&directory, reason))?;
        }

        // Removing the directory fails harmlessly while it still holds chunks.
        let _ = disk::remove_directory(&directory);
        Ok(unneeded.len() == count)
    }

    /// Whether a job that uses the chunk may be about to be submitted.
    fn may_be_needed_soon(&self, directory: &Path, name: &str) -> bool {
        let is_pending =
            self.pending.lock().get(name).is_some_and(|chunk| chunk.since.elapsed() < UPLOAD_TIMEOUT);
        if is_pending {
            return true;
        }

        let written = disk::about(&directory.join(name)).ok().and_then(|about| about.modified);
        written.is_none_or(|written| !self.uses.lock().may_delete(name, written, SystemTime::now()))
    }
}

fn chunks_needed_by(jobs: &JobsView) -> Option<BTreeSet<String>> {
    needed_chunks(jobs.jobs().map(|(_, job)| &**job))
}

fn storage_error(directory: &Path, reason: io::Error) -> Error {
    Error::Gc { directory: directory.to_owned(), reason }
}

/// Points the spec at the chunk store in `checkpoint_directory`, if that directory was moved or copied
/// together with all of the job's chunks.
pub(crate) fn with_relocated_store(mut spec: JobSpec, checkpoint_directory: &Path) -> JobSpec {
    let moved = || {
        let stored = store_of(&spec)?;
        let new_store =
            absolute(checkpoint_directory).ok()?.join(STORE_DIRECTORY_NAME).join(stored.file_name()?);
        if new_store == stored {
            return None;
        }

        let files = files_of(&spec).ok()?;
        let mut chunks = files.iter().flat_map(|file| &file.chunks);
        chunks.all(|name| disk::is_file(&new_store.join(name))).then_some(new_store)
    };

    if let Some(new_store) = moved() {
        spec.details.file_store = Some(new_store.to_path_buf());
    }
    spec
}
