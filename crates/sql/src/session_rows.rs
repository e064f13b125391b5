//! Connects the readers of [plain tables](streamkeeper_sql_planner::catalog::plain) to the rows that exist only in the session.

use std::collections::BTreeMap;
use std::sync::Arc;

use streamkeeper_sql_expr::shape::Shape;
use streamkeeper_sql_operators::materialized_table::{Reader, StaleReads, Uncommitted};
use streamkeeper_sql_parser::error::{ErrorKind, SqlError};
use streamkeeper_sql_planner::catalog::plain::Storage;
use streamkeeper_sql_planner::plan::Table;

use crate::local_tables::{LocalTables, TableKey};

/// The rows of plain tables that exist only in this session.
#[derive(Debug, Clone, Default)]
pub(crate) struct SessionRows {
    pub(crate) local: Arc<LocalTables>,
    /// The changes of the session's open transaction.
    pub(crate) uncommitted: BTreeMap<TableKey, Uncommitted>,
    pub(crate) stale_reads: StaleReads,
}

impl SessionRows {
    /// Whether a reader of `table` may need more than the committed rows in the cluster.
    pub(crate) fn may_affect(&self, table: &Table) -> bool {
        table.storage().is_some_and(|storage| {
            storage != Storage::Cluster
                || !self.uncommitted.is_empty()
                || !self.local.staged().objects.is_empty()
        })
    }

    /// Connects a reader to the session's local and uncommitted rows, if `table` is a plain table.
    pub(crate) fn adapt(&self, reader: Reader, table: &Table, shape: &Shape) -> Result<Reader, SqlError> {
        let reader = reader.reporting_to(self.stale_reads.clone());
        let Some(storage) = table.storage() else { return Ok(reader) };
        let key = (table.path.clone(), storage);

        let local = self.local.get(&key, shape);
        let reader =
            reader.of_plain_table(local.map_err(|error| SqlError::new(ErrorKind::Validation, error))?);

        Ok(match self.uncommitted.get(&key) {
            Some(changes) if !table.is_changelog() => reader.with_uncommitted(shape, changes.clone()),
            _ => reader,
        })
    }
}
