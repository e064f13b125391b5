//! Warns of a source reader that receives no records, and holds back the watermark of the other readers.

use std::collections::{BTreeMap, BTreeSet};

use super::Master;
use crate::base::ids::{Subtask, TaskId};
use crate::base::notice;
use crate::base::time::{MIN_WATERMARK, Timestamp};

/// How long a reader's report that it receives no records stays valid. The reader repeats it within this
/// time.
const QUIET_REPORT_TTL_MS: i64 = 45_000;

/// The reports of the readers that receive no records.
#[derive(Default)]
pub(super) struct QuietReaders {
    /// The time of each reader's last report, and the split that it has named.
    reports: BTreeMap<Subtask, (Timestamp, String)>,
    watermarks: BTreeMap<Subtask, Timestamp>,
    /// The readers that [`Self::take_lagging_splits`] has returned.
    warned: BTreeSet<Subtask>,
}

impl QuietReaders {
    pub(super) fn record_watermark(&mut self, reader: Subtask, watermark: Option<Timestamp>) {
        self.watermarks.insert(reader, watermark.unwrap_or(MIN_WATERMARK));
    }

    fn is_quiet(&self, reader: Subtask, now: Timestamp) -> bool {
        self.reports.get(&reader).is_some_and(|(at, _)| now - at < QUIET_REPORT_TTL_MS)
    }

    /// The quiet splits of the `readers` that lag behind another one, once per reader. A reader without a
    /// watermark has warned by itself.
    fn take_lagging_splits(&mut self, readers: &[Subtask]) -> Vec<&str> {
        let watermark = |reader: &Subtask| self.watermarks.get(reader).copied().unwrap_or(MIN_WATERMARK);
        let highest = readers.iter().map(watermark).max().unwrap_or(MIN_WATERMARK);

        let mut splits = Vec::new();
        for reader in readers {
            let is_lagging = watermark(reader) > MIN_WATERMARK && watermark(reader) < highest;
            if is_lagging && self.warned.insert(*reader) {
                splits.extend(self.reports.get(reader).map(|(_, split)| split.as_str()));
            }
        }
        splits
    }
}

impl Master {
    /// Handles a reader's report that it receives no records. All other quiet readers have reported by the
    /// time of this reader's second report. If another reader has sent no report, that reader is active and
    /// this one holds back the watermark.
    pub(super) fn on_quiet(&mut self, task: TaskId, split: &str) {
        let now = self.clock.steady_ms();
        let quiet = &mut self.quiet_readers;
        let was_quiet = quiet.is_quiet((task.vertex, task.subtask), now);
        quiet.reports.insert((task.vertex, task.subtask), (now, split.to_owned()));

        let running = self
            .tasks
            .iter()
            .filter(|((vertex, _), reader)| *vertex == task.vertex && !reader.finished && !reader.exited);
        let readers: Vec<Subtask> = running.map(|(reader, _)| *reader).collect();
        let source = self.graph.vertices[task.vertex].name.split(" -> ").next().unwrap_or_default();

        if readers.iter().all(|reader| quiet.is_quiet(*reader, now)) {
            let splits = quiet.take_lagging_splits(&readers);
            if !splits.is_empty() {
                notice::warn_of_idle_splits(source, &splits.join(", "));
            }
        } else if was_quiet {
            notice::warn_watermark_held_back(source, split);
        }
    }
}
