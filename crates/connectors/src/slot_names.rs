//! The names that the cluster derives for the replication slots of jobs.

use streamkeeper_connector_api::connector::OptionMap;

/// Maximum number of characters of a job's name in the name of its slot.
const MAX_JOB_NAME_CHARS: usize = 24;

/// Whether a table's slot has a name that was derived for the job `name`, from any prefix.
#[cfg(feature = "db")]
pub(crate) fn is_slot_of_job(options: &OptionMap, name: &str) -> bool {
    options.get("slot.name").is_some_and(|slot| slot.ends_with(&job_slot_ending(options, name)))
}

/// What follows the prefix in the name of a job's slot.
pub(crate) fn job_slot_ending(options: &OptionMap, name: &str) -> String {
    let characters = name.rsplit('.').next().unwrap_or(name).chars().take(MAX_JOB_NAME_CHARS);
    let readable: String =
        characters.map(|c| if c.is_ascii_alphanumeric() { c.to_ascii_lowercase() } else { '_' }).collect();
    // Slot names are unique within a server, so a job needs another one for each database.
    let database = options.get("database-name").map_or("", String::as_str);
    let checksum = crc32fast::hash(format!("{database}/{name}").as_bytes());
    format!("_{checksum:08x}_{readable}")
}
