//! Reads and writes the leader's [intents](streamkeeper_coordination::intents), and tracks when they need a check,
//! so that an idle leader rarely polls ZooKeeper.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use streamkeeper_cluster_common::error::Result;
use streamkeeper_coordination::Versioned;
use streamkeeper_coordination::intents::IntentKind;
use streamkeeper_zookeeper::block_on;

use crate::jobmanager::handle::JobManagerHandle;

/// How often the leader looks for intents that another JobManager has written.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(60);

impl JobManagerHandle {
    /// Whether to check the intents now. The caller must [revisit](Self::revisit_intents) them if work remains.
    pub(crate) fn are_intents_due(&self, kind: IntentKind) -> Result<bool> {
        let epoch = self.leader()?.map_or(0, |leader| leader.epoch);
        let mut cache = self.intent_cache.of(kind);
        let is_due =
            cache.checked.is_none_or(|(checked, at)| checked != epoch || at.elapsed() > IDLE_CHECK_INTERVAL);
        if is_due {
            cache.checked = Some((epoch, Instant::now()));
        }
        Ok(is_due)
    }

    /// Makes the intents due at the next check.
    pub(crate) fn revisit_intents(&self, kind: IntentKind) {
        self.intent_cache.of(kind).checked = None;
        self.activity.notify();
    }

    /// Reads the intents from ZooKeeper.
    pub(crate) fn intents<T: Serialize + DeserializeOwned>(
        &self,
        kind: IntentKind,
    ) -> Result<BTreeMap<String, Versioned<T>>> {
        let epoch = self.leader()?.map(|leader| leader.epoch);
        let started = self.intent_cache.of(kind).documents.tick();
        let intents =
            block_on(self.cluster().intents::<T>(kind)).inspect_err(|_| self.revisit_intents(kind))?;
        let documents = intents.iter().map(|(name, intent)| (name.clone(), serde_json::json!(intent.value)));
        let mut cache = self.intent_cache.of(kind);
        cache.documents.apply_read(started, documents);
        cache.loaded_epoch = epoch;
        Ok(intents)
    }

    /// The selected intents. Only a new leader waits for ZooKeeper.
    pub(crate) fn cached_intents<T: DeserializeOwned>(
        &self,
        kind: IntentKind,
        is_selected: impl Fn(&Value) -> bool,
    ) -> Result<Vec<T>> {
        let loaded_epoch = self.intent_cache.of(kind).loaded_epoch;
        if let (true, Some(leader)) = self.leadership()?
            && loaded_epoch != Some(leader.epoch)
        {
            self.intents::<Value>(kind)?;
        }

        Ok(self.intent_cache.of(kind).documents.select(is_selected))
    }

    /// Like [`Self::cached_intents`], but returns `None` instead of waiting.
    pub(crate) fn loaded_intents<T: DeserializeOwned>(
        &self,
        kind: IntentKind,
        is_selected: impl Fn(&Value) -> bool,
    ) -> Option<Vec<T>> {
        let epoch = self.leader().ok()??.epoch;
        let cache = self.intent_cache.of(kind);
        (cache.loaded_epoch == Some(epoch)).then(|| cache.documents.select(is_selected))
    }

    /// Whether an intent is stored. Only an unknown one costs a read.
    pub(crate) fn has_intent(&self, kind: IntentKind, name: &str) -> Result<bool> {
        let is_cached = self.intent_cache.of(kind).documents.by_name.contains_key(name);
        Ok(is_cached || self.intents::<Value>(kind)?.contains_key(name))
    }

    pub(crate) fn write_intent<T: Serialize + Sync>(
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
        self.intent_cache.of(kind).documents.apply_write(name, serde_json::json!(intent));
        Ok(())
    }

    pub(crate) fn delete_intent(&self, kind: IntentKind, name: &str, version: i32) -> Result<()> {
        Ok(block_on(self.cluster().delete_intent(kind, name, version))?)
    }
}
