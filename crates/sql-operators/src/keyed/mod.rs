//! The framework for operators with keyed state.
//!
//! An operator implements [`KeyedLogic`], which defines how it processes a batch, and [`KeyedStorage`], which
//! exports and imports its state as rows. [`KeyedOperator`] provides the rest for every such operator:
//! checkpointing and restore, redistribution by key group, state TTL, and spilling when memory is full.
//!
//! - [`logic`]: the traits that an operator implements; [`operator`]: the operator that runs them
//! - [`containers`]: the shared containers that store, export and import an operator's rows
//! - [`tiered`]: the memory and disk tiers; [`cold`]: the disk tier; [`runs`]: its stored format
//! - [`wide_source`]: the spilled entries of keys that stay in memory
//! - [`last_access`]: the accesses to each key, with its [`heat`] and its [`changes`]; [`busy_keys`]
//! - [`journal`], [`row_journals`]: the changes within large keys; [`write_through`]: appends to other keys
//! - [`capture`]: checkpoints; [`appended`]: checkpoints of operators that only buffer rows
//! - [`backlog`]: writing the changed keys in steps before a barrier
//! - [`lazy_restore`]: lazy restore of full snapshots; [`legacy`]: reads checkpoints that consist of deltas
//! - [`restore`]: restoring within the memory budget; [`added_columns`]: restoring rows that lack new columns
//! - [`slices`]: the steps of a restore; [`state_names`]: well-known states
//! - [`ttl`]: state TTL; [`access_times`]: the access times that checkpoints store for the TTL
//! - [`panes`]: short-lived state that is dropped as a whole; [`pieces`]: divides large batches

mod access_times;
mod added_columns;
mod appended;
mod backlog;
mod busy_keys;
mod capture;
mod changes;
mod cold;
pub(crate) mod containers;
mod footprint;
mod heat;
mod journal;
mod last_access;
mod lazy_restore;
pub mod legacy;
mod logic;
mod operator;
mod panes;
mod pending;
mod pieces;
mod restore;
mod row_journals;
mod runs;
mod slices;
pub(crate) mod state_names;
mod tiered;
mod ttl;
mod wide_source;
mod write_through;

pub use self::appended::AppendedRows;
pub(crate) use self::appended::{BufferedState, Placement};
pub(crate) use self::cold::warn_about_spilling;
pub(crate) use self::journal::PatchKind;
pub use self::journal::{JournalSize, Journals, Patches, StoredEntries};
pub use self::last_access::LastAccess;
pub(crate) use self::logic::DeferredColumns;
use self::logic::rows_of;
pub use self::logic::{KeyedLogic, KeyedStateDescriptor, KeyedStorage};
pub use self::operator::KeyedOperator;
pub(crate) use self::panes::{PaneId, Panes};
pub(crate) use self::pending::{MAX_SPILLED_PENDING_ROWS, PendingRows};
pub(crate) use self::row_journals::{ChangedRows, RowJournals};
pub use self::runs::StoredRuns;
pub(crate) use self::runs::{EncodedKeys, RowDecoder, RowEncoder};
pub(crate) use self::tiered::TieredState;
pub(crate) use self::wide_source::EntryRun;
pub use self::wide_source::{RestoredChunks, WideSource};
pub(crate) use self::write_through::AppendedRow;

/// Number of rows that are processed in one chunk.
const CHUNK_ROWS: usize = 1 << 16;

#[cfg(test)]
mod tests;
