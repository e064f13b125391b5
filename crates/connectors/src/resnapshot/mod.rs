//! Resnapshots and `TRUNCATE TABLE`. In a resnapshot, a job reads its CDC tables from scratch, and replaces
//! the contents of its sinks.
//!
//! - `source`: holds the first barrier back until the snapshot is complete
//! - `stored_keys`: inspects the table that a backfill would replace
//!
//! Invariant: the first barrier follows the whole snapshot. So a job either has no checkpoint, and repeats
//! the resnapshot, or restores one that includes the replacement. No state records its progress.

mod source;
mod stored_keys;

use std::sync::Arc;

use streamkeeper_connector_api::capabilities::Capabilities;
use streamkeeper_connector_api::connector::{Connector, OptionMap, SinkConnector};
use streamkeeper_connector_api::contents::{ContentsSupport, TableContents};
use streamkeeper_connector_api::create::options;
use streamkeeper_connector_api::table::{ScanRequest, ScanTable, SinkRequest, SinkTable, TableDescriptor};
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::source::SourceProgress;
use streamkeeper_types::ConnectorError;

use self::source::ResnapshotSource;
pub use self::stored_keys::{find_rejected_rows, scan_once, scan_stored_keys};
use crate::{registry, table};

/// The names of the connectors that can truncate and replace a table, for error messages.
fn supported_connectors() -> String {
    registry::names(|_, capabilities| capabilities.contents.is_some(), str::to_owned)
}

fn connector_name(options: &OptionMap) -> &str {
    options.get("connector").map_or("", String::as_str)
}

fn capabilities(options: &OptionMap) -> Capabilities {
    registry::capabilities(connector_name(options))
}

fn contents_support(table: &TableDescriptor) -> Option<(&'static Connector, ContentsSupport)> {
    let connector = registry::find(connector_name(&table.options))?;
    Some((connector, capabilities(&table.options).contents?))
}

fn open_contents(table: &TableDescriptor) -> Result<Option<Box<dyn TableContents>>, ConnectorError> {
    let Some((connector, support)) = contents_support(table) else { return Ok(None) };
    let options = options(table, connector);
    (support.open)(table, &options).map(Some)
}

/// Whether this is a CDC table whose source starts with a snapshot.
pub fn takes_snapshot(options: &OptionMap) -> bool {
    (capabilities(options).takes_snapshot)(options)
}

/// Whether a sink's table has contents that a resnapshot must replace.
pub fn stores_rows(options: &OptionMap) -> bool {
    capabilities(options).stores_rows
}

/// Creates the source of a table that [takes a snapshot](takes_snapshot), for a resnapshot.
///
/// # Errors
/// As for [`table::create_source`].
pub fn create_source(table: &TableDescriptor, request: &ScanRequest) -> Result<ScanTable, ConnectorError> {
    let scan = table::create_source(table, request)?;
    let reset_position = capabilities(&table.options).reset_position;
    Ok(ScanTable {
        source: Arc::new(ResnapshotSource {
            inner: scan.source,
            options: table.options.clone(),
            reset_position,
        }),
        ..scan
    })
}

/// Creates a sink that replaces the table's contents. The sink must run with a single subtask. Its `writers`
/// may run in parallel.
///
/// # Errors
/// As for [`table::create_sink`], and when the connector cannot replace rows.
pub fn create_sink(table: &TableDescriptor, request: &SinkRequest) -> Result<SinkTable, ConnectorError> {
    let changelog_support =
        registry::find(connector_name(&table.options)).zip(capabilities(&table.options).changelog_contents);
    let Some((connector, support)) = contents_support(table).or(changelog_support) else {
        return Err(cannot_replace(table));
    };
    let sink = SinkConnector { create: support.replacing_sink, ..connector.required_sink(table)? };
    Connector { sink: Some(sink), ..*connector }.create_sink(table, request)
}

/// The error for a resnapshot into a sink that does not support it.
pub fn cannot_replace(table: &TableDescriptor) -> ConnectorError {
    let connector = connector_name(&table.options);
    let remedy = capabilities(&table.options).resnapshot_remedy;
    let supported = supported_connectors();
    ConnectorError::invalid(format!(
        "--resnapshot cannot replace the contents of `{}` (connector '{connector}'): only {supported} \
         sinks can, and of JARs Paimon's. {remedy}. Then drop the replication slot of a PostgreSQL source with \
         pg_drop_replication_slot, and start the job without --resnapshot and without its state",
        table.name
    ))
}

/// Describes the rows of a source table that can no longer be read, if there are any.
///
/// # Errors
/// When the external system fails.
pub fn find_gap(table: &TableDescriptor, progress: &[SourceProgress]) -> OperatorResult<Option<String>> {
    match registry::find(connector_name(&table.options)).zip(capabilities(&table.options).rereading) {
        Some((connector, rereading)) => (rereading.find_gap)(table, &options(table, connector), progress),
        None => Ok(None),
    }
}

/// Deletes all rows of a table.
///
/// # Errors
/// When the connector does not support truncation, or the external system fails.
pub fn truncate(table: &TableDescriptor) -> Result<(), ConnectorError> {
    let Some(contents) = open_contents(table)? else {
        return Err(ConnectorError::invalid(format!(
            "TRUNCATE TABLE is not supported for `{}` (connector '{}'): only {} tables can be truncated",
            table.name,
            connector_name(&table.options),
            supported_connectors()
        )));
    };
    // Validate the options first, so that a misspelled option cannot cause the wrong rows to be deleted.
    table::create_sink(table, &SinkRequest::default())?;
    contents.truncate().map_err(|error| ConnectorError::invalid(error.to_string()))
}
