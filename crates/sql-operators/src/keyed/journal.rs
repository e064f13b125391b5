//! A *journal* records the changes to a large key since it was last written. The next write then appends a
//! [patch](super::runs) to the stored key, instead of exporting all its entries.
//!
//! Invariant: the stored key and its journal together give the key's state. An operator ends the journal on a
//! change that it cannot record, and the key is then written whole.

use arrow::array::ArrayRef;
use streamkeeper_dataflow::OperatorResult;

/// The journals of an operator, by key id.
pub trait Journals {
    /// Starts an empty journal for a key whose current state is stored. The operator may decline.
    fn start(&mut self, id: u32, stored: &StoredEntries);

    /// Drops the journal of a key, if it has one.
    fn end(&mut self, id: u32);

    /// The size of one state of a key, and of its changes. Returns `None` if there is no journal.
    fn size(&self, state: usize, id: u32) -> Option<JournalSize>;

    /// Exports the changes to one state of keys that have journals, and empties those journals.
    ///
    /// # Errors
    /// When the changes are too large for one batch.
    fn take(&mut self, state: usize, ids: &[u32]) -> OperatorResult<Patches>;
}

/// Describes the stored form of a key.
#[derive(Default)]
pub struct StoredEntries {
    /// The number of rows and list elements, including superseded ones.
    pub(crate) count: usize,
    /// The estimated size of the superseded entries.
    pub(crate) garbage_bytes: usize,
    /// For each state, the sorted positions of the rows that patches have removed. Empty without patches.
    pub(crate) removed_positions: Vec<Vec<u32>>,
}

/// Estimates that decide between a patch and a rewrite.
#[derive(Clone, Copy, Default)]
pub struct JournalSize {
    /// The current entries. Zero exactly if the key has no rows in this state.
    pub(crate) live_bytes: usize,
    /// The entries that a patch would add.
    pub(crate) added_bytes: usize,
    /// The entries that a patch would supersede.
    pub(crate) garbage_bytes: usize,
}

/// How a patch changes the rows of a state. The discriminants are stored.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum PatchKind {
    /// Removes rows by their position among all rows that were stored for the key, and appends rows.
    RowsByPosition = 0,
    /// Removes rows by the absolute value of their sequence number, and appends rows.
    RowsByNumber = 1,
    /// Replaces the key's only row. The lists of the new row continue those of the old one.
    Lists = 2,
}

/// The changes to one state of some keys.
pub struct Patches {
    pub(crate) kind: PatchKind,
    /// The new rows in the stored schema, grouped by key.
    pub(crate) columns: Vec<ArrayRef>,
    /// The index of each new row's key.
    pub(crate) owners: Vec<u32>,
    /// For each key, the positions or numbers of its removed rows.
    pub(crate) removed: Vec<Vec<u32>>,
}
