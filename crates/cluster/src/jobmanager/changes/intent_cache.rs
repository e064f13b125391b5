//! What a JobManager has last read or written of the leader's [intents](streamkeeper_coordination::intents).

use std::collections::BTreeMap;
use std::time::Instant;

use parking_lot::{Mutex, MutexGuard};
use serde::de::DeserializeOwned;
use serde_json::Value;
use streamkeeper_coordination::intents::IntentKind;

/// What a JobManager knows about the intents of each kind.
#[derive(Default)]
pub(crate) struct IntentCache {
    backfills: Mutex<CachedIntents>,
    slot_releases: Mutex<CachedIntents>,
    shared_readers: Mutex<CachedIntents>,
}

impl IntentCache {
    pub(super) fn of(&self, kind: IntentKind) -> MutexGuard<'_, CachedIntents> {
        match kind {
            IntentKind::Backfill => self.backfills.lock(),
            IntentKind::SlotRelease => self.slot_releases.lock(),
            IntentKind::SharedReaders => self.shared_readers.lock(),
        }
    }
}

#[derive(Default)]
pub(super) struct CachedIntents {
    pub(super) documents: Documents,
    /// The epoch in which the documents were read.
    pub(super) loaded_epoch: Option<u64>,
    /// The epoch and the time of the last check, unless work remains.
    pub(super) checked: Option<(u64, Instant)>,
}

/// The documents as last read or written. They serve only for display.
///
/// Invariant: a slow read does not replace the result of a write or read that came after its start.
#[derive(Default)]
pub(super) struct Documents {
    /// Each document, with the tick at which it was known to be current.
    pub(super) by_name: BTreeMap<String, (u64, Value)>,
    /// A logical clock.
    last_tick: u64,
    /// The start of the latest read that has completed.
    read_tick: u64,
}

impl Documents {
    pub(super) fn tick(&mut self) -> u64 {
        self.last_tick += 1;
        self.last_tick
    }

    pub(super) fn apply_write(&mut self, name: &str, document: Value) {
        let tick = self.tick();
        self.by_name.insert(name.to_owned(), (tick, document));
    }

    /// Stores the result of the read that began at the tick `started`.
    pub(super) fn apply_read(&mut self, started: u64, documents: impl IntoIterator<Item = (String, Value)>) {
        if started < self.read_tick {
            return;
        }

        self.read_tick = started;
        self.by_name.retain(|_, (tick, _)| *tick > started);
        for (name, document) in documents {
            self.by_name.entry(name).or_insert((started, document));
        }
    }

    fn values(&self) -> impl Iterator<Item = &Value> {
        self.by_name.values().map(|(_, document)| document)
    }

    pub(super) fn select<T: DeserializeOwned>(&self, is_selected: impl Fn(&Value) -> bool) -> Vec<T> {
        let selected = self.values().filter(|intent| is_selected(intent));
        selected.filter_map(|intent| T::deserialize(intent).ok()).collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn document(name: &str, phase: &str) -> (String, Value) {
        (name.to_owned(), json!(phase))
    }

    #[test]
    fn slow_read_does_not_hide_later_results() {
        let mut documents = Documents::default();
        let first_read = documents.tick();
        let second_read = documents.tick();
        documents.apply_write("old", json!("superseded"));
        documents.apply_write("new", json!("filling"));

        documents.apply_read(first_read, [document("old", "done"), document("other", "failed")]);
        assert_eq!(Vec::from_iter(documents.values()), ["filling", "superseded", "failed"]);

        let third_read = documents.tick();
        documents.apply_read(third_read, [document("new", "done")]);
        documents.apply_read(second_read, [document("old", "done")]);
        assert_eq!(Vec::from_iter(documents.values()), ["done"]);
    }
}
