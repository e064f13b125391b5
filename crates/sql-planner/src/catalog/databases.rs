//! Creates, alters, drops and lists the databases of a catalog.

use sqlparser::ast::{ObjectName, Spanned as _};
use sqlparser::tokenizer::Span;
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::Drop;

use super::objects::Objects;
use super::{Catalog, DatabasePath, ExternalChanges, Grants, Result, name_parts, table};

/// A database.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Database {
    /// The text of the `COMMENT` clause.
    pub comment: Option<String>,
    /// The options of the `WITH` clause.
    pub options: Vec<(String, String)>,
    pub grants: Grants,
    pub(super) objects: Objects,
}

impl Catalog {
    /// Looks up a database in an in-memory catalog.
    pub(super) fn database(&self, path: &DatabasePath) -> Option<&Database> {
        self.catalogs.get(&path.catalog)?.databases.get(&path.database)
    }

    pub(super) fn database_mut(&mut self, path: &DatabasePath) -> Option<&mut Database> {
        self.catalogs.get_mut(&path.catalog)?.databases.get_mut(&path.database)
    }

    /// The sorted database names of the current catalog. Empty for an external catalog, which is not
    /// contacted.
    pub fn databases(&self) -> Vec<&str> {
        let names =
            self.catalogs.get(&self.current.catalog).into_iter().flat_map(|entry| entry.databases.keys());
        names.map(String::as_str).collect()
    }

    /// The names of all databases of a catalog, sorted.
    pub fn all_databases(&self, catalog: &str, span: Span) -> Result<Vec<String>> {
        let entry = self.entry(catalog, span)?;
        let mut names = match &entry.external {
            Some(external) => external.databases(span)?,
            None => entry.databases.keys().cloned().collect(),
        };
        names.sort_unstable();
        Ok(names)
    }

    pub fn set_client_database(&mut self, database: &str) {
        self.client_database = Some(database.to_owned());
    }

    pub(super) fn is_client_database(&self, name: &str) -> bool {
        self.client_database.as_deref() == Some(name)
            && self.find_entry(&self.catalog_name_in(&self.current, name)).is_none()
    }

    /// `USE [catalog.]database`.
    ///
    /// # Errors
    /// When there is no such database.
    pub fn use_database(&mut self, name: &ObjectName) -> Result<()> {
        self.current = self.existing_database(name)?;
        Ok(())
    }

    /// `CREATE DATABASE`.
    ///
    /// # Errors
    /// When the database exists and `if_not_exists` is false.
    pub fn create_database(
        &mut self,
        name: &ObjectName,
        if_not_exists: bool,
        database: Database,
    ) -> Result<()> {
        let path = self.database_path(name)?;
        let span = name.span();
        if self.skips_changes_to(&path) {
            return Ok(());
        }

        if self.has_database(&path, span)? {
            let message = SqlState::DuplicateTable
                .error(format!("database `{}` already exists in `{}`", path.database, path.catalog));
            return if if_not_exists { Ok(()) } else { Err(SqlError::catalog(message).at(span)) };
        }

        if let Some(external) = self.external(&path.catalog) {
            return external.create_database(self.external_changes, &path.database, &database, span);
        }
        if let Some(entry) = self.catalogs.get_mut(&path.catalog) {
            entry.databases.insert(path.database, database);
        }
        Ok(())
    }

    /// Executes `ALTER DATABASE … SET`.
    ///
    /// # Errors
    /// When there is no such database, or it is in an external catalog.
    pub fn alter_database(&mut self, name: &ObjectName, options: &[(String, String)]) -> Result<()> {
        let path = self.existing_database(name)?;
        let unsupported =
            || SqlError::unsupported(format!("ALTER DATABASE in catalog `{}`", path.catalog), name.span());
        table::set_options(&mut self.database_mut(&path).ok_or_else(unsupported)?.options, options);
        Ok(())
    }

    /// The full name of a database that exists.
    ///
    /// # Errors
    /// When there is no such database or catalog.
    pub fn existing_database(&self, name: &ObjectName) -> Result<DatabasePath> {
        let path = self.database_path(name)?;
        self.check_database(&path, name.span())?;
        Ok(path)
    }

    /// Whether `path` is in an external catalog while the session skips changes to external catalogs.
    fn skips_changes_to(&self, path: &DatabasePath) -> bool {
        self.is_external(&path.catalog) && self.external_changes == ExternalChanges::Skipped
    }

    fn has_database(&self, path: &DatabasePath, span: Span) -> Result<bool> {
        match self.external(&path.catalog) {
            Some(external) => external.has_database(&path.database, span),
            None => Ok(self.database(path).is_some()),
        }
    }

    pub(super) fn check_database(&self, path: &DatabasePath, span: Span) -> Result<()> {
        if self.has_database(path, span)? {
            return Ok(());
        }
        let message = SqlState::UndefinedObject
            .error(format!("database `{}` does not exist in `{}`", path.database, path.catalog));
        Err(SqlError::catalog(message).at(span))
    }

    pub(super) fn drop_database(&mut self, drop: &Drop) -> Result<()> {
        let path = self.database_path(&drop.name)?;
        let span = drop.name.span();
        if self.skips_changes_to(&path) || drop.if_exists && !self.has_database(&path, span)? {
            return Ok(());
        }
        self.check_database(&path, span)?;

        let reject =
            |why: &str| Err(SqlError::catalog(format!("database `{}` {why}", path.database)).at(span));
        if path == self.current {
            return reject("is the current database; switch to another with USE before dropping it");
        }

        if let Some(external) = self.external(&path.catalog) {
            // Honor CASCADE only in a JAR catalog: as in Flink, it does not delete the files of tables in a
            // built-in catalog.
            let may_cascade = drop.cascade && external.jar_backed().is_some();
            if !may_cascade && !external.tables(&path.database, span)?.is_empty() {
                return reject("is not empty; drop its tables first");
            }
            return external.drop_database(self.external_changes, &path.database, drop.cascade, span);
        }

        if self.database(&path).is_some_and(|database| !database.objects.is_empty()) && !drop.cascade {
            return reject("is not empty; drop its tables first, or use CASCADE");
        }

        if let Some(entry) = self.catalogs.get_mut(&path.catalog) {
            entry.databases.remove(&path.database);
        }
        Ok(())
    }

    pub fn database_path(&self, name: &ObjectName) -> Result<DatabasePath> {
        let (catalog, database) = match name_parts(name)?.as_slice() {
            [database] => (self.current.catalog.clone(), database.clone()),
            [catalog, database] => (self.catalog_name_in(&self.current, catalog), database.clone()),
            _ => {
                let message = format!("invalid name {name}: expected database or catalog.database");
                return Err(SqlError::validation(message, name.span()));
            }
        };
        self.entry(&catalog, name.span())?;
        Ok(DatabasePath { catalog, database })
    }
}
