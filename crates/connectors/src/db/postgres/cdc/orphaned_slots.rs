//! Finds orphaned replication slots, which outlive their jobs. The server retains WAL for them until its disk
//! is full, so users must be warned.

use std::collections::BTreeMap;
use std::time::Duration;

use streamkeeper_dataflow::api::source::Split;

use super::job_slot::{SUFFIX_OPTION, slot_name};
use super::pgoutput::format_lsn;
use super::progress::Progress;
use super::temporary_slot::TEMPORARY_OPTION;
use super::{CONNECTOR, address_of};
use crate::db::postgres::client::{Connection, literal};

/// Timeout for the server's response.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// The first key of the advisory locks that mark slots as in use.
const CLAIM_LOCK_CLASS: u32 = 0x534b_4344;

/// The statement that marks a slot as in use until the end of the transaction. The slot is inactive while its
/// job reads a snapshot.
pub(super) fn claim_statement(slot: &str) -> String {
    format!("SELECT pg_try_advisory_xact_lock_shared({CLAIM_LOCK_CLASS}, hashtext({}))", literal(slot))
}

/// The replication slot of a table.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Slot {
    /// The slot's name.
    pub name: String,
    /// The slot's database, as `HOST:PORT/DATABASE`.
    pub place: String,
    /// The statement that drops the slot.
    pub drop: String,
}

/// A slot without a consumer, and the size of the WAL that it retains.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OrphanedSlot {
    /// The slot's name and database.
    pub slot: Slot,
    /// The size of the WAL that the server retains for the slot.
    pub bytes: u64,
}

/// The slot of a table with these options. `None` for other connectors, in `snapshot` mode, and if the slot
/// is temporary.
pub fn slot_of(table: &BTreeMap<String, String>) -> Option<Slot> {
    let option = |name: &str| table.get(name).map(String::as_str);
    if option("connector") != Some(CONNECTOR.name) || option("scan.startup.mode") == Some("snapshot") {
        return None;
    }
    if option(TEMPORARY_OPTION).is_some_and(|value| value.eq_ignore_ascii_case("true")) {
        return None;
    }

    let host = option("hostname")?;
    let port = option("port").unwrap_or("5432");
    let name = slot_name(option("slot.name")?, option(SUFFIX_OPTION).unwrap_or_default());
    Some(slot(&name, &format!("{host}:{port}/{}", option("database-name")?)))
}

/// Describes the slot `name` in the database at `place`.
pub fn slot(name: &str, place: &str) -> Slot {
    let drop = format!("SELECT pg_drop_replication_slot({});", literal(name).trim_start());
    Slot { name: name.to_owned(), place: place.to_owned(), drop }
}

/// Lists the slots that no job uses in the database of a table with these options.
///
/// # Errors
/// When the database cannot be queried.
pub fn unread(table: &BTreeMap<String, String>) -> Result<Vec<OrphanedSlot>, String> {
    let mut address = address_of(table).map_err(|error| error.to_string())?;
    address.connect_timeout = address.connect_timeout.min(QUERY_TIMEOUT);
    let place = address.place();

    let query = format!(
        "SELECT slot_name, pg_wal_lsn_diff(pg_current_wal_lsn(), restart_lsn)::bigint FROM pg_replication_slots \
         WHERE NOT active AND plugin = 'pgoutput' AND database = current_database() AND NOT EXISTS (SELECT FROM \
         pg_locks WHERE locktype = 'advisory' AND classid = {CLAIM_LOCK_CLASS} AND objid = hashtext(slot_name)::oid) \
         ORDER BY 1"
    );
    let rows = Connection::open(&address).and_then(|mut connection| connection.query(&query));
    let rows = rows.map_err(|failure| format!("{place}: {}", failure.message))?;

    let to_orphaned_slot = |row: Vec<Option<String>>| {
        let mut row = row.into_iter();
        let slot = slot(&row.next()??, &place);
        let bytes = row.next().flatten().and_then(|bytes| bytes.parse().ok()).unwrap_or_default();
        Some(OrphanedSlot { slot, bytes })
    };
    Ok(rows.into_iter().filter_map(to_orphaned_slot).collect())
}

/// Describes why the slot of a table can no longer resume from the table's stored `splits`.
///
/// # Errors
/// When the database cannot be queried.
pub fn find_lost_changes(
    table: &BTreeMap<String, String>,
    splits: &[Split],
) -> Result<Option<String>, String> {
    let (Some(Slot { place, .. }), Some(base_name)) = (slot_of(table), table.get("slot.name")) else {
        return Ok(None);
    };
    // The split of a suspended table has no position.
    let stored = splits.iter().filter_map(|split| serde_json::from_slice::<Progress>(&split.payload).ok());
    let Some(progress) = stored.filter(Progress::has_started).min_by_key(|progress| progress.next) else {
        return Ok(None);
    };

    let mut address = address_of(table).map_err(|error| error.to_string())?;
    address.connect_timeout = address.connect_timeout.min(QUERY_TIMEOUT);
    let name = slot_name(base_name, &progress.slot_suffix);
    let query = format!(
        "SELECT 1 FROM pg_replication_slots WHERE slot_name = {} AND wal_status <> 'lost' AND confirmed_flush_lsn <= '{}'",
        literal(&name),
        format_lsn(progress.next)
    );
    let rows = Connection::open(&address).and_then(|mut connection| connection.query(&query));
    let can_resume = !rows.map_err(|failure| format!("{place}: {}", failure.message))?.is_empty();
    Ok((!can_resume).then(|| format!("the replication slot '{name}' at {place} has advanced, or is gone")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slot_is_derived_from_the_table_options() {
        let options = [
            ("connector", "postgres-cdc"),
            ("hostname", "db"),
            ("database-name", "shop"),
            ("slot.name", "orders"),
        ];
        let mut table: BTreeMap<String, String> =
            options.map(|(name, value)| (name.to_owned(), value.to_owned())).into();

        let slot = slot_of(&table).expect("the table has a slot");
        assert_eq!((slot.name.as_str(), slot.place.as_str()), ("orders", "db:5432/shop"));
        assert_eq!(slot.drop, "SELECT pg_drop_replication_slot('orders');");

        table.insert("scan.startup.mode".into(), "snapshot".into());
        assert_eq!(slot_of(&table), None);
        table.insert("connector".into(), "jdbc".into());
        assert_eq!(slot_of(&table), None);
    }
}
