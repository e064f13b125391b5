//! Stores materialized tables in the catalog: a table together with its defining query.
//!
//! Invariant: a materialized table is always in `default_catalog`. Because it owns a job, only the
//! MATERIALIZED TABLE statements can alter or drop it.

use std::fmt::Write as _;

use sqlparser::ast::{Expr, ObjectName, Query, Spanned as _};
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_sql_expr::shape::Shape;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::postgres::rules::is_index_option;
use streamkeeper_sql_parser::parser::{Drop, to_sql};

use super::lazy_entry::LazyEntry;
use super::{Catalog, CatalogObject, CatalogTable, DEFAULT_CATALOG, DatabasePath, ObjectPath, Result};

/// Name of the connector through which jobs read a materialized table.
pub const CONNECTOR: &str = "materialized";

/// The option that lists the 1-based positions of a derived key. Such a key identifies a row, but is not
/// declared as a primary key.
pub const KEY: &str = "key";

/// Option that holds the base directory for relative paths in the query.
pub const DIRECTORY: &str = "directory";

/// The defining query and the settings of a materialized table.
#[derive(Debug, Clone, PartialEq)]
pub struct MaterializedTableDefinition {
    /// The query that defines the table's rows.
    pub query: Box<Query>,
    /// The interval of the `FRESHNESS` clause.
    pub freshness: Option<Expr>,
    /// The database in which the query's unqualified names are looked up.
    pub database: DatabasePath,
}

impl MaterializedTableDefinition {
    /// The FRESHNESS and AS clauses that end the CREATE statement.
    pub(super) fn trailing_clauses(&self) -> String {
        let mut out = String::new();
        if let Some(freshness) = &self.freshness {
            let _ = writeln!(out, "FRESHNESS = {}", to_sql(freshness));
        }
        out + "AS " + &to_sql(&*self.query)
    }
}

/// Parses a value of [`KEY`] into zero-based positions below `columns`. Returns `None` if it is invalid.
pub fn key_positions(value: &str, columns: usize) -> Option<Vec<usize>> {
    value
        .split(',')
        .map(|at| at.trim().parse::<usize>().ok()?.checked_sub(1).filter(|at| *at < columns))
        .collect()
}

impl CatalogTable {
    /// Returns the table's definition without its defining query, for the jobs that read the table.
    pub fn for_readers(&self) -> Self {
        let mut table = self.clone();
        if table.materialized.take().is_some() {
            table.options.retain(|(key, _)| key == KEY);
            table.options.push(("connector".to_owned(), CONNECTOR.to_owned()));
        }
        table
    }

    /// Like [`Self::for_readers`], but with the indexes. Only a job that reads a snapshot gets them, so that a new
    /// index does not change the statements of the table's dependents.
    pub fn for_snapshot_readers(&self) -> Self {
        let mut table = self.for_readers();
        if self.materialized.is_some() {
            table.options.extend(self.options.iter().filter(|(key, _)| is_index_option(key)).cloned());
        }
        table
    }

    /// Adds the indexes of a materialized table's previous definition, and drops those whose columns are gone.
    ///
    /// # Errors
    /// When the option of an index is invalid.
    pub fn inherit_indexes(&mut self, previous: &Self) -> Result<()> {
        let mut rules = previous.rules()?;
        rules.indexes.extend(self.rules()?.indexes);
        rules.indexes.retain(|_, index| index.columns.iter().all(|name| self.column(name).is_some()));
        self.set_rules(&rules);
        Ok(())
    }

    /// The stored columns and the key of a materialized or [plain](super::plain) table. `None` for other
    /// tables.
    pub fn shape(&self) -> Option<Shape> {
        if self.materialized.is_none() && !self.is_plain() {
            return None;
        }
        self.declared_shape()
    }

    /// Like [`Self::shape`], but also for the declaration through which a job [reads](Self::for_readers) a table.
    pub fn declared_shape(&self) -> Option<Shape> {
        let persisted = self.columns.iter().filter(|column| column.is_persisted());
        let field = |column: &super::Column| Some(super::Field::new(&column.name, column.data_type.clone()?));
        let columns: Vec<_> = persisted.map(field).collect::<Option<_>>()?;
        let key = match (&self.primary_key, self.option(KEY)) {
            (Some(key), _) => key
                .columns
                .iter()
                .filter_map(|name| columns.iter().position(|column| column.name == *name))
                .collect(),
            (None, Some(key)) => key_positions(key, columns.len())?,
            (None, None) => Vec::new(),
        };
        Some(Shape { columns, key })
    }
}

impl Catalog {
    /// Whether a materialized table has this name.
    pub fn is_materialized(&self, path: &ObjectPath) -> bool {
        self.permanent_entry(path).is_some_and(LazyEntry::is_materialized)
    }

    /// Whether the catalog has a materialized table, or a table through which a job reads one.
    pub fn has_materialized(&self) -> bool {
        let databases =
            self.catalogs.get(DEFAULT_CATALOG).into_iter().flat_map(|entry| entry.databases.values());
        databases.map(|database| &database.objects).any(|objects| {
            objects.own().values().any(|entry| entry.has_connector(CONNECTOR))
                || objects.list().any(|object| object.is_materialized)
        })
    }

    /// Looks up a materialized table by name.
    pub fn materialized(
        &self,
        name: &ObjectName,
    ) -> Result<(ObjectPath, CatalogTable, MaterializedTableDefinition)> {
        let (path, object) = self.resolve(name)?;
        match &*object {
            CatalogObject::Table(table @ CatalogTable { materialized: Some(materialized), .. }) => {
                Ok((path, table.clone(), materialized.clone()))
            }
            other => {
                Err(SqlError::catalog(format!("`{path}` is a {}, not a materialized table", other.kind()))
                    .at(name.span()))
            }
        }
    }

    /// Resolves the path of a new materialized table, which must be in the default catalog.
    pub fn place_for_materialized(&self, name: &ObjectName) -> Result<ObjectPath> {
        let path = self.path(name)?;
        if path.catalog != DEFAULT_CATALOG {
            let message = format!(
                "a materialized table is maintained by the cluster, so it must be in the catalog \
                 {DEFAULT_CATALOG}"
            );
            return Err(SqlError::validation(message, name.span()));
        }
        Ok(path)
    }

    /// Adds or replaces a materialized table.
    pub fn put_materialized(&mut self, name: &ObjectName, table: CatalogTable) -> Result<()> {
        let path = self.path(name)?;
        if self.is_materialized(&path) {
            self.forget_definition(&path);
        }
        self.add(name, false, false, CatalogObject::Table(table)).map(drop)
    }

    pub(super) fn drop_materialized(&mut self, drop: &Drop) -> Result<()> {
        let path = self.path(&drop.name)?;
        if self.is_materialized(&path) {
            self.forget_object(&path);
        } else if !drop.if_exists {
            return Err(SqlError::catalog(
                SqlState::UndefinedTable.error(format!("materialized table `{path}` does not exist")),
            )
            .of_undefined(&path, String::new())
            .at(drop.name.span()));
        }
        Ok(())
    }

    /// Rejects `ALTER TABLE` or `DROP TABLE`, as named by `verb`, on a materialized table.
    pub(super) fn reject_materialized(&self, verb: &str, name: &ObjectName) -> Result<()> {
        let path = self.path(name)?;
        if self.is_materialized(&path) {
            let message = format!("`{path}` is a materialized table; use {verb} MATERIALIZED TABLE");
            return Err(SqlError::catalog(message).at(name.span()));
        }
        Ok(())
    }
}
