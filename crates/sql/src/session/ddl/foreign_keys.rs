//! Keeps foreign keys valid when their tables are dropped, renamed or altered.
//!
//! Invariant: DDL leaves no foreign key without its referenced key, and no row that violates one.

use std::collections::BTreeSet;

use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::postgres::rules::{Constraint, TableRules};
use streamkeeper_sql_planner::catalog::altered_table::AlteredTable;
use streamkeeper_sql_planner::catalog::{CatalogObject, CatalogTable, ObjectPath};

use super::drop::dependents_error;
use super::rejection;
use crate::session::{Result, Session};

fn unchecked_rows_error(key: &str) -> SqlError {
    let message = format!(
        "adding the FOREIGN KEY \"{key}\" to existing values, or converting them, is not supported: create a table \
         with the key, and INSERT the rows"
    );
    rejection(SqlState::FeatureNotSupported, message)
}

/// Whether an `ALTER TABLE` computes new values for one of these columns.
fn converts_any(altered: &AlteredTable, columns: &[String]) -> bool {
    columns.iter().any(|column| altered.origin_of(column).is_some_and(|origin| origin.using.is_some()))
}

/// Applies the renamed columns of the table `parent` to the foreign keys that reference it.
fn follow_columns(rules: &mut TableRules, parent: &str, altered: &AlteredTable) {
    for name in
        rules.foreign_keys_mut().filter(|key| key.parent == parent).flat_map(|key| &mut key.parent_columns)
    {
        let previous = altered.previous.iter().find(|previous| previous.name == *name);
        if let Some(new_name) = previous.and_then(|previous| previous.new_name.as_ref()) {
            name.clone_from(new_name);
        }
    }
}

impl Session {
    /// Prepares the drop of tables: with `cascade`, drops the foreign keys of other tables that reference them.
    pub(in crate::session) fn release_references(
        &mut self,
        dropped: &BTreeSet<ObjectPath>,
        cascade: bool,
    ) -> Result<()> {
        for parent in dropped {
            let mut children = self.children_of(parent)?;
            children.retain(|child| !dropped.contains(child));
            if !cascade && !children.is_empty() {
                return Err(dependents_error(&format!("table `{}`", parent.object), children.iter()));
            }

            for child in &children {
                let mut rules = self.table_at(child)?.rules()?;
                rules.constraints.retain(
                    |_, rule| !matches!(rule, Constraint::ForeignKey(key) if key.parent == parent.object),
                );
                self.store_rules(child, &rules)?;
                self.note(format!(
                    "drop cascades to the foreign keys of `{}` to `{}`",
                    child.object, parent.object
                ));
            }
        }
        Ok(())
    }

    /// Prepares the rename of a table: makes the foreign keys that reference it use its new name.
    pub(super) fn rename_references(&mut self, path: &ObjectPath, new_path: &ObjectPath) -> Result<()> {
        let children = self.children_of(path)?;
        if path.parent() != new_path.parent()
            && self.plain_key(path).is_some()
            && (!children.is_empty() || self.table_at(path)?.rules()?.foreign_keys().next().is_some())
        {
            let message = "a FOREIGN KEY to another schema is not supported: drop the constraint first";
            return Err(rejection(SqlState::FeatureNotSupported, message));
        }

        for child in &children {
            let mut rules = self.table_at(child)?.rules()?;
            for key in rules.foreign_keys_mut().filter(|key| key.parent == path.object) {
                key.parent.clone_from(&new_path.object);
            }
            // The rename itself moves the rows of a table that references itself.
            if child != path {
                self.store_rules(child, &rules)?;
            } else if let Some(CatalogObject::Table(table)) = self.catalog.object_mut(path) {
                table.set_rules(&rules);
            }
        }
        Ok(())
    }

    /// Makes the foreign keys that reference a table follow its renamed columns, and checks that they still hold.
    pub(super) fn alter_references(&mut self, path: &ObjectPath, altered: &mut AlteredTable) -> Result<()> {
        for child_path in self.children_of(path)? {
            let is_own = child_path == *path;
            let child = if is_own { altered.table.clone() } else { self.table_at(&child_path)? };
            let mut rules = child.rules()?;
            follow_columns(&mut rules, &path.object, altered);

            for (name, key) in rules.foreign_keys().filter(|(_, key)| key.parent == path.object) {
                let keeps_columns =
                    key.parent_columns.iter().all(|column| altered.origin_of(column).is_some());
                if !(keeps_columns && altered.table.is_plain() && altered.table.is_parent_for(key, &child)) {
                    let message = format!(
                        "cannot change this key of `{}`, because the foreign key \"{name}\" of `{}` depends on it: drop \
                         that constraint first",
                        path.object, child_path.object
                    );
                    return Err(rejection(SqlState::DependentObjectsStillExist, message));
                }
                if converts_any(altered, &key.parent_columns) {
                    return Err(unchecked_rows_error(name));
                }
            }

            if is_own {
                altered.table.set_rules(&rules);
            } else {
                self.store_rules(&child_path, &rules)?;
            }
        }
        Ok(())
    }

    /// Rejects an `ALTER TABLE` after which the table's rows could violate its own foreign keys.
    pub(super) fn check_own_foreign_keys(
        &self,
        path: &ObjectPath,
        old: &CatalogTable,
        altered: &AlteredTable,
    ) -> Result<()> {
        if !self.plain_key(path).is_some_and(|rows| self.may_have_rows(&rows)) {
            return Ok(());
        }
        let mut old_rules = old.rules()?;
        follow_columns(&mut old_rules, &path.object, altered);
        let rules = altered.table.rules()?;
        let is_all_null = |column: &String| {
            altered.origin_of(column).is_none()
                && !rules.defaults.contains_key(column)
                && !rules.identities.contains_key(column)
        };

        for (name, key) in rules.foreign_keys() {
            let old_names = || key.columns.iter().map(|column| Some(&altered.origin_of(column)?.name));
            let held_before = old_rules.foreign_keys().any(|(_, old)| {
                old.parent == key.parent
                    && old.parent_columns == key.parent_columns
                    && old.columns.iter().map(Some).eq(old_names())
            });
            let still_holds = held_before && !converts_any(altered, &key.columns);
            if !still_holds && !key.columns.iter().any(is_all_null) {
                return Err(unchecked_rows_error(name));
            }
        }
        Ok(())
    }

    /// The tables that have a foreign key to a relation.
    fn children_of(&self, parent: &ObjectPath) -> Result<Vec<ObjectPath>> {
        if self.plain_key(parent).is_none() {
            return Ok(Vec::new());
        }
        let children = self.catalog.referencing_tables(parent);
        let is_hidden =
            |child: &&ObjectPath| self.catalog.is_temporary(child) && !self.catalog.is_temporary(parent);
        if let Some(hidden) = children.iter().find(is_hidden) {
            let message = format!(
                "a temporary object hides `{hidden}`, which has a foreign key to this table: drop that object"
            );
            return Err(rejection(SqlState::ObjectNotInPrerequisiteState, message));
        }
        Ok(children)
    }

    /// Replaces a table's rules with ones that its rows satisfy.
    fn store_rules(&mut self, path: &ObjectPath, rules: &TableRules) -> Result<()> {
        let mut table = self.table_at(path)?;
        if table.rules()? == *rules {
            return Ok(());
        }
        table.set_rules(rules);
        if let Some(object) = self.catalog.object_mut(path) {
            *object = CatalogObject::Table(table.clone());
        }

        let Some(rows) = self.plain_key(path) else { return Ok(()) };
        self.plan_row_move(&rows, path, &table, &AlteredTable::new(&path.object, &table, &[])?)
    }
}
