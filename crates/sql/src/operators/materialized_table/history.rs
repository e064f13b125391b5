//! Row history that lets a shard serve the latest complete checkpoint while later ones are in progress.
//! Performs no I/O.
//!
//! The rows visible in an epoch are the current and the replaced rows that were written in or before it. A
//! new key therefore costs nothing here, and a frequently updated key costs one row per epoch.
//!
//! Invariant: for each key, at most one row, current or replaced, is visible in the served epoch.

use std::collections::{BTreeMap, VecDeque};
use std::time::Instant;

use arrow::array::{ArrayRef, BooleanArray, RecordBatch};
use arrow::compute::filter_record_batch;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::element::CheckpointId;

use super::rows::{Epoch, EpochChanges, marks};
use crate::operators::keys::{GroupTable, NO_GROUP, key_columns};

/// Maximum number of pending barriers. Only one checkpoint is in flight at a time; the others are savepoints,
/// have failed, or are about to be confirmed.
const MAX_PENDING_BARRIERS: usize = 4;

/// Maximum size of the log of changed keys. A subscriber that misses evicted keys rereads all rows.
const MAX_KEY_LOG_BYTES: usize = 64 << 20;

/// The end of an epoch.
#[derive(Debug, Clone, Copy)]
pub(super) struct Barrier {
    pub(super) epoch: Epoch,
    pub(super) checkpoint: CheckpointId,
    pub(super) at: Instant,
    pub(super) rows: u64,
    /// All input was read.
    pub(super) is_final: bool,
}

/// Batches with the epoch in which they arrived, oldest first.
#[derive(Default)]
struct EpochLog {
    batches: VecDeque<(Epoch, RecordBatch)>,
    bytes: usize,
}

impl EpochLog {
    fn push(&mut self, epoch: Epoch, batch: RecordBatch) {
        if batch.num_rows() > 0 {
            self.bytes += batch.get_array_memory_size();
            self.batches.push_back((epoch, batch));
        }
    }

    /// Forgets those up to an epoch.
    fn forget(&mut self, last: Epoch) {
        while self.batches.front().is_some_and(|(epoch, _)| *epoch <= last) {
            self.bytes -= self.batches.pop_front().map_or(0, |(_, batch)| batch.get_array_memory_size());
        }
    }
}

/// Locates the replaced rows of the served epoch in a prefix of the log. It is built on demand.
struct ReplacedRowIndex {
    keys: GroupTable,
    places: Vec<(usize, usize)>,
    batches: usize,
}

/// The replaced rows and changed keys of a shard, by epoch.
#[derive(Default)]
pub(super) struct History {
    shown: Option<Barrier>,
    pending: VecDeque<Barrier>,
    replaced: EpochLog,
    index: Option<ReplacedRowIndex>,
    keys: EpochLog,
    /// Up to this epoch it is not known any more which keys have changed.
    forgotten: Epoch,
    /// Up to which epoch each has heard of changes, by their numbers.
    followers: BTreeMap<u64, Epoch>,
}

impl History {
    /// What is shown; `None`: no checkpoint is complete yet.
    pub(super) fn shown(&self) -> Option<Barrier> {
        self.shown
    }

    pub(super) fn bytes(&self) -> usize {
        let index = self.index.as_ref().map_or(0, |index| index.keys.bytes(0) + size_of_val(&*index.places));
        self.replaced.bytes + self.keys.bytes + index
    }

    pub(super) fn note(&mut self, epoch: Epoch, changed: EpochChanges) {
        self.replaced.push(epoch, changed.replaced);
        if epoch > self.forgotten {
            self.keys.push(epoch, changed.keys);
        }
        while let Some((oldest, _)) =
            self.keys.batches.front().filter(|_| self.keys.bytes > MAX_KEY_LOG_BYTES)
        {
            self.forgotten = *oldest;
            self.keys.forget(self.forgotten);
        }
    }

    pub(super) fn on_barrier(&mut self, barrier: Barrier) -> OperatorResult<()> {
        self.pending.push_back(barrier);
        if self.pending.len() <= MAX_PENDING_BARRIERS {
            return Ok(());
        }
        // Checkpoints fail one after the other: what only these would have shown goes.
        self.pending.pop_front();
        self.index = None;
        let epochs: Vec<Epoch> =
            self.shown.iter().chain(&self.pending).map(|barrier| barrier.epoch).collect();
        for (replaced_in, rows) in std::mem::take(&mut self.replaced).batches {
            let is_needed =
                |written: &Epoch| Some(epochs.iter().any(|epoch| (*written..replaced_in).contains(epoch)));
            let needed: BooleanArray = marks(&rows).1.values().iter().map(is_needed).collect();
            self.replaced.push(replaced_in, filter_record_batch(&rows, &needed)?);
        }
        Ok(())
    }

    /// Shows the rows of a checkpoint from now on; false: it is none of those that may be shown next.
    pub(super) fn complete(&mut self, checkpoint: CheckpointId) -> bool {
        let Some(at) = self.pending.iter().position(|barrier| barrier.checkpoint == checkpoint) else {
            return false;
        };
        let barrier = self.pending[at];
        self.pending.drain(..=at);
        (self.shown, self.index) = (Some(barrier), None);
        self.replaced.forget(barrier.epoch);
        self.keys.forget(self.followers.values().copied().fold(barrier.epoch, Epoch::min));
        true
    }

    /// Rows that have been replaced since the epoch that is shown; some are later ones.
    pub(super) fn replaced(&self) -> impl Iterator<Item = &RecordBatch> {
        self.replaced.batches.iter().map(|(_, rows)| rows)
    }

    /// Of each of some keys the batch and the row among the replaced ones that is of the epoch that is shown. `by`: their columns that are the key.
    pub(super) fn find(
        &mut self,
        by: &[usize],
        keys: &[ArrayRef],
        count: usize,
    ) -> OperatorResult<Vec<Option<(&RecordBatch, usize)>>> {
        let Some(shown) = self.shown.filter(|_| !self.replaced.batches.is_empty()) else {
            return Ok(vec![None; count]);
        };
        let mut index = match self.index.take() {
            Some(index) => index,
            None => {
                let types: Vec<_> = keys.iter().map(|key| key.data_type().clone()).collect();
                ReplacedRowIndex { keys: GroupTable::new(&types)?, places: Vec::new(), batches: 0 }
            }
        };
        let mut ids = Vec::new();
        for (batch, (_, rows)) in self.replaced.batches.iter().enumerate().skip(index.batches) {
            index.keys.intern(&key_columns(rows, by)?, rows.num_rows(), &mut ids)?;
            index.places.resize(index.keys.capacity(), (usize::MAX, 0));
            for (row, written) in marks(rows).1.values().iter().enumerate() {
                if *written <= shown.epoch {
                    index.places[ids[row] as usize] = (batch, row);
                }
            }
        }
        index.batches = self.replaced.batches.len();
        let index = self.index.insert(index);
        index.keys.lookup(keys, count, &mut ids)?;
        let found = |id: u32| {
            let (batch, row) = (id != NO_GROUP).then(|| index.places[id as usize])?;
            Some((&self.replaced.batches.get(batch)?.1, row))
        };
        Ok(ids.into_iter().map(found).collect())
    }

    /// Somebody has the rows that are shown, and wants to hear what changes. Gives his number.
    pub(super) fn follow(&mut self) -> u64 {
        let number = self.followers.last_key_value().map_or(0, |(last, _)| last + 1);
        self.followers.insert(number, self.shown.map_or(0, |shown| shown.epoch));
        number
    }

    /// The keys that have changed in what is shown since a follower last heard; `None`: too many to remember.
    pub(super) fn news(&mut self, follower: u64) -> Option<Vec<RecordBatch>> {
        let (now, heard) = (self.shown?.epoch, self.followers.get_mut(&follower)?);
        let heard = std::mem::replace(heard, now);
        let new = self.keys.batches.iter().filter(|(epoch, _)| (heard + 1..=now).contains(epoch));
        (heard == now || heard >= self.forgotten).then(|| new.map(|(_, keys)| keys.clone()).collect())
    }

    pub(super) fn unfollow(&mut self, follower: u64) {
        self.followers.remove(&follower);
    }
}
