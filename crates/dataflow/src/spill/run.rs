//! A spill run: an immutable file of rows sorted by position (key group and key hash), which is read
//! block by block.
//!
//! A block consists of the CRC-32 of its remaining bytes (u32), its row count (u32), the number of rows
//! before it (u64), each row's position (u64), each row's end offset (u32), and the rows. Numbers are
//! little-endian.
//!
//! Invariant: all rows with the same position are in one block.

use std::hint::select_unpredictable;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::path::Path;

use parking_lot::{Mutex, MutexGuard};

use super::directory::{RunFile, SLOT_BYTES};
use super::filter::BloomFilter;

const BLOCK_HEADER_BYTES: usize = 16;
/// Size of a block's index entry.
pub(super) const INDEX_ENTRY_BYTES: usize = size_of::<(u64, u64)>();

/// An immutable, sorted file of spilled rows, with its block index and Bloom filter.
#[derive(Debug)]
pub(super) struct Run {
    file: RunFile,
    /// The first position and the file offset of each block.
    blocks: Vec<(u64, u64)>,
    /// The position of the last row.
    last_position: u64,
    /// The size of the file in bytes.
    end: u64,
    rows: u64,
    /// The run's Bloom filter. It needs a lock, because it can be folded while other threads share the run.
    filter: Mutex<BloomFilter>,
}

impl Run {
    #[cfg(test)]
    pub(super) fn file(&self) -> &RunFile {
        &self.file
    }

    pub(super) fn rows(&self) -> u64 {
        self.rows
    }

    pub(super) fn blocks(&self) -> usize {
        self.blocks.len()
    }

    /// The first position in a block.
    pub(super) fn first_position_of(&self, block: usize) -> Option<u64> {
        self.blocks.get(block).map(|(position, _)| *position)
    }

    /// The memory that the block index and the Bloom filter use, in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        self.blocks.capacity() * INDEX_ENTRY_BYTES + self.filter().memory_bytes()
    }

    pub(super) fn filter(&self) -> MutexGuard<'_, BloomFilter> {
        self.filter.lock()
    }

    /// Bytes on disk.
    pub(super) fn file_bytes(&self) -> u64 {
        self.end
    }

    /// The sorted positions that pass the Bloom filter, each with the block that would contain it.
    pub(super) fn candidates(&self, positions: &[u64]) -> Vec<(u64, usize)> {
        let Some(first) = self.first_position_of(0) else { return Vec::new() };
        let positions = &positions[..positions.partition_point(|position| *position <= self.last_position)];
        let matches = self
            .filter()
            .possible_matches(&positions[positions.partition_point(|position| *position < first)..]);
        let mut found: Vec<(u64, usize)> = matches.into_iter().map(|position| (position, 0)).collect();
        // All binary searches advance in lockstep, so that their cache misses overlap.
        let mut width = self.blocks.len();
        while width > 1 {
            let half = width / 2;
            for (position, block) in &mut found {
                *block =
                    select_unpredictable(self.blocks[*block + half].0 <= *position, *block + half, *block);
            }
            width -= half;
        }
        found
    }

    /// The only block that can contain this position.
    pub(super) fn find_block(&self, position: u64) -> Option<usize> {
        self.blocks.partition_point(|(first, _)| *first <= position).checked_sub(1)
    }

    /// The file offset of a block, or the file size for the index after the last block.
    fn block_offset(&self, block: usize) -> u64 {
        self.blocks.get(block).map_or(self.end, |(_, start)| *start)
    }

    /// Reads blocks and verifies their checksums.
    pub(super) fn read(&self, blocks: Range<usize>, into: &mut Vec<u8>) -> io::Result<()> {
        let start = self.block_offset(blocks.start);
        into.resize((self.block_offset(blocks.end) - start) as usize, 0);
        self.file.read(into, start)?;
        self.verify_checksums(blocks, into)
    }

    /// Reads one block from the page cache. Returns false if the read might block.
    pub(super) fn read_cached(&self, block: usize, into: &mut Vec<u8>) -> io::Result<bool> {
        let start = self.block_offset(block);
        into.resize((self.block_offset(block + 1) - start) as usize, 0);
        if !self.file.read_cached(into, start) {
            return Ok(false);
        }
        self.verify_checksums(block..block + 1, into).map(|()| true)
    }

    /// Starts loading a block into the page cache.
    pub(super) fn prefetch(&self, block: usize) {
        self.file.prefetch(self.block_offset(block)..self.block_offset(block + 1));
    }

    fn verify_checksums(&self, blocks: Range<usize>, into: &[u8]) -> io::Result<()> {
        for block in blocks.clone() {
            let bytes = &into[self.block_byte_range(blocks.start, block)];
            let checksum = bytes.first_chunk().map(|bytes| u32::from_le_bytes(*bytes));
            if bytes.len() < BLOCK_HEADER_BYTES || checksum != Some(crc32fast::hash(&bytes[4..])) {
                let place = self.block_offset(block);
                return Err(io::Error::new(
                    ErrorKind::InvalidData,
                    format!("the block at offset {place} is corrupt"),
                ));
            }
        }
        Ok(())
    }

    /// Parses `block` from a buffer that was [read](Self::read) starting at block `first`.
    pub(super) fn parse_block<'a>(&self, bytes: &'a [u8], first: usize, block: usize) -> Block<'a> {
        Block::new(&bytes[self.block_byte_range(first, block)])
    }

    /// The byte range of `block` in a buffer that starts with block `first`.
    pub(super) fn block_byte_range(&self, first: usize, block: usize) -> Range<usize> {
        let start = self.block_offset(first);
        (self.block_offset(block) - start) as usize..(self.block_offset(block + 1) - start) as usize
    }
}

/// The rows of a block that was read.
#[derive(Clone, Copy)]
pub(super) struct Block<'a> {
    /// The number of rows in the run before this block.
    pub(super) preceding_row_count: u64,
    positions: &'a [[u8; 8]],
    ends: &'a [[u8; 4]],
    rows: &'a [u8],
}

impl<'a> Block<'a> {
    #[inline]
    pub(super) fn new(bytes: &'a [u8]) -> Self {
        let (head, rest) = bytes.split_at(BLOCK_HEADER_BYTES);
        let head = u128::from_le_bytes(std::array::from_fn(|at| head[at]));
        let count = (head >> 32) as u32 as usize;
        let before = (head >> 64) as u64;
        let (positions, rest) = rest.split_at(count * 8);
        let (ends, rows) = rest.split_at(count * 4);
        Self {
            preceding_row_count: before,
            positions: positions.as_chunks().0,
            ends: ends.as_chunks().0,
            rows,
        }
    }

    #[inline]
    pub(super) fn len(&self) -> usize {
        self.positions.len()
    }

    #[inline]
    pub(super) fn place(&self, row: usize) -> u64 {
        u64::from_le_bytes(self.positions[row])
    }

    #[inline]
    pub(super) fn row(&self, row: usize) -> &'a [u8] {
        let end = |row: usize| u32::from_le_bytes(self.ends[row]) as usize;
        &self.rows[row.checked_sub(1).map_or(0, end)..end(row)]
    }

    /// The number of rows whose position is less than `position`.
    pub(super) fn rows_before(&self, position: u64) -> usize {
        self.positions.partition_point(|stored| u64::from_le_bytes(*stored) < position)
    }

    /// The indexes of the rows at `position`.
    pub(super) fn rows_at(&self, position: u64) -> Range<usize> {
        let first = self.rows_before(position);
        let remaining = &self.positions[first..];
        first..first + remaining.iter().take_while(|stored| u64::from_le_bytes(**stored) == position).count()
    }
}

/// Writes a run.
pub(super) struct RunWriter {
    run: Run,
    /// The finished blocks that are not in the file yet.
    unwritten_blocks: Vec<u8>,
    /// The key positions of finished blocks that are not in the Bloom filter yet.
    positions_pending_filter: Vec<u64>,
    /// The positions of the current block's rows.
    positions: Vec<u64>,
    ends: Vec<u32>,
    rows: Vec<u8>,
    /// The target block size. A block is finished once it reaches this size.
    block_bytes: usize,
}

impl RunWriter {
    /// Creates a run in `directory`.
    pub(super) fn new(directory: &Path, filter_bytes: usize, block_bytes: usize) -> io::Result<Self> {
        let file = RunFile::create(directory)?;
        let filter = Mutex::new(BloomFilter::new(filter_bytes));
        Ok(Self {
            run: Run { file, blocks: Vec::new(), last_position: 0, end: 0, rows: 0, filter },
            unwritten_blocks: Vec::new(),
            positions_pending_filter: Vec::new(),
            positions: Vec::new(),
            ends: Vec::new(),
            rows: Vec::new(),
            block_bytes,
        })
    }

    /// Reserves the index for a file of this size. Returns the run's resulting memory usage.
    pub(super) fn reserve(&mut self, file_bytes: u64) -> usize {
        self.run.blocks.reserve_exact(file_bytes as usize / self.block_bytes + 1);
        self.run.memory_bytes()
    }

    /// Adds a row. Positions must not decrease.
    pub(super) fn push(&mut self, position: u64, row: &[u8]) -> io::Result<()> {
        debug_assert!(position >= self.run.last_position, "the rows of a run must be sorted");
        let buffered_bytes = self.rows.len() + self.positions.len() * 12;
        if buffered_bytes >= self.block_bytes && self.positions.last() != Some(&position) {
            self.end_block()?;
        }

        self.rows.extend_from_slice(row);
        let end = u32::try_from(self.rows.len());
        self.ends.push(
            end.map_err(|_| io::Error::new(ErrorKind::FileTooLarge, "the state of one key exceeds 4 GiB"))?,
        );
        self.positions.push(position);
        self.run.last_position = position;
        Ok(())
    }

    fn end_block(&mut self) -> io::Result<()> {
        let Some(first) = self.positions.first().copied() else { return Ok(()) };
        let start = self.unwritten_blocks.len();
        let bytes = &mut self.unwritten_blocks;
        bytes.extend_from_slice(&[0; 4]);
        bytes.extend_from_slice(&(self.positions.len() as u32).to_le_bytes());
        bytes.extend_from_slice(&self.run.rows.to_le_bytes());
        bytes.extend(self.positions.iter().flat_map(|position| position.to_le_bytes()));
        bytes.extend(self.ends.iter().flat_map(|end| end.to_le_bytes()));
        bytes.append(&mut self.rows);

        let (checksum, checked) = bytes[start..].split_at_mut(4);
        checksum.copy_from_slice(&crc32fast::hash(checked).to_le_bytes());

        debug_assert!(
            self.run.blocks.last().is_none_or(|(previous, _)| *previous < first),
            "the rows of one position span two blocks"
        );
        self.run.blocks.push((first, self.run.end));
        self.run.end += (bytes.len() - start) as u64;
        self.run.rows += self.positions.len() as u64;
        self.positions_pending_filter.append(&mut self.positions);
        self.ends.clear();
        match self.unwritten_blocks.len() / SLOT_BYTES {
            0 => Ok(()),
            pieces => self.write(pieces * SLOT_BYTES),
        }
    }

    /// Writes the first `bytes` buffered bytes.
    fn write(&mut self, bytes: usize) -> io::Result<()> {
        self.run.file.append(&self.unwritten_blocks[..bytes])?;
        self.unwritten_blocks.drain(..bytes);
        self.run.filter().add(&self.positions_pending_filter);
        self.positions_pending_filter.clear();
        Ok(())
    }

    pub(super) fn finish(mut self) -> io::Result<Run> {
        self.end_block()?;
        self.write(self.unwritten_blocks.len())?;
        self.run.blocks.shrink_to_fit();
        Ok(self.run)
    }
}
