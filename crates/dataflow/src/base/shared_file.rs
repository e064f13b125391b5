//! Immutable files that a state store shares with its checkpoints.
//!
//! A snapshot lists a store's live files, and checkpoint storage uploads those that it does not have. A restore
//! returns the same list, and reads the files by range.
//!
//! Invariant: the bytes of a [`SharedFile`] never change, wherever they are read from.

use std::fmt::Debug;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;

/// Random access to one copy of a file. Reads may block.
pub trait FileContent: Debug + Send + Sync {
    /// The file's size in bytes.
    fn size(&self) -> u64;

    /// Fills `into` with the bytes from `offset` on.
    ///
    /// # Errors
    /// When the file is too short or cannot be read.
    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<()>;

    /// Reads one range.
    ///
    /// # Errors
    /// As [`Self::read_at`].
    fn read_range(&self, range: &Range<u64>) -> io::Result<Bytes> {
        let mut bytes = vec![0; (range.end - range.start) as usize];
        self.read_at(range.start, &mut bytes)?;
        Ok(bytes.into())
    }

    /// Makes this copy durable under a new path, without copying it. Returns its CRC-32.
    ///
    /// # Errors
    /// When the copy is not a file of its own on that file system, or the disk fails.
    fn link(&self, _path: &Path) -> io::Result<u32> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

impl FileContent for Bytes {
    fn size(&self) -> u64 {
        self.len() as u64
    }

    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        let bytes = self.get(offset as usize..).and_then(|rest| rest.get(..into.len()));
        into.copy_from_slice(bytes.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }
}

/// The identity of an immutable file. Checkpoint storage retains its copy while a clone is alive.
#[derive(Debug, Clone)]
pub struct SharedFile(Arc<FileState>);

#[derive(Debug)]
struct FileState {
    id: u64,
    size: u64,
    /// The path from which the file was restored.
    origin: Option<String>,
    source: Mutex<ReadSource>,
    is_upload_pending: AtomicBool,
}

/// The copy that serves a file's reads.
#[derive(Debug)]
struct ReadSource {
    content: Arc<dyn FileContent>,
    is_local: bool,
    /// The copy in checkpoint storage, while that is protected from deletion.
    stored: Option<Arc<dyn FileContent>>,
}

impl SharedFile {
    /// Wraps a finished local file.
    pub fn new(content: Arc<dyn FileContent>) -> Self {
        Self::with_source(ReadSource { content, is_local: true, stored: None }, None)
    }

    /// Wraps the file at `path` in checkpoint storage.
    pub fn restored(content: Arc<dyn FileContent>, path: String) -> Self {
        Self::with_source(ReadSource { content, is_local: false, stored: None }, Some(path))
    }

    fn with_source(source: ReadSource, origin: Option<String>) -> Self {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        Self(Arc::new(FileState {
            id: NEXT_ID.fetch_add(1, Ordering::Relaxed),
            size: source.content.size(),
            origin,
            source: Mutex::new(source),
            is_upload_pending: AtomicBool::new(false),
        }))
    }

    /// Identifies the file within this process.
    pub fn id(&self) -> u64 {
        self.0.id
    }

    /// The file's size in bytes.
    pub fn size(&self) -> u64 {
        self.0.size
    }

    /// Names the file in error messages.
    pub fn name(&self) -> String {
        self.0.origin.clone().unwrap_or_else(|| format!("local state file {}", self.0.id))
    }

    /// Fills `into` with the bytes from `offset` on.
    ///
    /// # Errors
    /// When the file is too short or cannot be read.
    pub(crate) fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        self.check_bounds(&(offset..offset.saturating_add(into.len() as u64)))?;
        self.content().read_at(offset, into)
    }

    fn check_bounds(&self, range: &Range<u64>) -> io::Result<()> {
        if range.start <= range.end && range.end <= self.size() {
            return Ok(());
        }
        let reason = format!("the range {range:?} exceeds the file's {} bytes", self.size());
        Err(io::Error::new(io::ErrorKind::InvalidData, reason))
    }

    /// The copy that serves the reads.
    pub(crate) fn content(&self) -> Arc<dyn FileContent> {
        self.0.source.lock().content.clone()
    }

    /// Whether reads are independent of checkpoint storage.
    pub(crate) fn is_local(&self) -> bool {
        self.0.source.lock().is_local
    }

    /// Serves further reads from a downloaded copy.
    pub fn set_local(&self, copy: Arc<dyn FileContent>) {
        debug_assert_eq!(copy.size(), self.size(), "a local copy holds the whole file");
        let mut source = self.0.source.lock();
        source.content = copy;
        source.is_local = true;
    }

    /// Drops the local copy if the file is uploaded. Returns whether reads now go to checkpoint storage.
    pub(crate) fn release_local(&self) -> bool {
        let mut source = self.0.source.lock();
        if let Some(stored) = source.stored.clone() {
            source.content = stored;
            source.is_local = false;
        }
        !source.is_local
    }

    /// Records a new copy in checkpoint storage, which serves the reads unless there is a local one.
    pub(crate) fn set_stored(&self, copy: Arc<dyn FileContent>) {
        let mut source = self.0.source.lock();
        if !source.is_local {
            source.content = copy.clone();
        }
        source.stored = Some(copy);
    }

    /// Withdraws the copy in checkpoint storage before its deletion. Returns false if reads depend on it.
    pub(crate) fn withdraw_stored(&self) -> bool {
        let mut source = self.0.source.lock();
        source.stored = None;
        source.is_local
    }

    /// Whether a background upload is queued or running. A checkpoint that lists the file would wait for it.
    pub(crate) fn is_upload_pending(&self) -> bool {
        self.0.is_upload_pending.load(Ordering::Acquire)
    }

    pub(crate) fn set_upload_pending(&self, is_pending: bool) {
        self.0.is_upload_pending.store(is_pending, Ordering::Release);
    }

    pub(crate) fn downgrade(&self) -> WeakFile {
        WeakFile(Arc::downgrade(&self.0))
    }
}

/// A reference to a [`SharedFile`] that does not keep it alive.
#[derive(Debug, Clone)]
pub(crate) struct WeakFile(Weak<FileState>);

impl WeakFile {
    pub(crate) fn upgrade(&self) -> Option<SharedFile> {
        self.0.upgrade().map(SharedFile)
    }

    pub(crate) fn is_alive(&self) -> bool {
        self.0.strong_count() > 0
    }
}

/// A file as a part of one subtask's keyed state.
#[derive(Debug, Clone)]
pub struct ListedFile {
    pub file: SharedFile,
    /// The key groups whose rows count. After a rescale, the file also holds obsolete rows of other key groups.
    pub key_groups: Range<u16>,
    /// The estimated number of rows in `key_groups`.
    pub rows: u64,
    /// A few numbers that the store defines, and that a restore returns unchanged.
    pub attributes: Vec<u64>,
}

/// The background uploads of one job in this process.
pub(crate) trait UploadQueue: Debug + Send + Sync {
    fn push(&self, file: &SharedFile);

    /// The directory for [staged files](crate::spill::staged), if checkpoint storage can link them.
    fn staging_directory(&self) -> Option<PathBuf> {
        None
    }
}

/// Uploads files before a checkpoint lists them. The default uploads nothing.
#[derive(Debug, Clone, Default)]
pub struct Uploader(pub(crate) Option<Arc<dyn UploadQueue>>);

impl Uploader {
    /// Whether checkpoint storage is a local directory, into which state files can be written directly.
    pub fn can_stage(&self) -> bool {
        self.staging_directory().is_some()
    }

    pub(crate) fn staging_directory(&self) -> Option<PathBuf> {
        self.0.as_ref()?.staging_directory()
    }

    /// Starts a background upload, if the file is large and the job's checkpoints list files. If the upload
    /// fails, the first checkpoint that lists the file retries it.
    pub(crate) fn upload(&self, file: &SharedFile) {
        if let Some(queue) = &self.0 {
            queue.push(file);
        }
    }
}
