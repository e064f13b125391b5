//! Parses the options of `'connector' = 'kafka'` and creates the source or sink.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use arrow::array::RecordBatch;
use regex::Regex;
use streamkeeper_connector_api::backfill::Rereading;
use streamkeeper_connector_api::bad_rows::RowScreen;
use streamkeeper_connector_api::capabilities::Capabilities;
use streamkeeper_connector_api::connector::{
    Connector, OptionMap, SinkConnector, changes_by_format, takes_changes_by_format,
};
use streamkeeper_connector_api::contents::ContentsSupport;
use streamkeeper_connector_api::table::{
    ChangelogSupport, ScanRequest, ScanTable, SinkRequest, TableDescriptor,
};
use streamkeeper_dataflow::api::sink::Sink;
use streamkeeper_dataflow::processing::interrupt;
use streamkeeper_dataflow::snapshot::table_identity::TableIdentity;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::WarningKind;
use streamkeeper_diagnostics::secret::CIPHERTEXT_PREFIX;
use streamkeeper_files::aws::AwsRole;
use streamkeeper_files::logins::{process_credentials, role_credentials};
use streamkeeper_formats::declared::{OptionSpec, choice, flag, ignored, needless, text};
use streamkeeper_formats::options::{Options, TableUsage};
use streamkeeper_kafka::client::{Client, OffsetQuery, TopicStatus};
use streamkeeper_kafka::msk::{Query, RoleOptions};
use streamkeeper_kafka::settings::Settings;
use streamkeeper_types::ConnectorError;

use super::columns::{self, Columns, RecordPart};
use super::contents::{TopicContents, with_brief_retries};
use super::dead_letters::DeadLetterTopic;
use super::inference::infer_schema;
use super::metadata;
use super::reader::KafkaSource;
use super::retractions;
use super::rows::KafkaProjection;
use super::sink::{KafkaSink, Partitioner};
use super::splits::{OffsetSpec, Topics};
use crate::sigv4::Signer;
use crate::upsert::merging_updates;

pub(crate) const CONNECTOR: Connector = Connector {
    options: &[OPTIONS, PLAIN_OPTIONS, columns::OPTIONS],
    source: Some(table_source),
    sink: Some(SinkConnector { accepts: takes_changes_by_format, ..SinkConnector::new(table_sink) }),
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
        "sink.delivery-guarantee",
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
    source: Some(upsert_source),
    sink: Some(SinkConnector {
        accepts: |_| ChangelogSupport::Upsert,
        keys: |table| Some(table.primary_key.clone()),
        ..SinkConnector::new(upsert_sink)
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

const COMMIT_IN_PARTS_OPTION: &str = "sink.resnapshot.commit-in-parts";
const DEAD_LETTER_TOPIC_OPTION: &str = "scan.dead-letter.topic";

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
    flag(
        COMMIT_IN_PARTS_OPTION,
        "`false`",
        "with `exactly-once`, a [resnapshot](resnapshot.md#kafka-transactions) that is too large for one transaction \
         takes several",
    ),
];

/// The options that only the `upsert-kafka` connector has.
const UPSERT_OPTIONS: &[OptionSpec] =
    &[ignored("sink.buffer-flush.interval"), ignored("sink.buffer-flush.max-rows")];

fn client_settings(table: &TableDescriptor, options: &Options<'_>) -> Result<Settings, ConnectorError> {
    options.required("properties.bootstrap.servers")?;
    let properties = options.within("properties.");
    let settings = Settings::from_properties(&without_encrypted_login(properties.rest()))
        .map_err(|error| ConnectorError::invalid(format!("table `{}`: {error}", table.name)))?;
    settings.without_effect.iter().for_each(|name| properties.warn_ignored(name));
    if settings.skips_hostname_verification() {
        options.warn(WarningKind::Unreviewed, format_args!(
            "'properties.ssl.endpoint.identification.algorithm' is empty, so hostname verification is disabled, \
             and any server with a trusted certificate can pose as a broker: remove the option if the brokers' \
             certificates contain their names"
        ));
    }
    Ok(with_process_hooks(settings))
}

/// Replaces an encrypted JAAS configuration, which cannot be validated, with a placeholder. Only the plans of a
/// cluster's clients have one: its own processes plan with the decrypted value.
fn without_encrypted_login(mut properties: BTreeMap<String, String>) -> BTreeMap<String, String> {
    const JAAS_CONFIG: &str = "sasl.jaas.config";
    if properties.get(JAAS_CONFIG).is_some_and(|jaas| jaas.starts_with(CIPHERTEXT_PREFIX)) {
        properties.retain(|name, _| !name.starts_with("sasl."));
        let placeholder = r#"PlainLoginModule required username="encrypted" password="encrypted";"#;
        properties.insert(JAAS_CONFIG.to_owned(), placeholder.to_owned());
    }
    properties
}

/// Lets a client be cancelled with its task, and sign requests with the process's credentials.
pub(super) fn with_process_hooks(settings: Settings) -> Settings {
    settings
        .with_cancellation(|| interrupt::check().is_err())
        .with_presigner(|host, region, service, query| presign(None, host, region, service, query))
        .with_role_presigner(|role, host, region, service, query| {
            presign(Some(role), host, region, service, query)
        })
}

/// Signs an Amazon MSK request with the process's AWS credentials, or with the credentials of an assumed
/// role.
fn presign(
    role: Option<&RoleOptions>,
    host: &str,
    region: &str,
    service: &str,
    query: &mut Query,
) -> std::io::Result<()> {
    let keys = match role.cloned() {
        Some(RoleOptions { arn, session_name, external_id, sts_region }) => {
            let sts_region = sts_region.unwrap_or_else(|| region.to_owned());
            role_credentials(&AwsRole { arn, session_name, external_id, sts_region })?
        }
        None => process_credentials()?,
    };
    Signer { keys: &keys, region, service, now: chrono::Utc::now() }.sign_query(host, query);
    Ok(())
}

fn parse_topics(table: &TableDescriptor, options: &Options<'_>) -> Result<Topics, ConnectorError> {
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

fn table_source(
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
fn upsert_source(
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
        options.warn(WarningKind::Unreviewed, format_args!(
            "'properties.auto.offset.reset' = 'latest' is overridden by the startup mode, as in Flink: after \
             records have expired, the source continues at the earliest offset. Set it to 'earliest'"
        ));
    }
    Ok(ScanTable { source: Arc::new(source), description })
}

fn upsert_sink(
    table: &TableDescriptor,
    request: &SinkRequest,
    options: &Options<'_>,
) -> Result<(Arc<dyn Sink<RecordBatch>>, String), ConnectorError> {
    let (sink, description) = upsert_kafka_sink(table, request, options)?;
    Ok((merging_updates(Arc::new(sink), &table.primary_key, request), description))
}

fn upsert_kafka_sink(
    table: &TableDescriptor,
    request: &SinkRequest,
    options: &Options<'_>,
) -> Result<(KafkaSink, String), ConnectorError> {
    request.warn_of_emptied(table, options);
    build_sink(table, request, options, Columns::by_primary_key(table, options)?, true)
}

fn table_sink(
    table: &TableDescriptor,
    request: &SinkRequest,
    options: &Options<'_>,
) -> Result<(Arc<dyn Sink<RecordBatch>>, String), ConnectorError> {
    let (sink, description) =
        build_sink(table, request, options, Columns::from_options(table, options)?, false)?;
    Ok((Arc::new(sink), description))
}

/// Creates a sink that retracts the topic's rows before it writes a new snapshot.
fn retracting_sink(
    table: &TableDescriptor,
    request: &SinkRequest,
    options: &Options<'_>,
) -> Result<(Arc<dyn Sink<RecordBatch>>, String), ConnectorError> {
    let columns = Columns::from_options(table, options)?;
    let has_primary_key =
        |key: &RecordPart| table.primary_key.iter().all(|column| key.columns.contains(column));
    let is_keyed = !table.primary_key.is_empty() && columns.key.as_ref().is_some_and(has_primary_key);
    if !is_keyed || !retractions::FORMATS.contains(&columns.value.format.name()) {
        return Err(ConnectorError::invalid(format!(
            "cannot replace the contents of `{}`: that needs {}, and the primary key in 'key.fields'. Write to a \
             new topic, and let its consumers start with empty state",
            table.name,
            retractions::FORMATS.join(" or ")
        )));
    }

    let (sink, description) = build_sink(table, request, options, columns, false)?;
    Ok((Arc::new(KafkaSink { is_resnapshot: true, ..sink }), description))
}

/// Warns that an option, if it is set, has no effect. `context` completes the message.
fn warn_if_ineffective(options: &Options<'_>, name: &str, context: &str) {
    if options.get(name).is_some() {
        options.warn(WarningKind::Unreviewed, format_args!("'{name}' has no effect {context}"));
    }
}

/// Warns if the changes of one primary key can reach different partitions. Kafka does not preserve order
/// across partitions.
fn warn_of_reordering(options: &Options<'_>, partitioner: Partitioner) {
    if partitioner == Partitioner::Fixed {
        options.warn(WarningKind::Unreviewed, format_args!(
            "with 'sink.partitioner' = 'fixed', rescaling moves keys to other partitions, so consumers can \
             read their changes out of order: partition by key with 'default'"
        ));
    } else if partitioner == Partitioner::RoundRobin {
        options.warn(WarningKind::Unreviewed, format_args!(
            "with 'sink.partitioner' = 'round-robin', consumers can read the changes of a row out of order: \
             partition by key with 'default'"
        ));
    }
}

fn sink_topic(table: &TableDescriptor, options: &Options<'_>) -> Result<String, ConnectorError> {
    match parse_topics(table, options)? {
        Topics::Names(names) if names.len() == 1 => Ok(names.into_iter().next().unwrap_or_default()),
        _ => Err(ConnectorError::invalid(format!(
            "Flink Kafka sink currently only supports single topic, but got 'topic' or 'topic-pattern' with several (table `{}`).",
            table.name
        ))),
    }
}

/// Whether the sink writes in transactions. By default, an appending sink of a checkpointed job does.
fn is_exactly_once(
    table: &TableDescriptor,
    request: &SinkRequest,
    options: &Options<'_>,
    settings: &Settings,
    is_upsert: bool,
) -> Result<bool, ConnectorError> {
    let guarantee = options.get("sink.delivery-guarantee").or(options.get("sink.semantic"));
    let permits_transactions = settings.acks == -1 && settings.idempotent;
    let is_wanted = match guarantee {
        None => !is_upsert && permits_transactions,
        Some("exactly-once") => true,
        Some("none" | "at-least-once") => false,
        Some(other) => {
            let expected = "one of exactly-once, at-least-once, none";
            return Err(options.invalid("sink.delivery-guarantee", other, expected));
        }
    };
    if !is_wanted {
        let context = "without exactly-once, so rows can be duplicated after a restart: set \
         'sink.delivery-guarantee' = 'exactly-once', or remove the option";
        warn_if_ineffective(options, "sink.transactional-id-prefix", context);
        return Ok(false);
    }

    let context = "with 'sink.delivery-guarantee' = 'exactly-once', which requires acks from all replicas and \
     idempotence: remove the option";
    if settings.acks != -1 {
        warn_if_ineffective(options, "properties.acks", context);
    }
    if !settings.idempotent {
        warn_if_ineffective(options, "properties.enable.idempotence", context);
    }
    if guarantee.is_some() {
        return Ok(true);
    }

    match request.commit_interval {
        Some(interval) if interval >= settings.transaction_timeout => Err(ConnectorError::invalid(format!(
            "cannot write `{}` exactly once: its transactions would time out between two checkpoints. Set \
             'execution.checkpointing.interval' below 'properties.transaction.timeout.ms' ({}), or set \
             'sink.delivery-guarantee' = 'at-least-once'",
            table.name,
            settings.transaction_timeout.as_millis()
        ))),
        interval => Ok(interval.is_some()),
    }
}

fn build_sink(
    table: &TableDescriptor,
    request: &SinkRequest,
    options: &Options<'_>,
    columns: Columns,
    is_upsert: bool,
) -> Result<(KafkaSink, String), ConnectorError> {
    let settings = client_settings(table, options)?;
    let topic = sink_topic(table, options)?;
    for part in columns.key.iter().chain([&columns.value]) {
        part.format.check_sink(&part.fields)?;
    }

    let partitioner = match options.get("sink.partitioner").unwrap_or("default") {
        "default" => Partitioner::Default,
        "fixed" => Partitioner::Fixed,
        "round-robin" if is_upsert => {
            options.warn(
                WarningKind::Unreviewed,
                format_args!(
                    "'sink.partitioner' = 'round-robin' would reorder the changes of a key, so records are \
                 partitioned by key: remove the option"
                ),
            );
            Partitioner::Default
        }
        "round-robin" if columns.key.is_some() => {
            return Err(ConnectorError::invalid(format!(
                "Currently 'round-robin' partitioner only works when option 'key.fields' is not specified (table `{}`).",
                table.name
            )));
        }
        "round-robin" => Partitioner::RoundRobin,
        other => {
            return Err(options.invalid("sink.partitioner", other, "one of default, fixed, round-robin"));
        }
    };
    let is_keyed_changelog = !table.primary_key.is_empty() && columns.value.format.is_changelog();
    if is_upsert || (request.changelog && is_keyed_changelog) {
        warn_of_reordering(options, partitioner);
    }
    let has_implicit_key = is_keyed_changelog && columns.key.is_none() && partitioner == Partitioner::Default;
    let partition_key = has_implicit_key.then(|| RecordPart::primary_key_as_json(table));

    let transactional_id_prefix =
        is_exactly_once(table, request, options, &settings, is_upsert)?.then(|| {
            options
                .get("sink.transactional-id-prefix")
                .map_or_else(|| format!("streamkeeper-{topic}"), str::to_owned)
        });

    let description =
        format!("kafka {}/{topic} ({})", settings.bootstrap.join(","), columns.value.format.name());
    let written_column = |key: &str| {
        let at = request.metadata.iter().position(|column| column.key == key);
        at.map(|at| table.columns.len() + at)
    };
    let sink = KafkaSink {
        screen: RowScreen::new(
            &table.columns,
            if is_upsert { &table.primary_key } else { &[] },
            request.changelog,
        ),
        settings,
        topic,
        columns,
        partitioner,
        partition_key,
        transactional_id_prefix,
        row_kind_column: request.changelog.then_some(table.columns.len() + request.metadata.len()),
        timestamp_column: written_column("timestamp"),
        headers_column: written_column("headers"),
        is_upsert,
        is_resnapshot: false,
        commits_in_parts: !is_upsert && options.bool(COMMIT_IN_PARTS_OPTION, false)?,
        uid: request.uid.clone(),
        id_pool: Arc::default(),
    };
    Ok((sink, description))
}

#[cfg(test)]
mod tests {
    use streamkeeper_types::schema::{DataType, Field};

    use super::*;
    use crate::table::create_sink;

    #[test]
    fn appending_sink_of_a_checkpointed_job_commits_unless_its_options_rule_that_out() {
        let commits = |interval_s: Option<u64>, extra_options: &[(&str, &str)]| {
            let base_options = [
                ("connector", "kafka"),
                ("topic", "t"),
                ("properties.bootstrap.servers", "localhost:9092"),
                ("value.format", "json"),
            ];
            let options = base_options.iter().chain(extra_options);
            let table = TableDescriptor {
                name: "t".into(),
                columns: vec![Field::new("name", DataType::string())],
                primary_key: vec![0],
                options: options.map(|(name, value)| ((*name).into(), (*value).into())).collect(),
                ..TableDescriptor::default()
            };
            let request = SinkRequest {
                commit_interval: interval_s.map(Duration::from_secs),
                ..SinkRequest::default()
            };
            create_sink(&table, &request).map(|created| created.sink.committer().is_some())
        };
        assert!(commits(Some(10), &[]).unwrap());
        assert!(commits(None, &[("sink.delivery-guarantee", "exactly-once")]).unwrap());
        assert!(!commits(None, &[]).unwrap());
        assert!(!commits(Some(10), &[("sink.delivery-guarantee", "at-least-once")]).unwrap());
        assert!(!commits(Some(10), &[("properties.acks", "1")]).unwrap());
        assert!(!commits(Some(10), &[("connector", "upsert-kafka"), ("key.format", "json")]).unwrap());

        let error = commits(Some(3600), &[]).unwrap_err().to_string();
        assert!(error.contains("would time out between two checkpoints"), "{error}");
    }

    #[test]
    fn options_unused_by_the_delivery_guarantee_cause_a_warning() {
        let warnings = |extra_options: &[(&str, &str)]| {
            let base_options = [
                ("connector", "kafka"),
                ("topic", "t"),
                ("properties.bootstrap.servers", "localhost:9092"),
                ("format", "json"),
                ("sink.transactional-id-prefix", "p"),
            ];
            let options = base_options
                .iter()
                .chain(extra_options)
                .map(|(name, value)| ((*name).into(), (*value).into()));
            let table = TableDescriptor {
                name: "t".into(),
                columns: vec![Field::new("name", DataType::string())],
                options: options.collect(),
                ..TableDescriptor::default()
            };
            assert!(create_sink(&table, &SinkRequest::default()).is_ok());
            table.warnings.take().join("; ")
        };
        let exactly_once = ("sink.delivery-guarantee", "exactly-once");
        let at_least_once = ("sink.delivery-guarantee", "at-least-once");
        assert!(warnings(&[at_least_once]).contains("set 'sink.delivery-guarantee' = 'exactly-once'"));
        assert_eq!(warnings(&[exactly_once, ("properties.acks", "all")]), "");
        let acks = warnings(&[exactly_once, ("properties.acks", "1")]);
        assert!(acks.contains("'properties.acks' has no effect with"), "{acks}");
        let idempotence = warnings(&[exactly_once, ("properties.enable.idempotence", "false")]);
        assert!(idempotence.contains("'properties.enable.idempotence' has no effect with"), "{idempotence}");
    }
}
