//! OVER aggregation in batch mode. Partitions are complete, so frames can extend past the current row, and
//! any ordering is allowed.
//!
//! The input is sorted externally by partition and order, and then evaluated a few partitions at a time. Only
//! the largest partition has to fit in memory.
//!
//! Invariant: rows are emitted at the end of the input, by partition and in sort order.

use arrow::array::RecordBatch;
use arrow::datatypes::SchemaRef;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::{Operator, OperatorContext, Output};
use streamkeeper_dataflow::backend::store::{CapturedState, KeyedShare, KeyedStore};
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::time::{MAX_WATERMARK, MIN_WATERMARK, Timestamp};
use streamkeeper_dataflow::data::batch::Rows;
use streamkeeper_dataflow::snapshot::state::{RestoredState, SnapshotFn};
use streamkeeper_dataflow::spill::memory::MemoryShare;
use streamkeeper_sql_expr::spec::{ExtendedFrame, SortKey};
use streamkeeper_types::schema::to_arrow_schema;

use super::OverSpec;
use super::partitions::SortedPartitions;
use crate::account::{Footprint, SqlOperator};
use crate::external_sort::{ExternalSort, encode_keys, grouping_order};
use crate::join::fingerprint;
use crate::keyed::{AppendedRows, BufferedState};
use crate::window_rows::not_open_error;

const ROWS_STATE: &str = "over-whole";

/// The memory that evaluation needs per row for peers, frames and positions, excluding copies of values.
const EVALUATION_BYTES_PER_ROW: usize = 96;

/// The number of copies that evaluation makes of an argument: concatenated, entering and leaving the frame,
/// and the running and final results.
const ARGUMENT_COPIES: usize = 5;

/// The OVER aggregation operator for batch mode.
pub struct BatchOver {
    spec: OverSpec,
    order: Vec<SortKey>,
    frame_scale: u8,
    extended_frame: Option<ExtendedFrame>,
    schema: SchemaRef,
    /// The sort that buffers the input. Set when the operator is opened.
    sort: Option<ExternalSort>,
    appended: AppendedRows,
    share: KeyedShare,
}

impl BatchOver {
    /// Creates the operator, which sorts each partition by `order`.
    pub fn new(spec: OverSpec, order: Vec<SortKey>) -> Self {
        let schema = to_arrow_schema(&spec.output);
        Self {
            spec,
            order,
            frame_scale: 0,
            extended_frame: None,
            schema,
            sort: None,
            appended: AppendedRows::default(),
            share: KeyedShare::default(),
        }
    }

    /// Sets the number of decimal places in the offsets of a RANGE frame.
    #[must_use]
    pub fn with_frame_scale(self, frame_scale: u8) -> Self {
        Self { frame_scale, ..self }
    }

    /// Sets a frame that overrides the frame in the [`OverSpec`].
    #[must_use]
    pub fn with_extended_frame(self, extended_frame: Option<ExtendedFrame>) -> Self {
        Self { extended_frame, ..self }
    }

    fn sort(&mut self) -> OperatorResult<&mut ExternalSort> {
        self.sort.as_mut().ok_or_else(not_open_error)
    }

    fn buffered_state(&self) -> BufferedState {
        let OverSpec { input, partition, .. } = &self.spec;
        BufferedState::by_key(ROWS_STATE, fingerprint(input, partition), partition)
    }

    /// Buffers the rows that a restore has deferred.
    fn replay(&mut self) -> OperatorResult<()> {
        let Some(mut replay) = self.appended.begin_replay() else { return Ok(()) };
        replay.read(0, |batch| self.sort()?.push(batch))?;
        self.appended.end_replay(replay);
        Ok(())
    }

    fn emit(&mut self, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        self.replay()?;
        self.appended.force_full_checkpoint();
        let sort = self.sort.as_mut().ok_or_else(not_open_error)?;
        let mut evaluator = Evaluator {
            spec: &self.spec,
            order: &self.order,
            frame_scale: self.frame_scale,
            extended_frame: self.extended_frame,
            schema: &self.schema,
            share: sort.share().beside(),
            pending: PendingPartitions::default(),
            last_key: Vec::new(),
        };
        sort.drain(MAX_WATERMARK, &mut |batch| evaluator.push(batch, out))?;
        evaluator.flush(out)
    }
}

/// Cuts the sorted input into complete partitions, and evaluates them.
struct Evaluator<'a> {
    spec: &'a OverSpec,
    order: &'a [SortKey],
    frame_scale: u8,
    extended_frame: Option<ExtendedFrame>,
    schema: &'a SchemaRef,
    /// The memory account of `pending`.
    share: MemoryShare,
    pending: PendingPartitions,
    /// The partition key of the last row.
    last_key: Vec<u8>,
}

/// Sorted rows whose last partition may be incomplete.
#[derive(Default)]
struct PendingPartitions {
    batches: Vec<RecordBatch>,
    rows: usize,
    bytes: usize,
    /// The additional memory needed to evaluate the pending rows.
    evaluation_bytes: usize,
}

impl Evaluator<'_> {
    /// Buffers the next non-empty batch of sorted rows, and emits the partitions that are complete.
    fn push(&mut self, batch: RecordBatch, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        let by_partition = grouping_order(self.spec.partition.iter().copied());
        let Some(keys) = encode_keys(std::slice::from_ref(&batch), &by_partition)? else {
            return self.buffer(batch);
        };

        let rows = batch.num_rows();
        let last = keys.row(rows - 1);
        if last.data() == self.last_key {
            return self.buffer(batch);
        }

        last.data().clone_into(&mut self.last_key);
        let complete = (0..rows).rfind(|row| keys.row(*row) != last).map_or(0, |row| row + 1);
        if complete > 0 {
            self.buffer(batch.slice(0, complete))?;
        }
        self.flush(out)?;
        self.buffer(batch.slice(complete, rows - complete))
    }

    fn buffer(&mut self, batch: RecordBatch) -> OperatorResult<()> {
        let keys = self.spec.partition.iter().copied().chain(self.order.iter().map(|key| key.column));
        let arguments = self.spec.aggregates.iter().flat_map(|call| call.args.iter().copied());
        let pending = &mut self.pending;
        pending.rows += batch.num_rows();
        pending.bytes += batch.num_bytes();
        pending.evaluation_bytes += batch.num_rows() * EVALUATION_BYTES_PER_ROW
            + batch.project(&keys.collect::<Vec<_>>())?.num_bytes()
            + batch.project(&arguments.collect::<Vec<_>>())?.num_bytes() * ARGUMENT_COPIES;
        pending.batches.push(batch);

        // Charge the partition to the memory budget. It cannot spill, but the charge makes other operators
        // free memory.
        self.share.is_too_large(pending.bytes + pending.evaluation_bytes);
        self.share.check_growth(pending.evaluation_bytes).map_err(|error| {
            error.map_message(|error| format!(
                "OVER in batch mode needs each partition in memory, and one has {} rows or more; add columns to \
                 PARTITION BY, or select fewer columns: {error}",
                pending.rows
            ))
        })
    }

    /// Evaluates and emits the pending rows, whose last partition is complete.
    fn flush(&mut self, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        let batches = std::mem::take(&mut self.pending).batches;
        if batches.is_empty() {
            return Ok(());
        }

        let mut partitions = SortedPartitions::new(self.spec, self.order, self.frame_scale, &batches)?;
        partitions.extended_frame = self.extended_frame;
        let results = self.spec.aggregates.iter().map(|call| partitions.evaluate_call(call));
        let results = results.collect::<OperatorResult<Vec<_>>>()?;

        let mut offset = 0;
        for batch in batches {
            let mut columns = batch.columns().to_vec();
            columns.extend(results.iter().map(|result| result.slice(offset, batch.num_rows())));
            offset += batch.num_rows();
            out.emit(RecordBatch::try_new(self.schema.clone(), columns)?)?;
        }
        Ok(())
    }
}

impl KeyedStore for BatchOver {
    fn share(&mut self) -> &mut KeyedShare {
        &mut self.share
    }

    fn restore(&mut self, restored: &RestoredState) -> OperatorResult<()> {
        if self.appended.is_deferred() {
            return Ok(());
        }
        let fingerprint = fingerprint(&self.spec.input, &self.spec.partition);
        let sort = self.sort()?;
        AppendedRows::restore(restored, ROWS_STATE, &fingerprint, |batch, _| sort.push(batch))
    }

    fn capture(&mut self) -> OperatorResult<Vec<CapturedState>> {
        if !self.appended.may_list_runs {
            self.replay()?;
        }
        let sort = self.sort.as_ref().ok_or_else(not_open_error)?;
        let state = self.buffered_state();
        self.appended.capture(sort.share(), sort.data_bytes(), || Ok(vec![(state, sort.snapshot())]))
    }
}

impl SqlOperator for BatchOver {
    fn footprint(&self) -> Footprint<'_> {
        Footprint::managed(self.sort.as_ref().map(ExternalSort::share))
    }
}

impl Operator<RecordBatch, RecordBatch> for BatchOver {
    fn open(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        self.appended.open(context);
        let order = [grouping_order(self.spec.partition.iter().copied()), self.order.clone()].concat();
        let sort = ExternalSort::new(MemoryShare::new(context.memory.clone()), order);
        self.appended.adopt(context, vec![self.buffered_state()], sort.share(), MIN_WATERMARK)?;
        self.sort = Some(sort);
        KeyedShare::open(self, context)
    }

    fn on_batch(
        &mut self,
        _input: usize,
        batch: RecordBatch,
        _out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        self.appended.push(0, &batch)?;
        if self.appended.is_deferred() { Ok(()) } else { self.sort()?.push(batch) }
    }

    /// Holds the watermark back until the final one, at which all rows are emitted.
    fn on_watermark(
        &mut self,
        watermark: Timestamp,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<Timestamp> {
        if watermark < MAX_WATERMARK {
            return Ok(MIN_WATERMARK);
        }
        self.emit(out)?;
        Ok(watermark)
    }

    fn finish(&mut self, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        self.emit(out)
    }

    fn builds_on(&mut self, _checkpoint: CheckpointId) {
        self.appended.may_list_runs = true;
    }

    fn snapshot(&mut self, _checkpoint: CheckpointId) -> OperatorResult<Option<SnapshotFn>> {
        KeyedShare::snapshot(self)
    }
}
