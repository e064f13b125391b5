//! Appends the records of an operator's subtasks in one process to shared segments, with group commit.
//!
//! A subtask stages its records without I/O. The first one that needs its records to be durable writes those of all.
//!
//! Invariant: the records of each subtask keep their order, and a segment has records of one barrier only.

use std::collections::BTreeMap;

use arrow::array::RecordBatch;
use parking_lot::Mutex;

use super::segment::{KeyGroups, SegmentName, Writer, encode_record};
use crate::base::error::OperatorResult;
use crate::base::ids::CheckpointId;
use crate::base::time::{Clock, Timestamp};
use crate::data::batch::Batch;
use crate::snapshot::undo_log::LogPosition;

/// After an append of [`BUSY_ROWS`] or more, the next one waits this multiple of an append's duration. A busy task
/// then spends at most a fifth of its time on small appends.
const BUSY_PAUSE_FACTOR: Timestamp = 4;
const BUSY_ROWS: usize = 256;

/// Limits the rate of requests to the storage, and so the number of segments.
const MIN_PAUSE_MS: Timestamp = 50;

/// The longest time between the starts of two appends, if the second one has records.
const MAX_INTERVAL_MS: Timestamp = 1_000;

/// Inverse changes that are not durable yet.
#[derive(Clone)]
pub(super) struct StagedRecord {
    pub(super) barrier: CheckpointId,
    pub(super) key_groups: KeyGroups,
    /// The rows are in reverse order.
    pub(super) inverses: RecordBatch,
    /// The number of changes that wait for the record.
    pub(super) waiting_rows: usize,
}

/// The part of an undo log that one attempt of an operator writes in one process.
pub(super) struct SharedWriter {
    pub(super) writer: Writer,
    /// Never locked during I/O.
    queue: Mutex<Queue>,
    /// Locked during an append.
    output: Mutex<Output>,
}

#[derive(Default)]
struct Queue {
    /// The records after `durable`.
    staged: Vec<StagedRecord>,
    /// The number of durable records.
    durable: LogPosition,
    /// The end of the pause after the last append, in monotonic time.
    pause_ends_ms: Option<Timestamp>,
}

#[derive(Default)]
struct Output {
    next_sequence: u64,
    last_duration_ms: Timestamp,
    has_completed_checkpoint: bool,
}

/// A segment that is ready to be written.
pub(super) struct NewSegment {
    pub(super) name: SegmentName,
    pub(super) contents: Vec<u8>,
    /// Whether a checkpoint has completed during this attempt.
    pub(super) follows_completed_checkpoint: bool,
}

impl SharedWriter {
    pub(super) fn new(writer: Writer) -> Self {
        Self { writer, queue: Mutex::default(), output: Mutex::default() }
    }

    pub(super) fn stage(&self, record: StagedRecord) -> LogPosition {
        let mut queue = self.queue.lock();
        queue.staged.push(record);
        queue.durable + queue.staged.len() as LogPosition
    }

    pub(super) fn pause_left_ms(&self, clock: &dyn Clock) -> Timestamp {
        self.queue.lock().pause_ends_ms.map_or(0, |ends_ms| ends_ms - clock.steady_ms())
    }

    /// Blocks until the record at `position` is durable, and returns the position of the last durable one.
    pub(super) fn sync(
        &self,
        position: LogPosition,
        clock: &dyn Clock,
        put: impl Fn(NewSegment) -> OperatorResult<()>,
    ) -> OperatorResult<LogPosition> {
        let if_durable = || Some(self.queue.lock().durable).filter(|durable| *durable >= position);
        if let Some(durable) = if_durable() {
            return Ok(durable);
        }
        let mut output = self.output.lock();
        // Another subtask may have written the record meanwhile.
        if let Some(durable) = if_durable() {
            return Ok(durable);
        }

        // The records stay in the queue, so that another subtask writes them if this one fails.
        let started_ms = clock.steady_ms();
        let records = self.begin_append(started_ms, output.last_duration_ms);
        let count = records.len();
        let mut by_barrier: BTreeMap<CheckpointId, Vec<StagedRecord>> = BTreeMap::new();
        for record in records {
            by_barrier.entry(record.barrier).or_default().push(record);
        }
        for records in by_barrier.into_values() {
            put(self.next_segment(&mut output, records)?)?;
        }
        output.last_duration_ms = clock.steady_ms() - started_ms;

        let mut queue = self.queue.lock();
        queue.staged.drain(..count);
        queue.durable += count as LogPosition;
        Ok(queue.durable)
    }

    /// Returns the staged records. The pause starts at once, so that later records wait for the next append.
    fn begin_append(&self, now_ms: Timestamp, expected_duration_ms: Timestamp) -> Vec<StagedRecord> {
        let mut queue = self.queue.lock();
        let is_busy = queue.staged.iter().map(|record| record.waiting_rows).sum::<usize>() >= BUSY_ROWS;
        let pause_ms = if is_busy { BUSY_PAUSE_FACTOR * expected_duration_ms } else { 0 };
        let interval_ms = expected_duration_ms + pause_ms.max(MIN_PAUSE_MS);
        queue.pause_ends_ms = Some(now_ms + interval_ms.min(MAX_INTERVAL_MS));
        queue.staged.clone()
    }

    /// Merges the records of one barrier, of which there is at least one.
    fn next_segment(&self, output: &mut Output, records: Vec<StagedRecord>) -> OperatorResult<NewSegment> {
        let first = &records[0];
        let key_groups = records.iter().fold(first.key_groups, |all, record| all.union(record.key_groups));
        let sequence = output.next_sequence;
        let name = SegmentName { writer: self.writer, barrier: first.barrier, sequence, key_groups };
        // A failed write may still arrive, so its name is never used again.
        output.next_sequence += 1;

        let mut payload = Vec::new();
        let newest_first = records.into_iter().rev().map(|record| record.inverses);
        RecordBatch::concat(newest_first.collect())?.encode(&mut payload)?;
        let follows_completed_checkpoint = output.has_completed_checkpoint;
        Ok(NewSegment { name, contents: encode_record(&payload), follows_completed_checkpoint })
    }

    /// Waits for a running append, so that no initial segment is written after this call.
    pub(super) fn on_checkpoint_complete(&self) {
        self.output.lock().has_completed_checkpoint = true;
    }
}
