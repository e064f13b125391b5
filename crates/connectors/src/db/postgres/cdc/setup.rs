//! Checks that the tables can be captured, and that the slot can resume. Each problem is reported with its
//! remedy.

use std::time::{Duration, Instant};

use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::warn;

use super::catalog::{Catalog, TableDefinition};
use super::identity::Server;
use super::membership::placeholder_root;
use super::pgoutput::{Lsn, format_lsn, parse_lsn};
use super::progress::{Progress, Table, TransactionSnapshot};
use super::relations::{Mode, key_outside_identity_message, no_old_rows_message};
use super::{IGNORE_INHERITING_OPTION, Settings};
use crate::db::DatabaseError;
use crate::db::postgres::client::{Connection, quoted};

pub(super) const UNDEFINED_TABLE: &str = "42P01";

/// Writes a marker to the WAL, and returns its LSN. The commit is flushed whatever the server's default is,
/// so that the position survives a crash of the server.
pub(super) const MARKER_QUERY: &str = "SELECT pg_logical_emit_message(true, 'streamkeeper', ''), \
    set_config('synchronous_commit', replace(current_setting('synchronous_commit'), 'off', 'local'), true)";

impl Settings {
    pub(super) fn fatal_error(&self, message: impl std::fmt::Display) -> OperatorError {
        OperatorError::fatal(format!("{}: {message}", self.endpoint()))
    }

    pub(super) fn operation_error(&self, what: &str) -> impl Fn(DatabaseError) -> OperatorError + use<> {
        let what = format!("{}: {what}", self.endpoint());
        move |mut failure| {
            // Retry if a partition was dropped or renamed concurrently. The next attempt rereads the catalog.
            failure.is_transient |= failure.is(UNDEFINED_TABLE);
            failure.during(&what)
        }
    }

    /// Checks the tables of a new member, and returns its progress without a position.
    pub(super) fn initial_progress(&self, server: &Server, catalog: &Catalog) -> OperatorResult<Progress> {
        let tables = self.captured_tables(catalog)?;
        for table in catalog.leaves().chain(catalog.streamed_tables().filter(|table| table.is_partitioned)) {
            self.check_logged(table)?;
            self.projected_columns(table)?;
            self.check_identity(table)?;
            self.check_row_filter(table)?;
        }
        if !self.spec.skips_snapshot {
            catalog.streamed_tables().try_for_each(|table| self.check_row_security(table))?;
        }
        Ok(Progress {
            tables,
            origin: server.origin.clone(),
            slot_suffix: self.slot_suffix.clone(),
            is_slot_temporary: self.is_slot_temporary,
            ..Progress::default()
        })
    }

    /// The tables that a new member captures.
    pub(super) fn captured_tables(&self, catalog: &Catalog) -> OperatorResult<Vec<Table>> {
        if let Some(leaf) = catalog.leaves().find(|leaf| catalog.table(catalog.streamed_oid(leaf)).is_none())
        {
            return Err(self.fatal_error(format!(
                "publication '{}' publishes the changes of {leaf} as those of its partitioned table \
                 (publish_via_partition_root). Name that table in 'table-name', or set a new \
                 'debezium.publication.name'",
                self.publication
            )));
        }

        let mut tables: Vec<Table> = catalog
            .streamed_tables()
            .map(|table| table.to_captured_table(self.spec.skips_snapshot))
            .collect();
        tables.sort_by(|a, b| (&a.schema, &a.name).cmp(&(&b.schema, &b.name)));
        if tables.is_empty() {
            let missing = || self.fatal_error(format!("there is no table {}.{}", self.schema, self.table));
            tables.push(placeholder_root(catalog).ok_or_else(missing)?.to_captured_table(true));
        }
        Ok(tables)
    }

    pub(super) fn check_logged(&self, table: &TableDefinition) -> OperatorResult<()> {
        if table.is_logged {
            return Ok(());
        }
        let kind = if table.parent.is_some() { "partition" } else { "table" };
        Err(self.fatal_error(format!(
            "{kind} {table} is unlogged or foreign, so the WAL lacks its changes. Run ALTER TABLE … SET \
             LOGGED, or match only the other {kind}s in 'table-name'"
        )))
    }

    /// Rejects the snapshot of a table whose policies hide rows from the user.
    pub(super) fn check_row_security(&self, table: &TableDefinition) -> OperatorResult<()> {
        if !table.has_row_security {
            return Ok(());
        }
        Err(self.fatal_error(format!(
            "cannot read table {table}, because row-level security may hide some of its rows. Run ALTER ROLE {} \
             BYPASSRLS",
            quoted(&self.address.user)
        )))
    }

    /// Reports inheriting tables that are not captured. A query of the table in PostgreSQL includes their rows.
    pub(super) fn check_inheritance(&self, table: &TableDefinition) -> OperatorResult<()> {
        if !table.has_unmatched_children || self.ignores_inheriting_tables {
            return Ok(());
        }
        self.report_divergence(format!(
            "the rows of tables that inherit from {table} are not captured (match those tables with a pattern in \
             'table-name', or set '{IGNORE_INHERITING_OPTION}' = 'true')"
        ))
    }

    fn check_identity(&self, table: &TableDefinition) -> OperatorResult<()> {
        let table_label = format!("table {table}");
        match self.spec.mode {
            Mode::All if !table.has_full_identity => Err(self.fatal_error(no_old_rows_message(&table_label))),
            Mode::Upsert if !table.has_identity() => Err(self.fatal_error(no_identity_message(&table_label))),
            Mode::Upsert => match self.spec.key.iter().find(|name| !table.logs_old_value(name)) {
                Some(name) => Err(self.fatal_error(key_outside_identity_message(&table_label, name))),
                None => Ok(()),
            },
            Mode::All => Ok(()),
        }
    }

    /// Reports a publication row filter, because the changes of the other rows never arrive.
    pub(super) fn check_row_filter(&self, table: &TableDefinition) -> OperatorResult<()> {
        if !table.entries.iter().any(|entry| entry.has_row_filter) {
            return Ok(());
        }
        let cause = format!(
            "publication '{}' has a row filter for table {table} (set a new 'debezium.publication.name' to \
             capture all rows)",
            self.publication
        );
        self.report_divergence(cause)
    }

    /// Checks that the slot still has the WAL after the checkpointed position, and the requested options.
    pub(super) fn check_slot(
        &self,
        connection: &mut Connection,
        server: &Server,
        next: Lsn,
    ) -> OperatorResult<()> {
        match self.query_slot(connection)? {
            None => {
                Err(self.fatal_error(self.missing_changes_message("slot '{slot}' no longer exists", None)))
            }
            Some(slot) if slot.confirmed > next => {
                let confirmed = format_lsn(slot.confirmed);
                let next = format_lsn(next);
                let reason = format!(
                    "slot '{{slot}}' was advanced to {confirmed} by another consumer, or recreated \
                     there, but the job must resume from {next}"
                );
                Err(self.fatal_error(self.missing_changes_message(&reason, Some(&slot))))
            }
            Some(slot) if self.failover && !slot.has_failover => self.enable_failover(connection, server),
            Some(_) => Ok(()),
        }
    }

    /// The server's current transaction snapshot.
    pub(super) fn current_snapshot(
        &self,
        connection: &mut Connection,
    ) -> OperatorResult<TransactionSnapshot> {
        let rows = connection
            .query("SELECT pg_current_snapshot()")
            .map_err(self.operation_error("cannot query the transaction snapshot"))?;
        first_value(&rows)
            .and_then(TransactionSnapshot::parse)
            .ok_or_else(|| self.fatal_error("the server returned no transaction snapshot"))
    }

    /// Polls the server's transaction snapshot until it satisfies `is_reached`.
    pub(super) fn wait_for_snapshot(
        &self,
        connection: &mut Connection,
        is_reached: impl Fn(&TransactionSnapshot) -> bool,
    ) -> OperatorResult<()> {
        let mut warn_at = Instant::now() + Duration::from_secs(10);
        while !is_reached(&self.current_snapshot(connection)?) {
            if Instant::now() > warn_at {
                warn!(Retry, "{}: waiting for transactions that started before the job", self.endpoint());
                warn_at += Duration::from_secs(60);
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        Ok(())
    }

    /// Writes a marker to the WAL, and returns its LSN, which follows all visible transactions. The marker
    /// lets the stream reach that LSN even on an idle server.
    pub(super) fn write_marker(&self, connection: &mut Connection) -> OperatorResult<Lsn> {
        let rows = connection
            .query(MARKER_QUERY)
            .map_err(self.operation_error("cannot write a marker to the WAL with pg_logical_emit_message"))?;
        first_value(&rows)
            .and_then(parse_lsn)
            .ok_or_else(|| self.fatal_error("the server returned no WAL position"))
    }

    pub(super) fn end_of_log(&self, connection: &mut Connection) -> OperatorResult<Lsn> {
        let rows = connection.query("SELECT pg_current_wal_insert_lsn()");
        let rows = rows.map_err(self.operation_error("cannot query the current WAL position"))?;
        first_value(&rows)
            .and_then(parse_lsn)
            .ok_or_else(|| self.fatal_error("the server returned no WAL position"))
    }
}

fn no_identity_message(table_label: &str) -> String {
    format!(
        "{table_label}: the table has no replica identity, so deleted rows cannot be identified. Add a \
         PRIMARY KEY that is not DEFERRABLE, or run ALTER TABLE … REPLICA IDENTITY USING INDEX … with a unique \
         index of NOT NULL columns, or ALTER TABLE … REPLICA IDENTITY FULL"
    )
}

/// The first value of the first row.
pub(super) fn first_value(rows: &[Vec<Option<String>>]) -> Option<&str> {
    rows.first()?.first()?.as_deref()
}
