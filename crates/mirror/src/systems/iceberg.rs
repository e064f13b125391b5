//! Creates and alters target tables in an Iceberg catalog.

use std::path::Path;
use std::sync::Arc;

use streamkeeper_connector_api::catalog::{Change, ColumnChange, ExternalCatalog, ExternalTable};
use streamkeeper_connectors::catalog;
use streamkeeper_types::schema::{DataType, Field, TypeKind};

use super::TargetSystem;
use crate::definition::Options;
use crate::error::{Error, Result};
use crate::expansion::alteration::{Alteration, StoredColumn, column_comment};
use crate::expansion::target::Target;
use crate::schema::Column;

/// A column with its comment.
type CatalogColumn = (Field, Option<String>);

pub(super) struct Iceberg(Arc<dyn ExternalCatalog>);

/// Whether Iceberg changes a column's type in place. `from` is the type as the catalog reports it.
fn is_promotion(from: &TypeKind, to: &TypeKind) -> bool {
    use TypeKind::{Array, BigInt, Decimal, Double, Float, Int, SmallInt, Timestamp, TimestampLtz, TinyInt};
    match (from, to) {
        (Int, TinyInt | SmallInt | BigInt) | (Float, Double) => true,
        (Timestamp(_), Timestamp(_)) | (TimestampLtz(_), TimestampLtz(_)) => true,
        (Decimal { precision, scale }, Decimal { precision: wider, scale: same }) => {
            precision <= wider && scale == same
        }
        (Array(from), Array(to)) => is_promotion(&from.kind, &to.kind),
        _ => from == to,
    }
}

impl Iceberg {
    pub(super) fn open(options: &Options, directory: &Path) -> Result<Self> {
        let mut options = options.clone();
        options.insert("type".to_owned(), "iceberg".to_owned());
        let opened = catalog::open("sink", &options, directory).map_err(Error::invalid)?;
        opened.map(Self).ok_or_else(|| Error::invalid("the sink's catalog stores no tables"))
    }

    fn load(&self, target: &Target<'_>) -> Result<Option<ExternalTable>> {
        self.0.table(&target.id.schema, &target.id.name).map_err(Error::invalid)
    }

    fn declaration(&self, target: &Target<'_>, column: &Column) -> CatalogColumn {
        let data_type =
            DataType { kind: column.column_type.to_sql(), nullable: !target.key.contains(&column.name) };
        (
            Field::new(&column.name, data_type),
            Some(column_comment(target, &self.storage_type(target, column))),
        )
    }

    fn apply(&self, target: &Target<'_>, change: ColumnChange<'_>) -> Result<()> {
        self.0.alter_columns(&target.id.schema, &target.id.name, change).map_err(Error::invalid)
    }
}

impl TargetSystem for Iceberg {
    fn describe(&mut self, target: &Target<'_>) -> Result<Option<Vec<StoredColumn>>> {
        let Some(ExternalTable { columns, primary_key, .. }) = self.load(target)? else { return Ok(None) };
        let stored = |(field, comment): CatalogColumn| StoredColumn {
            is_key: primary_key.contains(&field.name),
            name: field.name,
            comment: comment.unwrap_or_default(),
        };
        Ok(Some(columns.into_iter().map(stored).collect()))
    }

    fn storage_type(&self, _: &Target<'_>, column: &Column) -> String {
        column.column_type.to_sql().to_string()
    }

    fn create(&mut self, target: &Target<'_>) -> Result<()> {
        let database = &target.id.schema;
        if !self.0.has_database(database).map_err(Error::invalid)? {
            self.0
                .change(database, Change::CreateDatabase { comment: None, options: &[] })
                .map_err(Error::invalid)?;
        }

        let table = ExternalTable {
            columns: target.columns.iter().map(|column| self.declaration(target, column)).collect(),
            primary_key: target.key.clone(),
            partition_keys: target.partition_keys.clone(),
            comment: None,
            options: target.properties.clone(),
        };
        self.0
            .change(database, Change::CreateTable { name: &target.id.name, table: &table })
            .map_err(Error::invalid)
    }

    fn alter(&mut self, target: &Target<'_>, alteration: &Alteration) -> Result<()> {
        let before = self.load(target)?.ok_or_else(|| Error::invalid("the table was dropped"))?;
        let position = |name: &str| before.columns.iter().position(|(field, _)| field.name == name);
        let mut after = before.clone();
        match alteration {
            Alteration::Rename { from, to } => return self.apply(target, ColumnChange::Rename { from, to }),
            Alteration::Drop(name) => after.columns.retain(|(field, _)| field.name != *name),
            Alteration::Add(column) => {
                let index = target.column_before(column).and_then(position).map_or(0, |index| index + 1);
                after.columns.insert(index, self.declaration(target, column));
            }
            Alteration::Retype(column) => match position(&column.name) {
                Some(index)
                    if is_promotion(
                        &before.columns[index].0.data_type.kind,
                        &column.column_type.to_sql(),
                    ) =>
                {
                    after.columns[index] = self.declaration(target, column);
                }
                _ => {
                    self.alter(target, &Alteration::Drop(column.name.clone()))?;
                    return self.alter(target, &Alteration::Add(column.clone()));
                }
            },
        }
        self.apply(target, ColumnChange::Redefine { before: &before, after: &after })
    }
}
