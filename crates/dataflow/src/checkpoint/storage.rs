//! Stores checkpoints in an object store, as `<lineage>/chk-<id>/{state-<writer>,_metadata,_completed}`. The
//! checkpoint pointer `<lineage>/_latest` lists the completed ones.

use std::collections::BTreeMap;
use std::path::{Path as FilePath, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use object_store::local::LocalFileSystem;
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt};
use streamkeeper_files::path::{is_absolute, is_remote};
use streamkeeper_files::simulated::SimulatedObjectStore;
use streamkeeper_files::{disk, explain, lazy_own_directory, own_directory};

use crate::base::error::{Error, OperatorError};
use crate::base::fault;
use crate::checkpoint::local_copy::LocalCopies;
use crate::checkpoint::pointer::Ownership;
use crate::checkpoint::state_object::StateObject;
use crate::snapshot::increment::CheckpointParts;
use crate::snapshot::manifest::Manifest;
use crate::snapshot::state::{Frame, LazyFrames, ReadParts, SnapshotFn, StateSegment, StateWriter};

pub use super::pointer::{CheckpointStore, Pointer};
use crate::base::ids::CheckpointId;
use crate::snapshot::entry::{StateEntry, StateKind};
use crate::snapshot::frames::decode_frames;

pub(crate) const MANIFEST_FILE: &str = "_metadata";

/// The file, in the directory of a lineage, that names the cluster job that owns the lineage.
#[doc(hidden)]
pub const OWNER_FILE: &str = "_owner";

/// Maximum state size for which all checksums are verified before a job starts. Verifying this much takes
/// about a second.
const MAX_VERIFIED_BYTES: u64 = 256 << 20;

/// Parts of keyed state of at least this size are read lazily, when an operator loads them. A restore then
/// needs little more memory than the state itself.
const MIN_LAZY_READ_BYTES: u64 = 1 << 20;

/// Chunk size for reading state lazily.
const LAZY_READ_CHUNK_BYTES: u64 = 16 << 20;

/// The state to restore a job from.
#[derive(Debug, Clone)]
pub struct RestoredCheckpoint {
    /// The checkpoint's manifest.
    pub manifest: Manifest,
    /// The checkpoint's state.
    pub segments: Arc<Vec<StateSegment>>,
}

/// Reads and writes the checkpoints of one lineage: the sequence of a job's checkpoints, across restores.
pub struct CheckpointStorage {
    pub(super) store: Arc<dyn ObjectStore>,
    pub(super) runtime: tokio::runtime::Runtime,
    /// The lineage's directory, or a label for in-memory storage. Appears in messages.
    pub(super) location: String,
    /// The key prefix within an S3 bucket. Empty for other stores.
    pub(super) root: Path,
    /// Whether the storage is in S3.
    pub(super) is_remote: bool,
    /// Whether requests may run on other threads. A simulation is single-threaded.
    pub(super) has_threads: bool,
    pub(super) ownership: Ownership,
    lineage: String,
    /// Whether checkpoints outlive the process.
    pub(super) durable: bool,
    /// Whether the storage holds a single savepoint instead of a lineage.
    is_savepoint_storage: bool,
    /// The bytes of state that all checkpoints have written so far.
    pub(super) written_bytes: AtomicU64,
    /// Set when in-memory checkpoints have exhausted the available memory.
    pub(super) is_exhausted: AtomicBool,
    /// Copies of the state that this process writes, for local recovery.
    pub(super) local: Option<LocalCopies>,
}

impl CheckpointStorage {
    /// Opens checkpoint storage in a directory. A local directory is created, but an S3 bucket must exist.
    ///
    /// # Errors
    /// When the directory cannot be created or reached, or is not writable.
    pub fn directory(directory: &FilePath, lineage: &str) -> Result<Self, Error> {
        let location = directory.join(lineage).display().to_string();
        let fail = |reason| Error::CheckpointDirectory { location: location.clone(), reason };
        if is_remote(directory) {
            disk::check_remote(directory).map_err(fail)?;
            return Self::unchecked(directory, lineage);
        }
        let store = own_directory(directory, true).map_err(fail)?;
        Self::new(store, location, lineage, true)
    }

    /// Like [`Self::directory`], but succeeds while the directory is lost or unreachable.
    ///
    /// # Errors
    /// When the object store's settings are invalid, or the I/O runtime cannot be started.
    #[doc(hidden)]
    pub fn unchecked(directory: &FilePath, lineage: &str) -> Result<Self, Error> {
        let location = directory.join(lineage).display().to_string();
        if !is_remote(directory) {
            return Self::new(lazy_own_directory(directory, true), location, lineage, true);
        }

        let fail = |reason| Error::CheckpointDirectory { location: location.clone(), reason };
        let (store, root) = streamkeeper_files::owned_store(directory).map_err(fail)?;
        let storage = Self::new(store, location, lineage, true)?;
        Ok(Self { root, is_remote: true, ..storage })
    }

    /// Creates in-memory storage. Its checkpoints survive a task restart, but not a process restart.
    ///
    /// # Errors
    /// When the I/O runtime cannot be started.
    pub fn in_memory(lineage: &str) -> Result<Self, Error> {
        Self::new(Arc::new(InMemory::new()), "memory".into(), lineage, false)
    }

    /// Opens a lineage in a simulated store. Unless `durable` is set, a master treats it as in-memory
    /// storage.
    ///
    /// # Errors
    /// When the I/O runtime cannot be started.
    #[doc(hidden)]
    pub fn simulated(store: &SimulatedObjectStore, lineage: &str, durable: bool) -> Result<Self, Error> {
        let storage = Self::new(Arc::new(store.clone()), "simulated".into(), lineage, durable)?;
        Ok(Self { is_remote: durable, has_threads: false, ..storage })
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
        lineage: &str,
        durable: bool,
    ) -> Result<Self, Error> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .max_blocking_threads(1)
            .enable_time()
            .build()
            .map_err(|e| Error::InvalidJob(format!("cannot start the checkpoint writer: {e}")))?;
        let root = Path::ROOT;
        let lineage = lineage.to_owned();
        let ownership = Ownership::default();
        Ok(Self {
            store,
            runtime,
            location,
            root,
            is_remote: false,
            has_threads: true,
            ownership,
            lineage,
            durable,
            is_savepoint_storage: false,
            written_bytes: AtomicU64::new(0),
            is_exhausted: AtomicBool::new(false),
            local: None,
        })
    }

    /// Another handle of this lineage, whose requests do not queue behind the writes of large state.
    pub(super) fn with_own_runtime(&self) -> Result<Self, Error> {
        let storage = Self::new(self.store.clone(), self.location.clone(), &self.lineage, self.durable)?;
        Ok(Self {
            root: self.root.clone(),
            is_remote: self.is_remote,
            has_threads: self.has_threads,
            ..storage
        })
    }

    /// Enables local recovery: written state is also copied to `directory`, and a restore reads the copy if
    /// it is intact.
    #[doc(hidden)]
    #[must_use]
    pub fn with_local_copies(self, directory: PathBuf) -> Self {
        Self { local: Some(LocalCopies::new(directory)), ..self }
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

    /// Whether an in-memory checkpoint has failed for lack of memory. It would fail again after a restart.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.is_exhausted.load(Ordering::Relaxed)
    }

    /// The directory of the lineage, for messages.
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

    pub(super) fn path(&self, name: &str) -> Path {
        let path = if self.is_savepoint_storage {
            Path::from(name)
        } else {
            Path::from(format!("{}/{name}", self.lineage))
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
        // Show absolute paths, which an imported savepoint's state has, without the lineage prefix.
        let location = match is_absolute(FilePath::new(object)) {
            true => object.to_owned(),
            false => format!("{}/{object}", self.location),
        };
        Error::CheckpointRead { location, reason: reason.to_string() }
    }

    /// Writes `writer`'s share of a checkpoint as one object. Writes nothing if there is no state.
    pub(crate) fn write_state(
        &self,
        checkpoint: CheckpointId,
        writer: &str,
        snapshots: Vec<(String, SnapshotFn)>,
    ) -> Result<Vec<StateEntry>, Error> {
        let fail =
            |reason: String| Error::CheckpointWrite { checkpoint, location: self.location.clone(), reason };
        if snapshots.is_empty() {
            return Ok(Vec::new());
        }

        self.check_fence().map_err(fail)?;
        let mut object = StateObject::new(self, self.state_object_name(checkpoint, writer));
        // For each operator: the end index of its parts, and its incremental history.
        let mut operators = Vec::with_capacity(snapshots.len());
        for (uid, snapshot) in snapshots {
            let mut add_segment = |state| object.add(state).map_err(OperatorError::recoverable);
            let mut writer = StateWriter::streaming(uid, &mut add_segment, !self.durable);
            snapshot(&mut writer).map_err(|e| fail(e.to_string()))?;
            let history = writer.take_checked_history().map_err(|e| fail(e.to_string()))?;
            writer.into_segments().into_iter().try_for_each(|state| object.add(state)).map_err(fail)?;
            operators.push((object.len(), history));
        }

        let mut rest = object.finish().map_err(fail)?;
        let mut states = Vec::new();
        let mut start = 0;
        for (end, history) in operators {
            let own: Vec<StateEntry> = rest.drain(..end - start).collect();
            start = end;
            states.extend(match history {
                Some(history) => history.complete(own),
                None => own,
            });
        }
        if let Some(local) = &self.local {
            local.on_checkpoint_written(checkpoint, &states);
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
        let text = manifest.encode().map_err(fail)?;
        let own = manifest.states.iter().filter(|state| state.is_written_for(checkpoint));
        let size = own.map(|state| state.length).sum::<u64>() + text.len() as u64;
        self.put_manifest(&self.object_name(checkpoint, MANIFEST_FILE), text).map_err(fail)?;
        fault::point("manifest-written");
        Ok(size)
    }

    /// Reads a checkpoint back, checking every checksum.
    ///
    /// # Errors
    /// When any part of it is missing or corrupt.
    pub fn read(&self, checkpoint: CheckpointId) -> Result<RestoredCheckpoint, Error> {
        self.read_where(checkpoint, |_| true)
    }

    /// Like [`CheckpointStorage::read`], but reads only the entries that `wanted` selects.
    ///
    /// # Errors
    /// When a selected entry is missing or corrupt.
    pub fn read_where(
        &self,
        checkpoint: CheckpointId,
        wanted: impl Fn(&StateEntry) -> bool,
    ) -> Result<RestoredCheckpoint, Error> {
        self.read_parts(checkpoint, wanted, None)
    }

    /// Reads the selected entries. With `lazy_storage`, large keyed parts are read on demand instead.
    pub(super) fn read_parts(
        &self,
        checkpoint: CheckpointId,
        wanted: impl Fn(&StateEntry) -> bool,
        lazy_storage: Option<&Arc<Self>>,
    ) -> Result<RestoredCheckpoint, Error> {
        let manifest = self.manifest(checkpoint)?;
        let mut objects: BTreeMap<&str, Vec<&StateEntry>> = BTreeMap::new();
        for entry in manifest.states.iter().filter(|entry| wanted(entry)) {
            objects.entry(&entry.object).or_default().push(entry);
        }

        let objects: Vec<_> = objects.into_iter().collect();
        let segments = self.request_all(&objects, |(object, entries)| {
            let mut segments = Vec::new();
            let is_lazy = |entry: &&StateEntry| {
                lazy_storage.is_some()
                    && entry.kind == StateKind::Keyed
                    && entry.length >= MIN_LAZY_READ_BYTES
            };
            let (stored, entries): (Vec<_>, Vec<_>) = entries.iter().copied().partition(is_lazy);
            let Some(parts) = self.get_parts(object, &entries)? else {
                return Err(self.read_error(object, "the file is missing, but the manifest refers to it"));
            };
            let source_of = |entries| Some(CheckpointParts { checkpoint, entries });
            for (entry, bytes) in entries.into_iter().zip(parts) {
                let segment =
                    self.build_segment(entry, decode_frames(&self.verify_checksum(entry, bytes)?))?;
                segments.push(StateSegment { read_from: source_of(vec![entry.clone()]), ..segment });
            }

            let Some(lazy_storage) = lazy_storage else { return Ok(segments) };
            for entries in group_reads(&stored) {
                let part = |entry: &StateEntry| (entry.key_groups.0..=entry.key_groups.1, entry.length);
                let parts = entries.iter().map(part).collect();
                let segment = self.build_segment(&entries[0], Ok(Vec::new()))?;
                let read_from = source_of(entries.clone());
                let stored = Some(LazyFrames {
                    parts,
                    read: lazy_storage.clone().lazy_reader(entries),
                    on_frame: None,
                });
                segments.push(StateSegment { stored, read_from, ..segment });
            }
            Ok(segments)
        })?;
        Ok(RestoredCheckpoint { manifest, segments: Arc::new(segments.into_iter().flatten().collect()) })
    }

    /// Iterates over the selected state of a manifest, reading and verifying one part at a time.
    pub fn parts<'a, F: Fn(&StateEntry) -> bool>(
        &'a self,
        manifest: &'a Manifest,
        wanted: F,
    ) -> impl Iterator<Item = Result<StateSegment, Error>> + use<'a, F> {
        let mut entries: Vec<&StateEntry> = manifest.states.iter().filter(|entry| wanted(entry)).collect();
        entries.sort_by_key(|entry| &entry.object);
        entries.into_iter().map(|entry| self.read_part(entry))
    }

    fn read_part(&self, entry: &StateEntry) -> Result<StateSegment, Error> {
        let bytes = self.get_parts(&entry.object, &[entry])?.and_then(|mut parts| parts.pop());
        let missing = "the file is missing, but the manifest refers to it";
        let bytes = bytes.ok_or_else(|| self.read_error(&entry.object, missing))?;
        self.build_segment(entry, decode_frames(&self.verify_checksum(entry, bytes)?))
    }

    /// Verifies the state of a manifest. Up to [`MAX_VERIFIED_BYTES`], every checksum is verified. For larger
    /// state only the file lengths are, and the restore verifies the checksums.
    ///
    /// # Errors
    /// When any part of it is missing or corrupt.
    pub fn verify(&self, manifest: &Manifest) -> Result<(), Error> {
        if manifest.states.iter().map(|entry| entry.length).sum::<u64>() <= MAX_VERIFIED_BYTES {
            return self.request_all(&manifest.states, |entry| self.read_part(entry).map(drop)).map(drop);
        }
        self.check_references(&manifest.states)?.into_total_bytes().map(drop)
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

    /// Reads only the byte ranges of `entries` from an object. Returns `None` if the object does not exist.
    fn get_parts(&self, object: &str, entries: &[&StateEntry]) -> Result<Option<Vec<Bytes>>, Error> {
        if let Some(parts) = self.local.as_ref().and_then(|local| local.read(object, entries)) {
            return Ok(Some(parts));
        }
        let Some(size) = self.object_size(object)? else { return Ok(None) };
        let mut ranges = Vec::with_capacity(entries.len());
        for entry in entries {
            let end = entry.offset.checked_add(entry.length).filter(|end| *end <= size);
            let Some(end) = end else {
                let reason = format!(
                    "the file is truncated: it has {size} bytes, but the state is at offset {} with \
                     {} bytes",
                    entry.offset, entry.length
                );
                return Err(self.state_error(entry, reason));
            };
            ranges.push(entry.offset..end);
        }
        let (store, path) = self.resolve_object(object)?;
        let parts = self.runtime.block_on(store.get_ranges(&path, &ranges));
        parts.map(Some).map_err(|e| self.read_error(object, explain(&e)))
    }

    /// The size of an object in bytes, or `None` if it does not exist.
    pub(super) fn object_size(&self, object: &str) -> Result<Option<u64>, Error> {
        let (store, path) = self.resolve_object(object)?;
        match self.runtime.block_on(store.head(&path)) {
            Ok(found) => Ok(Some(found.size)),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(e) => Err(self.read_error(object, explain(&e))),
        }
    }

    /// Resolves an object name to its store and path. Savepoint state has absolute names.
    fn resolve_object(&self, name: &str) -> Result<(Arc<dyn ObjectStore>, Path), Error> {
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

    fn state_error(&self, entry: &StateEntry, reason: String) -> Error {
        let what = format!("state `{}` of operator {}", entry.name, entry.uid);
        let advice =
            "restore another checkpoint by its path, if duplicate output since that checkpoint is acceptable";
        self.read_error(&entry.object, format!("{what}: {reason}; {advice}"))
    }

    /// Returns a function that reads parts of one object on demand.
    fn lazy_reader(self: Arc<Self>, entries: Vec<StateEntry>) -> ReadParts {
        Arc::new(move |wanted: &[usize]| {
            let wanted: Vec<&StateEntry> = wanted.iter().map(|index| &entries[*index]).collect();
            let missing_file = || self.state_error(&entries[0], "the file no longer exists".into());
            let parts =
                self.get_parts(&entries[0].object, &wanted).and_then(|parts| parts.ok_or_else(missing_file));
            let mut frames = Vec::new();
            for (entry, bytes) in wanted.into_iter().zip(parts.map_err(OperatorError::recoverable)?) {
                let decode = |bytes| decode_frames(&bytes).map_err(|reason| self.state_error(entry, reason));
                // Report corruption as fatal, because a restart would read the same data.
                frames.extend(
                    self.verify_checksum(entry, bytes).and_then(decode).map_err(OperatorError::fatal)?,
                );
            }
            Ok(frames)
        })
    }

    /// Returns the bytes of a part if its checksum matches.
    fn verify_checksum(&self, entry: &StateEntry, bytes: Bytes) -> Result<Bytes, Error> {
        let crc = crc32fast::hash(&bytes);
        if crc == entry.crc32 {
            return Ok(bytes);
        }
        let reason = format!("its checksum is {crc:08x}, but the manifest expects {:08x}", entry.crc32);
        Err(self.state_error(entry, reason))
    }

    fn build_segment(
        &self,
        entry: &StateEntry,
        frames: Result<Vec<Frame>, String>,
    ) -> Result<StateSegment, Error> {
        Ok(StateSegment {
            uid: entry.uid.clone(),
            name: entry.name.clone(),
            kind: entry.kind,
            fingerprint: entry.fingerprint.clone(),
            frames: frames.map_err(|reason| self.state_error(entry, reason))?,
            rows: BTreeMap::new(),
            layer: entry.layer,
            stored: None,
            files: Vec::new(),
            read_from: None,
        })
    }

    /// Reads a whole object. Returns `None` if it does not exist.
    pub(super) fn get(&self, name: &str) -> Result<Option<Vec<u8>>, Error> {
        self.runtime.block_on(async {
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

/// Groups adjacent parts of the same state into reads of up to [`LAZY_READ_CHUNK_BYTES`].
fn group_reads(entries: &[&StateEntry]) -> Vec<Vec<StateEntry>> {
    let mut reads: Vec<Vec<StateEntry>> = Vec::new();
    for entry in entries {
        let fits = |read: &Vec<StateEntry>| {
            let bytes: u64 = read.iter().map(|entry| entry.length).sum();
            let state_id = |entry: &StateEntry| {
                (entry.uid.clone(), entry.name.clone(), entry.fingerprint.clone(), entry.layer)
            };
            state_id(&read[0]) == state_id(entry) && bytes + entry.length <= LAZY_READ_CHUNK_BYTES
        };
        match reads.last_mut().filter(|read| fits(read)) {
            Some(read) => read.push((*entry).clone()),
            None => reads.push(vec![(*entry).clone()]),
        }
    }
    reads
}

/// The file name of a writer's state. User-chosen TaskManager names are sanitized, and their unique suffix
/// prevents collisions.
pub(super) fn state_name(writer: &str) -> String {
    let sanitize = |c: char| if c.is_ascii_alphanumeric() || "._-".contains(c) { c } else { '_' };
    format!("state-{}", writer.chars().map(sanitize).collect::<String>())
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

#[deprecated(note = "renamed to `RestoredCheckpoint`")]
#[doc(hidden)]
pub use self::RestoredCheckpoint as Restored;

#[cfg(test)]
mod tests;
