//! Lists the resources in external systems that two jobs must not share, and examines them before a restore.

use std::collections::{BTreeMap, BTreeSet};

use streamkeeper_cluster::{ExternalResource, ReplicationSlot};
use streamkeeper_connector_api::table::TableDescriptor;
use streamkeeper_connectors::change_logs::{SourceSlot, find_lost_changes, has_derived_slot, source_slot};
use streamkeeper_dataflow::api::source::SourceProgress;
use streamkeeper_sql::session::PlannedJob;

const SLOT_OPTION: &str = "slot.name";
const PREFIX_OPTION: &str = "sink.transactional-id-prefix";

/// The replication slots that a job reads, and the transactional id prefixes with which it writes.
pub(super) fn of_job(job: &PlannedJob) -> Vec<ExternalResource> {
    let slots = job.sources().iter().filter_map(|table| replication_slot(&table.options));
    let prefixes = job.outputs().iter().filter_map(|table| transactional_prefix(&table.options));
    slots.chain(prefixes).collect()
}

/// The distinct replication slots that a job reads.
pub(super) fn replication_slots(job: &PlannedJob, given_name: Option<&str>) -> Vec<ReplicationSlot> {
    // A slot is named after the job, or else after its first sink.
    let sinks = job.outputs().iter().map(|table| table.name.as_str());
    let job_names = Vec::from_iter(given_name.into_iter().chain(sinks));

    let mut slots: Vec<ReplicationSlot> = Vec::new();
    for table in job.sources() {
        if let Some(SourceSlot { name, place, is_exclusive }) = source_slot(&table.options)
            && !slots.iter().any(|slot| slot.name == name && slot.place == place)
        {
            let is_derived = has_derived_slot(&table.options, &job_names);
            slots.push(ReplicationSlot {
                name,
                place,
                is_exclusive,
                is_derived,
                options: table.options.clone(),
            });
        }
    }
    slots
}

/// Describes the first slot of a job that cannot resume from the `progress` of its table.
pub(super) fn lost_changes(
    sources: &[TableDescriptor],
    progress: &[SourceProgress],
) -> Result<Option<String>, String> {
    for table in sources {
        for source in progress.iter().filter(|source| source.table.as_ref() == Some(&table.name)) {
            if let Some(loss) = find_lost_changes(&table.options, &source.splits)? {
                return Ok(Some(loss));
            }
        }
    }
    Ok(None)
}

fn replication_slot(options: &BTreeMap<String, String>) -> Option<ExternalResource> {
    let slot = source_slot(options)?;
    Some(ExternalResource {
        description: format!("the replication slot '{}' at {}", slot.name, slot.place),
        option: SLOT_OPTION,
        value: options.get(SLOT_OPTION).cloned(),
    })
}

fn transactional_prefix(options: &BTreeMap<String, String>) -> Option<ExternalResource> {
    let option = |name: &str| options.get(name).map(String::as_str);
    let guarantee = option("sink.delivery-guarantee").or(option("sink.semantic"));
    let is_transactional = matches!(
        (option("connector")?, guarantee),
        ("kafka", None) | ("kafka" | "upsert-kafka", Some("exactly-once"))
    );
    if !is_transactional {
        return None;
    }

    let brokers = BTreeSet::from_iter(option("properties.bootstrap.servers")?.split(',').map(str::trim));
    let brokers = Vec::from_iter(brokers).join(",");
    let value = options.get(PREFIX_OPTION).cloned();
    let description = match &value {
        Some(prefix) => format!("the transactional id prefix '{prefix}' at {brokers}"),
        None => format!("the transactions of the topic '{}' at {brokers}", option("topic")?),
    };
    Some(ExternalResource { description, option: PREFIX_OPTION, value })
}
