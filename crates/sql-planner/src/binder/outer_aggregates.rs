//! Aggregate functions in a subquery that belong to the enclosing query, as `SUM(o.amount)` does in
//! `… FROM orders o GROUP BY … HAVING EXISTS (SELECT * FROM limits l WHERE l.amount < SUM(o.amount))`.
//!
//! As in the SQL standard, these are the calls that read only columns of the enclosing query. They are
//! recognized by their qualified column names. The enclosing query's aggregation computes them, and the
//! subquery reads them as correlated columns.

use std::ops::ControlFlow;

use sqlparser::ast::{Expr, Ident, Spanned, TableFactor, Visit, Visitor};
use streamkeeper_sql_expr::expr::ScalarExpr;
use streamkeeper_sql_parser::parser::walk;

use super::aggregate::is_aggregate;
use super::extraction::{ExtractedSubquery, Subquery, has_subquery};
use super::scope::{Relation, Scope};

fn column_name(number: usize) -> String {
    format!("$enclosing{number}")
}

/// Replaces the subqueries' aggregate calls that belong to the enclosing query, `scope`, with internal column
/// names. Returns the replaced calls. Calls with subqueries in their arguments are included only if
/// `with_subqueries` is set.
pub(super) fn lift(subqueries: &mut [ExtractedSubquery], scope: &Scope, with_subqueries: bool) -> Vec<Expr> {
    let mut calls = Vec::new();
    for extracted in subqueries {
        let (Subquery::Scalar(query) | Subquery::Exists(query) | Subquery::In(_, query)) =
            &mut extracted.subquery;
        let inner_relations = relation_names(&**query);
        let _: ControlFlow<()> = walk::expressions_mut(query, |expr| {
            if matches!(expr, Expr::Function(function) if is_aggregate(function))
                && (with_subqueries || !has_subquery(expr))
                && reads_only_outer_columns(expr, scope, &inner_relations)
            {
                let name = Expr::Identifier(Ident::with_span(expr.span(), column_name(calls.len())));
                calls.push(std::mem::replace(expr, name));
            }
            ControlFlow::Continue(())
        });
    }
    calls
}

/// Makes the results of the lifted calls visible to subqueries. Each call has been rewritten to a column of
/// `groups`.
pub(super) fn expose_to_subqueries(calls: &[Expr], groups: &Scope, visible: &mut Scope) {
    for (number, call) in calls.iter().enumerate() {
        if let Expr::Identifier(name) = call
            && let Ok((ScalarExpr::Column { index, .. }, _)) = groups.resolve(std::slice::from_ref(name))
        {
            visible.original_names.push((index, column_name(number)));
            visible.relations.push(Relation { name: Vec::new(), start: index, len: 1 });
        }
    }
}

/// Whether an expression reads at least one column, and only columns that are qualified by a relation of
/// `scope`. The `inner` names shadow the relations of `scope`. Columns of the expression's own subqueries are
/// ignored.
fn reads_only_outer_columns(expr: &Expr, scope: &Scope, inner: &[String]) -> bool {
    let subquery_relations = relation_names(expr);
    let mut reads_any = false;
    let non_outer_column = walk::expressions(expr, |part| match part {
        Expr::Identifier(_) => ControlFlow::Break(()),
        Expr::CompoundIdentifier(parts)
            if parts.len() > 1 && subquery_relations.contains(&parts[0].value) =>
        {
            ControlFlow::Continue(())
        }
        Expr::CompoundIdentifier(parts) => {
            let is_qualified = scope.resolve(parts).is_ok_and(|(_, consumed_parts)| consumed_parts > 1);
            reads_any = true;
            match is_qualified && !parts.iter().rev().skip(1).any(|part| inner.contains(&part.value)) {
                true => ControlFlow::Continue(()),
                false => ControlFlow::Break(()),
            }
        }
        _ => ControlFlow::Continue(()),
    });
    reads_any && non_outer_column.is_continue()
}

/// The names of the relations in a query or an expression, and in its subqueries.
fn relation_names(node: &impl Visit) -> Vec<String> {
    struct RelationNameCollector(Vec<String>);
    impl Visitor for RelationNameCollector {
        type Break = ();

        fn pre_visit_table_factor(&mut self, factor: &TableFactor) -> ControlFlow<()> {
            match factor {
                TableFactor::Table { name, alias: None, .. } => {
                    let last = name.0.last().and_then(|part| part.as_ident());
                    self.0.extend(last.iter().flat_map(|last| {
                        [last.value.as_str(), super::file_stem(&last.value)].map(str::to_owned)
                    }));
                }
                TableFactor::Table { alias, .. }
                | TableFactor::Derived { alias, .. }
                | TableFactor::TableFunction { alias, .. }
                | TableFactor::Function { alias, .. }
                | TableFactor::UNNEST { alias, .. } => {
                    self.0.extend(alias.iter().map(|alias| alias.name.value.clone()));
                }
                TableFactor::MatchRecognize { alias, symbols, .. } => {
                    self.0.extend(alias.iter().map(|alias| alias.name.value.clone()));
                    self.0.extend(symbols.iter().map(|symbol| symbol.symbol.value.clone()));
                }
                _ => {}
            }
            ControlFlow::Continue(())
        }
    }
    let mut names = RelationNameCollector(Vec::new());
    let _ = walk::visit(node, &mut names);
    names.0
}
