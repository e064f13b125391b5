//! Divides the keys of a large store into *segments*, so that no maintenance step handles more than a few.
//!
//! A store has one segment at first, and splits one more whenever they get too large on average (linear hashing).
//!
//! Invariant: a key's segment depends only on its address and on the segment count. Keys with the same address,
//! which are stored together, are therefore in the same segment.

use streamkeeper_dataflow::base::renumbering::Renumbering;

/// The bits that a key's hash and its address have in common.
pub(super) const ADDRESS_BITS: u64 = u64::MAX >> 16;

/// Mixes the address bits, some of which also choose the key group and so vary little within a subtask.
const MIXING_FACTOR: u64 = 0x9E37_79B9_7F4A_7C15;

/// The average size beyond which a store splits a segment. The largest segment is twice as large.
const SEGMENT_BYTES: usize = 4 << 20;
const MAX_SEGMENT_KEYS: usize = 1 << 17;
const MIN_SEGMENT_KEYS: usize = 16;

/// The average key count beyond which a store splits a segment.
pub(super) fn keys_per_segment(bytes_per_key: usize) -> usize {
    (SEGMENT_BYTES / bytes_per_key.max(1)).clamp(MIN_SEGMENT_KEYS, MAX_SEGMENT_KEYS)
}

/// The segment of a key, given its hash or its address.
#[inline]
pub(crate) fn segment_of(hash: u64, segment_count: usize) -> usize {
    let bits = ((hash & ADDRESS_BITS).wrapping_mul(MIXING_FACTOR) >> 32) as usize;
    let mask = usize::MAX >> segment_count.leading_zeros();
    // A mispredicted branch would keep the cache misses of consecutive lookups from overlapping.
    std::hint::select_unpredictable(bits & mask < segment_count, bits & mask, bits & (mask >> 1))
}

/// The only segment that loses keys if another one is added.
pub(super) fn next_to_split(segment_count: usize) -> usize {
    segment_count - (1 << segment_count.ilog2())
}

/// How many of `key_count` new keys a segment should expect at most.
pub(crate) fn share_of(key_count: usize, segment_count: usize) -> usize {
    key_count.min(4 * key_count.div_ceil(segment_count))
}

/// The position of a key's data. It is one word, which is cheaper to store and load for each record than two.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Slot(u64);

impl Slot {
    #[inline]
    pub(crate) fn new(segment: usize, index: u32) -> Self {
        Self((segment as u64) << 32 | u64::from(index))
    }

    #[inline]
    pub(crate) fn segment(self) -> usize {
        (self.0 >> 32) as usize
    }

    /// The position within the segment.
    #[inline]
    pub(crate) fn index(self) -> u32 {
        self.0 as u32
    }
}

/// Divides the keys of a segment into those that stay and those that leave.
pub(crate) struct Division<'a> {
    /// Takes a key's hash. It is called once for each key.
    pub(crate) stays: &'a dyn Fn(u64) -> bool,
    /// Whether the leaving keys form a new last segment. Otherwise they are dropped.
    pub(crate) is_split: bool,
}

impl<'a> Division<'a> {
    pub(crate) fn retaining(stays: &'a dyn Fn(u64) -> bool) -> Self {
        Self { stays, is_split: false }
    }

    /// Divides the slots of a segment, given the hash of each one's key. A free slot has none.
    pub(crate) fn of_slots(&self, hashes: impl Iterator<Item = Option<u64>>) -> SlotMoves {
        let stays = Vec::from_iter(hashes.map(|hash| hash.map(self.stays)));
        SlotMoves {
            staying: Renumbering::new(stays.iter().map(|stays| *stays == Some(true))),
            moving: Renumbering::new(stays.iter().map(|stays| self.is_split && *stays == Some(false))),
        }
    }
}

/// The new slots of a divided segment's keys.
pub(crate) struct SlotMoves {
    pub(crate) staying: Renumbering,
    /// The slots in the new segment.
    pub(crate) moving: Renumbering,
}

impl SlotMoves {
    /// Divides a vector that is indexed by slot, and returns the part for the new segment.
    pub(crate) fn apply<T>(&self, values: &mut Vec<T>) -> Vec<T> {
        if self.moving.is_empty() {
            self.staying.apply(values);
            return Vec::new();
        }

        let mut moved = Vec::with_capacity(self.moving.len().min(values.len()));
        let staying = Vec::with_capacity(self.staying.len().min(values.len()));
        for (index, value) in (0..).zip(std::mem::replace(values, staying)) {
            if self.staying.get(index).is_some() {
                values.push(value);
            } else if self.moving.get(index).is_some() {
                moved.push(value);
            }
        }
        moved
    }
}

#[cfg(test)]
mod tests {
    use streamkeeper_dataflow::data::key_group::{hash_i64, key_group};
    use streamkeeper_dataflow::spill::place;

    use super::*;

    #[test]
    fn new_segment_takes_half_of_one_other_even_within_a_key_group() {
        let hashes = Vec::from_iter((0..400_000).map(hash_i64).filter(|hash| key_group(*hash, 16) == 3));
        for count in 1..40 {
            let mut old_count = 0;
            let mut moved_count = 0;
            for &hash in &hashes {
                let before = segment_of(hash, count);
                let after = segment_of(hash, count + 1);
                assert_eq!(before, segment_of(place(hash, 16), count));
                assert!(after == before || (before == next_to_split(count) && after == count));

                old_count += usize::from(before == next_to_split(count));
                moved_count += usize::from(after == count);
            }
            assert!((old_count * 4 / 10..old_count * 6 / 10).contains(&moved_count), "{count} segments");
        }
    }
}
