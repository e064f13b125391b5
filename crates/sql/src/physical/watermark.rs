//! Generates watermarks from `WATERMARK FOR ts AS expression` for the batches of a source.
//!
//! Invariant: which rows are late, and the value of CURRENT_WATERMARK, depend only on the preceding rows of
//! the split, not on batch boundaries or the wall clock. As in Flink, a watermark is emitted after a row that
//! advances it by more than `pipeline.auto-watermark-interval`. Flink emits smaller advances on a timer; here
//! they are deferred until they exceed the interval, because a timer would make results depend on the input
//! rate. For unbounded tables, every advance takes effect immediately. Only a table with a
//! [`FutureDriftLimit`] reads the clock.

use std::borrow::Cow;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use arrow::array::{Array, ArrayRef, AsArray, RecordBatch, TimestampMillisecondArray};
use arrow::datatypes::{Field as ArrowField, Int8Type, Schema};
use streamkeeper_dataflow::api::source::{
    WatermarkAlignment, WatermarkCut, WatermarkGenerator, WatermarkStrategy,
};
use streamkeeper_dataflow::base::time::{MAX_WATERMARK, MIN_WATERMARK, Timestamp};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::expr::{ColumnarValue, ExprRef, timestamp_millis};
use streamkeeper_sql_operators::row_kinds::missing_row_kind;
use streamkeeper_types::row_kind::DELETE;
use streamkeeper_types::schema::Field;

use super::future_drift::FutureDriftLimit;
use crate::analysis::event_time::{EventTimeUse, LateRows};

/// A session that ends at a row's time is closed by a watermark one millisecond before that time. A watermark that
/// trails by this much therefore affects no row of the same time or later.
const SESSION_LAG_MS: i64 = 2;

/// A watermark strategy that tracks the maximum of an expression. Rows for which the expression is NULL are
/// ignored.
#[derive(Debug, Clone)]
pub(super) struct ExpressionWatermark {
    pub(super) expression: ExprRef,
    /// Computes the event time of a row. `None` if no operator reads it.
    pub(super) time: Option<ExprRef>,
    /// The position of the row kind column, if the table is a changelog.
    pub(super) row_kind: Option<usize>,
    pub(super) event_time_use: EventTimeUse,
    /// The [watermark column](crate::analysis::watermark_column) to append, if any. It holds the reader's watermark
    /// before each row.
    pub(super) column: Option<Field>,
    /// Whether any result depends on the watermark.
    pub(super) is_waited_for: bool,
    pub(super) interval: Duration,
    /// The largest advance that [trails its row](WatermarkTracker::trail_rows). `None` if no advance does.
    pub(super) trailing_interval: Option<Duration>,
    pub(super) idle_timeout: Option<Duration>,
    pub(super) drift_limit: Option<FutureDriftLimit>,
    pub(super) alignment: Option<WatermarkAlignment>,
}

impl WatermarkStrategy<RecordBatch> for ExpressionWatermark {
    fn generator(&self, restored: Timestamp) -> Box<dyn WatermarkGenerator<RecordBatch>> {
        let interval_ms = i64::try_from(self.interval.as_millis()).unwrap_or(i64::MAX);
        let tracker =
            WatermarkTracker { watermark: restored, interval_ms, event_time_use: self.event_time_use };
        let steps =
            (self.event_time_use == EventTimeUse::JoinEviction && interval_ms > 0).then_some((0, restored));
        let only_deletions =
            matches!(self.event_time_use, EventTimeUse::Late { rows: LateRows::Deletions, .. });
        let row_kind_column = if only_deletions { self.row_kind } else { None };
        let expression = self.expression.clone();
        let time = self.time.clone();
        let column = self.column.clone();
        let reader_bounds = MIN_WATERMARK..=MAX_WATERMARK;
        let drift_limit = self.drift_limit.clone();
        Box::new(Generator {
            expression,
            drift_limit,
            time,
            row_kind_column,
            column,
            reader_bounds,
            trailing_interval_ms: self
                .trailing_interval
                .map(|interval| i64::try_from(interval.as_millis()).unwrap_or(i64::MAX)),
            tracker,
            steps,
        })
    }

    fn idle_timeout(&self) -> Option<Duration> {
        self.idle_timeout
    }

    fn is_waited_for(&self) -> bool {
        self.is_waited_for
    }

    fn next_significant_watermark(&self, emitted: Timestamp) -> Timestamp {
        match self.event_time_use {
            // The watermark column shows every advance.
            EventTimeUse::Late { rows: LateRows::UpToWatermark, .. } if self.column.is_none() => {
                self.event_time_use.next_significant_watermark(emitted)
            }
            _ => emitted.saturating_add(1),
        }
    }

    fn alignment(&self) -> Option<WatermarkAlignment> {
        self.alignment.clone()
    }
}

/// The watermark strategy of a plain table's changelog. The rows of a commit or snapshot are in no order, so the
/// watermark advances only with the empty batch that ends them.
#[derive(Debug, Clone)]
pub(super) struct CommitWatermark {
    expression: ExprRef,
    is_waited_for: bool,
    largest: Timestamp,
}

impl CommitWatermark {
    pub(super) fn new(expression: ExprRef, is_waited_for: bool) -> Self {
        Self { expression, is_waited_for, largest: MIN_WATERMARK }
    }
}

impl WatermarkStrategy<RecordBatch> for CommitWatermark {
    fn generator(&self, restored: Timestamp) -> Box<dyn WatermarkGenerator<RecordBatch>> {
        Box::new(Self { largest: restored, ..self.clone() })
    }

    fn is_waited_for(&self) -> bool {
        self.is_waited_for
    }
}

impl WatermarkGenerator<RecordBatch> for CommitWatermark {
    fn on_batch(&mut self, batch: &mut RecordBatch) -> OperatorResult<Option<Timestamp>> {
        if batch.num_rows() == 0 {
            return Ok(Some(self.largest).filter(|watermark| *watermark > MIN_WATERMARK));
        }
        let watermarks = evaluate(&self.expression, batch)?;
        self.largest = to_millis(&watermarks, batch.num_rows())?.iter().copied().fold(self.largest, Ord::max);
        Ok(None)
    }
}

/// Generates the watermarks of one split.
struct Generator {
    expression: ExprRef,
    drift_limit: Option<FutureDriftLimit>,
    time: Option<ExprRef>,
    /// The position of the row kind column, if only deletions can be late.
    row_kind_column: Option<usize>,
    /// The watermark column to append, if any.
    column: Option<Field>,
    /// The range of the reader's watermark during the next batch.
    reader_bounds: RangeInclusive<Timestamp>,
    trailing_interval_ms: Option<i64>,
    tracker: WatermarkTracker,
    /// The number of rows since the last emitted watermark, and the value of that watermark. This is `Some`
    /// only if a watermark is emitted every [`EventTimeUse::STEP_ROWS`] rows.
    steps: Option<(usize, Timestamp)>,
}

impl WatermarkGenerator<RecordBatch> for Generator {
    fn on_batch(&mut self, batch: &mut RecordBatch) -> OperatorResult<Option<Timestamp>> {
        self.on_records(batch, &mut Vec::new())
    }

    fn on_records(
        &mut self,
        batch: &mut RecordBatch,
        cuts: &mut Vec<WatermarkCut>,
    ) -> OperatorResult<Option<Timestamp>> {
        let rows = batch.num_rows();
        let watermarks = evaluate(&self.expression, batch)?;
        let mut watermarks = to_millis(&watermarks, rows)?;
        if let Some(limit) = &self.drift_limit {
            limit.apply(&mut watermarks);
        }
        if let Some(column) = &self.column {
            let preceding = self.tracker.watermarks_before_rows(&watermarks, &self.reader_bounds);
            *batch = with_watermark_column(batch, column, preceding)?;
        }

        if let Some((rows_in_step, emitted)) = &mut self.steps {
            self.tracker.advance_in_steps(&watermarks, rows_in_step, emitted, cuts);
            return Ok(Some(*emitted).filter(|watermark| *watermark > MIN_WATERMARK));
        }
        if let Some(column) = self.row_kind_column {
            let times = deletions_as_late(batch, column)?;
            self.tracker.advance(&watermarks, Some(&times), cuts);
            return Ok(Some(self.tracker.watermark).filter(|watermark| *watermark > MIN_WATERMARK));
        }
        let times = self.time.as_ref().map(|time| evaluate(time, batch)).transpose()?;
        let times = times.as_ref().map(|times| to_millis(times, rows)).transpose()?;
        if let (Some(interval_ms), Some(times)) = (self.trailing_interval_ms, &times) {
            self.tracker.trail_rows(watermarks.to_mut(), times, interval_ms);
        }
        self.tracker.advance(&watermarks, times.as_deref(), cuts);
        Ok(Some(self.tracker.watermark).filter(|watermark| *watermark > MIN_WATERMARK))
    }

    fn set_reader_bounds(&mut self, bounds: RangeInclusive<Timestamp>) {
        self.reader_bounds = bounds;
    }
}

/// Appends ascending watermarks to a batch. The rows before the first watermark get NULL.
fn with_watermark_column(
    batch: &RecordBatch,
    column: &Field,
    watermarks: Vec<Timestamp>,
) -> OperatorResult<RecordBatch> {
    let values = if watermarks.first() == Some(&MIN_WATERMARK) {
        watermarks.iter().map(|watermark| (*watermark > MIN_WATERMARK).then_some(*watermark)).collect()
    } else {
        TimestampMillisecondArray::from(watermarks)
    };
    let data_type = column.data_type.to_arrow();

    let mut columns = batch.columns().to_vec();
    columns.push(Arc::new(values.with_data_type(data_type.clone())));
    let mut fields = batch.schema().fields().to_vec();
    fields.push(Arc::new(ArrowField::new(&column.name, data_type, true)));
    Ok(RecordBatch::try_new(Arc::new(Schema::new(fields)), columns)?)
}

fn evaluate(expression: &ExprRef, batch: &RecordBatch) -> OperatorResult<ArrayRef> {
    let value = expression
        .eval(batch)
        .map_err(|e| e.context("the watermark cannot be computed").into_task_failure())?;
    Ok(match value {
        ColumnarValue::Array(array) | ColumnarValue::Scalar(array) => array,
    })
}

/// Returns substitute event times that make every DELETE row late, and no other row.
fn deletions_as_late(batch: &RecordBatch, column: usize) -> OperatorResult<Vec<i64>> {
    let kinds = batch.columns().get(column).and_then(|kinds| kinds.as_primitive_opt::<Int8Type>());
    let kinds = kinds.ok_or_else(|| missing_row_kind("a changelog source"))?;
    Ok(kinds.values().iter().map(|kind| if *kind == DELETE { MIN_WATERMARK } else { i64::MAX }).collect())
}

/// Converts timestamps to milliseconds, one per row. NULL becomes the minimum.
fn to_millis(array: &ArrayRef, rows: usize) -> OperatorResult<Cow<'_, [i64]>> {
    let not_timestamp =
        || OperatorError::fatal(format!("a watermark must be a timestamp, not {}", array.data_type()));
    let values = timestamp_millis(array.as_ref()).ok_or_else(not_timestamp)?;
    if values.len() == rows && array.null_count() == 0 {
        return Ok(values);
    }
    let value = |row: usize| if array.is_null(row) { MIN_WATERMARK } else { values[row] };
    // A constant expression yields a single value, which applies to all rows.
    Ok(if values.len() == rows { (0..rows).map(value).collect() } else { vec![value(0); rows].into() })
}

/// The watermark after the rows that have been read so far.
pub struct WatermarkTracker {
    pub watermark: Timestamp,
    pub interval_ms: i64,
    pub event_time_use: EventTimeUse,
}

impl WatermarkTracker {
    /// The reader's watermark before each row of the next batch, given the watermark expression of each row.
    fn watermarks_before_rows(
        &self,
        watermarks: &[i64],
        reader_bounds: &RangeInclusive<Timestamp>,
    ) -> Vec<Timestamp> {
        let mut watermark = self.watermark;
        let mut preceding = Vec::with_capacity(watermarks.len());
        for next in watermarks {
            preceding.push(watermark.clamp(*reader_bounds.start(), *reader_bounds.end()));
            if next.saturating_sub(watermark) > self.interval_ms {
                watermark = *next;
            }
        }
        preceding
    }

    /// Makes each advance of at most `interval_ms` trail its row by [`SESSION_LAG_MS`]. Otherwise, a watermark
    /// without delay would have to precede every row of dense, ascending input. Flink emits such small advances on
    /// a timer, so its results do not depend on them either.
    pub fn trail_rows(&self, watermarks: &mut [i64], times: &[i64], interval_ms: i64) {
        let mut watermark = self.watermark;
        for (next, time) in watermarks.iter_mut().zip(times) {
            if next.saturating_sub(watermark) <= interval_ms && *next <= *time {
                *next = (*next).min(time.saturating_sub(SESSION_LAG_MS));
            }
            watermark = watermark.max(*next);
        }
    }

    /// Advances over a batch, and emits a watermark every [`EventTimeUse::STEP_ROWS`] rows. `emitted` is the
    /// last emitted watermark. `rows_in_step` counts the rows since then.
    pub fn advance_in_steps(
        &mut self,
        mut watermarks: &[i64],
        rows_in_step: &mut usize,
        emitted: &mut Timestamp,
        cuts: &mut Vec<WatermarkCut>,
    ) {
        let rows = watermarks.len();
        while let Some((step, rest)) = watermarks.split_at_checked(EventTimeUse::STEP_ROWS - *rows_in_step) {
            self.advance(step, None, cuts);
            (*rows_in_step, *emitted, watermarks) = (0, self.watermark, rest);
            if !rest.is_empty() {
                cuts.push(WatermarkCut { row: rows - rest.len(), watermark: *emitted });
            }
        }
        self.advance(watermarks, None, cuts);
        *rows_in_step += watermarks.len();
    }

    /// Advances over a batch, given the watermark expression and the event time of each row. If a row's
    /// result depends on a watermark that has not been emitted yet, the batch is cut before that row.
    pub fn advance(&mut self, watermarks: &[i64], times: Option<&[i64]>, cuts: &mut Vec<WatermarkCut>) {
        let mut watermark = self.watermark;
        let interval_ms = self.interval_ms;
        let mut next_cut_watermark = self.event_time_use.next_significant_watermark(watermark);
        match (self.event_time_use.max_lead_ms(), times) {
            (Some(max_lead_ms), Some(times)) => {
                for (row, (next, time)) in watermarks.iter().zip(times).enumerate() {
                    if watermark >= next_cut_watermark && *time <= watermark.saturating_add(max_lead_ms) {
                        cuts.push(WatermarkCut { row, watermark });
                        next_cut_watermark = self.event_time_use.next_significant_watermark(watermark);
                    }
                    if next.saturating_sub(watermark) > interval_ms {
                        watermark = *next;
                    }
                }
            }
            _ => {
                for (row, next) in watermarks.iter().enumerate() {
                    if watermark >= next_cut_watermark {
                        cuts.push(WatermarkCut { row, watermark });
                        next_cut_watermark = self.event_time_use.next_significant_watermark(watermark);
                    }
                    if next.saturating_sub(watermark) > interval_ms {
                        watermark = *next;
                    }
                }
            }
        }
        self.watermark = watermark;
    }
}
