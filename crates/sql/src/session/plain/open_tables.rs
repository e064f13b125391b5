//! The tables that a transaction has written or locked, and their commit.

use std::sync::Arc;

use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_sql_expr::shape::Shape;
use streamkeeper_sql_operators::materialized_table::{LocalTable, TableTransaction};

use super::{TableHost, table_name};
use crate::local_tables::{LocalTables, TableKey};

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

        let holds_other_locks = self.holds_lock_except(position);
        let open = &mut self.0[position];
        open.changes.set_holds_other_locks(holds_other_locks);
        if open.target.shape != target.shape {
            let message =
                format!("table `{}` was altered during the transaction: run it again", target.name());
            return Err(OperatorError::from(SqlState::SerializationFailure.error(message)));
        }
        Ok(&mut open.changes)
    }

    fn holds_lock_except(&self, position: usize) -> bool {
        self.0.iter().enumerate().any(|(other, open)| other != position && open.changes.holds_lock())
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
        self.0.sort_by(|a, b| a.target.key.cmp(&b.target.key));
        for position in 0..self.0.len() {
            let holds_other_locks = self.holds_lock_except(position);
            let changes = &mut self.0[position].changes;
            changes.set_holds_other_locks(holds_other_locks);
            changes.validate(host)?;
        }

        // The session's own tables come last, because they commit at once.
        let (local, remote): (Vec<_>, Vec<_>) =
            self.0.into_iter().partition(|open| open.target.local.is_some());
        TableTransaction::commit_together(remote.into_iter().map(|open| open.changes).collect(), host)?;
        local.into_iter().filter(|open| open.changes.revision() > 0).try_for_each(|open| open.commit(host))
    }
}
