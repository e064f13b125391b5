//! What each checkpoint records about the result of a sink: the rows that it lacks, and the event time of its inputs.
//! A backfill compares its own progress with that of the job which it replaces.
//!
//! Each task reports its share, and the shares are merged. Progress belongs to a sink's generation, so it survives
//! restarts, rescales and upgrades, and a takeover replaces it with that of the backfill.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::event_time::{EventTimeReset, resumed_watermark};
use super::generations::Generations;
use super::manifest::{Manifest, StoredPlan};
use crate::base::time::Timestamp;

/// The key of the progress in [`Manifest::names`].
const MANIFEST_KEY: &str = "$sink-progress";

/// The progress of one sink's query since it began to read its input.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SinkProgress {
    /// The rows that were dropped as late.
    pub late_rows: u64,
    /// The rows that went to the job's dead-letter table, or to the dead-letter queue of a source.
    pub dead_letters: u64,
    /// The event time of each input whose watermarks an operator waits for, by table name.
    pub inputs: BTreeMap<String, InputTime>,
}

/// The event time of a table's readers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct InputTime {
    /// The lowest watermark of the readers that are neither idle nor finished, if there are any.
    pub slowest: Option<Timestamp>,
    /// The highest watermark of any split.
    pub highest: Timestamp,
    /// The watermark of the restored checkpoint. A restored split holds the readers back until it is idle again.
    pub restored: Timestamp,
}

impl InputTime {
    /// The watermark up to which results have been emitted.
    pub fn watermark(&self) -> Timestamp {
        self.slowest.unwrap_or(self.highest).max(self.restored)
    }

    /// Whether the table holds back no other input.
    pub fn is_idle(&self) -> bool {
        self.slowest.is_none()
    }

    fn merge(&mut self, other: Self) {
        self.slowest = self.slowest.into_iter().chain(other.slowest).min();
        self.highest = self.highest.max(other.highest);
        self.restored = self.restored.max(other.restored);
    }
}

impl SinkProgress {
    pub(crate) fn merge(&mut self, other: Self) {
        self.late_rows += other.late_rows;
        self.dead_letters += other.dead_letters;
        for (table, time) in other.inputs {
            self.inputs.entry(table).and_modify(|merged| merged.merge(time)).or_insert(time);
        }
    }

    /// The share that a restored job adds to those of its tasks.
    pub(crate) fn resumed(mut self, reset: Option<EventTimeReset>) -> Self {
        for time in self.inputs.values_mut() {
            let restored = resumed_watermark(reset, time.watermark());
            let highest = resumed_watermark(reset, time.highest);
            *time = InputTime { slowest: None, highest, restored };
        }
        self
    }
}

/// The progress of a job's sinks, by generation and sink name. Sinks without any progress are omitted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ProgressByGeneration(BTreeMap<String, BTreeMap<String, SinkProgress>>);

impl ProgressByGeneration {
    /// The progress in a checkpoint. Those of 0.3.0 and earlier have none.
    pub(crate) fn of(manifest: &Manifest) -> Self {
        let stored = manifest.names.get(MANIFEST_KEY);
        stored.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
    }

    pub(crate) fn record_in(&self, manifest: &mut Manifest) {
        if !self.0.is_empty() {
            manifest.names.insert(MANIFEST_KEY.to_owned(), serde_json::json!(self).to_string());
        }
    }

    pub(crate) fn get(&self, generation: &str, sink: &str) -> Option<&SinkProgress> {
        self.0.get(generation)?.get(sink)
    }

    pub(crate) fn add(&mut self, generation: &str, sink: &str, share: SinkProgress) {
        if share != SinkProgress::default() {
            self.0.entry(generation.to_owned()).or_default().entry(sink.to_owned()).or_default().merge(share);
        }
    }

    pub(crate) fn merge(&mut self, other: Self) {
        for (generation, sinks) in other.0 {
            for (sink, share) in sinks {
                self.add(&generation, &sink, share);
            }
        }
    }

    /// Takes the generations of a shadow job, in place of an earlier graft of them.
    pub(crate) fn graft(&mut self, shadow: Self) {
        self.0.extend(shadow.0);
    }
}

/// The progress of each sink of the version that wrote a checkpoint, by sink name.
pub fn recorded_progress(manifest: &Manifest) -> BTreeMap<String, SinkProgress> {
    let Some(plan) = StoredPlan::from_manifest(manifest) else { return BTreeMap::new() };
    let generations = Generations::of(&plan.record);

    let mut progress = BTreeMap::new();
    for (generation, sinks) in ProgressByGeneration::of(manifest).0 {
        progress.extend(sinks.into_iter().filter(|(sink, _)| generations.of_sink(sink) == generation));
    }
    progress
}
