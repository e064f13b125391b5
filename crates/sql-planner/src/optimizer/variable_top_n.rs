//! Optimizer rule for a streaming Top-N without a constant number of rows.
//!
//! - N is a column, as in `WHERE rownum <= quota`. `ROW_NUMBER()` is then an OVER aggregation, which is
//!   incremental only for one ascending column. Any other order is planned as a rank without an upper bound.
//! - `RANK()` and `DENSE_RANK()` keep all ties. They become an OVER aggregation of the whole partition.
//!
//! Invariant: the filter on the rank is retained, so the final rows are the same as in batch mode.

use streamkeeper_sql_expr::expr::aggregate::AggregateFunction;
use streamkeeper_sql_expr::expr::{ScalarExpr, conjuncts};
use streamkeeper_sql_expr::spec::{Bound, Frame, number_call};

use crate::plan::{Node, Plan};

/// Plans each Top-N whose N is not a constant.
pub fn rank_by_variable_bounds(plan: Plan) -> Plan {
    plan.rewrite_up(&mut rank_node)
}

fn rank_node(mut plan: Plan) -> Plan {
    if let Node::RowNumber { input, function, partition, order } = plan.node {
        let frame = Frame { rows: false, start: Bound::Unbounded, end: Bound::Unbounded };
        let calls = vec![number_call(function)];
        let node = Node::Over { input, partition, order, frame, frame_scale: 0, extended_frame: None, calls };
        return Plan { node, ..plan };
    }
    if let Node::Calc { input, filter: Some(filter), .. } = &mut plan.node
        && let Some(rank_column) = input.schema.len().checked_sub(1)
        && matches!(input.node, Node::Over { .. })
        && conjuncts(filter).iter().any(|condition| is_upper_bound(condition, rank_column))
    {
        input.replace(into_rank);
    }
    plan
}

/// Whether `condition` bounds `rank_column` from above, by an expression of other columns.
fn is_upper_bound(condition: &ScalarExpr, rank_column: usize) -> bool {
    let ScalarExpr::Call { function, args, .. } = condition else { return false };
    let bounds = |low: &ScalarExpr, high: &ScalarExpr| {
        let is_rank = matches!(low, ScalarExpr::Column { index, .. } if *index == rank_column);
        is_rank && high.columns().into_iter().all(|column| column != rank_column)
    };
    match (*function, args.as_slice()) {
        ("<" | "<=", [a, b]) => bounds(a, b),
        (">" | ">=", [a, b]) => bounds(b, a),
        ("=", [a, b]) => bounds(a, b) || bounds(b, a),
        _ => false,
    }
}

fn into_rank(Plan { node, schema }: Plan) -> Plan {
    let node = match node {
        Node::Over { input, partition, mut order, calls, .. }
            if matches!(calls.as_slice(), [call] if call.function == AggregateFunction::RowNumber)
                && !matches!(order.as_slice(), [key] if !key.descending) =>
        {
            // Drop the sort keys from processing time on: it is the arrival order, which leaves no ties.
            let proctime_key = order.iter().position(|key| input.schema[key.column].proctime);
            let newest_first = proctime_key.is_some_and(|at| order[at].descending);
            order.truncate(proctime_key.unwrap_or(order.len()));
            let rank_start = 1;
            let rank_end = u64::MAX;
            Node::Rank { input, partition, order, newest_first, rank_start, rank_end, output_rank: true }
        }
        node => node,
    };
    Plan { node, schema }
}
