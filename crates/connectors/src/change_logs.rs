//! Adapts CDC tables to the refresh job of a materialized table: the job publishes only whole
//! transactions, and uses its own replication slot.

use streamkeeper_connector_api::connector::OptionMap;
use streamkeeper_dataflow::api::source::Split;

#[cfg(feature = "db")]
use crate::db::{self, postgres};

/// Adds a refresh job's options to the options of a CDC table. Other tables are left unchanged. `slot_suffix`
/// identifies the job. Without a suffix, the job reads the slot that the table names.
#[cfg_attr(not(feature = "db"), expect(unused_variables))]
pub fn adapt_to_refresh_job(options: &mut OptionMap, slot_suffix: Option<&str>) {
    #[cfg(feature = "db")]
    slot_suffix.into_iter().for_each(|suffix| postgres::cdc::job_slot::assign(options, suffix));
}

/// Makes checkpoints wait for the snapshot and the transactions of a CDC table, for a refresh job that
/// publishes every checkpoint. Other tables are left unchanged.
#[cfg_attr(not(feature = "db"), expect(unused_variables))]
pub fn align_checkpoints(options: &mut OptionMap) {
    #[cfg(feature = "db")]
    db::align_checkpoints(options);
}

/// Describes what happens to this table's replication slot when a materialized table that reads it is
/// dropped.
#[cfg_attr(not(feature = "db"), expect(unused_variables))]
pub fn describe_release(options: &OptionMap) -> Option<String> {
    #[cfg(feature = "db")]
    return postgres::cdc::job_slot::describe_release(options);
    #[cfg(not(feature = "db"))]
    None
}

/// Drops the replication slot that [`adapt_to_refresh_job`] has assigned, if any. The job must have ended.
///
/// # Errors
/// When a slot remains: the message names it, and the statement that drops it.
#[cfg_attr(not(feature = "db"), expect(unused_variables))]
pub fn release(options: &OptionMap) -> Result<(), String> {
    #[cfg(feature = "db")]
    return postgres::cdc::job_slot::release(options);
    #[cfg(not(feature = "db"))]
    Ok(())
}

/// A replication slot that a source reads.
pub struct SourceSlot {
    /// The slot's name.
    pub name: String,
    /// The slot's server and database.
    pub place: String,
    /// Whether the name was derived for one job, instead of being chosen by the user.
    pub is_exclusive: bool,
}

/// The replication slot of a source with these options, if it has one.
#[cfg_attr(not(feature = "db"), expect(unused_variables))]
pub fn source_slot(options: &OptionMap) -> Option<SourceSlot> {
    #[cfg(feature = "db")]
    return postgres::cdc::orphaned_slots::slot_of(options).map(|slot| SourceSlot {
        name: slot.name,
        place: slot.place,
        is_exclusive: postgres::cdc::job_slot::is_exclusive(options),
    });
    #[cfg(not(feature = "db"))]
    None
}

/// Whether the name of a source's slot was derived from one of these names of an `INSERT` job, or by a backfill.
#[cfg_attr(not(feature = "db"), expect(unused_variables))]
pub fn has_derived_slot(options: &OptionMap, job_names: &[&str]) -> bool {
    #[cfg(feature = "db")]
    return postgres::cdc::job_slot::is_derived(options, job_names);
    #[cfg(not(feature = "db"))]
    false
}

/// Describes why a source with these options lacks the changes that follow its stored `splits`. Only a replication
/// slot is examined.
///
/// # Errors
/// When the database cannot be queried.
#[cfg_attr(not(feature = "db"), expect(unused_variables))]
pub fn find_lost_changes(options: &OptionMap, splits: &[Split]) -> Result<Option<String>, String> {
    #[cfg(feature = "db")]
    return postgres::cdc::orphaned_slots::find_lost_changes(options, splits);
    #[cfg(not(feature = "db"))]
    Ok(None)
}

/// Drops the replication slot `name`, if it exists, through the connection of a source with these options.
///
/// # Errors
/// When the slot remains: the message names it, and the statement that drops it.
#[cfg_attr(not(feature = "db"), expect(unused_variables))]
pub fn drop_slot(name: &str, options: &OptionMap) -> Result<(), String> {
    #[cfg(feature = "db")]
    return postgres::cdc::job_slot::drop_slot(name, options);
    #[cfg(not(feature = "db"))]
    Ok(())
}

/// Whether materialized tables may read a CDC table with these options from a shared reader's copy.
#[cfg_attr(not(feature = "db"), expect(unused_variables))]
pub fn is_copyable(options: &OptionMap, has_key: bool) -> bool {
    #[cfg(feature = "db")]
    return db::copies::is_copyable(options, has_key);
    #[cfg(not(feature = "db"))]
    false
}

/// Removes the options that identify a CDC table's reader, and returns those that a shared reader gives all its tables.
#[cfg_attr(not(feature = "db"), expect(unused_variables))]
pub fn take_reader_options(options: &mut OptionMap) -> OptionMap {
    #[cfg(feature = "db")]
    return db::copies::take_reader_options(options);
    #[cfg(not(feature = "db"))]
    OptionMap::new()
}

/// Names the user and the server of a CDC table, and its database if a reader is limited to one.
pub fn describe_login(options: &OptionMap) -> String {
    let option = |name: &str| options.get(name).map_or("", String::as_str);
    let place = match (source_slot(options), options.get("port")) {
        (Some(slot), _) => slot.place,
        (None, Some(port)) => format!("{}:{port}", option("hostname")),
        (None, None) => option("hostname").to_owned(),
    };
    format!("{}@{place}", option("username"))
}
