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
use streamkeeper_dataflow::operator::OperatorContext;

/// A table that can be used in a lookup join.
pub trait LookupSource: Send + Sync {
    /// Begins to follow the table for one subtask, whose `context.waker` is notified when there is something to take.
    ///
    /// # Errors
    /// When it cannot be followed.
    fn follow(&self, context: &OperatorContext) -> OperatorResult<Box<dyn LookupTable>>;

    /// How to ask for the rows of some keys, which are the values of these columns, numbered as they were asked for; `None`: the table
    /// is to be followed.
    fn ask(&self, keys: &[usize]) -> Option<(Box<dyn KeyLookupTable>, Cache)> {
        let _ = keys;
        None
    }
}

/// A lookup table that is queried by key.
pub trait KeyLookupTable {
    /// The rows with one of these keys, as batches of the columns asked for. There may be others among them. Waits for the answer.
    ///
    /// # Errors
    /// When there is none.
    fn rows(&mut self, keys: &RecordBatch) -> OperatorResult<Vec<RecordBatch>>;

    /// The same by a table that compares keys in a way of its own: with each batch comes which of the keys each of its rows has, as an index. `None`:
    /// those that are equal to it.
    ///
    /// # Errors
    /// As for [`KeyLookupTable::rows`].
    fn matches(&mut self, keys: &RecordBatch) -> OperatorResult<Vec<Matches>> {
        Ok(self.rows(keys)?.into_iter().map(|batch| (batch, None)).collect())
    }
}

/// The rows found, each with the index of its key.
pub type Matches = (RecordBatch, Option<UInt32Array>);

/// The size and expiry settings of a lookup cache.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Cache {
    /// Of so many keys, at most; 0: for one batch.
    pub max_keys: usize,
    /// Since it was given; `None`: for ever.
    pub after_write: Option<Duration>,
    /// Since somebody last had a use for it.
    pub after_access: Option<Duration>,
    /// Whether it holds as well if there was no row.
    pub missing: bool,
}

/// The changes of a cached lookup table, as one subtask receives them.
pub trait LookupTable {
    /// The next changes, as batches of the columns asked for with the row kind behind them; `None`: no more for now. Never waits.
    ///
    /// # Errors
    /// When the table can be followed no more.
    fn changes(&mut self) -> OperatorResult<Option<RecordBatch>>;

    /// Whether [`LookupTable::changes`] would have something to say.
    fn has_changes(&self) -> bool;

    /// Whether the whole table was handed over, as it was at some moment since the subtask began.
    fn is_complete(&self) -> bool;
}

#[deprecated(note = "renamed to `KeyLookupTable`")]
#[doc(hidden)]
pub use self::KeyLookupTable as AskedTable;
