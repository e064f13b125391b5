//! The block index of a file, and the encoding of the file's trailer. Numbers are little-endian.
//!
//! ```text
//! file     blocks | trailer | sparse index, if the trailer is large
//! trailer  CRC-32 of the rest: u32 | block count: u64 | suffix count: u64 | separator positions: [u64]
//!          | block ends: [u64] | suffix ends: [u64] | separator suffixes | Bloom filter of the positions
//!          | trailer offset: u64 | version: u32 | "SKRN"
//! ```
//!
//! A block holds the keys from its *separator* up to the next one. A separator has a suffix only if its
//! position spans blocks. The empty suffixes after the last such separator are omitted.
//!
//! The *sparse index* has the form of a trailer without a filter, whose entries are spans of blocks. With it,
//! a few keys are read from checkpoint storage without fetching the trailer.

use std::ops::Range;

use super::block::{append_with_checksum, verified};
use super::key::{Key, KeyRange};
use crate::spill::filter::BloomFilter;

/// The version of the file format, and of a file's attributes in a checkpoint.
pub(super) const FORMAT_VERSION: u32 = 1;

/// The version of the attributes of a file with a sparse index.
pub(super) const SPARSE_INDEX_VERSION: u32 = 2;

/// A request to checkpoint storage costs about as much as transferring this many bytes.
pub(super) const REQUEST_COST_BYTES: u64 = 64 << 10;

/// The maximum size of a span with several blocks.
const MAX_SPAN_BYTES: u64 = 32 << 10;

const MAGIC: &[u8] = b"SKRN";

/// The separator and the byte range of each block. Separators and offsets increase strictly.
#[derive(Debug, Default)]
pub(super) struct BlockIndex {
    positions: Vec<u64>,
    ends: Vec<u64>,
    suffix_ends: Vec<u64>,
    suffixes: Vec<u8>,
}

impl BlockIndex {
    pub(super) fn len(&self) -> usize {
        self.positions.len()
    }

    pub(super) fn memory_bytes(&self) -> usize {
        (2 * self.len() + self.suffix_ends.len()) * size_of::<u64>() + self.suffixes.len()
    }

    pub(super) fn start_block(&mut self, separator: Key<'_>) {
        debug_assert!(self.positions.is_empty() || self.separator(self.len() - 1) < separator);
        if !separator.suffix.is_empty() {
            self.suffix_ends.resize(self.len(), self.suffixes.len() as u64);
            self.suffixes.extend_from_slice(separator.suffix);
            self.suffix_ends.push(self.suffixes.len() as u64);
        }
        self.positions.push(separator.position);
    }

    pub(super) fn end_block(&mut self, offset: u64) {
        self.ends.push(offset);
    }

    pub(super) fn shrink_to_fit(&mut self) {
        self.positions.shrink_to_fit();
        self.ends.shrink_to_fit();
        self.suffix_ends.shrink_to_fit();
        self.suffixes.shrink_to_fit();
    }

    pub(super) fn separator(&self, block: usize) -> Key<'_> {
        let suffix = match self.suffix_ends.get(block) {
            Some(end) => &self.suffixes[start_of(&self.suffix_ends, block) as usize..*end as usize],
            None => &[],
        };
        Key { position: self.positions[block], suffix }
    }

    /// The only block that can hold `key`.
    pub(super) fn block_of(&self, key: Key<'_>) -> usize {
        let mut high = self.positions.partition_point(|position| *position <= key.position);
        if high > 0 && self.separator(high - 1) > key {
            let mut low = 0;
            while low < high {
                let middle = low.midpoint(high);
                if self.separator(middle) <= key {
                    low = middle + 1;
                } else {
                    high = middle;
                }
            }
        }
        high.saturating_sub(1)
    }

    pub(super) fn blocks_in(&self, range: &KeyRange) -> Range<usize> {
        debug_assert!(!range.is_empty());
        let end = range.end.as_key();
        let last = self.block_of(end);
        self.block_of(range.start.as_key())..last + usize::from(self.separator(last) < end)
    }

    /// The block that holds a byte of the file, or the block count for a byte after the last block.
    pub(super) fn block_at_offset(&self, offset: u64) -> usize {
        self.ends.partition_point(|end| *end <= offset)
    }

    /// The offset of a block, or of the trailer for the block count.
    pub(super) fn offset(&self, block: usize) -> u64 {
        start_of(&self.ends, block)
    }

    pub(super) fn byte_range(&self, blocks: Range<usize>) -> Range<u64> {
        self.offset(blocks.start)..self.offset(blocks.end)
    }

    pub(super) fn to_sparse(&self) -> Self {
        let mut sparse = Self::default();
        let mut block = 0;
        while block < self.len() {
            sparse.start_block(self.separator(block));
            block = self.block_at_offset(self.offset(block) + MAX_SPAN_BYTES).max(block + 1);
            sparse.end_block(self.offset(block));
        }
        sparse
    }

    pub(super) fn append_trailer(&self, filter: &BloomFilter, out: &mut Vec<u8>) {
        append_with_checksum(out, |out| {
            let counts = [self.len() as u64, self.suffix_ends.len() as u64];
            for number in counts.iter().chain(&self.positions).chain(&self.ends).chain(&self.suffix_ends) {
                out.extend_from_slice(&number.to_le_bytes());
            }
            out.extend_from_slice(&self.suffixes);
            filter.encode(out);
            out.extend_from_slice(&footer(self.offset(self.len())));
        });
    }

    /// Parses the trailer that starts at `offset` of its file. Returns `None` if it is corrupt.
    pub(super) fn parse_trailer(bytes: &[u8], offset: u64) -> Option<(Self, BloomFilter)> {
        let mut rest = verified(bytes)?.strip_suffix(footer(offset).as_slice())?;
        let counts = take_numbers(&mut rest, 2)?;
        let positions = take_numbers(&mut rest, counts[0])?;
        let ends = take_numbers(&mut rest, counts[0])?;
        let suffix_ends = take_numbers(&mut rest, counts[1])?;
        let suffixes = rest.split_off(..start_of(&suffix_ends, suffix_ends.len()) as usize)?.to_vec();
        let filter = BloomFilter::decode(rest)?;

        let index = Self { positions, ends, suffix_ends, suffixes };
        let is_valid = index.ends.last() == Some(&offset)
            && index.ends.is_sorted_by(|end, next| end < next)
            && index.suffix_ends.is_sorted()
            && (1..index.len()).all(|block| index.separator(block - 1) < index.separator(block));
        is_valid.then_some((index, filter))
    }
}

/// The start of an item, given the ends of contiguous items.
fn start_of(ends: &[u64], index: usize) -> u64 {
    if index == 0 { 0 } else { ends[index - 1] }
}

fn footer(trailer_offset: u64) -> Vec<u8> {
    [trailer_offset.to_le_bytes().as_slice(), &FORMAT_VERSION.to_le_bytes(), MAGIC].concat()
}

fn take_numbers(bytes: &mut &[u8], count: u64) -> Option<Vec<u64>> {
    let taken = bytes.split_off(..usize::try_from(count).ok()?.checked_mul(8)?)?;
    Some(taken.as_chunks().0.iter().map(|number| u64::from_le_bytes(*number)).collect())
}
