//! The head of a task that consumes tables of a [shared source](crate::api::shared_source).
//!
//! The chain of a task with several tables is a sequence of *branches*, one for each table. The head emits
//! into a branch, and the branch's output bypasses all later branches.
//!
//! Invariant: the watermark does not advance during a snapshot.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use arrow::array::RecordBatch;
use streamkeeper_diagnostics::{KnownFault, WarningKind};

use super::table_events::{TableEvent, TableEvents};
use super::table_router::{TableRouter, restored_split};
use crate::api::bad_rows::BadRows;
use crate::api::operator::{Operator, OperatorContext, Output};
use crate::api::source::{WatermarkCut, WatermarkGenerator, WatermarkStrategy};
use crate::base::error::{OperatorError, OperatorResult};
use crate::base::ids::CheckpointId;
use crate::base::notice;
use crate::base::time::{MAX_WATERMARK, MIN_WATERMARK, Timestamp};
use crate::snapshot::event_time::{future_watermark_warning, resumed_watermark};
use crate::snapshot::state::SnapshotFn;

/// The name and fingerprint of the state that holds the emitted and the highest watermark.
const WATERMARKS: (&str, &str) = ("$watermarks", "watermarks v1");

/// The part of a chain that consumes one table.
#[derive(Clone)]
pub(crate) struct Branch {
    /// The number of operators between the head and the branch.
    pub(crate) offset: usize,
    pub(crate) bad_rows: BadRows,
}

/// Precedes each branch but the first, under the uid of that branch's table. Its input is the output of the
/// previous branch.
pub(crate) struct BranchSeparator {
    pub(crate) following_operators: usize,
}

impl Operator<RecordBatch, RecordBatch> for BranchSeparator {
    fn open(&mut self, _: &OperatorContext) -> OperatorResult<()> {
        Ok(())
    }

    fn on_batch(
        &mut self,
        _: usize,
        batch: RecordBatch,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        out.emit_past(self.following_operators, batch)
    }
}

pub(crate) struct TableScan {
    router: Arc<TableRouter>,
    /// The branches by the index of their table.
    branches: HashMap<usize, Branch>,
    watermarks: Option<ScanWatermarks>,
    is_in_snapshot: bool,
    is_idle: bool,
    was_reported_idle: bool,
}

impl TableScan {
    pub(crate) fn new(router: Arc<TableRouter>, branches: HashMap<usize, Branch>) -> Self {
        Self {
            router,
            branches,
            watermarks: None,
            is_in_snapshot: true,
            is_idle: false,
            was_reported_idle: false,
        }
    }
}

struct ScanWatermarks {
    generator: Box<dyn WatermarkGenerator<RecordBatch>>,
    emitted: Timestamp,
    /// The copy of `emitted` by which the reader is aligned.
    published: Arc<AtomicI64>,
    /// The watermark of all rows so far. It exceeds `emitted` only during a snapshot.
    highest: Timestamp,
    /// The restored watermark, until it has been emitted again.
    restored: Option<Timestamp>,
}

impl ScanWatermarks {
    fn restore(
        strategy: &dyn WatermarkStrategy<RecordBatch>,
        published: Arc<AtomicI64>,
        context: &OperatorContext,
    ) -> OperatorResult<Self> {
        let stored: [Timestamp; 2] = match context.restored.list(WATERMARKS.0, WATERMARKS.1)?.next() {
            Some(bytes) => postcard::from_bytes(bytes).map_err(OperatorError::fatal)?,
            None => {
                [restored_split(context, &context.uid)?.map_or(MIN_WATERMARK, |split| split.watermark); 2]
            }
        };
        let [emitted, highest] =
            stored.map(|stored| resumed_watermark(context.restored.event_time_reset, stored));
        if let Some(warning) = future_watermark_warning(highest, context.clock.now_ms()) {
            notice::warn(WarningKind::Fault(KnownFault::FutureWatermark), warning);
        }

        published.store(emitted, Ordering::Relaxed);
        let restored = (emitted > MIN_WATERMARK).then_some(emitted);
        Ok(Self { generator: strategy.generator(highest), emitted, published, highest, restored })
    }

    fn advance(&mut self, watermark: Timestamp, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        if watermark <= self.emitted {
            return Ok(());
        }
        self.emitted = watermark;
        self.published.store(watermark, Ordering::Relaxed);
        out.watermark(watermark)
    }

    fn emit(
        &mut self,
        mut rows: RecordBatch,
        is_in_snapshot: bool,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let limit = if is_in_snapshot { self.emitted } else { MAX_WATERMARK };
        self.generator.set_reader_bounds(self.emitted..=limit);
        let mut cuts = Vec::new();
        let reached = self.generator.on_records(&mut rows, &mut cuts)?;
        self.highest = self.highest.max(reached.unwrap_or(MIN_WATERMARK));
        if is_in_snapshot {
            return out.emit(rows);
        }

        let mut begin = 0;
        for WatermarkCut { row, watermark } in cuts {
            out.emit(rows.slice(begin, row - begin))?;
            begin = row;
            self.advance(watermark, out)?;
        }
        out.emit(rows.slice(begin, rows.num_rows() - begin))?;
        self.advance(self.highest, out)
    }
}

impl Operator<TableEvents, RecordBatch> for TableScan {
    fn open(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        for (index, branch) in &mut self.branches {
            let table = &self.router.tables[*index];
            branch.bad_rows = context.bad_rows_of(&table.uid);
            if let Some(strategy) = &table.watermarks {
                let published = Arc::clone(&self.router.scan_watermarks[*index]);
                self.watermarks = Some(ScanWatermarks::restore(&**strategy, published, context)?);
            }
        }
        debug_assert!(
            self.watermarks.is_none() || self.branches.len() == 1,
            "branches would share a watermark"
        );
        Ok(())
    }

    fn on_batch(
        &mut self,
        _: usize,
        events: TableEvents,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        self.on_processing_time(Timestamp::MIN, out)?;
        for event in events.0 {
            match event {
                TableEvent::Rows(batch) => {
                    self.is_idle = false;
                    let branch = &self.branches[&batch.table];
                    let rows = self.router.source.screen(batch, &branch.bad_rows)?;
                    match &mut self.watermarks {
                        Some(watermarks) => watermarks.emit(rows, self.is_in_snapshot, out)?,
                        None => out.emit_past(branch.offset, rows)?,
                    }
                }
                TableEvent::SnapshotStart => self.is_in_snapshot = true,
                TableEvent::SnapshotEnd => {
                    self.is_in_snapshot = false;
                    if let Some(watermarks) = &mut self.watermarks {
                        watermarks.advance(watermarks.highest, out)?;
                    }
                }
                TableEvent::Idle => self.is_idle = true,
            }
        }
        Ok(())
    }

    fn take_idle(&mut self) -> Option<bool> {
        let was_idle = std::mem::replace(&mut self.was_reported_idle, self.is_idle);
        (was_idle != self.is_idle).then_some(self.is_idle)
    }

    /// A restored watermark is due at once, because it must be the task's first element.
    fn next_processing_time(&self) -> Option<Timestamp> {
        self.watermarks.as_ref()?.restored.map(|_| Timestamp::MIN)
    }

    fn on_processing_time(&mut self, _: Timestamp, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        let restored = self.watermarks.as_mut().and_then(|watermarks| watermarks.restored.take());
        restored.map_or(Ok(()), |watermark| out.watermark(watermark))
    }

    fn snapshot(&mut self, _: CheckpointId) -> OperatorResult<Option<SnapshotFn>> {
        let Some(ScanWatermarks { emitted, highest, .. }) = self.watermarks else { return Ok(None) };
        let bytes = postcard::to_vec(&[emitted, highest]).map_err(OperatorError::fatal)?;
        Ok(Some(Box::new(move |writer| {
            writer.list(WATERMARKS.0, WATERMARKS.1, bytes);
            Ok(())
        })))
    }
}
