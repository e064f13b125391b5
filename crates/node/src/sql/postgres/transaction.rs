//! Stages, commits and rolls back the DDL of a PostgreSQL client's transaction.
//!
//! Invariant: the rows of a dropped plain table are deleted only by a commit, and only after the rows of the
//! table that replaces it are durable.

use std::sync::Arc;

use streamkeeper_cluster::console::StatementOutcome;
use streamkeeper_cluster_access::audit::catalog_object;
use streamkeeper_coordination::catalog::{Catalog, Change};
use streamkeeper_diagnostics::CodedError;
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_postgres::{Error, StagedDdl, Tables};
use streamkeeper_queryable::TableName;
use streamkeeper_sql::session::DdlMode;

use super::object_locks::ObjectLocks;
use super::planning::PlannedStatement;
use super::{PostgresClient, system_error};
use crate::sql::catalog::Disclosure;
use crate::sql::session::SavedObjects;
use crate::sql::staged_catalog::StagedCatalog;
use crate::sql::staged_rows::StagedRows;

/// Maximum number of savepoints that a transaction follows with staged DDL.
const MAX_UNDO_POINTS: usize = 100;

/// The state before the first staged statement since the start of the transaction, or since a savepoint.
struct UndoPoint {
    staged: StagedCatalog,
    session: SavedObjects,
}

/// The uncommitted DDL of a client.
#[derive(Default)]
pub(super) struct DdlTransaction {
    staged: StagedCatalog,
    undo_points: Vec<UndoPoint>,
    /// The number of undo points at the latest savepoint.
    savepoint: usize,
    /// The tables as the transaction sees them, and the committed catalog that they derive from.
    cached_tables: Option<(Arc<Catalog>, Arc<Tables>)>,
    /// Whether staged DDL was discarded because the user was demoted. The transaction can then only roll back.
    is_revoked: bool,
    /// Whether some DDL was applied before the commit, so that a rollback cannot undo it.
    has_published: bool,
    pub(super) locks: ObjectLocks,
}

impl DdlTransaction {
    pub(super) fn is_open(&self) -> bool {
        self.is_revoked || !self.undo_points.is_empty()
    }

    /// Releases the locks if there is no staged DDL.
    pub(super) fn release_unused_locks(&mut self) {
        if !self.is_open() {
            *self = Self::default();
        }
    }

    /// Discards all state, so that a rollback cannot restore the objects of a demoted user.
    pub(super) fn revoke(&mut self) {
        *self = Self { is_revoked: self.is_open(), ..Self::default() };
    }

    pub(super) fn is_staged(&self, table: &TableName) -> bool {
        self.staged.names().contains(&table.database, &table.name)
    }
}

impl PostgresClient {
    /// The cluster's catalog, with the transaction's changes.
    pub(super) fn visible_catalog(&self) -> Result<Arc<Catalog>, Error> {
        let committed = self.shared.handle.catalog().map_err(system_error)?;
        Ok(if self.ddl.staged.is_empty() { committed } else { Arc::new(self.ddl.staged.overlay(&committed)) })
    }

    pub(super) fn visible_tables(&mut self) -> Result<Arc<Tables>, Error> {
        let committed = self.shared.handle.catalog().map_err(system_error)?;
        if self.ddl.staged.is_empty() {
            return Ok(self.shared.tables.get(committed, None));
        }
        if let Some((catalog, tables)) = &self.ddl.cached_tables
            && Arc::ptr_eq(catalog, &committed)
        {
            return Ok(tables.clone());
        }

        let tables =
            Arc::new(self.shared.tables.build(&self.ddl.staged.overlay(&committed), Disclosure::Failures));
        self.ddl.cached_tables = Some((committed, tables.clone()));
        Ok(tables)
    }

    /// Fails if the last planned statement uses a table that gets its rows only after the commit.
    pub(super) fn check_tables_available(&mut self) -> Result<(), Error> {
        let used = self.session.session().used_cluster_objects();
        used.iter().try_for_each(|name| self.ddl.staged.check_available(name)).map_err(system_error)
    }

    /// Starts the jobs of the new materialized views that the last planned statement reads. Returns whether it did.
    pub(super) fn make_tables_available(&mut self) -> Result<bool, Error> {
        match self.check_tables_available() {
            Ok(()) => Ok(false),
            Err(_) if self.can_publish() => self.publish().map(|()| true),
            Err(error) => Err(error),
        }
    }

    /// Whether the staged DDL can be applied before the commit. The author of a query string may not know that it is a
    /// transaction, so a job must miss none of its writes, and a later error must leave all existing objects intact.
    fn can_publish(&mut self) -> bool {
        let session = self.session.session();
        if session.ddl_mode() == DdlMode::InBlock {
            return self.ddl.staged.can_publish();
        }
        self.ddl.staged.only_creates() && session.written_cluster_tables().is_empty()
    }

    /// Applies the staged DDL before the commit, because a job needs its objects.
    fn publish(&mut self) -> Result<(), Error> {
        self.validate()?;
        self.apply_staged(&|| Ok(()))?.iter().for_each(|notice| tracing::info!("{notice}"));

        let committed = self.shared.handle.catalog().map_err(system_error)?;
        let remaining =
            self.ddl.staged.after_publication(&committed, &self.session.session().written_cluster_tables());
        // The first undo point precedes all staged tables, and so the writes to them.
        for point in self.ddl.undo_points.iter_mut().skip(1) {
            point.staged = remaining.clone();
        }
        self.replace_staged(remaining);
        self.ddl.has_published = true;
        Ok(())
    }

    /// Undoes the effects of planning a statement.
    pub(super) fn undo_statement(&mut self, before: SavedObjects) {
        self.session.take_write();
        self.session.restore_objects(before);
        self.restore_staged_names();
    }

    pub(super) fn restore_staged_names(&mut self) {
        self.session.session().set_staged_names(self.ddl.staged.names());
    }

    /// Stages the catalog changes of a planned statement if necessary. Returns the changes to apply at once.
    pub(super) fn stage(
        &mut self,
        planned: PlannedStatement,
    ) -> Result<(StatementOutcome, Vec<Change>), Error> {
        let staged = self.staged_with(&planned);
        let PlannedStatement { outcome, changes, before, .. } = planned;
        let staged = match staged {
            Ok(Some(staged)) => staged,
            Ok(None) => return Ok((outcome, changes)),
            Err(error) => {
                self.undo_statement(before);
                return Err(error);
            }
        };

        self.affected_objects.extend(changes.iter().map(catalog_object));
        self.is_statement_staged = true;
        let previous = self.replace_staged(staged);
        if self.ddl.undo_points.len() == self.ddl.savepoint {
            self.ddl.undo_points.push(UndoPoint { staged: previous, session: before });
        }
        Ok((outcome, Vec::new()))
    }

    /// The staged catalog after a statement, or `None` if the statement is independent of the transaction's DDL.
    fn staged_with(&mut self, planned: &PlannedStatement) -> Result<Option<StagedCatalog>, Error> {
        let PlannedStatement { outcome, changes, catalog, before, .. } = planned;
        let session = self.session.session();
        let used = session.used_cluster_objects();
        let moves_rows = session.has_pending_copies() || session.has_dropped_rows_since(&before.objects);
        let must_stage =
            planned.is_transactional || moves_rows || self.ddl.staged.must_stage(catalog, changes, &used);

        if matches!(outcome, StatementOutcome::Job { .. })
            && (must_stage || self.ddl.staged.contains_any(&used))
        {
            if !moves_rows && self.can_publish() {
                return self.publish().map(|()| None);
            }
            let message = "cannot submit a job that depends on the DDL of this transaction: COMMIT first";
            return Err(system_error(SqlState::FeatureNotSupported.error(message)));
        }
        if !must_stage {
            return Ok(None);
        }
        if self.ddl.savepoint >= MAX_UNDO_POINTS {
            return Err(system_error(SqlState::ProgramLimitExceeded.error(format!(
                "a transaction can run DDL after at most {MAX_UNDO_POINTS} savepoints: COMMIT more often"
            ))));
        }

        let mut staged = self.ddl.staged.clone();
        staged.stage(catalog, changes.clone()).map_err(system_error)?;
        Ok(Some(staged))
    }

    fn replace_staged(&mut self, staged: StagedCatalog) -> StagedCatalog {
        self.session.session().set_staged_names(staged.names());
        self.ddl.cached_tables = None;
        std::mem::replace(&mut self.ddl.staged, staged)
    }

    /// Applies the staged DDL to the cluster, and returns the resulting notices.
    fn apply_staged(
        &mut self,
        check_cancelled: &dyn Fn() -> Result<(), CodedError>,
    ) -> Result<Vec<String>, Error> {
        let changes = self.ddl.staged.changes();
        if changes.is_empty() {
            return Ok(Vec::new());
        }
        self.affected_objects.extend(changes.iter().map(catalog_object));

        let handle = &self.shared.handle;
        // A load can take long, so check again for concurrent changes.
        let check_catalog = || self.ddl.staged.check_unchanged(&*handle.catalog()?);
        let rows = StagedRows { session: &*self.session.session(), check_catalog: &check_catalog };
        let swapped = handle.change_catalog_with_rows(&changes, &rows, &*handle.table_host(check_cancelled));

        let notices = swapped.map_err(system_error)?;
        self.record_in_journal("catalog change", None);
        Ok(notices)
    }
}

impl StagedDdl for PostgresClient {
    fn includes_last_statement(&self) -> bool {
        self.is_statement_staged
    }

    fn has_published(&self) -> bool {
        self.ddl.has_published
    }

    fn set_savepoint(&mut self) -> usize {
        self.ddl.savepoint = self.ddl.undo_points.len();
        self.ddl.savepoint
    }

    fn roll_back_to(&mut self, savepoint: usize) {
        self.ddl.is_revoked &= savepoint > 0;
        self.ddl.savepoint = savepoint.min(self.ddl.undo_points.len());

        let undone = self.ddl.undo_points.split_off(self.ddl.savepoint);
        if let Some(point) = undone.into_iter().next() {
            self.session.restore_objects(point.session);
            self.replace_staged(point.staged);
            self.shared.audit(&self.user, self.client_address, "ROLLBACK", &[], 200);
        }
        self.ddl.release_unused_locks();
    }

    fn validate(&mut self) -> Result<(), Error> {
        self.refresh_role()?;
        if self.ddl.is_revoked {
            return Err(self.permission_denied("COMMIT"));
        }
        let committed = self.shared.handle.catalog().map_err(system_error)?;
        self.ddl.staged.check_unchanged(&committed).map_err(system_error)?;
        self.session.session().confirm_locks().map_err(system_error)
    }

    fn commit(&mut self, check_cancelled: &dyn Fn() -> Result<(), CodedError>) -> Result<Vec<String>, Error> {
        self.pending_audit = Some("COMMIT".to_owned());
        let committed = self.apply_staged(check_cancelled);
        if committed.is_ok() {
            self.replace_staged(StagedCatalog::default());
            self.ddl = DdlTransaction::default();
        }
        self.audit_statement(if committed.is_ok() { 200 } else { 400 });
        committed
    }
}
