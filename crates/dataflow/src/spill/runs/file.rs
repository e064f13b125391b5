//! One immutable file of a run, whose bytes are in memory, on the local disk, staged, or only in checkpoint
//! storage.

use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use parking_lot::Mutex;

use super::block::Block;
use super::index::{BlockIndex, REQUEST_COST_BYTES};
use super::resources::{MemoryCharge, Resources, SMALL_FILE_BYTES};
use crate::base::error::{OperatorError, OperatorResult};
use crate::base::shared_file::{FileContent, SharedFile};
use crate::spill::directory::{RunFile, SLOT_BYTES};
use crate::spill::filter::BloomFilter;
use crate::spill::staged::StagedFile;

/// The size of one request of a download.
const DOWNLOAD_CHUNK_BYTES: usize = 4 * SLOT_BYTES;

impl FileContent for RunFile {
    fn size(&self) -> u64 {
        self.written_bytes()
    }

    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        if offset.saturating_add(into.len() as u64) > self.size() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.read(into, offset)
    }
}

/// Sizes a buffer for a read of `range`. Its contents are unspecified afterwards.
pub(super) fn resize_buffer(buffer: &mut Vec<u8>, range: &Range<u64>) {
    let length = (range.end - range.start) as usize;
    if length > buffer.capacity() {
        *buffer = vec![0; length];
    }
    buffer.resize(length, 0);
}

/// The bytes of a new file.
pub(super) enum Content {
    Memory(Vec<u8>),
    Disk(RunFile),
    Staged(StagedFile),
}

/// The index and the Bloom filter of a file, in memory.
#[derive(Debug)]
pub(super) struct Trailer {
    pub(super) index: BlockIndex,
    pub(super) filter: Mutex<BloomFilter>,
    charge: MemoryCharge,
}

impl Trailer {
    pub(super) fn new(resources: &Arc<Resources>, index: BlockIndex, filter: BloomFilter) -> Self {
        let charge = MemoryCharge::new(resources, index.memory_bytes() + filter.memory_bytes());
        Self { index, filter: Mutex::new(filter), charge }
    }

    /// Halves the filter in memory. The file retains the whole filter.
    pub(super) fn fold_filter(&self) {
        let mut filter = self.filter.lock();
        filter.fold();
        self.charge.set(self.index.memory_bytes() + filter.memory_bytes());
    }
}

/// A file of sorted entries. A restored file reads its trailer on first use.
#[derive(Debug)]
pub(super) struct StateFile {
    pub(super) shared: SharedFile,
    pub(super) trailer_offset: u64,
    /// The offset of the sparse index, or the size of a file without one.
    pub(super) trailer_end: u64,
    /// An upper bound on the size of each entry.
    pub(super) max_entry_bytes: u64,
    resources: Arc<Resources>,
    trailer: OnceLock<Trailer>,
    sparse_index: OnceLock<Trailer>,
    /// The number of keys that were looked up before the trailer was read.
    early_lookup_count: AtomicU64,
    /// The local copy, if this store has written it.
    disk: OnceLock<Arc<RunFile>>,
    /// The staged file, until a copy on the local disk replaces it.
    staged: Weak<StagedFile>,
    /// The file's size while its bytes are in memory, and otherwise 0.
    resident: MemoryCharge,
    is_restored: bool,
}

impl StateFile {
    pub(super) fn written(
        resources: &Arc<Resources>,
        content: Content,
        trailer: Trailer,
        trailer_end: u64,
        max_entry_bytes: u64,
    ) -> Self {
        let mut disk = OnceLock::new();
        let mut staged = Weak::new();
        let mut resident_bytes = 0;
        let shared = match content {
            Content::Memory(bytes) => {
                resident_bytes = bytes.len();
                SharedFile::new(Arc::new(Bytes::from(bytes.into_boxed_slice())))
            }
            Content::Disk(file) => {
                let file = Arc::new(file);
                disk = file.clone().into();
                SharedFile::new(file)
            }
            Content::Staged(file) => {
                let file = Arc::new(file);
                staged = Arc::downgrade(&file);
                SharedFile::new(file)
            }
        };
        Self {
            shared,
            trailer_offset: trailer.index.offset(trailer.index.len()),
            trailer_end,
            max_entry_bytes,
            resources: resources.clone(),
            trailer: trailer.into(),
            sparse_index: OnceLock::new(),
            early_lookup_count: AtomicU64::new(0),
            disk,
            staged,
            resident: MemoryCharge::new(resources, resident_bytes),
            is_restored: false,
        }
    }

    pub(super) fn restored(resources: &Arc<Resources>, shared: SharedFile, trailer: Range<u64>) -> Self {
        debug_assert!(!trailer.is_empty() && trailer.end <= shared.size());
        let size = shared.size() as usize;
        let resident_bytes = if shared.is_local() && size < SMALL_FILE_BYTES { size } else { 0 };
        Self {
            shared,
            trailer_offset: trailer.start,
            trailer_end: trailer.end,
            max_entry_bytes: trailer.start,
            resources: resources.clone(),
            trailer: OnceLock::new(),
            sparse_index: OnceLock::new(),
            early_lookup_count: AtomicU64::new(0),
            disk: OnceLock::new(),
            staged: Weak::new(),
            resident: MemoryCharge::new(resources, resident_bytes),
            is_restored: true,
        }
    }

    pub(super) fn is_remote(&self) -> bool {
        !self.shared.is_local()
    }

    pub(super) fn is_on_disk(&self) -> bool {
        !self.is_remote() && self.resident.bytes() == 0
    }

    pub(super) fn disk_file(&self) -> Option<&RunFile> {
        self.disk.get().map(Arc::as_ref)
    }

    /// Whether the file shares its bytes with checkpoint storage.
    pub(super) fn is_staged(&self) -> bool {
        self.disk_file().is_none() && self.staged.strong_count() > 0
    }

    pub(super) fn is_staged_and_corrupt(&self) -> bool {
        self.staged.upgrade().is_some_and(|file| file.is_corrupt())
    }

    /// Whether the file is remote, too large for its place in memory, or staged although it has spilled entries.
    pub(super) fn needs_disk_copy(&self) -> bool {
        if self.is_staged() {
            return !self.resources.is_fully_cached();
        }
        self.is_remote() || self.resident.bytes() as u64 > self.resources.max_resident_file_bytes()
    }

    pub(super) fn loaded_trailer(&self) -> Option<&Trailer> {
        self.trailer.get()
    }

    pub(super) fn trailer(&self) -> OperatorResult<&Trailer> {
        if let Some(trailer) = self.trailer.get() {
            return Ok(trailer);
        }

        let mut bytes = Vec::new();
        self.read(self.trailer_offset..self.trailer_end, &mut bytes)?;
        self.set_trailer(&bytes)
    }

    pub(super) fn has_sparse_index(&self) -> bool {
        self.trailer_end < self.shared.size()
    }

    pub(super) fn trailer_bytes(&self) -> u64 {
        self.trailer_end - self.trailer_offset
    }

    /// Counts a lookup of `key_count` keys, and returns whether it should use the sparse index. That has no
    /// filter, so each key costs a request. It is used until these requests would have paid for the trailer.
    pub(super) fn count_early_lookup(&self, key_count: u64) -> bool {
        let request_count = self.early_lookup_count.fetch_add(key_count, Ordering::Relaxed) + key_count;
        self.has_sparse_index() && request_count * REQUEST_COST_BYTES <= self.trailer_bytes()
    }

    pub(super) fn has_loaded_sparse_index(&self) -> bool {
        self.sparse_index.get().is_some()
    }

    pub(super) fn fetch_sparse_index(&self) -> OperatorResult<()> {
        let mut bytes = Vec::new();
        self.read(self.trailer_end..self.shared.size(), &mut bytes)?;
        let sparse_index = self.parse_sparse_index(&bytes)?;
        self.sparse_index.get_or_init(|| sparse_index);
        Ok(())
    }

    fn parse_sparse_index(&self, bytes: &[u8]) -> OperatorResult<Trailer> {
        let (index, filter) = BlockIndex::parse_trailer(bytes, self.trailer_offset)
            .ok_or_else(|| self.corruption("sparse index", self.trailer_end))?;
        Ok(Trailer::new(&self.resources, index, filter))
    }

    /// The trailer, or the sparse index while [`Self::count_early_lookup`] prefers that.
    pub(super) fn lookup_index(&self) -> OperatorResult<&Trailer> {
        match self.sparse_index.get() {
            Some(sparse_index) if self.trailer.get().is_none() && self.is_remote() => Ok(sparse_index),
            _ => self.trailer(),
        }
    }

    fn set_trailer(&self, bytes: &[u8]) -> OperatorResult<&Trailer> {
        let (index, mut filter) = BlockIndex::parse_trailer(bytes, self.trailer_offset)
            .ok_or_else(|| self.corruption("index", self.trailer_offset))?;

        let fraction = self.trailer_offset as f64 / self.resources.stored_bytes().max(1) as f64;
        while filter.memory_bytes() as f64 > self.resources.filter_budget() as f64 * fraction {
            filter.fold();
        }
        Ok(self.trailer.get_or_init(|| Trailer::new(&self.resources, index, filter)))
    }

    /// Replaces the contents of `into` with a range of the file.
    pub(super) fn read(&self, range: Range<u64>, into: &mut Vec<u8>) -> OperatorResult<()> {
        resize_buffer(into, &range);
        let result = match self.disk_file() {
            Some(file) => file.read(into, range.start),
            None => self.shared.read_at(range.start, into),
        };
        result.map_err(|error| OperatorError::io(format_args!("cannot read {}", self.name()), &error))
    }

    /// Verifies the block at `offset`, and passes it to `read`, which returns `None` for a malformed record.
    pub(super) fn parse_block<'a, T>(
        &self,
        bytes: &'a [u8],
        offset: u64,
        read: impl FnOnce(Block<'a>) -> Option<T>,
    ) -> OperatorResult<T> {
        Block::parse(bytes).and_then(read).ok_or_else(|| self.corruption("block", offset))
    }

    /// Like [`Self::parse_block`], for each of the consecutive blocks that start at `offset`.
    pub(super) fn parse_blocks(
        &self,
        mut bytes: &[u8],
        mut offset: u64,
        mut read: impl FnMut(Block<'_>) -> Option<OperatorResult<()>>,
    ) -> OperatorResult<()> {
        while !bytes.is_empty() {
            let block = Block::split_off(&mut bytes).ok_or_else(|| self.corruption("block", offset))?;
            self.parse_block(block, offset, &mut read)??;
            offset += block.len() as u64;
        }
        Ok(())
    }

    fn name(&self) -> String {
        match self.disk_file() {
            Some(_) => format!("{} (in {})", self.shared.name(), self.resources.memory.directory().display()),
            None => self.shared.name(),
        }
    }

    fn corruption(&self, part: &str, offset: u64) -> OperatorError {
        let fault = format!("the {part} at offset {offset} of {} is corrupt", self.name());
        if self.is_restored && self.disk_file().is_none() {
            OperatorError::fatal(format!("{fault}. Restore a checkpoint or savepoint without that file"))
        } else if self.is_staged() {
            OperatorError::recoverable(format!("{fault}. Check the disk of execution.checkpointing.dir"))
        } else {
            OperatorError::recoverable(format!("{fault}. Check the disk, or set io.tmp.dirs to another one"))
        }
    }

    /// Copies the file to the local disk, from which it is read afterwards.
    pub(super) fn copy_to_disk(&self) -> OperatorResult<()> {
        let mut copy = self.resources.create_disk_file()?;
        let size = self.shared.size();
        let mut chunk = Vec::new();
        for start in (0..size).step_by(DOWNLOAD_CHUNK_BYTES) {
            self.read(start..size.min(start + DOWNLOAD_CHUNK_BYTES as u64), &mut chunk)?;
            copy.append(&chunk).map_err(|error| self.resources.record_disk_failure(&error))?;
        }

        if self.is_remote() {
            self.verify(&copy, &mut chunk)?;
        }
        self.shared.set_local(self.disk.get_or_init(|| Arc::new(copy)).clone());
        self.resident.set(0);
        Ok(())
    }

    /// Verifies a download at once, while checkpoints without a corrupt file may still be retained.
    fn verify(&self, copy: &RunFile, buffer: &mut Vec<u8>) -> OperatorResult<()> {
        let read = |range: Range<u64>, buffer: &mut Vec<u8>| {
            resize_buffer(buffer, &range);
            copy.read(buffer, range.start).map_err(|error| self.resources.record_disk_failure(&error))
        };
        if self.has_sparse_index() {
            read(self.trailer_end..copy.size(), buffer)?;
            self.parse_sparse_index(buffer)?;
        }
        read(self.trailer_offset..self.trailer_end, buffer)?;
        let index = &self.set_trailer(buffer)?.index;

        let mut buffered = 0..0;
        for Range { start, end } in (0..index.len()).map(|block| index.byte_range(block..block + 1)) {
            if end > buffered.end {
                buffered = start..(start + SLOT_BYTES as u64).clamp(end, self.trailer_offset);
                read(buffered.clone(), buffer)?;
            }
            let bytes = &buffer[(start - buffered.start) as usize..(end - buffered.start) as usize];
            self.parse_block(bytes, start, |_| Some(()))?;
        }
        Ok(())
    }

    /// Copies a remote file to the local disk, or to memory if the disk is unusable.
    pub(super) fn download(&self) -> OperatorResult<()> {
        match self.copy_to_disk() {
            Err(error) if self.resources.has_disk_failed_with(&error) => {
                let mut bytes = Vec::new();
                self.read(0..self.shared.size(), &mut bytes)?;
                self.resident.set(bytes.len());
                self.shared.set_local(Arc::new(Bytes::from(bytes)));
                Ok(())
            }
            result => result,
        }
    }

    /// Frees the memory of a large file if checkpoint storage has it.
    pub(super) fn release_if_stored(&self) {
        if self.resident.bytes() >= SMALL_FILE_BYTES && self.shared.release_local() {
            self.resident.set(0);
        }
    }
}
