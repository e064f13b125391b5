//! Asks the connector of a `CREATE TABLE` without columns for the schema of its source.

use sqlparser::tokenizer::Span;
use streamkeeper_connector_api::delegation::{SchemaRequest, delegate_for};
use streamkeeper_connector_api::table::TableDescriptor;
use streamkeeper_connectors::connections::SlotOwner;
use streamkeeper_connectors::table::infer_schema;
use streamkeeper_sql_parser::parser::CreateTable;
use streamkeeper_sql_planner::catalog::inferred::{has_physical_columns, with_schema};
use streamkeeper_sql_planner::catalog::{CatalogObject, CatalogTable};
use streamkeeper_types::ConnectorError;

use super::Session;
use super::connections::connected;

impl Session {
    /// Returns the statement with the columns of its source, or `None` if it has its own or cannot infer any.
    pub(super) fn with_inferred_schema(
        &self,
        create: &CreateTable,
    ) -> Result<Option<CreateTable>, ConnectorError> {
        let (Some(declared), Ok(path)) =
            (self.options_without_columns(create), self.catalog.path(&create.name))
        else {
            return Ok(None);
        };
        if self.is_confined || (!create.temporary && self.catalog.is_external(&path.catalog)) {
            return Ok(None);
        }

        if self.fixtures.is_some() {
            return Err(ConnectorError::invalid(
                "A test reads no source: declare the table in a SQL file in tests/",
            ));
        }

        // A script that runs again must yield the existing definition, although the source may have changed.
        if self.catalog.is_temporary(&path) == create.temporary
            && let Some(CatalogObject::Table(existing)) = self.catalog.object(&path)
        {
            return Ok(existing.clone().take_inferred().map(|schema| with_schema(create, &declared, schema)));
        }

        let table = TableDescriptor {
            name: path.object,
            options: declared.options.iter().cloned().collect(),
            base_dir: self.base_dir.clone(),
            warnings: self.lookups.lock().warnings.clone(),
            ..TableDescriptor::default()
        };
        if self.jar_connectors().reason(&table.options).is_some() {
            return Ok(None);
        }
        let schema = match delegate_for(&table.options) {
            Some(delegate) => delegate.read_schema(&table.options, SchemaRequest::Infer)?.table,
            None => infer_schema(&table)?,
        };
        Ok(schema.map(|schema| with_schema(create, &declared, schema)))
    }

    /// The statement's options merged with those of its LIKE table and its connection, if neither table has physical columns.
    fn options_without_columns(&self, create: &CreateTable) -> Option<CatalogTable> {
        if has_physical_columns(create) {
            return None;
        }
        let only_options = CreateTable {
            columns: Vec::new(),
            watermark: None,
            primary_key: None,
            distributed_by: None,
            partitioned_by: Vec::new(),
            ..create.clone()
        };
        let table =
            self.catalog.resolve_table(&only_options).ok().filter(|table| table.columns.is_empty())?;
        Some(connected(&self.catalog, &table, &SlotOwner::Query, Span::empty()).ok()?.into_owned())
    }
}
