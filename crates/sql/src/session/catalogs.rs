//! Executes the catalog statements that need the session's JARs or the binder. A catalog may come from a JAR,
//! and only the binder can derive the types of the computed columns that such a catalog stores.

use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;
use sqlparser::ast::{Ident, ObjectName, Spanned};
use streamkeeper_connector_api::connector::OptionMap;
use streamkeeper_connectors::catalog;
use streamkeeper_connectors::secrets::check_references;
use streamkeeper_flink_connectors::{JarCatalog, JarConnectors};
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::{AlterCatalog, AlterTable, CreateView};
use streamkeeper_sql_planner::binder::Binder;
use streamkeeper_sql_planner::catalog::{Backend, CatalogObject, CatalogTable};
use streamkeeper_types::ConnectorError;

use super::resolver::CatalogResolver;
use super::tables;
use super::{Result, Session, StatementResult, show};
use crate::config;

/// The locations of a new catalog's implementation and files.
struct CatalogSources {
    /// The directory against which a built-in catalog resolves relative paths.
    base_dir: PathBuf,
    jars: Arc<JarConnectors>,
    /// The types for which a JAR replaces the built-in catalog (`java.catalogs`).
    forced_types: Vec<String>,
}

impl CatalogSources {
    /// Opens an external catalog. Returns `None` for an in-memory one.
    fn open(&self, name: &str, options: &OptionMap) -> std::result::Result<Option<Backend>, ConnectorError> {
        let is_forced = options.get("type").is_some_and(|kind| self.forced_types.contains(kind));
        let is_jar = is_forced || self.jars.provides_catalog(options);
        check_references(options, is_jar)?;
        if is_jar {
            let opened = JarCatalog::open(&self.jars, name, options.clone())
                .map_err(|error| self.jars.catalog_error(options, error.to_string()))?;
            return Ok(Some(Backend::Jar(Arc::new(opened))));
        }

        Ok(catalog::open(name, options, &self.base_dir)?.map(Backend::BuiltIn))
    }
}

impl Session {
    fn catalog_sources(&self) -> CatalogSources {
        CatalogSources {
            base_dir: self.base_dir.clone(),
            jars: self.jar_connectors(),
            forced_types: config::jar_catalog_types(&self.config),
        }
    }

    pub(super) fn create_catalog(
        &mut self,
        name: (&Ident, bool),
        comment: Option<&String>,
        options: &[(String, String)],
    ) -> Result<()> {
        let sources = self.catalog_sources();
        self.catalog.create_catalog(name, comment, options, &|name, options| sources.open(name, options))
    }

    pub(super) fn alter_catalog(&mut self, name: &Ident, operation: &AlterCatalog) -> Result<()> {
        let sources = self.catalog_sources();
        self.catalog.alter_catalog(name, operation, &|name, options| sources.open(name, options))
    }

    pub(super) fn alter_table(
        &mut self,
        name: &ObjectName,
        if_exists: bool,
        operation: &AlterTable,
    ) -> Result<()> {
        if self.catalog.alter_jar_table(name, operation, |table| self.set_stored_types(table))? {
            return Ok(());
        }
        self.catalog.alter_table(name, if_exists, operation)
    }

    /// Executes `DESCRIBE` for a table or view.
    pub(super) fn describe_object(&self, name: &ObjectName) -> Result<StatementResult> {
        let (path, mut object) = self.catalog.resolve(name)?;
        if matches!(*object, CatalogObject::Connection(_)) {
            let message = format!("`{path}` is a connection; use DESCRIBE CONNECTION");
            return Err(SqlError::validation(message, name.span()));
        }
        if self.catalog.is_from_jar(&path.catalog)
            && !self.catalog.is_temporary(&path)
            && let CatalogObject::Table(table) = object.to_mut()
        {
            self.set_stored_types(table)?;
        }
        Ok(self.with_time_attributes(show::describe_object(&object), Some(name)))
    }

    /// Derives the types of the computed columns of a table in a JAR catalog.
    fn set_stored_types(&self, table: &mut CatalogTable) -> Result<()> {
        tables::set_computed_types(table, &self.context(), true)
    }

    /// Rejects a view for a JAR catalog if the names in its query depend on the current database. The catalog
    /// stores only the query text, so these names would later be resolved in the view's own database.
    pub(super) fn check_stored_view(&self, create: &CreateView, names: &CatalogResolver<'_>) -> Result<()> {
        let database = self.catalog.path(&create.name)?.parent();
        if create.temporary || !self.catalog.is_from_jar(&database.catalog) {
            return Ok(());
        }

        let lookups = Mutex::default();
        let jars = Arc::clone(&names.jars);
        let view_resolver =
            CatalogResolver { base_database: Some(&database), lookups: &lookups, jars, ..*names };
        let is_valid = Binder::new(&view_resolver, names.ctx).query(&create.query).is_ok();
        if is_valid && lookups.lock().object_paths == self.lookups.lock().object_paths {
            return Ok(());
        }

        let message = format!(
            "the query of this view would read other tables in {}: qualify their names with catalog and \
             database, or USE that database first",
            database.quoted()
        );
        Err(SqlError::validation(message, create.name.span()))
    }
}
