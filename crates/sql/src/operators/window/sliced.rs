//! Window aggregation by slicing: each row is aggregated into one slice, and slices are merged when a window
//! fires.
//!
//! Invariant: a slice is retained until its last window has fired. No window fires twice: the fired windows
//! are exactly those whose end the watermark has reached.

use std::collections::BTreeMap;
use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray, RecordBatch};
use arrow::compute::filter_record_batch;
use arrow::datatypes::Int64Type;
use hashbrown::HashMap;
use streamkeeper_dataflow::batch::Batch;
use streamkeeper_dataflow::checkpoint::increment::IncrementHistory;
use streamkeeper_dataflow::element::CheckpointId;
use streamkeeper_dataflow::key_group::{KeptKeyGroups, KeySelector, key_group};
use streamkeeper_dataflow::metrics::TaskMetrics;
use streamkeeper_dataflow::operator::{Operator, OperatorContext, Output};
use streamkeeper_dataflow::state::{RestoredState, SnapshotFn};
use streamkeeper_dataflow::store::{CapturedState, KeyedShare, KeyedStore, watermarks};
use streamkeeper_dataflow::time::{MIN_WATERMARK, Timestamp};
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::assign::{LocalClock, Slices};
use super::pane::{GROUPS, OUTPUT_ROWS, Pane, PaneConfig, ROWS, STATE};
use super::sliding::{MIN_SLIDING_SLICES, SlidingWindow, is_cacheable};
use crate::integer_columns::widen;
use crate::operators::account::{Footprint, SqlOperator};
use crate::operators::join::captured;
use crate::operators::keyed::{KeyedLogic, PaneId, Panes, TieredState};
use crate::operators::keys::{HashKeys, key_columns};
use crate::plan::spec::{WindowAggregateSpec, WindowInput};

const SLICE: i64 = 0;
const RUNNING: i64 = 1;
const WINDOW: i64 = 2;

/// How rows are assigned to windows.
enum Assigner {
    Time { slices: Slices, clock: LocalClock, name: String },
    Attached(LocalClock),
}

/// Window aggregation by TUMBLE, HOP, CUMULATE or windows that the rows carry.
pub(super) struct SlicedAggregate {
    share: KeyedShare,
    kind: Arc<PaneConfig>,
    assigner: Assigner,
    /// By a kind and two times: slices by their start; the groups of a CUMULATE so far by the window's start and the end that fired last; attached windows by
    /// end and start.
    panes: Panes<Pane>,
    /// The HOP window that fired last, if the next one can be derived from it.
    sliding: Option<SlidingWindow>,
    /// The end of the HOP window that fired last.
    fired: i64,
    watermark: Timestamp,
    /// Counts rows that are late; `None`: whether they are is for others to say.
    metrics: Option<Arc<TaskMetrics>>,
    /// What comes in are groups of another [`SlicedAggregate`].
    of_groups: bool,
}

impl SlicedAggregate {
    pub(super) fn new(spec: &WindowAggregateSpec, of_groups: bool) -> OperatorResult<Self> {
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
            kind: Arc::new(PaneConfig::new(spec, &time)?),
            assigner,
            panes: Panes::default(),
            sliding: None,
            fired: i64::MIN,
            watermark: MIN_WATERMARK,
            metrics: None,
            of_groups,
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
    fn first(&self, kind: i64) -> Option<PaneId> {
        self.panes
            .all
            .range([kind, i64::MIN, i64::MIN]..)
            .next()
            .map(|(name, _)| *name)
            .filter(|of| of[0] == kind)
    }

    /// Whether a window with rows fires at this watermark.
    pub(super) fn due(&self, watermark: Timestamp) -> bool {
        let first = self.panes.all.first_key_value();
        first.is_some_and(|([_, first, _], _)| match &self.assigner {
            Assigner::Time { slices, .. } => self.fires_at(slices.first_end(*first)) <= watermark,
            Assigner::Attached(_) => self.fires_at(*first) <= watermark,
        })
    }

    /// The memory that the groups in all slices take.
    pub(super) fn bytes(&self) -> usize {
        self.panes.all.values().map(|pane| pane.state.bytes(0)).sum()
    }

    /// Hands out all slices as rows of state, and forgets them.
    pub(super) fn take_groups(&mut self, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        for pane in std::mem::take(&mut self.panes.all).into_values() {
            pane.read(|rows| {
                let starts = (0..rows.num_rows()).step_by(OUTPUT_ROWS);
                starts
                    .map(|at| rows.slice(at, OUTPUT_ROWS.min(rows.num_rows() - at)))
                    .try_for_each(|rows| out.emit(rows))
            })?;
        }
        Ok(())
    }

    /// Rows of a pane, or groups.
    fn hold(&mut self, name: PaneId, input: usize, rows: RecordBatch) -> OperatorResult<()> {
        let metrics = self.metrics.as_ref();
        if let Some(metrics) = metrics.filter(|_| self.fires_at(self.last_end(name)) <= self.watermark) {
            metrics.num_late_records_dropped.add(rows.num_rows() as u64);
            return Ok(());
        }
        if let Some(sliding) = &mut self.sliding {
            sliding.invalidate(name[1]);
        }
        // A pane gives no rows by itself.
        self.panes.update(
            name,
            || Pane::new(&self.kind, name),
            |pane| pane.on_batch(input, rows, &mut Vec::new()),
        )
    }

    /// Takes in groups of a checkpoint. With `watermarks`, those by key group at which it was taken, groups that were over by then are passed over.
    fn restore_groups(
        &mut self,
        rows: &RecordBatch,
        watermarks: &BTreeMap<u16, Timestamp>,
    ) -> OperatorResult<()> {
        for (name, mut rows) in by_pane(rows) {
            if !(SLICE..=WINDOW).contains(&name[0]) {
                let kind = name[0];
                return Err(OperatorError::fatal(format!("corrupt window state: unknown pane kind {kind}")));
            }
            let fires_at =
                if watermarks.is_empty() { Timestamp::MAX } else { self.fires_at(self.last_end(name)) };
            if watermarks.values().any(|watermark| fires_at <= *watermark) {
                let mut hashes = Vec::new();
                HashKeys::new(self.kind.state_keys.clone()).hash(&rows, &mut hashes)?;
                let is_open = |hash: &u64| {
                    let of_group = watermarks.get(&key_group(*hash, self.share.max_parallelism()));
                    Some(of_group.is_none_or(|watermark| fires_at > *watermark))
                };
                rows = filter_record_batch(&rows, &hashes.iter().map(is_open).collect())?;
            }
            if rows.num_rows() > 0 {
                self.panes.update(name, || Pane::new(&self.kind, name), |pane| pane.add(0, rows))?;
            }
        }
        self.panes.make_room()
    }

    /// Forgets the groups of which these are rows of state.
    fn forget_groups(&mut self, rows: &RecordBatch) -> OperatorResult<()> {
        for (name, rows) in by_pane(rows) {
            if let Some(pane) = self.panes.all.get_mut(&name) {
                pane.forget(&key_columns(&rows, &self.kind.state_keys)?)?;
            }
        }
        Ok(())
    }

    pub(super) fn add(&mut self, batch: &RecordBatch) -> OperatorResult<()> {
        if batch.num_rows() == 0 {
            return Ok(());
        }
        let batch = batch.project(&self.kind.needed)?;
        let names = match &self.assigner {
            Assigner::Time { slices, clock, name } => {
                let mut times = clock.local_times(batch.column(0), name)?;
                let (mut least, mut most) = (times[0], times[0]);
                for time in &times {
                    least = least.min(*time);
                    most = most.max(*time);
                }
                let first = slices.slice_start(least);
                if most < slices.first_end(first) {
                    return self.hold([SLICE, first, 0], ROWS, batch);
                }
                times.iter_mut().for_each(|time| *time = slices.slice_start(*time));
                times.into_iter().map(|start| [SLICE, start, 0]).collect::<Vec<_>>()
            }
            Assigner::Attached(_) => {
                let column = |array: &ArrayRef| {
                    let values =
                        if array.null_count() > 0 { None } else { widen(array).map(|v| v.into_owned()) };
                    values.ok_or_else(|| {
                        OperatorError::fatal("a window column must contain a non-NULL timestamp in every row")
                    })
                };
                let (starts, ends) = (column(batch.column(0))?, column(batch.column(1))?);
                ends.into_iter().zip(starts).map(|(end, start)| [WINDOW, end, start]).collect()
            }
        };
        let mut found: HashMap<PaneId, u32, foldhash::fast::RandomState> = HashMap::default();
        let mut order = Vec::new();
        let mut targets = Vec::with_capacity(names.len());
        for name in names {
            if let (Some(target), Some(last)) = (targets.last().copied(), order.last())
                && *last == name
                && target as usize + 1 == order.len()
            {
                targets.push(target);
                continue;
            }
            targets.push(*found.entry(name).or_insert_with(|| {
                order.push(name);
                order.len() as u32 - 1
            }));
        }
        for (name, part) in order.iter().zip(batch.partition(&targets, order.len())) {
            if let Some(part) = part {
                self.hold(*name, ROWS, part)?;
            }
        }
        Ok(())
    }

    /// End of the last window that needs a slice, or of an attached one.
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

    /// Gives the window `[start, end)`, whose groups are in this pane.
    fn give(
        &self,
        pane: &TieredState<Pane>,
        window: (i64, i64),
        clock: LocalClock,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        pane.state.results(window, clock, out)?;
        let mut part = Pane::new(&self.kind, pane.state.name);
        pane.read_disk(|rows| {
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
        while let Some(name) = self.first(WINDOW).filter(|[_, end, _]| clock.fires_at(*end) <= watermark) {
            let Some(pane) = self.panes.all.remove(&name) else { break };
            self.give(&pane, (name[2], name[1]), clock, out)?;
        }
        Ok(())
    }

    /// TUMBLE is HOP with windows of one slice.
    fn fire_hop(
        &mut self,
        slices: Slices,
        clock: LocalClock,
        watermark: Timestamp,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        while let Some(name) = self.first(SLICE) {
            let first = name[1];
            let mut end = slices.first_end(first).max(self.fired.saturating_add(slices.step_ms));
            while clock.fires_at(end) <= self.watermark {
                end += slices.step_ms;
            }
            if clock.fires_at(end) > watermark {
                break;
            }
            self.fired = end;
            let start = slices.window_start(end);
            let is_last = slices.last_end(first) <= end;
            if slices.size_ms / slices.step_ms >= MIN_SLIDING_SLICES
                && self.slide((start, end), clock, out)?
            {
                if is_last {
                    self.panes.all.remove(&name);
                }
                continue;
            }
            // The first slice is in no later window: the others go into it.
            let first = if is_last { self.panes.all.remove(&name) } else { None };
            let mut merged = match first {
                Some(first) => first,
                None => self.panes.new_pane(Pane::new(&self.kind, name))?,
            };
            for (_, pane) in self.panes.all.range([SLICE, start, i64::MIN]..[SLICE, end, i64::MIN]) {
                merge(&mut merged, pane)?;
            }
            self.give(&merged, (start, end), clock, out)?;
        }
        if self.panes.all.is_empty() {
            self.sliding = None;
        }
        Ok(())
    }

    /// Emits a HOP window incrementally. False: its slices are spilled, or memory has no room for that.
    fn slide(
        &mut self,
        (start, end): (i64, i64),
        clock: LocalClock,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<bool> {
        let slices_from = |time: i64| self.panes.all.range([SLICE, time, i64::MIN]..[SLICE, end, i64::MIN]);
        let window = match (self.sliding.take().filter(SlidingWindow::fits), self.panes.share()) {
            (None, Some(share)) => SlidingWindow::new(
                &self.kind,
                share,
                slices_from(start).map(|(_, pane)| pane.state.bytes(0)).sum(),
            )?,
            (window, _) => window,
        };
        let Some(mut window) = window else { return Ok(false) };
        let (changed, first_new) = window.begin(start)?;
        let changed = changed.into_iter().filter_map(|time| self.panes.all.get_key_value(&[SLICE, time, 0]));
        let entering: Vec<_> = changed.chain(slices_from(first_new)).collect();
        if !entering.iter().all(|(_, pane)| is_cacheable(pane)) {
            return Ok(false);
        }
        entering.into_iter().try_for_each(|(name, pane)| window.put(name[1], &pane.state))?;
        window.emit((start, end), clock, out)?;
        self.sliding = Some(window);
        Ok(true)
    }

    /// Frees memory if there is too little, first that of the sliding window.
    fn make_room(&mut self) -> OperatorResult<()> {
        self.sliding.take_if(|window| !window.fits());
        self.panes.make_room()
    }

    fn fire_cumulate(
        &mut self,
        slices: Slices,
        clock: LocalClock,
        watermark: Timestamp,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        loop {
            let of_slices = self.first(SLICE).map(|[_, first, _]| {
                let mut end = slices.first_end(first);
                while clock.fires_at(end) <= self.watermark {
                    end += slices.step_ms;
                }
                (slices.window_start(end), end)
            });
            let of_running = self.first(RUNNING).map(|[_, start, end]| (start, end + slices.step_ms));
            let Some((start, end)) = [of_slices, of_running].into_iter().flatten().min() else { break };
            if clock.fires_at(end) > watermark {
                break;
            }
            let name = [RUNNING, start, end];
            let mut pane = match self.panes.all.remove(&[RUNNING, start, end - slices.step_ms]) {
                Some(mut so_far) if so_far.is_in_memory() => {
                    so_far.state.name = name;
                    so_far
                }
                so_far => {
                    let mut pane = self.panes.new_pane(Pane::new(&self.kind, name))?;
                    so_far.iter().try_for_each(|so_far| merge(&mut pane, so_far))?;
                    pane
                }
            };
            while let Some(slice) = self.first(SLICE).filter(|[_, slice, _]| *slice < end) {
                self.panes.all.remove(&slice).iter().try_for_each(|slice| merge(&mut pane, slice))?;
            }
            self.give(&pane, (start, end), clock, out)?;
            if end < start + slices.size_ms {
                // Of subtasks that were not equally far, some may have been here before.
                if let Some(others) = self.panes.all.insert(name, pane) {
                    self.panes.update(name, || Pane::new(&self.kind, name), |pane| merge(pane, &others))?;
                }
            }
        }
        Ok(())
    }
}

/// Adds the groups of another pane.
fn merge(pane: &mut TieredState<Pane>, other: &TieredState<Pane>) -> OperatorResult<()> {
    other.read(|rows| pane.on_batch(GROUPS, rows, &mut Vec::new()))
}

/// Rows of state, pane after pane.
fn by_pane(rows: &RecordBatch) -> Vec<(PaneId, RecordBatch)> {
    let numbers = [0, 1, 2].map(|at| rows.column(at).as_primitive::<Int64Type>().values());
    let name = |row: usize| numbers.map(|numbers| numbers[row]);
    let (mut parts, mut start) = (Vec::new(), 0);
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
        (self.sliding, self.fired) = (None, i64::MIN);
        let kind = self.kind.clone();
        let is_layered = restored.layers().next().is_some();
        let watermarks = if is_layered { watermarks(restored)? } else { BTreeMap::new() };
        for (at, layer) in std::iter::once(restored).chain(restored.layers()).enumerate() {
            // What a layer has of a group, in one row or in several, takes the place of all that there was.
            if at > 0 {
                kind.layout.read(layer, STATE)?.try_for_each(|rows| self.forget_groups(&rows?))?;
            }
            for rows in kind.layout.read(layer, STATE)? {
                self.restore_groups(&rows?, &watermarks)?;
            }
        }
        Ok(())
    }

    fn retain(&mut self, kept: &KeptKeyGroups) -> OperatorResult<()> {
        self.panes.all.values_mut().try_for_each(|pane| pane.retain(kept))?;
        self.panes.all.retain(|_, pane| !pane.state.table().is_empty() || !pane.is_in_memory());
        Ok(())
    }

    fn capture(&mut self) -> OperatorResult<Vec<CapturedState>> {
        self.make_room()?;
        let since = self.panes.since();
        let mut rows = Vec::new();
        for pane in self.panes.all.values() {
            rows.extend(pane.rows(0, since)?);
        }
        let in_memory = captured(STATE, self.kind.layout.fingerprint.clone(), &self.kind.state_keys, rows);
        Ok([in_memory].into_iter().chain(self.panes.rows_on_disk()?).collect())
    }

    fn history(&mut self) -> Option<IncrementHistory> {
        self.panes.end(STATE, (0..self.kind.state_columns().start).collect())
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
        self.panes.adopt(context);
        KeyedShare::open(self, context)
    }

    fn reassign(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        self.metrics = Some(Arc::clone(&context.metrics));
        self.panes.adopt(context);
        KeyedShare::reassign(self, context)
    }

    fn on_batch(
        &mut self,
        _input: usize,
        batch: RecordBatch,
        _out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        if self.of_groups {
            by_pane(&batch).into_iter().try_for_each(|(name, groups)| self.hold(name, GROUPS, groups))?;
        } else {
            self.add(&batch)?;
        }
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
        match &self.assigner {
            Assigner::Attached(clock) => self.fire_attached(*clock, watermark, out)?,
            Assigner::Time { slices, clock, .. } => {
                let (slices, clock) = (*slices, *clock);
                if slices.cumulate {
                    self.fire_cumulate(slices, clock, watermark, out)?;
                } else {
                    self.fire_hop(slices, clock, watermark, out)?;
                }
            }
        }
        self.watermark = watermark;
        self.make_room()?;
        Ok(watermark)
    }

    fn builds_on(&mut self, checkpoint: CheckpointId) {
        self.panes.builds_on(checkpoint);
    }

    fn snapshot(&mut self, checkpoint: CheckpointId) -> OperatorResult<Option<SnapshotFn>> {
        // The groups of a CUMULATE get another name with each window. What has no key is small.
        let cumulates = matches!(&self.assigner, Assigner::Time { slices, .. } if slices.cumulate);
        self.panes.begin(checkpoint, !cumulates && !self.kind.keys.is_empty())?;
        KeyedShare::snapshot(self)
    }
}
