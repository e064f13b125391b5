//! Reads and writes the leader's [intents](streamkeeper_coordination::intents), and tracks when they need a check,
//! so that an idle leader rarely polls ZooKeeper.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use streamkeeper_coordination::Versioned;
use streamkeeper_coordination::intents::IntentKind;
use streamkeeper_zookeeper::block_on;

use super::handle::JobManagerHandle;
use crate::error::Result;
use crate::lock::lock;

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
    /// The documents as last read or written. They serve only for display.
    documents: BTreeMap<String, Value>,
    /// The epoch in which the documents were read.
    loaded_epoch: Option<u64>,
    /// The epoch and the time of the last check, unless work remains.
    checked: Option<(u64, Instant)>,
}

impl JobManagerHandle {
    fn cache_of(&self, kind: IntentKind) -> MutexGuard<'_, CachedIntents> {
        match kind {
            IntentKind::Backfill => lock(&self.intent_cache.backfills),
            IntentKind::SlotRelease => lock(&self.intent_cache.slot_releases),
            IntentKind::SharedReaders => lock(&self.intent_cache.shared_readers),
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
        let intents =
            block_on(self.cluster().intents::<T>(kind)).inspect_err(|_| self.revisit_intents(kind))?;
        let documents = intents.iter().map(|(name, intent)| (name.clone(), serde_json::json!(intent.value)));
        let mut cache = self.cache_of(kind);
        cache.documents = documents.collect();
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

        let cache = self.cache_of(kind);
        let selected = cache.documents.values().filter(|intent| is_selected(intent));
        Ok(selected.filter_map(|intent| T::deserialize(intent).ok()).collect())
    }

    /// Whether an intent is stored. Only an unknown one costs a read.
    pub(super) fn has_intent(&self, kind: IntentKind, name: &str) -> Result<bool> {
        let is_cached = self.cache_of(kind).documents.contains_key(name);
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
        self.cache_of(kind).documents.insert(name.to_owned(), serde_json::json!(intent));
        Ok(())
    }

    pub(super) fn delete_intent(&self, kind: IntentKind, name: &str, version: i32) -> Result<()> {
        Ok(block_on(self.cluster().delete_intent(kind, name, version))?)
    }
}
