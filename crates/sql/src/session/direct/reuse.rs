//! Decides whether a statement's expressions can be compiled once for all values of their arguments.

use streamkeeper_sql_expr::expr::ScalarExpr;
use streamkeeper_sql_expr::expr::live_config::reads_config;
use streamkeeper_sql_expr::expr::parameter::argument_index;
use streamkeeper_sql_expr::expr::postgres::PgType;
use streamkeeper_sql_planner::plan::{Node, Plan};
use streamkeeper_types::schema::TypeKind;

pub(super) const MAX_PRECISION: u8 = 38;
/// A `numeric` result of the maximum precision with at least this scale may have given up decimal places.
const MIN_REDUCED_SCALE: u8 = 16;

/// Limits on a plan's expressions, which a connection retains, and evaluates on its own stack.
const MAX_EXPRESSION_DEPTH: usize = 16;
const MAX_EXPRESSION_NODES: usize = 4_000;

/// The expressions of a plan's `VALUES` lists, filters and projections.
pub(in crate::session) fn expressions_of(plan: &Plan) -> Vec<&ScalarExpr> {
    let mut exprs = Vec::new();
    for plan in plan.nodes_with_lookups() {
        match &plan.node {
            Node::Values { rows } => exprs.extend(rows.iter().flatten()),
            Node::Calc { filter, projection, .. } => exprs.extend(projection.iter().chain(filter)),
            _ => {}
        }
    }
    exprs
}

/// Whether expressions are within the limits, and can serve any values of their arguments.
pub(in crate::session) fn are_reusable(mut exprs: Vec<&ScalarExpr>) -> bool {
    if exprs.iter().any(|expr| expr.depth() > MAX_EXPRESSION_DEPTH) {
        return false;
    }

    for _ in 0..MAX_EXPRESSION_NODES {
        let Some(expr) = exprs.pop() else { return true };
        if needs_own_plan(expr) {
            return false;
        }
        exprs.extend(expr.children());
    }
    false
}

/// Whether a node needs a job, or would get another type with literals in place of its arguments.
fn needs_own_plan(expr: &ScalarExpr) -> bool {
    let ScalarExpr::Call { function, args, data_type } = expr else {
        return matches!(expr, ScalarExpr::User { .. });
    };
    if reads_config(function) {
        return true;
    }
    let TypeKind::Decimal { precision, scale } = data_type.kind else { return false };

    let is_numeric = |arg: &ScalarExpr| matches!(arg.data_type().kind, TypeKind::Decimal { .. });
    let may_be_rounded = precision == MAX_PRECISION && scale >= MIN_REDUCED_SCALE;
    match &args[..] {
        [operand] => may_be_rounded && PgType::of_expr(operand) == PgType::Text && reads_argument(operand),
        // A column of the type `numeric` leaves no digits to spare, whatever the other operand.
        [left, right]
            if scale == MIN_REDUCED_SCALE && left.data_type().kind == data_type.kind && is_numeric(right) =>
        {
            reads_argument(left)
        }
        // An operand of another type can determine the scale, as in `round(x, $1)`.
        _ => args.iter().any(|arg| reads_argument(arg) && (may_be_rounded || !is_numeric(arg))),
    }
}

pub(in crate::session) fn reads_argument(expr: &ScalarExpr) -> bool {
    argument_index(expr).is_some() || expr.children().iter().any(reads_argument)
}
