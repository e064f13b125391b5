//! `streamkeeper savepoint inspect` for a savepoint of Apache Flink: its Kafka offsets, and the state that a job
//! would lose.

use serde_json::{Value, json};
use streamkeeper_flink_savepoint::{FlinkSavepoint, PartitionOffset, StartOffset};

use crate::output::results::grid::table;

/// Builds the value of `'scan.startup.specific-offsets'` for one topic. A partition that starts at its
/// earliest offset is omitted, because that is the option's default. Returns `None` if no partition remains,
/// or if one has another symbolic offset, which the option cannot express.
fn specific_offsets(partitions: &[PartitionOffset]) -> Option<String> {
    let explicit = partitions.iter().filter(|partition| partition.start != StartOffset::Earliest);
    let offsets = explicit.map(|PartitionOffset { partition, start, .. }| match start {
        StartOffset::At(offset) => Some(format!("partition:{partition},offset:{offset}")),
        _ => None,
    });
    offsets.collect::<Option<Vec<_>>>().filter(|offsets| !offsets.is_empty()).map(|offsets| offsets.join(";"))
}

pub(super) fn as_json(savepoint: &FlinkSavepoint) -> Value {
    let partition = |PartitionOffset { topic, partition, start, stop }: &PartitionOffset| {
        let offset = match start {
            StartOffset::At(offset) => json!(offset),
            symbolic => json!(symbolic.to_string()),
        };
        json!({ "topic": topic, "partition": partition, "offset": offset, "stopping_offset": stop })
    };
    let sources = savepoint.kafka_sources.iter().map(|source| {
        json!({
            "operator": source.operator.id,
            "name": source.operator.name,
            "partitions": source.partitions.iter().map(partition).collect::<Vec<_>>(),
        })
    });
    let non_restored = savepoint.non_restored.iter().map(|state| {
        json!({
            "operator": state.operator.as_ref().map(|operator| &operator.id),
            "name": state.operator.as_ref().map(|operator| &operator.name),
            "state": state.content.to_string(),
        })
    });
    json!({
        "written_by": "Apache Flink",
        "metadata_version": savepoint.version,
        "checkpoint": savepoint.checkpoint,
        "kind": savepoint.kind.to_string(),
        "kafka_sources": sources.collect::<Vec<_>>(),
        "non_restored": non_restored.collect::<Vec<_>>(),
    })
}

pub(super) fn as_text(savepoint: &FlinkSavepoint) -> String {
    let FlinkSavepoint { version, checkpoint, kind, kafka_sources, non_restored } = savepoint;
    let mut text = format!("{kind} {checkpoint} of Apache Flink, metadata version {version}\n");
    for source in kafka_sources {
        let row = |offset: &PartitionOffset| {
            vec![offset.topic.clone(), offset.partition.to_string(), offset.start.to_string()]
        };
        let rows: Vec<_> = source.partitions.iter().map(row).collect();
        text += &format!("\nKafka offsets of {}:\n", source.operator);
        text += &table(&["topic", "partition", "next offset"].map(str::to_owned), &rows);
        for (topic, partitions) in source.topics() {
            if let Some(offsets) = specific_offsets(partitions) {
                text += &format!("{topic}: 'scan.startup.specific-offsets' = '{offsets}'\n");
            }
        }
    }

    if kafka_sources.is_empty() {
        text += "\nIt has no Kafka offsets.\n";
    }
    if non_restored.is_empty() {
        return text + "\nIt has no other state.\n";
    }

    text += "\nThis state cannot be restored:\n";
    for state in non_restored {
        text += &format!("  {state}\n");
    }
    if let Some(advice) = savepoint.commit_advice() {
        text += &format!("{advice}.\n");
    }
    match savepoint.assign(&[]) {
        Ok(_) => text + "To start a job without it, use --allow-non-restored-state.\n",
        Err(reason) => text + &format!("No job can start from it: {reason}.\n"),
    }
}
