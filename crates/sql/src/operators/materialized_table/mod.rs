//! Materialized tables: the result of a query, stored as queryable keyed state, and the ways to read it.
//!
//! - [`rows`]: one row per key, in memory or on disk; [`history`]: the rows as of the latest complete
//!   checkpoint, which [`replaced_index`] finds by key (no I/O)
//! - [`shard`]: both under a lock, shared with readers; [`writer`]: the operator that writes them
//! - [`reader`]: reads all shards as one table, also for lookup joins; [`source`]: the source for jobs;
//!   [`follow`]: turns its output into a changelog
//! - consistency across tables: [`alignment`] finds the version boundaries in a changelog, [`inputs`] records
//!   them per checkpoint, and [`snapshot`] pins the versions of a query that [`agreement`] chooses

mod agreement;
mod alignment;
mod follow;
mod history;
mod inputs;
mod reader;
mod replaced_index;
mod rows;
mod shard;
mod snapshot;
mod source;
mod writer;

use streamkeeper_dataflow::queryable::ExpectedSchema;

pub(crate) use self::follow::TableChangelogOperator;
pub(crate) use self::inputs::FollowedTables;
pub(crate) use self::reader::MaterializedLookupTable;
pub use self::reader::Reader;
pub(crate) use self::snapshot::QuerySnapshot;
pub(crate) use self::source::{ReadMode, TableSource};
pub(crate) use self::writer::ShardWriter;
pub use crate::catalog::materialized::Shape;

/// Number of rows per batch that is sent to readers.
const BATCH_ROWS: usize = 8192;

impl Shape {
    /// The key columns of the stored rows.
    pub(crate) fn kept_by(&self) -> Vec<usize> {
        if self.key.is_empty() { (0..self.columns.len()).collect() } else { self.key.clone() }
    }

    /// Whether a table of this shape can serve a reader of these columns of the `old` shape.
    pub(crate) fn serves(&self, old: &Self, columns: &[usize]) -> bool {
        let wanted = old.wanted(columns);
        let own = self.wanted(&Vec::from_iter(0..self.columns.len()));
        wanted.key == own.key && wanted.columns.iter().all(|column| own.columns.contains(column))
    }

    /// The schema that a reader of these columns expects.
    fn wanted(&self, columns: &[usize]) -> ExpectedSchema {
        let text = |at: &usize| format!("`{}` {}", self.columns[*at].name, self.columns[*at].data_type.kind);
        ExpectedSchema {
            columns: columns.iter().map(text).collect(),
            key: self.kept_by().iter().map(text).collect(),
        }
    }
}

#[cfg(test)]
mod tests;
