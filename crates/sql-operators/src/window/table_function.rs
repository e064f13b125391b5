//! The operator for window table functions, which emits each row once per window. SESSION buffers rows until
//! their session closes.

use arrow::array::{RecordBatch, UInt32Array};
use arrow::compute::take_record_batch;
use streamkeeper_dataflow::api::operator::{Operator, OperatorContext, Output};
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::data::batch::Rows;
use streamkeeper_dataflow::snapshot::state::SnapshotFn;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::spec::{WindowInput, WindowKind, WindowTableFunctionSpec};

use super::assign::{LocalClock, Slices};
use super::pane::OUTPUT_ROWS;
use super::session_rows::SessionRows;
use super::window_columns::WindowColumns;
use crate::account::{Footprint, SqlOperator};
use crate::external_sort::rows_per_batch;
use crate::keyed::KeyedOperator;
use crate::window_rows::not_open_error;

/// Appends `window_start`, `window_end` and `window_time` to each row, once per window it is in.
pub struct WindowTableFunction {
    spec: WindowTableFunctionSpec,
    windows: Option<Windows>,
}

enum Windows {
    Aligned(Slices, WindowColumns),
    Session(Box<KeyedOperator<SessionRows>>),
}

impl WindowTableFunction {
    /// Creates the operator for a window table function.
    pub fn new(spec: WindowTableFunctionSpec) -> Self {
        Self { spec, windows: None }
    }

    fn sessions(&mut self) -> OperatorResult<Option<&mut KeyedOperator<SessionRows>>> {
        Ok(match self.windows.as_mut().ok_or_else(not_open_error)? {
            Windows::Aligned(..) => None,
            Windows::Session(sessions) => Some(sessions),
        })
    }
}

/// Emits each row with its TUMBLE, HOP or CUMULATE windows.
fn emit_aligned(
    slices: Slices,
    columns: &WindowColumns,
    batch: RecordBatch,
    out: &mut dyn Output<RecordBatch>,
) -> OperatorResult<()> {
    let (batch, times) = columns.timed_rows(batch)?;
    if slices.step_ms == slices.size_ms {
        let starts = times.iter().map(|time| slices.slice_start(*time)).collect::<Vec<_>>();
        let ends = starts.iter().map(|start| slices.first_end(*start)).collect::<Vec<_>>();
        let all = columns.append_window_columns(batch.columns().to_vec(), &starts, &ends)?;
        let mut offsets = (0..all.num_rows()).step_by(OUTPUT_ROWS);
        return offsets.try_for_each(|at| out.emit(all.slice(at, OUTPUT_ROWS.min(all.num_rows() - at))));
    }

    // Emit the copies of a row as they are made, because it may be in millions of windows.
    let batch_rows = rows_per_batch(batch.num_bytes(), batch.num_rows());
    let mut emit = |copies: &mut Vec<(u32, i64, i64)>| {
        let (rows, starts, ends): (Vec<_>, Vec<_>, Vec<_>) = copies.drain(..).collect();
        let rows = take_record_batch(&batch, &UInt32Array::from(rows))?;
        out.emit(columns.append_window_columns(rows.columns().to_vec(), &starts, &ends)?)
    };

    let mut copies = Vec::new();
    for (row, time) in (0u32..).zip(times) {
        let mut copy = |start: i64, end: i64| {
            copies.push((row, start, end));
            if copies.len() < batch_rows { Ok(()) } else { emit(&mut copies) }
        };
        let slice = slices.slice_start(time);
        if slices.cumulate {
            let mut end = slices.first_end(slice);
            let last = slices.last_end(slice);
            while end <= last {
                copy(slices.window_start(end), end)?;
                end += slices.step_ms;
            }
            continue;
        }

        // Emit the latest window first, as Flink does.
        let mut start = slice;
        while start + slices.size_ms > time {
            copy(start, start + slices.size_ms)?;
            start -= slices.step_ms;
        }
    }
    if copies.is_empty() { Ok(()) } else { emit(&mut copies) }
}

impl SqlOperator for WindowTableFunction {
    fn footprint(&self) -> Footprint<'_> {
        match &self.windows {
            Some(Windows::Session(sessions)) => sessions.footprint(),
            _ => Footprint::Stateless,
        }
    }
}

impl Operator<RecordBatch, RecordBatch> for WindowTableFunction {
    fn open(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        let WindowInput::TimeColumn { column, time_zone, kind } = &self.spec.window else {
            return Err(OperatorError::fatal("a window table function needs a time column"));
        };
        let columns = WindowColumns::new(&self.spec, *column, LocalClock::new(time_zone.as_deref())?);
        self.windows = Some(match kind {
            WindowKind::Session { gap_ms } => Windows::Session(Box::new(KeyedOperator::from_logic(
                SessionRows::new(&self.spec, columns, *gap_ms)?,
            ))),
            aligned => Windows::Aligned(Slices::for_row_assignment(*aligned)?, columns),
        });
        self.sessions()?.map_or(Ok(()), |sessions| sessions.open(context))
    }

    fn is_reassignable(&self) -> bool {
        true
    }

    fn reassign(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        self.sessions()?.map_or(Ok(()), |sessions| sessions.reassign(context))
    }

    fn on_batch(
        &mut self,
        input: usize,
        batch: RecordBatch,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        match self.windows.as_mut().ok_or_else(not_open_error)? {
            Windows::Aligned(slices, columns) => emit_aligned(*slices, columns, batch, out),
            Windows::Session(sessions) => sessions.on_batch(input, batch, out),
        }
    }

    fn on_watermark(
        &mut self,
        watermark: Timestamp,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<Timestamp> {
        self.sessions()?.map_or(Ok(watermark), |sessions| sessions.on_watermark(watermark, out))
    }

    fn builds_on(&mut self, checkpoint: CheckpointId) {
        if let Some(Windows::Session(sessions)) = &mut self.windows {
            sessions.builds_on(checkpoint);
        }
    }

    fn snapshot(&mut self, checkpoint: CheckpointId) -> OperatorResult<Option<SnapshotFn>> {
        self.sessions()?.map_or(Ok(None), |sessions| sessions.snapshot(checkpoint))
    }
}
