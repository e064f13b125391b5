//! Inspects and creates the replication slot, which records the confirmed LSN and makes the server retain the
//! WAL after it.

use std::time::{Duration, Instant};

use streamkeeper_dataflow::base::notice;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::WarningKind;

use super::Settings;
use super::identity::Server;
use super::pgoutput::{Lsn, format_lsn, parse_lsn};
use super::progress::TransactionSnapshot;
use super::setup::first_value;
use crate::db::cdc::RESNAPSHOT;
use crate::db::postgres::client::{Connection, literal, quoted};

/// The first PostgreSQL version that supports failover slots.
const MIN_VERSION_FOR_FAILOVER: u32 = 17;

/// How long a new job waits for a slot that is in use.
const ACTIVE_SLOT_TIMEOUT: Duration = Duration::from_secs(4);

/// The state of an existing slot.
#[derive(Debug)]
pub(super) struct Slot {
    /// The slot's `confirmed_flush_lsn`.
    pub(super) confirmed: Lsn,
    /// A human-readable description of the slot's active consumer.
    pub(super) reader: Option<String>,
    /// Whether the slot is synchronized to standbys.
    pub(super) has_failover: bool,
}

impl Settings {
    /// Queries the slot's state. Returns `None` if it does not exist.
    pub(super) fn query_slot(&self, connection: &mut Connection) -> OperatorResult<Option<Slot>> {
        let query = format!(
            "SELECT s.plugin, s.confirmed_flush_lsn, s.wal_status, s.database, s.active_pid, a.application_name, a.client_addr, \
             to_char(a.backend_start, 'YYYY-MM-DD HH24:MI:SS'), to_jsonb(s) ->> 'failover' \
             FROM pg_replication_slots s LEFT JOIN pg_stat_activity a ON a.pid = s.active_pid WHERE s.slot_name = {}",
            literal(&self.slot)
        );
        let rows = connection.query(&query).map_err(self.operation_error("cannot query the slot"))?;
        let Some(row) = rows.first() else { return Ok(None) };
        let text = |at: usize| row.get(at).and_then(Option::as_deref);
        let plugin = text(0).unwrap_or_default();
        let database = text(3).unwrap_or_default();
        let slot = &self.slot;
        if plugin != "pgoutput" || database != self.address.database {
            return Err(self.fatal_error(format!(
                "slot '{slot}' belongs to plugin '{plugin}' and database '{database}': choose \
                 another 'slot.name'"
            )));
        }

        let reader = text(4).map(|process| {
            let program = text(5).filter(|name| !name.is_empty()).unwrap_or("a program");
            let from = text(6).map_or_else(String::new, |address| format!(" at {address}"));
            let since = text(7).map_or_else(String::new, |since| format!(", since {since} UTC"));
            format!("{program}{from} (process {process} of the server{since})")
        });
        let slot = Slot {
            confirmed: text(1).and_then(parse_lsn).unwrap_or_default(),
            reader,
            has_failover: text(8) == Some("true"),
        };
        if text(2) == Some("lost") {
            let reason = "the server has removed WAL that slot '{slot}' needs (max_slot_wal_keep_size)";
            return Err(self.fatal_error(self.missing_changes_message(reason, Some(&slot))));
        }
        Ok(Some(slot))
    }

    /// Like [`Self::query_slot`], but waits until the slot has no consumer.
    pub(super) fn wait_for_inactive_slot(
        &self,
        connection: &mut Connection,
        is_first_attempt: bool,
    ) -> OperatorResult<Option<Slot>> {
        let started = Instant::now();
        loop {
            let slot = self.query_slot(connection)?;
            let Some(reader) = slot.as_ref().and_then(|slot| slot.reader.as_deref()) else { return Ok(slot) };
            // Wait before failing, because a disconnected consumer may hold the slot briefly. The error is
            // recoverable after a restart: a failed machine holds the slot for longer.
            if started.elapsed() > ACTIVE_SLOT_TIMEOUT {
                let message = self.in_use_message(Some(reader));
                return Err(if is_first_attempt {
                    OperatorError::fatal(message)
                } else {
                    OperatorError::recoverable(message)
                });
            }
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// The error message for missing changes, with the cause and the remedy. It names the slot's consumer,
    /// because dropping another job's slot would make that job lose changes too.
    pub(super) fn missing_changes_message(&self, reason: &str, slot: Option<&Slot>) -> String {
        let name = &self.slot;
        let advice = match slot.map(|slot| &slot.reader) {
            None => String::new(),
            Some(Some(reader)) => {
                format!(". The slot is in use by {reader}, so choose another 'slot.name' first")
            }
            Some(None) => {
                ". If another job uses the slot, even a stopped one, choose another 'slot.name' first"
                    .to_owned()
            }
        };
        format!("{}, so changes are missing. {RESNAPSHOT}{advice}", reason.replace("{slot}", name))
    }

    /// Makes the existing slot a failover slot, or warns that the server has none.
    pub(super) fn enable_failover(&self, connection: &mut Connection, server: &Server) -> OperatorResult<()> {
        if server.version < MIN_VERSION_FOR_FAILOVER {
            notice::warn(
                WarningKind::NoEffect,
                format_args!(
                    "{}: PostgreSQL {} does not support failover slots ('debezium.slot.failover'): after \
                 a failover the job needs a new snapshot (--resnapshot)",
                    self.endpoint(),
                    server.version
                ),
            );
            return Ok(());
        }

        // The command would wait for another consumer without a limit.
        self.wait_for_inactive_slot(connection, false)?;
        let command = format!("ALTER_REPLICATION_SLOT {} (FAILOVER true)", quoted(&self.slot));
        let altered = self.open_replication()?.query(&command);
        altered.map(drop).map_err(self.operation_error("cannot enable failover for the slot"))
    }

    /// Creates the slot, and returns its start LSN.
    pub(super) fn create_slot(&self, connection: &mut Connection, server: &Server) -> OperatorResult<Lsn> {
        let command = create_command(&self.slot, self.failover && server.version >= MIN_VERSION_FOR_FAILOVER);
        let next = self.run_slot_creation(connection, &mut self.open_replication()?, &command)?;
        tracing::info!("{}: slot '{}' was created at {}", self.endpoint(), self.slot, format_lsn(next));
        Ok(next)
    }

    /// Runs a command that creates a slot and exports its snapshot, and returns the slot's start LSN. Every
    /// transaction that is invisible to a later transaction snapshot is streamed after this LSN.
    pub(super) fn run_slot_creation(
        &self,
        connection: &mut Connection,
        replication: &mut Connection,
        command: &str,
    ) -> OperatorResult<Lsn> {
        let failed = self.operation_error("cannot create the slot");
        let created = replication.query(command).map_err(&failed)?;
        let text = |at: usize| created.first().and_then(|row| row.get(at)?.as_deref()).unwrap_or_default();
        let next = parse_lsn(text(1))
            .ok_or_else(|| self.fatal_error("the server returned no start LSN for the new slot"))?;

        let query = format!(
            "BEGIN ISOLATION LEVEL REPEATABLE READ; SET TRANSACTION SNAPSHOT {}; SELECT pg_current_snapshot(); COMMIT",
            literal(text(2))
        );
        let before = connection.query(&query).map_err(&failed)?;
        let before = first_value(&before).and_then(TransactionSnapshot::parse);
        let before = before.ok_or_else(|| self.fatal_error("the server returned no transaction snapshot"))?;

        // Wait until the transactions before the start LSN are visible. A transaction is in the WAL before it
        // is visible: briefly, or for a long time with synchronous replication.
        self.wait_for_snapshot(connection, |snapshot| snapshot.covers(&before))?;
        Ok(next)
    }
}

fn create_command(slot: &str, has_failover: bool) -> String {
    let options = if has_failover { "(SNAPSHOT 'export', FAILOVER true)" } else { "EXPORT_SNAPSHOT" };
    format!("CREATE_REPLICATION_SLOT {} LOGICAL pgoutput {options}", quoted(slot))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn create_slot_command_requests_failover_only_when_enabled() {
        assert_eq!(
            create_command("a", false),
            "CREATE_REPLICATION_SLOT \"a\" LOGICAL pgoutput EXPORT_SNAPSHOT"
        );
        let expected = "CREATE_REPLICATION_SLOT \"a\" LOGICAL pgoutput (SNAPSHOT 'export', FAILOVER true)";
        assert_eq!(create_command("a", true), expected);
    }
}
