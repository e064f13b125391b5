//! Sources: an enumerator, one per job, that hands out splits, and readers, one per subtask, that read them.
//!
//! Invariant: a split is in the enumerator's snapshot or in exactly one reader's, never in both and never in
//! none.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use super::kafka_successor::KafkaSuccessor;
use super::operator::OperatorContext;
use crate::base::error::OperatorResult;
use crate::base::ids::CheckpointId;
use crate::base::time::Timestamp;
use crate::snapshot::state::SnapshotFn;

/// The name of the metric that shows [`SourceReader::pending_records`].
pub const PENDING_RECORDS: &str = "pendingRecords";

/// The name of the metric that counts a reader's assigned splits. Only readers that know their backlog report
/// it.
pub const ASSIGNED_SPLITS: &str = "numAssignedSplits";

/// The name and fingerprint of an enumerator's state in a checkpoint.
pub(crate) const ENUMERATOR: (&str, &str) = ("$enumerator", "enumerator v1");

/// A part of the input, with a read position. The source defines the encoding of its payload.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Split {
    /// Unique within the source.
    pub id: String,
    /// The encoded description of the split, including its read position.
    pub payload: Vec<u8>,
    /// The watermark of the records read from the split so far.
    pub watermark: Timestamp,
}

/// The enumerator's response to a reader's split request.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Assignment {
    /// A split to read.
    Split(Split),
    /// No more splits will be assigned to this reader.
    NoMoreSplits,
}

/// Assigns splits to readers. It is a pure state machine that performs no I/O.
pub trait SplitEnumerator: Send {
    /// The next split for the reader `subtask`.
    fn next_split(&mut self, subtask: usize) -> Assignment;

    /// Adds the splits restored from the readers' state. They are assigned before new splits.
    fn add_splits_back(&mut self, splits: Vec<Split>);

    /// Serializes the unassigned splits, for [`Source::enumerator`] to restore.
    ///
    /// # Errors
    /// When the enumerator's state cannot be encoded.
    fn snapshot(&self) -> OperatorResult<Vec<u8>>;

    /// Identifies the input, if its start position depends on when the job starts, like the end of a log. A job
    /// that restarts before its first checkpoint then reuses the first position, and so skips no record.
    fn start_position_id(&self) -> Option<String> {
        None
    }

    /// Terminates the sessions of replaced readers, if they hold a resource such as a replication slot.
    fn cleanup(&self) -> Option<super::cleanup::Cleanup> {
        None
    }
}

/// The result of polling a source reader.
#[derive(Debug)]
pub enum Poll<B> {
    /// Records of one split, which was added to the reader and has not ended.
    Batch {
        /// The split's id.
        split: String,
        /// The records read from the split.
        batch: B,
    },
    /// This split has been read to its end.
    SplitEnd(String),
    /// No records are available before this processing time.
    WaitUntil(Timestamp),
    /// Every split was read to its end.
    NeedSplit,
}

/// Reads splits on the thread of its subtask. Each call to `poll` should do at most one batch of work.
pub trait SourceReader<B> {
    /// Opens a split at its position.
    ///
    /// # Errors
    /// When the split is missing, or has changed since the position was recorded.
    fn add_split(&mut self, split: Split) -> OperatorResult<()>;

    /// Returns a split that the reader has discovered, such as a new partition. Called before each `poll`.
    /// The split is then added as if it had been assigned.
    fn found(&mut self) -> Option<Split> {
        None
    }

    /// Polls for the next batch.
    ///
    /// # Errors
    /// When the input cannot be read or is malformed; the message says where.
    fn poll(&mut self, now_ms: Timestamp) -> OperatorResult<Poll<B>>;

    /// Whether the split is known to have records that `poll` has not returned. Such a split is never marked
    /// idle, however long the fetch takes, because its records would become late. False if unknown.
    fn has_unread(&self, split: &str) -> bool {
        let _ = split;
        false
    }

    /// Whether the task may pause after `poll` has run dry, to read the next records together. That saves CPU time on
    /// a live stream. The reader's input must be able to buffer at least 2,000 records or 128 KiB meanwhile.
    fn can_pause(&self) -> bool {
        false
    }

    /// Whether a pending checkpoint must wait for more records, such as the rest of a transaction. The task
    /// keeps polling and asks again. The wait does not count towards the checkpoint's timeout, so the reader
    /// must bound it.
    fn defers_checkpoint(&mut self) -> bool {
        false
    }

    /// Whether the returned records end within a transaction of the external system.
    fn is_in_transaction(&self) -> bool {
        false
    }

    /// The watermark by which the reader is [aligned](Source::watermark_alignment), if other tasks generate
    /// its watermarks. It is the maximum watermark while the reader is idle.
    fn downstream_watermark(&self) -> Option<Timestamp> {
        None
    }

    /// Whether an idle job must take a checkpoint even if the reader's snapshot is unchanged. If not, the task
    /// calls `snapshot` without a checkpoint, to compare it with the previous one.
    fn needs_idle_checkpoint(&self) -> bool {
        false
    }

    /// Returns the splits that are stored under other uids than the source's. Called after `snapshot`.
    ///
    /// # Errors
    /// When a position cannot be encoded.
    fn snapshot_tables(&mut self) -> OperatorResult<Vec<(String, Split)>> {
        Ok(Vec::new())
    }

    /// Captures the reader's state other than splits, by uid. Called at each barrier, after `snapshot`.
    fn snapshot_state(&mut self) -> Vec<(String, SnapshotFn)> {
        Vec::new()
    }

    /// The reader's backlog: how many records of its splits exist that `poll` has not returned, or `None` if
    /// the source cannot know. It is Flink's metric `pendingRecords`, from which autoscalers compute the
    /// input rate and the time to catch up. It is called a few times per second, and must not block.
    fn pending_records(&self) -> Option<u64> {
        None
    }

    /// Returns the unfinished splits, each positioned after the last row that `poll` returned. The runtime
    /// sets their watermarks.
    ///
    /// # Errors
    /// When a position cannot be encoded.
    fn snapshot(&mut self) -> OperatorResult<Vec<Split>>;

    /// Reports the checkpoint to which the last snapshot belongs.
    fn on_checkpoint(&mut self, checkpoint: CheckpointId) {
        let _ = checkpoint;
    }

    /// Notifies the reader that the checkpoint is complete, so it may commit its offsets externally. Not
    /// every checkpoint completes.
    fn on_checkpoint_complete(&mut self, checkpoint: CheckpointId) {
        let _ = checkpoint;
    }
}

/// What a source had read at a checkpoint, in the encoding of its connector.
#[derive(Debug, Clone)]
pub struct SourceProgress {
    /// The name of the source's table. `None` if the next version of the job reads no table of that name.
    pub table: Option<String>,
    /// The state of the source's enumerator.
    pub enumerator: Option<Vec<u8>>,
    /// The splits of the source's readers.
    pub splits: Vec<Split>,
}

/// Derives the first state of a backfill's enumerator from the progress of all sources of the job that it replaces.
/// Returns `None` to start as a new job does.
pub type ReplayFn = Arc<dyn Fn(&[SourceProgress]) -> OperatorResult<Option<Vec<u8>>> + Send + Sync>;

/// A source of batches.
pub trait Source<B>: Send + Sync {
    /// Creates or restores the enumerator. It is called once before tasks run, so it may list files.
    ///
    /// # Errors
    /// When the input is missing, or the snapshot belongs to another source.
    fn enumerator(
        &self,
        parallelism: usize,
        restored: Option<&[u8]>,
    ) -> OperatorResult<Box<dyn SplitEnumerator>>;

    /// Creates the reader of one subtask.
    ///
    /// # Errors
    /// When a resource is unavailable.
    fn reader(&self, context: &OperatorContext) -> OperatorResult<Box<dyn SourceReader<B>>>;

    /// Whether the source is bounded. An unbounded job needs checkpoints for its sinks to commit.
    fn is_bounded(&self) -> bool {
        false
    }

    /// The watermark alignment of a source that has no watermark strategy of its own.
    fn watermark_alignment(&self) -> Option<WatermarkAlignment> {
        None
    }

    /// How a backfill repeats the order in which a job has read this input. `None` if the input itself determines
    /// that order.
    fn replay(&self) -> Option<ReplayFn> {
        None
    }

    /// The handler with which a Kafka source resumes from a Flink savepoint. `None` for other sources.
    fn kafka_successor(&self) -> Option<Box<dyn KafkaSuccessor>> {
        None
    }
}

/// Defines a source's watermarks: how they are generated for a split, and when a split counts as idle.
pub trait WatermarkStrategy<B>: Send + Sync {
    /// Creates the generator of one split. `restored` is the watermark already emitted for this split or for
    /// the reader's earlier splits, or [`MIN_WATERMARK`] if there is none.
    ///
    /// [`MIN_WATERMARK`]: crate::base::time::MIN_WATERMARK
    fn generator(&self, restored: Timestamp) -> Box<dyn WatermarkGenerator<B>>;

    /// The time without records after which a split is idle and no longer holds back the watermark, unless it
    /// [has unread records](SourceReader::has_unread). `None` disables idleness.
    fn idle_timeout(&self) -> Option<Duration> {
        None
    }

    /// Whether any operator depends on the watermarks. If so, a split that holds them back is reported.
    /// Otherwise, the source emits them only at intervals.
    fn is_waited_for(&self) -> bool {
        true
    }

    /// The smallest watermark after `emitted` on which a result can depend. The source emits it at once, and
    /// smaller ones only at intervals.
    fn next_significant_watermark(&self, emitted: Timestamp) -> Timestamp {
        emitted.saturating_add(1)
    }

    /// The watermark alignment settings, or `None` if the source is not aligned.
    fn alignment(&self) -> Option<WatermarkAlignment> {
        None
    }
}

/// The watermark alignment of a group of sources. A reader whose watermark is more than `max_drift` ahead of
/// the group's minimum pauses until the others catch up. Idle and finished readers hold back no other reader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WatermarkAlignment {
    /// The group's name, unique within the job.
    pub group: String,
    /// How far a reader's watermark may be ahead of the group's minimum.
    pub max_drift: Duration,
    /// The minimum interval between a reader's watermark reports.
    pub update_interval: Duration,
}

/// A watermark within a batch. Operators receive the watermark just before the record at index `row`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WatermarkCut {
    /// The index of the first record after the watermark.
    pub row: usize,
    /// The watermark.
    pub watermark: Timestamp,
}

/// Generates watermarks from the batches of one split.
pub trait WatermarkGenerator<B> {
    /// Returns the watermark of this batch alone, if it has one. May assign timestamps to the records.
    ///
    /// # Errors
    /// When the watermark cannot be computed from a row.
    fn on_batch(&mut self, batch: &mut B) -> OperatorResult<Option<Timestamp>>;

    /// Like [`WatermarkGenerator::on_batch`], but also appends to `cuts`, in ascending order, the watermarks
    /// that must be emitted within the batch. Batch boundaries depend on timing, and lateness must not. Each
    /// cut splits the batch, so use as few as possible.
    ///
    /// # Errors
    /// As for [`WatermarkGenerator::on_batch`].
    fn on_records(
        &mut self,
        batch: &mut B,
        cuts: &mut Vec<WatermarkCut>,
    ) -> OperatorResult<Option<Timestamp>> {
        let _ = cuts;
        self.on_batch(batch)
    }

    /// Called before each batch. While that batch is read, the reader's watermark is the split's watermark
    /// clamped to `bounds`: it never decreases, and the reader's other splits hold it back.
    fn set_reader_bounds(&mut self, bounds: RangeInclusive<Timestamp>) {
        let _ = bounds;
    }
}
