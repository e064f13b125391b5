//! The records between a feeder thread and its reader: those not yet emitted, and those that a restart would
//! emit again.

use std::collections::VecDeque;
use std::sync::Arc;

use streamkeeper_dataflow::transport::channel::Signal;
use streamkeeper_dataflow::{OperatorError, OperatorResult};

/// How many records the feeder pulls ahead of the reader.
pub(super) const MAX_READ_AHEAD: u64 = 8_192;

/// The read-ahead limit while a channel is drained. It is high so that the feeder quickly reaches the end of
/// the channel's backlog, however slow the job is.
const MAX_READ_AHEAD_WHILE_DRAINING: u64 = 1 << 20;

/// How many emitted records are retained for a restart.
pub(super) const MAX_RETAINED: u64 = 1 << 18;

/// The policy that applies once [`MAX_RETAINED`] records were emitted since the last checkpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Retention {
    /// The oldest records are evicted, because the job never restarts or takes no checkpoints.
    Evict,
    /// The reader waits for the next periodic checkpoint.
    AwaitCheckpoint,
    /// The reader requests a checkpoint at half the limit. It waits at the limit if that checkpoint has not
    /// completed.
    RequestCheckpoint,
}

/// The progress of a stop with a savepoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stop {
    NotRequested,
    /// The feeder empties the channel.
    Draining,
    /// All records sent before the stop are in the buffer, and the reader emits them.
    Emitting,
    /// The reader has emitted the drained records. The savepoint must be at this position or later.
    SavepointFrom(u64),
    Done,
}

/// A feed's buffered records, and the status that its feeder thread and its reader share.
pub(super) struct Buffer<T> {
    /// The position of `records[0]`.
    first_position: u64,
    records: VecDeque<T>,
    /// The position of the next record to emit.
    pub(super) next_position: u64,
    /// How many more records to discard because an earlier run of the program has emitted them.
    records_to_skip: u64,
    /// `Some` once the input has ended: `true` if the feeder panicked.
    pub(super) ended: Option<bool>,
    /// The signal that wakes the reader.
    pub(super) reader: Option<Arc<Signal>>,
    /// Whether the source is part of a job that has started.
    pub(super) is_deployed: bool,
    pub(super) retention: Retention,
    pub(super) stop: Stop,
}

impl<T> Default for Buffer<T> {
    fn default() -> Self {
        Self {
            first_position: 0,
            records: VecDeque::new(),
            next_position: 0,
            records_to_skip: 0,
            ended: None,
            reader: None,
            is_deployed: false,
            retention: Retention::Evict,
            stop: Stop::NotRequested,
        }
    }
}

impl<T> Buffer<T> {
    /// The position after the last record.
    pub(super) fn end_position(&self) -> u64 {
        self.first_position + self.records.len() as u64
    }

    /// The number of emitted records that no completed checkpoint covers.
    pub(super) fn retained_count(&self) -> u64 {
        self.next_position - self.first_position
    }

    pub(super) fn is_full(&self) -> bool {
        let limit = if self.stop == Stop::Draining { MAX_READ_AHEAD_WHILE_DRAINING } else { MAX_READ_AHEAD };
        self.end_position() - self.next_position >= limit
    }

    pub(super) fn wake_reader(&self) {
        if let Some(reader) = &self.reader {
            reader.notify();
        }
    }

    pub(super) fn push(&mut self, record: T) {
        if self.records_to_skip > 0 {
            self.records_to_skip -= 1;
            return;
        }
        self.records.push_back(record);
        if self.retention == Retention::Evict {
            self.release(self.next_position.saturating_sub(MAX_RETAINED));
        }
        self.wake_reader();
    }

    /// Returns copies of up to `count` unemitted records, and advances `next_position` past them.
    pub(super) fn take(&mut self, count: usize) -> Vec<T>
    where
        T: Clone,
    {
        let values: Vec<T> =
            self.records.range(self.retained_count() as usize..).take(count).cloned().collect();
        self.next_position += values.len() as u64;
        values
    }

    /// Moves the read position to `position`, which was restored from a checkpoint.
    pub(super) fn seek(&mut self, position: u64, is_replayable: bool) -> OperatorResult<()> {
        let end = self.end_position();
        if position < self.first_position {
            return Err(OperatorError::fatal(format!(
                "cannot replay the {} records since the latest checkpoint: only {MAX_RETAINED} are retained. Set \
                 execution.checkpointing.interval",
                end - position
            )));
        }

        if position > end {
            // An earlier run of the program has emitted the records before `position`.
            if is_replayable {
                self.records_to_skip = position - end;
            } else if end > 0 {
                return Err(OperatorError::fatal(
                    "cannot restore the source: its checkpointed position belongs to another run of the program",
                ));
            }
            self.first_position = position;
            self.records.clear();
        }

        self.next_position = position;
        // Release the earlier records: the failed attempt may have missed the restored checkpoint's
        // completion.
        self.release(position);
        Ok(())
    }

    /// Drops the records before a position.
    pub(super) fn release(&mut self, position: u64) {
        let count = position.saturating_sub(self.first_position).min(self.records.len() as u64);
        self.records.drain(..count as usize);
        self.first_position += count;
    }
}
