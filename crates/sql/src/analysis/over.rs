//! Classifies OVER windows by how a stream can evaluate them.

use streamkeeper_sql_expr::expr::aggregate::AggregateFunction as F;
use streamkeeper_sql_expr::spec::{AggregateCall, Bound, Frame, SortKey};
use streamkeeper_sql_planner::plan::{Node, Plan, changelog};

/// The sort key of a window whose results depend only on earlier rows. For any other window, returns Flink's
/// error message.
pub(crate) fn running_order(
    order: &[SortKey],
    frame: Frame,
    calls: &[AggregateCall],
) -> Result<SortKey, String> {
    let needs_later_rows =
        |call: &&AggregateCall| matches!(call.function, F::Lead | F::Ntile | F::PercentRank | F::CumeDist);
    if let Some(call) = calls.iter().find(needs_later_rows) {
        return Err(format!("{} Function is not supported in stream mode.", call.function.sql_name()));
    }
    if matches!(frame.start, Bound::Offset(1..)) || frame.end != Bound::Offset(0) {
        return Err("OVER RANGE FOLLOWING windows are not supported yet.".to_owned());
    }
    match order {
        [key] if !key.descending => Ok(*key),
        _ => Err("The window can only be ordered by a single time column.".to_owned()),
    }
}

/// The sort key of a window that is not ordered by time, if its results can be updated incrementally.
pub(crate) fn incremental_order(order: &[SortKey], frame: Frame, calls: &[AggregateCall]) -> Option<SortKey> {
    if frame.start == Bound::Unbounded { running_order(order, frame, calls).ok() } else { None }
}

/// Whether a function is no aggregate of its frame, so that a running aggregate is wrong for tied rows.
pub(crate) fn depends_on_ties(calls: &[AggregateCall]) -> bool {
    calls.iter().any(|call| {
        matches!(
            call.function,
            F::Rank | F::DenseRank | F::Lag | F::Lead | F::Ntile | F::PercentRank | F::CumeDist
        )
    })
}

/// Whether running aggregates give the results that standard SQL requires for this window.
pub(crate) fn is_standard_when_running(frame: Frame, calls: &[AggregateCall]) -> bool {
    (frame.start, frame.end) == (Bound::Unbounded, Bound::Offset(0)) && !depends_on_ties(calls)
}

/// Whether the node computes `RANK` or `DENSE_RANK` by one ascending column, which can have ties.
pub(crate) fn has_ascending_rank(plan: &Plan) -> bool {
    let Node::Over { input, order, frame, calls, .. } = &plan.node else { return false };
    let is_running =
        changelog::is_timed(input, order, *frame) || incremental_order(order, *frame, calls).is_some();
    // The order of arrival has no ties.
    let may_tie = !order.iter().any(|key| input.schema[key.column].proctime);
    is_running && may_tie && calls.iter().any(|call| matches!(call.function, F::Rank | F::DenseRank))
}

/// Whether the node is an OVER window that a stream recomputes for each change, or that ranks its rows.
pub(crate) fn is_better_in_batch_mode(plan: &Plan) -> bool {
    matches!(&plan.node, Node::Over { input, order, frame, calls, .. }
        if calls.iter().any(|call| matches!(call.function, F::Rank | F::DenseRank))
            || !changelog::is_timed(input, order, *frame) && incremental_order(order, *frame, calls).is_none())
}
