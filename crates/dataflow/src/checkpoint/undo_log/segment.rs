//! The names and the contents of an undo log's files.
//!
//! A segment is a sequence of records, so segments can be concatenated. A record is a version byte, the
//! payload's length (u64) and CRC-32, both little endian, and the payload.

use std::fmt;

use crate::base::ids::CheckpointId;

const RECORD_VERSION: u8 = 1;

/// One attempt of an operator in one process. Up to 0.3.0, each subtask was a writer of its own.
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
    pub(super) max_parallelism: u64,
    /// The hash of the log's target. The names of earlier builds lack it.
    pub(super) target: Option<u64>,
}

impl Writer {
    /// The writer of a segment that reverts an older state. The `target` of its log stands for its operator, whose
    /// uid may have changed several times since that state.
    pub(super) fn identified_by(self, target: u64) -> Self {
        Self { operator: target, restored_operator: target, target: Some(target), ..self }
    }

    pub(super) fn is_identified_by_target(&self) -> bool {
        self.target == Some(self.operator)
    }
}

/// A range of key groups, without its end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct KeyGroups {
    pub(super) first: u64,
    pub(super) end: u64,
}

impl KeyGroups {
    /// The smallest range that contains both.
    pub(super) fn union(self, other: Self) -> Self {
        Self { first: self.first.min(other.first), end: self.end.max(other.end) }
    }
}

/// The file name of a segment. Names sort from the oldest to the newest. The order of the attempts that
/// restored the same checkpoint is arbitrary, because the records of each one lead back to that checkpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SegmentName {
    pub(super) writer: Writer,
    /// The last barrier before the segment, or else the restored checkpoint. It sorts before the sequence, because
    /// the subtasks of a writer pass a barrier at different times.
    pub(super) barrier: CheckpointId,
    pub(super) sequence: u64,
    /// Contains the keys of all records.
    pub(super) key_groups: KeyGroups,
}

impl SegmentName {
    /// Returns `None` for any other file, such as an unfinished upload.
    pub(super) fn parse(name: &str) -> Option<Self> {
        let mut parts = name.split('-');
        let mut next = || u64::from_str_radix(parts.next()?, 16).ok();
        let barrier = next()?;
        let restored = next()?;
        let id = next()?;
        let operator = next()?;
        let restored_operator = next()?;
        let key_groups = KeyGroups { first: next()?, end: next()? };
        let max_parallelism = next()?;
        let sequence = next()?;
        let target = parts.next().map(|target| u64::from_str_radix(target, 16)).transpose().ok()?;

        let writer = Writer { restored, id, operator, restored_operator, max_parallelism, target };
        parts.next().is_none().then_some(Self { writer, barrier, sequence, key_groups })
    }

    /// The name of the concatenation of a writer's consecutive segments, of which there is at least one.
    pub(super) fn of_merged(group: &[Self]) -> Self {
        let key_groups = group.iter().fold(group[0].key_groups, |all, name| all.union(name.key_groups));
        Self { key_groups, ..group[0] }
    }

    /// Whether the segment can have a key in these of `max_parallelism` key groups.
    pub(super) fn may_have_keys(&self, key_groups: KeyGroups, max_parallelism: u64) -> bool {
        self.writer.max_parallelism != max_parallelism
            || (self.key_groups.first < key_groups.end && key_groups.first < self.key_groups.end)
    }
}

impl fmt::Display for SegmentName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { writer, barrier, sequence, key_groups } = self;
        write!(f, "{barrier:x}-{:x}-{:x}-", writer.restored, writer.id)?;
        write!(f, "{:x}-{:x}-", writer.operator, writer.restored_operator)?;
        write!(f, "{:x}-{:x}-", key_groups.first, key_groups.end)?;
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
