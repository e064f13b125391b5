//! Window aggregation by slicing: each row is aggregated into one slice, and slices are merged when a window
//! fires.
//!
//! For example, `SUM(v)` of one key over a HOP with size 10 and slide 5 uses slices of length 5:
//!
//! ```text
//! input           slice [0, 5)   slice [5, 10)   output
//! t=1, v=2        2
//! t=7, v=4        2              4
//! watermark 4     2              4               window [-5, 5): 2
//! t=3, v=1        3              4
//! watermark 9     dropped        4               window [0, 10): 7
//! t=2, v=8                       4               none: the row is late
//! watermark 14                   dropped         window [5, 15): 4
//! ```
//!
//! The row at `t=3` misses its first window, but counts in its second. A row is dropped as late only when all
//! of its windows have fired.
//!
//! A TUMBLE window is a single slice. CUMULATE merges each slice into a running pane, which it emits at every
//! step. A HOP with many slices per window is maintained incrementally by a [`SlidingWindow`]. Rows that
//! already carry their window bounds (*attached* windows) are aggregated in one pane per window.
//!
//! Invariant: a slice is retained until its last window has fired. No window fires twice: the fired windows
//! are exactly those whose last millisecond, `end - 1`, the watermark has reached.
//!
//! - [`cumulate`]: fires CUMULATE windows; [`restore`]: restores panes from a checkpoint

mod cumulate;
mod restore;

use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray, RecordBatch};
use arrow::datatypes::Int64Type;
use hashbrown::HashMap;
use streamkeeper_dataflow::api::operator::{Operator, OperatorContext, Output};
use streamkeeper_dataflow::backend::store::{CapturedState, KeyedShare, KeyedStore};
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::time::{MIN_WATERMARK, Timestamp};
use streamkeeper_dataflow::data::batch::Batch;
use streamkeeper_dataflow::data::key_group::KeptKeyGroups;
use streamkeeper_dataflow::monitoring::metrics::TaskMetrics;
use streamkeeper_dataflow::snapshot::state::{RestoredState, SnapshotFn};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::integer_columns::widen;
use streamkeeper_sql_expr::spec::{WindowAggregateSpec, WindowInput};

use super::assign::{LocalClock, Slices};
use super::pane::{GROUPS_INPUT, OUTPUT_ROWS, Pane, PaneConfig, ROWS_INPUT, holds_partial_aggregates};
use super::sliding::{MIN_SLIDING_SLICES, SlidingWindow, is_cacheable};
use crate::account::{Footprint, SqlOperator};
use crate::keyed::{KeyedStorage, PaneId, Panes, TieredState};

/// The pane kind of a slice. Its id is `[SLICE_PANE, start, 0]`.
const SLICE_PANE: i64 = 0;
/// The pane kind of a running CUMULATE aggregate. Its id is `[RUNNING_PANE, start, last fired end]`.
const RUNNING_PANE: i64 = 1;
/// The pane kind of an attached window. Its id is `[WINDOW_PANE, end, start]`.
const WINDOW_PANE: i64 = 2;

/// How rows are assigned to windows.
enum Assigner {
    Time { slices: Slices, clock: LocalClock, name: String },
    Attached(LocalClock),
}

/// Window aggregation by TUMBLE, HOP, CUMULATE or windows that the rows carry.
pub(super) struct SlicedAggregate {
    share: KeyedShare,
    config: Arc<PaneConfig>,
    assigner: Assigner,
    /// The open panes, ordered by kind and then by time.
    panes: Panes<Pane>,
    /// The HOP window that fired last, if the next one can be derived from it.
    sliding: Option<SlidingWindow>,
    /// The end of the HOP window that fired last.
    last_fired_end: i64,
    watermark: Timestamp,
    /// The metrics that count late rows. `None` in the local phase, which leaves late rows to the global
    /// phase.
    metrics: Option<Arc<TaskMetrics>>,
}

impl SlicedAggregate {
    pub(super) fn new(spec: &WindowAggregateSpec) -> OperatorResult<Self> {
        let (assigner, time) = match &spec.window {
            WindowInput::TimeColumn { column, time_zone, kind } => {
                let clock = LocalClock::new(time_zone.as_deref())?;
                let name = spec.input[*column].name.clone();
                (Assigner::Time { slices: Slices::new(*kind)?, clock, name }, vec![*column])
            }
            WindowInput::Attached { start, end } => {
                (Assigner::Attached(LocalClock::default()), vec![*start, *end])
            }
        };

        Ok(Self {
            share: KeyedShare::default(),
            config: Arc::new(PaneConfig::new(spec, &time)?),
            assigner,
            panes: Panes::default(),
            sliding: None,
            last_fired_end: i64::MIN,
            watermark: MIN_WATERMARK,
            metrics: None,
        })
    }

    /// Sets the time zone of the windows that the rows carry.
    pub(super) fn with_attached_clock(mut self, clock: LocalClock) -> Self {
        if let Assigner::Attached(attached) = &mut self.assigner {
            *attached = clock;
        }
        self
    }

    /// The first pane of a kind.
    fn first_pane(&self, kind: i64) -> Option<PaneId> {
        self.panes
            .by_id
            .range([kind, i64::MIN, i64::MIN]..)
            .next()
            .map(|(name, _)| *name)
            .filter(|id| id[0] == kind)
    }

    /// Whether a window with rows fires at this watermark.
    pub(super) fn has_due_window(&self, watermark: Timestamp) -> bool {
        let first = self.panes.by_id.first_key_value();
        first.is_some_and(|([_, first, _], _)| match &self.assigner {
            Assigner::Time { slices, .. } => self.fires_at(slices.first_end(*first)) <= watermark,
            Assigner::Attached(_) => self.fires_at(*first) <= watermark,
        })
    }

    /// The memory usage of all panes.
    pub(super) fn memory_bytes(&self) -> usize {
        self.panes.by_id.values().map(|pane| pane.state.bytes(0)).sum()
    }

    /// Emits all panes as state rows, and drops them.
    pub(super) fn take_groups(&mut self, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        for pane in std::mem::take(&mut self.panes.by_id).into_values() {
            pane.read_all_rows(|rows| {
                let starts = (0..rows.num_rows()).step_by(OUTPUT_ROWS);
                starts
                    .map(|at| rows.slice(at, OUTPUT_ROWS.min(rows.num_rows() - at)))
                    .try_for_each(|rows| out.emit(rows))
            })?;
        }
        Ok(())
    }

    /// Adds input rows or partial aggregates to a pane. They are dropped as late if the pane's last window
    /// has fired.
    fn add_to_pane(&mut self, id: PaneId, input: usize, rows: RecordBatch) -> OperatorResult<()> {
        if let Some(metrics) = &self.metrics
            && self.fires_at(self.last_end(id)) <= self.watermark
        {
            metrics.num_late_records_dropped.add(rows.num_rows() as u64);
            return Ok(());
        }

        if let Some(sliding) = &mut self.sliding {
            sliding.invalidate(id[1]);
        }
        self.panes.update(id, || Pane::new(&self.config, id), |pane| pane.accumulate(input, rows))
    }

    pub(super) fn add(&mut self, batch: &RecordBatch) -> OperatorResult<()> {
        if batch.num_rows() == 0 {
            return Ok(());
        }

        let batch = batch.project(&self.config.needed_columns)?;
        let pane_ids = match &self.assigner {
            Assigner::Time { slices, clock, name } => {
                let mut times = clock.local_times(batch.column(0), name)?;
                let mut min_time = times[0];
                let mut max_time = times[0];
                for time in &times {
                    min_time = min_time.min(*time);
                    max_time = max_time.max(*time);
                }

                let first = slices.slice_start(min_time);
                if max_time < slices.first_end(first) {
                    return self.add_to_pane([SLICE_PANE, first, 0], ROWS_INPUT, batch);
                }
                times.iter_mut().for_each(|time| *time = slices.slice_start(*time));
                times.into_iter().map(|start| [SLICE_PANE, start, 0]).collect::<Vec<_>>()
            }
            Assigner::Attached(_) => {
                let column = |array: &ArrayRef| {
                    let values =
                        if array.null_count() > 0 { None } else { widen(array).map(|v| v.into_owned()) };
                    values.ok_or_else(|| {
                        OperatorError::fatal("a window column must contain a non-NULL timestamp in every row")
                    })
                };
                let starts = column(batch.column(0))?;
                let ends = column(batch.column(1))?;
                ends.into_iter().zip(starts).map(|(end, start)| [WINDOW_PANE, end, start]).collect()
            }
        };

        let mut pane_indices: HashMap<PaneId, u32, foldhash::fast::RandomState> = HashMap::default();
        let mut distinct_ids = Vec::new();
        let mut targets = Vec::with_capacity(pane_ids.len());
        for id in pane_ids {
            if let (Some(target), Some(last)) = (targets.last().copied(), distinct_ids.last())
                && *last == id
                && target as usize + 1 == distinct_ids.len()
            {
                targets.push(target);
                continue;
            }
            targets.push(*pane_indices.entry(id).or_insert_with(|| {
                distinct_ids.push(id);
                distinct_ids.len() as u32 - 1
            }));
        }

        for (id, part) in distinct_ids.iter().zip(batch.partition(&targets, distinct_ids.len())) {
            if let Some(part) = part {
                self.add_to_pane(*id, ROWS_INPUT, part)?;
            }
        }
        Ok(())
    }

    /// The end of the last window that contains a slice, or the end of an attached window.
    fn last_end(&self, [_, time, _]: PaneId) -> i64 {
        match &self.assigner {
            Assigner::Time { slices, .. } => slices.last_end(time),
            Assigner::Attached(_) => time,
        }
    }

    fn fires_at(&self, end: i64) -> Timestamp {
        match &self.assigner {
            Assigner::Time { clock, .. } | Assigner::Attached(clock) => clock.fires_at(end),
        }
    }

    /// Emits the results of the window `[start, end)` from its pane, including spilled groups.
    fn emit_window(
        &self,
        pane: &TieredState<Pane>,
        window: (i64, i64),
        clock: LocalClock,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        pane.state.results(window, clock, out)?;
        let mut part = Pane::new(&self.config, pane.state.name);
        pane.read_spilled_rows(|rows| {
            part.clear()?;
            part.add(0, rows)?;
            part.results(window, clock, out)
        })
    }

    fn fire_attached(
        &mut self,
        clock: LocalClock,
        watermark: Timestamp,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        while let Some(name) =
            self.first_pane(WINDOW_PANE).filter(|[_, end, _]| clock.fires_at(*end) <= watermark)
        {
            let Some(pane) = self.panes.by_id.remove(&name) else { break };
            self.emit_window(&pane, (name[2], name[1]), clock, out)?;
        }
        Ok(())
    }

    /// Fires the HOP windows that are due. TUMBLE is handled as a HOP with one slice per window.
    fn fire_hop(
        &mut self,
        slices: Slices,
        clock: LocalClock,
        watermark: Timestamp,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        while let Some(name) = self.first_pane(SLICE_PANE) {
            let first = name[1];
            let mut end = slices.first_end(first).max(self.last_fired_end.saturating_add(slices.step_ms));
            while clock.fires_at(end) <= self.watermark {
                end += slices.step_ms;
            }
            if clock.fires_at(end) > watermark {
                break;
            }

            self.last_fired_end = end;
            let start = slices.window_start(end);
            let is_last_window = slices.last_end(first) <= end;
            if slices.size_ms / slices.step_ms >= MIN_SLIDING_SLICES
                && self.slide((start, end), clock, out)?
            {
                if is_last_window {
                    self.panes.by_id.remove(&name);
                }
                continue;
            }

            // If no later window needs the first slice, the others are merged into it in place.
            let first = if is_last_window { self.panes.by_id.remove(&name) } else { None };
            let mut merged = match first {
                Some(first) => first,
                None => self.panes.new_pane(Pane::new(&self.config, name))?,
            };
            for (_, pane) in
                self.panes.by_id.range([SLICE_PANE, start, i64::MIN]..[SLICE_PANE, end, i64::MIN])
            {
                merge(&mut merged, pane)?;
            }
            self.emit_window(&merged, (start, end), clock, out)?;
        }

        if self.panes.by_id.is_empty() {
            self.sliding = None;
        }
        Ok(())
    }

    /// Emits a HOP window incrementally. Returns `false` if its slices are spilled or memory is insufficient.
    fn slide(
        &mut self,
        (start, end): (i64, i64),
        clock: LocalClock,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<bool> {
        let slices_from =
            |time: i64| self.panes.by_id.range([SLICE_PANE, time, i64::MIN]..[SLICE_PANE, end, i64::MIN]);
        let window = match (self.sliding.take().filter(SlidingWindow::fits_in_memory), self.panes.share()) {
            (None, Some(share)) => SlidingWindow::new(
                &self.config,
                share,
                slices_from(start).map(|(_, pane)| pane.state.bytes(0)).sum(),
            )?,
            (window, _) => window,
        };
        let Some(mut window) = window else { return Ok(false) };

        let (changed, first_new) = window.slide_to(start)?;
        let changed =
            changed.into_iter().filter_map(|time| self.panes.by_id.get_key_value(&[SLICE_PANE, time, 0]));
        let entering: Vec<_> = changed.chain(slices_from(first_new)).collect();
        if !entering.iter().all(|(_, pane)| is_cacheable(pane)) {
            return Ok(false);
        }

        entering.into_iter().try_for_each(|(name, pane)| window.put_slice(name[1], &pane.state))?;
        window.emit((start, end), clock, out)?;
        self.sliding = Some(window);
        Ok(true)
    }

    /// Frees memory under pressure, dropping the sliding window before spilling panes.
    fn make_room(&mut self) -> OperatorResult<()> {
        self.sliding.take_if(|window| !window.fits_in_memory());
        self.panes.make_room()
    }
}

/// Merges the groups of `other` into `pane`.
fn merge(pane: &mut TieredState<Pane>, other: &TieredState<Pane>) -> OperatorResult<()> {
    other.read_all_rows(|rows| pane.accumulate(GROUPS_INPUT, rows))
}

/// Splits state rows into consecutive runs with the same pane id.
fn split_by_pane(rows: &RecordBatch) -> Vec<(PaneId, RecordBatch)> {
    let numbers = [0, 1, 2].map(|at| rows.column(at).as_primitive::<Int64Type>().values());
    let name = |row: usize| numbers.map(|numbers| numbers[row]);
    let mut parts = Vec::new();
    let mut start = 0;
    while start < rows.num_rows() {
        let next = (start + 1..rows.num_rows()).find(|row| name(*row) != name(start));
        let end = next.unwrap_or(rows.num_rows());
        parts.push((name(start), rows.slice(start, end - start)));
        start = end;
    }
    parts
}

impl KeyedStore for SlicedAggregate {
    fn share(&mut self) -> &mut KeyedShare {
        &mut self.share
    }

    fn restore(&mut self, restored: &RestoredState) -> OperatorResult<()> {
        (self.sliding, self.last_fired_end) = (None, i64::MIN);
        self.restore_panes(restored)
    }

    fn retain(&mut self, key_groups: &KeptKeyGroups) -> OperatorResult<()> {
        self.panes.by_id.values_mut().try_for_each(|pane| pane.retain(key_groups))?;
        self.panes.by_id.retain(|_, pane| !pane.state.table().is_empty() || !pane.is_in_memory());
        Ok(())
    }

    fn capture(&mut self) -> OperatorResult<Vec<CapturedState>> {
        self.make_room()?;
        self.panes.capture()
    }

    fn watermark(&mut self) -> Option<&mut Timestamp> {
        Some(&mut self.watermark)
    }
}

impl SqlOperator for SlicedAggregate {
    fn footprint(&self) -> Footprint<'_> {
        Footprint::managed(self.panes.share())
    }
}

impl Operator<RecordBatch, RecordBatch> for SlicedAggregate {
    fn open(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        self.metrics = Some(Arc::clone(&context.metrics));
        self.panes.set_context(context);
        KeyedShare::open(self, context)?;
        self.restore_runs(context)
    }

    fn reassign(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        self.metrics = Some(Arc::clone(&context.metrics));
        self.panes.set_context(context);
        KeyedShare::reassign(self, context)?;
        self.restore_runs(context)
    }

    fn on_batch(
        &mut self,
        _input: usize,
        batch: RecordBatch,
        _out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        // Accept both raw rows and partial aggregates, because a rescale can add or remove the local phase
        // and still reuse this operator.
        if holds_partial_aggregates(&batch) {
            split_by_pane(&batch)
                .into_iter()
                .try_for_each(|(name, groups)| self.add_to_pane(name, GROUPS_INPUT, groups))?;
        } else {
            self.add(&batch)?;
        }
        self.panes.advance_backlog(batch.num_rows())?;
        self.make_room()
    }

    fn on_watermark(
        &mut self,
        watermark: Timestamp,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<Timestamp> {
        if watermark <= self.watermark {
            return Ok(watermark);
        }

        match (self.steps(), &self.assigner) {
            (Some(steps), _) => self.fire_cumulate(steps, watermark, out)?,
            (None, Assigner::Time { slices, clock, .. }) => self.fire_hop(*slices, *clock, watermark, out)?,
            (None, Assigner::Attached(clock)) => self.fire_attached(*clock, watermark, out)?,
        }

        self.watermark = watermark;
        self.make_room()?;
        Ok(watermark)
    }

    fn builds_on(&mut self, _checkpoint: CheckpointId) {
        self.panes.may_list_runs = true;
    }

    fn snapshot(&mut self, _checkpoint: CheckpointId) -> OperatorResult<Option<SnapshotFn>> {
        KeyedShare::snapshot(self)
    }
}
