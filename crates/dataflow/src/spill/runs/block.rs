//! The encoding of a block, which is the unit that is read and verified. Numbers are little-endian.
//!
//! ```text
//! block   CRC-32 of the rest: u32 | count: u32 | positions: [u64] | record ends: [u32] | records
//! record  suffix length << 2 | kind: LEB128 | suffix | expiry time: i64, for kind 2 | value
//! kind    0: tombstone, 1: value, 2: value that expires, 3: append
//! ```
//!
//! Invariant: no input makes the parser panic, even with a valid checksum.

use super::key::{Entry, Key, WRITE_LABEL};
use crate::base::error::{OperatorError, OperatorResult};
use crate::base::time::Timestamp;
use crate::spill::reservation::try_grow;

const TOMBSTONE: u64 = 0;
const VALUE: u64 = 1;
const EXPIRING_VALUE: u64 = 2;
const APPEND: u64 = 3;
const KIND_BITS: u32 = 2;

/// The size of a block's checksum and count.
const HEADER_BYTES: usize = 8;

/// The size of an entry's position and record end.
const ENTRY_OVERHEAD_BYTES: usize = 12;

/// The largest size of a record's header and expiry time.
const MAX_RECORD_OVERHEAD_BYTES: usize = 13;

/// An upper bound on the size of an entry in a block.
#[inline]
pub(super) fn max_entry_bytes(entry: &Entry<'_>) -> usize {
    ENTRY_OVERHEAD_BYTES + MAX_RECORD_OVERHEAD_BYTES + entry.key.suffix.len() + entry.value.len()
}

/// A parsed block. Its methods return `None` for a malformed record.
#[derive(Clone, Copy)]
pub(super) struct Block<'a> {
    positions: &'a [[u8; 8]],
    ends: &'a [[u8; 4]],
    records: &'a [u8],
}

impl<'a> Block<'a> {
    /// Returns `None` if the block is corrupt.
    pub(super) fn parse(bytes: &'a [u8]) -> Option<Self> {
        let (count, rest) = verified(bytes)?.split_first_chunk()?;
        let count = u32::from_le_bytes(*count) as usize;
        let (positions, rest) = rest.split_at_checked(count.checked_mul(8)?)?;
        let (ends, records) = rest.split_at_checked(count * 4)?;
        Some(Self { positions: positions.as_chunks().0, ends: ends.as_chunks().0, records })
    }

    /// Splits the first of some consecutive blocks off `bytes`, without verifying it.
    pub(super) fn split_off(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
        let number_before = |end: usize| Some(u32::from_le_bytes(*bytes.get(..end)?.last_chunk()?) as usize);
        let records_start = HEADER_BYTES + number_before(HEADER_BYTES)? * ENTRY_OVERHEAD_BYTES;
        // The number before the records is their size. In an empty block it is the count, which is also 0.
        let length = records_start + number_before(records_start)?;
        bytes.split_off(..length)
    }

    pub(super) fn len(&self) -> usize {
        self.positions.len()
    }

    #[inline]
    fn record_end(&self, index: usize) -> usize {
        u32::from_le_bytes(self.ends[index]) as usize
    }

    #[inline]
    pub(super) fn entry(&self, index: usize) -> Option<Entry<'a>> {
        let start = if index == 0 { 0 } else { self.record_end(index - 1) };
        let (header, rest) = split_varint(self.records.get(start..self.record_end(index))?)?;
        let (suffix, rest) = rest.split_at_checked((header >> KIND_BITS) as usize)?;
        let key = Key { position: u64::from_le_bytes(self.positions[index]), suffix };
        match header & ((1 << KIND_BITS) - 1) {
            TOMBSTONE => Some(Entry::tombstone(key)),
            VALUE => Some(Entry { key, value: rest, expires_at: Timestamp::MAX, is_append: false }),
            APPEND => Some(Entry { key, value: rest, expires_at: Timestamp::MAX, is_append: true }),
            EXPIRING_VALUE => {
                let (expires_at, value) = rest.split_first_chunk()?;
                Some(Entry {
                    key,
                    value,
                    expires_at: Timestamp::from_le_bytes(*expires_at),
                    is_append: false,
                })
            }
            _ => None,
        }
    }

    /// The number of entries before `key`.
    #[inline]
    pub(super) fn count_before(&self, key: Key<'_>) -> Option<usize> {
        let mut index = self.positions.partition_point(|stored| u64::from_le_bytes(*stored) < key.position);
        while self.has_position_at(index, key.position) && self.entry(index)?.key.suffix < key.suffix {
            index += 1;
        }
        Some(index)
    }

    #[inline]
    pub(super) fn has_position_at(&self, index: usize, position: u64) -> bool {
        self.positions.get(index) == Some(&position.to_le_bytes())
    }

    /// The entry that a byte belongs to, as if each entry were contiguous. `None` if the block is empty.
    pub(super) fn index_at_byte(&self, offset: usize) -> Option<usize> {
        let last = self.len().checked_sub(1)?;
        let ends_after =
            |index: &usize| self.record_end(*index) + (index + 1) * ENTRY_OVERHEAD_BYTES > offset;
        Some((0..last).find(ends_after).unwrap_or(last))
    }
}

/// Collects the entries of one block.
#[derive(Default)]
pub(super) struct BlockBuilder {
    positions: Vec<[u8; 8]>,
    ends: Vec<[u8; 4]>,
    records: Vec<u8>,
}

impl BlockBuilder {
    pub(super) fn bytes(&self) -> usize {
        self.records.len() + self.positions.len() * ENTRY_OVERHEAD_BYTES
    }

    #[inline]
    pub(super) fn push(&mut self, entry: &Entry<'_>) -> OperatorResult<()> {
        let kind = match entry.expires_at {
            Timestamp::MIN => TOMBSTONE,
            Timestamp::MAX if entry.is_append => APPEND,
            Timestamp::MAX => VALUE,
            _ => EXPIRING_VALUE,
        };
        push_varint((entry.key.suffix.len() as u64) << KIND_BITS | kind, &mut self.records);
        self.records.extend_from_slice(entry.key.suffix);
        if kind == EXPIRING_VALUE {
            self.records.extend_from_slice(&entry.expires_at.to_le_bytes());
        }
        try_grow(&mut self.records, entry.value.len(), WRITE_LABEL)?;
        self.records.extend_from_slice(entry.value);

        let Ok(end) = u32::try_from(self.records.len()) else {
            return Err(OperatorError::fatal(
                "cannot store a state value of more than 4 GiB. Spread it over more keys, or bound it with a TTL",
            ));
        };
        self.positions.push(entry.key.position.to_le_bytes());
        self.ends.push(end.to_le_bytes());
        Ok(())
    }

    /// Appends the block to `out`, and starts the next one.
    pub(super) fn finish(&mut self, out: &mut Vec<u8>) -> OperatorResult<()> {
        // Leave room for a small trailer, which would otherwise double the buffer of a huge value.
        try_grow(out, HEADER_BYTES + self.bytes() + self.bytes() / 8, WRITE_LABEL)?;
        append_with_checksum(out, |out| {
            out.extend_from_slice(&(self.positions.len() as u32).to_le_bytes());
            out.extend_from_slice(self.positions.as_flattened());
            out.extend_from_slice(self.ends.as_flattened());
            out.append(&mut self.records);
        });
        self.positions.clear();
        self.ends.clear();
        Ok(())
    }
}

/// Appends a checksum, followed by the bytes that `append` adds.
pub(super) fn append_with_checksum(out: &mut Vec<u8>, append: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    out.extend_from_slice(&[0; 4]);
    append(out);
    let (checksum, content) = out[start..].split_at_mut(4);
    checksum.copy_from_slice(&crc32fast::hash(content).to_le_bytes());
}

/// The bytes after a checksum, if they match it.
pub(super) fn verified(bytes: &[u8]) -> Option<&[u8]> {
    let (checksum, content) = bytes.split_first_chunk()?;
    (u32::from_le_bytes(*checksum) == crc32fast::hash(content)).then_some(content)
}

#[inline]
fn push_varint(mut number: u64, out: &mut Vec<u8>) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

/// Splits off a number of up to 35 bits.
#[inline]
fn split_varint(bytes: &[u8]) -> Option<(u64, &[u8])> {
    let mut number = 0;
    let mut length = 0;
    while length < 5 {
        let byte = *bytes.get(length)?;
        number |= u64::from(byte & 0x7f) << (7 * length);
        length += 1;
        if byte < 0x80 {
            return Some((number, &bytes[length..]));
        }
    }
    None
}
