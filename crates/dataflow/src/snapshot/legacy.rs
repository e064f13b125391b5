//! Reads the incremental checkpoints of release 0.2.0, which consist of deltas. Only a restore uses this
//! module.
//!
//! A subtask's keyed state was written in full once, and then as deltas (layers). Each delta holds the
//! complete state of the keys that changed since the previous one, and tombstones for deleted keys. A restore
//! applies the deltas in order, and a later delta replaces all earlier state of its keys.
//!
//! ```text
//! checkpoint   changes before it   wrote                      a restore reads
//! 1            a=1, b=1, c=1       base:  a=1, b=1, c=1       1
//! 2            a=2                 delta: a=2                 1, 2
//! 3 (aborted)  delete b            delta: tombstone b         -
//! 4            c=2                 delta: tombstone b, c=2    1, 2, 4, which yields a=2, c=2
//! ```

use super::entry::{EntryContent, StateEntry};
use super::state::RestoredState;
use crate::base::ids::CheckpointId;

impl StateEntry {
    /// The checkpoint that wrote this entry if it is a delta, otherwise 0.
    pub fn legacy_layer(&self) -> CheckpointId {
        match &self.content {
            EntryContent::LegacyFrames(link) => link.layer,
            EntryContent::Frames | EntryContent::File { .. } => 0,
        }
    }

    /// The key columns by which a later delta replaces this entry's rows. Empty if it replaces none.
    pub fn legacy_key_columns(&self) -> &[usize] {
        match &self.content {
            EntryContent::LegacyFrames(link) => &link.key_columns,
            EntryContent::Frames | EntryContent::File { .. } => &[],
        }
    }
}

impl RestoredState {
    /// The deltas, in the order to apply them. A delta replaces all earlier state of its keys.
    pub fn legacy_deltas(&self) -> impl Iterator<Item = &RestoredState> {
        self.layers.values()
    }
}
