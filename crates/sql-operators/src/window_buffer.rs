//! The operator that buffers the rows of each window until it closes. Window joins and window Top-N supply its
//! [`WindowLogic`].
//!
//! Invariant: a window's rows are buffered while it is [open](crate::open_windows), then processed once and
//! released. Rows that arrive later are dropped and counted as late.

use std::sync::Arc;

use arrow::array::RecordBatch;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::bad_rows::BadRows;
use streamkeeper_dataflow::api::operator::{Operator, OperatorContext, Output};
use streamkeeper_dataflow::backend::store::{CapturedState, KeyedShare, KeyedStore};
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::time::{MIN_WATERMARK, Timestamp};
use streamkeeper_dataflow::data::key_group::KeptKeyGroups;
use streamkeeper_dataflow::monitoring::metrics::TaskMetrics;
use streamkeeper_dataflow::snapshot::state::{RestoredState, SnapshotFn};

use crate::account::{Footprint, SqlOperator};
use crate::join::StoredKeys;
use crate::keyed::AppendedRows;
use crate::open_windows::OpenWindows;
use crate::window_rows::{Input, WindowRows, WindowSpillContext, not_open_error, total_row_count};

/// A window is pruned when it has doubled in size, and has grown by this many rows more.
const MIN_PRUNED_ROWS: usize = 8192;

/// Computes the result of a closed window from its rows.
pub trait WindowLogic {
    /// Whether [`WindowLogic::prune`] can drop rows.
    const CAN_PRUNE: bool = false;

    /// Returns the rows among `batches` that can still be in the result, or `None` to keep them all.
    fn prune(&self, _batches: &[RecordBatch]) -> OperatorResult<Option<RecordBatch>> {
        Ok(None)
    }

    /// Emits the result for some keys of a closed window, given all their rows by input.
    fn fire(&self, rows: &[Vec<RecordBatch>], out: &mut dyn Output<RecordBatch>) -> OperatorResult<()>;

    /// Sets where bad rows are reported.
    fn set_bad_rows(&mut self, _bad_rows: BadRows) {}
}

/// Buffers rows that carry their windows, and passes each closed window to its logic.
pub struct WindowBuffer<L> {
    pub(crate) logic: L,
    pub(crate) inputs: Vec<Input>,
    /// Set if rows that were stored under other join keys can be restored.
    pub(crate) stored_keys: Option<Arc<StoredKeys>>,
    /// Whether a window has keys, and so can be spilled and processed in parts.
    has_keys: bool,
    /// The watermark of each of two inputs alone.
    input_watermarks: [Timestamp; 2],
    time_zone: Option<String>,
    windows: OpenWindows<WindowRows>,
    appended: AppendedRows,
    /// The spill format and memory budget. Set when the operator is opened.
    spill_context: Option<WindowSpillContext>,
    share: KeyedShare,
    metrics: Arc<TaskMetrics>,
}

impl<L: WindowLogic> WindowBuffer<L> {
    pub(crate) fn with_logic(logic: L, inputs: Vec<Input>, has_keys: bool) -> Self {
        Self {
            logic,
            inputs,
            stored_keys: None,
            has_keys,
            input_watermarks: [MIN_WATERMARK; 2],
            time_zone: None,
            windows: OpenWindows::default(),
            appended: AppendedRows::default(),
            spill_context: None,
            share: KeyedShare::default(),
            metrics: Arc::default(),
        }
    }

    /// Sets the IANA time zone of window columns that were derived from a TIMESTAMP_LTZ column.
    #[must_use]
    pub fn with_time_zone(self, time_zone: Option<String>) -> Self {
        Self { time_zone, ..self }
    }

    /// Adds rows to their windows. Returns the number of rows that are dropped as late, by the operator's
    /// watermark or by `watermark`.
    fn add(&mut self, input: usize, batch: RecordBatch, watermark: Timestamp) -> OperatorResult<u64> {
        let spill_context = self.spill_context.as_ref().ok_or_else(not_open_error)?;
        let add_to_window = |window: &mut WindowRows, batch: RecordBatch| {
            self.appended.push(input, &batch)?;
            if self.appended.is_deferred() {
                return Ok(());
            }
            window.add(spill_context, input, batch)?;
            if L::CAN_PRUNE
                && total_row_count(window.resident_batches(input))
                    > 2 * window.rows_after_pruning + MIN_PRUNED_ROWS
                && let Some(rows) = self.logic.prune(window.resident_batches(input))?
            {
                window.rows_after_pruning = rows.num_rows();
                window.replace(input, rows);
            }
            window.make_room(spill_context)
        };
        let window_end = self.inputs[input].window_end;
        self.windows.add(window_end, watermark, batch, || spill_context.new_window(), add_to_window)
    }

    /// Buffers the rows that a restore has deferred.
    fn replay(&mut self) -> OperatorResult<()> {
        let Some(mut replay) = self.appended.begin_replay() else { return Ok(()) };
        for input in 0..self.inputs.len() {
            replay.read(input, |batch| self.add(input, batch, MIN_WATERMARK).map(drop))?;
        }
        self.appended.end_replay(replay);
        Ok(())
    }

    fn adopt(&mut self, context: &OperatorContext) -> OperatorResult<bool> {
        let spill_context = self.spill_context.as_ref().ok_or_else(not_open_error)?;
        self.windows.adopt(context, spill_context, &mut self.appended)
    }
}

impl<L: WindowLogic> KeyedStore for WindowBuffer<L> {
    fn share(&mut self) -> &mut KeyedShare {
        &mut self.share
    }

    fn restore(&mut self, restored: &RestoredState) -> OperatorResult<()> {
        self.input_watermarks = [MIN_WATERMARK; 2];
        if self.appended.is_deferred() {
            return Ok(());
        }
        for (input, Input { state, fingerprint, .. }) in self.inputs.clone().into_iter().enumerate() {
            AppendedRows::restore(restored, state, &fingerprint, |batch, watermark| {
                self.add(input, batch, watermark).map(drop)
            })?;
        }
        Ok(())
    }

    fn retain(&mut self, kept: &KeptKeyGroups) -> OperatorResult<()> {
        if self.appended.is_deferred() {
            return Ok(());
        }
        let spill_context = self.spill_context.as_ref().ok_or_else(not_open_error)?;
        self.windows.retain(|window| window.retain(spill_context, kept))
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

impl<L: WindowLogic> SqlOperator for WindowBuffer<L> {
    fn set_bad_rows(&mut self, bad_rows: BadRows) {
        self.logic.set_bad_rows(bad_rows);
    }

    fn footprint(&self) -> Footprint<'_> {
        Footprint::managed(self.spill_context.as_ref().map(WindowSpillContext::share))
    }
}

impl<L: WindowLogic> Operator<RecordBatch, RecordBatch> for WindowBuffer<L> {
    fn open(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        self.appended.open(context);
        self.metrics = Arc::clone(&context.metrics);
        self.windows = OpenWindows::new(self.time_zone.as_deref())?;
        self.spill_context = Some(WindowSpillContext::new(context, self.inputs.clone(), self.has_keys)?);
        let Some(keys) = self.stored_keys.clone().filter(|keys| keys.differ_from_checkpoint(context)) else {
            self.adopt(context)?;
            return KeyedShare::open(self, context);
        };
        KeyedShare::open(self, &context.without_state())?;
        self.windows.watermark = keys
            .rekey_appended(context, |input, rows, watermark| self.add(input, rows, watermark).map(drop))?;
        Ok(())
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
        input: usize,
        batch: RecordBatch,
        _out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        if L::CAN_PRUNE && self.appended.is_pruning_due() {
            self.replay()?;
        }

        let late_rows = self.add(input, batch, self.input_watermarks[input])?;
        if late_rows > 0 {
            self.metrics.num_late_records_dropped.add(late_rows);
        }
        if self.appended.is_logging() {
            self.appended.on_buffered_size(self.windows.iter().map(WindowRows::data_bytes).sum());
        }
        self.windows.make_room(self.spill_context.as_ref().ok_or_else(not_open_error)?)
    }

    /// Lateness is determined by the watermark of a row's own input, regardless of the other input's
    /// progress.
    fn on_input_watermark(&mut self, input: usize, watermark: Timestamp) {
        if self.inputs.len() > 1 {
            self.input_watermarks[input] = watermark;
        }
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
            window.close(spill_context, |rows| self.logic.fire(rows, out))?;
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
