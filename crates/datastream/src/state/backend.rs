//! The keyed state backend: the states and timers of one subtask, whether in memory, spilled to disk, or
//! still in the restored checkpoint.

use std::borrow::Borrow;
use std::hash::Hash;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::base::time::{Clock, Timestamp};
use streamkeeper_dataflow::data::key_group::key_group;
use streamkeeper_dataflow::snapshot::state::{RestoredState, SnapshotFn, StateKind};
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::layout::Layout;
use super::migration::{self};
use super::resident::{FIRST_USER_STATE_NUMBER, NamedState, ResidentState};
use super::schema::Schema;
use super::slots::{KeySlot, Keys};
use super::spill::{
    Division, KeyedRestore, MAX_LOAD_KEYS, Spillable, Spiller, TimerIndexNames, decode_key, read_ahead,
};
use super::table::{RestoreSettings, Table};
use super::timers::{TIMER_FINGERPRINT, TimeDomain, Timers};
use super::ttl::{ExpiryGranularity, StateDescriptor};
use crate::Data;
use crate::current_key::CurrentKey;
use crate::key::Key;

/// The key count above which values are prefetched. With fewer keys, the values fit in the CPU cache.
const PREFETCH_THRESHOLD_KEYS: usize = 1 << 14;

const TIMER_INDEXES: TimerIndexNames = ["$event-timer-index", "$processing-timer-index"];

/// The keyed state of one operator in one subtask. Functions access it through handles such as
/// [`ValueState`](super::ValueState).
pub struct StateBackend<K> {
    resident: ResidentState<K>,
    spiller: Spiller,
    restore: KeyedRestore,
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
    /// The segment and bucket that were checked last.
    segment: usize,
    bucket: usize,
}

impl<K: Key + Sync> StateBackend<K> {
    /// Creates a backend for the key groups of `context`. States are restored from `context` when they are
    /// registered.
    pub fn new(context: &OperatorContext) -> Self {
        Self {
            resident: ResidentState { keys: Keys::new(context), states: Vec::new() },
            spiller: Spiller::new(context),
            restore: KeyedRestore::new(context),
            clock: context.clock.clone(),
            cleanup: None,
            current: None,
        }
    }

    /// Hands the backend over to a rescaled subtask, and drops the keys outside the key groups that `context`
    /// retains. The states must be registered again.
    pub fn reassign(mut self, context: &OperatorContext) -> Self {
        if let Some(kept) = context.keeps_of(&self.resident.keys.key_groups) {
            for segment in 0..self.resident.segment_count() {
                self.resident.divide(segment, &Division::retaining(&|hash| kept.keeps(hash)));
            }
        }
        self.spiller.reassign(context);
        self.resident.keys.key_groups = context.key_groups.clone();
        self.resident.states.iter_mut().for_each(|state| state.is_declared = false);
        let restore = KeyedRestore::new(context);
        let clock = context.clock.clone();
        Self { restore, clock, cleanup: None, current: None, ..self }
    }

    /// Like [`Self::reassign`], and also drops the spilled keys outside the retained key groups. The public
    /// method can skip that step: only this crate can register states and timers, so only its backends spill.
    pub(crate) fn reassign_with_spilled(mut self, context: &OperatorContext) -> OperatorResult<Self> {
        if let Some(kept) = context.keeps_of(&self.resident.keys.key_groups) {
            self.spiller.disk.retain(&mut self.resident, kept.groups())?;
            self.resident.keys.key_groups = kept.groups().clone();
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
        let key_slot = self.resident.keys.find_and_retain(&key.to_owned())?;
        self.current = Some(key_slot);
        Ok(self.resident.keys.enter(key_slot)?.0)
    }

    /// Ends the processing of the current key, and removes the key if no state has a value for it.
    pub fn release(&mut self) {
        if let Some(key_slot) = self.current.take() {
            self.resident.keys.release(key_slot);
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

        let number = FIRST_USER_STATE_NUMBER + existing.unwrap_or(self.resident.states.len() - 1);
        let Self { resident, spiller, restore, .. } = self;
        let stored_layout_text = restore.restored.written_as(&name, StateKind::Keyed);
        let migration = migration::select::<V>(&name, &migrations, stored_layout_text, key_layout.text())?;
        let decoder = match migration {
            Some(migration) => key_layout.literal(migration.from()).exact_decoder(&restore.restored),
            None => {
                layout.decoder(&restore.restored, (name.as_str(), StateKind::Keyed), |[key, value]| {
                    let stamps = L::stamps_schema(&value);
                    if ttl.is_some() {
                        Schema::tuple([key, value, stamps])
                    } else {
                        Schema::tuple([key, value])
                    }
                })?
            }
        };

        let settings = RestoreSettings { name: &name, decoder: &decoder, migration };
        let can_adopt = match (migration, ttl) {
            (Some(_), _) => false,
            (None, Some(_)) => restore.can_adopt::<(K, V, L::Stamps)>(&name, &decoder)?,
            (None, None) => restore.can_adopt::<(K, V)>(&name, &decoder)?,
        };
        if can_adopt {
            restore.adopt(&mut spiller.disk, resident, number, &name, decoder.stored_layout())?;
            return Ok(table);
        }

        for frame in restore.frames(&name, decoder.stored_layout())? {
            let entries = table.entries::<K>(&frame?.1, &settings)?;
            spiller.restore_entries(
                resident,
                entries,
                |(key, _)| key.key_hash(),
                |resident, (key, entry)| resident.keys.put(&key, |slot, _| table.restore(slot, entry)),
            )?;
        }
        Ok(table)
    }

    /// Ends the registration of states, and frees the restored checkpoint data.
    ///
    /// # Errors
    /// Fails if a state from before [`Self::reassign`] was not registered again. A restart recovers from
    /// that.
    pub fn opened(&mut self) -> OperatorResult<()> {
        self.restore.restored = RestoredState::default();
        if let Some(NamedState { name, .. }) = self.resident.states.iter().find(|state| !state.is_declared) {
            return Err(OperatorError::recoverable(format!(
                "state `{name}` was declared before rescaling, but not afterwards; `open` must declare the same states in every subtask"
            )));
        }
        Ok(())
    }

    /// Like [`Self::opened`], and also restores the timers of the checkpoint.
    pub(crate) fn finish_open_with_timers(&mut self) -> OperatorResult<()> {
        let mut is_lazy = false;
        for domain in TimeDomain::BOTH {
            is_lazy |= self.restore.is_lazy(domain.state_name(), TIMER_FINGERPRINT)?;
        }
        if is_lazy {
            self.adopt_timers()?;
        } else {
            TimeDomain::BOTH.into_iter().try_for_each(|domain| self.load_timers(domain))?;
        }
        self.opened()
    }

    fn adopt_timers(&mut self) -> OperatorResult<()> {
        let Self { resident, spiller, restore, .. } = self;
        for domain in TimeDomain::BOTH {
            restore.adopt(
                &mut spiller.disk,
                resident,
                domain as usize,
                domain.state_name(),
                TIMER_FINGERPRINT,
            )?;
        }
        restore.adopt_timer_indexes(&mut spiller.disk, TIMER_INDEXES)
    }

    fn load_timers(&mut self, domain: TimeDomain) -> OperatorResult<()> {
        let Self { resident, spiller, restore, .. } = self;
        let name = domain.state_name();
        let decoder = Layout::default().exact_decoder(&restore.restored);
        let mut load = |timers: Vec<(Timestamp, K)>| {
            spiller.restore_entries(
                resident,
                timers,
                |(_, key)| key.key_hash(),
                |resident, (time, key)| {
                    resident.keys.put(&key, |_, timers| timers.register(domain, time, &key))
                },
            )
        };
        for frame in restore.file_frames(name, TIMER_FINGERPRINT)? {
            load(decoder.read_list(name, &frame?.1)?)?;
        }

        // A full snapshot has a frame for each timer.
        let mut timers = restore
            .restored
            .keyed(name, TIMER_FINGERPRINT)?
            .map(|frame| decoder.read(name, &frame?.1))
            .peekable();
        while timers.peek().is_some() {
            load(timers.by_ref().take(MAX_LOAD_KEYS).collect::<OperatorResult<_>>()?)?;
        }
        Ok(())
    }

    /// Reloads the spilled keys of a batch, and reserves memory for their state.
    pub(crate) fn prepare<T>(
        &mut self,
        records: &[T],
        selector: &impl CurrentKey<T, Key = K>,
    ) -> OperatorResult<()> {
        self.expire_stored();
        self.spiller.prepare(&mut self.resident, records.iter().map(|record| selector.hash_of(record)))
    }

    /// Reloads these keys if they are spilled, and reserves memory for their state.
    pub(crate) fn reload<'a>(&mut self, keys: impl ExactSizeIterator<Item = &'a K>) -> OperatorResult<()> {
        self.spiller.prepare(&mut self.resident, keys.map(K::key_hash))
    }

    /// Hides the expired entries in the runs. The TTL cleanup therefore writes no deletions.
    fn expire_stored(&mut self) {
        self.refresh_ttl_clock();
        for (number, state) in (FIRST_USER_STATE_NUMBER..).zip(&self.resident.states) {
            if let Some(stamp) = state.table.expired_until() {
                self.spiller.disk.expire(number, stamp);
            }
        }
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

        let ResidentState { keys, states } = &mut self.resident;
        key_slots.clear();
        keys.begin_batch(records.len());
        let hashes = records.iter().map(|record| selector.hash_of(record));
        read_ahead(hashes, keys.segments.len(), |segment| &keys.segments[segment].index);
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
    #[inline(always)]
    pub(crate) fn enter(&mut self, key_slot: KeySlot) -> OperatorResult<(&K, &mut Timers<K>)> {
        self.refresh_ttl_clock();
        self.resident.keys.enter(key_slot)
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
        let (Some(cleanup), ResidentState { keys, states }) = (&mut self.cleanup, &mut self.resident) else {
            return;
        };
        let mut remaining = cleanup.keys_per_record.saturating_mul(records);

        // Scan at most 16 buckets per key to check: most buckets may be empty, because the table is sized for
        // its peak key count.
        let bucket_count = |keys: &Keys<K>, segment: usize| keys.segments[segment].index.bucket_count();
        let all_buckets = bucket_count(keys, cleanup.segment) * keys.segments.len();
        for _ in 0..remaining.saturating_mul(16).min(all_buckets) {
            cleanup.bucket += 1;
            if cleanup.bucket >= bucket_count(keys, cleanup.segment) {
                cleanup.segment = (cleanup.segment + 1) % keys.segments.len();
                cleanup.bucket = 0;
            }

            let Some((_, key_slot)) = keys.in_bucket(cleanup.segment, cleanup.bucket) else { continue };
            states.iter().for_each(|state| state.table.remove_expired(key_slot.slot));
            keys.release(key_slot);
            remaining -= 1;
            if remaining == 0 {
                break;
            }
        }
    }

    /// Returns a lower bound on the firing time of the next timer of a time domain, in memory or spilled.
    pub(crate) fn next_timer(&self, domain: TimeDomain) -> Option<Timestamp> {
        self.resident.keys.timers.next(domain).into_iter().chain(self.spiller.next_due(domain)).min()
    }

    /// The time at which [`Self::continue_maintenance`] has work, if it has any.
    pub(crate) fn next_maintenance(&self) -> Option<Timestamp> {
        self.spiller.next_maintenance()
    }

    /// Takes a step of the maintenance that must go on without input.
    pub(crate) fn continue_maintenance(&mut self, now_ms: Timestamp) -> OperatorResult<()> {
        self.spiller.continue_maintenance(&mut self.resident, now_ms)
    }

    /// Removes the earliest timer of a time domain that is due at `now`, and looks up its key. The caller must
    /// [enter](Self::enter) the key, which records the change, and then [release](Self::release_all) it.
    pub(crate) fn pop_due(
        &mut self,
        domain: TimeDomain,
        now: Timestamp,
    ) -> OperatorResult<Option<(Timestamp, KeySlot)>> {
        self.spiller
            .reload_due(&mut self.resident, domain, now, |resident| resident.keys.timers.next(domain))?;
        let Some((time, key)) = self.resident.keys.timers.pop_due(domain, now) else { return Ok(None) };

        let key_slot = self.find(&key)?;
        self.resident.keys.timers.remove_from_slot(key_slot.slot, domain, time);
        Ok(Some((time, key_slot)))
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

        let chunk_size = self.spiller.max_load_keys();
        if !self.spiller.disk.has_spilled_keys() {
            let with_state =
                self.resident.keys.iter().filter(|(_, slot)| self.resident.keys.slots.has_value(*slot));
            let keys: Vec<K> = with_state.map(|(key, _)| key.clone()).collect();
            return keys.chunks(chunk_size).try_for_each(|keys| visit(self, keys));
        }

        let mut stored = self.spiller.disk.scan_all(&mut self.resident, FIRST_USER_STATE_NUMBER)?;
        while !stored.is_done() {
            let mut keys = stored.next_decoded(decode_key::<K>)?;
            keys.sort_unstable();
            keys.dedup();
            keys.chunks(chunk_size).try_for_each(|keys| visit(self, keys))?;
        }
        Ok(())
    }

    /// Takes a snapshot of all states and timers, after spilling if memory is short.
    pub(crate) fn spill_and_snapshot(&mut self) -> OperatorResult<SnapshotFn> {
        self.expire_stored();
        let writers = self.resident.checkpoint_writers();
        self.spiller.snapshot(&mut self.resident, writers, Some(TIMER_INDEXES))
    }

    /// Captures a backend that a program has created itself. The snapshot is empty, because only the operators of
    /// this crate can register states and timers.
    pub fn snapshot(&self) -> SnapshotFn {
        debug_assert!(self.resident.states.is_empty(), "an operator uses `spill_and_snapshot`");
        Box::new(|_| Ok(()))
    }
}
