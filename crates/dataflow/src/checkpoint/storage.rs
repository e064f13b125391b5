//! Stores checkpoints in an object store, as `<chain>/chk-<id>/{state-<writer>,_metadata,_completed}`. The
//! checkpoint pointer `<chain>/_latest` lists the completed ones. Large shared files are
//! `chk-<id>/state-<writer>.<random>.run`.

mod read;

use std::path::{Path as FilePath, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};

use object_store::local::LocalFileSystem;
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt};
use streamkeeper_files::path::{is_absolute, is_remote};
use streamkeeper_files::simulated::SimulatedObjectStore;
use streamkeeper_files::{disk, explain, lazy_own_directory, own_directory};

use crate::base::error::{Error, OperatorError};
use crate::base::fault;
use crate::base::random::random;
use crate::checkpoint::local_copy::LocalCopies;
use crate::checkpoint::pointer::Ownership;
use crate::checkpoint::state_object::StateObject;
use crate::snapshot::manifest::Manifest;
use crate::snapshot::state::{SnapshotFn, StateSegment, StateWriter};

pub use super::pointer::{CheckpointStore, Pointer};
use crate::base::ids::CheckpointId;
use crate::snapshot::entry::StateEntry;

pub const MANIFEST_FILE: &str = "_metadata";

/// The end of the name of an object that holds one shared file.
const SHARED_FILE_SUFFIX: &str = ".run";

/// The file, in the directory of a checkpoint chain, that names the cluster job that owns the chain.
pub const OWNER_FILE: &str = "_owner";

/// The state to restore a job from.
#[derive(Debug, Clone)]
pub struct RestoredCheckpoint {
    /// The checkpoint's manifest.
    pub manifest: Manifest,
    /// The checkpoint's state.
    pub segments: Arc<Vec<StateSegment>>,
}

/// Reads and writes the checkpoints of one chain: the sequence of a job's checkpoints, across restores.
pub struct CheckpointStorage {
    pub(super) store: Arc<dyn ObjectStore>,
    pub(super) runtime: tokio::runtime::Runtime,
    /// The chain's directory, or a label for in-memory storage. Appears in messages.
    pub(super) location: String,
    /// The key prefix within an S3 bucket. Empty for other stores.
    pub(super) root: Path,
    /// Whether the storage is in S3.
    pub(super) is_remote: bool,
    /// Whether requests may run on other threads. A simulation is single-threaded.
    pub(super) has_threads: bool,
    pub(super) ownership: Ownership,
    pub(super) chain_id: String,
    /// Whether checkpoints outlive the process.
    pub(super) durable: bool,
    /// Whether the storage holds a single savepoint instead of a chain.
    is_savepoint_storage: bool,
    /// The bytes of state that all checkpoints have written so far.
    pub(super) written_bytes: AtomicU64,
    /// Set when in-memory checkpoints have exhausted the available memory.
    pub(super) is_exhausted: AtomicBool,
    /// Copies of the state that this process writes, for local recovery.
    pub(super) local: Option<Arc<LocalCopies>>,
}

impl CheckpointStorage {
    /// Opens checkpoint storage in a directory. A local directory is created, but an S3 bucket must exist.
    ///
    /// # Errors
    /// When the directory cannot be created or reached, or is not writable.
    pub fn directory(directory: &FilePath, chain_id: &str) -> Result<Self, Error> {
        let location = directory.join(chain_id).display().to_string();
        let fail = |reason| Error::CheckpointDirectory { location: location.clone(), reason };
        if is_remote(directory) {
            disk::check_remote(directory).map_err(fail)?;
            return Self::unchecked(directory, chain_id);
        }
        let store = own_directory(directory, true).map_err(fail)?;
        Self::new(store, location, chain_id, true)
    }

    /// Like [`Self::directory`], but succeeds while the directory is lost or unreachable.
    ///
    /// # Errors
    /// When the object store's settings are invalid, or the I/O runtime cannot be started.
    pub fn unchecked(directory: &FilePath, chain_id: &str) -> Result<Self, Error> {
        let location = directory.join(chain_id).display().to_string();
        if !is_remote(directory) {
            return Self::new(lazy_own_directory(directory, true), location, chain_id, true);
        }

        let fail = |reason| Error::CheckpointDirectory { location: location.clone(), reason };
        let (store, root) = streamkeeper_files::owned_store(directory).map_err(fail)?;
        let storage = Self::new(store, location, chain_id, true)?;
        Ok(Self { root, is_remote: true, ..storage })
    }

    /// Creates in-memory storage. Its checkpoints survive a task restart, but not a process restart.
    ///
    /// # Errors
    /// When the I/O runtime cannot be started.
    pub fn in_memory(chain_id: &str) -> Result<Self, Error> {
        Self::new(Arc::new(InMemory::new()), "memory".into(), chain_id, false)
    }

    /// Opens a chain in a simulated store.
    ///
    /// # Errors
    /// When the I/O runtime cannot be started.
    pub fn simulated(store: &SimulatedObjectStore, chain_id: &str) -> Result<Self, Error> {
        let storage = Self::new(Arc::new(store.clone()), "simulated".into(), chain_id, true)?;
        Ok(Self { is_remote: true, has_threads: false, ..storage })
    }

    /// Opens the storage of one savepoint. Its directory is created on the first write.
    ///
    /// # Errors
    /// When the directory is inaccessible, or the I/O runtime cannot be started.
    pub(super) fn savepoint(directory: &FilePath) -> Result<Self, Error> {
        if is_remote(directory) {
            let location = directory.display().to_string();
            return Ok(Self { is_savepoint_storage: true, location, ..Self::directory(directory, "")? });
        }
        let location = directory.display().to_string();
        let fail = |reason: String| Error::InvalidJob(format!("savepoint {location}: {reason}"));
        let store = own_directory(directory, false).map_err(|e| fail(e.to_string()))?;
        let storage = Self::new(store, location, "", true)?;
        Ok(Self { is_savepoint_storage: true, ..storage })
    }

    pub(super) fn new(
        store: Arc<dyn ObjectStore>,
        location: String,
        chain_id: &str,
        durable: bool,
    ) -> Result<Self, Error> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .max_blocking_threads(1)
            .enable_time()
            .build()
            .map_err(|e| Error::InvalidJob(format!("cannot start the checkpoint writer: {e}")))?;
        let root = Path::ROOT;
        let chain_id = chain_id.to_owned();
        let ownership = Ownership::default();
        Ok(Self {
            store,
            runtime,
            location,
            root,
            is_remote: false,
            has_threads: true,
            ownership,
            chain_id,
            durable,
            is_savepoint_storage: false,
            written_bytes: AtomicU64::new(0),
            is_exhausted: AtomicBool::new(false),
            local: None,
        })
    }

    /// Another handle of this chain, whose requests do not queue behind the writes of large state.
    pub(super) fn with_own_runtime(&self) -> Result<Self, Error> {
        let storage = Self::new(self.store.clone(), self.location.clone(), &self.chain_id, self.durable)?;
        Ok(Self {
            root: self.root.clone(),
            is_remote: self.is_remote,
            has_threads: self.has_threads,
            is_savepoint_storage: self.is_savepoint_storage,
            local: self.local.clone(),
            ..storage
        })
    }

    /// Completes a request to this storage's own store.
    pub(super) fn block_on<T>(&self, request: impl Future<Output = T>) -> T {
        if self.durable && !self.is_remote {
            block_on_inline(request)
        } else {
            self.runtime.block_on(request)
        }
    }

    /// Enables local recovery: written state is also copied to `directory`, and a restore reads the copy if
    /// it is intact.
    #[must_use]
    pub fn with_local_copies(self, directory: PathBuf) -> Self {
        Self { local: Some(Arc::new(LocalCopies::new(directory))), ..self }
    }

    /// Deletes the local copies that a completed checkpoint has superseded.
    pub(crate) fn checkpoint_completed(&self, checkpoint: CheckpointId) {
        if let Some(local) = &self.local {
            local.on_checkpoint_complete(checkpoint);
        }
    }

    /// Whether checkpoints outlive the process.
    pub fn is_durable(&self) -> bool {
        self.durable
    }

    /// Whether the storage is in an object store.
    pub(crate) fn is_remote(&self) -> bool {
        self.is_remote
    }

    /// Whether an in-memory checkpoint has failed for lack of memory. It would fail again after a restart.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.is_exhausted.load(Ordering::Relaxed)
    }

    /// The directory of the chain, for messages.
    pub(crate) fn location(&self) -> &str {
        &self.location
    }

    /// The user-facing path of a checkpoint's directory.
    pub fn path_of(&self, checkpoint: CheckpointId) -> String {
        format!("{}/chk-{checkpoint}", self.location)
    }

    /// The file system path of an object, if it has one.
    pub(super) fn file_system_path(&self, name: &str) -> Option<PathBuf> {
        if !self.durable || self.is_remote {
            return None;
        }
        let path = std::path::absolute(&self.location).ok()?;
        Some(path.join(Path::from(name).as_ref()))
    }

    /// The local directory for [staged files](crate::spill::staged). That of the chain may not exist yet.
    pub(super) fn staging_directory(&self) -> Option<PathBuf> {
        let chain_directory = self.file_system_path("").filter(|_| cfg!(target_os = "linux"))?;
        if self.chain_id.is_empty() {
            Some(chain_directory)
        } else {
            chain_directory.parent().map(FilePath::to_owned)
        }
    }

    pub(super) fn path(&self, name: &str) -> Path {
        let path = if self.is_savepoint_storage {
            Path::from(name)
        } else {
            Path::from(format!("{}/{name}", self.chain_id))
        };
        if self.root.is_root() { path } else { self.root.parts().chain(path.parts()).collect() }
    }

    /// The object name of a checkpoint's file, to pass to [`CheckpointStorage::path`].
    pub(super) fn object_name(&self, checkpoint: CheckpointId, name: &str) -> String {
        if self.is_savepoint_storage { name.to_owned() } else { format!("chk-{checkpoint}/{name}") }
    }

    pub(super) fn state_object_name(&self, checkpoint: CheckpointId, writer: &str) -> String {
        let name = state_name(writer);
        match self.is_remote && !self.is_savepoint_storage {
            // Append this storage's writer id, because a fenced owner may still be writing the same
            // checkpoint.
            true => self.object_name(checkpoint, &format!("{name}-{}", self.ownership.writer)),
            false => self.object_name(checkpoint, &name),
        }
    }

    pub(super) fn read_error(&self, object: &str, reason: impl std::fmt::Display) -> Error {
        Error::CheckpointRead { location: self.full_path(object), reason: reason.to_string() }
    }

    /// The path of an object, with its directory. The state of an imported savepoint already has such a path.
    pub(super) fn full_path(&self, object: &str) -> String {
        match is_absolute(FilePath::new(object)) {
            true => object.to_owned(),
            false => format!("{}/{object}", self.location),
        }
    }

    /// Writes `writer`'s share of a checkpoint as one object. Writes nothing if there is no state.
    pub(crate) fn write_state(
        &self,
        checkpoint: CheckpointId,
        writer: &str,
        snapshots: Vec<(String, SnapshotFn)>,
    ) -> Result<Vec<StateEntry>, Error> {
        self.write_state_with(checkpoint, writer, snapshots, |object| match object.take_files().first() {
            None => Ok(Vec::new()),
            Some((_, entry)) => {
                Err(format!("operator {} lists files in a full snapshot; report this bug", entry.uid))
            }
        })
    }

    /// Like [`Self::write_state`]. `store_files` stores the files that the snapshots list, and returns their entries.
    pub(super) fn write_state_with(
        &self,
        checkpoint: CheckpointId,
        writer: &str,
        snapshots: Vec<(String, SnapshotFn)>,
        store_files: impl FnOnce(&mut StateObject<'_>) -> Result<Vec<StateEntry>, String>,
    ) -> Result<Vec<StateEntry>, Error> {
        let fail =
            |reason: String| Error::CheckpointWrite { checkpoint, location: self.location.clone(), reason };
        if snapshots.is_empty() {
            return Ok(Vec::new());
        }

        self.check_fence().map_err(fail)?;
        let mut object = StateObject::new(self, self.state_object_name(checkpoint, writer));
        for (uid, snapshot) in snapshots {
            let mut add_segment = |state| object.add(state).map_err(OperatorError::recoverable);
            let mut writer = StateWriter::streaming(uid, &mut add_segment, !self.durable);
            snapshot(&mut writer).map_err(|e| fail(e.to_string()))?;
            writer.into_segments().into_iter().try_for_each(|state| object.add(state)).map_err(fail)?;
        }

        let files = store_files(&mut object).map_err(fail)?;
        let mut states = object.finish().map_err(fail)?;
        states.extend(files);
        if let Some(local) = &self.local {
            local.on_checkpoint_written(checkpoint, states.iter().map(|entry| &entry.object));
        }
        fault::point("state-written");
        Ok(states)
    }

    /// Writes the manifest, whose state must already be durable. Returns the bytes written for this
    /// checkpoint.
    pub(crate) fn write_manifest(&self, manifest: &Manifest) -> Result<u64, Error> {
        let checkpoint = manifest.checkpoint;
        let fail =
            |reason: String| Error::CheckpointWrite { checkpoint, location: self.location.clone(), reason };
        let text = manifest.encode().map_err(|error| fail(error.to_string()))?;
        let own = manifest.states.iter().filter(|state| state.is_written_for(checkpoint));
        let size = own.map(|state| state.length).sum::<u64>() + text.len() as u64;
        self.put_manifest(&self.object_name(checkpoint, MANIFEST_FILE), text).map_err(fail)?;
        fault::point("manifest-written");
        Ok(size)
    }

    /// Reads the manifest of a checkpoint.
    ///
    /// # Errors
    /// When the manifest is missing or corrupt.
    pub fn manifest(&self, checkpoint: CheckpointId) -> Result<Manifest, Error> {
        let name = self.object_name(checkpoint, MANIFEST_FILE);
        self.check_fence().map_err(|reason| self.read_error(&name, reason))?;
        let text = self.get(&name)?.ok_or_else(|| {
            self.read_error(
                &name,
                "the checkpoint does not exist; specify a completed checkpoint, or start without one",
            )
        })?;
        Manifest::decode(text).map_err(|reason| self.read_error(&name, reason))
    }

    /// The size of an object in bytes, or `None` if it does not exist.
    pub(super) fn object_size(&self, object: &str) -> Result<Option<u64>, Error> {
        let (store, path) = self.resolve_object(object)?;
        let request = store.head(&path);
        match if is_remote(object) { self.runtime.block_on(request) } else { self.block_on(request) } {
            Ok(found) => Ok(Some(found.size)),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(e) => Err(self.read_error(object, explain(&e))),
        }
    }

    /// Resolves an object name to its store and path. Savepoint state has absolute names.
    pub(super) fn resolve_object(&self, name: &str) -> Result<(Arc<dyn ObjectStore>, Path), Error> {
        if is_remote(name) {
            return streamkeeper_files::store(FilePath::new(name)).map_err(|e| self.read_error(name, e));
        }
        let file = match name.starts_with('/') {
            true => Some(FilePath::new(name).to_path_buf()),
            // Try other locations only if the file is missing.
            false => self.file_system_path(name).filter(|file| !file.exists()),
        };
        let Some(file) = file.map(|file| state_file(&file)) else {
            return Ok((self.store.clone(), self.path(name)));
        };
        // Use the directory as the store's prefix, because an object path cannot represent every directory
        // name.
        let directory = file.parent();
        let name = file.file_name().and_then(|name| name.to_str());
        let store = directory.and_then(|directory| LocalFileSystem::new_with_prefix(directory).ok());
        Ok(match (store, name.and_then(|name| Path::parse(name).ok())) {
            (Some(store), Some(name)) => (Arc::new(store), name),
            // The directory does not exist, so return an empty store, which reports the file as missing.
            _ => (Arc::new(InMemory::new()), Path::default()),
        })
    }

    /// Reads a whole object. Returns `None` if it does not exist.
    pub(super) fn get(&self, name: &str) -> Result<Option<Vec<u8>>, Error> {
        self.block_on(async {
            match self.store.get(&self.path(name)).await {
                Ok(found) => {
                    let bytes = found.bytes().await.map_err(|e| self.read_error(name, explain(&e)))?;
                    Ok(Some(bytes.into()))
                }
                Err(object_store::Error::NotFound { .. }) => Ok(None),
                Err(e) => Err(self.read_error(name, explain(&e))),
            }
        })
    }
}

/// Polls a request without a runtime. A local store then makes its system calls on this thread, which saves
/// two thread switches for each.
fn block_on_inline<T>(request: impl Future<Output = T>) -> T {
    struct Unpark(Thread);
    impl Wake for Unpark {
        fn wake(self: Arc<Self>) {
            self.0.unpark();
        }
    }

    let waker = Waker::from(Arc::new(Unpark(thread::current())));
    let mut request = std::pin::pin!(request);
    loop {
        match request.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(result) => return result,
            Poll::Pending => thread::park(),
        }
    }
}

/// The file name of a writer's state. User-chosen TaskManager names are sanitized, and their unique suffix
/// prevents collisions.
fn state_name(writer: &str) -> String {
    let sanitize = |c: char| if c.is_ascii_alphanumeric() || "._-".contains(c) { c } else { '_' };
    format!("state-{}", writer.chars().map(sanitize).collect::<String>())
}

/// A unique name for an object that holds one shared file.
pub(super) fn new_shared_file_name(writer: &str) -> String {
    format!("{}.{:016x}{SHARED_FILE_SUFFIX}", state_name(writer), random())
}

/// The name of the shared file that `file_name` is, or becomes when its upload finishes. Until then it is `NAME#N` on a
/// file system, and `.NAME.ID.staged` or similar in HDFS.
pub fn shared_file_name(file_name: &str) -> Option<&str> {
    let end = file_name.rfind(SHARED_FILE_SUFFIX)? + SHARED_FILE_SUFFIX.len();
    Some(file_name[..end].trim_start_matches('.'))
}

/// Whether a savepoint's file is the state object or a shared file of `writer`.
pub(super) fn is_written_by(file_name: &str, writer: &str) -> bool {
    let shared_file = file_name.strip_suffix(SHARED_FILE_SUFFIX).and_then(|name| name.rsplit_once('.'));
    shared_file.map_or(file_name, |(name, _)| name) == state_name(writer)
}

/// The file name of an object in a manifest. Older manifests contain unsanitized writer names, which are
/// percent-encoded on disk.
pub fn name_on_disk(object: &str) -> String {
    Path::from(object).to_string()
}

/// Resolves an absolute state path. State that older releases imported may be under the percent-encoded path.
pub(super) fn state_file(path: &FilePath) -> PathBuf {
    if is_remote(path) {
        return path.to_path_buf();
    }
    let encoded = |text: &std::ffi::OsStr| name_on_disk(&text.to_string_lossy());
    let with_encoded_name =
        path.file_name().map(|name| path.with_file_name(encoded(name))).filter(|file| file.exists());
    let with_encoded_path =
        || Some(FilePath::new("/").join(encoded(path.as_os_str()))).filter(|file| file.exists());
    with_encoded_name.or_else(with_encoded_path).unwrap_or_else(|| path.to_path_buf())
}

#[cfg(test)]
mod tests;
