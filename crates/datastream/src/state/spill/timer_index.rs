//! An index of the stored timers of one time domain, ordered by key group and time.
//!
//! Invariants: the runs hold exactly the earliest stored timer of each address. For each address that is not in
//! memory, the queue has that timer, or an earlier cursor of its key group.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use foldhash::HashMap;
use streamkeeper_dataflow::base::shared_file::ListedFile;
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::spill::key_group_of;
use streamkeeper_dataflow::spill::runs::{Key, KeyRange, RunStore, WriteBatch};
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::segments::segment_of;

/// Maximum number of timers that a cursor queues at a time.
const MAX_QUEUED_PER_KEY_GROUP: usize = 128;

const PAGE_BYTES: usize = 4 << 10;
const SIGN_BIT: u64 = 1 << 63;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Timer {
    time: Timestamp,
    address: u64,
}

impl Timer {
    /// Calls `use_key` with the timer's key: its key group, then its time and address in big-endian order.
    fn with_key<R>(self, use_key: impl FnOnce(Key<'_>) -> R) -> R {
        let suffix = [(self.time.cast_unsigned() ^ SIGN_BIT).to_be_bytes(), self.address.to_be_bytes()];
        use_key(Key { position: first_address_of(key_group_of(self.address)), suffix: suffix.as_flattened() })
    }

    fn from_key(key: Key<'_>) -> OperatorResult<Self> {
        let ([time, address], []) = key.suffix.as_chunks() else {
            return Err(OperatorError::fatal("the timer index in the checkpoint is corrupt"));
        };
        Ok(Self {
            time: (u64::from_be_bytes(*time) ^ SIGN_BIT).cast_signed(),
            address: u64::from_be_bytes(*address),
        })
    }
}

fn first_address_of(key_group: u16) -> u64 {
    u64::from(key_group) << 48
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Queued {
    Timer,
    /// The runs are unread from this timer on, within its key group.
    Cursor,
}

/// Finds the addresses whose timers are due.
pub(super) struct TimerIndex {
    pub(super) runs: RunStore,
    /// The indexed time of each address that is in memory, which its next write deletes, by segment.
    cached: Vec<HashMap<u64, Timestamp>>,
    queue: BTreeSet<(Timer, Queued)>,
}

impl TimerIndex {
    pub(super) fn new(runs: RunStore, segment_count: usize) -> Self {
        Self { runs, cached: vec![HashMap::default(); segment_count], queue: BTreeSet::new() }
    }

    fn cached_near(&mut self, address: u64) -> &mut HashMap<u64, Timestamp> {
        let segment = segment_of(address, self.cached.len());
        &mut self.cached[segment]
    }

    /// Follows the split of a segment.
    pub(super) fn split(&mut self, segment: usize, stays: impl Fn(u64) -> bool) {
        let moved = self.cached[segment].extract_if(|address, _| !stays(*address)).collect();
        self.cached[segment].shrink_to_fit();
        self.cached.push(moved);
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.cached.iter().map(HashMap::capacity).sum::<usize>() * size_of::<Timer>()
            + self.queue.len() * size_of::<(Timer, Queued)>()
            + self.runs.memory_bytes()
    }

    /// A lower bound for the timers that are not in memory.
    #[inline]
    pub(super) fn earliest_time(&self) -> Option<Timestamp> {
        self.queue.first().map(|(timer, _)| timer.time)
    }

    /// Records a stored timer of an address that is being loaded.
    pub(super) fn note_loaded(&mut self, address: u64, time: Timestamp) {
        let earliest = self.cached_near(address).entry(address).or_insert(time);
        *earliest = time.min(*earliest);
    }

    /// Indexes `timers`, by address and time, and removes the other timers of the `replaced` addresses.
    pub(super) fn update(&mut self, replaced: &[u64], mut timers: Vec<(u64, Timestamp)>) {
        if timers.is_empty() && self.cached.iter().all(HashMap::is_empty) {
            return;
        }
        timers.sort_unstable();
        timers.dedup_by_key(|(address, _)| *address);

        let mut writes = WriteBatch::default();
        for &address in replaced {
            if let Some(&time) = self.cached_near(address).get(&address)
                && timers.binary_search(&(address, time)).is_err()
            {
                self.cached_near(address).remove(&address);
                Timer { time, address }.with_key(|key| writes.delete(key));
            }
        }
        for (address, time) in timers {
            if self.cached_near(address).insert(address, time).is_none() {
                Timer { time, address }.with_key(|key| writes.put(key, &[], Timestamp::MAX));
            }
        }
        self.runs.write(writes);
    }

    /// Rewinds the cursors to the timers of a segment's addresses that have left memory.
    pub(super) fn unload(&mut self, segment: usize, is_cached: impl Fn(u64) -> bool) {
        let unloaded = self.cached[segment].extract_if(|address, _| !is_cached(*address));
        let unloaded = unloaded.map(|(address, time)| Timer { time, address });

        let mut cursors = BTreeMap::new();
        for timer in unloaded.chain(self.queue.iter().map(|(timer, _)| *timer)) {
            let cursor = cursors.entry(key_group_of(timer.address)).or_insert(timer);
            *cursor = timer.min(*cursor);
        }
        self.queue = cursors.into_values().map(|timer| (timer, Queued::Cursor)).collect();
        self.cached[segment].shrink_to_fit();
    }

    /// Empties the queue, because all addresses are in memory.
    pub(super) fn note_all_loaded(&mut self) {
        self.queue.clear();
    }

    /// Dequeues up to `limit` addresses with a timer due by `now`, earliest first. The caller must load them.
    pub(super) fn take_due(&mut self, now: Timestamp, limit: usize) -> OperatorResult<Vec<u64>> {
        let mut addresses = Vec::new();
        while addresses.len() < limit
            && self.earliest_time().is_some_and(|time| time <= now)
            && let Some((timer, kind)) = self.queue.pop_first()
        {
            match kind {
                Queued::Timer => addresses.push(timer.address),
                Queued::Cursor => self.read_from(timer, limit.div_ceil(16).min(MAX_QUEUED_PER_KEY_GROUP))?,
            }
        }
        Ok(addresses)
    }

    /// Queues `count` timers from a cursor on, and a cursor for the rest.
    fn read_from(&mut self, cursor: Timer, count: usize) -> OperatorResult<()> {
        let mut range =
            cursor.with_key(|key| KeyRange { start: key.into(), ..KeyRange::prefix(key.position, &[]) });
        let mut found = 0;
        while found <= count && !range.is_empty() {
            self.runs.scan(&mut range, PAGE_BYTES, |entry| {
                if found <= count {
                    let kind = if found < count { Queued::Timer } else { Queued::Cursor };
                    self.queue.insert((Timer::from_key(entry.key)?, kind));
                    found += 1;
                }
                Ok(())
            })?;
        }
        Ok(())
    }

    /// Adopts the index of restored key groups.
    pub(super) fn adopt(&mut self, files: &[ListedFile]) -> OperatorResult<()> {
        for key_group in files.iter().flat_map(|file| file.key_groups.clone()) {
            self.queue.insert((
                Timer { time: Timestamp::MIN, address: first_address_of(key_group) },
                Queued::Cursor,
            ));
        }
        self.runs.restore(files)
    }

    pub(super) fn retain(&mut self, key_groups: &Range<u16>) -> OperatorResult<()> {
        for cached in &mut self.cached {
            cached.retain(|address, _| key_groups.contains(&key_group_of(*address)));
        }
        self.queue.retain(|(timer, _)| key_groups.contains(&key_group_of(timer.address)));
        self.runs.retain(key_groups)
    }

    pub(super) fn clear(&mut self) {
        self.cached.fill(HashMap::default());
        self.queue.clear();
        self.runs.clear();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use streamkeeper_dataflow::data::key_group::hash_i64;
    use streamkeeper_dataflow::spill::memory::StateMemory;
    use streamkeeper_dataflow::spill::place;

    use super::*;

    #[test]
    fn addresses_are_returned_once_in_time_order_after_their_timers_moved() {
        let directory = tempfile::tempdir().unwrap();
        let memory = Arc::new(StateMemory::new(1 << 20, directory.path()));
        let mut index = TimerIndex::new(RunStore::new(memory, Default::default()), 1);
        let times = (-1_000..1_000).chain([Timestamp::MIN, Timestamp::MAX]);
        let mut timers: Vec<_> = times.map(|time| (place(hash_i64(time), 4), time)).collect();
        let addresses: Vec<u64> = timers.iter().map(|(address, _)| *address).collect();

        index.update(&[], addresses.iter().map(|address| (*address, 7)).collect());
        timers.remove(0);
        index.update(&addresses, timers.clone());
        index.split(0, |address| segment_of(address, 2) == 0);
        index.unload(0, |_| false);
        index.unload(1, |_| false);

        timers.sort_unstable_by_key(|(_, time)| *time);
        let mut due = Vec::new();
        for now in [-6, 500, Timestamp::MAX] {
            while index.earliest_time().is_some_and(|next| next <= now) {
                due.extend(index.take_due(now, 300).unwrap());
            }
            assert!(
                due.iter().eq(timers.iter().filter(|(_, time)| *time <= now).map(|(address, _)| address))
            );
        }
    }
}
