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
use streamkeeper_sql::zone::Zone;
use streamkeeper_types::row_kind::{INSERT, UPDATE_AFTER};
use streamkeeper_types::schema::Field;

use crate::error::{Result, error};
use crate::query::{Poll, RunningQuery};
use crate::settings::PREVIEW_TIMEOUT;
use crate::values::Writer;

/// The preview's timeout divided by this value is its idle timeout. After the first row, a preview ends if no
/// further row arrives within the idle timeout.
const IDLE_TIMEOUT_DIVISOR: u32 = 5;

/// A running query with a LIMIT over an unbounded source.
pub(crate) struct Preview {
    /// The running query, or `None` once the preview has ended.
    query: Option<RunningQuery>,
    /// How long to wait for rows in total. Zero disables the timeout.
    timeout: Duration,
    /// The total time in which the client waited and no rows arrived.
    waited: Duration,
    /// The time waited since the latest row. `None` before the first row.
    idle: Option<Duration>,
    sample: Option<ChangelogSample>,
    /// The batches to return after the query has been stopped.
    remaining: Vec<RecordBatch>,
    notice: Option<String>,
}

impl Preview {
    pub(crate) fn new(query: RunningQuery, timeout: Duration, sample: Option<ChangelogSample>) -> Self {
        let waited = Duration::ZERO;
        let remaining = Vec::new();
        Self { query: Some(query), timeout, waited, idle: None, sample, remaining, notice: None }
    }

    pub(crate) fn poll(&mut self, wait: Duration) -> Result<Poll> {
        let Some(query) = &mut self.query else {
            return Ok(self.remaining.pop().map_or_else(|| Poll::End(self.notice.take()), Poll::Batch));
        };
        let poll_started_at = Instant::now();
        let has_ended = match query.poll(wait)? {
            Poll::Batch(batch) => {
                self.idle = Some(Duration::ZERO);
                let Some(sample) = &mut self.sample else { return Ok(Poll::Batch(batch)) };
                sample.apply(&batch)?
            }
            Poll::Pending => self.has_timed_out(poll_started_at.elapsed()),
            Poll::End(_) => true,
        };
        if has_ended {
            self.query = None;
            self.remaining = self.sample.as_mut().map(ChangelogSample::take_rows).unwrap_or_default();
        }
        Ok(Poll::Pending)
    }

    fn has_timed_out(&mut self, waited: Duration) -> bool {
        self.waited += waited;
        self.idle = self.idle.map(|idle| idle + waited);
        let is_idle = self.idle.is_some_and(|idle| idle >= self.timeout / IDLE_TIMEOUT_DIVISOR);
        if self.timeout.is_zero() || !is_idle && self.waited < self.timeout {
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
    count: u64,
    arrivals: u64,
    bytes: usize,
    memory: MemoryShare,
}

impl ChangelogSample {
    pub(crate) fn new(fields: Vec<Field>, limit: u64) -> Self {
        let memory = MemoryShare::new(StateMemory::of_process());
        Self { fields, limit, rows: HashMap::new(), count: 0, arrivals: 0, bytes: 0, memory }
    }

    /// Applies a batch of changes. Returns whether the sample is full.
    fn apply(&mut self, batch: &RecordBatch) -> Result<bool> {
        let writer = |(field, array): (&Field, _)| Writer::new(&field.data_type.kind, array, true, Zone::UTC);
        let writers = self.fields.iter().zip(batch.columns()).map(writer).collect::<Result<Vec<_>>>()?;
        let kinds = batch.column(self.fields.len()).as_primitive::<Int8Type>().values();
        let mut key = Vec::new();
        for (row, kind) in kinds.iter().enumerate() {
            key.clear();
            writers.iter().for_each(|writer| writer.field(row, &mut key));
            if matches!(*kind, INSERT | UPDATE_AFTER) {
                // Copy the row, because a slice would retain the whole batch.
                let copy = take_record_batch(batch, &UInt32Array::from(vec![row as u32]))
                    .map_err(|cause| error("XX000", format!("cannot copy a row: {cause}")))?;
                self.bytes += key.len() + copy.get_array_memory_size();
                (self.count, self.arrivals) = (self.count + 1, self.arrivals + 1);
                self.rows.entry(key.clone()).or_default().push((self.arrivals, copy));
            } else if let Some(copies) = self.rows.get_mut(&key) {
                self.bytes -= copies.pop().map_or(0, |(_, copy)| key.len() + copy.get_array_memory_size());
                self.count -= 1;
                if copies.is_empty() {
                    self.rows.remove(&key);
                }
            }
        }
        if self.memory.is_too_large(self.bytes) {
            return Err(error("53200", "out of memory: the preview holds too many rows; use a lower LIMIT"));
        }
        Ok(self.count >= self.limit)
    }

    /// Removes the rows, and returns them in reverse arrival order.
    fn take_rows(&mut self) -> Vec<RecordBatch> {
        let mut rows: Vec<_> = std::mem::take(&mut self.rows).into_values().flatten().collect();
        rows.sort_unstable_by_key(|(arrival, _)| *arrival);
        rows.truncate(usize::try_from(self.limit).unwrap_or(usize::MAX));
        rows.into_iter().rev().map(|(_, row)| row).collect()
    }
}
