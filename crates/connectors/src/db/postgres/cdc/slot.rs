//! Inspects and creates the replication slot, which records the confirmed LSN and makes the server retain the
//! WAL after it.

use std::time::{Duration, Instant};

use streamkeeper_dataflow::{OperatorError, OperatorResult, notice};

use super::Settings;
use super::identity::Server;
use super::pgoutput::{Lsn, lsn_of, shown};
use super::progress::TransactionSnapshot;
use super::setup::one;
use crate::db::cdc::RESNAPSHOT;
use crate::db::postgres::client::{Connection, literal, quoted};

/// The first PostgreSQL version that supports failover slots.
const WITH_FAILOVER: u32 = 17;

/// How long a new job waits for a slot that is in use.
const ACTIVE_SLOT_TIMEOUT: Duration = Duration::from_secs(4);

/// The state of an existing slot.
#[derive(Debug)]
pub(super) struct Slot {
    /// All before this place was confirmed.
    pub(super) confirmed: Lsn,
    /// Who reads it now, for a person.
    pub(super) reader: Option<String>,
}

impl Settings {
    /// The slot; `None`: there is none.
    pub(super) fn slot(&self, connection: &mut Connection) -> OperatorResult<Option<Slot>> {
        let query = format!(
            "SELECT s.plugin, s.confirmed_flush_lsn, s.wal_status, s.database, s.active_pid, a.application_name, a.client_addr, \
             to_char(a.backend_start, 'YYYY-MM-DD HH24:MI:SS') \
             FROM pg_replication_slots s LEFT JOIN pg_stat_activity a ON a.pid = s.active_pid WHERE s.slot_name = {}",
            literal(&self.slot)
        );
        let rows = connection.query(&query).map_err(self.failed("cannot query the slot"))?;
        let Some(row) = rows.first() else { return Ok(None) };
        let text = |at: usize| row.get(at).and_then(Option::as_deref);
        let (plugin, database) = (text(0).unwrap_or_default(), text(3).unwrap_or_default());
        let slot = &self.slot;
        if plugin != "pgoutput" || database != self.address.database {
            return Err(self.fatal(format!(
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
        let slot = Slot { confirmed: text(1).and_then(lsn_of).unwrap_or_default(), reader };
        if text(2) == Some("lost") {
            let why = "the server has removed WAL that slot '{slot}' needs (max_slot_wal_keep_size)";
            return Err(self.fatal(self.gone(why, Some(&slot))));
        }
        Ok(Some(slot))
    }

    /// The same, when nobody reads it.
    pub(super) fn free_slot(
        &self,
        connection: &mut Connection,
        is_first: bool,
    ) -> OperatorResult<Option<Slot>> {
        let begun = Instant::now();
        loop {
            let slot = self.slot(connection)?;
            let Some(reader) = slot.as_ref().and_then(|slot| slot.reader.as_deref()) else { return Ok(slot) };
            // One who has just gone may be there for a moment, and longer if its machine has gone with it.
            if begun.elapsed() > ACTIVE_SLOT_TIMEOUT {
                let said = self.in_use(Some(reader));
                return Err(if is_first {
                    OperatorError::fatal(said)
                } else {
                    OperatorError::recoverable(said)
                });
            }
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// That changes are missing, why, and what to do. Whoever drops the slot of another job does that job the same harm, so that the advice says whose
    /// it is.
    pub(super) fn gone(&self, why: &str, slot: Option<&Slot>) -> String {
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
        format!("{}, so changes are missing. {RESNAPSHOT}{advice}", why.replace("{slot}", name))
    }

    /// Answers from where on the log has all transactions that the database does not show from now on.
    pub(super) fn create_slot(&self, connection: &mut Connection, server: &Server) -> OperatorResult<Lsn> {
        let failed = self.failed("cannot create the slot");
        let mut creating =
            Connection::open_replication(&self.address).map_err(self.failed("cannot connect"))?;
        if self.failover && server.version < WITH_FAILOVER {
            notice::warn(format_args!(
                "{}: PostgreSQL {} does not support failover slots ('debezium.slot.failover'): after \
                 a failover the job needs a new snapshot (--resnapshot)",
                self.place(),
                server.version
            ));
        }
        let command = create_command(&self.slot, self.failover && server.version >= WITH_FAILOVER);
        let created = creating.query(&command).map_err(&failed)?;
        let text = |at: usize| created.first().and_then(|row| row.get(at)?.as_deref()).unwrap_or_default();
        let next =
            lsn_of(text(1)).ok_or_else(|| self.fatal("the server returned no start LSN for the new slot"))?;
        let query = format!(
            "BEGIN ISOLATION LEVEL REPEATABLE READ; SET TRANSACTION SNAPSHOT {}; SELECT pg_current_snapshot(); COMMIT",
            literal(text(2))
        );
        let before = connection.query(&query).map_err(&failed)?;
        let before = one(&before).and_then(TransactionSnapshot::parse);
        let before = before.ok_or_else(|| self.fatal("the server returned no transaction snapshot"))?;
        // A transaction is in the log a moment before others see it, or long before if a standby has to confirm it.
        self.wait(connection, |moment| moment.covers(&before))?;
        tracing::info!("{}: slot '{}' was created at {}", self.place(), self.slot, shown(next));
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
    fn standbys_know_a_slot_if_the_version_has_that() {
        assert_eq!(
            create_command("a", false),
            "CREATE_REPLICATION_SLOT \"a\" LOGICAL pgoutput EXPORT_SNAPSHOT"
        );
        let expected = "CREATE_REPLICATION_SLOT \"a\" LOGICAL pgoutput (SNAPSHOT 'export', FAILOVER true)";
        assert_eq!(create_command("a", true), expected);
    }
}
