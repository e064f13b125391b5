//! The interface between connectors and lookup joins.
//!
//! A subtask caches the whole table and receives its changes. So it can look up by any column, and no row
//! waits for a remote response. Invariant: before the first lookup, the subtask has received the whole table,
//! and it receives all changes in order.
//!
//! A table that is too large to cache is queried by key instead, for all keys of a batch at once.

use std::time::Duration;

use arrow::array::{RecordBatch, UInt32Array};
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::bad_rows::BadRows;
use streamkeeper_dataflow::api::operator::OperatorContext;

/// A table that can be used in a lookup join.
pub trait LookupSource: Send + Sync {
    /// Subscribes one subtask to the table's changes. `context.waker` is notified when changes are available.
    ///
    /// # Errors
    /// When the subscription cannot be started.
    fn follow(&self, context: &OperatorContext) -> OperatorResult<Box<dyn LookupTable>>;

    /// Returns a client for lookups by key, and the cache settings for its results. `keys` are indices into
    /// the projected columns. `None` means that the caller must cache the whole table with
    /// [`LookupSource::follow`].
    fn ask(&self, keys: &[usize]) -> Option<(Box<dyn KeyLookupTable>, Cache)> {
        let _ = keys;
        None
    }
}

/// A lookup table that is queried by key.
pub trait KeyLookupTable {
    /// Fetches the rows that match any of `keys`, as batches of the projected columns. The result may include
    /// other rows. Blocks until the response arrives.
    ///
    /// # Errors
    /// When the query fails.
    fn rows(&mut self, keys: &RecordBatch) -> OperatorResult<Vec<RecordBatch>>;

    /// Fetches matching rows like [`KeyLookupTable::rows`], for a table that compares keys in its own way,
    /// such as by collation. Each batch comes with the index of the key that each row matched. Without
    /// indices, rows match by equality.
    ///
    /// # Errors
    /// As for [`KeyLookupTable::rows`].
    fn matches(&mut self, keys: &RecordBatch) -> OperatorResult<Vec<Matches>> {
        Ok(self.rows(keys)?.into_iter().map(|batch| (batch, None)).collect())
    }

    /// Sets the receiver of the table's rows that cannot be decoded.
    fn set_bad_rows(&mut self, _bad_rows: BadRows) {}
}

/// A batch of matching rows, and optionally the index of the key that each row matched.
pub type Matches = (RecordBatch, Option<UInt32Array>);

/// The size and expiry settings of a lookup cache.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Cache {
    /// Maximum number of cached keys. With 0, results are cached for one batch only.
    pub max_keys: usize,
    /// Time to live since an entry was written. `None` means no expiry.
    pub after_write: Option<Duration>,
    /// Time to live since an entry was last accessed.
    pub after_access: Option<Duration>,
    /// Whether keys without a matching row are cached too.
    pub missing: bool,
}

/// The changes of a cached lookup table, as one subtask receives them.
pub trait LookupTable {
    /// Returns the next batch of changes, or `None` if none is ready. A batch has the projected columns,
    /// followed by the row kind. Never blocks.
    ///
    /// # Errors
    /// When the subscription has failed.
    fn changes(&mut self) -> OperatorResult<Option<RecordBatch>>;

    /// Whether [`LookupTable::changes`] has a result ready.
    fn has_changes(&self) -> bool;

    /// Whether a full snapshot of the table, taken since the subtask started, has been delivered.
    fn is_complete(&self) -> bool;
}
