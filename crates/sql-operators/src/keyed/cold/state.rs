//! The disk tier of keyed state: the stored records and timers, and the operator's share of the memory budget.

use std::sync::Arc;
use std::time::Instant;

use foldhash::HashMap;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::data::key_group::KeptKeyGroups;
use streamkeeper_dataflow::spill::key_group_of;
use streamkeeper_dataflow::spill::memory::MemoryShare;
use streamkeeper_dataflow::spill::runs::{Key, RunStore};

use super::exported::SharedPages;
use super::residency::Residency;
use crate::keyed::KeyedLogic;
use crate::keyed::heat::EvictionRates;
use crate::keyed::runs::{RunLayout, StoredChunks, StoredPages, StoredTimers};

/// Lower bound on the estimated size of a checkpoint's copy, as a fraction of the in-memory state. The
/// remainder is indexes.
pub(super) const MIN_COPY_FRACTION: f64 = 0.5;

/// The disk tier of an operator's keyed state, and the policy that decides when to spill.
pub(in crate::keyed) struct ColdState {
    pub(super) share: MemoryShare,
    pub(super) records: RunStore,
    pub(super) timers: StoredTimers,
    pub(super) layout: Arc<RunLayout>,
    pub(super) residency: Residency,
    pub(super) large_keys: LargeKeys,
    pub(super) max_parallelism: u16,
    /// The fraction of the state's memory that is row data, measured at the last spill.
    pub(super) row_data_fraction: f64,
    pub(super) key_sizes: KeySizes,
    pub(super) eviction: Option<Eviction>,
    /// Spilling backs off until this time, after an attempt failed or freed little memory.
    pub(super) next_spill_at: Option<Instant>,
    /// The backoff ends early once the state has grown to this size.
    pub(super) next_spill_bytes: usize,
    /// An upper bound of the bytes that the stores have not flushed since the last checkpoint.
    pub(super) unflushed_bytes: usize,
    /// Records whose TTL ended by this time have expired. Only a TTL sweep advances this time.
    pub(super) expired_until: Timestamp,
}

/// The total size of the keys that were written or adopted.
#[derive(Default)]
pub(super) struct KeySizes {
    bytes: u64,
    key_count: u64,
}

impl KeySizes {
    pub(super) fn add(&mut self, bytes: u64, key_count: u64) {
        self.bytes += bytes;
        self.key_count += key_count;
    }

    fn average(&self) -> usize {
        (self.bytes / self.key_count.max(1)) as usize
    }
}

/// A pass over the keys in memory that evicts the colder half. Each batch advances it by a slice.
pub(super) struct Eviction {
    pub(super) rates: EvictionRates,
    pub(super) remaining_ids: std::ops::Range<u32>,
    pub(super) step_keys: usize,
    pub(super) rows_before: usize,
    /// The size of the state when the pass began.
    pub(super) bytes_before: usize,
    pub(super) has_evicted: bool,
    pub(super) elapsed: std::time::Duration,
}

/// The entries that the runs have of a key, apart from its record.
#[derive(Default)]
pub(super) struct KeyParts {
    pub(super) pages: Option<PagedKey>,
    pub(super) chunks: StoredChunks,
}

/// The pages of a key, as they will be once its writes are encoded.
#[derive(Default)]
pub(super) struct PagedKey {
    pub(super) pages: SharedPages,
    pub(super) expires_at: Timestamp,
    /// The estimated size of the body.
    pub(super) body_bytes: usize,
    /// The estimated size of the entries that patches have superseded.
    pub(super) garbage_bytes: usize,
}

impl KeyParts {
    fn memory_bytes(&self) -> usize {
        let page_bytes = self.pages.as_ref().map_or(0, |paged| StoredPages::memory_bytes(paged.body_bytes));
        2 * size_of::<Self>() + page_bytes + self.chunks.memory_bytes()
    }
}

/// The keys in memory that have stored parts. A map per key group keeps each rehash short.
#[derive(Default)]
pub(super) struct LargeKeys {
    by_key_group: HashMap<u16, HashMap<Box<[u8]>, KeyParts>>,
    bytes: usize,
}

impl LargeKeys {
    pub(super) fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    pub(super) fn pages_mut(&mut self, key: Key<'_>) -> Option<&mut PagedKey> {
        self.by_key_group.get_mut(&key_group_of(key.position))?.get_mut(key.suffix)?.pages.as_mut()
    }

    pub(super) fn take(&mut self, key: Key<'_>) -> Option<KeyParts> {
        if self.is_empty() {
            return None;
        }
        let parts = self.by_key_group.get_mut(&key_group_of(key.position))?.remove(key.suffix)?;
        self.bytes -= parts.memory_bytes();
        Some(parts)
    }

    pub(super) fn insert(&mut self, key: Key<'_>, parts: KeyParts) {
        if parts.pages.is_some() || !parts.chunks.is_empty() {
            self.bytes += parts.memory_bytes();
            self.by_key_group.entry(key_group_of(key.position)).or_default().insert(key.suffix.into(), parts);
        }
    }

    fn retain(&mut self, kept: &KeptKeyGroups) {
        self.by_key_group.retain(|key_group, _| kept.groups().contains(key_group));
        self.bytes = self.by_key_group.values().flat_map(HashMap::values).map(KeyParts::memory_bytes).sum();
    }
}

impl ColdState {
    pub(in crate::keyed) fn new(context: &OperatorContext, share: MemoryShare, layout: RunLayout) -> Self {
        let new_store = || RunStore::new(Arc::clone(&context.memory), context.restored.uploader());
        Self {
            share,
            records: new_store(),
            timers: StoredTimers::new(new_store()),
            layout: Arc::new(layout),
            residency: Residency::default(),
            large_keys: LargeKeys::default(),
            max_parallelism: context.max_parallelism,
            row_data_fraction: MIN_COPY_FRACTION,
            key_sizes: KeySizes::default(),
            eviction: None,
            next_spill_at: None,
            next_spill_bytes: usize::MAX,
            unflushed_bytes: 0,
            expired_until: Timestamp::MIN,
        }
    }

    /// Passes on the context of a subtask that is reassigned.
    pub(in crate::keyed) fn reassign(&mut self, context: &OperatorContext) {
        self.records.set_uploader(context.restored.uploader());
        self.timers.runs.set_uploader(context.restored.uploader());
    }

    /// Whether all keys are in memory.
    pub(in crate::keyed) fn is_in_memory(&self) -> bool {
        self.residency.is_complete() || self.records.is_empty()
    }

    /// Reports to the stores whether all of their entries are in memory.
    pub(super) fn update_cache_coverage(&mut self, state: &impl KeyedLogic) {
        let is_fully_cached = self.residency.is_complete() && state.wide_keys().is_empty();
        self.records.set_fully_cached(is_fully_cached);
        self.timers.runs.set_fully_cached(is_fully_cached);
    }

    pub(in crate::keyed) fn share(&self) -> &MemoryShare {
        &self.share
    }

    pub(in crate::keyed) fn layout(&self) -> &Arc<RunLayout> {
        &self.layout
    }

    /// The limit of the state memory budget, in bytes.
    pub(in crate::keyed) fn memory(&self) -> usize {
        self.share.memory().limit()
    }

    /// The memory of the indexes, filters and write buffers.
    pub(super) fn memory_bytes(&self) -> usize {
        self.records.memory_bytes() + self.timers.runs.memory_bytes() + self.large_keys.bytes
    }

    /// Sizes the stores' buffers and filters by the operator's current share of the budget.
    pub(super) fn update_memory_shares(&mut self) {
        self.records.set_memory_share(self.share.part());
        self.timers.runs.set_memory_share(self.share.part() / 4);
    }

    /// Drops the stored keys outside the `kept` key groups.
    pub(in crate::keyed) fn retain(&mut self, kept: &KeptKeyGroups) -> OperatorResult<()> {
        if !self.residency.is_complete() {
            self.residency = Residency::unknown();
        }
        self.eviction = None;
        self.large_keys.retain(kept);
        self.timers.retain(kept.groups())?;
        self.records.retain(kept.groups())
    }

    /// Hides the records whose TTL has ended by `now`. Merges drop them.
    pub(in crate::keyed) fn expire(&mut self, now: Timestamp) {
        self.expired_until = self.expired_until.max(now);
        self.records.expire(now);
        self.timers.runs.expire(now);
    }

    /// The estimated size of the rows of a spilled key, or 0 if all keys are in memory.
    pub(in crate::keyed) fn average_spilled_bytes(&self) -> usize {
        if self.is_in_memory() { 0 } else { self.key_sizes.average() }
    }

    /// The size of the runs, which includes keys that are also in memory.
    pub(in crate::keyed) fn stored_bytes(&self) -> u64 {
        self.records.stored_bytes()
    }
}
