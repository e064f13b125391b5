//! Plain tables: materialized tables whose rows come from statements instead of a query.
//!
//! The rows are in one ordinary shard, so they are read, spilled and checkpointed as those of any
//! materialized table. Only the write path differs. A client applies each write directly to the shard, under
//! the lock that a checkpoint barrier also takes, so no checkpoint holds part of a write. The job's source
//! emits no rows: it only makes the job take the checkpoint that commits the writes. A local table has no
//! job, and commits at once.
//!
//! - the shard's side: [`queue`] orders the writes (no I/O), [`session`] applies one, and [`source`] requests
//!   its checkpoint; [`sequences`] numbers the rows of identity columns; [`local`]: a table without a job
//! - [`prepared`]: a write of a transaction with several tables, until its outcome is known
//! - [`recovery`]: completes such a write without its client
//! - the client's side: [`changes`] holds the uncommitted rows, and [`transaction`] commits them, retrying on
//!   failures; [`key_set`] finds and counts repeated keys

mod changes;
mod key_set;
mod local;
mod prepared;
mod queue;
mod recovery;
mod sequences;
mod session;
mod source;
mod transaction;

pub use self::changes::{Uncommitted, key_text};
pub use self::key_set::{KeySet, complete_keys};
pub use self::local::LocalTable;
pub(super) use self::prepared::PreparedWrite;
pub(super) use self::queue::WriteQueue;
pub use self::sequences::SequencePositions;
pub(super) use self::sequences::Sequences;
pub(super) use self::session::ShardWriteSession;
pub use self::source::CommitSource;
pub use self::transaction::{RenewingHost, TableTransaction};

#[cfg(test)]
mod tests;
