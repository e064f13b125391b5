//! An append-only buffer of rows, which spills when memory is short.
//!
//! Invariant: until the next `push`, every reader yields the same batches in the same order.

use std::time::Instant;

use arrow::array::RecordBatch;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::interrupt;
use streamkeeper_dataflow::backend::store::ChunkReader;
use streamkeeper_dataflow::base::notice;
use streamkeeper_dataflow::data::batch::{Batch, Rows};
use streamkeeper_dataflow::spill::memory::MemoryShare;
use streamkeeper_dataflow::spill::{RETRY_INTERVAL, SpilledRows};

use crate::join::output::OUTPUT_ROWS;
use crate::keyed::warn_about_spilling;

/// Minimum number of buffered bytes that is worth spilling.
const MIN_SPILL_BYTES: usize = if cfg!(test) { 2 << 10 } else { 128 << 10 };

/// Small batches are concatenated into pages of up to this size.
const MAX_PAGE_BYTES: usize = 1 << 20;

/// The memory of an array apart from its values.
const ARRAY_OVERHEAD_BYTES: usize = 256;

/// Rows of one schema, of which the oldest may be on disk.
pub(super) struct RowBuffer {
    share: MemoryShare,
    /// The spilled runs. Each entry of a run is an encoded batch.
    runs: Vec<SpilledRows>,
    run_index_bytes: usize,
    batches: Vec<RecordBatch>,
    batch_bytes: usize,
    row_count: usize,
    data_bytes: usize,
    /// Spilling backs off until this time, after an attempt failed.
    next_spill_at: Option<Instant>,
}

impl RowBuffer {
    /// Creates an empty buffer whose memory is charged to the same account as `parent_share`.
    pub(super) fn new(parent_share: &MemoryShare) -> Self {
        Self {
            share: parent_share.beside(),
            runs: Vec::new(),
            run_index_bytes: 0,
            batches: Vec::new(),
            batch_bytes: 0,
            row_count: 0,
            data_bytes: 0,
            next_spill_at: None,
        }
    }

    pub(super) fn row_count(&self) -> usize {
        self.row_count
    }

    /// The size of all rows, including the spilled ones.
    pub(super) fn data_bytes(&self) -> usize {
        self.data_bytes
    }

    /// The memory that the rows occupy now.
    pub(super) fn resident_bytes(&self) -> usize {
        self.batch_bytes + self.run_index_bytes
    }

    pub(super) fn push(&mut self, batch: RecordBatch) -> OperatorResult<()> {
        let bytes = batch.num_bytes();
        self.row_count += batch.num_rows();
        self.data_bytes += bytes;
        self.batch_bytes += bytes + (batch.num_columns() + 1) * ARRAY_OVERHEAD_BYTES;
        self.batches.push(batch);

        if self.charge_memory()
            && self.batch_bytes >= MIN_SPILL_BYTES
            && self.next_spill_at.is_none_or(|at| at <= Instant::now())
        {
            self.spill()?;
            self.charge_memory();
        }
        self.share.check_growth(0)
    }

    /// Updates the memory account, and returns whether the buffer must free memory.
    fn charge_memory(&mut self) -> bool {
        self.share.is_too_large(self.resident_bytes())
    }

    fn spill(&mut self) -> OperatorResult<()> {
        if self.runs.is_empty() {
            warn_about_spilling(self.share.memory());
        }

        let mut run = SpilledRows::new(self.share.memory().directory());
        // Write the run without a Bloom filter, because its pages are only read sequentially.
        let written = run.add(0, 0, 0, |file| {
            let mut bytes = Vec::new();
            for (number, page) in (0..).zip(group_into_pages(&self.batches)) {
                interrupt::check()?;
                bytes.clear();
                RecordBatch::concat(page.to_vec())?.encode(&mut bytes)?;
                file.push(number, &bytes)?;
            }
            Ok(())
        });

        match written {
            Err(error) if error.is_recoverable() => {
                notice::warn_of_failed_spill(&error);
                self.next_spill_at = Some(Instant::now() + RETRY_INTERVAL);
            }
            written => {
                written?;
                self.run_index_bytes += run.bytes() + size_of::<SpilledRows>();
                self.runs.push(run);
                self.batches.clear();
                self.batch_bytes = 0;
            }
        }
        Ok(())
    }

    /// A snapshot of the rows, which another thread can read.
    pub(super) fn reader(&self) -> ChunkReader<RecordBatch> {
        let runs: Vec<_> = self.runs.iter().map(SpilledRows::snapshot).collect();
        let batches = self.batches.clone();
        Box::new(move |emit| {
            for run in runs {
                run.read(|_, page| emit(RecordBatch::decode(page)?))?;
            }
            batches.into_iter().try_for_each(emit)
        })
    }

    /// Passes all rows to `consume`, and leaves the buffer empty.
    pub(super) fn drain(
        &mut self,
        consume: &mut dyn FnMut(RecordBatch) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        let reader = self.reader();
        self.runs.clear();
        self.batches.clear();
        reader(consume)?;

        *self = Self::new(&self.share);
        Ok(())
    }

    /// Loads all rows, and leaves the buffer empty.
    pub(super) fn take_batches(&mut self) -> OperatorResult<Vec<RecordBatch>> {
        let mut batches = Vec::new();
        self.drain(&mut |batch| {
            batches.push(batch);
            Ok(())
        })?;
        Ok(batches)
    }
}

/// Groups consecutive batches into pages.
fn group_into_pages(mut batches: &[RecordBatch]) -> impl Iterator<Item = &[RecordBatch]> {
    std::iter::from_fn(move || {
        let mut rows = 0;
        let mut bytes = 0;
        let fitting = batches.iter().take_while(|batch| {
            rows += batch.num_rows();
            bytes += batch.num_bytes();
            rows <= OUTPUT_ROWS && bytes <= MAX_PAGE_BYTES
        });
        let length = fitting.count().max(1);
        batches.split_off(..length)
    })
}
