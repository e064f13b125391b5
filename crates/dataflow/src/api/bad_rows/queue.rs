//! Diverts the malformed records of one source table to its own *dead-letter queue*, which takes precedence over
//! the job's policy. A connector supplies only the queue's format and storage.
//!
//! Unlike a dead-letter table, a queue holds whole records that can be replayed, and also works in a `SELECT`.
//!
//! Invariant: the reader flushes before it emits later rows, so each record is written at least once.

use streamkeeper_diagnostics::{OptIn, warn};

use super::DEAD_LETTERS_METRIC;
use crate::base::error::OperatorResult;
use crate::monitoring::metrics::TaskMetrics;

/// Stores malformed records in a connector's own format.
pub trait DeadLetterQueue {
    /// A record with its position.
    type Record<'a>;

    /// Names the queue in a warning.
    fn name(&self) -> String;

    fn add(&mut self, record: Self::Record<'_>, reason: &str) -> OperatorResult<()>;

    /// Makes the added records durable.
    fn flush(&mut self) -> OperatorResult<()>;
}

/// The dead-letter queue of a reader, if its table has one.
pub struct TableDeadLetters<Q> {
    queue: Option<Q>,
    unflushed_count: u64,
}

impl<Q: DeadLetterQueue> TableDeadLetters<Q> {
    pub fn new(queue: Option<Q>) -> Self {
        Self { queue, unflushed_count: 0 }
    }

    pub fn has_queue(&self) -> bool {
        self.queue.is_some()
    }

    /// Moves a record to the queue, and logs the error that `first_error` returns. Without a queue it returns
    /// false, and the caller must report a bad row.
    pub fn divert(
        &mut self,
        record: Q::Record<'_>,
        reason: &str,
        first_error: impl FnOnce() -> Option<String>,
    ) -> OperatorResult<bool> {
        let Some(queue) = &mut self.queue else { return Ok(false) };
        if let Some(error) = first_error() {
            warn!(Chosen(OptIn::DeadLetterTable), "{error}; such records go to {}", queue.name());
        }

        queue.add(record, reason)?;
        self.unflushed_count += 1;
        Ok(true)
    }

    /// Makes the diverted records durable, and counts them as dead letters.
    pub fn flush(&mut self, metrics: &TaskMetrics) -> OperatorResult<()> {
        let (Some(queue), 1..) = (&mut self.queue, self.unflushed_count) else { return Ok(()) };
        queue.flush()?;

        let count = std::mem::take(&mut self.unflushed_count);
        metrics.num_records_in_errors.add(count);
        metrics.num_records_diverted.add(count);
        metrics.own.counter(DEAD_LETTERS_METRIC).add(count);
        Ok(())
    }
}
