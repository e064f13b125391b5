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
use streamkeeper_dataflow::api::sink::Committable;
use streamkeeper_dataflow::base::time::{Clock, MIN_WATERMARK, Timestamp};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_types::zone::Zone;

use super::partition_time::PartitionTime;

/// Maximum number of uncommitted partitions per subtask. Every checkpoint stores them all.
const MAX_PENDING_PARTITIONS: usize = 500_000;

/// A table's partition commit options.
#[derive(Debug, Clone)]
pub(crate) struct PartitionCommitPolicy {
    pub(crate) trigger: Trigger,
    pub(crate) delay_ms: i64,
    /// The name of the success file.
    pub(crate) file: String,
}

/// The partition commit trigger: processing time or partition time.
#[derive(Debug, Clone)]
pub(crate) enum Trigger {
    /// Processing time, measured from the arrival of the partition's first row.
    ProcessTime,
    /// Event time, measured from the time extracted from the partition's values.
    PartitionTime(PartitionTime, Zone),
}

/// A partition that has received rows since it was last committed.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct PendingPartition {
    directory: PathBuf,
    /// When the partition is complete, in the trigger's time domain. `None` means at the end of the input.
    due_ms: Option<i64>,
}

/// A committable for a partition that is complete once the checkpoint completes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct CompletePartition {
    /// The path of the success file.
    pub(super) complete: PathBuf,
    /// The writer that completed the partition.
    pub(super) writer: String,
}

/// Tracks a writer's uncommitted partitions.
pub(super) struct PartitionCommitTracker {
    commit_policy: PartitionCommitPolicy,
    clock: Arc<dyn Clock>,
    watermark: Timestamp,
    pending: BTreeMap<PathBuf, Option<i64>>,
    has_finished: bool,
}

impl PartitionCommitTracker {
    /// Creates a tracker. `restored` has the pending partitions from a checkpoint.
    pub(super) fn new(
        commit_policy: PartitionCommitPolicy,
        clock: Arc<dyn Clock>,
        restored: &[Vec<u8>],
    ) -> OperatorResult<Self> {
        let mut pending = BTreeMap::new();
        for item in restored {
            let PendingPartition { directory, due_ms } = serde_json::from_slice(item).map_err(|e| {
                OperatorError::fatal(format!("cannot deserialize a pending partition in the checkpoint: {e}"))
            })?;
            pending.insert(directory, due_ms);
        }
        Ok(Self { commit_policy, clock, watermark: MIN_WATERMARK, pending, has_finished: false })
    }

    /// Records that a partition has received rows. `values` has its column values, with `None` for NULL.
    pub(super) fn add(&mut self, directory: &Path, values: &[(&str, Option<&str>)]) -> OperatorResult<()> {
        if self.pending.contains_key(directory) {
            return Ok(());
        }
        if self.pending.len() >= MAX_PENDING_PARTITIONS {
            return Err(OperatorError::fatal(format!(
                "cannot write to partition {}: {MAX_PENDING_PARTITIONS} partitions of one subtask wait for their commit. Check that the watermark advances, or \
                 lower sink.partition-commit.delay",
                directory.display()
            )));
        }
        let since = match &self.commit_policy.trigger {
            Trigger::ProcessTime => Some(self.clock.now_ms()),
            Trigger::PartitionTime(time, zone) => time
                .extract_time(values)
                .map_err(OperatorError::fatal)?
                .map(|time| zone.first_instant(time.and_utc().timestamp_millis())),
        };
        let due = since.map(|since| since.saturating_add(self.commit_policy.delay_ms));
        self.pending.insert(directory.to_owned(), due);
        Ok(())
    }

    pub(super) fn on_watermark(&mut self, watermark: Timestamp) {
        self.watermark = watermark;
    }

    pub(super) fn finish(&mut self) {
        self.has_finished = true;
    }

    /// Removes the partitions that are now complete, and returns their committables. `table` is the table's
    /// directory.
    pub(super) fn take_complete(&mut self, table: &Path, writer: &str) -> OperatorResult<Vec<Committable>> {
        let commit_policy = &self.commit_policy;
        let has_finished = self.has_finished;
        let watermark = self.watermark;
        let now = self.clock.now_ms();
        let is_complete = |due: Option<i64>| {
            has_finished
                || due.is_some_and(|due| match commit_policy.trigger {
                    Trigger::ProcessTime => now >= due,
                    Trigger::PartitionTime(..) => watermark > due,
                })
        };

        let mut complete = Vec::new();
        self.pending.retain(|directory, due| {
            let is_complete = is_complete(*due);
            if is_complete {
                complete.push(CompletePartition {
                    complete: table.join(directory).join(&commit_policy.file),
                    writer: writer.to_owned(),
                });
            }
            !is_complete
        });
        let encoded = complete.iter().map(serde_json::to_vec).collect::<Result<Vec<_>, _>>();
        encoded.map_err(|e| OperatorError::fatal(format!("cannot serialize a partition name: {e}")))
    }

    /// Serializes the pending partitions for a checkpoint.
    pub(super) fn state(&self) -> Vec<Vec<u8>> {
        let pending = self.pending.iter().map(|(directory, due_ms)| {
            let pending = PendingPartition { directory: directory.clone(), due_ms: *due_ms };
            serde_json::to_vec(&pending).unwrap_or_default()
        });
        pending.collect()
    }
}

#[cfg(test)]
mod tests {
    use arrow::array::{ArrayRef, Int64Array, RecordBatch, StringArray};
    use streamkeeper_dataflow::api::operator::OperatorContext;
    use streamkeeper_dataflow::api::sink::{Sink, SinkWriter};
    use streamkeeper_dataflow::base::time::ManualClock;
    use streamkeeper_formats::format::{FileFormat, Format};
    use streamkeeper_formats::json::JsonOptions;
    use streamkeeper_types::schema::{DataType, Field, TypeKind, to_arrow_schema};

    use super::super::partitioned::Partitions;
    use super::super::sink::FileSink;
    use super::*;

    fn sink(directory: &Path, trigger: Trigger, delay_ms: i64) -> FileSink {
        let commit_policy = PartitionCommitPolicy { trigger, delay_ms, file: "_SUCCESS".to_owned() };
        FileSink {
            directory: directory.to_owned(),
            format: FileFormat::Records(Format::Json(JsonOptions::default())),
            columns: vec![Field::new("n", TypeKind::BigInt.into())],
            partitions: Some(Partitions {
                names: vec!["dt".to_owned()],
                columns: vec![1],
                default: "none".to_owned(),
                commit_policy: Some(commit_policy),
            }),
            roll_bytes: u64::MAX,
            roll_interval_ms: i64::MAX,
            uid: "sink".to_owned(),
            overwrites: false,
            static_partition: None,
            avro_codec: None,
        }
    }

    fn rows(days: &[Option<&str>]) -> RecordBatch {
        let columns = [Field::new("n", TypeKind::BigInt.into()), Field::new("dt", DataType::string())];
        let numbers = Arc::new(Int64Array::from(vec![1; days.len()])) as ArrayRef;
        let days = Arc::new(StringArray::from(days.to_vec())) as ArrayRef;
        RecordBatch::try_new(to_arrow_schema(&columns), vec![numbers, days]).unwrap()
    }

    /// Lists the partitions that have a success file, and removes those files.
    fn take_committed(directory: &Path) -> Vec<String> {
        let mut committed = Vec::new();
        for entry in std::fs::read_dir(directory).unwrap() {
            let entry = entry.unwrap();
            if std::fs::remove_file(entry.path().join("_SUCCESS")).is_ok() {
                committed.push(entry.file_name().to_string_lossy().into_owned());
            }
        }
        committed.sort_unstable();
        committed
    }

    fn commit(sink: &FileSink, writer: &mut dyn SinkWriter<RecordBatch>, checkpoint: u64) {
        let committables = writer.prepare_commit(checkpoint).unwrap();
        sink.committer().unwrap().commit(&committables).unwrap();
    }

    #[test]
    fn partitions_are_complete_when_event_time_has_passed_them() {
        let directory = tempfile::tempdir().unwrap();
        let trigger = Trigger::PartitionTime(PartitionTime::default(), Zone::UTC);
        let sink = sink(directory.path(), trigger, 86_400_000);
        let mut writer = sink.writer(&OperatorContext::detached("sink", 0, 1)).unwrap();

        writer.write(rows(&[Some("1970-01-01"), Some("1970-01-02"), None])).unwrap();
        writer.on_watermark(86_400_000);
        commit(&sink, &mut *writer, 1);
        assert_eq!(take_committed(directory.path()), Vec::<String>::new());

        writer.on_watermark(86_400_001);
        assert_eq!(writer.state().len(), 3);
        commit(&sink, &mut *writer, 2);
        assert_eq!(take_committed(directory.path()), ["dt=1970-01-01"]);
        assert_eq!(writer.state().len(), 2, "uncommitted partitions stay in the state");

        // A late row causes the partition to be committed again.
        writer.write(rows(&[Some("1970-01-01")])).unwrap();
        commit(&sink, &mut *writer, 3);
        assert_eq!(take_committed(directory.path()), ["dt=1970-01-01"]);

        writer.finish();
        commit(&sink, &mut *writer, 4);
        assert_eq!(take_committed(directory.path()), ["dt=1970-01-02", "dt=none"]);
    }

    #[test]
    fn process_time_trigger_commits_after_the_delay_since_the_first_row() {
        let directory = tempfile::tempdir().unwrap();
        let sink = sink(directory.path(), Trigger::ProcessTime, 1_000);
        let clock = Arc::new(ManualClock::new(0));
        let context = OperatorContext { clock: clock.clone(), ..OperatorContext::detached("sink", 0, 1) };
        let mut writer = sink.writer(&context).unwrap();
        writer.write(rows(&[Some("a")])).unwrap();
        clock.set(999);
        commit(&sink, &mut *writer, 1);
        assert_eq!(take_committed(directory.path()), Vec::<String>::new());
        clock.set(1_000);
        commit(&sink, &mut *writer, 2);
        assert_eq!(take_committed(directory.path()), ["dt=a"]);
    }

    #[test]
    fn success_file_waits_for_uncommitted_files_of_other_writers() {
        let directory = tempfile::tempdir().unwrap();
        let sink = sink(directory.path(), Trigger::ProcessTime, 0);
        let mut writers = [0, 1].map(|i| sink.writer(&OperatorContext::detached("sink", i, 2)).unwrap());
        let committables = writers.each_mut().map(|writer| {
            writer.write(rows(&[Some("a")])).unwrap();
            writer.prepare_commit(1).unwrap()
        });
        let committer = sink.committer().unwrap();
        committer.commit(&committables[0]).unwrap();
        assert_eq!(take_committed(directory.path()), Vec::<String>::new());
        committer.commit(&committables[1]).unwrap();
        assert_eq!(take_committed(directory.path()), ["dt=a"]);
        committer.recover(&"0".repeat(32), Some(1), &committables.concat()).unwrap();
        assert_eq!(take_committed(directory.path()), ["dt=a"]);
    }
}
