//! The operator for ORDER BY, OFFSET and FETCH over a whole result.
//!
//! Invariants: the output is insert-only, so rows that could still change, or be preceded by later arrivals,
//! are buffered until the end of the input, and the watermark is held back with them. Buffered rows spill
//! when memory is short, and an incremental checkpoint holds the [newly appended rows](AppendedRows).

use std::sync::Arc;

use arrow::array::{BooleanArray, RecordBatch};
use arrow::compute::filter_record_batch;
use streamkeeper_dataflow::api::operator::{Operator, OperatorContext, Output};
use streamkeeper_dataflow::backend::store::{CapturedState, ChunkReader, KeyedShare, KeyedStore};
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::time::{MAX_WATERMARK, MIN_WATERMARK, Timestamp};
use streamkeeper_dataflow::data::key_group::key_group;
use streamkeeper_dataflow::monitoring::metrics::TaskMetrics;
use streamkeeper_dataflow::snapshot::state::{RestoredState, SnapshotFn};
use streamkeeper_dataflow::spill::memory::MemoryShare;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::gather::take_rows;
use streamkeeper_sql_expr::spec::SortKey;
use streamkeeper_types::schema::Field;

use super::account::{Footprint, SqlOperator};
use super::changelog_sort::ChangelogSort;
use super::external_sort::{ExternalSort, encode_keys, event_times};
use super::join::fingerprint;
use super::keyed::{AppendedRows, BufferedState};

const ROWS_STATE: &str = "sort";
const PASSED_ROWS_STATE: (&str, &str) = ("passed", "BIGINT");

/// Specification of a [`Sort`] operator.
#[derive(Debug, Clone)]
pub struct SortSpec {
    /// Columns of the input and of the output.
    pub input: Vec<Field>,
    /// Whether the input has a row-kind column. The output never has one.
    pub changelog: bool,
    /// The sort keys. Without any, rows stay in arrival order.
    pub order: Vec<SortKey>,
    /// The number of leading rows to skip.
    pub offset: u64,
    /// The maximum number of rows to emit.
    pub fetch: Option<u64>,
    /// Whether the first sort key is the event time. If so, rows are emitted as the watermark reaches them,
    /// and late rows are dropped.
    pub by_time: bool,
}

/// Applies ORDER BY, OFFSET and FETCH to rows that fit in memory.
///
/// # Errors
/// When a sort key has a type without an order.
pub fn sort_batch(
    rows: RecordBatch,
    order: &[SortKey],
    offset: u64,
    fetch: Option<u64>,
) -> OperatorResult<RecordBatch> {
    let start = offset.min(rows.num_rows() as u64) as usize;
    let count = fetch.unwrap_or(u64::MAX).min((rows.num_rows() - start) as u64) as usize;
    let keys = if rows.num_rows() > 1 { encode_keys(std::slice::from_ref(&rows), order)? } else { None };
    let Some(keys) = keys.filter(|keys| !keys.iter().is_sorted()) else {
        return Ok(rows.slice(start, count));
    };

    let mut positions: Vec<u32> = (0..rows.num_rows() as u32).collect();
    positions.sort_by_key(|row| keys.row(*row as usize));
    Ok(RecordBatch::try_new(rows.schema(), take_rows(rows.columns(), &positions[start..start + count])?)?)
}

impl SortSpec {
    fn buffered_state(&self) -> BufferedState {
        BufferedState::by_key(ROWS_STATE, fingerprint(&self.input, &[]), &[])
    }

    /// The position after the last row that is emitted.
    fn end_position(&self) -> Option<u64> {
        self.fetch.map(|fetch| self.offset.saturating_add(fetch))
    }

    /// Emits the rows of a batch that OFFSET and FETCH select. `rows_seen` counts the rows before the batch,
    /// and is advanced past it.
    fn emit_selected(
        &self,
        batch: &RecordBatch,
        rows_seen: &mut u64,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let first = *rows_seen;
        *rows_seen = first.saturating_add(batch.num_rows() as u64);

        let from = self.offset.clamp(first, *rows_seen);
        let to = self.end_position().unwrap_or(u64::MAX).clamp(from, *rows_seen);
        if from < to {
            out.emit(batch.slice((from - first) as usize, (to - from) as usize))?;
        }
        Ok(())
    }

    /// The rows whose event time, the first sort key, is after the watermark.
    fn rows_after(&self, batch: &RecordBatch, watermark: Timestamp) -> OperatorResult<RecordBatch> {
        let times = event_times(batch, self.order.first().map_or(0, |key| key.column))?;
        let is_after: BooleanArray = times.into_iter().map(|time| Some(time > watermark)).collect();
        if is_after.false_count() == 0 {
            return Ok(batch.clone());
        }
        Ok(filter_record_batch(batch, &is_after)?)
    }
}

/// The sort operator.
pub struct Sort {
    spec: SortSpec,
    /// `None` for an insert-only input without ORDER BY, which needs no buffering.
    buffer: Option<Buffer>,
    appended: AppendedRows,
    /// The number of input rows so far. Counted only if there is no buffer.
    input_row_count: u64,
    watermark: Timestamp,
    share: KeyedShare,
    metrics: Arc<TaskMetrics>,
}

enum Buffer {
    Rows(Box<ExternalSort>),
    Changes(Box<ChangelogSort>),
}

impl Buffer {
    fn new(spec: &SortSpec, context: &OperatorContext) -> OperatorResult<Option<Self>> {
        if spec.order.is_empty() && !spec.changelog {
            return Ok(None);
        }

        let share = MemoryShare::new(context.memory.clone());
        if spec.changelog {
            let changes = ChangelogSort::new(share, &spec.input, &spec.order, spec.end_position())?;
            return Ok(Some(Self::Changes(Box::new(changes))));
        }

        let sort = ExternalSort::new(share, spec.order.clone());
        let sort = if spec.by_time { sort.by_event_time() } else { sort.with_limit(spec.end_position()) };
        Ok(Some(Self::Rows(Box::new(sort))))
    }

    fn push(&mut self, batch: RecordBatch) -> OperatorResult<()> {
        match self {
            Self::Rows(rows) => rows.push(batch),
            Self::Changes(changes) => changes.push(&batch),
        }
    }

    /// Converts an input batch to the form in which a delta stores it.
    fn to_stored(&self, batch: &RecordBatch) -> OperatorResult<RecordBatch> {
        match self {
            Self::Rows(_) => Ok(batch.clone()),
            Self::Changes(changes) => changes.to_changes(batch),
        }
    }

    fn share(&self) -> &MemoryShare {
        match self {
            Self::Rows(rows) => rows.share(),
            Self::Changes(changes) => changes.share(),
        }
    }

    fn data_bytes(&self) -> usize {
        match self {
            Self::Rows(rows) => rows.data_bytes(),
            Self::Changes(changes) => changes.data_bytes(),
        }
    }

    fn snapshot(&self) -> ChunkReader<RecordBatch> {
        match self {
            Self::Rows(rows) => rows.snapshot(),
            Self::Changes(changes) => changes.snapshot(),
        }
    }
}

impl Sort {
    /// Creates a sort operator.
    pub fn new(spec: SortSpec) -> Self {
        Self {
            spec,
            buffer: None,
            appended: AppendedRows::default(),
            input_row_count: 0,
            watermark: MIN_WATERMARK,
            share: KeyedShare::default(),
            metrics: Arc::default(),
        }
    }

    /// Buffers the rows that `watermark` has not released.
    fn add_restored(&mut self, mut batch: RecordBatch, watermark: Timestamp) -> OperatorResult<()> {
        if watermark > MIN_WATERMARK {
            batch = self.spec.rows_after(&batch, watermark)?;
        }
        self.buffer.as_mut().map_or(Ok(()), |buffer| buffer.push(batch))
    }

    /// Buffers the rows that a restore has deferred.
    fn replay(&mut self) -> OperatorResult<()> {
        let Some(mut replay) = self.appended.begin_replay() else { return Ok(()) };
        replay.read(0, |batch| self.add_restored(batch, self.watermark))?;
        self.appended.end_replay(replay);
        Ok(())
    }

    /// Emits all buffered rows or, when sorting by event time, those up to `watermark`.
    fn emit(&mut self, watermark: Timestamp, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        self.replay()?;
        if watermark == MAX_WATERMARK {
            self.appended.force_full_checkpoint();
        }

        let mut rows_seen = 0;
        let mut emit = |batch: RecordBatch| self.spec.emit_selected(&batch, &mut rows_seen, out);
        match &mut self.buffer {
            None => Ok(()),
            Some(Buffer::Rows(rows)) => rows.drain(watermark, &mut emit),
            Some(Buffer::Changes(changes)) => changes.drain(&mut emit),
        }
    }

    /// Drops and counts the rows at or before the watermark.
    fn drop_late(&self, batch: &RecordBatch) -> OperatorResult<RecordBatch> {
        let on_time = self.spec.rows_after(batch, self.watermark)?;
        self.metrics.num_late_records_dropped.add((batch.num_rows() - on_time.num_rows()) as u64);
        Ok(on_time)
    }
}

impl KeyedStore for Sort {
    fn share(&mut self) -> &mut KeyedShare {
        &mut self.share
    }

    fn restore(&mut self, restored: &RestoredState) -> OperatorResult<()> {
        if !self.appended.is_deferred() {
            let state = self.spec.buffered_state();
            AppendedRows::restore(restored, state.name, &state.fingerprint, |batch, watermark| {
                self.add_restored(batch, watermark)
            })?;
        }

        for frame in restored.keyed(PASSED_ROWS_STATE.0, PASSED_ROWS_STATE.1)? {
            let (_, bytes) = &frame?;
            let bytes = bytes.as_ref().try_into();
            self.input_row_count = u64::from_le_bytes(
                bytes.map_err(|_| OperatorError::fatal("the row count in the checkpoint is corrupt"))?,
            );
        }
        Ok(())
    }

    fn capture(&mut self) -> OperatorResult<Vec<CapturedState>> {
        if !self.appended.may_list_runs {
            self.replay()?;
        }
        let rows_seen = self.input_row_count;
        let mut rows = Vec::new();
        if let Some(buffer) = &self.buffer {
            let all_rows = || Ok(vec![(self.spec.buffered_state(), buffer.snapshot())]);
            rows = self.appended.capture(buffer.share(), buffer.data_bytes(), all_rows)?;
        }

        let count: CapturedState = Box::new(move |writer, max_parallelism| {
            if rows_seen > 0 {
                // Store the count in the key group of hash 0, which is the hash of rows without a key.
                let group = key_group(0, max_parallelism);
                writer.keyed_rows(
                    PASSED_ROWS_STATE.0,
                    PASSED_ROWS_STATE.1,
                    group,
                    0,
                    rows_seen.to_le_bytes().to_vec(),
                );
            }
            Ok(())
        });
        Ok(rows.into_iter().chain([count]).collect())
    }

    fn watermark(&mut self) -> Option<&mut Timestamp> {
        self.spec.by_time.then_some(&mut self.watermark)
    }
}

impl SqlOperator for Sort {
    fn footprint(&self) -> Footprint<'_> {
        Footprint::managed(self.buffer.as_ref().map(Buffer::share))
    }
}

impl Operator<RecordBatch, RecordBatch> for Sort {
    fn open(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        self.appended.open(context);
        self.metrics = Arc::clone(&context.metrics);
        self.buffer = Buffer::new(&self.spec, context)?;
        if let Some(buffer) = &self.buffer {
            self.appended.adopt(context, vec![self.spec.buffered_state()], buffer.share(), MIN_WATERMARK)?;
        }
        KeyedShare::open(self, context)
    }

    fn on_batch(
        &mut self,
        _input: usize,
        batch: RecordBatch,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        if (self.spec.changelog || self.spec.fetch.is_some()) && self.appended.is_pruning_due() {
            self.replay()?;
        }

        let batch = if self.spec.by_time { self.drop_late(&batch)? } else { batch };
        match &mut self.buffer {
            Some(buffer) => {
                self.appended.on_buffered_size(buffer.data_bytes());
                if self.appended.is_logging() {
                    self.appended.push(0, &buffer.to_stored(&batch)?)?;
                }
                if self.appended.is_deferred() { Ok(()) } else { buffer.push(batch) }
            }
            None => self.spec.emit_selected(&batch, &mut self.input_row_count, out),
        }
    }

    fn on_watermark(
        &mut self,
        watermark: Timestamp,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<Timestamp> {
        let is_limit = self.spec.offset > 0 || self.spec.fetch.is_some();
        if self.spec.by_time {
            // The replay needs the previous watermark, which identifies the rows that were emitted.
            self.replay()?;
            // Keep the highest watermark: after a restore, the input's watermark can be behind the rows that
            // were emitted.
            self.watermark = self.watermark.max(watermark);
            self.emit(watermark, out)?;
        } else if self.buffer.is_some() || !is_limit {
            if watermark < MAX_WATERMARK {
                return Ok(MIN_WATERMARK);
            }
            self.emit(watermark, out)?;
        }
        Ok(watermark)
    }

    fn finish(&mut self, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        self.emit(MAX_WATERMARK, out)
    }

    fn builds_on(&mut self, _checkpoint: CheckpointId) {
        self.appended.may_list_runs = true;
    }

    fn snapshot(&mut self, _checkpoint: CheckpointId) -> OperatorResult<Option<SnapshotFn>> {
        KeyedShare::snapshot(self)
    }
}
