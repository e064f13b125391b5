//! Copies a table under its lock, for a statement that replaces the table with the copy.

use std::cell::RefCell;
use std::sync::Arc;

use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::queryable::TableName;
use streamkeeper_dataflow::queryable::writes::TableHost;

use super::TableTransaction;
use crate::materialized_table::plain::{LocalTable, SequencePositions};

/// A host that renews locks whenever a long operation checks for cancellation.
#[doc(hidden)]
pub struct RenewingHost<'a> {
    pub host: &'a dyn TableHost,
    pub renew: Box<dyn Fn() -> OperatorResult<()> + 'a>,
}

impl TableHost for RenewingHost<'_> {
    fn start_table(&self, table: &TableName) -> Result<(), String> {
        self.host.start_table(table)
    }

    fn flush(&self) -> Result<(), String> {
        self.host.flush()
    }

    fn check_cancelled(&self) -> Result<(), String> {
        (self.renew)().map_err(|error| error.to_string())?;
        self.host.check_cancelled()
    }
}

impl TableTransaction {
    /// Locks the table, and copies its rows with the transaction's changes, and the sequences of `identity_columns`.
    /// A table without a job is not locked: its first write changes the catalog, which fails the caller's commit.
    ///
    /// # Errors
    /// When the table is unavailable, or the statement is cancelled.
    pub fn copy_rows(
        &mut self,
        identity_columns: &[u32],
        host: &dyn TableHost,
    ) -> OperatorResult<Arc<LocalTable>> {
        let copy = Arc::new(LocalTable::new(&self.shape, std::iter::empty())?);
        let mut load =
            Self::new(self.reader.name().clone(), self.shape.clone(), Some(copy.clone()), self.max_bytes)?;

        if self.reader.locate(true).is_ok_and(|location| location.shards.is_empty()) {
            for counted in self.uncommitted().additions(None)? {
                load.insert_counted(&counted)?;
            }
        } else {
            self.lock_for_reading(host)?;
            self.scan(|_, rows| load.reserve(&rows).and_then(|()| load.insert(&rows)))?;

            let mut sequences = SequencePositions::new();
            for column in identity_columns {
                sequences.insert(*column, self.advance_sequence(*column, 0, host)?);
            }
            copy.set_sequences(sequences)?;
        }

        load.commit(host)?;
        Ok(copy)
    }

    /// Checks with the table's job that no other write has followed the transaction's reads.
    ///
    /// # Errors
    /// When the lock is lost.
    pub fn confirm_lock(&mut self) -> OperatorResult<()> {
        if self.has_read { self.renew_lock() } else { Ok(()) }
    }

    /// A host for other work that runs while this transaction holds its lock.
    pub fn renewing_lock<'a>(&'a mut self, host: &'a dyn TableHost) -> RenewingHost<'a> {
        let transaction = RefCell::new(self);
        RenewingHost { host, renew: Box::new(move || transaction.borrow_mut().heartbeat()) }
    }
}
