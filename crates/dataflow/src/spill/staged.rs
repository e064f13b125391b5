//! A *staged file* is written to a local checkpoint directory without a name, and a hard link later publishes it.
//!
//! It uses direct I/O where the file system has that: filling the page cache costs many times the CPU of the
//! transfer, and few of its bytes are ever read. Only Linux has staged files.
//!
//! Invariants: a file gets a name only when it is whole and synced. It stays readable after that name is
//! deleted, and vanishes with the process if it never had one.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use rustix::fs::{AtFlags, CWD, linkat};
use streamkeeper_files::durable::sync_parent;
use streamkeeper_files::private;

use super::machine;
use crate::base::shared_file::FileContent;

/// The alignment of the offsets, lengths and buffers of direct I/O.
const ALIGNMENT: usize = 4 << 10;

/// The largest direct transfer.
const TRANSFER_BYTES: usize = 1 << 20;

/// A smaller read goes through the page cache.
const MIN_DIRECT_READ_BYTES: usize = 16 << 10;

/// The number of unused transfer buffers that the process retains.
const MAX_IDLE_BUFFERS: usize = 4;

/// Staged files take at most this fraction (1/n) of the process's file descriptors.
const DESCRIPTOR_DIVISOR: u64 = 8;

static MAX_OPEN_FILES: LazyLock<u64> = LazyLock::new(|| machine::max_open_files() / DESCRIPTOR_DIVISOR);
static OPEN_FILES: AtomicU64 = AtomicU64::new(0);
static IDLE_BUFFERS: Mutex<Vec<Vec<u8>>> = Mutex::new(Vec::new());

/// An unnamed file that is written once, from start to end.
#[derive(Debug)]
pub(crate) struct StagedFile {
    file: File,
    size: u64,
    checksum: crc32fast::Hasher,
    /// A failed sync may have lost bytes, which a second one would not report.
    has_failed_sync: AtomicBool,
}

impl StagedFile {
    /// Creates an empty file. Returns `None` if the directory cannot have one, or too many are open.
    pub(crate) fn create(directory: &Path) -> Option<Self> {
        if OPEN_FILES.load(Ordering::Relaxed) >= *MAX_OPEN_FILES {
            return None;
        }
        let file = system::create_unnamed(directory)
            .inspect_err(|error| tracing::debug!("cannot stage a file in {}: {error}", directory.display()))
            .ok()?;
        OPEN_FILES.fetch_add(1, Ordering::Relaxed);
        Some(Self {
            file,
            size: 0,
            checksum: crc32fast::Hasher::new(),
            has_failed_sync: AtomicBool::new(false),
        })
    }

    /// Appends some chunks. After a failure, the earlier bytes can still be read, but the file must not be linked.
    pub(crate) fn append(&mut self, chunks: &[&[u8]]) -> io::Result<()> {
        let direct = system::open_direct(&self.descriptor_path());
        let mut end = self.size;
        let mut write = |bytes: &[u8]| {
            // If direct I/O is unsupported or fails, the buffered write succeeds or reports the cause.
            let aligned = &bytes[..bytes.len() / ALIGNMENT * ALIGNMENT];
            let is_direct = direct.as_ref().is_ok_and(|direct| direct.write_all_at(aligned, end).is_ok());
            let direct_bytes = if is_direct { aligned.len() } else { 0 };
            self.file.write_all_at(&bytes[direct_bytes..], end + direct_bytes as u64)?;
            end += bytes.len() as u64;
            io::Result::Ok(())
        };

        with_aligned_buffer(|buffer| {
            let mut filled = 0;
            for mut chunk in chunks.iter().copied() {
                while !chunk.is_empty() {
                    let copied = chunk.read(&mut buffer[filled..])?;
                    self.checksum.update(&buffer[filled..filled + copied]);
                    filled += copied;
                    if filled == buffer.len() {
                        write(buffer)?;
                        filled = 0;
                    }
                }
            }
            write(&buffer[..filled])
        })?;
        self.size = end;
        Ok(())
    }

    /// Whether a sync has failed, or another process has truncated the published file.
    pub(super) fn is_corrupt(&self) -> bool {
        self.has_failed_sync.load(Ordering::Relaxed)
            || self.file.metadata().is_ok_and(|metadata| metadata.len() != self.size)
    }

    fn sync(&self) -> io::Result<()> {
        self.file.sync_all().inspect_err(|_| self.has_failed_sync.store(true, Ordering::Relaxed))
    }

    /// The path through which the open file can be reopened and linked.
    fn descriptor_path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.file.as_raw_fd()).into()
    }

    fn read_direct(&self, mut offset: u64, mut into: &mut [u8]) -> io::Result<()> {
        let direct = system::open_direct(&self.descriptor_path())?;
        with_aligned_buffer(move |buffer| {
            while !into.is_empty() {
                let start = (offset % ALIGNMENT as u64) as usize;
                let end = TRANSFER_BYTES.min(start + into.len());
                if direct.read_at(&mut buffer[..end.next_multiple_of(ALIGNMENT)], offset - start as u64)?
                    < end
                {
                    return Err(ErrorKind::UnexpectedEof.into());
                }

                let (piece, rest) = std::mem::take(&mut into).split_at_mut(end - start);
                piece.copy_from_slice(&buffer[start..end]);
                offset += piece.len() as u64;
                into = rest;
            }
            Ok(())
        })
    }
}

impl FileContent for StagedFile {
    fn size(&self) -> u64 {
        self.size
    }

    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        if self.has_failed_sync.load(Ordering::Relaxed) {
            return Err(io::Error::other(
                "the disk of execution.checkpointing.dir has failed to write the file",
            ));
        }
        if into.len() >= MIN_DIRECT_READ_BYTES && self.read_direct(offset, into).is_ok() {
            return Ok(());
        }
        self.file.read_exact_at(into, offset)
    }

    fn link(&self, path: &Path) -> io::Result<u32> {
        if self.is_corrupt() {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        self.sync()?;
        private::create_dir_all(private::directory(path))?;
        linkat(CWD, self.descriptor_path(), CWD, path, AtFlags::SYMLINK_FOLLOW)?;
        // The link count belongs to the file, so a sync of the directory alone may not persist it.
        self.sync()?;
        sync_parent(path)?;
        Ok(self.checksum.clone().finalize())
    }
}

impl Drop for StagedFile {
    fn drop(&mut self) {
        OPEN_FILES.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Lends a buffer of [`TRANSFER_BYTES`] that is aligned for direct I/O.
fn with_aligned_buffer(transfer: impl FnOnce(&mut [u8]) -> io::Result<()>) -> io::Result<()> {
    let idle = IDLE_BUFFERS.lock().pop();
    let mut buffer = idle.unwrap_or_else(|| vec![0; TRANSFER_BYTES + ALIGNMENT]);
    let start = buffer.as_ptr().addr().wrapping_neg() % ALIGNMENT;
    let result = transfer(&mut buffer[start..start + TRANSFER_BYTES]);

    let mut idle = IDLE_BUFFERS.lock();
    if idle.len() < MAX_IDLE_BUFFERS {
        idle.push(buffer);
    }
    result
}

#[cfg(target_os = "linux")]
mod system {
    use std::fs::File;
    use std::io;
    use std::path::Path;

    use rustix::fs::{Mode, OFlags, open};

    pub(super) fn create_unnamed(directory: &Path) -> io::Result<File> {
        let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
        Ok(open(directory, flags, Mode::from_raw_mode(0o666))?.into())
    }

    pub(super) fn open_direct(path: &Path) -> io::Result<File> {
        Ok(open(path, OFlags::DIRECT | OFlags::RDWR | OFlags::CLOEXEC, Mode::empty())?.into())
    }
}

#[cfg(not(target_os = "linux"))]
mod system {
    use std::fs::File;
    use std::io::{self, ErrorKind};
    use std::path::Path;

    pub(super) fn create_unnamed(_: &Path) -> io::Result<File> {
        Err(ErrorKind::Unsupported.into())
    }

    pub(super) fn open_direct(_: &Path) -> io::Result<File> {
        Err(ErrorKind::Unsupported.into())
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use streamkeeper_test_rounds::{Random, mix, seeds};

    use super::*;

    #[test]
    fn appends_and_reads_of_any_alignment_match_the_published_file() {
        let noise: Vec<u8> = (0..1 << 19).flat_map(|word| mix(word).to_le_bytes()).collect();
        for seed in seeds(12, 200) {
            let mut random = Random::for_stream(seed, 0);
            let parent = random.pick(&[std::env::temp_dir(), "/dev/shm".into()]);
            let directory = tempfile::tempdir_in(parent).unwrap();
            let mut file = StagedFile::create(directory.path()).unwrap();
            for _ in 0..3 {
                let length = random.pick(&[0, 1, ALIGNMENT, 70_001, TRANSFER_BYTES, TRANSFER_BYTES + 5_000]);
                let (first, second) =
                    noise[file.size as usize..][..length].split_at(random.below(length + 1));
                file.append(&[first, second]).unwrap();
            }

            let expected = &noise[..file.size as usize];
            let path = directory.path().join("chk-1/file");
            assert_eq!(file.link(&path).unwrap(), crc32fast::hash(expected));
            assert!(std::fs::read(&path).unwrap() == expected);

            std::fs::remove_file(&path).unwrap();
            for start in [0, random.below(expected.len() + 1)] {
                for end in [expected.len(), start + random.below(expected.len() - start + 1)] {
                    assert!(file.read_range(&(start as u64..end as u64)).unwrap() == expected[start..end]);
                }
            }
            assert!(file.read_range(&(0..file.size + 1)).is_err());
        }
    }
}
