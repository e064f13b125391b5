//! External catalogs: exposes their tables to a session, and forwards DDL statements to them.
//!
//! Invariant: within one statement, each table keeps the definition that it had when it was first read.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use sqlparser::ast::{Ident, ObjectName, Spanned};
use sqlparser::tokenizer::Span;
use streamkeeper_connectors::catalog::{
    Change, ColumnChange, ExternalCatalog, ExternalTable, ProcedureArguments, ProcedureResult,
};
use streamkeeper_dataflow::sql_state::SqlState;
use streamkeeper_types::ConnectorError;
use streamkeeper_types::schema::Field;

use super::{
    Catalog, CatalogObject, CatalogTable, Column, ColumnSource, CreateOutcome, ObjectPath, Result, UniqueKey,
};
use crate::error::SqlError;
use crate::parser::AlterTable;

/// How a session handles DDL statements that modify an external catalog.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ExternalChanges {
    /// The change is applied immediately, as in Flink.
    #[default]
    Made,
    /// The statement fails, because the caller is only planning and must have no side effects.
    Refused,
    /// The change is skipped. It was applied earlier, and the statement is replayed only to rebuild the
    /// session.
    Skipped,
}

type TableCache = BTreeMap<ObjectPath, Option<CatalogTable>>;

/// An external catalog, with the tables that the current statement has read from it.
#[derive(Clone)]
pub(super) struct CachedExternalCatalog {
    name: String,
    catalog: Arc<dyn ExternalCatalog>,
    /// The tables that the current statement has looked up.
    table_cache: Arc<Mutex<TableCache>>,
}

impl fmt::Debug for CachedExternalCatalog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("External").field(&self.name).finish()
    }
}

impl PartialEq for CachedExternalCatalog {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.catalog, &other.catalog)
    }
}

impl CachedExternalCatalog {
    pub(super) fn new(name: &str, catalog: Arc<dyn ExternalCatalog>) -> Self {
        Self { name: name.to_owned(), catalog, table_cache: Arc::default() }
    }

    fn table_cache(&self) -> MutexGuard<'_, TableCache> {
        self.table_cache.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends a request to the external catalog, and adds the catalog's name to any error.
    pub(super) fn request<T>(
        &self,
        span: Span,
        send: impl FnOnce(&dyn ExternalCatalog) -> std::result::Result<T, ConnectorError>,
    ) -> Result<T> {
        send(&*self.catalog).map_err(|error| self.error(error, span))
    }

    fn error(&self, why: impl fmt::Display, span: Span) -> SqlError {
        SqlError::catalog(format!("catalog `{}`: {why}", self.name)).at(span)
    }

    pub(super) fn table(&self, path: &ObjectPath, span: Span) -> Result<Option<CatalogTable>> {
        if let Some(cached) = self.table_cache().get(path) {
            return Ok(cached.clone());
        }
        let table =
            self.request(span, |catalog| catalog.table(&path.database, &path.object))?.map(from_external);
        self.table_cache().insert(path.clone(), table.clone());
        Ok(table)
    }

    /// Whether the table exists, even if it cannot be loaded.
    fn has_table(&self, path: &ObjectPath, span: Span) -> Result<bool> {
        self.table(path, span).map(|table| table.is_some()).or_else(|_| {
            Ok(self.request(span, |catalog| catalog.tables(&path.database))?.contains(&path.object))
        })
    }

    pub(super) fn change(
        &self,
        mode: ExternalChanges,
        database: &str,
        change: Change<'_>,
        span: Span,
    ) -> Result<()> {
        self.modify(mode, span, |catalog| catalog.change(database, change))
    }

    fn modify(
        &self,
        mode: ExternalChanges,
        span: Span,
        apply: impl FnOnce(&dyn ExternalCatalog) -> std::result::Result<(), ConnectorError>,
    ) -> Result<()> {
        self.table_cache().clear();
        match mode {
            ExternalChanges::Made => self.request(span, apply),
            ExternalChanges::Skipped => Ok(()),
            ExternalChanges::Refused => Err(self.error(
                "this statement would modify the catalog immediately, but the script is only being \
                 planned: execute the statement with `streamkeeper sql`",
                span,
            )),
        }
    }

    pub(super) fn add(
        &self,
        mode: ExternalChanges,
        (path, if_not_exists): (&ObjectPath, bool),
        object: &CatalogObject,
        span: Span,
    ) -> Result<CreateOutcome> {
        let CatalogObject::Table(table) = object else {
            return Err(self.error("views are not supported: use CREATE TEMPORARY VIEW", span));
        };
        if mode != ExternalChanges::Skipped && self.has_table(path, span)? {
            let message = SqlState::DuplicateTable
                .tag(format!("the table `{path}` already exists; drop it first, or use IF NOT EXISTS"));
            return if if_not_exists {
                Ok(CreateOutcome::Before)
            } else {
                Err(SqlError::catalog(message).at(span))
            };
        }

        let table = to_external(table).ok_or_else(|| {
            let why = "watermarks, buckets, computed columns and metadata columns cannot be stored: create the \
             table without them, and add them with CREATE TEMPORARY TABLE … (…) LIKE that table";
            self.error(why, span)
        })?;
        self.change(mode, &path.database, Change::CreateTable { name: &path.object, table: &table }, span)?;
        Ok(CreateOutcome::Now)
    }

    /// Drops a table. Returns false if it does not exist.
    pub(super) fn drop_table(&self, mode: ExternalChanges, path: &ObjectPath, span: Span) -> Result<bool> {
        if mode != ExternalChanges::Skipped && !self.has_table(path, span)? {
            return Ok(false);
        }
        self.change(mode, &path.database, Change::DropTable { name: &path.object }, span).map(|()| true)
    }

    /// Alters a table. Returns false if it does not exist.
    pub(super) fn alter_table(
        &self,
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
            self.modify(mode, span, |catalog| catalog.alter_columns(&path.database, name, change))
        };
        let unsupported = || {
            let why = "ALTER TABLE can change only options and physical columns: use another tool for the \
                       table's name, key and partitions";
            self.error(why, span)
        };
        match operation {
            AlterTable::Set(set) => alter_options(set, &[])?,
            AlterTable::Reset(reset) => alter_options(&[], reset)?,
            AlterTable::RenameColumn { from, to } => {
                alter_columns(ColumnChange::Rename { from: &from.value, to: &to.value })?
            }
            AlterTable::Add(_) | AlterTable::Modify(_) | AlterTable::DropColumns(_) => {
                let Some(mut table) = self.table(path, span)? else { return Ok(false) };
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

impl Catalog {
    /// Sets how later statements that modify an external catalog are handled.
    pub fn set_external_changes(&mut self, changes: ExternalChanges) {
        self.external_changes = changes;
    }

    /// How statements that modify external systems are handled.
    #[doc(hidden)]
    pub fn external_changes(&self) -> ExternalChanges {
        self.external_changes
    }

    /// The procedures in a namespace of a catalog, each with the names of its parameters.
    #[doc(hidden)]
    pub fn procedures(
        &self,
        catalog: &str,
        namespace: &str,
    ) -> &'static [(&'static str, &'static [&'static str])] {
        self.external(catalog).map_or(&[], |external| external.catalog.procedures(namespace))
    }

    /// Runs one of the [procedures](Self::procedures).
    #[doc(hidden)]
    pub fn call(
        &self,
        path: &ObjectPath,
        arguments: ProcedureArguments,
        span: Span,
    ) -> Result<ProcedureResult> {
        let mut result = ProcedureResult::new();
        if let Some(external) = self.external(&path.catalog) {
            external.modify(self.external_changes, span, |catalog| {
                let is_current = self.current.catalog == path.catalog;
                let database = if is_current { &self.current.database } else { catalog.default_database() };
                result = catalog.call(&path.object, arguments, database)?;
                Ok(())
            })?;
        }
        Ok(result)
    }

    pub(super) fn external(&self, catalog: &str) -> Option<&CachedExternalCatalog> {
        self.catalogs.get(catalog)?.external.as_ref()
    }

    /// Whether the catalog is stored in an external system.
    #[doc(hidden)]
    pub fn is_external(&self, catalog: &str) -> bool {
        self.external(catalog).is_some()
    }

    /// Clears the cached external tables, so that the next statement reloads them.
    #[doc(hidden)]
    pub fn forget_seen(&self) {
        self.catalogs
            .values()
            .filter_map(|entry| entry.external.as_ref())
            .for_each(|external| external.table_cache().clear());
    }
}

fn from_external(table: ExternalTable) -> CatalogTable {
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
