//! The sorted runs behind a keyed store, whose in-memory keys are a write-back cache.
//!
//! Invariant: memory holds all of a *cached* address, so a key that is missing there does not exist. The runs hold
//! all of every other address, and of a cached one that has not changed.

use std::cell::RefCell;
use std::ops::Range;
use std::sync::Arc;

use foldhash::HashSet;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::interrupt;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::base::notice;
use streamkeeper_dataflow::base::shared_file::{ListedFile, Uploader};
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::spill::memory::StateMemory;
use streamkeeper_dataflow::spill::runs::{KeyRange, RunReader, RunStore};
use streamkeeper_dataflow::spill::{key_group_of, place};

use super::batch::{EarliestTimers, SpillBatch, for_each_entry, key_at};
use super::budget::{EvictionPlan, SpillProgress};
use super::changes::Changes;
use super::key_table::{SelectedAddresses, Selection};
use super::segments::{Division, next_to_split, segment_of};
use super::timer_index::TimerIndex;

/// The records of removed keys are dropped when they outnumber the live keys of their segment by this many.
const MAX_EXCESS_ADDRESSES: usize = 1 << 14;

/// The bounds of the bytes that a scan loads at a time.
const MIN_PAGE_BYTES: usize = 1 << 10;
const MAX_PAGE_BYTES: usize = 128 << 10;

/// Keyed state whose keys can be written to runs and reloaded, one [segment](super::segments) at a time.
pub(crate) trait Spillable {
    fn segment_count(&self) -> usize;

    /// The number of keys in a segment.
    fn segment_len(&self, segment: usize) -> usize;

    /// The keys of a segment that have changed.
    fn changes(&mut self, segment: usize) -> &mut Changes;

    /// Serializes the entries and timers of a segment's selected keys, without removing them.
    fn write(&self, segment: usize, selection: &Selection<'_>, batch: &mut SpillBatch) -> OperatorResult<()>;

    /// Divides a segment, and frees the memory of the keys that it drops. The caller must replace its changes.
    fn divide(&mut self, segment: usize, division: &Division<'_>);

    /// The number of keys that the next write of a segment handles.
    fn changed_len(&mut self, segment: usize) -> usize {
        let key_count = self.segment_len(segment);
        self.changes(segment).hashes().map_or(key_count, <[u64]>::len)
    }

    /// The number of keys that a barrier would handle.
    fn changed_key_count(&mut self) -> usize {
        (0..self.segment_count()).map(|segment| self.changed_len(segment)).sum()
    }

    /// Marks a key as changed, whether or not it is in memory yet.
    fn note_changed(&mut self, hash: u64) {
        self.changes(segment_of(hash, self.segment_count())).note_hash(hash);
    }

    /// Reloads an entry of the state with this number, without marking it as changed.
    fn read(&mut self, state: usize, entry: &[u8]) -> OperatorResult<EarliestTimers>;
}

/// The resources that all stores of a subtask use.
#[derive(Clone)]
pub(crate) struct StoreContext {
    pub(super) memory: Arc<StateMemory>,
    pub(super) uploader: Uploader,
    pub(super) max_parallelism: u16,
}

impl StoreContext {
    pub(crate) fn new(context: &OperatorContext) -> Self {
        Self {
            memory: context.memory.clone(),
            uploader: context.restored.uploader(),
            max_parallelism: context.max_parallelism,
        }
    }

    pub(super) fn new_runs(&self) -> RunStore {
        RunStore::new(self.memory.clone(), self.uploader.clone())
    }

    pub(super) fn page_bytes(&self) -> usize {
        (self.memory.limit() / 64).clamp(MIN_PAGE_BYTES, MAX_PAGE_BYTES)
    }
}

/// Describes a cache that lacks some stored addresses.
struct PartialCache {
    /// The cached addresses of each segment, or `None` if all of its addresses are.
    addresses: Vec<Option<HashSet<u64>>>,
    /// The keys that [`SpillStore::load_more`] has yet to load.
    unloaded: KeyRange,
}

/// The stored keys of one store.
pub(crate) struct SpillStore {
    pub(super) context: StoreContext,
    /// The runs by state number.
    pub(super) states: Vec<RunStore>,
    /// The timer index of each time domain.
    pub(super) timers: [TimerIndex; 2],
    /// `None` while every address is cached, so that no key needs a lookup.
    partial: Option<PartialCache>,
    /// Whether the runs were written since the last check for backpressure and background errors.
    has_new_writes: bool,
    /// The [round](EvictionPlan::round) of the latest eviction, and the segments that it has visited.
    eviction_round: u64,
    evicted_segment_count: usize,
    /// The segment with which the next write ahead of a barrier begins.
    next_written_segment: usize,
}

impl SpillStore {
    pub(crate) fn new(context: &StoreContext, segment_count: usize) -> Self {
        Self {
            context: context.clone(),
            states: Vec::new(),
            timers: [(), ()].map(|()| TimerIndex::new(context.new_runs(), segment_count)),
            partial: None,
            has_new_writes: false,
            eviction_round: 0,
            evicted_segment_count: 0,
            next_written_segment: 0,
        }
    }

    /// Whether some keys may be only in the runs.
    #[inline]
    pub(crate) fn has_spilled_keys(&self) -> bool {
        self.partial.is_some()
    }

    /// Returns the size of the in-memory indexes and buffers, in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        let sets = self.partial.iter().flat_map(|cache| cache.addresses.iter().flatten());
        let addresses = sets.map(HashSet::capacity).sum::<usize>() * size_of::<u64>();
        let timers: usize = self.timers.iter().map(TimerIndex::memory_bytes).sum();
        addresses + timers + self.states.iter().map(RunStore::memory_bytes).sum::<usize>()
    }

    fn runs_of(&mut self, state: usize) -> &mut RunStore {
        if self.states.len() <= state {
            self.states.resize_with(state + 1, || self.context.new_runs());
        }
        &mut self.states[state]
    }

    fn all_runs(&mut self) -> impl Iterator<Item = &mut RunStore> {
        self.states.iter_mut().chain(self.timers.iter_mut().map(|index| &mut index.runs))
    }

    /// Starts writing the buffered keys in the background.
    pub(crate) fn flush(&mut self) {
        self.all_runs().for_each(RunStore::flush);
    }

    /// Applies backpressure while the disk or the checkpoint storage cannot keep up.
    pub(crate) fn wait_for_room(&mut self) -> OperatorResult<()> {
        if std::mem::take(&mut self.has_new_writes) || self.has_spilled_keys() {
            self.all_runs().try_for_each(|runs| runs.wait_for_room(interrupt::check))?;
        }
        Ok(())
    }

    /// Bounds the bookkeeping for `key_count` keys in memory, and applies backpressure. Call it before a batch.
    pub(crate) fn maintain(&mut self, resident: &mut dyn Spillable, key_count: usize) -> OperatorResult<()> {
        self.wait_for_room()?;

        let mut segments = 0..resident.segment_count();
        let mut noted_count = |segment| resident.changes(segment).hashes().map_or(0, <[u64]>::len);
        let Some(cache) = &self.partial else {
            if segments.clone().map(&mut noted_count).sum::<usize>() >= key_count.max(1) {
                // Writing all keys costs no more than writing these changes, and needs no merge.
                segments.for_each(|segment| *resident.changes(segment) = Changes::default());
                self.states.iter_mut().for_each(RunStore::clear);
                self.timers.iter_mut().for_each(TimerIndex::clear);
            }
            return Ok(());
        };

        let has_excess = |segment: &usize| {
            let cached_count = cache.addresses[*segment].as_ref().map_or(0, HashSet::len);
            resident.changed_len(*segment).max(cached_count)
                > 2 * resident.segment_len(*segment) + MAX_EXCESS_ADDRESSES
        };
        if let Some(segment) = segments.find(has_excess) {
            self.compact(resident, segment, &|_| true)?;
            self.flush();
        }
        Ok(())
    }

    /// Adds `count` segments.
    pub(crate) fn split(&mut self, resident: &mut dyn Spillable, count: usize) {
        for _ in 0..count {
            let new_segment = resident.segment_count();
            let segment = next_to_split(new_segment);
            let stays = |hash: u64| segment_of(hash, new_segment + 1) == segment;

            let changes = std::mem::take(resident.changes(segment));
            resident.divide(segment, &Division { stays: &stays, is_split: true });
            *resident.changes(segment) = changes.restricted_to(stays);
            *resident.changes(new_segment) = changes.restricted_to(|hash| !stays(hash));

            self.timers.iter_mut().for_each(|index| index.split(segment, stays));
            if let Some(PartialCache { addresses, .. }) = &mut self.partial {
                let parts =
                    addresses[segment].take().map(|all| all.into_iter().partition(|address| stays(*address)));
                let (staying, moving) = parts.unzip();
                addresses[segment] = staying;
                addresses.push(moving);
            }
        }
    }

    /// Writes a segment's changes, and uncaches its addresses that have no keys or fail `keep`. These must have no
    /// entries.
    pub(crate) fn compact(
        &mut self,
        resident: &mut dyn Spillable,
        segment: usize,
        keep: &dyn Fn(u64) -> bool,
    ) -> OperatorResult<()> {
        let unloaded = self.partial.as_ref().map_or_else(KeyRange::all, |cache| cache.unloaded.clone());
        self.write_segments(resident, &[segment])?;
        self.evict(resident, segment, keep, unloaded)
    }

    /// Writes all changed keys.
    pub(super) fn write_all(&mut self, resident: &mut dyn Spillable) -> OperatorResult<()> {
        let segments = Vec::from_iter(0..resident.segment_count());
        self.write_segments(resident, &segments)
    }

    /// Writes the changed keys of the next segments, and subtracts them from `key_count` until that is 0. Returns
    /// false if one cannot be serialized.
    pub(crate) fn write_ahead(&mut self, resident: &mut dyn Spillable, key_count: &mut usize) -> bool {
        let segment_count = resident.segment_count();
        let mut segments = Vec::new();
        while *key_count > 0 && segments.len() < segment_count {
            let segment = self.next_written_segment;
            self.next_written_segment = (segment + 1) % segment_count;
            *key_count = key_count.saturating_sub(resident.changed_len(segment));
            segments.push(segment);
        }

        let is_written = self.write_segments(resident, &segments).is_ok();
        // Without lookups to serve, the barrier's flush makes one run of all steps, which saves their merges.
        if self.has_spilled_keys() {
            self.flush();
        }
        is_written
    }

    fn write_segments(&mut self, resident: &mut dyn Spillable, segments: &[usize]) -> OperatorResult<()> {
        self.write_where(resident, segments, &|_| true)?;
        for segment in segments {
            *resident.changes(*segment) = Changes::tracking(Vec::new());
        }
        Ok(())
    }

    /// Writes the changed keys at the selected addresses of some segments, or nothing if one cannot be serialized.
    fn write_where(
        &mut self,
        resident: &mut dyn Spillable,
        segments: &[usize],
        is_selected: &dyn Fn(u64) -> bool,
    ) -> OperatorResult<()> {
        let max_parallelism = self.context.max_parallelism;
        let mut batch = SpillBatch::default();
        let mut replaced = Vec::new();
        for &segment in segments {
            let changed: Option<HashSet<u64>> = resident.changes(segment).hashes().map(|hashes| {
                hashes
                    .iter()
                    .map(|hash| place(*hash, max_parallelism))
                    .filter(|address| is_selected(*address))
                    .collect()
            });
            let addresses = match &changed {
                Some(changed) if changed.is_empty() => continue,
                Some(changed) => SelectedAddresses::Listed(changed),
                None => SelectedAddresses::Matching(is_selected),
            };
            resident.write(segment, &Selection { max_parallelism, addresses }, &mut batch)?;
            replaced.extend(changed.iter().flatten());
        }

        if !batch.states.is_empty() || !replaced.is_empty() {
            self.apply(batch, replaced.into());
        }
        Ok(())
    }

    /// Hands a batch to the runs. It replaces all entries of the `replaced` addresses.
    fn apply(&mut self, SpillBatch { mut states, timers }: SpillBatch, replaced: Arc<[u64]>) {
        self.has_new_writes = true;
        for (index, timers) in self.timers.iter_mut().zip(timers) {
            index.update(&replaced, timers);
        }
        states.resize_with(states.len().max(self.states.len()), Default::default);
        for (number, state) in states.into_iter().enumerate() {
            let runs = self.runs_of(number);
            let replaced = if runs.is_empty() { Arc::default() } else { replaced.clone() };
            if !state.is_empty() || !replaced.is_empty() {
                runs.write_deferred(state.memory_bytes(), move || state.into_writes(&replaced));
            }
        }
    }

    /// Applies an eviction plan to the next segments, and subtracts their keys from `key_count` until that is 0.
    /// After a failure, logs a warning and leaves the keys in memory. `memory_share` sizes the filters and buffers.
    pub(crate) fn spill(
        &mut self,
        resident: &mut dyn Spillable,
        plan: &EvictionPlan,
        key_count: &mut usize,
        memory_share: usize,
    ) -> OperatorResult<SpillProgress> {
        if std::mem::replace(&mut self.eviction_round, plan.round) != plan.round {
            self.evicted_segment_count = 0;
        }
        let segment_count = resident.segment_count();
        if self.evicted_segment_count == segment_count {
            return Ok(SpillProgress::Complete);
        }
        if *key_count == 0 {
            return Ok(SpillProgress::Partial);
        }

        let mut result = self.runs_of(0).check_disk();
        if result.as_ref().is_err_and(|error| !error.is_recoverable()) {
            return result.map(|()| SpillProgress::Failed);
        }
        let used_count = self.all_runs().filter(|runs| !runs.is_empty()).count().max(1);
        self.all_runs().for_each(|runs| runs.set_memory_share(memory_share / used_count));

        while result.is_ok() && *key_count > 0 && self.evicted_segment_count < segment_count {
            let segment = self.evicted_segment_count;
            self.evicted_segment_count += 1;
            *key_count = key_count.saturating_sub(resident.segment_len(segment));
            result = self.evict(resident, segment, &|address| plan.retains(address), KeyRange::all());
        }
        if let Err(error) = &result {
            // Do not fail yet: the state may still fit in memory.
            notice::warn_of_failed_spill(error);
            return Ok(SpillProgress::Failed);
        }

        self.flush();
        Ok(if self.evicted_segment_count == segment_count {
            SpillProgress::Complete
        } else {
            SpillProgress::Partial
        })
    }

    /// Writes and drops a segment's addresses that fail `keep`. `unloaded` must cover those that have entries.
    fn evict(
        &mut self,
        resident: &mut dyn Spillable,
        segment: usize,
        keep: &dyn Fn(u64) -> bool,
        unloaded: KeyRange,
    ) -> OperatorResult<()> {
        self.write_where(resident, &[segment], &|address| !keep(address))?;

        let max_parallelism = self.context.max_parallelism;
        let address_of = |hash: &u64| place(*hash, max_parallelism);
        let retained = RefCell::new(Vec::new());
        let stays = |hash: u64| {
            let is_retained = keep(address_of(&hash));
            if is_retained {
                retained.borrow_mut().push(hash);
            }
            is_retained
        };
        let changes = std::mem::take(resident.changes(segment));
        resident.divide(segment, &Division::retaining(&stays));
        let retained = retained.into_inner();

        let changed = changes.hashes().unwrap_or(&retained).iter().copied();
        let mut changed: Vec<u64> = changed.filter(|hash| keep(address_of(hash))).collect();
        changed.sort_unstable();
        changed.dedup();
        // A removed key stays cached until its deletion is written.
        let mut addresses: HashSet<u64> = retained.iter().map(address_of).collect();
        for hash in &changed {
            addresses.insert(address_of(hash));
        }
        *resident.changes(segment) = Changes::tracking(changed);

        self.timers
            .iter_mut()
            .for_each(|index| index.unload(segment, |address| addresses.contains(&address)));
        let mut all =
            self.partial.take().map_or_else(|| vec![None; resident.segment_count()], |cache| cache.addresses);
        all[segment] = Some(addresses);
        self.partial = Some(PartialCache { addresses: all, unloaded });
        Ok(())
    }

    /// Caches these addresses.
    pub(crate) fn reload(&mut self, resident: &mut dyn Spillable, addresses: &[u64]) -> OperatorResult<()> {
        let Some(cache) = &mut self.partial else { return Ok(()) };
        let segment_count = cache.addresses.len();
        let missing = addresses.iter().filter(|address| {
            let cached = &mut cache.addresses[segment_of(**address, segment_count)];
            cached.as_mut().is_some_and(|cached| cached.insert(**address))
        });
        let keys: Vec<_> = missing.map(|address| key_at(*address)).collect();
        if keys.is_empty() {
            return Ok(());
        }

        for (state, runs) in self.states.iter().enumerate() {
            runs.get(&keys, |_, stored| {
                for_each_entry(stored.value, |entry| {
                    for (index, time) in self.timers.iter_mut().zip(resident.read(state, entry)?) {
                        if let Some(time) = time {
                            index.note_loaded(stored.key.position, time);
                        }
                    }
                    Ok(())
                })
            })?;
        }
        Ok(())
    }

    /// Loads the next page of spilled keys. After the last page, no key is spilled.
    pub(crate) fn load_more(&mut self, resident: &mut dyn Spillable) -> OperatorResult<()> {
        let Some(cache) = &mut self.partial else { return Ok(()) };
        let mut scan = StoredKeys::new(&self.context, &self.states, cache.unloaded.clone());
        let mut addresses = Vec::new();
        scan.next_page(|address, _| {
            addresses.push(address);
            Ok(())
        })?;
        let is_done = scan.is_done();
        cache.unloaded = scan.remaining;

        self.reload(resident, &addresses)?;
        if is_done {
            self.partial = None;
            self.timers.iter_mut().for_each(TimerIndex::note_all_loaded);
        }
        Ok(())
    }

    /// Loads some spilled keys if all of them may fit, so that the store returns to the speed of memory. Call it
    /// while memory is plentiful.
    pub(crate) fn warm_up(&mut self, resident: &mut dyn Spillable) -> OperatorResult<()> {
        let stored_bytes: u64 = self.states.iter().map(RunStore::stored_bytes).sum();
        if stored_bytes > self.context.memory.limit() as u64 / 2
            || self.states.iter().any(RunStore::is_downloading)
        {
            return Ok(());
        }
        self.load_more(resident)
    }

    /// Starts a scan of all current entries of the states from number `first_state` on.
    pub(crate) fn scan_all(
        &mut self,
        resident: &mut dyn Spillable,
        first_state: usize,
    ) -> OperatorResult<StoredKeys> {
        self.write_all(resident)?;
        self.flush();
        Ok(StoredKeys::new(
            &self.context,
            self.states.get(first_state..).unwrap_or_default(),
            KeyRange::all(),
        ))
    }

    /// Returns a lower bound for the next timer of any spilled key in the time domain with this index.
    #[inline]
    pub(crate) fn next_due(&self, domain: usize) -> Option<Timestamp> {
        self.timers[domain].earliest_time()
    }

    /// Drops the keys outside these key groups.
    pub(crate) fn retain(
        &mut self,
        resident: &mut dyn Spillable,
        key_groups: &Range<u16>,
    ) -> OperatorResult<()> {
        let max_parallelism = self.context.max_parallelism;
        let is_retained = |hash: u64| key_groups.contains(&key_group_of(place(hash, max_parallelism)));
        for segment in 0..resident.segment_count() {
            let changes = resident.changes(segment).restricted_to(is_retained);
            resident.divide(segment, &Division::retaining(&is_retained));
            *resident.changes(segment) = changes;
        }

        for cached in self.partial.iter_mut().flat_map(|cache| cache.addresses.iter_mut().flatten()) {
            cached.retain(|address| key_groups.contains(&key_group_of(*address)));
        }
        self.timers.iter_mut().try_for_each(|index| index.retain(key_groups))?;
        self.states.iter_mut().try_for_each(|runs| runs.retain(key_groups))
    }

    /// Adopts the restored files of one state, which cover the key groups outside `kept`.
    pub(super) fn adopt_files(
        &mut self,
        resident: &mut dyn Spillable,
        state: usize,
        files: &[ListedFile],
        kept: &Range<u16>,
    ) -> OperatorResult<()> {
        // Other states may have been restored into memory, at addresses that also have entries in these files.
        for segment in 0..resident.segment_count() {
            self.evict(resident, segment, &|address| kept.contains(&key_group_of(address)), KeyRange::all())?;
        }
        self.flush();

        let runs = self.runs_of(state);
        runs.retain(kept)?;
        runs.restore(files)
    }

    /// Hides the entries of a state whose TTL timestamps are at most `stamp`. Merges then drop them.
    pub(crate) fn expire(&mut self, state: usize, stamp: Timestamp) {
        self.runs_of(state).expire(stamp);
    }
}

/// A scan of several states at one point in time. A page has all entries of its addresses.
pub(crate) struct StoredKeys {
    readers: Vec<RunReader>,
    remaining: KeyRange,
    page_bytes: usize,
}

impl StoredKeys {
    pub(super) fn new(context: &StoreContext, states: &[RunStore], remaining: KeyRange) -> Self {
        Self {
            readers: states.iter().map(RunStore::reader).collect(),
            remaining,
            page_bytes: context.page_bytes(),
        }
    }

    pub(crate) fn is_done(&self) -> bool {
        self.remaining.is_empty()
    }

    /// Decodes the entries of the next page.
    pub(crate) fn next_decoded<T>(
        &mut self,
        decode: impl Fn(&[u8]) -> OperatorResult<T>,
    ) -> OperatorResult<Vec<T>> {
        let mut decoded = Vec::new();
        self.next_page(|_, entry| {
            decoded.push(decode(entry)?);
            Ok(())
        })?;
        Ok(decoded)
    }

    /// Passes the entries of the next page to `visit`, each with its address.
    pub(super) fn next_page(
        &mut self,
        mut visit: impl FnMut(u64, &[u8]) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        let mut page = self.remaining.clone();
        let mut values = Vec::new();
        let mut found = Vec::new();
        for reader in &self.readers {
            let mut unread = page.clone();
            reader.scan(&mut unread, self.page_bytes, |stored| {
                found.push((stored.key.position, values.len()..values.len() + stored.value.len()));
                values.extend_from_slice(stored.value);
                Ok(())
            })?;
            page.end = unread.start;
        }

        for (address, value) in found.into_iter().filter(|(address, _)| key_at(*address) < page.end.as_key())
        {
            for_each_entry(&values[value], |entry| visit(address, entry))?;
        }
        self.remaining.start = page.end;
        Ok(())
    }
}
