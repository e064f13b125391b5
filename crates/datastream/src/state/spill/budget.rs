//! The memory budget and eviction policy. When a batch does not fit, half of the keys are spilled, idle keys
//! first.
//!
//! Invariant: the keys of the current batch are never evicted.

use std::time::Instant;

use foldhash::HashSet;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::key_group::hash_i64;
use streamkeeper_dataflow::notice;
use streamkeeper_dataflow::operator::OperatorContext;
use streamkeeper_dataflow::spill::memory::MemoryShare;
use streamkeeper_dataflow::spill::{RETRY_INTERVAL, place};

use super::{MAX_LOAD_KEYS, Sample};

/// After a spill that freed little memory, spilling backs off for this multiple of that spill's duration.
const BACKOFF_FACTOR: u32 = 8;

/// Heap use is sampled again after this many records, or after one record per key if that is fewer.
const SAMPLE_INTERVAL_RECORDS: usize = 4096;

#[cfg(test)]
thread_local! {
    /// The number of keys that this thread has spilled. Small runs stay in memory, so no file reveals a spill.
    pub(crate) static SPILL_COUNT: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

/// Reports the memory use of a keyed store.
pub(crate) trait MemoryUsage {
    /// Returns the number of keys in memory.
    fn key_count(&self) -> usize;

    /// Returns the size of the tables after adding `additional` keys, in bytes.
    fn memory_bytes(&self, additional: usize) -> usize;

    /// Estimates the heap use of keys and values from a sample.
    fn heap_bytes(&self, sample: Sample) -> usize;
}

/// The spill addresses of a batch's keys. A spill address ([`place`]) is derived from a key's hash, and
/// locates the key's rows on disk.
pub(crate) struct BatchKeys {
    records: usize,
    pub(crate) addresses: Vec<u64>,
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

    fn bit_position(&self, address: u64) -> (usize, u64) {
        ((address >> 6) as usize & self.words.len().wrapping_sub(1), 1 << (address & 63))
    }

    fn add(&mut self, address: u64) {
        let (word, bit) = self.bit_position(address);
        if let Some(word) = self.words.get_mut(word) {
            self.count += usize::from(*word & bit == 0);
            *word |= bit;
        }
    }

    fn contains(&self, address: u64) -> bool {
        let (word, bit) = self.bit_position(address);
        self.words.get(word).is_some_and(|word| word & bit != 0)
    }
}

/// Decides which keys one spill evicts.
pub(crate) struct EvictionPlan {
    batch_keys: HashSet<u64>,
    recent: RecentKeys,
    /// The fractions of idle and of recently used keys to retain, scaled to 2^32.
    retained_fractions: [u64; 2],
    /// The seed of this eviction's pseudo-random choice of keys.
    round: u64,
    /// The store's share of the memory budget, in bytes.
    pub(crate) memory: usize,
}

impl EvictionPlan {
    /// Whether the keys at a spill address stay in memory.
    pub(crate) fn retains(&self, address: u64) -> bool {
        let draw = hash_i64(address.wrapping_add(self.round).cast_signed()) >> 32;
        draw < self.retained_fractions[usize::from(self.recent.contains(address))]
            || self.batch_keys.contains(&address)
    }
}

/// Tracks one keyed store's memory use against its share of the state memory, and decides when to spill.
pub(crate) struct MemoryBudget {
    share: MemoryShare,
    max_parallelism: u16,
    recent: RecentKeys,
    /// The heap bytes of a key and its values, as of the last sample.
    heap_per_key: usize,
    records_since_sample: usize,
    /// Counts samplings and evictions, so that each uses a different seed.
    round: u64,
    /// The memory used by the indexes and buffers of the runs.
    spill_index_bytes: usize,
    /// Whether the store exceeded its share of the budget at the last check.
    is_too_large: bool,
    has_spilled: bool,
    /// Spilling backs off until this time, after an attempt failed or freed little memory.
    next_spill_at: Option<Instant>,
}

impl MemoryBudget {
    pub(crate) fn new(context: &OperatorContext) -> Self {
        Self {
            share: MemoryShare::new(context.memory.clone()),
            max_parallelism: context.max_parallelism,
            recent: RecentKeys::default(),
            heap_per_key: 0,
            records_since_sample: 0,
            round: 0,
            spill_index_bytes: 0,
            is_too_large: false,
            has_spilled: false,
            next_spill_at: None,
        }
    }

    /// Collects the keys of a batch of `records` records from their hashes.
    pub(crate) fn batch_keys(&self, records: usize, hashes: impl Iterator<Item = u64>) -> BatchKeys {
        BatchKeys { records, addresses: hashes.map(|hash| place(hash, self.max_parallelism)).collect() }
    }

    /// Returns how many keys can be loaded at once within a small fraction of the budget.
    pub(crate) fn max_load_keys(&self) -> usize {
        (self.share.part() / 8 / self.heap_per_key.max(64)).clamp(4, MAX_LOAD_KEYS)
    }

    /// Updates the memory demand for `resident`, `records` more records and `spill_index_bytes` of spill
    /// index. Returns whether memory is tight enough that recently used keys must be tracked for eviction.
    pub(crate) fn is_under_pressure(
        &mut self,
        resident: &dyn MemoryUsage,
        spill_index_bytes: usize,
        records: usize,
    ) -> OperatorResult<bool> {
        let keys = resident.key_count();
        if keys > 0 && self.records_since_sample >= keys.min(SAMPLE_INTERVAL_RECORDS) {
            self.round += 1;
            (self.heap_per_key, self.records_since_sample) =
                (resident.heap_bytes(Sample(self.round)) / keys, 0);
        }

        self.records_since_sample += records;
        self.spill_index_bytes = spill_index_bytes;
        let demand = self.memory_demand(resident, records);
        self.is_too_large = self.share.is_too_large(demand);
        if !self.is_too_large {
            self.check_growth(resident, records)?;
        }
        let memory = self.share.memory();
        Ok(self.is_too_large || (memory.used() > memory.limit() / 2 && demand > self.share.part() / 2))
    }

    /// Fails if the process lacks the memory to grow the tables for `records` more keys. Called when no spill
    /// precedes the batch.
    fn check_growth(&self, resident: &dyn MemoryUsage, records: usize) -> OperatorResult<()> {
        self.share.check_growth(resident.memory_bytes(records).saturating_sub(resident.memory_bytes(0)))
    }

    /// Returns the memory demand, including the copy that a checkpoint makes.
    fn memory_demand(&self, resident: &dyn MemoryUsage, additional: usize) -> usize {
        let heap = self.heap_per_key * resident.key_count();
        let copy = (resident.memory_bytes(0) + heap) / 2;
        // While all keys fit, the memory of the runs is mostly that copy. Counting it twice would make a checkpoint spill.
        let runs =
            if self.has_spilled { copy + self.spill_index_bytes } else { copy.max(self.spill_index_bytes) };
        resident.memory_bytes(additional) + heap + runs + self.recent.words.len() * size_of::<u64>()
    }

    /// Spills keys if [`MemoryBudget::is_under_pressure`] found the budget exceeded. `spill` writes them, and
    /// returns whether it succeeded.
    pub(crate) fn spill_if_needed<H: MemoryUsage>(
        &mut self,
        resident: &mut H,
        batch_keys: &BatchKeys,
        spill: impl FnOnce(&mut H, &EvictionPlan) -> OperatorResult<bool>,
    ) -> OperatorResult<()> {
        let Some(plan) = self.plan_eviction(resident, batch_keys) else {
            return self.check_growth(resident, batch_keys.records);
        };

        let started_at = Instant::now();
        let keys = resident.key_count();
        let has_spilled = spill(resident, &plan)?;
        let spilled_keys = keys.saturating_sub(resident.key_count());
        #[cfg(test)]
        SPILL_COUNT.set(SPILL_COUNT.get() + spilled_keys);

        self.is_too_large = self.share.is_too_large(self.memory_demand(resident, batch_keys.records));
        if !has_spilled {
            self.next_spill_at = Some(Instant::now() + RETRY_INTERVAL);
        } else if self.is_too_large && spilled_keys <= keys / 8 {
            self.next_spill_at = Some(Instant::now() + BACKOFF_FACTOR * started_at.elapsed());
        }
        Ok(())
    }

    /// Marks the batch's keys as recently used. Returns which keys to evict, or `None` if spilling is
    /// unnecessary, would free little memory, or is backing off.
    fn plan_eviction(&mut self, resident: &dyn MemoryUsage, batch_keys: &BatchKeys) -> Option<EvictionPlan> {
        let keys = resident.key_count();
        if self.recent.words.len() * 16 <= keys {
            self.recent = RecentKeys::for_keys(2 * keys);
        }

        batch_keys.addresses.iter().for_each(|address| self.recent.add(*address));
        // Do not spill if the demand is mostly the index of spilled keys, which spilling cannot free.
        let would_free_little = self.memory_demand(resident, batch_keys.records) - self.spill_index_bytes
            <= self.share.part() / 4;
        let is_backing_off = || self.next_spill_at.is_some_and(|until| Instant::now() < until);
        if !self.is_too_large || would_free_little || keys <= 2 * batch_keys.records || is_backing_off() {
            return None;
        }

        if !std::mem::replace(&mut self.has_spilled, true) {
            self.warn_about_spilling();
        }
        let recent = std::mem::replace(&mut self.recent, RecentKeys::for_keys(keys));
        let half = keys / 2;
        let recent_count = recent.count.min(keys);
        let fraction = |count: usize, total: usize| ((count as u64) << 32) / total.max(1) as u64;
        self.round += 1;
        Some(EvictionPlan {
            batch_keys: batch_keys.addresses.iter().copied().collect(),
            recent,
            retained_fractions: [
                fraction(half.saturating_sub(recent_count), keys - recent_count),
                fraction(half, recent_count),
            ],
            round: self.round,
            memory: self.share.part(),
        })
    }

    fn warn_about_spilling(&self) {
        let memory = self.share.memory();
        let limit = memory.limit() >> 20;
        let directory = memory.directory().display();
        notice::warn(format_args!(
            "state exceeds the memory limit of {limit} MiB: idle keys are spilled to {directory}, which \
             slows access to them. If more memory is available, {}",
            memory.remedy_for_spilling()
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
        fn key_count(&self) -> usize {
            self.0
        }

        fn memory_bytes(&self, additional: usize) -> usize {
            (self.0 + additional) * 100
        }

        fn heap_bytes(&self, _: Sample) -> usize {
            0
        }
    }

    #[test]
    fn eviction_spills_half_of_the_keys_and_no_recently_used_ones() {
        let memory = Arc::new(StateMemory::new(1_600_000, "/nowhere"));
        let mut budget =
            MemoryBudget::new(&OperatorContext { memory, ..OperatorContext::detached("op", 0, 1) });
        let mut batch = |keys: usize, used: std::ops::Range<i64>| {
            assert_eq!(budget.is_under_pressure(&Keys(keys), 0, 100), Ok(true));
            let batch_keys = budget.batch_keys(100, used.map(hash_i64));
            budget.plan_eviction(&Keys(keys), &batch_keys)
        };
        assert!(batch(10_000, 0..100).is_none(), "the keys fit in the budget");
        let plan = batch(11_000, 100..200).expect("the budget is exceeded");
        let evicted: Vec<i64> = (0..11_000).filter(|key| !plan.retains(place(hash_i64(*key), 128))).collect();
        assert!((5_000..6_000).contains(&evicted.len()) && evicted[0] >= 200, "{}", evicted.len());
    }
}
