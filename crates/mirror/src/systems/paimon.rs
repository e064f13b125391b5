//! Creates and alters target tables in a Paimon catalog, which runs from its JAR.

use std::sync::Arc;

use streamkeeper_connector_api::jar::{
    CATALOG_OPTION_PREFIX, HostedCatalog, JarChange, NewColumn, NewColumnSource, NewTable,
};
use streamkeeper_dataflow::OperatorError;
use streamkeeper_flink_connectors::{ColumnChange, ColumnSummary, JarCatalog, JarConnectors};
use streamkeeper_types::schema::{DataType, Field};

use super::TargetSystem;
use crate::definition::Options;
use crate::error::{Error, ErrorKind, Result};
use crate::expansion::alteration::{Alteration, StoredColumn, column_comment};
use crate::expansion::ownership::OWNER_PROPERTY;
use crate::expansion::target::Target;
use crate::schema::Column;

pub(super) struct Paimon {
    options: Options,
    jars: Arc<JarConnectors>,
    /// Opened on first use, because that starts a JVM.
    catalog: Option<JarCatalog>,
}

fn catalog_error(error: OperatorError) -> Error {
    let kind = if error.is_recoverable() { ErrorKind::Unavailable } else { ErrorKind::Invalid };
    Error::new(kind, error)
}

impl Paimon {
    pub(super) fn new(options: &Options, jars: &Arc<JarConnectors>) -> Self {
        Self { options: options.clone(), jars: Arc::clone(jars), catalog: None }
    }

    fn catalog(&mut self) -> Result<&JarCatalog> {
        let catalog = match self.catalog.take() {
            Some(catalog) => catalog,
            None => JarCatalog::open(&self.jars, "sink", self.options.clone()).map_err(|error| {
                catalog_error(error)
                    .context("cannot open the Paimon catalog with the JARs of `--set pipeline.jars=…`")
            })?,
        };
        Ok(self.catalog.insert(catalog))
    }

    fn declaration(&self, target: &Target<'_>, column: &Column) -> NewColumn {
        let data_type =
            DataType { kind: column.column_type.to_sql(), nullable: !target.key.contains(&column.name) };
        NewColumn {
            field: Field::new(&column.name, data_type),
            source: NewColumnSource::Physical,
            comment: Some(column_comment(target, &self.storage_type(target, column))),
        }
    }

    /// The target's definition with these options and its owner.
    fn definition(&self, target: &Target<'_>, mut options: Options) -> NewTable {
        options.insert(OWNER_PROPERTY.to_owned(), target.owner.clone());
        NewTable {
            columns: target.columns.iter().map(|column| self.declaration(target, column)).collect(),
            watermark: None,
            primary_key: Some(("PK".to_owned(), target.key.clone())),
            partition_keys: target.partition_keys.clone(),
            distribution: None,
            options: options.into_iter().collect(),
            comment: None,
        }
    }

    fn stored_options(&mut self, target: &Target<'_>) -> Result<Options> {
        let stored = self.catalog()?.object(&target.id.schema, &target.id.name).map_err(catalog_error)?;
        let options = stored.into_iter().flat_map(|table| table.options);
        Ok(options.filter(|(key, _)| !key.starts_with(CATALOG_OPTION_PREFIX)).collect())
    }
}

impl TargetSystem for Paimon {
    fn describe(&mut self, target: &Target<'_>) -> Result<Option<Vec<StoredColumn>>> {
        let columns = self.catalog()?.columns(&target.id.schema, &target.id.name).map_err(catalog_error)?;
        let stored = |ColumnSummary { name, comment, is_key }| StoredColumn { name, comment, is_key };
        Ok(columns.map(|columns| columns.into_iter().map(stored).collect()))
    }

    fn claimed_by(&mut self, target: &Target<'_>) -> Result<Option<String>> {
        Ok(self.stored_options(target)?.remove(OWNER_PROPERTY))
    }

    fn claim(&mut self, target: &mut Target<'_>) -> Result<()> {
        let options = self.stored_options(target)?;
        if options.get(OWNER_PROPERTY) == Some(&target.owner) {
            return Ok(());
        }
        let change =
            JarChange::AlterOptions { name: &target.id.name, table: &self.definition(target, options) };
        self.catalog()?.change(&target.id.schema, change).map_err(catalog_error)
    }

    fn storage_type(&self, _: &Target<'_>, column: &Column) -> String {
        column.column_type.to_sql().to_string()
    }

    fn create(&mut self, target: &Target<'_>) -> Result<()> {
        let table = self.definition(target, target.properties.clone());
        let catalog = self.catalog()?;
        let database = &target.id.schema;
        if !catalog.has_database(database).map_err(catalog_error)? {
            catalog
                .change(database, JarChange::CreateDatabase { comment: None, options: &[] })
                .map_err(catalog_error)?;
        }
        catalog
            .change(database, JarChange::CreateTable { name: &target.id.name, table: &table })
            .map_err(catalog_error)
    }

    fn alter(&mut self, target: &Target<'_>, alteration: &Alteration) -> Result<()> {
        let change = match alteration {
            Alteration::Add(column) => ColumnChange::Add {
                column: self.declaration(target, column),
                after: target.column_before(column),
            },
            Alteration::Retype(column) => ColumnChange::Retype(self.declaration(target, column)),
            Alteration::Rename { from, to } => ColumnChange::Rename { from, to },
            Alteration::ReplaceKey(_) => return Err(Error::invalid("a Paimon table's key cannot change")),
            Alteration::Drop(name) => ColumnChange::Drop(name),
        };
        self.catalog()?.alter_column(&target.id.schema, &target.id.name, &change).map_err(catalog_error)
    }
}
