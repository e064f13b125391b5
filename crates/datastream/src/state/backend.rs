//! The keyed state backend: the states and timers of one subtask, whether in memory, spilled to disk, or
//! still in the restored checkpoint.

use std::borrow::Borrow;
use std::hash::Hash;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

use streamkeeper_dataflow::key_group::key_group;
use streamkeeper_dataflow::operator::OperatorContext;
use streamkeeper_dataflow::state::{RestoredState, SnapshotFn, StateKind};
use streamkeeper_dataflow::time::{Clock, Timestamp};
use streamkeeper_dataflow::{OperatorError, OperatorResult, codec, notice};

use super::layout::Layout;
use super::migration::{self, Selection};
use super::resident::{FIRST_USER_STATE_NUMBER, NamedState, ResidentState};
use super::schema::Schema;
use super::slots::{KeySlot, Keys};
use super::spill::{MAX_LOAD_KEYS, Spillable, Spiller, decode_key, split_row};
use super::table::{RestoreSettings, Table};
use super::timers::{TIMER_FINGERPRINT, TimeDomain, Timers};
use super::ttl::{ExpiryGranularity, StateDescriptor};
use crate::Data;
use crate::current_key::CurrentKey;
use crate::key::Key;

/// The number of keys looked up together. It is small enough that their data is still in the CPU cache when
/// their records are processed.
pub(crate) const LOOKUP_BATCH_KEYS: usize = 256;

/// The key count above which values are prefetched. With fewer keys, the values fit in the CPU cache.
const PREFETCH_THRESHOLD_KEYS: usize = 1 << 14;

/// The keyed state of one operator in one subtask. Functions access it through handles such as
/// [`ValueState`](super::ValueState).
pub struct StateBackend<K> {
    resident: ResidentState<K>,
    spiller: Spiller,
    restored: RestoredState,
    clock: Arc<dyn Clock>,
    /// The incremental cleanup, if any state has a TTL.
    cleanup: Option<Cleanup>,
    /// The key of the last [`StateBackend::set_current_key`], until it is released.
    current: Option<KeySlot>,
}

/// The cursor of the incremental TTL cleanup.
#[derive(Default)]
struct Cleanup {
    /// The number of keys to check per record.
    keys_per_record: usize,
    /// The bucket of the key table that was checked last.
    bucket: usize,
}

impl<K: Key + Sync> StateBackend<K> {
    /// Creates a backend for the key groups of `context`. States are restored from `context` when they are
    /// registered.
    pub fn new(context: &OperatorContext) -> Self {
        let keys = Keys::new(context);
        let timers = Timers::new(context.max_parallelism);
        Self {
            resident: ResidentState { keys, states: Vec::new(), timers },
            spiller: Spiller::new(context),
            restored: context.restored.clone(),
            clock: context.clock.clone(),
            cleanup: None,
            current: None,
        }
    }

    /// Hands the backend over to a rescaled subtask, and drops the keys outside the key groups that `context`
    /// retains. The states must be registered again.
    pub fn reassign(mut self, context: &OperatorContext) -> Self {
        if let Some(kept) = context.keeps_of(&self.resident.keys.key_groups) {
            self.resident.retain(&|hash| kept.keeps(hash));
        }
        self.resident.keys.key_groups = context.key_groups.clone();
        self.resident.states.iter_mut().for_each(|state| state.is_declared = false);
        let restored = context.restored.clone();
        let clock = context.clock.clone();
        Self { restored, clock, cleanup: None, current: None, ..self }
    }

    /// Like [`Self::reassign`], and also drops the spilled keys outside the retained key groups. The public
    /// method can skip that step: only this crate can register states and timers, so only its backends spill.
    pub(crate) fn reassign_with_spilled(mut self, context: &OperatorContext) -> OperatorResult<Self> {
        if let Some(kept) = context.keeps_of(&self.resident.keys.key_groups) {
            self.spiller.disk.retain(kept.groups())?;
        }
        Ok(self.reassign(context))
    }

    /// Returns the key groups that the subtask owns.
    pub fn key_groups(&self) -> Range<u16> {
        self.resident.keys.key_groups.clone()
    }

    /// Returns the key group of a key with this [hash](crate::KeyHash::key_hash).
    #[inline]
    pub fn key_group(&self, hash: u64) -> u16 {
        key_group(hash, self.resident.keys.max_parallelism)
    }

    /// Returns the number of keys in memory.
    pub fn num_keys(&self) -> usize {
        self.resident.keys.len()
    }

    /// Returns the keys in memory with their key groups, ordered by key group.
    pub fn keys(&self) -> Vec<(u16, K)> {
        let keys = self.resident.keys.iter().map(|(key, _)| (self.key_group(key.key_hash()), key.clone()));
        let mut keys: Vec<_> = keys.collect();
        keys.sort_by_key(|(key_group, _)| *key_group);
        keys
    }

    /// Makes `key`, whose key group is `key_group`, the current key. Returns the stored key.
    ///
    /// # Errors
    /// Fails if the subtask does not own the key group.
    pub fn set_current_key<Q>(&mut self, key_group: u16, key: &Q) -> OperatorResult<&K>
    where
        K: Borrow<Q>,
        Q: ?Sized + Eq + Hash + ToOwned<Owned = K>,
    {
        self.resident.keys.check_owned(key_group)?;
        self.clean_up(1);
        // Clear the current key first, because the lookup may move keys even if it fails.
        self.current = None;
        let key_slot = self.resident.keys.find_and_retain(key)?;
        self.current = Some(key_slot);
        self.resident.keys.enter(key_slot)
    }

    /// Ends the processing of the current key, and removes the key if no state has a value for it.
    pub fn release(&mut self) {
        if let Some(key_slot) = self.current.take() {
            self.resident.keys.release(key_slot.bucket);
        }
    }

    /// Registers a state, and restores it from the checkpoint.
    pub(crate) fn register<V: Data, L: ExpiryGranularity<V>>(
        &mut self,
        kind: &str,
        descriptor: impl Into<StateDescriptor>,
    ) -> OperatorResult<Rc<Table<V, L>>> {
        let StateDescriptor { name, ttl, migrations } = descriptor.into();
        let existing = self.resident.states.iter().position(|state| state.name == name);
        if name.starts_with('$') || existing.is_some_and(|index| self.resident.states[index].is_declared) {
            return Err(OperatorError::fatal(format!(
                "state `{name}`: a state name must be unique within its operator, and must not start with $"
            )));
        }

        if let Some(ttl) = &ttl {
            if ttl.ttl.is_zero() {
                return Err(OperatorError::fatal(format!(
                    "state `{name}`: its time to live must be positive"
                )));
            }
            let cleanup = self.cleanup.get_or_insert_default();
            cleanup.keys_per_record = cleanup.keys_per_record.max(ttl.cleanup);
            self.refresh_ttl_clock();
        }

        let ttl_suffix = if ttl.is_some() { " with time to live" } else { "" };
        let key_layout =
            Layout::default().literal(&format!("{kind}{ttl_suffix} by ")).of::<K>().literal(": ");
        let layout = key_layout.clone().of::<V>();
        let table = Rc::new(Table::<V, L>::new(self.resident.keys.slots.clone(), ttl));
        let state = NamedState {
            name: name.clone(),
            layout: layout.clone(),
            table: table.clone(),
            is_declared: true,
        };
        match existing.map(|index| &mut self.resident.states[index]) {
            None => self.resident.states.push(state),
            Some(previous) => {
                let old_layout = previous.layout.text();
                let new_layout = layout.text();
                match previous.table.as_any().downcast_ref::<Table<V, L>>() {
                    Some(old_table) if old_layout == new_layout => table.take_from(old_table),
                    _ => {
                        return Err(OperatorError::fatal(format!(
                            "state `{name}` was declared as `{old_layout}`, and now as `{new_layout}`"
                        )));
                    }
                }
                *previous = state;
            }
        }

        let restored = std::mem::take(&mut self.restored);
        let stored_layout_text = restored.written_as(&name, StateKind::Keyed);
        let (migration, skipped) =
            match migration::select::<V>(&name, &migrations, stored_layout_text, key_layout.text())? {
                Selection::NotNeeded => (None, None),
                Selection::Applies(migration) => (Some(migration), None),
                Selection::Skipped(reason) => (None, Some(reason)),
            };
        let decoder = match migration {
            Some(migration) => key_layout.literal(migration.from()).exact_decoder(),
            None => layout.decoder(&restored, (name.as_str(), StateKind::Keyed), |[key, value]| {
                let stamps = L::stamps_schema(&value);
                if ttl.is_some() { Schema::tuple([key, value, stamps]) } else { Schema::tuple([key, value]) }
            })?,
        };

        let settings = RestoreSettings { name: &name, decoder: &decoder, migration };
        let mut restore = || -> OperatorResult<()> {
            for frame in restored.keyed(&name, decoder.stored_layout())? {
                self.restore_entries(table.entries(&frame?.1, &settings)?, |resident, key, entry| {
                    resident.keys.put(&key, |slot| table.restore(slot, entry))
                })?;
            }
            Ok(())
        };
        match (restore(), skipped) {
            (Ok(()), Some(skipped)) => {
                notice::warn(format_args!("{skipped}. The state is read by field names"))
            }
            (Err(error), Some(skipped)) if !error.is_recoverable() => {
                return Err(OperatorError::fatal(format!("{skipped}. Without the migration: {error}")));
            }
            (result, _) => result?,
        }
        self.restored = restored;
        Ok(table)
    }

    /// Merges restored entries into their keys' state with `add`, within the memory budget.
    fn restore_entries<X>(
        &mut self,
        entries: Vec<(K, X)>,
        mut add: impl FnMut(&mut ResidentState<K>, K, X) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        let mut entries = entries.into_iter();
        while entries.len() > 0 {
            let count = entries.len().min(self.spiller.max_load_keys());
            self.reload(entries.as_slice()[..count].iter().map(|(key, _)| key))?;
            entries.by_ref().take(count).try_for_each(|(key, entry)| add(&mut self.resident, key, entry))?;
        }
        Ok(())
    }

    /// Ends the registration of states, and frees the restored checkpoint data.
    ///
    /// # Errors
    /// Fails if a state from before [`Self::reassign`] was not registered again. A restart recovers from
    /// that.
    pub fn opened(&mut self) -> OperatorResult<()> {
        self.restored = RestoredState::default();
        if let Some(NamedState { name, .. }) = self.resident.states.iter().find(|state| !state.is_declared) {
            return Err(OperatorError::recoverable(format!(
                "state `{name}` was declared before rescaling, but not afterwards; `open` must declare the same states in every subtask"
            )));
        }
        Ok(())
    }

    /// Like [`Self::opened`], and also restores the timers of the checkpoint.
    pub(crate) fn finish_open_with_timers(&mut self) -> OperatorResult<()> {
        let restored = std::mem::take(&mut self.restored);
        self.opened()?;
        for domain in TimeDomain::BOTH {
            let name = domain.state_name();
            let mut timers = restored.keyed(name, TIMER_FINGERPRINT)?.map(|frame| {
                let (_, frame) = frame?;
                let ((time, key), _) = codec::decode::<(Timestamp, K)>(&frame).map_err(|e| {
                    OperatorError::fatal(format!("a timer of `{name}` in the checkpoint is corrupt: {e}"))
                })?;
                Ok((key, time))
            });
            loop {
                let chunk = timers.by_ref().take(MAX_LOAD_KEYS).collect::<OperatorResult<Vec<_>>>()?;
                if chunk.is_empty() {
                    break;
                }
                self.restore_entries(chunk, |resident, key, time| {
                    resident.timers.register(domain, time, key);
                    Ok(())
                })?;
            }
        }
        Ok(())
    }

    /// Reloads the spilled keys of a batch, and reserves memory for their state.
    pub(crate) fn prepare<T>(
        &mut self,
        records: &[T],
        selector: &impl CurrentKey<T, Key = K>,
    ) -> OperatorResult<()> {
        if self.cleanup.is_some() {
            self.spiller.disk.expire(self.clock.now_ms());
        }
        self.spiller.prepare(&mut self.resident, records.len(), |resident, batch_keys| {
            for record in records {
                let (hash, is_in_memory) = selector.locate(record, &resident.keys);
                batch_keys.push(hash, is_in_memory);
            }
        })
    }

    /// Reloads these keys if they are spilled, and reserves memory for their state.
    pub(crate) fn reload<'a>(&mut self, keys: impl ExactSizeIterator<Item = &'a K>) -> OperatorResult<()> {
        self.spiller.prepare(&mut self.resident, keys.len(), |resident, batch_keys| {
            keys.for_each(|key| batch_keys.push(key.key_hash(), resident.keys.contains(key)));
        })
    }

    /// Looks up the keys of records in a [prepared](Self::prepare) batch. The slots are valid until they are
    /// [released](Self::release_all).
    #[inline]
    pub(crate) fn find_all<T>(
        &mut self,
        records: &[T],
        selector: &impl CurrentKey<T, Key = K>,
        key_slots: &mut Vec<KeySlot>,
    ) -> OperatorResult<()> {
        self.clean_up(records.len());

        let ResidentState { keys, states, .. } = &mut self.resident;
        key_slots.clear();
        keys.begin_batch(records.len());
        for record in records {
            key_slots.push(selector.find(record, keys)?);
        }

        if keys.len() > PREFETCH_THRESHOLD_KEYS {
            states.iter().for_each(|state| state.table.prefetch(key_slots));
        }
        Ok(())
    }

    /// Looks up one key, which must not be spilled.
    pub(crate) fn find(&mut self, key: &K) -> OperatorResult<KeySlot> {
        self.clean_up(1);
        self.resident.keys.begin_batch(1);
        self.resident.keys.find(key)
    }

    /// Scopes all states to a key. Returns the stored key and the timers.
    #[inline]
    pub(crate) fn enter(&mut self, key_slot: KeySlot) -> OperatorResult<(&K, &mut Timers<K>)> {
        self.refresh_ttl_clock();
        Ok((self.resident.keys.enter(key_slot)?, &mut self.resident.timers))
    }

    /// Ends the processing of these keys, and removes those that have no state.
    #[inline]
    pub(crate) fn release_all(&mut self, key_slots: &[KeySlot]) {
        self.resident.keys.end_batch(key_slots);
    }

    #[inline]
    fn refresh_ttl_clock(&self) {
        if self.cleanup.is_some() {
            self.resident.keys.slots.now.set(self.clock.now_ms());
        }
    }

    /// Runs the incremental TTL cleanup, which checks a few keys per record.
    fn clean_up(&mut self, records: usize) {
        self.refresh_ttl_clock();
        let (Some(cleanup), ResidentState { keys, states, .. }) = (&mut self.cleanup, &mut self.resident)
        else {
            return;
        };
        let mut remaining = cleanup.keys_per_record.saturating_mul(records);

        // Scan at most 16 buckets per key to check: most buckets may be empty, because the table is sized for
        // its peak key count.
        for _ in 0..remaining.saturating_mul(16).min(keys.bucket_count()) {
            cleanup.bucket = if cleanup.bucket + 1 < keys.bucket_count() { cleanup.bucket + 1 } else { 0 };
            let Some((_, slot)) = keys.entry_in_bucket(cleanup.bucket) else { continue };
            states.iter().for_each(|state| state.table.remove_expired(*slot as usize));
            keys.release(cleanup.bucket);
            remaining -= 1;
            if remaining == 0 {
                break;
            }
        }
    }

    /// Returns a lower bound on the firing time of the next timer of a time domain, in memory or spilled.
    pub(crate) fn next_timer(&self, domain: TimeDomain) -> Option<Timestamp> {
        self.resident.timers.next(domain).into_iter().chain(self.spiller.disk.next_due(domain)).min()
    }

    /// Removes the earliest timer of a time domain that is due at `now`, and reloads its key if it is
    /// spilled.
    pub(crate) fn pop_due(
        &mut self,
        domain: TimeDomain,
        now: Timestamp,
    ) -> OperatorResult<Option<(Timestamp, K)>> {
        self.spiller.reload_due(&mut self.resident, domain, now, |resident| resident.timers.next(domain))?;
        Ok(self.resident.timers.pop_due(domain, now))
    }

    /// Calls `visit` once for each key that has state, with that key as the current key.
    pub(crate) fn visit_all(
        &mut self,
        mut visit: impl FnMut(&K) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        let mut visit = |this: &mut Self, keys: &[K]| {
            this.reload(keys.iter())?;
            keys.iter().try_for_each(|key| {
                let key_slot = this.find(key)?;
                visit(this.enter(key_slot)?.0)?;
                this.release_all(&[key_slot]);
                Ok::<_, OperatorError>(())
            })
        };

        let spilled_rows = self.spiller.disk.rows();
        let chunk_size = self.spiller.max_load_keys();
        let in_memory: Vec<K> = self.resident.keys.iter().map(|(key, _)| key.clone()).collect();
        in_memory.chunks(chunk_size).try_for_each(|keys| visit(self, keys))?;
        drop(in_memory);

        // `keys[address_start..]` share the spill address of the last row, so only they are checked for
        // duplicates.
        let mut keys = Vec::new();
        let mut address_start = 0;
        let mut last_address = None;
        spilled_rows.read(|address, row| {
            if last_address.replace(address) != Some(address) {
                if keys.len() >= chunk_size {
                    visit(self, &std::mem::take(&mut keys))?;
                }
                address_start = keys.len();
            }
            if let (FIRST_USER_STATE_NUMBER.., entry) = split_row(row)? {
                let key = decode_key::<K>(entry)?;
                if !keys[address_start..].contains(&key) {
                    keys.push(key);
                }
            }
            Ok(())
        })?;
        visit(self, &keys)
    }

    /// Takes a snapshot, after spilling if memory is short: other operators may need the memory even while
    /// this one receives no records.
    pub(crate) fn spill_and_snapshot(&mut self) -> OperatorResult<SnapshotFn> {
        self.refresh_ttl_clock();
        self.spiller.reserve(&mut self.resident, 0)?;
        Ok(self.snapshot())
    }

    /// Captures all states and timers for a checkpoint.
    pub fn snapshot(&self) -> SnapshotFn {
        self.refresh_ttl_clock();
        let in_memory = self.resident.snapshot();
        let on_disk = self.spiller.disk.capture(self.resident.checkpoint_writers());
        Box::new(move |writer| {
            in_memory(writer)?;
            on_disk(writer)
        })
    }
}
