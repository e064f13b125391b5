//! Validates and edits the [rules](streamkeeper_sql_parser::parser::postgres::rules) of plain tables.
//!
//! Invariant: a stored rule spells names as the catalog does. A stored foreign key lists its referenced columns,
//! which are a key of a plain table in the same schema.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use sqlparser::ast::{Expr, Ident, ObjectName};
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_sql_expr::expr::postgres::PgType;
use streamkeeper_sql_parser::error::{ErrorKind, SqlError};
use streamkeeper_sql_parser::parser::postgres::rules::{
    Constraint, ForeignKey, TableRules, is_rule_option, parse_rule_expression,
};
use streamkeeper_sql_parser::parser::{TextType, folded, walk};
use streamkeeper_types::schema::{DataType, TypeKind};

use super::{
    Catalog, CatalogObject, CatalogTable, ColumnSource, DEFAULT_DATABASE, DatabasePath, ObjectPath, Result,
    TEMPORARY_DATABASE,
};

pub(super) fn invalid(state: SqlState, message: impl Into<String>) -> SqlError {
    SqlError::new(ErrorKind::Validation, state.error(message))
}

/// Renames a column in a check's condition. Returns `None` if the condition does not read the column. `table` no
/// longer has the column `old`.
fn renamed_in(table: &CatalogTable, condition: &str, old: &str, new: &str) -> Result<Option<String>> {
    let means_old = |name: &Ident| {
        let exact = folded(name);
        let is_other_column = exact != new && table.column(&exact).is_some();
        exact == old || name.quote_style.is_none() && exact == old.to_lowercase() && !is_other_column
    };
    let mut condition = parse_rule_expression(condition)?;
    let mut is_read = false;
    let _ = walk::expressions_mut(&mut condition, |expr| {
        if let Expr::Identifier(name) = expr
            && means_old(name)
        {
            *name = Ident::with_quote('"', new);
            is_read = true;
        }
        ControlFlow::<()>::Continue(())
    });
    Ok(is_read.then(|| condition.to_string()))
}

#[allow(clippy::missing_errors_doc, reason = "each fails if a rule or a name is invalid")]
impl CatalogTable {
    pub fn rules(&self) -> Result<TableRules> {
        TableRules::from_options(&self.options)
    }

    pub fn set_rules(&mut self, rules: &TableRules) {
        self.options.retain(|(key, _)| !is_rule_option(key));
        self.options.extend(rules.to_options());
    }

    pub(super) fn has_connector_options(&self) -> bool {
        self.options.iter().any(|(key, _)| !is_rule_option(key))
    }

    /// Removes the rules and types that only a plain table enforces.
    pub(super) fn remove_rules(&mut self) {
        self.set_rules(&TableRules::default());
        for data_type in self.columns.iter_mut().filter_map(|column| column.data_type.as_mut()) {
            if TextType::of(&data_type.kind).is_some() {
                data_type.kind = DataType::string().kind;
            }
        }
    }

    /// Replaces a column's default or generator with an expression in the PostgreSQL dialect, or with none.
    pub(crate) fn set_column_default(&mut self, column: &str, default: Option<&str>) -> Result<()> {
        let mut rules = self.rules()?;
        rules.identities.remove(column);
        rules.defaults.remove(column);
        rules.defaults.extend(default.map(|default| (column.to_owned(), default.to_owned())));
        self.set_rules(&rules);
        Ok(())
    }

    pub(crate) fn rename_column_in_rules(&mut self, old: &str, new: &str) -> Result<()> {
        let mut rules = self.rules()?;
        if let Some(default) = rules.defaults.remove(old) {
            rules.defaults.insert(new.to_owned(), default);
        }
        if let Some(identity) = rules.identities.remove(old) {
            rules.identities.insert(new.to_owned(), identity);
        }
        rules.key_columns_mut().filter(|name| *name == old).for_each(|name| new.clone_into(name));

        for constraint in rules.constraints.values_mut() {
            if let Constraint::Check(condition) = constraint
                && let Some(renamed) = renamed_in(self, condition, old, new)?
            {
                *condition = renamed;
            }
        }
        self.set_rules(&rules);
        Ok(())
    }

    /// Drops every rule that involves a column, as PostgreSQL does.
    pub(crate) fn drop_column_from_rules(&mut self, column: &str) -> Result<()> {
        self.set_column_default(column, None)?;
        let mut rules = self.rules()?;
        let is_listed = |columns: &[String]| columns.iter().any(|name| name == column);
        rules.indexes.retain(|_, index| !is_listed(&index.columns));

        for (name, constraint) in std::mem::take(&mut rules.constraints) {
            let is_involved = match &constraint {
                Constraint::Unique(columns) | Constraint::ForeignKey(ForeignKey { columns, .. }) => {
                    is_listed(columns)
                }
                Constraint::Check(condition) => renamed_in(self, condition, column, column)?.is_some(),
            };
            if !is_involved {
                rules.constraints.insert(name, constraint);
            }
        }
        self.set_rules(&rules);
        Ok(())
    }

    /// Whether this table has the key that a foreign key of `child` references, with fitting types.
    pub fn is_parent_for(&self, key: &ForeignKey, child: &Self) -> bool {
        resolve_parent_columns(&mut key.clone(), child, self).is_ok()
    }

    /// The declared spelling and the type of a stored column.
    pub fn stored_column(&self, name: &str) -> Result<(&String, &DataType)> {
        let column = self
            .column(name)
            .or_else(|| self.columns.iter().find(|column| column.name.to_lowercase() == name));
        let stored = column.filter(|column| column.source == ColumnSource::Physical);
        stored.and_then(|column| Some((&column.name, column.data_type.as_ref()?))).ok_or_else(|| {
            invalid(SqlState::UndefinedColumn, format!("column \"{name}\" does not exist, or is computed"))
        })
    }

    /// Whether the primary key, a unique constraint or a unique index has exactly these columns.
    fn has_key(&self, columns: &[String]) -> Result<bool> {
        let rules = self.rules()?;
        let primary = self.primary_key.iter().map(|key| &key.columns);
        let mut keys = primary.chain(rules.unique_keys().map(|(_, key)| key));
        Ok(keys.any(|key| BTreeSet::from_iter(key) == BTreeSet::from_iter(columns)))
    }
}

fn other_schema_error() -> SqlError {
    let message = "a FOREIGN KEY to another schema is not supported: create both tables in one schema";
    invalid(SqlState::FeatureNotSupported, message)
}

impl Catalog {
    /// Checks that the search path resolves the new foreign keys in `options` to the schema of the table `child`.
    ///
    /// # Errors
    /// When a referenced table is missing, or is in another schema.
    pub fn check_referenced_names(&self, child: &ObjectPath, options: &[(String, String)]) -> Result<()> {
        if !self.has_exact_names(&child.catalog) {
            return Ok(());
        }
        let exists = |path: &ObjectPath| path == child || self.contains(path);
        for (_, key) in TableRules::from_options(options)?.foreign_keys() {
            let parts = key.parent_schema.iter().chain([&key.parent]).map(Ident::new);
            let parent = self.path_where(&ObjectName::from(parts.collect::<Vec<_>>()), exists)?;
            if !exists(&parent) {
                return Err(invalid(
                    SqlState::UndefinedTable,
                    format!("relation \"{}\" does not exist", key.parent),
                ));
            }
            let is_temporary = [child, &parent].iter().any(|path| path.database == TEMPORARY_DATABASE);
            if parent.parent() != child.parent() {
                let message = "a FOREIGN KEY cannot link a temporary table and a permanent one";
                return Err(if is_temporary {
                    invalid(SqlState::WrongObjectType, message)
                } else {
                    other_schema_error()
                });
            }
        }
        Ok(())
    }

    /// Validates the names and types in the rules of the table at `path`, and rewrites them to their stored form.
    ///
    /// # Errors
    /// When a rule refers to an unsuitable column or table.
    pub fn resolve_rules(
        &self,
        path: &ObjectPath,
        is_temporary: bool,
        table: &mut CatalogTable,
    ) -> Result<()> {
        let mut rules = table.rules()?;
        for name in rules.key_columns_mut() {
            *name = table.stored_column(name)?.0.clone();
        }
        for name in rules.identities.keys() {
            if !matches!(
                table.stored_column(name)?.1.kind,
                TypeKind::SmallInt | TypeKind::Int | TypeKind::BigInt
            ) {
                let message = format!("identity column \"{name}\" must be smallint, integer, or bigint");
                return Err(invalid(SqlState::InvalidParameterValue, message));
            }
        }
        table.set_rules(&rules);

        for key in rules.foreign_keys_mut() {
            let parent = self.resolve_parent(path, is_temporary, key)?;
            resolve_parent_columns(key, table, parent.unwrap_or(table))?;
        }
        table.set_rules(&rules);
        Ok(())
    }

    /// The table that a foreign key references, or `None` if that is its own table.
    fn resolve_parent(
        &self,
        child: &ObjectPath,
        is_temporary: bool,
        key: &mut ForeignKey,
    ) -> Result<Option<&CatalogTable>> {
        let is_own_schema = |schema: String| {
            schema.eq_ignore_ascii_case(&child.database)
                || schema == "public" && child.database == DEFAULT_DATABASE
        };
        if !key.parent_schema.take().is_none_or(is_own_schema) {
            return Err(other_schema_error());
        }

        let database = child.parent();
        let mut names: Vec<String> = self.names(&database).into_iter().map(|(name, _)| name).collect();
        names.push(child.object.clone());
        if !names.contains(&key.parent) {
            key.parent =
                names.into_iter().find(|name| name.to_lowercase() == key.parent).ok_or_else(|| {
                    let message = format!(
                        "the referenced table \"{}\" does not exist in the schema of `{child}`",
                        key.parent
                    );
                    invalid(SqlState::UndefinedTable, message)
                })?;
        }
        if key.parent == child.object {
            return Ok(None);
        }

        let path = database.object(key.parent.clone());
        match self.object(&path) {
            Some(CatalogObject::Table(parent))
                if parent.is_plain() && self.is_temporary(&path) == is_temporary =>
            {
                Ok(Some(parent))
            }
            _ => {
                let kind = if is_temporary { "temporary" } else { "permanent" };
                let message = format!(
                    "a FOREIGN KEY cannot reference `{path}`: it needs a {kind} table without a connector"
                );
                Err(invalid(SqlState::WrongObjectType, message))
            }
        }
    }

    /// The tables that have a foreign key to the table at `parent`, which may be one of them.
    pub fn referencing_tables(&self, parent: &ObjectPath) -> Vec<ObjectPath> {
        let mut tables = self.tables_with_rules(&parent.parent(), self.is_temporary(parent), "FOREIGN KEY");
        tables.retain(|(_, rules)| rules.foreign_keys().any(|(_, key)| key.parent == parent.object));
        tables.into_iter().map(|(path, _)| path).collect()
    }

    /// The table of a database that has an index of this name.
    pub fn indexed_table(&self, database: &DatabasePath, index: &str) -> Option<ObjectPath> {
        let mut tables = self.tables_with_rules(database, true, "");
        tables.extend(self.tables_with_rules(database, false, &index.replace('\'', "''")));
        tables.into_iter().find(|(_, rules)| rules.indexes.contains_key(index)).map(|(path, _)| path)
    }

    /// The rules of a database's temporary or permanent tables. A stored definition that lacks `text` is skipped,
    /// which saves parsing it.
    fn tables_with_rules(
        &self,
        database: &DatabasePath,
        is_temporary: bool,
        text: &str,
    ) -> Vec<(ObjectPath, TableRules)> {
        let with_rules = |path: ObjectPath| {
            let object = if is_temporary {
                self.temporary.get(&path)?
            } else if self
                .permanent_entry(&path)?
                .definition()
                .is_none_or(|stored| stored.statement.contains(text))
            {
                &self.read(&path)?.as_ref().ok()?.object
            } else {
                return None;
            };
            let CatalogObject::Table(table) = object else { return None };
            Some((path, table.rules().ok()?))
        };
        self.names(database)
            .into_iter()
            .map(|(name, _)| database.object(name))
            .filter_map(with_rules)
            .collect()
    }
}

/// Validates the columns of a foreign key, and completes the referenced ones.
fn resolve_parent_columns(key: &mut ForeignKey, child: &CatalogTable, parent: &CatalogTable) -> Result<()> {
    if key.parent_columns.is_empty() {
        key.parent_columns = parent.primary_key.iter().flat_map(|key| key.columns.clone()).collect();
    }

    for (name, parent_name) in key.columns.iter().zip(&mut key.parent_columns) {
        let (_, child_type) = child.stored_column(name)?;
        let (spelling, parent_type) = parent.stored_column(parent_name)?;
        parent_name.clone_from(spelling);

        let are_integers =
            PgType::of(&child_type.kind).is_integer() && PgType::of(&parent_type.kind).is_integer();
        if !are_integers && child_type.to_arrow() != parent_type.to_arrow() {
            let message = format!(
                "the foreign key columns \"{name}\" and \"{parent_name}\" are of incompatible types: {} and {}",
                child_type.kind, parent_type.kind
            );
            return Err(invalid(SqlState::DatatypeMismatch, message));
        }
    }

    if key.columns.len() != key.parent_columns.len() || !parent.has_key(&key.parent_columns)? {
        let message = format!(
            "there is no unique constraint matching given keys for referenced table \"{}\"",
            key.parent
        );
        return Err(invalid(SqlState::InvalidForeignKey, message));
    }
    Ok(())
}
