//! References to the columns of enclosing queries ([`ScalarExpr::Outer`]).
//!
//! The binder numbers enclosing queries from 1. After [`enter_subquery`], level 0 is the left input of the
//! join that replaces the subquery, and the other levels are those of that input. Only level 0 is
//! *correlated*: the other levels are constants until their own query is decorrelated.

use std::collections::BTreeSet;

use streamkeeper_sql_expr::expr::ScalarExpr;

use crate::plan::columns::ColumnUse;
use crate::plan::{Plan, PlanRef};

/// Decrements the levels of a bound subquery's outer references, so that level 0 is the query that contains
/// it.
pub(crate) fn enter_subquery(plan: Plan) -> Plan {
    map_outer_levels(plan, &|level| level.saturating_sub(1))
}

/// Increments the levels of a plan's outer references, for its use inside `depth` more subqueries.
pub(crate) fn nest_in_subqueries(plan: Plan, depth: usize) -> Plan {
    if depth == 0 { plan } else { map_outer_levels(plan, &|level| level + depth) }
}

fn map_outer_levels(mut plan: Plan, change: &dyn Fn(usize) -> usize) -> Plan {
    let changed = |expr| match expr {
        ScalarExpr::Outer { level, index, name, data_type } => {
            ScalarExpr::Outer { level: change(level), index, name, data_type }
        }
        other => other,
    };
    visit_expressions(&mut plan, &mut |expr| {
        if expr.reads_outer() {
            *expr = expr.rewrite(&changed);
        }
    });
    plan
}

/// Visits the expressions of the top node, and of all nodes that may read a column of an enclosing query.
fn visit_expressions(plan: &mut Plan, visit: &mut dyn FnMut(&mut ScalarExpr)) {
    for column_use in plan.node.column_uses() {
        if let ColumnUse::Expression(expr) = column_use {
            visit(expr);
        }
    }
    for operand in plan.node.operand_refs_mut() {
        if reads_outer(operand) {
            visit_expressions(operand, visit);
        }
    }
}

/// Whether any expression of a plan reads a column of an enclosing query. This is never true for a view.
fn reads_outer(plan: &PlanRef) -> bool {
    #[derive(Clone)]
    struct ReadsOuter(bool);

    let derive = |plan: &Plan| {
        let reads_itself = plan.node.expressions().into_iter().any(ScalarExpr::reads_outer);
        ReadsOuter(reads_itself || plan.node.operand_refs().into_iter().any(reads_outer))
    };
    plan.property(derive).0
}

/// Whether an expression reads a column of the join's left input.
pub(crate) fn is_correlated(expr: &ScalarExpr) -> bool {
    matches!(expr, ScalarExpr::Outer { level: 0, .. }) || expr.children().iter().any(is_correlated)
}

/// Whether any expression of a plan is correlated.
pub(crate) fn is_correlated_plan(plan: &Plan) -> bool {
    #[derive(Clone)]
    struct IsCorrelated(bool);

    let of_operand = |operand: &PlanRef| operand.property(|plan| IsCorrelated(is_correlated_plan(plan))).0;
    plan.node.expressions().into_iter().any(is_correlated)
        || plan.node.operand_refs().into_iter().any(of_operand)
}

/// The columns of the join's left input that a plan reads, in ascending order.
pub(crate) fn correlated_columns(plan: &mut Plan) -> Vec<usize> {
    fn collect_outer_columns(expr: &ScalarExpr, columns: &mut BTreeSet<usize>) {
        if let ScalarExpr::Outer { level: 0, index, .. } = expr {
            columns.insert(*index);
        }
        expr.children().iter().for_each(|child| collect_outer_columns(child, columns));
    }
    let mut columns = BTreeSet::new();
    visit_expressions(plan, &mut |expr| collect_outer_columns(expr, &mut columns));
    columns.into_iter().collect()
}

/// Rewrites an expression on the join's left input to correlated references, for use in the subquery.
pub(crate) fn as_correlated(expr: &ScalarExpr) -> ScalarExpr {
    expr.rewrite(&|expr| match expr {
        ScalarExpr::Column { index, name, data_type } => {
            ScalarExpr::Outer { level: 0, index, name, data_type }
        }
        other => other,
    })
}

/// Rewrites an expression of the subquery to read the joined row, whose left part has `left_width` columns.
pub(crate) fn on_joined_row(expr: &ScalarExpr, left_width: usize) -> ScalarExpr {
    resolve_correlated(&expr.remap_columns(&|at| at + left_width), &|index| index)
}

/// Replaces each correlated reference with a reference to the column `position(index)`.
pub(super) fn resolve_correlated(expr: &ScalarExpr, position: &dyn Fn(usize) -> usize) -> ScalarExpr {
    expr.rewrite(&|expr| match expr {
        ScalarExpr::Outer { level: 0, index, name, data_type } => {
            ScalarExpr::Column { index: position(index), name, data_type }
        }
        other => other,
    })
}
