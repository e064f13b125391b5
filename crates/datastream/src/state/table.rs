//! The values of one state, indexed by slot.
//!
//! Invariant: with a TTL each value has a last-access timestamp ("stamp"). Without a TTL there are no stamps.

use std::any::Any;
use std::cell::{Ref, RefCell, RefMut};
use std::rc::Rc;

use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::data::codec::Codec;
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use crate::Data;
use crate::key::Key;
use crate::state::column::Column;
use crate::state::layout::StateDecoder;
use crate::state::migration::Migration;
use crate::state::slots::{KeySlot, Keys, Slots};
use crate::state::spill::{
    ExpiryFilter, NEVER_EXPIRES, Slot, SlotMoves, SpillBatch, StateColumn, decode, heap_bytes,
};
use crate::state::ttl::{
    Expiry, ExpiryGranularity, StateTtlConfig, StateVisibility, UpdateType, WholeValueExpiry,
};

/// The values of one keyed state, indexed by key slot. The state's handle and the backend share the table.
pub(crate) struct Table<V, L: ExpiryGranularity<V> = WholeValueExpiry> {
    values: RefCell<Column<Option<V>>>,
    slots: Rc<Slots>,
    ttl: Option<StateTtlConfig>,
    stamps: RefCell<Column<L::Stamps>>,
}

/// The TTL context of an update: the value's timestamps, the current time and the TTL configuration. `None`
/// if the state has no TTL.
pub(crate) type TtlUpdate<'a, S> = Option<(&'a mut S, Expiry, StateTtlConfig)>;

impl<V, L: ExpiryGranularity<V>> Table<V, L> {
    pub(crate) fn new(slots: Rc<Slots>, ttl: Option<StateTtlConfig>) -> Self {
        Self { values: RefCell::default(), slots, ttl, stamps: RefCell::default() }
    }

    /// Inherits the values and TTL timestamps of `before`, a table with the same key slots.
    pub(crate) fn take_from(&self, before: &Self) {
        self.values.swap(&before.values);
        self.stamps.swap(&before.stamps);
    }

    /// Returns the TTL configuration, or `None` if values never expire.
    pub(crate) fn ttl(&self) -> Option<&StateTtlConfig> {
        self.ttl.as_ref()
    }

    /// Borrows the current key's value without checking its TTL.
    pub(crate) fn peek(&self) -> Option<Ref<'_, V>> {
        let slot = self.slots.current();
        Ref::filter_map(self.values.borrow(), |values| values.get(slot)?.as_ref()).ok()
    }

    /// Borrows the current key's value, after applying its TTL.
    #[inline]
    pub(crate) fn get(&self) -> Option<Ref<'_, V>> {
        self.apply_ttl(false);
        self.peek()
    }

    /// Mutably borrows the current key's value.
    #[inline]
    pub(crate) fn get_mut(&self) -> Option<RefMut<'_, V>> {
        self.apply_ttl(true);
        let slot = self.slots.current();
        RefMut::filter_map(self.values.borrow_mut(), |values| values.get_mut(slot)?.as_mut()).ok()
    }

    /// Mutably borrows the current key's value, after inserting the result of `make` if there is none.
    #[inline]
    pub(crate) fn get_or_insert_with(&self, make: impl FnOnce() -> V) -> RefMut<'_, V> {
        self.apply_ttl(true);
        let slot = self.slots.current();
        RefMut::map(self.values.borrow_mut(), |values| {
            values.get_or_default(slot).get_or_insert_with(|| {
                self.slots.value_added(slot);
                let value = make();
                self.stamp(slot, &value);
                value
            })
        })
    }

    /// Updates the current key's value and TTL timestamps without checking for expiry. Returns `None` if the
    /// key has no value.
    pub(crate) fn update<R>(&self, update: impl FnOnce(&mut V, TtlUpdate<'_, L::Stamps>) -> R) -> Option<R> {
        let slot = self.slots.current();
        let mut values = self.values.borrow_mut();
        let value = values.get_mut(slot)?.as_mut()?;
        let mut stamps = self.stamps.borrow_mut();
        let ttl_update = self.ttl.and_then(|ttl| {
            let expiry = Expiry::new(&ttl, self.slots.now());
            Some((stamps.get_mut(slot)?, expiry, ttl))
        });
        Some(update(value, ttl_update))
    }

    pub(crate) fn set(&self, value: V) {
        let slot = self.slots.current();
        self.stamp(slot, &value);
        self.put(slot, value);
    }

    fn put(&self, slot: Slot, value: V) {
        if self.values.borrow_mut().get_or_default(slot).replace(value).is_none() {
            self.slots.value_added(slot);
        }
    }

    /// Sets the TTL timestamps of the value at `slot` to the current time, if the state has a TTL.
    #[inline]
    fn stamp(&self, slot: Slot, value: &V) {
        if self.ttl.is_some() {
            self.put_stamps(slot, L::stamp(value, self.slots.now()));
        }
    }

    fn put_stamps(&self, slot: Slot, new_stamps: L::Stamps) {
        *self.stamps.borrow_mut().get_or_default(slot) = new_stamps;
    }

    pub(crate) fn take(&self) -> Option<V> {
        self.apply_ttl(false);
        let slot = self.slots.current();
        let value = self.values.borrow_mut().get_mut(slot).and_then(Option::take);
        if value.is_some() {
            self.slots.value_removed(slot);
        }
        value
    }

    /// Applies the TTL on a read or write of the current key: removes expired data and refreshes the rest, as
    /// configured.
    #[inline]
    fn apply_ttl(&self, is_write: bool) {
        if let Some(ttl) = &self.ttl {
            self.expire_and_refresh(ttl, is_write);
        }
    }

    fn expire_and_refresh(&self, ttl: &StateTtlConfig, is_write: bool) {
        let slot = self.slots.current();
        if ttl.visibility == StateVisibility::NeverReturnExpired {
            self.expire(slot, ttl);
        }

        if !is_write && ttl.update_type == UpdateType::OnCreateAndWrite {
            return;
        }
        // Skip a value that the user function still borrows: its TTL has already been checked.
        let Ok(values) = self.values.try_borrow() else { return };
        let Some(Some(value)) = values.get(slot) else { return };
        let now = self.slots.now();
        if is_write {
            self.stamp(slot, value);
        } else if let Some(stamps) = self.stamps.borrow_mut().get_mut(slot) {
            L::renew(stamps, Expiry::new(ttl, now));
        }
    }

    /// Removes the expired parts of the value at `slot`.
    fn expire(&self, slot: Slot, ttl: &StateTtlConfig) {
        // Skip a value that the user function still borrows: its TTL has already been checked.
        let Ok(mut values) = self.values.try_borrow_mut() else { return };
        let Some(stored) = values.get_mut(slot) else { return };
        let mut stamps = self.stamps.borrow_mut();
        if let (Some(value), Some(stamps)) = (stored.as_mut(), stamps.get_mut(slot))
            && L::expire(value, stamps, Expiry::new(ttl, self.slots.now()))
        {
            *stored = None;
            *stamps = L::Stamps::default();
            self.slots.value_removed(slot);
        }
    }
}

/// The settings for restoring one state from a checkpoint.
pub(crate) struct RestoreSettings<'a> {
    pub(crate) name: &'a str,
    pub(crate) decoder: &'a StateDecoder,
    /// Converts the stored values, if they have an old type.
    pub(crate) migration: Option<&'a Migration>,
}

/// A restored value with its TTL timestamps, which are `None` if none were stored or the TTL restarts.
pub(crate) type Restored<V, L> = (V, Option<<L as ExpiryGranularity<V>>::Stamps>);

impl<V: Data, L: ExpiryGranularity<V>> Table<V, L> {
    /// Decodes the keys and values of one checkpoint frame.
    pub(crate) fn entries<K: Key>(
        &self,
        frame: &[u8],
        settings: &RestoreSettings<'_>,
    ) -> OperatorResult<Vec<(K, Restored<V, L>)>> {
        if let Some(migration) = settings.migration {
            let mut entries = Vec::new();
            migration.decode_entries::<K, L::Stamps>(
                settings.name,
                frame,
                self.ttl.is_some(),
                |key, value| {
                    let value = L::downcast_migrated(value)
                        .ok_or_else(|| migration.type_mismatch_error::<V>(settings.name))?;
                    entries.push((key, (value, None)));
                    Ok(())
                },
            )?;
            return Ok(entries);
        }

        if self.ttl.is_none() {
            let entries = settings.decoder.read_list::<(K, V)>(settings.name, frame)?;
            return Ok(entries.into_iter().map(|(key, value)| (key, (value, None))).collect());
        }
        let entries = settings.decoder.read_list::<(K, V, L::Stamps)>(settings.name, frame)?;
        Ok(entries.into_iter().map(|(key, value, stamps)| (key, (value, Some(stamps)))).collect())
    }

    /// Stores a restored value at `slot`.
    pub(crate) fn restore(&self, slot: Slot, (value, stamps): Restored<V, L>) {
        match stamps {
            Some(stamps) => self.put_stamps(slot, stamps),
            None => self.stamp(slot, &value),
        }
        self.put(slot, value);
    }
}

/// A type-erased state table. An entry consists of a key, its value, and the value's TTL timestamps if the
/// state has a TTL.
pub(crate) trait AnyTable<K> {
    /// Returns the table for downcasting.
    fn as_any(&self) -> &dyn Any;

    /// Moves the values of a divided segment to their new slots, and drops those that have none.
    fn divide(&self, segment: usize, new_segment: usize, moves: &SlotMoves);

    /// Prefetches the values of these keys into the CPU cache.
    fn prefetch(&self, keys: &[KeySlot]);

    /// The latest TTL timestamp that has expired, if the state has a TTL.
    fn expired_until(&self) -> Option<Timestamp>;

    /// Removes the expired parts of the value at `slot`.
    fn remove_expired(&self, slot: Slot);

    /// Returns the size of a segment with `slot_count` slots, excluding the heap use of its values.
    fn memory_bytes(&self, segment: usize, slot_count: usize) -> usize;

    /// Whether values of this type may own heap memory.
    fn has_heap(&self) -> bool;

    /// Estimates the heap use of the value at `slot`.
    fn heap_bytes(&self, slot: Slot) -> usize;

    /// Returns the codec of the table's entries.
    fn codec(&self) -> &'static Codec;

    /// Serializes the entry of a key, under its spill address.
    fn write(
        &self,
        key: &K,
        slot: Slot,
        address: u64,
        column: &StateColumn<'_>,
        batch: &mut SpillBatch,
    ) -> OperatorResult<()>;

    /// Reloads a spilled entry.
    fn read(&self, keys: &mut Keys<K>, entry: &[u8]) -> OperatorResult<()>;

    /// Returns a filter that removes the expired parts of an entry, if the state has a TTL.
    fn expiry_filter(&self) -> Option<ExpiryFilter>;
}

impl<K: Key, V: Data, L: ExpiryGranularity<V>> AnyTable<K> for Table<V, L> {
    fn as_any(&self) -> &dyn Any {
        self
    }

    fn divide(&self, segment: usize, new_segment: usize, moves: &SlotMoves) {
        self.values.borrow_mut().divide(segment, new_segment, moves);
        self.stamps.borrow_mut().divide(segment, new_segment, moves);
    }

    fn prefetch(&self, keys: &[KeySlot]) {
        let values = self.values.borrow();
        let has_value = |key: &KeySlot| usize::from(values.get(key.slot).is_some_and(Option::is_some));
        std::hint::black_box(keys.iter().map(has_value).sum::<usize>());
    }

    fn expired_until(&self) -> Option<Timestamp> {
        let now = self.slots.now();
        Some(now.saturating_sub(Expiry::new(self.ttl.as_ref()?, now).ttl_ms))
    }

    fn remove_expired(&self, slot: Slot) {
        if let Some(ttl) = &self.ttl {
            self.expire(slot, ttl);
        }
    }

    fn memory_bytes(&self, segment: usize, slot_count: usize) -> usize {
        self.values.borrow().memory_bytes(segment, slot_count)
            + self.stamps.borrow().memory_bytes(segment, slot_count)
    }

    fn has_heap(&self) -> bool {
        std::mem::needs_drop::<V>()
    }

    fn heap_bytes(&self, slot: Slot) -> usize {
        self.values.borrow().get(slot).map_or(0, heap_bytes)
            + self.stamps.borrow().get(slot).map_or(0, heap_bytes)
    }

    fn codec(&self) -> &'static Codec {
        if self.ttl.is_some() { Codec::of::<(K, V, L::Stamps)>() } else { Codec::of::<(K, V)>() }
    }

    fn write(
        &self,
        key: &K,
        slot: Slot,
        address: u64,
        column: &StateColumn<'_>,
        batch: &mut SpillBatch,
    ) -> OperatorResult<()> {
        let values = self.values.borrow();
        let Some(Some(value)) = values.get(slot) else { return Ok(()) };
        let stamps = self.stamps.borrow();
        debug_assert_eq!(stamps.get(slot).is_some(), self.ttl.is_some());
        let Some(stamps) = stamps.get(slot) else {
            return batch.push(column, address, NEVER_EXPIRES, &(key, value));
        };
        batch.push(column, address, L::latest_stamp(stamps), &(key, value, stamps))
    }

    fn read(&self, keys: &mut Keys<K>, entry: &[u8]) -> OperatorResult<()> {
        let (key, restored) = match self.ttl {
            None => decode::<(K, V)>(entry).map(|(key, value)| (key, (value, None)))?,
            Some(_) => {
                decode::<(K, V, L::Stamps)>(entry).map(|(key, value, stamps)| (key, (value, Some(stamps))))?
            }
        };
        keys.put(&key, |slot, _| self.restore(slot, restored))
    }

    fn expiry_filter(&self) -> Option<ExpiryFilter> {
        let expiry = Expiry::new(self.ttl.as_ref()?, self.slots.now());
        let codec = AnyTable::<K>::codec(self);
        Some(Box::new(move |entry| {
            let mut entry = decode::<(K, V, L::Stamps)>(entry)?;
            let mut bytes = Vec::new();
            if L::expire(&mut entry.1, &mut entry.2, expiry) {
                return Ok(None);
            }
            codec.encode(&entry, &mut bytes).map_err(OperatorError::fatal)?;
            Ok(Some(bytes))
        }))
    }
}
