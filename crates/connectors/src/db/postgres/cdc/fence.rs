//! Keeps a replaced reader away from its slot, and ends its snapshots.
//!
//! A reader terminates its predecessors' sessions each time it connects. A replaced reader needs its lease to connect
//! again and to confirm a position, and gives up when it sees a successor's session.

use std::collections::BTreeMap;
use std::time::Duration;

use streamkeeper_dataflow::api::cleanup::Cleanup;
use streamkeeper_dataflow::base::fencing::FencingToken;
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::attempt::{Attempt, AttemptResult};
use super::job_slot::slot_name;
use super::{PostgresStartupMode, Settings};
use crate::db::postgres::client::{Address, Connection};
use crate::db::postgres::session_fence::{SessionFence, Standing};

const LEASE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The resource of the readers that hold no persistent slot. A job can have several with different tokens.
const SNAPSHOTS: &str = "snapshots";

const OPERATION: &str = "cannot terminate the sessions of earlier attempts";

impl Settings {
    /// The persistent slot that the options name. A checkpoint can substitute another suffix, but all attempts of a job
    /// agree on this name.
    pub(super) fn configured_slot(&self) -> Option<String> {
        let has_slot = !self.is_slot_temporary && self.start != PostgresStartupMode::Snapshot;
        has_slot.then(|| slot_name(&self.slot, &self.slot_suffix))
    }
}

/// The fence of the sessions that read `slot`, or that read no persistent slot.
pub(super) fn session_fence(token: &FencingToken, slot: Option<&str>) -> SessionFence {
    SessionFence::new(token, &slot.map_or_else(|| SNAPSHOTS.to_owned(), |slot| format!("slot {slot}")))
}

/// Terminates the sessions that replaced readers of these tables have left. The tables have the same database.
pub(super) fn cleanup(tables: &[&Settings]) -> Option<Cleanup> {
    let slots: BTreeMap<Option<String>, Address> =
        tables.iter().map(|table| (table.configured_slot(), table.address.clone())).collect();
    let names = Vec::from_iter(slots.keys().map(|slot| slot.as_deref().unwrap_or(SNAPSHOTS)));
    let resource = format!("{} ({})", tables.first()?.endpoint(), names.join(", "));

    Some(Cleanup::new(resource, move |token| {
        for (slot, address) in &slots {
            let oldest_kept = if slot.is_some() { token.number } else { token.oldest_running };
            let fence = session_fence(token, slot.as_deref());
            Connection::open(address)
                .and_then(|mut connection| fence.terminate_before(&mut connection, oldest_kept))
                .map_err(|error| error.during(OPERATION))?;
        }
        Ok(())
    }))
}

impl Attempt<'_> {
    pub(super) fn await_lease(&self) -> AttemptResult<()> {
        loop {
            self.check_open()?;
            if self.sender.signals.has_lease() {
                return Ok(());
            }
            std::thread::sleep(LEASE_POLL_INTERVAL);
        }
    }

    /// Terminates the sessions of this reader's predecessors. Fails if it has a successor.
    pub(super) fn take_over_slot(&self, connection: &mut Connection) -> OperatorResult<()> {
        let Some(fence) = &self.slot_fence else { return Ok(()) };
        let database = self.database();
        match fence.terminate_predecessors(connection) {
            Ok(Standing::Newest) => Ok(()),
            Ok(Standing::Replaced) => Err(OperatorError::recoverable(format!(
                "{}: a later attempt of this job, or a job that was restored from it, has taken over slot '{}'. \
                 If both jobs are to run, each needs its own 'slot.name'",
                database.endpoint(),
                database.slot
            ))),
            // The role may lack the privilege, and the slot may be free anyway. The job's cleanup reports the error.
            Err(error) if !error.is_transient && error.code.is_some() => {
                tracing::debug!("{}: {OPERATION}: {}", database.endpoint(), error.message);
                connection.settle().map_err(database.operation_error(OPERATION))
            }
            Err(error) => Err(database.operation_error(OPERATION)(error)),
        }
    }
}
