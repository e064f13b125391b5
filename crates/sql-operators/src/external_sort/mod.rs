//! A stable external merge sort, for `ORDER BY` and for `OVER` in batch mode.
//!
//! Input batches are buffered unchanged. When the buffer exceeds its share of the state memory, it is sorted
//! and spilled as a run. While all rows fit, only their sort keys are ever encoded.
//!
//! Invariants: `runs` are in the order of arrival and precede the buffer, and only adjacent runs are merged;
//! so equal rows keep their order of arrival, also through a checkpoint. Each level has fewer than
//! [`MERGE_FAN_IN`] runs.
//!
//! - [`order`]: sorting in memory; [`record`]: the format of spilled rows; [`run`]: runs and their merge
//! - [`cutoff`]: drops rows beyond a limit early

mod cutoff;
mod order;
mod record;
mod run;

use std::sync::Arc;
use std::time::Instant;

use arrow::array::{BooleanArray, RecordBatch};
use arrow::compute::{filter_record_batch, not};
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::backend::store::ChunkReader;
use streamkeeper_dataflow::base::notice;
use streamkeeper_dataflow::base::time::{MAX_WATERMARK, Timestamp};
use streamkeeper_dataflow::data::batch::Rows;
use streamkeeper_dataflow::spill::RETRY_INTERVAL;
use streamkeeper_dataflow::spill::memory::MemoryShare;
use streamkeeper_sql_expr::spec::SortKey;

use self::cutoff::Cutoff;
use self::order::{MAX_BATCH_ROWS, SortedBatches};
pub(crate) use self::order::{encode_keys, grouping_order, rows_per_batch};
pub(crate) use self::record::event_times;
use self::record::{BatchWriter, Codec};
use self::run::{Run, RunSnapshot, merge};
use super::keyed::warn_about_spilling;
use super::parts::{coalescing_reader, in_memory_reader};

/// The number of runs of one level that are merged into one run of the next level.
const MERGE_FAN_IN: usize = 32;

/// The memory that sorting needs per row for offsets and positions, excluding the key.
const SORT_BYTES_PER_ROW: usize = 48;

/// The fixed overhead of an Arrow array. It dominates when batches have a single row.
const ARRAY_OVERHEAD_BYTES: usize = 256;

/// Sorts more rows than fit in memory.
pub(crate) struct ExternalSort {
    order: Vec<SortKey>,
    limit: usize,
    time_column: Option<usize>,
    share: MemoryShare,
    buffer: Buffer,
    /// The buffer's row count after it was last pruned to the limit.
    rows_after_pruning: usize,
    cutoff: Option<Cutoff>,
    runs: Vec<Run>,
    /// The encoding of spilled rows. Set by the first spill.
    codec: Option<Arc<Codec>>,
    /// Spilling backs off until this time, after an attempt failed.
    retry_at: Option<Instant>,
}

/// Unsorted rows in memory.
#[derive(Default)]
struct Buffer {
    batches: Vec<RecordBatch>,
    rows: usize,
    bytes: usize,
    /// The memory needed to sort the buffered rows.
    sort_bytes: usize,
}

impl Buffer {
    fn push(&mut self, batch: RecordBatch, order: &[SortKey]) -> OperatorResult<()> {
        if batch.num_rows() > 0 {
            let keys = batch.project(&order.iter().map(|key| key.column).collect::<Vec<_>>())?;
            self.rows += batch.num_rows();
            self.bytes += batch.num_bytes() + batch.num_columns() * ARRAY_OVERHEAD_BYTES;
            self.sort_bytes += keys.num_bytes() + batch.num_rows() * SORT_BYTES_PER_ROW;
            self.batches.push(batch);
        }
        Ok(())
    }

    /// The bytes to charge. A running checkpoint may still hold the previous buffer, so rows count twice.
    fn bytes_to_charge(&self) -> usize {
        2 * self.bytes + self.sort_bytes
    }
}

impl ExternalSort {
    /// Creates a sort by `order`, whose memory is charged to `share`.
    pub(crate) fn new(share: MemoryShare, order: Vec<SortKey>) -> Self {
        Self {
            order,
            limit: usize::MAX,
            time_column: None,
            share,
            buffer: Buffer::default(),
            rows_after_pruning: 0,
            cutoff: None,
            runs: Vec::new(),
            codec: None,
            retry_at: None,
        }
    }

    /// Limits the output to the first `limit` rows, so that later rows can be dropped early.
    pub(crate) fn with_limit(self, limit: Option<u64>) -> Self {
        Self { limit: limit.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(usize::MAX), ..self }
    }

    /// Declares the first sort key an ascending event time, so that rows can be [drained](Self::drain) up to
    /// a watermark.
    pub(crate) fn by_event_time(self) -> Self {
        Self { time_column: self.order.first().map(|key| key.column), ..self }
    }

    pub(crate) fn share(&self) -> &MemoryShare {
        &self.share
    }

    /// The approximate size of all rows, including the spilled ones.
    pub(crate) fn data_bytes(&self) -> usize {
        self.buffer.bytes + self.runs.iter().map(Run::disk_bytes).sum::<usize>()
    }

    /// Adds rows, and spills if memory is short.
    pub(crate) fn push(&mut self, mut batch: RecordBatch) -> OperatorResult<()> {
        if let Some(cutoff) = &self.cutoff {
            batch = cutoff.filter(&batch)?;
        }
        self.buffer.push(batch, &self.order)?;
        let rows = self.buffer.rows;
        if rows > self.limit.saturating_mul(2) && rows > 2 * self.rows_after_pruning + MAX_BATCH_ROWS {
            let batches = std::mem::take(&mut self.buffer).batches;
            for batch in SortedBatches::new(batches, &self.order, self.limit)? {
                self.buffer.push(batch?, &self.order)?;
            }
            self.rows_after_pruning = self.buffer.rows;
            if let (Some(last), Some(key)) = (self.buffer.batches.last(), self.order.first()) {
                self.cutoff = Cutoff::at_last_row(last, *key);
            }
        }
        // Spill only a sizeable buffer, because each spilled run uses memory too, so tiny runs would free
        // none.
        let is_worthwhile = self.charge_memory() && self.buffer.bytes_to_charge() > self.share.part() / 4;
        if is_worthwhile && self.retry_at.is_none_or(|at| at <= Instant::now()) {
            self.spill()?;
            self.charge_memory();
        }
        self.share.check_growth(self.buffer.sort_bytes)
    }

    /// Updates the memory account, and returns whether the sort must free memory.
    fn charge_memory(&mut self) -> bool {
        self.share.is_too_large(
            self.buffer.bytes_to_charge() + self.runs.iter().map(Run::memory_bytes).sum::<usize>(),
        )
    }

    fn spill(&mut self) -> OperatorResult<()> {
        let Some(first) = self.buffer.batches.first() else { return Ok(()) };
        let codec = match &self.codec {
            Some(codec) => codec,
            None => {
                warn_about_spilling(self.share.memory());
                self.codec.insert(Arc::new(Codec::new(first.schema(), &self.order, self.time_column)?))
            }
        };
        let directory = self.share.memory().directory();
        let sorted = SortedBatches::new(self.buffer.batches.clone(), &self.order, self.limit)?;
        match Run::write(&mut [Run::in_memory(sorted, codec.clone())], self.limit, directory, 0) {
            Err(error) if error.is_recoverable() => {
                notice::warn_of_failed_spill(&error);
                self.retry_at = Some(Instant::now() + RETRY_INTERVAL);
                return Ok(());
            }
            run => self.runs.push(run?),
        }
        (self.buffer, self.rows_after_pruning) = (Buffer::default(), 0);
        while let Some(start) = self.runs.len().checked_sub(MERGE_FAN_IN)
            && let level = self.runs[start].level
            && self.runs[start..].iter().all(|run| run.level == level)
        {
            // Fail the task if a merge fails: the merge consumes its input, so only a checkpoint can restore
            // the rows.
            let merged = Run::write(&mut self.runs.split_off(start), self.limit, directory, level + 1)?;
            self.runs.push(merged);
        }
        Ok(())
    }

    /// Removes the rows up to an event time, and passes them to `emit` in sorted order. Only a sort
    /// [by event time](Self::by_event_time) retains later rows. Any other sort is drained completely.
    pub(crate) fn drain(
        &mut self,
        until: Timestamp,
        emit: &mut dyn FnMut(RecordBatch) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        self.cutoff = None;
        let mut sorted = SortedBatches::new(self.take_due(until)?, &self.order, self.limit)?;
        let spill_codec = if self.runs.is_empty() { None } else { self.codec.as_ref() };
        match spill_codec {
            None => sorted.try_for_each(|batch| emit(batch?))?,
            Some(codec) => {
                self.runs.push(Run::in_memory(sorted, codec.clone()));
                let mut writer = BatchWriter::new(codec, emit);
                let mut rows = 0;
                merge(&mut self.runs, |record| {
                    rows += 1;
                    let is_due = rows <= self.limit && record.time <= until;
                    if is_due { writer.push(record).map(|()| true) } else { Ok(false) }
                })?;
                writer.flush()?;
                let is_partial = self.time_column.is_some();
                self.runs.retain(|run| is_partial && run.has_spilled_records());
            }
        }
        self.charge_memory();
        Ok(())
    }

    /// Removes the buffered rows up to an event time.
    fn take_due(&mut self, until: Timestamp) -> OperatorResult<Vec<RecordBatch>> {
        let batches = std::mem::take(&mut self.buffer).batches;
        let column = match self.time_column {
            Some(column) if until < MAX_WATERMARK => column,
            _ => return Ok(batches),
        };
        let mut due = Vec::new();
        for batch in batches {
            let times = event_times(&batch, column)?.into_iter();
            let is_due: BooleanArray = times.map(|time| Some(time <= until)).collect();
            match is_due.true_count() {
                0 => self.buffer.push(batch, &self.order)?,
                due_count if due_count == batch.num_rows() => due.push(batch),
                _ => {
                    self.buffer.push(filter_record_batch(&batch, &not(&is_due)?)?, &self.order)?;
                    due.push(filter_record_batch(&batch, &is_due)?);
                }
            }
        }
        Ok(due)
    }

    /// All rows for a checkpoint. Pushing them again in this order gives the same sorted result.
    pub(crate) fn snapshot(&self) -> ChunkReader<RecordBatch> {
        let runs: Vec<RunSnapshot> = self.runs.iter().filter_map(Run::snapshot).collect();
        let codec = self.codec.clone();
        let buffered = coalescing_reader(vec![in_memory_reader(self.buffer.batches.clone())]);
        Box::new(move |emit| {
            if let Some(codec) = codec {
                let mut writer = BatchWriter::new(&codec, emit);
                runs.into_iter().try_for_each(|run| run.read(&mut writer))?;
                writer.flush()?;
            }
            buffered(emit)
        })
    }
}
