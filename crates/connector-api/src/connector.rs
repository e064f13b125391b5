//! The definition of a connector: its name, its options, and the functions that create its source and sink.

use std::collections::BTreeMap;
use std::sync::Arc;

use arrow::array::RecordBatch;
use streamkeeper_dataflow::operator::OperatorFactory;
use streamkeeper_dataflow::sink::Sink;
use streamkeeper_formats::declared::OptionSpec;
use streamkeeper_formats::format::is_change_log;
use streamkeeper_formats::options::Options;
use streamkeeper_types::ConnectorError;
use streamkeeper_types::schema::DataType;

use super::lookup::LookupSource;
use super::table::{ChangelogSupport, ScanRequest, ScanTable, SinkRequest, TableDescriptor};

/// The options in a table's `WITH` clause.
pub type OptionMap = BTreeMap<String, String>;

/// A factory function that creates a source or sink from a table definition and a request. It must consume
/// all options.
pub type TableFactoryFn<R, T> = fn(&TableDescriptor, &R, &Options<'_>) -> Result<T, ConnectorError>;

/// A connector, selected by a table's `'connector'` option.
#[derive(Clone, Copy)]
pub struct Connector {
    /// The option's value.
    pub name: &'static str,
    /// What may stand beside it in the `WITH` clause, but for the options of formats.
    pub options: &'static [&'static [OptionSpec]],
    /// `None`: nothing can be read. Refuses the options that it does not know, by [`Options::finish`].
    pub source: Option<TableFactoryFn<ScanRequest, ScanTable>>,
    /// How rows are looked up.
    pub lookup: Lookup,
    /// `None`: nothing can be written.
    pub sink: Option<SinkConnector>,
    /// `None`: there are no `METADATA` columns.
    pub metadata: Option<MetadataKeys>,
    /// Whether what is read is updated and deleted: its batches have a row-kind column at their end.
    pub gives_changes: fn(&OptionMap) -> bool,
    /// Whether of what is read only the newest row of each primary key is told, and which keys are gone.
    pub gives_upserts: fn(&OptionMap) -> bool,
    /// Whether its sink has a use for the old rows of updates.
    pub needs_update_before: bool,
}

/// How a connector supports lookup joins.
#[derive(Clone, Copy)]
pub enum Lookup {
    /// They are not.
    No,
    /// By following what changes.
    Follows(TableFactoryFn<ScanRequest, Arc<dyn LookupSource>>),
    /// By reading the whole table anew, which [`Connector::source`] can do in the end, every so often.
    Reads,
}

/// The sink side of a connector.
#[derive(Clone, Copy)]
pub struct SinkConnector {
    /// Makes the sink, and describes it for a person: connector and where it writes to.
    pub create: TableFactoryFn<SinkRequest, (Arc<dyn Sink<RecordBatch>>, String)>,
    /// Makes what writes the rows, in all subtasks, where one has to commit for all of them. Then the sink has one subtask, and gets what these
    /// emit in the place of rows.
    pub writers: Option<TableFactoryFn<SinkRequest, OperatorFactory<RecordBatch, RecordBatch>>>,
    /// Which changes it takes.
    pub accepts: fn(&TableDescriptor) -> ChangelogSupport,
    /// What a person should know before a new job writes: that there are rows already.
    pub earlier_output: fn(&TableDescriptor) -> Option<String>,
    /// By which physical columns rows must meet in a subtask, for their order to count; of none: all in one. `None`: they need not.
    pub keys: fn(&TableDescriptor) -> Option<Vec<usize>>,
    /// Whether it can replace what is there ([`SinkRequest::overwrites`]).
    pub overwrites: bool,
}

/// The metadata columns that a connector provides.
#[derive(Clone, Copy)]
pub struct MetadataKeys {
    /// The keys of `METADATA FROM`, for messages.
    pub keys: &'static str,
    /// The type of each.
    pub type_of: fn(&str) -> Option<DataType>,
    /// Those that can be written.
    pub written: &'static [&'static str],
}

impl Connector {
    /// One that can do nothing yet.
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
}

impl SinkConnector {
    /// One that takes all changes, in any order.
    pub const fn new(create: TableFactoryFn<SinkRequest, (Arc<dyn Sink<RecordBatch>>, String)>) -> Self {
        Self {
            create,
            writers: None,
            accepts: |_| ChangelogSupport::All,
            earlier_output: |_| None,
            keys: by_primary_key,
            overwrites: false,
        }
    }
}

/// Changes of a row have to meet where the format writes them as changes.
#[doc(hidden)]
pub fn by_primary_key(table: &TableDescriptor) -> Option<Vec<usize>> {
    changes_by_format(&table.options).then(|| table.primary_key.clone())
}

/// For connectors whose rows are updated and deleted if the format is a change log.
pub fn changes_by_format(given: &OptionMap) -> bool {
    given.get("format").or_else(|| given.get("value.format")).is_some_and(|format| is_change_log(format))
}

/// The same for a sink.
pub fn takes_changes_by_format(table: &TableDescriptor) -> ChangelogSupport {
    if changes_by_format(&table.options) { ChangelogSupport::All } else { ChangelogSupport::InsertOnly }
}
