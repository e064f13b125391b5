//! A table's definition, what a query requests from it, and the source or sink that a connector returns.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use arrow::array::{ArrayRef, RecordBatch};
use streamkeeper_dataflow::api::fencing::Fencing;
use streamkeeper_dataflow::api::operator::OperatorFactory;
use streamkeeper_dataflow::api::sink::Sink;
use streamkeeper_dataflow::api::source::Source;
use streamkeeper_diagnostics::{Limit, WarningKind};
use streamkeeper_formats::options::Options;
use streamkeeper_formats::warnings::Warnings;
use streamkeeper_types::filter::Filter;
use streamkeeper_types::predicate::Predicate;
use streamkeeper_types::pushdown::Pushdown;
use streamkeeper_types::schema::{Field, MetadataColumn};
use streamkeeper_types::zone::Zone;

/// The name of an optional column after the row kind in an upsert stream. The column holds a bitmap of the
/// unchanged columns, whose values the connector does not know. The bitmap starts at the lowest bit of the
/// first byte; a NULL bitmap means that all values are known. If an extra byte with the value 1 follows, the
/// row's own values in the marked columns are a fallback for a key whose previous row is unknown.
pub const UNCHANGED_COLUMN: &str = "$unchanged";

/// A table's definition in the catalog.
#[derive(Debug, Clone, Default)]
pub struct TableDescriptor {
    /// The table's name, for messages.
    pub name: String,
    /// The physical columns in order: those that the connector reads or writes.
    pub columns: Vec<Field>,
    /// The `METADATA` columns, which the connector provides in addition to a row's payload.
    pub metadata_columns: Vec<MetadataColumn>,
    /// The options in the `WITH` clause.
    pub options: BTreeMap<String, String>,
    /// The primary key columns, as indices into `columns`. Empty if there is no primary key.
    pub primary_key: Vec<usize>,
    /// The `PARTITIONED BY` columns, as indices into `columns`.
    pub partition_keys: Vec<usize>,
    /// The base directory of relative paths. If empty, the current directory is used.
    pub base_dir: PathBuf,
    /// Whether the columns were [inferred](streamkeeper_formats::infer). Errors for mismatched data mention
    /// this.
    pub inferred: bool,
    /// Whether the query names a path instead of a declared table, so that options can only be set in a hint.
    pub is_named_by_path: bool,
    /// Whether the input may be missing, because the source is created for EXPLAIN and will not run.
    pub may_be_absent: bool,
    /// Whether timestamps may be truncated to milliseconds, the precision of a time attribute.
    pub cuts_times: bool,
    /// Whether the query depends on the row order within a file, so a single reader must read each file.
    pub in_order: bool,
    /// Whether a sink's final rows can depend on the order in which the table's rows arrive, even across files.
    pub depends_on_arrival_order: bool,
    /// The session time zone (`table.local-time-zone`).
    pub time_zone: Zone,
    /// Collects warnings about the definition for the user.
    pub warnings: Warnings,
}

/// The projection, limit and filters that a query pushes down to a source.
#[derive(Debug, Clone, Default)]
pub struct ScanRequest {
    /// The columns to emit, as indices into the physical columns followed by the metadata columns.
    pub projection: Vec<usize>,
    /// The maximum number of rows that the query needs. A source may emit more.
    pub limit: Option<u64>,
    /// Filters that all needed rows satisfy. A source may also emit rows that do not match.
    pub filters: Vec<Filter>,
}

impl ScanRequest {
    /// Converts the filters to a [`Pushdown`] whose column indices refer to the projected columns.
    pub fn pushdown(&self, table: &TableDescriptor) -> Pushdown {
        let position = |column| self.projection.iter().position(|projected| *projected == column);
        let metadata =
            table.metadata_columns.iter().map(|column| Field::new(&column.name, column.data_type.clone()));
        let columns: Vec<Field> = table.columns.iter().cloned().chain(metadata).collect();
        Predicate::of_filters(&self.filters, &columns).remap_columns(position).into()
    }
}

/// The columns, row kinds and write mode that an INSERT requests from a sink.
#[derive(Debug, Clone, Default)]
pub struct SinkRequest {
    /// The metadata columns to write, which follow the physical columns.
    pub metadata: Vec<MetadataColumn>,
    /// Whether the last column of each batch is the row kind.
    pub changelog: bool,
    /// The sink's stable id within the job. It distinguishes the files of two sinks that share a directory.
    pub uid: String,
    /// Whether the output replaces existing data. In a partitioned table, only partitions that receive rows
    /// are replaced, and the [`Self::static_partition`].
    pub overwrites: bool,
    /// A single-row array for each partition column, if the `PARTITION` clause sets all of them.
    pub static_partition: Option<Vec<ArrayRef>>,
    /// The physical columns that the INSERT omits, as indices. They are NULL in the batches. A sink that
    /// supports partial updates leaves their existing values unchanged.
    pub unnamed: Vec<usize>,
    /// The job's checkpoint interval, if an appending sink should commit at checkpoints by default.
    pub commit_interval: Option<std::time::Duration>,
    /// Whether the table declares a watermark, so that readers may use each version of a key.
    pub has_watermark: bool,
}

impl SinkRequest {
    /// Warns that omitted columns become NULL in existing rows. Called by sinks that write whole rows.
    pub fn warn_of_emptied(&self, table: &TableDescriptor, options: &Options<'_>) {
        let names: Vec<String> =
            self.unnamed.iter().map(|at| format!("`{}`", table.columns[*at].name)).collect();
        if !names.is_empty() {
            options.warn(
                WarningKind::Limit(Limit::OmittedColumns),
                format_args!(
                    "the INSERT does not list {}, which will be set to NULL in existing rows too: '{}' \
                     writes whole rows",
                    names.join(", "),
                    table.options.get("connector").map_or("", String::as_str)
                ),
            );
        }
    }
}

/// A table to read from.
pub struct ScanTable {
    /// Emits batches of the projected columns.
    pub source: Arc<dyn Source<RecordBatch>>,
    /// A human-readable description of the connector and its input.
    pub description: String,
}

/// A table to write to.
pub struct SinkTable {
    /// Receives batches of the physical columns, followed by the row kind for a changelog.
    pub sink: Arc<dyn Sink<RecordBatch>>,
    /// How the sink keeps a replaced task from writing.
    pub fencing: Fencing,
    /// The operators that receive the batches instead of the sink: see
    /// [`SinkConnector::writers`](super::connector::SinkConnector::writers).
    pub writers: Option<OperatorFactory<RecordBatch, RecordBatch>>,
    /// The kinds of changes that the sink accepts.
    pub accepts: ChangelogSupport,
    /// A human-readable description of the connector and its destination.
    pub description: String,
}

/// The kinds of changes that a sink accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChangelogSupport {
    /// Only inserts.
    InsertOnly,
    /// Inserts, and updates and deletes by key.
    Upsert,
    /// All four row kinds, including `UPDATE_BEFORE`.
    All,
}
