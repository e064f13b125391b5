//! Panes: keyed state that belongs to a time range, and is dropped as a whole.
//!
//! Each pane has its own spill files, so dropping it requires no scan for expired entries.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use arrow::array::RecordBatch;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::checkpoint::increment::IncrementHistory;
use streamkeeper_dataflow::element::CheckpointId;
use streamkeeper_dataflow::operator::OperatorContext;
use streamkeeper_dataflow::spill::memory::MemoryShare;
use streamkeeper_dataflow::store::{CapturedState, captured_parts};

use super::incremental::IncrementalTracker;
use super::{KeyedLogic, KeyedStateDescriptor, TieredState};
use crate::operators::keys::HashKeys;
use crate::operators::parts::{SMALL_SPILL_BYTES, coalesced};

/// A pane that takes less than this spills as a whole: halving it again and again would write many tiny runs.
const SMALL_PANE_BYTES: usize = 1 << 20;

/// The three integers that identify a pane within its operator.
pub(crate) type PaneId = [i64; 3];

/// The panes of an operator.
pub(crate) struct Panes<S> {
    pub(crate) all: BTreeMap<PaneId, TieredState<S>>,
    /// `None`: they are not kept for long, and stay in memory.
    room: Option<(OperatorContext, MemoryShare)>,
    layers: IncrementalTracker,
}

impl<S> Default for Panes<S> {
    fn default() -> Self {
        Self { all: BTreeMap::new(), room: None, layers: IncrementalTracker::default() }
    }
}

impl<S: KeyedLogic> Panes<S> {
    /// The subtask begins, or goes on as another one.
    pub(crate) fn adopt(&mut self, context: &OperatorContext) {
        match &mut self.room {
            Some((known, _)) => {
                *known = context.without_state();
                // What comes from others is in no checkpoint of this one.
                self.layers.end();
            }
            none => *none = Some((context.without_state(), MemoryShare::new(context.memory.clone()))),
        }
    }

    /// A pane of its own, for as long as the operator needs it.
    pub(crate) fn new_one(&self, state: S) -> OperatorResult<TieredState<S>> {
        new_one(&self.room, &self.layers, state)
    }

    /// The account that all panes are part of.
    pub(crate) fn share(&self) -> Option<&MemoryShare> {
        self.room.as_ref().map(|(_, share)| share)
    }

    /// Lets `add` add rows to the pane of this name, which is made if it is new. The caller has to
    /// [make room](Self::make_room) afterwards.
    pub(crate) fn update(
        &mut self,
        name: PaneId,
        state: impl FnOnce() -> S,
        add: impl FnOnce(&mut TieredState<S>) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        let pane = match self.all.entry(name) {
            Entry::Occupied(found) => found.into_mut(),
            Entry::Vacant(vacant) => vacant.insert(new_one(&self.room, &self.layers, state())?),
        };
        add(pane)?;
        // A pane charges its size before it takes rows, and these may be its last.
        pane.cold.iter_mut().for_each(|cold| cold.charge(&pane.state, &pane.used));
        Ok(())
    }

    /// Has panes put keys away if there is too much in memory: those to which no rows come would keep theirs.
    pub(crate) fn make_room(&mut self) -> OperatorResult<()> {
        let Some((_, share)) = &self.room else { return Ok(()) };
        let memory = share.memory();
        if memory.used() <= memory.limit() {
            return Ok(());
        }
        // The oldest go first, and free more than is needed now, so that those that get rows can stay.
        for TieredState { state, states, used, cold, .. } in self.all.values_mut() {
            if memory.used() <= memory.limit() / 4 * 3 {
                break;
            }
            if let Some(cold) = cold
                && (share.part() / 4..SMALL_PANE_BYTES).contains(&state.bytes(0))
            {
                cold.spill_all(state, states, used)?;
            }
        }
        if memory.used() > memory.limit() {
            self.all.values_mut().try_for_each(|held| held.make_room(0))?;
        }
        Ok(())
    }

    /// The next checkpoint may leave out what this one has.
    pub(crate) fn builds_on(&mut self, checkpoint: CheckpointId) {
        self.layers.builds_on(checkpoint);
    }

    /// A checkpoint begins; without `has_layers` it stands by itself.
    pub(crate) fn begin(&mut self, checkpoint: CheckpointId, has_layers: bool) -> OperatorResult<()> {
        match self.layers.begin(checkpoint, has_layers) {
            Some(begun) => self.all.values_mut().try_for_each(|held| held.begin(begun)),
            None => Ok(()),
        }
    }

    /// It has what has changed behind this turn; `None`: all.
    pub(crate) fn since(&self) -> Option<u32> {
        self.layers.since()
    }

    /// The spilled rows that the checkpoint needs. Panes have one state, and no time to live.
    pub(crate) fn rows_on_disk(&self) -> OperatorResult<Vec<CapturedState>> {
        let (mut all, mut small) = (Vec::new(), Vec::new());
        for pane in self.all.values() {
            let is_small = pane.on_disk().1 < SMALL_SPILL_BYTES && pane.state.wide_keys().is_empty();
            match &pane.cold {
                Some(cold) if is_small => {
                    small.extend((!cold.is_empty()).then(|| cold.rows_since(self.since())))
                }
                _ => all.extend(pane.rows_on_disk(self.since())?),
            }
        }
        if let Some(pane) = self.all.values().next().filter(|_| !small.is_empty()) {
            let KeyedStateDescriptor { name, fingerprint, keys, .. } = &pane.states[0];
            let keys = HashKeys::new(keys.clone());
            all.push(captured_parts::<RecordBatch>(name, fingerprint.clone(), keys, coalesced(small)));
        }
        Ok(all)
    }

    /// It is captured. The columns `keys` of `state` are its key.
    pub(crate) fn end(&mut self, state: &'static str, keys: Vec<usize>) -> Option<IncrementHistory> {
        let history = self.layers.history(vec![(state, keys)])?;
        self.all.values_mut().for_each(|held| held.turn(self.layers.turn()));
        Some(history)
    }
}

fn new_one<S: KeyedLogic>(
    room: &Option<(OperatorContext, MemoryShare)>,
    layers: &IncrementalTracker,
    state: S,
) -> OperatorResult<TieredState<S>> {
    let mut held = TieredState::new(state);
    match room {
        Some((context, share)) => held.open(context, share.beside())?,
        None => held.begin_in_memory()?,
    }
    if layers.turn() > 0 {
        held.turn(layers.turn());
    }
    Ok(held)
}
