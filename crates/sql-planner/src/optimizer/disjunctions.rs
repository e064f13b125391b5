//! Optimizer rule that extracts join keys and filters from a disjunction over several tables.
//!
//! ```text
//! (a.id = b.id AND a.x = 1 AND b.y = 2) OR (a.id = b.id AND a.x = 3 AND b.y = 4)
//!
//! common factor:  a.id = b.id
//! implied for a:  a.x = 1 OR a.x = 3
//! ```

use streamkeeper_sql_expr::expr::{ScalarExpr, and_all, operands, or_all};

use super::calc::is_movable;
use crate::plan::is_same_expr;

/// Factors the conjuncts that all branches of an OR share out of it: `(a AND b) OR (a AND c)` becomes
/// `[a, b OR c]`.
pub(super) fn factor_common_conjuncts(condition: ScalarExpr) -> Vec<ScalarExpr> {
    let branches: Vec<_> =
        operands("OR", &condition).into_iter().map(|branch| operands("AND", branch)).collect();
    if branches.len() < 2 {
        return vec![condition];
    }

    let is_in_all = |part: &ScalarExpr| branches[1..].iter().all(|branch| contains(branch, part));
    let common: Vec<_> =
        branches[0].iter().copied().filter(|part| is_in_all(part) && is_movable(part)).collect();
    let mut factors: Vec<ScalarExpr> = common.iter().copied().cloned().collect();
    // Leave the OR intact if it is not movable: a common factor may guard an operand that can fail.
    if common.is_empty() || !is_movable(&condition) {
        factors.push(condition);
        return factors;
    }

    let mut remainders = Vec::new();
    for branch in branches {
        let rest: Vec<_> = branch.into_iter().filter(|part| !contains(&common, part)).cloned().collect();
        if rest.is_empty() {
            return factors;
        }
        remainders.push(and_all(rest));
    }
    factors.push(or_all(remainders));
    factors
}

fn contains(parts: &[&ScalarExpr], wanted: &ScalarExpr) -> bool {
    parts.iter().any(|part| is_same_expr(part, wanted) || is_mirrored_equality(part, wanted))
}

fn is_mirrored_equality(a: &ScalarExpr, b: &ScalarExpr) -> bool {
    let is_equality = |expr: &ScalarExpr| matches!(expr, ScalarExpr::Call { function: "=", .. });
    is_equality(a)
        && is_equality(b)
        && a.children().iter().zip(b.children().iter().rev()).all(|(a, b)| is_same_expr(a, b))
}

/// Derives a condition that is true whenever `condition` is, and reads only the columns that `is_wanted`
/// accepts.
pub(super) fn implied_condition(
    condition: &ScalarExpr,
    is_wanted: &dyn Fn(usize) -> bool,
) -> Option<ScalarExpr> {
    match condition {
        ScalarExpr::Call { function: "OR", .. } => {
            let branches =
                operands("OR", condition).into_iter().map(|branch| implied_condition(branch, is_wanted));
            branches.collect::<Option<_>>().map(or_all)
        }
        ScalarExpr::Call { function: "AND", .. } => {
            let parts =
                operands("AND", condition).into_iter().filter_map(|part| implied_condition(part, is_wanted));
            let parts: Vec<ScalarExpr> = parts.collect();
            if parts.is_empty() { None } else { Some(and_all(parts)) }
        }
        _ => {
            let columns = condition.columns();
            let is_local = !columns.is_empty() && columns.into_iter().all(is_wanted);
            if is_local && is_movable(condition) { Some(condition.clone()) } else { None }
        }
    }
}
