//! Stores the [files](crate::base::shared_file) that the snapshots of one process list.
//!
//! A large file becomes an object of its own, once, in the directory of the next checkpoint. Small files are packed
//! into the process's state object. A checkpoint also *reserves* the uploads that it does not list yet, such as the
//! output of an unfinished merge:
//!
//! ```text
//! checkpoint   uploads       lists     reserves   the master then deletes
//! 1            chk-1/a       a
//! 2 (aborted)  chk-2/b       a, b
//! 3            chk-3/a+b     a, b      a+b
//! 4            chk-4/c       a+b, c               a, b
//! ```
//!
//! Invariant: after checkpoint N has completed, no later checkpoint refers to an object in the directories up to
//! `chk-N`, unless N lists or reserves it. The master can therefore [delete](super::deletion) all other objects in
//! them, whichever process wrote them, and however late.
//!
//! - [`registry`]: where each file is stored; [`uploads`]: the transfers

mod registry;
#[cfg(test)]
mod run_simulation;
#[cfg(test)]
mod simulation;
mod uploads;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};

use self::registry::{Extent, FileRegistry, PackedFile};
use self::uploads::BackgroundUploads;
use super::state_object::StateObject;
use super::storage::{CheckpointStorage, RestoredCheckpoint, new_shared_file_name};
use super::stored_file::MIN_LARGE_FILE_BYTES;
use crate::base::error::Error;
use crate::base::ids::CheckpointId;
use crate::base::shared_file::{SharedFile, Uploader};
use crate::snapshot::acknowledgement::WrittenState;
use crate::snapshot::entry::StateEntry;
use crate::snapshot::state::SnapshotFn;

/// Maximum number of files that a checkpoint transfers at a time. Each upload buffers several parts.
const MAX_CONCURRENT_TRANSFERS: usize = 4;

/// How long an ending job waits for its background uploads, which then delete their objects.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The shared files of one job in this process.
pub(crate) struct SharedFiles {
    storage: Weak<CheckpointStorage>,
    writer: String,
    has_threads: bool,
    state: Mutex<State>,
    upload_ended: Condvar,
}

#[derive(Default)]
struct State {
    registry: FileRegistry,
    uploads: BackgroundUploads,
    reader: Option<Arc<CheckpointStorage>>,
    /// Whether a checkpoint has stored the files of all deployed tasks.
    has_baseline: bool,
}

/// The snapshots of a process for one barrier.
pub(crate) struct ProcessSnapshot {
    pub(crate) checkpoint: CheckpointId,
    /// The barrier's [`builds_on`](crate::data::element::Barrier::builds_on).
    pub(crate) base: Option<CheckpointId>,
    pub(crate) operators: Vec<(String, SnapshotFn)>,
}

impl SharedFiles {
    pub(crate) fn new(storage: &Arc<CheckpointStorage>, writer: &str) -> Arc<Self> {
        Arc::new(Self {
            storage: Arc::downgrade(storage),
            writer: writer.to_owned(),
            has_threads: storage.has_threads,
            state: Mutex::default(),
            upload_ended: Condvar::new(),
        })
    }

    pub(crate) fn uploader(self: &Arc<Self>) -> Uploader {
        Uploader(Some(Arc::new(self.clone())))
    }

    /// Registers the files of the latest completed checkpoint that a deployment has opened.
    pub(crate) fn register_restored(&self, storage: &CheckpointStorage, restored: &RestoredCheckpoint) {
        let mut object_sizes: BTreeMap<&str, u64> = BTreeMap::new();
        for entry in &restored.manifest.states {
            let size = object_sizes.entry(&entry.object).or_default();
            *size = entry.offset.saturating_add(entry.length).max(*size);
        }

        let checkpoint = restored.manifest.checkpoint;
        let mut state = self.state.lock();
        state.has_baseline = false;
        state.registry.advance_past(checkpoint);
        for segment in restored.segments.iter() {
            if let ([listed], Some(entry)) = (segment.files(), &segment.file_entry) {
                state.uploads.is_enabled = storage.durable;
                let extent =
                    Extent { object: entry.object.clone(), offset: entry.offset, crc32: entry.crc32 };
                if has_own_object(storage, &listed.file) {
                    state.registry.add_restored(&listed.file, extent);
                } else if !extent.is_external() {
                    let packed = PackedFile { extent, object_bytes: object_sizes[entry.object.as_str()] };
                    state.registry.add_packed(checkpoint, &listed.file, packed);
                }
            }
        }
    }

    /// Writes this process's part of a checkpoint.
    ///
    /// The first checkpoint after a savepoint or a format change transfers all state, and no retry would be faster.
    /// It calls `extend_timeout` after each file.
    pub(crate) fn write_checkpoint(
        &self,
        storage: &CheckpointStorage,
        snapshot: ProcessSnapshot,
        extend_timeout: &(dyn Fn() + Sync),
    ) -> Result<WrittenState, Error> {
        let ProcessSnapshot { checkpoint, base, operators } = snapshot;
        let Some(base) = base else {
            self.unregister_all(storage);
            return storage.write_state(checkpoint, &self.writer, operators).map(WrittenState::from);
        };

        let mut state = self.state.lock();
        state.registry.advance_past(checkpoint.saturating_sub(1));
        state.uploads.is_enabled = storage.durable;
        let transfers_all = !state.has_baseline || base == 0;
        drop(state);

        let entries =
            storage.write_state_with(checkpoint, &self.writer, with_files(operators), |object| {
                let files = object.distinct_files();
                let (large, small): (Vec<_>, Vec<_>) =
                    files.iter().cloned().partition(|file| has_own_object(storage, file));
                if base == 0 {
                    self.find_lost_files(storage, &large).map_err(|error| error.to_string())?;
                }
                let mut extents = transfer_all(storage, &large, |file| {
                    let extent =
                        self.store(storage, file, true)?.ok_or("a later checkpoint has superseded it")?;
                    if transfers_all {
                        extend_timeout();
                    }
                    Ok(extent)
                })?;

                let inherited = self.state.lock().registry.inherit_packed(base, &files);
                for (file, packed) in small.iter().zip(pack_all(storage, object, &small, inherited)?) {
                    extents.insert(file.id(), packed.extent.clone());
                    self.state.lock().registry.add_packed(checkpoint, file, packed);
                }
                Ok(file_entries(object, &extents))
            })?;

        Ok(self.seal(storage, checkpoint, entries))
    }

    fn seal(
        &self,
        storage: &CheckpointStorage,
        checkpoint: CheckpointId,
        entries: Vec<StateEntry>,
    ) -> WrittenState {
        let listed = entries.iter().map(|entry| entry.object.as_str()).collect();
        let mut state = self.state.lock();
        let dropped = state.registry.remove_dropped();
        let reserved_objects = state.registry.seal(checkpoint, &listed);
        state.has_baseline = true;
        drop(state);

        if let Some(local) = &storage.local {
            let listed_objects = entries.iter().map(|entry| &entry.object);
            local.on_checkpoint_written(checkpoint, listed_objects.chain(&reserved_objects));
        }
        storage.delete_unlisted(&dropped);
        WrittenState { entries, reserved_objects }
    }

    /// Marks the files whose objects are missing or truncated.
    fn find_lost_files(&self, storage: &CheckpointStorage, files: &[SharedFile]) -> Result<(), Error> {
        let check = |file: &SharedFile| {
            let Some(extent) = self.state.lock().registry.extent_of(file) else { return Ok(()) };
            if storage.object_size(&extent.object)? != Some(file.size()) {
                self.state.lock().registry.mark_lost(file);
            }
            Ok(())
        };
        storage.request_all(files, check).map(drop)
    }

    /// Writes this process's part of a savepoint, with a copy of every file.
    pub(crate) fn write_savepoint(
        &self,
        storage: &CheckpointStorage,
        savepoint: &CheckpointStorage,
        snapshot: ProcessSnapshot,
    ) -> Result<Vec<StateEntry>, Error> {
        if snapshot.base.is_none() {
            return savepoint.write_state(snapshot.checkpoint, &self.writer, snapshot.operators);
        }
        savepoint.write_state_with(
            snapshot.checkpoint,
            &self.writer,
            with_files(snapshot.operators),
            |object| {
                let (large, small): (Vec<_>, Vec<_>) =
                    object.distinct_files().into_iter().partition(|file| has_own_object(savepoint, file));
                let mut extents = transfer_all(savepoint, &large, |file| {
                    let mut source = self.state.lock().registry.extent_of(file);
                    if let Some(source) = &mut source {
                        source.object = storage.full_path(&source.object);
                    }
                    savepoint.write_file(file, source.as_ref(), &new_shared_file_name(&self.writer))
                })?;

                for file in &small {
                    extents.insert(file.id(), pack(object, file)?);
                }
                Ok(file_entries(object, &extents))
            },
        )
    }

    /// Stops the uploads of an ended job, and deletes those that no checkpoint has listed.
    pub(crate) fn close(&self, storage: &CheckpointStorage) {
        self.unregister_all(storage);
        let is_uploading = |state: &mut State| state.uploads.thread_count > 0;
        self.upload_ended.wait_while_for(&mut self.state.lock(), is_uploading, CLOSE_TIMEOUT);
    }

    fn unregister_all(&self, storage: &CheckpointStorage) {
        let mut state = self.state.lock();
        state.uploads.is_enabled = false;
        state.has_baseline = false;
        let unlisted = state.registry.clear();
        drop(state);
        storage.delete_unlisted(&unlisted);
    }
}

impl fmt::Debug for SharedFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SharedFiles").field("writer", &self.writer).finish_non_exhaustive()
    }
}

/// Whether a file is stored apart from the state object. In-memory storage accounts for all files as parts of it.
fn has_own_object(storage: &CheckpointStorage, file: &SharedFile) -> bool {
    storage.durable && file.size() >= MIN_LARGE_FILE_BYTES
}

fn with_files(operators: Vec<(String, SnapshotFn)>) -> Vec<(String, SnapshotFn)> {
    let permit = |write: SnapshotFn| -> SnapshotFn {
        Box::new(move |writer| {
            writer.permit_files();
            write(writer)
        })
    };
    operators.into_iter().map(|(uid, write)| (uid, permit(write))).collect()
}

fn transfer_all(
    storage: &CheckpointStorage,
    files: &[SharedFile],
    transfer: impl Fn(&SharedFile) -> Result<Extent, String> + Sync,
) -> Result<BTreeMap<u64, Extent>, String> {
    let extents = storage.request_with_limit(MAX_CONCURRENT_TRANSFERS, files, transfer)?;
    Ok(files.iter().map(SharedFile::id).zip(extents).collect())
}

/// Appends the files that are not `inherited` to the state object. Returns the location of each file.
fn pack_all(
    storage: &CheckpointStorage,
    object: &mut StateObject<'_>,
    files: &[SharedFile],
    mut inherited: BTreeMap<u64, PackedFile>,
) -> Result<Vec<PackedFile>, String> {
    let new_files = files.iter().filter(|file| !inherited.contains_key(&file.id()));
    let final_size = object.size() + new_files.map(SharedFile::size).sum::<u64>();

    let locate = |file: &SharedFile| match inherited.remove(&file.id()) {
        Some(packed) => Ok(packed),
        None => {
            let object_bytes = if storage.durable { final_size } else { file.size() };
            Ok(PackedFile { extent: pack(object, file)?, object_bytes })
        }
    };
    files.iter().map(locate).collect()
}

fn pack(object: &mut StateObject<'_>, file: &SharedFile) -> Result<Extent, String> {
    let mut bytes = vec![0; file.size() as usize];
    file.read_at(0, &mut bytes).map_err(|error| format!("cannot read {}: {error}", file.name()))?;
    let bytes = Bytes::from(bytes);
    if !file.is_local() {
        // With in-memory storage, the file may still be read from a savepoint.
        file.set_stored(Arc::new(bytes.clone()));
    }

    let crc32 = crc32fast::hash(&bytes);
    let (object, offset) = object.append(bytes)?;
    Ok(Extent { object, offset, crc32 })
}

fn file_entries(object: &mut StateObject<'_>, extents: &BTreeMap<u64, Extent>) -> Vec<StateEntry> {
    let locate = |(file, entry): (SharedFile, StateEntry)| {
        let Extent { object, offset, crc32 } = extents[&file.id()].clone();
        StateEntry { object, offset, crc32, ..entry }
    };
    object.take_files().into_iter().map(locate).collect()
}
