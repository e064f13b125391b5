//! Runs a [`SharedSource`] in a source task, and routes each table's rows to the task that scans it.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant};

use arrow::array::RecordBatch;
use arrow::datatypes::Schema;
use streamkeeper_diagnostics::WarningKind;

use super::table_events::{TableEvent, TableEvents};
use super::{SPLITS, decode_split};
use crate::api::bad_rows::BadRows;
use crate::api::operator::OperatorContext;
use crate::api::shared_source::{SharedReader, SharedSource, TableBatch};
use crate::api::side_output::SideOutput;
use crate::api::source::{
    Poll, Source, SourceReader, Split, SplitEnumerator, WatermarkAlignment, WatermarkStrategy,
};
use crate::base::error::{OperatorError, OperatorResult};
use crate::base::ids::CheckpointId;
use crate::base::monotonic;
use crate::base::notice;
use crate::base::time::{MAX_WATERMARK, MIN_WATERMARK, Timestamp};
use crate::data::batch::{Batch, Rows};
use crate::monitoring::metrics::TaskMetrics;
use crate::snapshot::state::{SnapshotFn, items};

/// How often idle timeouts and aligned watermarks are checked. A longer pause between two polls is
/// backpressure, and does not count towards a timeout.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// A table of a shared source.
#[derive(Clone)]
pub struct SharedTable {
    /// The uid of the table's scan, under which its split is stored.
    pub uid: String,
    /// The uid of the first scan of the task that consumes the table.
    pub task_uid: String,
    /// The watermark strategy. A table that has one must be the only table of its task.
    pub watermarks: Option<Arc<dyn WatermarkStrategy<RecordBatch>>>,
}

impl SharedTable {
    fn alignment(&self) -> Option<WatermarkAlignment> {
        self.watermarks.as_ref()?.alignment()
    }
}

/// Adapts a [`SharedSource`] to a source vertex.
pub struct TableRouter {
    pub(crate) source: Arc<dyn SharedSource>,
    /// The tables that other tasks scan. Empty if the vertex itself emits the source's only table.
    pub(crate) tables: Vec<SharedTable>,
    /// The watermark that each table's scan has emitted. The scans run in the reader's process.
    pub(super) scan_watermarks: Vec<Arc<AtomicI64>>,
}

impl TableRouter {
    /// A source whose `tables` are [scanned](crate::graph::JobGraph::add_table_scans) by other tasks. It must be
    /// unbounded, and have one subtask.
    pub fn new(source: Arc<dyn SharedSource>, tables: Vec<SharedTable>) -> Self {
        let scan_watermarks = tables.iter().map(|_| Arc::new(AtomicI64::new(MIN_WATERMARK))).collect();
        Self { source, tables, scan_watermarks }
    }

    /// An ordinary source, which emits the only table of `source`.
    pub fn of_single_table(source: Arc<dyn SharedSource>) -> Self {
        Self::new(source, Vec::new())
    }

    /// The tables in the reader's alignment group, by index, each with the watermark of its scan.
    fn aligned_tables(&self) -> Vec<(usize, Arc<AtomicI64>)> {
        let Some(WatermarkAlignment { group, .. }) = self.watermark_alignment() else { return Vec::new() };
        let mut aligned = Vec::new();
        for (index, table) in self.tables.iter().enumerate() {
            let Some(alignment) = table.alignment() else { continue };
            if alignment.group == group {
                aligned.push((index, Arc::clone(&self.scan_watermarks[index])));
            } else {
                notice::warn(
                    WarningKind::Growth,
                    format_args!(
                        "a table is not aligned with watermark group '{}', because it shares its reader with a \
                     table of group '{group}'. Use one group for all tables of a database",
                        alignment.group
                    ),
                );
            }
        }
        aligned
    }
}

pub(super) fn restored_split(context: &OperatorContext, uid: &str) -> OperatorResult<Option<Split>> {
    items(&context.segments, uid, SPLITS.0).first().map(|bytes| decode_split(bytes)).transpose()
}

impl Source<RecordBatch> for TableRouter {
    fn enumerator(&self, _: usize, restored: Option<&[u8]>) -> OperatorResult<Box<dyn SplitEnumerator>> {
        self.source.enumerator(restored)
    }

    fn reader(&self, context: &OperatorContext) -> OperatorResult<Box<dyn SourceReader<RecordBatch>>> {
        let mut uids = Vec::from_iter(self.tables.iter().map(|table| table.uid.as_str()));
        if uids.is_empty() {
            uids.push(&context.uid);
        }
        let restored = uids.iter().map(|uid| restored_split(context, uid)).collect::<OperatorResult<_>>()?;

        Ok(Box::new(RoutingReader {
            source: Arc::clone(&self.source),
            inner: self.source.reader(context, &uids, restored)?,
            routes: self.tables.iter().map(Route::new).collect(),
            aligned_tables: self.aligned_tables(),
            context: context.without_state(),
            bad_rows: context.bad_rows(),
            split: None,
            is_in_snapshot: true,
            polled_at: monotonic::now(),
        }))
    }

    fn is_bounded(&self) -> bool {
        self.source.is_bounded()
    }

    /// A log cannot pause for one table, so the whole reader takes the strictest alignment of its tables.
    fn watermark_alignment(&self) -> Option<WatermarkAlignment> {
        self.tables.iter().filter_map(SharedTable::alignment).min_by_key(|alignment| alignment.max_drift)
    }
}

struct Route {
    table: SharedTable,
    /// `None` until the task has connected its outputs.
    output: Option<SideOutput<TableEvents>>,
    idle_timeout: Option<Duration>,
    /// The time until the table becomes idle. `None` if it is idle, or has no timeout.
    idle_after: Option<Duration>,
}

impl Route {
    fn new(table: &SharedTable) -> Self {
        let idle_timeout = table.watermarks.as_ref().and_then(|strategy| strategy.idle_timeout());
        Self { table: table.clone(), output: None, idle_timeout, idle_after: idle_timeout }
    }

    fn is_idle(&self) -> bool {
        self.idle_timeout.is_some() && self.idle_after.is_none()
    }

    fn send(&self, event: TableEvent) -> OperatorResult<()> {
        let output =
            self.output.as_ref().ok_or_else(|| OperatorError::fatal("a shared table has no scan"))?;
        output.emit(TableEvents(vec![event]));
        Ok(())
    }

    fn send_rows(&mut self, batch: TableBatch, metrics: &TaskMetrics) -> OperatorResult<()> {
        metrics.num_records_in.add(batch.rows.num_rows() as u64);
        metrics.num_bytes_in.add(batch.rows.num_bytes() as u64);
        self.idle_after = self.idle_timeout;
        self.send(TableEvent::Rows(batch))
    }
}

struct RoutingReader {
    source: Arc<dyn SharedSource>,
    inner: SharedReader,
    routes: Vec<Route>,
    aligned_tables: Vec<(usize, Arc<AtomicI64>)>,
    context: OperatorContext,
    bad_rows: BadRows,
    /// The assigned split, without its payload.
    split: Option<Split>,
    is_in_snapshot: bool,
    polled_at: Instant,
}

impl RoutingReader {
    /// Notifies the tables with watermarks if a snapshot has started or ended. Returns whether one has.
    fn set_in_snapshot(&mut self, is_in_snapshot: bool) -> OperatorResult<bool> {
        if std::mem::replace(&mut self.is_in_snapshot, is_in_snapshot) == is_in_snapshot {
            return Ok(false);
        }
        for route in self.routes.iter().filter(|route| route.table.watermarks.is_some()) {
            route.send(if is_in_snapshot { TableEvent::SnapshotStart } else { TableEvent::SnapshotEnd })?;
        }
        Ok(true)
    }

    /// Advances the idle timeouts. Returns the time until the next poll is needed, if one is.
    fn check_idle(&mut self) -> OperatorResult<Option<Duration>> {
        let now = monotonic::now();
        let elapsed = (now - std::mem::replace(&mut self.polled_at, now)).min(IDLE_CHECK_INTERVAL);
        if self.is_in_snapshot {
            return Ok(None);
        }

        let mut next_poll = (!self.aligned_tables.is_empty()).then_some(IDLE_CHECK_INTERVAL);
        for route in &mut self.routes {
            let Some(remaining) = route.idle_after else { continue };
            route.idle_after = remaining.checked_sub(elapsed);
            if route.idle_after.is_none() {
                route.send(TableEvent::Idle)?;
                next_poll = Some(Duration::ZERO);
            }
            next_poll.get_or_insert(IDLE_CHECK_INTERVAL);
        }
        Ok(next_poll)
    }

    /// Sends the batches to their scans. Returns the rows that the source task itself emits.
    fn route(&mut self, batches: Vec<TableBatch>) -> OperatorResult<RecordBatch> {
        let mut own = Vec::new();
        for batch in batches {
            match self.routes.get_mut(batch.table) {
                Some(route) => route.send_rows(batch, &self.context.metrics)?,
                None => own.push(self.source.screen(batch, &self.bad_rows)?),
            }
        }
        if own.len() > 1 {
            return RecordBatch::concat(own);
        }
        Ok(own.pop().unwrap_or_else(|| RecordBatch::new_empty(Arc::new(Schema::empty()))))
    }
}

#[deny(clippy::missing_trait_methods)]
impl SourceReader<RecordBatch> for RoutingReader {
    fn add_split(&mut self, split: Split) -> OperatorResult<()> {
        for route in &mut self.routes {
            route.output = self.context.side_outputs.get(&route.table.task_uid);
        }
        self.split = Some(Split { id: split.id.clone(), payload: Vec::new(), watermark: split.watermark });
        self.inner.add_split(split)?;
        self.set_in_snapshot(self.split.iter().any(|split| self.inner.has_unread(&split.id))).map(drop)
    }

    fn found(&mut self) -> Option<Split> {
        None
    }

    fn poll(&mut self, now_ms: Timestamp) -> OperatorResult<Poll<RecordBatch>> {
        let polled = self.inner.poll(now_ms)?;
        let has_unread = self.split.iter().any(|split| self.inner.has_unread(&split.id));
        match polled {
            Poll::Batch { split, batch } => {
                // The rows that start or end a snapshot belong to it.
                self.set_in_snapshot(self.is_in_snapshot || has_unread)?;
                let batch = self.route(batch)?;
                self.check_idle()?;
                self.set_in_snapshot(has_unread)?;
                Ok(Poll::Batch { split, batch })
            }
            Poll::WaitUntil(due) => {
                // The task sends the events in its next step.
                let delay =
                    if self.set_in_snapshot(has_unread)? { Some(Duration::ZERO) } else { self.check_idle()? };
                Ok(Poll::WaitUntil(delay.map_or(due, |delay| due.min(now_ms + delay.as_millis() as i64))))
            }
            Poll::SplitEnd(split) => Ok(Poll::SplitEnd(split)),
            Poll::NeedSplit => Ok(Poll::NeedSplit),
        }
    }

    fn has_unread(&self, split: &str) -> bool {
        self.inner.has_unread(split)
    }

    fn defers_checkpoint(&mut self) -> bool {
        self.inner.defers_checkpoint()
    }

    fn can_pause(&self) -> bool {
        self.inner.can_pause()
    }

    fn is_in_transaction(&self) -> bool {
        self.inner.is_in_transaction()
    }

    fn downstream_watermark(&self) -> Option<Timestamp> {
        let watermarks = self.aligned_tables.iter().map(|(table, watermark)| {
            if self.routes[*table].is_idle() { MAX_WATERMARK } else { watermark.load(Ordering::Relaxed) }
        });
        watermarks.min()
    }

    fn pending_records(&self) -> Option<u64> {
        self.inner.pending_records()
    }

    fn snapshot(&mut self) -> OperatorResult<Vec<Split>> {
        if self.routes.is_empty() { self.inner.snapshot() } else { Ok(Vec::from_iter(self.split.clone())) }
    }

    fn snapshot_tables(&mut self) -> OperatorResult<Vec<(String, Split)>> {
        if self.routes.is_empty() {
            return Ok(Vec::new());
        }
        let splits = self.inner.snapshot()?;
        if splits.len() != self.routes.len() {
            return Err(OperatorError::recoverable(
                "a shared source cannot checkpoint while it is not reading",
            ));
        }
        Ok(self.routes.iter().map(|route| route.table.uid.clone()).zip(splits).collect())
    }

    fn snapshot_state(&mut self) -> Vec<(String, SnapshotFn)> {
        self.inner.snapshot_state()
    }

    fn needs_idle_checkpoint(&self) -> bool {
        self.inner.needs_idle_checkpoint()
    }

    fn on_checkpoint(&mut self, checkpoint: CheckpointId) {
        self.inner.on_checkpoint(checkpoint);
    }

    fn on_checkpoint_complete(&mut self, checkpoint: CheckpointId) {
        self.inner.on_checkpoint_complete(checkpoint);
    }
}
