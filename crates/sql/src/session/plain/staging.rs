//! The session's part of DDL in a transaction: holds the rows of the tables that it creates or replaces, and
//! restores the session's own tables on a rollback.

use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;
use streamkeeper_diagnostics::CodedError;
use streamkeeper_queryable::writes::TableHost;
use streamkeeper_queryable::{Directory, TableName};
use streamkeeper_sql_operators::materialized_table::{RenewingHost, TableTransaction};
use streamkeeper_sql_planner::catalog::plain::Storage;
use streamkeeper_sql_planner::catalog::{Catalog, DEFAULT_CATALOG, ObjectPath, permanent_path};

use super::{Transaction, key_of, table_name};
use crate::config::max_plain_table_bytes;
use crate::local_tables::{StagedNames, TableSet};
use crate::session::Session;

/// How the caller applies the catalog changes of the next statement.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum DdlMode {
    /// The caller has no transactions.
    #[default]
    Immediate,
    /// The caller stages the changes of existing tables, and calls [`Session::copy_altered_rows`].
    Autocommit,
    /// The caller stages new tables too, because other statements may share the implicit transaction.
    Implicit,
    /// Like [`Self::Implicit`], in a transaction block.
    InBlock,
}

impl DdlMode {
    /// Whether a rollback undoes the creation of a table or view.
    pub fn stages_creations(self) -> bool {
        matches!(self, Self::Implicit | Self::InBlock)
    }
}

/// The lock on a table of the cluster. The last clone releases it.
#[derive(Clone)]
pub(super) struct TableLock(Arc<Mutex<TableTransaction>>);

impl TableLock {
    pub(super) fn new(holder: TableTransaction) -> Self {
        Self(Arc::new(Mutex::new(holder)))
    }
}

impl fmt::Debug for TableLock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TableLock").finish_non_exhaustive()
    }
}

/// The catalogs, temporary objects and plain tables that a session had between two statements.
#[derive(Debug)]
pub struct SessionObjects {
    catalog: Catalog,
    tables: TableSet,
    locks: Vec<TableLock>,
}

impl Session {
    pub fn ddl_mode(&self) -> DdlMode {
        self.plain.ddl_mode
    }

    pub fn set_ddl_mode(&mut self, mode: DdlMode) {
        self.plain.ddl_mode = mode;
    }

    /// The session's current objects, for a later [`Session::restore_objects`].
    pub fn save_objects(&self) -> SessionObjects {
        SessionObjects {
            catalog: self.catalog.clone(),
            tables: self.plain.rows.local.tables(),
            locks: self.plain.locks.clone(),
        }
    }

    /// Undoes the creations and drops since `saved`.
    pub fn restore_objects(&mut self, saved: SessionObjects) {
        self.catalog = saved.catalog;
        self.plain.rows.local.set_tables(saved.tables);
        self.plain.locks = saved.locks;
        self.plain.pending_copies.clear();
        self.plain.pending_locks.clear();
        self.plain.dropped_written_tables.clear();
    }

    /// Whether a table whose rows the session held has been dropped since `saved`.
    pub fn has_dropped_rows_since(&self, saved: &SessionObjects) -> bool {
        let current = self.plain.rows.local.tables();
        saved.tables.keys().any(|key| !current.contains_key(key))
    }

    /// Whether the last statement needs [`Session::lock_dropped_tables`].
    pub fn has_pending_locks(&self) -> bool {
        !self.plain.pending_locks.is_empty()
    }

    /// Locks the tables that the last statement has dropped until the transaction ends, so that no write to them is
    /// acknowledged and then lost. Other locks are not renewed meanwhile, which ends a deadlock.
    ///
    /// # Errors
    /// When a table is unavailable, or the statement is cancelled. The caller must undo the statement.
    pub fn lock_dropped_tables(
        &mut self,
        transaction: &mut Transaction,
        host: &dyn TableHost,
    ) -> Result<(), CodedError> {
        for key in std::mem::take(&mut self.plain.pending_locks) {
            let mut holder = match transaction.take(&key) {
                Some(written) => written,
                None => TableTransaction::for_locking(table_name(&key))?,
            };
            holder.set_holds_other_locks(true);
            holder.lock_for_drop(host).map_err(|error| {
                CodedError::from(error).map_message(|reason| {
                    format!("{reason}. If the table stays unavailable, run DROP outside a transaction")
                })
            })?;
            self.plain.locks.push(TableLock::new(holder));
        }
        Ok(())
    }

    /// The cluster's tables whose locks the transaction's DDL holds.
    pub fn locked_tables(&self) -> Vec<TableName> {
        self.plain.locks.iter().map(|lock| lock.0.lock().table().clone()).collect()
    }

    /// Renews the leases of the locks that the transaction's DDL holds, if that is due.
    ///
    /// # Errors
    /// When a lock is lost.
    pub fn renew_locks(&self) -> Result<(), CodedError> {
        self.plain.locks.iter().try_for_each(|lock| lock.0.lock().heartbeat()).map_err(CodedError::from)
    }

    /// Discards a transaction's writes to the tables that the last statement has dropped. Returns whether it had any.
    pub fn discard_writes_to_dropped_tables(&mut self, transaction: &mut Transaction) -> bool {
        let dropped = std::mem::take(&mut self.plain.dropped_written_tables);
        dropped.iter().for_each(|table| drop(transaction.take(table)));
        self.read_within(transaction);
        !dropped.is_empty()
    }

    /// Sets the staged names, and releases the rows and locks of the tables that are no longer staged.
    pub fn set_staged_names(&mut self, names: StagedNames) {
        if names.objects.is_empty() {
            self.plain.locks.clear();
        }

        let local = &self.plain.rows.local;
        let mut tables = local.tables();
        tables.retain(|([_, database, name], storage), _| {
            *storage != Storage::Cluster || names.contains(database, name)
        });

        local.set_tables(tables);
        *local.staged() = names;
    }

    /// The cluster's tables and views that the last statement reads or writes, by database and name.
    pub fn used_cluster_objects(&self) -> Vec<(String, String)> {
        let is_in_cluster =
            |path: &&ObjectPath| path.catalog == DEFAULT_CATALOG && !self.catalog.is_temporary(path);
        let lookups = self.lookups.lock();
        let paths = lookups.object_paths.iter().filter(is_in_cluster);
        paths.map(|path| (path.database.clone(), path.object.clone())).collect()
    }

    /// The cluster's tables that have uncommitted writes, by database and name.
    pub fn written_cluster_tables(&self) -> Vec<(String, String)> {
        let written = self.plain.rows.uncommitted.keys().filter(|key| key.1 == Storage::Cluster);
        written.map(table_name).map(|table| (table.database, table.name)).collect()
    }

    /// Checks that no write has reached a table since it was dropped, or its rows were copied.
    ///
    /// # Errors
    /// When the lock of such a table is lost.
    pub fn confirm_locks(&self) -> Result<(), CodedError> {
        self.plain.locks.iter().try_for_each(|lock| lock.0.lock().confirm_lock()).map_err(CodedError::from)
    }

    pub(super) fn renewing_locks<'a>(&self, host: &'a dyn TableHost) -> RenewingHost<'a> {
        let locks = self.plain.locks.clone();
        RenewingHost {
            host,
            renew: Box::new(move || locks.iter().try_for_each(|lock| lock.0.lock().heartbeat())),
        }
    }

    /// The staged tables that have rows.
    pub fn staged_tables(&self) -> Vec<TableName> {
        let tables = self.plain.rows.local.tables();
        let staged = tables.iter().filter(|(key, rows)| key.1 == Storage::Cluster && !rows.is_empty());
        staged.map(|(key, _)| table_name(key)).collect()
    }

    /// Copies the rows of a staged table to the job that `directory` locates.
    ///
    /// # Errors
    /// When the job is unavailable, or the statement is cancelled.
    pub fn load_staged_rows(
        &self,
        table: &TableName,
        directory: Box<dyn Directory>,
        host: &dyn TableHost,
    ) -> Result<(), CodedError> {
        let key = key_of(&permanent_path(&table.database, &table.name), Storage::Cluster);
        let rows = self.plain.rows.local.tables().remove(&key);
        let rows = rows.ok_or_else(|| format!("the transaction has no rows for `{table}`"))?;

        let max_bytes = max_plain_table_bytes(&self.config);
        TableTransaction::load(table.clone(), &rows, directory, max_bytes, &self.renewing_locks(host))
            .map_err(CodedError::from)
    }
}
