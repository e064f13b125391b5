//! Decides which filter a subplan gets when its consumers have different ones.
//!
//! For `WHERE paid AND region = 1` and `WHERE paid AND region = 2` over one view, the view is computed with
//! `paid AND (region = 1 OR region = 2)`, and each consumer applies its own comparison afterwards.

use std::collections::BTreeSet;

use streamkeeper_sql_expr::expr::error_values::true_on_error;
use streamkeeper_sql_expr::expr::infallible::marked;
use streamkeeper_sql_expr::expr::{ScalarExpr, and_all, or_all};

use crate::optimizer::calc::{is_movable, node_count};
use crate::plan::columns::ColumnUse;
use crate::plan::digest::digest;
use crate::plan::{Node, Plan, is_same_expr};

/// The maximum number of nodes in a disjunction that is pushed down. Each level of shared views could double
/// the disjunction's size.
const MAX_DISJUNCTION_NODES: usize = 400;

/// Whether the conditions only remove rows, and so can be applied to the output of a shared subplan. This is
/// false if a condition supplies join keys, bounds a rank or prevents an error. Such a condition must be
/// pushed down to its operator.
pub(super) fn can_filter_afterwards(plan: &Plan, conditions: &[ScalarExpr]) -> bool {
    let only_removes_rows = |condition| is_movable(condition) && !relates_columns(condition);
    conditions.is_empty() || (conditions.iter().all(only_removes_rows) && !relies_on_filters(plan))
}

/// Whether the condition has a comparison or other operand of AND, OR and NOT that reads several columns.
fn relates_columns(condition: &ScalarExpr) -> bool {
    match condition {
        ScalarExpr::Call { function: "AND" | "OR" | "NOT", args, .. } => args.iter().any(relates_columns),
        _ => condition.columns().len() > 1,
    }
}

/// Whether the plan has a rank that a filter may bound, or an expression whose error a filter may prevent.
fn relies_on_filters(plan: &Plan) -> bool {
    #[derive(Clone)]
    struct ReliesOnFilters(bool);

    let can_fail = |read: &ColumnUse<'_>| matches!(read, ColumnUse::Expression(expr) if expr.can_fail());
    matches!(plan.node, Node::RowNumber { .. })
        || plan.node.clone().column_uses().iter().any(can_fail)
        || plan
            .input_refs()
            .iter()
            .any(|input| input.property(|input| ReliesOnFilters(relies_on_filters(input))).0)
}

/// The conditions to push into a shared subplan. They pass every row that any consumer needs. Returns `None`
/// if the consumers filter different tables, because separate copies of the subplan are then smaller.
pub(super) fn weakest_conditions(plan: &Plan, demands: &[&Vec<ScalarExpr>]) -> Option<Vec<ScalarExpr>> {
    let mut conditions = common_conditions(demands);
    let specific: Vec<_> =
        demands.iter().map(|demand| remaining_conditions(demand.to_vec(), &conditions)).collect();
    if specific.iter().any(Vec::is_empty) {
        return Some(conditions);
    }

    let sources = specific.iter().map(|conditions| {
        conditions.iter().flat_map(ScalarExpr::columns).map(|at| source_of(plan, at)).collect()
    });
    let common_sources = sources.reduce(|common: BTreeSet<String>, sources| &common & &sources)?;
    if common_sources.is_empty() {
        return None;
    }

    let disjunction = or_all(specific.into_iter().map(and_all).collect());
    if node_count(&disjunction) <= MAX_DISJUNCTION_NODES {
        conditions.push(disjunction);
    }
    Some(conditions)
}

/// Whether a condition on the plan's rows may bound a rank, or be the key of a join.
pub(super) fn configures_operator(mut plan: &Plan, condition: &ScalarExpr) -> bool {
    let mut columns = condition.columns();
    while !columns.is_empty() {
        let origins: Option<Vec<_>> = columns.iter().map(|column| plan.origin(*column)).collect();
        let Some(origins) = origins else { return matches!(plan.node, Node::RowNumber { .. }) };

        let (operand, _) = origins[0];
        if origins.iter().any(|(other, _)| *other != operand) {
            return true;
        }
        plan = plan.node.operands()[operand];
        columns = origins.into_iter().map(|(_, position)| position).collect();
    }
    false
}

/// The conditions that all consumers demand, in a form that cannot fail without the consumers' other conditions.
pub(super) fn common_guards(demands: &[&Vec<ScalarExpr>]) -> Vec<ScalarExpr> {
    let infallible = |condition: ScalarExpr| {
        if condition.can_fail() { marked(true_on_error(condition)) } else { condition }
    };
    common_conditions(demands).into_iter().map(infallible).filter(is_movable).collect()
}

/// The conditions that all consumers demand.
pub(in crate::optimizer) fn common_conditions(demands: &[&Vec<ScalarExpr>]) -> Vec<ScalarExpr> {
    let Some((first, others)) = demands.split_first() else { return Vec::new() };
    let is_common =
        |condition| others.iter().all(|other| other.iter().any(|found| is_same_expr(condition, found)));
    first.iter().filter(|condition| is_common(condition)).cloned().collect()
}

/// The `conditions` that are not among those `applied`.
pub(in crate::optimizer) fn remaining_conditions(
    mut conditions: Vec<ScalarExpr>,
    applied: &[ScalarExpr],
) -> Vec<ScalarExpr> {
    if conditions == applied {
        return Vec::new();
    }
    conditions.retain(|condition| !applied.iter().any(|found| is_same_expr(condition, found)));
    conditions
}

/// The digest of the node that reads or computes a column.
fn source_of(mut plan: &Plan, mut column: usize) -> String {
    while let Some((operand, position)) = plan.origin(column) {
        plan = plan.node.operands()[operand];
        column = position;
    }
    digest(plan)
}
