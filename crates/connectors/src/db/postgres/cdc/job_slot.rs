//! The replication slot of a materialized table's job. A slot has a single consumer, so each job appends a
//! suffix to `slot.name`, and its slot is dropped when the job is retired.
//!
//! Invariant: a slot without a suffix belongs to the user, and is dropped only when a backfill replaces it.

use std::time::{Duration, Instant};

use streamkeeper_connector_api::connector::OptionMap;

use super::address_of;
use super::orphaned_slots::{Slot, slot, slot_of};
use crate::db::postgres::client::Connection;
use crate::slot_names::is_slot_of_job;

/// The option that holds the suffix of the slot name.
pub(super) const SUFFIX_OPTION: &str = "slot.suffix";
/// Precedes the generation in the suffix of a backfill's slot.
pub(super) const BACKFILL_MARKER: &str = "backfill";

/// PostgreSQL's limit on the length of a slot name.
const MAX_NAME_CHARS: usize = 63;
/// How long to wait for the server, and for the job's replication connection to close.
pub(super) const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// The SQLSTATE for a slot that does not exist.
const NO_SUCH_SLOT: &str = "42704";
/// The SQLSTATE for a slot that another consumer is using.
pub(super) const SLOT_IN_USE: &str = "55006";

/// Appends `suffix` to a slot name. A name that would be too long is shortened, and a checksum keeps such
/// names distinct.
pub(super) fn slot_name(name: &str, suffix: &str) -> String {
    if suffix.is_empty() {
        return name.to_owned();
    }
    let max_length = MAX_NAME_CHARS.saturating_sub(suffix.len() + 1);
    if name.len() <= max_length {
        return format!("{name}_{suffix}");
    }
    let start: String = name.chars().take(max_length.saturating_sub(8)).collect();
    format!("{start}{:08x}_{suffix}", crc32fast::hash(name.as_bytes()))
}

/// Whether a job may use its own suffixed slot instead of the slot that the table names.
fn may_use_own_slot(options: &OptionMap) -> bool {
    let resumes_slot =
        options.get("scan.startup.mode").is_some_and(|mode| mode.eq_ignore_ascii_case("committed-offset"));
    slot_of(options).is_some() && !resumes_slot
}

/// Sets the slot suffix in a table's options, if the job may use its own slot.
pub(crate) fn assign(options: &mut OptionMap, suffix: &str) {
    if may_use_own_slot(options) {
        options.insert(SUFFIX_OPTION.to_owned(), suffix.to_owned());
    }
}

/// Gives the source the slot of a backfill's generation.
pub(super) fn assign_to_backfill(options: &mut OptionMap, generation: &str) {
    assign(options, &format!("{BACKFILL_MARKER}{generation}"));
}

/// Describes what happens to the table's slot when its job is retired. `None` if the table has no slot.
pub(crate) fn describe_release(options: &OptionMap) -> Option<String> {
    let Slot { name, place, drop } = slot_of(options)?;
    let retention_notice = format!("is kept and retains WAL; unless another job needs it, run {drop}");
    Some(if may_use_own_slot(options) {
        format!(
            "The table's replication slot '{name}_…' at {place} is dropped unless other materialized tables \
             share it. If a slot named '{name}' exists, it {retention_notice}"
        )
    } else {
        format!("The replication slot '{name}' at {place} {retention_notice}")
    })
}

/// Whether the table's slot has a suffix, so that it belongs to one job.
pub(crate) fn is_exclusive(options: &OptionMap) -> bool {
    may_use_own_slot(options) && options.get(SUFFIX_OPTION).is_some_and(|suffix| !suffix.is_empty())
}

/// Whether the slot's name was derived from one of these names of an `INSERT` job, or by a backfill.
pub(crate) fn is_derived(options: &OptionMap, job_names: &[&str]) -> bool {
    let generation = options.get(SUFFIX_OPTION).and_then(|suffix| suffix.strip_prefix(BACKFILL_MARKER));
    let is_generation = |text: &str| text.len() == 8 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    may_use_own_slot(options)
        && (generation.is_some_and(is_generation)
            || job_names.iter().any(|name| is_slot_of_job(options, name)))
}

fn not_dropped_message(Slot { name, place, drop }: &Slot, reason: &str) -> String {
    format!(
        "replication slot '{name}' at {place} was not dropped, and retains WAL: {reason}. Unless another job \
         needs it, run {drop}"
    )
}

/// Drops the job's own slot. If a slot remains, the error says why, and how to drop it.
pub(crate) fn release(options: &OptionMap) -> Result<(), String> {
    match slot_of(options) {
        Some(slot) if is_exclusive(options) => drop_slot(&slot.name, options),
        Some(slot) => Err(not_dropped_message(&slot, "it does not belong to this job alone")),
        None => Ok(()),
    }
}

/// Drops the slot `name` in the database of a table.
pub(crate) fn drop_slot(name: &str, options: &OptionMap) -> Result<(), String> {
    let Some(Slot { place, .. }) = slot_of(options) else { return Ok(()) };
    let slot = slot(name, &place);
    let not_dropped = |reason: &str| not_dropped_message(&slot, reason);

    let mut address = address_of(options).map_err(|error| not_dropped(&error.to_string()))?;
    address.connect_timeout = address.connect_timeout.min(RELEASE_TIMEOUT);
    let started = Instant::now();
    loop {
        match Connection::open(&address).and_then(|mut connection| connection.query(&slot.drop)) {
            Err(failure) if failure.is(SLOT_IN_USE) && started.elapsed() < RELEASE_TIMEOUT => {
                std::thread::sleep(RETRY_INTERVAL);
            }
            Err(failure) if !failure.is(NO_SUCH_SLOT) => return Err(not_dropped(&failure.message)),
            _ => return Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connections::SLOT_PREFIX;

    #[test]
    fn slot_that_the_user_has_named_is_not_derived() {
        let is_derived_with = |extra: &[(&str, &str)]| {
            let base = [("connector", "postgres-cdc"), ("hostname", "db"), ("database-name", "shop")];
            let options =
                base.iter().chain(extra).map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
            let mut options = options.collect();
            crate::connections::assign_slot(
                &mut options,
                &crate::connections::SlotOwner::Job("totals".into()),
            );
            is_derived(&options, &["totals"])
        };

        assert!(is_derived_with(&[(SLOT_PREFIX, "my_cluster")]));
        assert!(is_derived_with(&[("slot.name", "mine"), (SUFFIX_OPTION, "backfill0a1b2c3d")]));
        assert!(!is_derived_with(&[(SLOT_PREFIX, "p"), ("slot.name", "p_0a1b2c3d_totals")]));
        assert!(!is_derived_with(&[("slot.name", "mine"), (SUFFIX_OPTION, "blue")]));
        assert!(!is_derived_with(&[(SLOT_PREFIX, "p"), ("scan.startup.mode", "committed-offset")]));
    }

    #[test]
    fn long_slot_names_are_shortened_and_stay_distinct() {
        assert_eq!(slot_name("orders", ""), "orders");
        assert_eq!(slot_name("orders", "total_0a1b2c3d"), "orders_total_0a1b2c3d");
        let [first, second] = ["1", "2"].map(|end| slot_name(&("x".repeat(62) + end), "total_0a1b2c3d"));
        assert!(
            first != second && first.len() == MAX_NAME_CHARS && first.ends_with("_total_0a1b2c3d"),
            "{first}"
        );
    }
}
