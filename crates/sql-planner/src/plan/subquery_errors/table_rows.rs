//! Finds the errors for which a row of the subquery's own tables is at fault.
//!
//! Such a row is the bad row, as it would be in a join. If its error were captured, the valid outer rows would
//! become dead letters in its place.

use streamkeeper_sql_expr::expr::ScalarExpr;
use streamkeeper_sql_expr::expr::error_values::{can_raise, value_of};

use super::results::has_required_rows;
use crate::plan::{Node, Plan, PlanRef};

/// Whether no error of the plan can come from an aggregated row, an outer row or a constant.
pub(super) fn fails_only_on_table_rows(plan: &Plan) -> bool {
    #[derive(Clone)]
    struct HasTableRows(bool);

    let has_table_rows = |input: &PlanRef| {
        input.property(|input| HasTableRows(!projects_outer_row(input) && fails_only_on_table_rows(input))).0
    };
    !has_required_rows(plan)
        && plan.node.expressions().into_iter().all(fails_only_on_columns)
        && plan.input_refs().into_iter().all(has_table_rows)
}

fn projects_outer_row(plan: &Plan) -> bool {
    matches!(&plan.node, Node::Calc { projection, .. } if projection.iter().any(ScalarExpr::reads_outer))
}

fn fails_only_on_columns(expr: &ScalarExpr) -> bool {
    let is_row_error =
        |part: &ScalarExpr| can_raise(part) && !part.reads_outer() && !part.columns().is_empty();
    !can_raise(&expr.rewrite(&|part| if is_row_error(&part) { value_of(part) } else { part }))
}
