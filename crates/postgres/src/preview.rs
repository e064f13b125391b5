//! Previews an unbounded source: `SELECT … LIMIT n` returns the rows that are available, even if they are
//! fewer than `n`.
//!
//! Invariant: a result with fewer rows than its LIMIT ends with a notice, unless the source has ended.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use arrow::array::{AsArray, RecordBatch, UInt32Array};
use arrow::compute::take_record_batch;
use arrow::datatypes::Int8Type;
use streamkeeper_dataflow::spill::memory::{MemoryShare, StateMemory};
use streamkeeper_types::row_kind::{INSERT, UPDATE_AFTER};
use streamkeeper_types::schema::Field;
use streamkeeper_types::zone::Zone;

use crate::error::{Result, error};
use crate::query::{Poll, RunningQuery};
use crate::settings::PREVIEW_TIMEOUT;
use crate::values::Writer;

/// The preview's timeout is divided by this value to get its idle timeout. After the first row, a preview
/// ends if no further row arrives within the idle timeout.
const IDLE_TIMEOUT_DIVISOR: u32 = 5;

/// A running query with a LIMIT over an unbounded source.
pub(crate) struct Preview {
    /// The running query, or `None` once the preview has ended.
    query: Option<RunningQuery>,
    /// How long to wait for rows in total. Zero disables the timeout.
    timeout: Duration,
    /// The total time in which the client waited and no rows arrived.
    total_wait: Duration,
    /// The time waited since the latest row. `None` before the first row.
    wait_since_last_row: Option<Duration>,
    sample: Option<ChangelogSample>,
    /// The batches to return after the query has been stopped.
    remaining_batches: Vec<RecordBatch>,
    notice: Option<String>,
}

impl Preview {
    pub(crate) fn new(query: RunningQuery, timeout: Duration, sample: Option<ChangelogSample>) -> Self {
        let waited = Duration::ZERO;
        let remaining = Vec::new();
        Self {
            query: Some(query),
            timeout,
            total_wait: waited,
            wait_since_last_row: None,
            sample,
            remaining_batches: remaining,
            notice: None,
        }
    }

    pub(crate) fn poll(&mut self, wait: Duration) -> Result<Poll> {
        let Some(query) = &mut self.query else {
            return Ok(self
                .remaining_batches
                .pop()
                .map_or_else(|| Poll::End(self.notice.take()), Poll::Batch));
        };
        let poll_started_at = Instant::now();
        let has_ended = match query.poll(wait)? {
            Poll::Batch(batch) => {
                self.wait_since_last_row = Some(Duration::ZERO);
                let Some(sample) = &mut self.sample else { return Ok(Poll::Batch(batch)) };
                sample.apply(&batch)?
            }
            Poll::Pending => self.add_wait_and_check_timeout(poll_started_at.elapsed()),
            Poll::End(_) => true,
        };
        if has_ended {
            self.query = None;
            self.remaining_batches = self.sample.as_mut().map(ChangelogSample::take_rows).unwrap_or_default();
        }
        Ok(Poll::Pending)
    }

    /// Adds `waited` to the wait times, and returns whether the preview has timed out. If so, sets the
    /// notice.
    fn add_wait_and_check_timeout(&mut self, waited: Duration) -> bool {
        self.total_wait += waited;
        self.wait_since_last_row = self.wait_since_last_row.map(|idle| idle + waited);
        let is_idle =
            self.wait_since_last_row.is_some_and(|idle| idle >= self.timeout / IDLE_TIMEOUT_DIVISOR);
        if self.timeout.is_zero() || !is_idle && self.total_wait < self.timeout {
            return false;
        }
        self.notice = Some(format!(
            "the source is unbounded, and these are the rows that it had so far; to wait for all rows of the \
             LIMIT, SET {PREVIEW_TIMEOUT} = 0"
        ));
        true
    }
}

/// The current rows of a changelog, such as a CDC source, up to a limit.
pub(crate) struct ChangelogSample {
    fields: Vec<Field>,
    limit: u64,
    /// The occurrences of each row with their arrival numbers, keyed by the row's encoded values.
    rows: HashMap<Vec<u8>, Vec<(u64, RecordBatch)>>,
    row_count: u64,
    arrival_count: u64,
    memory_bytes: usize,
    memory: MemoryShare,
}

impl ChangelogSample {
    pub(crate) fn new(fields: Vec<Field>, limit: u64) -> Self {
        let memory = MemoryShare::new(StateMemory::of_process());
        Self { fields, limit, rows: HashMap::new(), row_count: 0, arrival_count: 0, memory_bytes: 0, memory }
    }

    /// Applies a batch of changes. Returns whether the sample is full.
    fn apply(&mut self, batch: &RecordBatch) -> Result<bool> {
        let writer = |(field, array): (&Field, _)| Writer::new(&field.data_type.kind, array, true, Zone::UTC);
        let writers = self.fields.iter().zip(batch.columns()).map(writer).collect::<Result<Vec<_>>>()?;
        let kinds = batch.column(self.fields.len()).as_primitive::<Int8Type>().values();
        let mut key = Vec::new();
        for (row, kind) in kinds.iter().enumerate() {
            key.clear();
            writers.iter().for_each(|writer| writer.write_field(row, &mut key));
            if matches!(*kind, INSERT | UPDATE_AFTER) {
                // Copy the row, because a slice would retain the whole batch.
                let copy = take_record_batch(batch, &UInt32Array::from(vec![row as u32]))
                    .map_err(|cause| error("XX000", format!("cannot copy a row: {cause}")))?;
                self.memory_bytes += key.len() + copy.get_array_memory_size();
                (self.row_count, self.arrival_count) = (self.row_count + 1, self.arrival_count + 1);
                self.rows.entry(key.clone()).or_default().push((self.arrival_count, copy));
            } else if let Some(copies) = self.rows.get_mut(&key) {
                self.memory_bytes -=
                    copies.pop().map_or(0, |(_, copy)| key.len() + copy.get_array_memory_size());
                self.row_count -= 1;
                if copies.is_empty() {
                    self.rows.remove(&key);
                }
            }
        }
        if self.memory.is_too_large(self.memory_bytes) {
            return Err(error("53200", "out of memory: the preview holds too many rows; use a lower LIMIT"));
        }
        Ok(self.row_count >= self.limit)
    }

    /// Removes the rows, and returns them in reverse arrival order.
    fn take_rows(&mut self) -> Vec<RecordBatch> {
        let mut rows: Vec<_> = std::mem::take(&mut self.rows).into_values().flatten().collect();
        rows.sort_unstable_by_key(|(arrival, _)| *arrival);
        rows.truncate(usize::try_from(self.limit).unwrap_or(usize::MAX));
        rows.into_iter().rev().map(|(_, row)| row).collect()
    }
}
