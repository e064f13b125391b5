//! Adds new partitions and tables to a running capture, and removes those that are gone.
//!
//! A new table joins just before its first change in the stream, or else at the position where it was found.
//! Its snapshot is rewound to that position, so rows that move between partitions stay in order.

use std::collections::BTreeMap;
use std::time::Duration;

use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::base::notice;
use streamkeeper_diagnostics::WarningKind;

use super::Settings;
use super::attempt::{Attempt, AttemptResult};
use super::catalog::{Catalog, TableDefinition};
use super::identity::Server;
use super::pgoutput::Lsn;
use super::progress::{Progress, Table};
use super::relations::Mode;
use super::shared_progress::SharedProgress;
use crate::db::cdc::{DivergenceMode, ReaderSignals};
use crate::db::postgres::client::Connection;

const WRITER_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Pending additions to and removals from the captured tables. They apply once the stream has caught up.
pub(super) struct PendingTables {
    /// The members with pending changes, and the tables that each one gains.
    added: BTreeMap<usize, Vec<TableDefinition>>,
    /// The LSN at which all pending changes take effect, or `None` if there are none.
    pub(super) due: Option<Lsn>,
}

impl PendingTables {
    /// The pending table with this OID for each member, if its capture can start at its first change. It
    /// cannot if the stream may have changes from before the table was attached as a partition.
    pub(super) fn capturable_from_first_change(&self, oid: u32) -> Vec<(usize, Table)> {
        let mut capturable = Vec::new();
        for (member, tables) in &self.added {
            if let Some(table) = tables.iter().find(|table| table.oid == oid)
                && (!table.was_attached || table.entries.iter().all(|entry| entry.is_explicit))
            {
                capturable.push((*member, table.to_captured_table(false)));
            }
        }
        capturable
    }
}

impl Attempt<'_> {
    /// Publishes the matched tables that are not captured yet, and returns the pending additions and
    /// removals.
    pub(super) fn pending_tables(
        &self,
        connection: &mut Connection,
        server: &Server,
        emitted: &SharedProgress,
    ) -> AttemptResult<PendingTables> {
        let mut added = BTreeMap::new();
        self.for_each_member(self.all_members(), |member, settings| {
            let progress = emitted.member(member);
            let tables = settings.prepare_new_tables(connection, server, progress)?;
            if !tables.is_empty() || progress.tables.iter().any(Table::awaits_stream) {
                added.insert(member, tables);
            }
            Ok(())
        })?;
        if added.is_empty() {
            return Ok(PendingTables { added, due: None });
        }

        let oids: Vec<u32> = added.values().flatten().map(|table| table.oid).collect();
        self.database().await_writers(connection, &oids, &self.sender.signals)?;
        Ok(PendingTables { added, due: Some(self.database().write_marker(connection)?) })
    }

    /// Applies the pending changes, once the stream has reached `pending.due`.
    pub(super) fn apply_pending(
        &self,
        pending: &PendingTables,
        emitted: &mut SharedProgress,
    ) -> AttemptResult<()> {
        self.for_each_member(pending.added.keys().copied(), |member, settings| {
            emitted.try_update(member, |progress| settings.update_tables(&pending.added[&member], progress))
        })
    }
}

impl Settings {
    /// Publishes and returns the matched tables that the member does not capture yet.
    fn prepare_new_tables(
        &self,
        connection: &mut Connection,
        server: &Server,
        progress: &Progress,
    ) -> OperatorResult<Vec<TableDefinition>> {
        let mut added = Vec::new();
        for table in progress.catalog.streamed_tables() {
            if progress.tables.iter().any(|captured| captured.oid == table.oid) {
                continue;
            }

            if let Err(error) = self.prepare_table(connection, server, table) {
                // Only warn about an empty table and retry later, because its owner usually sets the replica
                // identity right after `CREATE TABLE`.
                let is_strict = self.spec.divergence != DivergenceMode::Warn;
                if error.is_recoverable() || (is_strict && self.has_row(connection, table, "true")?) {
                    return Err(error);
                }
                notice::warn(WarningKind::Retry, format_args!("table {table} is not captured yet: {error}"));
                continue;
            }
            added.push(table.clone());
        }
        Ok(added)
    }

    /// Checks that a new table can be captured, and publishes it if necessary.
    fn prepare_table(
        &self,
        connection: &mut Connection,
        server: &Server,
        table: &TableDefinition,
    ) -> OperatorResult<()> {
        self.check_logged(table)?;
        self.check_row_filter(table)?;
        self.projected_columns(table)?;

        if table.entries.is_empty() {
            self.publish(connection, server, &[self], |catalog| {
                catalog
                    .table(table.oid)
                    .filter(|current| current.entries.is_empty())
                    .iter()
                    .map(|current| current.qualified_name())
                    .collect()
            })?;
        }

        self.warn_of_partial_identity(table);
        Ok(())
    }

    pub(super) fn warn_of_partial_identity(&self, table: &TableDefinition) {
        if self.spec.mode == Mode::All && !table.has_full_identity {
            notice::warn(
                WarningKind::NoEffect,
                format_args!(
                    "the job cannot read an UPDATE or DELETE of the new table {table} until you run ALTER TABLE {} \
                 REPLICA IDENTITY FULL",
                    table.qualified_name()
                ),
            );
        }
    }

    /// Waits for the open transactions that have written to these tables, possibly before they were
    /// published.
    pub(super) fn await_writers(
        &self,
        connection: &mut Connection,
        tables: &[u32],
        signals: &ReaderSignals,
    ) -> OperatorResult<()> {
        let failed = self.operation_error("cannot query the locks");
        let query = format!(
            "SELECT virtualtransaction FROM pg_locks WHERE relation = ANY ('{{{}}}') AND mode = 'RowExclusiveLock' \
             AND database = (SELECT oid FROM pg_database WHERE datname = current_database())",
            Vec::from_iter(tables.iter().map(u32::to_string)).join(",")
        );

        let mut writers = connection.query(&query).map_err(&failed)?;
        if !writers.is_empty() {
            tracing::info!("{}: waiting for the open transactions on new tables", self.endpoint());
        }

        while !writers.is_empty() && !signals.is_closed() {
            std::thread::sleep(WRITER_POLL_INTERVAL);
            let current = connection.query(&query).map_err(&failed)?;
            writers.retain(|writer| current.contains(writer));
        }
        Ok(())
    }

    /// Adds tables, removes those that are gone, and reports the rewrites that the stream has not explained.
    fn update_tables(&self, added: &[TableDefinition], progress: &mut Progress) -> OperatorResult<()> {
        for table in &mut progress.tables {
            self.conclude_rewrite(table)?;
        }

        for table in progress.tables.iter().filter(|table| table.is_gone && table.row_count != Some(0)) {
            self.report_divergence(format!(
                "table {table} was dropped or detached, or no longer matches 'table-name', and its rows cannot be \
                 retracted"
            ))?;
        }
        progress.tables.retain(|table| !table.is_gone);
        progress.tables.extend(added.iter().map(|table| table.to_captured_table(false)));

        if progress.tables.is_empty() {
            let root = placeholder_root(&progress.catalog)
                .ok_or_else(|| self.fatal_error("all captured tables were dropped"))?;
            progress.tables.push(root.to_captured_table(true));
        }
        Ok(())
    }
}

/// The root of a matched partitioned table. While there is no other table to capture, the root is captured as
/// a placeholder for its future partitions.
pub(super) fn placeholder_root(catalog: &Catalog) -> Option<&TableDefinition> {
    let table = catalog.tables.iter().find(|table| table.is_matched && table.is_partitioned)?;
    Some(catalog.root(table))
}
