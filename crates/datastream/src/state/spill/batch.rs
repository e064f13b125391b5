//! The encoding of keyed state in runs.
//!
//! A run maps a key's *address* (the `place` of its hash) to all entries of one state at that address. Each entry
//! follows its length as a varint, and is encoded as in a checkpoint frame. Keys with the same address are stored,
//! loaded and evicted together, so no key needs a canonical encoding.

use std::ops::Range;

use serde::Serialize;
use serde::de::DeserializeOwned;
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::data::codec::{self, Codec, CodecError};
use streamkeeper_dataflow::spill::runs::{Key, WriteBatch};
use streamkeeper_dataflow::{OperatorError, OperatorResult};

/// The earliest timer of each time domain.
pub(crate) type EarliestTimers = [Option<Timestamp>; 2];

/// The stamp of an entry without a TTL.
pub(crate) const NEVER_EXPIRES: Timestamp = Timestamp::MAX;

/// One state of a store, as the target of serialized entries.
pub(crate) struct StateColumn<'a> {
    /// Identifies the state during the life of the subtask.
    pub(crate) number: usize,
    pub(crate) name: &'a str,
    pub(crate) codec: &'a Codec,
}

/// The serialized entries and timers of the keys that are written to the runs.
#[derive(Default)]
pub(crate) struct SpillBatch {
    /// The entries by state number.
    pub(super) states: Vec<SerializedState>,
    /// The addresses and times of the timers, by time domain.
    pub(super) timers: [Vec<(u64, Timestamp)>; 2],
}

#[derive(Default)]
pub(super) struct SerializedState {
    bytes: Vec<u8>,
    entries: Vec<SerializedEntry>,
}

struct SerializedEntry {
    address: u64,
    stamp: Timestamp,
    bytes: Range<usize>,
}

impl SpillBatch {
    /// Adds an entry. `stamp` is its latest TTL timestamp. The runs store that instead of an expiry time, because a
    /// restore can change the TTL.
    pub(crate) fn push(
        &mut self,
        column: &StateColumn<'_>,
        address: u64,
        stamp: Timestamp,
        entry: &impl Serialize,
    ) -> OperatorResult<()> {
        if self.states.len() <= column.number {
            self.states.resize_with(column.number + 1, SerializedState::default);
        }
        let state = &mut self.states[column.number];
        let start = state.bytes.len();
        let encoded = column.codec.encode(entry, &mut state.bytes);
        encoded.map_err(|e| OperatorError::fatal(format!("cannot encode state `{}`: {e}", column.name)))?;
        state.entries.push(SerializedEntry { address, stamp, bytes: start..state.bytes.len() });
        Ok(())
    }

    /// Records a timer of the key at `address`. `domain` is the index of its time domain.
    pub(crate) fn push_timer(&mut self, address: u64, domain: usize, time: Timestamp) {
        self.timers[domain].push((address, time));
    }
}

impl SerializedState {
    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.bytes.len() + self.entries.len() * size_of::<SerializedEntry>()
    }

    /// Groups the entries by address, and deletes those of the `replaced` addresses that have none.
    pub(super) fn into_writes(mut self, replaced: &[u64]) -> OperatorResult<WriteBatch> {
        self.entries.sort_unstable_by_key(|entry| entry.address);
        let mut writes = WriteBatch::default();
        writes.reserve(0, self.memory_bytes())?;
        for entries in self.entries.chunk_by(|a, b| a.address == b.address) {
            let stamp = entries.iter().fold(Timestamp::MIN, |latest, entry| latest.max(entry.stamp));
            writes.put_with(key_at(entries[0].address), stamp, |value| {
                for entry in entries {
                    push_varint(value, entry.bytes.len());
                    value.extend_from_slice(&self.bytes[entry.bytes.clone()]);
                }
            });
        }

        let mut replaced = replaced.to_vec();
        replaced.sort_unstable();
        let mut written = self.entries.iter().map(|entry| entry.address).peekable();
        for address in &replaced {
            while written.next_if(|written| written < address).is_some() {}
            if written.peek() != Some(address) {
                writes.delete(key_at(*address));
            }
        }
        Ok(writes)
    }
}

pub(super) fn key_at(address: u64) -> Key<'static> {
    Key { position: address, suffix: &[] }
}

/// Appends a number as `postcard` encodes it.
pub(super) fn push_varint(into: &mut Vec<u8>, mut number: usize) {
    while number >= 0x80 {
        into.push(number as u8 | 0x80);
        number >>= 7;
    }
    into.push(number as u8);
}

/// Passes each entry of a stored value to `visit`.
pub(super) fn for_each_entry(
    mut value: &[u8],
    mut visit: impl FnMut(&[u8]) -> OperatorResult<()>,
) -> OperatorResult<()> {
    while !value.is_empty() {
        let (entry, rest) = postcard::take_from_bytes::<&[u8]>(value)
            .map_err(|e| OperatorError::fatal(format!("an entry of a state file is corrupt: {e}")))?;
        visit(entry)?;
        value = rest;
    }
    Ok(())
}

/// Decodes a stored entry.
pub(crate) fn decode<T: DeserializeOwned>(entry: &[u8]) -> OperatorResult<T> {
    codec::decode(entry).map(|(value, _)| value).map_err(decode_error::<T>)
}

/// Decodes only the key with which a stored entry starts.
pub(crate) fn decode_key<K: DeserializeOwned>(entry: &[u8]) -> OperatorResult<K> {
    codec::TupleReader::new(entry).and_then(|mut entry| entry.element()).map_err(decode_error::<K>)
}

fn decode_error<T>(error: CodecError) -> OperatorError {
    OperatorError::fatal(format!("stored state cannot be read as `{}`: {error}", std::any::type_name::<T>()))
}
