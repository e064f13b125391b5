//! Creates and alters target tables in an Iceberg catalog.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use streamkeeper_connector_api::catalog::{Change, ColumnChange, ExternalCatalog, ExternalTable};
use streamkeeper_connectors::{catalog, iceberg};
use streamkeeper_types::schema::{DataType, Field, TypeKind};

use super::TargetSystem;
use crate::definition::Options;
use crate::error::{Error, Result};
use crate::expansion::alteration::{Alteration, StoredColumn, column_comment};
use crate::expansion::ownership::OWNER_PROPERTY;
use crate::expansion::target::Target;
use crate::schema::{Column, TableId};

/// A column with its comment.
type CatalogColumn = (Field, Option<String>);

pub(super) struct Iceberg {
    catalog: Arc<dyn ExternalCatalog>,
    directory: PathBuf,
    /// The known owners, which save a request for each table.
    owners: BTreeMap<TableId, String>,
}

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
        let catalog = opened.ok_or_else(|| Error::invalid("the sink's catalog stores no tables"))?;
        Ok(Self { catalog, directory: directory.to_owned(), owners: BTreeMap::new() })
    }

    fn load(&self, target: &Target<'_>) -> Result<Option<ExternalTable>> {
        self.catalog.table(&target.id.schema, &target.id.name).map_err(Error::invalid)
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
        self.catalog.alter_columns(&target.id.schema, &target.id.name, change).map_err(Error::invalid)
    }
}

impl TargetSystem for Iceberg {
    fn describe(&mut self, target: &Target<'_>) -> Result<Option<Vec<StoredColumn>>> {
        let Some(ExternalTable { columns, primary_key, mut options, .. }) = self.load(target)? else {
            return Ok(None);
        };
        self.owners.extend(options.remove(OWNER_PROPERTY).map(|owner| (target.id.clone(), owner)));
        let stored = |(field, comment): CatalogColumn| StoredColumn {
            is_key: primary_key.contains(&field.name),
            name: field.name,
            comment: comment.unwrap_or_default(),
        };
        Ok(Some(columns.into_iter().map(stored).collect()))
    }

    fn claimed_by(&mut self, target: &Target<'_>) -> Result<Option<String>> {
        if !self.owners.contains_key(&target.id) {
            self.describe(target)?;
        }
        Ok(self.owners.get(&target.id).cloned())
    }

    fn has_rows(&mut self, target: &Target<'_>) -> Result<bool> {
        let Some(table) = self.load(target)? else { return Ok(false) };
        Ok(iceberg::has_data_files(&table.options, &self.directory, &target.id.schema, &target.id.name)?)
    }

    fn claim(&mut self, target: &mut Target<'_>) -> Result<()> {
        if self.owners.get(&target.id) == Some(&target.owner) {
            return Ok(());
        }
        let set = [(OWNER_PROPERTY.to_owned(), target.owner.clone())];
        let change = Change::AlterOptions { name: &target.id.name, set: &set, reset: &[] };
        self.catalog.change(&target.id.schema, change).map_err(Error::invalid)
    }

    fn storage_type(&self, _: &Target<'_>, column: &Column) -> String {
        column.column_type.to_sql().to_string()
    }

    fn create(&mut self, target: &Target<'_>) -> Result<()> {
        let database = &target.id.schema;
        if !self.catalog.has_database(database).map_err(Error::invalid)? {
            self.catalog
                .change(database, Change::CreateDatabase { comment: None, options: &[] })
                .map_err(Error::invalid)?;
        }

        let mut options = target.properties.clone();
        options.insert(OWNER_PROPERTY.to_owned(), target.owner.clone());
        let table = ExternalTable {
            columns: target.columns.iter().map(|column| self.declaration(target, column)).collect(),
            primary_key: target.key.clone(),
            partition_keys: target.partition_keys.clone(),
            comment: None,
            options,
        };
        self.catalog
            .change(database, Change::CreateTable { name: &target.id.name, table: &table })
            .map_err(Error::invalid)?;
        self.owners.insert(target.id.clone(), target.owner.clone());
        Ok(())
    }

    fn alter(&mut self, target: &Target<'_>, alteration: &Alteration) -> Result<()> {
        let before = self.load(target)?.ok_or_else(|| Error::invalid("the table was dropped"))?;
        let position = |name: &str| before.columns.iter().position(|(field, _)| field.name == name);
        let mut after = before.clone();
        match alteration {
            Alteration::Rename { from, to } => return self.apply(target, ColumnChange::Rename { from, to }),
            Alteration::ReplaceKey(_) => return Err(Error::invalid("an Iceberg table's key cannot change")),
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
