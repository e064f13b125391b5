//! Window Top-N: emits the first rows per window and partition when the window closes.
//!
//! Invariant: each [open window](super::open_windows) retains at least the first `rank_end` rows of every
//! partition, with ties in arrival order. The other rows are pruned whenever the window has doubled in size.

use std::sync::Arc;

use arrow::array::{Array, ArrayRef, Int64Array, RecordBatch, UInt32Array};
use arrow::compute::{SortOptions, concat_batches, take_record_batch};
use arrow::datatypes::SchemaRef;
use arrow::row::{RowConverter, SortField};
use streamkeeper_dataflow::api::operator::{Operator, OperatorContext, Output};
use streamkeeper_dataflow::backend::store::{CapturedState, KeyedShare, KeyedStore};
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::time::{MIN_WATERMARK, Timestamp};
use streamkeeper_dataflow::data::key_group::KeptKeyGroups;
use streamkeeper_dataflow::monitoring::metrics::TaskMetrics;
use streamkeeper_dataflow::snapshot::state::{RestoredState, SnapshotFn};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::spec::WindowRankSpec;
use streamkeeper_types::schema::to_arrow_schema;

use super::account::{Footprint, SqlOperator};
use super::join::fingerprint;
use super::keyed::AppendedRows;
use super::keys::{GroupTable, key_columns};
use super::open_windows::OpenWindows;
use super::window_rows::{Input, WindowRows, WindowSpillContext, not_open_error, total_row_count};

const STATE: &str = "window-rank";
const OUTPUT_ROWS: usize = 8192;

/// Keeps the first rows per window and partition.
pub struct WindowRank {
    spec: WindowRankSpec,
    schema: SchemaRef,
    time_zone: Option<String>,
    last_of_equals: bool,
    windows: OpenWindows<WindowRows>,
    appended: AppendedRows,
    /// The spill format and memory budget. Set when the operator is opened.
    spill_context: Option<WindowSpillContext>,
    share: KeyedShare,
    metrics: Arc<TaskMetrics>,
}

impl WindowRank {
    /// Creates the window Top-N operator for `spec`.
    pub fn new(spec: WindowRankSpec) -> Self {
        Self {
            schema: to_arrow_schema(&spec.output),
            spec,
            time_zone: None,
            last_of_equals: false,
            windows: OpenWindows::default(),
            appended: AppendedRows::default(),
            spill_context: None,
            share: KeyedShare::default(),
            metrics: Arc::default(),
        }
    }

    /// Sets the IANA time zone of window columns that were derived from a TIMESTAMP_LTZ column.
    #[must_use]
    pub fn with_time_zone(mut self, time_zone: Option<String>) -> Self {
        self.time_zone = time_zone;
        self
    }

    /// Sets whether ties rank the latest arrival first, as keep-last window deduplication requires.
    #[must_use]
    pub fn with_last_of_equals(mut self, last_of_equals: bool) -> Self {
        self.last_of_equals = last_of_equals;
        self
    }

    /// Adds rows to their windows. Returns the number of rows that are dropped as late, by the operator's
    /// watermark or by `watermark`.
    fn add(&mut self, batch: RecordBatch, watermark: Timestamp) -> OperatorResult<u64> {
        let spec = &self.spec;
        let last_of_equals = self.last_of_equals;
        let spill_context = self.spill_context.as_ref().ok_or_else(not_open_error)?;
        self.windows.add(
            spec.window_end,
            watermark,
            batch,
            || spill_context.new_window(),
            |window, batch| {
                self.appended.push(0, &batch)?;
                if self.appended.is_deferred() {
                    return Ok(());
                }
                window.add(spill_context, 0, batch)?;
                if total_row_count(window.resident_batches(0)) > 2 * window.rows_after_pruning + OUTPUT_ROWS {
                    let (rows, order, _) = rank(spec, last_of_equals, window.resident_batches(0))?;
                    window.rows_after_pruning = order.len();
                    window.replace(0, take_record_batch(&rows, &arrival_order(order, last_of_equals))?);
                }
                window.make_room(spill_context)
            },
        )
    }

    /// Buffers the rows that a restore has deferred.
    fn replay(&mut self) -> OperatorResult<()> {
        let Some(mut replay) = self.appended.begin_replay() else { return Ok(()) };
        replay.read(0, |batch| self.add(batch, MIN_WATERMARK).map(drop))?;
        self.appended.end_replay(replay);
        Ok(())
    }

    fn adopt(&mut self, context: &OperatorContext) -> OperatorResult<bool> {
        let spill_context = self.spill_context.as_ref().ok_or_else(not_open_error)?;
        self.windows.adopt(context, spill_context, &mut self.appended)
    }

    /// Ranks the rows of a closed window, and emits those within the rank range.
    fn fire(&self, rows: &[RecordBatch], out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        if rows.is_empty() {
            return Ok(());
        }

        let (rows, order, ranks) = rank(&self.spec, self.last_of_equals, rows)?;
        let mut output_rows = Vec::new();
        let mut output_ranks = Vec::new();
        for (row, rank) in order.into_iter().zip(ranks) {
            if rank as u64 >= self.spec.rank_start {
                output_rows.push(row);
                output_ranks.push(rank);
            }
        }

        for (chunk_rows, chunk_ranks) in output_rows.chunks(OUTPUT_ROWS).zip(output_ranks.chunks(OUTPUT_ROWS))
        {
            let chunk = take_record_batch(&rows, &UInt32Array::from(chunk_rows.to_vec()))?;
            let mut columns = chunk.columns().to_vec();
            if self.spec.output_rank {
                columns.push(Arc::new(Int64Array::from(chunk_ranks.to_vec())));
            }
            out.emit(RecordBatch::try_new(Arc::clone(&self.schema), columns)?)?;
        }
        Ok(())
    }

    /// The columns by which the input is distributed: a Top-N without a partition is spread by window.
    fn state_keys(spec: &WindowRankSpec) -> Vec<usize> {
        if spec.partition.is_empty() {
            return vec![spec.window_start, spec.window_end];
        }
        spec.partition.clone()
    }
}

/// Orders the rows that survive pruning so that ties remain in arrival order.
fn arrival_order(mut order: Vec<u32>, last_of_equals: bool) -> UInt32Array {
    if last_of_equals {
        order.sort_unstable();
    }
    UInt32Array::from(order)
}

/// Ranks the rows within each partition. Returns all rows as one batch, the indices of each partition's first
/// `rank_end` rows in sort order, and the ranks of those rows.
fn rank(
    spec: &WindowRankSpec,
    last_of_equals: bool,
    batches: &[RecordBatch],
) -> OperatorResult<(RecordBatch, Vec<u32>, Vec<i64>)> {
    let schema = batches
        .first()
        .ok_or_else(|| OperatorError::fatal("cannot rank a window that has no rows"))?
        .schema();
    let rows = concat_batches(&schema, batches)?;
    let count = u32::try_from(rows.num_rows())
        .map_err(|_| OperatorError::fatal("a window holds more than 4 billion rows to rank"))?;

    let partition = key_columns(&rows, &spec.partition)?;
    let types = partition.iter().map(|c| c.data_type().clone()).collect::<Vec<_>>();
    let mut partition_ids = Vec::new();
    GroupTable::new(&types)?.intern(&partition, rows.num_rows(), &mut partition_ids)?;

    let mut order = (0..count).collect::<Vec<_>>();
    let sort_columns =
        spec.order.iter().map(|key| rows.column(key.column)).cloned().collect::<Vec<ArrayRef>>();
    if sort_columns.is_empty() {
        order.sort_by_key(|row| partition_ids[*row as usize]);
    } else {
        let fields = spec.order.iter().zip(&sort_columns).map(|(key, column)| {
            let options = SortOptions { descending: key.descending, nulls_first: key.nulls_first };
            SortField::new_with_options(column.data_type().clone(), options)
        });
        let encoded = RowConverter::new(fields.collect())?.convert_columns(&sort_columns)?;
        order.sort_unstable_by(|a, b| {
            let arrival = if last_of_equals { b.cmp(a) } else { a.cmp(b) };
            partition_ids[*a as usize]
                .cmp(&partition_ids[*b as usize])
                .then_with(|| encoded.row(*a as usize).cmp(&encoded.row(*b as usize)))
                .then(arrival)
        });
    }

    let mut ranks = Vec::new();
    let mut previous = None;
    let mut current_rank = 0i64;
    order.retain(|row| {
        let partition = partition_ids[*row as usize];
        current_rank = if previous == Some(partition) { current_rank + 1 } else { 1 };
        previous = Some(partition);
        let keep = current_rank as u64 <= spec.rank_end;
        if keep {
            ranks.push(current_rank);
        }
        keep
    });
    Ok((rows, order, ranks))
}

impl KeyedStore for WindowRank {
    fn share(&mut self) -> &mut KeyedShare {
        &mut self.share
    }

    fn restore(&mut self, restored: &RestoredState) -> OperatorResult<()> {
        if self.appended.is_deferred() {
            return Ok(());
        }
        let fingerprint = fingerprint(&self.spec.input, &Self::state_keys(&self.spec));
        AppendedRows::restore(restored, STATE, &fingerprint, |batch, watermark| {
            self.add(batch, watermark).map(drop)
        })
    }

    fn retain(&mut self, key_groups: &KeptKeyGroups) -> OperatorResult<()> {
        if self.appended.is_deferred() {
            return Ok(());
        }
        let spill_context = self.spill_context.as_ref().ok_or_else(not_open_error)?;
        self.windows.retain(|window| window.retain(spill_context, key_groups))
    }

    fn capture(&mut self) -> OperatorResult<Vec<CapturedState>> {
        if !self.appended.may_list_runs {
            self.replay()?;
        }
        let spill_context = self.spill_context.as_ref().ok_or_else(not_open_error)?;
        self.windows.capture(spill_context, &mut self.appended)
    }

    fn watermark(&mut self) -> Option<&mut Timestamp> {
        Some(&mut self.windows.watermark)
    }
}

impl SqlOperator for WindowRank {
    fn footprint(&self) -> Footprint<'_> {
        Footprint::managed(self.spill_context.as_ref().map(WindowSpillContext::share))
    }
}

impl Operator<RecordBatch, RecordBatch> for WindowRank {
    fn open(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        self.appended.open(context);
        self.metrics = Arc::clone(&context.metrics);
        self.windows = OpenWindows::new(self.time_zone.as_deref())?;

        let keys = Self::state_keys(&self.spec);
        let fingerprint = fingerprint(&self.spec.input, &keys);
        let schema = to_arrow_schema(&self.spec.input);
        let input = Input { state: STATE, fingerprint, schema, keys };
        self.spill_context =
            Some(WindowSpillContext::new(context, vec![input], !self.spec.partition.is_empty())?);
        self.adopt(context)?;
        KeyedShare::open(self, context)
    }

    fn is_reassignable(&self) -> bool {
        true
    }

    fn reassign(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        self.metrics = Arc::clone(&context.metrics);
        if !self.adopt(context)? {
            self.replay()?;
            self.appended.open(context);
        }
        KeyedShare::reassign(self, context)
    }

    fn on_batch(
        &mut self,
        _input: usize,
        batch: RecordBatch,
        _out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        if self.appended.is_pruning_due() {
            self.replay()?;
        }

        let late_rows = self.add(batch, MIN_WATERMARK)?;
        if late_rows > 0 {
            self.metrics.num_late_records_dropped.add(late_rows);
        }
        if self.appended.is_logging() {
            self.appended.on_buffered_size(self.windows.iter().map(WindowRows::data_bytes).sum());
        }
        self.windows.make_room(self.spill_context.as_ref().ok_or_else(not_open_error)?)
    }

    fn on_watermark(
        &mut self,
        watermark: Timestamp,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<Timestamp> {
        if self.appended.is_deferred() && self.windows.closes_any(watermark) {
            self.replay()?;
        }
        self.windows.advance(watermark);
        while let Some(window) = self.windows.pop_closed() {
            let spill_context = self.spill_context.as_ref().ok_or_else(not_open_error)?;
            window.close(spill_context, |rows| self.fire(&rows[0], out))?;
        }
        Ok(watermark)
    }

    fn builds_on(&mut self, _checkpoint: CheckpointId) {
        self.appended.may_list_runs = true;
    }

    fn snapshot(&mut self, _checkpoint: CheckpointId) -> OperatorResult<Option<SnapshotFn>> {
        KeyedShare::snapshot(self)
    }
}
