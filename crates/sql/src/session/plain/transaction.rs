//! A transaction: the writes of one or more statements to one plain table, which take effect together.

use std::sync::Arc;

use arrow::array::RecordBatch;
use streamkeeper_dataflow::sql_state::SqlState;

use super::write::Target;
use super::{CopyError, PlannedWrite, TableHost, table_name};
use crate::local_tables::{LocalTables, TableKey};
use crate::operators::materialized_table::{Shape, TableTransaction, Uncommitted};

struct OpenTransaction {
    key: TableKey,
    shape: Shape,
    store: Arc<LocalTables>,
    changes: TableTransaction,
}

/// The uncommitted writes of a session. Dropping the transaction discards them. After a failed statement, the
/// caller must drop the transaction unless its [revision](Transaction::revision) is unchanged.
#[derive(Default)]
#[doc(hidden)]
pub struct Transaction(Option<OpenTransaction>);

#[allow(clippy::missing_errors_doc, reason = "each returns the statement's error, with its SQLSTATE")]
impl Transaction {
    /// Whether a statement has written a table or locked it.
    pub fn is_open(&self) -> bool {
        self.0.is_some()
    }

    /// A counter that increases with each change of the rows. It is 0 before the first change.
    pub fn revision(&self) -> u64 {
        self.0.as_ref().map_or(0, |open| open.changes.revision())
    }

    pub(super) fn uncommitted(&self) -> Option<(TableKey, Uncommitted)> {
        self.0.as_ref().map(|open| (open.key.clone(), open.changes.uncommitted()))
    }

    fn table_transaction(&mut self, target: &Target) -> Result<&mut TableTransaction, String> {
        let open = match self.0.take() {
            Some(open) => open,
            None => OpenTransaction {
                key: target.key.clone(),
                shape: target.shape.clone(),
                store: target.store.clone(),
                changes: target.begin().map_err(|error| error.to_string())?,
            },
        };

        let open = self.0.insert(open);
        if open.key != target.key || open.shape != target.shape {
            return Err(SqlState::FeatureNotSupported.tag(format!(
                "a transaction that writes to more than one table is not supported: COMMIT the changes of `{}` first",
                table_name(&open.key)
            )));
        }
        Ok(&mut open.changes)
    }

    /// Adds a statement's changes, and returns the number of affected rows. With `checks_keys`, a duplicate key is
    /// reported now, and not only by the commit.
    pub fn execute(
        &mut self,
        write: PlannedWrite,
        host: &dyn TableHost,
        checks_keys: bool,
    ) -> Result<u64, String> {
        match write.change {
            Some(change) => {
                let changes = self.table_transaction(&change.target)?;
                change.stage(write.rows, changes, host, checks_keys).map_err(|error| error.to_string())
            }
            None if self.is_open() => {
                let message = "FLUSH in a transaction with uncommitted writes is not supported: COMMIT first";
                Err(SqlState::FeatureNotSupported.tag(message))
            }
            None => host.flush().map(|()| 0),
        }
    }

    /// Adds a batch of COPY rows. `texts` has one text column for each column that the COPY lists.
    pub fn copy(&mut self, write: &PlannedWrite, texts: &RecordBatch) -> Result<(), CopyError> {
        let Some(change) = &write.change else { return Ok(()) };
        let changes =
            self.table_transaction(&change.target).map_err(|message| CopyError { row: None, message })?;
        change.copy(texts, changes)
    }

    /// Commits the writes, and leaves an empty transaction, whatever the outcome.
    pub fn commit(&mut self, host: &dyn TableHost) -> Result<(), String> {
        let Some(OpenTransaction { key, store, changes, .. }) = self.0.take() else { return Ok(()) };
        store.commit(&key, || changes.commit(host)).map_err(|error| error.to_string())
    }
}
