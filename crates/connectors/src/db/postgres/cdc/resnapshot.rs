//! Drops the replication slot before a resnapshot. Its WAL may be lost or undecodable, and is no longer
//! needed.

use std::time::Instant;

use streamkeeper_connector_api::connector::OptionMap;
use streamkeeper_dataflow::api::interrupt;
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::address_of;
use super::job_slot::{BACKFILL_MARKER, RELEASE_TIMEOUT, RETRY_INTERVAL, SLOT_IN_USE};
use super::orphaned_slots::{Slot, slot_of};
use crate::db::postgres::client::{Connection, literal};

/// Drops the slot of a `postgres-cdc` table, and those by which backfills have replaced it.
pub(crate) fn drop_slot(table_options: &OptionMap, is_first_attempt: bool) -> OperatorResult<()> {
    let Some(Slot { name, place, .. }) = slot_of(table_options) else { return Ok(()) };
    let address = address_of(table_options).map_err(OperatorError::fatal)?;

    let statement = format!(
        "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots \
         WHERE (slot_name = {} OR slot_name ~ {}) AND plugin = 'pgoutput' AND database = current_database()",
        literal(&name),
        literal(&format!("^{name}_{BACKFILL_MARKER}[0-9a-f]{{8}}$"))
    );
    let operation = format!("{place}: cannot recreate slot '{name}' for the resnapshot");
    let mut connection = Connection::open_to_write(&address).map_err(|error| error.during(&operation))?;
    let started = Instant::now();
    while started.elapsed() < RELEASE_TIMEOUT {
        match connection.query(&statement) {
            Ok(_) => return Ok(()),
            Err(error) if error.is(SLOT_IN_USE) => {
                connection.settle().map_err(|error| error.during(&operation))?
            }
            Err(error) => return Err(error.during(&operation)),
        }
        interrupt::sleep(RETRY_INTERVAL)?;
    }

    // After a restart the error is recoverable, because this job's own earlier attempt may still hold the
    // slot.
    let message = format!("{operation}: it is in use. Cancel the job that reads it first");
    Err(if is_first_attempt { OperatorError::fatal(message) } else { OperatorError::recoverable(message) })
}
