//! Defines the `kafka` and `upsert-kafka` connectors: their options and capabilities.

use std::collections::BTreeSet;
use std::sync::Arc;

use regex::Regex;
use streamkeeper_connector_api::backfill::Rereading;
use streamkeeper_connector_api::capabilities::Capabilities;
use streamkeeper_connector_api::connector::{
    Connector, OptionMap, SinkConnector, SourceConnector, changes_by_format, takes_changes_by_format,
};
use streamkeeper_connector_api::contents::ContentsSupport;
use streamkeeper_connector_api::table::{ChangelogSupport, TableDescriptor};
use streamkeeper_dataflow::api::fencing::Fencing;
use streamkeeper_dataflow::snapshot::table_identity::TableIdentity;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_formats::declared::{OptionSpec, choice, flag, ignored, needless, text};
use streamkeeper_formats::options::{Options, TableUsage};
use streamkeeper_kafka::client::{Client, OffsetQuery, TopicStatus};
use streamkeeper_types::ConnectorError;

use super::client_settings::client_settings;
use super::columns;
use super::contents::{TopicContents, with_brief_retries};
use super::inference::infer_schema;
use super::metadata;
use super::sink::KafkaSink;
use super::sink_options::{retracting_sink, sink_topic, table_sink, upsert_kafka_sink, upsert_sink};
use super::source_options::{table_source, upsert_source};
use super::splits::Topics;
use super::upsert_buffer;
use crate::upsert::merging_updates;

pub(crate) const CONNECTOR: Connector = Connector {
    options: &[OPTIONS, PLAIN_OPTIONS, columns::OPTIONS],
    source: Some(SourceConnector::new(Fencing::Unneeded, table_source)),
    sink: Some(SinkConnector {
        accepts: takes_changes_by_format,
        ..SinkConnector::new(Fencing::Epochs, table_sink)
    }),
    metadata: Some(metadata::CONNECTOR_KEYS),
    gives_changes: changes_by_format,
    ..Connector::new("kafka")
};

pub(crate) const CAPABILITIES: Capabilities = {
    let mut capabilities = Capabilities::new();
    capabilities.uses_time_zone = |_| false;
    capabilities.operational_options = &[
        "properties.*",
        "scan.topic-partition-discovery.interval",
        "sink.buffer-flush.*",
        "sink.delivery-guarantee",
        KEY_PARTITIONS_OPTION,
        COMMIT_IN_PARTS_OPTION,
        "sink.semantic",
        "sink.transactional-id-prefix",
    ];
    capabilities.rereading = Some(Rereading {
        is_possible: |options| options.get("scan.startup.mode").is_none_or(|mode| mode != "latest-offset"),
        isolate: |options, _| {
            if options.get("scan.startup.mode").is_none_or(|mode| mode == "group-offsets") {
                options.insert("scan.startup.mode".to_owned(), "earliest-offset".to_owned());
            }
        },
        find_gap: |table, options, _| find_deleted_records(table, options, false),
        preserves_order: true,
        ..Rereading::ALWAYS
    });
    capabilities.read_back = |options| {
        read_to_end(options);
        options.insert("scan.startup.mode".to_owned(), "earliest-offset".to_owned());
    };
    capabilities.replays_changes = true;
    capabilities.infer_schema = Some(|table, options| {
        infer_schema(&client_settings(table, options)?, &parse_topics(table, options)?, options, false)
    });
    capabilities.identify = Some(identify);
    capabilities.redelivers_changes = true;
    capabilities.uses_commit_interval = true;
    capabilities.is_remote = false;
    capabilities.needs_every_change = false;
    capabilities.target_options = &["properties.bootstrap.servers", "topic"];
    capabilities.resnapshot_remedy = "Write to a new topic, and let its consumers start with empty state";
    capabilities.changelog_contents =
        Some(ContentsSupport { replacing_sink: retracting_sink, ..UPSERT_CONTENTS });
    capabilities
};

pub(crate) const UPSERT_CONNECTOR: Connector = Connector {
    options: &[OPTIONS, UPSERT_OPTIONS, columns::OPTIONS],
    source: Some(SourceConnector::new(Fencing::Unneeded, upsert_source)),
    sink: Some(SinkConnector {
        accepts: |_| ChangelogSupport::Upsert,
        keys: |table| Some(table.primary_key.clone()),
        ..SinkConnector::new(Fencing::Epochs, upsert_sink)
    }),
    metadata: Some(metadata::CONNECTOR_KEYS),
    gives_changes: |_| true,
    gives_upserts: |_| true,
    ..Connector::new("upsert-kafka")
};

pub(crate) const UPSERT_CAPABILITIES: Capabilities = {
    let mut capabilities = Capabilities::new();
    capabilities.uses_time_zone = |_| false;
    capabilities.replays_changes = true;
    capabilities.is_remote = false;
    capabilities.infer_schema = Some(|table, options| {
        infer_schema(&client_settings(table, options)?, &parse_topics(table, options)?, options, true)
    });
    capabilities.identify = Some(identify);
    capabilities.contents = Some(UPSERT_CONTENTS);
    capabilities.read_back = read_to_end;
    capabilities.target_options = CAPABILITIES.target_options;
    capabilities.operational_options = CAPABILITIES.operational_options;
    capabilities.rereading = Some(Rereading {
        find_gap: |table, options, _| find_deleted_records(table, options, true),
        ..Rereading::ALWAYS
    });
    capabilities
};

const UPSERT_CONTENTS: ContentsSupport = ContentsSupport {
    open: |table, options| {
        Ok(Box::new(TopicContents::new(client_settings(table, options)?, sink_topic(table, options)?)))
    },
    replacing_sink: |table, request, options| {
        let (sink, description) = upsert_kafka_sink(table, request, options)?;
        let sink = KafkaSink { is_resnapshot: true, ..sink };
        Ok((merging_updates(Arc::new(sink), &table.primary_key, request), description))
    },
};

/// Bounds a source by the records that are committed now. It stores no offsets for a consumer group.
fn read_to_end(options: &mut OptionMap) {
    options.remove("properties.group.id");
    options.insert("properties.isolation.level".to_owned(), "read_committed".to_owned());
    options.insert("scan.bounded.mode".to_owned(), "latest-offset".to_owned());
}

/// The sink option that fixes the number of partitions over which keys are spread.
pub const KEY_PARTITIONS_OPTION: &str = "sink.key-partitions";
pub(super) const COMMIT_IN_PARTS_OPTION: &str = "sink.resnapshot.commit-in-parts";
pub(super) const DEAD_LETTER_TOPIC_OPTION: &str = "scan.dead-letter.topic";

/// The options that `kafka` and `upsert-kafka` share.
const OPTIONS: &[OptionSpec] = &[
    text("properties.bootstrap.servers", "required", "comma-separated list of `HOST:PORT`"),
    text(
        "topic",
        "required",
        "topics separated by `;`. A sink takes one topic, which must exist unless the brokers \
         auto-create topics",
    ),
    text(
        "topic-pattern",
        "none",
        "for a source, instead of `topic`: a regular expression that matches whole topic names",
    ),
    choice(
        "scan.bounded.mode",
        &["unbounded", "latest-offset", "group-offsets", "timestamp", "specific-offsets"],
        "the offsets at which the source stops",
    ),
    text("scan.bounded.timestamp-millis", "none", "for `timestamp`"),
    text(
        "scan.bounded.specific-offsets",
        "none",
        "for `specific-offsets`: `partition:0,offset:42;partition:1,offset:300`",
    ),
    text(
        "scan.topic-partition-discovery.interval",
        "5 min",
        "how often to discover new partitions, which are read from their first record; 0 disables \
         discovery",
    ),
    text(
        DEAD_LETTER_TOPIC_OPTION,
        "none",
        "dead letter topic for [records that cannot be read](#malformed-records); without \
         it the first such record fails the job",
    ),
    text(
        "sink.delivery-guarantee",
        "[automatic](#exactly-once)",
        "`exactly-once` writes in transactions; `at-least-once` and `none` write at once",
    ),
    text("sink.transactional-id-prefix", "`streamkeeper-TOPIC`", "the start of the sink's transactional ids"),
    text("sink.semantic", "none", "legacy name of `sink.delivery-guarantee`"),
    choice(
        "sink.partitioner",
        &["default", "fixed", "round-robin"],
        "`default` hashes the key, as Kafka's own clients do, or else a changelog's PRIMARY KEY, or is \
         round-robin; `fixed`: one partition per subtask",
    ),
    text("properties.*", "", "Kafka client properties. A warning lists those that have no effect"),
    ignored("scan.parallelism"),
    ignored("sink.parallelism"),
    needless("sink.transaction-naming-strategy"),
];

/// The options that only the `kafka` connector has.
const PLAIN_OPTIONS: &[OptionSpec] = &[
    text("format", "required", "any format"),
    choice(
        "scan.startup.mode",
        &["group-offsets", "earliest-offset", "latest-offset", "timestamp", "specific-offsets"],
        "the offsets at which the source starts",
    ),
    text("scan.startup.timestamp-millis", "none", "for `timestamp`"),
    text("scan.startup.specific-offsets", "none", "for `specific-offsets`"),
    text(
        KEY_PARTITIONS_OPTION,
        "all",
        "keys are hashed to this many partitions, so that they stay in order when partitions are added",
    ),
    flag(
        COMMIT_IN_PARTS_OPTION,
        "`false`",
        "with `exactly-once`, a [resnapshot](resnapshot.md#kafka-transactions) that is too large for one transaction \
         takes several",
    ),
];

/// The options that only the `upsert-kafka` connector has.
const UPSERT_OPTIONS: &[OptionSpec] = &[
    text(
        upsert_buffer::MAX_ROWS_OPTION,
        "none",
        "[buffers](#buffering) up to this many changes per subtask; 0 sends every change",
    ),
    text(
        upsert_buffer::INTERVAL_OPTION,
        "1 s with `max-rows`",
        "buffers changes for up to this time; 0 sends every change",
    ),
];

pub(super) fn parse_topics(table: &TableDescriptor, options: &Options<'_>) -> Result<Topics, ConnectorError> {
    match (options.get("topic"), options.get("topic-pattern")) {
        (Some(_), Some(_)) => Err(ConnectorError::invalid(format!(
            "Option 'topic' and 'topic-pattern' shouldn't be set together (table `{}`).",
            table.name
        ))),
        (None, Some(pattern)) => {
            let parsed = Regex::new(&format!("^(?:{pattern})$"));
            parsed
                .map(Topics::Pattern)
                .map_err(|_| options.invalid("topic-pattern", pattern, "a regular expression"))
        }
        (Some(names), None) => {
            let names = names.split(';').map(str::trim).filter(|name| !name.is_empty());
            Ok(Topics::Names(names.map(str::to_owned).collect()))
        }
        (None, None) => options.required("topic").map(|_| Topics::Names(Vec::new())),
    }
}

/// Identifies the cluster and the topics. Only a sink's topic has an id, because a source continues in a recreated
/// topic.
fn identify(
    table: &TableDescriptor,
    usage: TableUsage,
    options: &Options<'_>,
) -> OperatorResult<Option<TableIdentity>> {
    let settings = client_settings(table, options).map_err(OperatorError::fatal)?;
    let name = match parse_topics(table, options).map_err(OperatorError::fatal)? {
        Topics::Names(names) => Vec::from_iter(BTreeSet::from_iter(names)).join(";"),
        Topics::Pattern(pattern) => pattern.as_str().to_owned(),
    };

    let mut client = Client::new(with_brief_retries(settings));
    let Some(cluster_id) = client.cluster_id().map_err(super::to_operator_error)? else { return Ok(None) };
    let mut identity = TableIdentity { server: format!("kafka:{cluster_id}"), name, id: None };
    if usage == TableUsage::Sink
        && let TopicStatus::Exists(id) =
            client.find_topic(&identity.name).map_err(super::to_operator_error)?
    {
        identity.id = id.map(|id| format!("{:032x}", id.0));
    }
    Ok(Some(identity))
}

/// Describes the records that retention or compaction may have deleted. Compaction does not alter an upsert table.
fn find_deleted_records(
    table: &TableDescriptor,
    options: &Options<'_>,
    is_upsert: bool,
) -> OperatorResult<Option<String>> {
    let mut client = Client::new(client_settings(table, options).map_err(OperatorError::fatal)?);
    let topics = parse_topics(table, options).map_err(OperatorError::fatal)?;
    let partitions = topics.partitions(&mut client).map_err(super::to_operator_error)?;
    let partitions = Vec::from_iter(partitions.into_iter().map(|partition| partition.place));

    let starts = client.offsets(&partitions, OffsetQuery::Earliest).map_err(super::to_operator_error)?;
    if let Some((partition, start)) = starts.into_iter().find(|(_, start)| *start > 0) {
        return Ok(Some(format!("{partition} has no records before offset {start}")));
    }
    if is_upsert {
        return Ok(None);
    }

    for topic in BTreeSet::from_iter(partitions.iter().map(|partition| &partition.topic)) {
        if client.is_compacted(topic).map_err(super::to_operator_error)? {
            return Ok(Some(format!(
                "topic '{topic}' is compacted, so it may lack the earlier records of each key"
            )));
        }
    }
    Ok(None)
}
