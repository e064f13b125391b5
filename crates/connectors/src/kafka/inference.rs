//! Infers the columns of a Kafka table from the schema registry, or from a sample of its topics.

use std::collections::{BTreeMap, BTreeSet};

use streamkeeper_connector_api::catalog::ExternalTable;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_formats::infer::infer_messages;
use streamkeeper_formats::options::Options;
use streamkeeper_kafka::client::Client;
use streamkeeper_kafka::settings::Settings;
use streamkeeper_types::ConnectorError;
use streamkeeper_types::schema::Field;

use super::contents::TopicContents;
use super::splits::Topics;
use super::to_operator_error;

const MAX_SAMPLED_TOPICS: usize = 16;
const MAX_SAMPLED_PARTITIONS: usize = 16;
/// The number of offsets that are read at each end of a partition.
const SAMPLED_OFFSETS: i64 = 500;
const MAX_SAMPLE_BYTES: usize = 16 << 20;

#[derive(Clone, Copy)]
enum Part {
    Key,
    Value,
}

/// Reads the newest and the oldest records, without a consumer group.
fn read_sample(settings: &Settings, topics: &Topics, part: Part) -> OperatorResult<Vec<Vec<u8>>> {
    let partitions = topics.partitions(&mut Client::new(settings.clone())).map_err(to_operator_error)?;
    let names = BTreeSet::from_iter(partitions.iter().map(|partition| partition.place.topic.to_string()));

    // Sort the records, so that the order of the columns does not depend on that of the responses.
    let mut sample = BTreeMap::new();
    let mut bytes = 0;
    for (index, name) in names.into_iter().take(MAX_SAMPLED_TOPICS).enumerate() {
        let topic = TopicContents::new(settings.clone(), name);
        let mut newest = BTreeMap::new();
        let mut oldest = BTreeMap::new();
        for (partition, offsets) in topic.retained_offsets()?.into_iter().take(MAX_SAMPLED_PARTITIONS) {
            let split = offsets.start.max(offsets.end - SAMPLED_OFFSETS);
            if split > offsets.start {
                oldest.insert(partition.clone(), offsets.start..split.min(offsets.start + SAMPLED_OFFSETS));
            }
            newest.insert(partition, split..offsets.end);
        }

        for ranges in [newest, oldest] {
            let wanted = BTreeMap::from_iter(
                ranges.iter().map(|(place, range)| (place.partition as usize, range.clone())),
            );
            topic.read(ranges, false, |partition, record| {
                let message = match part {
                    Part::Key => record.key,
                    Part::Value => record.value,
                };
                let is_wanted = wanted.get(&partition).is_some_and(|range| range.contains(&record.offset));
                if let Some(message) = message.filter(|_| is_wanted && bytes < MAX_SAMPLE_BYTES) {
                    bytes += message.len();
                    sample.insert((index, partition, record.offset), message.to_vec());
                }
                Ok(())
            })?;
        }
    }
    Ok(sample.into_values().collect())
}

/// With `is_upsert`, the fields of the record key become the primary key.
pub(super) fn infer_schema(
    settings: &Settings,
    topics: &Topics,
    options: &Options<'_>,
    is_upsert: bool,
) -> Result<ExternalTable, ConnectorError> {
    let sample = |part| match read_sample(settings, topics, part) {
        Ok(messages) if messages.is_empty() => {
            Err(ConnectorError::invalid("the topic has no records to sample"))
        }
        read => read.map_err(|error| ConnectorError::invalid(error.to_string())),
    };
    let value_options = options.within(if options.get("value.format").is_some() { "value." } else { "" });
    let value = infer_messages(&value_options, "value", || sample(Part::Value))?;

    let mut table =
        ExternalTable { options: value.options.into_iter().collect(), ..ExternalTable::default() };
    let mut columns = Vec::new();
    if options.get("key.format").is_some() {
        let prefix = options.get("key.fields-prefix").unwrap_or_default();
        let raw_name =
            options.get("key.fields").map_or("key", |name| name.strip_prefix(prefix).unwrap_or(name));
        let key = infer_messages(&options.within("key."), raw_name, || sample(Part::Key))?;
        table.options.extend(key.options);
        columns.extend(
            key.columns
                .into_iter()
                .map(|field| Field::new(format!("{prefix}{}", field.name), field.data_type)),
        );

        let names = Vec::from_iter(columns.iter().map(|field| field.name.clone()));
        columns.retain(|field| value.columns.iter().all(|other| other.name != field.name));
        if !columns.is_empty() {
            table.options.insert("value.fields-include".to_owned(), "EXCEPT_KEY".to_owned());
        }
        if is_upsert {
            table.primary_key = names;
        } else {
            table.options.insert("key.fields".to_owned(), names.join(";"));
        }
    }

    table.columns = columns.into_iter().chain(value.columns).map(|field| (field, None)).collect();
    Ok(table)
}
