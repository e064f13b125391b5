//! Finds more join keys among the predicates of a join.

use streamkeeper_sql_expr::expr::infallible::marked;
use streamkeeper_sql_expr::expr::{ScalarExpr, call};

use crate::optimizer::calc::is_movable;
use crate::plan::is_same_expr;
use crate::plan::join::has_exact_equality;
use crate::plan::join_keys::side_of;

/// [Marks](streamkeeper_sql_expr::expr::infallible) the operands of each comparison that may relate two tables.
pub(super) fn mark_operands(condition: &mut ScalarExpr) {
    let mut pending = vec![condition];
    while let Some(condition) = pending.pop() {
        let ScalarExpr::Call { function, args, .. } = condition else { continue };
        match *function {
            "AND" | "OR" | "IS NOT FALSE" => pending.extend(args),
            "=" | "<>" | "<" | "<=" | ">" | ">=" | "IS NOT DISTINCT FROM"
                if args.iter().all(|operand| !operand.columns().is_empty()) =>
            {
                *args = args.drain(..).map(marked).collect();
            }
            _ => {}
        }
    }
}

/// The equalities within the input `side` that a join's conditions imply: `a = c AND b = c` implies `a = b`.
pub(super) fn implied_equalities(
    on: &[ScalarExpr],
    side: usize,
    left_column_count: usize,
) -> Vec<ScalarExpr> {
    let mut keys: Vec<[&ScalarExpr; 2]> = Vec::new();
    let mut implied = Vec::new();
    for condition in on.iter().filter(|condition| is_movable(condition)) {
        let ScalarExpr::Call { function: "=", args, .. } = condition else { continue };
        let operand_of = |side| args.iter().find(|operand| side_of(operand, left_column_count) == Some(side));
        let (Some(own), Some(other)) = (operand_of(side), operand_of(1 - side)) else { continue };
        if !has_exact_equality(own.data_type(), other.data_type()) {
            continue;
        }

        match keys.iter().find(|[_, earlier]| is_same_expr(earlier, other)) {
            Some(&[first, _]) => implied.extend(call("=", vec![first.clone(), own.clone()]).ok()),
            None => keys.push([own, other]),
        }
    }
    implied
}
