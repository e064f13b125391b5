//! Tracks the last access of each key. This determines which keys expire under a state TTL, which are spilled
//! first, and which are unchanged and can be omitted from the next incremental checkpoint.

use std::time::Duration;

use arrow::array::ArrayRef;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::renumbering::Renumbering;
use streamkeeper_dataflow::time::Timestamp;

use super::KeyedLogic;
use super::ttl::Ttls;
use crate::operators::keys::GroupTable;

/// Heat that one access adds to a key. Heat decays by an eighth in each spill round, so a key with three
/// accesses outlasts keys with one for nine rounds. With Zipf-distributed keys, this causes a fifth fewer
/// reloads than a decay by half.
const HEAT_PER_ACCESS: u8 = 16;
const MAX_HEAT: u8 = 3 * HEAT_PER_ACCESS;

/// Access metadata per key. The operator reports the keys of each batch to it.
pub struct LastAccess {
    pub(super) ttls: Ttls,
    /// By key: how much it was used of late, up to [`MAX_HEAT`]. Not kept while there is much room.
    heat: Vec<u8>,
    pub(super) is_tight: bool,
    /// The turn of the checkpoints, from 0. What came before the first one is not asked for.
    pub(super) turn: u32,
    /// By key: the last turn in which it was used.
    turns: Vec<u32>,
    /// The columns of keys that were removed in a turn.
    gone: Vec<(u32, Vec<ArrayRef>)>,
}

/// The access metadata of a key that is reloaded into the table.
#[derive(Debug, Clone, Copy)]
pub(super) struct AccessMetadata {
    /// When what a state has of it is forgotten.
    pub(super) end: Timestamp,
    turn: u32,
    heat: u8,
}

impl Default for LastAccess {
    fn default() -> Self {
        Self::new(&[])
    }
}

impl LastAccess {
    pub(super) fn new(ttl: &[Duration]) -> Self {
        Self {
            ttls: Ttls::new(ttl),
            heat: Vec::new(),
            is_tight: false,
            turn: 0,
            turns: Vec::new(),
            gone: Vec::new(),
        }
    }

    /// Rows have come for these keys on an input, and renew their TTL.
    pub(crate) fn touch(&mut self, input: usize, ids: &[u32]) {
        self.renew(input, ids.iter().copied());
        self.touch_without_renewal(ids);
    }

    /// Renews the TTL of touched keys whose state an input has written.
    pub(crate) fn renew(&mut self, input: usize, ids: impl Iterator<Item = u32>) {
        self.ttls.renew(input, ids);
    }

    /// Rows have come for these keys, but may be discarded, which does not renew a TTL.
    pub(crate) fn touch_without_renewal(&mut self, ids: &[u32]) {
        if self.is_tight {
            note(&mut self.heat, ids, |_, heat| (heat + HEAT_PER_ACCESS).min(MAX_HEAT));
        }
        if self.turn > 0 {
            note(&mut self.turns, ids, |_, _| self.turn);
        }
    }

    /// How much memory it takes.
    pub(super) fn bytes(&self) -> usize {
        self.ttls.bytes() + self.heat.capacity() + self.turns.capacity() * size_of::<u32>()
    }

    /// The last turn in which a key was used.
    pub(super) fn turn_of(&self, id: u32) -> u32 {
        self.turns.get(id as usize).copied().unwrap_or_default()
    }

    /// Whether any key has been used behind the first turn.
    pub(super) fn has_turns(&self) -> bool {
        !self.turns.is_empty()
    }

    /// These keys are as the checkpoint has them that was restored.
    pub(super) fn unchanged(&mut self, ids: &[u32]) {
        note(&mut self.turns, ids, |_, _| 0);
    }

    /// Whether a key was used behind a turn.
    pub(super) fn is_since(&self, turn: u32, id: u32) -> bool {
        self.turn_of(id) > turn
    }

    /// Takes over which keys have been removed from the table, before that is made anew or a checkpoint is taken.
    pub(super) fn note_gone(&mut self, table: &mut GroupTable) -> OperatorResult<()> {
        self.gone.extend(table.take_gone()?.map(|keys| (self.turn, keys)));
        Ok(())
    }

    /// Takes keys out of memory that are not gone for a checkpoint.
    pub(super) fn forget_quietly(&mut self, state: &mut impl KeyedLogic, ids: &[u32]) -> OperatorResult<()> {
        self.note_gone(state.table_mut())?;
        state.table_mut().remember_gone(false);
        state.forget(ids);
        state.table_mut().remember_gone(self.turn > 0);
        Ok(())
    }

    /// The keys that were removed behind a turn.
    pub(super) fn gone_since(&self, turn: u32) -> impl Iterator<Item = &Vec<ArrayRef>> {
        self.gone.iter().filter(move |(of, _)| *of > turn).map(|(_, keys)| keys)
    }

    /// How many removed keys are remembered here.
    pub(super) fn count_gone(&self) -> usize {
        self.gone.iter().filter_map(|(_, keys)| keys.first()).map(|column| column.len()).sum()
    }

    /// Nobody asks any more what has happened up to this turn.
    pub(super) fn forget_gone(&mut self, turn: u32) {
        self.gone.retain(|(of, _)| *of > turn);
    }

    /// What is known of a key, for [`LastAccess::come_back`].
    pub(super) fn mark(&self, state: usize, id: u32) -> AccessMetadata {
        AccessMetadata {
            end: self.ttls.expiry(state, id),
            turn: self.turn_of(id),
            heat: self.heat.get(id as usize).copied().unwrap_or_default(),
        }
    }

    /// The mark of a key that comes back from disk: whatever it was there, the next checkpoint has it from here.
    pub(super) fn returning(&self, end: Timestamp) -> AccessMetadata {
        AccessMetadata { end, turn: self.turn, heat: HEAT_PER_ACCESS / 2 }
    }

    /// The half of some keys that was used least of late, in their order. What was used until now counts less from here on.
    pub(super) fn coldest(&mut self, mut ids: Vec<u32>) -> Vec<u32> {
        let heat = |id: &u32| usize::from(self.heat.get(*id as usize).copied().unwrap_or(0));
        let mut counts = [0; MAX_HEAT as usize + 1];
        ids.iter().for_each(|id| counts[heat(id)] += 1);
        let mut left = ids.len().div_ceil(2);
        for count in &mut counts {
            *count = left.min(*count);
            left -= *count;
        }
        ids.retain(|id| counts[heat(id)].checked_sub(1).map(|fewer| counts[heat(id)] = fewer).is_some());
        self.heat.iter_mut().for_each(|heat| *heat -= heat.div_ceil(8));
        // Other keys get these ids.
        note(&mut self.heat, &ids, |_, _| 0);
        ids
    }

    pub(super) fn renumber(&mut self, keys: &Renumbering) {
        keys.apply(&mut self.heat);
        keys.apply(&mut self.turns);
        self.ttls.renumber(keys);
    }

    /// Keys come back to the table, maybe under other ids.
    pub(super) fn come_back(&mut self, state: usize, ids: &[u32], marks: &[AccessMetadata]) {
        self.ttls.set_expiries(state, ids.iter().copied().zip(marks.iter().map(|mark| mark.end)));
        note(&mut self.heat, ids, |at, _| marks[at].heat);
        if self.turn > 0 {
            note(&mut self.turns, ids, |at, _| marks[at].turn);
        }
    }
}

/// Changes the value of each id; `change` is also told where that is among `ids`.
fn note<T: Copy + Default>(values: &mut Vec<T>, ids: &[u32], change: impl Fn(usize, T) -> T) {
    // `NO_GROUP` wraps around, and has no place.
    let end = ids.iter().fold(0, |end, id| id.wrapping_add(1).max(end));
    values.resize(values.len().max(end as usize), T::default());
    for (at, id) in ids.iter().enumerate() {
        if let Some(value) = values.get_mut(*id as usize) {
            *value = change(at, *value);
        }
    }
}
