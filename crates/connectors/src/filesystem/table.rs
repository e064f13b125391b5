//! Parses the options of `'connector' = 'filesystem'` and creates the source or sink.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use arrow::array::RecordBatch;
use regex::Regex;
use streamkeeper_connector_api::backfill::Rereading;
use streamkeeper_connector_api::capabilities::Capabilities;
use streamkeeper_connector_api::connector::{
    Connector, Lookup, MetadataKeys, SinkConnector, SourceConnector, by_primary_key, changes_by_format,
    takes_changes_by_format,
};
use streamkeeper_connector_api::contents::ContentsSupport;
use streamkeeper_connector_api::table::{ScanRequest, ScanTable, SinkRequest, TableDescriptor};
use streamkeeper_dataflow::api::fencing::Fencing;
use streamkeeper_dataflow::api::sink::Sink;
use streamkeeper_dataflow::api::source::SourceProgress;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_files::path::{is_azure, is_remote};
use streamkeeper_formats::avro::{self, AvroCodec};
use streamkeeper_formats::codec::ReportedWarnings;
use streamkeeper_formats::declared::{OptionSpec, choice, flag, ignored, needless, text};
use streamkeeper_formats::file::files;
use streamkeeper_formats::file::partition_path::DEFAULT_PARTITION;
use streamkeeper_formats::format::FileFormat;
use streamkeeper_formats::infer;
use streamkeeper_formats::options::Options;
use streamkeeper_formats::unmatched::UnmatchedColumns;
use streamkeeper_types::ConnectorError;
use streamkeeper_types::pushdown::Pushdown;
use streamkeeper_types::schema::Field;
use streamkeeper_types::zone::Zone;

use super::contents::DirectoryContents;
use super::deleted_files;
use super::file_columns::{self, FileColumns, FileConstant};
use super::partition_commit::{PartitionCommitPolicy, Trigger};
use super::partition_time::{Formatter, PartitionTime};
use super::partitioned::Partitions;
use super::sink::{FileSink, ReplacingFileSink};
use super::source::{FileSource, InferredSchema, Selection};
use crate::full_cache;

pub(crate) const CONNECTOR: Connector = Connector {
    options: &[OPTIONS, full_cache::OPTIONS, PARTITION_OPTIONS],
    source: Some(SourceConnector::new(Fencing::Unneeded, |table, request, options| {
        table_source(table, request, None, options)
    })),
    lookup: Lookup::Reads,
    sink: Some(SinkConnector {
        accepts: takes_changes_by_format,
        earlier_output,
        keys: shuffle_columns,
        overwrites: true,
        ..SinkConnector::new(Fencing::Commit, file_sink)
    }),
    metadata: Some(MetadataKeys {
        keys: file_columns::METADATA_KEYS,
        type_of: file_columns::metadata_type,
        written: &[],
    }),
    gives_changes: changes_by_format,
    ..Connector::new("filesystem")
};

pub(crate) const CAPABILITIES: Capabilities = {
    let mut capabilities = Capabilities::new();
    capabilities.uses_time_zone = |_| false;
    capabilities.operational_options =
        &["source.monitor-interval", "source.max-rows-per-second", "sink.*", "*compaction*"];
    capabilities.rereading = Some(Rereading { find_gap, preserves_order: true, ..Rereading::ALWAYS });
    capabilities.pushdown =
        Some(|table, request, pushdown, options| table_source(table, request, Some(pushdown), options));
    capabilities.statistics = Some(super::statistics::statistics);
    capabilities.sample = Some(super::statistics::sample);
    capabilities.replays_changes = true;
    capabilities.infer_schema = Some(super::inference::infer_schema);
    capabilities.reads_files = true;
    capabilities.is_remote = false;
    capabilities.needs_every_change = false;
    capabilities.ignores_insert_order = true;
    capabilities.contents = Some(CONTENTS);
    capabilities.target_options = &["path"];
    capabilities
};

const CONTENTS: ContentsSupport = ContentsSupport {
    open: |table, options| {
        let directory = files::local_path(options.required("path")?, &table.base_dir)?;
        Ok(Box::new(DirectoryContents { directory, partition_columns: table.partition_keys.len() }))
    },
    replacing_sink: |table, request, options| {
        let (sink, description) = configure_sink(table, request, options)?;
        Ok((Arc::new(ReplacingFileSink(sink)), description))
    },
};

/// A warning if the sink's directory already has files, which may be the output of an earlier run.
fn earlier_output(table: &TableDescriptor) -> Option<String> {
    let directory = files::local_path(table.options.get("path")?, &table.base_dir).ok()?;
    let (count, example) = files::visible(&directory)?;
    let (files, them, which) =
        if count == 1 { ("file", "it", "it is") } else { ("files", "them", "they are") };
    let count = if count == files::MAX_COUNTED { format!("{count} or more") } else { count.to_string() };
    Some(format!(
        "{} has {count} {files} already ({example}), and this job adds its rows. Delete {them} first if {which} from an earlier run",
        directory.display()
    ))
}

const AUTO_COMPACTION: &str = "auto-compaction";
/// The rollover interval with `auto-compaction`. It exceeds any checkpoint interval, so files never roll by
/// age.
const MAX_COMPACTED_FILE_AGE: Duration = Duration::from_secs(365 * 24 * 3600);

const DEAD_LETTER_PATH_OPTION: &str = "source.dead-letter.path";

const OPTIONS: &[OptionSpec] = &[
    text(
        "path",
        "required",
        "a file, a directory (read recursively), or a glob with `*` and `?` (one character); brackets \
         and braces are literal. For a sink: a \
         directory. Relative paths start at the current directory. `s3://bucket/path` is in \
         [S3](#files-in-s3)",
    ),
    text("format", "required", "one of the [formats](formats.md)"),
    text("source.monitor-interval", "none", "how often to check for new files; makes the table unbounded"),
    text("source.path.regex-pattern", "all", "reads only files whose whole absolute path matches"),
    text(
        "source.inference.scan-size",
        "32 MB",
        "[schema inference](querying-files.md#schema-inference) reads all of an input up to this size, or \
         of any size with `all`; not in Flink",
    ),
    text(
        DEAD_LETTER_PATH_OPTION,
        "none",
        "dead letter directory for [records that cannot be \
         read](formats.md#malformed-records); without it the first such record fails the \
         job",
    ),
    text(
        "source.max-rows-per-second",
        "no limit",
        "rate limit for replaying recorded data, shared by all subtasks; not in Flink",
    ),
    text("sink.rolling-policy.file-size", "128 MB", "a file is rolled at this size"),
    text("sink.rolling-policy.rollover-interval", "30 min", "a file is rolled at this age"),
    flag(AUTO_COMPACTION, "false", "[merges](#file-compaction) the files of each checkpoint and partition"),
    text("compaction.file-size", "`sink.rolling-policy.file-size`", "the target size of merged files"),
    text("partition.default-name", "`__DEFAULT_PARTITION__`", "the partition name for NULL"),
    ignored("sink.parallelism"),
    needless("sink.rolling-policy.check-interval"),
    needless("sink.rolling-policy.inactivity-interval"),
    needless("source.report-statistics"),
    ignored("compaction.parallelism"),
];

/// The options of a table with a `PARTITIONED BY` clause.
const PARTITION_OPTIONS: &[OptionSpec] = &[
    text(
        "sink.partition-commit.policy.kind",
        "none",
        "`success-file` writes a file into the directory of a partition that is complete",
    ),
    choice(
        "sink.partition-commit.trigger",
        &["process-time", "partition-time"],
        "a partition is committed when the delay has passed since its first row (`process-time`), or \
         when the watermark passes its partition time plus the delay (`partition-time`)",
    ),
    text("sink.partition-commit.delay", "0", "for example `1 h` for hourly partitions"),
    text("sink.partition-commit.success-file.name", "`_SUCCESS`", ""),
    text(
        "sink.partition-commit.watermark-time-zone",
        "`UTC`",
        "time zone of the partition time, if the watermark is on a TIMESTAMP_LTZ",
    ),
    text(
        "partition.time-extractor.timestamp-pattern",
        "the first column",
        "builds a timestamp from the partition columns, such as `$dt $hour:00:00`",
    ),
    text(
        "partition.time-extractor.timestamp-formatter",
        "`yyyy-MM-dd HH:mm:ss`",
        "the format of that timestamp, such as `yyyyMMdd`; numeric fields only",
    ),
    flag(
        "sink.shuffle-by-partition.enable",
        "false",
        "one subtask writes all rows of a partition, even without a success file",
    ),
    needless("partition.time-extractor.kind"),
];

/// The size and the age at which a file is closed before its checkpoint.
///
/// Flink's `auto-compaction` merges a checkpoint's files in each partition afterwards. This sink needs no
/// merge: one subtask gets all rows of the partition, and rolls only at the target size.
fn rolling_policy(options: &Options<'_>) -> Result<(u64, Duration), ConnectorError> {
    let bytes = options.memory_size("sink.rolling-policy.file-size", 128 << 20)?;
    let age = options.duration("sink.rolling-policy.rollover-interval", Duration::from_secs(30 * 60))?;
    let compacted_bytes = options.memory_size("compaction.file-size", bytes)?;
    if options.bool(AUTO_COMPACTION, false)? {
        return Ok((compacted_bytes, MAX_COMPACTED_FILE_AGE));
    }
    Ok((bytes, age))
}

/// Parses and validates the dead letter directory.
fn dead_letter_directory(
    options: &Options<'_>,
    table: &TableDescriptor,
    path: &Path,
    format: &FileFormat,
) -> Result<Option<PathBuf>, ConnectorError> {
    let Some(text) = options.get(DEAD_LETTER_PATH_OPTION) else { return Ok(None) };
    match format {
        FileFormat::Records(format) => format.check_dead_letters(DEAD_LETTER_PATH_OPTION)?,
        FileFormat::Parquet(_) | FileFormat::Arrow | FileFormat::Avro => {
            let expected = format!(
                "supported for {}, whose files have no individual records that could be malformed",
                format.name()
            );
            return Err(options.invalid(DEAD_LETTER_PATH_OPTION, text, &expected));
        }
    }

    let directory = files::local_path(text, &table.base_dir)?;
    if files::would_read(path, &directory) {
        return Err(options.invalid(
            DEAD_LETTER_PATH_OPTION,
            text,
            "a directory outside of the table's path",
        ));
    }
    Ok(Some(directory))
}

/// Parses the options that select the files to read.
pub(super) fn file_selection(options: &Options<'_>, is_changelog: bool) -> Result<Selection, ConnectorError> {
    let pattern = options.get("source.path.regex-pattern").map(|pattern| {
        Regex::new(&format!("^(?:{pattern})$")).map_err(|error| {
            let error = error.to_string();
            let reason = error.lines().last().unwrap_or_default().trim_start_matches("error: ").to_owned();
            options.invalid("source.path.regex-pattern", pattern, &format!("a regular expression ({reason})"))
        })
    });
    let interval = match options.get("source.monitor-interval") {
        None => None,
        Some(text) => match options.duration("source.monitor-interval", Duration::ZERO)? {
            Duration::ZERO => {
                return Err(options.invalid("source.monitor-interval", text, "greater than 0"));
            }
            interval => Some(interval),
        },
    };
    Ok(Selection { pattern: pattern.transpose()?, interval, is_changelog })
}

fn find_gap(
    table: &TableDescriptor,
    options: &Options<'_>,
    progress: &[SourceProgress],
) -> OperatorResult<Option<String>> {
    let path = options.required("path").map_err(OperatorError::fatal)?;
    let path = files::local_path(path, &table.base_dir).map_err(OperatorError::fatal)?;
    let deleted = deleted_files::describe(&table.name, &path, progress)?;
    if deleted.is_some() || !table.depends_on_arrival_order {
        return Ok(deleted);
    }
    let selection =
        file_selection(options, changes_by_format(&table.options)).map_err(OperatorError::fatal)?;
    super::replay::find_gap(&path, &selection, progress)
}

/// Parses the partition commit policy, if one is configured.
fn commit_policy(options: &Options<'_>) -> Result<Option<PartitionCommitPolicy>, ConnectorError> {
    options.refuse("sink.partition-commit.policy.class", "Java classes cannot be loaded")?;
    options.refuse("partition.time-extractor.class", "Java classes cannot be loaded")?;
    let mut writes_success_file = false;
    for policy in
        options.get("sink.partition-commit.policy.kind").into_iter().flat_map(|kinds| kinds.split(','))
    {
        let name = "sink.partition-commit.policy.kind";
        let policy = policy.trim();
        match policy.to_ascii_lowercase().as_str() {
            "success-file" if options.whole("path").is_some_and(is_azure) => {
                options.refuse(
                    name,
                    "Azure does not list the pending uploads that a success file must wait for",
                )?;
            }
            "success-file" => writes_success_file = true,
            "metastore" => options.refuse(name, "there is no metastore; use success-file")?,
            "custom" => options.refuse(name, "Java classes cannot be loaded; use success-file")?,
            _ => return Err(options.invalid(name, policy, "success-file")),
        }
    }

    if let Some(kind) = options.whole("partition.time-extractor.kind").filter(|kind| *kind != "default") {
        return Err(options.invalid("partition.time-extractor.kind", kind, "default"));
    }
    let formatter = options.get("partition.time-extractor.timestamp-formatter").map(|pattern| {
        let expected = |reason: String| {
            let expected = format!("a pattern such as yyyyMMdd ({reason})");
            options.invalid("partition.time-extractor.timestamp-formatter", pattern, &expected)
        };
        Formatter::new(pattern).map_err(expected)
    });
    let time = PartitionTime {
        pattern: options.get("partition.time-extractor.timestamp-pattern").map(str::to_owned),
        formatter: formatter.transpose()?,
    };
    let name = "sink.partition-commit.watermark-time-zone";
    let zone = options.get(name).unwrap_or("UTC");
    let zone = zone
        .parse::<Zone>()
        .map_err(|_| options.invalid(name, zone, "a time zone, such as Asia/Shanghai or GMT+08:00"))?;
    let trigger = match options.get("sink.partition-commit.trigger") {
        None | Some("process-time") => Trigger::ProcessTime,
        Some("partition-time") => Trigger::PartitionTime(time, zone),
        Some(other) => {
            let expected = "process-time or partition-time";
            return Err(options.invalid("sink.partition-commit.trigger", other, expected));
        }
    };

    let delay = options.duration("sink.partition-commit.delay", Duration::ZERO)?;
    let file = options.get("sink.partition-commit.success-file.name").unwrap_or("_SUCCESS");
    if file.is_empty() || file.contains('/') {
        return Err(options.invalid("sink.partition-commit.success-file.name", file, "the name of a file"));
    }
    let delay_ms = i64::try_from(delay.as_millis()).unwrap_or(i64::MAX);
    Ok(writes_success_file.then(|| PartitionCommitPolicy { trigger, delay_ms, file: file.to_owned() }))
}

/// The columns to shuffle by. Partition commit and compaction need all rows of a partition in one subtask.
fn shuffle_columns(table: &TableDescriptor) -> Option<Vec<usize>> {
    let option = |name: &str| table.options.get(name).map(String::as_str);
    let is_enabled = |name: &str| option(name).is_some_and(|value| value.eq_ignore_ascii_case("true"));
    let shuffles = option("sink.partition-commit.policy.kind").is_some()
        || is_enabled("sink.shuffle-by-partition.enable");
    let groups_partitions = is_enabled(AUTO_COMPACTION) || (shuffles && !table.partition_keys.is_empty());
    match by_primary_key(table) {
        by_key if !groups_partitions => by_key,
        None => Some(table.partition_keys.clone()),
        // Use a single subtask, because a row's changes may span several partitions.
        Some(_) => Some(Vec::new()),
    }
}

/// The indices of the columns stored in the files: all except the partition columns.
pub(super) fn stored_columns(table: &TableDescriptor) -> Vec<usize> {
    (0..table.columns.len()).filter(|column| !table.partition_keys.contains(column)).collect()
}

fn default_partition(options: &Options<'_>) -> String {
    options.get("partition.default-name").unwrap_or(DEFAULT_PARTITION).to_owned()
}

fn table_source(
    table: &TableDescriptor,
    request: &ScanRequest,
    pushdown: Option<&Pushdown>,
    options: &Options<'_>,
) -> Result<ScanTable, ConnectorError> {
    let path = files::local_path(options.required("path")?, &table.base_dir)?;
    let mut format = FileFormat::from_options(options)?;
    let stored = stored_columns(table);
    let columns: Vec<Field> = stored.iter().map(|i| table.columns[*i].clone()).collect();
    format.check(&columns)?;

    let mut file_columns =
        FileColumns { default_partition: default_partition(options), ..FileColumns::default() };
    let mut projection = Vec::new();
    let mut output = Vec::new();
    for index in &request.projection {
        let (constant, field) = match index.checked_sub(table.columns.len()) {
            Some(metadata) => {
                let column = &table.metadata_columns[metadata];
                let field = Field::new(&column.name, column.data_type.clone());
                if let Some(key) = file_columns::format_metadata_key(&column.key) {
                    file_columns.output.push(file_columns::FileColumnSource::Rows(projection.len()));
                    projection.push(columns.len() + format.add_metadata(column, key)?);
                    output.push(field);
                    continue;
                }
                (Some(FileConstant::Metadata(column.key.clone())), field)
            }
            None => {
                let field = table.columns[*index].clone();
                (table.partition_keys.contains(index).then(|| FileConstant::Partition(field.clone())), field)
            }
        };

        output.push(field);
        match (constant, stored.binary_search(index)) {
            (None, Ok(at)) => {
                file_columns.output.push(file_columns::FileColumnSource::Rows(projection.len()));
                projection.push(at);
            }
            (constant, _) => {
                file_columns.output.push(file_columns::FileColumnSource::File(file_columns.constants.len()));
                file_columns.constants.extend(constant);
            }
        }
    }

    let (format, inferred) = match options.required("path")? {
        path if table.inferred => {
            let inferred = InferredSchema {
                path: path.to_owned(),
                is_named_by_path: table.is_named_by_path,
                truncates_timestamps: table.cuts_times,
            };
            (format.exact(table.cuts_times), Some(inferred))
        }
        _ => (format, None),
    };

    // Only consume the option here. Schema inference has already applied it.
    infer::scan_size(options)?;
    let max_rows_per_second = options.number::<f64>("source.max-rows-per-second")?;
    if let Some(rate) = max_rows_per_second.filter(|rate| !(*rate > 0.0 && rate.is_finite())) {
        return Err(options.invalid("source.max-rows-per-second", &rate.to_string(), "greater than 0"));
    }

    let dead_letters = dead_letter_directory(options, table, &path, &format)?;
    let selection = file_selection(options, changes_by_format(&table.options))?;
    options.finish()?;
    // Report a missing path during planning, instead of failing the job later.
    match (table.may_be_absent, is_remote(&path) && selection.interval.is_none()) {
        (true, _) => {}
        (false, true) => files::check(&path)?,
        (false, false) => drop(selection.list(&path)?),
    }

    let mut pushdown = pushdown.cloned().unwrap_or_else(|| request.pushdown(table));
    // A rate limit counts all rows in the files, so the reader must not filter them.
    pushdown.filters_rows &= max_rows_per_second.is_none();

    let description = format!("filesystem {} ({})", path.display(), format.name());
    let declared_columns = if inferred.is_some() { &[][..] } else { &columns };
    let source = FileSource {
        unmatched_columns: UnmatchedColumns::new(&table.name, declared_columns, &projection),
        path,
        format,
        columns,
        projection,
        output,
        file_columns,
        inferred,
        max_rows_per_second,
        // Do not split a changelog or ordered input, because the rows must stay in order.
        split_bytes: if table.in_order || changes_by_format(&table.options) {
            u64::MAX
        } else {
            FileSource::DEFAULT_SPLIT_BYTES
        },
        pushdown,
        reported_warnings: ReportedWarnings::default(),
        dead_letters,
        selection,
        depends_on_arrival_order: table.depends_on_arrival_order,
    };
    Ok(ScanTable { source: Arc::new(source), description })
}

fn file_sink(
    table: &TableDescriptor,
    request: &SinkRequest,
    options: &Options<'_>,
) -> Result<(Arc<dyn Sink<RecordBatch>>, String), ConnectorError> {
    let (sink, description) = configure_sink(table, request, options)?;
    Ok((Arc::new(sink), description))
}

fn configure_sink(
    table: &TableDescriptor,
    request: &SinkRequest,
    options: &Options<'_>,
) -> Result<(FileSink, String), ConnectorError> {
    let directory = files::local_path(options.required("path")?, &table.base_dir)?;
    let format = FileFormat::from_options(options)?;
    format.check_written()?;
    let columns: Vec<Field> = stored_columns(table).iter().map(|i| table.columns[*i].clone()).collect();
    format.check(&columns)?;
    let mut avro_codec = None;
    if matches!(format, FileFormat::Avro) {
        avro::check_file_columns(&columns)?;
        avro_codec = Some(AvroCodec::from_options(options)?);
    }

    let commit_policy = commit_policy(options)?;
    let partitions = (!table.partition_keys.is_empty()).then(|| Partitions {
        names: table.partition_keys.iter().map(|i| table.columns[*i].name.clone()).collect(),
        columns: table.partition_keys.clone(),
        default: default_partition(options),
        commit_policy,
    });
    let (roll_bytes, interval) = rolling_policy(options)?;
    let description = format!("filesystem {} ({})", directory.display(), format.name());
    let sink = FileSink {
        directory,
        format,
        avro_codec,
        columns,
        partitions,
        roll_bytes,
        roll_interval_ms: i64::try_from(interval.as_millis()).unwrap_or(i64::MAX),
        uid: request.uid.clone(),
        overwrites: request.overwrites,
        static_partition: request.static_partition.clone(),
    };
    Ok((sink, description))
}
