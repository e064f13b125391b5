//! Moves the check of a subquery's value up to the expressions that read the value. A filter, join, limit or
//! `CASE` in between can then prevent the error.
//!
//! Invariant: the result for a node does not depend on its consumer, so common subplans stay equal.

use streamkeeper_sql_expr::expr::ScalarExpr;
use streamkeeper_sql_expr::expr::error_values::{as_check, split_checked};

use super::unchecked::UncheckedPlan;
use crate::plan::dag::Rewrites;
use crate::plan::{Node, Plan, PlanRef};

/// Postpones all checks of a plan. Its columns do not change.
pub(crate) fn postpone_checks(plan: Plan) -> Plan {
    without_checks(plan).into_checked()
}

/// Like [`postpone_checks`], but leaves the checks of the output columns to the caller.
pub(super) fn without_checks(plan: Plan) -> UncheckedPlan {
    postpone(plan, &mut Rewrites::default())
}

/// Whether any node computes a column that is only a check.
fn contains_checks(plan: &Plan) -> bool {
    #[derive(Clone)]
    struct ContainsChecks(bool);

    let is_check = |output: &ScalarExpr| split_checked(output).is_some();
    let of_input = |input: &PlanRef| input.property(|input| ContainsChecks(contains_checks(input))).0;
    matches!(&plan.node, Node::Calc { projection, .. } if projection.iter().any(is_check))
        || plan.input_refs().into_iter().any(of_input)
}

fn postpone(plan: Plan, rewrites: &mut Rewrites<UncheckedPlan>) -> UncheckedPlan {
    if !contains_checks(&plan) {
        return UncheckedPlan::plain(plan);
    }

    match &plan.node {
        Node::Calc { input, filter, projection } => {
            let mut input = rewrites.of(input.clone(), postpone);
            if filter.is_none()
                && !input.has_errors()
                && let Some(errors) = checked_columns(projection)
            {
                input.plan.schema[..errors.len()].clone_from_slice(&plan.schema);
                return UncheckedPlan { errors, ..input };
            }

            let filter = filter.as_ref().map(|filter| input.with_checks(filter));
            let outputs: Vec<_> = projection.iter().map(|output| postponed_output(output, &input)).collect();
            UncheckedPlan::calc(input.plan, filter, &outputs, None, plan.schema)
        }
        Node::Join { .. }
        | Node::RowNumber { .. }
        | Node::Over { .. }
        | Node::Sort { fetch: Some(_), .. } => {
            let inputs =
                plan.input_refs().into_iter().map(|input| rewrites.of(input.clone(), postpone)).collect();
            UncheckedPlan::forward(plan, inputs)
        }
        _ => UncheckedPlan::plain(
            plan.map_input_refs(&mut |input| PlanRef::new(rewrites.of(input, postpone).into_checked())),
        ),
    }
}

/// An output that is computed from an unchecked column gets an error column too.
fn postponed_output(output: &ScalarExpr, input: &UncheckedPlan) -> ScalarExpr {
    let reads_unchecked = output.columns().into_iter().any(|at| input.errors[at].is_some());
    if reads_unchecked { as_check(input.with_checks(output)) } else { output.clone() }
}

/// The error column of each output, if a projection does nothing but check columns. This pass builds such
/// projections. Recognizing them makes it idempotent, which matters because it runs on subqueries first.
fn checked_columns(projection: &[ScalarExpr]) -> Option<Vec<Option<usize>>> {
    let mut errors = Vec::new();
    for (at, output) in projection.iter().enumerate() {
        let (error, value) = match split_checked(output) {
            Some((ScalarExpr::Column { index, .. }, value)) => (Some(*index), value),
            _ => (None, output),
        };
        if !matches!(value, ScalarExpr::Column { index, .. } if *index == at) {
            return None;
        }
        errors.push(error);
    }
    errors.iter().any(Option::is_some).then_some(errors)
}
