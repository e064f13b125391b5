//! Timers of spilled keys, such as the end of a session window.
//!
//! Invariant: each spilled key has an entry for its next due time. Stale entries may remain, and only cause
//! the key to be reloaded early.

use std::path::Path;

use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::spill::SpilledRows;
use streamkeeper_dataflow::time::Timestamp;

/// The hashes of spilled keys, ordered by due time.
pub(super) struct SpilledTimers {
    entries: SpilledRows,
    /// Places that are due, and exceeded the limit of the last [`SpilledTimers::take`].
    overdue: Vec<u64>,
}

/// Numbers in the order of time.
fn number(time: Timestamp) -> u64 {
    time.cast_unsigned() ^ 1 << 63
}

impl SpilledTimers {
    pub(super) fn new(directory: &Path) -> Self {
        Self { entries: SpilledRows::new(directory, false), overdue: Vec::new() }
    }

    /// Memory for finding them, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.entries.bytes()
    }

    /// Notes times and places; of keys with [`Timestamp::MAX`] nothing is ever due.
    pub(super) fn add(&mut self, all: impl Iterator<Item = (Timestamp, u64)>) -> OperatorResult<()> {
        let mut all: Vec<_> = all.filter(|(time, _)| *time < Timestamp::MAX).collect();
        if all.is_empty() {
            return Ok(());
        }
        all.sort_unstable();
        self.entries.add(0, all.len() as u64, 0, |out| {
            all.iter().try_for_each(|(time, place)| out.push(number(*time), &place.to_le_bytes()))
        })
    }

    /// Up to `limit` places of keys of which something is due by `now`, in their order. When there are none any more the answer is empty.
    pub(super) fn take(&mut self, now: Timestamp, limit: usize) -> OperatorResult<Vec<u64>> {
        let (mut places, mut is_all) = (std::mem::take(&mut self.overdue), self.entries.is_empty());
        while !is_all && places.is_empty() {
            is_all = self.entries.take_before(number(now).saturating_add(1), |row| {
                places.extend(row.first_chunk().map(|place| u64::from_le_bytes(*place)));
            })?;
        }
        places.sort_unstable();
        places.dedup();
        self.overdue = places.split_off(limit.min(places.len()));
        Ok(places)
    }
}
