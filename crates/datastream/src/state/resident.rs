//! The in-memory part of a keyed state backend: keys, state values and timers.
//!
//! Invariant: each state has a number that never changes during the life of the subtask, because the state's
//! runs are found by that number. Numbers 0 and 1 are the timers of the two time domains.

use std::rc::Rc;

use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::codec::Codec;
use streamkeeper_dataflow::time::Timestamp;

use super::layout::Layout;
use super::slots::Keys;
use super::spill::{
    Changes, CheckpointWriter, EarliestTimers, MemoryUsage, NEVER_EXPIRES, Sample, SpillBatch, Spillable,
    StateColumn, decode, heap_bytes,
};
use super::table::AnyTable;
use super::timers::{TIMER_FINGERPRINT, TimeDomain, Timers};
use crate::key::Key;

/// The state number of the first user-declared state. The lower numbers belong to the timers.
pub(super) const FIRST_USER_STATE_NUMBER: usize = TimeDomain::BOTH.len();

/// A user-declared state.
pub(super) struct NamedState<K> {
    pub(super) name: String,
    pub(super) layout: Layout,
    pub(super) table: Rc<dyn AnyTable<K>>,
    /// Whether the function has declared the state since the subtask was last opened or reassigned.
    pub(super) is_declared: bool,
}

/// The keys, state values and timers that are in memory.
pub(super) struct ResidentState<K> {
    pub(super) keys: Keys<K>,
    pub(super) states: Vec<NamedState<K>>,
    pub(super) timers: Timers<K>,
}

impl<K: Key> ResidentState<K> {
    /// Returns the checkpoint writers, indexed by state number.
    pub(super) fn checkpoint_writers(&self) -> Vec<CheckpointWriter> {
        let timers = TimeDomain::BOTH.map(|domain| CheckpointWriter {
            frames: domain.frames(),
            ..CheckpointWriter::new(domain.state_name(), Layout::default().literal(TIMER_FINGERPRINT))
        });
        let states = self.states.iter().map(|state| CheckpointWriter {
            expiry_filter: state.table.expiry_filter(),
            ..CheckpointWriter::new(&state.name, state.layout.clone())
        });
        timers.into_iter().chain(states).collect()
    }
}

impl<K: Key> MemoryUsage for ResidentState<K> {
    fn key_count(&self) -> usize {
        // A key that has only timers occupies no slot, so the timer count is used if it is larger.
        self.keys.len().max(self.timers.len())
    }

    fn memory_bytes(&self, additional: usize) -> usize {
        let values =
            self.states.iter().map(|state| state.table.memory_bytes(self.keys.slot_count_after(additional)));
        self.keys.memory_bytes(additional) + values.sum::<usize>() + self.timers.memory_bytes()
    }

    fn heap_bytes(&self, sample: Sample) -> usize {
        if !std::mem::needs_drop::<K>() && !self.states.iter().any(|state| state.table.has_heap()) {
            return 0;
        }
        let key_bytes = |(key, slot): &(K, u32)| {
            heap_bytes(key)
                + self.states.iter().map(|state| state.table.heap_bytes(*slot as usize)).sum::<usize>()
        };
        sample.sum(self.keys.bucket_count(), |bucket| self.keys.entry_in_bucket(bucket).map_or(0, key_bytes))
            + self.timers.heap_bytes()
    }
}

impl<K: Key> Spillable for ResidentState<K> {
    fn changes(&mut self) -> &mut Changes {
        &mut self.keys.changes
    }

    fn write(&self, batch: &mut SpillBatch<'_>) -> OperatorResult<()> {
        let numbered = (FIRST_USER_STATE_NUMBER..).zip(&self.states);
        let columns: Vec<_> = numbered
            .map(|(number, state)| StateColumn { number, name: &state.name, codec: state.table.codec() })
            .collect();
        for (key, slot) in self.keys.iter() {
            let Some(address) = batch.select(key.key_hash()) else { continue };
            for (state, column) in self.states.iter().zip(&columns) {
                state.table.write(key, *slot as usize, address, column, batch)?;
            }
        }

        let codec = Codec::of::<(Timestamp, K)>();
        for domain in TimeDomain::BOTH {
            let column = StateColumn { number: domain as usize, name: domain.state_name(), codec };
            for (time, key) in self.timers.iter(domain) {
                let Some(address) = batch.select(key.key_hash()) else { continue };
                batch.push(&column, address, NEVER_EXPIRES, &(time, key))?;
                batch.push_timer(address, domain as usize, time);
            }
        }
        Ok(())
    }

    fn retain(&mut self, keep: &dyn Fn(u64) -> bool) {
        let slots = self.keys.retain(keep);
        self.states.iter().for_each(|state| state.table.renumber(&slots));
        self.timers.retain(keep);
    }

    fn read(&mut self, state: usize, entry: &[u8]) -> OperatorResult<EarliestTimers> {
        let mut earliest = EarliestTimers::default();
        if let Some(domain) = TimeDomain::BOTH.get(state) {
            let (time, key) = decode(entry)?;
            self.timers.register(*domain, time, key);
            earliest[state] = Some(time);
        } else {
            self.states[state - FIRST_USER_STATE_NUMBER].table.read(&mut self.keys, entry)?;
        }
        Ok(earliest)
    }
}
