//! The on-disk store of spilled keys.
//!
//! A row consists of its expiry time (`i64`), its state's number (`u32`) and an entry. Invariant: an entry
//! has the same encoding as in a checkpoint, so checkpoints copy it without deserializing.

use std::ops::Range;
use std::path::Path;

use serde::Serialize;
use serde::de::DeserializeOwned;
use streamkeeper_dataflow::codec::{self, Codec, CodecError};
use streamkeeper_dataflow::notice;
use streamkeeper_dataflow::spill::{Snapshot, SpilledRows, key_group_of};
use streamkeeper_dataflow::state::SnapshotFn;
use streamkeeper_dataflow::time::Timestamp;
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::EvictionPlan;
use super::timer_index::{Entry, TimerIndex};
use crate::state::TimeDomain;
use crate::state::frames::Frames;

/// Keyed state whose keys can be spilled and reloaded. It consists of numbered states.
pub(crate) trait Spillable {
    /// Serializes the entries and timers of the evicted keys, without removing them yet.
    fn write(&self, choice: &EvictionPlan, leaving: &mut SpillBatch) -> OperatorResult<()>;

    /// Retains the keys whose hash satisfies `keep`, and frees the memory of the others.
    fn retain(&mut self, keep: &dyn Fn(u64) -> bool);

    /// Reloads a spilled entry.
    fn read(&mut self, state: usize, entry: &[u8]) -> OperatorResult<()>;
}

/// The serialized entries and timers of the keys that are being spilled.
#[derive(Default)]
pub(crate) struct SpillBatch {
    bytes: Vec<u8>,
    rows: Vec<(u64, Range<usize>)>,
    due: [Vec<Entry>; 2],
}

impl SpillBatch {
    /// Adds a state entry that expires at `end`, under its key's spill address.
    pub(crate) fn push(
        &mut self,
        place: u64,
        (state, end): (usize, Timestamp),
        codec: &Codec,
        entry: &impl Serialize,
    ) -> OperatorResult<()> {
        let start = self.bytes.len();
        self.bytes.extend_from_slice(&end.to_le_bytes());
        self.bytes.extend_from_slice(&(state as u32).to_le_bytes());
        codec
            .encode(entry, &mut self.bytes)
            .map_err(|e| OperatorError::recoverable(format!("cannot serialize state for spilling: {e}")))?;
        self.rows.push((place, start..self.bytes.len()));
        Ok(())
    }

    /// Records a timer of the key at the spill address `place`.
    pub(crate) fn due(&mut self, place: u64, domain: TimeDomain, time: Timestamp) {
        self.due[domain as usize].push((time, place));
    }
}

/// Splits a row into its state number and its entry.
pub(crate) fn entry_of(row: &[u8]) -> OperatorResult<(usize, &[u8])> {
    let parts = row.get(size_of::<Timestamp>()..).and_then(<[u8]>::split_first_chunk);
    let (state, entry) =
        parts.ok_or_else(|| OperatorError::recoverable("a spill file is corrupt: a row is truncated"))?;
    Ok((u32::from_le_bytes(*state) as usize, entry))
}

/// Decodes a spilled entry.
pub(crate) fn decode<T: DeserializeOwned>(entry: &[u8]) -> OperatorResult<T> {
    codec::decode(entry).map(|(value, _)| value).map_err(unreadable::<T>)
}

/// Decodes only the key with which a spilled entry starts.
pub(crate) fn decode_key<K: DeserializeOwned>(entry: &[u8]) -> OperatorResult<K> {
    codec::TupleReader::new(entry).and_then(|mut entry| entry.element()).map_err(unreadable::<K>)
}

fn unreadable<T>(error: CodecError) -> OperatorError {
    OperatorError::fatal(format!("spilled state cannot be read as `{}`: {error}", std::any::type_name::<T>()))
}

/// Removes the expired parts of an entry. Returns `None` if all of it has expired.
pub(crate) type ExpiryFilter = Box<dyn Fn(&[u8]) -> OperatorResult<Option<Vec<u8>>> + Send>;

/// Writes the spilled entries of one state to a checkpoint.
pub(crate) struct CheckpointWriter {
    pub(crate) frames: Frames,
    /// Filters out expired data, if the state has a TTL.
    pub(crate) unexpired: Option<ExpiryFilter>,
}

impl From<Frames> for CheckpointWriter {
    fn from(frames: Frames) -> Self {
        Self { frames, unexpired: None }
    }
}

/// The spilled keys of one store.
pub(crate) struct SpillStore {
    rows: SpilledRows,
    /// The timer index of each time domain.
    due: [TimerIndex; 2],
}

impl SpillStore {
    pub(super) fn new(directory: &Path) -> Self {
        Self { rows: SpilledRows::new(directory, true), due: [(), ()].map(|()| TimerIndex::new(directory)) }
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// Returns the size of the in-memory indexes, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.rows.bytes() + self.due.iter().map(TimerIndex::bytes).sum::<usize>()
    }

    /// Spills the chosen keys. Returns false, after a warning, if they stay in memory. `disks` is the number
    /// of spill stores that share the budget.
    pub(crate) fn spill(
        &mut self,
        hot: &mut dyn Spillable,
        choice: &EvictionPlan,
        disks: usize,
    ) -> OperatorResult<bool> {
        let added = self.add(hot, choice, choice.memory / disks);
        self.due.iter_mut().try_for_each(TimerIndex::settle)?;
        match added {
            Ok(()) => hot.retain(&|hash| choice.leaves(hash).is_none()),
            // Do not fail yet: the state may still fit in memory.
            Err(error) if error.is_recoverable() => {
                notice::warn(format_args!("{error}. The state stays in memory until spilling succeeds"));
                return Ok(false);
            }
            Err(error) => return Err(error),
        }
        Ok(true)
    }

    fn add(&mut self, hot: &dyn Spillable, choice: &EvictionPlan, memory: usize) -> OperatorResult<()> {
        let mut leaving = SpillBatch::default();
        hot.write(choice, &mut leaving)?;
        let SpillBatch { bytes, mut rows, due } = leaving;
        for (all, mut entries) in self.due.iter_mut().zip(due) {
            // Index only a key's earliest timer. The others are reloaded with it.
            entries.sort_unstable_by_key(|(time, place)| (*place, *time));
            entries.dedup_by_key(|(_, place)| *place);
            all.add(entries)?;
        }
        if rows.is_empty() {
            return Ok(());
        }
        rows.sort_unstable_by_key(|(place, _)| *place);
        self.rows.add(memory, rows.len() as u64, 0, |out| {
            rows.iter().try_for_each(|(place, row)| out.push(*place, &bytes[row.clone()]))
        })
    }

    /// Reloads the keys at these spill addresses.
    pub(crate) fn fetch(&mut self, hot: &mut dyn Spillable, mut places: Vec<u64>) -> OperatorResult<()> {
        if self.is_empty() || places.is_empty() {
            return Ok(());
        }
        places.sort_unstable();
        places.dedup();
        let mut read = Ok(());
        self.rows.take(&places, |row| {
            if read.is_ok() {
                read = entry_of(row).and_then(|(state, entry)| hot.read(state, entry));
            }
        })?;
        read
    }

    /// Reloads a few arbitrary keys.
    pub(crate) fn fetch_first(&mut self, hot: &mut dyn Spillable) -> OperatorResult<()> {
        let mut read = Ok(());
        self.rows.take_before(u64::MAX, |row| {
            if read.is_ok() {
                read = entry_of(row).and_then(|(state, entry)| hot.read(state, entry));
            }
        })?;
        read
    }

    /// Returns a lower bound for the next timer of any spilled key in a time domain.
    #[inline]
    pub(crate) fn next_due(&self, domain: TimeDomain) -> Option<Timestamp> {
        self.due[domain as usize].next()
    }

    /// Counts the spilled keys that are known to have a timer due by `now`.
    pub(super) fn count_due(&self, domain: TimeDomain, now: Timestamp) -> usize {
        self.due[domain as usize].count(now)
    }

    /// Reloads the first `keys` keys that have a timer due by `now`.
    pub(super) fn wake(
        &mut self,
        hot: &mut dyn Spillable,
        domain: TimeDomain,
        now: Timestamp,
        keys: usize,
    ) -> OperatorResult<()> {
        let places = self.due[domain as usize].take(now, keys)?;
        self.fetch(hot, places)
    }

    /// Drops the keys outside these key groups.
    pub(crate) fn retain(&mut self, key_groups: &Range<u16>) -> OperatorResult<()> {
        self.rows.retain(key_groups)
    }

    /// Drops expired rows where that is cheap.
    pub(crate) fn expire(&mut self, now: Timestamp) {
        self.rows.expire(now);
    }

    /// Returns a snapshot of the rows, which [`entry_of`] decodes.
    pub(crate) fn rows(&self) -> Snapshot {
        self.rows.snapshot(None)
    }

    /// Captures the spilled entries for a checkpoint. `states` has a writer for each state number.
    pub(crate) fn capture(&self, mut states: Vec<CheckpointWriter>) -> SnapshotFn {
        let rows = self.rows();
        Box::new(move |writer| {
            if rows.is_empty() || !writer.takes_keyed() {
                return Ok(());
            }
            rows.read(|place, row| {
                let (state, entry) = entry_of(row)?;
                let unknown = || {
                    OperatorError::recoverable("a spill file is corrupt: a row refers to an unknown state")
                };
                let CheckpointWriter { frames, unexpired } = states.get_mut(state).ok_or_else(unknown)?;
                match unexpired.as_ref().map(|unexpired| unexpired(entry)).transpose()? {
                    None => frames.push_bytes(writer, key_group_of(place), entry),
                    Some(Some(entry)) => frames.push_bytes(writer, key_group_of(place), &entry),
                    Some(None) => Ok(()),
                }
            })?;
            states.into_iter().try_for_each(|state| state.frames.finish(writer))
        })
    }
}
