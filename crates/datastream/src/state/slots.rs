//! The index from in-memory keys to their slots. A slot is the key's position in each state's value column.
//!
//! Keys are looked up in batches, before the function runs for any of them, so that their cache misses
//! overlap. Invariant: no key moves or is removed between [`Keys::begin_batch`] and [`Keys::end_batch`].

use std::borrow::Borrow;
use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::rc::Rc;

use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::data::key_group::key_group;
use streamkeeper_dataflow::spill::memory::vector_bytes;
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::column::Column;
use super::spill::{Changes, Division, InlineKeys, KeyTable, Probe, Slot, SlotMoves};
use super::timers::Timers;
use crate::key::{Key, KeyHash};

/// The number of keys looked up together. It is small enough that their data is still in the CPU cache when
/// their records are processed.
pub(crate) const LOOKUP_BATCH_KEYS: usize = 256;

/// Tracks which slots hold state values, and the slot of the current key. Shared by all states of a backend.
#[derive(Default)]
pub(crate) struct Slots {
    current: Cell<Slot>,
    /// How many states have a value at each slot.
    value_counts: RefCell<Column<u32>>,
    /// Whether some slot may have lost its last value.
    is_any_empty: Cell<bool>,
    /// The current processing time, maintained only if a state has a TTL.
    pub(super) now: Cell<Timestamp>,
}

impl Slots {
    #[inline]
    pub(crate) fn now(&self) -> Timestamp {
        self.now.get()
    }

    #[inline]
    pub(crate) fn current(&self) -> Slot {
        self.current.get()
    }

    #[inline]
    pub(crate) fn value_added(&self, slot: Slot) {
        *self.value_counts.borrow_mut().get_or_default(slot) += 1;
    }

    #[inline]
    pub(crate) fn value_removed(&self, slot: Slot) {
        *self.value_counts.borrow_mut().get_or_default(slot) -= 1;
        self.is_any_empty.set(true);
    }

    #[inline]
    pub(super) fn has_value(&self, slot: Slot) -> bool {
        self.value_counts.borrow().get(slot).is_some_and(|count| *count > 0)
    }
}

/// The hash bucket and the state slot of a key.
#[derive(Debug, Clone, Copy)]
pub struct KeySlot {
    pub(super) bucket: usize,
    pub(super) slot: Slot,
}

/// The keys of one segment.
pub(super) struct KeySegment<K> {
    /// The keys, each with the index of its slot.
    pub(super) index: KeyTable<(K, u32)>,
    slot_count: u32,
    free_slots: Vec<u32>,
    pub(super) changes: Changes,
}

impl<K> KeySegment<K> {
    /// Creates a segment whose slots will be used by the first `slot_count` keys of `index`.
    fn new(index: KeyTable<(K, u32)>, slot_count: usize) -> Self {
        Self { index, slot_count: slot_count as u32, free_slots: Vec::new(), changes: Changes::default() }
    }

    /// Returns the slot count after adding `additional` keys.
    pub(super) fn slot_count_after(&self, additional: usize) -> usize {
        self.slot_count as usize + additional.saturating_sub(self.free_slots.len())
    }
}

/// The in-memory keys of one subtask, with their timers.
pub struct Keys<K> {
    pub(super) segments: Vec<KeySegment<K>>,
    len: usize,
    pub(super) slots: Rc<Slots>,
    pub(super) timers: Timers<K>,
    /// The keys that were added since [`Keys::begin_batch`].
    added: Vec<KeySlot>,
    /// If there are several segments, those that may lack room for a whole batch.
    grown_segments: Vec<usize>,
    pub(super) key_groups: Range<u16>,
    pub(super) max_parallelism: u16,
}

impl<K: Key> Keys<K> {
    pub(super) fn new(context: &OperatorContext) -> Self {
        Self {
            segments: vec![KeySegment::new(KeyTable::default(), 0)],
            len: 0,
            slots: Rc::default(),
            timers: Timers::new(context.max_parallelism),
            added: Vec::new(),
            grown_segments: Vec::new(),
            key_groups: context.key_groups.clone(),
            max_parallelism: context.max_parallelism,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Iterates over the keys, each with its slot.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&K, Slot)> {
        self.segments.iter().enumerate().flat_map(|(number, segment)| {
            segment.index.iter().map(move |(key, index)| (key, Slot::new(number, *index)))
        })
    }

    /// Returns the key in a bucket of a segment, if there is one.
    pub(super) fn in_bucket(&self, segment: usize, bucket: usize) -> Option<(&K, KeySlot)> {
        let (key, index) = self.segments[segment].index.get(bucket)?;
        Some((key, KeySlot { bucket, slot: Slot::new(segment, *index) }))
    }

    /// Returns the memory use of a segment after adding `additional` keys to it.
    pub(super) fn memory_bytes(&self, segment: usize, additional: usize) -> usize {
        let KeySegment { index, free_slots, changes, .. } = &self.segments[segment];
        let slot_count = self.segments[segment].slot_count_after(additional);
        index.memory_bytes(additional)
            + self.slots.value_counts.borrow().memory_bytes(segment, slot_count)
            + self.timers.slot_bytes(segment, slot_count)
            + vector_bytes(free_slots, 0)
            + changes.memory_bytes()
    }

    /// Starts a batch of up to `key_count` lookups, and reserves capacity for them.
    #[inline]
    pub(super) fn begin_batch(&mut self, key_count: usize) {
        debug_assert!(key_count <= LOOKUP_BATCH_KEYS);
        if let [only] = &mut self.segments[..] {
            only.index.reserve(key_count, &InlineKeys);
        }
        while let Some(segment) = self.grown_segments.pop() {
            self.segments[segment].index.reserve(LOOKUP_BATCH_KEYS, &InlineKeys);
        }
    }

    /// Looks up a key, and inserts it if it is missing.
    ///
    /// # Errors
    /// Fails if the key is new and this subtask does not own its key group.
    #[inline(always)]
    pub(crate) fn find<Q>(&mut self, key: &Q) -> OperatorResult<KeySlot>
    where
        K: Borrow<Q>,
        Q: ?Sized + KeyHash + ToOwned<Owned = K>,
    {
        let mut probe = Probe::new(key);
        let segment = probe.segment(self.segments.len());
        match self.segments[segment].index.find(&mut probe, &InlineKeys) {
            Some((bucket, (_, index))) => Ok(KeySlot { bucket, slot: Slot::new(segment, *index) }),
            None => self.add(segment, key.to_owned()),
        }
    }

    #[inline(never)]
    fn add(&mut self, segment: usize, key: K) -> OperatorResult<KeySlot> {
        self.check_owned(key_group(key.key_hash(), self.max_parallelism))?;
        let KeySegment { index, slot_count, free_slots, .. } = &mut self.segments[segment];
        let slot = free_slots.pop().unwrap_or_else(|| std::mem::replace(slot_count, *slot_count + 1));
        let key_slot =
            KeySlot { bucket: index.insert((key, slot), &InlineKeys), slot: Slot::new(segment, slot) };

        self.len += 1;
        self.added.push(key_slot);
        self.note_growth(segment);
        Ok(key_slot)
    }

    fn note_growth(&mut self, segment: usize) {
        if self.segments.len() > 1 {
            self.grown_segments.push(segment);
        }
    }

    /// Looks up or inserts a single key, outside a batch. A new key stays in the index until it is
    /// [released](Self::release).
    pub(super) fn find_and_retain(&mut self, key: &K) -> OperatorResult<KeySlot> {
        self.begin_batch(1);
        let key_slot = self.find(key)?;
        self.added.clear();
        Ok(key_slot)
    }

    pub(super) fn check_owned(&self, key_group: u16) -> OperatorResult<()> {
        if self.key_groups.contains(&key_group) {
            return Ok(());
        }
        Err(OperatorError::fatal(format!(
            "key group {key_group} is not owned by this subtask; check that the key selector and the key's hash are \
             deterministic"
        )))
    }

    /// Looks up or inserts a key, and calls `put` with its slot to store values or timers.
    pub(super) fn put(&mut self, key: &K, put: impl FnOnce(Slot, &mut Timers<K>)) -> OperatorResult<()> {
        self.begin_batch(1);
        let slot = self.find(key)?.slot;
        self.timers.scope_to(slot);
        put(slot, &mut self.timers);
        self.end_batch(&[]);
        Ok(())
    }

    /// Scopes all states and the timers to a key, which then counts as changed. Returns the stored key.
    #[inline(always)]
    pub(super) fn enter(&mut self, key_slot: KeySlot) -> OperatorResult<(&K, &mut Timers<K>)> {
        let KeySlot { bucket, slot } = key_slot;
        self.slots.current.set(slot);
        self.timers.scope_to(slot);

        let KeySegment { index, changes, .. } = &mut self.segments[slot.segment()];
        let (key, _) = index.get(bucket).ok_or_else(|| {
            OperatorError::fatal("internal error: a key was removed while its records were being processed")
        })?;
        changes.note(slot.index() as usize, || key.key_hash());
        Ok((key, &mut self.timers))
    }

    /// Ends a batch of lookups, and removes those of its keys that have neither state nor timers.
    #[inline]
    pub(super) fn end_batch(&mut self, key_slots: &[KeySlot]) {
        let has_lost_value = self.slots.is_any_empty.take();
        let has_lost_timer = self.timers.take_has_removed();
        if has_lost_value || has_lost_timer {
            key_slots.iter().for_each(|key_slot| self.release(*key_slot));
        }
        while let Some(key_slot) = self.added.pop() {
            self.release(key_slot);
        }
    }

    /// Removes a key if it has neither state nor timers. It may already be removed.
    #[inline]
    pub(super) fn release(&mut self, KeySlot { bucket, slot }: KeySlot) {
        if self.slots.has_value(slot) || self.timers.is_any_at(slot) {
            return;
        }

        let segment = &mut self.segments[slot.segment()];
        if let Some((_, index)) = segment.index.remove(bucket) {
            debug_assert_eq!(index, slot.index());
            segment.changes.free_slot(index as usize);
            segment.free_slots.push(index);
            self.len -= 1;
        }
    }

    /// Divides the keys of a segment. The caller must move their values in the same way.
    pub(super) fn divide(&mut self, segment: usize, division: &Division<'_>) -> SlotMoves {
        let old = &mut self.segments[segment];
        let mut hashes = vec![None; old.slot_count as usize];
        for (key, index) in old.index.iter() {
            hashes[*index as usize] = Some(key.key_hash());
        }
        let moves = division.of_slots(hashes.into_iter());

        let new_segment =
            |key_count: usize| KeySegment::new(old.index.derive(key_count, division.is_split), key_count);
        let mut staying = new_segment(moves.staying.len());
        let mut moving = new_segment(moves.moving.len());
        for (key, index) in std::mem::take(&mut old.index).into_entries() {
            if let Some(index) = moves.staying.get(index) {
                staying.index.add((key, index), &InlineKeys);
            } else if let Some(index) = moves.moving.get(index) {
                moving.index.add((key, index), &InlineKeys);
            } else {
                self.timers.drop_key(Slot::new(segment, index), key);
                self.len -= 1;
            }
        }
        *old = staying;

        let segment_count = self.segments.len();
        self.slots.value_counts.borrow_mut().divide(segment, segment_count, &moves);
        self.timers.divide(segment, segment_count, &moves);
        self.slots.current.take();
        if division.is_split {
            self.segments.push(moving);
            self.note_growth(segment_count);
        }
        self.note_growth(segment);
        moves
    }
}
