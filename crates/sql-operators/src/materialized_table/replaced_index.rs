//! Finds the replaced rows of a shard by key. Performs no I/O.
//!
//! The index is used under the shard's lock, so it is built for short pauses: it survives checkpoints, and
//! consists of small hash tables that never need a long rehash.
//!
//! Invariant: a key has at most one replaced row per epoch.

use std::collections::BTreeMap;

use arrow::array::{ArrayRef, RecordBatch};
use streamkeeper_dataflow::OperatorResult;

use super::rows::{Epoch, counts_and_epochs};
use crate::keys::{GroupTable, NO_GROUP, key_columns};

/// A segment accepts no further batch once it has this many keys.
const SEGMENT_KEYS: usize = 1 << 16;

/// One hash table of the index, with the batches that it refers to.
struct Segment {
    keys: GroupTable,
    batches: Vec<RecordBatch>,
    /// The batch and the row of each key.
    rows: Vec<(u32, u32)>,
}

/// The index of the rows that were replaced in one epoch.
#[derive(Default)]
struct EpochIndex {
    segments: Vec<Segment>,
    /// How many of the epoch's batches are indexed.
    batches: usize,
}

/// An index of replaced rows, by the epoch in which they were replaced.
#[derive(Default)]
pub(super) struct ReplacedRowIndex(BTreeMap<Epoch, EpochIndex>);

impl ReplacedRowIndex {
    /// The memory of the index, excluding the batches, which the history's log of replaced rows accounts for.
    pub(super) fn memory_bytes(&self) -> usize {
        let segments = self.0.values().flat_map(|epoch| &epoch.segments);
        segments.map(|segment| segment.keys.bytes(0) + size_of_val(&*segment.rows)).sum()
    }

    /// Drops the epochs up to and including `last`.
    pub(super) fn drop_through(&mut self, last: Epoch) {
        self.0.retain(|epoch, _| *epoch > last);
    }

    /// Drops the segments that refer to any but the first `batch_count` batches of an epoch.
    pub(super) fn truncate(&mut self, epoch: Epoch, batch_count: usize) {
        let Some(index) = self.0.get_mut(&epoch) else { return };
        while index.batches > batch_count
            && let Some(segment) = index.segments.pop()
        {
            index.batches -= segment.batches.len();
        }
    }

    /// Indexes the `batches` of an epoch that were added since the last call. `key_indices` lists their key
    /// columns.
    pub(super) fn extend<'a>(
        &mut self,
        epoch: Epoch,
        batches: impl Iterator<Item = &'a RecordBatch>,
        key_indices: &[usize],
    ) -> OperatorResult<()> {
        let index = self.0.entry(epoch).or_default();
        let mut ids = Vec::new();
        for batch in batches.skip(index.batches) {
            let keys = key_columns(batch, key_indices)?;
            let mut segment = match index.segments.pop_if(|last| last.keys.len() < SEGMENT_KEYS) {
                Some(last) => last,
                None => {
                    let types: Vec<_> = keys.iter().map(|key| key.data_type().clone()).collect();
                    Segment { keys: GroupTable::new(&types)?, batches: Vec::new(), rows: Vec::new() }
                }
            };
            segment.keys.intern(&keys, batch.num_rows(), &mut ids)?;
            segment.rows.resize(segment.keys.capacity(), (0, 0));
            for (row, id) in (0..).zip(&ids) {
                segment.rows[*id as usize] = (segment.batches.len() as u32, row);
            }
            segment.batches.push(batch.clone());
            index.segments.push(segment);
            index.batches += 1;
        }
        Ok(())
    }

    /// For each key, the row that was written in or before `epoch` and replaced after it.
    pub(super) fn find(
        &self,
        epoch: Epoch,
        keys: &[ArrayRef],
        count: usize,
    ) -> OperatorResult<Vec<Option<(&RecordBatch, usize)>>> {
        let mut found = vec![None; count];
        let mut missing = count;
        let mut ids = Vec::new();
        for segment in self.0.range(epoch + 1..).flat_map(|(_, index)| &index.segments) {
            segment.keys.lookup(keys, count, &mut ids)?;
            for (at, id) in ids.iter().enumerate().filter(|(_, id)| **id != NO_GROUP) {
                let (batch, row) = segment.rows[*id as usize];
                let batch = &segment.batches[batch as usize];
                let row = row as usize;
                if counts_and_epochs(batch).1.value(row) <= epoch && found[at].replace((batch, row)).is_none()
                {
                    missing -= 1;
                }
            }
            if missing == 0 {
                break;
            }
        }
        Ok(found)
    }
}
