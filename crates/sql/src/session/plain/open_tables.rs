//! The tables that a transaction has written or locked, and their commit.
//!
//! Each table commits with a checkpoint of its own job. A commit of several tables first locks and validates all of
//! them, and then commits one after the other.
//!
//! Invariant: a conflict, a violated constraint or a cancellation changes no table. Only the failure of a process or
//! of a table's job can interrupt a commit between two tables.

use std::cell::RefCell;
use std::sync::Arc;

use streamkeeper_dataflow::queryable::TableName;
use streamkeeper_dataflow::sql_state::SqlState;
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::{TableHost, table_name};
use crate::local_tables::{LocalTables, TableKey};
use crate::operators::materialized_table::{LocalTable, Shape, TableTransaction};

/// A table that a statement writes, or reads for a constraint.
#[derive(Clone)]
pub(super) struct Target {
    pub(super) key: TableKey,
    pub(super) shape: Shape,
    pub(super) local: Option<Arc<LocalTable>>,
    pub(super) store: Arc<LocalTables>,
    pub(super) max_bytes: u64,
}

impl Target {
    pub(super) fn name(&self) -> &str {
        &self.key.0[2]
    }

    pub(super) fn begin(&self) -> OperatorResult<TableTransaction> {
        TableTransaction::new(table_name(&self.key), self.shape.clone(), self.local.clone(), self.max_bytes)
    }
}

pub(super) struct OpenTable {
    pub(super) target: Target,
    pub(super) changes: TableTransaction,
}

impl OpenTable {
    fn commit(self, host: &dyn TableHost) -> OperatorResult<()> {
        self.target.store.commit(&self.target.key, || self.changes.commit(host))
    }
}

/// The open tables, in the order of their first use.
#[derive(Default)]
pub(super) struct OpenTables(pub(super) Vec<OpenTable>);

impl OpenTables {
    pub(super) fn open(&mut self, target: &Target) -> OperatorResult<&mut TableTransaction> {
        let position = self.0.iter().position(|open| open.target.key == target.key).unwrap_or(self.0.len());
        if position == self.0.len() {
            self.0.push(OpenTable { target: target.clone(), changes: target.begin()? });
        }

        let open = &mut self.0[position];
        if open.target.shape != target.shape {
            let message =
                format!("table `{}` was altered during the transaction: run it again", target.name());
            return Err(OperatorError::fatal(SqlState::SerializationFailure.tag(message)));
        }
        Ok(&mut open.changes)
    }

    /// Opens a table, and takes its lock. The other locks are not renewed meanwhile, which ends a deadlock.
    pub(super) fn locked(
        &mut self,
        target: &Target,
        host: &dyn TableHost,
    ) -> OperatorResult<&mut TableTransaction> {
        let changes = self.open(target)?;
        changes.lock_for_reading(host)?;
        Ok(changes)
    }

    /// Renews the leases of all locks.
    pub(super) fn heartbeat(&mut self) -> OperatorResult<()> {
        self.0.iter_mut().try_for_each(|open| open.changes.heartbeat())
    }

    pub(super) fn commit(mut self, host: &dyn TableHost) -> OperatorResult<()> {
        if self.0.len() < 2 {
            return self.0.pop().map_or(Ok(()), |table| table.commit(host));
        }

        // A common order keeps concurrent commits from deadlocking.
        let mut by_name: Vec<&mut OpenTable> = self.0.iter_mut().collect();
        by_name.sort_by(|a, b| a.target.key.cmp(&b.target.key));
        by_name.into_iter().try_for_each(|open| open.changes.prepare(host))?;
        self.heartbeat()?;

        // The tables without changes stay locked until the end.
        let mut committed = Vec::new();
        while let Some(position) = self.0.iter().position(|open| open.changes.revision() > 0) {
            let table = self.0.remove(position);
            let name = format!("`{}`", table_name(&table.target.key));
            let host = CommitHost { host, remaining: RefCell::new(&mut self) };
            table.commit(&host).map_err(|error| partial_commit_error(&committed, error))?;
            committed.push(name);
        }
        Ok(())
    }
}

fn partial_commit_error(committed: &[String], cause: OperatorError) -> OperatorError {
    if committed.is_empty() {
        return cause;
    }
    OperatorError::fatal(SqlState::StatementCompletionUnknown.tag(format!(
        "the transaction is committed only in {}, so check its other tables. The next one failed: {}",
        committed.join(", "),
        SqlState::untagged(&cause.to_string())
    )))
}

/// The host of a commit that has been decided. It ignores cancellation, and renews the remaining locks instead.
struct CommitHost<'a> {
    host: &'a dyn TableHost,
    remaining: RefCell<&'a mut OpenTables>,
}

impl TableHost for CommitHost<'_> {
    fn start_table(&self, table: &TableName) -> Result<(), String> {
        self.host.start_table(table)
    }

    fn flush(&self) -> Result<(), String> {
        self.host.flush()
    }

    fn check_cancelled(&self) -> Result<(), String> {
        for open in &mut self.remaining.borrow_mut().0 {
            // The table's own commit handles a lost lock.
            let _ = open.changes.heartbeat();
        }
        Ok(())
    }
}
