//! Traces the columns that a query copies from its tables.

use streamkeeper_connector_api::bad_rows::KeyOnlyRetractions;
use streamkeeper_connector_api::connector::changes_by_format;
use streamkeeper_sql_expr::expr::ScalarExpr;
use streamkeeper_sql_planner::plan::{Node, Plan};

/// The first node below the projections and filters of `plan`.
pub(crate) fn origin(plan: &Plan) -> &Plan {
    match &plan.node {
        Node::Calc { input, .. } | Node::ExactRetractions { input, .. } => origin(input),
        _ => plan,
    }
}

/// The column of the [`origin`] that a column of `plan` copies or casts.
fn origin_column(plan: &Plan, column: usize) -> Option<usize> {
    match &plan.node {
        Node::Calc { input, projection, .. } => origin_column(input, copied_column(&projection[column])?),
        Node::ExactRetractions { input, .. } => origin_column(input, column),
        _ => Some(column),
    }
}

pub(super) fn copied_column(expr: &ScalarExpr) -> Option<usize> {
    match expr {
        ScalarExpr::Column { index, .. } => Some(*index),
        ScalarExpr::Cast { input, .. } => copied_column(input),
        _ => None,
    }
}

/// Describes the retractions of `plan` that have only `key`. `None` unless another system writes its changelog.
pub(crate) fn key_only_retractions(plan: &Plan, key: &[usize]) -> Option<KeyOnlyRetractions> {
    let origin = origin(plan);
    let mut may_omit = match &origin.node {
        Node::Scan { table, columns, .. } if changes_by_format(&table.options) => {
            let table_key =
                Vec::from_iter(table.primary_key.iter().flat_map(|at| table.columns[*at].value.columns()));
            let is_value = |column: &usize| *column < table.physical.len() && !table_key.contains(column);
            columns.iter().map(is_value).collect()
        }
        Node::ChangeCodes { .. } => vec![true; origin.schema.len()],
        _ => return None,
    };
    for column in key.iter().filter_map(|column| origin_column(plan, *column)) {
        may_omit[column] = false;
    }

    let is_omitted = |column: &usize| origin_column(plan, *column).is_some_and(|column| may_omit[column]);
    Some(KeyOnlyRetractions {
        key: key.to_vec(),
        omitted: (0..plan.schema.len()).filter(is_omitted).collect(),
    })
}
