//! The slot of a query that cannot resume. The server drops it when its connection ends, also after a crash.
//!
//! Only the owning connection can stream a temporary slot, and only once. So before a stream closes, the
//! connection for the next stream copies the slot.

use streamkeeper_dataflow::OperatorResult;

use super::Settings;
use super::pgoutput::Lsn;
use super::setup::first_value;
use crate::db::postgres::client::{Connection, literal};

pub(super) const TEMPORARY_OPTION: &str = "slot.temporary";

pub(super) struct TemporarySlot {
    pub(super) name: String,
    /// The idle replication connection that owns the slot.
    pub(super) connection: Connection,
}

impl TemporarySlot {
    /// Creates a slot, and returns it with its start LSN.
    pub(super) fn create(settings: &Settings, connection: &mut Connection) -> OperatorResult<(Self, Lsn)> {
        let mut slot = Self::connect(settings)?;
        let command =
            format!("CREATE_REPLICATION_SLOT {} TEMPORARY LOGICAL pgoutput EXPORT_SNAPSHOT", slot.name);
        let start = settings.run_slot_creation(connection, &mut slot.connection, &command)?;
        Ok((slot, start))
    }

    pub(super) fn copy_of(original: &str, settings: &Settings) -> OperatorResult<Self> {
        let mut slot = Self::connect(settings)?;
        let copy =
            format!("SELECT pg_copy_logical_replication_slot({}, '{}', true)", literal(original), slot.name);
        slot.connection.query(&copy).map_err(settings.operation_error("cannot copy the temporary slot"))?;
        Ok(slot)
    }

    fn connect(settings: &Settings) -> OperatorResult<Self> {
        let mut connection = settings.open_replication()?;
        let rows = connection
            .query("SELECT pg_backend_pid()")
            .map_err(settings.operation_error("cannot connect"))?;
        let name = format!("streamkeeper_temporary_{}", first_value(&rows).unwrap_or_default());
        Ok(Self { name, connection })
    }
}
