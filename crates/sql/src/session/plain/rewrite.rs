//! Moves the rows of a plain table to its new name or definition, by copying them to a new table.
//!
//! The copy is made in the session. On a cluster, a commit then loads it into a new job, and links that job to the
//! table in the same write that changes the catalog. A client that cannot reach the rows sends a [`TableRewrite`]
//! to a JobManager instead.
//!
//! Invariant: the previous table stays unchanged, and is locked from the copy until the commit. So a failure loses
//! nothing, and the copy misses no write.

use std::fmt;

use serde::{Deserialize, Serialize};
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_queryable::TableName;
use streamkeeper_queryable::writes::TableHost;
use streamkeeper_sql_planner::catalog::altered_table::AlteredTable;
use streamkeeper_sql_planner::catalog::plain::Storage;
use streamkeeper_sql_planner::catalog::{CatalogTable, ObjectPath, permanent_path};

use super::conversion::{Conversion, scratch_definition, shape_of};
use super::open_tables::Target;
use super::staging::{DdlMode, TableLock};
use super::{LocalHost, RowsRequest, Transaction, key_of, object_path, table_name, to_validation_error};
use crate::config::max_plain_table_bytes;
use crate::local_tables::{TableKey, configure_memory};
use crate::session::{Result, Session};

/// How a table of the cluster gets its rows from the table that it was before a catalog change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableRewrite {
    source: TableName,
    source_definition: String,
    conversions: Vec<Conversion>,
}

impl TableRewrite {
    /// Whether the job of `table` can keep its rows as they are.
    pub fn keeps_job(&self, table: &TableName) -> bool {
        self.source == *table && self.conversions.is_empty()
    }
}

/// A copy that a statement has planned.
pub(in crate::session) struct PendingCopy {
    source: Target,
    identity_columns: Vec<u32>,
    destination: TableKey,
    conversions: Vec<Conversion>,
}

impl fmt::Debug for PendingCopy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PendingCopy").field("destination", &self.destination).finish_non_exhaustive()
    }
}

fn request_key(([_, database, name], _): &TableKey) -> (String, String) {
    (database.clone(), name.clone())
}

impl Session {
    /// Plans how the rows of the table `source`, whose definition was `old`, get to `path` and the `altered`
    /// definition.
    pub(in crate::session) fn plan_row_move(
        &mut self,
        source: &TableKey,
        path: &ObjectPath,
        old: &CatalogTable,
        altered: &AlteredTable,
    ) -> Result<()> {
        let destination = key_of(path, source.1);
        for table in [source, &destination] {
            self.plain.rows.local.check_definition(table).map_err(to_validation_error)?;
        }

        if !self.may_have_rows(source) {
            return self.plain.rows.local.remove(source).map_err(to_validation_error);
        }
        if !altered.table.is_plain() {
            return Err(to_validation_error(SqlState::FeatureNotSupported.error(format!(
                "`{}` would lose its rows with this definition: create another table, and INSERT them there",
                path.object
            ))));
        }

        let conversion = Conversion::plan(path, old, altered, self.time_zone().to_string())?;
        let is_unchanged = *source == destination && conversion.is_none();
        let copy = self.plan_row_copy(source, old, destination, Vec::from_iter(conversion))?;
        let is_local = copy.source.local.is_some();
        if is_local && is_unchanged {
            return Ok(());
        }

        let keeps_job = is_unchanged && self.started_tables().contains(&table_name(source));
        if !is_local && (keeps_job || self.plain.ddl_mode == DdlMode::Immediate) {
            return self.request_rewrite(copy, old);
        }
        if source.1 == Storage::Cluster {
            self.plain.requests.insert(request_key(source), RowsRequest::Discard);
        }
        self.plain.pending_copies.push(copy);
        Ok(())
    }

    fn plan_row_copy(
        &self,
        source: &TableKey,
        table: &CatalogTable,
        destination: TableKey,
        conversions: Vec<Conversion>,
    ) -> Result<PendingCopy> {
        configure_memory(&self.config);
        let shape = shape_of(table)?;
        let identities = table.rules()?.identities;
        let identity_columns = (0..)
            .zip(&shape.columns)
            .filter(|(_, field)| identities.contains_key(&field.name))
            .map(|(at, _)| at)
            .collect();

        let store = self.plain.rows.local.clone();
        let local = store.get(source, &shape).map_err(to_validation_error)?;
        let source = Target {
            key: source.clone(),
            shape,
            local,
            store,
            max_bytes: max_plain_table_bytes(&self.config),
        };
        Ok(PendingCopy { source, identity_columns, destination, conversions })
    }

    /// Leaves a copy to the JobManager that applies the catalog change.
    fn request_rewrite(&mut self, copy: PendingCopy, old: &CatalogTable) -> Result<()> {
        let source = table_name(&copy.source.key);
        let earlier = self.plain.requests.insert(request_key(&copy.source.key), RowsRequest::Discard);
        if self.plain.written.contains(&source) || matches!(earlier, Some(RowsRequest::Restore(_))) {
            return Err(to_validation_error(format!(
                "this script writes to `{source}`, and its changes of the catalog are applied first: alter the table \
                 in a separate script"
            )));
        }

        let mut rewrite = match earlier {
            Some(RowsRequest::Rewrite(earlier)) => earlier,
            _ => {
                let source_definition = scratch_definition(&object_path(&copy.source.key), old)?;
                TableRewrite { source, source_definition, conversions: Vec::new() }
            }
        };
        rewrite.conversions.extend(copy.conversions);
        self.plain.requests.insert(request_key(&copy.destination), RowsRequest::Rewrite(rewrite));
        Ok(())
    }

    /// Makes the planned copies, unless the caller makes them within its transaction.
    pub(in crate::session) fn copy_local_rows(&mut self) -> Result<()> {
        if self.plain.ddl_mode != DdlMode::Immediate {
            return Ok(());
        }
        self.copy_altered_rows(&mut Transaction::default(), &LocalHost(self.plain.interrupt.clone()))
    }

    /// Whether the last statement needs [`Session::copy_altered_rows`].
    pub fn has_pending_copies(&self) -> bool {
        !self.plain.pending_copies.is_empty()
    }

    /// Copies the rows of the tables that the last statement has altered, with the writes of `transaction`.
    ///
    /// # Errors
    /// When a table is unavailable, or a row does not fit the new definition. The caller must undo the statement.
    pub fn copy_altered_rows(&mut self, transaction: &mut Transaction, host: &dyn TableHost) -> Result<()> {
        std::mem::take(&mut self.plain.pending_copies)
            .iter()
            .try_for_each(|copy| self.run_copy(copy, transaction, host))
    }

    /// Carries out a client's request for the rows of `table`, which then is one of the [staged
    /// tables](Session::staged_tables).
    ///
    /// # Errors
    /// As [`Session::copy_altered_rows`].
    pub fn rewrite_table(
        &mut self,
        table: &TableName,
        rewrite: TableRewrite,
        host: &dyn TableHost,
    ) -> Result<()> {
        let key = |table: &TableName| key_of(&permanent_path(&table.database, &table.name), Storage::Cluster);
        let (_, old) = Self::new(self.config.clone()).create_scratch_table(&rewrite.source_definition)?;
        let copy = self.plan_row_copy(&key(&rewrite.source), &old, key(table), rewrite.conversions)?;
        self.run_copy(&copy, &mut Transaction::default(), host)
    }

    fn run_copy(
        &mut self,
        copy: &PendingCopy,
        transaction: &mut Transaction,
        host: &dyn TableHost,
    ) -> Result<()> {
        let PendingCopy { source, destination, .. } = copy;
        let host = self.renewing_locks(host);
        let changes = transaction.tables.open(source).map_err(to_validation_error)?;
        let mut rows = changes.copy_rows(&copy.identity_columns, &host).map_err(to_validation_error)?;
        let has_writes = changes.revision() > 0;

        let locked_host = changes.renewing_lock(&host);
        for conversion in &copy.conversions {
            rows = conversion.apply(&rows, self, &locked_host)?;
        }
        drop(locked_host);

        source.store.replace(destination, rows).map_err(to_validation_error)?;
        if source.local.is_some() && source.key != *destination {
            source.store.remove(&source.key).map_err(to_validation_error)?;
        }

        // The copy has the transaction's writes, so only their lock remains.
        let changes = transaction.take(&source.key);
        if source.local.is_none() {
            self.plain.locks.extend(changes.map(TableLock::new));
        }
        if has_writes {
            self.plain.dropped_written_tables.push(source.key.clone());
        }
        Ok(())
    }
}
