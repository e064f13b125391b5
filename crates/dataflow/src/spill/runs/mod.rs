//! A log-structured store of keyed state, whose immutable files are both spill files and checkpoint files.
//!
//! A [`RunStore`] maps ordered [`Key`]s to byte strings. Writes are buffered, and flushed as a *run*: files
//! with disjoint key ranges. A value or a tombstone hides the key's entries in older runs, and an *append*
//! continues them. A checkpoint flushes the buffer and lists the files. A restore adopts that list without
//! reading it.
//!
//! ```text
//! step                     oldest run   newer run   a checkpoint uploads
//! put a, b, c, d           [a b] [c d]              both files
//! put a', delete c         [a b] [c d]  [a' -c]     [a' -c]
//! first step of a merge    [a' b] [c d] [.. -c]     nothing: a merge uploads its own output
//! second step              [a' b] [d]               nothing
//! ```
//!
//! Invariants: a merge step or a rescale only narrows the range in which a file is visible, so the store can
//! be checkpointed between any two steps. Only a merge into the oldest run drops tombstones. Background work
//! never changes the result of a read.
//!
//! Each module imports only from those that are listed before it:
//!
//! - `key`: keys and entries; `block`, `index`: the file format; `batch`: unsorted writes
//! - `resources`: memory and disk; `file`, `writer`: reading and writing one file
//! - `run`: the visible slices of files; `listing`: their form in a checkpoint
//! - `lookup`, `scan`: reads of several runs; `merge`: merge steps; `policy`: which runs to merge
//! - `head_start`: the delay of background work after a restore
//! - `buffer`: writes that are not flushed; `tree`: the shared state; `maintenance`: background work
//! - `reader`, `store`: the interface

mod batch;
mod block;
mod buffer;
mod file;
mod head_start;
mod index;
mod key;
mod listing;
mod lookup;
mod maintenance;
mod merge;
mod policy;
mod reader;
mod resources;
mod run;
mod scan;
mod store;
#[cfg(test)]
mod tests;
mod tree;
mod writer;

pub use self::batch::WriteBatch;
pub use self::key::{Entry, Key, KeyRange, OwnedKey};
#[cfg(test)]
pub(crate) use self::maintenance::Activity;
pub use self::reader::{RunReader, RunSnapshot};
pub use self::store::RunStore;
