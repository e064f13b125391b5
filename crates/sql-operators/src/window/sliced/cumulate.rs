//! Fires CUMULATE windows, and chooses the stored names of their panes so that a step needs no full
//! checkpoint.
//!
//! Each step merges slices into the running pane of their window, and advances that pane's id. The delta of
//! an incremental checkpoint can neither delete nor rename a pane, so rows are stored under *relative* names,
//! which a restore resolves by the watermark. For a window that starts at 0 and has steps of 5:
//!
//! ```text
//! stored name                id at watermark 4   id at watermark 9
//! [RELATIVE_SLICE, 5, 10]    [SLICE, 5, 0]       none: the step that ends at 10 has merged it
//! [RELATIVE_RUNNING, 0, 0]   [RUNNING, 0, 5]     [RUNNING, 0, 10]
//! ```
//!
//! After a rescale, a running pane can be ahead of the subtask's watermark. It is then stored under its id,
//! as all panes are while deltas are restricted to the format of earlier releases. Advancing such a pane
//! makes the next checkpoint a full one.
//!
//! Invariant: at the subtask's watermark, a relative name resolves to the id of its pane, or to none if the
//! pane was dropped.

use arrow::array::RecordBatch;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::operator::Output;
use streamkeeper_dataflow::time::Timestamp;

use super::{Assigner, RUNNING_PANE, SLICE_PANE, SlicedAggregate, merge};
use crate::keyed::{PaneId, TieredState};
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

    /// The stored name of a pane that is created at `watermark`.
    pub(super) fn stored_name(&self, id: PaneId, watermark: Timestamp) -> PaneId {
        // The local phase, which has no metrics, does not use relative names: it emits its panes under their
        // ids.
        let has_relative_names = self.metrics.is_some() && !self.panes.has_restricted_deltas();
        match (self.steps(), id) {
            (Some(steps), [SLICE_PANE, start, _]) if has_relative_names => {
                [RELATIVE_SLICE, start, steps.next_end(start, watermark)]
            }
            (Some(_), [RUNNING_PANE, start, _]) if has_relative_names => [RELATIVE_RUNNING, start, 0],
            _ => id,
        }
    }

    /// Like [`Self::stored_name`], for a pane that may be ahead of the watermark.
    pub(super) fn restored_name(&self, id: PaneId, watermark: Timestamp) -> PaneId {
        let name = self.stored_name(id, watermark);
        let is_valid = name == id
            || self.steps().is_some_and(|steps| steps.resolve_pane_id(name, watermark) == Some(id));
        if is_valid { name } else { id }
    }

    /// Changes the name under which a pane is stored. Spilled rows contain the name, so they are rewritten.
    fn rename(&mut self, mut pane: TieredState<Pane>, name: PaneId) -> OperatorResult<TieredState<Pane>> {
        if pane.state.name == name {
            return Ok(pane);
        }

        self.panes.force_full_checkpoint();
        if pane.is_in_memory() {
            pane.state.name = name;
            return Ok(pane);
        }
        let mut renamed = self.panes.new_pane(Pane::new(&self.config, name))?;
        merge(&mut renamed, &pane)?;
        Ok(renamed)
    }

    /// Corrects the stored names after a rescale or a reset of event time, which may have set back the watermark.
    pub(super) fn rename_outdated_panes(&mut self) -> OperatorResult<()> {
        for (id, pane) in std::mem::take(&mut self.panes.by_id) {
            let pane = self.rename(pane, self.restored_name(id, self.watermark))?;
            self.panes.by_id.insert(id, pane);
        }
        Ok(())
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
            let name = self.stored_name(id, watermark);
            let mut running = match self.panes.by_id.remove(&[RUNNING_PANE, start, end - slices.step_ms]) {
                Some(running) => self.rename(running, name)?,
                None => self.panes.new_pane(Pane::new(&self.config, name))?,
            };
            while let Some(slice_id) =
                self.first_pane(SLICE_PANE).filter(|[_, slice_start, _]| *slice_start < end)
                && let Some(slice) = self.panes.by_id.remove(&slice_id)
            {
                debug_assert!([slice_id, [RELATIVE_SLICE, slice_id[1], end]].contains(&slice.state.name));
                merge(&mut running, &slice)?;
            }

            self.emit_window(&running, (start, end), clock, out)?;
            // Merge with the pane that has this id, which may exist after restoring from subtasks with
            // different watermarks.
            if end < start + slices.size_ms
                && let Some(restored) = self.panes.by_id.insert(id, running)
            {
                self.panes.force_full_checkpoint();
                self.panes.update(id, || Pane::new(&self.config, name), |pane| merge(pane, &restored))?;
            }
        }
        Ok(())
    }
}
