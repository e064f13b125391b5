//! The planner's interface to connectors: validates a table definition's options, and creates its source or
//! sink.

use std::collections::BTreeMap;
use std::sync::Arc;

use streamkeeper_connector_api::catalog::ExternalTable;
use streamkeeper_connector_api::connector::{Connector, Lookup};
use streamkeeper_connector_api::create::{check_projection, options};
use streamkeeper_connector_api::lookup::LookupSource;
use streamkeeper_connector_api::statistics::TableStatistics;
use streamkeeper_connector_api::table::{
    ChangelogSupport, ScanRequest, ScanTable, SinkRequest, SinkTable, TableDescriptor,
};
use streamkeeper_formats::options::TableUsage;
use streamkeeper_formats::warnings::Warnings;
use streamkeeper_types::ConnectorError;
use streamkeeper_types::pushdown::Pushdown;
use streamkeeper_types::schema::DataType;

use crate::full_cache::ReloadingLookupSource;
use crate::registry::{capabilities, cargo_feature, feature_disabled, find, names};
use crate::zookeeper;

/// Reads the columns of a table from its source. Returns `None` if the connector cannot.
///
/// # Errors
/// When an option is missing or invalid, or the source is unavailable or empty.
pub fn infer_schema(table: &TableDescriptor) -> Result<Option<ExternalTable>, ConnectorError> {
    let name = table.options.get("connector").map_or("", String::as_str);
    let inference = find(name).zip(capabilities(name).infer_schema);
    inference.map(|(connector, infer)| infer(table, &options(table, connector))).transpose()
}

/// The data type of a connector's `METADATA FROM` key, or `None` if the key is unknown.
pub fn metadata_type(connector: &str, key: &str) -> Option<DataType> {
    find(connector)?.metadata.and_then(|metadata| (metadata.type_of)(key))
}

/// The keys that [`metadata_type`] knows, for messages. `None` if the connector has no metadata.
pub fn metadata_keys(connector: &str) -> Option<&'static str> {
    find(connector)?.metadata.map(|metadata| metadata.keys)
}

/// Sets the default quorum of a `zookeeper` table that has no quorum. The table does not inherit the
/// process's credentials, because they would give any query access to the cluster's znodes.
pub fn default_to_quorum(options: &mut BTreeMap<String, String>, quorum: &str) {
    if options.get("connector").is_some_and(|connector| connector == zookeeper::CONNECTOR.name) {
        options.entry(zookeeper::QUORUM.to_owned()).or_insert_with(|| quorum.to_owned());
    }
}

/// The names of the connectors that support lookup joins, for error messages.
pub(crate) fn lookup_sources() -> String {
    names(|connector, _| connector.supports_lookups(), |name| format!("'{name}'"))
}

/// Creates the source of a table.
///
/// # Errors
/// When the connector, the format or an option is unknown, missing or malformed, or a file does not exist.
pub fn create_source(table: &TableDescriptor, request: &ScanRequest) -> Result<ScanTable, ConnectorError> {
    find_connector(table, |connector| connector.source.is_some())?.create_source(table, request)
}

/// Like [`create_source`]. A connector that supports `pushdown` applies it in place of the request's filters.
///
/// # Errors
/// As for [`create_source`].
pub fn create_source_with_pushdown(
    table: &TableDescriptor,
    request: &ScanRequest,
    pushdown: &Pushdown,
) -> Result<ScanTable, ConnectorError> {
    let connector = find_connector(table, |connector| connector.source.is_some())?;
    let Some(create) = capabilities(connector.name).pushdown else {
        return connector.create_source(table, request);
    };
    connector.create_source_with(table, request, |options| create(table, request, pushdown, options))
}

/// Estimates the contents of a table from its metadata, or from a small sample. Returns `None` if the table is
/// unbounded, its size is unknown, or it cannot be read. The scan reports a read error later.
pub fn statistics(table: &TableDescriptor) -> Option<TableStatistics> {
    let connector = find(table.options.get("connector")?)?;
    let estimate = capabilities(connector.name).statistics?;

    // Discard warnings about the options, because planning the scan already reports them.
    let options = options(table, connector).with_warnings(Warnings::default());
    estimate(table, &options).unwrap_or_else(|error| {
        tracing::debug!("table `{}` has no statistics: {error}", table.name);
        None
    })
}

/// Reads some consecutive rows of the physical `columns`. Returns `None` if the connector cannot do so cheaply,
/// or the table cannot be read. The scan reports a read error later.
pub fn sample(table: &TableDescriptor, columns: &[usize]) -> Option<arrow::array::RecordBatch> {
    let connector = find(table.options.get("connector")?)?;
    let read = capabilities(connector.name).sample?;

    let options = options(table, connector).with_warnings(Warnings::default());
    read(table, columns, &options).unwrap_or_else(|error| {
        tracing::debug!("table `{}` has no sample: {error}", table.name);
        None
    })
}

/// Creates the lookup source of a table. It holds the current state of the rows that [`create_source`] would
/// emit.
///
/// # Errors
/// As for [`create_source`], and when the connector does not support lookups.
pub fn create_lookup(
    table: &TableDescriptor,
    request: &ScanRequest,
) -> Result<Arc<dyn LookupSource>, ConnectorError> {
    let connector = find_connector(table, Connector::supports_lookups)?;
    check_projection(table, request)?;
    let options = options(table, connector);
    let lookup: Arc<dyn LookupSource> = match connector.lookup {
        Lookup::Follows(lookup) => lookup(table, request, &options)?,
        Lookup::Reads => Arc::new(ReloadingLookupSource::new(connector, table, request)?),
        Lookup::No => {
            return Err(ConnectorError::invalid(format!(
                "Connector '{}' (table `{}`) cannot be used for lookups; {} can",
                connector.name,
                table.name,
                lookup_sources()
            )));
        }
    };
    options.warn_of_ignored(TableUsage::Lookup);
    Ok(lookup)
}

/// Creates the sink of a table.
///
/// # Errors
/// As for [`create_source`], and when the connector does not accept the requested kinds of changes.
pub fn create_sink(table: &TableDescriptor, request: &SinkRequest) -> Result<SinkTable, ConnectorError> {
    find_connector(table, |connector| connector.sink.is_some())?.create_sink(table, request)
}

/// The kinds of changes that a table's sink accepts.
///
/// # Errors
/// When the connector is unknown or cannot be written to.
pub fn sink_accepts(table: &TableDescriptor) -> Result<ChangelogSupport, ConnectorError> {
    Ok((find_connector(table, |connector| connector.sink.is_some())?.required_sink(table)?.accepts)(table))
}

/// A warning for the user if a new job would write to a table that already contains rows.
pub fn earlier_output(table: &TableDescriptor) -> Option<String> {
    (find(table.options.get("connector")?)?.sink?.earlier_output)(table)
}

/// The physical columns by which a sink's input must be partitioned to preserve its order. An empty list
/// sends all rows to one subtask. `None` means that no partitioning is needed.
pub fn sink_keys(table: &TableDescriptor) -> Option<Vec<usize>> {
    (find(table.options.get("connector")?)?.sink?.keys)(table)
}

/// Whether an upsert sink stores a row at a location that depends on a column outside the primary key, as
/// Elasticsearch does with a dynamic index. An update then needs its old row, to delete it from the old
/// location.
pub fn sink_moves_rows(table: &TableDescriptor) -> bool {
    table.options.get("connector").is_some_and(|name| (capabilities(name).moves_rows)(table))
}

/// Finds the connector that a table names. If it is unknown, the error lists those that `is_suitable`
/// accepts.
fn find_connector(
    table: &TableDescriptor,
    is_suitable: fn(&Connector) -> bool,
) -> Result<&'static Connector, ConnectorError> {
    let name = table.options.get("connector").ok_or_else(|| {
        ConnectorError::invalid(format!(
            "Table options of `{}` do not contain an option key 'connector' for discovering a connector. Available \
             connectors are: {}",
            table.name,
            names(|_, _| true, str::to_owned)
        ))
    })?;
    find(name).ok_or_else(|| {
        if let Some(feature) = cargo_feature(name) {
            return feature_disabled(format_args!("connector '{name}' of table `{}`", table.name), feature);
        }
        let hint = streamkeeper_text::did_you_mean(name, crate::registry::all_names().0).unwrap_or_default();
        ConnectorError::invalid(format!(
            "Could not find any connector that matches '{name}'.{hint} Available connectors are: {}. For \
             another one, add Flink's JAR of the connector with ADD JAR",
            names(|connector, _| is_suitable(connector), str::to_owned)
        ))
    })
}
