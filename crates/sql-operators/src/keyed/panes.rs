//! Panes: keyed state that belongs to a time range, and is dropped as a whole.
//!
//! Each pane has its own runs, so dropping it requires neither a scan nor tombstones.
//!
//! Invariant: the name of its runs in a checkpoint identifies a pane. The id in their rows can be an earlier one.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use arrow::array::{Int64Array, RecordBatch};
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::backend::store::{CapturedState, ChunkReader};
use streamkeeper_dataflow::spill::backlog::WriteBacklog;
use streamkeeper_dataflow::spill::memory::MemoryShare;
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::cold::{ColdState, wide_keys};
use super::{KeyedLogic, StoredRuns, TieredState};
use crate::parts::coalescing_reader;

/// A pane below this size is spilled as a whole, because repeated halving would write many tiny runs.
const SMALL_PANE_BYTES: usize = 1 << 20;

/// Measuring the backlog visits all panes, so it waits for this many rows per pane.
const MIN_ROWS_PER_MEASURED_PANE: usize = 64;

/// The three integers that identify a pane within its operator.
pub(crate) type PaneId = [i64; 3];

/// The panes of an operator.
pub(crate) struct Panes<S> {
    pub(crate) by_id: BTreeMap<PaneId, TieredState<S>>,
    /// The context and memory account for spilling. If `None`, the panes are short-lived, and stay in memory.
    spill_context: Option<(OperatorContext, MemoryShare)>,
    /// Whether the next snapshot may list runs.
    pub(crate) may_list_runs: bool,
    backlog: Option<WriteBacklog>,
    /// The rows since the backlog was last measured.
    unmeasured_rows: usize,
}

impl<S> Default for Panes<S> {
    fn default() -> Self {
        Self {
            by_id: BTreeMap::new(),
            spill_context: None,
            may_list_runs: false,
            backlog: None,
            unmeasured_rows: 0,
        }
    }
}

impl<S: KeyedLogic> Panes<S> {
    /// Enables spilling with this context. Called when the subtask starts, and when it is reassigned in a
    /// rescale.
    pub(crate) fn set_context(&mut self, context: &OperatorContext) {
        self.backlog = Some(context.write_backlog());
        match &mut self.spill_context {
            Some((current, _)) => {
                *current = context.without_state();
                self.by_id
                    .values_mut()
                    .flat_map(|pane| &mut pane.cold)
                    .for_each(|cold| cold.reassign(context));
            }
            none => *none = Some((context.without_state(), MemoryShare::new(context.memory.clone()))),
        }
    }

    /// Creates a pane that the caller owns, and that is not registered in [`Panes::by_id`].
    pub(crate) fn new_pane(&self, state: S) -> OperatorResult<TieredState<S>> {
        new_pane(&self.spill_context, state)
    }

    /// The memory account that all panes share.
    pub(crate) fn share(&self) -> Option<&MemoryShare> {
        self.spill_context.as_ref().map(|(_, share)| share)
    }

    /// Calls `add` to add rows to a pane, which is created if necessary. The caller must [make
    /// room](Self::make_room) afterwards.
    pub(crate) fn update(
        &mut self,
        id: PaneId,
        new_state: impl FnOnce() -> S,
        add: impl FnOnce(&mut TieredState<S>) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        let pane = match self.by_id.entry(id) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(vacant) => vacant.insert(new_pane(&self.spill_context, new_state())?),
        };
        add(pane)?;
        // Charge the pane's new size now: a pane charges only before it adds rows, and may receive no more.
        if let Some(cold) = &mut pane.cold {
            cold.charge(&pane.state, &pane.access);
        }
        Ok(())
    }

    /// Spills panes if memory is over its limit. A pane that receives no rows would never spill by itself.
    pub(crate) fn make_room(&mut self) -> OperatorResult<()> {
        let Some((_, share)) = &self.spill_context else { return Ok(()) };
        let memory = share.memory();
        if memory.used() <= memory.limit() {
            return Ok(());
        }

        // Spill the oldest panes first, and free more than is needed now, so that active panes can stay in
        // memory.
        for TieredState { state, states, access, cold, .. } in self.by_id.values_mut() {
            if memory.used() <= memory.limit() / 4 * 3 {
                break;
            }
            if let Some(cold) = cold
                && (share.part() / 4..SMALL_PANE_BYTES).contains(&state.bytes(0))
            {
                cold.spill_all(state, states, access)?;
            }
        }

        if memory.used() > memory.limit() {
            self.by_id.values_mut().try_for_each(|pane| pane.make_room(0))?;
        }
        Ok(())
    }

    /// Reports the backlog of changed keys after a batch, and writes a step of it if a checkpoint is due.
    pub(crate) fn advance_backlog(&mut self, batch_rows: usize) -> OperatorResult<()> {
        let Some(backlog) = &mut self.backlog else { return Ok(()) };
        self.unmeasured_rows += batch_rows;
        if self.unmeasured_rows < MIN_ROWS_PER_MEASURED_PANE * self.by_id.len() && !backlog.is_awaited() {
            return Ok(());
        }
        self.unmeasured_rows = 0;

        let steps: f64 = self.by_id.values().map(|pane| pane.backlog_steps(batch_rows)).sum();
        if !backlog.should_write(steps as usize) {
            return Ok(());
        }

        // The oldest panes are the least likely to change again.
        let mut written_steps = 0.0;
        for pane in self.by_id.values_mut() {
            let steps = pane.backlog_steps(batch_rows);
            if steps > 0.0 && written_steps < 1.0 {
                pane.write_backlog_step(batch_rows)?;
                written_steps += steps;
            }
        }
        Ok(())
    }

    /// The pane that restored runs belong to.
    pub(crate) fn id_of(runs: &StoredRuns<'_>) -> OperatorResult<PaneId> {
        let numbers: Option<Vec<i64>> =
            runs.owner.split('#').skip(1).map(|number| number.parse().ok()).collect();
        numbers.and_then(|numbers| numbers.try_into().ok()).ok_or_else(|| {
            OperatorError::fatal(format!("corrupt window state: `{}` names no pane", runs.owner))
        })
    }

    /// Captures all panes for a checkpoint. They have one state, whose rows start with a [`PaneId`], and no TTL.
    pub(crate) fn capture(&mut self) -> OperatorResult<Vec<CapturedState>> {
        self.backlog.iter_mut().for_each(WriteBacklog::on_barrier);
        if !std::mem::take(&mut self.may_list_runs) {
            return self.capture_full();
        }

        let mut captured_states = Vec::new();
        for ([kind, first, second], pane) in &mut self.by_id {
            captured_states
                .extend(pane.capture_runs(&format!("{}#{kind}#{first}#{second}", pane.states[0].name))?);
        }
        Ok(captured_states)
    }

    /// Captures a [full snapshot](super::capture), in which the panes share their frames.
    fn capture_full(&self) -> OperatorResult<Vec<CapturedState>> {
        let mut captured_states = Vec::new();
        let mut resident = Vec::new();
        let mut spilled = Vec::new();
        for (id, pane) in &self.by_id {
            captured_states.extend(pane.cold.as_ref().map(ColdState::capture_download));
            resident.extend(pane.resident_rows(0)?);
            spilled.extend(pane.spilled_rows_reader()?.map(|rows| with_pane_id(rows, *id)));
            spilled.extend(pane.state.wide_rows(0, &wide_keys(&pane.state))?);
        }

        if let Some(pane) = self.by_id.values().next() {
            captured_states.push(pane.states[0].capture_chunks(resident));
            captured_states.push(pane.states[0].capture_reader(coalescing_reader(spilled)));
        }
        Ok(captured_states)
    }
}

/// Replaces the pane id in stored rows.
fn with_pane_id(rows: ChunkReader<RecordBatch>, id: PaneId) -> ChunkReader<RecordBatch> {
    Box::new(move |visit| {
        rows(&mut |rows| {
            let mut columns = rows.columns().to_vec();
            for (column, number) in columns.iter_mut().zip(id) {
                *column = Arc::new(Int64Array::from_value(number, rows.num_rows()));
            }
            visit(RecordBatch::try_new(rows.schema(), columns)?)
        })
    })
}

fn new_pane<S: KeyedLogic>(
    spill_context: &Option<(OperatorContext, MemoryShare)>,
    state: S,
) -> OperatorResult<TieredState<S>> {
    let mut pane = TieredState::new(state);
    match spill_context {
        Some((context, share)) => pane.open(context, share.beside())?,
        None => pane.open_in_memory()?,
    }
    Ok(pane)
}
