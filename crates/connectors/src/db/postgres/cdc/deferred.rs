//! Buffers rows that are assigned a new value of a DEFERRABLE key, until their transaction commits.
//!
//! `SET id = id + 1` gives a row its new key while another row still has that key. Emitting such rows after
//! all deletions keeps the key unique after every change, which downstream operators rely on.

use std::collections::BTreeMap;

use super::rewind::{RowValues, row_bytes};

/// Maximum size of the buffered rows of one transaction.
pub(super) const MAX_DEFERRED_BYTES: usize = 1 << 30;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct DeferredRow {
    /// The index among the captured tables.
    pub(super) table: usize,
    pub(super) key: Vec<u8>,
    pub(super) values: RowValues,
}

/// A multiset of rows. Its order is deterministic, so a restored reader can skip the rows already emitted.
#[derive(Default)]
pub(super) struct DeferredRows {
    counts: BTreeMap<DeferredRow, u64>,
    bytes: usize,
}

impl DeferredRows {
    pub(super) fn is_empty(&self) -> bool {
        self.counts.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.bytes > MAX_DEFERRED_BYTES
    }

    pub(super) fn insert(&mut self, row: DeferredRow) {
        self.bytes += row.key.len() + row_bytes(&row.values);
        *self.counts.entry(row).or_default() += 1;
    }

    /// Removes one copy of a row. Returns false if there is none.
    pub(super) fn remove(&mut self, row: &DeferredRow) -> bool {
        let Some(count) = self.counts.get_mut(row) else { return false };
        *count -= 1;
        if *count == 0 {
            self.counts.remove(row);
        }
        self.bytes -= row.key.len() + row_bytes(&row.values);
        true
    }

    pub(super) fn pop(&mut self) -> Option<DeferredRow> {
        let (row, count) = self.counts.pop_first()?;
        if count > 1 {
            self.counts.insert(row.clone(), count - 1);
        }
        self.bytes -= row.key.len() + row_bytes(&row.values);
        Some(row)
    }
}
