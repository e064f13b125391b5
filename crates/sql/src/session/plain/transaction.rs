//! A transaction: the writes of one or more statements to plain tables, which are committed together.

use std::collections::BTreeMap;

use arrow::array::RecordBatch;
use streamkeeper_diagnostics::CodedError;
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_sql_operators::materialized_table::{TableTransaction, Uncommitted};

use super::open_tables::OpenTables;
use super::{CopyError, PlannedWrite, TableHost, WriteOutcome};
use crate::local_tables::TableKey;

/// The uncommitted writes of a session. Dropping the transaction discards them. After a failed statement, the
/// caller must drop the transaction unless its [revision](Transaction::revision) is unchanged.
#[derive(Default)]
pub struct Transaction {
    pub(super) tables: OpenTables,
    /// The rows of the current COPY.
    copied: Vec<RecordBatch>,
}

#[allow(clippy::missing_errors_doc, reason = "each returns the statement's error, with its SQLSTATE")]
impl Transaction {
    /// Whether a statement has written a table or locked it.
    pub fn is_open(&self) -> bool {
        !self.tables.0.is_empty()
    }

    /// A counter that increases with each change of the rows. It is 0 before the first change.
    pub fn revision(&self) -> u64 {
        self.tables.0.iter().map(|open| open.changes.revision()).sum()
    }

    pub(super) fn uncommitted(&self) -> BTreeMap<TableKey, Uncommitted> {
        self.tables.0.iter().map(|open| (open.target.key.clone(), open.changes.uncommitted())).collect()
    }

    /// Removes the writes to one table. Dropping them releases its lock.
    pub(super) fn take(&mut self, table: &TableKey) -> Option<TableTransaction> {
        let position = self.tables.0.iter().position(|open| open.target.key == *table)?;
        Some(self.tables.0.remove(position).changes)
    }

    /// Adds a statement's changes. With `checks_keys`, a duplicate key is reported now, and not only by the commit.
    pub fn execute(
        &mut self,
        write: PlannedWrite,
        host: &dyn TableHost,
        checks_keys: bool,
    ) -> Result<WriteOutcome, CodedError> {
        match write.change {
            Some(change) => {
                change.stage(write.rows, &mut self.tables, host, checks_keys).map_err(CodedError::from)
            }
            None if self.is_open() => {
                let message = "FLUSH in a transaction with uncommitted writes is not supported: COMMIT first";
                Err(SqlState::FeatureNotSupported.error(message))
            }
            None => host.flush().map(|()| WriteOutcome::default()),
        }
    }

    /// Adds a batch of COPY rows. `texts` has one text column for each column that the COPY lists.
    pub fn copy(
        &mut self,
        write: &PlannedWrite,
        texts: &RecordBatch,
        host: &dyn TableHost,
    ) -> Result<(), CopyError> {
        let Some(change) = &write.change else { return Ok(()) };
        self.copied.extend(change.copy(texts, &mut self.tables, host)?);
        Ok(())
    }

    /// Ends a COPY, and checks its foreign keys. A row may reference one of a later batch.
    pub fn finish_copy(&mut self, write: &PlannedWrite, host: &dyn TableHost) -> Result<(), CodedError> {
        let Some(change) = &write.change else { return Ok(()) };
        let copied = std::mem::take(&mut self.copied);
        change.constraints.check_parents(&copied, &mut self.tables, host).map_err(CodedError::from)
    }

    /// Commits the writes, and leaves an empty transaction, whatever the outcome.
    pub fn commit(&mut self, host: &dyn TableHost) -> Result<(), CodedError> {
        std::mem::take(self).tables.commit(host).map_err(CodedError::from)
    }
}
