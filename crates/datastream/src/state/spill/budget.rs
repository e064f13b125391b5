//! The memory budget and eviction policy. When a batch does not fit, half of the keys are spilled, idle keys
//! first.
//!
//! Invariant: the keys of the current batch are never evicted.

use std::path::PathBuf;
use std::time::Instant;

use foldhash::HashSet;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::key_group::hash_i64;
use streamkeeper_dataflow::notice;
use streamkeeper_dataflow::operator::OperatorContext;
use streamkeeper_dataflow::spill::memory::MemoryShare;
use streamkeeper_dataflow::spill::{RETRY_INTERVAL, place};

use super::{MAX_LOAD_KEYS, Sample, SpillStore};

/// After a spill that freed little memory, the next one waits this many times its duration.
const BACKOFF_FACTOR: u32 = 8;

/// Heap use is sampled again after this many records, or after one record per key if that is fewer.
const SAMPLE_INTERVAL_RECORDS: usize = 4096;

/// Reports the memory use of a keyed store.
pub(crate) trait MemoryUsage {
    /// Returns the number of keys in memory.
    fn keys(&self) -> usize;

    /// Returns the size of the tables after adding `more` keys, in bytes.
    fn bytes(&self, more: usize) -> usize;

    /// Estimates the heap use of keys and values from a sample.
    fn heap_bytes(&self, sample: Sample) -> usize;
}

/// The keys of a batch.
pub(crate) struct BatchKeys {
    max_parallelism: u16,
    records: usize,
    places: Vec<u64>,
    missing: Vec<u64>,
}

impl BatchKeys {
    /// Adds a key of the batch by its hash.
    #[inline]
    pub(crate) fn push(&mut self, hash: u64, is_in_memory: bool) {
        let place = place(hash, self.max_parallelism);
        self.places.push(place);
        if !is_in_memory {
            self.missing.push(place);
        }
    }

    /// Returns the spill addresses of the keys that are not in memory.
    pub(crate) fn into_missing(self) -> Vec<u64> {
        self.missing
    }
}

/// An approximate bit set of the keys used since the last eviction.
#[derive(Default)]
struct RecentKeys {
    words: Vec<u64>,
    count: usize,
}

impl RecentKeys {
    fn for_keys(keys: usize) -> Self {
        Self { words: vec![0; keys.div_ceil(8).next_power_of_two()], count: 0 }
    }

    fn at(&self, place: u64) -> (usize, u64) {
        ((place >> 6) as usize & self.words.len().wrapping_sub(1), 1 << (place & 63))
    }

    fn add(&mut self, place: u64) {
        let (word, bit) = self.at(place);
        if let Some(word) = self.words.get_mut(word) {
            self.count += usize::from(*word & bit == 0);
            *word |= bit;
        }
    }

    fn has(&self, place: u64) -> bool {
        let (word, bit) = self.at(place);
        self.words.get(word).is_some_and(|word| word & bit != 0)
    }
}

/// Decides which keys one spill evicts.
pub(crate) struct EvictionPlan {
    max_parallelism: u16,
    wanted: HashSet<u64>,
    recent: RecentKeys,
    /// The fractions of idle and of recently used keys to retain, scaled to 2^32.
    stay: [u64; 2],
    round: u64,
    /// The store's share of the memory budget.
    pub(super) memory: usize,
    directory: PathBuf,
}

impl EvictionPlan {
    /// Creates a store for the evicted keys.
    pub(crate) fn disk(&self) -> SpillStore {
        SpillStore::new(&self.directory)
    }

    /// Returns the spill address of a key if it is evicted. Keys with the same address are evicted together.
    pub(crate) fn leaves(&self, hash: u64) -> Option<u64> {
        let place = place(hash, self.max_parallelism);
        let lot = hash_i64(place.wrapping_add(self.round).cast_signed()) >> 32;
        (lot >= self.stay[usize::from(self.recent.has(place))] && !self.wanted.contains(&place))
            .then_some(place)
    }
}

/// One store's share of the state memory.
pub(crate) struct MemoryBudget {
    share: MemoryShare,
    max_parallelism: u16,
    recent: RecentKeys,
    /// The heap bytes of a key and its values at the last sampling. `unmeasured` counts the records since.
    heap_per_key: usize,
    unmeasured: usize,
    /// Counts samplings and evictions, so that each uses a different seed.
    round: u64,
    /// The memory used by the index of spilled keys.
    for_disk: usize,
    is_too_large: bool,
    /// Spilling backs off until this time, after an attempt failed or freed little memory.
    rests_until: Option<Instant>,
}

impl MemoryBudget {
    pub(crate) fn new(context: &OperatorContext) -> Self {
        Self {
            share: MemoryShare::new(context.memory.clone()),
            max_parallelism: context.max_parallelism,
            recent: RecentKeys::default(),
            heap_per_key: 0,
            unmeasured: 0,
            round: 0,
            for_disk: 0,
            is_too_large: false,
            rests_until: None,
        }
    }

    /// Creates an empty key set for a batch of `records` records.
    pub(crate) fn wanted(&self, records: usize) -> BatchKeys {
        BatchKeys { max_parallelism: self.max_parallelism, records, places: Vec::new(), missing: Vec::new() }
    }

    /// Returns how many keys can be loaded at once within a small fraction of the budget.
    pub(super) fn max_load_keys(&self) -> usize {
        (self.share.part() / 8 / self.heap_per_key.max(64)).clamp(4, MAX_LOAD_KEYS)
    }

    /// Accounts for `hot` with `records` more records, plus `for_disk` bytes of spill index. Returns whether
    /// memory is tight enough that key use must be tracked.
    pub(crate) fn is_tight(
        &mut self,
        hot: &dyn MemoryUsage,
        for_disk: usize,
        records: usize,
    ) -> OperatorResult<bool> {
        let keys = hot.keys();
        if keys > 0 && self.unmeasured >= keys.min(SAMPLE_INTERVAL_RECORDS) {
            self.round += 1;
            (self.heap_per_key, self.unmeasured) = (hot.heap_bytes(Sample(self.round)) / keys, 0);
        }
        self.unmeasured += records;
        self.for_disk = for_disk;
        let needs = self.needs(hot, records);
        self.is_too_large = self.share.is_too_large(needs);
        if !self.is_too_large {
            self.check_growth(hot, records)?;
        }
        let memory = self.share.memory();
        Ok(self.is_too_large || (memory.used() > memory.limit() / 2 && needs > self.share.part() / 2))
    }

    /// Fails if the process is nearly out of memory. Called when no keys are spilled.
    fn check_growth(&self, hot: &dyn MemoryUsage, records: usize) -> OperatorResult<()> {
        self.share.check_growth(hot.bytes(records).saturating_sub(hot.bytes(0)))
    }

    /// Returns the memory demand, including the copy that a checkpoint makes.
    fn needs(&self, hot: &dyn MemoryUsage, more: usize) -> usize {
        let heap = self.heap_per_key * hot.keys();
        let own = self.for_disk + self.recent.words.len() * size_of::<u64>();
        hot.bytes(more) + heap + (hot.bytes(0) + heap) / 2 + own
    }

    /// Spills keys if [`MemoryBudget::is_tight`] found the budget exceeded. `spill` writes them, and returns
    /// whether it succeeded.
    pub(crate) fn make<H: MemoryUsage>(
        &mut self,
        hot: &mut H,
        wanted: &BatchKeys,
        spill: impl FnOnce(&mut H, &EvictionPlan) -> OperatorResult<bool>,
    ) -> OperatorResult<()> {
        let Some(choice) = self.choose(hot, wanted) else { return self.check_growth(hot, wanted.records) };
        let (begun, keys) = (Instant::now(), hot.keys());
        let is_done = spill(hot, &choice)?;
        let has_left = keys.saturating_sub(hot.keys());
        self.is_too_large = self.share.is_too_large(self.needs(hot, wanted.records));
        if !is_done {
            self.rests_until = Some(Instant::now() + RETRY_INTERVAL);
        } else if self.is_too_large && has_left <= keys / 8 {
            self.rests_until = Some(Instant::now() + BACKOFF_FACTOR * begun.elapsed());
        }
        Ok(())
    }

    fn choose(&mut self, hot: &dyn MemoryUsage, wanted: &BatchKeys) -> Option<EvictionPlan> {
        let keys = hot.keys();
        if self.recent.words.len() * 16 <= keys {
            self.recent = RecentKeys::for_keys(2 * keys);
        }
        wanted.places.iter().for_each(|place| self.recent.add(*place));
        // Most of the memory may be the index of spilled keys, which spilling cannot free.
        let is_little = self.needs(hot, wanted.records) - self.for_disk <= self.share.part() / 4;
        let rests = || self.rests_until.is_some_and(|until| Instant::now() < until);
        if !self.is_too_large || is_little || keys <= 2 * wanted.records || rests() {
            return None;
        }
        if self.for_disk == 0 {
            self.warn_about_spilling();
        }
        let recent = std::mem::replace(&mut self.recent, RecentKeys::for_keys(keys));
        let (half, used) = (keys / 2, recent.count.min(keys));
        let part = |some: usize, all: usize| ((some as u64) << 32) / all.max(1) as u64;
        self.round += 1;
        Some(EvictionPlan {
            max_parallelism: self.max_parallelism,
            wanted: wanted.places.iter().copied().collect(),
            recent,
            stay: [part(half.saturating_sub(used), keys - used), part(half, used)],
            round: self.round,
            memory: self.share.part(),
            directory: self.share.memory().directory().to_owned(),
        })
    }

    fn warn_about_spilling(&self) {
        let memory = self.share.memory();
        let (limit, directory) = (memory.limit() >> 20, memory.directory().display());
        notice::warn(format_args!(
            "state exceeds the memory limit of {limit} MiB: idle keys are spilled to {directory}, which \
             slows access to them. If more memory is available, raise taskmanager.memory.managed.size, or \
             set state.backend.type to hashmap"
        ));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use streamkeeper_dataflow::spill::memory::StateMemory;

    use super::*;

    struct Keys(usize);

    impl MemoryUsage for Keys {
        fn keys(&self) -> usize {
            self.0
        }

        fn bytes(&self, more: usize) -> usize {
            (self.0 + more) * 100
        }

        fn heap_bytes(&self, _: Sample) -> usize {
            0
        }
    }

    #[test]
    fn eviction_spills_half_of_the_keys_and_no_recently_used_ones() {
        let memory = Arc::new(StateMemory::new(1_600_000, "/nowhere"));
        let mut room =
            MemoryBudget::new(&OperatorContext { memory, ..OperatorContext::detached("op", 0, 1) });
        let mut batch = |keys: usize, used: std::ops::Range<i64>| {
            assert_eq!(room.is_tight(&Keys(keys), 0, 100), Ok(true));
            let mut wanted = room.wanted(100);
            used.for_each(|key| wanted.push(hash_i64(key), true));
            room.choose(&Keys(keys), &wanted)
        };
        assert!(batch(10_000, 0..100).is_none(), "there is room");
        let choice = batch(11_000, 100..200).expect("there is none");
        let leaving: Vec<i64> = (0..11_000).filter(|key| choice.leaves(hash_i64(*key)).is_some()).collect();
        assert!((5_000..6_000).contains(&leaving.len()) && leaving[0] >= 200, "{}", leaving.len());
    }
}
