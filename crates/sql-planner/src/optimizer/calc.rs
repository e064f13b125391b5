//! Builds and merges the nodes that filter and project, and measures their expressions.

use streamkeeper_sql_expr::expr::{ScalarExpr, and_all, conjuncts};

use crate::plan::join::has_exact_equality;
use crate::plan::{Node, Plan, PlanRef, Schema, all_columns};

/// Adds a projection and filter over `input`. They are merged into a projection below where possible, and
/// omitted if they have no effect.
pub fn calc_over(
    input: Plan,
    filter: Option<ScalarExpr>,
    projection: Vec<ScalarExpr>,
    schema: Schema,
) -> Plan {
    if let Node::Calc { projection: below, .. } = &input.node
        && can_inline(below, filter.as_ref(), &projection)
        && max_depth(below) + max_depth(projection.iter().chain(&filter)) <= MAX_DEPTH
        && let Node::Calc { input: inner, filter: first, projection: below } = input.node
    {
        let mut conditions: Vec<ScalarExpr> = first.iter().flat_map(conjuncts).collect();
        conditions.extend(filter.iter().flat_map(|f| conjuncts(&f.inline_columns(&below))));
        let projection = projection.iter().map(|p| p.inline_columns(&below)).collect();
        let filter = if conditions.is_empty() { None } else { Some(and_all(conditions)) };
        return calc_over(inner.into_plan(), filter, projection, schema);
    }

    let is_identity = projection.len() == input.schema.len()
        && projection
            .iter()
            .enumerate()
            .all(|(i, p)| matches!(p, ScalarExpr::Column { index, .. } if *index == i));
    if filter.is_none() && is_identity {
        return Plan { node: input.node, schema };
    }
    Plan { node: Node::Calc { input: PlanRef::new(input), filter, projection }, schema }
}

/// Simplifies the plan's root with [`calc_over`], if the root is a projection.
pub(super) fn simplify_calc(plan: Plan) -> Plan {
    match plan.node {
        Node::Calc { input, filter, projection } => {
            calc_over(input.into_plan(), filter, projection, plan.schema)
        }
        node => Plan { node, schema: plan.schema },
    }
}

/// Maximum expression depth that merging two projections may produce. Expressions are evaluated recursively
/// on the task's stack.
pub(super) const MAX_DEPTH: usize = 1_000;

/// The maximum depth of the expressions.
pub(super) fn max_depth<'a>(exprs: impl IntoIterator<Item = &'a ScalarExpr>) -> usize {
    exprs.into_iter().map(ScalarExpr::depth).max().unwrap_or(0)
}

/// Whether the projection `below` can be inlined: each computed expression is deterministic and used at most
/// once.
fn can_inline(below: &[ScalarExpr], filter: Option<&ScalarExpr>, above: &[ScalarExpr]) -> bool {
    below.iter().enumerate().all(|(i, expr)| {
        if matches!(expr, ScalarExpr::Column { .. } | ScalarExpr::Literal { .. }) {
            return true;
        }
        let uses: usize = above.iter().chain(filter).map(|e| count_uses(e, i)).sum();
        expr.is_deterministic() && uses <= 1
    })
}

fn count_uses(expr: &ScalarExpr, column: usize) -> usize {
    match expr {
        ScalarExpr::Column { index, .. } => usize::from(*index == column),
        ScalarExpr::Outer { .. } | ScalarExpr::Literal { .. } => 0,
        ScalarExpr::Call { args, .. } | ScalarExpr::User { args, .. } => {
            args.iter().map(|a| count_uses(a, column)).sum()
        }
        ScalarExpr::Cast { input, .. } => count_uses(input, column),
    }
}

/// Filters `plan` to the rows for which all `conditions` are true.
pub(super) fn with_filter(plan: Plan, conditions: Vec<ScalarExpr>) -> Plan {
    if conditions.is_empty() {
        return plan;
    }
    let projection = all_columns(&plan.schema);
    let schema = plan.schema.clone();
    calc_over(plan, Some(and_all(conditions)), projection, schema)
}

/// The number of nodes in an expression.
pub(super) fn node_count(expr: &ScalarExpr) -> usize {
    1 + expr.children().iter().map(node_count).sum::<usize>()
}

/// How many nodes would be evaluated repeatedly if `projection` were inlined into `expr`.
pub(super) fn duplicated_nodes(expr: &ScalarExpr, projection: &[ScalarExpr]) -> usize {
    let computed = expr.columns().into_iter().filter(|column| !projection[*column].children().is_empty());
    computed.map(|column| (count_uses(expr, column) - 1) * node_count(&projection[column])).sum()
}

/// Whether a condition may be evaluated anywhere, any number of times, and on rows that the query discards.
pub(super) fn is_movable(condition: &ScalarExpr) -> bool {
    !is_placement_sensitive(condition) && !condition.can_fail()
}

/// Whether a condition's result depends on where it is evaluated. An equality of two floating-point columns
/// is an example. As a join key it compares bits. As a filter it treats NaN as unequal to itself, and `0.0`
/// as equal to `-0.0`.
pub(super) fn is_placement_sensitive(condition: &ScalarExpr) -> bool {
    if let ScalarExpr::Call { function: "=", args, .. } = condition
        && let [ScalarExpr::Column { data_type, .. }, ScalarExpr::Column { .. }] = args.as_slice()
        && !has_exact_equality(data_type, data_type)
    {
        return true;
    }
    !condition.is_deterministic()
}

/// Splits the conditions into those that can be pushed down and the rest. A pushable condition is
/// deterministic and reads at least one column, and all its columns satisfy `is_available`.
pub(super) fn partition_pushable(
    conditions: Vec<ScalarExpr>,
    is_available: impl Fn(usize) -> bool,
) -> (Vec<ScalarExpr>, Vec<ScalarExpr>) {
    conditions.into_iter().partition(|c| {
        let columns = c.columns();
        !columns.is_empty() && c.is_deterministic() && columns.into_iter().all(&is_available)
    })
}
