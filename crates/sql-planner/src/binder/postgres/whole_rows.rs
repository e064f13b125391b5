//! Whole-row references: the name of a relation, or `t.*`, as a value.
//!
//! The row is a hidden column of its relation. It is computed before any join, so it is NULL, and not a row
//! of NULLs, where an outer join has found no match.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use sqlparser::ast::{
    Expr, FunctionArg, FunctionArgExpr, FunctionArguments, Ident, ObjectName, Query, Spanned,
};
use sqlparser::tokenizer::Span;
use streamkeeper_sql_expr::expr::postgres::WHOLE_ROW;
use streamkeeper_sql_expr::expr::{ScalarExpr, call};
use streamkeeper_sql_parser::parser::walk;
use streamkeeper_types::schema::TypeKind;

use super::Result;
use crate::binder::Binder;
use crate::binder::scope::Scope;
use crate::plan::{Plan, all_columns, column};

/// Rewrites `t.*` to the hidden whole-row column of `t`. The wildcard may be `expr` itself or, if `expr` is a
/// call, one of its arguments.
pub(super) fn normalize_wildcards(expr: &mut Expr) {
    let whole_row = |relation: &ObjectName| {
        let name = relation.0.last().and_then(|part| part.as_ident()).cloned();
        Expr::CompoundIdentifier(
            name.into_iter().chain([Ident::with_span(relation.span(), WHOLE_ROW)]).collect(),
        )
    };
    match expr {
        Expr::QualifiedWildcard(relation, _) => *expr = whole_row(relation),
        Expr::Function(function) => {
            let FunctionArguments::List(list) = &mut function.args else { return };
            for arg in &mut list.args {
                if let FunctionArg::Unnamed(FunctionArgExpr::QualifiedWildcard(relation)) = arg {
                    *arg = FunctionArg::Unnamed(FunctionArgExpr::Expr(whole_row(relation)));
                }
            }
        }
        _ => {}
    }
}

/// The key under which [`candidate_names`] lists `relation.*`.
fn wildcard_key(relation: &str) -> String {
    format!("{relation}.*")
}

/// The names in a normalized query that may stand for whole rows, in lower case.
pub(super) fn candidate_names(query: &Query) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    let _ = walk::expressions(query, |expr| {
        match expr {
            Expr::Identifier(name) => names.extend([name.value.to_lowercase()]),
            Expr::CompoundIdentifier(parts) => {
                if let [relation, last] = &parts[..]
                    && last.value == WHOLE_ROW
                {
                    names.insert(wildcard_key(&relation.value.to_lowercase()));
                }
            }
            _ => {}
        }
        ControlFlow::<()>::Continue(())
    });
    names
}

impl Binder<'_> {
    /// Appends a whole-row column for the scope's last relation, if the query may read that column.
    pub(in crate::binder) fn with_whole_row(&self, plan: Plan, mut scope: Scope) -> Result<(Plan, Scope)> {
        let Some(relation) = scope.relations.last_mut() else { return Ok((plan, scope)) };
        let Some(name) = relation.name.last().map(|name| name.to_lowercase()) else {
            return Ok((plan, scope));
        };
        let columns = relation.start..relation.start + relation.len;
        let has_column = |name: &str| scope.schema[columns.clone()].iter().any(|column| column.name == name);
        // The relation's name may also be a column of another relation. Earlier releases resolve it to that
        // column, so it denotes the whole row only in plan versions with `PlanChange::PostgresResults`.
        let is_named = self.whole_rows.contains(&name) && !has_column(&name) && self.has_postgres_results();
        let is_read = is_named || self.whole_rows.contains(&wildcard_key(&name));
        if !is_read || has_column(WHOLE_ROW) || columns.end != plan.schema.len() {
            return Ok((plan, scope));
        }

        let fields: Vec<usize> = columns.filter(|at| !scope.unexpanded.contains(at)).collect();
        let row = call("ROW", fields.iter().map(|at| column(&plan.schema, *at)).collect());
        let mut row = row.map_err(|error| error.at(Span::empty()))?;
        if let ScalarExpr::Call { data_type, .. } = &mut row
            && let TypeKind::Row(row_fields) = &mut data_type.kind
        {
            // A field with a duplicate name retains its generated name.
            let mut used_names = BTreeSet::new();
            for (field, at) in row_fields.iter_mut().zip(&fields) {
                if used_names.insert(&scope.schema[*at].name) {
                    field.name.clone_from(&scope.schema[*at].name);
                }
            }
        }

        let position = plan.schema.len();
        let projection = all_columns(&plan.schema).into_iter().chain([row]).collect();
        let names =
            plan.schema.iter().map(|column| column.name.clone()).chain([WHOLE_ROW.to_owned()]).collect();
        let plan = plan.calc(None, projection, names);
        relation.len += 1;
        scope.schema.push(plan.schema[position].clone());
        scope.unexpanded.push(position);
        Ok((plan, scope))
    }
}
