//! Buffers the changes of an `upsert-kafka` sink, so that only the last change of each key is encoded and sent.
//!
//! The buffer retains its input batches, and compares their keys only when it is flushed or full.
//!
//! Invariant: the output is a subsequence of the input that contains the last change of each key.

use std::time::Duration;

use arrow::array::RecordBatch;
use arrow::row::{RowConverter, SortField};
use streamkeeper_connector_api::table::TableDescriptor;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::data::batch::{Batch, Rows};
use streamkeeper_formats::options::Options;
use streamkeeper_types::ConnectorError;

use crate::upsert::is_last_of_key;

pub(super) const MAX_ROWS_OPTION: &str = "sink.buffer-flush.max-rows";
pub(super) const INTERVAL_OPTION: &str = "sink.buffer-flush.interval";
const DEFAULT_INTERVAL: Duration = Duration::from_secs(1);

/// At this size, the replaced changes are dropped. The rest is flushed if it exceeds half of this size.
const MAX_BYTES: usize = 8 << 20;
/// The memory of a column of a batch, beyond its values.
const ARRAY_OVERHEAD_BYTES: usize = 256;
/// A full buffer is ineffective if it drops less than this part (1/n) of its rows.
const MIN_DROPPED_DIVISOR: usize = 4;
/// After an ineffective buffer, this multiple of its size bypasses it.
const BYPASS_FACTOR: usize = 15;

/// When an [`UpsertBuffer`] is flushed, apart from checkpoints.
#[derive(Debug, Clone)]
pub(super) struct BufferOptions {
    primary_key: Vec<usize>,
    max_bytes: usize,
    max_rows: usize,
    /// `None` unless the table has asked for a buffer.
    interval: Option<Duration>,
}

impl BufferOptions {
    /// Returns `None` if the sink must send every change. `is_default` enables a buffer without any option.
    pub(super) fn parse(
        table: &TableDescriptor,
        options: &Options<'_>,
        is_default: bool,
    ) -> Result<Option<Self>, ConnectorError> {
        let max_rows = options.number(MAX_ROWS_OPTION)?.unwrap_or(usize::MAX);
        let interval = options.duration(INTERVAL_OPTION, DEFAULT_INTERVAL)?;
        let is_requested = options.get(MAX_ROWS_OPTION).or(options.get(INTERVAL_OPTION)).is_some();
        let is_enabled = if is_requested { max_rows > 0 && !interval.is_zero() } else { is_default };

        let key_type = |column: &usize| SortField::new(table.columns[*column].data_type.to_arrow());
        let is_comparable =
            RowConverter::supports_fields(&Vec::from_iter(table.primary_key.iter().map(key_type)));
        Ok((is_enabled && is_comparable).then(|| Self {
            primary_key: table.primary_key.clone(),
            max_bytes: MAX_BYTES,
            max_rows,
            interval: is_requested.then_some(interval),
        }))
    }

    pub(super) fn is_requested(&self) -> bool {
        self.interval.is_some()
    }
}

pub(super) struct UpsertBuffer {
    options: BufferOptions,
    batches: Vec<RecordBatch>,
    row_count: usize,
    num_bytes: usize,
    /// When the oldest change was buffered.
    oldest_at: Option<Timestamp>,
    /// How much more input is passed on unbuffered, because few keys have repeated.
    bypassed_bytes: usize,
}

fn memory_size(batch: &RecordBatch) -> usize {
    batch.num_bytes() + batch.num_columns() * ARRAY_OVERHEAD_BYTES
}

impl UpsertBuffer {
    pub(super) fn new(options: BufferOptions) -> Self {
        Self { options, batches: Vec::new(), row_count: 0, num_bytes: 0, oldest_at: None, bypassed_bytes: 0 }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.batches.is_empty()
    }

    /// When the flush interval ends.
    pub(super) fn flush_at(&self) -> Option<Timestamp> {
        let interval_ms = i64::try_from(self.options.interval?.as_millis()).ok()?;
        self.oldest_at?.checked_add(interval_ms)
    }

    /// Adds changes, and returns those that must be written now.
    pub(super) fn push(&mut self, batch: RecordBatch, now: Timestamp) -> OperatorResult<Vec<RecordBatch>> {
        if self.bypassed_bytes > 0 {
            debug_assert!(self.is_empty());
            self.bypassed_bytes = self.bypassed_bytes.saturating_sub(memory_size(&batch));
            return Ok(vec![batch]);
        }

        self.oldest_at.get_or_insert(now);
        self.append(batch);
        if self.row_count >= self.options.max_rows {
            return self.flush();
        }
        if self.num_bytes < self.options.max_bytes {
            return Ok(Vec::new());
        }

        let rows_before = self.row_count;
        self.drop_replaced_changes()?;
        if self.num_bytes <= self.options.max_bytes / 2 {
            return Ok(Vec::new());
        }
        if rows_before - self.row_count < rows_before / MIN_DROPPED_DIVISOR && !self.options.is_requested() {
            self.bypassed_bytes = BYPASS_FACTOR * self.options.max_bytes;
        }
        self.oldest_at = None;
        Ok(self.take_batches())
    }

    /// Empties the buffer, and returns the last change of each key.
    pub(super) fn flush(&mut self) -> OperatorResult<Vec<RecordBatch>> {
        self.drop_replaced_changes()?;
        self.oldest_at = None;
        Ok(self.take_batches())
    }

    fn append(&mut self, batch: RecordBatch) {
        self.row_count += batch.num_rows();
        self.num_bytes += memory_size(&batch);
        self.batches.push(batch);
    }

    fn take_batches(&mut self) -> Vec<RecordBatch> {
        self.row_count = 0;
        self.num_bytes = 0;
        std::mem::take(&mut self.batches)
    }

    fn drop_replaced_changes(&mut self) -> OperatorResult<()> {
        let batches = self.take_batches();
        let mut is_last = is_last_of_key(&batches, &self.options.primary_key)?.into_iter();

        // The branches of a union can differ in their column names and nullability.
        for similar in batches.chunk_by(|a, b| a.schema_ref() == b.schema_ref()) {
            let mut last_rows = Vec::new();
            for (index, batch) in similar.iter().enumerate() {
                for (row, is_last) in (0..batch.num_rows()).zip(is_last.by_ref()) {
                    if is_last {
                        last_rows.push((index, row));
                    }
                }
            }
            if !last_rows.is_empty() {
                self.append(RecordBatch::gather(&Vec::from_iter(similar), &last_rows)?);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::Arc;

    use arrow::array::{ArrayRef, AsArray, Int64Array};
    use arrow::datatypes::Int64Type;
    use streamkeeper_test_rounds::{Random64, seeds};

    use super::*;

    const ROW_COUNT: i64 = 5_000;
    const TEST_MAX_BYTES: usize = 8_000;

    /// Passes numbered changes of random keys through a buffer, and checks the module's invariant. Returns the
    /// number of written changes.
    fn written_count(seed: u64, key_count: u64, max_rows: usize) -> usize {
        let mut random = Random64(seed);
        let options =
            BufferOptions { primary_key: vec![1], max_bytes: TEST_MAX_BYTES, max_rows, interval: None };
        let mut buffer = UpsertBuffer::new(options);
        let mut expected = BTreeMap::new();
        let mut output = Vec::new();

        let mut next = 0;
        while next < ROW_COUNT {
            let numbers = next..ROW_COUNT.min(next + random.below(60) as i64);
            next = numbers.end;
            let keys = Vec::from_iter(numbers.clone().map(|_| random.below(key_count) as i64));
            expected.extend(keys.iter().copied().zip(numbers.clone()));

            let name = if random.one_in(20) { "renamed" } else { "number" };
            let columns: [(&str, ArrayRef); 2] = [
                (name, Arc::new(Int64Array::from_iter_values(numbers))),
                ("key", Arc::new(Int64Array::from(keys))),
            ];
            output.extend(buffer.push(RecordBatch::try_from_iter(columns).unwrap(), 0).unwrap());
            assert!(buffer.num_bytes < TEST_MAX_BYTES && buffer.row_count < max_rows, "seed {seed}");
        }
        output.extend(buffer.flush().unwrap());

        let column = |index: usize| {
            let values =
                output.iter().flat_map(|batch| batch.column(index).as_primitive::<Int64Type>().values());
            Vec::from_iter(values.copied())
        };
        let numbers = column(0);
        assert!(numbers.is_sorted_by(|a, b| a < b), "seed {seed}");
        assert_eq!(BTreeMap::from_iter(column(1).into_iter().zip(column(0))), expected, "seed {seed}");
        numbers.len()
    }

    #[test]
    fn last_change_of_each_key_is_written_in_order_within_the_limits() {
        for seed in seeds(5, 500) {
            assert_eq!(written_count(seed, 20, usize::MAX), 20, "seed {seed}");
            assert!((500..=1_000).contains(&written_count(seed, 20, 100)), "seed {seed}");
            assert!(written_count(seed, 300, usize::MAX) >= 290, "seed {seed}");
            assert_eq!(written_count(seed, 1 << 60, usize::MAX), ROW_COUNT as usize, "seed {seed}");
        }
    }
}
