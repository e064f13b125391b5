//! An index of the stored keys by their next event-time timer, such as the end of a session window. It finds
//! the keys that a watermark must reload, also after a restore, without reading any others.
//!
//! Invariants: the index has exactly the timers in the headers of the [records](super::record). No timer of a
//! key that is not in memory precedes the cursor of its key group.

use std::collections::BTreeMap;
use std::ops::Range;

use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::spill::key_group_of;
use streamkeeper_dataflow::spill::runs::{Key, KeyRange, RunStore, WriteBatch};

use super::bytes::read_array;
use super::keys::EncodedKeys;

pub(in crate::keyed) const NO_TIMER: Timestamp = Timestamp::MAX;

/// The timer of a key that cannot be evicted. A [restore](crate::keyed::restore) finds such keys by it.
pub(in crate::keyed) const PINNED: Timestamp = Timestamp::MIN;

/// The timers of a key group are read in pages of this size.
const SCAN_BYTES: usize = 2 << 10;

/// Encodes a time so that the bytes sort as the times do.
fn time_bytes(time: Timestamp) -> [u8; 8] {
    (time ^ Timestamp::MIN).to_be_bytes()
}

fn timer_key<'a>(key: Key<'_>, time: Timestamp, suffix: &'a mut Vec<u8>) -> Key<'a> {
    suffix.clear();
    suffix.extend_from_slice(&time_bytes(time));
    suffix.extend_from_slice(key.suffix);
    Key { position: u64::from(key_group_of(key.position)) << 48, suffix }
}

/// Where the timers of a key group are read next.
struct Cursor {
    time: Timestamp,
    key: Vec<u8>,
}

pub(in crate::keyed) struct StoredTimers {
    pub(in crate::keyed) runs: RunStore,
    changes: WriteBatch,
    cursors: BTreeMap<u16, Cursor>,
    suffix_buffer: Vec<u8>,
}

impl StoredTimers {
    pub(in crate::keyed) fn new(runs: RunStore) -> Self {
        Self { runs, changes: WriteBatch::default(), cursors: BTreeMap::new(), suffix_buffer: Vec::new() }
    }

    /// Replaces the timer of a key whose record expires at `expires_at`. [`Self::commit`] must follow.
    pub(in crate::keyed) fn replace(
        &mut self,
        key: Key<'_>,
        old: Timestamp,
        new: Timestamp,
        expires_at: Timestamp,
    ) {
        if old != NO_TIMER && old != new {
            self.changes.delete(timer_key(key, old, &mut self.suffix_buffer));
        }
        if new != NO_TIMER {
            let timer = timer_key(key, new, &mut self.suffix_buffer);
            self.changes.put(timer, &key.position.to_le_bytes(), expires_at);
        }
    }

    pub(in crate::keyed) fn commit(&mut self) {
        if !self.changes.is_empty() {
            self.runs.write(std::mem::take(&mut self.changes));
        }
    }

    /// Records that a key of this key group, whose timer is at `time` or later, is not in memory.
    pub(in crate::keyed) fn rewind(&mut self, key_group: u16, time: Timestamp) {
        if time != NO_TIMER && self.cursors.get(&key_group).is_none_or(|cursor| time <= cursor.time) {
            self.cursors.insert(key_group, Cursor { time, key: Vec::new() });
        }
    }

    pub(in crate::keyed) fn retain(&mut self, key_groups: &Range<u16>) -> OperatorResult<()> {
        self.cursors.retain(|key_group, _| key_groups.contains(key_group));
        self.runs.retain(key_groups)
    }

    /// Returns up to `limit` keys that are due by `now`, and moves the cursors past them. Some may be in
    /// memory. The result is empty only if no other key is due.
    pub(in crate::keyed) fn take_due(&mut self, now: Timestamp, limit: usize) -> OperatorResult<EncodedKeys> {
        let mut due = EncodedKeys::default();
        for (key_group, cursor) in &mut self.cursors {
            if cursor.time > now || due.len() >= limit {
                continue;
            }

            let mut range = KeyRange::key_groups(&(*key_group..key_group + 1));
            range.start.suffix = [&time_bytes(cursor.time)[..], &cursor.key].concat();
            let mut next = None;
            while next.is_none() && !range.is_empty() {
                self.runs.scan(&mut range, SCAN_BYTES, |mut timer| {
                    let time = Timestamp::from_be_bytes(read_array(&mut timer.key.suffix)?) ^ Timestamp::MIN;
                    if time <= now && due.len() < limit {
                        let position = u64::from_le_bytes(read_array(&mut timer.value)?);
                        due.push(Key { position, suffix: timer.key.suffix });
                    } else if next.is_none() {
                        next = Some(Cursor { time, key: timer.key.suffix.to_vec() });
                    }
                    Ok(())
                })?;
            }
            *cursor = next.unwrap_or(Cursor { time: NO_TIMER, key: Vec::new() });
        }

        self.cursors.retain(|_, cursor| cursor.time != NO_TIMER);
        Ok(due)
    }
}
