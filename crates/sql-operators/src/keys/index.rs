//! [`Index`] is a hash table that maps 32-bit key hashes to ids.
//!
//! It is custom-built because a table with millions of keys is only fast with [prefetching](read_ahead_by),
//! which needs the address of an entry. It uses linear probing over buckets. Buckets are ordered by hash, so
//! the table grows in one pass, without reading any key. A large table builds its [successor](Growth)
//! a little with each insertion, and serves all lookups until that is complete.
//!
//! Invariants: all buckets between an entry's home bucket and its actual bucket are full. A bucket's free
//! slots are at its end. About a quarter of all slots is free.

use std::hint::select_unpredictable;

use streamkeeper_dataflow::base::read_ahead::{is_large, read_ahead_by};
use streamkeeper_dataflow::base::renumbering::Renumbering;
use streamkeeper_dataflow::spill::memory::table_bytes;

use super::NO_GROUP;

const BUCKET_SLOTS: usize = 8;

/// Average number of entries per bucket at which the table is full.
const MAX_LOAD_PER_BUCKET: usize = BUCKET_SLOTS / 4 * 3;

/// A table with fewer buckets grows at once.
const MIN_STEPWISE_BUCKETS: usize = 1 << 17;

/// The number of buckets that one step of a growth prepares or copies.
const GROWTH_STEP_BUCKETS: usize = 512;

/// At this pace, a growth is complete before the table has 3 % more entries.
const INSERTIONS_PER_GROWTH_STEP: usize = 32;

/// One CPU cache line. All its slots are compared at once, which avoids unpredictable branches.
#[derive(Debug, Clone, Copy)]
#[repr(align(64))]
struct Bucket {
    hashes: [u32; BUCKET_SLOTS],
    /// The id in each slot, or [`NO_GROUP`] where the slot is free.
    ids: [u32; BUCKET_SLOTS],
}

impl Bucket {
    const EMPTY: Self = Self { hashes: [0; BUCKET_SLOTS], ids: [NO_GROUP; BUCKET_SLOTS] };

    #[inline]
    fn len(&self) -> usize {
        slot_of(&self.ids, NO_GROUP)
    }

    #[inline]
    fn is_full(&self) -> bool {
        self.ids[BUCKET_SLOTS - 1] != NO_GROUP
    }

    fn entries(&self) -> impl Iterator<Item = (u32, u32)> {
        self.hashes.into_iter().zip(self.ids).take(self.len())
    }

    /// Appends an entry. The bucket must not be full.
    #[inline]
    fn push(&mut self, (hash, id): (u32, u32)) {
        let slot = self.len();
        (self.hashes[slot], self.ids[slot]) = (hash, id);
    }

    fn take(&mut self, slot: usize) -> (u32, u32) {
        let entry = (self.hashes[slot], self.ids[slot]);
        let last = self.len() - 1;
        (self.hashes[slot], self.ids[slot]) = (self.hashes[last], self.ids[last]);
        (self.hashes[last], self.ids[last]) = (0, NO_GROUP);
        entry
    }
}

/// A bit mask of the slots that hold `value`.
#[inline]
fn slots_of(values: &[u32; BUCKET_SLOTS], value: u32) -> u32 {
    // Summing masked constants is auto-vectorized, four slots at a time, on any CPU.
    const BITS: [u32; BUCKET_SLOTS] = [1, 2, 4, 8, 16, 32, 64, 128];
    values.iter().zip(BITS).map(|(stored, bit)| u32::from(*stored == value).wrapping_neg() & bit).sum()
}

/// The first slot that has this value, or [`BUCKET_SLOTS`] if there is none.
#[inline]
fn slot_of(values: &[u32; BUCKET_SLOTS], value: u32) -> usize {
    (slots_of(values, value) | 1 << BUCKET_SLOTS).trailing_zeros() as usize
}

/// A hash table from 32-bit key hashes to ids.
#[derive(Debug, Clone)]
pub(crate) struct Index {
    /// The buckets. Their number is a power of two.
    buckets: Vec<Bucket>,
    len: usize,
    growth: Option<Box<Growth>>,
}

/// A table of twice the size under construction. It first gets its empty buckets, and then the entries.
///
/// Invariant: the successor has exactly the entries whose home in the old table is below `copied_buckets`.
#[derive(Debug, Clone)]
struct Growth {
    successor: Index,
    copied_buckets: usize,
    insertion_count: usize,
}

impl Index {
    /// Creates an index that holds `entries` entries without growing.
    pub(crate) fn with_capacity(entries: usize) -> Self {
        Self {
            buckets: vec![Bucket::EMPTY; entries.div_ceil(MAX_LOAD_PER_BUCKET).next_power_of_two()],
            len: 0,
            growth: None,
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// The memory usage after adding `extra_entries` entries.
    pub(crate) fn memory_bytes(&self, extra_entries: usize) -> usize {
        table_bytes(
            size_of_val(&self.buckets[..]),
            self.buckets.len() * MAX_LOAD_PER_BUCKET,
            if self.growth.is_some() { usize::MAX } else { self.len + extra_entries },
        )
    }

    /// The bucket at which probing for a hash starts.
    #[inline]
    fn home_bucket(&self, hash: u32) -> usize {
        ((u64::from(hash) * self.buckets.len() as u64) >> 32) as usize
    }

    #[inline]
    fn wrap_bucket_index(&self, at: usize) -> usize {
        at & (self.buckets.len() - 1)
    }

    /// Whether the index is large enough to benefit from prefetching.
    pub(crate) fn is_large(&self) -> bool {
        is_large(&self.buckets)
    }

    /// Prefetches the home bucket of each hash, and the next bucket if the home bucket is full.
    #[inline]
    pub(crate) fn read_ahead(&self, hashes: &[u32]) {
        let homes = || hashes.iter().map(|hash| self.home_bucket(*hash));
        read_ahead_by(&self.buckets, homes(), Bucket::is_full);
        let overflow = homes().map(|home| home + usize::from(self.buckets[home].is_full()));
        read_ahead_by(&self.buckets, overflow, Bucket::is_full);
    }

    /// Returns a candidate id for a hash, which the caller must verify. Returns [`NO_GROUP`] only if no entry
    /// has the hash.
    #[inline]
    pub(crate) fn candidate_id(&self, hash: u32) -> u32 {
        let Bucket { hashes, ids } = &self.buckets[self.home_bucket(hash)];
        // Without a match, this returns the id in the last slot, which is free unless the bucket is full.
        let first = |id, slot: usize| select_unpredictable(hashes[slot] == hash, ids[slot], id);
        (0..BUCKET_SLOTS - 1).rfold(ids[BUCKET_SLOTS - 1], first)
    }

    /// The id with this hash that `is_match` accepts, or [`NO_GROUP`].
    #[inline]
    pub(crate) fn find(&self, hash: u32, is_match: impl Fn(u32) -> bool) -> u32 {
        let mut at = self.home_bucket(hash);
        loop {
            let bucket = &self.buckets[at];
            let mut slots = slots_of(&bucket.hashes, hash);
            while slots != 0 {
                let id = bucket.ids[slots.trailing_zeros() as usize];
                if id == NO_GROUP || is_match(id) {
                    return id;
                }
                slots &= slots - 1;
            }
            if !bucket.is_full() {
                return NO_GROUP;
            }
            at = self.wrap_bucket_index(at + 1);
        }
    }

    #[inline]
    pub(crate) fn insert(&mut self, hash: u32, id: u32) {
        if self.len == self.buckets.len() * MAX_LOAD_PER_BUCKET || self.growth.is_some() {
            self.grow();
            if let Some(successor) = self.successor_with(hash) {
                successor.insert_without_growth(hash, id);
            }
        }
        self.insert_without_growth(hash, id);
    }

    #[inline]
    fn insert_without_growth(&mut self, hash: u32, id: u32) {
        let mut at = self.home_bucket(hash);
        while self.buckets[at].is_full() {
            at = self.wrap_bucket_index(at + 1);
        }
        self.buckets[at].push((hash, id));
        self.len += 1;
    }

    /// Removes an id if it is present.
    pub(crate) fn remove(&mut self, hash: u32, id: u32) {
        if let Some(successor) = self.successor_with(hash) {
            successor.remove(hash, id);
        }

        let mut at = self.home_bucket(hash);
        loop {
            let bucket = &mut self.buckets[at];
            let slot = slot_of(&bucket.ids, id);
            let was_full = bucket.is_full();
            if slot < BUCKET_SLOTS {
                bucket.take(slot);
                self.len -= 1;
                return if was_full {
                    self.shift_back(at)
                };
            }
            if !was_full {
                return;
            }
            at = self.wrap_bucket_index(at + 1);
        }
    }

    /// Backward-shift deletion: fills the gap in a formerly full bucket with an entry that had probed past
    /// it, and repeats this for the new gap.
    fn shift_back(&mut self, mut gap: usize) {
        let mut at = gap;
        loop {
            at = self.wrap_bucket_index(at + 1);
            let distance = |from: usize| self.wrap_bucket_index(at.wrapping_sub(from));
            let has_passed = |(hash, _)| distance(self.home_bucket(hash)) >= distance(gap);
            let slot = self.buckets[at].entries().position(has_passed);
            let was_full = self.buckets[at].is_full();
            if let Some(slot) = slot {
                let entry = self.buckets[at].take(slot);
                self.buckets[std::mem::replace(&mut gap, at)].push(entry);
            }
            if !was_full {
                return;
            }
        }
    }

    /// The successor, if it already has the entries with this hash.
    #[inline]
    fn successor_with(&mut self, hash: u32) -> Option<&mut Self> {
        let home = self.home_bucket(hash);
        let growth = self.growth.as_mut()?;
        (home < growth.copied_buckets).then_some(&mut growth.successor)
    }

    /// Does the part of the growth that falls to one insertion.
    #[cold]
    fn grow(&mut self) {
        match &mut self.growth {
            None if self.buckets.len() < MIN_STEPWISE_BUCKETS => self.rebuild(self.len + 1, Some),
            None => self.begin_growth(),
            Some(growth) => {
                growth.insertion_count += 1;
                if growth.insertion_count.is_multiple_of(INSERTIONS_PER_GROWTH_STEP) {
                    self.advance_growth();
                }
            }
        }
    }

    fn begin_growth(&mut self) {
        debug_assert!(self.buckets.len() > GROWTH_STEP_BUCKETS);
        let successor = Self { buckets: Vec::with_capacity(2 * self.buckets.len()), len: 0, growth: None };
        self.growth = Some(Box::new(Growth { successor, copied_buckets: 0, insertion_count: 0 }));
    }

    fn advance_growth(&mut self) {
        let Some(mut growth) = self.growth.take() else { return };
        let prepared = growth.successor.buckets.len();
        if prepared < 2 * self.buckets.len() {
            growth.successor.buckets.resize(prepared + 2 * GROWTH_STEP_BUCKETS, Bucket::EMPTY);
        } else {
            self.copy_step(growth.copied_buckets, &mut growth.successor);
            growth.copied_buckets += GROWTH_STEP_BUCKETS;
        }

        if growth.copied_buckets < self.buckets.len() {
            self.growth = Some(growth);
        } else {
            debug_assert_eq!(growth.successor.len, self.len);
            *self = growth.successor;
        }
    }

    /// Copies the entries whose homes are the [`GROWTH_STEP_BUCKETS`] buckets from `first` on.
    fn copy_step(&self, first: usize, successor: &mut Self) {
        // Counting the entries is faster than searching each bucket for a gap.
        let mut lengths: [u8; 2 * GROWTH_STEP_BUCKETS] =
            std::array::from_fn(|offset| successor.buckets[2 * first + offset].len() as u8);
        let mut overflow = Vec::new();
        for offset in 0..self.buckets.len() {
            let bucket = &self.buckets[self.wrap_bucket_index(first + offset)];
            for (hash, id) in bucket.entries() {
                let home = successor.home_bucket(hash);
                let Some(length) = lengths.get_mut(home.wrapping_sub(2 * first)) else { continue };
                if usize::from(*length) == BUCKET_SLOTS {
                    overflow.push((hash, id));
                    continue;
                }

                let target = &mut successor.buckets[home];
                target.hashes[usize::from(*length)] = hash;
                target.ids[usize::from(*length)] = id;
                *length += 1;
                successor.len += 1;
            }
            if offset + 1 >= GROWTH_STEP_BUCKETS && !bucket.is_full() {
                break;
            }
        }
        overflow.into_iter().for_each(|(hash, id)| successor.insert_without_growth(hash, id));
    }

    /// Renumbers the surviving ids, and drops the others.
    pub(crate) fn renumber(&mut self, ids: &Renumbering) {
        self.rebuild(ids.len(), |id| ids.get(id));
    }

    /// Rebuilds the table with capacity for `entries` entries.
    #[cold]
    fn rebuild(&mut self, entries: usize, new_id: impl Fn(u32) -> Option<u32>) {
        let old = std::mem::replace(self, Self::with_capacity(entries));
        // The stream pauses meanwhile, and counting the entries is faster than searching each bucket for a gap.
        let mut lengths = vec![0u8; self.buckets.len()];
        for Bucket { hashes, ids } in &old.buckets {
            for (&hash, &id) in hashes.iter().zip(ids) {
                if id == NO_GROUP {
                    break;
                }
                let Some(id) = new_id(id) else { continue };
                let mut at = self.home_bucket(hash);
                while usize::from(lengths[at]) == BUCKET_SLOTS {
                    at = self.wrap_bucket_index(at + 1);
                }

                let bucket = &mut self.buckets[at];
                let length = &mut lengths[at];
                bucket.hashes[usize::from(*length)] = hash;
                bucket.ids[usize::from(*length)] = id;
                *length += 1;
                self.len += 1;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn stepwise_growth_copies_few_entries_per_insertion_and_loses_none() {
        const BUCKETS: usize = 4 * GROWTH_STEP_BUCKETS;
        for seed in streamkeeper_test_rounds::seeds(4, 200) {
            let mut random = streamkeeper_test_rounds::Xorshift(seed + 1);
            let mut index = Index::with_capacity(BUCKETS * MAX_LOAD_PER_BUCKET);
            let mut entries = Vec::new();
            let mut copied = 0;
            let mut id = 0;
            while index.buckets.len() == BUCKETS {
                // Some entries overflow the last bucket of a step, or of the table.
                let is_clustered = random.below(40) == 0;
                let hash = random.below(1 << 32) as u32 | if is_clustered { u32::MAX >> 2 } else { 0 };
                index.insert(hash, id);
                entries.push((hash, id));
                id += 1;

                if let Some(growth) = &index.growth {
                    assert!(growth.successor.len <= copied + GROWTH_STEP_BUCKETS * BUCKET_SLOTS);
                    copied = growth.successor.len;
                    for _ in 0..random.below(3) {
                        let (hash, id) = entries.swap_remove(random.below(entries.len() as u64) as usize);
                        index.remove(hash, id);
                    }
                } else if index.len() == index.buckets.len() * MAX_LOAD_PER_BUCKET {
                    index.begin_growth();
                }
            }

            assert!(copied > 0);
            assert_eq!(index.buckets.iter().map(Bucket::len).sum::<usize>(), entries.len());
            assert!(entries.iter().all(|(hash, id)| index.find(*hash, |found| found == *id) == *id));
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(streamkeeper_test_rounds::count(64, 1000) as u32))]

        /// Uses few distinct hashes near the end of the table, to force collisions and wraparound.
        #[test]
        fn ids_are_found_until_they_are_removed(steps in prop::collection::vec((0..200u32, 0..12u32), 0..600)) {
            let mut index = Index::with_capacity(0);
            let mut model = BTreeMap::new();
            for (id, hash) in steps {
                let hash = (hash << 27).wrapping_neg();
                match model.remove(&id) {
                    Some(hash) => index.remove(hash, id),
                    None => {
                        index.remove(hash, id);
                        index.insert(hash, id);
                        model.insert(id, hash);
                    }
                }
                prop_assert_eq!(index.len(), model.len());
                prop_assert_eq!(index.buckets.iter().map(Bucket::len).sum::<usize>(), model.len());
                for (id, hash) in &model {
                    prop_assert_eq!(index.find(*hash, |found| found == *id), *id);
                }
            }
            let ids = Renumbering::new((0..200).map(|id| id % 3 > 0 && model.contains_key(&id)));
            index.renumber(&ids);
            prop_assert_eq!(index.len(), ids.len());
            for (id, hash) in model {
                let new = ids.get(id).unwrap_or(NO_GROUP);
                prop_assert_eq!(index.find(hash, |found| found == new), new);
            }
        }
    }
}
