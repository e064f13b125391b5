//! The Iceberg sink. Subtasks write files in parallel and report them to a single committer before each
//! barrier. The committer turns them into a snapshot when the checkpoint completes.
//!
//! - `storage_types`: converts columns to Iceberg's storage types; `file`: one file and its statistics
//! - `columns`: the columns that a job writes
//! - `writer`: routes rows to the files of their partitions, and turns changes into deletes
//! - `collector`: groups the files into commits; `commit`: one commit, and whether it is applied
//! - `committer`: commits snapshots exactly once; `snapshot`: writes their manifests, and `merge` selects
//!   those to merge
//! - `contents`: truncates a table, and replaces its rows; `growth`: warns of missing maintenance
//! - `expire`: expires snapshots and deletes their files; `orphans`: deletes unreferenced files
//! - `resolve`: replaces a commit's equality deletes with positions; `position_deletes`: writes those
//! - `initial_load`: omits the equality deletes of new keys, if they are not resolved
//! - `isolation`: detects commits that an overwrite would lose
//! - `compaction`: merges files and removes deletes; `listing`: the live files; `procedures`: maintenance by
//!   `CALL`
//!
//! Invariant: a file is complete and durable before it is reported to the committer, and is not part of the
//! table before its checkpoint completes.

mod collector;
mod columns;
mod commit;
mod committer;
mod compaction;
mod contents;
mod expire;
mod file;
mod growth;
mod initial_load;
mod isolation;
mod listing;
mod merge;
mod orphans;
mod position_deletes;
pub(super) mod procedures;
mod resolve;
mod snapshot;
mod storage_types;
mod writer;

use std::sync::Arc;
use std::time::Duration;

use arrow::array::RecordBatch;
use streamkeeper_connector_api::bad_rows::RowScreen;
use streamkeeper_connector_api::catalog::ExternalTable;
use streamkeeper_connector_api::connector::OptionMap;
use streamkeeper_connector_api::table::{ChangelogSupport, SinkRequest, TableDescriptor};
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::OperatorFactory;
use streamkeeper_dataflow::api::sink::Sink;
use streamkeeper_diagnostics::secret::is_secret;
use streamkeeper_diagnostics::{Limit, WarningKind};
use streamkeeper_formats::declared::{OptionSpec, choice, flag, text};
use streamkeeper_formats::options::Options;
use streamkeeper_net::backoff::Backoff;
use streamkeeper_types::ConnectorError;

use self::collector::IcebergSink;
use self::committer::IcebergCommitter;
use self::compaction::CompactionOptions;
pub(crate) use self::contents::CONTENTS;
use self::expire::ExpiryOptions;
use self::writer::Writer;
use super::catalog::{IcebergTableRef, is_catalog_option};
use super::definition::new_table;
use super::format::metadata::MAIN;
use super::table::Table;

pub(super) const OPTIONS: &[OptionSpec] = &[
    flag(
        "upsert-enabled",
        "`write.upsert.enabled`, else false",
        "each row replaces the row with the same primary key",
    ),
    choice(
        "distribution-mode",
        &["none", "hash", "range"],
        "with `hash` or `range`, each partition is written by one subtask, which produces fewer \
         files. Also `write.distribution-mode`",
    ),
    text(
        "target-file-size-bytes",
        "`write.target-file-size-bytes`, at most 128 MB",
        "files are rolled at this size, and at each checkpoint",
    ),
    text(
        "compression-codec",
        "`write.parquet.compression-codec`",
        "`zstd`, `gzip`, `lz4` or `uncompressed`; any other is written as `snappy`",
    ),
    text("write-format", "`write.format.default`", "only `parquet`"),
    text("snapshot-property.*", "none", "added to the summary of each snapshot"),
    text(
        ISOLATION_LEVEL,
        "`serializable` if the query reads the table, else `none`",
        "with `serializable`, `INSERT OVERWRITE` fails after a concurrent change to its partitions",
    ),
    flag(
        resolve::ENABLED,
        "true",
        "commits position deletes or deletion vectors instead of equality deletes",
    ),
    flag(
        compaction::ENABLED,
        MAINTENANCE_DEFAULT,
        "compacts the table in the background; or use `compaction-enabled`",
    ),
    text(
        "flink-maintenance.rewrite.*",
        "none",
        "the [compaction options](iceberg-maintenance.md#compaction-options)",
    ),
    flag(
        expire::ENABLED,
        MAINTENANCE_DEFAULT,
        "expires old snapshots after commits, and deletes their files",
    ),
    text(
        expire::MAX_AGE_SECONDS,
        "`history.expire.max-snapshot-age-ms`, else 5 days",
        "the age at which snapshots expire",
    ),
    text(
        expire::RETAIN_LAST,
        "`history.expire.min-snapshots-to-keep`, else 1",
        "snapshots that are retained at any age",
    ),
    choice(
        UNKNOWN_COMMIT,
        &["fail", "skip", "commit"],
        "for a restored commit that the table can no longer confirm",
    ),
];

const MAINTENANCE_DEFAULT: &str = "false; set on new tables with a primary key";
const DELETE_OLD_METADATA: &str = "write.metadata.delete-after-commit.enabled";
const ISOLATION_LEVEL: &str = "isolation-level";
const UNKNOWN_COMMIT: &str = "restore.unknown-commit";

const BACKOFF: Backoff = Backoff::from_millis(20, 2_000);

/// Whether a comma-separated list names exactly the columns of the primary key, in any order.
fn is_primary_key(table: &TableDescriptor, names: &str) -> bool {
    let names: Vec<&str> = names.split(',').map(str::trim).filter(|name| !name.is_empty()).collect();
    names.len() == table.primary_key.len()
        && table.primary_key.iter().all(|at| names.contains(&table.columns[*at].name.as_str()))
}

/// The configured action for a restored commit whose status is unknown. Without an action, the job fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum UnknownCommit {
    Skip,
    Commit,
}

/// The table and branch that a statement writes to, and the write mode.
struct IcebergWriteTarget {
    table_ref: IcebergTableRef,
    /// The table as it is declared, with all options.
    declared: ExternalTable,
    /// The indices of the declared columns that the INSERT does not list.
    unnamed: Vec<usize>,
    changelog: bool,
    overwrites: bool,
    branch: String,
    expiry: ExpiryOptions,
    unknown_commit: Option<UnknownCommit>,
}

/// Rejects any file format other than Parquet.
pub(super) fn check_format(options: &OptionMap) -> Result<(), String> {
    match options.get("write-format").or(options.get("write.format.default")) {
        Some(format) if !format.eq_ignore_ascii_case("parquet") => Err(format!(
            "{} files are not supported: set 'write.format.default' or 'write-format' to 'parquet'",
            format.to_ascii_uppercase()
        )),
        _ => Ok(()),
    }
}

/// The properties that enable compaction and expiry for a new table with a primary key, unless it sets them.
pub(super) fn default_maintenance(table: &ExternalTable) -> OptionMap {
    if table.primary_key.is_empty() {
        return OptionMap::new();
    }

    let mut names = vec![expire::ENABLED, DELETE_OLD_METADATA];
    if !table.options.contains_key(compaction::ENABLED_ALIAS) {
        names.push(compaction::ENABLED);
    }
    names.retain(|name| !table.options.contains_key(*name));
    names.into_iter().map(|name| (name.to_owned(), "true".to_owned())).collect()
}

/// The delay before a commit is retried. It has jitter, so that two writers do not conflict again.
fn retry_delay(attempt: u32) -> OperatorResult<Duration> {
    let max_ms = BACKOFF.delay_ms(attempt);
    Ok(Duration::from_millis(max_ms / 4 + super::random_uuid()? as u64 % (max_ms * 3 / 4)))
}

fn warn_of_ignored_maintenance(table: &TableDescriptor, options: &Options<'_>) {
    let mut compaction = CompactionOptions::of(&OptionMap::new());
    for (name, value) in table.options.iter().filter(|(name, _)| name.starts_with("flink-maintenance.")) {
        let is_known = match name.strip_prefix(compaction::PREFIX) {
            Some(option) => compaction.set(option, value),
            None => Ok(OPTIONS.iter().any(|spec| spec.is(name))),
        };
        match is_known {
            Ok(false) if !value.eq_ignore_ascii_case("false") => options.warn_ignored(name),
            Ok(_) => {}
            Err(reason) => {
                options.warn(WarningKind::NoEffect, format_args!("'{name}' = '{value}' is ignored: {reason}"))
            }
        }
    }
}

fn is_upsert(options: &OptionMap) -> bool {
    options
        .get("upsert-enabled")
        .or(options.get("write.upsert.enabled"))
        .is_some_and(|value| value.eq_ignore_ascii_case("true"))
}

pub(super) fn changelog_support(table: &TableDescriptor) -> ChangelogSupport {
    match (table.primary_key.is_empty(), is_upsert(&table.options)) {
        (true, _) => ChangelogSupport::InsertOnly,
        (false, true) => ChangelogSupport::Upsert,
        (false, false) => ChangelogSupport::All,
    }
}

/// The columns to shuffle by. All changes of a key must reach one subtask. Grouping by partition is optional.
pub(super) fn key_columns(table: &TableDescriptor) -> Option<Vec<usize>> {
    let key = &table.primary_key;
    let partition = &table.partition_keys;
    let mode = table.options.get("distribution-mode").or(table.options.get("write.distribution-mode"));
    let by_partition = mode.is_some_and(|mode| !mode.eq_ignore_ascii_case("none"))
        && !partition.is_empty()
        && (key.is_empty() || partition.iter().all(|column| key.contains(column)));
    Some(if by_partition { partition } else { key }).filter(|columns| !columns.is_empty()).cloned()
}

impl IcebergWriteTarget {
    fn from_options(
        table: &TableDescriptor,
        request: &SinkRequest,
        options: &Options<'_>,
    ) -> Result<Arc<Self>, ConnectorError> {
        let invalid = |reason: String| ConnectorError::invalid(format!("table `{}`: {reason}", table.name));
        check_format(&table.options).map_err(invalid)?;
        if options.whole("equality-field-columns").is_some_and(|names| !is_primary_key(table, names)) {
            options.refuse("equality-field-columns", "declare these columns as the PRIMARY KEY")?;
        }
        options.number::<u64>("target-file-size-bytes")?;
        options.bool("upsert-enabled", options.bool("write.upsert.enabled", false)?)?;
        if table.options.get("overwrite-enabled").is_some_and(|value| !value.eq_ignore_ascii_case("false")) {
            options.refuse("overwrite-enabled", "use INSERT OVERWRITE")?;
        }

        let overwrites = request.overwrites;
        if overwrites && request.changelog {
            return Err(invalid("INSERT OVERWRITE does not support updating input".into()));
        }
        if is_upsert(&table.options) && !overwrites {
            request.warn_of_emptied(table, options);
        }

        for name in streamkeeper_connector_api::catalog::added_columns(&table.options) {
            if table.columns.iter().all(|column| column.name != name) {
                options.warn(WarningKind::Limit(Limit::OmittedColumns), format_args!(
                    "the INSERT omits the added column `{name}`, which is NULL in the rows that it writes, \
                     unless it has a default"
                ));
            }
        }

        let names = |columns: &[usize]| columns.iter().map(|at| table.columns[*at].name.clone()).collect();
        let declared = ExternalTable {
            columns: table.columns.iter().map(|field| (field.clone(), None)).collect(),
            primary_key: names(&table.primary_key),
            partition_keys: names(&table.partition_keys),
            comment: None,
            options: table.options.clone(),
        };

        let branch = options.get("branch").unwrap_or(MAIN).to_owned();
        let unknown_commit = match options.get(UNKNOWN_COMMIT).map(str::to_ascii_lowercase).as_deref() {
            None | Some("fail") => None,
            Some("skip") => Some(UnknownCommit::Skip),
            Some("commit") => Some(UnknownCommit::Commit),
            Some(other) => return Err(options.invalid(UNKNOWN_COMMIT, other, "fail, skip or commit")),
        };
        warn_of_ignored_maintenance(table, options);
        Ok(Arc::new(Self {
            table_ref: IcebergTableRef::of(table, options)?,
            declared,
            unnamed: request.unnamed.clone(),
            changelog: request.changelog,
            overwrites,
            branch,
            expiry: ExpiryOptions::from_options(options)?,
            unknown_commit,
        }))
    }

    /// Whether an overwrite checks for concurrent commits. Every isolation level except `none` enables the
    /// check, including Spark's weaker level `snapshot`.
    fn is_serializable(&self) -> bool {
        let level = self.declared.options.get(ISOLATION_LEVEL);
        self.overwrites && level.is_some_and(|level| !level.eq_ignore_ascii_case("none"))
    }

    /// A sink option, or else the table property of that name.
    fn setting<'a>(&'a self, table: &'a Table, name: &str) -> Option<&'a str> {
        self.declared.options.get(name).map(String::as_str).or(table.metadata.property(name))
    }

    /// Loads the table, creating it if necessary.
    fn open(&self) -> OperatorResult<Table> {
        let table = self.table_ref.load_or_create(|| {
            let mut declared = self.declared.clone();
            // Other users can read table properties, so omit this job's credentials and its read and write
            // options.
            let job_options = || [super::read::OPTIONS, OPTIONS].into_iter().flatten();
            declared.options.retain(|name, _| {
                !is_catalog_option(name) && !is_secret(name) && !job_options().any(|o| o.is(name))
            });
            declared.options.extend(default_maintenance(&self.declared));
            new_table(&declared)
        })?;
        check_writable(&table, &self.branch)?;
        Ok(table)
    }
}

/// Checks that the table and the branch are writable.
fn check_writable(table: &Table, branch: &str) -> OperatorResult<()> {
    let reason = match table.metadata.version {
        1 => "format version 1 is read-only: use Flink or Spark to set the table's 'format-version' to '2'"
            .to_owned(),
        _ if table.metadata.is_tag(branch) => format!("'{branch}' is a tag, not a branch"),
        _ if table.metadata.property("encryption.key-id").is_some() => {
            "encryption is not supported".to_owned()
        }
        _ => return Ok(()),
    };
    Err(table.fatal_error(reason))
}

pub(super) fn table_writers(
    table: &TableDescriptor,
    request: &SinkRequest,
    options: &Options<'_>,
) -> Result<OperatorFactory<RecordBatch, RecordBatch>, ConnectorError> {
    let target = IcebergWriteTarget::from_options(table, request, options)?;
    let screen = RowScreen::of_table(table, request);
    Ok(Arc::new(move || Box::new(Writer::new(target.clone(), screen.clone()))))
}

pub(super) fn table_sink(
    table: &TableDescriptor,
    request: &SinkRequest,
    options: &Options<'_>,
) -> Result<(Arc<dyn Sink<RecordBatch>>, String), ConnectorError> {
    let target = IcebergWriteTarget::from_options(table, request, options)?;
    let description = target.table_ref.description();
    Ok((
        Arc::new(IcebergSink { committer: Arc::new(IcebergCommitter::new(target)), is_resnapshot: false }),
        description,
    ))
}
