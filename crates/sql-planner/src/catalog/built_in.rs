//! Converts the tables of the built-in external catalogs, and executes DDL statements on them. These catalogs
//! store only physical columns, keys and options.

use sqlparser::ast::{Ident, ObjectName, Spanned};
use sqlparser::tokenizer::Span;
use streamkeeper_connector_api::catalog::{Change, ColumnChange, ExternalCatalog, ExternalTable};
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::AlterTable;
use streamkeeper_types::ConnectorError;
use streamkeeper_types::schema::Field;

use super::external::CachedExternalCatalog;
use super::{
    CatalogObject, CatalogTable, Column, ColumnSource, CreateOutcome, ExternalChanges, ObjectPath, Result,
    UniqueKey,
};

/// A handle to an external catalog whose implementation is built in, and does not come from a JAR.
#[derive(Clone, Copy)]
pub(super) struct BuiltIn<'a> {
    pub(super) external: &'a CachedExternalCatalog,
    pub(super) catalog: &'a dyn ExternalCatalog,
}

impl BuiltIn<'_> {
    /// Whether the table exists, even if it cannot be loaded.
    fn has_table(self, path: &ObjectPath, span: Span) -> Result<bool> {
        match self.external.object(path, span) {
            Ok(table) => Ok(table.is_some()),
            Err(_) => Ok(self.external.tables(&path.database, span)?.contains(&path.object)),
        }
    }

    fn change(self, mode: ExternalChanges, database: &str, change: Change<'_>, span: Span) -> Result<()> {
        let mut state = None;
        let changed = self.external.modify(mode, span, || {
            self.catalog.change(database, change).inspect_err(|error| {
                state = matches!(error, ConnectorError::TableExists(_)).then_some(SqlState::DuplicateTable);
            })
        });
        changed.map_err(|error| SqlError { state, ..error })
    }

    pub(super) fn add(
        self,
        mode: ExternalChanges,
        (path, if_not_exists): (&ObjectPath, bool),
        object: &CatalogObject,
        span: Span,
    ) -> Result<CreateOutcome> {
        let CatalogObject::Table(table) = object else {
            return Err(self.external.error("views are not supported: use CREATE TEMPORARY VIEW", span));
        };
        if mode != ExternalChanges::Skipped && self.has_table(path, span)? {
            let message = SqlState::DuplicateTable
                .error(format!("the table `{path}` already exists; drop it first, or use IF NOT EXISTS"));
            return if if_not_exists {
                Ok(CreateOutcome::Before)
            } else {
                Err(SqlError::catalog(message).at(span))
            };
        }

        let table = to_external(table).ok_or_else(|| {
            let why = "watermarks, buckets, computed columns and metadata columns cannot be stored: create the \
             table without them, and add them with CREATE TEMPORARY TABLE … (…) LIKE that table";
            self.external.error(why, span)
        })?;
        self.change(mode, &path.database, Change::CreateTable { name: &path.object, table: &table }, span)?;
        Ok(CreateOutcome::Now)
    }

    /// Drops a table. Returns false if it does not exist.
    pub(super) fn drop_table(self, mode: ExternalChanges, path: &ObjectPath, span: Span) -> Result<bool> {
        if mode != ExternalChanges::Skipped && !self.has_table(path, span)? {
            return Ok(false);
        }
        self.change(mode, &path.database, Change::DropTable { name: &path.object }, span).map(|()| true)
    }

    /// Alters a table. Returns false if it does not exist.
    pub(super) fn alter_table(
        self,
        mode: ExternalChanges,
        path: &ObjectPath,
        operation: &AlterTable,
        written_name: &ObjectName,
    ) -> Result<bool> {
        let span = written_name.span();
        if mode == ExternalChanges::Skipped {
            return Ok(true);
        }
        if !self.has_table(path, span)? {
            return Ok(false);
        }

        let name = &path.object;
        let alter_options =
            |set, reset| self.change(mode, &path.database, Change::AlterOptions { name, set, reset }, span);
        let alter_columns = |change: ColumnChange<'_>| {
            self.external.modify(mode, span, || self.catalog.alter_columns(&path.database, name, change))
        };
        let unsupported = || {
            let why = "ALTER TABLE can change only options and physical columns: use another tool for the \
                       table's name, key and partitions";
            self.external.error(why, span)
        };
        match operation {
            AlterTable::Set(set) => alter_options(set, &[])?,
            AlterTable::Reset(reset) => alter_options(&[], reset)?,
            AlterTable::RenameColumn { from, to } => {
                alter_columns(ColumnChange::Rename { from: &from.value, to: &to.value })?
            }
            AlterTable::Add(_) | AlterTable::Modify(_) | AlterTable::DropColumns(_) => {
                let Some(CatalogObject::Table(mut table)) = self.external.object(path, span)? else {
                    return Ok(false);
                };
                let before = to_external(&table).ok_or_else(unsupported)?;
                super::alter::apply_operation(&mut table, operation, written_name)?;

                let after = to_external(&table).filter(|after| after.primary_key == before.primary_key);
                let mut after = after.ok_or_else(unsupported)?;
                for (field, _) in &mut after.columns {
                    field.data_type.nullable &= !before.primary_key.contains(&field.name);
                }
                alter_columns(ColumnChange::Redefine { before: &before, after: &after })?;
            }
            _ => return Err(unsupported()),
        }
        Ok(true)
    }
}

pub(super) fn from_external(table: ExternalTable) -> CatalogTable {
    let key = table.primary_key;
    let column = |(Field { name, data_type }, comment): (Field, _)| {
        let data_type = if key.contains(&name) { data_type.not_null() } else { data_type };
        Column { name, data_type: Some(data_type), source: ColumnSource::Physical, comment }
    };
    CatalogTable {
        columns: table.columns.into_iter().map(column).collect(),
        primary_key: (!key.is_empty())
            .then(|| UniqueKey { name: format!("PK_{}", key.join("_")), columns: key }),
        partition_keys: table.partition_keys.into_iter().map(Ident::new).collect(),
        options: table.options.into_iter().collect(),
        comment: table.comment,
        ..CatalogTable::default()
    }
}

/// Converts a table for an external catalog. Returns `None` if it has a watermark, a distribution or
/// non-physical columns, which cannot be stored there.
fn to_external(table: &CatalogTable) -> Option<ExternalTable> {
    let column = |column: &Column| {
        if column.source != ColumnSource::Physical {
            return None;
        }
        let data_type = column.data_type.clone()?;
        Some((Field::new(&column.name, data_type), column.comment.clone()))
    };
    let external = ExternalTable {
        columns: table.columns.iter().map(column).collect::<Option<_>>()?,
        primary_key: table.primary_key.iter().flat_map(|key| key.columns.clone()).collect(),
        partition_keys: table.partition_keys.iter().map(|key| key.value.clone()).collect(),
        comment: table.comment.clone(),
        options: table.options.iter().cloned().collect(),
    };
    (table.watermark.is_none() && table.distribution.is_none()).then_some(external)
}
