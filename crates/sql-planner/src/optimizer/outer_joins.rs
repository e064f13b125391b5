//! Optimizer rule that simplifies an outer join if its NULL-padded rows are discarded later.
//!
//! In `a LEFT JOIN b … WHERE b.x > 0`, no padded row passes the filter. As an inner join, the join can be
//! reordered, lets the filter move into `b`, and emits no retractions of padded rows.

use streamkeeper_sql_expr::expr::{ScalarExpr, call, operands};
use streamkeeper_sql_expr::spec::JoinKind;

use super::calc::is_movable;
use crate::plan::features::PlanFeatures;
use crate::plan::{Node, Plan, column};

/// The simplest join kind that returns the same rows as `kind` once `filters` are applied.
pub(super) fn simplest_kind(
    features: PlanFeatures,
    kind: JoinKind,
    filters: &[ScalarExpr],
    left_column_count: usize,
) -> JoinKind {
    let is_discarded = |is_null: &dyn Fn(usize) -> bool| {
        filters.iter().any(|filter| rejects_nulls(features, filter, is_null))
    };
    let pads_left = matches!(kind, JoinKind::Right | JoinKind::Full)
        && !is_discarded(&|column| column < left_column_count);
    let pads_right = matches!(kind, JoinKind::Left | JoinKind::Full)
        && !is_discarded(&|column| column >= left_column_count);
    match (kind, pads_left, pads_right) {
        (JoinKind::Semi | JoinKind::Anti, ..) => kind,
        (_, true, true) => JoinKind::Full,
        (_, true, false) => JoinKind::Right,
        (_, false, true) => JoinKind::Left,
        (_, false, false) => JoinKind::Inner,
    }
}

/// Returns the `IS NOT NULL` checks that the join condition `on` implies for `input`. Only columns that an
/// outer join pads with NULLs get a check. The input's columns start at `offset`.
pub(super) fn null_checks(
    features: PlanFeatures,
    on: &[ScalarExpr],
    input: &Plan,
    offset: usize,
) -> Vec<ScalarExpr> {
    let mut required = Vec::new();
    for condition in on.iter().filter(|condition| is_movable(condition)) {
        let columns =
            condition.columns().into_iter().filter(|at| (offset..offset + input.schema.len()).contains(at));
        required.extend(columns.filter(|at| rejects_nulls(features, condition, &|column| column == *at)));
    }
    required.sort_unstable();
    required.dedup();

    let padded = required.into_iter().map(|at| at - offset).filter(|at| is_padded(input, *at));
    padded.filter_map(|at| call("IS NOT NULL", vec![column(&input.schema, at)]).ok()).collect()
}

/// Whether a column comes, through projections and joins, from the padded side of an outer join.
fn is_padded(plan: &Plan, column: usize) -> bool {
    let Some((operand, position)) = plan.origin(column) else { return false };
    match (&plan.node, operand) {
        (Node::Join { kind: JoinKind::Full, .. }, _)
        | (Node::Join { kind: JoinKind::Right, .. }, 0)
        | (Node::Join { kind: JoinKind::Left, .. }, 1) => true,
        (Node::Join { .. } | Node::Calc { .. }, _) => is_padded(plan.node.operands()[operand], position),
        _ => false,
    }
}

/// Whether a condition is never true if the columns selected by `is_null` are NULL.
fn rejects_nulls(features: PlanFeatures, condition: &ScalarExpr, is_null: &dyn Fn(usize) -> bool) -> bool {
    let rejects = |operand: &ScalarExpr| rejects_nulls(features, operand, is_null);
    match condition {
        ScalarExpr::Call { function: "AND", .. } => operands("AND", condition).into_iter().any(rejects),
        ScalarExpr::Call { function: "OR", .. } => operands("OR", condition).into_iter().all(rejects),
        ScalarExpr::Call { function: "IS TRUE", args, .. } => rejects(&args[0]),
        ScalarExpr::Call { function: "IS NOT NULL" | "IS FALSE", args, .. } => {
            yields_null(features, &args[0], is_null)
        }
        _ => yields_null(features, condition, is_null),
    }
}

/// Whether an expression is NULL if the columns selected by `is_null` are NULL.
fn yields_null(features: PlanFeatures, expr: &ScalarExpr, is_null: &dyn Fn(usize) -> bool) -> bool {
    match expr {
        ScalarExpr::Column { index, .. } => is_null(*index),
        ScalarExpr::Call { function: function @ ("AND" | "OR"), .. } => {
            operands(function, expr).into_iter().all(|operand| yields_null(features, operand, is_null))
        }
        _ => expr
            .strict_operands(features.version())
            .iter()
            .any(|operand| yields_null(features, operand, is_null)),
    }
}
