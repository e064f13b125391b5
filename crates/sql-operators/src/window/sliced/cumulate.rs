//! Fires CUMULATE windows. Each step merges slices into the running pane of their window, and advances that
//! pane's id.
//!
//! The deltas of release 0.2.0 could neither delete nor rename a pane, so that release stored rows under
//! *relative* names, which a restore resolves by the watermark. For a window that starts at 0 and has steps of 5:
//!
//! ```text
//! stored name                id at watermark 4   id at watermark 9
//! [RELATIVE_SLICE, 5, 10]    [SLICE, 5, 0]       none: the step that ends at 10 has merged it
//! [RELATIVE_RUNNING, 0, 0]   [RUNNING, 0, 5]     [RUNNING, 0, 10]
//! ```

use arrow::array::RecordBatch;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::Output;
use streamkeeper_dataflow::base::time::Timestamp;

use super::{Assigner, RUNNING_PANE, SLICE_PANE, SlicedAggregate, merge};
use crate::keyed::PaneId;
use crate::window::assign::{LocalClock, Slices};
use crate::window::pane::Pane;

/// The stored kind of a slice, in `[RELATIVE_SLICE, start, end of the step that merges it]`. A late row
/// creates its slice again, under another name.
pub(super) const RELATIVE_SLICE: i64 = 3;
/// The stored kind of a running pane that has fired all steps up to the watermark, in
/// `[RELATIVE_RUNNING, start, 0]`.
pub(super) const RELATIVE_RUNNING: i64 = 4;

/// The steps of CUMULATE windows.
#[derive(Clone, Copy)]
pub(super) struct CumulateSteps {
    slices: Slices,
    clock: LocalClock,
}

impl CumulateSteps {
    /// The end of the first step that contains a slice and has not fired at `watermark`. If all steps have
    /// fired, returns the end of one step beyond the last.
    fn next_end(self, slice_start: i64, watermark: Timestamp) -> i64 {
        let step_ms = self.slices.step_ms;
        let first_end = self.slices.first_end(slice_start);
        if self.clock.fires_at(first_end) > watermark {
            return first_end;
        }

        // A binary search for the number of steps that have fired.
        let mut low = 1;
        let mut high = (self.slices.last_end(slice_start) - slice_start) / step_ms;
        while low < high {
            let middle = low.midpoint(high);
            if self.clock.fires_at(first_end + middle * step_ms) <= watermark {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        first_end.saturating_add(low * step_ms)
    }

    /// The id of the pane that has this relative name at `watermark`, or `None` if it was dropped by then.
    pub(super) fn resolve_pane_id(self, [kind, start, end]: PaneId, watermark: Timestamp) -> Option<PaneId> {
        if kind == RELATIVE_SLICE {
            return (self.clock.fires_at(end) > watermark).then_some([SLICE_PANE, start, 0]);
        }

        let next_end = self.next_end(start, watermark);
        (next_end <= self.slices.last_end(start)).then_some([
            RUNNING_PANE,
            start,
            next_end - self.slices.step_ms,
        ])
    }
}

impl SlicedAggregate {
    /// The steps of the windows, or `None` unless they are CUMULATE windows.
    pub(super) fn steps(&self) -> Option<CumulateSteps> {
        match self.assigner {
            Assigner::Time { slices, clock, .. } if slices.cumulate => Some(CumulateSteps { slices, clock }),
            _ => None,
        }
    }

    /// The bounds of the next window that has rows.
    fn next_window(&self, steps: CumulateSteps) -> Option<(i64, i64)> {
        let from_slices = self.first_pane(SLICE_PANE).map(|[_, first, _]| {
            let end = steps.next_end(first, self.watermark);
            (steps.slices.window_start(end), end)
        });
        let from_running =
            self.first_pane(RUNNING_PANE).map(|[_, start, end]| (start, end + steps.slices.step_ms));
        [from_slices, from_running].into_iter().flatten().min()
    }

    /// Fires the windows that are due.
    pub(super) fn fire_cumulate(
        &mut self,
        steps: CumulateSteps,
        watermark: Timestamp,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let CumulateSteps { slices, clock } = steps;
        while let Some((start, end)) = self.next_window(steps)
            && clock.fires_at(end) <= watermark
        {
            let id = [RUNNING_PANE, start, end];
            let mut running = match self.panes.by_id.remove(&[RUNNING_PANE, start, end - slices.step_ms]) {
                Some(running) => running,
                None => self.panes.new_pane(Pane::new(&self.config, id))?,
            };
            running.state.name = id;
            while let Some(slice_id) =
                self.first_pane(SLICE_PANE).filter(|[_, slice_start, _]| *slice_start < end)
                && let Some(slice) = self.panes.by_id.remove(&slice_id)
            {
                merge(&mut running, &slice)?;
            }

            self.emit_window(&running, (start, end), clock, out)?;
            // Merge with the pane that has this id, which may exist after restoring from subtasks with
            // different watermarks.
            if end < start + slices.size_ms
                && let Some(restored) = self.panes.by_id.insert(id, running)
            {
                self.panes.update(id, || Pane::new(&self.config, id), |pane| merge(pane, &restored))?;
            }
        }
        Ok(())
    }
}
