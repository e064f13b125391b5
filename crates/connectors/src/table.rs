//! Tables as a planner sees them: from a definition to a source or a sink, with all options checked.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use arrow::array::RecordBatch;
use streamkeeper_dataflow::config::secret;
use streamkeeper_dataflow::operator::OperatorFactory;
use streamkeeper_dataflow::sink::Sink;
use streamkeeper_dataflow::source::Source;

use crate::connector::{Connector, Lookup, SinkConnector, find, names};
use crate::declared::Kind;
use crate::error::ConnectorError;
use crate::filter::Filter;
use crate::lookup::LookupSource;
use crate::options::{Options, Use};
use crate::reloaded::Reloaded;
use crate::schema::{DataType, Field};
use crate::warnings::Warnings;
use crate::zone::Zone;

/// The name of the last column of a changelog: Int8, 0 `+I`, 1 `-U`, 2 `+U`, 3 `-D`.
pub const ROW_KIND_COLUMN: &str = "$row_kind";

/// The name of a column that may stand behind that of row kinds, if only the newest row of each key is told: in which columns the row is as it was
/// before, since the connector does not know the values. A bit for each column, from the lowest of the first byte; NULL: in none. One more byte, a 1,
/// says that the values that are there count if nobody has the row before.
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
    /// Its columns were [inferred](crate::infer): what does not fit them is an error that says so.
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

/// A `METADATA` column.
#[derive(Debug, Clone)]
pub struct MetadataColumn {
    /// The column's name.
    pub name: String,
    /// The connector's name for it (`METADATA FROM`).
    pub key: String,
    /// The column's type.
    pub data_type: DataType,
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
    pub(crate) fn warn_of_emptied(&self, table: &TableDescriptor, options: &Options<'_>) {
        let names: Vec<String> =
            self.unnamed.iter().map(|at| format!("`{}`", table.columns[*at].name)).collect();
        if !names.is_empty() {
            options.warn(format_args!(
                "the INSERT does not name {}, which will be NULL also in rows that are there already: '{}' writes whole rows",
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

/// The type of what a connector knows of a row beside what is in it, by its key in `METADATA FROM`; `None`: it knows no such thing.
pub fn metadata_type(connector: &str, key: &str) -> Option<DataType> {
    find(connector)?.metadata.and_then(|metadata| (metadata.type_of)(key))
}

/// The keys that [`metadata_type`] knows, for messages; `None`: the connector has no metadata.
pub fn metadata_keys(connector: &str) -> Option<&'static str> {
    find(connector)?.metadata.map(|metadata| metadata.keys)
}

/// Whether other people should not see an option of a table of this connector: it is declared so, or its name tells.
pub fn is_secret(connector: &str, option: &str) -> bool {
    let declared =
        find(connector).into_iter().flat_map(|connector| connector.options.iter().copied().flatten());
    secret::is_secret(option)
        || declared.into_iter().any(|known| known.kind == Kind::Secret && known.is(option))
}

/// Whether what is read of a table with these options is updated and deleted: its batches have a row-kind column at their end.
pub fn gives_changes(options: &BTreeMap<String, String>) -> bool {
    options
        .get("connector")
        .and_then(|name| find(name))
        .is_some_and(|connector| (connector.gives_changes)(options))
}

/// Whether these changes are only the newest row of each primary key, and which keys are gone.
pub fn gives_upserts(options: &BTreeMap<String, String>) -> bool {
    options
        .get("connector")
        .and_then(|name| find(name))
        .is_some_and(|connector| (connector.gives_upserts)(options))
}

/// Whether rows can be looked up in such a table, by [`create_lookup`].
pub fn is_lookup_source(connector: &str) -> bool {
    find(connector).is_some_and(|connector| !matches!(connector.lookup, Lookup::No))
}

/// The connectors of [`is_lookup_source`], for messages.
pub fn lookup_sources() -> String {
    names(|connector| !matches!(connector.lookup, Lookup::No), |name| format!("'{name}'"))
}

/// Whether a sink that takes all changes needs the old rows of updates.
pub fn needs_update_before(connector: &str) -> bool {
    find(connector).is_none_or(|connector| connector.needs_update_before)
}

/// A table to write to.
pub struct SinkTable {
    /// Takes batches of the physical columns, and the row kind where asked for.
    pub sink: Arc<dyn Sink<RecordBatch>>,
    /// What takes these batches in its place: see [`SinkConnector::writers`].
    pub writers: Option<OperatorFactory<RecordBatch, RecordBatch>>,
    /// Which changes it takes.
    pub accepts: ChangelogSupport,
    /// For a person: connector and where it writes to.
    pub description: String,
}

/// Which changes a sink takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChangelogSupport {
    /// Only new rows.
    InsertOnly,
    /// New rows, later versions and deletions by key.
    Upsert,
    /// All four kinds.
    All,
}

/// The source of a table.
///
/// # Errors
/// When the connector, the format or an option is unknown, missing or malformed, or a file is not there.
pub fn create_source(table: &TableDescriptor, request: &ScanRequest) -> Result<ScanTable, ConnectorError> {
    let connector = connector(table, |connector| connector.source.is_some())?;
    let name = connector.name;
    let Some(source) = connector.source else {
        return Err(ConnectorError::invalid(format!(
            "Connector '{name}' can only be used as a sink. It cannot be used as a source (table `{}`).",
            table.name
        )));
    };
    check_projection(table, request)?;
    if let Some(column) = table.metadata_columns.first().filter(|_| connector.metadata.is_none()) {
        return Err(ConnectorError::invalid(format!(
            "Invalid metadata key '{}' in column '{}' of table `{}`: connector '{name}' gives no metadata here",
            column.key, column.name, table.name
        )));
    }
    let options = options(table, connector);
    let scan = source(table, request, &options)?;
    options.warn_of_ignored(Use::Scan);
    Ok(scan)
}

/// A table to look up rows in, which are those that [`create_source`] would give, as they are now.
///
/// # Errors
/// As for [`create_source`], and when the connector cannot be looked up in.
pub fn create_lookup(
    table: &TableDescriptor,
    request: &ScanRequest,
) -> Result<Arc<dyn LookupSource>, ConnectorError> {
    let connector = connector(table, |connector| !matches!(connector.lookup, Lookup::No))?;
    check_projection(table, request)?;
    let options = options(table, connector);
    let lookup: Arc<dyn LookupSource> = match connector.lookup {
        Lookup::Follows(lookup) => lookup(table, request, &options)?,
        Lookup::Reads => Arc::new(Reloaded::new(table, request)?),
        Lookup::No => {
            return Err(ConnectorError::invalid(format!(
                "Connector '{}' (table `{}`) cannot be used for lookups; {} can",
                connector.name,
                table.name,
                lookup_sources()
            )));
        }
    };
    options.warn_of_ignored(Use::Lookup);
    Ok(lookup)
}

fn check_projection(table: &TableDescriptor, request: &ScanRequest) -> Result<(), ConnectorError> {
    let width = table.columns.len() + table.metadata_columns.len();
    match request.projection.iter().find(|i| **i >= width) {
        Some(bad) => Err(ConnectorError::invalid(format!("table `{}` has no column {bad}", table.name))),
        None => Ok(()),
    }
}

/// The sink of a table.
///
/// # Errors
/// As for [`create_source`], and when the connector does not take the changes.
pub fn create_sink(table: &TableDescriptor, request: &SinkRequest) -> Result<SinkTable, ConnectorError> {
    let (connector, sink) = sink_of(table)?;
    let accepts = (sink.accepts)(table);
    if request.changelog && accepts == ChangelogSupport::InsertOnly {
        return Err(ConnectorError::invalid(format!(
            "Table sink `{}` doesn't support consuming update and delete changes: connector '{}' takes only new rows",
            table.name, connector.name
        )));
    }
    if request.overwrites && !sink.overwrites {
        return Err(ConnectorError::invalid(format!(
            "INSERT OVERWRITE requires a table that can be overwritten; connector '{}' of table `{}` cannot do that",
            connector.name, table.name
        )));
    }
    let written = connector.metadata.map_or(&[][..], |metadata| metadata.written);
    if let Some(column) = request.metadata.iter().find(|column| !written.contains(&column.key.as_str())) {
        let what = match written {
            [] => "writes no metadata; declare the column METADATA VIRTUAL".to_owned(),
            keys => format!("writes {}; declare others METADATA VIRTUAL", keys.join(", ")),
        };
        return Err(ConnectorError::invalid(format!(
            "Invalid metadata key '{}' in column '{}' of table `{}`: connector '{}' {what}",
            column.key, column.name, table.name, connector.name
        )));
    }
    let options = options(table, connector);
    let writers = sink.writers.map(|writers| writers(table, request, &options)).transpose()?;
    let (sink, description) = (sink.create)(table, request, &options)?;
    options.finish()?;
    options.warn_of_ignored(Use::Sink);
    Ok(SinkTable { sink, writers, accepts, description })
}

/// Which changes the sink of a table takes.
///
/// # Errors
/// When the connector is unknown or cannot be written to.
pub fn sink_accepts(table: &TableDescriptor) -> Result<ChangelogSupport, ConnectorError> {
    Ok((sink_of(table)?.1.accepts)(table))
}

fn sink_of(table: &TableDescriptor) -> Result<(&'static Connector, SinkConnector), ConnectorError> {
    let connector = connector(table, |connector| connector.sink.is_some())?;
    let sink = connector.sink.ok_or_else(|| {
        ConnectorError::invalid(format!(
            "Connector '{}' can only be used as a source. It cannot be used as a sink (table `{}`).",
            connector.name, table.name
        ))
    })?;
    Ok((connector, sink))
}

/// What a person should know before a job that does not go on from an earlier one writes to this table: that there are rows already.
pub fn earlier_output(table: &TableDescriptor) -> Option<String> {
    (find(table.options.get("connector")?)?.sink?.earlier_output)(table)
}

/// By which physical columns rows must meet in a subtask of the sink, for their order to count; of none: all in one. `None`: they need
/// not.
pub fn sink_keys(table: &TableDescriptor) -> Option<Vec<usize>> {
    (find(table.options.get("connector")?)?.sink?.keys)(table)
}

/// A table's options, and which of them there are.
fn options<'a>(table: &'a TableDescriptor, connector: &'static Connector) -> Options<'a> {
    let options = Options::new(&table.name, connector.name, &table.options);
    let options = options.with_warnings(table.warnings.clone()).with_base_dir(&table.base_dir);
    options.declare("", connector.options);
    options
}

/// The connector that a table names. `can`: which ones are told when there is none of that name.
fn connector(
    table: &TableDescriptor,
    can: fn(&Connector) -> bool,
) -> Result<&'static Connector, ConnectorError> {
    let name = table.options.get("connector").ok_or_else(|| {
        ConnectorError::invalid(format!(
            "Table options of `{}` do not contain an option key 'connector' for discovering a connector. Available \
             connectors are: {}",
            table.name,
            names(|_| true, str::to_owned)
        ))
    })?;
    find(name).ok_or_else(|| {
        ConnectorError::invalid(format!(
            "Could not find any connector that matches '{name}'. Available connectors are: {}",
            names(can, str::to_owned)
        ))
    })
}
