//! Gathers an operator's input batches into one mini-batch. It is pure: the caller supplies the time.
//!
//! Invariant: the caller takes the rows before each watermark and barrier, so they are never part of a checkpoint.

use std::time::Duration;

use arrow::array::RecordBatch;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::data::batch::{Batch, MAX_BATCH_BYTES, Rows};

/// When a mini-batch is complete.
#[derive(Debug, Clone, Copy)]
pub struct GatherLimits {
    /// The number of rows at which it is complete.
    pub rows: usize,
    /// How long its first row may wait.
    pub latency: Duration,
}

pub(crate) struct Gatherer {
    limits: GatherLimits,
    batches: Vec<RecordBatch>,
    rows: usize,
    bytes: usize,
    due_at: Option<Timestamp>,
}

impl Gatherer {
    pub(crate) fn new(limits: GatherLimits) -> Self {
        Self { limits, batches: Vec::new(), rows: 0, bytes: 0, due_at: None }
    }

    /// Whether `batch` can join the gathered rows.
    pub(crate) fn fits(&self, batch: &RecordBatch) -> bool {
        self.batches.first().is_none_or(|first| {
            self.bytes + batch.num_bytes() <= MAX_BATCH_BYTES && first.schema_ref() == batch.schema_ref()
        })
    }

    pub(crate) fn push(&mut self, batch: RecordBatch, now_ms: Timestamp) {
        debug_assert!(self.fits(&batch));
        let latency_ms = Timestamp::try_from(self.limits.latency.as_millis()).unwrap_or(Timestamp::MAX);
        self.due_at.get_or_insert(now_ms.saturating_add(latency_ms));
        self.rows += batch.num_rows();
        self.bytes += batch.num_bytes();
        self.batches.push(batch);
    }

    pub(crate) fn is_full(&self) -> bool {
        self.rows >= self.limits.rows || self.bytes >= MAX_BATCH_BYTES
    }

    /// The processing time at which the gathered rows must be taken.
    pub(crate) fn due_at(&self) -> Option<Timestamp> {
        self.due_at
    }

    /// Returns the gathered rows, if there are any.
    pub(crate) fn take(&mut self) -> OperatorResult<Option<RecordBatch>> {
        if self.batches.is_empty() {
            return Ok(None);
        }
        let gathered = std::mem::replace(self, Self::new(self.limits));
        RecordBatch::concat(gathered.batches).map(Some)
    }
}
