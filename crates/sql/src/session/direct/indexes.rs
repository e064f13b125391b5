//! Chooses the index range for each execution of a read, once the values in its filter are known.
//!
//! Invariant: an index only narrows the read. The query's whole filter, sort and limit still apply.

use arrow::array::{Array, AsArray};
use streamkeeper_sql_expr::expr::parameter::argument_index;
use streamkeeper_sql_expr::expr::postgres::any_equality;
use streamkeeper_sql_expr::expr::{
    EvalContext, ScalarExpr, and_all, clock, evaluate_constant, fold, literal,
};
use streamkeeper_sql_operators::materialized_table::IndexRead;
use streamkeeper_sql_planner::plan::{Node, Plan, Table};

use super::arguments::Arguments;
use super::keys::MAX_KEYS;
use crate::analysis::table_indexes::{FirstRows, choose_index, remap_order};

pub(super) struct IndexCondition {
    filter: Option<ScalarExpr>,
    pub(super) first_rows: Option<FirstRows>,
    ctx: EvalContext,
}

impl IndexCondition {
    pub(super) fn new(conditions: &[ScalarExpr], ctx: &EvalContext) -> Self {
        let filter = (!conditions.is_empty()).then(|| and_all(conditions.to_vec()).rewrite(&flattened));
        Self { filter, first_rows: None, ctx: ctx.clone() }
    }

    pub(super) fn choose(
        &self,
        table: &Table,
        columns: &[usize],
        arguments: &Arguments,
    ) -> Option<IndexRead> {
        let values = arguments.values();
        let with_value = |node: ScalarExpr| {
            let value = match argument_index(&node) {
                Some(index) => values.get(index).cloned(),
                None if clock::is_current_time(&node) => evaluate_constant(&node, &self.ctx),
                None => None,
            };
            match value {
                Some(value) => literal(value, node.data_type().clone()),
                None => node,
            }
        };

        let filter = self.filter.as_ref().map(|filter| {
            fold(&filter.rewrite(&with_value), &self.ctx).rewrite(&|node| as_in_list(&node).unwrap_or(node))
        });
        Some(
            choose_index(table, columns, filter.as_ref(), self.first_rows.as_ref(), self.ctx.time_zone)?.read,
        )
    }
}

/// The rows of a scan that a sort with a limit needs, if only a filter and copies of columns are between them.
pub(super) fn first_rows(sort: &Plan) -> Option<FirstRows> {
    let Node::Sort { input, order, offset, fetch } = &sort.node else { return None };
    let first = FirstRows { order: order.clone(), count: offset.saturating_add((*fetch)?) };
    match &input.node {
        Node::Scan { .. } => Some(first),
        Node::Calc { input, projection, .. } if matches!(input.node, Node::Scan { .. }) => {
            remap_order(&first, |output| match &projection[output] {
                ScalarExpr::Column { index, .. } => Some(*index),
                _ => None,
            })
        }
        _ => None,
    }
}

/// Turns a chain of AND or OR into one call, so that a connection's stack suffices to rewrite it.
fn flattened(node: ScalarExpr) -> ScalarExpr {
    let ScalarExpr::Call { function: function @ ("AND" | "OR"), args, data_type } = node else { return node };
    let mut flat = Vec::new();
    for arg in args {
        match arg {
            ScalarExpr::Call { function: inner, args, .. } if inner == function => flat.extend(args),
            other => flat.push(other),
        }
    }
    ScalarExpr::Call { function, args: flat, data_type }
}

/// Rewrites `value = ANY (array)` with a constant array to an IN with a packed list.
fn as_in_list(node: &ScalarExpr) -> Option<ScalarExpr> {
    let [value, array] = any_equality(node)?;
    let ScalarExpr::Literal { value: list, .. } = array else { return None };
    if list.as_list::<i32>().values().len() > MAX_KEYS {
        return None;
    }
    let args = vec![value.clone(), array.clone()];
    Some(ScalarExpr::Call { function: "IN", args, data_type: node.data_type().clone() })
}
