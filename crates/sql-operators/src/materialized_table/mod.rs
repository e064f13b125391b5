//! Materialized tables: the result of a query, stored as queryable keyed state, and the ways to read it.
//!
//! - [`rows`]: one row per key, in memory or on disk; [`row_versions`]: the rows as of the latest complete
//!   checkpoint, which [`replaced_index`] finds by key in memory, and [`spilled_version`] on disk
//! - [`shard`]: the rows and the history under a lock; [`writer`]: the operator that writes them
//! - [`indexes`]: sorted copies of a shard's rows; [`index_keys`]: their keys; [`index_read`]: the ranges to read
//! - [`reader`]: reads all shards as one table, also for lookup joins; [`source`]: the source for jobs;
//!   [`follow`]: turns the source's output into a changelog, which [`increments`] continues after an ALTER
//! - [`resumable`]: a subscriber that starts at an earlier version
//! - consistency across tables: [`alignment`] finds the version boundaries in a changelog, [`inputs`] records
//!   them per checkpoint, and [`snapshot`] pins the versions of a query that [`agreement`] chooses
//! - [`source_copy`]: the copies of CDC tables in a shared reader; [`subscription`]: the source that follows them
//! - [`plain`]: tables that DML statements write directly; [`first_write`]: waits until one has rows

mod agreement;
mod alignment;
mod change_counter;
mod first_write;
mod follow;
mod increments;
mod index_keys;
mod index_read;
mod indexes;
mod inputs;
mod plain;
mod reader;
mod replaced_index;
mod resumable;
mod row_versions;
pub(crate) mod rows;
mod shard;
mod snapshot;
mod source;
mod source_copy;
mod spilled_version;
mod stale_reads;
mod subscription;
mod summary;
mod writer;

pub use self::follow::TableChangelogOperator;
pub use self::index_keys::is_indexable;
pub use self::index_read::{FirstRows, IndexRead};
pub use self::inputs::FollowedTables;
pub use self::plain::{
    CommitSource, KeySet, LocalTable, RenewingHost, SequencePositions, TableTransaction, Uncommitted,
    complete_keys, key_text,
};
pub use self::reader::MaterializedLookupTable;
pub use self::reader::Reader;
pub use self::resumable::ResumableSubscriber;
pub use self::snapshot::QuerySnapshot;
pub use self::source::{ReadMode, TableSource};
pub use self::source_copy::{SourceCopies, SourceCopy};
pub use self::stale_reads::StaleReads;
pub use self::subscription::Subscription;
pub use self::writer::ShardWriter;

/// Number of rows per batch that is sent to readers.
pub(crate) const BATCH_ROWS: usize = 8192;

#[cfg(test)]
mod tests;
