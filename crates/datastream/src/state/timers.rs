//! The timers of the in-memory keys of a keyed function.
//!
//! Invariants: a timer belongs to one key and one time domain, and duplicates are merged. Due timers fire in
//! time order. A timer is checkpointed by key group until it fires, so it moves with its key.

use std::collections::BTreeSet;

use streamkeeper_dataflow::key_group::key_group;
use streamkeeper_dataflow::time::Timestamp;

use super::frames::Frames;
use super::spill::heap_bytes;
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

/// The event-time and processing-time timers of one operator.
pub(crate) struct Timers<K> {
    /// The timers of each time domain, as (time, key group, key).
    by_domain: [BTreeSet<(Timestamp, u16, K)>; 2],
    max_parallelism: u16,
}

impl<K: Key> Timers<K> {
    pub(super) fn new(max_parallelism: u16) -> Self {
        Self { by_domain: Default::default(), max_parallelism }
    }

    fn timer(&self, time: Timestamp, key: K) -> (Timestamp, u16, K) {
        (time, key_group(key.key_hash(), self.max_parallelism), key)
    }

    pub(crate) fn register(&mut self, domain: TimeDomain, time: Timestamp, key: K) {
        let timer = self.timer(time, key);
        self.by_domain[domain as usize].insert(timer);
    }

    pub(crate) fn delete(&mut self, domain: TimeDomain, time: Timestamp, key: K) {
        let timer = self.timer(time, key);
        self.by_domain[domain as usize].remove(&timer);
    }

    /// The earliest time at which a timer is due.
    #[inline]
    pub(super) fn next(&self, domain: TimeDomain) -> Option<Timestamp> {
        self.by_domain[domain as usize].first().map(|(time, ..)| *time)
    }

    /// Takes the earliest timer that is due at `now`.
    pub(super) fn pop_due(&mut self, domain: TimeDomain, now: Timestamp) -> Option<(Timestamp, K)> {
        if self.next(domain)? > now {
            return None;
        }
        self.by_domain[domain as usize].pop_first().map(|(time, _, key)| (time, key))
    }

    pub(super) fn iter(&self, domain: TimeDomain) -> impl Iterator<Item = (Timestamp, &K)> {
        self.by_domain[domain as usize].iter().map(|(time, _, key)| (*time, key))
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

    /// Retains the timers of the keys whose hash satisfies `keep`.
    pub(super) fn retain(&mut self, keep: &dyn Fn(u64) -> bool) {
        for timers in &mut self.by_domain {
            *timers = std::mem::take(timers).into_iter().filter(|(.., key)| keep(key.key_hash())).collect();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timers_fire_once_in_order() {
        let mut timers = Timers::<u32>::new(1);
        for (time, key) in [(20, 7), (10, 9), (10, 8), (10, 8), (22, 1), (30, 1)] {
            timers.register(TimeDomain::EventTime, time, key);
        }
        timers.register(TimeDomain::ProcessingTime, 5, 1);
        timers.delete(TimeDomain::EventTime, 22, 1);
        let due: Vec<_> = std::iter::from_fn(|| timers.pop_due(TimeDomain::EventTime, 25)).collect();
        assert_eq!(due, [(10, 8), (10, 9), (20, 7)]);
        assert_eq!(TimeDomain::BOTH.map(|domain| timers.next(domain)), [Some(30), Some(5)]);
    }
}
