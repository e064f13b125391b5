//! The sorted runs behind a keyed store, whose in-memory keys are a write-back cache.
//!
//! Invariant: memory holds all of a *cached* address, so a key that is missing there does not exist. The runs hold
//! all of every other address, and of a cached one that has not changed.

use std::cell::RefCell;
use std::ops::Range;
use std::sync::Arc;

use foldhash::HashSet;
use streamkeeper_dataflow::operator::OperatorContext;
use streamkeeper_dataflow::shared_file::{ListedFile, Uploader};
use streamkeeper_dataflow::spill::memory::StateMemory;
use streamkeeper_dataflow::spill::runs::{KeyRange, RunReader, RunStore};
use streamkeeper_dataflow::spill::{key_group_of, place};
use streamkeeper_dataflow::time::Timestamp;
use streamkeeper_dataflow::{OperatorResult, interrupt, notice};

use super::batch::{EarliestTimers, SpillBatch, for_each_entry, key_at};
use super::changes::Changes;
use super::timer_index::TimerIndex;

/// The records of removed keys are dropped when they outnumber the live keys by this many.
const MAX_EXCESS_ADDRESSES: usize = 1 << 14;

/// The bounds of the bytes that a scan loads at a time.
const MIN_PAGE_BYTES: usize = 1 << 10;
const MAX_PAGE_BYTES: usize = 128 << 10;

/// Keyed state whose keys can be written to runs and reloaded.
pub(crate) trait Spillable {
    /// The keys that have changed.
    fn changes(&mut self) -> &mut Changes;

    /// Serializes the entries and timers of the keys that `batch` selects, without removing them.
    fn write(&self, batch: &mut SpillBatch<'_>) -> OperatorResult<()>;

    /// Retains the keys whose hash satisfies `keep`, and frees the memory of the others. Calls `keep` for every key.
    fn retain(&mut self, keep: &dyn Fn(u64) -> bool);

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
    addresses: HashSet<u64>,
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
}

impl SpillStore {
    pub(crate) fn new(context: &StoreContext) -> Self {
        let timers = [(), ()].map(|()| TimerIndex::new(context.new_runs()));
        Self { context: context.clone(), states: Vec::new(), timers, partial: None, has_new_writes: false }
    }

    /// Whether some keys may be only in the runs.
    #[inline]
    pub(crate) fn has_spilled_keys(&self) -> bool {
        self.partial.is_some()
    }

    /// Returns the size of the in-memory indexes and buffers, in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        let addresses =
            self.partial.as_ref().map_or(0, |cache| cache.addresses.capacity() * size_of::<u64>());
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

    /// Bounds the bookkeeping for `key_count` keys in memory, and applies backpressure. Call it before a batch.
    pub(crate) fn maintain(&mut self, resident: &mut dyn Spillable, key_count: usize) -> OperatorResult<()> {
        if std::mem::take(&mut self.has_new_writes) || self.has_spilled_keys() {
            self.all_runs().try_for_each(|runs| runs.wait_for_room(interrupt::check))?;
        }

        let change_count = resident.changes().hashes().map_or(0, <[u64]>::len);
        let Some(cache) = &self.partial else {
            if change_count >= key_count.max(1) {
                // Writing all keys costs no more than writing these changes, and needs no merge.
                *resident.changes() = Changes::default();
                self.states.iter_mut().for_each(RunStore::clear);
                self.timers.iter_mut().for_each(TimerIndex::clear);
            }
            return Ok(());
        };

        if change_count.max(cache.addresses.len()) > 2 * key_count + MAX_EXCESS_ADDRESSES {
            self.compact(resident, &|_| true)?;
        }
        Ok(())
    }

    /// Writes all changes, and uncaches the addresses that have no keys or fail `keep`. These must have no entries.
    pub(crate) fn compact(
        &mut self,
        resident: &mut dyn Spillable,
        keep: &dyn Fn(u64) -> bool,
    ) -> OperatorResult<()> {
        let unloaded = self.partial.as_ref().map_or_else(KeyRange::all, |cache| cache.unloaded.clone());
        self.write_all(resident)?;
        self.evict(resident, keep, unloaded)
    }

    /// Writes all changed keys.
    pub(super) fn write_all(&mut self, resident: &mut dyn Spillable) -> OperatorResult<()> {
        self.write_where(resident, &|_| true)?;
        *resident.changes() = Changes::tracking(Vec::new());
        Ok(())
    }

    /// Writes the changed keys at the selected addresses, or nothing if one cannot be serialized.
    fn write_where(
        &mut self,
        resident: &mut dyn Spillable,
        is_selected: &dyn Fn(u64) -> bool,
    ) -> OperatorResult<()> {
        let max_parallelism = self.context.max_parallelism;
        let changed: Option<HashSet<u64>> = resident.changes().hashes().map(|hashes| {
            hashes
                .iter()
                .map(|hash| place(*hash, max_parallelism))
                .filter(|address| is_selected(*address))
                .collect()
        });
        if changed.as_ref().is_some_and(HashSet::is_empty) {
            return Ok(());
        }

        let is_written =
            |address| changed.as_ref().map_or_else(|| is_selected(address), |all| all.contains(&address));
        let mut batch = SpillBatch::new(max_parallelism, &is_written);
        resident.write(&mut batch)?;
        let SpillBatch { mut states, timers, .. } = batch;
        self.has_new_writes = true;

        let replaced: Arc<[u64]> = changed.iter().flatten().copied().collect();
        for (index, timers) in self.timers.iter_mut().zip(timers) {
            index.update(&replaced, timers);
        }
        states.resize_with(states.len().max(self.states.len()), Default::default);
        for (number, state) in states.into_iter().enumerate() {
            let runs = self.runs_of(number);
            let replaced = if runs.is_empty() { Arc::default() } else { replaced.clone() };
            if !state.is_empty() || !replaced.is_empty() {
                runs.write_deferred(state.memory_bytes(), move || Ok(state.into_writes(&replaced)));
            }
        }
        Ok(())
    }

    /// Spills the addresses that fail `keep`. After a failure, logs a warning, leaves the keys in memory and returns
    /// false. `memory_share` sizes the filters and buffers.
    pub(crate) fn spill(
        &mut self,
        resident: &mut dyn Spillable,
        keep: &dyn Fn(u64) -> bool,
        memory_share: usize,
    ) -> OperatorResult<bool> {
        let mut result = self.runs_of(0).check_disk();
        if result.as_ref().is_err_and(|error| !error.is_recoverable()) {
            return result.map(|()| false);
        }
        let used_count = self.all_runs().filter(|runs| !runs.is_empty()).count().max(1);
        self.all_runs().for_each(|runs| runs.set_memory_share(memory_share / used_count));

        result = result.and_then(|()| self.evict(resident, keep, KeyRange::all()));
        if let Err(error) = &result {
            // Do not fail yet: the state may still fit in memory.
            notice::warn(format_args!("{error}. The state stays in memory until spilling succeeds"));
        }
        Ok(result.is_ok())
    }

    /// Writes and drops the addresses that fail `keep`. `unloaded` must cover those that have entries.
    fn evict(
        &mut self,
        resident: &mut dyn Spillable,
        keep: &dyn Fn(u64) -> bool,
        unloaded: KeyRange,
    ) -> OperatorResult<()> {
        self.write_where(resident, &|address| !keep(address))?;

        let max_parallelism = self.context.max_parallelism;
        let address_of = |hash: &u64| place(*hash, max_parallelism);
        let retained = RefCell::new(Vec::new());
        resident.retain(&|hash| {
            let is_retained = keep(address_of(&hash));
            if is_retained {
                retained.borrow_mut().push(hash);
            }
            is_retained
        });
        let retained = retained.into_inner();

        let changed = resident.changes().hashes().unwrap_or(&retained).iter().copied();
        let mut changed: Vec<u64> = changed.filter(|hash| keep(address_of(hash))).collect();
        changed.sort_unstable();
        changed.dedup();
        // A removed key stays cached until its deletion is written.
        let mut addresses: HashSet<u64> = retained.iter().map(address_of).collect();
        for hash in &changed {
            addresses.insert(address_of(hash));
        }
        *resident.changes() = Changes::tracking(changed);

        self.timers.iter_mut().for_each(|index| index.unload(|address| addresses.contains(&address)));
        self.partial = Some(PartialCache { addresses, unloaded });
        self.all_runs().for_each(RunStore::flush);
        Ok(())
    }

    /// Caches these addresses.
    pub(crate) fn reload(&mut self, resident: &mut dyn Spillable, addresses: &[u64]) -> OperatorResult<()> {
        let Some(cache) = &mut self.partial else { return Ok(()) };
        let missing = addresses.iter().filter(|address| cache.addresses.insert(**address));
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
        self.all_runs().for_each(RunStore::flush);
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
        resident.retain(&is_retained);
        let changes = resident.changes();
        if let Some(hashes) = changes.hashes() {
            *changes = Changes::tracking(hashes.iter().copied().filter(|hash| is_retained(*hash)).collect());
        }

        if let Some(cache) = &mut self.partial {
            cache.addresses.retain(|address| key_groups.contains(&key_group_of(*address)));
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
        self.evict(resident, &|address| kept.contains(&key_group_of(address)), KeyRange::all())?;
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
