//! Tracks the open windows of operators that buffer rows until a window closes, such as window joins and
//! window Top-N.
//!
//! Invariant: a window stays open until the watermark reaches `window_end - 1`. It then fires once, in order
//! of window end. Rows that arrive for it later are dropped and counted as late.

use std::collections::BTreeMap;

use arrow::array::RecordBatch;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::backend::store::CapturedState;
use streamkeeper_dataflow::base::time::{MIN_WATERMARK, Timestamp};
use streamkeeper_dataflow::data::batch::Batch;

use super::join::{EventTime, millis};
use super::keyed::AppendedRows;
use super::window_rows::{WindowRows, WindowSpillContext};

/// The open windows, each with its buffered state.
pub(crate) struct OpenWindows<W> {
    event_time: EventTime,
    /// The windows, keyed by their end in local time.
    windows: BTreeMap<i64, W>,
    /// The highest watermark so far.
    pub(crate) watermark: Timestamp,
}

impl<W> Default for OpenWindows<W> {
    fn default() -> Self {
        Self { event_time: EventTime::default(), windows: BTreeMap::new(), watermark: MIN_WATERMARK }
    }
}

impl OpenWindows<WindowRows> {
    /// Tries to [defer](AppendedRows::adopt) all rows. An empty window then marks when they are first needed.
    pub(crate) fn adopt(
        &mut self,
        context: &OperatorContext,
        spill_context: &WindowSpillContext,
        appended: &mut AppendedRows,
    ) -> OperatorResult<bool> {
        appended.first_window_end = self.first_end();
        if !appended.adopt(context, spill_context.buffered_states(), spill_context.share(), self.watermark)? {
            return Ok(false);
        }
        self.windows.clear();
        self.windows.extend(appended.first_window_end.map(|end| (end, spill_context.new_window())));
        Ok(true)
    }

    /// Captures the rows of all windows for a checkpoint.
    pub(crate) fn capture(
        &mut self,
        spill_context: &WindowSpillContext,
        appended: &mut AppendedRows,
    ) -> OperatorResult<Vec<CapturedState>> {
        self.make_room(spill_context)?;
        appended.first_window_end = self.first_end();
        spill_context.capture_rows(self.iter(), appended)
    }

    /// Asks all windows to spill under memory pressure. Otherwise, idle windows would never free their
    /// memory.
    pub(crate) fn make_room(&mut self, spill_context: &WindowSpillContext) -> OperatorResult<()> {
        if !spill_context.is_full() {
            return Ok(());
        }
        self.windows.values_mut().try_for_each(|window| window.make_room(spill_context))
    }
}

impl<W> OpenWindows<W> {
    /// Creates an empty set. `time_zone` is the IANA time zone of the window ends, if they have one.
    pub(crate) fn new(time_zone: Option<&str>) -> OperatorResult<Self> {
        Ok(Self { event_time: EventTime::new(time_zone)?, ..Self::default() })
    }

    /// Retains the windows for which `keep` returns `true`. `keep` may also modify a window's state.
    pub(crate) fn retain(
        &mut self,
        mut keep: impl FnMut(&mut W) -> OperatorResult<bool>,
    ) -> OperatorResult<()> {
        for (end, mut window) in std::mem::take(&mut self.windows) {
            if keep(&mut window)? {
                self.windows.insert(end, window);
            }
        }
        Ok(())
    }

    /// The state of each open window, in order of window end.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &W> + Clone {
        self.windows.values()
    }

    /// Splits a batch by the column `window_end`, and passes each part to `add`. Missing windows are created
    /// by `new`. Returns the number of rows that are late by the operator's watermark or by
    /// `input_watermark`.
    pub(crate) fn add(
        &mut self,
        window_end: usize,
        input_watermark: Timestamp,
        batch: RecordBatch,
        new: impl Fn() -> W,
        mut add: impl FnMut(&mut W, RecordBatch) -> OperatorResult<()>,
    ) -> OperatorResult<u64> {
        let ends = millis(batch.column(window_end), "window_end")?;
        let Some(first) = ends.first() else { return Ok(0) };
        if ends.iter().all(|end| end == first) {
            return self.add_to(*first, input_watermark, batch, &new, &mut add);
        }

        let mut distinct: Vec<i64> = Vec::new();
        let mut targets = Vec::with_capacity(ends.len());
        for end in &ends {
            let index = distinct.iter().rposition(|d| d == end);
            targets.push(index.unwrap_or(distinct.len()) as u32);
            if index.is_none() {
                distinct.push(*end);
            }
        }

        let mut late = 0;
        for (end, part) in distinct.iter().zip(batch.partition(&targets, distinct.len())) {
            late += part.map_or(Ok(0), |part| self.add_to(*end, input_watermark, part, &new, &mut add))?;
        }
        Ok(late)
    }

    /// Passes `batch` to the window that ends at `end`, unless that window has closed. Returns the number of
    /// late rows.
    fn add_to(
        &mut self,
        end: i64,
        input_watermark: Timestamp,
        batch: RecordBatch,
        new: &impl Fn() -> W,
        add: &mut impl FnMut(&mut W, RecordBatch) -> OperatorResult<()>,
    ) -> OperatorResult<u64> {
        if self.closes_at(end) <= input_watermark.max(self.watermark) {
            return Ok(batch.num_rows() as u64);
        }
        add(self.windows.entry(end).or_insert_with(new), batch)?;
        Ok(0)
    }

    fn first_end(&self) -> Option<i64> {
        self.windows.keys().next().copied()
    }

    /// Whether advancing to `watermark` would close a window.
    pub(crate) fn closes_any(&self, watermark: Timestamp) -> bool {
        self.first_end().is_some_and(|end| self.closes_at(end) <= watermark.max(self.watermark))
    }

    /// Advances the watermark. [`OpenWindows::pop_closed`] then returns the windows that have closed.
    pub(crate) fn advance(&mut self, watermark: Timestamp) {
        self.watermark = self.watermark.max(watermark);
    }

    /// Removes and returns the earliest closed window.
    pub(crate) fn pop_closed(&mut self) -> Option<W> {
        let end = self.first_end()?;
        if self.closes_at(end) <= self.watermark { self.windows.remove(&end) } else { None }
    }

    fn closes_at(&self, end: i64) -> Timestamp {
        self.event_time.to_instant(end).saturating_sub(1)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use arrow::array::{ArrayRef, TimestampMillisecondArray};

    use super::*;

    fn window_end_batch(values: &[i64]) -> RecordBatch {
        let column: ArrayRef = Arc::new(TimestampMillisecondArray::from(values.to_vec()));
        RecordBatch::try_from_iter([("window_end", column)]).unwrap()
    }

    #[test]
    fn window_fires_once_at_its_last_millisecond_and_later_rows_are_late() {
        let mut windows = OpenWindows::<usize>::new(None).unwrap();
        let count = |window: &mut usize, rows: RecordBatch| {
            *window += rows.num_rows();
            Ok(())
        };
        assert_eq!(
            windows.add(0, MIN_WATERMARK, window_end_batch(&[20, 10, 20]), usize::default, count).unwrap(),
            0
        );

        windows.advance(8);
        assert_eq!(windows.pop_closed(), None);
        windows.advance(9);
        windows.advance(5);
        assert_eq!((windows.pop_closed(), windows.pop_closed()), (Some(1), None));

        assert_eq!(
            windows.add(0, MIN_WATERMARK, window_end_batch(&[10, 20, 10]), usize::default, count).unwrap(),
            2
        );
        assert_eq!(
            windows.add(0, 19, window_end_batch(&[20, 30]), usize::default, |_, _| Ok(())).unwrap(),
            1,
            "a row must be late by the watermark of its own input"
        );

        windows.advance(i64::MAX);
        assert_eq!((windows.pop_closed(), windows.pop_closed()), (Some(3), Some(0)));
    }
}
