//! Manages a session's plain tables (tables without a connector): their row storage, DROP and ALTER.
//!
//! - `scope`: where a table's rows are stored; `binding`: binds a write
//! - `planning`: turns INSERT, UPDATE, DELETE, TRUNCATE and COPY into a [`PlannedWrite`]; `table_as`: CREATE TABLE
//!   … AS; `created_table`: the table to drop if that fails
//! - `prepared`: writes that are planned once for many executions
//! - `write`: a planned write; `input`: its rows; `change`: applies them; `identity`: generated values;
//!   `constraints`: checks, unique keys and foreign keys
//! - `transaction`: one or more writes; `open_tables`: their commit
//! - `files`: a session that spans several processes
//! - `staging`: the tables that a transaction has created or replaced
//! - `rewrite`: moves rows to a new name or definition; `conversion`: changes their columns
//!
//! A session without a cluster runs each write itself. A cluster's session returns the write as a
//! [`PlannedJob`] without tasks, because only the cluster's processes can reach the rows.
//!
//! Invariant: rows are deleted only by a write, or with their table.

mod binding;
mod change;
mod constraints;
mod conversion;
mod created_table;
mod files;
mod identity;
mod input;
mod open_tables;
mod planning;
mod prepared;
mod rewrite;
mod scope;
mod staging;
mod table_as;
mod transaction;
mod write;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use sqlparser::tokenizer::Span;
use streamkeeper_dataflow::config::RECOVERY_PATH;
use streamkeeper_dataflow::graph::JobGraph;
use streamkeeper_dataflow::job::max_parallelism;
use streamkeeper_diagnostics::CodedError;
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_queryable::TableName;
use streamkeeper_queryable::writes::TableHost;
use streamkeeper_sql_parser::error::{ErrorKind, SqlError};
use streamkeeper_sql_parser::parser::AlterTable;
use streamkeeper_sql_planner::catalog::plain::Storage;
use streamkeeper_sql_planner::catalog::{CatalogObject, CatalogSnapshot, ObjectPath, permanent_path};

pub(super) use self::binding::bind_write;
pub use self::change::{CopyError, WriteOutcome};
pub use self::created_table::CreatedTable;
pub use self::prepared::PreparedWrite;
use self::rewrite::PendingCopy;
pub use self::rewrite::TableRewrite;
pub(super) use self::scope::PlainScope;
use self::staging::TableLock;
pub use self::staging::{DdlMode, SessionObjects};
pub use self::transaction::Transaction;
pub use self::write::{PlannedWrite, write_summary};
use super::{MaterializedTableMode, PlannedJob, Result, Session, StatementResult, tables};
use crate::local_tables::{TableKey, configure_memory};
use crate::physical::lower::lower_plain_table;
use crate::session_rows::SessionRows;

/// An action on the rows of a plain table in a cluster. A statement requests it in addition to its catalog
/// change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RowsRequest {
    /// The table was dropped. Its rows are discarded, so that a new table of the same name starts empty.
    Discard,
    /// The table's rows are restored from the savepoint or checkpoint at this path.
    Restore(String),
    /// The table was altered or renamed, and inherits its previous rows.
    Rewrite(TableRewrite),
}

/// A session's state for plain tables, which are the tables without a connector.
#[derive(Debug, Default)]
pub(super) struct PlainTables {
    pub(super) rows: SessionRows,
    /// Whether plain tables are disabled, so that a table without a connector stores no rows.
    is_disabled: bool,
    /// Whether writes are returned to the caller instead of being run, even in a session without a cluster
    /// catalog.
    defers_writes: bool,
    /// Cancels a write that the session runs.
    interrupt: Arc<AtomicBool>,
    /// The cluster's tables for which writes were planned since its catalog was loaded.
    written: BTreeSet<TableName>,
    pub(super) requests: BTreeMap<(String, String), RowsRequest>,
    ddl_mode: DdlMode,
    pub(super) pending_copies: Vec<PendingCopy>,
    /// The cluster's tables that the last statement has dropped in a transaction, and that are not locked yet.
    pending_locks: Vec<TableKey>,
    /// The locks on the cluster's tables that the transaction has dropped, or copied to staged tables.
    locks: Vec<TableLock>,
    /// The tables with uncommitted writes that have been dropped.
    dropped_written_tables: Vec<TableKey>,
}

impl PlainTables {
    /// Clears the cached state of the cluster's plain tables, and the pending requests.
    pub(super) fn clear_cluster_state(&mut self) {
        self.written.clear();
        self.requests.clear();
    }
}

/// The [`TableHost`] of a session without a cluster. It holds the session's interrupt flag.
struct LocalHost(Arc<AtomicBool>);

impl TableHost for LocalHost {
    fn start_table(&self, _table: &TableName) -> std::result::Result<(), CodedError> {
        Err("this session has no cluster".into())
    }

    fn flush(&self) -> std::result::Result<(), CodedError> {
        Ok(())
    }

    fn check_cancelled(&self) -> std::result::Result<(), CodedError> {
        if self.0.load(Ordering::Relaxed) {
            Err(SqlState::QueryCanceled.error("the statement was cancelled"))
        } else {
            Ok(())
        }
    }
}

fn table_name(([_, database, name], _): &TableKey) -> TableName {
    TableName { database: database.clone(), name: name.clone() }
}

fn object_path(([catalog, database, object], _): &TableKey) -> ObjectPath {
    ObjectPath { catalog: catalog.clone(), database: database.clone(), object: object.clone() }
}

fn key_of(path: &ObjectPath, storage: Storage) -> TableKey {
    ([path.catalog.clone(), path.database.clone(), path.object.clone()], storage)
}

fn to_validation_error(message: impl Into<CodedError>) -> SqlError {
    SqlError::new(ErrorKind::Validation, message)
}

impl Session {
    /// Disables plain tables, so that a table without a connector stores no rows. This is for a session that
    /// only analyzes a script for another engine, such as Flink.
    pub fn disable_plain_tables(&mut self) {
        self.plain.is_disabled = true;
    }

    /// Makes [`Session::execute`] return writes to plain tables instead of running them.
    pub fn defer_writes(&mut self) {
        self.plain.defers_writes = true;
    }

    /// Sets the flag that cancels a write to a plain table.
    pub fn set_interrupt(&mut self, interrupt: Arc<AtomicBool>) {
        self.plain.interrupt = interrupt;
    }

    /// The cluster's tables, plain or materialized, that have a job once the session's requests are carried out.
    fn started_tables(&self) -> BTreeSet<TableName> {
        let mut started = self.catalog.snapshot().map(CatalogSnapshot::started_tables).unwrap_or_default();
        for ((database, name), request) in &self.plain.requests {
            let table = TableName { database: database.clone(), name: name.clone() };
            match request {
                RowsRequest::Discard => started.remove(&table),
                RowsRequest::Restore(_) | RowsRequest::Rewrite(_) => started.insert(table),
            };
        }
        started
    }

    /// The row actions requested since the definitions were last [cleared](Session::forget_definitions), by
    /// database and table name.
    pub fn rows_requests(&self) -> &BTreeMap<(String, String), RowsRequest> {
        &self.plain.requests
    }

    /// Makes the transaction's current uncommitted changes visible to the following statements.
    pub fn read_within(&mut self, transaction: &Transaction) {
        self.plain.rows.uncommitted = transaction.uncommitted();
        self.plain.dropped_written_tables.clear();
        self.plain.pending_locks.clear();
    }

    /// Plans the job that holds the rows of a plain table.
    ///
    /// # Errors
    /// When the session has no such table.
    pub fn plain_table_job(&self, name: &TableName) -> Result<PlannedJob> {
        let path = permanent_path(&name.database, &name.name);
        let table = match &*self.catalog.find(&path, Span::empty())? {
            CatalogObject::Table(table) if table.is_plain() => table.stored_in(Storage::Cluster),
            _ => return Err(to_validation_error(format!("`{name}` is not a table without a connector"))),
        };

        let ctx = self.context();
        let table = tables::resolve(&path, &table, &BTreeMap::new(), &ctx, &self.jar_connectors())?;
        let mut graph = JobGraph::new(max_parallelism::for_planning(&self.config));
        lower_plain_table(&table, &graph, &self.planner_config(), &ctx).instantiate(&mut graph)?;
        graph.set_state_limits(self.config.state_limits());
        Ok(PlannedJob { graph, ..PlannedJob::empty(format!("table {name}")) })
    }

    pub(super) fn plain_scope(&self) -> PlainScope {
        let runs_jobs_in_background = self.config.get("table.dml-sync").is_some_and(|value| value == "false");
        PlainScope {
            is_enabled: !self.plain.is_disabled,
            has_cluster: self.materialized_table_mode == MaterializedTableMode::Kept,
            follows_local_rows: self.follows_tables || runs_jobs_in_background,
        }
    }

    /// The key of the table that this path resolves to, if that is a plain table.
    pub(super) fn plain_key(&self, path: &ObjectPath) -> Option<TableKey> {
        let Some(CatalogObject::Table(table)) = self.catalog.object(path) else { return None };
        let storage = self.plain_scope().storage(&self.catalog, path, self.catalog.is_temporary(path))?;
        table.is_plain().then(|| key_of(path, storage))
    }

    pub(super) fn may_have_rows(&self, key: &TableKey) -> bool {
        let name = table_name(key);
        let is_in_cluster = self.started_tables().contains(&name) || self.plain.written.contains(&name);
        key.1 == Storage::Cluster && is_in_cluster
            || self.plain.rows.local.has_rows(key)
            || self.plain.rows.uncommitted.contains_key(key)
    }

    /// Runs the write that a statement has planned, unless the caller is to run it.
    pub(super) fn run_local_write(&mut self, result: StatementResult) -> Result<StatementResult> {
        let StatementResult::Job(mut job) = result else { return Ok(result) };
        let is_deferred = self.plain.defers_writes || self.plain_scope().has_cluster;
        let write = if is_deferred { None } else { job.write.take() };
        let Some(write) = write else { return Ok(StatementResult::Job(job)) };

        configure_memory(&self.config);
        let created = write.created_table();
        match write.run_for_result(&LocalHost(self.plain.interrupt.clone()), self.context().time_zone) {
            Ok(result) => Ok(result),
            Err(reason) => {
                created.map_or(Ok(()), |table| self.drop_created(&table))?;
                Err(to_validation_error(reason))
            }
        }
    }

    /// Runs a statement that drops objects, and deletes the rows of the plain tables among them.
    pub(super) fn drop_and_discard_rows(&mut self, drop: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        let keys_with_rows = self.tables_with_rows();
        drop(self)?;

        for key in keys_with_rows {
            let path = object_path(&key);
            let remains = match key.1 {
                Storage::Temporary => self.catalog.is_temporary(&path),
                Storage::Cluster | Storage::Session => self.catalog.has_permanent(&path),
            };
            if !remains {
                self.discard_rows(&key)?;
            }
        }
        Ok(())
    }

    /// The keys of the plain tables that may have rows. The cluster's materialized tables are excluded.
    fn tables_with_rows(&self) -> BTreeSet<TableKey> {
        let started = self.started_tables();
        let in_cluster =
            started.union(&self.plain.written).map(|name| permanent_path(&name.database, &name.name));
        let in_cluster = in_cluster.filter(|path| !self.catalog.is_materialized(path));
        let mut keys: BTreeSet<TableKey> = in_cluster.map(|path| key_of(&path, Storage::Cluster)).collect();

        if self.plain.rows.local.is_used() {
            let key = |(path, is_temporary): (ObjectPath, bool)| {
                let storage = self.plain_scope().storage(&self.catalog, &path, is_temporary)?;
                let is_staged = self.plain.rows.local.staged().contains(&path.database, &path.object);
                (storage != Storage::Cluster || is_staged).then(|| key_of(&path, storage))
            };
            keys.extend(self.catalog.own_objects().into_iter().filter_map(key));
        }
        keys.extend(self.plain.rows.uncommitted.keys().cloned());
        keys
    }

    fn discard_rows(&mut self, key: &TableKey) -> Result<()> {
        if self.plain.rows.uncommitted.contains_key(key) {
            self.plain.dropped_written_tables.push(key.clone());
        }
        self.plain.rows.local.remove(key).map_err(to_validation_error)?;
        if key.1 != Storage::Cluster {
            return Ok(());
        }

        let name = table_name(key);
        if self.plain.written.contains(&name) {
            return Err(to_validation_error(format!(
                "this script writes to `{name}`, and its changes of the catalog are applied first: drop the table \
                 in a separate script"
            )));
        }

        // The JobManager locks the table for a DROP that is a whole transaction. A staged table has no other writers.
        let is_staged = self.plain.rows.local.staged().contains(&name.database, &name.name);
        if self.plain.ddl_mode.stages_creations() && !is_staged {
            self.plain.pending_locks.push(key.clone());
        }
        self.plain.requests.insert((name.database, name.name), RowsRequest::Discard);
        Ok(())
    }

    /// Records the request if an `ALTER TABLE` restores a table from a backup, and returns whether it does.
    pub(super) fn request_restore(&mut self, key: &TableKey, operation: &AlterTable) -> Result<bool> {
        let AlterTable::Set(options) = operation else { return Ok(false) };
        let path = match &options[..] {
            [(option, path)] if option == RECOVERY_PATH && key.1 == Storage::Cluster => path,
            _ => return Ok(false),
        };

        let table = table_name(key);
        if self.may_have_rows(key) {
            let message =
                format!("cannot restore `{table}` once rows have been written to it: restore a new table");
            return Err(to_validation_error(SqlState::FeatureNotSupported.error(message)));
        }
        self.plain.requests.insert((table.database, table.name), RowsRequest::Restore(path.clone()));
        Ok(true)
    }
}
