//! The memory budget and eviction policy. When a batch does not fit, a *pass* spills half of the keys, idle
//! keys first. It visits a few segments per batch, so a larger budget does not lengthen the stream's pauses.
//!
//! Invariant: the keys of the current batch are never evicted.

use std::time::{Duration, Instant};

use foldhash::HashSet;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::base::notice;
use streamkeeper_dataflow::data::key_group::hash_i64;
use streamkeeper_dataflow::spill::memory::MemoryShare;
use streamkeeper_dataflow::spill::{RETRY_INTERVAL, place};
use streamkeeper_diagnostics::WarningKind;

use super::segments::keys_per_segment;
use super::{MAX_LOAD_KEYS, Sample};

/// After a spill that freed little memory, spilling backs off for this multiple of that spill's duration.
const BACKOFF_FACTOR: u32 = 8;

/// A step of a pass visits at least this many keys per record of the batch, so that it outruns the input.
const VISITED_KEYS_PER_RECORD: usize = 4;

/// Heap use is sampled again after this many records, or after one record per key if that is fewer.
const SAMPLE_INTERVAL_RECORDS: usize = 4096;

#[cfg(test)]
thread_local! {
    /// The number of keys that this thread has spilled. Small runs stay in memory, so no file reveals a spill.
    pub(crate) static SPILL_COUNT: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };

    /// A memory limit, and the keys per segment of the stores with that limit, so that a few keys fill several.
    pub(crate) static SEGMENT_KEYS: std::cell::Cell<Option<(usize, usize)>> = const { std::cell::Cell::new(None) };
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

/// Decides which keys one pass evicts.
pub(crate) struct EvictionPlan {
    batch_keys: HashSet<u64>,
    recent: RecentKeys,
    /// The fractions of idle and of recently used keys to retain, scaled to 2^32.
    retained_fractions: [u64; 2],
    /// Identifies the pass, and seeds its pseudo-random choice of keys.
    pub(super) round: u64,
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

/// The outcome of one step of a pass.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SpillProgress {
    Failed,
    Partial,
    Complete,
}

/// An eviction that is in progress.
struct EvictionPass {
    plan: EvictionPlan,
    key_count_before: usize,
    spilled_key_count: usize,
    elapsed: Duration,
}

/// Tracks one keyed store's memory use against its share of the state memory, and decides when to spill.
pub(crate) struct MemoryBudget {
    share: MemoryShare,
    max_parallelism: u16,
    recent: RecentKeys,
    /// The heap bytes of a key and its values, as of the last sample.
    heap_per_key: usize,
    /// The average key count beyond which a segment is split, as of the last sample. It is 0 before the first.
    segment_keys: usize,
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
    pass: Option<EvictionPass>,
}

impl MemoryBudget {
    pub(crate) fn new(context: &OperatorContext) -> Self {
        Self {
            share: MemoryShare::new(context.memory.clone()),
            max_parallelism: context.max_parallelism,
            recent: RecentKeys::default(),
            heap_per_key: 0,
            segment_keys: 0,
            records_since_sample: 0,
            round: 0,
            spill_index_bytes: 0,
            is_too_large: false,
            has_spilled: false,
            next_spill_at: None,
            pass: None,
        }
    }

    /// The number of segments that `key_count` keys need.
    pub(crate) fn segment_count_for(&self, key_count: usize) -> usize {
        if self.segment_keys == 0 { 1 } else { key_count.div_ceil(self.segment_keys).max(1) }
    }

    /// How many segments a store should add before a batch of `records` records.
    pub(crate) fn due_splits(&self, key_count: usize, segment_count: usize, records: usize) -> usize {
        let missing = self.segment_count_for(key_count).saturating_sub(segment_count);
        missing.min(1 + records / self.segment_keys.max(1))
    }

    /// The number of keys that a step of maintenance should handle. It is at least 1, so that a pass ends.
    pub(crate) fn step_keys(&self) -> usize {
        1 + self.segment_keys / 2
    }

    /// The number of records for which a step need not be larger than usual.
    pub(crate) fn records_per_step(&self) -> usize {
        self.step_keys() / VISITED_KEYS_PER_RECORD
    }

    /// Whether a pass has further steps to take.
    pub(crate) fn is_evicting(&self) -> bool {
        self.pass.is_some()
    }

    /// Marks a batch's keys as recently used.
    pub(crate) fn note_used(&mut self, batch_keys: &BatchKeys) {
        batch_keys.addresses.iter().for_each(|address| self.recent.add(*address));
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
            self.records_since_sample = 0;
            self.heap_per_key = resident.heap_bytes(Sample(self.round)) / keys;
            self.segment_keys = keys_per_segment(self.heap_per_key + resident.memory_bytes(0) / keys);
            #[cfg(test)]
            if let Some((_, key_count)) =
                SEGMENT_KEYS.get().filter(|(limit, _)| *limit == self.share.memory().limit())
            {
                self.segment_keys = key_count;
            }
        }

        self.records_since_sample += records;
        self.spill_index_bytes = spill_index_bytes;
        let demand = self.memory_demand(resident, records);
        self.is_too_large = self.share.is_too_large(demand);
        if !self.is_too_large {
            self.check_growth(resident, records)?;
        }
        let memory = self.share.memory();
        let is_tight = memory.used() > memory.limit() / 2 && demand > self.share.part() / 2;
        Ok(self.is_too_large || is_tight || self.is_evicting())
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

    /// Takes a step of a pass, if one has begun or [`MemoryBudget::is_under_pressure`] found the budget exceeded.
    /// `spill` gets the number of keys to visit.
    pub(crate) fn spill_if_needed<H: MemoryUsage>(
        &mut self,
        resident: &mut H,
        batch_keys: &BatchKeys,
        spill: impl FnOnce(&mut H, &EvictionPlan, usize) -> OperatorResult<SpillProgress>,
    ) -> OperatorResult<()> {
        let Some(mut pass) = self.resume_pass(resident, batch_keys) else {
            return self.check_growth(resident, batch_keys.records);
        };

        let started_at = Instant::now();
        let keys = resident.key_count();
        let step_keys = self.step_keys().max(VISITED_KEYS_PER_RECORD * batch_keys.records);
        let progress = spill(resident, &pass.plan, step_keys)?;
        let spilled_keys = keys.saturating_sub(resident.key_count());
        #[cfg(test)]
        SPILL_COUNT.set(SPILL_COUNT.get() + spilled_keys);
        pass.spilled_key_count += spilled_keys;
        pass.elapsed += started_at.elapsed();

        self.is_too_large = self.share.is_too_large(self.memory_demand(resident, batch_keys.records));
        match progress {
            SpillProgress::Failed => self.next_spill_at = Some(Instant::now() + RETRY_INTERVAL),
            SpillProgress::Partial => self.pass = Some(pass),
            SpillProgress::Complete
                if self.is_too_large && pass.spilled_key_count <= pass.key_count_before / 8 =>
            {
                self.next_spill_at = Some(Instant::now() + BACKOFF_FACTOR * pass.elapsed);
            }
            SpillProgress::Complete => {}
        }
        Ok(())
    }

    /// Returns the pass in progress, or begins one if that is necessary.
    fn resume_pass(&mut self, resident: &dyn MemoryUsage, batch_keys: &BatchKeys) -> Option<EvictionPass> {
        if let Some(mut pass) = self.pass.take() {
            self.note_used(batch_keys);
            pass.plan.batch_keys = batch_keys.addresses.iter().copied().collect();
            return Some(pass);
        }

        let plan = self.plan_eviction(resident, batch_keys)?;
        Some(EvictionPass {
            plan,
            key_count_before: resident.key_count(),
            spilled_key_count: 0,
            elapsed: Duration::ZERO,
        })
    }

    /// Marks the batch's keys as recently used. Returns which keys to evict, or `None` if spilling is
    /// unnecessary, would free little memory, or is backing off.
    fn plan_eviction(&mut self, resident: &dyn MemoryUsage, batch_keys: &BatchKeys) -> Option<EvictionPlan> {
        let keys = resident.key_count();
        if self.recent.words.len() * 16 <= keys {
            self.recent = RecentKeys::for_keys(2 * keys);
        }

        self.note_used(batch_keys);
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
        notice::warn(
            WarningKind::Speed,
            format_args!(
                "state exceeds the memory limit of {limit} MiB: idle keys are spilled to {directory}, which \
             slows access to them. If more memory is available, {}",
                memory.remedy_for_spilling()
            ),
        );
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
