//! The spill directory and its files, which [sorted runs](super::run) share so that a process needs few file
//! descriptors.
//!
//! A run has a file of its own while fewer than [`MAX_FILES`] are open; further runs are stored in the open
//! file with the fewest runs. A file is divided into slots of [`SLOT_BYTES`]. Files are sparse: the unused
//! rest of a slot, and the slots of a dropped run, take no disk space.
//!
//! Invariants: a slot belongs to at most one run. Files have no name, so they vanish with the process and
//! survive the removal of their directory.

use std::collections::BTreeSet;
use std::fs::{DirBuilder, File};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use rustix::io::Errno;

use super::limits::DiskQuota;

/// The maximum number of open files per spill directory. A process has one such directory.
pub(super) const MAX_FILES: usize = 32;

/// The size and alignment of the slots in which runs are written. Large aligned writes let the page cache use
/// large folios, which speeds up block lookups.
pub(super) const SLOT_BYTES: usize = 1 << 20;

static REGISTRY: Mutex<Registry> =
    Mutex::new(Registry { configured_directories: BTreeSet::new(), files: Vec::new() });

/// The spill directories and open files of this process.
struct Registry {
    /// Directories that were passed to [`prepare`]. Their parents are recreated too.
    configured_directories: BTreeSet<PathBuf>,
    files: Vec<(PathBuf, Weak<SharedFile>)>,
}

/// Creates the configured spill directory, and checks that a file can be created in it. After an error, every
/// spill retries the creation.
pub(crate) fn prepare(directory: &Path) -> io::Result<()> {
    REGISTRY.lock().configured_directories.insert(directory.to_owned());
    RunFile::create(directory).map(drop)
}

impl Registry {
    /// The file for a new run. Recreates the directory if it was deleted.
    fn file_in(&mut self, directory: &Path) -> io::Result<Arc<SharedFile>> {
        match DirBuilder::new().recursive(self.configured_directories.contains(directory)).create(directory) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists && !directory.is_dir() => {
                return Err(Errno::NOTDIR.into());
            }
            Err(error) if !directory.is_dir() => return Err(error),
            _ => {}
        }
        self.files.retain(|(_, file)| file.strong_count() > 0);
        let open = || self.files.iter().filter(|(parent, _)| parent == directory).map(|(_, file)| file);
        let least_used = || open().min_by_key(|file| file.strong_count())?.upgrade();
        if let Some(file) = (open().count() >= MAX_FILES).then(least_used).flatten() {
            return Ok(file);
        }
        let file = match tempfile::tempfile_in(directory) {
            Ok(file) => {
                system::disable_access_times(&file);
                Arc::new(SharedFile { file, slots: Mutex::default() })
            }
            Err(error) if matches!(Errno::from_io_error(&error), Some(Errno::MFILE | Errno::NFILE)) => {
                return least_used().ok_or(error);
            }
            Err(error) => return Err(error),
        };
        self.files.push((directory.to_owned(), Arc::downgrade(&file)));
        Ok(file)
    }
}

/// A file that holds one or more runs. It is closed when the last one is dropped.
#[derive(Debug)]
struct SharedFile {
    file: File,
    slots: Mutex<Slots>,
}

/// The slot allocator of a file.
#[derive(Debug, Default)]
struct Slots {
    /// The first slot that was never used.
    first_unused: u64,
    free: BTreeSet<u64>,
}

impl Slots {
    /// Allocates a slot. Free slots are reused first, which bounds the length of the file, also on file
    /// systems that cannot punch holes.
    fn allocate(&mut self) -> u64 {
        self.free.pop_first().unwrap_or_else(|| {
            self.first_unused += 1;
            self.first_unused - 1
        })
    }
}

/// The bytes of one run, addressed as if they were a file of their own.
#[derive(Debug)]
pub(super) struct RunFile {
    shared: Arc<SharedFile>,
    slots: Vec<u64>,
    written_bytes: u64,
    quota: Option<Arc<DiskQuota>>,
}

impl RunFile {
    /// Creates an empty run file in `directory`, for the job of the current thread.
    pub(super) fn create(directory: &Path) -> io::Result<Self> {
        Self::create_within(directory, DiskQuota::current())
    }

    /// Creates an empty run file in `directory`, whose bytes count towards `quota`.
    pub(super) fn create_within(directory: &Path, quota: Option<Arc<DiskQuota>>) -> io::Result<Self> {
        Ok(Self { shared: REGISTRY.lock().file_in(directory)?, slots: Vec::new(), written_bytes: 0, quota })
    }

    /// The bytes of all successful appends.
    pub(super) fn written_bytes(&self) -> u64 {
        self.written_bytes
    }

    /// Appends bytes. Every call but the last must succeed, and pass a multiple of [`SLOT_BYTES`].
    pub(super) fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        let length = bytes.len() as u64;
        if let Some(quota) = &self.quota {
            quota.acquire(length)?;
        }
        self.write_slots(bytes).inspect_err(|_| self.release_quota(length))?;
        self.written_bytes += length;
        Ok(())
    }

    fn release_quota(&self, bytes: u64) {
        if let Some(quota) = &self.quota {
            quota.release(bytes);
        }
    }

    fn write_slots(&mut self, bytes: &[u8]) -> io::Result<()> {
        bytes.chunks(SLOT_BYTES).try_for_each(|piece| {
            let slot = self.shared.slots.lock().allocate();
            self.slots.push(slot);
            self.shared.file.write_all_at(piece, slot * SLOT_BYTES as u64)
        })
    }

    /// Splits `len` bytes from `start` on at slot boundaries. Yields the file offset of each piece, and its
    /// range within the `len` bytes.
    fn split_at_slots(&self, start: u64, len: usize) -> impl Iterator<Item = (u64, Range<usize>)> {
        let mut done_bytes = 0;
        std::iter::from_fn(move || {
            (done_bytes < len).then(|| {
                let at = start + done_bytes as u64;
                let index = at / SLOT_BYTES as u64;
                let offset_in_slot = at % SLOT_BYTES as u64;
                let piece = done_bytes..len.min(done_bytes + SLOT_BYTES - offset_in_slot as usize);
                done_bytes = piece.end;
                (self.slots[index as usize] * SLOT_BYTES as u64 + offset_in_slot, piece)
            })
        })
    }

    /// Fills `into` with the bytes from `start` on.
    pub(super) fn read(&self, into: &mut [u8], start: u64) -> io::Result<()> {
        self.split_at_slots(start, into.len())
            .try_for_each(|(offset, piece)| self.shared.file.read_exact_at(&mut into[piece], offset))
    }

    /// Like [`RunFile::read`], but only from the page cache. Returns false if the read would block, or the
    /// system cannot tell.
    pub(super) fn read_cached(&self, into: &mut [u8], start: u64) -> bool {
        self.split_at_slots(start, into.len())
            .all(|(offset, piece)| system::read_cached(&self.shared.file, &mut into[piece], offset))
    }

    /// Asks the system to load some bytes into the page cache in the background.
    pub(super) fn prefetch(&self, bytes: Range<u64>) {
        for (offset, piece) in self.split_at_slots(bytes.start, (bytes.end - bytes.start) as usize) {
            system::prefetch(&self.shared.file, offset, piece.len() as u64);
        }
    }

    #[cfg(test)]
    pub(super) fn corrupt(&self, at: u64) {
        for (offset, _) in self.split_at_slots(at, 1) {
            self.shared.file.write_all_at(b"!", offset).expect("written");
        }
    }
}

impl Drop for RunFile {
    fn drop(&mut self) {
        self.release_quota(self.written_bytes);
        // Punch holes only if other runs share the file. Otherwise, closing the file frees all of its space.
        if Arc::strong_count(&self.shared) > 1 {
            for slots in self.slots.chunk_by(|slot, next| slot + 1 == *next) {
                let offset = slots[0] * SLOT_BYTES as u64;
                let len = (slots.len() * SLOT_BYTES) as u64;
                system::punch_hole(&self.shared.file, offset, len);
            }
        }
        // Free the slots last, because punching a hole would erase another run's data.
        let free = &mut self.shared.slots.lock().free;
        debug_assert!(self.slots.iter().all(|slot| !free.contains(slot)), "a slot belonged to two runs");
        free.extend(&self.slots);
    }
}

#[cfg(target_os = "linux")]
mod system {
    use std::fs::File;
    use std::io::IoSliceMut;
    use std::num::NonZeroU64;

    use rustix::fs::{Advice, FallocateFlags, OFlags, fadvise, fallocate, fcntl_setfl};
    use rustix::io::{ReadWriteFlags, preadv2};

    pub(super) fn disable_access_times(file: &File) {
        // Ignore errors: the flag only saves each read from checking whether the access time is outdated.
        let _ = fcntl_setfl(file, OFlags::NOATIME);
    }

    pub(super) fn read_cached(file: &File, into: &mut [u8], offset: u64) -> bool {
        let bytes = into.len();
        preadv2(file, &mut [IoSliceMut::new(into)], offset, ReadWriteFlags::NOWAIT) == Ok(bytes)
    }

    pub(super) fn prefetch(file: &File, offset: u64, len: u64) {
        // Ignore errors: this is only a hint, and an I/O error is reported when the bytes are read.
        let _ = fadvise(file, offset, NonZeroU64::new(len), Advice::WillNeed);
    }

    pub(super) fn punch_hole(file: &File, offset: u64, len: u64) {
        // Ignore errors: without a hole, the space is reused by the next run or freed with the file.
        let _ = fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, offset, len);
    }
}

#[cfg(not(target_os = "linux"))]
mod system {
    use std::fs::File;

    pub(super) fn disable_access_times(_: &File) {}

    pub(super) fn read_cached(_: &File, _: &mut [u8], _: u64) -> bool {
        false
    }

    pub(super) fn prefetch(_: &File, _: u64, _: u64) {}

    pub(super) fn punch_hole(_: &File, _: u64, _: u64) {}
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;
    use crate::data::key_group::hash_i64;

    fn open_files(directory: &Path) -> Vec<Arc<SharedFile>> {
        let registry = REGISTRY.lock();
        let files = registry.files.iter().filter(|(parent, _)| parent == directory);
        files.filter_map(|(_, file)| file.upgrade()).collect()
    }

    fn run_file_with(directory: &Path, bytes: &[u8]) -> RunFile {
        let mut file = RunFile::create(directory).expect("a file");
        file.append(bytes).expect("the write succeeds");
        file
    }

    #[test]
    fn many_runs_share_a_bounded_number_of_files_without_overlap() {
        let directory = tempfile::tempdir().expect("a directory");
        let mut draws = (0..).map(|draw| hash_i64(draw) as usize);
        let mut below = |end: usize| draws.next().expect("the iterator is unbounded") % end;
        let noise: Vec<u8> = (0..1 << 19).flat_map(|word| hash_i64(word).to_le_bytes()).collect();
        let mut runs: Vec<(RunFile, &[u8])> = Vec::new();
        for step in 0..900 {
            let len = 1 + if step % 30 == 0 { SLOT_BYTES + below(2 * SLOT_BYTES) } else { below(5_000) };
            let bytes = &noise[below(SLOT_BYTES)..][..len];
            runs.push((run_file_with(directory.path(), bytes), bytes));
            if below(2) == 0 {
                runs.swap_remove(below(runs.len()));
            }
            assert!(open_files(directory.path()).len() <= MAX_FILES);
        }
        assert!(runs.len() > 10 * MAX_FILES);
        for (file, bytes) in &runs {
            for start in [0, below(bytes.len())] {
                let mut read = vec![0; bytes.len() - start];
                file.read(&mut read, start as u64).expect("the data is readable");
                assert!(read == bytes[start..]);
                read.fill(0);
                assert!(!file.read_cached(&mut read, start as u64) || read == bytes[start..]);
            }
        }
        runs.clear();
        assert!(open_files(directory.path()).is_empty());
    }

    #[test]
    fn a_dropped_run_frees_its_space_in_a_shared_file() {
        let directory = tempfile::tempdir().expect("a directory");
        let residents: Vec<RunFile> = (0..MAX_FILES).map(|_| run_file_with(directory.path(), b"a")).collect();
        let bytes = vec![7; 2 * SLOT_BYTES];
        (0..5).for_each(|_| drop(run_file_with(directory.path(), &bytes)));
        for resident in &residents {
            let metadata = resident.shared.file.metadata().expect("metadata");
            assert!(metadata.len() <= 3 * SLOT_BYTES as u64, "slots are reused");
            assert!(!cfg!(target_os = "linux") || metadata.blocks() * 512 < SLOT_BYTES as u64);
        }
    }

    #[test]
    fn a_deleted_directory_is_recreated_and_its_runs_survive() {
        let home = tempfile::tempdir().expect("a directory");
        let parent = home.path().join("data");
        let directory = home.path().join("data/spill");
        prepare(&directory).expect("the directory is created");
        let before = run_file_with(&directory, b"abc");
        std::fs::remove_dir_all(&parent).expect("the directory is removed");
        run_file_with(&directory, b"d");
        std::fs::remove_dir(&directory).expect("the directory was recreated");
        std::fs::write(&directory, "").expect("a file replaces the directory");
        assert_eq!(
            RunFile::create(&directory).expect_err("the directory is unusable").kind(),
            ErrorKind::NotADirectory
        );
        std::fs::remove_file(&directory).expect("the file is removed");
        run_file_with(&directory, b"e");
        let mut read = [0; 3];
        before.read(&mut read, 0).expect("the data is readable");
        assert_eq!(&read, b"abc");
    }
}
