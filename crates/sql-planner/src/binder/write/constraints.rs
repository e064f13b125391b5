//! Binds the constraints that a write can violate, with the tables that its foreign keys reach.

use std::sync::Arc;

use sqlparser::ast::{Ident, ObjectName};
use sqlparser::tokenizer::Span;
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_sql_expr::expr::ScalarExpr;
use streamkeeper_sql_expr::expr::postgres::PgType;
use streamkeeper_sql_parser::parser::postgres::rules::{
    Constraint, ForeignKey, ReferentialAction, TableRules, parse_rule_expression,
};

use super::defaults::Defaults;
use super::{BoundWrite, ConflictAction, NameMatching, Result, column_positions, invalid, stored_columns};
use crate::binder::Binder;
use crate::binder::scope::Scope;
use crate::plan::Table;

/// A unique constraint or unique index.
#[derive(Debug, Clone)]
pub struct UniqueColumns {
    pub name: String,
    pub columns: Vec<usize>,
}

/// A table that a write reads or changes.
#[derive(Debug, Clone)]
pub struct ConstrainedTable {
    pub table: Arc<Table>,
    /// The name and the condition of each check.
    pub checks: Vec<(String, ScalarExpr)>,
}

/// A foreign key between two of [`BoundConstraints::tables`].
#[derive(Debug, Clone)]
pub struct Reference {
    pub name: String,
    pub child: usize,
    pub child_columns: Vec<usize>,
    pub parent: usize,
    pub parent_columns: Vec<usize>,
    pub on_delete: ReferentialAction,
    pub on_update: ReferentialAction,
}

/// The constraints of one write, other than the primary key and NOT NULL.
#[derive(Debug, Clone, Default)]
pub struct BoundConstraints {
    /// The statement's table, followed by the related ones.
    pub tables: Vec<ConstrainedTable>,
    pub unique_keys: Vec<UniqueColumns>,
    /// The foreign keys that the statement's new rows must satisfy.
    pub outgoing: Vec<Reference>,
    /// The foreign keys to rows that the statement may remove, directly or by a cascade.
    pub incoming: Vec<Reference>,
}

fn positions(table: &Table, names: &[String]) -> Result<Vec<usize>> {
    let names: Vec<Ident> = names.iter().map(Ident::new).collect();
    column_positions(table, &names, NameMatching::AsWritten)
}

impl Binder<'_> {
    /// Validates the expressions in the rules of a new or altered table.
    pub fn check_rules(&mut self, table: &Table, rules: TableRules) -> Result<()> {
        self.checks(table, &rules)?;
        self.default_row(&Defaults::new(table, rules), &[]).map(drop)
    }

    /// Binds the constraints that a write must enforce.
    pub fn constraints(&mut self, write: &BoundWrite) -> Result<BoundConstraints> {
        let table = &write.table;
        let is_assigned = |columns: &[usize]| {
            write.updated_columns.as_ref().is_none_or(|updated| columns.iter().any(|at| updated.contains(at)))
        };
        let rules = self.names.table_rules(table)?;
        let mut bound = BoundConstraints::default();
        bound.tables.push(ConstrainedTable { table: table.clone(), checks: self.checks(table, &rules)? });

        if write.inserted.is_some() {
            bound.unique_keys = self.unique_keys(table)?;
            bound.unique_keys.retain(|key| is_assigned(&key.columns));
            for (name, key) in rules.foreign_keys() {
                if is_assigned(&positions(table, &key.columns)?) {
                    let reference = self.reference(&mut bound, 0, name, key)?;
                    bound.outgoing.push(reference);
                }
            }
        }

        let replaces_rows =
            matches!(write.on_conflict, ConflictAction::Replace | ConflictAction::Update { .. });
        let removes_rows = write.truncates || write.deleted.is_some() || replaces_rows;
        if removes_rows && self.all_keys(table)?.iter().any(|key| is_assigned(key)) {
            self.add_incoming_references(&mut bound)?;
        }
        Ok(bound)
    }

    pub(super) fn unique_keys(&self, table: &Table) -> Result<Vec<UniqueColumns>> {
        let mut keys = Vec::new();
        for (name, columns) in self.names.table_rules(table)?.unique_keys() {
            keys.push(UniqueColumns { name: name.clone(), columns: positions(table, columns)? });
        }
        Ok(keys)
    }

    /// The columns of the primary key, and of each unique key.
    pub(super) fn all_keys(&self, table: &Table) -> Result<Vec<Vec<usize>>> {
        let unique = self.unique_keys(table)?.into_iter().map(|key| key.columns);
        Ok(table.scanned_key().into_iter().chain(unique).collect())
    }

    fn checks(&mut self, table: &Table, rules: &TableRules) -> Result<Vec<(String, ScalarExpr)>> {
        let mut checks = Vec::new();
        for (name, constraint) in &rules.constraints {
            let Constraint::Check(condition) = constraint else { continue };
            let scope = Scope::of(stored_columns(table), Vec::new());
            let condition = self.row_expression("CHECK", parse_rule_expression(condition)?, &scope)?;
            if PgType::of_expr(&condition) != PgType::Boolean {
                let message = "argument of CHECK must be type boolean";
                return Err(invalid(SqlState::DatatypeMismatch, message, Span::empty()));
            }
            checks.push((name.clone(), condition));
        }
        Ok(checks)
    }

    fn add_incoming_references(&mut self, bound: &mut BoundConstraints) -> Result<()> {
        let mut changed_tables = vec![0];
        let mut visited = 0;
        while let Some(parent) = changed_tables.get(visited).map(|at| bound.tables[*at].table.clone()) {
            visited += 1;
            for child in self.names.referencing_tables(&parent) {
                let child = self.related_table(bound, &child)?;
                let rules = self.names.table_rules(&bound.tables[child].table)?;
                for (name, key) in rules.foreign_keys().filter(|(_, key)| key.parent == parent.path[2]) {
                    if key.on_delete.changes_rows() && !changed_tables.contains(&child) {
                        changed_tables.push(child);
                    }
                    let reference = self.reference(bound, child, name, key)?;
                    bound.incoming.push(reference);
                }
            }
        }
        Ok(())
    }

    fn reference(
        &mut self,
        bound: &mut BoundConstraints,
        child: usize,
        name: &str,
        key: &ForeignKey,
    ) -> Result<Reference> {
        let parent = self.related_table(bound, &key.parent)?;
        Ok(Reference {
            name: name.to_owned(),
            child,
            child_columns: positions(&bound.tables[child].table, &key.columns)?,
            parent,
            parent_columns: positions(&bound.tables[parent].table, &key.parent_columns)?,
            on_delete: key.on_delete,
            on_update: key.on_update,
        })
    }

    /// Returns the position of a table in `bound`, to which it is added if necessary.
    fn related_table(&mut self, bound: &mut BoundConstraints, name: &str) -> Result<usize> {
        if let Some(position) = bound.tables.iter().position(|known| known.table.path[2] == name) {
            return Ok(position);
        }

        let target = &bound.tables[0].table;
        let path = [&target.path[0], &target.path[1], name].map(Ident::new);
        let table = self.plain_table(&ObjectName::from(path.to_vec()))?;
        let Some(table) = table.filter(|table| table.storage() == target.storage()) else {
            let message = format!(
                "cannot enforce a foreign key, because a temporary object hides the table \"{name}\": drop that object"
            );
            return Err(invalid(SqlState::ObjectNotInPrerequisiteState, message, Span::empty()));
        };

        let checks = self.checks(&table, &self.names.table_rules(&table)?)?;
        bound.tables.push(ConstrainedTable { table, checks });
        Ok(bound.tables.len() - 1)
    }
}
