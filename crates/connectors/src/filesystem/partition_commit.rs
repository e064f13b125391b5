//! Partition commit: decides when a partition is complete, and writes a success file such as `_SUCCESS` into
//! its directory.
//!
//! Invariants: all rows of a partition go to one writer, which knows the watermark of all its inputs. The
//! success file is written after the rows of the checkpoint at which the partition became complete, never
//! before they are visible.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use streamkeeper_dataflow::sink::Committable;
use streamkeeper_dataflow::time::{Clock, MIN_WATERMARK, Timestamp};
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::partition_time::{PartitionTime, Zone};

/// Maximum number of uncommitted partitions per subtask. Every checkpoint stores them all.
const MAX_WAITING: usize = 500_000;

/// A table's partition commit options.
#[derive(Debug, Clone)]
pub(crate) struct PartitionCommitPolicy {
    pub(crate) trigger: Trigger,
    pub(crate) delay_ms: i64,
    /// The name of the file.
    pub(crate) file: String,
}

/// The partition commit trigger: processing time or partition time.
#[derive(Debug, Clone)]
pub(crate) enum Trigger {
    /// The clock, since its first row came.
    ProcessTime,
    /// Event time, since the time that the partition's name tells.
    PartitionTime(PartitionTime, Zone),
}

/// A partition that has received rows since it was last committed.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct PendingPartition {
    directory: PathBuf,
    /// When it is complete, by the trigger's time; `None`: at the end.
    due_ms: Option<i64>,
}

/// A committable for a partition that is complete once the checkpoint completes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct CompletePartition {
    /// The file that says so.
    pub(super) complete: PathBuf,
    /// Whose rows it is behind.
    pub(super) writer: String,
}

/// Tracks a writer's uncommitted partitions.
pub(super) struct PartitionCommitTracker {
    completion: PartitionCommitPolicy,
    clock: Arc<dyn Clock>,
    watermark: Timestamp,
    waiting: BTreeMap<PathBuf, Option<i64>>,
    has_finished: bool,
}

impl PartitionCommitTracker {
    /// `known`: what a checkpoint holds of them.
    pub(super) fn new(
        completion: PartitionCommitPolicy,
        clock: Arc<dyn Clock>,
        known: &[Vec<u8>],
    ) -> OperatorResult<Self> {
        let mut waiting = BTreeMap::new();
        for item in known {
            let PendingPartition { directory, due_ms } = serde_json::from_slice(item).map_err(|e| {
                OperatorError::fatal(format!("cannot deserialize a pending partition in the checkpoint: {e}"))
            })?;
            waiting.insert(directory, due_ms);
        }
        Ok(Self { completion, clock, watermark: MIN_WATERMARK, waiting, has_finished: false })
    }

    /// Rows have come of the partition in this directory, whose columns have these values; `None` is NULL.
    pub(super) fn add(&mut self, directory: &Path, values: &[(&str, Option<&str>)]) -> OperatorResult<()> {
        if self.waiting.contains_key(directory) {
            return Ok(());
        }
        if self.waiting.len() >= MAX_WAITING {
            return Err(OperatorError::fatal(format!(
                "cannot write to partition {}: {MAX_WAITING} partitions of one subtask wait for their commit. Check that the watermark advances, or \
                 lower sink.partition-commit.delay",
                directory.display()
            )));
        }
        let since = match &self.completion.trigger {
            Trigger::ProcessTime => Some(self.clock.now_ms()),
            Trigger::PartitionTime(time, zone) => {
                time.of(values).map_err(OperatorError::fatal)?.map(|time| zone.instant(time))
            }
        };
        let due = since.map(|since| since.saturating_add(self.completion.delay_ms));
        self.waiting.insert(directory.to_owned(), due);
        Ok(())
    }

    pub(super) fn on_watermark(&mut self, watermark: Timestamp) {
        self.watermark = watermark;
    }

    pub(super) fn finish(&mut self) {
        self.has_finished = true;
    }

    /// Those that are complete now, below `table`.
    pub(super) fn take_complete(&mut self, table: &Path, writer: &str) -> OperatorResult<Vec<Committable>> {
        let (completion, has_finished, watermark) = (&self.completion, self.has_finished, self.watermark);
        let now = self.clock.now_ms();
        let is_complete = |due: Option<i64>| {
            has_finished
                || due.is_some_and(|due| match completion.trigger {
                    Trigger::ProcessTime => now >= due,
                    Trigger::PartitionTime(..) => watermark > due,
                })
        };
        let mut complete = Vec::new();
        self.waiting.retain(|directory, due| {
            let is_complete = is_complete(*due);
            if is_complete {
                complete.push(CompletePartition {
                    complete: table.join(directory).join(&completion.file),
                    writer: writer.to_owned(),
                });
            }
            !is_complete
        });
        let encoded = complete.iter().map(serde_json::to_vec).collect::<Result<Vec<_>, _>>();
        encoded.map_err(|e| OperatorError::fatal(format!("cannot serialize a partition name: {e}")))
    }

    /// What a checkpoint has to hold.
    pub(super) fn state(&self) -> Vec<Vec<u8>> {
        let waiting = self.waiting.iter().map(|(directory, due_ms)| {
            let waiting = PendingPartition { directory: directory.clone(), due_ms: *due_ms };
            serde_json::to_vec(&waiting).unwrap_or_default()
        });
        waiting.collect()
    }
}

#[cfg(test)]
mod tests {
    use arrow::array::{ArrayRef, Int64Array, RecordBatch, StringArray};
    use streamkeeper_dataflow::operator::OperatorContext;
    use streamkeeper_dataflow::sink::{Sink, SinkWriter};
    use streamkeeper_dataflow::time::ManualClock;
    use streamkeeper_formats::format::{FileFormat, Format};
    use streamkeeper_formats::json::JsonOptions;
    use streamkeeper_types::schema::{DataType, Field, TypeKind, to_arrow_schema};

    use super::super::partitioned::Partitions;
    use super::super::sink::FileSink;
    use super::*;

    fn sink(directory: &Path, trigger: Trigger, delay_ms: i64) -> FileSink {
        let completion = PartitionCommitPolicy { trigger, delay_ms, file: "_SUCCESS".to_owned() };
        FileSink {
            directory: directory.to_owned(),
            format: FileFormat::Records(Format::Json(JsonOptions::default())),
            columns: vec![Field::new("n", TypeKind::BigInt.into())],
            partitions: Some(Partitions {
                names: vec!["dt".to_owned()],
                columns: vec![1],
                default: "none".to_owned(),
                completion: Some(completion),
            }),
            roll_bytes: u64::MAX,
            roll_interval_ms: i64::MAX,
            uid: "sink".to_owned(),
            overwrites: false,
            avro_codec: None,
        }
    }

    fn rows(days: &[Option<&str>]) -> RecordBatch {
        let columns = [Field::new("n", TypeKind::BigInt.into()), Field::new("dt", DataType::string())];
        let numbers = Arc::new(Int64Array::from(vec![1; days.len()])) as ArrayRef;
        let days = Arc::new(StringArray::from(days.to_vec())) as ArrayRef;
        RecordBatch::try_new(to_arrow_schema(&columns), vec![numbers, days]).unwrap()
    }

    /// The partitions that are told to be complete, which then are so no more.
    fn told(directory: &Path) -> Vec<String> {
        let mut told = Vec::new();
        for entry in std::fs::read_dir(directory).unwrap() {
            let entry = entry.unwrap();
            if std::fs::remove_file(entry.path().join("_SUCCESS")).is_ok() {
                told.push(entry.file_name().to_string_lossy().into_owned());
            }
        }
        told.sort_unstable();
        told
    }

    fn commit(sink: &FileSink, writer: &mut dyn SinkWriter<RecordBatch>, checkpoint: u64) {
        let committables = writer.prepare_commit(checkpoint).unwrap();
        sink.committer().unwrap().commit(&committables).unwrap();
    }

    #[test]
    fn partitions_are_complete_when_event_time_has_passed_them() {
        let directory = tempfile::tempdir().unwrap();
        let trigger = Trigger::PartitionTime(PartitionTime::default(), Zone::Fixed(0));
        let sink = sink(directory.path(), trigger, 86_400_000);
        let mut writer = sink.writer(&OperatorContext::detached("sink", 0, 1)).unwrap();
        writer.write(rows(&[Some("1970-01-01"), Some("1970-01-02"), None])).unwrap();
        writer.on_watermark(86_400_000);
        commit(&sink, &mut *writer, 1);
        assert_eq!(told(directory.path()), Vec::<String>::new());
        writer.on_watermark(86_400_001);
        assert_eq!(writer.state().len(), 3);
        commit(&sink, &mut *writer, 2);
        assert_eq!(told(directory.path()), ["dt=1970-01-01"]);
        assert_eq!(writer.state().len(), 2, "these are known after a restore");
        // A late row makes it complete again.
        writer.write(rows(&[Some("1970-01-01")])).unwrap();
        commit(&sink, &mut *writer, 3);
        assert_eq!(told(directory.path()), ["dt=1970-01-01"]);
        writer.finish();
        commit(&sink, &mut *writer, 4);
        assert_eq!(told(directory.path()), ["dt=1970-01-02", "dt=none"]);
    }

    #[test]
    fn partitions_are_complete_so_long_after_their_first_row() {
        let directory = tempfile::tempdir().unwrap();
        let sink = sink(directory.path(), Trigger::ProcessTime, 1_000);
        let clock = Arc::new(ManualClock::new(0));
        let context = OperatorContext { clock: clock.clone(), ..OperatorContext::detached("sink", 0, 1) };
        let mut writer = sink.writer(&context).unwrap();
        writer.write(rows(&[Some("a")])).unwrap();
        clock.set(999);
        commit(&sink, &mut *writer, 1);
        assert_eq!(told(directory.path()), Vec::<String>::new());
        clock.set(1_000);
        commit(&sink, &mut *writer, 2);
        assert_eq!(told(directory.path()), ["dt=a"]);
    }

    #[test]
    fn who_has_rows_that_cannot_be_seen_tells_later() {
        let directory = tempfile::tempdir().unwrap();
        let sink = sink(directory.path(), Trigger::ProcessTime, 0);
        let mut writers = [0, 1].map(|i| sink.writer(&OperatorContext::detached("sink", i, 2)).unwrap());
        let committables = writers.each_mut().map(|writer| {
            writer.write(rows(&[Some("a")])).unwrap();
            writer.prepare_commit(1).unwrap()
        });
        let committer = sink.committer().unwrap();
        committer.commit(&committables[0]).unwrap();
        assert_eq!(told(directory.path()), Vec::<String>::new());
        committer.commit(&committables[1]).unwrap();
        assert_eq!(told(directory.path()), ["dt=a"]);
        committer.recover(&"0".repeat(32), Some(1), &committables.concat()).unwrap();
        assert_eq!(told(directory.path()), ["dt=a"]);
    }
}
