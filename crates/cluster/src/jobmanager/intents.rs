//! Reads and writes the leader's [intents](streamkeeper_coordination::intents), and tracks when they need a check,
//! so that an idle leader rarely polls ZooKeeper.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use streamkeeper_cluster_common::error::Result;
use streamkeeper_coordination::Versioned;
use streamkeeper_coordination::intents::IntentKind;
use streamkeeper_zookeeper::block_on;

use super::handle::JobManagerHandle;

/// How often the leader looks for intents that another JobManager has written.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// What a JobManager knows about the intents of each kind.
#[derive(Default)]
pub(super) struct IntentCache {
    backfills: Mutex<CachedIntents>,
    slot_releases: Mutex<CachedIntents>,
    shared_readers: Mutex<CachedIntents>,
}

#[derive(Default)]
struct CachedIntents {
    documents: Documents,
    /// The epoch in which the documents were read.
    loaded_epoch: Option<u64>,
    /// The epoch and the time of the last check, unless work remains.
    checked: Option<(u64, Instant)>,
}

/// The documents as last read or written. They serve only for display.
///
/// Invariant: a slow read does not replace the result of a write or read that came after its start.
#[derive(Default)]
struct Documents {
    /// Each document, with the tick at which it was known to be current.
    by_name: BTreeMap<String, (u64, Value)>,
    /// A logical clock.
    last_tick: u64,
    /// The start of the latest read that has completed.
    read_tick: u64,
}

impl Documents {
    fn tick(&mut self) -> u64 {
        self.last_tick += 1;
        self.last_tick
    }

    fn apply_write(&mut self, name: &str, document: Value) {
        let tick = self.tick();
        self.by_name.insert(name.to_owned(), (tick, document));
    }

    /// Stores the result of the read that began at the tick `started`.
    fn apply_read(&mut self, started: u64, documents: impl IntoIterator<Item = (String, Value)>) {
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

    fn select<T: DeserializeOwned>(&self, is_selected: impl Fn(&Value) -> bool) -> Vec<T> {
        let selected = self.values().filter(|intent| is_selected(intent));
        selected.filter_map(|intent| T::deserialize(intent).ok()).collect()
    }
}

impl JobManagerHandle {
    fn cache_of(&self, kind: IntentKind) -> MutexGuard<'_, CachedIntents> {
        match kind {
            IntentKind::Backfill => self.intent_cache.backfills.lock(),
            IntentKind::SlotRelease => self.intent_cache.slot_releases.lock(),
            IntentKind::SharedReaders => self.intent_cache.shared_readers.lock(),
        }
    }

    /// Whether to check the intents now. The caller must [revisit](Self::revisit_intents) them if work remains.
    pub(super) fn are_intents_due(&self, kind: IntentKind) -> Result<bool> {
        let epoch = self.leader()?.map_or(0, |leader| leader.epoch);
        let mut cache = self.cache_of(kind);
        let is_due =
            cache.checked.is_none_or(|(checked, at)| checked != epoch || at.elapsed() > IDLE_CHECK_INTERVAL);
        if is_due {
            cache.checked = Some((epoch, Instant::now()));
        }
        Ok(is_due)
    }

    /// Makes the intents due at the next check.
    pub(super) fn revisit_intents(&self, kind: IntentKind) {
        self.cache_of(kind).checked = None;
    }

    /// Reads the intents from ZooKeeper.
    pub(super) fn intents<T: Serialize + DeserializeOwned>(
        &self,
        kind: IntentKind,
    ) -> Result<BTreeMap<String, Versioned<T>>> {
        let epoch = self.leader()?.map(|leader| leader.epoch);
        let started = self.cache_of(kind).documents.tick();
        let intents =
            block_on(self.cluster().intents::<T>(kind)).inspect_err(|_| self.revisit_intents(kind))?;
        let documents = intents.iter().map(|(name, intent)| (name.clone(), serde_json::json!(intent.value)));
        let mut cache = self.cache_of(kind);
        cache.documents.apply_read(started, documents);
        cache.loaded_epoch = epoch;
        Ok(intents)
    }

    /// The selected intents. Only a new leader waits for ZooKeeper.
    pub(super) fn cached_intents<T: DeserializeOwned>(
        &self,
        kind: IntentKind,
        is_selected: impl Fn(&Value) -> bool,
    ) -> Result<Vec<T>> {
        let loaded_epoch = self.cache_of(kind).loaded_epoch;
        if let (true, Some(leader)) = self.leadership()?
            && loaded_epoch != Some(leader.epoch)
        {
            self.intents::<Value>(kind)?;
        }

        Ok(self.cache_of(kind).documents.select(is_selected))
    }

    /// Like [`Self::cached_intents`], but returns `None` instead of waiting.
    pub(super) fn loaded_intents<T: DeserializeOwned>(
        &self,
        kind: IntentKind,
        is_selected: impl Fn(&Value) -> bool,
    ) -> Option<Vec<T>> {
        let epoch = self.leader().ok()??.epoch;
        let cache = self.cache_of(kind);
        (cache.loaded_epoch == Some(epoch)).then(|| cache.documents.select(is_selected))
    }

    /// Whether an intent is stored. Only an unknown one costs a read.
    pub(super) fn has_intent(&self, kind: IntentKind, name: &str) -> Result<bool> {
        let is_cached = self.cache_of(kind).documents.by_name.contains_key(name);
        Ok(is_cached || self.intents::<Value>(kind)?.contains_key(name))
    }

    pub(super) fn write_intent<T: Serialize + Sync>(
        &self,
        kind: IntentKind,
        name: &str,
        intent: &T,
        version: Option<i32>,
    ) -> Result<()> {
        let written = block_on(self.cluster().write_intent(kind, name, intent, version));
        // A write whose response was lost may have taken effect.
        self.revisit_intents(kind);
        written?;
        self.cache_of(kind).documents.apply_write(name, serde_json::json!(intent));
        Ok(())
    }

    pub(super) fn delete_intent(&self, kind: IntentKind, name: &str, version: i32) -> Result<()> {
        Ok(block_on(self.cluster().delete_intent(kind, name, version))?)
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
