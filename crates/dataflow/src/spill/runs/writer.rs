//! Writes one file. It stays in memory while it is small, and then streams to a staged file or the local
//! disk.

use std::sync::Arc;

use super::block::{BlockBuilder, max_entry_bytes};
use super::file::{Content, StateFile, Trailer};
use super::index::{BlockIndex, REQUEST_COST_BYTES};
use super::key::{Entry, Key, KeyRange, OwnedKey};
use super::resources::{Resources, SMALL_FILE_BYTES};
use super::run::Slice;
use crate::base::error::{OperatorError, OperatorResult};
use crate::base::shared_file::FileContent;
use crate::spill::directory::{RunFile, SLOT_BYTES};
use crate::spill::filter::BloomFilter;
use crate::spill::staged::StagedFile;

/// A larger value has a block of its own, which reads of other keys skip.
const LARGE_VALUE_BYTES: usize = 32 << 10;

/// Where a file that is not small is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Destination {
    Memory,
    Disk,
    /// The disk, or memory if the disk is unusable.
    DiskOrMemory,
}

/// Encodes entries, which arrive in key order.
pub(super) struct FileWriter<'a> {
    resources: &'a Arc<Resources>,
    destination: Destination,
    block_bytes: usize,
    block: BlockBuilder,
    index: BlockIndex,
    /// The distinct positions so far, for the Bloom filter.
    positions: Vec<u64>,
    last_key: OwnedKey,
    entry_count: u64,
    max_entry_bytes: usize,
    staged: Option<StagedFile>,
    disk: Option<RunFile>,
    /// The encoded bytes after those on disk.
    unwritten: Vec<u8>,
}

impl<'a> FileWriter<'a> {
    pub(super) fn new(resources: &'a Arc<Resources>, destination: Destination) -> Self {
        Self {
            resources,
            destination,
            block_bytes: resources.block_bytes(),
            block: BlockBuilder::default(),
            index: BlockIndex::default(),
            positions: Vec::new(),
            last_key: OwnedKey::default(),
            entry_count: 0,
            max_entry_bytes: 0,
            staged: None,
            disk: None,
            unwritten: Vec::new(),
        }
    }

    /// The size of the finished blocks.
    pub(super) fn bytes(&self) -> u64 {
        let staged_bytes = self.staged.as_ref().map_or(0, StagedFile::size);
        staged_bytes + self.disk.as_ref().map_or(0, RunFile::written_bytes) + self.unwritten.len() as u64
    }

    #[inline]
    pub(super) fn push(&mut self, entry: &Entry<'_>) -> OperatorResult<()> {
        let key = entry.key;
        debug_assert!(self.entry_count == 0 || self.last_key.as_key() < key, "keys must increase");
        debug_assert!(key.position >> 48 < u64::from(u16::MAX), "a position starts with a key group");
        if self.entry_count == 0 {
            self.index.start_block(Key::first_at(key.position));
        } else if self.block.bytes() >= self.block_bytes || entry.value.len() > LARGE_VALUE_BYTES {
            self.start_next_block(key)?;
        }

        if self.entry_count == 0 || self.last_key.position != key.position {
            self.positions.push(key.position);
        }
        self.last_key.position = key.position;
        self.last_key.suffix.clear();
        self.last_key.suffix.extend_from_slice(key.suffix);
        self.entry_count += 1;
        self.max_entry_bytes = self.max_entry_bytes.max(max_entry_bytes(entry));
        self.block.push(entry)
    }

    fn start_next_block(&mut self, first_key: Key<'_>) -> OperatorResult<()> {
        let was_large = self.block.bytes() > LARGE_VALUE_BYTES;
        self.end_block()?;

        // An empty block covers the gap after a large one, or each page of a scan through that gap would
        // read the large block again.
        let separator = shortest_separator(self.last_key.as_key(), first_key);
        let gap_start = Key::first_after(self.last_key.position);
        if was_large && gap_start < separator {
            self.index.start_block(gap_start);
            self.end_block()?;
        }
        self.index.start_block(separator);
        self.write_to_disk(self.unwritten.len() / SLOT_BYTES * SLOT_BYTES)
    }

    fn end_block(&mut self) -> OperatorResult<()> {
        self.block.finish(&mut self.unwritten)?;
        self.index.end_block(self.bytes());
        Ok(())
    }

    /// Moves the first `bytes` unwritten bytes to the disk, if the destination allows that.
    fn write_to_disk(&mut self, mut bytes: usize) -> OperatorResult<()> {
        if bytes == 0 || self.destination == Destination::Memory {
            return Ok(());
        }
        if self.staged.is_none() && self.disk.is_none() && bytes >= SMALL_FILE_BYTES {
            self.staged = self.resources.create_staged_file();
        }
        if let Some(file) = &mut self.staged {
            let Err(error) = file.append(&[&self.unwritten[..bytes]]) else {
                self.unwritten.drain(..bytes);
                return Ok(());
            };
            // The upload retries, and reports the failure.
            tracing::debug!("cannot write a staged file: {error}");
            bytes += self.unstage()?;
        }

        match self.append_to_disk(bytes) {
            // The task learns of the failure from `check_disk` or `check_disk_limit`.
            Err(_) if self.destination == Destination::DiskOrMemory => self.move_to_memory(),
            result => result,
        }
    }

    /// Moves the staged bytes back before the unwritten ones, and returns their number.
    fn unstage(&mut self) -> OperatorResult<usize> {
        let Some(file) = self.staged.take() else { return Ok(0) };
        let bytes = file.read_range(&(0..file.size()));
        let bytes = bytes.map_err(|error| OperatorError::io("cannot read a staged state file", &error))?;
        self.unwritten = [&bytes[..], &self.unwritten].concat();
        Ok(bytes.len())
    }

    fn append_to_disk(&mut self, bytes: usize) -> OperatorResult<()> {
        let file = match &mut self.disk {
            Some(file) => file,
            none => none.insert(self.resources.create_disk_file()?),
        };
        file.append(&self.unwritten[..bytes]).map_err(|error| self.resources.record_disk_failure(&error))?;
        self.unwritten.drain(..bytes);
        Ok(())
    }

    fn move_to_memory(&mut self) -> OperatorResult<()> {
        self.destination = Destination::Memory;
        let Some(file) = self.disk.take() else { return Ok(()) };
        let mut bytes = vec![0; file.written_bytes() as usize];
        file.read(&mut bytes, 0).map_err(|error| self.resources.record_disk_failure(&error))?;
        bytes.append(&mut self.unwritten);
        self.unwritten = bytes;
        Ok(())
    }

    /// Finishes a file whose keys are all within `bounds`. Returns `None` if it has no entries.
    pub(super) fn finish(mut self, bounds: &KeyRange) -> OperatorResult<Option<Slice>> {
        let Some(&first_position) = self.positions.first() else { return Ok(None) };
        self.end_block()?;
        let bytes = self.bytes();

        // The smallest filter would be about as large as a single block.
        let filtered_count = if self.index.len() == 1 { 0 } else { self.positions.len() };
        let mut filter = BloomFilter::new(BloomFilter::preferred_bytes(filtered_count as u64));
        filter.add(&self.positions[..filtered_count]);
        self.index.append_trailer(&filter, &mut self.unwritten);
        let trailer_end = self.bytes();
        if trailer_end - bytes >= REQUEST_COST_BYTES {
            self.index.to_sparse().append_trailer(&BloomFilter::new(0), &mut self.unwritten);
        }
        if self.staged.is_some()
            || self.disk.is_some()
            || self.bytes() > self.resources.max_resident_file_bytes()
        {
            self.write_to_disk(self.unwritten.len())?;
        }

        self.index.shrink_to_fit();
        let content = match self.staged {
            Some(file) => Content::Staged(file),
            None => self.disk.map_or(Content::Memory(self.unwritten), Content::Disk),
        };
        let trailer = Trailer::new(self.resources, self.index, filter);
        let file =
            StateFile::written(self.resources, content, trailer, trailer_end, self.max_entry_bytes as u64);
        Ok(Some(Slice {
            file: Arc::new(file),
            range: KeyRange::positions(first_position..self.last_key.position + 1).intersection(bounds),
            bytes,
            entry_count: self.entry_count,
        }))
    }
}

/// The shortest prefix of `next` that is greater than `previous`.
fn shortest_separator<'a>(previous: Key<'_>, next: Key<'a>) -> Key<'a> {
    if previous.position < next.position {
        return Key::first_at(next.position);
    }
    let common_length = previous.suffix.iter().zip(next.suffix).take_while(|(a, b)| a == b).count();
    Key { position: next.position, suffix: &next.suffix[..=common_length] }
}
