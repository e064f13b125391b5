//! The definition of a connector: its name, its options, and the functions that create its source and sink.

use std::collections::BTreeMap;
use std::sync::Arc;

use arrow::array::RecordBatch;
use streamkeeper_dataflow::api::fencing::Fencing;
use streamkeeper_dataflow::api::operator::OperatorFactory;
use streamkeeper_dataflow::api::sink::Sink;
use streamkeeper_formats::declared::OptionSpec;
use streamkeeper_formats::format::is_change_log;
use streamkeeper_formats::options::Options;
use streamkeeper_types::ConnectorError;
use streamkeeper_types::schema::DataType;

use super::lookup::LookupSource;
use super::table::{ChangelogSupport, ScanRequest, ScanTable, SinkRequest, TableDescriptor};

/// The options in a table's `WITH` clause.
pub type OptionMap = BTreeMap<String, String>;

/// A factory function that creates a source or sink from a table definition and a request. It must read every
/// option that the table sets.
pub type TableFactoryFn<R, T> = fn(&TableDescriptor, &R, &Options<'_>) -> Result<T, ConnectorError>;

/// A connector, selected by a table's `'connector'` option.
#[derive(Clone, Copy)]
pub struct Connector {
    /// The value of the `'connector'` option that selects this connector.
    pub name: &'static str,
    /// The options allowed in the `WITH` clause, excluding format options.
    pub options: &'static [&'static [OptionSpec]],
    /// The source definition, or `None` for a write-only connector.
    pub source: Option<SourceConnector>,
    /// How the connector supports lookup joins.
    pub lookup: Lookup,
    /// The sink definition, or `None` for a read-only connector.
    pub sink: Option<SinkConnector>,
    /// The supported `METADATA` columns, if any.
    pub metadata: Option<MetadataKeys>,
    /// Whether the source emits updates and deletes. If so, the last column of its batches is the row kind.
    pub gives_changes: fn(&OptionMap) -> bool,
    /// Whether the source is an upsert stream: it emits only the latest row of each primary key, and deleted
    /// keys.
    pub gives_upserts: fn(&OptionMap) -> bool,
    /// Whether the sink needs `UPDATE_BEFORE` rows.
    pub needs_update_before: bool,
}

/// How a connector supports lookup joins.
#[derive(Clone, Copy)]
pub enum Lookup {
    /// Lookup joins are not supported.
    No,
    /// The connector creates its own [`LookupSource`], which streams the table's changes or queries by key.
    Follows(TableFactoryFn<ScanRequest, Arc<dyn LookupSource>>),
    /// The whole table is cached, and reloaded periodically with a bounded scan by [`Connector::source`].
    Reads,
}

/// The source side of a connector.
#[derive(Clone, Copy)]
pub struct SourceConnector {
    /// How the source takes an exclusive resource, such as a replication slot, from a replaced task.
    pub fencing: Fencing,
    /// Creates the source. The function must reject unknown options by calling [`Options::finish`].
    pub create: TableFactoryFn<ScanRequest, ScanTable>,
}

/// The sink side of a connector.
#[derive(Clone, Copy)]
pub struct SinkConnector {
    /// How the sink keeps a replaced task from writing. [`Fencing::Lease`] needs no support from the sink.
    pub fencing: Fencing,
    /// Creates the sink and a human-readable description of the connector and its destination.
    pub create: TableFactoryFn<SinkRequest, (Arc<dyn Sink<RecordBatch>>, String)>,
    /// Creates the parallel writer operators of a sink that needs a global committer. The sink then has a
    /// single subtask, which receives the writers' output instead of rows.
    pub writers: Option<TableFactoryFn<SinkRequest, OperatorFactory<RecordBatch, RecordBatch>>>,
    /// The kinds of changes that the sink accepts.
    pub accepts: fn(&TableDescriptor) -> ChangelogSupport,
    /// Returns a warning for the user if a new job's destination already contains rows.
    pub earlier_output: fn(&TableDescriptor) -> Option<String>,
    /// The physical columns by which rows must be partitioned to preserve their order. An empty list sends
    /// all rows to one subtask. `None` means that no partitioning is needed.
    pub keys: fn(&TableDescriptor) -> Option<Vec<usize>>,
    /// Whether the sink supports `INSERT OVERWRITE` ([`SinkRequest::overwrites`]).
    pub overwrites: bool,
}

/// The metadata columns that a connector provides.
#[derive(Clone, Copy)]
pub struct MetadataKeys {
    /// The supported `METADATA FROM` keys, as a human-readable list for error messages.
    pub keys: &'static str,
    /// Returns the data type of a metadata key.
    pub type_of: fn(&str) -> Option<DataType>,
    /// The writable metadata keys.
    pub written: &'static [&'static str],
}

impl Connector {
    /// A connector without a source, sink or options, as a base for struct update syntax.
    pub const fn new(name: &'static str) -> Self {
        Self {
            name,
            options: &[],
            source: None,
            lookup: Lookup::No,
            sink: None,
            metadata: None,
            gives_changes: |_| false,
            gives_upserts: |_| false,
            needs_update_before: true,
        }
    }

    /// Whether lookup joins can use the connector.
    pub fn supports_lookups(&self) -> bool {
        !matches!(self.lookup, Lookup::No)
    }
}

impl SourceConnector {
    /// A source definition.
    pub const fn new(fencing: Fencing, create: TableFactoryFn<ScanRequest, ScanTable>) -> Self {
        Self { fencing, create }
    }
}

impl SinkConnector {
    /// A sink definition that accepts all kinds of changes.
    pub const fn new(
        fencing: Fencing,
        create: TableFactoryFn<SinkRequest, (Arc<dyn Sink<RecordBatch>>, String)>,
    ) -> Self {
        Self {
            fencing,
            create,
            writers: None,
            accepts: |_| ChangelogSupport::All,
            earlier_output: |_| None,
            keys: by_primary_key,
            overwrites: false,
        }
    }
}

/// Partitions rows by primary key if the format is a changelog format, so a row's changes stay in order.
pub fn by_primary_key(table: &TableDescriptor) -> Option<Vec<usize>> {
    changes_by_format(&table.options).then(|| table.primary_key.clone())
}

/// Whether the options select a changelog format, whose rows can be updates and deletes.
pub fn changes_by_format(options: &OptionMap) -> bool {
    options.get("format").or_else(|| options.get("value.format")).is_some_and(|format| is_change_log(format))
}

/// The changes that a sink accepts: all kinds with a changelog format, otherwise only inserts.
pub fn takes_changes_by_format(table: &TableDescriptor) -> ChangelogSupport {
    if changes_by_format(&table.options) { ChangelogSupport::All } else { ChangelogSupport::InsertOnly }
}
