//! Binds the values that a write does not list: defaults, and those of identity columns.

use sqlparser::ast::{self, Expr, Query, SetExpr};
use sqlparser::tokenizer::Span;
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_sql_expr::expr::{ScalarExpr, literal_boolean};
use streamkeeper_sql_parser::parser::postgres::rules::{
    Identity, IdentityKind, TableRules, parse_rule_expression,
};

use super::{Result, invalid, null_row};
use crate::binder::Binder;
use crate::binder::scope::Scope;
use crate::plan::Table;

/// An identity column whose values a write generates.
#[derive(Debug, Clone)]
pub struct GeneratedColumn {
    pub column: usize,
    pub identity: Identity,
    /// Whether a row of the query gets a generated value.
    pub condition: ScalarExpr,
}

/// The defaults of one table, by column position.
pub(super) struct Defaults<'a> {
    table: &'a Table,
    rules: TableRules,
}

pub(super) fn is_default_keyword(value: &Expr) -> bool {
    matches!(value, Expr::Identifier(name) if name.quote_style.is_none() && name.value.eq_ignore_ascii_case("default"))
}

impl<'a> Defaults<'a> {
    pub(super) fn new(table: &'a Table, rules: TableRules) -> Self {
        Self { table, rules }
    }

    pub(super) fn identity(&self, column: usize) -> Option<Identity> {
        self.rules.identities.get(&self.table.physical[column].name).copied()
    }

    fn expression(&self, column: usize) -> Result<Option<Expr>> {
        let text = self.rules.defaults.get(&self.table.physical[column].name);
        text.map(|text| parse_rule_expression(text)).transpose()
    }

    /// Describes a column that is generated for all rows. `None` unless it is an identity column.
    pub(super) fn generated(&self, column: usize) -> Option<GeneratedColumn> {
        Some(GeneratedColumn { column, identity: self.identity(column)?, condition: literal_boolean(true) })
    }

    /// The identity columns that are not among `targets`.
    pub(super) fn omitted_identities(&self, targets: &[usize]) -> Vec<GeneratedColumn> {
        let omitted = (0..self.table.physical.len()).filter(|column| !targets.contains(column));
        omitted.filter_map(|column| self.generated(column)).collect()
    }

    pub(super) fn check_assignable(&self, column: usize) -> Result<()> {
        if self.identity(column).is_some_and(|identity| identity.kind == IdentityKind::Always) {
            let name = &self.table.physical[column].name;
            let message = format!(
                "cannot assign a value to column \"{name}\", which is GENERATED ALWAYS: omit it, or write DEFAULT"
            );
            return Err(invalid(SqlState::GeneratedAlways, message, Span::empty()));
        }
        Ok(())
    }

    /// Replaces the keyword DEFAULT with the column's default. Returns whether the value must be generated.
    pub(super) fn substitute(&self, column: usize, value: &mut Expr) -> Result<bool> {
        if !is_default_keyword(value) {
            return self.check_assignable(column).map(|()| false);
        }
        *value = self.expression(column)?.unwrap_or_else(|| Expr::value(ast::Value::Null));
        Ok(self.identity(column).is_some())
    }

    /// Substitutes the defaults in a `VALUES` list. Each identity column among its `targets` is returned, and gets a
    /// further value in each row: whether it must be generated.
    pub(super) fn substitute_in_values(
        &self,
        source: &mut Query,
        targets: &[usize],
    ) -> Result<Vec<GeneratedColumn>> {
        let SetExpr::Values(values) = &mut *source.body else { return Ok(Vec::new()) };
        let width = values.rows.first().map_or(0, |row| row.content.len());
        for row in &mut values.rows {
            let mut flags = Vec::new();
            for (column, value) in targets.iter().zip(&mut row.content) {
                let is_generated = self.substitute(*column, value)?;
                if self.identity(*column).is_some() {
                    flags.push(Expr::value(ast::Value::Boolean(is_generated)));
                }
            }
            row.content.extend(flags);
        }
        Ok(targets.iter().take(width).filter_map(|column| self.generated(*column)).collect())
    }
}

impl Binder<'_> {
    pub(super) fn defaults<'t>(&self, table: &'t Table) -> Result<Defaults<'t>> {
        Ok(Defaults::new(table, self.names.table_rules(table)?))
    }

    /// A row that has the defaults of the columns other than `targets`, and is otherwise NULL.
    pub(super) fn default_row(
        &mut self,
        defaults: &Defaults<'_>,
        targets: &[usize],
    ) -> Result<Vec<ScalarExpr>> {
        let table = defaults.table;
        let mut values = Vec::new();
        for column in (0..table.physical.len()).filter(|column| !targets.contains(column)) {
            if let Some(default) = defaults.expression(column)? {
                values.push((column, self.row_expression("DEFAULT", default, &Scope::default())?));
            }
        }
        self.new_row(table, null_row(table), values.into_iter(), false, Span::empty())
    }
}
