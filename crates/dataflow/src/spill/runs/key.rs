//! Keys, key ranges and entries.

use std::ops::Range;

use crate::base::error::OperatorResult;
use crate::base::time::Timestamp;
use crate::spill::{key_group_of, places};

/// Names the copying of entries in an out-of-memory error.
pub(super) const WRITE_LABEL: &str = "writing state";

/// The key of an entry. Keys are ordered by position, and then by suffix.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key<'a> {
    /// The key group in the upper 16 bits, usually followed by [a hash](crate::spill::place).
    pub position: u64,
    /// Distinguishes the entries at one position.
    pub suffix: &'a [u8],
}

impl Key<'_> {
    /// The lowest key at a position.
    pub(super) fn first_at(position: u64) -> Self {
        Self { position, suffix: &[] }
    }

    /// The lowest key at the next position.
    pub(super) fn first_after(position: u64) -> Self {
        Self::first_at(position.saturating_add(1))
    }
}

/// A [`Key`] that owns its suffix.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct OwnedKey {
    /// The key group in the upper 16 bits, usually followed by a hash.
    pub position: u64,
    /// Distinguishes the entries at one position.
    pub suffix: Vec<u8>,
}

impl OwnedKey {
    /// Borrows the key.
    pub fn as_key(&self) -> Key<'_> {
        Key { position: self.position, suffix: &self.suffix }
    }
}

impl From<Key<'_>> for OwnedKey {
    fn from(key: Key<'_>) -> Self {
        Self { position: key.position, suffix: key.suffix.to_vec() }
    }
}

/// A half-open range of keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyRange {
    /// The lowest key in the range.
    pub start: OwnedKey,
    /// The lowest key after the range.
    pub end: OwnedKey,
}

impl KeyRange {
    /// The keys of all key groups.
    pub fn all() -> Self {
        Self::positions(0..u64::MAX)
    }

    /// The keys at these positions.
    pub fn positions(positions: Range<u64>) -> Self {
        Self { start: Key::first_at(positions.start).into(), end: Key::first_at(positions.end).into() }
    }

    /// The keys of these key groups.
    pub fn key_groups(key_groups: &Range<u16>) -> Self {
        Self::positions(places(key_groups))
    }

    /// The keys at `position` whose suffix starts with `prefix`.
    pub fn prefix(position: u64, prefix: &[u8]) -> Self {
        let end = match prefix.iter().rposition(|byte| *byte < u8::MAX) {
            Some(last) => OwnedKey { position, suffix: [&prefix[..last], &[prefix[last] + 1]].concat() },
            None => Key::first_after(position).into(),
        };
        Self { start: Key { position, suffix: prefix }.into(), end }
    }

    /// Whether the range has no keys.
    pub fn is_empty(&self) -> bool {
        self.start >= self.end
    }

    pub(super) fn contains(&self, key: Key<'_>) -> bool {
        self.start.as_key() <= key && key < self.end.as_key()
    }

    pub(super) fn intersection(&self, other: &Self) -> Self {
        Self { start: (&self.start).max(&other.start).clone(), end: (&self.end).min(&other.end).clone() }
    }

    /// The highest position in a range that is not empty.
    pub(super) fn last_position(&self) -> u64 {
        self.end.position - u64::from(self.end.suffix.is_empty())
    }

    /// The key groups that a range overlaps. It must not be empty.
    pub(super) fn overlapped_key_groups(&self) -> Range<u16> {
        key_group_of(self.start.position)..key_group_of(self.last_position()).saturating_add(1)
    }
}

/// A key with its value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Entry<'a> {
    /// The entry's key.
    pub key: Key<'a>,
    /// The value, in the caller's encoding.
    pub value: &'a [u8],
    /// The time at which the entry expires. [`Timestamp::MAX`] means never.
    pub expires_at: Timestamp,
    /// Whether the value continues the key's older value, instead of replacing it.
    pub(super) is_append: bool,
}

impl<'a> Entry<'a> {
    /// A tombstone is an entry that has always been expired.
    pub(super) fn tombstone(key: Key<'a>) -> Self {
        Self { key, value: &[], expires_at: Timestamp::MIN, is_append: false }
    }

    /// The entry that has the effect of some versions of one key, given from the newest.
    #[inline]
    pub(super) fn combined(versions: &[Self], buffer: &'a mut Vec<u8>) -> Self {
        let oldest = versions.iter().position(|version| !version.is_append).unwrap_or(versions.len() - 1);
        if oldest == 0 {
            return versions[0];
        }

        buffer.clear();
        for version in versions[..=oldest].iter().rev() {
            buffer.extend_from_slice(version.value);
        }
        Self { value: buffer, is_append: versions[oldest].is_append, ..versions[0] }
    }

    /// Passes one entry per key to `each`. The `versions` are sorted by key, and then from the newest.
    #[inline]
    pub(super) fn for_each_combined(
        versions: &[Self],
        mut each: impl FnMut(Entry<'_>) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        let mut buffer = Vec::new();
        for versions in versions.chunk_by(|a, b| a.key == b.key) {
            each(Entry::combined(versions, &mut buffer))?;
        }
        Ok(())
    }

    pub(super) fn is_live_at(&self, now: Timestamp) -> bool {
        self.expires_at > now || self.expires_at == Timestamp::MAX
    }
}
