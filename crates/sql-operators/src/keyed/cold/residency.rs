//! Tracks whether the runs have keys that are not in memory. If they have none, a new key needs no lookup.
//!
//! A restore does not know its number of keys. The *warm-up* loads them in stored order while memory is free,
//! and only the keys that it has passed are counted.
//!
//! Invariant: the count is never too low. It is too high if evicted keys expire.

use streamkeeper_dataflow::spill::runs::{Key, KeyRange};

#[derive(Default)]
pub(super) struct Residency {
    /// The keys that the warm-up has not reached.
    pub(super) unscanned: Option<KeyRange>,
    /// The number of other stored keys that are not in memory.
    evicted_count: u64,
}

impl Residency {
    /// The residency of runs whose keys are unknown.
    pub(super) fn unknown() -> Self {
        Self { unscanned: Some(KeyRange::all()), evicted_count: 0 }
    }

    pub(super) fn is_complete(&self) -> bool {
        self.unscanned.is_none() && self.evicted_count == 0
    }

    fn is_counted(&self, key: Key<'_>) -> bool {
        self.unscanned.as_ref().is_none_or(|range| key < range.start.as_key())
    }

    pub(super) fn on_evicted(&mut self, key: Key<'_>) {
        self.evicted_count += u64::from(self.is_counted(key));
    }

    pub(super) fn on_loaded(&mut self, key: Key<'_>) {
        self.evicted_count -= u64::from(self.is_counted(key));
    }
}
