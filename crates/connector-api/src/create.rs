//! Validates a request against what a connector supports, then creates its source or sink.

use streamkeeper_formats::options::{Options, TableUsage};
use streamkeeper_types::ConnectorError;

use super::connector::{Connector, SinkConnector};
use super::table::{ChangelogSupport, ScanRequest, ScanTable, SinkRequest, SinkTable, TableDescriptor};

impl Connector {
    /// Creates the source of a table of this connector.
    pub fn create_source(
        &self,
        table: &TableDescriptor,
        request: &ScanRequest,
    ) -> Result<ScanTable, ConnectorError> {
        let name = self.name;
        let Some(source) = self.source else {
            return Err(ConnectorError::invalid(format!(
                "Connector '{name}' can only be used as a sink. It cannot be used as a source (table `{}`).",
                table.name
            )));
        };
        self.create_source_with(table, request, |options| (source.create)(table, request, options))
    }

    /// Like [`Self::create_source`], but uses the given factory function instead of the connector's own.
    pub fn create_source_with(
        &self,
        table: &TableDescriptor,
        request: &ScanRequest,
        create: impl FnOnce(&Options<'_>) -> Result<ScanTable, ConnectorError>,
    ) -> Result<ScanTable, ConnectorError> {
        let name = self.name;
        check_projection(table, request)?;
        if self.metadata.is_none()
            && let Some(column) = table.metadata_columns.first()
        {
            return Err(ConnectorError::invalid(format!(
                "Invalid metadata key '{}' in column '{}' of table `{}`: connector '{name}' provides \
                 no metadata",
                column.key, column.name, table.name
            )));
        }

        let options = options(table, self);
        let scan = create(&options)?;
        options.warn_of_ignored(TableUsage::Scan);
        Ok(scan)
    }

    /// Creates the sink of a table of this connector.
    pub fn create_sink(
        &self,
        table: &TableDescriptor,
        request: &SinkRequest,
    ) -> Result<SinkTable, ConnectorError> {
        let sink = self.required_sink(table)?;
        let accepts = (sink.accepts)(table);
        if request.changelog && accepts == ChangelogSupport::InsertOnly {
            return Err(ConnectorError::invalid(format!(
                "Table sink `{}` doesn't support consuming update and delete changes: connector '{}' \
                 is append-only",
                table.name, self.name
            )));
        }
        if request.overwrites && !sink.overwrites {
            return Err(ConnectorError::invalid(format!(
                "INSERT OVERWRITE requires a table that can be overwritten; connector '{}' of table `{}` cannot do that",
                self.name, table.name
            )));
        }

        let written = self.metadata.map_or(&[][..], |metadata| metadata.written);
        if let Some(column) = request.metadata.iter().find(|column| !written.contains(&column.key.as_str())) {
            let what = match written {
                [] => "writes no metadata; declare the column METADATA VIRTUAL".to_owned(),
                keys => format!("writes {}; declare others METADATA VIRTUAL", keys.join(", ")),
            };
            return Err(ConnectorError::invalid(format!(
                "Invalid metadata key '{}' in column '{}' of table `{}`: connector '{}' {what}",
                column.key, column.name, table.name, self.name
            )));
        }

        let options = options(table, self);
        let writers = sink.writers.map(|writers| writers(table, request, &options)).transpose()?;
        let fencing = sink.fencing;
        let (sink, description) = (sink.create)(table, request, &options)?;
        options.finish()?;
        options.warn_of_ignored(TableUsage::Sink);
        Ok(SinkTable { sink, fencing, writers, accepts, description })
    }

    /// The connector's sink definition, or an error if it is read-only.
    pub fn required_sink(&self, table: &TableDescriptor) -> Result<SinkConnector, ConnectorError> {
        self.sink.ok_or_else(|| {
            ConnectorError::invalid(format!(
                "Connector '{}' can only be used as a source. It cannot be used as a sink (table `{}`).",
                self.name, table.name
            ))
        })
    }
}

/// Rejects a projection that refers to a column index beyond the table's columns.
pub fn check_projection(table: &TableDescriptor, request: &ScanRequest) -> Result<(), ConnectorError> {
    let width = table.columns.len() + table.metadata_columns.len();
    match request.projection.iter().find(|i| **i >= width) {
        Some(bad) => Err(ConnectorError::invalid(format!("table `{}` has no column {bad}", table.name))),
        None => Ok(()),
    }
}

/// Creates the parser for a table's options, with the connector's options declared.
pub fn options<'a>(table: &'a TableDescriptor, connector: &Connector) -> Options<'a> {
    let options = Options::new(&table.name, connector.name, &table.options);
    let options = options.with_warnings(table.warnings.clone()).with_base_dir(&table.base_dir);
    options.declare("", connector.options);
    options
}
