//! Tracks the keys of an upsert source whose latest row is a [bad row](streamkeeper_dataflow::api::bad_rows).
//!
//! Downstream state has not received that row, so it cannot supply the TOAST values that the key's next update
//! omits. The reader fetches them from the table instead.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

/// Maximum number of keys in the checkpointed state of a table.
const MAX_KEYS: usize = 4096;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct WithheldKeys {
    ids: BTreeSet<u64>,
    /// Whether there were too many keys, so that all count as withheld.
    has_overflowed: bool,
}

impl WithheldKeys {
    pub(super) fn is_empty(&self) -> bool {
        self.ids.is_empty() && !self.has_overflowed
    }

    #[inline]
    pub(super) fn extend(&mut self, ids: Vec<u64>) {
        self.ids.extend(ids);
        self.has_overflowed |= self.ids.len() > MAX_KEYS;
        if self.has_overflowed {
            self.ids.clear();
        }
    }

    /// Removes a key, and returns whether it may have been withheld.
    pub(super) fn remove(&mut self, id: u64) -> bool {
        self.ids.remove(&id) || self.has_overflowed
    }
}
