//! The optimizer: semantics-preserving rewrites of the logical plan. It pushes filters down ([`filters`]),
//! merges window table functions into window aggregations ([`windows`]), switches aggregate UDFs to
//! [`accumulators`], and prunes unused columns ([`columns`]). In streaming mode, [`variable_top_n`] follows.

mod accumulators;
mod columns;
mod filters;
mod variable_top_n;
mod window_slices;
mod windows;

pub use self::filters::rank_bounds;
pub use self::variable_top_n::rank_by_variable_bounds;
pub use self::window_slices::slice_windows;
use crate::expr::{ScalarExpr, and_all, conjuncts};
use crate::plan::{Node, Plan, PlanRef, Schema};

/// Optimizes a plan. Its output columns do not change.
pub fn optimize(plan: Plan) -> Plan {
    let plan = filters::push_down(plan, Vec::new());
    let plan = plan.rewrite_up(&mut windows::fuse).rewrite_up(&mut accumulators::accumulate);
    let all: Vec<usize> = (0..plan.schema.len()).collect();
    columns::prune(plan, &all)
}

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
        let filter = (!conditions.is_empty()).then(|| and_all(conditions));
        return calc_over(inner.into_plan(), filter, projection, schema);
    }

    let identity = projection.len() == input.schema.len()
        && projection
            .iter()
            .enumerate()
            .all(|(i, p)| matches!(p, ScalarExpr::Column { index, .. } if *index == i));
    if filter.is_none() && identity {
        return Plan { node: input.node, schema };
    }
    Plan { node: Node::Calc { input: PlanRef::new(input), filter, projection }, schema }
}

/// Simplifies a projection at the top of the plan with [`calc_over`].
fn simplify_calc(plan: Plan) -> Plan {
    match plan.node {
        Node::Calc { input, filter, projection } => {
            calc_over(input.into_plan(), filter, projection, plan.schema)
        }
        node => Plan { node, schema: plan.schema },
    }
}

/// Maximum expression depth that merging two projections may produce. Expressions are evaluated recursively
/// on the task's stack.
const MAX_DEPTH: usize = 1_000;

/// The maximum depth of the expressions.
fn max_depth<'a>(exprs: impl IntoIterator<Item = &'a ScalarExpr>) -> usize {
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
