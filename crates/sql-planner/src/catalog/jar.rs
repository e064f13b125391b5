//! Catalogs from JARs: converts their tables and views, and executes the DDL statements that concern them.
//! Unlike the built-in external catalogs, JAR catalogs can store views, computed columns and watermarks.
//!
//! Invariant: the options that link a table to its catalog are never copied to another table or written back
//! to the catalog.

use sqlparser::ast::{ObjectName, Spanned as _};
use sqlparser::tokenizer::Span;
use streamkeeper_connector_api::jar::{
    CATALOG_OPTION_PREFIX, HostedCatalog, JarChange, NewColumn, NewColumnSource, NewDistribution, NewTable,
    ObjectKind, StoredObject,
};
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::{AlterTable, CreateView, DropKind, Statement, parse_statement};
use streamkeeper_types::schema::Field;

use super::external::CachedExternalCatalog;
use super::show::quoted_expression;
use super::{
    Catalog, CatalogObject, CatalogTable, CatalogView, Column, ColumnSource, CreateOutcome, ExternalChanges,
    ObjectPath, Result,
};

/// A handle to an external catalog whose implementation comes from a JAR.
#[derive(Clone, Copy)]
pub(super) struct JarBacked<'a> {
    pub(super) external: &'a CachedExternalCatalog,
    pub(super) catalog: &'a dyn HostedCatalog,
}

impl JarBacked<'_> {
    /// Loads a table or view. The types of computed columns are missing.
    pub(super) fn load(self, path: &ObjectPath, span: Span) -> Result<Option<CatalogObject>> {
        let load_error = |why: &str| self.external.error(format!("cannot load `{path}`: {why}"), span);
        let stored = self.catalog.object(&path.database, &path.object);
        let Some(stored) = stored.map_err(|error| load_error(&error.to_string()))? else { return Ok(None) };

        // Drop the error's location: it refers to a generated statement, which the user has not written.
        let object = parse_object(path, stored).map_err(|error| load_error(&error.message))?;
        Ok(Some(object))
    }

    fn kind(self, path: &ObjectPath, span: Span) -> Result<Option<ObjectKind>> {
        self.external.with_error_context(self.catalog.kind(&path.database, &path.object), span)
    }

    pub(super) fn change(
        self,
        mode: ExternalChanges,
        database: &str,
        change: JarChange<'_>,
        span: Span,
    ) -> Result<()> {
        self.external.modify(mode, span, || self.catalog.change(database, change))
    }

    /// Creates a table or view.
    pub(super) fn add(
        self,
        mode: ExternalChanges,
        (path, if_not_exists): (&ObjectPath, bool),
        object: &CatalogObject,
        span: Span,
    ) -> Result<CreateOutcome> {
        if mode != ExternalChanges::Skipped
            && let Some(existing) = self.kind(path, span)?
        {
            if if_not_exists {
                return Ok(CreateOutcome::Before);
            }
            let kind = if existing == ObjectKind::View { "view" } else { "table" };
            let message = format!("the {kind} `{path}` already exists; drop it first, or use IF NOT EXISTS");
            return Err(SqlError::catalog(SqlState::DuplicateTable.error(message)).at(span));
        }

        let name = &path.object;
        let change = match object {
            CatalogObject::Table(table) => JarChange::CreateTable { name, table: &new_table(table, span)? },
            CatalogObject::View(view) => JarChange::CreateView {
                name,
                columns: view.schema.as_deref().unwrap_or_default(),
                query: &view.text,
                comment: view.comment.as_deref(),
            },
            CatalogObject::Connection(_) => {
                return Err(self.external.error("connections are not supported", span));
            }
        };
        self.change(mode, &path.database, change, span)?;
        Ok(CreateOutcome::Now)
    }

    /// Drops a table or view. Returns false if there is none of this kind.
    pub(super) fn drop_object(
        self,
        mode: ExternalChanges,
        path: &ObjectPath,
        kind: DropKind,
        span: Span,
    ) -> Result<bool> {
        let kind = if kind == DropKind::View { ObjectKind::View } else { ObjectKind::Table };
        if mode != ExternalChanges::Skipped && self.kind(path, span)? != Some(kind) {
            return Ok(false);
        }
        self.change(mode, &path.database, JarChange::Drop { name: &path.object }, span)?;
        Ok(true)
    }
}

impl Catalog {
    pub(super) fn jar_backed(&self, catalog: &str) -> Option<JarBacked<'_>> {
        self.external(catalog)?.jar_backed()
    }

    /// Whether the catalog comes from a JAR.
    pub fn is_from_jar(&self, catalog: &str) -> bool {
        self.jar_backed(catalog).is_some()
    }

    /// Executes `ALTER TABLE` in a JAR catalog. Returns false if `name` is not a table in such a catalog.
    /// `set_types` derives the types of the computed columns, because the catalog stores them.
    pub fn alter_jar_table(
        &self,
        name: &ObjectName,
        operation: &AlterTable,
        set_types: impl FnOnce(&mut CatalogTable) -> Result<()>,
    ) -> Result<bool> {
        let span = name.span();
        let path = self.path(name)?;
        let Some(jar) = self.jar_backed(&path.catalog) else { return Ok(false) };

        if self.is_temporary(&path) {
            return Ok(false);
        }
        if self.external_changes == ExternalChanges::Skipped {
            return Ok(true);
        }

        let Some(CatalogObject::Table(mut table)) = jar.external.object(&path, span)? else {
            return Ok(false);
        };

        let change = match operation {
            AlterTable::Set(_) | AlterTable::Reset(_) => {
                set_types(&mut table)?;
                super::alter::apply_operation(&mut table, operation, name)?;
                JarChange::AlterOptions { name: &path.object, table: &new_table(&table, span)? }
            }
            AlterTable::RenameTo(new) => {
                JarChange::Rename { name: &path.object, to: &self.renamed_path(&path, new)?.object }
            }
            _ => {
                let why = "ALTER TABLE can change only the options and the name of a table in a catalog from a \
                           JAR: use Flink or the catalog's own client";
                return Err(jar.external.error(why, span));
            }
        };
        jar.change(self.external_changes, &path.database, change, span)?;
        Ok(true)
    }
}

impl CatalogTable {
    /// Removes the options that link a table to its JAR catalog.
    pub fn remove_catalog_options(&mut self) {
        self.options.retain(|(key, _)| !key.starts_with(CATALOG_OPTION_PREFIX));
    }
}

fn parse_object(path: &ObjectPath, stored: StoredObject) -> Result<CatalogObject> {
    match parse_statement(&stored.statement)?.node {
        Statement::CreateTable(create) => {
            let table = CatalogTable { options: stored.options, ..CatalogTable::new(&create)? };
            table.check()?;
            Ok(CatalogObject::Table(table))
        }
        Statement::CreateView(create) => {
            let schema = view_schema(&create, &stored.view_types)?;
            Ok(CatalogObject::View(CatalogView::new(&create, &path.parent(), Some(schema))))
        }
        _ => Err(SqlError::catalog("its definition is not CREATE TABLE or CREATE VIEW")),
    }
}

fn view_schema(create: &CreateView, types: &[String]) -> Result<Vec<Field>> {
    let mut fields = Vec::new();
    for (column, text) in create.columns.iter().zip(types) {
        fields.push(Field::new(
            &column.value,
            streamkeeper_sql_expr::udf::type_of(text).map_err(SqlError::catalog)?,
        ));
    }
    Ok(fields)
}

fn new_table(table: &CatalogTable, span: Span) -> Result<NewTable> {
    let columns = table.columns.iter().map(|column| new_column(column, span)).collect::<Result<Vec<_>>>()?;
    let rowtime = columns.iter().find(|column| table.is_rowtime(&column.field.name));
    let watermark = rowtime
        .zip(table.watermark.as_ref())
        .map(|(rowtime, watermark)| (rowtime.field.clone(), quoted_expression(&watermark.expr)));

    let distribution = table.distribution.as_ref().map(|distribution| NewDistribution {
        algorithm: distribution.algorithm.clone(),
        columns: distribution.columns.iter().map(|column| column.value.clone()).collect(),
        buckets: distribution.buckets,
    });

    let mut table = table.clone();
    table.remove_catalog_options();
    Ok(NewTable {
        columns,
        watermark,
        primary_key: table.primary_key.map(|key| (key.name, key.columns)),
        partition_keys: table.partition_keys.into_iter().map(|key| key.value).collect(),
        distribution,
        options: table.options,
        comment: table.comment,
    })
}

fn new_column(column: &Column, span: Span) -> Result<NewColumn> {
    let Some(data_type) = column.data_type.clone() else {
        let message = format!("the type of the computed column `{}` is not known yet", column.name);
        return Err(SqlError::validation(message, span));
    };
    let source = match &column.source {
        ColumnSource::Physical => NewColumnSource::Physical,
        ColumnSource::Computed(expression) => NewColumnSource::Computed(quoted_expression(expression)),
        ColumnSource::Metadata { key, is_virtual } => {
            NewColumnSource::Metadata { key: key.clone(), is_virtual: *is_virtual }
        }
    };
    Ok(NewColumn { field: Field::new(&column.name, data_type), source, comment: column.comment.clone() })
}
