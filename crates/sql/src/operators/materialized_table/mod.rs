//! Materialized tables: the rows of a query as keyed state that others can read, and the ways to read it.
//!
//! - [`rows`]: a row for each key, in memory or on disk; [`history`]: what they were at the latest complete checkpoint (pure)
//! - [`shard`]: both behind a lock, as readers ask them; [`keep`]: the operator that fills them
//! - [`reader`]: all shards as one table, and what a lookup join asks; [`source`]: a job reads it; [`follow`]: and makes a changelog of that

mod follow;
mod history;
mod keep;
mod reader;
mod rows;
mod shard;
mod source;

use streamkeeper_dataflow::queryable::Wanted;

pub(crate) use self::follow::Follow;
pub(crate) use self::keep::Keep;
pub(crate) use self::reader::LookedUp;
pub use self::reader::Reader;
pub(crate) use self::source::{Reads, TableSource};
pub use crate::catalog::materialized::Shape;

/// Rows of a batch that is given to others.
const BATCH_ROWS: usize = 8192;

impl Shape {
    /// The columns by which rows are kept.
    pub(crate) fn kept_by(&self) -> Vec<usize> {
        if self.key.is_empty() { (0..self.columns.len()).collect() } else { self.key.clone() }
    }

    /// What a reader of these columns asks for.
    fn wanted(&self, columns: &[usize]) -> Wanted {
        let text = |at: &usize| format!("`{}` {}", self.columns[*at].name, self.columns[*at].data_type.kind);
        Wanted { columns: columns.iter().map(text).collect(), key: self.kept_by().iter().map(text).collect() }
    }
}

#[cfg(test)]
mod tests;
