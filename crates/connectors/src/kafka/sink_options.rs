//! Parses the options of a Kafka sink, and creates it.

use std::sync::Arc;

use arrow::array::RecordBatch;
use streamkeeper_connector_api::bad_rows::RowScreen;
use streamkeeper_connector_api::table::{SinkRequest, TableDescriptor};
use streamkeeper_dataflow::api::sink::Sink;
use streamkeeper_diagnostics::{OptIn, WarningKind};
use streamkeeper_formats::options::Options;
use streamkeeper_kafka::settings::Settings;
use streamkeeper_types::ConnectorError;

use super::client_settings::client_settings;
use super::columns::{Columns, RecordPart};
use super::options::{COMMIT_IN_PARTS_OPTION, KEY_PARTITIONS_OPTION, parse_topics};
use super::partitioner::Partitioner;
use super::retractions;
use super::sink::KafkaSink;
use super::splits::Topics;
use super::upsert_buffer::BufferOptions;
use crate::upsert::merging_updates;

pub(super) fn upsert_sink(
    table: &TableDescriptor,
    request: &SinkRequest,
    options: &Options<'_>,
) -> Result<(Arc<dyn Sink<RecordBatch>>, String), ConnectorError> {
    let (sink, description) = upsert_kafka_sink(table, request, options)?;
    Ok((merging_updates(Arc::new(sink), &table.primary_key, request), description))
}

pub(super) fn upsert_kafka_sink(
    table: &TableDescriptor,
    request: &SinkRequest,
    options: &Options<'_>,
) -> Result<(KafkaSink, String), ConnectorError> {
    request.warn_of_emptied(table, options);
    let (mut sink, description) =
        build_sink(table, request, options, Columns::by_primary_key(table, options)?, true)?;

    // A temporal join reads each version of a key, even if a later one has the same commit.
    let is_versioned = request.has_watermark || sink.timestamp_column.is_some();
    sink.buffer =
        BufferOptions::parse(table, options, sink.transactional_id_prefix.is_some() && !is_versioned)?;
    Ok((sink, description))
}

pub(super) fn table_sink(
    table: &TableDescriptor,
    request: &SinkRequest,
    options: &Options<'_>,
) -> Result<(Arc<dyn Sink<RecordBatch>>, String), ConnectorError> {
    let (sink, description) =
        build_sink(table, request, options, Columns::from_options(table, options)?, false)?;
    Ok((Arc::new(sink), description))
}

/// Creates a sink that retracts the topic's rows before it writes a new snapshot.
pub(super) fn retracting_sink(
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
        options.warn(WarningKind::NoEffect, format_args!("'{name}' has no effect {context}"));
    }
}

/// Warns if the changes of one primary key can reach different partitions. Kafka does not preserve order
/// across partitions.
fn warn_of_reordering(options: &Options<'_>, partitioner: Partitioner) {
    if partitioner == Partitioner::Fixed {
        options.warn(WarningKind::Chosen(OptIn::Partitioner), format_args!(
            "with 'sink.partitioner' = 'fixed', rescaling moves keys to other partitions, so consumers can \
             read their changes out of order: partition by key with 'default'"
        ));
    } else if partitioner == Partitioner::RoundRobin {
        options.warn(WarningKind::Chosen(OptIn::Partitioner), format_args!(
            "with 'sink.partitioner' = 'round-robin', consumers can read the changes of a row out of order: \
             partition by key with 'default'"
        ));
    }
}

pub(super) fn sink_topic(table: &TableDescriptor, options: &Options<'_>) -> Result<String, ConnectorError> {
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
                WarningKind::NoEffect,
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
        key_partitions: if is_upsert { None } else { options.number(KEY_PARTITIONS_OPTION)? },
        transactional_id_prefix,
        row_kind_column: request.changelog.then_some(table.columns.len() + request.metadata.len()),
        timestamp_column: written_column("timestamp"),
        headers_column: written_column("headers"),
        is_upsert,
        buffer: None,
        is_resnapshot: false,
        commits_in_parts: !is_upsert && options.bool(COMMIT_IN_PARTS_OPTION, false)?,
        uid: request.uid.clone(),
        id_pool: Arc::default(),
    };
    Ok((sink, description))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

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
