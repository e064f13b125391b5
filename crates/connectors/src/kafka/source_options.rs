//! Parses the options of a Kafka source, and creates it.

use std::sync::Arc;
use std::time::Duration;

use streamkeeper_connector_api::table::{ScanRequest, ScanTable, TableDescriptor};
use streamkeeper_diagnostics::WarningKind;
use streamkeeper_formats::options::Options;
use streamkeeper_kafka::settings::Settings;
use streamkeeper_types::ConnectorError;

use super::client_settings::client_settings;
use super::columns::Columns;
use super::dead_letters::DeadLetterTopic;
use super::options::{DEAD_LETTER_TOPIC_OPTION, parse_topics};
use super::reader::KafkaSource;
use super::rows::KafkaProjection;
use super::splits::{OffsetSpec, Topics};

/// Parses specific offsets such as `partition:0,offset:42;partition:1,offset:300`.
fn parse_offset_spec(options: &Options<'_>, name: &str) -> Result<OffsetSpec, ConnectorError> {
    let text = options.required(name)?;
    let parse_offset = |part: &str| {
        let (partition, offset) = part.split_once(',')?;
        let partition = partition.trim().strip_prefix("partition:")?.trim().parse().ok()?;
        Some((partition, offset.trim().strip_prefix("offset:")?.trim().parse().ok()?))
    };
    let parts =
        text.split(';').filter(|part| !part.trim().is_empty()).map(parse_offset).collect::<Option<Vec<_>>>();
    parts.filter(|parts| !parts.is_empty()).map(OffsetSpec::Offsets).ok_or_else(|| {
        options.invalid(name, text, "of the form 'partition:0,offset:42;partition:1,offset:300'")
    })
}

/// Parses and validates the dead letter topic.
fn dead_letter_topic(
    options: &Options<'_>,
    settings: &Settings,
    topics: &Topics,
    columns: &Columns,
) -> Result<Option<DeadLetterTopic>, ConnectorError> {
    let Some(topic) = options.get(DEAD_LETTER_TOPIC_OPTION) else { return Ok(None) };
    if topics.contains(topic) || topic.is_empty() {
        return Err(options.invalid(DEAD_LETTER_TOPIC_OPTION, topic, "a topic that the table does not read"));
    }
    for part in columns.key.iter().chain([&columns.value]) {
        part.format.check_dead_letters(DEAD_LETTER_TOPIC_OPTION)?;
    }
    Ok(Some(DeadLetterTopic { settings: settings.clone(), topic: topic.to_owned() }))
}

fn timestamp_offsets(options: &Options<'_>, name: &str) -> Result<OffsetSpec, ConnectorError> {
    options.required(name)?;
    Ok(OffsetSpec::Time(options.number(name)?.unwrap_or(0)))
}

pub(super) fn table_source(
    table: &TableDescriptor,
    request: &ScanRequest,
    options: &Options<'_>,
) -> Result<ScanTable, ConnectorError> {
    let start = match options.get("scan.startup.mode").unwrap_or("group-offsets") {
        "earliest-offset" => OffsetSpec::Earliest,
        "latest-offset" => OffsetSpec::Latest,
        "group-offsets" => OffsetSpec::Group,
        "timestamp" => timestamp_offsets(options, "scan.startup.timestamp-millis")?,
        "specific-offsets" => parse_offset_spec(options, "scan.startup.specific-offsets")?,
        other => {
            let modes = "one of earliest-offset, latest-offset, group-offsets, timestamp, specific-offsets";
            return Err(options.invalid("scan.startup.mode", other, modes));
        }
    };
    build_source(table, request, options, start, false)
}

/// An upsert source always starts at the earliest offset, because it needs the whole history of each key.
pub(super) fn upsert_source(
    table: &TableDescriptor,
    request: &ScanRequest,
    options: &Options<'_>,
) -> Result<ScanTable, ConnectorError> {
    build_source(table, request, options, OffsetSpec::Earliest, true)
}

fn build_source(
    table: &TableDescriptor,
    request: &ScanRequest,
    options: &Options<'_>,
    start: OffsetSpec,
    is_upsert: bool,
) -> Result<ScanTable, ConnectorError> {
    let settings = client_settings(table, options)?;
    let topics = parse_topics(table, options)?;

    let mode = "scan.bounded.mode";
    let stop = match options.get(mode).unwrap_or("unbounded") {
        "unbounded" => None,
        "latest-offset" => Some(OffsetSpec::Latest),
        "group-offsets" => Some(OffsetSpec::Group),
        "timestamp" => Some(timestamp_offsets(options, "scan.bounded.timestamp-millis")?),
        "specific-offsets" => Some(parse_offset_spec(options, "scan.bounded.specific-offsets")?),
        other => {
            let modes = "one of unbounded, latest-offset, group-offsets, timestamp, specific-offsets";
            return Err(options.invalid(mode, other, modes));
        }
    };

    let discovery =
        options.duration("scan.topic-partition-discovery.interval", Duration::from_secs(5 * 60))?;
    let mut columns = match is_upsert {
        true => Columns::by_primary_key(table, options)?,
        false => Columns::from_options(table, options)?,
    };
    if table.inferred {
        columns.value.format = columns.value.format.exact(table.cuts_times);
    }
    let dead_letters = dead_letter_topic(options, &settings, &topics, &columns)?;
    let format = columns.value.format.name();
    options.finish()?;

    let name = options.get("topic").or(options.get("topic-pattern")).unwrap_or_default();
    let description = format!("kafka {}/{name} ({format})", settings.bootstrap.join(","));
    let source = KafkaSource {
        settings,
        topics,
        start,
        // A bounded source does not discover partitions.
        discovery_interval: Some(discovery).filter(|interval| !interval.is_zero() && stop.is_none()),
        stop,
        projection: KafkaProjection::new(table, request, columns, is_upsert, dead_letters)?,
    };
    if source.reset_policy() != source.settings.reset {
        options.warn(WarningKind::NoEffect, format_args!(
            "'properties.auto.offset.reset' = 'latest' is overridden by the startup mode, as in Flink: after \
             records have expired, the source continues at the earliest offset. Set it to 'earliest'"
        ));
    }
    Ok(ScanTable { source: Arc::new(source), description })
}
