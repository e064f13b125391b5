//! External catalogs: exposes their tables to a session, and forwards DDL statements to them.
//!
//! Invariant: within one statement, each table keeps the definition that it had when it was first read.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;
use sqlparser::tokenizer::Span;
use streamkeeper_connector_api::catalog::{Change, ExternalCatalog, ProcedureArguments, ProcedureResult};
use streamkeeper_connector_api::jar::{HostedCatalog, JarChange};
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::DropKind;
use streamkeeper_types::ConnectorError;

use super::built_in::{BuiltIn, from_external};
use super::jar::JarBacked;
use super::{Catalog, CatalogObject, CreateOutcome, Database, ObjectPath, Result};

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

type TableCache = BTreeMap<ObjectPath, Option<CatalogObject>>;

/// A table cache that several catalogs share. Its content does not affect equality.
#[derive(Debug, Clone, Default)]
pub(super) struct SharedTableCache(Arc<Mutex<TableCache>>);

impl PartialEq for SharedTableCache {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

/// The implementation of an external catalog.
#[derive(Clone)]
pub enum Backend {
    BuiltIn(Arc<dyn ExternalCatalog>),
    Jar(Arc<dyn HostedCatalog>),
}

/// An external catalog, with the tables that the current statement has read from it.
#[derive(Clone)]
pub(super) struct CachedExternalCatalog {
    name: String,
    backend: Backend,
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
        Arc::ptr_eq(&self.table_cache, &other.table_cache)
    }
}

impl CachedExternalCatalog {
    pub(super) fn new(name: &str, backend: Backend) -> Self {
        Self { name: name.to_owned(), backend, table_cache: Arc::default() }
    }

    pub(super) fn with_cache(name: &str, backend: Backend, cache: &SharedTableCache) -> Self {
        Self { name: name.to_owned(), backend, table_cache: cache.0.clone() }
    }

    pub(super) fn built_in(&self) -> Option<BuiltIn<'_>> {
        match &self.backend {
            Backend::BuiltIn(catalog) => Some(BuiltIn { external: self, catalog: &**catalog }),
            Backend::Jar(_) => None,
        }
    }

    pub(super) fn jar_backed(&self) -> Option<JarBacked<'_>> {
        match &self.backend {
            Backend::BuiltIn(_) => None,
            Backend::Jar(catalog) => Some(JarBacked { external: self, catalog: &**catalog }),
        }
    }

    /// Adds the catalog's name to the error of a request.
    pub(super) fn with_error_context<T>(
        &self,
        result: std::result::Result<T, impl fmt::Display>,
        span: Span,
    ) -> Result<T> {
        result.map_err(|error| self.error(error, span))
    }

    pub(super) fn error(&self, why: impl fmt::Display, span: Span) -> SqlError {
        SqlError::catalog(format!("catalog `{}`: {why}", self.name)).at(span)
    }

    pub(super) fn default_database(&self) -> &str {
        match &self.backend {
            Backend::BuiltIn(catalog) => catalog.default_database(),
            Backend::Jar(catalog) => catalog.default_database(),
        }
    }

    pub(super) fn databases(&self, span: Span) -> Result<Vec<String>> {
        match &self.backend {
            Backend::BuiltIn(catalog) => self.with_error_context(catalog.databases(), span),
            Backend::Jar(catalog) => self.with_error_context(catalog.databases(), span),
        }
    }

    pub(super) fn has_database(&self, database: &str, span: Span) -> Result<bool> {
        match &self.backend {
            Backend::BuiltIn(catalog) => self.with_error_context(catalog.has_database(database), span),
            Backend::Jar(catalog) => self.with_error_context(catalog.has_database(database), span),
        }
    }

    pub(super) fn tables(&self, database: &str, span: Span) -> Result<Vec<String>> {
        match &self.backend {
            Backend::BuiltIn(catalog) => self.with_error_context(catalog.tables(database), span),
            Backend::Jar(catalog) => self.with_error_context(catalog.tables(database), span),
        }
    }

    pub(super) fn views(&self, database: &str, span: Span) -> Result<Vec<String>> {
        match &self.backend {
            Backend::BuiltIn(_) => Ok(Vec::new()),
            Backend::Jar(catalog) => self.with_error_context(catalog.views(database), span),
        }
    }

    /// Looks up a table or view.
    pub(super) fn object(&self, path: &ObjectPath, span: Span) -> Result<Option<CatalogObject>> {
        if let Some(cached) = self.table_cache.lock().get(path) {
            return Ok(cached.clone());
        }

        let object = match &self.backend {
            Backend::BuiltIn(catalog) => {
                let table = self.with_error_context(catalog.table(&path.database, &path.object), span)?;
                table.map(from_external).map(CatalogObject::Table)
            }
            Backend::Jar(catalog) => JarBacked { external: self, catalog: &**catalog }.load(path, span)?,
        };
        self.table_cache.lock().insert(path.clone(), object.clone());
        Ok(object)
    }

    pub(super) fn create_database(
        &self,
        mode: ExternalChanges,
        name: &str,
        database: &Database,
        span: Span,
    ) -> Result<()> {
        let comment = database.comment.as_deref();
        let options = &database.options;
        match &self.backend {
            Backend::BuiltIn(catalog) => {
                self.modify(mode, span, || catalog.change(name, Change::CreateDatabase { comment, options }))
            }
            Backend::Jar(catalog) => self
                .modify(mode, span, || catalog.change(name, JarChange::CreateDatabase { comment, options })),
        }
    }

    pub(super) fn drop_database(
        &self,
        mode: ExternalChanges,
        name: &str,
        cascade: bool,
        span: Span,
    ) -> Result<()> {
        match &self.backend {
            Backend::BuiltIn(catalog) => {
                self.modify(mode, span, || catalog.change(name, Change::DropDatabase))
            }
            Backend::Jar(catalog) => {
                self.modify(mode, span, || catalog.change(name, JarChange::DropDatabase { cascade }))
            }
        }
    }

    /// Creates a table or view. `target` holds its path and the `IF NOT EXISTS` flag.
    pub(super) fn add(
        &self,
        mode: ExternalChanges,
        target: (&ObjectPath, bool),
        object: &CatalogObject,
        span: Span,
    ) -> Result<CreateOutcome> {
        match &self.backend {
            Backend::BuiltIn(catalog) => {
                BuiltIn { external: self, catalog: &**catalog }.add(mode, target, object, span)
            }
            Backend::Jar(catalog) => {
                JarBacked { external: self, catalog: &**catalog }.add(mode, target, object, span)
            }
        }
    }

    /// Drops a table or view. Returns false if there is none of this kind.
    pub(super) fn drop_object(
        &self,
        mode: ExternalChanges,
        path: &ObjectPath,
        kind: DropKind,
        span: Span,
    ) -> Result<bool> {
        match &self.backend {
            Backend::BuiltIn(_) if kind != DropKind::Table => Ok(false),
            Backend::BuiltIn(catalog) => {
                BuiltIn { external: self, catalog: &**catalog }.drop_table(mode, path, span)
            }
            Backend::Jar(catalog) => {
                JarBacked { external: self, catalog: &**catalog }.drop_object(mode, path, kind, span)
            }
        }
    }

    /// Clears the table cache and runs `apply`, unless `mode` skips or rejects the change.
    pub(super) fn modify<E: fmt::Display>(
        &self,
        mode: ExternalChanges,
        span: Span,
        apply: impl FnOnce() -> std::result::Result<(), E>,
    ) -> Result<()> {
        self.table_cache.lock().clear();
        match mode {
            ExternalChanges::Made => self.with_error_context(apply(), span),
            ExternalChanges::Skipped => Ok(()),
            ExternalChanges::Refused => Err(self.error(
                "this statement would modify the catalog immediately, but the script is only being \
                 planned: execute the statement separately, with `streamkeeper sql` or in the web UI",
                span,
            )),
        }
    }
}

impl Catalog {
    /// Sets how later statements that modify an external catalog are handled.
    pub fn set_external_changes(&mut self, changes: ExternalChanges) {
        self.external_changes = changes;
    }

    /// How statements that modify external systems are handled.
    pub fn external_changes(&self) -> ExternalChanges {
        self.external_changes
    }

    /// The procedures in a namespace of a catalog, each with the names of its parameters.
    pub fn procedures(
        &self,
        catalog: &str,
        namespace: &str,
    ) -> &'static [(&'static str, &'static [&'static str])] {
        self.built_in(catalog).map_or(&[], |built_in| built_in.catalog.procedures(namespace))
    }

    /// Runs one of the [procedures](Self::procedures).
    pub fn call(
        &self,
        path: &ObjectPath,
        arguments: ProcedureArguments,
        span: Span,
    ) -> Result<ProcedureResult> {
        let mut result = ProcedureResult::new();
        if let Some(BuiltIn { external, catalog }) = self.built_in(&path.catalog) {
            external.modify::<ConnectorError>(self.external_changes, span, || {
                let is_current = self.current.catalog == path.catalog;
                let database = if is_current { &self.current.database } else { catalog.default_database() };
                result = catalog.call(&path.object, arguments, database)?;
                Ok(())
            })?;
        }
        Ok(result)
    }

    pub(super) fn external(&self, catalog: &str) -> Option<&CachedExternalCatalog> {
        self.find_entry(catalog)?.external.as_ref()
    }

    pub(super) fn built_in(&self, catalog: &str) -> Option<BuiltIn<'_>> {
        self.external(catalog)?.built_in()
    }

    /// Whether the catalog is stored in an external system.
    pub fn is_external(&self, catalog: &str) -> bool {
        self.external(catalog).is_some()
    }

    /// Clears the cached external tables, so that the next statement reloads them.
    pub fn forget_seen(&self) {
        self.connection_tables.0.lock().clear();
        self.catalogs
            .values()
            .filter_map(|entry| entry.external.as_ref())
            .for_each(|external| external.table_cache.lock().clear());
    }
}
