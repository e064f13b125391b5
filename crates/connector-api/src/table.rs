//! A table's definition, what a query requests from it, and the source or sink that a connector returns.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use arrow::array::RecordBatch;
use streamkeeper_dataflow::operator::OperatorFactory;
use streamkeeper_dataflow::sink::Sink;
use streamkeeper_dataflow::source::Source;
use streamkeeper_formats::options::Options;
use streamkeeper_formats::warnings::Warnings;
use streamkeeper_types::filter::Filter;
use streamkeeper_types::schema::{Field, MetadataColumn};
use streamkeeper_types::zone::Zone;

/// The name of an optional column after the row kind in an upsert stream. It marks the columns that are
/// unchanged and whose values the connector does not know: one bit per column, starting at the lowest bit of
/// the first byte; NULL marks none. An extra byte with the value 1 means that the values present apply if the
/// previous row is unknown.
pub const UNCHANGED_COLUMN: &str = "$unchanged";

/// A table's definition in the catalog.
#[derive(Debug, Clone, Default)]
pub struct TableDescriptor {
    /// Its name, for messages.
    pub name: String,
    /// The physical columns in order: those that the connector reads or writes.
    pub columns: Vec<Field>,
    /// Columns that the connector knows of a row beside what is in it.
    pub metadata_columns: Vec<MetadataColumn>,
    /// The `WITH` clause.
    pub options: BTreeMap<String, String>,
    /// Columns of the primary key, as indices into `columns`; empty: none.
    pub primary_key: Vec<usize>,
    /// `PARTITIONED BY`, as indices into `columns`.
    pub partition_keys: Vec<usize>,
    /// What relative paths are relative to; empty: the current directory.
    pub base_dir: PathBuf,
    /// Its columns were [inferred](streamkeeper_formats::infer): what does not fit them is an error that says so.
    pub inferred: bool,
    /// Its source is made for EXPLAIN, and will not run: what it reads need not be there yet.
    pub may_be_absent: bool,
    /// Its times may lose what a time attribute has no place for: digits behind milliseconds.
    pub cuts_times: bool,
    /// It matters to the query which rows come before others in the same file, so that one reader must read all of it.
    pub in_order: bool,
    /// `table.local-time-zone`.
    pub time_zone: Zone,
    /// Takes what a person should know of the definition.
    pub warnings: Warnings,
}

/// What a query reads of a table.
#[derive(Debug, Clone, Default)]
pub struct ScanRequest {
    /// The columns of the batches, as indices into the physical columns and, behind them, the metadata columns.
    pub projection: Vec<usize>,
    /// No more rows than this are needed; a source may give more.
    pub limit: Option<u64>,
    /// What all rows fulfil that are needed; a source may give others as well.
    pub filters: Vec<Filter>,
}

/// What a statement writes to a table.
#[derive(Debug, Clone, Default)]
pub struct SinkRequest {
    /// Columns behind the physical ones that say what the connector is to know of a row.
    pub metadata: Vec<MetadataColumn>,
    /// The batches have a row-kind column at their end.
    pub changelog: bool,
    /// Stable id of the sink within the job; files of two sinks of one directory are told apart by it.
    pub uid: String,
    /// What it writes takes the place of what is there: in a partition, if the table has some and rows of it come.
    pub overwrites: bool,
    /// Columns that the INSERT does not name, as indices into the physical ones. The batches have NULL there; a sink that can leaves alone what rows
    /// have there already.
    pub unnamed: Vec<usize>,
}

impl SinkRequest {
    /// For sinks whose rows are written whole: says which columns become NULL in rows that are there already.
    #[doc(hidden)]
    pub fn warn_of_emptied(&self, table: &TableDescriptor, options: &Options<'_>) {
        let names: Vec<String> =
            self.unnamed.iter().map(|at| format!("`{}`", table.columns[*at].name)).collect();
        if !names.is_empty() {
            options.warn(format_args!(
                "the INSERT does not list {}, which will be set to NULL in existing rows too: '{}' \
                 writes whole rows",
                names.join(", "),
                table.options.get("connector").map_or("", String::as_str)
            ));
        }
    }
}

/// A table to read from.
pub struct ScanTable {
    /// Gives batches of the projected columns.
    pub source: Arc<dyn Source<RecordBatch>>,
    /// For a person: connector and what it reads.
    pub description: String,
}

/// A table to write to.
pub struct SinkTable {
    /// Takes batches of the physical columns, and the row kind where asked for.
    pub sink: Arc<dyn Sink<RecordBatch>>,
    /// What takes these batches in its place: see [`SinkConnector::writers`](super::connector::SinkConnector::writers).
    pub writers: Option<OperatorFactory<RecordBatch, RecordBatch>>,
    /// Which changes it takes.
    pub accepts: ChangelogSupport,
    /// For a person: connector and where it writes to.
    pub description: String,
}

/// The kinds of changes that a sink accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChangelogSupport {
    /// Only new rows.
    InsertOnly,
    /// New rows, later versions and deletions by key.
    Upsert,
    /// All four kinds.
    All,
}
