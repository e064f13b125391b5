//! Local recovery: copies of a process's state objects on its own disk, which a restore reads instead of the
//! checkpoint directory.
//!
//! Invariants: a copy is only a cache. The manifest always comes from the checkpoint directory, and a part is
//! used only if its object name, position and checksum match the manifest. So a stale, torn or missing copy
//! costs a download, and a failure to write one never fails a checkpoint. Copies are not synced.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use streamkeeper_diagnostics::warn;

use crate::base::ids::CheckpointId;
use crate::snapshot::entry::StateEntry;

/// Local copies leave 1/N of the disk free, because spilling may need the space.
const FREE_SPACE_DIVISOR: u64 = 10;

/// The cap on the disk space that local copies leave free, regardless of the disk's size.
const AMPLE_FREE_BYTES: u64 = 1 << 30;

/// The copy of a large shared file is followed by a checksum for each page of this size, so that a range can be
/// verified alone. Such a file has a unique name, so its copy is never stale.
const PAGE_BYTES: u64 = 16 << 10;

/// The local copies of one job.
pub(super) struct LocalCopies {
    directory: PathBuf,
    /// The files that this process's part of each pending checkpoint refers to.
    files_by_checkpoint: Mutex<BTreeMap<CheckpointId, BTreeSet<String>>>,
    /// The objects for which a read from the local copy was logged since the last checkpoint.
    logged_objects: Mutex<BTreeSet<String>>,
    has_warned: AtomicBool,
}

impl LocalCopies {
    pub(super) fn new(directory: PathBuf) -> Self {
        Self {
            directory,
            files_by_checkpoint: Mutex::default(),
            logged_objects: Mutex::default(),
            has_warned: AtomicBool::new(false),
        }
    }

    /// Begins the copy of a state object.
    pub(super) fn writer(&self, object: &str) -> Option<CopyWriter<'_>> {
        let path = self.directory.join(file_name(object)?);
        let file = fs::create_dir_all(&self.directory).and_then(|()| File::create(&path));
        let file = file.inspect_err(|error| self.warn(error)).ok()?;
        Some(CopyWriter { copies: self, path, file })
    }

    /// Records the files that this process contributed to a checkpoint, including inherited and reserved
    /// ones.
    pub(super) fn on_checkpoint_written<'a>(
        &self,
        checkpoint: CheckpointId,
        objects: impl Iterator<Item = &'a String>,
    ) {
        let files = objects.filter_map(|object| file_name(object)).collect();
        self.files_by_checkpoint.lock().insert(checkpoint, files);
    }

    /// Deletes the copies that a completed checkpoint has superseded.
    pub(super) fn on_checkpoint_complete(&self, checkpoint: CheckpointId) {
        let needed = {
            let mut pending = self.files_by_checkpoint.lock();
            let needed = pending.remove(&checkpoint);
            pending.retain(|other, _| *other > checkpoint);
            needed
        };
        // An unknown checkpoint was written by an earlier process. Delete nothing, because its copies may be
        // about to be restored.
        let Some(needed) = needed else { return };
        self.logged_objects.lock().clear();
        for entry in fs::read_dir(&self.directory).into_iter().flatten().flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            if !needed.contains(&name) && checkpoint_of(&name).is_some_and(|id| id <= checkpoint) {
                self.remove(&name);
            }
        }
    }

    /// Deletes the copy of an object of an aborted checkpoint.
    pub(super) fn on_checkpoint_aborted(&self, checkpoint: CheckpointId, object: &str) {
        self.files_by_checkpoint.lock().remove(&checkpoint);
        self.remove_object(object);
    }

    /// Deletes the copy of an object.
    pub(super) fn remove_object(&self, object: &str) {
        if let Some(name) = file_name(object) {
            self.remove(&name);
        }
    }

    /// Reads parts of an object from its local copy. Returns `None` if any part is missing or corrupt.
    pub(super) fn read(&self, object: &str, entries: &[&StateEntry]) -> Option<Vec<Bytes>> {
        let file = File::open(self.directory.join(file_name(object)?)).ok()?;
        let size = file.metadata().ok()?.len();
        let read = |entry: &&StateEntry| {
            entry.offset.checked_add(entry.length).filter(|end| *end <= size)?;
            let mut bytes = vec![0; usize::try_from(entry.length).ok()?];
            file.read_exact_at(&mut bytes, entry.offset).ok()?;
            (crc32fast::hash(&bytes) == entry.crc32).then(|| Bytes::from(bytes))
        };
        let parts: Option<Vec<Bytes>> = entries.iter().map(read).collect();
        self.report_check(object, parts.is_some());
        parts
    }

    /// Reads a range of a large file of `size` bytes from its copy. Returns false if that is missing or corrupt.
    pub(super) fn read_range(&self, object: &str, size: u64, offset: u64, into: &mut [u8]) -> bool {
        let Some(Ok(file)) = file_name(object).map(|name| File::open(self.directory.join(name))) else {
            return false;
        };
        let is_intact = read_verified(&file, size, offset, into).is_ok();
        self.report_check(object, is_intact);
        is_intact
    }

    /// Logs the first use of a copy, or deletes a corrupt one.
    fn report_check(&self, object: &str, is_intact: bool) {
        if !is_intact {
            warn!(
                Retry,
                "the local copy of {object} is incomplete or corrupt; reading the checkpoint directory"
            );
            self.remove_object(object);
        } else if self.logged_objects.lock().insert(object.to_owned()) {
            tracing::info!("restoring {object} from its local copy");
        }
    }

    fn remove(&self, name: &str) {
        if let Err(error) = fs::remove_file(self.directory.join(name))
            && error.kind() != ErrorKind::NotFound
        {
            warn!(Growth, "cannot delete {name} in {}: {error}", self.directory.display());
        }
    }

    fn warn(&self, error: &io::Error) {
        if !self.has_warned.swap(true, Ordering::Relaxed) {
            let directory = self.directory.display();
            warn!(
                Speed,
                "cannot store a local copy of state in {directory}: {error}; a restore will download it"
            );
        }
    }
}

/// The copy of a state object that is being written.
pub(super) struct CopyWriter<'a> {
    copies: &'a LocalCopies,
    path: PathBuf,
    file: File,
}

impl CopyWriter<'_> {
    /// Appends a part. Returns `None` if that fails, and deletes the copy.
    pub(super) fn append(mut self, part: &[u8]) -> Option<Self> {
        let Err(error) = self.check_space(part.len() as u64).and_then(|()| self.file.write_all(part)) else {
            return Some(self);
        };
        self.copies.warn(&error);
        self.copies.remove(&self.path.file_name()?.to_string_lossy());
        None
    }

    fn check_space(&self, bytes: u64) -> io::Result<()> {
        let disk = rustix::fs::fstatvfs(&self.file)?;
        let reserve =
            (disk.f_blocks.saturating_mul(disk.f_frsize) / FREE_SPACE_DIVISOR).min(AMPLE_FREE_BYTES);
        match disk.f_bavail.saturating_mul(disk.f_frsize) < reserve + bytes {
            true => Err(io::Error::other("the disk is nearly full")),
            false => Ok(()),
        }
    }
}

/// The checksums of the pages of `bytes`, which start at a page boundary of their file.
pub(super) fn page_checksums(bytes: &[u8]) -> impl Iterator<Item = u8> {
    bytes.chunks(PAGE_BYTES as usize).flat_map(|page| crc32fast::hash(page).to_le_bytes())
}

fn read_verified(copy: &File, size: u64, offset: u64, into: &mut [u8]) -> io::Result<()> {
    let pages = offset / PAGE_BYTES..(offset + into.len() as u64).div_ceil(PAGE_BYTES);
    let start = pages.start * PAGE_BYTES;
    let mut bytes = vec![0; (size.min(pages.end * PAGE_BYTES) - start) as usize];
    copy.read_exact_at(&mut bytes, start)?;

    let mut checksums = vec![0; (pages.end - pages.start) as usize * size_of::<u32>()];
    copy.read_exact_at(&mut checksums, size + pages.start * size_of::<u32>() as u64)?;
    if !page_checksums(&bytes).eq(checksums) {
        return Err(ErrorKind::InvalidData.into());
    }
    into.copy_from_slice(&bytes[(offset - start) as usize..][..into.len()]);
    Ok(())
}

/// The name of an object's copy. Objects outside the checkpoint chain, such as those of a savepoint, have
/// none.
fn file_name(object: &str) -> Option<String> {
    object.starts_with("chk-").then(|| object.replace('/', "_"))
}

fn checkpoint_of(file_name: &str) -> Option<CheckpointId> {
    file_name.strip_prefix("chk-")?.split_once('_')?.0.parse().ok()
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::checkpoint::storage::CheckpointStorage;
    use crate::snapshot::manifest::Manifest;
    use crate::snapshot::manifest::tests::manifest;
    use crate::snapshot::state::SnapshotFn;

    fn storage(root: &Path) -> CheckpointStorage {
        CheckpointStorage::directory(root, "l").expect("a directory").with_local_copies(root.join("local"))
    }

    /// Writes a checkpoint whose state is its own id, repeated.
    fn write(storage: &CheckpointStorage, checkpoint: u8) {
        let snapshot: SnapshotFn = Box::new(move |writer| {
            writer.keyed("rows", "f", 0, vec![checkpoint; 100]);
            Ok(())
        });
        let checkpoint = checkpoint.into();
        let states = storage
            .write_state(checkpoint, "w", vec![("op".into(), snapshot)])
            .expect("the state is written");
        storage
            .write_manifest(&Manifest { checkpoint, states, ..manifest() })
            .expect("the manifest is written");
    }

    fn read(storage: &CheckpointStorage, checkpoint: CheckpointId) -> Vec<u8> {
        storage.read(checkpoint).expect("the data is readable").segments[0].frames[0].1.to_vec()
    }

    fn copies(root: &Path) -> BTreeSet<CheckpointId> {
        let files = fs::read_dir(root.join("local")).expect("a directory").flatten();
        files.filter_map(|file| checkpoint_of(&file.file_name().to_string_lossy())).collect()
    }

    #[test]
    fn restarted_process_restores_from_its_local_copy_alone() {
        let root = tempfile::tempdir().expect("a directory");
        write(&storage(root.path()), 1);
        fs::remove_file(root.path().join("l/chk-1/state-w")).expect("the file is removed");
        let restarted = storage(root.path());
        restarted.checkpoint_completed(1);
        assert_eq!(read(&restarted, 1), [1; 100]);
    }

    #[test]
    fn a_stale_torn_or_corrupt_copy_is_never_restored() {
        let root = tempfile::tempdir().expect("a directory");
        let storage = storage(root.path());
        write(&storage, 1);
        write(&storage, 2);
        let copy = |checkpoint: u8| root.path().join(format!("local/chk-{checkpoint}_state-w"));
        let stale = fs::read(copy(1)).expect("the data is readable");
        let intact = fs::read(copy(2)).expect("the data is readable");
        let flipped =
            |offset: usize| intact.iter().enumerate().map(|(i, byte)| byte ^ u8::from(i == offset)).collect();
        let torn = |length: usize| intact[..length].to_vec();
        for bytes in
            (0..intact.len()).step_by(7).flat_map(|offset| [flipped(offset), torn(offset)]).chain([stale])
        {
            fs::write(copy(2), bytes).expect("the write succeeds");
            assert_eq!(read(&storage, 2), [2; 100]);
        }
    }

    #[test]
    fn only_the_latest_and_the_pending_checkpoints_keep_their_copies() {
        let root = tempfile::tempdir().expect("a directory");
        let storage = storage(root.path());
        (1..=4).for_each(|checkpoint| write(&storage, checkpoint));
        storage.checkpoint_completed(2);
        storage.delete_state(3, "w");
        assert_eq!(copies(root.path()), [2, 4].into());
    }

    #[test]
    fn checkpoint_succeeds_if_the_local_copy_directory_is_unwritable() {
        let root = tempfile::tempdir().expect("a directory");
        fs::write(root.path().join("local"), "a file").expect("the write succeeds");
        let storage = storage(root.path());
        write(&storage, 1);
        assert_eq!(read(&storage, 1), [1; 100]);
    }
}
