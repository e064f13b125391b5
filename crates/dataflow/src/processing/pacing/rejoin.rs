//! Joins the output of a batch's slices. Downstream operators compact the changes within a batch, so their
//! output would otherwise depend on the slice sizes, and thus on timing.

use std::time::{Duration, Instant};

use crate::api::interrupt;
use crate::api::operator::Output;
use crate::base::error::OperatorResult;
use crate::base::monotonic;
use crate::base::time::Timestamp;
use crate::data::batch::Batch;

/// The output is released before the end of its batch when it reaches one of these limits.
const MAX_ROWS: usize = 8192;
const MAX_BYTES: usize = 1 << 20;
const MAX_DELAY: Duration = Duration::from_secs(5);

/// Buffers the output of the slices that were processed so far from one input batch.
pub(crate) struct PartialOutput<O> {
    batches: Vec<O>,
    rows: usize,
    bytes: usize,
    buffered_since: Option<Instant>,
}

impl<O> Default for PartialOutput<O> {
    fn default() -> Self {
        Self { batches: Vec::new(), rows: 0, bytes: 0, buffered_since: None }
    }
}

impl<O: Batch> PartialOutput<O> {
    pub(crate) fn is_overdue(&self, now: Instant) -> bool {
        self.buffered_since.is_some_and(|since| since + MAX_DELAY <= now)
    }

    /// Emits the buffered rows.
    pub(crate) fn release(&mut self, out: &mut dyn Output<O>) -> OperatorResult<()> {
        if self.batches.is_empty() {
            return Ok(());
        }
        O::coalesce(std::mem::take(self).batches)?.into_iter().try_for_each(|batch| out.emit(batch))
    }
}

/// An operator's output during one slice.
pub(crate) struct SliceOutput<'a, O> {
    /// The buffer for the output. `None` if the slice is a whole batch.
    pub(crate) partial: Option<&'a mut PartialOutput<O>>,
    pub(crate) out: &'a mut dyn Output<O>,
    /// The number of rows that the operator has emitted.
    pub(crate) rows: usize,
}

impl<O: Batch> Output<O> for SliceOutput<'_, O> {
    fn emit(&mut self, batch: O) -> OperatorResult<()> {
        let rows = batch.num_rows();
        self.rows += rows;
        if rows == 0 {
            return self.out.emit(batch);
        }
        let Some(partial) = self.partial.as_mut() else { return self.out.emit(batch) };
        interrupt::check()?;

        let bytes = batch.num_bytes();
        if partial.rows + rows > MAX_ROWS || partial.bytes + bytes > MAX_BYTES {
            partial.release(self.out)?;
        }
        partial.rows += rows;
        partial.bytes += bytes;
        partial.buffered_since.get_or_insert_with(monotonic::now);
        partial.batches.push(batch);
        Ok(())
    }

    fn watermark(&mut self, watermark: Timestamp) -> OperatorResult<()> {
        if let Some(partial) = &mut self.partial {
            partial.release(self.out)?;
        }
        self.out.watermark(watermark)
    }
}
