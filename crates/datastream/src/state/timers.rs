//! The timers of the in-memory keys of a keyed function.
//!
//! Invariants: a timer belongs to one key and one time domain, and duplicates are merged. Due timers fire in
//! time order. A timer is checkpointed by key group until it fires, so it moves with its key.

use std::collections::BTreeSet;

use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::data::key_group::key_group;

use super::column::Column;
use super::frames::Frames;
use super::key_timers::KeyTimers;
use super::spill::{Slot, SlotMoves, heap_bytes};
use crate::key::Key;

/// The time domain of a timer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TimeDomain {
    /// The timer fires when the watermark reaches its time.
    EventTime,
    /// The timer fires when the wall clock reaches its time.
    ProcessingTime,
}

/// The fingerprint of timers in a checkpoint.
pub(super) const TIMER_FINGERPRINT: &str = "timer v1";

impl TimeDomain {
    pub(crate) const BOTH: [Self; 2] = [Self::EventTime, Self::ProcessingTime];

    /// Returns the state name of this domain's timers in a checkpoint.
    pub(super) fn state_name(self) -> &'static str {
        match self {
            Self::EventTime => "$event-timers",
            Self::ProcessingTime => "$processing-timers",
        }
    }

    /// Creates a frame builder for this domain's timers. Each frame holds one timer: its time and its key.
    pub(super) fn frames(self) -> Frames {
        Frames::of_single_entries(self.state_name(), TIMER_FINGERPRINT)
    }
}

/// The event-time and processing-time timers of one operator. Those of the current key can be changed.
pub(crate) struct Timers<K> {
    /// The timers of each time domain, as (time, key group, key).
    by_domain: [BTreeSet<(Timestamp, u16, K)>; 2],
    /// The same timers, as (index of the time domain, time).
    by_slot: Column<KeyTimers<(u8, Timestamp)>>,
    current: Slot,
    /// Whether a key may have lost its last timer.
    has_removed: bool,
    max_parallelism: u16,
}

impl<K: Key> Timers<K> {
    pub(super) fn new(max_parallelism: u16) -> Self {
        Self {
            by_domain: Default::default(),
            by_slot: Column::default(),
            current: Slot::default(),
            has_removed: false,
            max_parallelism,
        }
    }

    fn timer(&self, time: Timestamp, key: K) -> (Timestamp, u16, K) {
        (time, key_group(key.key_hash(), self.max_parallelism), key)
    }

    /// Makes the key at `slot` the current one.
    #[inline]
    pub(super) fn scope_to(&mut self, slot: Slot) {
        self.current = slot;
    }

    pub(crate) fn register(&mut self, domain: TimeDomain, time: Timestamp, current_key: &K) {
        if self.by_slot.get_or_default(self.current).insert((domain as u8, time)) {
            let timer = self.timer(time, current_key.clone());
            self.by_domain[domain as usize].insert(timer);
        }
    }

    pub(crate) fn delete(&mut self, domain: TimeDomain, time: Timestamp, current_key: &K) {
        if self.remove_from_slot(self.current, domain, time) {
            let timer = self.timer(time, current_key.clone());
            self.by_domain[domain as usize].remove(&timer);
        }
    }

    /// Returns whether the key at `slot` had the timer.
    pub(super) fn remove_from_slot(&mut self, slot: Slot, domain: TimeDomain, time: Timestamp) -> bool {
        self.has_removed = true;
        self.by_slot.get_mut(slot).is_some_and(|timers| timers.remove(&(domain as u8, time)))
    }

    #[inline]
    pub(super) fn take_has_removed(&mut self) -> bool {
        std::mem::take(&mut self.has_removed)
    }

    /// The earliest time at which a timer is due.
    #[inline]
    pub(super) fn next(&self, domain: TimeDomain) -> Option<Timestamp> {
        self.by_domain[domain as usize].first().map(|(time, ..)| *time)
    }

    /// Takes the earliest timer that is due at `now`. The caller must [remove it from its slot](Self::remove_from_slot).
    pub(super) fn pop_due(&mut self, domain: TimeDomain, now: Timestamp) -> Option<(Timestamp, K)> {
        if self.next(domain)? > now {
            return None;
        }
        self.by_domain[domain as usize].pop_first().map(|(time, _, key)| (time, key))
    }

    /// The timers of the key at `slot`.
    #[inline]
    pub(super) fn of_slot(&self, slot: Slot) -> impl Iterator<Item = (TimeDomain, Timestamp)> {
        let timers = self.by_slot.get(slot).into_iter().flat_map(KeyTimers::iter);
        timers.map(|(domain, time)| (TimeDomain::BOTH[usize::from(*domain)], *time))
    }

    #[inline]
    pub(super) fn is_any_at(&self, slot: Slot) -> bool {
        self.by_slot.get(slot).is_some_and(|timers| !timers.is_empty())
    }

    pub(super) fn len(&self) -> usize {
        self.by_domain.iter().map(BTreeSet::len).sum()
    }

    /// Estimates the timers' memory use. It counts each timer twice, because ascending inserts leave B-tree
    /// nodes half full.
    pub(super) fn memory_bytes(&self) -> usize {
        2 * self.len() * size_of::<(Timestamp, u16, K)>()
    }

    /// Estimates the heap use of the timers' keys.
    pub(super) fn heap_bytes(&self) -> usize {
        let key_bytes = |timers: &BTreeSet<(_, _, K)>| {
            timers.last().map_or(0, |(.., key)| heap_bytes(key) * timers.len())
        };
        self.by_domain.iter().map(key_bytes).sum()
    }

    /// The size of a segment's timers by key, with `slot_count` slots.
    pub(super) fn slot_bytes(&self, segment: usize, slot_count: usize) -> usize {
        self.by_slot.memory_bytes(segment, slot_count)
    }

    pub(super) fn heap_bytes_at(&self, slot: Slot) -> usize {
        self.by_slot.get(slot).map_or(0, KeyTimers::heap_bytes)
    }

    /// Drops the timers of a key that leaves memory.
    pub(super) fn drop_key(&mut self, slot: Slot, key: K) {
        let Some(timers) = self.by_slot.get(slot).filter(|timers| !timers.is_empty()) else { return };
        let mut timer = self.timer(Timestamp::MIN, key);
        for (domain, time) in timers.iter() {
            timer.0 = *time;
            self.by_domain[usize::from(*domain)].remove(&timer);
        }
    }

    /// Moves the timers of a divided segment to their new slots.
    pub(super) fn divide(&mut self, segment: usize, new_segment: usize, moves: &SlotMoves) {
        self.by_slot.divide(segment, new_segment, moves);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timers_fire_once_in_order() {
        let mut timers = Timers::<u32>::new(1);
        for (time, key) in [(20, 7), (10, 9), (10, 8), (10, 8), (22, 1), (30, 1)] {
            timers.scope_to(Slot::new(0, key));
            timers.register(TimeDomain::EventTime, time, &key);
        }
        timers.register(TimeDomain::ProcessingTime, 5, &1);
        timers.delete(TimeDomain::EventTime, 22, &1);
        let due: Vec<_> = std::iter::from_fn(|| timers.pop_due(TimeDomain::EventTime, 25)).collect();
        assert_eq!(due, [(10, 8), (10, 9), (20, 7)]);
        assert_eq!(TimeDomain::BOTH.map(|domain| timers.next(domain)), [Some(30), Some(5)]);
    }
}
