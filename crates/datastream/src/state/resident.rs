//! The in-memory part of a keyed state backend: keys, state values and timers.
//!
//! Invariant: each state has a number that never changes during the life of the subtask, because the state's
//! runs are found by that number. Numbers 0 and 1 are the timers of the two time domains.

use std::rc::Rc;

use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::data::codec::Codec;

use super::layout::Layout;
use super::slots::Keys;
use super::spill::{
    Changes, CheckpointWriter, Division, EarliestTimers, InlineKeys, MemoryUsage, NEVER_EXPIRES, Sample,
    Selection, Slot, SpillBatch, Spillable, StateColumn, decode, heap_bytes, share_of,
};
use super::table::AnyTable;
use super::timers::{TIMER_FINGERPRINT, TimeDomain};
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
        // A few keys can fill the memory with their timers.
        self.keys.len().max(self.keys.timers.len())
    }

    fn memory_bytes(&self, additional: usize) -> usize {
        let additional = share_of(additional, self.keys.segments.len());
        let mut bytes = self.keys.timers.memory_bytes();
        for (number, segment) in self.keys.segments.iter().enumerate() {
            let slot_count = segment.slot_count_after(additional);
            bytes += self.keys.memory_bytes(number, additional);
            bytes +=
                self.states.iter().map(|state| state.table.memory_bytes(number, slot_count)).sum::<usize>();
        }
        bytes
    }

    fn heap_bytes(&self, sample: Sample) -> usize {
        let Self { keys, states } = self;
        let has_heap = std::mem::needs_drop::<K>() || states.iter().any(|state| state.table.has_heap());
        if !has_heap && keys.timers.len() <= keys.len() {
            return 0;
        }

        let bucket_bytes = |segment: usize, bucket: usize| {
            let Some((key, key_slot)) = keys.in_bucket(segment, bucket) else { return 0 };
            let value_bytes: usize = states.iter().map(|state| state.table.heap_bytes(key_slot.slot)).sum();
            heap_bytes(key) + value_bytes + keys.timers.heap_bytes_at(key_slot.slot)
        };
        let bucket_counts = keys.segments.iter().map(|segment| segment.index.bucket_count());
        sample.sum_over_parts(bucket_counts, bucket_bytes) + keys.timers.heap_bytes()
    }
}

impl<K: Key> Spillable for ResidentState<K> {
    fn segment_count(&self) -> usize {
        self.keys.segments.len()
    }

    fn segment_len(&self, segment: usize) -> usize {
        self.keys.segments[segment].index.len()
    }

    fn changes(&mut self, segment: usize) -> &mut Changes {
        &mut self.keys.segments[segment].changes
    }

    fn write(&self, segment: usize, selection: &Selection<'_>, batch: &mut SpillBatch) -> OperatorResult<()> {
        let numbered = (FIRST_USER_STATE_NUMBER..).zip(&self.states);
        let columns: Vec<_> = numbered
            .map(|(number, state)| StateColumn { number, name: &state.name, codec: state.table.codec() })
            .collect();
        let codec = Codec::of::<(Timestamp, K)>();

        self.keys.segments[segment].index.for_each_selected(
            selection,
            &InlineKeys,
            |(key, index), address| {
                let slot = Slot::new(segment, *index);
                for (state, column) in self.states.iter().zip(&columns) {
                    state.table.write(key, slot, address, column, batch)?;
                }
                for (domain, time) in self.keys.timers.of_slot(slot) {
                    let column = StateColumn { number: domain as usize, name: domain.state_name(), codec };
                    batch.push(&column, address, NEVER_EXPIRES, &(time, key))?;
                    batch.push_timer(address, domain as usize, time);
                }
                Ok(())
            },
        )
    }

    fn divide(&mut self, segment: usize, division: &Division<'_>) {
        let new_segment = self.segment_count();
        let moves = self.keys.divide(segment, division);
        self.states.iter().for_each(|state| state.table.divide(segment, new_segment, &moves));
    }

    fn read(&mut self, state: usize, entry: &[u8]) -> OperatorResult<EarliestTimers> {
        let mut earliest = EarliestTimers::default();
        if let Some(domain) = TimeDomain::BOTH.get(state) {
            let (time, key) = decode(entry)?;
            self.keys.put(&key, |_, timers| timers.register(*domain, time, &key))?;
            earliest[state] = Some(time);
        } else {
            self.states[state - FIRST_USER_STATE_NUMBER].table.read(&mut self.keys, entry)?;
        }
        Ok(earliest)
    }
}
