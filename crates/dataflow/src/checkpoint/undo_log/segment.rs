//! The names and the contents of an undo log's files.
//!
//! A segment is a sequence of records, so segments can be concatenated. A record is a version byte, the
//! payload's length (u64) and CRC-32, both little endian, and the payload.

use std::fmt;

use crate::base::ids::CheckpointId;

const RECORD_VERSION: u8 = 1;

/// One attempt of one subtask.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Writer {
    /// The checkpoint that the attempt restored, or 0.
    pub(super) restored: CheckpointId,
    /// A random number.
    pub(super) id: u64,
    /// The hash of the operator's uid.
    pub(super) operator: u64,
    /// The hash of the operator's uid in the restored checkpoint, which differs after an upgrade.
    pub(super) restored_operator: u64,
    pub(super) first_key_group: u64,
    pub(super) end_key_group: u64,
    pub(super) max_parallelism: u64,
    /// The hash of the log's target. The names of earlier builds lack it.
    pub(super) target: Option<u64>,
}

impl Writer {
    /// The writer of a segment that is imported from a savepoint's history. Its target stands for its operator,
    /// whose uid may have changed several times since the savepoint.
    pub(super) fn in_history(self, target: u64) -> Self {
        Self { operator: target, restored_operator: target, target: Some(target), ..self }
    }

    pub(super) fn is_from_history(&self) -> bool {
        self.target == Some(self.operator)
    }

    /// Whether the two writers can own the same key.
    pub(super) fn shares_keys_with(&self, other: &Self) -> bool {
        self.max_parallelism != other.max_parallelism
            || (self.first_key_group < other.end_key_group && other.first_key_group < self.end_key_group)
    }
}

/// The file name of a segment. Names sort from the oldest to the newest. The order of the attempts that
/// restored the same checkpoint is arbitrary, because the records of each one lead back to that checkpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SegmentName {
    pub(super) writer: Writer,
    pub(super) sequence: u64,
    /// The last barrier before the segment, or else the restored checkpoint.
    pub(super) barrier: CheckpointId,
}

impl SegmentName {
    /// Returns `None` for any other file, such as an unfinished upload.
    pub(super) fn parse(name: &str) -> Option<Self> {
        let mut parts = name.split('-');
        let mut next = || u64::from_str_radix(parts.next()?, 16).ok();
        let mut parsed = Self {
            barrier: next()?,
            writer: Writer {
                restored: next()?,
                id: next()?,
                operator: next()?,
                restored_operator: next()?,
                first_key_group: next()?,
                end_key_group: next()?,
                max_parallelism: next()?,
                target: None,
            },
            sequence: next()?,
        };
        if let Some(target) = parts.next() {
            parsed.writer.target = Some(u64::from_str_radix(target, 16).ok()?);
        }
        parts.next().is_none().then_some(parsed)
    }
}

impl fmt::Display for SegmentName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { barrier, writer, sequence } = self;
        write!(f, "{barrier:x}-{:x}-{:x}-", writer.restored, writer.id)?;
        write!(f, "{:x}-{:x}-", writer.operator, writer.restored_operator)?;
        write!(f, "{:x}-{:x}-", writer.first_key_group, writer.end_key_group)?;
        write!(f, "{:x}-{sequence:x}", writer.max_parallelism)?;
        writer.target.map_or(Ok(()), |target| write!(f, "-{target:x}"))
    }
}

/// The 64-bit FNV-1a hash. Stored names depend on it.
pub(super) fn name_hash(text: &str) -> u64 {
    text.bytes()
        .fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3))
}

pub(super) fn encode_record(payload: &[u8]) -> Vec<u8> {
    let mut record = vec![RECORD_VERSION];
    record.extend((payload.len() as u64).to_le_bytes());
    record.extend(crc32fast::hash(payload).to_le_bytes());
    record.extend_from_slice(payload);
    record
}

/// Returns the payloads of a segment, or `None` if it is corrupt.
pub(super) fn decode_records(mut segment: &[u8]) -> Option<Vec<&[u8]>> {
    let mut payloads = Vec::new();
    loop {
        let (length, rest) = segment.strip_prefix(&[RECORD_VERSION])?.split_first_chunk()?;
        let (crc, rest) = rest.split_first_chunk()?;
        let (payload, rest) = rest.split_at_checked(usize::try_from(u64::from_le_bytes(*length)).ok()?)?;
        if crc32fast::hash(payload) != u32::from_le_bytes(*crc) {
            return None;
        }

        payloads.push(payload);
        if rest.is_empty() {
            return Some(payloads);
        }
        segment = rest;
    }
}
